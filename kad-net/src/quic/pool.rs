//! The pool: one connection to each peer, which both sides use for requests.
//!
//! Of two connections to one peer, both ends must keep the same one. If they were opened at the
//! same time, the one that the lower id dialled is kept. Otherwise the newer one is kept, as the
//! peer may have restarted or moved. The other one drains: it finishes its requests and closes.
//!
//! A full pool still accepts every peer: it evicts a connection of the subnet that has the
//! most ([`eviction_victim`]). So a joining node gets its first answers, and no subnet can
//! lock others out. A quarter of the pool is reserved for outbound connections. One host gets no
//! more inbound connections in a large pool than in a small one, so that it cannot fill more
//! memory.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kad_core::limits::{Source, eviction_victim};
use kad_core::{Contact, NodeId};
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};

use super::address::{NodeAddress, canonical, is_virtual};
use super::config::{QuicLimits, SMALL_POOL};
use super::error::{QuicError, code};
use super::gauge::Gauge;
use super::rate_limit::Turn;
use super::window_growth::Windows;

/// One connection in this many is reserved for outbound ones.
const OUTBOUND_RESERVE_DIVISOR: usize = 4;

/// Dials in progress or waiting, far more than lookups need. Full: the request fails.
const MAX_DIALS: usize = 1024;

/// Two connections in opposite directions that were opened within this time count as simultaneous.
/// Their handshakes differ by a round trip or two, and a restart takes longer. If the two ends
/// disagree, both connections close and the next request opens one.
const SIMULTANEOUS_OPEN_WINDOW: Duration = Duration::from_secs(2);

/// Time without any packet between two cancelled requests after which a connection counts as
/// unresponsive. Longer than any round trip, so that cancelled requests alone have no effect.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks a connection that was closed as idle in its count of users, which never gets this high.
const CLOSED: usize = usize::MAX / 2 + 1;

/// The result of a dial. It keeps the connection in use until all waiting requests have it.
pub(crate) type DialResult = Option<Result<Arc<ConnectionGuard>, QuicError>>;

/// One open connection to an authenticated peer.
pub(crate) struct PooledConnection {
    pub(crate) peer: NodeId,
    pub(crate) connection: quinn::Connection,
    /// The address of the handshake, which is validated. The current one may be spoofed.
    pub(crate) address: SocketAddr,
    /// Whether this node dialled it.
    pub(crate) dialled: bool,
    /// The host of an inbound connection if that is known, else the peer.
    source: Source,
    opened: Instant,
    /// Requests in progress in both directions: the number of [`ConnectionGuard`] guards.
    users: AtomicUsize,
    /// Inbound requests that are still incomplete.
    pub(super) incomplete_requests: Gauge,
    /// Inbound requests that wait for their answer.
    pub(super) pending_requests: Gauge,
    /// Pending requests about NAT traversal.
    pub(super) nat_requests: Gauge,
    /// The pool's logical clock at the last use.
    last_used: AtomicU64,
    is_draining: SetOnce<()>,
    /// When a request was last cancelled, and the number of datagrams received until then.
    last_cancel: Mutex<Option<(Instant, u64)>>,
    pub(super) windows: Windows,
    /// The units of memory that incomplete inbound requests take beyond the first of each.
    pub(super) incomplete_units: Gauge,
    pub(super) upload_turn: Turn,
    pub(super) download_turn: Turn,
}

impl PooledConnection {
    pub(crate) fn new(
        peer: NodeId,
        connection: quinn::Connection,
        address: SocketAddr,
        dialled: bool,
        source: Source,
    ) -> Arc<Self> {
        Arc::new(Self {
            peer,
            connection,
            address: canonical(address),
            dialled,
            source: if source.is_unknown() {
                Source::of_id(peer)
            } else {
                source
            },
            opened: Instant::now(),
            users: AtomicUsize::new(0),
            incomplete_requests: Gauge::default(),
            pending_requests: Gauge::default(),
            nat_requests: Gauge::default(),
            last_used: AtomicU64::new(0),
            is_draining: SetOnce::new(),
            last_cancel: Mutex::new(None),
            windows: Windows::default(),
            incomplete_units: Gauge::default(),
            upload_turn: Turn::default(),
            download_turn: Turn::default(),
        })
    }

