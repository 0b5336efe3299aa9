//! A network within one process: for tests, for simulations on tokio's paused clock, and as a
//! minimal example of a transport.
//!
//! ```
//! # use std::time::Duration;
//! # use kad_net::{Transport as _, Reply as _, memory::{Conditions, Network}};
//! # use kad_core::NodeId;
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let network = Network::new(7, Conditions { delay: Duration::from_millis(20)..=Duration::from_millis(60), loss: 0.0 });
//! let alice = network.join(NodeId::from_bytes([1; 32]), "10.0.0.1:4000".parse().unwrap());
//! let bob = network.join(NodeId::from_bytes([2; 32]), "10.0.0.2:4000".parse().unwrap());
//! let serve = async {
//!     let inbound = bob.accept().await.unwrap();
//!     assert_eq!(inbound.from, alice.local());
//!     inbound.reply.send("yes".into()).await;
//! };
//! let to = bob.local();
//! let (answer, ()) = tokio::join!(alice.request(&to, "there?".into()), serve);
//! assert_eq!(answer.unwrap().frame, "yes");
//! # });
//! ```
//!
//! Delays and losses are derived from one seed, so a single-threaded run on the paused clock is
//! reproducible. The first exchange of two nodes takes one more round trip, like the handshake of a
//! real transport. No tasks are spawned: dropping the future of a request cancels it. There are no
//! packets, so whole requests and answers are lost.
//!
//! Nodes have ideal access links unless they join with [`join_over`](Network::join_over). Other
//! links delay large frames, and queue those behind them, as [`access_link`](crate::access_link)
//! describes.

mod host;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use kad_core::protocol::Failure;
use kad_core::{Contact, NodeId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use self::host::{Host, State};
use crate::access_link::{AccessLink, HANDSHAKE_BYTES};
use crate::{Answer, Inbound, MAX_FRAME, Reply, Transport, TransportError, TransportStats};

/// Requests that wait at one node to be accepted. When full, further ones fail with
/// [`Failure::Busy`].
///
/// Without jitter, the 256 concurrent queries of a bulk write arrive at the same instant. The inbox
/// has space for four such writers.
pub const INBOX_CAPACITY: usize = 1024;

/// Timeout of an unanswered request, as long as that of a QUIC handshake.
///
/// It uses tokio's clock, so it passes immediately if that clock is paused.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Progress is reported for frames above this size in bytes, as over QUIC.
const LARGE_FRAME: usize = 2_400;

/// The interval of progress reports while a large answer arrives, as over QUIC.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The callback of [`Transport::request_with_progress`].
type Progress<'a> = &'a (dyn Fn(bool) + Sync);

/// Delay and loss of the network.
#[derive(Debug, Clone, PartialEq)]
pub struct Conditions {
    /// One-way delay, sampled for each direction of each exchange. Default 0.
    pub delay: RangeInclusive<Duration>,
    /// Share of requests and of answers that are lost, from 0 to 1. Default 0.
    pub loss: f64,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            delay: Duration::ZERO..=Duration::ZERO,
            loss: 0.0,
        }
    }
}

/// A request or an answer that has reached its recipient.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Delivery<'a> {
    /// The address of the sender.
    pub from: SocketAddr,
    /// The address of the recipient.
    pub to: SocketAddr,
    /// The encoded message.
    pub frame: &'a [u8],
}

