//! The circuits of which this node is an end. The relay forwards packets between the two ends, and
//! is trusted only for the addresses that it observes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kad_core::{Contact, Instant, NodeId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::client::{REQUEST_TIMEOUT, ask_or_reconnect};
use crate::nat::agent::NoAnswer;
use crate::nat::rate_limit::RateLimiter;
use crate::nat::relay::CircuitId;
use crate::peer::PeerNetwork;
use crate::peer::session::admission::Admission;
use crate::peer::sideband::Side;
use crate::peer::sideband::routes::Route;
use crate::quic::address::NodeAddress;
use crate::quic::dial;
use crate::quic::error::QuicError;
use crate::quic::pool::ConnectionGuard;
use crate::wire::nat::{CircuitLimits, NatRefusal, NatRequest, NatResponse};

/// Closed circuits of which the relay is not notified yet. Full: it is not notified, and they time
/// out there.
const MAX_CLOSING: usize = 64;

/// Inbound circuits from one relay, as many as a relay allows. Full: refused. Half of them are kept
/// for admitted peers.
const MAX_PER_RELAY: usize = 8;

/// Inbound circuits per minute for peers that no listener admits, and that only learn this reason.
/// A relay opens 60 per minute to one node. Full: refused.
const MAX_REFUSED_PER_MINUTE: usize = 8;

/// Queued signals to start hole punching: one, and a repeated one. Full: an earlier signal says the
/// same.
const MAX_START_SIGNALS: usize = 2;

/// Timeout for the handshake of a peer that has opened a circuit.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// Why there is no path through a relay.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RelayError {
    #[error("the relay cannot be reached: {0}")]
    Unreachable(QuicError),
    #[error("{0}")]
    Refused(NatRefusal),
    #[error("the relay did not answer")]
    RelaySilent,
    #[error("this node has too many relayed connections")]
    TooMany,
    #[error("the peer did not answer")]
    PeerSilent,
    #[error("another node answered")]
    OtherNode,
}

impl From<NoAnswer> for RelayError {
    fn from(error: NoAnswer) -> Self {
        match error {
            NoAnswer::Refused(refusal) => Self::Refused(refusal),
            NoAnswer::NoResponse => Self::RelaySilent,
        }
    }
}

/// What a relay reports about a new circuit.
pub(crate) struct CircuitInfo {
    pub(crate) id: CircuitId,
    /// The claimed peer; the handshake through the circuit proves it.
    pub(crate) peer: NodeId,
    /// The end that this node is.
    pub(crate) side: Side,
    /// The host at which the relay sees the peer.
    pub(crate) peer_host: IpAddr,
    /// The address at which the relay sees this node.
    pub(crate) observed: SocketAddr,
    pub(crate) limits: CircuitLimits,
}

/// An open circuit, which lives as long as the path over it. Dropping it closes it at the relay.
pub(crate) struct Circuit {
    pub(crate) info: CircuitInfo,
    /// The authenticated relay.
    pub(crate) relay: NodeId,
    pub(crate) route: Route,
    pub(crate) has_exchanged_candidates: AtomicBool,
    /// The relay's signals to start hole punching (SYNC), each with the delay before the first
    /// packet.
    start_sender: mpsc::Sender<Duration>,
    start_signals: Mutex<Option<mpsc::Receiver<Duration>>>,
    is_closed_by_relay: watch::Sender<bool>,
    /// The connection to the relay over which the circuit was opened.
    pooled: ConnectionGuard,
    network: Arc<PeerNetwork>,
}

impl Circuit {
    /// Registers a circuit and its route; `None` if there are too many or it exists. The relay is
    /// then notified if this node had opened it.
    pub(crate) fn register(
        network: &Arc<PeerNetwork>,
        pooled: &ConnectionGuard,
        info: CircuitInfo,
    ) -> Option<Arc<Self>> {
        let circuits = &network.circuits;
        let relay = pooled.peer;
        // Outbound circuits have other limits, and one trusted peer may relay for all others.
        if info.side == Side::Responder
            && network.links.is_none()
            && !circuits.accepts(network.now(), relay, network.sessions.admission(info.peer))
        {
            return None;
        }
        let Some(route) = network.sideband.routes.add(pooled.address, info.id) else {
            if info.side == Side::Initiator {
                let _ = circuits.closing.try_send((pooled.clone(), info.id));
            }
            return None;
        };
        let (start_sender, start_signals) = mpsc::channel(MAX_START_SIGNALS);
        let circuit = Arc::new(Self {
            info,
            relay,
            route,
            has_exchanged_candidates: AtomicBool::new(false),
            start_sender,
            start_signals: Mutex::new(Some(start_signals)),
            is_closed_by_relay: watch::Sender::new(false),
            pooled: pooled.clone(),
            network: network.clone(),
        });
        let address = circuit.route.virtual_address();
        circuits
            .open
            .lock()
            .insert(address, Arc::downgrade(&circuit));
        Some(circuit)
    }