    /// The address of the peer for routing tables.
    pub(crate) fn contact_address(&self) -> NodeAddress {
        if is_virtual(self.address.ip()) {
            NodeAddress::relayed()
        } else {
            self.address.into()
        }
    }

    /// Marks one request as in progress until the guard is dropped.
    pub(crate) fn guard(self: &Arc<Self>) -> ConnectionGuard {
        self.users.fetch_add(1, Ordering::AcqRel);
        ConnectionGuard(self.clone())
    }

    /// Whether packets of the peer come from another address than during the handshake. quinn
    /// migrates before that address is validated and does not report the validation, so the peer
    /// has to connect again.
    pub(crate) fn has_migrated(&self) -> bool {
        canonical(self.connection.remote_address()) != self.address
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.users.load(Ordering::Acquire) == 0
    }

    /// Whether a request waits for its answer. Incomplete requests do not count, or a byte now and
    /// then would keep the connection.
    fn has_pending_request(&self) -> bool {
        self.users.load(Ordering::Acquire) > self.incomplete_requests.get()
    }

    /// Within a subnet, idle connections are evicted first, and of these the least recently
    /// used one.
    fn eviction_rank(&self) -> (bool, Reverse<u64>) {
        (
            !self.has_pending_request(),
            Reverse(self.last_used.load(Ordering::Relaxed)),
        )
    }

    /// Closes the connection if no request is in progress. A request that is accepted at the same
    /// moment either keeps it open or is never delivered, so that the peer can safely repeat it.
    fn close_if_idle(&self) -> bool {
        let idle = self
            .users
            .compare_exchange(0, CLOSED, Ordering::AcqRel, Ordering::Acquire)
            .is_ok();
        if idle {
            self.connection.close(code::UNUSED, b"");
        }
        idle
    }

    /// Resolves once the connection is draining.
    pub(super) async fn draining_started(&self) {
        self.is_draining.wait().await;
    }

    /// Records a cancelled request. Returns whether another one was cancelled at least
    /// [`UNRESPONSIVE_TIMEOUT`] ago, and no packet has arrived since.
    pub(super) fn is_unresponsive_after_cancel(&self) -> bool {
        let received = self.connection.stats().udp_rx.datagrams;
        let mut last_cancel = self.last_cancel.lock();
        match *last_cancel {
            Some((when, before)) if before == received => when.elapsed() >= UNRESPONSIVE_TIMEOUT,
            _ => {
                *last_cancel = Some((Instant::now(), received));
                false
            }
        }
    }
}

/// Keeps a connection from being closed as idle.
pub(crate) struct ConnectionGuard(Arc<PooledConnection>);

impl ConnectionGuard {
    /// Whether it was closed as idle before this request.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.users.load(Ordering::Acquire) >= CLOSED
    }
}

impl Deref for ConnectionGuard {
    type Target = Arc<PooledConnection>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Clone for ConnectionGuard {
    fn clone(&self) -> Self {
        self.0.guard()
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.users.fetch_sub(1, Ordering::AcqRel);
    }
}

/// How a request gets its connection.
pub(super) enum PoolEntry {
    Open(ConnectionGuard),
    /// A dial is in progress.
    Dialling(watch::Receiver<DialResult>),
    /// The caller has to dial and to send the result.
    Dial(watch::Sender<DialResult>),
}

/// The connections of a transport.
pub(crate) struct Pool {
    local: NodeId,
    server_capacity: usize,
    client_capacity: usize,
    is_client: AtomicBool,
    clock: AtomicU64,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    closed: bool,
    connections: HashMap<NodeId, Arc<PooledConnection>>,
    /// Draining connections, at most half as many as the pool holds. Full: the oldest one is
    /// closed.
    draining: VecDeque<Arc<PooledConnection>>,
    /// Dials in progress; the dialling task removes them.
    dials: HashMap<(NodeId, NodeAddress), watch::Receiver<DialResult>>,
}

impl Pool {
    pub(crate) fn new(local: NodeId, limits: &QuicLimits) -> Self {
        Self {
            local,
            server_capacity: limits.connections.max(1),
            client_capacity: limits.connections.min(limits.client_connections).max(1),
            is_client: AtomicBool::new(false),
            clock: AtomicU64::new(0),
            inner: Mutex::default(),
        }
    }

