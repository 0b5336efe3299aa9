//! The program that runs the CLI: its name, and what it adds to its nodes.

use std::error::Error;
use std::fmt;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;

use crate::local_store::Backend;
use crate::peers::PeerRule;
use crate::{Builder, Call, Node, Protocol, RecordType, Validator};

/// The name of the stock binary, with which the help and the hints are written.
const STOCK_NAME: &str = "kad-node";

/// The daemon of this process. It is set once, before the arguments are parsed.
static CURRENT: OnceLock<Daemon> = OnceLock::new();

/// The function of [`Daemon::store`].
pub(super) type OpenBackend =
    dyn Fn(&Path) -> Result<Arc<dyn Backend>, Box<dyn Error + Send + Sync>> + Send + Sync;

/// The application's task, before it has its node.
pub(super) type StartTask =
    Box<dyn Fn(Node) -> BoxFuture<'static, Result<(), Box<dyn Error + Send + Sync>>> + Send + Sync>;

/// Checks the table `[app]`, and prepares the application's task.
pub(super) type StartHook = dyn Fn(toml::Table) -> Result<StartTask, toml::de::Error> + Send + Sync;

/// The `kad-node` CLI, with the record types, rules, handlers and storage backend of an application.
///
/// ```no_run
/// use std::process::ExitCode;
///
/// use kad_node::Protocol;
/// use kad_node::cli::Daemon;
///
/// fn main() -> ExitCode {
///     let echo = Protocol::new("example.org/echo/1").expect("the name is valid");
///     Daemon::new("echo-node", env!("CARGO_PKG_VERSION"))
///         .handler(echo, |call| async move { Some(call.payload) })
///         .run()
/// }
/// ```
///
/// The program has all commands of `kad-node`, with the config file, the HTTP API, the dashboard and
/// the support for systemd. [`Daemon::default`] is `kad-node` itself.
///
/// A `Daemon` has the settings of a [`Builder`] that are code. The operator chooses the other
/// settings, such as the network, the addresses and the deny list, with flags or a config file.
///
/// Each node that the CLI starts gets the settings: the node of `run`, the temporary node of a
/// command with `--bootstrap`, and the nodes of `testnet`. Only `run` opens the
/// [backend](Self::store), and calls the [start hook](Self::on_start).
pub struct Daemon {
    name: &'static str,
    version: &'static str,
    builder: Builder,
    has_peer_rule: bool,
    open_backend: Option<Box<OpenBackend>>,
    start_hook: Option<Box<StartHook>>,
}

impl Daemon {
    /// A daemon with the name of its binary, and the version that `--version` prints.
    ///
    /// The name replaces `kad-node` in the help, in the hints of commands, and in the default paths:
    /// `~/.local/share/NAME`, and `/var/lib/NAME` and `/etc/NAME.toml` for a system service. Hints
    /// in the log, the HTTP API and the dashboard still say `kad-node`. `status` and `ping` show the
    /// version of this library, which determines the protocol.
    #[must_use]
    pub fn new(name: &'static str, version: &'static str) -> Self {
        Self {
            name,
            version,
            builder: Node::builder(),
            has_peer_rule: false,
            open_backend: None,
            start_hook: None,
        }
    }

    /// Adds a record type, which the nodes then store and repair; see [`Builder::record_type`].
    #[must_use]
    pub fn record_type(mut self, record_type: impl RecordType) -> Self {
        self.builder = self.builder.record_type(record_type);
        self
    }

    /// Whether the nodes store key-value pairs; see [`Builder::key_value`]. Default true.
    #[must_use]
    pub fn key_value(mut self, is_enabled: bool) -> Self {
        self.builder = self.builder.key_value(is_enabled);
        self
    }

    /// Decides which records the nodes accept; see [`Builder::validator`]. The deny list of
    /// `run --deny` applies too.
    #[must_use]
    pub fn validator(mut self, validator: impl Validator) -> Self {
        self.builder = self.builder.validator(validator);
        self
    }

    /// Decides which peers the nodes admit; see [`Builder::admit_peers`]. Bans apply too.
    ///
    /// Standalone nodes and members have a built-in rule for peers, which excludes a second rule.
    /// `run` therefore fails without a network, and with a membership. Temporary nodes and the nodes
    /// of `testnet` have random ids, so a rule that lists ids refuses them.
    #[must_use]
    pub fn admit_peers(mut self, rule: impl PeerRule) -> Self {
        self.builder = self.builder.admit_peers(rule);
        self.has_peer_rule = true;
        self
    }

    /// What the nodes present to the rules of their peers; see [`Builder::metadata`]. It restricts
    /// `run` as [`admit_peers`](Self::admit_peers) does.
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Self {
        self.builder = self.builder.metadata(metadata);
        self.has_peer_rule = true;
        self
    }

    /// What the nodes present before their metadata; see [`Builder::proof`]. It restricts `run` as
    /// [`admit_peers`](Self::admit_peers) does.
    #[must_use]
    pub fn proof(mut self, proof: impl Into<Bytes>) -> Self {
        self.builder = self.builder.proof(proof);
        self.has_peer_rule = true;
        self
    }

