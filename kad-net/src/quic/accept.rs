//! Accepts connections and requests of peers.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use kad_core::NodeId;
use quinn::{Connection, ConnectionError, Endpoint, Incoming, ServerConfig};
use tokio::time::{Instant, timeout};
use tracing::field;

use super::address::canonical;
use super::error::{QuicError, code};
use super::extension::InboundConnection;
use super::gauge::GaugeGuard;
use super::pool::PooledConnection;
use super::state::TransportState;
use super::tasks::TaskToken;
use super::{admission, rpc, tls};
use crate::semaphore::Permit;

/// Concurrent handshakes from one host above which a Retry must validate the address. A node opens
/// one or two at a time, so a spoofed address costs no more than these.
const MAX_UNVALIDATED_PER_HOST: usize = 2;

/// How long a draining connection stays open without requests, as some of the peer may be in
/// flight: a few round trips.
const DRAIN_LINGER: Duration = Duration::from_secs(1);

/// Accepts connections of peers until the endpoint is closed. While few connections are open,
/// `probing` replaces the endpoint's configuration. A handshake and the admission of its peer may
/// take `handshake_timeout` together.
pub(crate) async fn listen(
    state: Arc<TransportState>,
    endpoint: Endpoint,
    probing: Option<Arc<ServerConfig>>,
    handshake_timeout: Duration,
    token: TaskToken,
) {
    while let Some(incoming) = endpoint.accept().await {
        // The handshake validates this address; later packets may come from elsewhere.
        let from = incoming.remote_address();
        let is_unsolicited = state.extension.handshake_started(from);
        let Some((incoming, permit)) = admit(&state, incoming) else {
            continue;
        };
        let config = probing.clone().filter(|_| state.probes_mtu());
        let pending = state.handshakes.increment();
        let tasks = &state.tasks;
        let state = state.clone();
        let token = token.clone();
        tasks.spawn_untracked(async move {
            let authenticated = handshake(&state, incoming, config, handshake_timeout).await;
            drop((pending, permit));
            let (connection, peer) = match authenticated {
                Ok(authenticated) => authenticated,
                Err(error) => return on_refused(&state, from, &error),
            };
            let inbound = InboundConnection {
                connection,
                peer,
                from,
                is_unsolicited,
            };
            connected(state, inbound).await;
            drop(token);
        });
    }
}

/// Applies the limits on handshakes, before a connection costs any cryptography.
fn admit(state: &TransportState, incoming: Incoming) -> Option<(Incoming, Permit)> {
    let limits = &state.limits;
    let pending = state.handshakes.get();
    let source = state.source(incoming.remote_address().ip());
    let permit = if pending >= limits.pending_handshakes
        || state.connections.get() >= state.max_connections()
    {
        None
    } else if incoming.remote_address_validated() {
        state.validated_handshakes.take(source)
    } else if pending < limits.retry_above
        && state.unvalidated_handshakes.held_by(source) < MAX_UNVALIDATED_PER_HOST
    {
        state.unvalidated_handshakes.take(source)
    } else {
        state.counters.retries.fetch_add(1, Relaxed);
        // quinn refuses a Retry only for validated addresses.
        if let Err(e) = incoming.retry() {
            e.into_incoming().ignore();
        }
        return None;
    };
    let Some(permit) = permit else {
        on_refused(
            state,
            incoming.remote_address(),
            &"too many connections or handshakes",
        );
        incoming.refuse();
        return None;
    };
    Some((incoming, permit))
}

/// Counts and logs a connection that this node has refused, or whose handshake has failed.
fn on_refused(state: &TransportState, address: SocketAddr, reason: &dyn fmt::Display) {
    state.counters.refused.fetch_add(1, Relaxed);
    tracing::debug!(address = %canonical(address), %reason, "a connection was not accepted");
}