/// The callback of [`Network::observe`].
struct Observer(Box<dyn Fn(Delivery<'_>) + Send + Sync>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// A network of nodes in this process. Clones refer to the same network.
#[derive(Debug, Clone)]
pub struct Network(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    observer: OnceLock<Observer>,
    inner: Mutex<Inner>,
    /// When the first frame was sent, the origin of all queue times.
    origin: OnceLock<Instant>,
}

#[derive(Debug)]
struct Inner {
    conditions: Conditions,
    /// State of the generator of delays and losses.
    random: u64,
    joined: u64,
    /// Nodes that have joined and not left. The caller limits their number.
    hosts: HashMap<SocketAddr, Arc<Host>>,
    /// Addresses that are partitioned from all others.
    partition: HashSet<SocketAddr>,
}

/// Delay and loss of one direction of an exchange.
struct Direction {
    delay: Duration,
    lost: bool,
}

impl Network {
    /// An empty network. `seed` determines its delays and losses.
    #[must_use]
    pub fn new(seed: u64, conditions: Conditions) -> Self {
        let inner = Inner {
            conditions,
            random: seed,
            joined: 0,
            hosts: HashMap::new(),
            partition: HashSet::new(),
        };
        Self(Arc::new(Shared {
            observer: OnceLock::new(),
            inner: Mutex::new(inner),
            origin: OnceLock::new(),
        }))
    }

    /// The current delay and loss.
    #[must_use]
    pub fn conditions(&self) -> Conditions {
        self.0.inner.lock().conditions.clone()
    }

    /// Sets the delay and loss of the exchanges that begin from now on.
    pub fn set_conditions(&self, conditions: Conditions) {
        self.0.inner.lock().conditions = conditions;
    }

    /// Calls `observer` for each frame that arrives from now on. A network has one observer; later
    /// calls have no effect.
    pub fn observe(&self, observer: impl Fn(Delivery<'_>) + Send + Sync + 'static) {
        self.0.observer.get_or_init(|| Observer(Box::new(observer)));
    }

    /// Adds a node. Its id counts as authenticated.
    ///
    /// A previous node at this address is disconnected, as if another process had taken over its
    /// port.
    #[must_use]
    pub fn join(&self, id: NodeId, address: SocketAddr) -> MemoryTransport {
        self.join_over(id, address, AccessLink::IDEAL)
    }

    /// Adds a node behind an access link, otherwise like [`join`](Self::join).
    #[must_use]
    pub fn join_over(&self, id: NodeId, address: SocketAddr, link: AccessLink) -> MemoryTransport {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        let mut inner = self.0.inner.lock();
        inner.joined += 1;
        let host = Arc::new(Host::new(
            Contact::new(id, address),
            inner.joined,
            sender,
            link,
        ));
        let previous = inner.hosts.insert(address, Arc::clone(&host));
        drop(inner);
        if let Some(previous) = previous {
            previous.transition(State::Up, State::Disconnected);
        }
        MemoryTransport {
            network: self.clone(),
            host,
            inbox: tokio::sync::Mutex::new(inbox),
        }
    }

    /// Disconnects a node: everything that it sends or should receive is lost until
    /// [`reconnect`](Self::reconnect).
    ///
    /// Returns whether a connected node has this address.
    pub fn disconnect(&self, address: SocketAddr) -> bool {
        self.find(address)
            .is_some_and(|host| host.transition(State::Up, State::Disconnected))
    }

    /// Reverts [`disconnect`](Self::disconnect). Requests that were in flight stay lost.
    ///
    /// Returns whether a disconnected node has this address.
    pub fn reconnect(&self, address: SocketAddr) -> bool {
        self.find(address)
            .is_some_and(|host| host.transition(State::Disconnected, State::Up))
    }

    /// Partitions the network: between these addresses and all others everything is lost until
    /// [`heal`](Self::heal). A second call replaces the first.
    pub fn partition(&self, partition: impl IntoIterator<Item = SocketAddr>) {
        let partition = partition.into_iter().collect();
        self.0.inner.lock().partition = partition;
    }

    /// Reverts [`partition`](Self::partition). Exchanges that were in flight between the parts stay
    /// lost.
    pub fn heal(&self) {
        self.partition([]);
    }

    fn on_delivery(&self, from: &Host, to: &Host, frame: &[u8]) {
        if let Some(Observer(observer)) = self.0.observer.get() {
            observer(Delivery {
                from: from.contact.address,
                to: to.contact.address,
                frame,
            });
        }
    }

    fn find(&self, address: SocketAddr) -> Option<Arc<Host>> {
        self.0.inner.lock().hosts.get(&address).cloned()
    }

    /// Closes a node, and frees its address unless another node has taken it.
    fn leave(&self, host: &Host) {
        host.close();
        if let Entry::Occupied(entry) = self.0.inner.lock().hosts.entry(host.contact.address)
            && entry.get().number == host.number
        {
            entry.remove();
        }
    }

    /// Samples both directions together, so that random numbers are used in the order in which
    /// requests begin.
    fn sample(&self) -> [Direction; 2] {
        let mut inner = self.0.inner.lock();
        let Conditions { delay, loss } = inner.conditions.clone();
        std::array::from_fn(|_| {
            let range = delay.end().saturating_sub(*delay.start());
            Direction {
                delay: *delay.start() + range.mul_f64(inner.next_f64()),
                lost: inner.next_f64() < loss,
            }
        })
    }

    /// Transmits a frame over the link of the sender, the network and the link of the recipient.
    async fn transmit(&self, from: &Host, to: Option<&Host>, bytes: usize, direction: &Direction) {
        let now = self.now();
        let link = from.link();
        let transit = self.transit(&link, to, bytes, direction);
        let sent_at = from.queues.lock().send(now, bytes);
        let queued = QueuedFrame {
            network: self,
            from,
            bytes,
            sent_at,
        };
        wait(sent_at.since(now) + transit).await;
        drop(queued);
        if let Some(to) = to {
            let arrives = sent_at + transit;
            let received = to.queues.lock().receive(arrives, bytes, link.up);
            wait(received.since(arrives)).await;
        }
    }

    /// The time of a frame between two links, without queuing delays.
    fn transit(
        &self,
        from: &AccessLink,
        to: Option<&Host>,
        bytes: usize,
        direction: &Direction,
    ) -> Duration {
        let to = to.map_or(AccessLink::IDEAL, Host::link);
        from.transit(&to, direction.delay, bytes, || {
            self.0.inner.lock().next_f64()
        })
    }

    fn now(&self) -> kad_core::Instant {
        let origin = self.0.origin.get_or_init(Instant::now);
        kad_core::Instant::ZERO + origin.elapsed()
    }
}

impl Inner {
    /// A random number from 0 to below 1, by SplitMix64 (Steele, Lea and Flood, 2014).
    fn next_f64(&mut self) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 11) as f64 / (1u64 << 53) as f64
    }
}

/// A frame on the uplink of a node. Dropping it early frees the time of its unsent bytes.
struct QueuedFrame<'a> {
    network: &'a Network,
    from: &'a Host,
    bytes: usize,
    sent_at: kad_core::Instant,
}

