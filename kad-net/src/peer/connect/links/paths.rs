//! Searches for a path to a peer whenever its link has no healthy path.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kad_core::Contact;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Link, UNUSED_TIMEOUT};
use crate::peer::PeerNetwork;
use crate::peer::connect::{direct, relayed};
use crate::peer::session::path::{PathInfo, PathKind};
use crate::quic::address::is_virtual;
use crate::quic::dial::get_or_dial;
use crate::quic::error::QuicError;
use crate::quic::pool::PooledConnection;

/// The pause between two searches is the time without a path divided by this number, within the
/// bounds below.
const PAUSE_DIVISOR: u32 = 20;

/// The shortest pause, unless there is a new address or relay.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause. The dials keep the NAT of this node open for a peer that returns, and NATs
/// forget after 30 s.
const MAX_PAUSE: Duration = Duration::from_secs(20);

/// Interval of dials beside a relayed path, as a firewall may have been opened.
const DIRECT_RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Peers that are asked for a circuit in one search.
const RELAYS_TRIED: usize = 4;

/// Head start of the direct dials, which need no relay if they succeed.
const FIRST_RELAY_DELAY: Duration = Duration::from_millis(50);

/// Head start of each relay before the next one.
const NEXT_RELAY_DELAY: Duration = Duration::from_millis(500);

/// Concurrent attempts of one link. Full: further attempts wait for the next search.
const MAX_ATTEMPTS: usize = 16;

/// Identifies a running attempt, which a later search does not repeat.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Attempt {
    Address(SocketAddr),
    /// The id of the connection to the relay.
    Relay(usize),
}

/// Dials the known addresses and opens circuits while there is no healthy path. Returns when the
/// link is unused.
pub(super) async fn search(network: &Arc<PeerNetwork>, link: &Arc<Link>) {
    let mut healthy = link.session().healthy();
    let mut changes = network.connector.changes.subscribe();
    let mut attempts = FuturesUnordered::new();
    let mut running = HashSet::new();
    let mut lost = Instant::now();
    let mut due = Instant::now();
    loop {
        let is_healthy = *healthy.borrow_and_update();
        tokio::select! {
            Some(ended) = attempts.next() => drop(running.remove(&ended)),
            _ = healthy.changed() => {
                lost = Instant::now();
                due = due.min(lost + MIN_PAUSE);
            }
            _ = changes.changed() => (lost, due) = (Instant::now(), Instant::now()),
            () = link.search_now.notified() => due = Instant::now(),
            () = sleep_until(due), if !is_healthy => {
                if lost.max(*link.last_used.lock()).elapsed() >= UNUSED_TIMEOUT {
                    return;
                }
                due = Instant::now() + (lost.elapsed() / PAUSE_DIVISOR).clamp(MIN_PAUSE, MAX_PAUSE);
                let addresses = link.addresses.lock().clone().into_iter();
                let direct = addresses.map(|to| (Attempt::Address(to), dial(network, link, to).boxed()));
                let relayed = (0..).zip(relays(network, link)).map(|(rank, relay)| {
                    (Attempt::Relay(relay.connection.stable_id()), open_circuit(network, link, relay, rank).boxed())
                });
                for (id, attempt) in direct.chain(relayed) {
                    if running.len() < MAX_ATTEMPTS && !running.contains(&id) {
                        running.insert(id);
                        attempts.push(attempt.map(move |()| id));
                    }
                }
            }
        }
    }
}

/// Dials the known addresses from time to time while the path is relayed. Never returns.
pub(super) async fn retry_direct(network: &Arc<PeerNetwork>, link: &Link) {
    let report = link.session().report();
    loop {
        sleep(DIRECT_RETRY_INTERVAL).await;
        if report.borrow().relay.is_some() {
            let addresses = link.addresses.lock().clone();
            join_all(addresses.into_iter().map(|to| dial(network, link, to))).await;
        }
    }
}

/// Dials an address that would give a better path than the best one, as after a discovery by mDNS.
pub(super) fn dial_if_better(network: &Arc<PeerNetwork>, link: &Arc<Link>, address: SocketAddr) {
    let best = link.session().best().borrow().clone();
    let is_better = best.is_some_and(|best| {
        best.target() != address && PathKind::of_address(address) < best.kind()
    });
    if is_better && !is_virtual(address.ip()) {
        let tasks = &network.transport.tasks;
        let network = network.clone();
        let link = link.clone();
        tasks.spawn(async move { dial(&network, &link, address).await });
    }
}

async fn dial(network: &Arc<PeerNetwork>, link: &Link, address: SocketAddr) {
    if network.transport.is_unroutable(address.ip()) {
        return;
    }
    let session = link.session();
    match direct::attempt(network, address, session.peer).await {
        Ok(connection) => {
            let path = PathInfo::direct(
                PathKind::of_address(address),
                address,
                true,
                "dialled at a known address",
            );
            session.add_path(connection, path);
        }
        // A new server at the address of a lost one cannot dial peers behind NATs. The node may
        // also be a stranger, so only an admitted connection opens its link.
        Err(QuicError::WrongIdentity { found, .. }) => {
            drop(get_or_dial(&network.transport, &Contact::new(found, address.into())).await);
        }
        Err(error) => {
            tracing::debug!(peer = %session.peer, %address, %error, "a path could not be opened");
        }
    }
}

async fn open_circuit(
    network: &Arc<PeerNetwork>,
    link: &Link,
    relay: Arc<PooledConnection>,
    rank: u32,
) {
    sleep(FIRST_RELAY_DELAY + NEXT_RELAY_DELAY * rank).await;
    let session = link.session();
    let relay = Contact::new(relay.peer, relay.address.into());
    if !session.is_healthy()
        && let Err(error) = relayed::open(network, session, &relay).await
    {
        tracing::debug!(peer = %session.peer, %error, "a path could not be opened");
    }
}

/// The direct connections to other linked peers. Peers at public addresses come first: they see the
/// addresses that hole punching needs, and have faster uplinks than homes.
fn relays(network: &PeerNetwork, link: &Link) -> Vec<Arc<PooledConnection>> {
    let mut relays = network.transport.pool.connections();
    relays.retain(|relay| relay.peer != link.session().peer && !is_virtual(relay.address.ip()));
    relays.sort_by_cached_key(|relay| {
        let kind = network.path_to(&relay.peer).and_then(|path| path.kind);
        let is_public = matches!(kind, Some(PathKind::DirectV4 | PathKind::DirectV6));
        (!is_public, kind.is_none(), relay.connection.rtt())
    });
    relays.truncate(RELAYS_TRIED);
    relays
}