    /// Chooses the capacity. A pool that is above it does not grow, and shrinks as its connections
    /// become idle.
    pub(crate) fn set_client_mode(&self, is_client: bool) {
        self.is_client.store(is_client, Ordering::Relaxed);
    }

    fn capacity(&self) -> usize {
        if self.is_client.load(Ordering::Relaxed) {
            self.client_capacity
        } else {
            self.server_capacity
        }
    }

    /// The open connection to a peer.
    pub(crate) fn get(&self, peer: &NodeId) -> Option<ConnectionGuard> {
        let inner = self.inner.lock();
        inner.connections.get(peer).map(|pooled| self.touch(pooled))
    }

    /// The open connection to a peer, or the dial that opens it.
    pub(super) fn lookup(&self, to: &Contact<NodeAddress>) -> Result<PoolEntry, QuicError> {
        let mut inner = self.inner.lock();
        if let Some(pooled) = inner.connections.get(&to.id) {
            return Ok(PoolEntry::Open(self.touch(pooled)));
        }
        // An idle connection can be evicted in any case, and is found sooner than the best one.
        let is_full = inner.connections.len() >= self.capacity()
            && !inner.connections.values().any(|pooled| pooled.is_idle())
            && self
                .eviction_candidate(&inner, Source::of_id(to.id), true)
                .is_none();
        if is_full || inner.dials.len() >= MAX_DIALS {
            return Err(QuicError::PoolFull);
        }
        Ok(match inner.dials.entry((to.id, to.address.clone())) {
            Entry::Occupied(dial) => PoolEntry::Dialling(dial.get().clone()),
            Entry::Vacant(entry) => {
                let (sender, receiver) = watch::channel(None);
                entry.insert(receiver);
                PoolEntry::Dial(sender)
            }
        })
    }

    /// Removes a finished dial.
    pub(crate) fn remove_dial(&self, peer: NodeId, address: &NodeAddress) {
        self.inner.lock().dials.remove(&(peer, address.clone()));
    }

    /// The connection to evict for a new one from this source; `None` if an outbound dial has to
    /// wait.
    ///
    /// Inbound connections are always admitted, but a quarter of the pool is reserved for outbound
    /// ones. These reclaim it from inbound ones; beyond it, they do not evict busy connections of
    /// subnets with no more than others.
    fn eviction_candidate(
        &self,
        inner: &Inner,
        source: Source,
        dialled: bool,
    ) -> Option<Arc<PooledConnection>> {
        let outbound = inner
            .connections
            .values()
            .filter(|pooled| pooled.dialled)
            .count();
        let reserved = self.capacity() / OUTBOUND_RESERVE_DIVISOR;
        let protects_outbound = outbound + usize::from(dialled) <= reserved;
        let candidates = inner
            .connections
            .values()
            .filter(|pooled| !(protects_outbound && pooled.dialled))
            .map(|pooled| (Some(pooled), pooled.source, pooled.eviction_rank()));
        let yields = dialled && !protects_outbound;
        let new = (
            None,
            source,
            (false, Reverse(if yields { 0 } else { u64::MAX })),
        );
        eviction_victim(candidates.chain([new])).flatten().cloned()
    }

    /// The connection to evict for a new one, if its host has all the inbound connections that it
    /// may have.
    fn excess_of_host(inner: &Inner, new: &PooledConnection) -> Option<Arc<PooledConnection>> {
        if new.dialled || inner.connections.len() < SMALL_POOL {
            return None;
        }
        let of_host = inner
            .connections
            .values()
            .filter(|pooled| pooled.source == new.source);
        of_host.clone().nth(SMALL_POOL - 1)?;
        of_host.max_by_key(|pooled| pooled.eviction_rank()).cloned()
    }

