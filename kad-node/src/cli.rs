//! The `kad-node` CLI as a library. [`Daemon`] runs it with the record types, rules, handlers and
//! storage backend of an application.

// `run` starts a node with its HTTP API, and most other commands are clients of that API. A command
// parses its `arguments`, chooses a node in a `session`, sends requests with the `client`, and
// returns an `Output` or a `Failure`.

mod admin;
mod arguments;
mod bootstrap;
mod client;
mod config;
mod daemon;
mod data_directory;
mod external_store;
mod failure;
mod file;
mod format;
mod hints;
mod input;
mod key;
mod key_value;
mod location;
mod log;
mod lookup;
mod member;
mod output;
mod own_node;
mod pairs;
mod parse;
mod ping;
mod progress;
mod provide;
mod record;
mod run;
mod saved_settings;
mod secret;
mod service;
mod session;
mod signals;
mod signed;
mod status;
mod system_service;
mod testnet;
mod ui;
mod untrusted;
mod versions;

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use futures::FutureExt as _;

use self::arguments::NodeArgs;
pub use self::daemon::{Daemon, NoSettings};
use self::failure::Failure;
use self::log::Log;
use self::output::{CommandResult, GlobalFlags, Output};
use self::signals::interruptible;

/// A node of a Kademlia distributed hash table (DHT), and its client
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(flatten)]
    flags: GlobalFlags,
    #[command(subcommand)]
    command: Command,
}

/// The commands in the order of the help, which clap cannot group.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Start here", &["testnet", "run"]),
    ("Key-value pairs", &["put", "get", "rm", "watch", "ls"]),
    (
        "The rest of the DHT",
        &["record", "provide", "providers", "lookup", "ping", "peers"],
    ),
    ("Operating a node", &["status", "ui", "admin"]),
    ("Applications on the DHT", &["file", "member", "service"]),
];

const AFTER_HELP: &str = "\
Examples:
  kad-node testnet
  kad-node run &
  kad-node put city Paris
  kad-node get city
  kad-node lookup city --trace
  kad-node file put notes.txt

Commands use the node that is running in the data directory, or the system service. With --bootstrap or --mainline, they start a temporary node.

Exit status:
  0    success
  1    not found, quorum not met, no answer, or entries left out; status: degraded
  2    wrong usage or input: an unreachable bootstrap node, an unreadable file, a port in use
  3    status: unhealthy, or not running
  129, 130, 143  ended by SIGHUP, SIGINT (Ctrl-C) or SIGTERM
  141  the reader of standard output has closed it

Environment:
  KAD_BOOTSTRAP       bootstrap nodes, separated by commas
  KAD_DATA            data directory of the node to run or to use; if it is empty, there is no default directory
  KAD_NETWORK         name of the network
  KAD_NETWORK_SECRET  secret of the network, unless a file with it is given
  RUST_LOG            log filter, such as info or kad_dht=debug";

#[derive(Debug, Subcommand)]
enum Command {
    /// Watch Kademlia at work among 100 nodes on this machine
    Testnet(testnet::Args),
    /// Run a node until a signal stops it
    Run(Box<run::Args>),
    #[command(flatten)]
    KeyValue(key_value::Command),
    /// Write, read, watch, keep or delete a signed record, which only its owner can change
    #[command(subcommand)]
    Record(record::Command),
    /// Announce that this node provides a topic or a key
    Provide(provide::ProvideArgs),
    /// List the providers of a topic or a key
    Providers(provide::ProvidersArgs),
    /// Find a node, or the closest nodes and the holders of a key (FIND_NODE)
    Lookup(lookup::Args),
    /// Check that a node answers, and measure the round trip (PING)
    Ping(ping::Args),
    /// List the routing table of a running node, or its members
    #[command(after_help = status::PEERS_HELP)]
    Peers(NodeArgs),
    /// Show whether the data of a running node is safe, and what to do if it is not
    Status(status::Args),
    /// Open the dashboard of a running node
    Ui(ui::Args),
    /// Manage keys, tokens and stores, retire nodes, or crawl the network
    #[command(subcommand)]
    Admin(admin::Command),
    /// Store, fetch and pin files and directories
    #[command(subcommand)]
    File(file::Command),
    /// Create or join a network that admits only its members, and manage these members
    #[command(subcommand)]
    Member(member::Command),
    /// Reach ports by name and connect pipes, also through NATs
    #[command(subcommand)]
    Service(service::Command),
}

