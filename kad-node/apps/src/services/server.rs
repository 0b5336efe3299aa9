//! The providing end: connects the tunnels of admitted peers to the target of a service.
//!
//! A tunnel begins with one byte in each direction: a request and its answer
//! (`docs/apps/protocol.md`, "Services").

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use kad_core::limits::Source;
use kad_net::quic::{Admission, Connection, ConnectionError};
use kad_net::semaphore::{FairSemaphore, Permit};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::address::{Allowed, admission};
use super::announce;
use super::connections::{Acceptor, Caller};
use super::definition::Service;
use super::error::ServiceError;
use super::tunnel::Tunnel;
use crate::AppNode;

/// Requests: connect to the target, or only report whether that is possible.
pub(super) const OPEN: u8 = 0;
pub(super) const CHECK: u8 = 1;

/// Answers.
pub(super) const READY: u8 = 0;
pub(super) const DOWN: u8 = 1;
pub(super) const FULL: u8 = 2;

/// Streams of a connection beyond the limit of its service. With them, a caller gets a refusal
/// instead of waiting.
pub(super) const SPARE_STREAMS: u16 = 256;

/// Tunnels of a service that are being refused. Full: further tunnels are reset without an answer.
const MAX_REFUSING: usize = 4096;

/// The time for a caller to send its request, and to read a last answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A service with its tasks. Dropping it ends them, and all tunnels.
pub(super) struct RunningService {
    server: Arc<Server>,
    tasks: JoinSet<()>,
}

struct Server {
    node: AppNode,
    service: watch::Sender<Service>,
    open: AtomicUsize,
    /// The quotas of hosts whose peers are not named, as new ids cost nothing.
    quotas: Mutex<Arc<FairSemaphore>>,
    refusing: Semaphore,
    /// Tunnels that were refused at the limit, and that the target did not accept.
    refused: AtomicU64,
    failed: AtomicU64,
}

/// Counts a tunnel against the limit of its service.
struct Slot<'a> {
    open: &'a AtomicUsize,
    _quota: Permit,
}

/// Closes a connection immediately, so that it accepts no further streams while its last data is
/// delivered.
struct AbortOnDrop(Arc<Connection>);

impl RunningService {
    pub(super) fn start(node: &AppNode, service: Service) -> Result<Self, ServiceError> {
        log_definition(node, &service);
        let protocol = service.name.protocol();
        let announcing = announce::repeatedly(node.for_background(), service.name.clone());
        let server = Arc::new(Server {
            node: node.for_background(),
            quotas: Mutex::new(FairSemaphore::new(service.max_connections.into())),
            service: watch::Sender::new(service),
            open: AtomicUsize::default(),
            refusing: Semaphore::new(MAX_REFUSING),
            refused: AtomicU64::default(),
            failed: AtomicU64::default(),
        });
        let current = server.service.subscribe();
        let acceptor = Acceptor::new(node, protocol, move |node, peer| {
            admission(node, &current.borrow().allow, peer)
        })?;
        let mut tasks = JoinSet::new();
        tasks.spawn(
            node.internals()
                .tasks()
                .lasting("announcement of a service", announcing),
        );
        tasks.spawn(
            node.internals()
                .tasks()
                .lasting("service", server.clone().run(acceptor)),
        );
        Ok(Self { server, tasks })
    }

    pub(super) fn service(&self) -> Service {
        self.server.service.borrow().clone()
    }

    /// The open tunnels, and the tunnels that were refused at the limit.
    pub(super) fn counts(&self) -> (usize, u64) {
        (
            self.server.open.load(Relaxed),
            self.server.refused.load(Relaxed),
        )
    }

    pub(super) fn replace(&self, service: Service) {
        if service != self.service() {
            log_definition(&self.server.node, &service);
            *self.server.quotas.lock() = FairSemaphore::new(service.max_connections.into());
            self.server.service.send_replace(service);
        }
    }

