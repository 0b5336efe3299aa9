//! The flags of `run`. Each setting has a config key of the same name; `--no-relay` is
//! `relay = false`, `--store` is `store_url`, and `--mdns` is `mdns_discovery`.

use std::env;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::path::{self, PathBuf};
use std::time::Duration;

use super::custom;
use crate::cli::arguments::{ChunkArgs, JoinArgs};
use crate::cli::config::keys::{Keys, parse_name};
use crate::cli::config::{ContentSetting, ModeSetting, Settings, given_or};
use crate::cli::data_directory::DataDirectory;
use crate::cli::external_store::ExternalStore;
use crate::cli::failure::Failure;
use crate::cli::key::read_key;
use crate::cli::log::LogFormat;
use crate::cli::parse::{
    parse_bytes, parse_duration, parse_external_address, parse_listen, parse_max_storage,
    parse_rate,
};
use crate::cli::saved_settings::{Changes, SavedSettings};
use crate::cli::secret;
use crate::cli::{member, system_service};
use crate::local_store::DenyList;
use crate::net::Mdns;
use crate::{Builder, ModePolicy, Peer};

/// The UDP port without `--listen`.
const DEFAULT_PORT: u16 = 4000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node run
  kad-node run --join home.join
  kad-node run --listen 0.0.0.0:4000 --data /srv/kad-node
  kad-node run --bootstrap 192.0.2.7:4000 --api 127.0.0.1:4080 --gateway 127.0.0.1:8080
  kad-node run --mainline --network NAME
  kad-node run --config kad-node.toml --log-format json
  kad-node run --reset max_storage,relay

Without --listen, --bootstrap, --network or a membership, a new node serves only the commands of this machine.

The data directory saves the settings in settings.toml, so a later 'kad-node run' needs no options. Flags and the \
config file override the saved settings, and are saved in turn.

