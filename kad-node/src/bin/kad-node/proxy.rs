//! The transport of a command that uses a running node: the node sends its requests.
//!
//! ```text
//!   command: lookups, files, keys ─► Proxy ─► control socket ─► Node::proxy_request ─► QUIC
//! ```
//!
//! The command opens no port: it shares the connections and the uplink of the node. Secrets and paths of files stay in
//! the command.
//!
//! A message is the length of its header (4 bytes), the header in JSON, the length of its frame (4 bytes), and the
//! frame.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use kad_core::{Contact, Failure, NodeId};
use kad_net::quic::QuicAddress;
use kad_net::{Answer, Inbound, MAX_FRAME, Reply, Transport, TransportStats, WireAddress as _};
use kad_node::{Node, ProxyError};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// Requests of one command in flight, and messages that wait to be written. Further requests fail.
const MAX_PROXIED: usize = 1024;

/// Failures by their number in a header.
const FAILURES: [Failure; 5] = [
    Failure::Local,
    Failure::Unreachable,
    Failure::WrongIdentity,
    Failure::Busy,
    Failure::Malformed,
];

/// `Request` and `Cancel` go to the node, the others to the command.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Header {
    Request { to: [u8; 32], at: Vec<SocketAddr> },
    Cancel,
    Progress { sent: bool },
    Answer { reused: bool, rtt: Duration },
    Failed { failure: usize, reason: String },
}

#[derive(Debug, Clone)]
struct Message {
    /// The request that it belongs to.
    request_id: u64,
    header: Header,
    frame: Bytes,
}

impl Message {
    const fn new(request_id: u64, header: Header, frame: Bytes) -> Self {
        Self {
            request_id,
            header,
            frame,
        }
    }

    const fn without_frame(request_id: u64, header: Header) -> Self {
        Self::new(request_id, header, Bytes::new())
    }

    fn of_outcome(request_id: u64, outcome: Result<Answer, ProxyError>) -> Self {
        match outcome {
            Ok(Answer { frame, reused, rtt }) => Self::new(request_id, Header::Answer { reused, rtt }, frame),
            Err(ProxyError { failure, reason }) => {
                let failure = FAILURES.iter().position(|known| *known == failure).unwrap_or(0);
                Self::without_frame(request_id, Header::Failed { failure, reason })
            }
        }
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let header = serde_json::to_vec(&(self.request_id, &self.header))?;
        let mut bytes = Vec::new();
        for part in [&header[..], &self.frame] {
            bytes.put_u32(part.len() as u32);
            bytes.put_slice(part);
        }
        Ok(bytes)
    }

    async fn read(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let (request_id, header) = serde_json::from_slice(&read_part(reader).await?)?;
        Ok(Self::new(request_id, header, read_part(reader).await?.into()))
    }
}

