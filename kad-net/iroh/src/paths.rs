//! Finds the IP address at which a peer has proven that it receives.
//!
//! iroh reports the source address of a path's packets, which a host can forge in two ways. QUIC lets
//! the dialler move each path, and iroh may report the new address before it is validated. iroh also lets the
//! accepting end answer the handshake from any address. So an address counts only if a secret went there:
//!
//! | path | the secret |
//! |---|---|
//! | the first of an accepted connection | the handshake, which is sent to the address of its first packet |
//! | the first of a dialled connection | the [challenge](crate::opening), if no other path has carried it |
//! | a later path of a dialled connection | QUIC's path validation; the accepting end cannot move a path |
//! | a later path of an accepted connection | none, so this node dials back |

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{
    Accepting, ConnectingError, Connection, IncomingAddr, PathId, WeakConnectionHandle,
};
use iroh::{Endpoint, TransportAddr};
use kad_net::adapter::Path;
use kad_net::wire::Scope;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::address::scope_of;

/// Round trips through the relay in which iroh exchanges addresses, and validates a direct path.
const HOLE_PUNCHING_ROUND_TRIPS: u32 = 4;

/// The shortest and the longest wait for a direct path. A first request fails after about 2 s.
const MIN_WAIT: Duration = Duration::from_millis(200);
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The paths of a connection that this node has dialled.
pub(crate) struct DialledPaths {
    pub(crate) connection: Connection,
    is_first_proven: bool,
}

impl DialledPaths {
    /// For a connection that has sent only its challenge, and has the response.
    pub(crate) fn after_challenge(connection: Connection) -> Self {
        let on_first = (connection.paths().get(PathId::ZERO)).map(|it| it.stats().frame_tx.stream);
        Self {
            is_first_proven: on_first == Some(connection.stats().frame_tx.stream),
            connection,
        }
    }

    /// That of the oldest direct path, so that it does not follow each change of the selected path.
    pub(crate) fn proven_socket(&self) -> Option<SocketAddr> {
        let paths = self.connection.paths();
        paths
            .iter()
            .find_map(|path| self.proven(path.id(), path.remote_addr()))
    }

    /// Waits for hole punching.
    pub(crate) async fn wait_for_socket(&self, endpoint: &Endpoint) -> Option<SocketAddr> {
        let mut paths = self.connection.paths_stream();
        let proven = paths.wait_any(|path| self.proven(path.id(), path.remote_addr()).is_some());
        // The connection stays relayed otherwise.
        let _ = timeout(patience(endpoint, &self.connection), proven).await;
        self.proven_socket()
    }

    fn proven(&self, path: PathId, remote: &TransportAddr) -> Option<SocketAddr> {
        match remote {
            TransportAddr::Ip(socket) if self.is_first_proven || path != PathId::ZERO => {
                Some(*socket)
            }
            _ => None,
        }
    }
}

/// The sockets to which the handshakes of accepted connections went, on their way from the router's
/// call of `on_accepting` to that of `accept`. Those of closed connections are dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct Handshakes(Arc<Mutex<Vec<(WeakConnectionHandle, SocketAddr)>>>);

impl Handshakes {
    pub(crate) async fn complete(
        &self,
        accepting: Accepting,
    ) -> Result<Connection, ConnectingError> {
        let remote = accepting.remote_addr();
        let early = accepting.into_0rtt();
        let could_move = early.stats().frame_tx.handshake_done > 0;
        let connection = early.handshake_completed().await?;

        if let IncomingAddr::Ip(socket) = remote
            && !could_move
        {
            let mut sockets = self.0.lock();
            sockets.retain(|(handle, _)| handle.upgrade().is_some());
            sockets.push((connection.weak_handle(), socket));
        }
        Ok(connection)
    }

    pub(crate) fn take_socket(&self, connection: &Connection) -> Option<SocketAddr> {
        let mut sockets = self.0.lock();
        let position = sockets.iter().position(|(handle, _)| {
            (handle.upgrade()).is_some_and(|it| it.stable_id() == connection.stable_id())
        })?;
        Some(sockets.swap_remove(position).1)
    }
}

/// The time in which hole punching gives a relayed connection a direct path, if it can.
pub(crate) fn patience(endpoint: &Endpoint, connection: &Connection) -> Duration {
    if endpoint.bound_sockets().is_empty() {
        return Duration::ZERO;
    }
    let rtt = connection.paths().iter().map(|path| path.rtt()).min();
    (rtt.unwrap_or_default() * HOLE_PUNCHING_ROUND_TRIPS).clamp(MIN_WAIT, MAX_WAIT)
}

/// The path of a channel. Without a proven socket, its peer counts as relayed.
pub(crate) fn path(connection: &Connection, proven: Option<SocketAddr>) -> Path {
    let paths = connection.paths();
    if let Some(socket) = proven.filter(|_| paths.iter().any(|path| path.is_ip())) {
        return Path::Direct(socket);
    }
    let scope = paths.iter().find_map(|path| match path.remote_addr() {
        TransportAddr::Relay(relay) => Some(scope_of(relay)),
        _ => None,
    });
    Path::Relayed(scope.unwrap_or(Scope::Global))
}
