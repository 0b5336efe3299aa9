//! Finds paths to a peer: direct ones, relayed ones, and better ones by hole punching (DCUtR).
//!
//! ```text
//!   connect ─► search ─┬─ direct: the addresses of its peer record, in parallel ─► path
//!                      └─ relayed: a circuit at one of its relays ─► handshake ──► path (relayed)
//!                                                                        │
//!                                  exchange of candidates, end to end ◄──┘
//!                                                │
//!                                   hole punching, both ends in sync ────────────► path (punched)
//! ```
//!
//! Direct and relayed paths are tried at the same time. The first one is used, and better ones
//! replace it later. When no healthy path is left or the network has changed, the end that dialled
//! searches again.
//!
//! Peer records and relays can name addresses of third parties, so dials and hole-punching attempts
//! to each host are limited. Only the host at which the relay sees the peer is punched. Private
//! addresses are dialled only if a third party confirms that the peer is in the local network
//! ([`AddressHints`]), and punched only if a relay sees both ends at one host.

mod candidates;

mod direct;
mod error;
mod hole_punch;
mod limits;
pub(crate) mod links;
mod relay_selection;
mod relayed;
mod search;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use kad_core::{Duration, Instant, NodeId};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

pub(crate) use self::search::update;

use self::limits::{PunchBackoff, attempt_limiter, dial_limiter};
use self::search::Search;
use super::PeerNetwork;
use super::session::PeerSession;
use super::session::accept::NatHandler;
use super::session::connection::Connection;
use super::session::connection::error::ConnectError;
use super::session::connection::protocol::Protocol;
use super::session::path::{PathInfo, PathKind};
use crate::nat::NatConfig;
use crate::nat::candidates::Candidate;
use crate::nat::rate_limit::TargetLimiter;
use crate::quic::address::{NodeAddress, canonical};
use crate::wire::Scope;
use crate::wire::peer_record::PeerRecord;

/// Concurrent candidate exchanges that peers have started. Full: refused as busy.
const MAX_EXCHANGES: usize = 64;

/// Handshakes of one connection that begin again on another path. After that, the last handshake
/// moves, which works if the peer has not seen its beginning.
const MAX_HANDSHAKE_RESTARTS: usize = 3;

/// Addresses of a peer from third parties. Its own record could name any address in the reader's
/// network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressHints {
    /// Local addresses at which the peer was discovered, for example over mDNS. They are dialled
    /// whatever its record says. Only the first four private addresses count.
    pub local: Vec<SocketAddr>,
    /// Hosts at which other nodes see the peer. If this node is seen at one of them too, both are
    /// behind one NAT, and private addresses in the peer record are dialled.
    pub hosts: Vec<IpAddr>,
}

/// The state of all searches for paths.
pub(crate) struct Connector {
    /// Whether this node is in the public internet, as far as it knows.
    public: AtomicBool,
    /// Whether the peers are trusted, and so may name any address.
    trusts_peers: bool,
    /// The search for each peer, at most one for each session.
    searches: Mutex<HashMap<NodeId, Arc<Search>>>,

    dials: Mutex<TargetLimiter>,
    attempts: Mutex<TargetLimiter>,
    punch_backoff: Mutex<PunchBackoff>,
    exchanges: Arc<Semaphore>,
    /// Counts changes of the local network.
    changes: watch::Sender<u64>,
}

impl Connector {
    pub(crate) fn new(config: &NatConfig) -> Self {
        Self {
            public: AtomicBool::new(config.scope == Scope::Global),
            trusts_peers: config.links_peers,
            searches: Mutex::default(),

            dials: Mutex::new(dial_limiter()),
            attempts: Mutex::new(attempt_limiter()),
            punch_backoff: Mutex::default(),
            exchanges: Arc::new(Semaphore::new(MAX_EXCHANGES)),
            changes: watch::Sender::new(0),
        }
    }

    /// Which addresses are accepted.
    pub(crate) fn scope(&self) -> Scope {
        if self.public.load(Ordering::Relaxed) && !self.trusts_peers {
            Scope::Global
        } else {
            Scope::Any
        }
    }