impl Drop for QueuedFrame<'_> {
    fn drop(&mut self) {
        self.from
            .queues
            .lock()
            .cancel(self.network.now(), self.bytes, self.sent_at);
    }
}

/// One node of a [`Network`]. Dropping it leaves the network without notice.
#[derive(Debug)]
pub struct MemoryTransport {
    network: Network,
    host: Arc<Host>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<Inbound<SocketAddr, MemoryReply>>>,
}

impl MemoryTransport {
    /// Finds the node at an address once a frame of this size has arrived there.
    async fn dial(
        &self,
        address: SocketAddr,
        bytes: usize,
        direction: &Direction,
        progress: Progress<'_>,
    ) -> Result<Arc<Host>, MemoryError> {
        let peer = self.network.find(address);
        let waits = bytes > LARGE_FRAME && self.host.link().up != u64::MAX;
        if waits {
            progress(false);
        }
        self.network
            .transmit(&self.host, peer.as_deref(), bytes, direction)
            .await;
        if waits {
            progress(true);
        }
        match self.network.find(address) {
            Some(peer) if self.arrives(address, direction) && peer.is_up() => Ok(peer),
            _ => Err(unreachable().await),
        }
    }

    async fn exchange(
        &self,
        to: &Contact<SocketAddr>,
        frame: Bytes,
        progress: Progress<'_>,
    ) -> Result<Answer, MemoryError> {
        let [forward, back] = self.network.sample();
        self.handshake(to.address).await;
        let started = Instant::now();
        let peer = self
            .dial(to.address, frame.len(), &forward, progress)
            .await?;

        // `answer_with` simulates the trip back. A refusal has no payload, but still takes that
        // trip.
        let answer_with = |bytes| self.network.transmit(&peer, Some(&self.host), bytes, &back);
        if peer.contact.id != to.id {
            answer_with(0).await;
            self.host.count(|stats| stats.wrong_identity += 1);
            return Err(MemoryError::WrongIdentity);
        }

        let reused = self.connect(&peer);
        self.network.on_delivery(&self.host, &peer, &frame);

        let (reply, answer) = oneshot::channel();
        let bytes = frame.len() as u64;
        let inbound = Inbound {
            from: self.host.contact,
            frame,
            reply: MemoryReply {
                answer: reply,
                host: Arc::clone(&peer),
            },
        };
        match peer.inbox.try_send(inbound) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => {
                peer.count(|stats| stats.requests_refused += 1);
                answer_with(0).await;
                return Err(MemoryError::Busy);
            }
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(MemoryError::Unreachable),
        }
        self.host.count(|stats| stats.bytes_sent += bytes);
        peer.count(|stats| stats.bytes_received += bytes);

