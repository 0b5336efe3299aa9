//! The background task that keeps the shared set equal on all members: push-pull anti-entropy
//! (Demers et al. 1987).
//!
//! A comparison fetches entries from a peer, and shows the peer this node's fingerprint. So the
//! node compares with a contact whenever either fingerprint has changed since their last
//! comparison, and each change spreads in both directions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::select_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::replication::summary::{Fingerprint, Segment};
use kad_core::{Event, NodeId};
use kad_dht::NodeError;
use kad_net::quic::NodeAddress;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, sleep};

use super::Collection;
use crate::AppNode;

/// Comparisons at a time. Further contacts wait.
const MAX_COMPARISONS: usize = 16;

/// The delay after a failed comparison.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The interval at which a contact is compared although nothing is known to have changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The interval while the store fails. The node may then answer no peer, so it has to ask for
/// revocations.
const FAILING_STORE_INTERVAL: Duration = Duration::from_secs(3);

/// The pause after each comparison, so that a burst of entries causes few comparisons.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// The state of the exchange with one contact.
#[derive(Default)]
struct Partner {
    /// The latest fingerprint that the contact has sent.
    theirs: Option<Fingerprint>,
    /// The start of the last comparison with this node's fingerprint at that time; `None` if a
    /// comparison is due.
    compared: Option<(Instant, Fingerprint)>,
    is_comparing: bool,
}

impl Partner {
    fn is_due(&self, own: Fingerprint, interval: Duration) -> bool {
        !self.is_comparing
            && self
                .compared
                .is_none_or(|(at, sent)| sent != own || at.elapsed() >= interval)
    }
}

/// Runs until the node stops.
pub(in crate::members) async fn run(node: &AppNode) {
    let Err(_stopped) = exchange(node).await;
}

/// Runs anti-entropy for the shared set, by comparing it with each responsive peer that is due.
async fn exchange(node: &AppNode) -> Result<Infallible, NodeError> {
    let shared = node.shared();
    let mut events = node.events();
    let mut changes = Collection::EACH.map(|collection| shared.changes(collection));
    let mut partners = BTreeMap::<NodeId, Partner>::new();
    let mut comparisons = FuturesUnordered::new();

    loop {
        let own = node
            .internals()
            .reader()
            .fingerprint(Segment::SHARED)
            .map_err(|_| NodeError::Stopped)?;

        let mut peers = node.peers().list().await?;
        peers.retain(|peer| peer.failures == 0);
        partners.retain(|id, partner| {
            partner.is_comparing || peers.iter().any(|peer| peer.contact.id == *id)
        });
        if peers.is_empty() {
            shared.set_current(shared.is_only_member());
        }

        let interval = node
            .local_store()
            .error()
            .map_or(IDLE_INTERVAL, |_| FAILING_STORE_INTERVAL);
        for peer in peers {
            let id = peer.contact.id;
            let partner = partners.entry(peer.contact.id).or_default();
            if partner.is_due(own, interval) && comparisons.len() < MAX_COMPARISONS {
                partner.compared = Some((Instant::now(), own));
                partner.is_comparing = true;
                comparisons.push(async move {
                    let is_complete = shared.compare(peer.contact).await.is_ok();
                    // The peer stays marked as `is_comparing` during this pause, which limits how
                    // often it is compared.
                    sleep(if is_complete {
                        BATCH_DELAY
                    } else {
                        RETRY_DELAY
                    })
                    .await;
                    (id, is_complete)
                });
            }
        }

        tokio::select! {
            Some((id, is_complete)) = comparisons.next() => {
                let partner = partners.entry(id).or_default();
                // Forget a failed comparison, so that it is retried.
                partner.compared = partner.compared.filter(|_| is_complete);
                partner.is_comparing = false;
            }
            result = next_news(&mut events, &mut partners, own) => result?,
            _ = select_all(changes.iter_mut().map(|changes| Box::pin(changes.changed()))) => {}
            // Poll as well, because no event is emitted when a failed contact answers again.
            () = sleep(RETRY_DELAY) => {}
        }
    }
}

/// Waits until a contact is added, or has a new fingerprint that differs from `own`. Cancel-safe.
async fn next_news(
    events: &mut broadcast::Receiver<Event<NodeAddress>>,
    partners: &mut BTreeMap<NodeId, Partner>,
    own: Fingerprint,
) -> Result<(), NodeError> {
    loop {
        match events.recv().await {
            Ok(Event::ContactAdded(_)) => return Ok(()),
            // A repeated fingerprint is ignored, or two nodes would compare without end if one of
            // them refuses an entry.
            Ok(Event::SharedSetSeen(id, theirs)) => {
                if let Some(partner) = partners.get_mut(&id)
                    && partner.theirs.replace(theirs) != Some(theirs)
                    && theirs != own
                {
                    partner.compared = None;
                    return Ok(());
                }
            }
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => {
                partners
                    .values_mut()
                    .for_each(|partner| partner.compared = None);
                return Ok(());
            }
            Err(RecvError::Closed) => return Err(NodeError::Stopped),
        }
    }
}
