//! Detects another node with the key of this one, for example after a data directory was copied.
//!
//! If the peer of a handshake proves this node's key, either this node has dialled itself or another node has the same
//! key. Both ends of a TLS session can export the same keying material (RFC 8446, section 7.5), and no third party can.
//! Each end records it here; if the other end is not recorded soon, it is in another process.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use kad_core::NodeId;

use super::tasks::TaskTracker;
use crate::mutex::Mutex;

/// Handshakes with this node's key that are checked at once; further ones are not.
const MAX_PENDING: usize = 16;

/// Time for the other end of a handshake to appear: half a round trip, on a busy machine.
const OTHER_END_TIMEOUT: Duration = Duration::from_millis(500);

/// Label of the exported keying material.
const LABEL: &[u8] = b"EXPORTER-nautilus-kad-own-key";

/// Handshakes with this node's key of which one end was recorded.
#[derive(Debug, Default)]
pub(crate) struct Duplicates {
    pending: Mutex<HashSet<[u8; 32]>>,
    is_reported: AtomicBool,
}

impl Duplicates {
    /// Records one end of a handshake in which the peer has proven this node's key. Warns once if the other end is not
    /// in this process.
    pub(crate) fn check(
        self: &Arc<Self>,
        connection: &quinn::Connection,
        local: NodeId,
        tasks: &TaskTracker,
    ) {
        let mut material = [0; 32];
        let exported = connection.export_keying_material(&mut material, LABEL, b"");
        if exported.is_err() || self.is_reported() || !self.is_first_end(material) {
            return;
        }
        let (duplicates, address) = (self.clone(), connection.remote_address());
        tasks.spawn(async move {
            tokio::time::sleep(OTHER_END_TIMEOUT).await;
            if duplicates.take(&material) && !duplicates.is_reported.swap(true, Relaxed) {
                tracing::warn!(
                    id = %local,
                    %address,
                    "another node is using this node's key; if its data directory is a copy, stop the copy, delete the \
                     file 'key' there and start it again: it then gets an identity of its own"
                );
            }
        });
    }

    /// Whether another node with this node's key was detected.
    pub(crate) fn is_reported(&self) -> bool {
        self.is_reported.load(Relaxed)
    }

    /// Records the first end of a handshake, or removes it when the second appears. Returns whether it was recorded.
    fn is_first_end(&self, material: [u8; 32]) -> bool {
        let mut pending = self.pending.lock();
        !pending.remove(&material) && pending.len() < MAX_PENDING && pending.insert(material)
    }

    /// Removes a handshake. Returns whether it was recorded.
    fn take(&self, material: &[u8; 32]) -> bool {
        self.pending.lock().remove(material)
    }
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
