//! The command line. Each command uses the library as other applications do, and returns an [`Output`] or a
//! [`Failure`].

mod arguments;
mod bootstrap;
mod client;
mod config;
mod connect;
mod control;
mod copies;
mod crawl;
mod file_io;
mod format;
mod forward;
mod get;
mod inspect;
mod invitation;
mod key;
mod leave;
mod lists;
mod log;
mod mutable;
mod output;
mod parse;
mod path_log;
mod pin;
mod pinner;
mod pipe;
mod progress;
mod provide;
mod proxy;
mod put;
mod repair;
mod run;
mod signals;
mod status;
mod testnet;
mod untrusted;
mod watch;

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use futures::future::LocalBoxFuture;
use serde_json::json;

use self::control::Request;
use self::log::Log;
use self::output::{CommandResult, Failure, Output};
use self::signals::Signals;

/// Run a Kademlia node, store and fetch data, and connect to other nodes
#[derive(Debug, Parser)]
#[command(name = "kad-node", version, propagate_version = true)]
struct Cli {
    #[command(flatten)]
    flags: output::GlobalFlags,
    #[command(subcommand)]
    command: Command,
}

/// The commands in the order of the help, which clap cannot group.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Node", &["run", "status", "peers", "pin", "leave", "forget"]),
    ("Files", &["put", "get", "repair"]),
    (
        "Records",
        &[
            "put-mutable",
            "get-mutable",
            "watch",
            "delete-mutable",
            "provide",
            "providers",
        ],
    ),
    ("Connections", &["listen", "connect", "forward"]),
    ("Network", &["ping", "find-node", "closest", "crawl", "testnet"]),
    ("Other", &["key", "completions", "help"]),
];

const AFTER_HELP: &str = "\
Examples:
  kad-node testnet
  kad-node run --listen 0.0.0.0:4000 --data /var/lib/kad-node
  kad-node put --bootstrap 192.0.2.7:4000 notes.txt
  kad-node get --bootstrap 192.0.2.7:4000 KEY -o notes.txt

Exit status:
  0    success
  1    not found, too few copies, or no answer; status: degraded
  2    wrong usage or input: an unreachable bootstrap node, an unreadable file, a port in use
  3    status: unhealthy, or not running
  129, 130, 143  ended by SIGHUP, SIGINT (Ctrl-C) or SIGTERM

Environment:
  KAD_BOOTSTRAP  bootstrap nodes, separated by commas
  KAD_DATA       data directory of the node to run or to use; if it is empty, commands look for no running node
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
    Status(status::StatusArgs),
    /// List the peers in the routing table of a running node
    #[command(after_help = status::PEERS_HELP)]
    Peers(control::NodeArgs),
    /// Pin files: store a full copy, and renew it in the network
    #[command(subcommand)]
    Pin(pin::Command),
    /// Hand all chunks of a running node over to the other nodes, and stop it for good
    #[command(after_help = leave::LEAVE_HELP)]
    Leave(control::NodeArgs),
    /// Stop counting a machine that is gone for good
    Forget(leave::ForgetArgs),
    /// Test a network on this machine: store a file, kill a quarter of the nodes, and read the file back
    Testnet(testnet::Args),
    /// Store files; prints the key of each
    Put(put::PutArgs),
    /// Fetch a file by its key
    Get(get::GetArgs),
    /// Restore missing copies of a file
    Repair(repair::RepairArgs),
    /// Publish a new version of a signed, mutable record
    PutMutable(mutable::PutArgs),
    /// Read the latest version of a mutable record
    GetMutable(mutable::GetArgs),
    /// Print each new version of a mutable record as it appears
    Watch(watch::WatchArgs),
    /// Delete a mutable record
    DeleteMutable(mutable::DeleteArgs),
    /// Announce that you can provide the content of a key
    Provide(provide::ProvideArgs),
    /// List the providers of a key
    Providers(provide::ProvidersArgs),
    /// Find the addresses of a node by its id
    FindNode(inspect::FindNodeArgs),
    /// List the nodes closest to a key
    Closest(inspect::ClosestArgs),
    /// Check that a node answers, and measure the round trip
    Ping(inspect::PingArgs),
    /// Wait for one peer to connect, then exchange standard input and output
    Listen(connect::ListenArgs),
    /// Connect to a peer by its id, also through NATs, and exchange standard input and output
    Connect(connect::ConnectArgs),
    /// Forward local TCP ports to a peer, like `ssh -L`
    Forward(forward::ForwardArgs),
    /// Crawl the network and report its size, latency and dead contacts
    Crawl(crawl::Args),
    /// Print a completion script for a shell
    #[command(
        after_help = "Example:\n  kad-node completions bash > /usr/share/bash-completion/completions/kad-node"
    )]
    Completions {
        /// Name of the shell
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    let matches = command().try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return print_clap_error(&error),
    };
    output::set_flags(cli.flags);
    // These commands write the peer's data to standard output.
    let is_pipe = matches!(cli.command, Command::Listen(_) | Command::Connect(_));
    output::finish(cli.command.execute(), is_pipe)
}