    /// Returns once the name can be used again.
    pub(super) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

fn log_definition(
    node: &AppNode,
    Service {
        name,
        target,
        allow,
        ..
    }: &Service,
) {
    if allow.contains(&Allowed::Anyone) && !node.is_member() {
        tracing::warn!(service = %name, %target, "any node of the network may connect to this service");
    } else {
        tracing::info!(service = %name, %target, "admitted peers may connect to this service");
    }
}

impl Server {
    /// The limits of the transport on connections and streams bound the number of tasks.
    async fn run(self: Arc<Self>, mut acceptor: Acceptor) {
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = tasks.join_next() => continue,
                caller = acceptor.accept() => match caller {
                    Some(Caller::Remote(connection)) => tasks.spawn(self.clone().serve_peer(AbortOnDrop(connection))),
                    Some(Caller::Local(tunnel)) => tasks.spawn(self.clone().serve(tunnel, Source::UNKNOWN)),
                    None => return,
                },
            };
        }
    }

    /// Serves the tunnels of a peer for as long as it is admitted.
    async fn serve_peer(self: Arc<Self>, guard: AbortOnDrop) {
        let connection = &guard.0;
        let mut changes = self.service.subscribe();
        let mut tunnels = JoinSet::new();
        let mut is_open = true;
        while let Some(source) = self.admit(connection) {
            loop {
                tokio::select! {
                    biased;
                    _ = changes.changed() => break,
                    Some(_) = tunnels.join_next() => {}
                    stream = connection.accept(), if is_open => match stream {
                        Ok(stream) => {
                            tunnels.spawn(self.clone().serve(Tunnel::remote(stream, connection.clone()), source));
                        }
                        Err(ConnectionError::NotAdmitted | ConnectionError::NoPath { .. }) => return,
                        // Data that has arrived is still written to the target.
                        Err(_) => is_open = false,
                    },
                }
                if !is_open && tunnels.is_empty() {
                    return;
                }
            }
        }
    }

    /// Applies the current definition to a connection. Returns whose quota it uses; `None` if its
    /// peer is not admitted.
    fn admit(&self, connection: &Connection) -> Option<Source> {
        let service = self.service.borrow();
        let peer = connection.peer();
        connection.raise_stream_limit(service.max_connections + SPARE_STREAMS);
        match admission(&self.node, &service.allow, peer) {
            Admission::Refused => None,
            Admission::Public => {
                let remote = connection.path().borrow().remote;
                Some(remote.map_or_else(
                    || Source::of_id(peer),
                    |remote| Source::of_host(remote.ip()),
                ))
            }
            Admission::Named => {
                connection.raise_unread_limit();
                Some(Source::UNKNOWN)
            }
        }
    }

    async fn serve(self: Arc<Self>, tunnel: Tunnel, source: Source) {
        let service = self.service.borrow().clone();
        let peer = self.node.members().name_or_id(tunnel.peer());
        match self.answer(&service, tunnel, source).await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut && source.is_unknown() => {
                tracing::info!(service = %service.name, %peer, %error, "a tunnel has timed out");
            }
            Err(error) => {
                tracing::debug!(service = %service.name, %peer, %error, "a tunnel has failed");
            }
            Ok(()) => {}
        }
    }

    async fn answer(
        &self,
        service: &Service,
        mut tunnel: Tunnel,
        source: Source,
    ) -> io::Result<()> {
        let Service {
            name,
            target,
            max_connections,
            ..
        } = service;
        let Some(slot) = self.take_slot(*max_connections, source) else {
            if let Some(refused) = count_for_log(&self.refused) {
                tracing::warn!(service = %name, max_connections, refused, "a service has reached its limit on connections");
            }
            return self.answer_and_end(tunnel, FULL).await;
        };
        let answer = match timeout(REQUEST_TIMEOUT, tunnel.read_u8()).await?? {
            OPEN => match target.connect().await {
                Ok(socket) => {
                    timeout(REQUEST_TIMEOUT, tunnel.write_u8(READY)).await??;
                    return socket
                        .splice(tunnel, service.half_close_timeout)
                        .await
                        .map(drop);
                }
                Err(error) => {
                    if let Some(failed) = count_for_log(&self.failed) {
                        tracing::warn!(service = %name, %target, %error, failed, "cannot connect to the target of a service");
                    }
                    DOWN
                }
            },
            CHECK if target.is_up().await => READY,
            CHECK => DOWN,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        drop(slot);
        self.answer_and_end(tunnel, answer).await
    }

    /// Sends an answer, and waits until the caller has read it and resets the tunnel.
    async fn answer_and_end(&self, mut tunnel: Tunnel, answer: u8) -> io::Result<()> {
        let _permit = self.refusing.try_acquire().map_err(io::Error::other)?;
        let answering = async {
            tunnel.write_u8(answer).await?;
            // At most the request is unread, so only the reset ends this read.
            let _ = tunnel.read_u16().await;
            Ok(())
        };
        timeout(REQUEST_TIMEOUT, answering).await?
    }

    fn take_slot(&self, limit: u16, source: Source) -> Option<Slot<'_>> {
        let quota = self.quotas.lock().take(source)?;
        let increment = |open: usize| (open < limit.into()).then_some(open + 1);
        self.open.fetch_update(Relaxed, Relaxed, increment).ok()?;
        Some(Slot {
            open: &self.open,
            _quota: quota,
        })
    }
}

/// Counts an event. Returns the count whenever it has doubled, so that peers cannot fill the log.
fn count_for_log(counter: &AtomicU64) -> Option<u64> {
    Some(counter.fetch_add(1, Relaxed) + 1).filter(|count| count.is_power_of_two())
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Relaxed);
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
