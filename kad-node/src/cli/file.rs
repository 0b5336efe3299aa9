//! `file`: files and directories, which are stored as chunks, and their pins.

mod gc;
mod get;
mod ls;
pub(crate) mod pin;
mod problems;
mod put;
pub(crate) mod resolve;
mod secret_file;

use crate::cli::output::CommandResult;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Store a file or a directory, and print its key
    Put(put::Args),
    /// Fetch a file or a directory by its key or name
    Get(get::Args),
    /// List a stored directory
    #[command(after_help = ls::HELP)]
    Ls(resolve::LocationArgs),
    /// Add, list, remove or verify pins, which keep files from expiring
    #[command(subcommand)]
    Pin(pin::Command),
    /// Free space now: delete expired records and the chunks of removed pins
    Gc(gc::Args),
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Put(args) => put::execute(args).await,
        Command::Get(args) => get::execute(args).await,
        Command::Ls(args) => ls::execute(args).await,
        Command::Pin(command) => pin::execute(command).await,
        Command::Gc(args) => gc::execute(args).await,
    }
}
