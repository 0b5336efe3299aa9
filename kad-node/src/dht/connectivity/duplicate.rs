//! Decides whether to believe that another process uses this node's key. The transport reports the
//! signs.

use std::time::Duration;

use kad_core::raw::NetworkKind;
use kad_net::quic::KeyConflict;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::dht::peer::Peer;

/// A node that is refused within this time after its start is the second process. A node that is
/// refused later may be the original, whose place a copy has taken during an outage.
const START_PERIOD: Duration = Duration::from_secs(30);

/// The first credible conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conflict {
    None,
    AtStart,
    Later,
}

/// Waits for a conflict. In an open network only bootstrap nodes are believed, as any stranger
/// could otherwise stop the node.
pub(crate) async fn detect(
    mut signs: broadcast::Receiver<KeyConflict>,
    kind: NetworkKind,
    bootstrap: Vec<Peer>,
    conflict: watch::Sender<Conflict>,
) {
    let started = Instant::now();
    let mut trusted = None;
    loop {
        match signs.recv().await {
            Ok(KeyConflict::ReportedBy(address)) if !kind.is_trusted() => {
                if trusted.is_none() {
                    trusted =
                        Some(futures::future::join_all(bootstrap.iter().map(Peer::resolve)).await);
                }
                if trusted
                    .iter()
                    .flatten()
                    .flatten()
                    .any(|addresses| addresses.contains(&address))
                {
                    break;
                }
            }
            Ok(_) => break,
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
