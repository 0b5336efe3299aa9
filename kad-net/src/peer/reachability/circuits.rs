//! The ends of relayed circuits: opening, accepting and closing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kad_core::{Contact, NodeId};
use tokio::sync::{Notify, mpsc};

use super::client::ask_or_reconnect;
use crate::mutex::Mutex;
use crate::nat::agent::NoAnswer;
use crate::nat::relay::SessionId;
use crate::peer::PeerNetwork;
use crate::peer::sideband::Side;
use crate::peer::sideband::routes::Route;
use crate::quic::address::QuicAddress;
use crate::quic::dial;
use crate::quic::error::QuicError;
use crate::quic::pool::{InUse, Link};
use crate::wire::reach::{ReachAnswer, ReachRefusal, ReachRequest, SessionLimits};

/// Queued notifications of relays. A relay allows eight circuits to a peer, and there are three relays. Full: refused
/// as busy.
const MAX_ARRIVALS: usize = 32;

/// Closed circuits of which the relay is not notified yet. Full: it is not notified, and they time out there.
const MAX_CLOSING: usize = 64;

/// Inbound circuits from one relay, as many as a relay allows. Full: refused.
const MAX_PER_RELAY: usize = 8;

/// Timeout of requests to a relay: a round trip, and a lost packet.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// An open circuit at a relay. Dropping it closes it there.
pub(crate) struct Opened {
    pub(crate) route: Route,
    pub(crate) session: SessionId,
    /// The claimed peer; the handshake through the circuit proves it.
    pub(crate) peer: NodeId,
    /// The end that this node is.
    pub(crate) side: Side,
    /// The authenticated relay.
    pub(crate) relay: NodeId,
    /// The host at which the relay sees the peer.
    pub(crate) peer_host: IpAddr,
    /// The address at which the relay sees this node.
    pub(crate) seen: SocketAddr,
    /// The limits that the relay announced.
    pub(crate) limits: SessionLimits,
    link: InUse,
    over: Arc<Over>,
    network: Arc<PeerNetwork>,
}

impl Opened {
    /// Waits until the relay closes the circuit, or no connection to the relay is left.
    pub(crate) async fn over(&self) {
        let lost = async {
            let mut link = self.link.clone();
            loop {
                link.link().connection.closed().await;
                // After a change of this node's address there is another one.
                match self.network.transport.pool.open(&self.relay) {
                    Some(other) if !Arc::ptr_eq(other.link(), link.link()) => link = other,
                    _ => return,
                }
            }
        };
        tokio::select! {
            () = self.over.wait() => {}
            () = lost => {}
        }
    }

    /// The current connection to the relay.
    fn link(&self) -> InUse {
        let current = self.network.transport.pool.open(&self.relay);
        current.unwrap_or_else(|| self.link.clone())
    }
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opened")
            .field("session", &self.session)
            .field("peer", &self.peer)
            .field("relay", &self.relay)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        let sessions = &self.network.reach.sessions;
        sessions.forget(self.relay, self.session);
        if !self.over.is_so() {
            // Not reported if the queue is full.
            let _ = sessions.closing.try_send(Closing {
                link: self.link(),
                session: self.session,
            });
        }
    }
}

/// A closed circuit of which the relay has to be notified.
pub(crate) struct Closing {
    pub(crate) link: InUse,
    pub(crate) session: SessionId,
}

/// Why no circuit was opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RelayError {
    /// There is no connection to the relay.
    #[error("the relay cannot be reached: {0}")]
    NoRelay(QuicError),
    /// The relay refused.
    #[error("{0}")]
    Refused(ReachRefusal),
    /// There was no valid answer.
    #[error("the relay did not answer")]
    Silent,
    /// This node has too many routes.
    #[error("this node has too many relayed connections")]
    TooMany,
}

impl From<NoAnswer> for RelayError {
    fn from(why: NoAnswer) -> Self {
        match why {
            NoAnswer::Refused(why) => Self::Refused(why),
            NoAnswer::Silent => Self::Silent,
        }
    }
}