    /// Serves the calls and queries of a protocol; see [`Builder::handler`].
    #[must_use]
    pub fn handler<F>(
        mut self,
        protocol: Protocol,
        handler: impl Fn(Call) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Option<Bytes>> + Send + 'static,
    {
        self.builder = self.builder.handler(protocol, handler);
        self
    }

    /// Replaces the embedded store with a custom storage backend; see [`Builder::store`].
    ///
    /// `run` creates and locks the data directory, and then calls `open` with its path. `open` may
    /// block, and [`Handle::current`](tokio::runtime::Handle::current) returns the runtime of the
    /// node. `run` fails if `open` fails, if there is no data directory, or if `--store` names
    /// another database. The node stores at most 1 GB, unless the operator gives `--max-storage`.
    /// `admin store copy` cannot read the backend; [`kad_store::copy()`] can.
    ///
    /// ```
    /// use kad_node::cli::Daemon;
    /// use kad_node::kad_store::{RedbBackend, RedbConfig};
    ///
    /// let daemon = Daemon::new("poll-node", "1.0.0")
    ///     .store(|data| RedbBackend::open(&data.join("votes.redb"), &RedbConfig::default()));
    /// ```
    #[must_use]
    pub fn store<B, E>(
        mut self,
        open: impl Fn(&Path) -> Result<B, E> + Send + Sync + 'static,
    ) -> Self
    where
        B: Backend,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        self.open_backend = Some(Box::new(move |data| {
            let backend = open(data).map_err(Into::into)?;
            Ok(Arc::new(backend))
        }));
        self
    }

    /// Runs a task of the application beside the node of `run`, for example to write the daemon's own
    /// records. A later call replaces it.
    ///
    /// `start` gets the node, which may still be joining, and the table `[app]` of the config file. A missing
    /// table is an empty table, and `run` fails before it starts the node unless the table is a valid
    /// `Settings`. The data directory saves the table with the other settings. An application without
    /// settings takes a [`NoSettings`].
    ///
    /// The task may run for as long as the daemon, and is dropped before the node's shutdown. If it fails,
    /// as a write does until a new cluster has formed, the daemon logs the cause and calls `start` again.
    /// The pause doubles from a second to a minute. If it panics, the daemon stops.
    ///
    /// ```
    /// use kad_node::NodeError;
    /// use kad_node::cli::Daemon;
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Settings {
    ///     region: String,
    /// }
    ///
    /// let daemon = Daemon::new("shop-node", "1.0.0").on_start(|node, settings: Settings| async move {
    ///     node.signed().put("region", settings.region).await?;
    ///     Ok::<_, NodeError>(())
    /// });
    /// ```
    #[must_use]
    pub fn on_start<Settings, F, E>(
        mut self,
        start: impl Fn(Node, Settings) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Settings: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let start = Arc::new(start);
        self.start_hook = Some(Box::new(move |table| {
            let _: Settings = table.clone().try_into()?;
            let start = start.clone();
            Ok(Box::new(move |node| {
                let (start, table) = (start.clone(), table.clone());
                Box::pin(async move {
                    let settings: Settings = table.try_into()?;
                    start(node, settings).await.map_err(Into::into)
                })
            }))
        }));
        self
    }

    /// Runs the command in the arguments of the process, and returns its exit status.
    ///
    /// The command takes over the process: it starts a Tokio runtime, handles signals, and installs
    /// the global `tracing` subscriber. Call this method from a plain `fn main`.
    ///
    /// # Panics
    /// Panics if it is called twice or within a Tokio runtime, and may panic if the program has
    /// installed a subscriber.
    #[must_use = "`main` should return the exit status"]
    pub fn run(self) -> ExitCode {
        assert!(CURRENT.set(self).is_ok(), "a process runs only one daemon");
        super::main()
    }
}

/// The settings of a [start hook](Daemon::on_start) that has none. `run` refuses any key in the table `[app]`.
#[derive(Debug, Clone, Copy, serde::Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NoSettings {}

/// The stock `kad-node`.
impl Default for Daemon {
    fn default() -> Self {
        Self::new(STOCK_NAME, env!("CARGO_PKG_VERSION"))
    }
}

impl fmt::Debug for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Daemon")
            .field("name", &self.name)
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

fn current() -> &'static Daemon {
    // Unit tests call commands without `Daemon::run`.
    CURRENT.get_or_init(Daemon::default)
}

pub(super) fn name() -> &'static str {
    current().name
}

/// The builder from which each node of the CLI starts.
pub(super) fn builder() -> Builder {
    current().builder.clone()
}

/// Whether the program has set a rule for peers, or the metadata or the proof for such a rule.
pub(super) fn has_peer_rule() -> bool {
    current().has_peer_rule
}

pub(super) fn custom_backend() -> Option<&'static OpenBackend> {
    current().open_backend.as_deref()
}

pub(super) fn start_hook() -> Option<&'static StartHook> {
    current().start_hook.as_deref()
}

/// Puts the name of this program into the quoted commands of a message. Other occurrences of
/// `kad-node` may be part of a user's path, and stay.
pub(super) fn rename_commands(message: &str) -> String {
    message.replace(&format!("'{STOCK_NAME} "), &format!("'{} ", name()))
}

/// Puts the name of this program into a text of the help.
pub(super) fn rename_help(help: impl fmt::Display) -> String {
    help.to_string().replace(STOCK_NAME, name())
}

/// Gives the command line the name and the version of this program.
pub(super) fn brand(root: clap::Command) -> clap::Command {
    // Renaming takes longer than a request to a daemon.
    let root = if name() == STOCK_NAME {
        root
    } else {
        rename_in(root)
    };
    root.name(name()).version(current().version)
}

/// Renames the program in the help of a command, of its arguments and of its subcommands.
fn rename_in(mut command: clap::Command) -> clap::Command {
    if let Some(about) = command.get_about().map(rename_help) {
        command = command.about(about);
    }
    if let Some(examples) = command.get_after_help().map(rename_help) {
        command = command.after_help(examples);
    }

    let rename_argument = |argument: clap::Arg| match argument.get_help().map(rename_help) {
        Some(help) => argument.help(help),
        None => argument,
    };
    command.mut_args(rename_argument).mut_subcommands(rename_in)
}
