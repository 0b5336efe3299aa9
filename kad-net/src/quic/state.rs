//! What all tasks of the DHT transport share: the pool, the counters, the limits and the queues of inbound requests.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use kad_core::{NodeId, Source};
use quinn::Endpoint;
use tokio::sync::mpsc;

use super::address::{QuicAddress, is_virtual};
use super::clock::Clock;
use super::config::QuicLimits;
use super::counters::SocketCounters;
use super::dials::Dials;
use super::dual_stack::AddressBook;
use super::duplicate::Duplicates;
use super::endpoint::Setup;
use super::error::code;
use super::extension::Extension;
use super::frame::FrameSender;
use super::pool::{InUse, Link, Pool};
use super::tasks::Tasks;
use crate::mutex::Mutex;
use crate::semaphore::FairSemaphore;
use crate::transport::{Inbound, WireAddress as _};

/// A request of a peer.
pub(crate) type Request = Inbound<QuicAddress, QuicReply>;

/// What an inbound request is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    /// A Kademlia message.
    Dht,
    /// NAT traversal, for the extension.
    Nat,
}

/// The queues of inbound requests.
pub(crate) struct Queues {
    pub(crate) dht: mpsc::Sender<Request>,
    pub(crate) nat: mpsc::Sender<Request>,
}

/// The state of a DHT transport.
pub(crate) struct TransportState {
    pub(crate) local: NodeId,
    pub(crate) limits: QuicLimits,
    /// Whether the sockets are UDP sockets, so that the routes of the operating system apply.
    pub(crate) is_udp: bool,
    pub(crate) setup: Setup,
    pub(crate) pool: Pool,
    pub(crate) sockets: Arc<SocketCounters>,
    pub(crate) clock: Clock,
    pub(crate) extension: Arc<dyn Extension>,
    /// Where peers were reached in each address family.
    pub(crate) reached: AddressBook,
    pub(crate) counters: Counters,
    pub(crate) tasks: Tasks,
    pub(crate) duplicates: Arc<Duplicates>,
    pub(crate) dials: Dials,
    /// Empty once the transport is closed.
    pub(crate) endpoints: Mutex<Vec<Endpoint>>,
    /// `None` once the transport is closed.
    queues: Mutex<Option<Queues>>,
    /// Requests that wait for their answer.
    admitted: AtomicUsize,
    /// Handshakes of peers in progress.
    pub(crate) handshakes: AtomicUsize,
    /// Those from addresses that a Retry has proven.
    pub(crate) proven: Arc<FairSemaphore>,
    /// Those from addresses that may be forged. Counted apart, so that they do not use up the share of the real host.
    pub(crate) unproven: Arc<FairSemaphore>,
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) connections: AtomicU64,
    pub(crate) dialled: AtomicU64,
    pub(crate) accepted: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) wrong_identity: AtomicU64,
    pub(crate) requests_refused: AtomicU64,
    pub(crate) bytes_sent: AtomicU64,
    pub(crate) bytes_received: AtomicU64,
    pub(crate) unknown_streams: AtomicU64,
    pub(crate) slow_streams: AtomicU64,
    pub(crate) retries: AtomicU64,
    pub(crate) reach_requests: AtomicU64,
}

impl TransportState {
    pub(crate) fn new(
        local: NodeId,
        limits: QuicLimits,
        setup: Setup,
        sockets: Arc<SocketCounters>,
        clock: Clock,
        extension: Arc<dyn Extension>,
        queues: Queues,
    ) -> Self {
        Self {
            local,
            pool: Pool::new(local, limits.connections),
            proven: FairSemaphore::new(limits.pending_handshakes),
            unproven: FairSemaphore::new(limits.pending_handshakes),
            dials: Dials::new(limits.dials),
            limits,
            is_udp: true,
            setup,
            sockets,
            clock,
            extension,
            reached: AddressBook::default(),
            counters: Counters::default(),
            tasks: Tasks::new(),
            duplicates: Arc::default(),
            endpoints: Mutex::default(),
            queues: Mutex::new(Some(queues)),
            admitted: AtomicUsize::new(0),
            handshakes: AtomicUsize::new(0),
        }
    }

    /// Whether dials to this address are pointless, because it has no route.
    pub(crate) fn is_unroutable(&self, to: IpAddr) -> bool {
        self.is_udp && super::dual_stack::is_unroutable(to)
    }

    /// Queues a request. If the queue is full or the transport is closed, the request is dropped, and so refused as
    /// busy. That of the DHT is never full: it has room for all admitted requests.
    pub(crate) fn deliver(&self, topic: Topic, request: Request) {
        let queues = self.queues.lock();
        let refused = queues.as_ref().and_then(|queues| match topic {
            Topic::Dht => queues.dht.try_send(request).err(),
            Topic::Nat => queues.nat.try_send(request).err(),
        });
        drop(queues);
        drop(refused);
    }

    /// Most open connections, retired ones included.
    pub(crate) const fn open_limit(&self) -> u64 {
        2 * self.limits.connections as u64
    }

