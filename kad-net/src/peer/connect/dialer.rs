//! Searches for paths to one peer, while its session needs them.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use kad_core::{Contact, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::error::DialError;
use super::{AddressHints, direct, relayed, relays};
use crate::mutex::Mutex;
use crate::peer::PeerNetwork;
use crate::peer::session::connection::error::ConnectError;
use crate::peer::session::{PeerSession, SessionGuard};
use crate::quic::address::QuicAddress;
use crate::quic::tasks::TaskToken;
use crate::wire::peer_record::PeerRecord;

/// Relays of a peer that are tried; the second one is for when the first is gone.
const RELAYS_TRIED: usize = 2;

/// Head start of the first relay.
const SECOND_RELAY_DELAY: Duration = Duration::from_millis(500);

/// Pause before a busy relay is asked again; it doubles each time.
const BUSY_BACKOFF: Duration = Duration::from_millis(500);

/// Repetitions at a busy relay, within half of the search.
const BUSY_RETRIES: u32 = 3;

/// Interval between the starts of two searches.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The search for one peer.
pub(crate) struct Search {
    inner: Mutex<Inner>,
    failed: watch::Sender<FailedSearch>,
}

struct Inner {
    /// The latest peer record.
    peer_record: PeerRecord<QuicAddress>,
    hints: AddressHints,
    /// Requests so far; each may have brought a newer record.
    asked: u64,
}

/// The latest failed search.
#[derive(Default)]
struct FailedSearch {
    /// Requests when it began.
    asked: u64,
    why: String,
}

/// A request that waits for a connection.
pub(crate) struct PendingSearch {
    asked: u64,
    failed: watch::Receiver<FailedSearch>,
}

impl PendingSearch {
    /// Waits until a search with the record of this request has failed. Returns the reason.
    pub(crate) async fn failed(&mut self) -> String {
        loop {
            if self.failed.changed().await.is_err() {
                // The sender lives as long as the search.
                return std::future::pending().await;
            }
            let failed = self.failed.borrow_and_update();
            if failed.asked >= self.asked {
                return failed.why.clone();
            }
        }
    }
}

/// Searches for a peer, from now on by this record, while its session has connections.
pub(crate) fn begin(
    network: &Arc<PeerNetwork>,
    peer: NodeId,
    peer_record: &PeerRecord<QuicAddress>,
    hints: &AddressHints,
) -> Result<PendingSearch, ConnectError> {
    let guard = network.sessions.get_or_open(peer)?;
    let alive = network.transport.tasks.token().ok_or(ConnectError::Closed)?;
    let mut searches = network.connector.searches.lock();
    let search = match searches.get(&peer) {
        Some(search) => {
            let mut inner = search.inner.lock();
            inner.peer_record = peer_record.clone();
            inner.hints = hints.clone();
            inner.asked += 1;
            drop(inner);
            search.clone()
        }
        None => {
            let search = Arc::new(Search {
                inner: Mutex::new(Inner {
                    peer_record: peer_record.clone(),
                    hints: hints.clone(),
                    asked: 1,
                }),
                failed: watch::Sender::default(),
            });
            // At most one for each session.
            searches.insert(peer, search.clone());
            tokio::spawn(run(network.clone(), search.clone(), guard, alive));
            search
        }
    };
    drop(searches);
    let failed = search.failed.subscribe();
    let asked = search.inner.lock().asked;
    Ok(PendingSearch { asked, failed })
}

/// Replaces the record of a peer.
pub(crate) fn update(
    network: &PeerNetwork,
    peer: NodeId,
    peer_record: &PeerRecord<QuicAddress>,
    hints: &AddressHints,
) {
    if let Some(search) = network.connector.searches.lock().get(&peer) {
        let mut inner = search.inner.lock();
        inner.peer_record = peer_record.clone();
        inner.hints = hints.clone();
    }
}

async fn run(network: Arc<PeerNetwork>, search: Arc<Search>, guard: SessionGuard, _alive: TaskToken) {
    let session = guard.session();
    let (mut healthy, mut needs_path) = (session.healthy(), session.needs_path());
    let mut changes = network.connector.changes.subscribe();
    let mut changed = false;
    // A peer that accepts and closes connections is not dialled without pause.
    let mut not_before = Instant::now();
    loop {
        if forget(&network, &search, &needs_path, session.peer) {
            return;
        }
        let lacks = !*healthy.borrow_and_update();
        needs_path.borrow_and_update();
        if lacks || changed {
            changed = false;
            let searching = async {
                tokio::time::sleep_until(not_before).await;
                not_before = Instant::now() + SEARCH_INTERVAL;
                try_all(&network, &search, session).await
            };
            tokio::select! {
                found = searching => {
                    if let Err(reason) = found {
                        search.failed.send_replace(reason);
                    }
                }
                () = unwanted(&mut needs_path) => {}
                _ = changes.changed() => changed = true,
            }
        } else {
            tokio::select! {
                _ = healthy.changed() => {}
                _ = needs_path.changed() => {}
                _ = changes.changed() => changed = true,
            }
        }
    }
}