/// A notification of a relay.
#[derive(Debug)]
pub(crate) enum RelayNotification {
    /// A peer has opened a circuit to this node.
    Session(Opened),
    /// Hole punching begins.
    Go {
        /// The relay.
        relay: NodeId,
        /// The circuit.
        session: SessionId,
        /// Delay before the first packet.
        wait: Duration,
    },
}

/// The circuits of this node.
pub(crate) struct Sessions {
    /// Open circuits by relay and id.
    open: Mutex<BTreeMap<(NodeId, SessionId), Running>>,
    closing: mpsc::Sender<Closing>,
    closed: Mutex<Option<mpsc::Receiver<Closing>>>,
    arriving: mpsc::Sender<RelayNotification>,
    arrivals: Mutex<Option<mpsc::Receiver<RelayNotification>>>,
    /// Receives the notifications in tests.
    #[cfg(test)]
    intercepted: Mutex<Option<mpsc::Sender<RelayNotification>>>,
}

impl Sessions {
    pub(crate) fn new() -> Self {
        let (closing, closed) = mpsc::channel(MAX_CLOSING);
        let (arriving, arrivals) = mpsc::channel(MAX_ARRIVALS);
        Self {
            open: Mutex::default(),
            closing,
            closed: Mutex::new(Some(closed)),
            arriving,
            arrivals: Mutex::new(Some(arrivals)),
            #[cfg(test)]
            intercepted: Mutex::default(),
        }
    }

    /// Notifications of relays. Only the first call returns them.
    pub(crate) fn arrivals(&self) -> Option<mpsc::Receiver<RelayNotification>> {
        self.arrivals.lock().take()
    }

    /// Closed circuits of which relays have to be notified. Only the first call returns them.
    pub(crate) fn closed(&self) -> Option<mpsc::Receiver<Closing>> {
        self.closed.lock().take()
    }

    /// Sends all notifications to the test from now on.
    #[cfg(test)]
    pub(crate) fn intercept(&self) -> mpsc::Receiver<RelayNotification> {
        let (arriving, arrivals) = mpsc::channel(MAX_ARRIVALS);
        let mut intercepted = self.intercepted.lock();
        *intercepted = Some(arriving);
        arrivals
    }

    /// Queues a notification. Returns whether there was room.
    pub(crate) fn arrive(&self, arrival: RelayNotification) -> bool {
        #[cfg(test)]
        if let Some(arriving) = &*self.intercepted.lock() {
            return arriving.try_send(arrival).is_ok();
        }
        self.arriving.try_send(arrival).is_ok()
    }

    /// Whether this circuit exists.
    pub(crate) fn has(&self, relay: NodeId, session: SessionId) -> bool {
        self.open.lock().contains_key(&(relay, session))
    }

    /// The relay has closed a circuit. Returns whether it existed.
    pub(crate) fn end(&self, relay: NodeId, session: SessionId) -> bool {
        let over = self.open.lock().get(&(relay, session)).map(|it| it.over.clone());
        over.is_some_and(|over| {
            over.notify();
            true
        })
    }

    /// Whether there are open circuits.
    pub(crate) fn any(&self) -> bool {
        !self.open.lock().is_empty()
    }

    /// The connections to the relays of open circuits.
    pub(crate) fn links(&self) -> BTreeMap<NodeId, Arc<Link>> {
        let all = self.open.lock();
        all.iter()
            .map(|((relay, _), it)| (*relay, it.link.clone()))
            .collect()
    }

    fn is_full_of(&self, relay: NodeId) -> bool {
        let first = (relay, SessionId(0));
        let all = self.open.lock();
        let mut of_relay = all.range(first..=(relay, SessionId(u64::MAX)));
        of_relay.nth(MAX_PER_RELAY - 1).is_some()
    }

    fn forget(&self, relay: NodeId, session: SessionId) {
        self.open.lock().remove(&(relay, session));
    }
}

/// An open circuit.
struct Running {
    over: Arc<Over>,
    link: Arc<Link>,
}

/// What the relay reports about a circuit.
pub(crate) struct CircuitOffer {
    pub(crate) session: SessionId,
    pub(crate) peer: NodeId,
    pub(crate) side: Side,
    pub(crate) peer_host: IpAddr,
    pub(crate) seen: SocketAddr,
    pub(crate) limits: SessionLimits,
}

