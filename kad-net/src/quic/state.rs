//! What all tasks of the DHT transport share: the pool, the counters, the limits and the queues of
//! inbound requests.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::FutureExt as _;
use kad_core::NodeId;
use kad_core::limits::Source;
use parking_lot::Mutex;
use quinn::Endpoint;
use tokio::sync::mpsc;

use super::address::{NodeAddress, canonical, is_virtual};
use super::clock::Clock;
use super::config::QuicLimits;
use super::connection_gate::ConnectionGate;
use super::counters::SocketCounters;
use super::dials::Dials;
use super::dual_stack::AddressBook;
use super::duplicate::Duplicates;
use super::endpoint::Setup;
use super::error::{QuicError, code};
use super::extension::Extension;
use super::frame::FrameSender;
use super::gauge::{Gauge, GaugeGuard};
use super::pool::{ConnectionGuard, Pool, PooledConnection};
use super::tasks::TaskTracker;
use super::waiting_answers::WaitingAnswers;
use crate::admission::PeerAddress;
use crate::semaphore::FairSemaphore;
use crate::transport::{Inbound, WireAddress as _};

/// A request of a peer.
pub(crate) type Request = Inbound<NodeAddress, QuicReply>;

/// Divisor of the free request slots that one connection may take beyond its quota. With the
/// default limit of 1024, a single connection may have all its 64 streams, 20 greedy ones 19
/// requests each, and 100 of them 4.
const DYNAMIC_THRESHOLD_DIVISOR: usize = 7;

/// Pending requests of one peer about NAT traversal: a client has a few checks, one renewal and one
/// opening at a time. One more is refused as busy.
const MAX_NAT_REQUESTS: usize = 8;

/// The queues of inbound requests.
pub(crate) struct Queues {
    pub(crate) dht: mpsc::Sender<Request>,
    pub(crate) nat: mpsc::Sender<Request>,
}

/// The state of a DHT transport.
pub(crate) struct TransportState {
    pub(crate) local: NodeId,
    pub(crate) admission: Arc<ConnectionGate>,
    pub(crate) limits: QuicLimits,
    /// Whether the sockets are UDP sockets, so that the routes of the operating system apply.
    pub(crate) is_udp: bool,
    pub(crate) setup: Setup,
    pub(crate) pool: Pool,
    pub(crate) sockets: Arc<SocketCounters>,
    pub(crate) clock: Clock,
    pub(crate) extension: Arc<dyn Extension>,
    /// The confirmed addresses of peers in each address family.
    pub(crate) address_book: AddressBook,
    pub(crate) counters: Counters,
    pub(crate) tasks: TaskTracker,
    pub(crate) duplicates: Arc<Duplicates>,
    pub(super) dials: Dials,
    /// The warning of a peer that runs release 0.6.
    pub(super) earlier_release: std::sync::Once,
    /// Empty once the transport is closed.
    pub(super) endpoints: Mutex<Vec<Endpoint>>,
    /// `None` once the transport is closed.
    pub(super) queues: Mutex<Option<Queues>>,
    /// Open connections, including draining ones.
    pub(super) connections: Gauge,
    /// Inbound requests that wait for their answer.
    pub(super) pending_requests: Gauge,
    pub(super) waiting_answers: WaitingAnswers,
    /// The steps by which the windows of all connections have grown.
    pub(super) window_budget: Gauge,
    /// Inbound handshakes in progress.
    pub(super) handshakes: Gauge,
    /// Permits for handshakes from addresses that a Retry has validated.
    pub(super) validated_handshakes: Arc<FairSemaphore>,
    /// Permits for the others. They are separate, so that spoofed packets do not use up the quota
    /// of the real host.
    pub(super) unvalidated_handshakes: Arc<FairSemaphore>,
}

#[derive(Default)]
pub(crate) struct Counters {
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
    pub(crate) nat_requests: AtomicU64,
}

impl TransportState {
    /// Whether a new connection may be used. It is closed if another process with the peer's key is
    /// still connected.
    pub(super) async fn admit_process(&self, connection: &quinn::Connection, peer: NodeId) -> bool {
        let mut existing = self.extension.connections_to(&peer);
        existing.extend(self.pool.get(&peer).map(|pooled| pooled.connection.clone()));
        self.duplicates.admit(connection, peer, existing).await
    }

    /// Warns of the first peer that runs release 0.6, and returns the error of its connection.
    pub(super) fn on_earlier_release(&self, remote: SocketAddr) -> QuicError {
        self.earlier_release.call_once(|| {
            tracing::warn!(
                address = %canonical(remote),
                "a peer runs release 0.6, which cannot share a network with this release; stop all \
                 nodes, replace the program on each, and start them again"
            );
        });
        QuicError::EarlierRelease
    }

    /// The peer of a connection with this remote address, as the gate sees it.
    pub(crate) fn peer_address(&self, id: NodeId, remote: SocketAddr) -> PeerAddress {
        let is_relayed = is_virtual(remote.ip());
        let address = if is_relayed {
            let host = self.extension.host_behind_relay(remote);
            SocketAddr::new(host.unwrap_or_else(|| remote.ip()), 0)
        } else {
            canonical(remote)
        };
        PeerAddress {
            id,
            address,
            is_relayed,
        }
    }

