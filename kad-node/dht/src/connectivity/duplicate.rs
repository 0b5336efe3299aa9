//! Reports that another process uses this node's key. Only a proof counts, as any peer could
//! otherwise stop the node.

use std::time::Duration;

use kad_net::quic::KeyConflict;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio::time::Instant;

/// A node that is refused within this time after its start is the second process. A node that is
/// refused later may be the original, whose place a copy has taken during an outage.
const START_PERIOD: Duration = Duration::from_secs(30);

/// The first proven conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conflict {
    None,
    AtStart,
    Later,
}

/// Waits for a proven conflict, and logs the reports without a proof.
pub(crate) async fn detect(
    mut signs: broadcast::Receiver<KeyConflict>,
    conflict: watch::Sender<Conflict>,
) {
    let started = Instant::now();
    let mut reports = 0_u64;
    loop {
        match signs.recv().await {
            Ok(KeyConflict::Proven) => break,
            Ok(KeyConflict::Reported { peer, address }) => {
                reports += 1;
                if reports.is_power_of_two() {
                    tracing::warn!(%peer, %address, reports,
                        "a peer claims without proof that another process uses this node's key; \
                         the node keeps running");
                }
            }
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
    tracing::warn!("peers refuse this node, as another running process uses its key");
    conflict.send_replace(if started.elapsed() < START_PERIOD {
        Conflict::AtStart
    } else {
        Conflict::Later
    });
}