/// Creates the route for a circuit; `None` if there are too many or it exists. The relay is notified if this node had
/// opened it.
pub(crate) fn begin(network: &Arc<PeerNetwork>, link: &InUse, offer: &CircuitOffer) -> Option<Opened> {
    let sessions = &network.reach.sessions;
    let relay = link.link().peer;
    // Outbound circuits have other limits.
    let may = offer.side == Side::Initiator || !sessions.is_full_of(relay);
    let route = may.then(|| network.sideband.route(link.link().at, offer.session));
    let Some(route) = route.flatten() else {
        if offer.side == Side::Initiator {
            let _ = sessions.closing.try_send(Closing {
                link: link.clone(),
                session: offer.session,
            });
        }
        return None;
    };
    let over = Arc::new(Over::default());
    // At most one for each route.
    let running = Running {
        over: over.clone(),
        link: link.link().clone(),
    };
    sessions.open.lock().insert((relay, offer.session), running);
    Some(Opened {
        route,
        session: offer.session,
        peer: offer.peer,
        side: offer.side,
        relay,
        peer_host: offer.peer_host,
        seen: offer.seen,
        limits: offer.limits,
        link: link.clone(),
        over,
        network: network.clone(),
    })
}

/// Opens a circuit to a peer with a reservation at this relay.
///
/// # Errors
/// If the relay or this node refuses.
///
/// # Cancel safety
/// If the future is dropped, the circuit is closed once the relay has answered.
pub(crate) async fn open(
    network: &Arc<PeerNetwork>,
    relay: &Contact<QuicAddress>,
    peer: NodeId,
) -> Result<Opened, RelayError> {
    let alive = network
        .transport
        .tasks
        .token()
        .ok_or(RelayError::NoRelay(QuicError::Closed))?;
    let (network, relay) = (network.clone(), relay.clone());
    // On a task of its own, as a circuit of a cancelled request would otherwise stay open at the relay.
    let opening = tokio::spawn(async move {
        let _alive = alive;
        let request = ReachRequest::Open { to: peer };
        let link = dial::link_at(&network.transport, &relay).await;
        let link = link.map_err(RelayError::NoRelay)?;
        let (answer, new) = ask_or_reconnect(&network, &link, &request, REQUEST_TIMEOUT).await;
        let link = new.unwrap_or(link);
        match answer? {
            ReachAnswer::Opened {
                session,
                peer_host,
                seen,
                limits,
            } => {
                let offer = CircuitOffer {
                    session,
                    peer,
                    side: Side::Initiator,
                    peer_host,
                    seen,
                    limits,
                };
                begin(&network, &link, &offer).ok_or(RelayError::TooMany)
            }
            _ => Err(RelayError::Silent),
        }
    });
    opening.await.unwrap_or(Err(RelayError::Silent))
}

/// Asks the relay to coordinate hole punching. Returns the delay before the first packet.
///
/// # Errors
/// If the relay refuses.
pub(crate) async fn meet(network: &PeerNetwork, opened: &Opened) -> Result<Duration, RelayError> {
    let request = ReachRequest::Meet {
        session: opened.session,
    };
    let (answer, _) = ask_or_reconnect(network, &opened.link(), &request, REQUEST_TIMEOUT).await;
    match answer {
        Ok(ReachAnswer::Meet { wait }) => Ok(wait),
        Err(why) => Err(why.into()),
        _ => Err(RelayError::Silent),
    }
}

/// Whether a circuit is closed.
#[derive(Default)]
struct Over {
    so: AtomicBool,
    changed: Notify,
}

impl Over {
    fn is_so(&self) -> bool {
        self.so.load(Ordering::Acquire)
    }

    fn notify(&self) {
        self.so.store(true, Ordering::Release);
        self.changed.notify_waiters();
    }

    async fn wait(&self) {
        let changed = self.changed.notified();
        tokio::pin!(changed);
        // Enabled first, so that no notification is missed.
        changed.as_mut().enable();
        if !self.is_so() {
            changed.await;
        }
    }
}
