//! The receive queues of virtual sockets, one for each endpoint.
//!
//! A connection id of such an endpoint begins with its 16-bit number, whose first bit is set. The
//! ids of the DHT transport have that bit clear.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::EcnCodepoint;

use super::packet::FIXED_BIT;
use crate::quic::address::canonical;
use crate::quic::counters::{Count, SocketCounters};

/// Queued bytes for one endpoint, as many as a socket buffer holds. Full: new packets are dropped,
/// and QUIC sends them again.
const MAX_QUEUED_BYTES: usize = 1024 * 1024;

/// Client addresses whose answers are observed. Full: all are removed, and an outage then lasts
/// until the next QUIC probe.
const MAX_CLIENTS: usize = 1024;

/// Time without an answer that counts as an outage, and not as packet loss at a busy relay.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(5);

/// The first bit of every endpoint number.
const ENDPOINT_BIT: u16 = 1 << 15;

/// The number of the endpoint for inbound connections.
pub(crate) const SERVER_ENDPOINT: u16 = ENDPOINT_BIT;

/// The number of the endpoint that dials through relays, and accepts the relayed DHT connections of
/// links.
pub(crate) const RELAYED_ENDPOINT: u16 = SERVER_ENDPOINT + 1;

/// The bit of long headers, which only handshakes have.
pub(crate) const LONG_HEADER: u8 = 0x80;

/// The endpoint of a packet; `None` if it is for the DHT transport.
fn endpoint_of(packet: &[u8]) -> Option<u16> {
    // RFC 9000, section 17: the connection id follows the first byte, in long headers after the
    // version and a length.
    let id = match packet.first()? & (LONG_HEADER | FIXED_BIT) {
        FIXED_BIT => packet.get(1..3)?,
        0xc0 => packet.get(6..8)?,
        _ => return None,
    };
    let number = u16::from_be_bytes([id[0], id[1]]);
    (number & ENDPOINT_BIT != 0).then_some(number)
}

/// The inboxes of all endpoints.
pub(crate) struct Inboxes {
    counters: Arc<SocketCounters>,
    pub(crate) server: Arc<Inbox>,
    dialled: Mutex<HashMap<u16, Arc<Inbox>>>,
}

impl Inboxes {
    pub(crate) fn new(counters: Arc<SocketCounters>) -> Self {
        Self {
            counters,
            server: Arc::default(),
            dialled: Mutex::default(),
        }
    }

    /// Queues a batch of datagrams of `stride` bytes each, if all are for one endpoint here.
    /// Returns whether they are.
    pub(crate) fn take(
        &self,
        from: SocketAddr,
        batch: &[u8],
        stride: usize,
        ecn: Option<EcnCodepoint>,
    ) -> bool {
        let Some(number) = endpoint_of(batch) else {
            return false;
        };
        let mut others = batch.chunks(stride.max(1)).skip(1);
        if !others.all(|packet| endpoint_of(packet) == Some(number)) {
            return false;
        }
        let inbox = match number {
            SERVER_ENDPOINT => Some(self.server.clone()),
            _ => self.dialled.lock().get(&number).cloned(),
        };
        let Some(inbox) = inbox else {
            // A stateless reset, which has random bytes, or a packet of a closed connection. The
            // DHT endpoint handles both.
            return false;
        };
        if !inbox.push(from, batch, stride, ecn) {
            self.counters.count(Count::Overflow);
        }
        true
    }

    /// The inbox of [`RELAYED_ENDPOINT`].
    pub(crate) fn relayed(&self) -> Arc<Inbox> {
        self.dialled
            .lock()
            .entry(RELAYED_ENDPOINT)
            .or_default()
            .clone()
    }

    /// Creates an inbox with an unused number.
    pub(crate) fn open(&self) -> io::Result<(u16, Arc<Inbox>)> {
        let mut dialled = self.dialled.lock();
        let mut numbers = RELAYED_ENDPOINT + 1..=u16::MAX;
        let number = numbers
            .find(|n| !dialled.contains_key(n))
            .ok_or(io::ErrorKind::QuotaExceeded)?;
        Ok((number, dialled.entry(number).or_default().clone()))
    }

    pub(crate) fn close(&self, number: u16) {
        self.dialled.lock().remove(&number);
    }
}

/// Received packets of one endpoint.
#[derive(Default)]
pub(crate) struct Inbox(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    batches: VecDeque<Batch>,
    bytes: usize,
    waker: Option<Waker>,
    clients: HashMap<SocketAddr, Client>,
}

pub(crate) struct Batch {
    pub(crate) from: SocketAddr,
    pub(crate) datagrams: Bytes,
    pub(crate) stride: usize,
    pub(crate) ecn: Option<EcnCodepoint>,
}

/// An address of a client.
#[derive(Default)]
struct Client {
    /// The first and last packet sent since the latest answer.
    unanswered: Option<(Instant, Instant)>,
    outages: u32,
}

impl Inbox {
    /// Passes up to `limit` batches to `receive`, each with its index. Returns their number, once
    /// there is one.
    pub(crate) fn poll_receive(
        &self,
        cx: &Context<'_>,
        limit: usize,
        mut receive: impl FnMut(usize, Batch),
    ) -> Poll<usize> {
        let queue = &mut *self.0.lock();
        let count = limit.min(queue.batches.len());
        if count == 0 {
            queue.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        for (index, batch) in queue.batches.drain(..count).enumerate() {
            queue.bytes -= batch.datagrams.len();
            receive(index, batch);
        }
        Poll::Ready(count)
    }

    /// Records a packet to a client, to detect outages.
    pub(crate) fn on_sent(&self, to: SocketAddr) {
        let clients = &mut self.0.lock().clients;
        if clients.len() >= MAX_CLIENTS && !clients.contains_key(&to) {
            clients.clear();
        }
        let client = clients.entry(to).or_default();
        let now = Instant::now();
        client.unanswered.get_or_insert((now, now)).1 = now;
    }

    /// Returns `false` if the queue is full.
    fn push(
        &self,
        from: SocketAddr,
        batch: &[u8],
        stride: usize,
        ecn: Option<EcnCodepoint>,
    ) -> bool {
        let mut queue = self.0.lock();
        if queue.bytes + batch.len() > MAX_QUEUED_BYTES {
            return false;
        }
        // A handshake stays at one address.
        let from = if batch.first().is_some_and(|first| first & LONG_HEADER == 0) {
            queue.on_received(from)
        } else {
            from
        };
        queue.bytes += batch.len();
        queue.batches.push_back(Batch {
            from,
            datagrams: Bytes::copy_from_slice(batch),
            stride,
            ecn,
        });
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }
}

impl Queue {
    /// The source address for quinn, which changes after each outage. So quinn continues
    /// immediately, as after a migration, and not only with its next probe, which may take as long
    /// again as the outage.
    fn on_received(&mut self, from: SocketAddr) -> SocketAddr {
        let Some(client) = self.clients.get_mut(&canonical(from)) else {
            return from;
        };
        if client
            .unanswered
            .take()
            .is_some_and(|(first, last)| last - first >= OUTAGE_THRESHOLD)
        {
            client.outages += 1;
        }
        numbered(from, client.outages)
    }
}

/// Puts a number into a field of the address that `canonical` ignores.
fn numbered(address: SocketAddr, number: u32) -> SocketAddr {
    match address {
        _ if number == 0 => address,
        SocketAddr::V4(v4) => {
            SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), number, 0).into()
        }
        SocketAddr::V6(v6) => SocketAddrV6::new(*v6.ip(), v6.port(), number, v6.scope_id()).into(),
    }
}