    /// The node moved from a private network to the internet, where third parties need protection.
    pub(crate) fn enter_global_scope(&self) {
        self.public.store(true, Ordering::Relaxed);
    }

    /// Whether a host that another node named may be dialled now. If so, the dial counts against
    /// the rate limits.
    pub(crate) fn may_dial(&self, now: Instant, to: IpAddr) -> bool {
        let scope = self.scope();
        // Private networks need no protection.
        scope == Scope::Any || self.dials.lock().take(now, to, scope)
    }

    /// The local network has changed: all searches start again.
    pub(crate) fn network_changed(&self) {
        self.changes.send_modify(|changes| *changes += 1);
    }
}

/// Answers the candidate exchanges of peers, as long as the network exists.
pub(crate) fn candidates_handler(network: Weak<PeerNetwork>) -> NatHandler {
    Box::new(move |stream| {
        if let Some(network) = network.upgrade() {
            relayed::on_candidates_request(&network, stream);
        }
    })
}

/// A trusted peer has sent its candidates. Its link dials them, as hole punching fails if the relay
/// does not see the public addresses of both ends.
fn on_candidates(network: &Arc<PeerNetwork>, peer: NodeId, candidates: &[Candidate]) {
    let addresses: Vec<_> = candidates
        .iter()
        .map(|candidate| candidate.address)
        .collect();
    links::get_or_open(network, peer, &addresses, Duration::ZERO);
}

/// Describes a path that a peer has opened from this address.
pub(crate) fn inbound_path(network: &PeerNetwork, from: SocketAddr) -> PathInfo {
    match network.circuits.get(from) {
        Some(circuit) => relayed::path_info(&circuit, false),
        // The worst direct kind until the peer reports its own, so that no stream moves to it and
        // back.
        None => PathInfo::direct(
            PathKind::Punched,
            canonical(from),
            false,
            "punched through; the peer dialled",
        ),
    }
}

/// Connects to a peer over the existing path, or by its peer record.
pub(crate) async fn connect(
    network: &Arc<PeerNetwork>,
    to: NodeId,
    peer_record: &PeerRecord<NodeAddress>,
    hints: &AddressHints,
    protocol: Protocol,
) -> Result<Connection, ConnectError> {
    let gate = &network.transport.admission.gate;
    if gate.is_banned_at(to, None) {
        return Err(ConnectError::of_refusal(gate.ban_error()).unwrap_or(ConnectError::Excluded));
    }
    let guard = network.sessions.get_or_open(to)?;
    // The search lasts while the session has connections.
    let connection = guard.session().new_connection(protocol)?;
    let named = peer_record
        .candidates
        .iter()
        .map(|candidate| candidate.address);
    let addresses: Vec<_> = named.chain(hints.local.iter().copied()).collect();
    let failed = async {
        match links::get_or_open(network, to, &addresses, Duration::ZERO) {
            Some(link) => {
                let reason = link
                    .failed(network.transport.limits.handshake_timeout)
                    .await;
                ConnectError::Unreachable { reason }
            }
            None => match search::start(network, to, peer_record, hints) {
                Ok(mut search) => search.failed().await,
                Err(error) => error,
            },
        }
    };
    tokio::select! {
        biased;
        opened = open(guard.session(), connection) => opened,
        error = failed => Err(error),
    }
}

/// Opens a connection, or a replacement if its handshake loses its path, or stalls beside a better
/// path. The loss is usual with a peer that has a rule: it closes the first path of a node that has
/// not introduced itself.
pub(super) async fn open(
    session: &Arc<PeerSession>,
    mut connection: Connection,
) -> Result<Connection, ConnectError> {
    for _ in 0..MAX_HANDSHAKE_RESTARTS {
        tokio::select! {
            biased;
            () = connection.state().handshake_moved.notified() => {}
            opened = session.open(&connection) => return opened.map(|()| connection),
        }
        // The new connection exists before the old one is closed, so the search goes on.
        connection = session.new_connection(connection.protocol().clone())?;
    }
    session.open(&connection).await?;
    Ok(connection)
}

#[cfg(test)]
mod tests;
