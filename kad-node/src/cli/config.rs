//! The config file: TOML with optional keys. Flags and environment variables override it.
//!
//! `docs/reference/kad-node.toml` shows every key with its default.

pub(crate) mod keys;
mod values;

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use kad_core::protocol::MAX_CLOSER;
use kad_core::record::MAX_VALUE;
use kad_core::{Config, Keypair, Parameters};
use kad_net::quic::QuicLimits;
use kad_store::Limits;
use serde::{Deserialize, Serialize};

use self::keys::Keys;
use crate::cli::bootstrap::Bootstrap;
use crate::cli::daemon;
use crate::cli::failure::Failure;
use crate::cli::hints;
use crate::cli::log::LogFormat;
use crate::cli::secret;
use crate::files::Parity;
use crate::members::JoinFile;
use crate::net::{Mdns, Scope};
use crate::{Apps, Builder, DEFAULT_NETWORK, ModePolicy, NetworkKind, Peer};

/// Limit on the size of the file. The example with all its comments has 6 KB.
const MAX_BYTES: u64 = 1 << 20;

/// The keys of the config file. The `apply` methods of the arguments override them with the
/// flags. A data directory saves all keys that are serialised.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(Debug))]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Settings {
    pub(crate) listen: Vec<SocketAddr>,
    #[serde(
        serialize_with = "values::optional_text",
        deserialize_with = "values::external_address"
    )]
    pub(crate) external_address: Option<Peer>,
    pub(crate) allow_private_addresses: bool,
    #[serde(
        serialize_with = "values::texts",
        deserialize_with = "values::parsed_list"
    )]
    pub(crate) bootstrap: Vec<Bootstrap>,
    pub(crate) mainline: bool,
    #[serde(
        serialize_with = "values::texts",
        deserialize_with = "values::parsed_list"
    )]
    pub(crate) mainline_entry: Vec<Peer>,
    #[serde(skip_serializing)]
    pub(crate) data: Option<PathBuf>,
    pub(crate) identity: Option<PathBuf>,
    pub(crate) network: Option<String>,
    /// The data directory saves a copy of the file instead.
    #[serde(skip_serializing)]
    pub(crate) join: Option<PathBuf>,
    pub(crate) network_kind: Option<KindSetting>,
    pub(crate) network_secret_file: Option<PathBuf>,
    pub(crate) requires_network_secret: bool,
    pub(crate) replication_factor: Option<usize>,
    founders: Option<usize>,
    #[serde(
        serialize_with = "values::optional_text",
        deserialize_with = "values::parity"
    )]
    pub(crate) parity: Option<Parity>,
    /// The content of a daemon's join file.
    #[serde(skip)]
    pub(crate) membership: Option<JoinFile>,
    /// The key with which a command joins its standalone node.
    #[serde(skip)]
    pub(crate) standalone_key: Option<Keypair>,
    #[serde(
        serialize_with = "values::size_text",
        deserialize_with = "values::max_storage"
    )]
    pub(crate) max_storage: Option<u64>,
    #[serde(
        serialize_with = "values::optional_duration_text",
        deserialize_with = "values::optional_duration"
    )]
    pub(crate) undo_period: Option<Duration>,
    #[serde(
        serialize_with = "values::rate_text",
        deserialize_with = "values::rate"
    )]
    pub(crate) max_upload: Option<NonZeroU64>,
    #[serde(
        serialize_with = "values::rate_text",
        deserialize_with = "values::rate"
    )]
    pub(crate) max_download: Option<NonZeroU64>,
    pub(crate) mode: ModeSetting,
    pub(crate) peer_record: bool,
    #[serde(deserialize_with = "values::store")]
    pub(crate) store: bool,
    pub(crate) store_url: Option<String>,
    pub(crate) object_store: Option<String>,
    #[serde(
        serialize_with = "values::optional_duration_text",
        deserialize_with = "values::optional_duration"
    )]
    pub(crate) object_retention: Option<Duration>,
    pub(crate) relay: bool,
    pub(crate) port_mapping: bool,
    pub(crate) mdns: bool,
    pub(crate) mdns_discovery: bool,
    pub(crate) deny: Option<PathBuf>,
    pub(crate) log: String,
    pub(crate) log_format: LogFormat,
    pub(crate) api: Option<SocketAddr>,
    pub(crate) gateway: Option<SocketAddr>,
    pub(crate) gateway_content: Option<ContentSetting>,
    pub(crate) gateway_dht: Vec<String>,
    #[serde(
        serialize_with = "values::size_text",
        deserialize_with = "values::gateway_write"
    )]
    pub(crate) gateway_write: Option<u64>,
    pub(crate) gateway_keep: Option<u32>,
    pub(crate) gateway_proxy: Option<IpAddr>,
    pub(crate) http_host: Vec<String>,
    pub(crate) metrics: Option<SocketAddr>,
    #[serde(with = "ParametersTable")]
    pub(crate) parameters: Parameters,
    limits: LimitsTable,
    intervals: IntervalsTable,
    /// The table of a custom daemon's start hook. A later table replaces it as a whole.
    pub(crate) app: Option<toml::Table>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: Vec::new(),
            external_address: None,
            allow_private_addresses: false,
            bootstrap: Vec::new(),
            mainline: false,
            mainline_entry: Vec::new(),
            data: None,
            identity: None,
            network: None,
            join: None,
            network_kind: None,
            network_secret_file: None,
            requires_network_secret: false,
            replication_factor: None,
            founders: None,
            parity: None,
            membership: None,
            standalone_key: None,
            max_storage: None,
            undo_period: None,
            max_upload: None,
            max_download: None,
            mode: ModeSetting::Auto,
            peer_record: true,
            store: true,
            store_url: None,
            object_store: None,
            object_retention: None,
            relay: true,
            port_mapping: true,
            mdns: true,
            mdns_discovery: false,
            deny: None,
            log: "info".to_owned(),
            log_format: LogFormat::Text,
            api: None,
            gateway: None,
            gateway_content: None,
            gateway_dht: Vec::new(),
            gateway_write: None,
            gateway_keep: None,
            gateway_proxy: None,
            http_host: Vec::new(),
            metrics: None,
            parameters: Parameters::default(),
            limits: LimitsTable::default(),
            intervals: IntervalsTable::default(),
            app: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ModeSetting {
    /// Server mode while other nodes can reach this one
    Auto,
    /// Answer requests and store records, reachable or not
    Server,
    /// Only send requests; other nodes do not route through this one
    Client,
}