async fn read_part(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = reader.read_u32().await? as usize;
    if length > MAX_FRAME {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut part = vec![0; length];
    reader.read_exact(&mut part).await?;
    Ok(part)
}

/// Writes the `outgoing` messages and passes on the received ones, until either end closes the connection.
async fn exchange(
    mut stream: UnixStream,
    mut outgoing: mpsc::Receiver<Message>,
    mut received: impl FnMut(Message),
) {
    let (reader, mut writer) = stream.split();
    let reading = async {
        let mut reader = BufReader::new(reader);
        while let Ok(message) = Message::read(&mut reader).await {
            received(message);
        }
    };
    let writing = async {
        while let Some(message) = outgoing.recv().await {
            writer.write_all(&message.encode()?).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        () = reading => {}
        _ = writing => {}
    }
}

/// Sends the requests of the command with the id `from` until it ends, and cancels those that are left.
pub(crate) async fn serve(node: Node, from: NodeId, stream: UnixStream) {
    let (answers, outgoing) = mpsc::channel(MAX_PROXIED);
    let (mut tasks, mut running) = (JoinSet::new(), HashMap::<u64, AbortHandle>::new());
    let received = |message: Message| {
        let request_id = message.request_id;
        while let Some(ended) = tasks.try_join_next() {
            if let Ok(request_id) = ended {
                running.remove(&request_id);
            }
        }
        let Header::Request { to, at } = message.header else {
            running.remove(&request_id).inspect(AbortHandle::abort);
            return;
        };
        let Some(address) = QuicAddress::new(&at).filter(|_| running.len() < MAX_PROXIED) else {
            let refusal = ProxyError::local("too many requests, or no usable address");
            // If the queue is full too, the request times out.
            let _ = answers.try_send(Message::of_outcome(request_id, Err(refusal)));
            return;
        };
        let (node, answers) = (node.clone(), answers.clone());
        let task = tasks.spawn(async move {
            let progress =
                |sent| drop(answers.try_send(Message::without_frame(request_id, Header::Progress { sent })));
            let to = Contact::new(NodeId::from_bytes(to), address);
            let outcome = node.proxy_request(from, &to, message.frame, &progress).await;
            // The command may have ended.
            let _ = answers.send(Message::of_outcome(request_id, outcome)).await;
            request_id
        });
        running.insert(request_id, task);
    };
    exchange(stream, outgoing, received).await;
}

/// The requests of a command in flight, each with the latest message about it.
#[derive(Default)]
struct InFlight(Mutex<HashMap<u64, watch::Sender<Option<Message>>>>);

impl InFlight {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, watch::Sender<Option<Message>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The transport of a command.
pub(crate) struct Proxy {
    local: Contact<QuicAddress>,
    requests: mpsc::Sender<Message>,
    in_flight: Arc<InFlight>,
    next: AtomicU64,
}

impl Proxy {
    /// Also returns a task that ends when the node closes the connection.
    pub(crate) fn start(id: NodeId, stream: UnixStream) -> (Self, JoinHandle<()>) {
        let (requests, outgoing) = mpsc::channel(MAX_PROXIED);
        let in_flight = Arc::<InFlight>::default();
        let proxy = Self {
            local: Contact::new(id, SocketAddr::from(([127, 0, 0, 1], 0)).into()),
            requests,
            in_flight: in_flight.clone(),
            next: AtomicU64::new(0),
        };
        let received = move |message: Message| {
            if let Some(request) = in_flight.lock().get(&message.request_id) {
                request.send_replace(Some(message));
            }
        };
        (proxy, tokio::spawn(exchange(stream, outgoing, received)))
    }
}

/// Removes a request when it is dropped, and cancels it at the node unless it has ended.
struct Pending<'a> {
    proxy: &'a Proxy,
    request_id: u64,
    has_ended: bool,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.proxy.in_flight.lock().remove(&self.request_id);
        if !self.has_ended {
            // If the queue is full, the node cancels the request at the end of the command.
            let cancel = Message::without_frame(self.request_id, Header::Cancel);
            let _ = self.proxy.requests.try_send(cancel);
        }
    }
}

/// A command answers no requests.
#[derive(Debug)]
pub(crate) enum NoReply {}

impl Reply for NoReply {
    async fn send(self, _: Bytes) {}
}

impl Transport for Proxy {
    type Address = QuicAddress;
    type Reply = NoReply;
    type Error = ProxyError;

    fn local(&self) -> Contact<QuicAddress> {
        self.local.clone()
    }

    /// Unsupported: the running node sends the first contacts with their ids.
    async fn identify(&self, _: &QuicAddress) -> Result<Contact<QuicAddress>, ProxyError> {
        Err(ProxyError::local("a running node sends only requests"))
    }

    async fn request(&self, to: &Contact<QuicAddress>, frame: Bytes) -> Result<Answer, ProxyError> {
        self.request_with_progress(to, frame, &|_| ()).await
    }

    async fn request_with_progress(
        &self,
        to: &Contact<QuicAddress>,
        frame: Bytes,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<Answer, ProxyError> {
        let request_id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, mut updates) = watch::channel(None);
        self.in_flight.lock().insert(request_id, sender);
        let mut pending = Pending {
            proxy: self,
            request_id,
            has_ended: false,
        };
        let header = Header::Request {
            to: to.id.to_bytes(),
            at: to.address.sockets().to_vec(),
        };
        let sent = self.requests.send(Message::new(request_id, header, frame)).await;
        while sent.is_ok() && updates.changed().await.is_ok() {
            let Some(Message { header, frame, .. }) = updates.borrow_and_update().clone() else {
                continue;
            };
            pending.has_ended = !matches!(header, Header::Progress { .. });
            match header {
                Header::Progress { sent } => progress(sent),
                Header::Answer { reused, rtt } => {
                    return Ok(Answer { frame, reused, rtt });
                }
                Header::Failed { failure, reason } => {
                    let failure = FAILURES.get(failure).copied().unwrap_or(Failure::Local);
                    return Err(ProxyError { failure, reason });
                }
                Header::Request { .. } | Header::Cancel => break,
            }
        }
        Err(ProxyError::local("the running node has stopped"))
    }

    async fn accept(&self) -> Option<Inbound<QuicAddress, NoReply>> {
        std::future::pending().await
    }

    /// The connection closes when the transport is dropped.
    async fn close(&self) {}

    /// The running node counts the traffic.
    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }
}
