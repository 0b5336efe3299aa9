//! `admin recover` and `admin rejoin`: change the roster of a cluster.

use clap::Args;

use super::leave::node_id;
use crate::api::types::{RecoveredRoster, Rejoined, RosterRecoveryQuery};
use crate::cli::arguments::NodeArgs;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output};
use crate::cli::session::running_node;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node admin recover\n\n\
    First start every machine that still has its data, then run this command on one of them. It and the voters that \
    answer it become the only voters. Each write that none of them has is lost.\n\n\
    Do not run it during a partition: the other side would go on accepting writes. A machine that returns later \
    joins as a learner.")]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node admin rejoin\n\n\
    The old records of the node return to the cluster, unless they were overwritten or deleted there.")]
pub(crate) struct RejoinArgs {
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn recover(RecoverArgs { node }: RecoverArgs) -> CommandResult {
    let client = running_node(&node)?;
    let query = RosterRecoveryQuery {
        confirm: node_id(&client).await?,
    };
    let recovered: RecoveredRoster = client
        .post("/v1/roster/recover")
        .query(&query)
        .json()
        .await?;

    let machines = recovered.roster.iter().flat_map(|roster| &roster.machines);
    let mut text = format!(
        "the cluster goes on with {}",
        counted(machines.count() as u64, "machine")
    );
    if !recovered.given_up.is_empty() {
        text += "\n\nWrites that had reached only these machines are lost:\n";
        text += &recovered.given_up.join("\n");
    }
    Ok(Output::new(recovered, text))
}

pub(crate) async fn rejoin(RejoinArgs { node }: RejoinArgs) -> CommandResult {
    let rejoined: Rejoined = running_node(&node)?
        .post("/v1/roster/rejoin")
        .json()
        .await?;
    let text = if rejoined.had_left {
        "the node joins its cluster again"
    } else {
        "the node has not left its cluster"
    };
    Ok(Output::new(rejoined, text.to_owned()))
}
