//! Stops a daemon, and reports what it has saved and which records no other node holds.

use std::time::Duration;

use serde_json::{Map, json};

use crate::Node;
use crate::cli::data_directory::DataDirectory;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output};

/// How long a node that stops counts the records that only it holds. Docker kills a process 10 s
/// after SIGTERM.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// Stops the node, and reports what was saved and whether any record has no other replica.
pub(super) async fn shut_down(
    node: &Node,
    has_left: bool,
    data: Option<&DataDirectory>,
    store: Option<String>,
) -> CommandResult {
    // Count the records that only this node holds, while it can still ask its peers.
    let only_here = if has_left {
        Some(0)
    } else if data.is_none() && store.is_none() && node.diagnostics().is_storing() {
        // A node without persistent storage hands its records over during the shutdown, and the
        // handover provides the count.
        None
    } else {
        let counted = tokio::time::timeout(COUNT_TIMEOUT, node.diagnostics().replicas()).await;
        counted
            .ok()
            .and_then(Result::ok)
            .map(|census| census.only_here)
    };

    let stats = node.diagnostics().stats().await?.core;
    let refused: Map<_, _> = (stats.refused.by_name().into_iter())
        .map(|(reason, count)| (reason.to_owned(), count.into()))
        .collect();

    let report = node.shutdown().await?;
    let handover = report.handover.filter(|_| !has_left);
    let only_here = handover.map_or(only_here, |handover| handover.lost);
    let contacts = report.contacts;
    let records = report.records;

    let mut text = match (store, data) {
        (Some(store), _) => format!("stopped; saved {} in {store}", counted(records, "record")),
        (None, Some(data)) => format!(
            "stopped; {} and {} are saved in {data}",
            counted(contacts as u64, "contact"),
            counted(records, "record")
        ),
        (None, None) => "stopped; nothing was saved (no lasting data directory)".to_owned(),
    };
    if let Some(handover) = handover.filter(|handover| handover.sent > 0) {
        text += &format!(
            "\nhanded {} over to other nodes",
            counted(handover.sent, "replica")
        );
    }
    text += &match only_here {
        Some(0) if has_left => "\nthe node has left its network".to_owned(),
        Some(0) => "\nother nodes hold all of its records".to_owned(),
Some(records) if handover.is_some() => format!("\nlost {}, which no other node has taken", counted(records, "record")),
None if handover.is_some() => format!(
            "\nthe handover has not ended in time, so up to {} may be lost; 'kad-node admin leave' \
             has no time limit", counted(records, "record")),
        Some(records) => format!(
            "\nno other node holds {} of this node; 'kad-node admin leave' hands records over before a \
             node stops",
            counted(records, "record")
        ),
        None => {
            "\nit is not known whether other nodes hold all of its records: not all answered in time"
                .to_owned()
        }
    };

    let fields = json!({
        "stopped": true,
        "contacts": contacts,
        "records": records,
        "left": has_left,
        "only_here": only_here,
        "handed_over": handover.map(|handover| handover.sent),
        "stored": stats.records_stored,
        "refused": refused,
        "invalid_responses": stats.invalid_responses,
        "clock_offset": stats.clock_offset,
    });
    Ok(Output::with_commands(fields, &text))
}