SIGINT or SIGTERM stops the node, which saves its data and says how many chunks no other node holds; a second signal \
ends it immediately. To retire the node, run 'kad-node admin leave'. SIGHUP reloads the deny list and the secret. With --json, the \
first line of standard output has the id, the addresses and the network, and the last line has what was saved, and \
which records were refused.")]
// Only this command explains the kinds of network, which keeps the help of the others short.
#[command(mut_arg("network_kind", |flag| flag.hide_possible_values(false)))]
pub(crate) struct Args {
    /// Join a network of members with the file from 'kad-node member add'; the data directory keeps
    /// a copy
    #[arg(long = "join", value_name = "FILE")]
    join_file: Option<PathBuf>,
    /// Address to listen on, at most one IPv4 and one IPv6; port 0 is any free port [default:
    /// 0.0.0.0:4000 and [::]:4000]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,
    /// Address or host name at which peers reach this node, if a router or a container host forwards
    /// it to the listening address; implies server mode [default: the address that peers see]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_external_address)]
    external_address: Option<Peer>,
    /// Space for all records and pins, such as 500GB [default: half of the disk that was free when
    /// the data directory was created, at most 5GB in an open network; 1GB without a directory]
    #[arg(long, value_name = "SIZE", value_parser = parse_max_storage)]
    max_storage: Option<u64>,
    /// How long the removal of a pin can be undone; its chunks use their space until then [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    undo_period: Option<Duration>,
    /// Limit on the rate at which this node sends chunks and other large records, such as 2MB/s or
    /// 10Mbit/s [default: none]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    max_upload: Option<NonZeroU64>,
    /// Limit on the average rate at which this node receives chunks and other large records
    /// [default: none]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    max_download: Option<NonZeroU64>,
    /// Key file to use as this node's identity [default: the one in the data directory, or a new
    /// one]
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Server or client mode; `auto` becomes a server once other nodes can reach this one [default:
    /// auto]
    #[arg(long, value_enum, value_name = "MODE")]
    mode: Option<ModeSetting>,
    /// Do not store records for other nodes; routing continues
    #[arg(long)]
    no_store: bool,
    /// Return saved settings to their defaults; give keys of settings.toml in the data directory
    #[arg(long, value_name = "KEY", value_delimiter = ',', value_parser = parse_name)]
    reset: Vec<String>,
    /// Use a store of another node id or network, and carry its records over; needed once, so it is
    /// not saved
    #[arg(long)]
    reassign_store: bool,
    /// Stop when the parent process, which has this id, ends; for programs that start a node, so it
    /// is not saved
    #[arg(long, value_name = "PID")]
    pub(super) parent: Option<u32>,
    /// The data directory will be deleted: the node joins as a client unless --mode is given, and a
    /// server hands its records over when it stops; it is not saved
    #[arg(long)]
    pub(super) temporary: bool,
    /// Deny list: a file of keys and publishers that this node does not serve, and of peers that it bans; reloaded on SIGHUP
    #[arg(long, value_name = "FILE")]
    deny: Option<PathBuf>,
    /// Keep records and pins in PostgreSQL: postgres://USER@HOST/DATABASE?schema=NAME, with the
    /// password in PGPASSWORD; needs --max-storage, and --join or --identity [default: the data
    /// directory]
    #[arg(long, value_name = "URL", help_heading = "External store")]
    store: Option<String>,
    /// Keep large records in s3://BUCKET/PREFIX, with the endpoint and the credentials in AWS_*
    /// variables
    #[arg(long, value_name = "URL", help_heading = "External store")]
    object_store: Option<String>,
    /// Keep the object of a removed record for this long, for backups of the database [default:
    /// 24h]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "External \
        store")]
    object_retention: Option<Duration>,
    /// Serve the HTTP API on TCP too, such as at 127.0.0.1:4080; 'kad-node admin token' prints its token
    #[arg(long, value_name = "ADDR", value_parser = parse_listen, help_heading = "HTTP")]
    api: Option<SocketAddr>,
    /// Serve files, directories and names to browsers and download tools, read-only and without a
    /// token
    #[arg(long, value_name = "ADDR", value_parser = parse_listen, help_heading = "HTTP")]
    gateway: Option<SocketAddr>,
    /// What the gateway serves [default: all on loopback without --gateway-dht, else pinned]
    #[arg(long, value_enum, value_name = "CONTENT", help_heading = "HTTP")]
    gateway_content: Option<ContentSetting>,
    /// Let web pages of this origin read records through the gateway, such as https://app.example, or
    /// '*' for all origins; repeat the flag for more than one
    #[arg(long, value_name = "ORIGIN", help_heading = "HTTP")]
    #[allow(rustdoc::bare_urls, reason = "this is the text of --help")]
    gateway_dht: Vec<String>,
    /// Let these pages write too, up to this total size of unexpired records, such as 500MB
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes, help_heading = "HTTP")]
    gateway_write: Option<u64>,
    /// Let these pages ask the node to keep records alive, up to N records for all pages
    /// [default: 0]
    #[arg(long, value_name = "N", help_heading = "HTTP")]
    gateway_keep: Option<u32>,
    /// Address of the gateway's reverse proxy, whose X-Forwarded-For header names the client
    #[arg(long, value_name = "IP", help_heading = "HTTP")]
    gateway_proxy: Option<IpAddr>,
    /// DNS name, without a port, under which clients reach the API or the gateway; repeat the flag
    /// for more than one
    #[arg(long, value_name = "NAME", help_heading = "HTTP")]
    http_host: Vec<String>,
    /// Serve /metrics for Prometheus, and /livez and /readyz for probes; anyone who reaches the
    /// address can read them
    #[arg(long, value_name = "ADDR", value_parser = parse_listen, help_heading = "HTTP")]
    metrics: Option<SocketAddr>,
    /// Format of the log on standard error [default: text]
    #[arg(long, value_enum, value_name = "FORMAT")]
    log_format: Option<LogFormat>,
    /// Do not publish this node's addresses; it can then be found only in server mode
    #[arg(long)]
    no_peer_record: bool,
    /// Do not relay traffic for nodes behind NATs
    #[arg(long)]
    no_relay: bool,
    /// Do not ask the router for a port mapping
    #[arg(long)]
    no_port_mapping: bool,
    #[command(flatten)]
    join: JoinArgs,
    #[command(flatten)]
    chunks: ChunkArgs,
}

/// The settings of one start, and their sources.
pub(super) struct Start {
    pub(super) settings: Settings,
    pub(super) data: Option<DataDirectory>,
    pub(super) saved: Option<SavedSettings>,
    pub(super) changes: Changes,
    /// The saved keys with which this start has begun.
    pub(super) inherited: Keys,
}

impl Args {
    /// The saved settings, overridden by the config file, and then by the environment and the
    /// flags.
    pub(super) fn start(&self) -> Result<Start, Failure> {
        let node = &self.join.network.node;
        let changes = Changes {
            config: node.config()?,
            reset: self.reset.clone(),
        };

        // Locate the data directory first, because it contains the saved settings.
        let configured = changes.apply(Keys::default());
        let data = node.directory(&configured);
        let join = self.join_file.clone().or(configured.join);
        if let Some(data) = data.as_ref().filter(|data| data.is_reserved()) {
            return Err(if data.is_system() {
                system_service::refuse_run(join.as_deref())
            } else {
                data.refuse_foreign()
            });
        }

        let mut membership = member::files::read(join.as_deref(), data.as_ref())?;
        let mut saved = None;
        if let Some(data) = &data {
            saved = SavedSettings::read(data)?;
            if let Some(file) = &mut membership {
                member::files::replace_if_superseded(file, data)?;
            }
        }
        let inherited = match &saved {
            Some(saved) => saved.inherited(&changes, membership.as_ref()),
            None => Keys::default(),
        };

        let mut settings = changes.apply(inherited.clone());
        settings.join = join;
        settings.membership = membership;
        self.apply(&mut settings)?;

        if let (Some(saved), Some(data)) = (&saved, &data) {
            saved.check_daemon(&settings, &changes, data)?;
        }
        if settings.membership.is_some() && matches!(settings.mode, ModeSetting::Client) {
            return Err(Failure::usage("a member cannot run in client mode")
                .with_hint("give --mode auto; with --no-store, the member holds no replicas"));
        }
        custom::check(&settings)?;
        ExternalStore::check(&settings)?;

        Ok(Start {
            settings,
            data,
            saved,
            changes,
            inherited,
        })
    }

