//! The state of an application connection at one end, and the task that moves its QUIC connection
//! between paths.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use quinn::{StoppedError, StreamId, VarInt};
use tokio::sync::mpsc::Sender;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use super::{Connection, ConnectionError, Handle, Protocol};
use crate::peer::session::accept;
use crate::peer::session::header::{Answer, ConnectionId, Header, read_array};
use crate::peer::session::{Path, PeerSession, Window, wait_for_path};
use crate::peer::virtual_socket::MigratingEndpoint;

use crate::quic::error::code;
use crate::quic::tasks::TaskToken;
use crate::quic::tls;

/// Open streams of each end by default. Full: opening waits.
pub(crate) const MAX_STREAMS: usize = 64;

/// Interval of checks whether a connection may change its path; below most round trips.
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long an incomplete handshake stays on its path after a better path has appeared. This leaves
/// time for a retransmission, as a restart costs further round trips.
const HANDSHAKE_RESTART_DELAY: Duration = Duration::from_secs(2);

/// How often the dialling end asks whether the peer still knows a connection, until the peer has
/// confirmed the handshake.
const KNOWN_REQUEST_INTERVAL: Duration = Duration::from_secs(2);

/// A peer that does not know a connection may have closed it. Its CONNECTION_CLOSE may arrive this
/// much later; without the wait, the peer would seem to have restarted.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Shared by the handles, the streams and the task of one connection.
pub(crate) struct ConnectionState {
    pub(crate) id: ConnectionId,
    pub(crate) protocol: Protocol,
    /// Whether this node opened it.
    pub(crate) dialled: bool,
    /// Whether the peer has accepted this connection. KNOWN is sent only afterwards, as it could
    /// overtake CONNECT.
    pub(crate) is_accepted: AtomicBool,
    pub(crate) session: Arc<PeerSession>,
    ended: watch::Sender<Option<ConnectionError>>,
    /// Set after its handshake.
    quic: watch::Sender<Option<quinn::Connection>>,
    /// Notified if the connection moves to another path before the server has confirmed its
    /// handshake. A server that has seen the beginning of the handshake ignores the new path (RFC
    /// 9000, section 9).
    pub(crate) handshake_moved: Notify,

