//! Links between trusted peers: a lasting path to each peer, over which it gets DHT requests, also
//! behind a NAT.
//!
//! ```text
//!   request ─► pool ─ none ─► link ─┬─ paths: known addresses, and any connected peer as relay ───► session
//!                ▲                  │                                                                  │
//!                └──────────────────┴─ follow: dials the DHT connection over the best path ◄───────────┘
//! ```
//!
//! A link keeps the session with its peer open, so hole punching, keep-alives and the choice of the
//! path work as for application connections, and those find their path ready. Each node relays for
//! the peers with which it has a direct path. So links need no proof of reachability, no
//! reservation, no peer record and no wall clock.

mod follow;
mod paths;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Once};
use std::time::Duration;

use kad_core::{Contact, NodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::peer::PeerNetwork;
use crate::peer::session::{PeerSession, SessionGuard};
use crate::quic::address::{NodeAddress, is_virtual};
use crate::quic::dial;
use crate::quic::error::{QuicError, code};
use crate::quic::pool::{ConnectionGuard, PooledConnection};
use crate::transport::WireAddress as _;

/// Links of a node. Full: further peers are dialled at their addresses only, with a warning.
const MAX_LINKS: usize = 64;

/// Addresses of one peer that are dialled. Full: the address that was named longest ago is dropped.
const MAX_ADDRESSES: usize = 6;

/// A link without a path ends after this time without a request. The next request or connection
/// opens a new link.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(3600);

/// Time for the first path of a link, which does not count against the deadlines of requests: the
/// five round trips to a relay that a relayed path takes, at 600 ms each.
const SETUP_TIME: Duration = Duration::from_secs(3);

/// How long the accepting end leaves the next step to the end that dialled. Only a QUIC client may
/// change its address, and the dialling end is more likely behind a NAT.
const HEAD_START: Duration = Duration::from_secs(1);

/// The links of a transport.
pub(crate) struct Links {
    all: Mutex<HashMap<NodeId, Arc<Link>>>,
    /// The peer of each new DHT connection.
    pub(crate) connected: broadcast::Sender<Contact<NodeAddress>>,
    limit_warning: Once,
}

/// The link to one peer.
pub(super) struct Link {
    session: SessionGuard,
    opened: Instant,
    last_used: Mutex<Instant>,
    /// The latest first.
    addresses: Mutex<VecDeque<SocketAddr>>,
    /// Ends the pause between two searches for a path.
    search_now: Notify,
    /// Signals each new DHT connection.
    connected: watch::Sender<()>,
    /// Signals each DHT request of this node.
    requested: watch::Sender<()>,
}

impl Links {
    pub(crate) fn new() -> Self {
        Self {
            all: Mutex::default(),
            connected: broadcast::Sender::new(MAX_LINKS),
            limit_warning: Once::new(),
        }
    }

    /// The session of the link to a peer.
    pub(crate) fn session(&self, peer: &NodeId) -> Option<Arc<PeerSession>> {
        Some(self.all.lock().get(peer)?.session().clone())
    }
}

impl Link {
    const fn session(&self) -> &Arc<PeerSession> {
        self.session.session()
    }

    fn add_addresses(self: &Arc<Self>, network: &Arc<PeerNetwork>, new: &[SocketAddr]) {
        let mut addresses = self.addresses.lock();
        for address in new
            .iter()
            .filter(|address| !is_virtual(address.ip()))
            .take(MAX_ADDRESSES)
        {
            if !addresses.contains(address) {
                self.search_now.notify_one();
                paths::dial_if_better(network, self, *address);
            }
            addresses.retain(|known| known != address);
            addresses.push_front(*address);
        }
        addresses.truncate(MAX_ADDRESSES);
    }

    /// Searches immediately if there is no healthy path, and resolves when there has been none for
    /// `limit`.
    pub(super) async fn failed(&self, limit: Duration) -> String {
        let mut healthy = self.session().healthy();
        while healthy.wait_for(|healthy| !healthy).await.is_ok() {
            self.search_now.notify_one();
            if timeout(limit, healthy.wait_for(|healthy| *healthy))
                .await
                .is_err()
            {
                break;
            }
        }
        NO_PATH.to_owned()
    }

    /// Waits for a DHT connection in the pool.
    async fn connection(&self, network: &PeerNetwork) -> Result<ConnectionGuard, QuicError> {
        let mut connected = self.connected.subscribe();
        while !self.session().is_ended() {
            if let Some(pooled) = network.transport.pool.get(&self.session().peer) {
                return Ok(pooled);
            }
            // `self` holds the sender.
            let _ = connected.changed().await;
        }
        Err(if network.transport.tasks.is_closed() {
            QuicError::Closed
        } else {
            no_path()
        })
    }
}

const NO_PATH: &str = "the peer answers neither directly nor through another peer";

fn no_path() -> QuicError {
    let reason = NO_PATH.to_owned();
    QuicError::Unreachable { reason }
}

/// Returns the link to a peer, which dials these addresses too. A new link begins its search after
/// `delay`. `None` if links are turned off, for a banned peer, and if no further link or session is
/// possible.
pub(super) fn get_or_open(
    network: &Arc<PeerNetwork>,
    peer: NodeId,
    addresses: &[SocketAddr],
    delay: Duration,
) -> Option<Arc<Link>> {
    let links = network.links.as_ref()?;
    if network.transport.admission.gate.is_banned_at(peer, None) {
        return None;
    }
    let mut all = links.all.lock();
    if !all.contains_key(&peer) {
        if all.len() >= MAX_LINKS {
            links.limit_warning.call_once(|| {
                tracing::warn!(
                    "link limit reached ({MAX_LINKS} peers): further peers are not reached \
                     behind NATs"
                );
            });
            return None;
        }
        let link = Arc::new(Link {
            session: network.sessions.get_or_open(peer).ok()?,
            opened: Instant::now(),
            last_used: Mutex::new(Instant::now()),
            addresses: Mutex::default(),
            search_now: Notify::new(),
            connected: watch::Sender::new(()),
            requested: watch::Sender::new(()),
        });
        all.insert(peer, link.clone());
        network
            .transport
            .tasks
            .spawn(run(network.clone(), link, delay));
    }
    let link = all.get(&peer)?.clone();
    drop(all);
    *link.last_used.lock() = Instant::now();
    link.add_addresses(network, addresses);
    Some(link)
}

/// Keeps a path and a DHT connection, until the link is unused, the peer is banned, or the session
/// has ended.
async fn run(network: Arc<PeerNetwork>, link: Arc<Link>, delay: Duration) {
    let searching = async {
        sleep(delay).await;
        paths::search(&network, &link).await;
    };
    tokio::select! {
        () = searching => {}
        () = network.transport.admission.gate.banned(link.session().peer) => {}
        () = paths::retry_direct(&network, &link) => {}
        () = follow::best_path(&network, &link) => {}
    }
    if let Some(links) = &network.links {
        links.all.lock().remove(&link.session().peer);
    }
    link.connected.send_replace(());
}

/// Like [`dial::get_or_dial`], but a trusted peer is reached by its id. While a link is being set
/// up, `progress` reports that the request waits for this node, so that the peer does not count as
/// failed.
pub(crate) async fn get_or_dial(
    network: &Arc<PeerNetwork>,
    to: &Contact<NodeAddress>,
    progress: &(dyn Fn(bool) + Sync),
) -> Result<(ConnectionGuard, bool), QuicError> {
    let Some(link) = get_or_open(network, to.id, to.address.sockets(), Duration::ZERO) else {
        return dial::get_or_dial(&network.transport, to).await;
    };
    link.requested.send_replace(());
    if let Some(pooled) = network.transport.pool.get(&to.id) {
        return Ok((pooled, true));
    }
    let limit = network.transport.limits.handshake_timeout;
    let mut healthy = link.session().healthy();
    let patience = async {
        let mut deadline = Instant::now() + limit;
        if link.opened.elapsed() < SETUP_TIME {
            progress(false);
            deadline = link.opened + SETUP_TIME;
        }
        if timeout_at(deadline, healthy.wait_for(|healthy| *healthy))
            .await
            .is_ok()
        {
            progress(false);
            sleep(limit).await;
        }
    };
    tokio::select! {
        pooled = link.connection(network) => pooled.map(|pooled| (pooled, false)).inspect(|_| progress(true)),
        () = patience => Err(no_path()),
    }
}

/// The pool has a new connection, which either end has dialled.
pub(crate) fn on_connection(network: &Arc<PeerNetwork>, pooled: &Arc<PooledConnection>) {
    let Some(links) = &network.links else { return };
    if is_virtual(pooled.address.ip()) {
        // The connection keeps its circuit, so that its requests end orderly after a direct path
        // has replaced it.
        let circuit = network.circuits.get(pooled.address);
        let connection = pooled.connection.clone();
        network.transport.tasks.spawn(async move {
            if let Some(circuit) = circuit {
                tokio::select! {
                    _ = connection.closed() => return,
                    () = circuit.closed() => {}
                }
            }
            connection.close(code::UNUSED, b"");
        });
    } else {
        // The peer may be a relay to the linked peers without a path.
        links
            .all
            .lock()
            .values()
            .for_each(|link| link.search_now.notify_one());
    }
    let delay = if pooled.dialled {
        Duration::ZERO
    } else {
        HEAD_START
    };
    if let Some(link) = get_or_open(network, pooled.peer, &[pooled.address], delay) {
        if pooled.dialled {
            paths::dial_if_better(network, &link, pooled.address);
        }
        link.connected.send_replace(());
    }
    // There may be no receiver.
    let _ = links
        .connected
        .send(Contact::new(pooled.peer, pooled.contact_address()));
}
