//! The sessions with all peers, and the listeners of all protocols.

use std::collections::HashMap;
use std::collections::hash_map::{Entry, RandomState};
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use kad_core::NodeId;
use kad_core::limits::{Source, eviction_victim};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::accept::NatHandler;
use super::admission::Admission;
use super::connection::{ConnectError, ConnectionError, Protocol};
use super::header::{Answer, ConnectionId};
use super::listener::{ListenError, Registration};
use super::windows::Windows;
use super::{PeerSession, SessionGuard};
use crate::admission::PeerAddress;
use crate::peer::virtual_socket::EndpointFactory;
use crate::quic::config::QuicLimits;
use crate::quic::connection_gate::ConnectionGate;
use crate::quic::duplicate::Duplicates;
use crate::quic::error::code;
use crate::quic::state::TransportState;
use crate::quic::tasks::TaskTracker;

/// Peers with paths or connections. Full: one without connections is removed, or the new one is
/// refused.
pub(crate) const MAX_PEERS: usize = 128;

/// Limit on sessions that peers open, so that outbound sessions remain possible. If all sessions
/// have connections, the subnet with the most sessions loses its newest. Peers that a
/// listener names displace the others.
const MAX_INBOUND_PEERS: usize = 96;

/// Protocols with a listener. Full: no further listener is possible.
const MAX_LISTENERS: usize = 256;

/// Refusals that are logged one by one. After that, the log has a line whenever their number has
/// doubled.
const LOGGED_REFUSALS: u64 = 32;

/// The sessions of a transport.
pub(crate) struct SessionTable {
    pub(crate) local: NodeId,
    pub(crate) gate: Arc<ConnectionGate>,
    /// The transport, which finds the hosts behind relays.
    transport: Weak<TransportState>,
    pub(crate) limits: QuicLimits,
    /// The origin of the times at which all idle sessions are checked together.
    pub(super) started: Instant,
    inner: Mutex<Inner>,
    pub(crate) nat_handler: NatHandler,
    /// Refused streams of peers.
    pub(crate) refused_streams: AtomicU64,
    /// Requests of peers that a listener did not admit.
    refusals: AtomicU64,
    pub(crate) duplicates: Arc<Duplicates>,
    pub(crate) windows: Windows,
    pub(crate) endpoints: EndpointFactory,
    pub(crate) runtime: tokio::runtime::Handle,
    /// How many times a path has fallen silent.
    silences: watch::Sender<u64>,
    pub(crate) tasks: TaskTracker,
    random: RandomState,
    counter: AtomicU64,
}

#[derive(Default)]
struct Inner {
    peers: HashMap<NodeId, Arc<PeerSession>>,
    listeners: HashMap<Protocol, Registration>,
}

impl Inner {
    /// The inbound session to evict for a new peer at `source`, among the peers with the lowest
    /// admission; `None` if that is the new peer itself.
    fn displaced_by(&self, source: Source, admission: Admission) -> Option<Arc<PeerSession>> {
        let held = self.peers.values().filter_map(|session| {
            let (source, opened) = session.inbound?;
            Some((*session.admission.lock(), (Some(session), source, opened)))
        });
        let all = held.chain([(admission, (None, source, Instant::now()))]);
        let lowest = all.clone().map(|(admission, _)| admission).min()?;
        eviction_victim(all.filter_map(|(admission, peer)| (admission == lowest).then_some(peer)))?
            .cloned()
    }
}

impl SessionTable {
    /// The peer of a path, as the gate sees it; `None` if the transport is closed.
    pub(crate) fn peer_address(
        &self,
        peer: NodeId,
        path: &quinn::Connection,
    ) -> Option<PeerAddress> {
        Some(
            self.transport
                .upgrade()?
                .peer_address(peer, path.remote_address()),
        )
    }

