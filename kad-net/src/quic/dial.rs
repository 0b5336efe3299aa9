//! Dials peers: all socket addresses in parallel, and once for all requests that wait.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kad_core::{Contact, NodeId, Source};
use quinn::{ClientConfig, Endpoint};
use tokio::sync::watch;

use super::accept;
use super::address::QuicAddress;
use super::address::canonical;
use super::dual_stack;
use super::error::{QuicError, code};
use super::pool::{Admission, Dialled, InUse, Link, Lookup};
use super::state::TransportState;
use super::tls;
use crate::nat::prefix::Family;
use crate::transport::WireAddress as _;

/// Returns the connection to a peer, and whether it was open already. Concurrent requests to one address share one
/// dial. It continues if they are dropped, as the connection will be useful.
pub(crate) async fn get_or_dial(
    state: &Arc<TransportState>,
    to: &Contact<QuicAddress>,
) -> Result<(InUse, bool), QuicError> {
    if let Some(open) = state.pool.open(&to.id) {
        return Ok((open, true));
    }
    if to.id == state.local {
        return Err(QuicError::Ourselves);
    }
    let wait = match state.pool.lookup(to.id, &to.address) {
        Lookup::Open(open) => return Ok((open, true)),
        Lookup::Full => return Err(QuicError::PoolFull),
        Lookup::Dialling(wait) => wait,
        Lookup::Dial(waiters, wait) => {
            let dial = Dial {
                state: state.clone(),
                to: to.clone(),
                waiters,
            };
            // Without a token the transport is closed, and the dial ends here.
            if let Some(alive) = state.tasks.token() {
                tokio::spawn(async move {
                    dial.run().await;
                    drop(alive);
                });
            }
            wait
        }
    };
    outcome(wait).await.map(|link| (InUse::clone(&link), false))
}

async fn outcome(mut wait: watch::Receiver<Dialled>) -> Result<Arc<InUse>, QuicError> {
    // A dial without a result was stopped when the transport closed.
    let dialled = wait
        .wait_for(Option::is_some)
        .await
        .map_err(|_| QuicError::Closed)?;
    dialled.clone().unwrap_or(Err(QuicError::Closed))
}

/// A shared dial. Dropping it removes it from the pool.
struct Dial {
    state: Arc<TransportState>,
    to: Contact<QuicAddress>,
    waiters: watch::Sender<Dialled>,
}

impl Dial {
    async fn run(self) {
        let result = dial(&self.state, &self.to.address, Some(self.to.id))
            .await
            .map(Arc::new);
        // Removed first, so that a new request finds the connection itself or dials again.
        self.state.pool.dial_ended(self.to.id, &self.to.address);
        self.waiters.send_replace(Some(result));
    }
}

impl Drop for Dial {
    fn drop(&mut self) {
        if self.waiters.borrow().is_none() {
            self.state.pool.dial_ended(self.to.id, &self.to.address);
        }
    }
}

/// The same over an address family of this address, as the peer will report the observed address in that family. A
/// connection in the other family finishes its requests.
pub(crate) async fn link_at(
    state: &Arc<TransportState>,
    to: &Contact<QuicAddress>,
) -> Result<InUse, QuicError> {
    let fits = |link: &InUse| {
        let family = Family::of(link.link().at.ip());
        let mut sockets = to.address.sockets().iter();
        sockets.any(|socket| Family::of(socket.ip()) == family)
    };
    match state.pool.open(&to.id).filter(fits) {
        Some(open) => Ok(open),
        None if to.id == state.local => Err(QuicError::Ourselves),
        None => dial(state, &to.address, Some(to.id)).await,
    }
}

/// Opens a connection and adds it to the pool.
pub(crate) async fn dial(
    state: &Arc<TransportState>,
    address: &QuicAddress,
    expected: Option<NodeId>,
) -> Result<InUse, QuicError> {
    let (connection, peer) = connect(state, &state.setup.client, address, expected).await?;
    // A QUIC server does not migrate, so the peer has this address.
    let at = canonical(connection.remote_address());
    let now = state.clock.now();
    state.reached.note(now, peer, at);
    // This address is passed on to others only after a successful dial.
    let family = Family::of(at.ip());
    let other = address
        .sockets()
        .iter()
        .find(|other| Family::of(other.ip()) != family);
    if let Some(other) = other {
        state.reached.claim(now, peer, *other);
    }
    let link = Link::new(peer, connection, at, true, Source::UNKNOWN);
    let Some(alive) = state.tasks.token() else {
        return Err(QuicError::Closed);
    };
    let held = link.in_use();
    let usable = match state.pool.admit(&link) {
        Admission::Admitted => held,
        Admission::Retired(survivor) => survivor,
        Admission::Refused => {
            link.connection.close(code::UNUSED, b"");
            return Err(QuicError::PoolFull);
        }
    };
    accept::spawn(state.clone(), link, alive);
    state.extension.dialled(at.ip());
    Ok(usable)
}