    /// Opens a circuit to a peer with a reservation at this relay (OPEN).
    ///
    /// # Errors
    /// If the relay or this node refuses.
    ///
    /// # Cancel safety
    /// If the future is dropped, the circuit is closed once the relay has answered.
    pub(crate) async fn open(
        network: &Arc<PeerNetwork>,
        relay: &Contact<NodeAddress>,
        peer: NodeId,
    ) -> Result<Arc<Self>, RelayError> {
        let alive = network.transport.tasks.token();
        let alive = alive.ok_or(RelayError::Unreachable(QuicError::Closed))?;
        let tasks = &network.transport.tasks;
        let network = network.clone();
        let relay = relay.clone();
        // On a task of its own, as a circuit of a cancelled request would otherwise stay open at
        // the relay.
        let opening = tasks.spawn_untracked(async move {
            let _alive = alive;
            let request = NatRequest::Open { to: peer };
            let pooled = dial::get_or_dial_in_family(&network.transport, &relay).await;
            let pooled = pooled.map_err(RelayError::Unreachable)?;
            let (answer, new) =
                ask_or_reconnect(&network, &pooled, &request, REQUEST_TIMEOUT).await;
            let pooled = new.unwrap_or(pooled);
            let NatResponse::Opened {
                circuit,
                peer_host,
                observed,
                limits,
            } = answer?
            else {
                return Err(RelayError::RelaySilent);
            };
            let info = CircuitInfo {
                id: circuit,
                peer,
                side: Side::Initiator,
                peer_host,
                observed,
                limits,
            };
            Self::register(&network, &pooled, info).ok_or(RelayError::TooMany)
        });
        opening.await.unwrap_or(Err(RelayError::RelaySilent))
    }

    /// Keeps an inbound circuit open until the peer has had time for its handshake. After that, the
    /// path holds it.
    pub(super) fn hold_for_handshake(self: Arc<Self>) {
        #[cfg(test)]
        if let Some(test) = &*self.network.circuits.intercepted.lock() {
            return test
                .try_send(self.clone())
                .expect("the test takes its circuits");
        }
        let transport = self.network.transport.clone();
        transport.tasks.spawn(async move {
            let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.closed()).await;
        });
    }

    /// Asks the relay to start a round of hole punching at both ends (SYNC_REQUEST). Returns the
    /// delay before the first packet.
    ///
    /// # Errors
    /// If the relay refuses.
    pub(crate) async fn request_round(&self) -> Result<Duration, RelayError> {
        let request = NatRequest::SyncRequest {
            circuit: self.info.id,
        };
        let (answer, _) = ask_or_reconnect(
            &self.network,
            &self.relay_connection(),
            &request,
            REQUEST_TIMEOUT,
        )
        .await;
        match answer? {
            NatResponse::Sync { wait } => Ok(wait),
            _ => Err(RelayError::RelaySilent),
        }
    }

    /// The relay starts a round that the other end has requested.
    pub(super) fn on_start_signal(&self, wait: Duration) {
        let _ = self.start_sender.try_send(wait);
    }

    /// The delays of such rounds. Only the first call returns them.
    pub(crate) fn take_start_signals(&self) -> Option<mpsc::Receiver<Duration>> {
        self.start_signals.lock().take()
    }

    pub(super) fn on_closed_by_relay(&self) {
        self.is_closed_by_relay.send_replace(true);
    }

    /// Waits until the relay closes the circuit, or no connection to the relay is left.
    pub(crate) async fn closed(&self) {
        let relay_lost = async {
            let mut pooled = self.pooled.clone();
            loop {
                pooled.connection.closed().await;
                // After a change of this node's address there is another one.
                match self.network.transport.pool.get(&self.relay) {
                    Some(other) if !Arc::ptr_eq(&other, &pooled) => pooled = other,
                    _ => return,
                }
            }
        };
        let mut is_closed = self.is_closed_by_relay.subscribe();
        tokio::select! {
            _ = is_closed.wait_for(|is_closed| *is_closed) => {}
            () = relay_lost => {}
        }
    }

    fn relay_connection(&self) -> ConnectionGuard {
        let current = self.network.transport.pool.get(&self.relay);
        current.unwrap_or_else(|| self.pooled.clone())
    }
}

