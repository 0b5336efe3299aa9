//! Accepts connections and requests of peers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use quinn::{Endpoint, Incoming};

use super::error::code;
use super::extension::InboundConnection;
use super::pool::{Admission, Link};
use super::rpc::InboundRequest;
use super::state::{ConnectionPermit, TransportState};
use super::tasks::TaskToken;
use super::tls;
use crate::semaphore::Permit;

/// Accepts connections of peers until the endpoint is closed.
pub(crate) async fn listen(state: Arc<TransportState>, endpoint: Endpoint, alive: TaskToken) {
    while let Some(incoming) = endpoint.accept().await {
        let is_unsolicited = state.extension.handshake_started(incoming.remote_address());
        let Some(incoming) = admit(&state, incoming) else {
            continue;
        };
        let places = match incoming.remote_address_validated() {
            true => &state.proven,
            false => &state.unproven,
        };
        let Some(permit) = places.take(state.source(incoming.remote_address().ip())) else {
            refuse(&state, incoming);
            continue;
        };
        state.handshakes.fetch_add(1, Relaxed);
        tokio::spawn(handshake(
            state.clone(),
            incoming,
            is_unsolicited,
            permit,
            alive.clone(),
        ));
    }
}

/// Refuses a connection beyond the limits, before it costs any cryptography.
fn admit(state: &TransportState, incoming: Incoming) -> Option<Incoming> {
    let pending = state.handshakes.load(Relaxed);
    if pending >= state.limits.pending_handshakes {
        refuse(state, incoming);
        return None;
    }
    // Retired connections still have requests in progress. No more are accepted once there are as many as the pool
    // holds.
    if state.counters.connections.load(Relaxed) >= state.open_limit() {
        refuse(state, incoming);
        return None;
    }
    let from_there = || {
        state
            .unproven
            .held_by(state.source(incoming.remote_address().ip()))
    };
    if !incoming.remote_address_validated()
        && (pending >= state.limits.retry_above || from_there() >= UNPROVEN_OF_HOST)
    {
        state.counters.retries.fetch_add(1, Relaxed);
        // Allowed, since the address is not validated.
        if let Err(e) = incoming.retry() {
            e.into_incoming().ignore();
        }
        return None;
    }
    Some(incoming)
}

/// Concurrent handshakes from one address above which a Retry must prove the address. A node opens one or two at once,
/// so a forged address costs no more than these.
const UNPROVEN_OF_HOST: u64 = 2;

fn refuse(state: &TransportState, incoming: Incoming) {
    state.counters.refused.fetch_add(1, Relaxed);
    incoming.refuse();
}

async fn handshake(
    state: Arc<TransportState>,
    incoming: Incoming,
    is_unsolicited: bool,
    permit: Permit,
    alive: TaskToken,
) {
    // The handshake proves this address; later packets may come from elsewhere.
    let at = incoming.remote_address();
    let connected =
        tokio::time::timeout(state.limits.handshake_timeout, async { incoming.accept()?.await }).await;
    state.handshakes.fetch_sub(1, Relaxed);
    drop(permit);
    let Ok(Ok(connection)) = connected else {
        state.counters.refused.fetch_add(1, Relaxed);
        return;
    };
    let peer = match tls::peer_id(&connection) {
        Some(peer) if peer != state.local => peer,
        other => {
            if other.is_some() {
                (state.duplicates).note(&connection, state.local, Some(alive));
            }
            state.counters.wrong_identity.fetch_add(1, Relaxed);
            state.counters.refused.fetch_add(1, Relaxed);
            connection.close(code::WRONG_IDENTITY, b"");
            return;
        }
    };
    let inbound = InboundConnection {
        connection,
        peer,
        from: at,
        is_unsolicited,
    };
    let Some(connection) = state.extension.connected(inbound) else {
        return;
    };
    let source = state.source(at.ip());
    let link = Link::new(peer, connection, at, false, source);
    let open = ConnectionPermit::accepted(&state);
    let Some(open) = open.filter(|_| !matches!(state.pool.admit(&link), Admission::Refused)) else {
        state.counters.refused.fetch_add(1, Relaxed);
        link.connection.close(code::BUSY, b"");
        return;
    };
    state.counters.accepted.fetch_add(1, Relaxed);
    serve(state, link, open, alive).await;
}

/// Serves a dialled connection on a new task.
pub(crate) fn spawn(state: Arc<TransportState>, link: Arc<Link>, alive: TaskToken) {
    let open = ConnectionPermit::dialled(&state);
    tokio::spawn(serve(state, link, open, alive));
}

/// Accepts requests of one peer until its connection ends, or is retired and has no requests in progress.
async fn serve(state: Arc<TransportState>, link: Arc<Link>, _open: ConnectionPermit, alive: TaskToken) {
    let mut retiring = false;
    loop {
        let accepted = tokio::select! {
            biased;
            accepted = link.connection.accept_bi() => accepted,
            datagram = link.connection.read_datagram() => {
                // Peers send no datagrams here. They are read so that they take no memory.
                if datagram.is_err() {
                    break;
                }
                state.counters.unknown_streams.fetch_add(1, Relaxed);
                continue;
            }
            () = link.until_retired(), if !retiring => {
                retiring = true;
                continue;
            }
            () = tokio::time::sleep(LINGER), if retiring => {
                if link.is_idle() {
                    link.connection.close(code::UNUSED, b"");
                    break;
                }
                continue;
            }
        };
        let Ok((send, recv)) = accepted else {
            break;
        };
        let used = link.in_use();
        if used.is_shut() {
            break;
        }
        let mut asked = InboundRequest::new(state.clone(), used, send, recv);
        // A small request arrives with the packet that opens its stream and needs no task.
        match asked.read().now_or_never() {
            Some(true) => asked.deliver(),
            Some(false) => {}
            None => {
                tokio::spawn(read_on(asked, state.limits.stream_deadline, alive.clone()));
            }
        }
    }
    state.pool.remove(&link);
    state.extension.disconnected();
}

/// Reads the rest of a request, within the deadline. The limit on open streams bounds the number of these tasks.
async fn read_on(mut asked: InboundRequest, deadline: Duration, _alive: TaskToken) {
    match tokio::time::timeout(deadline, asked.read()).await {
        Ok(true) => asked.deliver(),
        Ok(false) => {}
        Err(_) => asked.refuse(code::TOO_SLOW),
    }
}

/// How long a retired connection stays open without requests, as some of the peer may be in flight: a few round trips.
const LINGER: Duration = Duration::from_secs(1);
