//! The connections that carry tunnels. All tunnels to one service of one peer share a connection,
//! and tunnels from a node to itself need none.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kad_core::NodeId;
use kad_dht::net::ConnectError;
use kad_net::quic::{self, Admission, Connection, Listener, Protocol};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{Instant, sleep};

use super::error::{ServiceError, TunnelError};
use super::tunnel::Tunnel;
use crate::AppNode;

/// A connection without tunnels is closed once it has opened none for this long. Its keep-alives
/// would cost more than another handshake.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Tunnels from this node that wait to be accepted. Full: the caller waits.
const LOCAL_BACKLOG: usize = 32;

/// How long an unknown peer is looked up, and the pause between lookups. A node publishes its
/// addresses some seconds after it has joined, and both ends may be started at the same time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(9);
const LOOKUP_DELAY: Duration = Duration::from_secs(1);

/// How long the peer record of an unreachable peer is read again. A node that has just started
/// replaces its first relays, and publishes the change 2 s later.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(4);

/// The limits of the transport on connections and listeners bound both maps.
#[derive(Default)]
pub(super) struct Connections {
    outbound: Mutex<HashMap<(NodeId, Protocol), Arc<SharedConnection>>>,
    local: Mutex<HashMap<Protocol, mpsc::Sender<Tunnel>>>,
}

#[derive(Default)]
pub(super) struct SharedConnection {
    /// One caller dials, and the waiting callers share its result.
    pub(super) dialled: OnceCell<Result<Arc<Connection>, TunnelError>>,
    /// When the peer last opened a tunnel.
    pub(super) answered: Mutex<Option<Instant>>,
}

/// Accepts the callers of one protocol, including this node.
#[derive(Debug)]
pub(super) struct Acceptor {
    remote: Listener,
    local: mpsc::Receiver<Tunnel>,
}

pub(super) enum Caller {
    Remote(Arc<Connection>),
    Local(Tunnel),
}

impl Connections {
    pub(super) fn get(&self, peer: NodeId, protocol: Protocol) -> Arc<SharedConnection> {
        self.outbound
            .lock()
            .entry((peer, protocol))
            .or_default()
            .clone()
    }

    /// Makes the next caller dial again. Open tunnels keep the connection.
    pub(super) fn discard(&self, failed: &Arc<SharedConnection>) {
        self.outbound
            .lock()
            .retain(|_, shared| !Arc::ptr_eq(shared, failed));
    }

    pub(super) fn clear(&self) {
        self.outbound.lock().clear();
    }

    /// Never returns.
    pub(super) async fn close_unused(&self) {
        loop {
            sleep(IDLE_TIMEOUT / 4).await;
            self.outbound.lock().retain(|_, shared| {
                Arc::strong_count(shared) > 1
                    || shared
                        .connection()
                        .is_some_and(|connection| Arc::strong_count(connection) > 1)
                    || shared
                        .answered
                        .lock()
                        .is_some_and(|answered| answered.elapsed() < IDLE_TIMEOUT)
            });
        }
    }
}

impl SharedConnection {
    pub(super) fn connection(&self) -> Option<&Arc<Connection>> {
        self.dialled.get()?.as_ref().ok()
    }
}

impl Acceptor {
    /// `rule` gets a handle of the node that does not keep it running.
    pub(super) fn new(
        node: &AppNode,
        protocol: Protocol,
        rule: impl Fn(&AppNode, NodeId) -> Admission + Send + Sync + 'static,
    ) -> Result<Self, ServiceError> {
        let handle = node.for_background();
        let remote = node.listen_with(protocol.clone(), move |peer| rule(&handle, peer));
        let remote = remote.map_err(ServiceError::Listen)?;
        let (sender, local) = mpsc::channel(LOCAL_BACKLOG);
        let mut senders = node.services().state().connections.local.lock();
        senders.retain(|_, sender| !sender.is_closed());
        senders.insert(protocol, sender);
        Ok(Self { remote, local })
    }

    /// `None` once the node has stopped. Cancel-safe.
    pub(super) async fn accept(&mut self) -> Option<Caller> {
        tokio::select! {
            connection = self.remote.accept() => connection.map(Arc::new).map(Caller::Remote),
            tunnel = self.local.recv() => tunnel.map(Caller::Local),
        }
    }
}

/// Opens a tunnel to an acceptor of this node.
pub(super) async fn open_local(node: &AppNode, protocol: &Protocol) -> Result<Tunnel, TunnelError> {
    let sender = node
        .services()
        .state()
        .connections
        .local
        .lock()
        .get(protocol)
        .cloned();
    let [near, far] = Tunnel::local(node.id());
    sender
        .ok_or(TunnelError::NotListening)?
        .send(far)
        .await
        .map_err(|_| TunnelError::NotListening)?;
    Ok(near)
}

pub(super) async fn open_remote(connection: &Arc<Connection>) -> Result<Tunnel, TunnelError> {
    let stream = connection.open().await.map_err(|_| TunnelError::NoAnswer)?;
    Ok(Tunnel::remote(stream, connection.clone()))
}

/// Connects to a peer that may have just started.
pub(super) async fn dial(
    node: &AppNode,
    peer: NodeId,
    protocol: Protocol,
) -> Result<Arc<Connection>, TunnelError> {
    Ok(Arc::new(
        retry_while_starting(|| node.connect(peer, protocol.clone())).await?,
    ))
}

/// Repeats an attempt for some seconds while no usable address of its peer is found.
pub(super) async fn retry_while_starting<T, F>(attempt: impl Fn() -> F) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    let mut unknown_since = None;
    let mut known_since = None;
    loop {
        let started = Instant::now();
        match attempt().await {
            Err(ConnectError::NotFound { .. } | ConnectError::Stopped { .. })
                if unknown_since.get_or_insert_with(Instant::now).elapsed() < LOOKUP_TIMEOUT => {}
            Err(ConnectError::Transport(quic::ConnectError::Unreachable { .. }))
                if known_since.get_or_insert(started).elapsed() < UPDATE_TIMEOUT => {}
            result => return result,
        }
        sleep(LOOKUP_DELAY).await;
    }
}
