//! Searches for paths to one peer, while its session needs them.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use kad_core::{Contact, NodeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::error::DialError;
use super::{AddressHints, direct, relay_selection, relayed};
use crate::peer::PeerNetwork;
use crate::peer::session::connection::error::ConnectError;
use crate::peer::session::{PeerSession, SessionGuard};
use crate::quic::address::NodeAddress;
use crate::quic::tasks::TaskToken;
use crate::wire::peer_record::PeerRecord;

/// Relays of a peer that are tried; the second one is for when the first is gone.
const RELAYS_TRIED: usize = 2;

/// Head start of the first relay.
const SECOND_RELAY_DELAY: Duration = Duration::from_millis(500);

/// Pause before a busy relay is asked again; it doubles each time.
const BUSY_BACKOFF: Duration = Duration::from_millis(500);

/// Retries at a busy relay; they fit into half of a search.
const BUSY_RETRIES: u32 = 3;

/// Interval between the starts of two searches.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The search for one peer.
#[derive(Default)]
pub(crate) struct Search {
    input: Mutex<SearchInput>,
    latest_failure: watch::Sender<FailedSearch>,
}

/// The latest information about the peer.
#[derive(Clone, Default)]
struct SearchInput {
    peer_record: PeerRecord<NodeAddress>,
    hints: AddressHints,
    /// Calls of [`start`] so far; each may have brought a newer record.
    generation: u64,
}

impl SearchInput {
    fn update(&mut self, peer_record: &PeerRecord<NodeAddress>, hints: &AddressHints) {
        self.peer_record = peer_record.clone();
        self.hints = hints.clone();
    }
}

#[derive(Default)]
struct FailedSearch {
    /// The generation of the search's input.
    generation: u64,
    /// `None` until a search has failed.
    error: Option<ConnectError>,
}

/// A call of [`start`] that waits for a path.
pub(crate) struct PendingSearch {
    generation: u64,
    latest_failure: watch::Receiver<FailedSearch>,
}

impl PendingSearch {
    /// Waits until a search with the record of this call has failed.
    pub(crate) async fn failed(&mut self) -> ConnectError {
        while self.latest_failure.changed().await.is_ok() {
            let failure = self.latest_failure.borrow_and_update();
            if failure.generation >= self.generation
                && let Some(error) = &failure.error
            {
                return error.clone();
            }
        }
        // The search has ended without a failure.
        std::future::pending().await
    }
}

/// Searches for a peer, from now on by this record, while its session has connections.
pub(crate) fn start(
    network: &Arc<PeerNetwork>,
    peer: NodeId,
    peer_record: &PeerRecord<NodeAddress>,
    hints: &AddressHints,
) -> Result<PendingSearch, ConnectError> {
    let guard = network.sessions.get_or_open(peer)?;
    let alive = network
        .transport
        .tasks
        .token()
        .ok_or(ConnectError::Closed)?;
    let mut searches = network.connector.searches.lock();
    let is_new = !searches.contains_key(&peer);
    let search = searches.entry(peer).or_default().clone();
    let mut input = search.input.lock();
    input.update(peer_record, hints);
    input.generation += 1;
    let pending = PendingSearch {
        generation: input.generation,
        latest_failure: search.latest_failure.subscribe(),
    };
    drop(input);
    if is_new {
        network
            .transport
            .tasks
            .spawn_untracked(run(network.clone(), search, guard, alive));
    }
    Ok(pending)
}

/// Replaces the record of a peer.
pub(crate) fn update(
    network: &PeerNetwork,
    peer: NodeId,
    peer_record: &PeerRecord<NodeAddress>,
    hints: &AddressHints,
) {
    if let Some(search) = network.connector.searches.lock().get(&peer) {
        search.input.lock().update(peer_record, hints);
    }
}

/// Searches whenever the session has no healthy path or the local network has changed.
async fn run(
    network: Arc<PeerNetwork>,
    search: Arc<Search>,
    guard: SessionGuard,
    _alive: TaskToken,
) {
    let session = guard.session();
    let mut healthy = session.healthy();
    let mut needs_path = session.needs_path();
    let mut changes = network.connector.changes.subscribe();
    let mut has_network_changed = false;
    // A peer that accepts and closes connections is not dialled without pause.
    let mut not_before = Instant::now();
    while !remove_if_unneeded(&network, &needs_path, session.peer) {
        let is_healthy = *healthy.borrow_and_update();
        needs_path.borrow_and_update();
        if !is_healthy || has_network_changed {
            has_network_changed = false;
            let searching = async {
                tokio::time::sleep_until(not_before).await;
                not_before = Instant::now() + SEARCH_INTERVAL;
                if let Err(failure) = try_all(&network, &search, session).await {
                    search.latest_failure.send_replace(failure);
                }
            };
            tokio::select! {
                () = searching => {}
                _ = needs_path.wait_for(|needs_path| !needs_path) => {}
                _ = changes.changed() => has_network_changed = true,
            }
        } else {
            tokio::select! {
                _ = healthy.changed() => {}
                _ = needs_path.changed() => {}
                _ = changes.changed() => has_network_changed = true,
            }
        }
    }
}

