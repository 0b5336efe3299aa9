//! `admin`: the commands that an operator rarely needs.

mod crawl;
mod damaged;
mod key;
mod lease;
mod leave;
mod roster;
mod set_aside;
mod store;
pub(crate) mod token;

use clap_complete::Shell;
use serde_json::json;

use crate::cli::arguments::NodeArgs;
use crate::cli::output::{CommandResult, Output};
use crate::cli::signals::interruptible;
use crate::cli::{command, daemon, pairs};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Make or show a key file
    #[command(subcommand)]
    Key(key::Command),
    /// Print the token for the HTTP API on TCP
    Token(token::Args),
    /// Print the pairs of the cluster, or elsewhere of the running node, as JSON Lines
    #[command(after_help = "\
Examples:
  kad-node admin export > pairs.jsonl
  kad-node admin export --local > pairs.jsonl    # on the last surviving node of a cluster")]
    Export(pairs::PrefixArgs),
    /// Store the pairs of an export as new versions, with their remaining TTLs
    #[command(after_help = "Example:\n  kad-node admin import pairs.jsonl")]
    Import(pairs::ImportArgs),
    /// Free the space of deleted pairs on all nodes of a cluster
    #[command(after_help = "\
Example:
  kad-node admin drop-tombstones --older-than 90d

Without its tombstone, a deleted value returns if a node still republishes it. Choose an age above the longest \
time that such a node stays offline.")]
    DropTombstones(pairs::TombstonesArgs),
    /// Give up the damaged records of a running node that no other node can restore
    #[command(after_help = "\
Example:
  kad-node admin drop-damaged

The node restores damaged records by itself. Run this only if 'kad-node status' keeps listing them while all nodes \
are up. Their leases end, and an older version of such a record may return.")]
    DropDamaged(NodeArgs),
    /// List the records that a running node republishes, or stop republishing a record
    #[command(subcommand)]
    Lease(lease::Command),
    /// Export or delete the records that the node has set aside
    #[command(subcommand)]
    SetAside(set_aside::Command),
    /// Hand all records of a running node over to the other nodes, and stop it for good
    Leave(leave::LeaveArgs),
    /// Stop counting a machine that is gone for good
    Forget(leave::ForgetArgs),
    /// Continue a cluster whose majority is lost for good
    Recover(roster::RecoverArgs),
    /// Let a node that has left its cluster be a machine again
    Rejoin(roster::RejoinArgs),
    /// Copy a store to or from PostgreSQL, or sweep its bucket
    #[command(subcommand)]
    Store(store::Command),
    /// Crawl the network and report its size, latency and dead contacts
    Crawl(crawl::Args),
    /// Print a completion script for a shell
    #[command(after_help = "\
Example:
  kad-node admin completions bash > /usr/share/bash-completion/completions/kad-node")]
    Completions {
        /// Name of the shell
        shell: Shell,
    },
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Key(command) => key::execute(command),
        Command::Token(args) => token::execute(&args),
        Command::Export(args) => interruptible(pairs::export(args)).await,
        Command::Import(args) => interruptible(pairs::import(args)).await,
        Command::DropTombstones(args) => interruptible(pairs::drop_tombstones(args)).await,
        Command::DropDamaged(node) => interruptible(damaged::drop_all(node)).await,
        Command::Lease(command) => interruptible(lease::execute(command)).await,
        Command::SetAside(command) => interruptible(set_aside::execute(command)).await,
        Command::Leave(args) => interruptible(leave::leave(args)).await,
        Command::Recover(args) => interruptible(roster::recover(args)).await,
        Command::Rejoin(args) => interruptible(roster::rejoin(args)).await,
        Command::Forget(args) => interruptible(leave::forget(args)).await,
        Command::Store(command) => interruptible(store::execute(command)).await,
        // A crawl handles signals itself, as it prints its partial result.
        Command::Crawl(args) => crawl::execute(args).await,
        Command::Completions { shell } => Ok(completions(shell)),
    }
}

fn completions(shell: Shell) -> Output {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), daemon::name(), &mut script);
    let script = String::from_utf8_lossy(&script);
    Output::new(
        json!({ "shell": shell.to_string(), "script": script }),
        script.trim_end().to_owned(),
    )
}