    pub(super) stream_permits: Arc<Semaphore>,
    max_streams: AtomicUsize,
    /// Streams that were read to their end, and whose report the peer has not acknowledged yet.
    unreported: watch::Sender<usize>,
    /// Streams that were shut down and that the peer's application has not read to the end, and
    /// whether they have data.
    undelivered: watch::Sender<HashMap<u64, bool>>,
    /// Whether one of them was given up with data in it.
    has_lost_data: AtomicBool,
    /// The flow-control window of the connection.
    pub(super) window: Mutex<Window>,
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
            handshake_moved: Notify::new(),
            stream_permits: Arc::new(Semaphore::new(MAX_STREAMS)),
            max_streams: AtomicUsize::new(MAX_STREAMS),
            unreported: watch::Sender::default(),
            undelivered: watch::Sender::default(),
            has_lost_data: AtomicBool::new(false),
        })
    }

    /// Waits for the end of the connection. Returns the reason.
    pub(crate) async fn closed(&self) -> ConnectionError {
        let mut ended = self.ended.subscribe();
        let reason = ended
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|reason| reason.clone());
        reason.expect("`self` holds the sender")
    }

    /// Ends the connection; the first reason counts.
    pub(crate) fn end(&self, error: ConnectionError) {
        self.ended.send_if_modified(|ended| {
            let first = ended.is_none();
            ended.get_or_insert(error);
            first
        });
        self.close_quic_if_ended();
    }

    /// The peer gets the first reason, also if a later call of [`end`](Self::end) overtakes the
    /// first call: an application that learns of the end may drop the connection immediately.
    fn close_quic_if_ended(&self) {
        let code = match self.check_open() {
            Ok(()) => return,
            Err(ConnectionError::TransportClosed) => code::SHUTDOWN,
            Err(ConnectionError::NotAdmitted) => code::NOT_ADMITTED,
            Err(_) => code::CONNECTION_CLOSED,
        };
        if let Some(quic) = &*self.quic.borrow() {
            quic.close(code, b"");
        }
    }

    pub(super) fn check_open(&self) -> Result<(), ConnectionError> {
        self.ended.borrow().clone().map_or(Ok(()), Err)
    }

    /// Ends the connection after an error of QUIC. Returns the first reason.
    pub(crate) fn on_quic_error(&self, error: &quinn::ConnectionError) -> ConnectionError {
        let by_quic = match error {
            quinn::ConnectionError::ApplicationClosed(close)
                if code::is_refusal(close.error_code) =>
            {
                ConnectionError::NotAdmitted
            }
            quinn::ConnectionError::ApplicationClosed(close)
                if close.error_code != code::SHUTDOWN =>
            {
                ConnectionError::ClosedByPeer
            }
            quinn::ConnectionError::LocallyClosed => ConnectionError::LocallyClosed,
            // The peer may restart, and does not know the connection then.
            _ => ConnectionError::Reset,
        };
        self.end(by_quic.clone());
        self.check_open().err().unwrap_or(by_quic)
    }

    /// Waits for the QUIC connection.
    pub(crate) async fn quic(&self) -> Result<quinn::Connection, ConnectionError> {
        let mut quic = self.quic.subscribe();
        tokio::select! {
            biased;
            error = self.closed() => Err(error),
            quic = quic.wait_for(Option::is_some) => {
                quic.ok().and_then(|quic| quic.clone()).ok_or(ConnectionError::LocallyClosed)
            }
        }
    }

    /// Waits for the QUIC connection, and also returns it after it has closed, as received streams
    /// and datagrams are still available then.
    pub(super) async fn quic_for_reading(&self) -> Result<quinn::Connection, ConnectionError> {
        self.quic()
            .await
            .or_else(|error| self.current_quic().ok_or(error))
    }

    /// The QUIC connection; `None` before its handshake.
    pub(crate) fn current_quic(&self) -> Option<quinn::Connection> {
        self.quic.borrow().clone()
    }

    pub(crate) fn stats(&self) -> Option<quinn::ConnectionStats> {
        self.quic.borrow().as_ref().map(quinn::Connection::stats)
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
        self.close_quic_if_ended();
    }

    /// Moves the connection to the best path until it ends. An inbound one goes to `listener`.
    pub(crate) async fn run(
        self: Arc<Self>,
        alive: TaskToken,
        listener: Option<Sender<Connection>>,
    ) {
        let mut migrating = None;
        let ended = tokio::select! {
            ended = self.follow_paths(&mut migrating, listener) => ended,
            () = self.session.all.gate.gate.banned(self.session.peer) => Err(ConnectionError::NotAdmitted),
        };
        if let Err(error) = ended {
            self.session.close_connection(&self, error);
        }
        if let Some(migrating) = migrating {
            // The peer may still have to learn that it is closed.
            migrating.wait_idle().await;
        }
        drop(alive);
    }

    /// Serves the connection until it ends, and moves it whenever the session's best path changes.
    async fn follow_paths(
        self: &Arc<Self>,
        migrating: &mut Option<MigratingEndpoint>,
        listener: Option<Sender<Connection>>,
    ) -> Result<(), ConnectionError> {
        let mut best = self.session.best();
        let mut healthy = self.session.healthy();
        let path = tokio::select! {
            error = self.closed() => return Err(error),
            path = wait_for_path(&mut best) => path,
        };
        healthy.borrow_and_update();

        // Watch for the gate to revoke the peer's admission. The connection can outlive its paths,
        // so it cannot rely on their closing to notice that.
        let all = &self.session.all;
        let peer = all.peer_address(self.session.peer, &path.connection);
        let refused = all
            .gate
            .refused(peer.ok_or(ConnectionError::TransportClosed)?);
        tokio::pin!(refused);

        // Only a QUIC client can migrate, so only the dialling end needs a migrating endpoint.
        let mut connecting = None;
        if self.dialled {
            let endpoint = self
                .session
                .all
                .endpoints
                .migrating(path.target(), path.connection.rtt());
            // This fails if there are too many connections or the transport is closed.
            let endpoint = migrating.insert(endpoint.map_err(|_| ConnectionError::LocallyClosed)?);
            let handshake = endpoint.connect(&self.id.name());
            connecting = Some(handshake.map_err(|_| ConnectionError::TransportClosed)?);
        }
        let serving = self.serve(connecting, listener);
        tokio::pin!(serving);

        let mut current = Some(path.mark_in_use(&self.session));
        // A server ignores packets from a new address until its handshake is complete. So the first
        // path stays in use until the server has confirmed the handshake, or the path is closed.
        let mut first = self.dialled.then(|| path.mark_in_use(&self.session));
        drop(path);

        // A branch that neither returns nor continues leads to the migration after the `select!`.
        let mut known_request = None;
        let mut next_known_request = Instant::now() + KNOWN_REQUEST_INTERVAL;
        let mut is_unconfirmed = false;
        let mut first_replaced_at = None;
        loop {
            tokio::select! {
                result = &mut serving => return result,
                () = &mut refused => return Err(ConnectionError::NotAdmitted),
                Some(is_known) = OptionFuture::from(known_request.as_mut()) => {
                    known_request = None;
                    if is_known {
                        continue;
                    }
                    // The peer no longer knows the connection, so it has either closed it or
                    // restarted. Give a CONNECTION_CLOSE time to arrive before reporting a reset.
                    let closed = tokio::time::timeout(CLOSE_GRACE_PERIOD, &mut serving).await;
                    return closed.unwrap_or(Err(ConnectionError::Reset));
                }
                error = self.closed() => return Err(error),
                Ok(()) = best.changed() => {
                    let Some(path) = best.borrow_and_update().clone() else {
                        // No path is left. Release the first path too: a relay closes the circuit
                        // of a lost path, so the handshake can no longer begin there.
                        current = None;
                        first = None;
                        continue;
                    };
                    if current.as_ref().is_some_and(|current| current.path.number == path.number) {
                        continue;
                    }
                    current = Some(path.mark_in_use(&self.session));
                    first_replaced_at.get_or_insert_with(Instant::now);
                    // The path may have changed because the peer restarted, so ask whether the peer
                    // still knows this connection.
                    known_request = self.ask_if_known(path);
                }
                Ok(()) = healthy.changed() => {
                    // Migrate only when the path has recovered, not when it has gone silent.
                    if !*healthy.borrow_and_update() {
                        continue;
                    }
                }
                () = tokio::time::sleep(CONFIRMATION_POLL_INTERVAL), if is_unconfirmed => {}
                () = tokio::time::sleep_until(next_known_request), if self.dialled && !self.is_confirmed() => {
                    // The peer gives up a handshake whose last packet does not arrive. If its
                    // CONNECTION_CLOSE is lost too, QUIC would wait for its idle timeout.
                    next_known_request = Instant::now() + KNOWN_REQUEST_INTERVAL;
                    if known_request.is_none() && !self.is_confirmed() {
                        known_request = current.as_ref().and_then(|current| self.ask_if_known(current.path.clone()));
                    }
                    continue;
                }
            }

            // A handshake that stalls beside a better path is given up, but only while it is
            // incomplete at this end. Afterwards the application may have written to the connection.
            let has_stalled = self.current_quic().is_none()
                && first_replaced_at.is_some_and(|at| at.elapsed() >= HANDSHAKE_RESTART_DELAY);

            // Migrate to the current path, unless the handshake still needs the first path.
            first.take_if(|first| self.is_confirmed() || first.path.is_closed() || has_stalled);
            is_unconfirmed = first.is_some();
            if let (Some(migrating), Some(current), false) =
                (&mut *migrating, &current, is_unconfirmed)
            {
                // The connection leaves its first path during the handshake. The server may ignore
                // the new path, so notify the task that is opening the connection.
                if !self.is_confirmed() {
                    self.handshake_moved.notify_one();
                }
                migrating.migrate(current.path.target());
            }
        }
    }

    /// A request whether the peer still knows this connection; `None` until it has accepted it.
    fn ask_if_known(&self, path: Arc<Path>) -> Option<BoxFuture<'static, bool>> {
        self.is_accepted
            .load(Ordering::Relaxed)
            .then(|| is_known(path, self.id).boxed())
    }

    /// Completes the handshake, passes an inbound connection to its listener, and receives the
    /// peer's reports of streams that it has read. Returns when the connection fails.
    async fn serve(
        self: &Arc<Self>,
        connecting: Option<quinn::Connecting>,
        listener: Option<Sender<Connection>>,
    ) -> Result<(), ConnectionError> {
        if let Some(connecting) = connecting {
            let quic = connecting
                .await
                .map_err(|error| self.on_quic_error(&error))?;
            self.authenticate(&quic)?;
            self.set_quic(quic);
        }
        let established =
            tokio::time::timeout(self.session.all.limits.stream_deadline, self.quic());
        let quic = established
            .await
            .map_err(|_| ConnectionError::ClosedByPeer)??;
        if let Some(listener) = listener {
            // The queue had space at the request, but other connections may have arrived since.
            let space =
                tokio::time::timeout(self.session.all.limits.stream_deadline, listener.reserve());
            let space = space.await.ok().and_then(Result::ok);
            space
                .ok_or(ConnectionError::LocallyClosed)?
                .send(Connection::new(self.clone()));
        }
        loop {
            let mut report = quic
                .accept_uni()
                .await
                .map_err(|error| self.on_quic_error(&error))?;
            if let Ok(stream) = read_array(&mut report).await.map(u64::from_be_bytes) {
                self.undelivered
                    .send_if_modified(|undelivered| undelivered.remove(&stream).is_some());
            }
        }
    }

    /// Checks the peer of a dialled connection: a relay or another host on the path could have
    /// answered the handshake. The peer was admitted on the path.
    fn authenticate(&self, quic: &quinn::Connection) -> Result<(), ConnectionError> {
        if tls::peer_id(quic) != Some(self.session.peer) {
            quic.close(code::WRONG_IDENTITY, b"");
            return Err(ConnectionError::Reset);
        }
        Ok(())
    }

    /// Whether the server has confirmed the handshake.
    fn is_confirmed(&self) -> bool {
        self.stats()
            .is_some_and(|stats| stats.frame_rx.handshake_done > 0)
    }

    pub(super) fn raise_stream_limit(&self, streams: u16) {
        let before = self
            .max_streams
            .fetch_max(streams.into(), Ordering::Relaxed);
        let Some(added) = usize::from(streams).checked_sub(before) else {
            return;
        };
        self.stream_permits.add_permits(added);
        if let Some(quic) = self.current_quic() {
            // A quarter more, as quinn grants new streams only in steps of an eighth.
            let limit = VarInt::from_u32(u32::from(streams) * 5 / 4);
            quic.set_max_concurrent_bi_streams(limit);
            quic.set_max_concurrent_uni_streams(limit);
        }
    }

    /// A stream was opened, by either end.
    pub(crate) fn stream_opened(&self) {
        // Held until quinn has the window, so that the latest value counts.
        let mut window = self.window.lock();
        let new_size = window.stream_opened();
        if let Some(size) = new_size
            && let Some(quic) = &*self.quic.borrow()
        {
            quic.set_receive_window(size);
        }
    }

    pub(crate) fn stream_closed(&self) {
        self.window.lock().stream_closed();
    }

    /// The application has read a stream to its end. The connection stays open until the peer's
    /// node knows that.
    pub(crate) fn report_read(handle: &Arc<Handle>, stream: StreamId) {
        let handle = handle.clone();
        let Some(quic) = handle.0.current_quic() else {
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
        let _ = self
            .unreported
            .subscribe()
            .wait_for(|count| *count == 0)
            .await;
    }

    /// A stream was shut down. Waits until the peer's application has read it, or makes no
    /// progress. An empty stream cannot lose data.
    pub(crate) fn track_delivery<F>(
        self: &Arc<Self>,
        stream: StreamId,
        has_bytes: bool,
        stopped: F,
    ) -> impl Future<Output = ()> + Send + use<F>
    where
        F: Future<Output = Result<Option<VarInt>, StoppedError>> + Send,
    {
        let state = self.clone();
        let stream = VarInt::from(stream).into_inner();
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
                        state.closed().await;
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
            let received = self.stats()?.frame_rx;
            Some((received.max_stream_data, received.max_data, received.stream))
        };
        let mut before = progress();
        loop {
            tokio::time::sleep(self.session.all.limits.path_timeout).await;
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
            && !self
                .undelivered
                .borrow()
                .values()
                .any(|has_bytes| *has_bytes)
    }

    /// Waits until the peer has read every stream that was shut down, or makes no progress.
    pub(crate) async fn all_delivered(&self) {
        // `self` holds the sender.
        let _ = self
            .undelivered
            .subscribe()
            .wait_for(HashMap::is_empty)
            .await;
    }
}

/// Asks the peer whether it still knows a connection.
async fn is_known(path: Arc<Path>, id: ConnectionId) -> bool {
    let answer = accept::ask(&path, &Header::Known { id }).await;
    !matches!(answer, Ok(Some(Answer::NotListening)))
}