/// Connects to the first of these addresses that answers.
pub(crate) async fn connect(
    state: &TransportState,
    config: &ClientConfig,
    address: &QuicAddress,
    expected: Option<NodeId>,
) -> Result<(quinn::Connection, NodeId), QuicError> {
    let passes_uplink =
        state.limits.limit_loopback || address.sockets().iter().any(|socket| !socket.ip().is_loopback());
    let won = within_limits(state, passes_uplink, async {
        let first = expected.map_or(Family::V6, |peer| dual_stack::first_for(state.local, peer));
        let mut order = address.racing_order(first);
        // An address family without a route counts as one without a socket.
        order.retain(|socket| !state.is_unroutable(socket.ip()));
        let attempt = |socket: SocketAddr| async move {
            let endpoint = state.endpoint_for(socket.ip());
            let shaken = handshake(state, endpoint, config, socket, expected).await;
            if let (Err(_), Some(peer)) = (&shaken, expected) {
                state.reached.forget(peer, socket);
            }
            shaken
        };
        let won = race(order, STAGGER, attempt).await;
        won.map(|(_, won)| won).map_err(|failures| {
            let failures = failures.into_iter().map(|(_, error)| error);
            failures.reduce(most_specific).unwrap_or(QuicError::NoSocket)
        })
    });
    let won = won.await?;
    state.counters.dialled.fetch_add(1, Relaxed);
    Ok(won)
}

/// Dials within the handshake timeout and the limit on simultaneous dials.
pub(crate) async fn within_limits<T>(
    state: &TransportState,
    passes_uplink: bool,
    dial: impl Future<Output = Result<T, QuicError>>,
) -> Result<T, QuicError> {
    let limit = state.limits.handshake_timeout;
    match tokio::time::timeout(limit, state.dials.run(passes_uplink, dial)).await {
        Ok(dialled) => dialled.unwrap_or(Err(QuicError::Closed)),
        Err(_) => Err(QuicError::Unreachable {
            reason: format!("no handshake within {limit:?}"),
        }),
    }
}

/// Happy Eyeballs (RFC 8305, section 5): the attempts start one after another, `stagger` apart or as soon as an earlier
/// one has failed. Returns the first success, or all failures.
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
            Some((target, Ok(won))) => return Ok((target, won)),
            Some((target, Err(error))) => failures.push((target, error)),
            None => {}
        }
    }
}

/// One handshake, without a timeout. Fails if the peer is not the expected one, or is this node.
pub(crate) async fn handshake(
    state: &TransportState,
    endpoint: Option<Endpoint>,
    config: &ClientConfig,
    socket: SocketAddr,
    expected: Option<NodeId>,
) -> Result<(quinn::Connection, NodeId), QuicError> {
    let endpoint = endpoint.ok_or_else(|| {
        if state.tasks.token().is_none() {
            QuicError::Closed
        } else {
            QuicError::NoSocket
        }
    })?;
    // Before the first packet, so that the answer does not count as unsolicited.
    state.extension.contacting(socket.ip());
    let connecting = endpoint
        .connect_with(config.clone(), socket, tls::SERVER_NAME)
        .map_err(|e| match e {
            quinn::ConnectError::EndpointStopping => QuicError::Closed,
            other => QuicError::Unreachable {
                reason: other.to_string(),
            },
        })?;
    drop(endpoint);
    let connection = connecting.await.map_err(|e| QuicError::of_dial(&e))?;
    let Some(found) = tls::peer_id(&connection) else {
        connection.close(code::WRONG_IDENTITY, b"");
        return Err(QuicError::OtherNetwork);
    };
    let error = match expected {
        _ if found == state.local => {
            (state.duplicates).note(&connection, state.local, state.tasks.token());
            QuicError::Ourselves
        }
        Some(expected) if found != expected => QuicError::WrongIdentity { expected, found },
        _ => return Ok((connection, found)),
    };
    connection.close(code::WRONG_IDENTITY, b"");
    state.counters.wrong_identity.fetch_add(1, Relaxed);
    Err(error)
}

/// The error that says most about the peer.
fn most_specific(one: QuicError, other: QuicError) -> QuicError {
    let rank = |error: &QuicError| match error {
        QuicError::Busy => 5,
        QuicError::WrongIdentity { .. } => 4,
        QuicError::OtherNetwork => 3,
        QuicError::NoSocket => 0,
        _ => 1,
    };
    match rank(&one) >= rank(&other) {
        true => one,
        false => other,
    }
}

/// Delay before the next address is dialled too (RFC 8305, section 5, recommends 250 ms).
const STAGGER: Duration = Duration::from_millis(250);
