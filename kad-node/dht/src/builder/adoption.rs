//! Applies the kind of network that a joiner has adopted, and records it for the next start.

use std::sync::{Arc, Weak};

use kad_core::NetworkKind;
use kad_net::admission::{Gate, PublicPeers};
use tokio::sync::watch;

use super::recorded::Recorded;
use crate::environment::Environment;
use crate::storage::Storage;
use crate::storage::policy::Policy;
use crate::storage::saved_state::{Document, SavedState};

/// What a node does with peers at public addresses. A guess must not shut out the bootstrap node that
/// would correct it.
pub(super) const fn public_peers(is_trusted: bool, is_guess: bool) -> PublicPeers {
    match (is_trusted, is_guess) {
        (false, _) => PublicPeers::Admitted,
        (true, true) => PublicPeers::OnlyCalled,
        (true, false) => PublicPeers::Refused,
    }
}

/// The parts of a node that depend on the kind of its network.
pub(super) struct Adoption {
    pub(super) initial_kind: NetworkKind,
    pub(super) kinds: watch::Receiver<NetworkKind>,
    /// `None` if the transport has no real addresses.
    pub(super) gate: Option<Gate>,
    pub(super) storage: Arc<Storage>,
    pub(super) policy: Arc<Policy>,
    /// The lock on the data directory must end with the node, not with this task.
    pub(super) saved: Weak<SavedState>,
    /// `None` if the node records no defaults.
    pub(super) recorded: Option<Recorded>,
    pub(super) environment: Environment,
}

impl Adoption {
    /// Runs until the node stops.
    pub(super) async fn run(mut self) {
        let mut is_trusted = self.initial_kind.is_trusted();
        while self.kinds.changed().await.is_ok() {
            let kind = *self.kinds.borrow_and_update();
            if let Some(gate) = &self.gate {
                gate.set_public_peers(public_peers(kind.is_trusted(), false));
            }
            self.record(kind).await;

            if std::mem::replace(&mut is_trusted, kind.is_trusted()) != is_trusted {
                self.policy.set_quotas(!is_trusted);
                // The store reports its own failures.
                let _ = self.storage.set_quotas(!is_trusted).await;
            }
        }
    }

    async fn record(&self, kind: NetworkKind) {
        let Some((mut recorded, saved)) = self.recorded.zip(self.saved.upgrade()) else {
            return;
        };
        let storage = self.storage.clone();
        let record = move || {
            let _writing = saved.lock();
            recorded.set_network_kind(kind);
            saved.write_file(Document::Defaults, &recorded);
            saved.write_row(&storage, Document::Defaults, &recorded);
        };
        // This fails only while the node stops.
        let _ = self.environment.blocking(record).await;
    }
}