/// Ends the search if the session does not need it any more.
fn forget(
    network: &PeerNetwork,
    search: &Arc<Search>,
    needs_path: &watch::Receiver<bool>,
    peer: NodeId,
) -> bool {
    let mut searches = network.connector.searches.lock();
    let closed = network.transport.tasks.token().is_none();
    if !closed && *needs_path.borrow() {
        return false;
    }
    if searches
        .get(&peer)
        .is_some_and(|known| Arc::ptr_eq(known, search))
    {
        searches.remove(&peer);
    }
    true
}

/// Waits until no connection needs a path.
async fn unwanted(needs_path: &mut watch::Receiver<bool>) {
    // An error means that the session has ended.
    let _ = needs_path.wait_for(|needs_path| !needs_path).await;
}

/// Tries all paths in parallel, until a direct one is open or all have failed.
///
/// # Errors
/// The attempts as a sentence, if there is no path.
async fn try_all(
    network: &Arc<PeerNetwork>,
    search: &Search,
    session: &Arc<PeerSession>,
) -> Result<(), FailedSearch> {
    let (peer_record, hints, asked) = {
        let inner = search.inner.lock();
        (inner.peer_record.clone(), inner.hints.clone(), inner.asked)
    };
    let relays = relays::usable_relays(&peer_record, |ip| !network.transport.is_unroutable(ip));
    let relays_are_elsewhere = relays.is_empty() && !peer_record.relays.is_empty();
    let mut usable_relays: FuturesUnordered<BoxFuture<'_, Result<Found, DialError>>> =
        FuturesUnordered::new();
    usable_relays.push(
        direct::dial(network, session, &peer_record, &hints)
            .map(|dialled| dialled.map(|()| Found::Direct))
            .boxed(),
    );
    let relays = relays.iter().filter(|relay| relay.id != network.transport.local);
    for (place, relay) in relays.take(RELAYS_TRIED).enumerate() {
        let through = async move {
            if place > 0 {
                tokio::time::sleep(SECOND_RELAY_DELAY).await;
                if session.is_healthy() {
                    return Ok(Found::Relayed);
                }
            }
            through(network, session, relay).await
        };
        usable_relays.push(through.boxed());
    }
    let mut errors = Vec::new();
    if relays_are_elsewhere {
        errors.push(DialError::OtherFamily);
    }
    while let Some(way) = usable_relays.next().await {
        match way {
            Ok(Found::Direct) => return Ok(()),
            Ok(Found::Relayed) => {}
            Err(why) => {
                tracing::debug!(peer = %session.peer, %why, "a path could not be opened");
                errors.push(why);
            }
        }
    }
    // The peer may have connected meanwhile. A suspect path may recover, so this is no failure.
    if session.best().borrow().is_some() {
        return Ok(());
    }
    let why = sentence(&peer_record, &errors);
    Err(FailedSearch { asked, why })
}

/// Opens a path through a relay. If it is busy, it is asked again.
async fn through(
    network: &Arc<PeerNetwork>,
    session: &Arc<PeerSession>,
    relay: &Contact<QuicAddress>,
) -> Result<Found, DialError> {
    let mut rest = BUSY_BACKOFF;
    for _ in 0..BUSY_RETRIES {
        match relayed::open(network, session, relay).await {
            Err(why) if why.is_busy() => tokio::time::sleep(rest).await,
            outcome => return outcome.map(|()| Found::Relayed),
        }
        if session.is_healthy() {
            return Ok(Found::Relayed);
        }
        rest *= 2;
    }
    relayed::open(network, session, relay)
        .await
        .map(|()| Found::Relayed)
}

enum Found {
    Direct,
    Relayed,
}

/// The attempts and their results.
fn sentence(peer_record: &PeerRecord<QuicAddress>, errors: &[DialError]) -> String {
    if peer_record.is_nowhere() && errors.iter().all(|why| matches!(why, DialError::NoAddress)) {
        return "the peer's record names neither an address nor a relay: most likely it is not running"
            .to_owned();
    }
    let reasons: Vec<_> = errors.iter().map(ToString::to_string).collect();
    format!("the peer cannot be reached: {}", reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use super::super::error::RelayDialError;
    use super::*;
    use crate::peer::reachability::circuits::RelayError;

    #[test]
    fn a_failed_search_is_described_in_a_sentence() {
        let mut peer_record = PeerRecord::default();
        assert!(sentence(&peer_record, &[DialError::NoAddress]).contains("neither an address nor a relay"));
        let relay = Contact::new(NodeId::from_limbs([1, 0, 0, 0]), "1.2.3.4:5".parse().unwrap());
        peer_record.relays.push(relay.clone());
        let errors = [
            DialError::NoAnswer { tried: 2 },
            DialError::Relay {
                relay,
                why: RelayDialError::RelayError(RelayError::Silent),
            },
        ];
        let described = sentence(&peer_record, &errors);
        assert_eq!(
            described,
            "the peer cannot be reached: no answer from 2 addresses; through the relay 00000000 at 1.2.3.4:5: the relay did not answer"
        );
    }
}
