//! `admin leave` and `admin forget`: take a machine out of its network.

use std::time::Instant;

use clap::Args;
use serde::Serialize;

use super::lease;
use crate::api::types::{
    Alive, Code, Forgotten, KeptRecord, Lease, LeaseKind, LeaveQuery, Leaving, Left, Pin, Status,
};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::Client;
use crate::cli::client::events::Events;
use crate::cli::daemon;
use crate::cli::failure::Failure;
use crate::cli::file::pin::list::{self, Filter, List};
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output, notice, warn};
use crate::cli::progress::{NOTICE_INTERVAL, Progress, alongside};
use crate::cli::record::keep;
use crate::cli::session::running_node;
use crate::members::NameOrId;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node admin leave\n\n\
    The other nodes first read their replicas of this node's records, so that no damaged replica counts.\n\n\
    Exit status 0 without --force: other nodes hold all records, and the node has stopped; its data directory can be \
    deleted, except for the key if it owns signed records or names. After a failure or Ctrl-C, the node \
    continues as before.\n\n\
    The command lists the records and files that the node has republished or kept, so that another node can take them over. A \
    network of members keeps its pins.")]
pub(crate) struct LeaveArgs {
    /// Leave immediately and hand nothing over, even if this node has the last replica of a record
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node admin forget ID\n\n\
                  A cluster counts a voter that does not answer for 10 minutes, and for longer if fewer than three \
                  voters would remain. Run this command on another machine if the voter is gone for good. A majority \
                  of the voters has to answer. If the machine returns, it joins as a learner.")]
pub(crate) struct ForgetArgs {
    /// Name or id of the node, as 'kad-node status' prints it
    #[arg(value_name = "NAME|ID")]
    id: NameOrId,
    #[command(flatten)]
    node: NodeArgs,
}

/// The result of `admin leave` for `--json`.
#[derive(Serialize)]
struct Retired {
    #[serde(flatten)]
    left: Left,
    /// The records that the node no longer republishes.
    leases: Vec<Lease>,
    /// The signed records that the node no longer keeps alive.
    kept: Vec<KeptRecord>,
    /// The pins that the node no longer republishes.
    pins: Vec<Pin>,
}

pub(crate) async fn leave(LeaveArgs { force, node }: LeaveArgs) -> CommandResult {
    let data = node.required_directory()?;
    let client = Client::Daemon(data.clone());
    let query = LeaveQuery {
        confirm: node_id(&client).await?,
        force,
    };

    // List the leases and pins for the report now, because the node stops once it has left.
    let mut leases = lease::all(&client).await?;
    leases.retain(|lease| !(lease.kept && lease.kind == LeaseKind::Record));
    let kept = keep::all(&client).await?;
    let mut pins = list::pins(&client, &Filter::All, List::Present).await?;

    let events = Events::open(&client, "/v1/events").await?;
    let left: Left = alongside(
        client.post("/v1/leave").query(&query).json(),
        show_progress(events),
    )
    .await?;
    data.released().await;
    if left.keeps_pins {
        pins.clear();
    }

    if let Some(warning) = &left.warning {
        warn(warning);
    }
    let mut text = "left the network and stopped".to_owned();
    if !force {
        text += "; other nodes hold all records";
    }
    if data.is_system() {
        text += &format!(
            "\nRun 'sudo systemctl disable {}', or the node starts again at the next boot.",
            daemon::name()
        );
    }

    if !leases.is_empty() {
        text += "\n\nThe node has republished these records. To keep a record, write it again on another \
                 node.\nSigned records and names belong to the key of this node, so keep its key file \
                 ('key' in the data directory, or --identity).\n";
        text += &lease::table(&leases);
    }
    if !kept.is_empty() {
        text += "\n\nThese records have lost their keeper. To keep a record, run 'kad-node record keep RECORD' on \
                 another node.\nTo update a record of this node, keep its key file too.\n";
        text += &keep::table(&kept);
    }
    if !pins.is_empty() {
        text += "\n\nThe node had these pins. To keep a file, run 'kad-node file pin add KEY --label \
                 LABEL' on another node.\n";
        text += &list::table(&pins);
    }

    Ok(Output::with_commands(
        Retired {
            left,
            leases,
            kept,
            pins,
        },
        &text,
    ))
}

pub(super) async fn node_id(client: &Client) -> Result<String, Failure> {
    match client.get("/v1/alive").json::<Alive>().await {
        // A failing disk is a reason to leave.
        Err(failure) if failure.code() == Some(Code::StoreFailed) => {
            Ok(client.get("/v1/status").json::<Status>().await?.id)
        }
        alive => Ok(alive?.node.id),
    }
}

async fn show_progress(mut events: Events) {
    let progress = Progress::items("handing over", 0);
    let mut next_notice = Instant::now();
    let mut next_verified = Instant::now() + NOTICE_INTERVAL;
    while let Ok(Some(Leaving {
        verified,
        sent,
        total,
    })) = events.next("leaving").await
    {
        if total == 0 && Instant::now() >= next_verified {
            next_verified = Instant::now() + NOTICE_INTERVAL;
            notice(&format!(
                "verifying the other replicas: {} so far",
                counted(verified, "record")
            ));
        }
        progress.set_count(sent as usize, total.max(sent) as usize);
        if progress.is_hidden() && total > 0 && Instant::now() >= next_notice {
            next_notice = Instant::now() + NOTICE_INTERVAL;
            notice(&format!(
                "handing over {}: {sent} sent",
                counted(total, "record")
            ));
        }
    }
}

pub(crate) async fn forget(ForgetArgs { id, node }: ForgetArgs) -> CommandResult {
    let forgotten: Forgotten = running_node(&node)?
        .delete(format!("/v1/peers/{id}"))
        .json()
        .await?;
    let text = format!(
        "forgot {id}, and notified {}",
        counted(forgotten.notified as u64, "other node")
    );
    Ok(Output::new(forgotten, text))
}
