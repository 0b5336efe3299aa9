//! The paths to one peer, and the application connections over them.
//!
//! ```text
//!   Connection ─┐                         ┌─ path: relayed      closed when unused
//!   Connection ─┼─ PeerSession ─ the best ┼─ path: punched  ◄── in use
//!   Stream ─────┘      │                  └─ path: ...
//!                      └─ maintain: one task with all timers
//! ```
//!
//! Each path is a QUIC connection of its own, which either end has dialled. `connect` adds paths
//! ([`PeerSession::add_path`]); they are removed when they die or a better one is in use.
//! Connections follow the best path ([`PeerSession::best`]).
//!
//! Both ends choose the best path by the same rule: by its kind, which the dialling end reports; of
//! two paths of one kind, the newer one. If both ends dialled at the same time, the dial of the
//! lower id wins. Only the lower id closes unused paths immediately, so that the two ends do not
//! close each other's choice.

pub(crate) mod accept;
pub(crate) mod admission;
pub(crate) mod connection;
pub(crate) mod header;
pub(crate) mod listener;
mod maintain;
pub(crate) mod path;
mod path_selection;
mod table;
pub(crate) mod windows;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kad_core::NodeId;
use kad_core::limits::Source;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::admission::Admission;
use self::connection::{ConnectError, Connection, ConnectionError, ConnectionState, Protocol};
use self::header::{Answer, ConnectionId, Header};
use self::path::{PathInfo, PathReport};
use self::windows::Windows;
use crate::quic::duplicate;
use crate::quic::error::code;

pub(crate) use self::path_selection::{Path, Traffic};
pub(crate) use self::table::SessionTable;
pub(crate) use self::windows::Window;

/// Connections with one peer, inbound ones included. Full: a further one is refused.
pub(crate) const MAX_CONNECTIONS: usize = 32;

/// Concurrent paths to one peer: one of each kind, and replacements. Full: the oldest unused one is
/// closed, or the new one.
const MAX_PATHS: usize = 8;

/// Two dials in opposite directions within this time count as simultaneous, as in the pool.
const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(2);

/// The best path, if there is one.
pub(crate) type Best = watch::Receiver<Option<Arc<Path>>>;

/// The session with one peer.
pub(crate) struct PeerSession {
    pub(crate) peer: NodeId,
    /// The host or relay from which the peer has opened the session, and when; `None` if this node
    /// has.
    inbound: Option<(Source, Instant)>,
    /// The admission of the peer at its latest path or connection, which decides whom a new peer
    /// displaces.
    admission: Mutex<Admission>,
    pub(crate) all: Arc<SessionTable>,
    inner: Mutex<Inner>,
    best: watch::Sender<Option<Arc<Path>>>,
    report: watch::Sender<PathReport>,
    needs_path: watch::Sender<bool>,
    healthy: watch::Sender<bool>,
    /// The flow-control windows of its connections.
    pub(crate) windows: Windows,
    /// The peer has requested a connection.
    connection_added: Notify,
    wakeup: Notify,
}

#[derive(Default)]
struct Inner {
    paths: Vec<Arc<Path>>,
    /// Paths so far; the number of the next one.
    path_counter: u64,
    connections: HashMap<ConnectionId, Arc<ConnectionState>>,
    /// Guards of tasks that connect or search for a path.
    guards: usize,
    pathless_since: Option<Instant>,
    unused_since: Option<Instant>,
    /// No path or connection is accepted any more.
    ended: bool,
}

/// Keeps a session open.
pub(crate) struct SessionGuard(Arc<PeerSession>);

impl SessionGuard {
    pub(crate) const fn session(&self) -> &Arc<PeerSession> {
        &self.0
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.0.inner.lock().guards -= 1;
        self.0.wake();
    }
}

impl PeerSession {
    fn new(
        peer: NodeId,
        source: Option<Source>,
        admission: Admission,
        all: Arc<SessionTable>,
    ) -> Arc<Self> {
        Arc::new(Self {
            peer,
            inbound: source.map(|source| (source, Instant::now())),
            admission: Mutex::new(admission),
            windows: all.windows.for_new_peer(),
            all,
            inner: Mutex::default(),
            best: watch::Sender::new(None),
            report: watch::Sender::new(PathReport::without_path("no path yet: looking for one", 0)),
            needs_path: watch::Sender::new(false),
            healthy: watch::Sender::new(false),
            connection_added: Notify::new(),
            wakeup: Notify::new(),
        })
    }

    /// Keeps the session until the guard is dropped; `None` if it has ended.
    fn guard(self: &Arc<Self>) -> Option<SessionGuard> {
        let mut inner = self.inner.lock();
        if inner.ended {
            return None;
        }
        inner.guards += 1;
        Some(SessionGuard(self.clone()))
    }

    /// Whether it accepts no more paths. [`best`](Self::best) signals a change when a session with
    /// a guard ends.
    pub(crate) fn is_ended(&self) -> bool {
        self.inner.lock().ended
    }