impl From<ModeSetting> for ModePolicy {
    fn from(mode: ModeSetting) -> Self {
        match mode {
            ModeSetting::Auto => Self::Auto,
            ModeSetting::Server => Self::Server,
            ModeSetting::Client => Self::Client,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KindSetting {
    /// A fixed set of trusted machines: as private, but a machine that is down counts against
    /// writes
    Cluster,
    /// Trusted machines that come and go: a peer may use all the space of this node
    Private,
    /// Strangers: each subnet gets a quota of the space and of the replicas
    Open,
}

impl From<KindSetting> for NetworkKind {
    fn from(kind: KindSetting) -> Self {
        match kind {
            KindSetting::Cluster => Self::Cluster,
            KindSetting::Private => Self::Private,
            KindSetting::Open => Self::Open,
        }
    }
}

impl From<NetworkKind> for KindSetting {
    fn from(kind: NetworkKind) -> Self {
        match kind {
            NetworkKind::Cluster => Self::Cluster,
            NetworkKind::Private => Self::Private,
            NetworkKind::Open => Self::Open,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ContentSetting {
    /// Any file or name of the network
    All,
    /// Only what this node has pinned
    Pinned,
}

/// The fields of [`Parameters`], which all nodes of a network share.
#[derive(Serialize, Deserialize)]
#[serde(
    remote = "Parameters",
    deny_unknown_fields,
    default = "Parameters::default"
)]
struct ParametersTable {
    // With a getter, serde builds the non-exhaustive type through `From`.
    #[serde(getter = "ParametersTable::k")]
    k: u16,
    #[serde(
        serialize_with = "values::duration_text",
        deserialize_with = "values::duration"
    )]
    max_ttl: Duration,
    max_value: u32,
}

impl ParametersTable {
    const fn k(parameters: &Parameters) -> u16 {
        parameters.k
    }
}

impl From<ParametersTable> for Parameters {
    fn from(table: ParametersTable) -> Self {
        Self::default()
            .with_k(table.k)
            .with_max_ttl(table.max_ttl)
            .with_max_value(table.max_value)
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct LimitsTable {
    providers_per_key: u32,
    connections: Option<usize>,
    queries: usize,
}

impl Default for LimitsTable {
    fn default() -> Self {
        let store = Limits::default();
        let core = Config::default();
        Self {
            providers_per_key: store.max_subkeys,
            connections: None,
            queries: core.max_queries,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct IntervalsTable {
    #[serde(
        serialize_with = "values::duration_text",
        deserialize_with = "values::duration"
    )]
    refresh: Duration,
    #[serde(
        serialize_with = "values::duration_text",
        deserialize_with = "values::duration"
    )]
    repair: Duration,
    #[serde(
        serialize_with = "values::duration_text",
        deserialize_with = "values::duration"
    )]
    republish: Duration,
    #[serde(
        serialize_with = "values::duration_text",
        deserialize_with = "values::duration"
    )]
    promotion: Duration,
}