    /// Adds the address at which the peer was reached in the other address family.
    pub(crate) fn with_other_family(&self, peer: &NodeId, met: QuicAddress) -> QuicAddress {
        match met.sockets() {
            [at] => self.reached.address(self.clock.now(), peer, *at).unwrap_or(met),
            _ => met,
        }
    }

    /// The endpoint whose socket has the address family of `ip`.
    pub(crate) fn endpoint_for(&self, ip: IpAddr) -> Option<Endpoint> {
        let endpoints = self.endpoints.lock();
        let same = |e: &&Endpoint| e.local_addr().is_ok_and(|local| local.is_ipv6() == ip.is_ipv6());
        endpoints.iter().find(same).cloned()
    }

    /// Closes everything: all tasks end, and every future resolves.
    pub(crate) fn shut(&self) -> Vec<Endpoint> {
        self.tasks.end();
        self.pool.close();
        self.queues.lock().take();
        self.dials.close();
        let endpoints = std::mem::take(&mut *self.endpoints.lock());
        for endpoint in &endpoints {
            endpoint.close(code::SHUTDOWN, b"");
        }
        endpoints
    }

    /// The host of a caller. Unknown for virtual addresses, and for loopback unless `limit_loopback` is set.
    pub(crate) fn source(&self, ip: IpAddr) -> Source {
        match is_virtual(ip) || ip.to_canonical().is_loopback() && !self.limits.limit_loopback {
            true => Source::UNKNOWN,
            false => Source::of_host(ip),
        }
    }
}

/// Answers one request of a peer. Dropped without an answer, it refuses the request as busy.
pub struct QuicReply {
    pub(crate) send: FrameSender,
    pub(crate) link: InUse,
    pub(crate) admitted: RequestPermit,
}

impl fmt::Debug for QuicReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicReply")
            .field("to", &self.link.link().peer)
            .finish_non_exhaustive()
    }
}

/// An open connection, in the pool or retired; counted until it is dropped.
pub(crate) struct ConnectionPermit(Arc<TransportState>);

impl ConnectionPermit {
    /// An outbound connection, which the pool limits.
    pub(crate) fn dialled(state: &Arc<TransportState>) -> Self {
        state.counters.connections.fetch_add(1, Relaxed);
        Self(state.clone())
    }

    /// An inbound connection; `None` if too many retired ones are still open.
    pub(crate) fn accepted(state: &Arc<TransportState>) -> Option<Self> {
        let limit = state.open_limit();
        let one_more = |count: u64| (count < limit).then_some(count + 1);
        state
            .counters
            .connections
            .fetch_update(Relaxed, Relaxed, one_more)
            .ok()?;
        Some(Self(state.clone()))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.counters.connections.fetch_sub(1, Relaxed);
    }
}

/// Divisor of the free places that one connection may take beyond its share. With the default limit of 1024, a single
/// connection may have all its 64 streams, 20 greedy ones 19 requests each, and 100 of them 4.
const PART_OF_FREE: usize = 7;

/// Pending requests of one peer about NAT traversal: a client has a few checks, one renewal and one opening at a time.
/// One more is refused as busy.
const MAX_NAT_REQUESTS: usize = 8;

/// A request of a peer that waits for its answer; counted in total and for its connection until it is dropped.
pub(crate) struct RequestPermit {
    state: Arc<TransportState>,
    link: Arc<Link>,
    topic: Topic,
}

impl RequestPermit {
    /// `None` if too many wait. Half of the places are even shares, one for each connection, so that peers that never
    /// read their answers leave room for others. From the other half a connection may take a part of what is free
    /// (dynamic thresholds, Choudhury and Hahne 1998).
    pub(crate) fn new(state: &Arc<TransportState>, link: &Arc<Link>, topic: Topic) -> Option<Self> {
        if topic == Topic::Nat {
            let one_more = |count: usize| (count < MAX_NAT_REQUESTS).then_some(count + 1);
            link.nat_requests.fetch_update(Relaxed, Relaxed, one_more).ok()?;
        }
        let admitted = Self::count(state, link);
        if !admitted && topic == Topic::Nat {
            link.nat_requests.fetch_sub(1, Relaxed);
        }
        admitted.then(|| Self {
            state: state.clone(),
            link: link.clone(),
            topic,
        })
    }

    fn count(state: &TransportState, link: &Link) -> bool {
        let limit = state.limits.inbound_requests;
        let open = usize::try_from(state.open_limit()).unwrap_or(usize::MAX);
        let share = (limit / 2 / open.max(1)).max(1);
        let before = link.waiting.fetch_add(1, Relaxed);
        let one_more = |count: usize| {
            let free = limit.div_ceil(2).saturating_sub(count);
            let may = before < share + free.div_ceil(PART_OF_FREE);
            (may && count < limit).then_some(count + 1)
        };
        if state.admitted.fetch_update(Relaxed, Relaxed, one_more).is_err() {
            link.waiting.fetch_sub(1, Relaxed);
            return false;
        }
        true
    }

    pub(crate) const fn state(&self) -> &Arc<TransportState> {
        &self.state
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if self.topic == Topic::Nat {
            self.link.nat_requests.fetch_sub(1, Relaxed);
        }
        self.link.waiting.fetch_sub(1, Relaxed);
        self.state.admitted.fetch_sub(1, Relaxed);
    }
}
