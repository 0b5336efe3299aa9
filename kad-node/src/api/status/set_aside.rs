//! The warning for records that the node has set aside.

use std::time::Duration;

use tokio::time::timeout;

use crate::Node;

/// How long the status waits for the store. A store that hangs or fails is a problem of health.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn warning(node: &Node) -> Option<String> {
    let counted = timeout(READ_TIMEOUT, node.set_aside().count()).await;
    let records = match counted.ok()?.ok()? {
        0 => return None,
        1 => "1 record is".to_owned(),
        records => format!("{records} records are"),
    };
    Some(format!(
        "{records} set aside and not served, after a change of network or a missed drop of \
         tombstones; see 'kad-node admin set-aside export', and free the space with 'kad-node admin set-aside rm'"
    ))
}
