//! The pool: one connection to each peer, which both sides use for requests.
//!
//! Of two connections to one peer, both ends must keep the same one. If they were opened at the same time, the one that
//! the lower id dialled stays. Otherwise the newer one stays, as the peer may have restarted or moved. The other one is
//! retired: it finishes its requests and closes.
//!
//! A full pool accepts every peer: the address group with the most connections loses one ([`first_to_leave`]), which is
//! retired if requests are in progress. So a joining node gets its first answers, and no address group can lock others
//! out. A quarter of the pool is reserved for connections that this node dialled.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kad_core::{NodeId, Source, first_to_leave};
use tokio::sync::{Notify, watch};

use super::address::{QuicAddress, canonical};
use super::counters::SocketCounters;
use super::error::{QuicError, code};
use crate::mutex::Mutex;

/// The result of a dial. It keeps the connection in use until all waiting requests have it.
pub(crate) type Dialled = Option<Result<Arc<InUse>, QuicError>>;

/// One open connection to an authenticated peer.
pub(crate) struct Link {
    pub(crate) peer: NodeId,
    pub(crate) connection: quinn::Connection,
    /// The address of the handshake, which the peer has proven. The current one may be forged.
    pub(crate) at: SocketAddr,
    /// Whether this node dialled it.
    pub(crate) dialled: bool,
    /// The host of an inbound connection if that is known, else the peer.
    source: Source,
    opened: Instant,
    /// Requests in progress, in both directions.
    users: AtomicUsize,
    /// Of these, requests of the peer that are still incomplete.
    reading: AtomicUsize,
    /// Requests of the peer that wait for their answer.
    pub(crate) waiting: AtomicUsize,
    /// Of these, requests about NAT traversal.
    pub(crate) nat_requests: AtomicUsize,
    /// The pool's clock when it was last used.
    used: AtomicU64,
    retired: AtomicBool,
    retire: Notify,
    /// When a request was last cancelled, and the datagrams received until then.
    given_up: Mutex<Option<(Instant, u64)>>,
}

impl Link {
    /// `at` is the address of the handshake.
    pub(crate) fn new(
        peer: NodeId,
        connection: quinn::Connection,
        at: SocketAddr,
        dialled: bool,
        source: Source,
    ) -> Arc<Self> {
        Arc::new(Self {
            peer,
            connection,
            at: canonical(at),
            dialled,
            source: match source.is_unknown() {
                true => Source::of_id(peer),
                false => source,
            },
            opened: Instant::now(),
            users: AtomicUsize::new(0),
            reading: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            nat_requests: AtomicUsize::new(0),
            used: AtomicU64::new(0),
            retired: AtomicBool::new(false),
            retire: Notify::new(),
            given_up: Mutex::new(None),
        })
    }

    /// Marks one request as in progress until the guard is dropped.
    pub(crate) fn in_use(self: &Arc<Self>) -> InUse {
        self.users.fetch_add(1, Ordering::AcqRel);
        InUse(self.clone())
    }

    /// Whether packets of the peer come from another address than during the handshake. QUIC follows them before that
    /// address is validated, and does not tell when it is, so the peer has to connect again.
    pub(crate) fn has_moved(&self) -> bool {
        canonical(self.connection.remote_address()) != self.at
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.users.load(Ordering::Acquire) == 0
    }

    /// Whether a request waits for its answer. Incomplete requests do not count, or a byte now and then would keep the
    /// connection.
    fn is_needed(&self) -> bool {
        self.users.load(Ordering::Acquire) > self.reading.load(Ordering::Acquire)
    }

    /// Closes it if no exchange is under way. A request that is taken off it in the same moment either keeps it open or
    /// is never delivered, so that the peer may safely ask once more.
    fn close_if_idle(&self) -> bool {
        let idle = self
            .users
            .compare_exchange(0, SHUT, Ordering::AcqRel, Ordering::Acquire)
            .is_ok();
        if idle {
            self.connection.close(code::UNUSED, b"");
        }
        idle
    }

    /// Lets it finish its exchanges and close.
    fn retire(&self) {
        self.retired.store(true, Ordering::Release);
        self.retire.notify_one();
    }

    /// Resolves once the link is retired.
    pub(crate) async fn until_retired(&self) {
        while !self.retired.load(Ordering::Acquire) {
            self.retire.notified().await;
        }
    }

