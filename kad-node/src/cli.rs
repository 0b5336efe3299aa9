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
mod input;
mod key;
mod key_value;
mod location;
mod log;
mod lookup;
mod member;
mod output;
mod own_node;
mod parse;
mod ping;
mod progress;
mod provide;
mod record;
mod run;
mod saved_settings;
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
use futures::future::{FutureExt as _, LocalBoxFuture};
use serde_json::json;

use self::arguments::NodeArgs;
pub use self::daemon::Daemon;
use self::failure::Failure;
use self::log::Log;
use self::output::{CommandResult, GlobalFlags, Output};
use self::signals::Signals;

/// A node of a Kademlia distributed hash table (DHT), and its client
#[derive(Debug, Parser)]
#[command(version, propagate_version = true)]
struct Cli {
    #[command(flatten)]
    flags: GlobalFlags,
    #[command(subcommand)]
    command: Command,
}

/// The commands in the order of the help, which clap cannot group.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Start here", &["testnet", "run"]),
    (
        "The DHT",
        &[
            "kv",
            "record",
            "provide",
            "providers",
            "lookup",
            "ping",
            "peers",
            "crawl",
        ],
    ),
    (
        "Operating a node",
        &["status", "ui", "token", "leave", "forget", "store"],
    ),
    (
        "Files, built on the DHT",
        &["put", "get", "ls", "pin", "gc"],
    ),
    ("Members, built on the DHT", &["network", "member"]),
    (
        "Connections, built on the DHT",
        &["service", "forward", "connect", "listen"],
    ),
    ("Other", &["key", "completions", "help"]),
];

const AFTER_HELP: &str = "\
Examples:
  kad-node testnet
  kad-node run &
  kad-node kv put city Paris
  kad-node kv get city
  kad-node lookup city --trace
  kad-node put notes.txt

Commands use the node that is running in the data directory, or the system service. With --bootstrap or --mainline, they start a temporary node.

Exit status:
  0    success
  1    not found, too few copies, no answer, or entries left out; status: degraded
  2    wrong usage or input: an unreachable bootstrap node, an unreadable file, a port in use
  3    status: unhealthy, or not running
  129, 130, 143  ended by SIGHUP, SIGINT (Ctrl-C) or SIGTERM
  141  the reader of standard output has closed it

Environment:
  KAD_BOOTSTRAP  bootstrap nodes, separated by commas
  KAD_DATA       data directory of the node to run or to use; if it is empty, there is no default directory
  KAD_NETWORK    name of the network
  RUST_LOG       log filter, such as info or kad_node=debug";