        let answer = tokio::select! {
            biased;
            answer = answer => answer,
            error = disconnected(&self.host, &peer) => return Err(error),
        };

        // Deliver the answer, reporting progress while a large frame crosses a limited downlink.
        let answer_bytes = answer.as_ref().map_or(0, Bytes::len);
        let mut arrival = pin!(answer_with(answer_bytes));
        if answer_bytes > LARGE_FRAME && self.host.link().down != u64::MAX {
            while timeout(PROGRESS_INTERVAL, &mut arrival).await.is_err() {
                progress(true);
            }
        } else {
            arrival.await;
        }
        if !self.arrives(to.address, &back) || peer.state() == State::Disconnected {
            return Err(unreachable().await);
        }

        match answer {
            Ok(frame) => {
                self.host
                    .count(|stats| stats.bytes_received += frame.len() as u64);
                self.network.on_delivery(&peer, &self.host, &frame);
                let rtt = started.elapsed();
                Ok(Answer { frame, reused, rtt })
            }
            // The peer dropped the request without answering.
            Err(_) if peer.state() == State::Closed => Err(MemoryError::Unreachable),
            Err(_) => Err(MemoryError::Busy),
        }
    }

    /// Whether a frame between this node and `address` arrives, as far as this node and the network
    /// are concerned.
    fn arrives(&self, address: SocketAddr, direction: &Direction) -> bool {
        let partition = &self.network.0.inner.lock().partition;
        let same_side =
            partition.contains(&self.host.contact.address) == partition.contains(&address);
        !direction.lost && self.host.is_up() && same_side
    }

    /// Waits for a handshake if the address belongs to a node without a connection to this one.
    /// Lost handshakes are repeated, so none fails. If no node is there, the request fails instead.
    async fn handshake(&self, address: SocketAddr) {
        let unconnected =
            |peer: &Arc<Host>| peer.is_up() && !self.host.is_connected_to(peer.number);
        if let Some(peer) = self.network.find(address).filter(unconnected) {
            let [forward, back] = self.network.sample();
            // Its few bytes queue only on the uplink of this node.
            let now = self.network.now();
            let sent_at = self.host.queues.lock().send(now, HANDSHAKE_BYTES);
            let link = self.host.link();
            let transit = |direction| {
                self.network
                    .transit(&link, Some(&peer), HANDSHAKE_BYTES, direction)
            };
            wait(sent_at.since(now) + transit(&forward) + transit(&back)).await;
        }
    }

    /// Records a connection between the two nodes. Returns whether there was one.
    fn connect(&self, peer: &Host) -> bool {
        let is_new = self.host.add_connection(peer.number);
        let is_accepted = peer.add_connection(self.host.number);
        if is_new {
            self.host.count(|stats| stats.dialled += 1);
            if is_accepted {
                peer.count(|stats| stats.accepted += 1);
            }
        }
        !is_new
    }

    /// Runs a future until this transport is closed.
    async fn unless_closed<T>(
        &self,
        work: impl Future<Output = Result<T, MemoryError>>,
    ) -> Result<T, MemoryError> {
        if self.host.state() == State::Closed {
            return Err(MemoryError::Closed);
        }
        tokio::select! {
            biased;
            result = work => result,
            () = self.host.wait_for(State::Closed) => Err(MemoryError::Closed),
        }
    }
}