    /// The best path and its changes; `None` while there is none.
    pub(crate) fn best(&self) -> Best {
        self.best.subscribe()
    }

    /// Whether connections need a path. The search for paths continues while this is true.
    pub(crate) fn needs_path(&self) -> watch::Receiver<bool> {
        self.needs_path.subscribe()
    }

    /// Whether there is a path that is not suspect. While there is none, another one is searched.
    /// Changes are reported within a second.
    pub(crate) fn healthy(&self) -> watch::Receiver<bool> {
        self.healthy.subscribe()
    }

    /// The current value of [`healthy`](Self::healthy).
    pub(crate) fn is_healthy(&self) -> bool {
        self.best
            .borrow()
            .as_ref()
            .is_some_and(|best| !best.is_suspect())
    }

    pub(crate) fn report(&self) -> watch::Receiver<PathReport> {
        self.report.subscribe()
    }

    /// Adds a path on which the peer is authenticated, and serves it. Returns whether it was
    /// accepted; if not, it is closed.
    pub(crate) fn add_path(
        self: &Arc<Self>,
        connection: quinn::Connection,
        info: PathInfo,
    ) -> bool {
        if self.all.tasks.is_closed() {
            connection.close(code::SHUTDOWN, b"");
            return false;
        }
        let dialled = info.dialled;
        let path = {
            let mut inner = self.inner.lock();
            inner.remove_closed_paths();
            let full = inner.paths.len() >= MAX_PATHS
                && !inner.evict_unused_path(self.best.borrow().as_ref());
            if inner.ended || full {
                drop(inner);
                connection.close(code::BUSY, b"");
                return false;
            }
            inner.path_counter += 1;
            let path = Arc::new(Path::new(connection, info, inner.path_counter));
            inner.paths.push(path.clone());
            path
        };
        if dialled {
            self.all.tasks.spawn(accept::report_kind(path.clone()));
        }
        self.all.tasks.spawn(accept::serve(self.clone(), path));
        self.wake();
        // The caller may use it immediately.
        self.select_path();
        true
    }

    /// Wakes the maintenance task.
    pub(crate) fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// The local network has changed. All paths are suspect, so that any new one is preferred.
    pub(crate) fn suspect_paths(&self) {
        for path in &self.inner.lock().paths {
            path.mark_suspect();
        }
        self.select_path();
    }

    /// Adds a connection, which needs a path from now on. Dropping it closes it at both ends.
    ///
    /// # Errors
    /// [`ConnectError::TooMany`], [`ConnectError::Closed`].
    pub(crate) fn new_connection(
        self: &Arc<Self>,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        let state = self.insert_connection(self.all.new_connection_id(), protocol, true)?;
        Ok(Connection::new(state))
    }

    /// Asks the peer to accept a new connection over the best path. If there is no path yet, waits
    /// up to `QuicLimits::path_timeout` for one.
    ///
    /// # Errors
    /// Fails if the peer refuses or cannot be reached. A refused connection is removed.
    pub(crate) async fn open(&self, connection: &Connection) -> Result<(), ConnectError> {
        let state = connection.state();
        let protocol = connection.protocol().clone();
        let header = Header::Connect {
            id: state.id,
            protocol: protocol.clone(),
        };
        let mut best = self.best();

        let deadline = self.all.limits.stream_deadline;
        let alive = self.all.tasks.token().ok_or(ConnectError::Closed)?;
        // Run the connection's QUIC handshake concurrently with the request below.
        self.all
            .tasks
            .spawn_untracked(state.clone().run(alive, None));

        loop {
            let path = tokio::select! {
                error = state.closed() => return Err(ConnectError::from_end(error)),
                path = wait_for_path(&mut best) => path,
            };
            let answer = tokio::select! {
                error = state.closed() => return Err(ConnectError::from_end(error)),
                // Repeat the request if a better path appears. The peer recognises the duplicate by
                // its connection id.
                () = wait_for_other_path(&mut best, &path) => continue,
                answer = tokio::time::timeout(deadline, accept::ask(&path, &header)) => answer,
            };

            let Ok(answer) = answer else {
                if path.is_suspect() {
                    // The timeout may be the fault of the path. Retry until the path recovers,
                    // closes or is replaced.
                    continue;
                }
                // The peer may have accepted the connection, so it has to be notified of the close.
                self.close_connection(state, ConnectionError::LocallyClosed);
                return Err(ConnectError::Unreachable {
                    reason: "the peer did not answer the request for a connection".to_owned(),
                });
            };

            let error = match answer {
                Ok(Some(Answer::Accepted)) => {
                    state.is_accepted.store(true, Relaxed);
                    return match tokio::time::timeout(deadline, state.quic()).await {
                        Ok(Ok(_)) => Ok(()),
                        Ok(Err(error)) => Err(ConnectError::from_end(error)),
                        Err(_) => Err(ConnectError::Unreachable {
                            reason: "the peer was reached, but no connection was made".to_owned(),
                        }),
                    };
                }
                Ok(Some(Answer::NotListening)) => ConnectError::NotListening { protocol },
                Ok(Some(Answer::Busy)) => ConnectError::Busy,
                Ok(Some(Answer::NotAdmitted)) => ConnectError::NotAdmitted,
                Ok(None) => ConnectError::Unreachable {
                    reason: "the peer does not understand the request for a connection".to_owned(),
                },
                Err(quinn::ConnectionError::ApplicationClosed(close))
                    if close.error_code == code::BUSY =>
                {
                    ConnectError::Busy
                }
                Err(error) if duplicate::is_refusal(&error) => ConnectError::DuplicateKey,
                // The path was lost. Retry over the next path.
                Err(_) => {
                    self.wake();
                    wait_for_other_path(&mut best, &path).await;
                    continue;
                }
            };

            self.close_connection(state, ConnectionError::LocallyClosed);
            return Err(error);
        }
    }

