//! Keeps the DHT connection to a linked peer on the best path.
//!
//! The connection does not migrate. A new connection replaces it in the pool, and the old one
//! finishes its requests. While the connection is open and unused, no timer runs.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{HEAD_START, Link};
use crate::peer::session::{Path, Traffic};
use crate::peer::{PeerNetwork, endpoint};
use crate::quic::address::is_virtual;
use crate::quic::dial;
use crate::quic::error::QuicError;

/// The shortest interval of checks of the connection, and so of dials over one path.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Follows the best path until the session ends.
pub(super) async fn best_path(network: &PeerNetwork, link: &Link) {
    let session = link.session();
    let mut best = session.best();
    loop {
        let path = best.borrow_and_update().clone();
        if session.is_ended() {
            return;
        }
        let Some(path) = path else {
            // The session holds the sender.
            let _ = best.changed().await;
            continue;
        };
        tracing::debug!(peer = %session.peer, kind = %path.kind(), to = %path.target(), "a link has a new path");
        let _in_use = path.mark_in_use(session);
        tokio::select! {
            _ = best.changed() => {}
            () = keep_connection(network, link, &path) => {}
            () = ping_after_silence(network, link, &path) => {}
        }
    }
}

/// Dials a connection over a path whenever the pool has none that uses the path.
async fn keep_connection(network: &PeerNetwork, link: &Link, path: &Path) {
    let peer = link.session().peer;
    let current = || {
        let pooled = network.transport.pool.get(&peer)?;
        (pooled.address == path.target()).then(|| pooled.connection.clone())
    };
    let is_missing = || !path.is_suspect() && current().is_none();
    let mut connected = link.connected.subscribe();
    let mut requested = link.requested.subscribe();
    loop {
        if is_missing() && path.connection.side().is_server() {
            sleep(HEAD_START + 2 * path.connection.rtt()).await;
        }
        if is_missing()
            && let Err(error) = connect(network, link, path.target()).await
        {
            tracing::debug!(%peer, %error, "a DHT connection could not be opened over the best path");
        }
        sleep(CHECK_INTERVAL).await;
        if let Some(connection) = current() {
            // A connection can leave the pool before it closes, which the next request reveals.
            tokio::select! {
                _ = connection.closed() => {}
                _ = connected.changed() => {}
                _ = requested.changed() => {}
            }
        }
    }
}

async fn connect(network: &PeerNetwork, link: &Link, to: SocketAddr) -> Result<(), QuicError> {
    let transport = &network.transport;
    let peer = link.session().peer;
    if !is_virtual(to.ip()) {
        return dial::dial(transport, &to.into(), Some(peer))
            .await
            .map(drop);
    }
    let config = endpoint::relayed_dht_config(&transport.setup);
    let handshake = dial::handshake(
        transport,
        network.relayed_endpoint(),
        &config,
        to,
        Some(peer),
    );
    let (connection, _) = dial::within_limits(transport, false, handshake).await?;
    dial::add_to_pool(transport, connection, peer).map(drop)
}

/// Pings the path when the connection gets no answer or is replaced. The session then detects a
/// dead path, or the peer a new address, without waiting for the next keep-alive.
async fn ping_after_silence(network: &PeerNetwork, link: &Link, path: &Path) {
    let traffic = || {
        let pooled = network.transport.pool.get(&link.session().peer)?;
        Some(Traffic::default().plus(&pooled.connection.stats()))
    };
    let ping = || {
        if traffic().is_some() {
            path.ping();
            link.session().wake();
        }
    };
    let mut connected = link.connected.subscribe();
    let mut requested = link.requested.subscribe();
    let mut before = None;
    loop {
        let is_replaced = timeout(CHECK_INTERVAL, connected.changed()).await.is_ok();
        let now = traffic();
        let is_unanswered = now
            .zip(before)
            .is_some_and(|(now, before)| now.is_unanswered_since(before));
        if is_replaced || is_unanswered {
            ping();
        } else if now == before {
            tokio::select! {
                _ = connected.changed() => ping(),
                _ = requested.changed() => {}
            }
        }
        // The request that ends a pause may already have left, so this is the earlier reading.
        before = now;
    }
}