impl Default for IntervalsTable {
    fn default() -> Self {
        let core = Config::default();
        Self {
            refresh: core.refresh_interval,
            repair: core.repair_interval,
            republish: core.republish_interval,
            promotion: core.promotion_delay,
        }
    }
}

/// The values of a repeatable flag, or else those of the config file.
pub(crate) fn given_or<T: Clone>(given: &[T], configured: &[T]) -> Vec<T> {
    if given.is_empty() { configured } else { given }.to_vec()
}

/// Reads and checks a config file.
pub(crate) fn read(path: &Path) -> Result<Keys, Failure> {
    let name = path.display();
    let unreadable =
        |reason: String| Failure::usage(format!("the config file {name} cannot be used: {reason}"));
    let missing = |error| {
        unreadable(format!(
            "{error}; give the path of a TOML file with --config"
        ))
    };
    let size = fs::metadata(path).map_err(missing)?.len();
    if size > MAX_BYTES {
        return Err(unreadable(format!(
            "it has {size} bytes, more than {MAX_BYTES}"
        )));
    }
    let text = fs::read_to_string(path).map_err(|e| unreadable(e.to_string()))?;
    let explain = |error| located(&text, &error);
    let file: Settings = toml::from_str(&text).map_err(|error| unreadable(explain(error)))?;
    file.check().map_err(|e| unreadable(e.to_owned()))?;
    let table = text.parse().map_err(|error| unreadable(explain(error)))?;
    Ok(Keys::of_table(table))
}

