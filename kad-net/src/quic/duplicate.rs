//! Two processes with one key, for example after a data directory was copied.
//!
//! Each process has a TLS certificate of its own. If a connected peer appears with another
//! certificate, the connected process is pinged. If it answers, the new process is refused.
//! Otherwise the peer has restarted.
//!
//! If the peer of a handshake proves this node's key, either this node has dialled itself or
//! another node has the same key. Both ends of a TLS session can export the same keying material
//! (RFC 8446, section 7.5), and no third party can. Each end records it here; if the other end is
//! not recorded soon, it is in another process.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use kad_core::NodeId;
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep};

use super::address::canonical;
use super::error::code;
use super::tasks::TaskTracker;

/// Handshakes with this node's key that are checked at once; further ones are not.
const MAX_PENDING: usize = 16;

/// Time for the other end of a handshake to appear: half a round trip, on a busy machine.
const OTHER_END_TIMEOUT: Duration = Duration::from_millis(500);

/// Label of the exported keying material.
const LABEL: &[u8] = b"EXPORTER-nautilus-kad-own-key";

/// The time for a connected process to answer a ping, besides four round trips for a
/// retransmission. A peer that has restarted at another address waits this long.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// Limit on these round trips, as the peer can inflate them.
const MAX_PING_RTT: Duration = Duration::from_millis(500);

/// quinn does not report acknowledgements, so its counters are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Conflicts that are kept for a slow receiver.
const MAX_CONFLICTS: usize = 16;

/// A sign that another process had this node's key first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyConflict {
    /// This node has dialled that process, which has proven the key.
    Proven,
    /// The peer at this address has refused this node for that reason. A malicious peer can lie.
    ReportedBy(SocketAddr),
}

#[derive(Debug)]
pub(crate) struct Duplicates {
    /// Handshakes with this node's key of which one end was recorded.
    pending: Mutex<HashSet<[u8; 32]>>,
    is_reported: AtomicBool,
    conflicts: broadcast::Sender<KeyConflict>,
    /// Refused connections of peers.
    refusals: AtomicU64,
}

impl Default for Duplicates {
    fn default() -> Self {
        Self {
            pending: Mutex::default(),
            is_reported: AtomicBool::default(),
            conflicts: broadcast::Sender::new(MAX_CONFLICTS),
            refusals: AtomicU64::default(),
        }
    }
}

impl Duplicates {
    /// Whether a new connection may be used beside the existing connections to its peer. Closes the
    /// connections of the process that loses.
    pub(crate) async fn admit(
        &self,
        new: &Connection,
        peer: NodeId,
        mut others: Vec<Connection>,
    ) -> bool {
        others.retain(|other| {
            other.close_reason().is_none() && certificates(other) != certificates(new)
        });
        // Without datagrams, a peer cannot be pinged.
        others.retain(|other| other.max_datagram_size().is_some());
        let address = canonical(new.remote_address());
        let has_same_socket = others
            .iter()
            .any(|other| canonical(other.remote_address()) == address);
        if has_same_socket || !any_answers(&others).await {
            others
                .iter()
                .for_each(|other| other.close(code::UNUSED, b""));
            return true;
        }
        new.close(code::DUPLICATE_KEY, b"");
        let refusals = self.refusals.fetch_add(1, Relaxed) + 1;
        if refusals.is_power_of_two() {
            tracing::warn!(%peer, %address, refusals, "a second process with the key of a connected peer was refused");
        }
        false
    }

    /// Reports a conflict if the peer has closed this connection for that reason.
    pub(crate) fn on_closed(&self, connection: &Connection) {
        if connection.close_reason().as_ref().is_some_and(is_refusal) {
            // The application need not subscribe.
            let _ = self.conflicts.send(KeyConflict::ReportedBy(canonical(
                connection.remote_address(),
            )));
        }
    }

    pub(crate) fn subscribe(&self) -> broadcast::Receiver<KeyConflict> {
        self.conflicts.subscribe()
    }

    /// Records one end of a handshake in which the peer has proven this node's key. Warns once if
    /// the other end is not in this process.
    pub(crate) fn check(
        self: &Arc<Self>,
        connection: &Connection,
        local: NodeId,
        tasks: &TaskTracker,
    ) {
        let mut material = [0; 32];
        let exported = connection.export_keying_material(&mut material, LABEL, b"");
        if exported.is_err() || self.is_reported() || !self.is_first_end(material) {
            return;
        }
        let duplicates = self.clone();
        let address = connection.remote_address();
        let has_dialled = connection.side().is_client();
        tasks.spawn(async move {
            sleep(OTHER_END_TIMEOUT).await;
            let is_unmatched = duplicates.take(&material);
            if !is_unmatched {
                return;
            }
            let was_reported = duplicates.is_reported.swap(true, Relaxed);
            if !was_reported {
                tracing::warn!(
                    id = %local,
                    %address,
                    "another node is using this node's key; if its data directory is a copy, stop \
                     the copy, delete the file 'key' there and start it again: it then gets an \
                     identity of its own"
                );
                if has_dialled {
                    let _ = duplicates.conflicts.send(KeyConflict::Proven);
                }
            }
        });
    }

    /// Whether another node with this node's key was detected.
    pub(crate) fn is_reported(&self) -> bool {
        self.is_reported.load(Relaxed)
    }

    /// Records the first end of a handshake, or removes it when the second appears. Returns whether
    /// it was recorded.
    fn is_first_end(&self, material: [u8; 32]) -> bool {
        let mut pending = self.pending.lock();
        !pending.remove(&material) && pending.len() < MAX_PENDING && pending.insert(material)
    }

    /// Removes a handshake. Returns whether it was recorded.
    fn take(&self, material: &[u8; 32]) -> bool {
        self.pending.lock().remove(material)
    }
}

/// Whether the peer has closed a connection because another process has this node's key.
pub(crate) fn is_refusal(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ApplicationClosed(close) if close.error_code == code::DUPLICATE_KEY)
}

fn certificates(connection: &Connection) -> Option<Vec<CertificateDer<'static>>> {
    Some(*connection.peer_identity()?.downcast().ok()?)
}

/// Pings over all connections, and returns whether an acknowledgement arrives in time.
async fn any_answers(connections: &[Connection]) -> bool {
    let acknowledgements = || -> u64 {
        connections
            .iter()
            .map(|each| each.stats().frame_rx.acks)
            .sum()
    };
    let rtt = connections
        .iter()
        .map(Connection::rtt)
        .max()
        .unwrap_or_default();
    let before = acknowledgements();
    let deadline = Instant::now() + PING_TIMEOUT + 4 * rtt.min(MAX_PING_RTT);
    for connection in connections {
        // This fails for a connection that has just ended.
        let _ = connection.send_datagram(Bytes::new());
    }
    while connections.iter().any(|each| each.close_reason().is_none()) {
        if acknowledgements() > before {
            return true;
        }
        if Instant::now() >= deadline {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handshake_with_both_ends_here_is_no_other_node() {
        let duplicates = Duplicates::default();
        assert!(duplicates.is_first_end([1; 32]));
        assert!(!duplicates.is_first_end([1; 32]));
        assert!(!duplicates.take(&[1; 32]));
        // One end alone stays until it is taken.
        assert!(duplicates.is_first_end([2; 32]));
        assert!(duplicates.take(&[2; 32]));
        let pending = (0..=MAX_PENDING).filter(|&n| duplicates.is_first_end([n as u8 + 3; 32]));
        assert_eq!(pending.count(), MAX_PENDING);
    }
}
