//! `admin set-aside`: the records that the node has set aside.

use crate::api::types::DeletedSetAside;
use crate::cli::arguments::NodeArgs;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output};
use crate::cli::pairs::print_response;
use crate::cli::session::running_node;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Print the records that the running node has set aside, as JSON Lines
    #[command(after_help = "Example:\n  kad-node admin set-aside export > set-aside.jsonl")]
    Export(NodeArgs),
    /// Delete the records that the running node has set aside, for good
    #[command(after_help = "Example:\n  kad-node admin set-aside rm")]
    Rm(NodeArgs),
}

pub(super) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Export(node) => {
            let response = running_node(&node)?.get("/v1/set-aside").send().await?;
            print_response(response, Ok).await
        }
        Command::Rm(node) => {
            let client = running_node(&node)?;
            let deleted: DeletedSetAside = client.delete("/v1/set-aside").json().await?;
            let text = format!("deleted {}", counted(deleted.records, "record"));
            Ok(Output::new(deleted, text))
        }
    }
}
