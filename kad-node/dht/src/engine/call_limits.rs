//! Limits the calls that this node has in flight to each peer.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use kad_core::NodeId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Calls in flight to one peer: half of the streams of a connection, so that slow handlers do not
/// block the requests of the DHT. Full: further calls wait.
const MAX_CALLS_PER_PEER: usize = 32;

/// The permits of each peer that is being called; the application's calls limit their number.
#[derive(Default)]
pub(crate) struct CallLimits(Mutex<HashMap<NodeId, Weak<Semaphore>>>);

impl CallLimits {
    /// Waits until a further call to this peer may be sent.
    pub(crate) async fn acquire(&self, peer: NodeId) -> OwnedSemaphorePermit {
        let permit = self.permits_of(peer).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn permits_of(&self, peer: NodeId) -> Arc<Semaphore> {
        let mut peers = self.0.lock();
        if let Some(permits) = peers.get(&peer).and_then(Weak::upgrade) {
            return permits;
        }
        peers.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(MAX_CALLS_PER_PEER));
        peers.insert(peer, Arc::downgrade(&permits));
        permits
    }
}