impl fmt::Debug for Circuit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Circuit")
            .field("id", &self.info.id)
            .field("peer", &self.info.peer)
            .field("relay", &self.relay)
            .field("limits", &self.info.limits)
            .finish_non_exhaustive()
    }
}

impl Drop for Circuit {
    fn drop(&mut self) {
        let circuits = &self.network.circuits;
        // The route is dropped later, so no other circuit has the address yet.
        circuits.open.lock().remove(&self.route.virtual_address());
        if !*self.is_closed_by_relay.borrow() {
            let _ = circuits
                .closing
                .try_send((self.relay_connection(), self.info.id));
        }
    }
}

/// A circuit that this node has closed, and the connection over which its relay has to be notified.
pub(crate) type Closing = (ConnectionGuard, CircuitId);

/// All circuits of this node.
pub(crate) struct CircuitTable {
    /// The open circuits by the virtual address of the other end, so at most one for each route.
    open: Mutex<BTreeMap<SocketAddr, Weak<Circuit>>>,
    closing: mpsc::Sender<Closing>,
    refused_peers: Mutex<RateLimiter<()>>,
    #[cfg(test)]
    intercepted: Mutex<Option<mpsc::Sender<Arc<Circuit>>>>,
}

impl CircuitTable {
    /// An empty table, and the queue of its closed circuits.
    pub(crate) fn new() -> (Self, mpsc::Receiver<Closing>) {
        let (closing, closed) = mpsc::channel(MAX_CLOSING);
        let table = Self {
            open: Mutex::default(),
            closing,
            refused_peers: Mutex::new(RateLimiter::new(
                Duration::from_secs(60),
                MAX_REFUSED_PER_MINUTE,
            )),
            #[cfg(test)]
            intercepted: Mutex::default(),
        };
        (table, closed)
    }

    /// Passes all inbound circuits to the test from now on.
    #[cfg(test)]
    pub(crate) fn intercept(&self) -> mpsc::Receiver<Arc<Circuit>> {
        let (sender, inbound) = mpsc::channel(crate::peer::sideband::routes::MAX_ROUTES);
        *self.intercepted.lock() = Some(sender);
        inbound
    }

    /// The circuit whose other end has this virtual address.
    pub(crate) fn get(&self, virtual_address: SocketAddr) -> Option<Arc<Circuit>> {
        self.open.lock().get(&virtual_address)?.upgrade()
    }

    /// The circuit that a relay names in a request.
    pub(super) fn find(&self, relay: NodeId, id: CircuitId) -> Option<Arc<Circuit>> {
        self.all()
            .find(|circuit| circuit.relay == relay && circuit.info.id == id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.lock().is_empty()
    }

    /// The connections to the relays of open circuits.
    pub(super) fn relay_connections(&self) -> BTreeMap<NodeId, ConnectionGuard> {
        self.all()
            .map(|circuit| (circuit.relay, circuit.pooled.clone()))
            .collect()
    }

    /// Whether a further inbound circuit is within the limits.
    fn accepts(&self, now: Instant, relay: NodeId, admission: Admission) -> bool {
        let open = self.count_at(relay);
        if admission != Admission::Refused {
            return open < MAX_PER_RELAY;
        }
        let mut rate = self.refused_peers.lock();
        let has_place =
            open < MAX_PER_RELAY / 2 && rate.allows(now, MAX_REFUSED_PER_MINUTE, |()| true);
        if has_place {
            rate.take(now, ());
        }
        has_place
    }

    fn count_at(&self, relay: NodeId) -> usize {
        self.all().filter(|circuit| circuit.relay == relay).count()
    }

    /// A snapshot, as a circuit takes the lock when it is dropped.
    fn all(&self) -> impl Iterator<Item = Arc<Circuit>> {
        let all: Vec<_> = self
            .open
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        all.into_iter()
    }
}
