//! Accepts connections and requests of peers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use kad_core::NodeId;
use quinn::{Connection, Endpoint, Incoming, ServerConfig};
use tokio::time::{Instant, timeout};

use super::error::code;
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
        let state = state.clone();
        let token = token.clone();
        tokio::spawn(async move {
            let authenticated = handshake(&state, incoming, config, handshake_timeout).await;
            let authenticated = match authenticated {
                Some((connection, peer)) if !state.admit_process(&connection, peer).await => None,
                authenticated => authenticated,
            };
            drop((pending, permit));
            let Some((connection, peer)) = authenticated else {
                state.counters.refused.fetch_add(1, Relaxed);
                return;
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
        state.counters.refused.fetch_add(1, Relaxed);
        incoming.refuse();
        return None;
    };
    Some((incoming, permit))
}

/// Completes the handshake within its timeout and authenticates the peer. A peer that is not
/// admitted gets no further.
async fn handshake(
    state: &TransportState,
    incoming: Incoming,
    config: Option<Arc<ServerConfig>>,
    limit: Duration,
) -> Option<(Connection, NodeId)> {
    let from = incoming.remote_address();
    let connecting = match config {
        Some(config) => incoming.accept_with(config),
        None => incoming.accept(),
    };
    let started = Instant::now();
    let connection = timeout(limit, connecting.ok()?).await.ok()?.ok()?;
    match tls::peer_id(&connection) {
        Some(peer) if peer != state.local => {
            let left = limit.saturating_sub(started.elapsed());
            let admitting = admission::admit(state, &connection, state.peer_address(peer, from));
            timeout(left, admitting).await.ok()?.ok()?;
            return Some((connection, peer));
        }
        Some(_) => state.duplicates.check(&connection),
        None => {}
    }
    state.counters.wrong_identity.fetch_add(1, Relaxed);
    connection.close(code::WRONG_IDENTITY, b"");
    None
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
        state.counters.refused.fetch_add(1, Relaxed);
        pooled.connection.close(code::BUSY, b"");
        return;
    };
    state.counters.accepted.fetch_add(1, Relaxed);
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
    state.admission.on_closed(&pooled.connection);
    state.duplicates.on_closed(&pooled.connection, pooled.peer);
    state.pool.remove(&pooled);
    state.extension.disconnected();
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