impl Settings {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let parameters = &self.parameters;
        let limits = &self.limits;
        if !(1..=MAX_CLOSER).contains(&usize::from(parameters.k)) {
            return Err("parameters.k must be 1 to 32");
        }
        if !(1..=MAX_VALUE).contains(&(parameters.max_value as usize)) {
            return Err("parameters.max_value must be 1 to 262144");
        }
        let positive = [
            limits.providers_per_key.into(),
            limits.connections.unwrap_or(1) as u64,
            limits.queries as u64,
        ];
        if positive.contains(&0) {
            return Err("limits must be at least 1");
        }
        Ok(())
    }

    pub(crate) fn network(&self) -> &str {
        self.network.as_deref().unwrap_or(DEFAULT_NETWORK)
    }

    /// Takes the network from the join file, if there is one. Settings from before the membership
    /// must not stop the node.
    pub(crate) fn apply_membership(&mut self) {
        let Some(file) = &self.membership else { return };
        let ignored = [
            (
                "--network",
                self.network
                    .as_ref()
                    .is_some_and(|name| name != file.network.as_str()),
            ),
            (
                "--network-kind",
                self.network_kind
                    .take()
                    .is_some_and(|kind| kind != KindSetting::Cluster),
            ),
            ("--identity", self.identity.take().is_some()),
            (
                "[parameters]",
                self.has_parameters() && self.parameters != file.parameters,
            ),
            (
                "--join with a missing file",
                self.join.as_ref().is_some_and(|path| !path.exists()),
            ),
        ];
        for (setting, _) in ignored.iter().filter(|(_, is_given)| *is_given) {
            tracing::warn!(
                "{setting} has no effect, as the node is a member of the network {}",
                file.network
            );
        }
        self.network = Some(file.network.to_string());
        self.parameters = file.parameters;
        self.replication_factor
            .get_or_insert_with(|| file.replication_factor.min(file.parameters.k.into()));
        // The node refuses to start with an invalid parity.
        self.parity = self.parity.or_else(|| file.parity.parse().ok());
    }

    pub(crate) fn has_parameters(&self) -> bool {
        self.parameters != Parameters::default()
    }

    /// Whether the settings say how to find the first peer.
    pub(crate) fn has_bootstrap(&self) -> bool {
        self.mainline || !self.bootstrap.is_empty()
    }

    /// A node of this network with these limits, without bootstrap nodes.
    pub(crate) fn network_builder(&self) -> Result<Builder, Failure> {
        let k = usize::from(self.parameters.k);
        if let Some(replication_factor) = self
            .replication_factor
            .filter(|replication_factor| !(1..=k).contains(replication_factor))
        {
            return Err(Failure::usage(format!(
                "a chunk cannot have {replication_factor} replicas"
            ))
            .with_hint(format!("give 1 to {k} with --replication-factor")));
        }
        let core = self.core();
        let mut builder = daemon::builder()
            .parameters(self.parameters)
            .chunk_replicas(core.chunk_replicas)
            .stores(core.stores)
            .tune(move |config| {
                config.refresh_interval = core.refresh_interval;
                config.repair_interval = core.repair_interval;
                config.republish_interval = core.republish_interval;
                config.max_queries = core.max_queries;
            })
            .quic_limits(self.quic())
            .max_subkeys(self.limits.providers_per_key);
        if let Some(name) = &self.network {
            builder = builder.network(name);
        }
        if let Some(kind) = self.network_kind {
            builder = builder.network_kind(kind.into());
        }
        let secret_file = self.network_secret_file.as_deref();
        if let Some(secret) = secret::load(secret_file, self.requires_network_secret)? {
            builder = builder.secret(secret);
        }
        if let Some(count) = self.founders {
            builder = builder.founders(count);
        }
        // A member has another default.
        if self.intervals.promotion != core.promotion_delay {
            builder = builder.promotion_delay(self.intervals.promotion);
        }
        if self.allow_private_addresses {
            builder = builder.scope(Scope::Any);
        }
        if let Some(key) = &self.standalone_key {
            builder = builder.join_standalone(key.clone());
        }
        Ok(self.apps().attach(builder))
    }

    fn apps(&self) -> Apps {
        let mut apps = Apps::new().parity(self.parity.unwrap_or_default());
        if let Some(period) = self.undo_period {
            apps = apps.undo_period(period);
        }
        if let Some(file) = &self.membership {
            apps = apps.membership(file.clone());
        }
        apps
    }

    /// A node that joins this network. It uses mDNS in the given mode, unless the settings disable
    /// mDNS or ask for discovery.
    pub(crate) fn builder(&self, mdns: Mdns) -> Result<Builder, Failure> {
        let mdns = if !self.mdns {
            Mdns::Off
        } else if self.mdns_discovery {
            Mdns::Always
        } else {
            mdns
        };
        let mut builder = self.network_builder()?.mainline(self.mainline).mdns(mdns);
        for entry_point in &self.mainline_entry {
            builder = builder.mainline_entry(entry_point.clone());
        }
        for bootstrap in &self.bootstrap {
            builder = match bootstrap {
                Bootstrap::Address(peer) => builder.bootstrap(peer.clone()),
                Bootstrap::Mainline(key) => builder.mainline_bootstrap(*key),
            };
        }
        Ok(builder)
    }

    fn quic(&self) -> QuicLimits {
        let mut limits = Builder::default_quic_limits();
        if let Some(connections) = self.limits.connections {
            limits.connections = connections;
            limits.client_connections = connections;
        }
        limits.max_upload = self.max_upload;
        limits.max_download = self.max_download;
        limits
    }

    pub(crate) fn core(&self) -> Config {
        let limits = &self.limits;
        let intervals = &self.intervals;
        let mut core = Config::for_network(&self.parameters);
        core.refresh_interval = intervals.refresh;
        core.repair_interval = intervals.repair;
        core.republish_interval = intervals.republish;
        core.max_queries = limits.queries;
        core.stores = self.store;
        core.chunk_replicas = self.replication_factor.unwrap_or(core.chunk_replicas);
        core
    }
}

