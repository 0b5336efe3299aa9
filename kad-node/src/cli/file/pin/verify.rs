//! `file pin verify`: lets the holders read their replicas of pinned files.

use std::time::Instant;

use super::list::{Filter, List, by_key, pins, select, table_with_replicas};
use crate::api::types::{FileReplicas, Pin, PinState, Verified};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::events::Events;
use crate::cli::client::{Client, disconnected};
use crate::cli::failure::{EXIT_FAILURE, Failure};
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output, notice};
use crate::cli::progress::NOTICE_INTERVAL;
use crate::cli::session::running_node;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node file pin verify
  kad-node file pin verify docs KEY

Each holder reads its replicas from its own disk, so only the chunks that need a repair cross the network.

Exit status 0: each chunk of each file now has all its replicas, and these are intact; a full node need hold no third \
replica. Otherwise the command lists the files.")]
pub(crate) struct Args {
    /// The files to verify [default: all pinned files]
    #[arg(value_name = "KEY|LABEL|NAME")]
    selectors: Vec<String>,
    #[command(flatten)]
    node: NodeArgs,
}

pub(super) async fn execute(args: Args) -> CommandResult {
    let client = running_node(&args.node)?;
    let mut filters = Vec::from_iter(args.selectors.is_empty().then_some(Filter::All));
    for selector in &args.selectors {
        let selected = select(&client, selector, List::Present).await?;
        filters.extend(selected.into_iter().map(|(filter, _)| filter));
    }
    let mut total = Verified::default();
    let mut listed = Vec::new();
    for filter in &filters {
        let verified = verify(&client, filter).await?;
        total.chunks += verified.chunks;
        total.damaged += verified.damaged;
        total.restored += verified.restored;
        total.files.extend(verified.files);
        listed.extend(pins(&client, filter, List::Present).await?);
    }

    let replicas = by_key(total.files.clone());
    let lacks_replicas =
        |file: &FileReplicas| file.under_replicated && file.replicas < file.replication_factor;
    let has_problem = |pin: &Pin| {
        pin.state == PinState::Failed || replicas.get(&pin.key).is_some_and(lacks_replicas)
    };
    listed.retain(has_problem);
    let summary = format!(
        "read the replicas of {} in {}: {} damaged, {} restored",
        counted(total.chunks, "chunk"),
        counted(replicas.len() as u64, "file"),
        total.damaged,
        total.restored
    );
    if listed.is_empty() {
        return Ok(Output::new(total, summary));
    }
    let text = format!(
        "{summary}\nThese files have problems, and 'kad-node status' says what to do:\n{}",
        table_with_replicas(&listed, &replicas)
    );
    Ok(Output::with_commands(total, &text).with_status(EXIT_FAILURE))
}

async fn verify(client: &Client, filter: &Filter) -> Result<Verified, Failure> {
    let request = client.post("/v1/verifications").query(&filter.query());
    let mut events = Events::of(request.send().await?);
    let mut next_notice = Instant::now() + NOTICE_INTERVAL;
    while let Some((name, verified)) = events.next_of_any::<Verified>().await? {
        if name == "verified" {
            return Ok(verified);
        }
        if Instant::now() >= next_notice {
            next_notice = Instant::now() + NOTICE_INTERVAL;
            notice(&format!(
                "verifying: {} so far",
                counted(verified.chunks, "chunk")
            ));
        }
    }
    Err(disconnected("the events have ended"))
}
