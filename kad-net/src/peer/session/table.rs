//! The sessions with all peers, and the listeners of all protocols.

use std::collections::HashMap;
use std::collections::hash_map::{Entry, RandomState};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kad_core::NodeId;
use kad_core::raw::{Source, eviction_victim};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::accept::NatHandler;
use super::connection::{ConnectError, Connection, ConnectionError, Protocol};
use super::header::ConnectionId;
use super::listener::ListenError;
use super::windows::Windows;
use super::{PeerSession, SessionGuard};
use crate::membership::Membership;
use crate::mutex::Mutex;
use crate::peer::virtual_socket::EndpointFactory;
use crate::quic::config::QuicLimits;
use crate::quic::error::code;
use crate::quic::state::TransportState;
use crate::quic::tasks::TaskTracker;

/// Peers with paths or connections. Full: one without connections is removed, or the new one is refused.
pub(crate) const MAX_PEERS: usize = 128;

/// Limit on sessions that peers open, so that outbound sessions remain possible. If all sessions have connections, the
/// address group with the most sessions loses its newest.
const MAX_INBOUND_PEERS: usize = 96;

/// Protocols with a listener. Full: no further listener is possible.
const MAX_LISTENERS: usize = 256;

/// The sessions of a transport.
pub(crate) struct SessionTable {
    pub(crate) local: NodeId,
    pub(crate) membership: Option<Membership>,
    pub(crate) limits: QuicLimits,
    inner: Mutex<Inner>,
    pub(crate) nat_handler: NatHandler,
    /// Refused streams of peers.
    pub(crate) refused_streams: AtomicU64,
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
    listeners: HashMap<Protocol, mpsc::Sender<Connection>>,
}

impl Inner {
    /// The inbound session to evict for a new peer at `source`; `None` if the address group of that peer has the most.
    fn displaced_by(&self, source: Source) -> Option<Arc<PeerSession>> {
        let held = self.peers.values().filter_map(|session| {
            let (source, opened) = session.inbound?;
            Some((Some(session), source, opened))
        });
        eviction_victim(held.chain([(None, source, Instant::now())]))?.cloned()
    }
}

impl SessionTable {
    pub(crate) fn new(
        transport: &TransportState,
        endpoints: EndpointFactory,
        nat_handler: NatHandler,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: transport.local,
            membership: transport.membership.clone(),
            limits: transport.limits.clone(),
            inner: Mutex::default(),
            nat_handler,
            refused_streams: AtomicU64::new(0),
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
    pub(crate) fn get_or_open(self: &Arc<Self>, peer: NodeId) -> Result<SessionGuard, ConnectError> {
        self.open(peer, None)
    }

    /// Returns or opens the session of a peer that has connected to this node, within the limit on inbound sessions.
    pub(crate) fn get_or_accept(
        self: &Arc<Self>,
        peer: NodeId,
        from: Source,
    ) -> Result<SessionGuard, ConnectError> {
        self.open(peer, Some(from))
    }

    fn open(self: &Arc<Self>, peer: NodeId, source: Option<Source>) -> Result<SessionGuard, ConnectError> {
        if peer == self.local {
            return Err(ConnectError::SelfDial);
        }
        let alive = self.tasks.token().ok_or(ConnectError::Closed)?;
        let mut inner = self.inner.lock();
        if let Some(guard) = inner.peers.get(&peer).and_then(PeerSession::guard) {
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
                .filter_map(|session| Some((session.inner.lock().eviction_key()?, session)))
                .min_by_key(|(unused, _)| *unused)
                .map(|(_, session)| session.clone());
            let evicted = unused
                .or_else(|| inner.displaced_by(source?))
                .ok_or(ConnectError::TooMany)?;
            evicted.end(&ConnectionError::LocallyClosed, code::UNUSED);
            inner.peers.remove(&evicted.peer);
        }
        let session = PeerSession::new(peer, source, self.clone());
        let guard = session.guard().ok_or(ConnectError::Closed)?;
        inner.peers.insert(peer, session.clone());
        drop(inner);
        tokio::spawn(session.maintain(alive));
        Ok(guard)
    }

    /// The session with this peer, if there is one.
    #[cfg(test)]
    pub(crate) fn known(&self, peer: &NodeId) -> Option<SessionGuard> {
        self.inner.lock().peers.get(peer).and_then(PeerSession::guard)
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
        queue: mpsc::Sender<Connection>,
    ) -> Result<(), ListenError> {
        if self.tasks.is_closed() {
            return Err(ListenError::Closed);
        }
        let mut inner = self.inner.lock();
        inner.listeners.retain(|_, queue| !queue.is_closed());
        if inner.listeners.contains_key(&protocol) {
            return Err(ListenError::Taken { protocol });
        }
        if inner.listeners.len() >= MAX_LISTENERS {
            return Err(ListenError::TooMany);
        }
        inner.listeners.insert(protocol, queue);
        Ok(())
    }

    pub(crate) fn listener(&self, protocol: &Protocol) -> Option<mpsc::Sender<Connection>> {
        self.inner.lock().listeners.get(protocol).cloned()
    }

    /// Counts paths that have fallen silent. The address of the peer or of this node may have changed then.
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
