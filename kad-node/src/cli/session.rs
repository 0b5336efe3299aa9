//! Chooses the node of a command: the running node of a data directory, or a temporary node.
//!
//! 1. `--bootstrap` and `--mainline` select a temporary node.
//! 2. A directory that `--data`, `KAD_DATA` or the config file names selects its node.
//! 3. The default directory selects its node, unless the settings name another network or other
//!    bootstrap nodes.
//! 4. Without a directory, the command uses a temporary node.
//!
//! If the selected node is stopped, the command fails.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use kad_core::Keypair;
use tokio::time::timeout;

use crate::api::types::{Alive, Code, Mode, Peers, Problem};
use crate::api::{Api, ApiOptions};
use crate::cli::arguments::{ChunkArgs, JoinArgs, NodeArgs, PeerArgs};
use crate::cli::client::Client;
use crate::cli::config::Settings;
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::cli::key::{client_key, read_key};
use crate::cli::output::{CommandResult, notice};
use crate::cli::own_node::{client, dht_client, with_own_node};
use crate::cli::saved_settings::SavedSettings;
use crate::cli::signals::Signals;
use crate::members::{NameOrId, ResolveError};
use crate::net::Mdns;
use crate::{Builder, ModePolicy};

/// Contacts of a running node through which a temporary node joins, besides the running node.
const MAX_CONTACTS: usize = 8;

/// How long a temporary node waits for the publication of its peer record before it prints an
/// invitation. It takes two seconds after the node has joined.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The end of a tunnel that a command is.
pub(crate) enum Role<'a> {
    Caller,
    Listener {
        addresses: &'a [SocketAddr],
        invites: bool,
    },
}

/// The node that a command has chosen.
pub(crate) struct Session {
    settings: Settings,
    /// `None` for a temporary node.
    daemon: Option<Client>,
    signer: Option<Keypair>,
    /// A given flag that has no effect on a running node.
    startup_flag: Option<&'static str>,
}

/// The client of a command that needs a running node.
pub(crate) fn running_node(args: &NodeArgs) -> Result<Client, Failure> {
    Ok(Client::Daemon(args.required_directory()?))
}

/// The settings of a command that needs a node of its own.
pub(crate) async fn join_settings(args: &JoinArgs) -> Result<Settings, Failure> {
    Session::open(args).await?.into_settings().await
}

/// Runs `work` with a node that has tunnels. A key file or a listening address needs a temporary
/// node. `work` handles signals, so that a temporary node still shuts down, which notifies its peer
/// immediately.
pub(crate) async fn with_peer_node(
    args: &PeerArgs,
    role: Role<'_>,
    work: impl AsyncFnOnce(&Client, &mut Signals) -> CommandResult,
) -> CommandResult {
    let mut signals = Signals::new()?;
    let keypair = client_key(args.identity.as_deref())?;
    let session = signals.interruptible(Session::open(&args.join)).await?;
    if let (Some(daemon), None, Role::Caller | Role::Listener { addresses: [], .. }) =
        (&session.daemon, &args.identity, &role)
    {
        session.check_no_startup_flag()?;
        return work(daemon, &mut signals).await;
    }
    let settings = signals.interruptible(session.into_settings()).await?;
    let builder = match role {
        Role::Caller => client(settings.builder(Mdns::ListenOnly)?, keypair),
        Role::Listener { addresses, .. } => {
            let mut builder = client(settings.builder(Mdns::Auto)?, keypair)
                .peer_record(true)
                .port_mapping(settings.port_mapping);
            if settings.mainline && settings.bootstrap.is_empty() {
                // This node may have to be the first server of its network.
                builder = builder.mode(ModePolicy::Auto);
            }
            addresses.iter().copied().fold(builder, Builder::listen)
        }
    };
    with_own_node(builder.nat(true), async |node| {
        if let Role::Listener { invites: true, .. } = role {
            // A peer that connects earlier does not find this node, and has to retry.
            signals
                .interruptible(async {
                    Ok(timeout(PUBLISH_TIMEOUT, node.published()).await.is_ok())
                })
                .await?;
        }
        let api = Api::new(node.clone(), ApiOptions::default().temporary(true));
        work(&Client::Temporary(api.router()), &mut signals).await
    })
    .await
}

impl Session {
    pub(crate) async fn open(args: &JoinArgs) -> Result<Self, Failure> {
        Self::open_with(args, args.settings()?).await
    }

    /// A session that stores files. A running node decides their replication factor, so the flags and
    /// the config file must not ask for another factor.
    pub(crate) async fn open_for_upload(
        args: &JoinArgs,
        chunks: &ChunkArgs,
    ) -> Result<Self, Failure> {
        let mut settings = args.settings()?;
        chunks.apply(&mut settings);
        let given = settings.replication_factor;

        let session = Self::open_with(args, settings).await?;
        match (given, session.settings.replication_factor) {
            (Some(given), Some(actual)) if given != actual => Err(Failure::usage(format!(
                "the running node has the replication factor {actual}"
            ))
            .with_hint(
                "leave out --replication-factor and the config key replication_factor, or give the \
                 new factor to 'kad-node run' on all nodes",
            )),
            _ => Ok(session),
        }
    }