/// Formats an error of the parser in one line, with its line number.
fn located(text: &str, error: &toml::de::Error) -> String {
    let message = error
        .message()
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    let message = hints::explain_setting(&message);
    let Some(span) = error.span() else {
        return message;
    };
    let line = text.get(..span.start).unwrap_or(text).split('\n').count();
    format!("line {line}: {message}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> String {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../docs/reference/kad-node.toml"
        );
        std::fs::read_to_string(path).unwrap()
    }

    /// The example with all keys in effect.
    fn all() -> String {
        let active = |line: &&str| !line.starts_with("# ") && *line != "#";
        let example = example();
        let lines: Vec<&str> = example
            .lines()
            .filter(active)
            .map(|line| line.trim_start_matches('#'))
            .collect();
        lines.join("\n")
    }

    #[test]
    fn a_key_or_a_value_of_the_previous_version_gets_its_new_name() {
        let error = |text: &str| located(text, &toml::from_str::<Settings>(text).unwrap_err());
        assert_eq!(
            error("copies = 3"),
            "line 1: 'copies' is now 'replication_factor'"
        );
        assert_eq!(
            error("network_kind = 'own'"),
            "line 1: 'own' is now 'cluster'"
        );
    }

    #[test]
    fn the_unmodified_example_equals_the_defaults() {
        let file: Settings = toml::from_str(&example()).unwrap();
        assert_eq!(format!("{file:?}"), format!("{:?}", Settings::default()));
    }

    #[test]
    fn the_example_shows_the_default_of_every_key() {
        let file: Settings = toml::from_str(&all()).unwrap();
        file.check().unwrap();
        let default = Settings::default();
        assert_eq!(file.limits.providers_per_key, Limits::default().max_subkeys);
        assert_eq!(
            format!("{:?}", file.core()),
            format!("{:?}", Config::default())
        );
        for (shown, default) in [
            (
                format!("{:?}", file.parameters),
                format!("{:?}", default.parameters),
            ),
            (
                format!("{:?}", file.intervals),
                format!("{:?}", default.intervals),
            ),
            (
                format!(
                    "{:?}",
                    (
                        file.mode,
                        file.peer_record,
                        file.store,
                        file.relay,
                        &file.log
                    )
                ),
                format!(
                    "{:?}",
                    (
                        default.mode,
                        default.peer_record,
                        default.store,
                        default.relay,
                        &default.log
                    )
                ),
            ),
            (
                format!("{:?}", (file.port_mapping, file.mdns, file.parity)),
                format!(
                    "{:?}",
                    (default.port_mapping, default.mdns, Some(Parity::default()))
                ),
            ),
        ] {
            assert_eq!(shown, default);
        }
    }

    #[test]
    fn the_number_of_connections_follows_the_memory_unless_it_is_set_for_both_modes() {
        assert_eq!(Settings::default().quic(), Builder::default_quic_limits());
        let limits = toml::from_str::<Settings>("[limits]\nconnections = 300")
            .unwrap()
            .quic();
        assert_eq!((limits.connections, limits.client_connections), (300, 300));
    }

    #[test]
    fn the_example_has_every_key() {
        let shown: toml::Table = toml::from_str(&all()).unwrap();
        for table in ["", "parameters", "limits", "intervals"] {
            let unknown = match table {
                "" => "unknown = 1".to_owned(),
                table => format!("[{table}]\nunknown = 1"),
            };
            // The error lists the known keys.
            let error = toml::from_str::<Settings>(&unknown)
                .unwrap_err()
                .to_string();
            let (_, known) = error.split_once("expected one of ").unwrap();
            let shown = if table.is_empty() {
                &shown
            } else {
                shown[table].as_table().unwrap()
            };
            for key in known.split('`').skip(1).step_by(2) {
                assert!(shown.contains_key(key), "the example lacks {key}");
            }
        }
    }

    #[test]
    fn every_saved_key_is_read_back_with_its_value() {
        let mut given: Settings = toml::from_str(&all()).unwrap();
        given.max_storage = Some(1_234_567);
        given.max_upload = NonZeroU64::new(1_250_001);
        given.intervals.repair = Duration::from_millis(90_500);
        given.http_host.push("a \"name\"\n".to_owned());
        let read = Keys::of_settings(&given).unwrap().settings();
        given.data = None;
        given.join = None;
        assert_eq!(format!("{read:?}"), format!("{given:?}"));
    }

    #[test]
    fn errors_name_the_line() {
        let error = |text: &str| located(text, &toml::from_str::<Settings>(text).unwrap_err());
        let unknown = error("relay = true\nports = [1]\n");
        assert!(
            unknown.starts_with("line 2: ") && unknown.contains("listen"),
            "{unknown}"
        );
        let duration = error("[intervals]\nrefresh = \"soon\"\n");
        assert!(
            duration.starts_with("line 2: ") && duration.contains("24h"),
            "{duration}"
        );
        assert!(error("bootstrap = [\"host\"]").contains("port is missing"));
    }

    #[test]
    fn invalid_settings_are_refused() {
        for text in [
            "[parameters]\nk = 33",
            "[parameters]\nk = 0",
            "[parameters]\nmax_value = 262145",
            "[limits]\nqueries = 0",
            "[limits]\nconnections = 0",
        ] {
            assert!(
                toml::from_str::<Settings>(text).unwrap().check().is_err(),
                "{text}"
            );
        }
    }
}