    /// The connection with this id.
    pub(crate) fn connection(&self, id: &ConnectionId) -> Option<Arc<ConnectionState>> {
        self.inner.lock().connections.get(id).cloned()
    }

    /// Waits until the peer has requested the connection with this id.
    pub(crate) async fn wait_for_connection(&self, id: &ConnectionId) -> Arc<ConnectionState> {
        loop {
            // Created first, so that no notification is missed.
            let connection_added = self.connection_added.notified();
            if let Some(state) = self.connection(id) {
                return state;
            }
            connection_added.await;
        }
    }

    /// A peer requests a connection. It takes nothing from other peers until its handshake is
    /// complete.
    pub(crate) fn on_connect_request(
        self: &Arc<Self>,
        id: ConnectionId,
        protocol: Protocol,
    ) -> Answer {
        if let Some(state) = self.connection(&id) {
            // The request is repeated over another path.
            return if !state.dialled && state.protocol == protocol {
                Answer::Accepted
            } else {
                Answer::Busy
            };
        }
        let Some(listener) = self.all.listener(&protocol) else {
            return Answer::NotListening;
        };
        match listener.admission(self.peer) {
            None => return Answer::NotListening,
            Some(Admission::Refused) => return self.all.refuse(self.peer, &protocol),
            Some(_) if listener.queue.capacity() == 0 => return Answer::Busy,
            Some(_) => {}
        }
        let Some(alive) = self.all.tasks.token() else {
            return Answer::Busy;
        };
        let Ok(state) = self.insert_connection(id, protocol, false) else {
            return Answer::Busy;
        };
        self.all
            .tasks
            .spawn_untracked(state.run(alive, Some(listener.queue)));
        self.connection_added.notify_waiters();
        Answer::Accepted
    }

    /// Ends and removes a connection.
    pub(crate) fn close_connection(&self, state: &Arc<ConnectionState>, error: ConnectionError) {
        state.end(error);
        let mut inner = self.inner.lock();
        if inner
            .connections
            .get(&state.id)
            .is_some_and(|known| Arc::ptr_eq(known, state))
        {
            inner.connections.remove(&state.id);
            drop(inner);
            self.wake();
        }
    }

    /// The peer's node has shut down, so no other path leads to its connections.
    pub(crate) fn peer_has_shut_down(&self) {
        let connections: Vec<_> = self.inner.lock().connections.values().cloned().collect();
        for state in connections {
            self.close_connection(&state, ConnectionError::ClosedByPeer);
        }
    }

    fn insert_connection(
        self: &Arc<Self>,
        id: ConnectionId,
        protocol: Protocol,
        dialled: bool,
    ) -> Result<Arc<ConnectionState>, ConnectError> {
        let mut inner = self.inner.lock();
        if inner.ended {
            return Err(ConnectError::Closed);
        }
        if inner.connections.len() >= MAX_CONNECTIONS || inner.connections.contains_key(&id) {
            return Err(ConnectError::TooMany);
        }
        let state = ConnectionState::new(id, protocol, dialled, self.clone());
        inner.connections.insert(id, state.clone());
        inner.unused_since = None;
        // Sent under the lock, so that the latest value is the last one.
        self.needs_path.send_replace(true);
        drop(inner);
        self.wake();
        Ok(state)
    }
}

/// Waits for the best path. Never resolves once the session is dropped.
pub(crate) async fn wait_for_path(best: &mut Best) -> Arc<Path> {
    match best
        .wait_for(Option::is_some)
        .await
        .map(|path| path.clone())
    {
        Ok(Some(path)) => path,
        _ => std::future::pending().await,
    }
}

/// Waits until the best path differs from this one, or none is left.
pub(crate) async fn wait_for_other_path(best: &mut Best, than: &Path) {
    let other =
        |path: &Option<Arc<Path>>| path.as_ref().is_none_or(|path| path.number != than.number);
    if best.wait_for(other).await.is_err() {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests;