/// Completes the handshake within its timeout and authenticates the peer. A peer that is not
/// admitted gets no further.
async fn handshake(
    state: &TransportState,
    incoming: Incoming,
    config: Option<Arc<ServerConfig>>,
    limit: Duration,
) -> Result<(Connection, NodeId), QuicError> {
    let from = incoming.remote_address();
    let connecting = match config {
        Some(config) => incoming.accept_with(config),
        None => incoming.accept(),
    };
    let started = Instant::now();
    let timed_out = |_| QuicError::unreachable("the handshake timed out");
    let connected = timeout(limit, async { connecting?.await }).await;
    let connection = connected
        .map_err(timed_out)?
        .map_err(|error| QuicError::from_dial(&error))?;
    let error = match tls::peer_id(&connection) {
        _ if tls::is_earlier_release(&connection) => state.on_earlier_release(from),
        Some(peer) if peer != state.local => {
            let left = limit.saturating_sub(started.elapsed());
            let admitting = admission::admit(state, &connection, state.peer_address(peer, from));
            timeout(left, admitting).await.map_err(timed_out)??;
            if !state.admit_process(&connection, peer).await {
                return Err(QuicError::second_process());
            }
            return Ok((connection, peer));
        }
        Some(_) => {
            state.duplicates.check(&connection);
            QuicError::SelfDial
        }
        None => QuicError::OtherNetwork,
    };
    state.counters.wrong_identity.fetch_add(1, Relaxed);
    connection.close(code::WRONG_IDENTITY, b"");
    Err(error)
}

/// Adds a connection to the pool and serves it, unless the extension takes it.
async fn connected(state: Arc<TransportState>, inbound: InboundConnection) {
    let peer = inbound.peer;
    let from = inbound.from;
    let Some(connection) = state.extension.connected(inbound) else {
        return;
    };
    let pooled = PooledConnection::new(peer, connection, from, false, state.source(from.ip()));
    let open = state.connections.try_increment(state.max_connections());
    let Some(open) = open.filter(|_| state.pool.admit(&pooled).is_some()) else {
        on_refused(&state, from, &QuicError::PoolFull);
        pooled.connection.close(code::BUSY, b"");
        return;
    };
    state.counters.accepted.fetch_add(1, Relaxed);
    tracing::debug!(?peer, address = %pooled.address, "a connection was accepted");
    serve(state, pooled, open).await;
}

/// Accepts requests of one peer until its connection ends or has drained.
pub(super) async fn serve(
    state: Arc<TransportState>,
    pooled: Arc<PooledConnection>,
    _open: GaugeGuard,
) {
    state.extension.pooled(&pooled);
    let peer = state.peer_address(pooled.peer, pooled.address);
    tokio::select! {
        biased;
        // Reservations and circuits end with the connection.
        () = state.admission.close_when_refused(&pooled.connection, peer) => {}
        () = serve_requests(&state, &pooled) => {}
    }
    let reason = pooled.connection.close_reason();
    tracing::debug!(
        peer = ?pooled.peer,
        address = %pooled.address,
        reason = reason.as_ref().map(|reason| field::display(close_reason(reason))),
        "a connection has ended"
    );
    state.admission.on_closed(&pooled.connection);
    state.duplicates.on_closed(&pooled.connection, pooled.peer);
    state.pool.remove(&pooled);
    state.extension.disconnected();
}

/// Why a connection was closed, without the reason phrase of its peer.
fn close_reason(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(close) => {
            format!("the peer closed it: {}", code::name(close.error_code))
        }
        ConnectionError::LocallyClosed => "this node closed it".to_owned(),
        other => QuicError::from_connection(other).to_string(),
    }
}

async fn serve_requests(state: &Arc<TransportState>, pooled: &Arc<PooledConnection>) {
    loop {
        let linger = async {
            pooled.draining_started().await;
            tokio::time::sleep(DRAIN_LINGER).await;
        };
        let accepted = tokio::select! {
            biased;
            accepted = pooled.connection.accept_bi() => accepted,
            datagram = pooled.connection.read_datagram() => {
                // An empty datagram is a ping. Others are read so that they take no memory.
                let Ok(datagram) = datagram else { break };
                state.counters.unknown_streams.fetch_add((!datagram.is_empty()).into(), Relaxed);
                continue;
            }
            () = linger => {
                if pooled.is_idle() {
                    pooled.connection.close(code::UNUSED, b"");
                    break;
                }
                continue;
            }
        };
        let Ok((send, recv)) = accepted else {
            break;
        };
        let guard = pooled.guard();
        if guard.is_closed() {
            break;
        }
        // A small request arrives with the packet that opens its stream and needs no task. The
        // limit on open streams bounds the number of tasks.
        let mut receive = Box::pin(rpc::receive(state.clone(), guard, send, recv));
        if receive.as_mut().now_or_never().is_none() {
            state.tasks.spawn(receive);
        }
    }
}