    /// Notes that a request was given up without an answer. Whether the connection looks dead: another one was given up
    /// a while ago, and nothing at all has come since.
    fn looks_dead(&self) -> bool {
        let heard = self.connection.stats().udp_rx.datagrams;
        let mut given_up = self.given_up.lock();
        match *given_up {
            Some((when, then)) if then == heard => when.elapsed() >= SILENCE,
            _ => {
                *given_up = Some((Instant::now(), heard));
                false
            }
        }
    }
}

/// Added to the users of a connection that was closed as idle; more than there can be.
const SHUT: usize = usize::MAX / 2 + 1;

/// A connection with a request in progress.
pub(crate) struct InUse(Arc<Link>);

impl InUse {
    /// Whether it was closed as idle before this request.
    pub(crate) fn is_shut(&self) -> bool {
        self.0.users.load(Ordering::Acquire) >= SHUT
    }

    pub(crate) fn link(&self) -> &Arc<Link> {
        &self.0
    }
}

impl Clone for InUse {
    fn clone(&self) -> Self {
        self.0.in_use()
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.users.fetch_sub(1, Ordering::AcqRel);
    }
}

/// An incomplete request of a peer; counted until it is dropped.
pub(crate) struct Reading(Arc<Link>);

impl Reading {
    pub(crate) fn new(link: &Arc<Link>) -> Self {
        link.reading.fetch_add(1, Ordering::AcqRel);
        Self(link.clone())
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.0.reading.fetch_sub(1, Ordering::AcqRel);
    }
}

/// What happens to a new connection.
pub(crate) enum Admission {
    /// It is used from now on.
    Admitted,
    /// The older one stays, and the new one is retired.
    Retired(InUse),
    /// This node dialled it and all others are in use, or the transport is closed.
    Refused,
}

/// How a request gets its connection.
pub(crate) enum Lookup {
    /// An open connection.
    Open(InUse),
    /// A dial is in progress.
    Dialling(watch::Receiver<Dialled>),
    /// The caller has to dial and to send the result.
    Dial(watch::Sender<Dialled>, watch::Receiver<Dialled>),
    /// All connections are in use.
    Full,
}

/// The connections of a transport.
pub(crate) struct Pool {
    local: NodeId,
    capacity: usize,
    clock: AtomicU64,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    closed: bool,
    links: HashMap<NodeId, Arc<Link>>,
    /// Retired connections, at most half as many as the pool holds. Full: the oldest one is closed.
    finishing: VecDeque<Arc<Link>>,
    /// Dials in progress; the dialling task removes them.
    dials: HashMap<(NodeId, QuicAddress), watch::Receiver<Dialled>>,
}

impl Pool {
    pub(crate) fn new(local: NodeId, capacity: usize) -> Self {
        Self {
            local,
            capacity: capacity.max(1),
            clock: AtomicU64::new(0),
            inner: Mutex::default(),
        }
    }

    /// The open connection to a peer.
    pub(crate) fn open(&self, peer: &NodeId) -> Option<InUse> {
        let inner = self.inner.lock();
        inner.links.get(peer).map(|link| self.touch(link))
    }

    /// The open connection to a peer, or how to get one.
    pub(crate) fn lookup(&self, peer: NodeId, address: &QuicAddress) -> Lookup {
        let mut inner = self.inner.lock();
        if let Some(link) = inner.links.get(&peer) {
            return Lookup::Open(self.touch(link));
        }
        if inner.links.len() >= self.capacity
            && self.least_needed(&inner, Source::of_id(peer), true).is_none()
        {
            return Lookup::Full;
        }
        if inner.dials.len() >= MAX_DIALS {
            return Lookup::Full;
        }
        match inner.dials.entry((peer, address.clone())) {
            Entry::Occupied(dial) => Lookup::Dialling(dial.get().clone()),
            Entry::Vacant(place) => {
                let (sender, receiver) = watch::channel(None);
                place.insert(receiver.clone());
                Lookup::Dial(sender, receiver)
            }
        }
    }

    /// Removes a finished dial.
    pub(crate) fn dial_ended(&self, peer: NodeId, address: &QuicAddress) {
        self.inner.lock().dials.remove(&(peer, address.clone()));
    }

