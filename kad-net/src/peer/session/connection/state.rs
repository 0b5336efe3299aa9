//! The state of an application connection at one end, and the task that moves its QUIC connection between paths.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use quinn::{SendDatagramError, StoppedError, StreamId, VarInt};
use tokio::sync::mpsc::OwnedPermit;
use tokio::sync::{Semaphore, watch};

use super::stream::Stream;
use super::{Connection, ConnectionError, DatagramError, Handle, Protocol};
use crate::mutex::Mutex;
use crate::peer::session::accept;
use crate::peer::session::header::{Answer, ConnectionId, Header};
use crate::peer::session::{Path, PeerSession, Window, ended_with, wait_for_path};
use crate::peer::virtual_socket::MigratingEndpoint;
use crate::peer::waiting::maybe;
use crate::quic::error::code;
use crate::quic::tasks::TaskToken;

/// Open streams of each end. Full: opening waits.
pub(crate) const MAX_STREAMS: usize = 64;

/// Interval of checks whether a connection may change its path; below most round trips.
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A peer that does not know a connection may have closed it. Its CONNECTION_CLOSE may arrive this much later; without
/// the wait, the peer would seem to have restarted.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Shared by the handles, the streams and the task of one connection.
pub(crate) struct ConnectionState {
    pub(crate) id: ConnectionId,
    pub(crate) protocol: Protocol,
    /// Whether this node opened it.
    pub(crate) dialled: bool,
    /// Whether the peer has known this connection. A question about it could otherwise overtake the request for it.
    pub(crate) is_accepted: AtomicBool,
    pub(crate) session: Arc<PeerSession>,
    ended: watch::Sender<Option<ConnectionError>>,
    /// Set after its handshake.
    quic: watch::Sender<Option<quinn::Connection>>,
    /// Permits for streams of this end.
    stream_permits: Arc<Semaphore>,
    /// Completely read streams of which the peer's node does not know that yet.
    unreported: watch::Sender<usize>,
    /// Streams that were shut down and that the peer's application has not read to the end, and whether they have data.
    undelivered: watch::Sender<HashMap<u64, bool>>,
    /// Whether one of them was lost.
    has_lost_data: AtomicBool,
    /// The flow-control window of the connection.
    window: Mutex<Window>,
}

