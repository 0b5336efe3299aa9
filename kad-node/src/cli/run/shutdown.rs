//! Stops a daemon, and reports what it has saved and which records no other node holds.

use std::time::Duration;

use serde_json::{Map, json};

use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::EXIT_FAILURE;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output};
use crate::{Node, NodeError};

/// How long a node that stops counts the records that only it holds. Docker kills a process 10 s
/// after SIGTERM.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// Stops the node, and reports what was saved and whether any record has no other replica. The
/// status of the output is a failure after an incomplete handover.
pub(super) async fn shut_down(
    node: &Node,
    has_left: bool,
    is_temporary: bool,
    data: Option<&DataDirectory>,
    store: Option<String>,
) -> CommandResult {
    let data = data.filter(|_| !is_temporary);

    // Count the records that only this node holds, while it can still ask its peers.
    let only_here = if has_left {
        // `admin leave` has reported that, and has counted nothing if it was forced.
        None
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

    let report = match node.shutdown().await {
        Err(NodeError::HandoverIncomplete(report)) => *report,
        result => result?,
    };
    let handover = report.handover.filter(|_| !has_left);

    // A node that was started as temporary relies on a network that outlasts it, so it fails also as the
    // last node.
    let may_be_last = !is_temporary || node.diagnostics().is_standalone();
    let has_failed = handover.is_some_and(|handover| {
        handover.lost != Some(0) && !(handover.was_last_node && may_be_last)
    });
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
        _ if has_left => "\nthe node has left its network".to_owned(),
        Some(0) => "\nother nodes hold all of its records".to_owned(),
        Some(records) if handover.is_some() => format!(
            "\nlost {}, which no other node has taken",
            counted(records, "record")
        ),
        None if handover.is_some() => format!(
            "\nthe handover has not ended in time, so up to {} may be lost; 'kad-node admin leave' \
             has no time limit",
            counted(records, "record")
        ),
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
    let status = if has_failed { EXIT_FAILURE } else { 0 };
    Ok(Output::with_commands(fields, &text).with_status(status))
}