    /// Whether a dial to this address would fail for lack of a route.
    pub(crate) fn is_unroutable(&self, to: IpAddr) -> bool {
        is_virtual(to) || self.is_udp && super::dual_stack::is_unroutable(to)
    }

    /// The queue for requests about NAT traversal, or that for the DHT; `None` once the transport
    /// is closed.
    pub(super) fn queue(&self, is_nat: bool) -> Option<mpsc::Sender<Request>> {
        let queues = self.queues.lock();
        let Queues { dht, nat } = queues.as_ref()?;
        Some(if is_nat { nat } else { dht }.clone())
    }

    /// Spawns a task that runs as long as the transport. If the task panics or ends earlier,
    /// [`Transport::accept`](crate::Transport::accept) returns `None`, so that the owner of the
    /// transport notices.
    pub(crate) fn spawn_lasting(
        self: &Arc<Self>,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let state = self.clone();
        self.tasks.spawn(async move {
            // The panic hook has logged the message of a panic.
            let _ = AssertUnwindSafe(task).catch_unwind().await;
            if !state.tasks.is_closed() {
                tracing::error!(task = name, "a task of the transport has ended");
                state.queues.lock().take();
            }
        });
    }

    /// Admits an inbound request; `None` if too many are pending. Half of the limit is divided
    /// evenly between the connections, so that peers that never read their answers cannot starve
    /// others. Of the other half, a connection may take a fraction of what is free (dynamic
    /// thresholds, Choudhury and Hahne 1998).
    pub(super) fn request_permit(
        &self,
        pooled: &PooledConnection,
        is_nat: bool,
    ) -> Option<RequestPermit> {
        let limit = self.limits.inbound_requests;
        let share = (limit / 2 / self.max_connections().max(1)).max(1);
        let free = limit
            .div_ceil(2)
            .saturating_sub(self.pending_requests.get());
        Some(RequestPermit {
            _nat: if is_nat {
                Some(pooled.nat_requests.try_increment(MAX_NAT_REQUESTS)?)
            } else {
                None
            },
            _connection: pooled
                .pending_requests
                .try_increment(share + free.div_ceil(DYNAMIC_THRESHOLD_DIVISOR))?,
            _total: self
                .pending_requests
                .try_increment(self.limits.max_requests())?,
        })
    }

    /// Whether a new connection probes for a larger MTU.
    pub(super) fn probes_mtu(&self) -> bool {
        self.connections.get() + self.handshakes.get() < self.limits.mtu_discovery_below
    }

    /// A connection has carried a frame of this size.
    pub(super) fn on_frame(&self, pooled: &PooledConnection, size: usize) {
        let windows = &pooled.windows;
        let connection = &pooled.connection;
        windows.on_frame(&self.window_budget, &self.tasks, connection, size);
    }

    /// The limit on open connections, including draining ones.
    pub(super) const fn max_connections(&self) -> usize {
        self.limits.connections.saturating_mul(2)
    }

    /// Adds the address at which the peer was reached in the other address family.
    pub(crate) fn with_other_family(&self, peer: &NodeId, address: NodeAddress) -> NodeAddress {
        let &[socket] = address.sockets() else {
            return address;
        };
        if address.is_relayed() {
            return address;
        }
        let both = self.address_book.address(self.clock.now(), peer, socket);
        both.unwrap_or(address)
    }

    /// The endpoint whose socket has the address family of `ip`.
    pub(crate) fn endpoint_for(&self, ip: IpAddr) -> Option<Endpoint> {
        let endpoints = self.endpoints.lock();
        let same = |e: &&Endpoint| {
            e.local_addr()
                .is_ok_and(|local| local.is_ipv6() == ip.is_ipv6())
        };
        endpoints.iter().find(same).cloned()
    }

    /// Closes the pool, the queues and the endpoints, so that all tasks end and every future
    /// resolves.
    pub(super) fn shutdown(&self) -> Vec<Endpoint> {
        self.pool.close();
        self.queues.lock().take();
        self.dials.close();
        let endpoints = std::mem::take(&mut *self.endpoints.lock());
        for endpoint in &endpoints {
            endpoint.close(code::SHUTDOWN, b"");
        }
        endpoints
    }

    /// The host of a peer, for rate limits. Unknown for virtual addresses, and for loopback unless
    /// `limit_loopback` is set.
    pub(crate) fn source(&self, ip: IpAddr) -> Source {
        if is_virtual(ip) || ip.to_canonical().is_loopback() && !self.limits.limit_loopback {
            Source::UNKNOWN
        } else {
            Source::of_host(ip)
        }
    }
}

/// Answers one request of a peer. Dropped without an answer, it refuses the request as busy.
pub struct QuicReply {
    pub(super) sender: FrameSender,
    pub(crate) pooled: ConnectionGuard,
    /// `None` once the answer is deferred.
    pub(super) permit: Option<RequestPermit>,
    pub(super) state: Arc<TransportState>,
}

impl fmt::Debug for QuicReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicReply")
            .field("to", &self.pooled.peer)
            .finish_non_exhaustive()
    }
}

/// Counts an inbound request against its limits until it is dropped.
pub(super) struct RequestPermit {
    _nat: Option<GaugeGuard>,
    _connection: GaugeGuard,
    _total: GaugeGuard,
}
