//! Dials peers: all socket addresses in parallel, and once for all requests that wait.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kad_core::limits::Source;
use kad_core::{Contact, NodeId};
use quinn::{ClientConfig, Endpoint};
use tokio::time::Instant;
use tracing::field;

use super::address::{NodeAddress, canonical};
use super::dual_stack;
use super::error::{QuicError, code};
use super::pool::{ConnectionGuard, PoolEntry, PooledConnection};
use super::state::TransportState;
use super::tls;
use super::{accept, admission};
use crate::nat::prefix::Family;
use crate::transport::WireAddress as _;

/// Delay before the next address is dialled too (RFC 8305, section 5, recommends 250 ms).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns the connection to a peer, and whether it was open already. Concurrent requests to one
/// address share one dial. It continues if they are dropped, as the connection will be useful.
pub(crate) async fn get_or_dial(
    state: &Arc<TransportState>,
    to: &Contact<NodeAddress>,
) -> Result<(ConnectionGuard, bool), QuicError> {
    if to.id == state.local {
        return Err(QuicError::SelfDial);
    }
    let mut receiver = match state.pool.lookup(to)? {
        PoolEntry::Open(open) => return Ok((open, true)),
        PoolEntry::Dialling(receiver) => receiver,
        PoolEntry::Dial(sender) => {
            let receiver = sender.subscribe();
            let pending = PendingDial(state.clone(), to.clone());
            state.tasks.spawn(async move {
                let PendingDial(state, to) = &pending;
                let result = dial(state, &to.address, Some(to.id)).await;
                // Removed first, so that a new request finds the connection itself or dials again.
                drop(pending);
                sender.send_replace(Some(result.map(Arc::new)));
            });
            receiver
        }
    };
    match receiver.wait_for(Option::is_some).await.as_deref() {
        Ok(Some(Ok(pooled))) => Ok((ConnectionGuard::clone(pooled), false)),
        Ok(Some(Err(error))) => Err(error.clone()),
        // The transport was closed before the dial had a result.
        _ => Err(QuicError::Closed),
    }
}

/// Removes a shared dial from the pool when dropped.
struct PendingDial(Arc<TransportState>, Contact<NodeAddress>);

impl Drop for PendingDial {
    fn drop(&mut self) {
        self.0.pool.remove_dial(self.1.id, &self.1.address);
    }
}

/// Returns a connection in an address family of `to`, as the peer will report the observed address
/// in that family. A connection in the other family is replaced and drains.
pub(crate) async fn get_or_dial_in_family(
    state: &Arc<TransportState>,
    to: &Contact<NodeAddress>,
) -> Result<ConnectionGuard, QuicError> {
    let same_family = |pooled: &ConnectionGuard| {
        to.address
            .socket_of(Family::of(pooled.address.ip()))
            .is_some()
    };
    match state.pool.get(&to.id).filter(same_family) {
        Some(open) => Ok(open),
        None if to.id == state.local => Err(QuicError::SelfDial),
        None => dial(state, &to.address, Some(to.id)).await,
    }
}

/// Opens a connection and adds it to the pool.
pub(crate) async fn dial(
    state: &Arc<TransportState>,
    address: &NodeAddress,
    expected: Option<NodeId>,
) -> Result<ConnectionGuard, QuicError> {
    let config = if state.probes_mtu() {
        &state.setup.probing_client
    } else {
        &state.setup.client
    };
    let (connection, peer) = connect(state, config, address, expected).await?;
    // A QUIC server does not migrate, so the peer has this address.
    let remote = canonical(connection.remote_address());
    let now = state.clock.now();
    state.address_book.insert(now, peer, remote);
    // The other address is passed on to peers only after a dial has confirmed it.
    if let Some(other) = address.socket_of(Family::of(remote.ip()).other()) {
        state.address_book.claim(now, peer, other);
    }
    add_to_pool(state, connection, peer)
}

/// Serves a connection that this node has dialled, and returns the connection to use for its peer.
pub(crate) fn add_to_pool(
    state: &Arc<TransportState>,
    connection: quinn::Connection,
    peer: NodeId,
) -> Result<ConnectionGuard, QuicError> {
    let remote = canonical(connection.remote_address());
    let pooled = PooledConnection::new(peer, connection, remote, true, Source::UNKNOWN);
    if state.tasks.is_closed() {
        return Err(QuicError::Closed);
    }
    let Some(usable) = state.pool.admit(&pooled) else {
        pooled.connection.close(code::UNUSED, b"");
        return Err(QuicError::PoolFull);
    };
    let open = state.connections.increment();
    state
        .tasks
        .spawn(accept::serve(state.clone(), pooled, open));
    state.extension.dialled(remote.ip());
    Ok(usable)
}