    /// The connection to remove for a new one from this source; `None` if an outbound dial has to wait.
    ///
    /// Inbound connections always get a place, but a quarter is reserved for outbound ones. These reclaim it from
    /// inbound ones; beyond it, they do not displace busy connections of groups with no more than others.
    fn least_needed(&self, inner: &Inner, source: Source, dialled: bool) -> Option<Arc<Link>> {
        let own = inner.links.values().filter(|link| link.dialled).count();
        let kept = self.capacity / PART_FOR_OWN;
        let spares_own = if dialled { own < kept } else { own <= kept };
        let idle_first = |link: &Link| (!link.is_needed(), Reverse(link.used.load(Ordering::Relaxed)));
        let held = inner
            .links
            .values()
            .filter(|link| !(spares_own && link.dialled))
            .map(|link| (Some(link), link.source, idle_first(link)));
        let yields = dialled && !spares_own;
        let newcomer = (None, source, (false, Reverse(if yields { 0 } else { u64::MAX })));
        first_to_leave(held.chain([newcomer])).flatten().cloned()
    }

    /// Lets a removed connection finish its requests.
    fn finish(&self, inner: &mut Inner, link: &Arc<Link>) {
        link.retire();
        inner.finishing.push_back(link.clone());
        if inner.finishing.len() > (self.capacity / 2).max(1)
            && let Some(first) = inner.finishing.pop_front()
        {
            first.connection.close(code::BUSY, b"");
        }
    }

    /// Adds a new connection, if there is room or another one can be removed.
    pub(crate) fn admit(&self, new: &Arc<Link>) -> Admission {
        let mut inner = self.inner.lock();
        if inner.closed {
            return Admission::Refused;
        }
        if let Some(old) = inner.links.get(&new.peer).cloned() {
            if old.connection.close_reason().is_none() && self.survives(&old, new) {
                self.finish(&mut inner, new);
                return Admission::Retired(self.touch(&old));
            }
            // Not closed at once even if idle, as its last answer may still be queued.
            self.finish(&mut inner, &old);
        } else if inner.links.len() >= self.capacity {
            let Some(least) = self.least_needed(&inner, new.source, new.dialled) else {
                return Admission::Refused;
            };
            inner.links.remove(&least.peer);
            if !least.close_if_idle() {
                self.finish(&mut inner, &least);
            }
        }
        self.note_use(new);
        inner.links.insert(new.peer, new.clone());
        Admission::Admitted
    }

    /// Removes a closed connection.
    pub(crate) fn remove(&self, link: &Arc<Link>) {
        let mut inner = self.inner.lock();
        if let Entry::Occupied(entry) = inner.links.entry(link.peer)
            && Arc::ptr_eq(entry.get(), link)
        {
            entry.remove();
        }
        inner.finishing.retain(|other| !Arc::ptr_eq(other, link));
    }

    /// The connections that are open.
    pub(crate) fn links(&self) -> Vec<Arc<Link>> {
        self.inner.lock().links.values().cloned().collect()
    }

    /// Removes a connection that new requests must not use, and lets it finish its requests.
    pub(crate) fn discard(&self, link: &Arc<Link>) {
        if !link.retired.load(Ordering::Acquire) {
            self.remove(link);
            self.finish(&mut self.inner.lock(), link);
        }
    }

    /// A request was cancelled without an answer. If the connection is unresponsive, the next request opens another.
    pub(crate) fn given_up(&self, link: &Arc<Link>, sockets: &SocketCounters) {
        if !sockets.is_silent() && link.looks_dead() {
            self.discard(link);
        }
    }

    /// Removes all connections and refuses new ones.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.links.clear();
        inner.finishing.clear();
    }

    /// Marks a connection as used now, by this node or by a complete request of the peer.
    pub(crate) fn note_use(&self, link: &Link) {
        link.used
            .store(self.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    fn touch(&self, link: &Arc<Link>) -> InUse {
        self.note_use(link);
        link.in_use()
    }

    fn survives(&self, old: &Link, new: &Link) -> bool {
        if old.dialled == new.dialled || old.opened.elapsed() > SIMULTANEOUS {
            return false;
        }
        old.dialled == (self.local < old.peer)
    }
}

/// One place in this many is reserved for outbound connections.
const PART_FOR_OWN: usize = 4;

/// Dials in progress or waiting, far more than lookups need. Full: the request fails.
const MAX_DIALS: usize = 1024;

/// Two connections in opposite directions that were opened within this time count as simultaneous. Their handshakes
/// differ by a round trip or two, and a restart takes longer. If the two ends disagree, both connections close and the
/// next request opens one.
const SIMULTANEOUS: Duration = Duration::from_secs(2);

/// Time without any packet between two cancelled requests after which a connection counts as unresponsive. Longer than
/// any round trip, so that cancelled requests alone have no effect.
const SILENCE: Duration = Duration::from_secs(1);