    fn apply(&self, settings: &mut Settings) -> Result<(), Failure> {
        self.join.apply(settings)?;
        self.chunks.apply(settings);
        settings.listen = given_or(&self.listen, &settings.listen);
        settings.external_address = self
            .external_address
            .clone()
            .or_else(|| settings.external_address.take());
        settings.max_storage = self.max_storage.or(settings.max_storage);
        settings.undo_period = self.undo_period.or(settings.undo_period);
        settings.max_upload = self.max_upload.or(settings.max_upload);
        settings.max_download = self.max_download.or(settings.max_download);
        settings.identity = self.identity.clone().or_else(|| settings.identity.take());
        settings.deny = self.deny.clone().or_else(|| settings.deny.take());
        settings.api = self.api.or(settings.api);
        settings.gateway = self.gateway.or(settings.gateway);
        settings.gateway_content = self.gateway_content.or(settings.gateway_content);
        settings.gateway_dht = given_or(&self.gateway_dht, &settings.gateway_dht);
        settings.gateway_write = self.gateway_write.or(settings.gateway_write);
        settings.gateway_keep = self.gateway_keep.or(settings.gateway_keep);
        settings.gateway_proxy = self.gateway_proxy.or(settings.gateway_proxy);
        settings.http_host = given_or(&self.http_host, &settings.http_host);
        settings.metrics = self.metrics.or(settings.metrics);
        settings.mode = self.mode.unwrap_or(settings.mode);
        settings.log_format = self.log_format.unwrap_or(settings.log_format);
        settings.store &= !self.no_store;
        settings.peer_record &= !self.no_peer_record;
        settings.relay &= !self.no_relay;
        settings.port_mapping &= !self.no_port_mapping;
        settings.store_url = self.store.clone().or_else(|| settings.store_url.take());
        settings.object_store = self
            .object_store
            .clone()
            .or_else(|| settings.object_store.take());
        settings.object_retention = self.object_retention.or(settings.object_retention);
        // The next start must not admit strangers because it lacks the variable or the key.
        settings.requires_network_secret |=
            settings.network_secret_file.is_some() || secret::is_in_environment();
        // The next start may have another working directory.
        for file in [
            &mut settings.identity,
            &mut settings.deny,
            &mut settings.network_secret_file,
        ]
        .into_iter()
        .flatten()
        {
            *file = path::absolute(&file)
                .map_err(|error| Failure::unreadable(file.display(), error))?;
        }
        Ok(())
    }

    /// A temporary node that joins a network is a client, unless it is asked to be a server. It would
    /// otherwise take replicas away from the nodes that stay.
    pub(super) fn mode_policy(&self, settings: &Settings) -> ModePolicy {
        let is_chosen = self.mode.is_some()
            || settings.mode != ModeSetting::Auto
            || settings.external_address.is_some()
            || settings.membership.is_some();
        let joins = settings.has_bootstrap() || settings.mdns_discovery;
        if self.temporary && joins && !is_chosen {
            ModePolicy::Client
        } else {
            settings.mode.into()
        }
    }

    pub(super) fn builder(&self, settings: &Settings) -> Result<Builder, Failure> {
        let mut builder = settings
            .builder(Mdns::Auto)?
            .mode(self.mode_policy(settings))
            .default_port(DEFAULT_PORT)
            .stores(settings.store)
            .peer_record(settings.peer_record)
            .relay(settings.relay)
            .port_mapping(settings.port_mapping);
        for address in &settings.listen {
            builder = builder.listen(*address);
        }
        if let Some(address) = &settings.external_address {
            builder = builder.external_address(address.clone());
        }
        if let Some(bytes) = settings.max_storage {
            builder = builder.max_storage(bytes);
        }
        let proxy = env::var_os("KAD_BEHIND_PROXY");
        builder =
            builder.behind_proxy(proxy.is_some_and(|value| !value.is_empty() && value != "0"));
        // The node of another program comes and goes with that program, as one of the library does.
        if self.parent.is_none() {
            builder = builder.daemon_defaults();
        }
        if self.temporary {
            builder = builder.temporary(true);
        }
        if let Some(path) = &settings.identity {
            builder = builder.keypair(read_key(path)?);
        }
        builder = builder.reassign_store(self.reassign_store);
        if let Some(path) = &settings.deny {
            builder = builder.deny_list(DenyList::read(path)?);
        }
        Ok(builder)
    }
}