impl ConnectionState {
    pub(crate) fn new(
        id: ConnectionId,
        protocol: Protocol,
        dialled: bool,
        session: Arc<PeerSession>,
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            protocol,
            dialled,
            is_accepted: AtomicBool::new(!dialled),
            window: Mutex::new(session.windows.open()),
            session,
            ended: watch::Sender::new(None),
            quic: watch::Sender::new(None),
            stream_permits: Arc::new(Semaphore::new(MAX_STREAMS)),
            unreported: watch::Sender::default(),
            undelivered: watch::Sender::default(),
            has_lost_data: AtomicBool::new(false),
        })
    }

    /// The reason of its end.
    pub(crate) fn ended(&self) -> watch::Receiver<Option<ConnectionError>> {
        self.ended.subscribe()
    }

    /// Ends the connection; the first reason counts.
    pub(crate) fn end(&self, error: ConnectionError) {
        let code = match error {
            ConnectionError::TransportClosed => code::SHUTDOWN,
            _ => code::CONNECTION_CLOSED,
        };
        self.ended.send_if_modified(|ended| {
            let first = ended.is_none();
            ended.get_or_insert(error);
            first
        });
        self.close_quic(code);
    }

    fn close_quic(&self, code: VarInt) {
        if let Some(quic) = &*self.quic.borrow() {
            quic.close(code, b"");
        }
    }

    fn check(&self) -> Result<(), ConnectionError> {
        self.ended.borrow().clone().map_or(Ok(()), Err)
    }

    /// Ends the connection after an error of QUIC. Returns the first reason.
    pub(crate) fn on_quic_error(&self, error: &quinn::ConnectionError) -> ConnectionError {
        let by_quic = match error {
            quinn::ConnectionError::ApplicationClosed(close) if close.error_code != code::SHUTDOWN => {
                ConnectionError::ClosedByPeer
            }
            quinn::ConnectionError::LocallyClosed => ConnectionError::ClosedHere,
            // The peer may restart, and does not know the connection then.
            _ => ConnectionError::Forgotten,
        };
        self.end(by_quic.clone());
        self.check().err().unwrap_or(by_quic)
    }

    /// Waits for the QUIC connection.
    pub(crate) async fn quic(&self) -> Result<quinn::Connection, ConnectionError> {
        let (mut quic, mut ended) = (self.quic.subscribe(), self.ended());
        tokio::select! {
            biased;
            error = ended_with(&mut ended) => Err(error),
            quic = quic.wait_for(Option::is_some) => match quic.ok().and_then(|quic| quic.clone()) {
                Some(quic) => Ok(quic),
                None => Err(ConnectionError::ClosedHere),
            },
        }
    }

    /// Sets the QUIC connection; a second one is closed.
    pub(crate) fn set_quic(&self, connection: quinn::Connection) {
        self.quic.send_if_modified(|quic| {
            if quic.is_some() {
                connection.close(code::VIOLATION, b"");
                return false;
            }
            *quic = Some(connection);
            true
        });
        // The connection may have ended meanwhile.
        if self.check().is_err() {
            self.close_quic(code::CONNECTION_CLOSED);
        }
    }

    /// Moves the connection to the best path until it ends. An inbound one is accepted at `permit`.
    pub(crate) async fn run(self: Arc<Self>, alive: TaskToken, permit: Option<OwnedPermit<Connection>>) {
        let mut migrating = None;
        if let Err(error) = self.follow_paths(&mut migrating, permit).await {
            self.session.close_connection(&self, error);
        }
        if let Some(migrating) = migrating {
            // The peer may still have to learn that it is closed.
            migrating.wait_idle().await;
        }
        drop(alive);
    }

    async fn follow_paths(
        self: &Arc<Self>,
        migrating: &mut Option<MigratingEndpoint>,
        permit: Option<OwnedPermit<Connection>>,
    ) -> Result<(), ConnectionError> {
        let mut ended = self.ended();
        let (mut best, mut healthy) = (self.session.best(), self.session.healthy());
        let path = tokio::select! {
            error = ended_with(&mut ended) => return Err(error),
            path = wait_for_path(&mut best) => path,
        };
        healthy.borrow_and_update();
        let name = self.id.name();
        let connecting = match self.dialled {
            true => {
                let to = path.target();
                let dialled = self.session.all.endpoints.endpoint(to);
                // Too many connections, or the transport is closed.
                let new = migrating.insert(dialled.map_err(|_| ConnectionError::ClosedHere)?);
                Some(new.connect(&name).map_err(|_| ConnectionError::TransportClosed)?)
            }
            false => None,
        };
        let serving = async {
            if let Some(connecting) = connecting {
                self.set_quic(connecting.await.map_err(|error| self.on_quic_error(&error))?);
            }
            let established = tokio::time::timeout(self.session.all.stream_deadline, self.quic());
            let quic = established.await.map_err(|_| ConnectionError::ClosedByPeer)??;
            if let Some(permit) = permit {
                let queue = permit.send(Connection::new(self.clone()));
                if queue.is_closed() {
                    // The listener is gone.
                    return Err(ConnectionError::ClosedHere);
                }
            }
            loop {
                match quic.accept_uni().await {
                    Ok(mut report) => {
                        let mut stream = [0; 8];
                        if report.read_exact(&mut stream).await.is_ok() {
                            let stream = u64::from_be_bytes(stream);
                            self.undelivered
                                .send_if_modified(|undelivered| undelivered.remove(&stream).is_some());
                        }
                    }
                    Err(error) => return Err(self.on_quic_error(&error)),
                }
            }
        };
        tokio::pin!(serving);
        let mut current = Some(path.mark_in_use(&self.session));
        // A server ignores packets from a new address until its handshake is complete. So the first path stays in use
        // until the server has confirmed the handshake, or the path is closed.
        let mut first = self.dialled.then(|| path.mark_in_use(&self.session));
        drop(path);
        let (mut known_request, mut is_unconfirmed) = (None, false);
        loop {
            tokio::select! {
                result = &mut serving => return result,
                is_known = maybe(known_request.as_mut()) => {
                    known_request = None;
                    if is_known {
                        continue;
                    }
                    let closed = tokio::time::timeout(CLOSE_GRACE_PERIOD, &mut serving).await;
                    return closed.unwrap_or(Err(ConnectionError::Forgotten));
                }
                error = ended_with(&mut ended) => return Err(error),
                Ok(()) = best.changed() => {
                    let now: Option<Arc<Path>> = best.borrow_and_update().clone();
                    let Some(now) = now else {
                        // A relay closes circuits whose path is lost, so no handshake can begin over it.
                        (current, first) = (None, None);
                        continue;
                    };
                    if current.as_ref().is_some_and(|current| current.path.number == now.number) {
                        continue;
                    }
                    current = Some(now.mark_in_use(&self.session));
                    known_request = self.is_accepted.load(Ordering::Relaxed).then(|| is_known(now, self.id).boxed());
                }
                Ok(()) = healthy.changed() => {
                    // The path answers again.
                    if !*healthy.borrow_and_update() {
                        continue;
                    }
                }
                () = tokio::time::sleep(CONFIRMATION_POLL_INTERVAL), if is_unconfirmed => {}
            }
            first.take_if(|first| self.is_confirmed() || first.path.is_closed());
            is_unconfirmed = first.is_some();
            if let (Some(migrating), Some(current), false) = (&mut *migrating, &current, is_unconfirmed) {
                migrating.migrate(current.path.target());
            }
        }
    }

    /// Whether the server has confirmed the handshake.
    fn is_confirmed(&self) -> bool {
        let quic = self.quic.borrow();
        quic.as_ref()
            .is_some_and(|quic| quic.stats().frame_rx.handshake_done > 0)
    }

    /// A stream was opened, by either end.
    pub(crate) fn stream_opened(&self) {
        // Held until quinn has the window, so that the latest value counts.
        let mut window = self.window.lock();
        if let (Some(size), Some(quic)) = (window.stream_opened(), &*self.quic.borrow()) {
            quic.set_receive_window(size);
        }
    }

    pub(crate) fn stream_closed(&self) {
        let mut window = self.window.lock();
        window.stream_closed();
    }

    pub(crate) async fn open(self: &Arc<Self>, handle: &Arc<Handle>) -> Result<Stream, ConnectionError> {
        let quic = self.quic().await?;
        let opening = async {
            // The semaphore is never closed.
            let permit = self.stream_permits.clone().acquire_owned().await.ok();
            quic.open_bi().await.map(|(send, recv)| (send, recv, permit))
        };
        let mut ended = self.ended();
        let (send, recv, permit) = tokio::select! {
            biased;
            error = ended_with(&mut ended) => return Err(error),
            opened = opening => opened.map_err(|error| self.on_quic_error(&error))?,
        };
        let mut stream = Stream::new(send, recv, handle.clone(), permit);
        stream.begin().await;
        Ok(stream)
    }

    pub(crate) async fn accept(&self, handle: &Arc<Handle>) -> Result<Stream, ConnectionError> {
        let quic = match self.quic().await {
            Ok(quic) => quic,
            // Streams received before its end are still available.
            Err(error) => self.quic.borrow().clone().ok_or(error)?,
        };
        let (send, recv) = quic
            .accept_bi()
            .await
            .map_err(|error| self.on_quic_error(&error))?;
        Ok(Stream::accepted(send, recv, handle.clone()))
    }

    /// The application has read a stream to its end. The connection stays open until the peer's node knows that.
    pub(crate) fn report_read(handle: &Arc<Handle>, stream: StreamId) {
        let handle = handle.clone();
        let Some(quic) = handle.0.quic.borrow().clone() else {
            return;
        };
        handle.0.unreported.send_modify(|count| *count += 1);
        let runtime = handle.0.session.all.runtime.clone();
        runtime.spawn(async move {
            let reporting = async {
                let mut report = quic.open_uni().await.ok()?;
                let stream = VarInt::from(stream).into_inner().to_be_bytes();
                report.write_all(&stream).await.ok()?;
                let _ = report.finish();
                report.stopped().await.ok()
            };
            // An error means that the connection has ended.
            let _ = reporting.await;
            handle.0.unreported.send_modify(|count| *count -= 1);
        });
    }

    /// Waits until the peer's node knows of all completely read streams.
    pub(crate) async fn reads_reported(&self) {
        // `self` holds the sender.
        let _ = self.unreported.subscribe().wait_for(|count| *count == 0).await;
    }

    /// A stream was shut down. Waits until the peer's application has read it, or makes no progress. An empty stream
    /// cannot lose data.
    pub(crate) fn track_delivery<F>(
        self: &Arc<Self>,
        stream: StreamId,
        has_bytes: bool,
        stopped: F,
    ) -> impl Future<Output = ()> + Send + use<F>
    where
        F: Future<Output = Result<Option<VarInt>, StoppedError>> + Send,
    {
        let (state, stream) = (self.clone(), VarInt::from(stream).into_inner());
        let mut undelivered = self.undelivered.subscribe();
        self.undelivered.send_modify(|undelivered| {
            undelivered.insert(stream, has_bytes);
        });
        async move {
            let read = undelivered.wait_for(|undelivered| !undelivered.contains_key(&stream));
            let aborted = async {
                match stopped.await {
                    Ok(Some(_)) => {}
                    // The peer's node has all data, but its application has not read it.
                    Ok(None) => std::future::pending().await,
                    // The end of the connection decides.
                    Err(_) => {
                        ended_with(&mut state.ended()).await;
                    }
                }
            };
            tokio::select! {
                biased;
                _ = read => {}
                () = aborted => {}
                () = state.stalled() => {}
            }
            state.undelivered.send_if_modified(|undelivered| {
                let left = undelivered.remove(&stream);
                if left == Some(true) {
                    state.has_lost_data.store(true, Ordering::Release);
                }
                left.is_some()
            });
        }
    }

    /// Waits until the peer has made no progress for `path_timeout`.
    async fn stalled(&self) {
        let progress = || {
            let stats = self.quic.borrow().as_ref().map(|quic| quic.stats().frame_rx);
            stats.map(|rx| (rx.max_stream_data, rx.max_data, rx.stream))
        };
        let mut before = progress();
        loop {
            tokio::time::sleep(self.session.all.path_timeout).await;
            let now = progress();
            if now == before {
                return;
            }
            before = now;
        }
    }

    /// Whether the peer has read every stream that was shut down.
    pub(crate) fn has_delivered(&self) -> bool {
        !self.has_lost_data.load(Ordering::Acquire)
            && !self.undelivered.borrow().values().any(|has_bytes| *has_bytes)
    }

    /// Waits until the peer has read every stream that was shut down, or makes no progress.
    pub(crate) async fn all_delivered(&self) {
        // `self` holds the sender.
        let _ = self.undelivered.subscribe().wait_for(HashMap::is_empty).await;
    }

    pub(crate) fn max_datagram_size(&self) -> Option<usize> {
        self.quic.borrow().as_ref()?.max_datagram_size()
    }

    pub(crate) fn send_datagram(&self, datagram: &[u8]) -> Result<(), DatagramError> {
        self.check()?;
        let quic = self.quic.borrow().clone();
        let Some(quic) = quic else {
            // Datagrams may be lost.
            return Ok(());
        };
        match quic.send_datagram(Bytes::copy_from_slice(datagram)) {
            Ok(()) => Ok(()),
            Err(SendDatagramError::ConnectionLost(error)) => Err(self.on_quic_error(&error).into()),
            Err(_) => Err(DatagramError::TooLarge {
                size: datagram.len(),
                most: quic.max_datagram_size().unwrap_or(0),
            }),
        }
    }

    pub(crate) async fn read_datagram(&self) -> Result<Bytes, ConnectionError> {
        let quic = match self.quic().await {
            Ok(quic) => quic,
            Err(error) => self.quic.borrow().clone().ok_or(error)?,
        };
        quic.read_datagram()
            .await
            .map_err(|error| self.on_quic_error(&error))
    }

    /// Datagrams received, ack-eliciting frames sent, and stream frames in both directions.
    pub(crate) fn flow(&self) -> [u64; 3] {
        let Some(stats) = self.quic.borrow().as_ref().map(quinn::Connection::stats) else {
            return [0; 3];
        };
        let sent = stats.frame_tx;
        let asked = sent.ping + sent.stream + sent.datagram + sent.reset_stream + sent.stop_sending;
        [stats.udp_rx.datagrams, asked, sent.stream + stats.frame_rx.stream]
    }
}

/// Asks the peer whether it still knows a connection.
async fn is_known(path: Arc<Path>, id: ConnectionId) -> bool {
    let answer = accept::ask(&path, &Header::Known { id }).await;
    !matches!(answer, Ok(Some(Answer::NotListening)))
}
