//! `file gc`: deletes now what waits for deletion on a running node.

use indicatif::DecimalBytes;

use crate::api::types::{CollectQuery, Collected};
use crate::cli::arguments::NodeArgs;
use crate::cli::file::pin::list;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output};
use crate::cli::session::running_node;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node file pin ls --removed
  kad-node file gc

The node deletes its expired records, and the chunks of all removed pins, which it can then no longer restore. Other \
nodes keep their replicas: run the command on each node that is short of space. Outside a network of members, a chunk \
that was stored with peers stays until its TTL ends, by default within 24 hours of its pin's removal. Members wait for \
that only while a put with --ttl may have the same chunks.")]
pub(crate) struct Args {
    /// Delete although this member may not know all pins, which can destroy the last replica of a
    /// pinned chunk
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let client = running_node(&args.node)?;
    let query = CollectQuery { force: args.force };
    let mut collected: Collected = client.delete("/v1/garbage").query(&query).json().await?;
    list::sort(&mut collected.pins);
    let mut text = format!("freed {}", DecimalBytes(collected.freed_bytes));
    if !collected.pins.is_empty() {
        text += &format!(
            "; this node can no longer restore {}:\n{}",
            counted(collected.pins.len() as u64, "removed pin"),
            list::table(&collected.pins)
        );
    }
    if collected.freed_bytes == 0 {
        text += "\nchunks stay until their TTL ends, by default within 24 hours of their pin's \
                 removal; members delete them sooner, unless a put with --ttl may need them";
    }
    Ok(Output::new(collected, text))
}