    /// Removes a connection, which closes once it is idle.
    fn evict(&self, inner: &mut Inner, pooled: &Arc<PooledConnection>) {
        tracing::debug!(peer = ?pooled.peer, address = %pooled.address, "a connection was evicted for a new connection");
        inner.connections.remove(&pooled.peer);
        if !pooled.close_if_idle() {
            self.drain(inner, pooled);
        }
    }

    /// Lets a removed connection finish its requests.
    fn drain(&self, inner: &mut Inner, pooled: &Arc<PooledConnection>) {
        let _ = pooled.is_draining.set(());
        inner.draining.push_back(pooled.clone());
        if inner.draining.len() > (self.capacity() / 2).max(1)
            && let Some(oldest) = inner.draining.pop_front()
        {
            oldest.connection.close(code::BUSY, b"");
        }
    }

    /// Adds a connection, and returns the one to use for its peer: the new one, or an older one
    /// that is kept instead. `None` if the pool is closed, or if the connection is outbound and
    /// none can be evicted for it.
    pub(super) fn admit(&self, new: &Arc<PooledConnection>) -> Option<ConnectionGuard> {
        let mut inner = self.inner.lock();
        if inner.closed {
            return None;
        }
        if let Some(old) = inner.connections.get(&new.peer).cloned() {
            if old.connection.close_reason().is_none() && self.keeps_old(&old, new) {
                self.drain(&mut inner, new);
                return Some(self.touch(&old));
            }
            // Not closed immediately even if idle, as its last answer may still be queued.
            self.drain(&mut inner, &old);
        } else if let Some(excess) = Self::excess_of_host(&inner, new) {
            self.evict(&mut inner, &excess);
        } else if inner.connections.len() >= self.capacity() {
            let evicted = self.eviction_candidate(&inner, new.source, new.dialled)?;
            self.evict(&mut inner, &evicted);
        }
        inner.connections.insert(new.peer, new.clone());
        Some(self.touch(new))
    }

    /// Removes a closed connection.
    pub(crate) fn remove(&self, pooled: &Arc<PooledConnection>) {
        let mut inner = self.inner.lock();
        if let Entry::Occupied(entry) = inner.connections.entry(pooled.peer)
            && Arc::ptr_eq(entry.get(), pooled)
        {
            entry.remove();
        }
        inner.draining.retain(|other| !Arc::ptr_eq(other, pooled));
    }

    /// The connections that are open.
    pub(crate) fn connections(&self) -> Vec<Arc<PooledConnection>> {
        self.inner.lock().connections.values().cloned().collect()
    }

    /// Removes a connection that new requests must not use, and lets it finish its requests.
    pub(crate) fn discard(&self, pooled: &Arc<PooledConnection>) {
        if !pooled.is_draining.initialized() {
            self.remove(pooled);
            self.drain(&mut self.inner.lock(), pooled);
        }
    }

    /// Removes all connections and refuses new ones.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.connections.clear();
        inner.draining.clear();
    }

    /// Marks a connection as used now, by this node or by a complete request of the peer.
    pub(crate) fn mark_used(&self, pooled: &PooledConnection) {
        pooled.last_used.store(
            self.clock.fetch_add(1, Ordering::Relaxed),
            Ordering::Relaxed,
        );
    }

    fn touch(&self, pooled: &Arc<PooledConnection>) -> ConnectionGuard {
        self.mark_used(pooled);
        pooled.guard()
    }

    fn keeps_old(&self, old: &PooledConnection, new: &PooledConnection) -> bool {
        let is_simultaneous =
            old.dialled != new.dialled && old.opened.elapsed() <= SIMULTANEOUS_OPEN_WINDOW;
        // A direct connection often follows a relayed one immediately.
        let is_same_kind = is_virtual(old.address.ip()) == is_virtual(new.address.ip());
        is_simultaneous && is_same_kind && old.dialled == (self.local < old.peer)
    }
}