/// Connects to the first of these addresses that answers.
pub(crate) async fn connect(
    state: &TransportState,
    config: &ClientConfig,
    address: &NodeAddress,
    expected: Option<NodeId>,
) -> Result<(quinn::Connection, NodeId), QuicError> {
    let passes_uplink = state.limits.limit_loopback
        || address
            .sockets()
            .iter()
            .any(|socket| !socket.ip().is_loopback());
    let attempt = |socket: SocketAddr| async move {
        let endpoint = state.endpoint_for(socket.ip());
        let result = handshake(state, endpoint, config, socket, expected).await;
        if let (Err(_), Some(peer)) = (&result, expected) {
            state.address_book.remove(peer, socket);
        }
        result
    };
    let racing = async {
        let first = expected.map_or(Family::V6, |peer| {
            dual_stack::preferred_family(state.local, peer)
        });
        let mut order = address.dial_order(first);
        // An address family without a route counts as one without a socket.
        order.retain(|socket| !state.is_unroutable(socket.ip()));
        race(order, CONNECTION_ATTEMPT_DELAY, attempt)
            .await
            .map_err(|failures| {
                // The first of the most specific errors.
                let errors = failures.into_iter().rev().map(|(_, error)| error);
                errors
                    .max_by_key(specificity)
                    .unwrap_or(QuicError::NoSocket)
            })
    };
    let began = Instant::now();
    let dialled = within_limits(state, passes_uplink, racing).await;
    let (socket, (connection, peer)) = dialled.inspect_err(|error| {
        let peer = expected.map(field::debug);
        tracing::debug!(peer, %address, elapsed = ?began.elapsed(), %error, "a dial has failed");
    })?;
    state.counters.dialled.fetch_add(1, Relaxed);
    tracing::debug!(?peer, address = %socket, elapsed = ?began.elapsed(), "a dial has succeeded");
    Ok((connection, peer))
}

/// Dials within the handshake timeout and the limit on concurrent dials.
pub(crate) async fn within_limits<T>(
    state: &TransportState,
    passes_uplink: bool,
    dial: impl Future<Output = Result<T, QuicError>>,
) -> Result<T, QuicError> {
    let limit = state.limits.handshake_timeout;
    let result = tokio::time::timeout(limit, state.dials.run(passes_uplink, dial)).await;
    result.map_err(|_| {
        QuicError::unreachable(format_args!("the handshake timed out after {limit:?}"))
    })?
}

/// Happy Eyeballs (RFC 8305, section 5): the attempts start one after another, `stagger` apart or
/// as soon as an earlier one has failed. Returns the first success, or all failures.
pub(crate) async fn race<T: Copy, C, E, F: Future<Output = Result<C, E>>>(
    targets: Vec<T>,
    stagger: Duration,
    attempt: impl Fn(T) -> F,
) -> Result<(T, C), Vec<(T, E)>> {
    let mut waiting = targets.into_iter();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();
    loop {
        if let Some(target) = waiting.next() {
            let attempt = attempt(target);
            running.push(async move { (target, attempt.await) });
        } else if running.is_empty() {
            return Err(failures);
        }
        let ended = match waiting.len() {
            0 => running.next().await,
            _ => tokio::time::timeout(stagger, running.next())
                .await
                .unwrap_or(None),
        };
        match ended {
            Some((target, Ok(connected))) => return Ok((target, connected)),
            Some((target, Err(error))) => failures.push((target, error)),
            None => {}
        }
    }
}

/// Performs one handshake, without a timeout. Fails if the peer is not the `expected` node, is this
/// node itself, or is not admitted.
pub(crate) async fn handshake(
    state: &TransportState,
    endpoint: Option<Endpoint>,
    config: &ClientConfig,
    socket: SocketAddr,
    expected: Option<NodeId>,
) -> Result<(quinn::Connection, NodeId), QuicError> {
    let endpoint = endpoint.ok_or_else(|| {
        if state.tasks.is_closed() {
            QuicError::Closed
        } else {
            QuicError::NoSocket
        }
    })?;
    if let Some(peer) = expected {
        state
            .admission
            .gate
            .check_bans(state.peer_address(peer, socket))?;
    }

    // Register the destination before the first packet is sent, so that the reply is not mistaken
    // for unsolicited traffic.
    state.extension.contacting(socket.ip());
    // quinn drives the connection in the current span, which would keep the caller's span open.
    let connect = || endpoint.connect_with(config.clone(), socket, tls::SERVER_NAME);
    let connecting = state.tasks.span.in_scope(connect).map_err(|e| match e {
        quinn::ConnectError::EndpointStopping => QuicError::Closed,
        other => QuicError::unreachable(other),
    })?;
    drop(endpoint);
    let connection = connecting.await.map_err(|e| QuicError::from_dial(&e))?;

    let Some(found) = tls::peer_id(&connection) else {
        connection.close(code::WRONG_IDENTITY, b"");
        return Err(QuicError::OtherNetwork);
    };
    let error = match expected {
        _ if tls::is_earlier_release(&connection) => state.on_earlier_release(socket),
        // The peer has this node's key. It is either this node or a second process using the key.
        _ if found == state.local => {
            state.duplicates.check(&connection);
            QuicError::SelfDial
        }
        Some(expected) if found != expected => QuicError::WrongIdentity { expected, found },
        _ => {
            admission::admit(state, &connection, state.peer_address(found, socket)).await?;
            if !state.admit_process(&connection, found).await {
                return Err(QuicError::second_process());
            }
            return Ok((connection, found));
        }
    };

    connection.close(code::WRONG_IDENTITY, b"");
    state.counters.wrong_identity.fetch_add(1, Relaxed);
    Err(error)
}

/// How much an error says about the peer.
const fn specificity(error: &QuicError) -> u8 {
    match error {
        QuicError::Busy => 4,
        QuicError::WrongIdentity { .. } => 3,
        QuicError::OtherNetwork | QuicError::EarlierRelease | QuicError::Admission(_) => 2,
        QuicError::NoSocket => 0,
        _ => 1,
    }
}