/// Runs the command that the arguments of the process name, and returns its exit status.
fn main() -> ExitCode {
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::eprint_line(&format!(
                "error: the operating system refuses to start threads: {error}"
            ));
            return ExitCode::FAILURE;
        }
    };
    let status = match command()
        .try_get_matches()
        .and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) => runtime.block_on(cli.run()),
        Err(error) => runtime.block_on(print_clap_error(&error)),
    };
    // A thread may be blocked on standard input or output until the process ends.
    runtime.shutdown_background();
    ExitCode::from(status)
}

/// The command line, with the commands in groups.
fn command() -> clap::Command {
    let command = daemon::brand(Cli::command());
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = write!(template, "\n{heading}:");
        for name in names {
            let about = command
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .expect("each command of a group exists, and has a description");
            let _ = write!(template, "\n  {name:<10} {about}");
        }
        template.push('\n');
    }
    template.push_str("\nOptions:\n{options}\n\n");
    command.help_template(template + &daemon::rename_help(AFTER_HELP))
}

impl Cli {
    /// Runs the command, prints its outcome, and returns its exit status.
    async fn run(self) -> u8 {
        output::set_flags(self.flags);
        let is_pipe = matches!(&self.command, Command::Service(command) if command.is_pipe());
        let print = async |output: Output| {
            if is_pipe {
                output.eprint();
            } else {
                interruptible(output.print()).await?;
            }
            Ok::<_, Failure>(output.status)
        };
        let failure = match async { print(self.command.execute().await?).await }.await {
            Ok(status) => return status,
            Err(failure) => failure,
        };
        failure
            .lines()
            .iter()
            .for_each(|line| output::eprint_line(line));
        if let Some(problem) = failure.problem() {
            // Standard error and the exit status report the failure in any case.
            let _ = print(Output::json_only(problem)).await;
        }
        failure.status
    }
}

impl Command {
    async fn execute(self) -> CommandResult {
        // A daemon starts its own log.
        let _log = match &self {
            Self::Run(_) => None,
            _ => Log::for_client()?,
        };
        let running = match self {
            Self::KeyValue(command) => interruptible(key_value::execute(command)),
            Self::Record(command) => interruptible(record::execute(command)),
            Self::Provide(args) => interruptible(provide::provide(args)),
            Self::Providers(args) => interruptible(provide::providers(args)),
            Self::Lookup(args) => interruptible(lookup::execute(args)),
            Self::Ping(args) => interruptible(ping::execute(args)),
            Self::Peers(args) => interruptible(status::peers(args)),
            Self::Status(args) => interruptible(status::execute(args)),
            Self::Ui(args) => interruptible(ui::execute(args)),
            Self::File(command) => interruptible(file::execute(command)),
            Self::Member(command) => interruptible(member::execute(command)),
            // These commands handle signals themselves.
            Self::Testnet(args) => testnet::execute(args).boxed_local(),
            Self::Run(args) => run::execute(*args).boxed_local(),
            Self::Admin(command) => admin::execute(command).boxed_local(),
            Self::Service(command) => service::execute(command).boxed_local(),
        };
        running.await
    }
}

/// Prints a usage error, the help or the version, and returns the exit status. With `--json`, an
/// error is also printed as JSON.
async fn print_clap_error(error: &clap::Error) -> u8 {
    let arguments: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    output::set_flags(GlobalFlags {
        json: arguments.iter().any(|argument| argument == "--json"),
        ..GlobalFlags::default()
    });

    let text = error.to_string();
    let message = text
        .trim_start_matches("error: ")
        .split("\n\n")
        .next()
        .unwrap_or_default();
    let mut failure = Failure::usage(message.split_whitespace().collect::<Vec<_>>().join(" "));

    // A hint replaces the tips of clap, which would suggest `ping` for `pin`.
    if let Some(hint) = hints::for_usage_error(error, &Cli::command(), &arguments) {
        failure = failure.with_hint(hint);
        for line in failure.lines() {
            output::eprint_line(&line);
        }
    } else {
        let printed = error.print();
        if printed.is_ok() && !error.use_stderr() {
            return 0;
        }
    }

    // The exit status reports the failure in any case.
    let _ = Output::json_only(failure.problem()).print().await;
    failure.status
}

#[cfg(test)]
mod tests;
