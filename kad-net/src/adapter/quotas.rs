//! How peers share the requests and the sessions of an adapter.

use std::sync::Arc;

use kad_core::Contact;
use kad_core::limits::Source;
use parking_lot::RwLock;

use crate::admission::Gate;
use crate::quic::NodeAddress;
use crate::semaphore::{FairSemaphore, Permit};

/// Requests of peers whose answers are not written yet. Full: refused as busy.
pub(super) const MAX_INBOUND: usize = 1024;

pub(super) struct Quotas {
    requests: Arc<FairSemaphore>,
    /// See [`Adapter::set_trusted`](super::Adapter::set_trusted).
    pub(super) trusted: RwLock<Option<Gate>>,
}

impl Quotas {
    pub(super) fn new() -> Self {
        Self {
            requests: FairSemaphore::new(MAX_INBOUND),
            trusted: RwLock::default(),
        }
    }

    /// The sender whose quota a peer uses.
    pub(super) fn source(&self, peer: &Contact<NodeAddress>) -> Source {
        let is_admitted = |gate: &Gate| gate.metadata(peer.id).is_some();
        if peer.address.is_relayed() && self.trusted.read().as_ref().is_some_and(is_admitted) {
            return Source::of_id(peer.id);
        }
        Source::of(peer)
    }

    /// The permit for a request or an answer; `None` if the peer has its quota.
    pub(super) fn take(&self, peer: &Contact<NodeAddress>) -> Option<Permit> {
        self.requests.take(self.source(peer))
    }
}