    pub(crate) fn new(
        transport: &Arc<TransportState>,
        endpoints: EndpointFactory,
        nat_handler: NatHandler,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: transport.local,
            gate: transport.admission.clone(),
            transport: Arc::downgrade(transport),
            limits: transport.limits.clone(),
            started: Instant::now(),
            inner: Mutex::default(),
            nat_handler,
            refused_streams: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            duplicates: transport.duplicates.clone(),
            windows: Windows::default(),
            endpoints,
            runtime: tokio::runtime::Handle::current(),
            silences: watch::Sender::new(0),
            tasks: transport.tasks.clone(),
            random: RandomState::new(),
            counter: AtomicU64::new(0),
        })
    }

    /// The session with this peer, which is created if necessary and kept while the guard is held.
    ///
    /// # Errors
    /// [`ConnectError::TooMany`], [`ConnectError::SelfDial`], [`ConnectError::Closed`].
    pub(crate) fn get_or_open(
        self: &Arc<Self>,
        peer: NodeId,
    ) -> Result<SessionGuard, ConnectError> {
        self.open(peer, None)
    }

    /// Returns or opens the session of a peer that has connected to this node, within the limit on
    /// inbound sessions.
    pub(crate) fn get_or_accept(
        self: &Arc<Self>,
        peer: NodeId,
        from: Source,
    ) -> Result<SessionGuard, ConnectError> {
        self.open(peer, Some(from))
    }

    fn open(
        self: &Arc<Self>,
        peer: NodeId,
        source: Option<Source>,
    ) -> Result<SessionGuard, ConnectError> {
        if peer == self.local {
            return Err(ConnectError::SelfDial);
        }
        let alive = self.tasks.token().ok_or(ConnectError::Closed)?;
        let admission = self.admission(peer);
        let mut inner = self.inner.lock();
        if let Some(guard) = inner.peers.get(&peer).and_then(PeerSession::guard) {
            *guard.session().admission.lock() = admission;
            return Ok(guard);
        }
        let limit = if source.is_some() {
            MAX_INBOUND_PEERS
        } else {
            MAX_PEERS
        };
        if inner.peers.len() >= limit && !inner.peers.contains_key(&peer) {
            // The one unused for longest, as a new peer may be about to open a connection.
            let unused = inner
                .peers
                .values()
                .filter(|session| source.is_none() || *session.admission.lock() <= admission)
                .filter_map(|session| Some((session.inner.lock().eviction_key()?, session)))
                .min_by_key(|(unused, _)| *unused)
                .map(|(_, session)| session.clone());
            let evicted = unused
                .or_else(|| inner.displaced_by(source?, admission))
                .ok_or(ConnectError::TooMany)?;
            evicted.end(&ConnectionError::LocallyClosed, code::UNUSED);
            inner.peers.remove(&evicted.peer);
        }
        let session = PeerSession::new(peer, source, admission, self.clone());
        let guard = session.guard().ok_or(ConnectError::Closed)?;
        inner.peers.insert(peer, session.clone());
        drop(inner);
        self.tasks.spawn_untracked(session.maintain(alive));
        Ok(guard)
    }

    /// The session with this peer, if there is one.
    #[cfg(test)]
    pub(crate) fn known(&self, peer: &NodeId) -> Option<SessionGuard> {
        self.inner
            .lock()
            .peers
            .get(peer)
            .and_then(PeerSession::guard)
    }

    /// Removes a session, unless a newer one has replaced it.
    pub(crate) fn remove(&self, session: &Arc<PeerSession>) {
        if let Entry::Occupied(entry) = self.inner.lock().peers.entry(session.peer)
            && Arc::ptr_eq(entry.get(), session)
        {
            entry.remove();
        }
    }

    /// Sends connections for this protocol to a queue.
    pub(crate) fn listen(
        &self,
        protocol: Protocol,
        registration: Registration,
    ) -> Result<(), ListenError> {
        if self.tasks.is_closed() {
            return Err(ListenError::Closed);
        }
        let mut inner = self.inner.lock();
        inner
            .listeners
            .retain(|_, listener| !listener.queue.is_closed());
        if inner.listeners.contains_key(&protocol) {
            return Err(ListenError::Taken { protocol });
        }
        if inner.listeners.len() >= MAX_LISTENERS {
            return Err(ListenError::TooMany);
        }
        inner.listeners.insert(protocol, registration);
        Ok(())
    }

    pub(crate) fn listener(&self, protocol: &Protocol) -> Option<Registration> {
        self.inner.lock().listeners.get(protocol).cloned()
    }

    /// The best admission of a peer by any listener.
    pub(crate) fn admission(&self, peer: NodeId) -> Admission {
        // The rules run without the lock.
        let listeners: Vec<_> = self.inner.lock().listeners.values().cloned().collect();
        let admissions = listeners
            .iter()
            .filter_map(|listener| listener.admission(peer));
        admissions.max().unwrap_or(Admission::Public)
    }

    /// Logs the request of a peer that is not admitted.
    pub(crate) fn refuse(&self, peer: NodeId, protocol: &Protocol) -> Answer {
        let refusals = self.refusals.fetch_add(1, Ordering::Relaxed) + 1;
        if refusals <= LOGGED_REFUSALS || refusals.is_power_of_two() {
            tracing::warn!(%peer, ?protocol, refusals, "a peer that is not admitted was refused");
        }
        Answer::NotAdmitted
    }

    /// The QUIC connections of the paths to a peer.
    pub(crate) fn paths_to(&self, peer: &NodeId) -> Vec<quinn::Connection> {
        let Some(session) = self.inner.lock().peers.get(peer).cloned() else {
            return Vec::new();
        };
        let paths = &session.inner.lock().paths;
        paths.iter().map(|path| path.connection.clone()).collect()
    }

    /// Counts paths that have fallen silent. The address of the peer or of this node may have
    /// changed then.
    pub(crate) fn silences(&self) -> watch::Receiver<u64> {
        self.silences.subscribe()
    }

    pub(crate) fn report_silence(&self) {
        self.silences.send_modify(|silences| *silences += 1);
    }

    /// The local network has changed: all paths are suspect until a packet arrives on them.
    pub(crate) fn suspect_paths(&self) {
        let all: Vec<_> = self.inner.lock().peers.values().cloned().collect();
        all.iter().for_each(|session| session.suspect_paths());
    }

    /// A new connection id. It need not be secret, as only the authenticated peer may use it.
    pub(crate) fn new_connection_id(&self) -> ConnectionId {
        let [high, low] = [0; 2].map(|_| {
            let counter = self.counter.fetch_add(1, Ordering::Relaxed);
            u128::from(self.random.hash_one(counter))
        });
        ConnectionId(high << 64 | low)
    }

    /// Ends all sessions and their tasks. The tracker is closed first, so that no new one begins.
    pub(crate) fn close(&self) {
        let Inner { peers, listeners } = std::mem::take(&mut *self.inner.lock());
        for session in peers.into_values() {
            session.end(&ConnectionError::TransportClosed, code::SHUTDOWN);
        }
        // Dropped without the lock, with the connections that wait to be accepted.
        drop(listeners);
    }
}