impl Transport for MemoryTransport {
    type Address = SocketAddr;
    type Reply = MemoryReply;
    type Error = MemoryError;

    fn local(&self) -> Contact<SocketAddr> {
        self.host.contact
    }

    async fn identify(&self, address: &SocketAddr) -> Result<Contact<SocketAddr>, MemoryError> {
        self.unless_closed(async {
            let [forward, back] = self.network.sample();
            let peer = self
                .dial(*address, HANDSHAKE_BYTES, &forward, &|_| ())
                .await?;
            self.network
                .transmit(&peer, Some(&self.host), HANDSHAKE_BYTES, &back)
                .await;
            if back.lost {
                return Err(unreachable().await);
            }
            self.connect(&peer);
            Ok(peer.contact)
        })
        .await
    }

    async fn request(&self, to: &Contact<SocketAddr>, frame: Bytes) -> Result<Answer, MemoryError> {
        self.request_with_progress(to, frame, &|_| ()).await
    }

    async fn request_with_progress(
        &self,
        to: &Contact<SocketAddr>,
        frame: Bytes,
        progress: Progress<'_>,
    ) -> Result<Answer, MemoryError> {
        if frame.len() > MAX_FRAME {
            return Err(MemoryError::TooLarge);
        }
        self.unless_closed(self.exchange(to, frame, progress)).await
    }

    async fn accept(&self) -> Option<Inbound<SocketAddr, MemoryReply>> {
        tokio::select! {
            biased;
            () = self.host.wait_for(State::Closed) => None,
            inbound = async { self.inbox.lock().await.recv().await } => inbound,
        }
    }

    async fn close(&self) {
        self.network.leave(&self.host);
        let mut inbox = self.inbox.lock().await;
        inbox.close();
        while inbox.try_recv().is_ok() {}
    }

    fn stats(&self) -> TransportStats {
        self.host.stats()
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.network.leave(&self.host);
    }
}

/// The reply handle of a request.
#[derive(Debug)]
pub struct MemoryReply {
    answer: oneshot::Sender<Bytes>,
    /// The answering node.
    host: Arc<Host>,
}

impl Reply for MemoryReply {
    /// An answer larger than [`MAX_FRAME`] is not sent; the request fails with [`Failure::Busy`].
    async fn send(self, frame: Bytes) {
        let bytes = frame.len();
        if bytes <= MAX_FRAME && self.answer.send(frame).is_ok() {
            self.host.count(|stats| stats.bytes_sent += bytes as u64);
        }
    }
}

/// Why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum MemoryError {
    /// No node has this address, or the request or its answer was lost.
    #[error("no node answers at this address")]
    Unreachable,
    /// Another node has this address.
    #[error("another node answers at this address")]
    WrongIdentity,
    /// The inbox of the peer is full, or it dropped the request.
    #[error("the node is busy")]
    Busy,
    /// The frame is larger than [`MAX_FRAME`]; nothing was sent.
    #[error("the frame is too large")]
    TooLarge,
    /// This transport is closed.
    #[error("the transport is closed")]
    Closed,
}

impl TransportError for MemoryError {
    fn failure(&self) -> Failure {
        match self {
            Self::Unreachable => Failure::Unreachable,
            Self::WrongIdentity => Failure::WrongIdentity,
            Self::Busy => Failure::Busy,
            Self::TooLarge | Self::Closed => Failure::Local,
        }
    }
}

async fn wait(delay: Duration) {
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}

/// The result of an unanswered request.
async fn unreachable() -> MemoryError {
    tokio::time::sleep(REQUEST_TIMEOUT).await;
    MemoryError::Unreachable
}

/// Resolves when no answer can come any more: immediately if the peer closed, after the timeout if
/// a node was disconnected.
async fn disconnected(local: &Host, peer: &Host) -> MemoryError {
    let timeout = async {
        tokio::select! {
            () = peer.wait_for(State::Disconnected) => {}
            () = local.wait_for(State::Disconnected) => {}
        }
        unreachable().await
    };
    tokio::select! {
        biased;
        () = peer.wait_for(State::Closed) => MemoryError::Unreachable,
        error = timeout => error,
    }
}

#[cfg(test)]
mod tests;
