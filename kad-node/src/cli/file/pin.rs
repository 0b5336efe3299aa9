//! `file pin`: the files that a running node keeps until they are removed.

mod add;
pub(crate) mod list;
mod remove;
mod verify;

use crate::cli::output::CommandResult;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Pin a stored file, so that it does not expire, or undo the removal of a pin
    Add(add::Args),
    /// List the files and versions that the node or its network keeps
    Ls(list::Args),
    /// Remove pins, so that their files expire
    Rm(remove::Args),
    /// Let each holder read its replicas of pinned files, and repair the damaged replicas
    Verify(verify::Args),
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Add(args) => add::execute(args).await,
        Command::Ls(args) => list::execute(args).await,
        Command::Rm(args) => remove::execute(args).await,
        Command::Verify(args) => verify::execute(args).await,
    }
}