/// The command line, with the commands in groups.
fn command() -> clap::Command {
    let command = Cli::command();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = write!(template, "\n{heading}:");
        for name in names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            // clap adds the `help` command later.
            let about = about.map_or_else(|| "Print the help of a command".to_owned(), ToString::to_string);
            let _ = write!(template, "\n  {name:<15} {about}");
        }
        template.push('\n');
    }
    template.push_str("\nOptions:\n{options}\n\n");
    command.help_template(template + AFTER_HELP)
}

impl Command {
    fn execute(self) -> CommandResult {
        // Daemons start their own log.
        let _log = match &self {
            Self::Run(_) | Self::Pin(pin::Command::Add(_)) => None,
            _ => Log::for_client()?,
        };
        match self {
            Self::Key(command) => key::execute(command),
            Self::Completions { shell } => Ok(completions(shell)),
            Self::Run(args) => block_on(run::execute(*args, Vec::new())),
            Self::Status(args) => interruptible(status::status(args)),
            Self::Leave(args) => interruptible(leave::leave(args)),
            Self::Forget(args) => interruptible(leave::forget(args)),
            Self::Peers(args) => interruptible(args.request(Request::Peers)),
            Self::Pin(pin::Command::Add(args)) => block_on(pin::add(*args)),
            Self::Pin(pin::Command::Ls(args)) => interruptible(pin::list::list(args)),
            Self::Pin(pin::Command::Rm(args)) => interruptible(pin::remove(args)),
            Self::Testnet(args) => block_on(testnet::execute(args)),
            Self::Put(args) => interruptible(put::put(args)),
            Self::Get(args) => interruptible(get::get(args)),
            Self::Repair(args) => interruptible(repair::repair(args)),
            Self::PutMutable(args) => interruptible(mutable::put(args)),
            Self::GetMutable(args) => interruptible(mutable::get(args)),
            Self::Watch(args) => interruptible(watch::watch(args)),
            Self::DeleteMutable(args) => interruptible(mutable::delete(args)),
            Self::Provide(args) if args.stay => block_on(provide::stay(args)),
            Self::Provide(args) => interruptible(provide::provide(args)),
            Self::Providers(args) => interruptible(provide::providers(args)),
            Self::FindNode(args) => interruptible(inspect::find_node(args)),
            Self::Closest(args) => interruptible(inspect::closest(args)),
            Self::Ping(args) => interruptible(inspect::ping(args)),
            Self::Listen(args) => block_on(connect::listen(args)),
            Self::Connect(args) => block_on(connect::connect(args)),
            Self::Forward(args) => block_on(forward::forward(args)),
            Self::Crawl(args) => block_on(crawl::execute(args)),
        }
    }
}

/// Runs a command until it ends, or until SIGINT, SIGTERM or SIGHUP cancels it.
fn interruptible(command: impl Future<Output = CommandResult>) -> CommandResult {
    block_on(async { Signals::new()?.interruptible(command).await })
}

fn block_on(command: impl Future<Output = CommandResult>) -> CommandResult {
    block_on_boxed(Box::pin(command))
}

/// Not generic, so that the runtime is compiled once instead of once for each command.
fn block_on_boxed(command: LocalBoxFuture<'_, CommandResult>) -> CommandResult {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::usage(format!("the operating system refuses to start threads: {error}")))?;
    let done = runtime.block_on(command);
    // A thread may be blocked on standard input until the process ends.
    runtime.shutdown_background();
    done
}

/// Prints a usage error, the help or the version. With `--json`, an error is also printed as JSON.
fn print_clap_error(error: &clap::Error) -> ExitCode {
    if error.use_stderr() && std::env::args_os().any(|arg| arg == "--json") {
        let text = error.to_string();
        let first = text.split("\n\n").next().unwrap_or(&text);
        let message = first.strip_prefix("error: ").unwrap_or(first);
        let words: Vec<&str> = message.split_whitespace().collect();
        output::print_line(json!({ "error": words.join(" ") }).to_string());
    }
    // A failure could be reported nowhere else.
    let _ = error.print();
    ExitCode::from(if error.use_stderr() { output::EXIT_USAGE } else { 0 })
}

fn completions(shell: clap_complete::Shell) -> Output {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "kad-node", &mut script);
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
                let after = leaf.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(after.contains("kad-node "), "{} has no example", leaf.get_name());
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
