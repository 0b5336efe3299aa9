//! `leave` and `forget`: take a machine out of its network.

use std::time::Instant;

use clap::Args;
use kad_node::api::types::{Alive, Code, Forgotten, LeaveQuery, Leaving, Left, Pin, Status};
use kad_node::members::NameOrId;
use serde::Serialize;

use crate::arguments::NodeArgs;
use crate::client::Client;
use crate::client::events::Events;
use crate::failure::Failure;
use crate::format::counted;
use crate::output::{CommandResult, Output, notice, warn};
use crate::pin::list::{self, Filter};
use crate::progress::{NOTICE_INTERVAL, Progress, alongside};
use crate::session::running_node;

pub(crate) const LEAVE_HELP: &str = "Example:\n  kad-node leave\n\n\
    Exit status 0: other nodes hold all chunks, and the node has stopped; its data directory can be deleted. After a \
    failure or Ctrl-C, the node continues as before.\n\n\
    A network of members keeps its pins. Otherwise the command lists the pins, so that you can add them on another node.";

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node forget ID\n\n\
                  Puts and 'kad-node status' count a machine that does not answer for a week. Run this command on one of \
                  the others if the machine is gone for good. If it returns, it counts again.")]
pub(crate) struct ForgetArgs {
    /// Name or id of the node, as 'kad-node status' prints it
    #[arg(value_name = "NAME|ID")]
    id: NameOrId,
    #[command(flatten)]
    node: NodeArgs,
}

/// The result of `leave` for `--json`.
#[derive(Serialize)]
struct Retired {
    #[serde(flatten)]
    left: Left,
    /// The pins that the node no longer renews.
    pins: Vec<Pin>,
}

pub(crate) async fn leave(args: NodeArgs) -> CommandResult {
    let data = args.required_directory()?;
    let client = Client::Daemon(data.clone());
    let query = LeaveQuery {
        confirm: node_id(&client).await?,
    };
    let mut pins = list::pins(&client, &Filter::All).await?;
    let events = Events::open(&client, "/v1/events").await?;
    let left: Left = alongside(
        client.post("/v1/leave").query(&query).json(),
        show_progress(events),
    )
    .await?;
    data.released().await;
    pins.retain(|pin| !(left.keeps_pins && list::is_file(pin)));

    if let Some(warning) = &left.warning {
        warn(warning);
    }
    let mut text = format!(
        "left the network and stopped; other nodes hold all chunks ({} sent)",
        left.sent
    );
    if data.is_system() {
        text +=
            "\nRun 'sudo systemctl disable kad-node', or the node joins again at the next boot.";
    }
    if !pins.is_empty() {
        text += "\n\nThe node had these pins. To keep a file, run 'kad-node pin add KEY --label \
                 LABEL' on another node.\n";
        text += &list::table(&pins, &[]);
    }
    Ok(Output::new(Retired { left, pins }, text))
}

async fn node_id(client: &Client) -> Result<String, Failure> {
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
    while let Ok(Some(Leaving { sent, total })) = events.next("leaving").await {
        progress.set_count(sent as usize, total.max(sent) as usize);
        if progress.is_hidden() && total > 0 && Instant::now() >= next_notice {
            next_notice = Instant::now() + NOTICE_INTERVAL;
            notice(&format!(
                "handing over {}: {sent} sent",
                counted(total, "chunk")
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
