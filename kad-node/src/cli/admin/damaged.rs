//! `admin drop-damaged`: gives up the records that neither the node nor its peers can read.

use crate::api::types::DroppedDamaged;
use crate::cli::arguments::NodeArgs;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output};
use crate::cli::session::running_node;

pub(super) async fn drop_all(node: NodeArgs) -> CommandResult {
    let client = running_node(&node)?;
    let dropped: DroppedDamaged = client.delete("/v1/damaged").json().await?;
    let text = format!("dropped {}", counted(dropped.records, "damaged record"));
    Ok(Output::new(dropped, text))
}