/// Removes the search if the session does not need it any more, and returns whether it did. The
/// check is made under the lock, so that [`start`] never joins a search that is ending.
fn remove_if_unneeded(
    network: &PeerNetwork,
    needs_path: &watch::Receiver<bool>,
    peer: NodeId,
) -> bool {
    let mut searches = network.connector.searches.lock();
    let is_needed = !network.transport.tasks.is_closed() && *needs_path.borrow();
    if !is_needed {
        searches.remove(&peer);
    }
    !is_needed
}

/// Tries the direct addresses and the relays concurrently, until a direct path is open or all
/// attempts have ended.
///
/// # Errors
/// Fails if the session still has no path. The error is a refusal if there was one, and otherwise
/// describes the failed attempts.
async fn try_all(
    network: &Arc<PeerNetwork>,
    search: &Search,
    session: &Arc<PeerSession>,
) -> Result<(), FailedSearch> {
    let SearchInput {
        peer_record,
        hints,
        generation,
    } = search.input.lock().clone();

    let relays =
        relay_selection::usable_relays(&peer_record, |ip| !network.transport.is_unroutable(ip));
    let mut errors = Vec::new();
    if relays.is_empty() && !peer_record.relays.is_empty() {
        errors.push(DialError::OtherFamily);
    }

    let mut attempts = FuturesUnordered::new();
    let direct = direct::dial(network, session, &peer_record, &hints);
    attempts.push(direct.map_ok(|()| Found::Direct).boxed());
    let relays = relays
        .iter()
        .filter(|relay| relay.id != network.transport.local);
    for (index, relay) in relays.take(RELAYS_TRIED).enumerate() {
        let relayed = try_relay(network, session, relay, index == 0);
        attempts.push(relayed.map_ok(|()| Found::Relayed).boxed());
    }

    while let Some(result) = attempts.next().await {
        match result {
            Ok(Found::Direct) => return Ok(()),
            // The session can already use the relayed path, but a direct path would be better.
            Ok(Found::Relayed) => {}
            Err(error) => {
                tracing::debug!(peer = %session.peer, %error, "a path could not be opened");
                errors.push(error);
            }
        }
    }

    // Any path counts as success: a relayed path, a path that the peer opened in the meantime, or
    // even a suspect path, which may still recover.
    if session.best().borrow().is_some() {
        return Ok(());
    }

    let error = errors
        .iter()
        .find_map(DialError::refusal)
        .unwrap_or_else(|| {
            let reason = describe_failure(&peer_record, &errors);
            ConnectError::Unreachable { reason }
        });
    Err(FailedSearch {
        generation,
        error: Some(error),
    })
}

enum Found {
    Direct,
    Relayed,
}

/// Opens a path through a relay, unless the session gets a healthy one during a pause. A busy relay
/// is asked again.
async fn try_relay(
    network: &Arc<PeerNetwork>,
    session: &Arc<PeerSession>,
    relay: &Contact<NodeAddress>,
    is_first: bool,
) -> Result<(), DialError> {
    let mut pause = (!is_first).then_some(SECOND_RELAY_DELAY);
    let mut backoffs = (0..BUSY_RETRIES).map(|retry| BUSY_BACKOFF * 2_u32.pow(retry));
    loop {
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
            if session.is_healthy() {
                return Ok(());
            }
        }
        let result = relayed::open(network, session, relay).await;
        pause = backoffs.next();
        if pause.is_none() || !result.as_ref().is_err_and(DialError::is_relay_busy) {
            return result;
        }
    }
}

fn describe_failure(peer_record: &PeerRecord<NodeAddress>, errors: &[DialError]) -> String {
    if peer_record.is_unreachable()
        && errors
            .iter()
            .all(|error| matches!(error, DialError::NoAddress))
    {
        return "the peer's record names neither an address nor a relay: most likely it is not running"
            .to_owned();
    }
    let reasons: Vec<_> = errors.iter().map(ToString::to_string).collect();
    format!("the peer cannot be reached: {}", reasons.join("; "))
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::peer::reachability::circuits::RelayError;

    #[test]
    fn a_failed_search_is_described_in_a_sentence() {
        let mut peer_record = PeerRecord::default();
        assert!(
            describe_failure(&peer_record, &[DialError::NoAddress])
                .contains("neither an address nor a relay")
        );
        let relay = Contact::new(
            NodeId::from_limbs([1, 0, 0, 0]),
            "1.2.3.4:5".parse().unwrap(),
        );
        peer_record.relays.push(relay.clone());
        let errors = [
            DialError::NoAnswers { tried: 2 },
            DialError::Relay {
                relay,
                error: RelayError::RelaySilent,
            },
        ];
        let described = describe_failure(&peer_record, &errors);
        assert_eq!(
            described,
            "the peer cannot be reached: no answer from 2 addresses; through the relay 00000000 at \
             1.2.3.4:5: the relay did not answer"
        );
    }
}