    async fn open_with(args: &JoinArgs, mut settings: Settings) -> Result<Self, Failure> {
        let node = &args.network.node;
        let data = match node.directory(&settings) {
            _ if args.has_bootstrap_flag() && node.data.is_some() => {
                let hint = "--data selects a running node, and the other flags start a temporary \
                            node";
                return Err(Failure::usage(
                    "--data cannot be used with --bootstrap, --mainline or --mdns",
                )
                .with_hint(hint));
            }
            Some(data) if !args.has_bootstrap_flag() => {
                let is_selected = is_selected(&data, &settings).await?;
                is_selected.then_some(data)
            }
            _ => None,
        };
        let Some(data) = data else {
            return Ok(Self {
                settings,
                daemon: None,
                signer: None,
                startup_flag: None,
            });
        };

        let daemon = Client::Daemon(data.clone());

        // Wait until the node answers, because it has saved its settings by then. A failing store
        // is not an error here, since the node can still serve reads.
        match daemon.get("/v1/alive").send().await {
            Err(failure) if failure.code() == Some(Code::NotRunning) && data.is_default => {
                return Err(failure.with_hint("or use a temporary node with --bootstrap HOST:PORT"));
            }
            Err(failure) if failure.code() != Some(Code::StoreFailed) => return Err(failure),
            _ => {}
        }

        if let Some(saved) = SavedSettings::read(&data)? {
            saved.apply_to_command(&mut settings, &data)?;
            settings.network_kind = args.network_kind.or(settings.network_kind);
        }

        Ok(Self {
            settings,
            daemon: Some(daemon),
            signer: None,
            startup_flag: args.startup_flag(),
        })
    }

    /// A session for signed writes. A key file stays in this process, so it needs a temporary node.
    pub(crate) async fn open_signing(
        args: &JoinArgs,
        key_file: Option<&Path>,
    ) -> Result<Self, Failure> {
        let signer = key_file.map(read_key).transpose()?;
        let session = Self::open(args).await?;
        match signer {
            Some(_) => Ok(Self {
                settings: session.into_settings().await?,
                daemon: None,
                signer,
                startup_flag: None,
            }),
            None if session.daemon.is_some() => Ok(session),
            None => Err(Failure::usage(
                "this write must be signed, and a temporary node has no lasting key",
            )
            .with_hint("use a running node ('kad-node run'), which signs and republishes it")
            .with_hint("or give --sign-with FILE, with a key file from 'kad-node admin key new'")),
        }
    }

    /// The settings with which a node in this process joins the chosen network.
    async fn into_settings(self) -> Result<Settings, Failure> {
        let Self {
            mut settings,
            daemon,
            ..
        } = self;

        if let Some(daemon) = daemon {
            let alive = daemon.get("/v1/alive").json::<Alive>().await.ok();
            if alive
                .as_ref()
                .is_some_and(|alive| alive.node.name.is_some())
            {
                let message = "this command needs a temporary node, which a network of members \
                               does not admit";
                let hint = "members use 'member ls' instead of 'admin crawl', and their own key instead \
                            of --sign-with or --identity";
                return Err(Failure::usage(message).with_hint(hint));
            }

            // Bootstrap from the running node, if it is a server, and from some of its peers.
            let Peers { peers, .. } = daemon.get("/v1/peers").json().await?;
            let server = alive
                .filter(|alive| alive.mode == Mode::Server)
                .map(|alive| alive.node);
            let contacts = server.into_iter().chain(
                peers
                    .into_iter()
                    .take(MAX_CONTACTS)
                    .map(|peer| peer.contact),
            );
            settings.bootstrap = contacts
                .filter_map(|contact| {
                    format!("{}@{}", contact.id, contact.addresses.first()?)
                        .parse()
                        .ok()
                })
                .collect();
            settings.mainline = false;
            settings.mdns_discovery = false;

            if settings.bootstrap.is_empty() {
                return Err(Failure::new(Code::NoPeers, "the running node has no peers")
                    .with_hint("'kad-node status' says how to get peers"));
            }
        }

        Ok(settings)
    }

    /// Fails for the name of a member unless a running node can resolve it.
    pub(crate) fn check_resolves(&self, node: &NameOrId) -> Result<(), Failure> {
        match (node, &self.daemon) {
            (NameOrId::Name(name), None) => {
                Err(Problem::from(ResolveError::NoMembers(name.clone())).into())
            }
            _ => Ok(()),
        }
    }

    /// Fails for a flag that the running node would ignore.
    fn check_no_startup_flag(&self) -> Result<(), Failure> {
        let Some(flag) = self.startup_flag else {
            return Ok(());
        };
        Err(
            Failure::usage(format!("{flag} has no effect on the running node"))
                .with_hint("give it to 'kad-node run'")
                .with_hint("or use a temporary node with --bootstrap HOST:PORT"),
        )
    }

    /// Runs `work` with the API of the chosen node.
    pub(crate) async fn run(
        self,
        work: impl AsyncFnOnce(&Client) -> CommandResult,
    ) -> CommandResult {
        if let Some(daemon) = &self.daemon {
            self.check_no_startup_flag()?;
            return work(daemon).await;
        }
        let options = ApiOptions::default().temporary(true).signer(self.signer);
        with_own_node(dht_client(&self.settings)?, async |node| {
            work(&Client::Temporary(Api::new(node.clone(), options).router())).await
        })
        .await
    }
}

/// Rules 2 and 3.
async fn is_selected(data: &DataDirectory, settings: &Settings) -> Result<bool, Failure> {
    if !data.is_default {
        return Ok(true);
    }
    match SavedSettings::read(data) {
        Ok(Some(saved)) => return Ok(saved.matches(settings)),
        // Users outside the group of the system service can still use temporary nodes.
        Err(failure) if !data.is_reserved() => return Err(failure),
        _ => {}
    }
    if settings.has_bootstrap() {
        return Ok(false);
    }
    // The first node of this user may be starting.
    let exists = data.connect().await.is_ok() || data.path.exists();
    if !exists {
        notice("no node is running here; looking for nodes in the local network");
    }
    Ok(exists)
}