#[derive(Debug, Subcommand)]
enum Command {
    /// Make or show a key file
    #[command(subcommand)]
    Key(key::Command),
    /// Run a node until a signal stops it
    Run(Box<run::Args>),
    /// Show whether the data of a running node is safe, and what to do if it is not
    Status(status::Args),
    /// List the routing table of a running node, or its members
    #[command(after_help = status::PEERS_HELP)]
    Peers(NodeArgs),
    /// Open the web page of a running node
    Ui(ui::Args),
    /// Create or join a network of your own machines
    #[command(subcommand)]
    Network(member::network::Command),
    /// Add, list or revoke the members of that network
    #[command(subcommand)]
    Member(member::Command),
    /// Add, list, remove or verify pins, which keep files from expiring
    #[command(subcommand)]
    Pin(file::pin::Command),
    /// Free space now: delete expired records and the chunks of removed pins
    Gc(file::gc::Args),
    /// Hand all records of a running node over to the other nodes, and stop it for good
    Leave(admin::leave::LeaveArgs),
    /// Stop counting a machine that is gone for good
    Forget(admin::leave::ForgetArgs),
    /// Copy a store to or from PostgreSQL, or sweep its bucket
    #[command(subcommand)]
    Store(admin::store::Command),
    /// Watch Kademlia at work among 100 nodes on this machine
    Testnet(testnet::Args),
    /// Print the token for the HTTP API on TCP
    Token(admin::token::Args),
    /// Store a file or a directory, and print its key
    Put(file::put::Args),
    /// Fetch a file or a directory by its key or name
    Get(file::get::Args),
    /// List a stored directory
    #[command(after_help = file::ls::HELP)]
    Ls(file::resolve::LocationArgs),
    /// Store, read, watch or delete a value under any key (STORE, FIND_VALUE)
    #[command(subcommand, after_help = key_value::HELP)]
    Kv(key_value::Command),
    /// Write, read, watch or delete a signed record, which only its owner can change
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
    /// Add, list or remove services: ports that peers reach by name
    #[command(subcommand)]
    Service(service::Command),
    /// Wait for one peer to connect, then exchange standard input and output
    Listen(service::connect::ListenArgs),
    /// Connect standard input and output to a service or a listening peer
    Connect(service::connect::ConnectArgs),
    /// Forward a local TCP port to a service, like `ssh -L`
    Forward(service::forward::ForwardArgs),
    /// Crawl the network and report its size, latency and dead contacts
    Crawl(admin::crawl::Args),
    /// Print a completion script for a shell
    #[command(after_help = "Example:\n  kad-node completions bash > \
            /usr/share/bash-completion/completions/kad-node")]
    Completions {
        /// Name of the shell
        shell: clap_complete::Shell,
    },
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
                .and_then(clap::Command::get_about);
            // clap adds the `help` command later.
            let about = about.map_or_else(
                || "Print the help of a command".to_owned(),
                ToString::to_string,
            );
            let _ = write!(template, "\n  {name:<12} {about}");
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
        // These commands write the peer's data to standard output.
        let is_pipe = matches!(self.command, Command::Listen(_) | Command::Connect(_));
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
            Self::Key(command) => return key::execute(command),
            Self::Token(args) => return admin::token::execute(&args),
            Self::Completions { shell } => return Ok(completions(shell)),
            Self::Status(args) => interruptible(status::execute(args)),
            Self::Peers(args) => interruptible(status::peers(args)),
            Self::Ui(args) => interruptible(ui::execute(args)),
            Self::Network(command) => interruptible(member::network::execute(command)),
            Self::Member(command) => interruptible(member::execute(command)),
            Self::Leave(args) => interruptible(admin::leave::leave(args)),
            Self::Forget(args) => interruptible(admin::leave::forget(args)),
            Self::Store(command) => interruptible(admin::store::execute(command)),
            Self::Put(args) => interruptible(file::put::execute(args)),
            Self::Get(args) => interruptible(file::get::execute(args)),
            Self::Ls(args) => interruptible(file::ls::execute(args)),
            Self::Pin(command) => interruptible(file::pin::execute(command)),
            Self::Gc(args) => interruptible(file::gc::execute(args)),
            Self::Kv(command) => interruptible(key_value::execute(command)),
            Self::Record(command) => interruptible(record::execute(command)),
            Self::Provide(args) => interruptible(provide::provide(args)),
            Self::Providers(args) => interruptible(provide::providers(args)),
            Self::Lookup(args) => interruptible(lookup::execute(args)),
            Self::Service(command) => interruptible(service::execute(command)),
            Self::Ping(args) => interruptible(ping::execute(args)),
            // These commands handle signals themselves.
            Self::Run(args) => run::execute(*args).boxed_local(),
            Self::Testnet(args) => testnet::execute(args).boxed_local(),
            Self::Listen(args) => service::connect::listen(args).boxed_local(),
            Self::Connect(args) => service::connect::connect(args).boxed_local(),
            Self::Forward(args) => service::forward::forward(args).boxed_local(),
            Self::Crawl(args) => admin::crawl::execute(args).boxed_local(),
        };
        running.await
    }
}

/// Runs `work` until it ends, or until SIGINT, SIGTERM or SIGHUP cancels it.
fn interruptible<'a, T: 'a>(
    work: impl Future<Output = Result<T, Failure>> + 'a,
) -> LocalBoxFuture<'a, Result<T, Failure>> {
    // The box keeps large futures off the stack.
    let work = work.boxed_local();
    async { Signals::new()?.interruptible(work).await }.boxed_local()
}

/// Prints a usage error, the help or the version, and returns the exit status. With `--json`, an
/// error is also printed as JSON.
async fn print_clap_error(error: &clap::Error) -> u8 {
    if error.print().is_ok() && !error.use_stderr() {
        return 0;
    }
    let json = std::env::args_os().any(|argument| argument == "--json");
    output::set_flags(GlobalFlags {
        json,
        ..GlobalFlags::default()
    });
    let text = error.to_string();
    let message = text
        .trim_start_matches("error: ")
        .split("\n\n")
        .next()
        .unwrap_or_default();
    let failure = Failure::usage(message.split_whitespace().collect::<Vec<_>>().join(" "));
    // The exit status reports the failure in any case.
    let _ = Output::json_only(failure.problem()).print().await;
    failure.status
}

fn completions(shell: clap_complete::Shell) -> Output {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), daemon::name(), &mut script);
    let script = String::from_utf8_lossy(&script);
    Output::new(
        json!({ "shell": shell.to_string(), "script": script }),
        script.trim_end().to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example() {
        for command in Cli::command().get_subcommands() {
            let children: Vec<_> = command.get_subcommands().collect();
            for leaf in if children.is_empty() {
                vec![command]
            } else {
                children
            } {
                let after = leaf
                    .get_after_help()
                    .map(ToString::to_string)
                    .unwrap_or_default();
                assert!(
                    after.contains("kad-node "),
                    "{} has no example",
                    leaf.get_name()
                );
            }
        }
    }

    #[test]
    fn the_help_lists_every_command() {
        let listed: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        for command in Cli::command().get_subcommands() {
            assert!(
                listed.contains(&command.get_name()),
                "{} is missing",
                command.get_name()
            );
        }
    }
}
