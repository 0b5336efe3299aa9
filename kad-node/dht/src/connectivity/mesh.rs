//! Keeps the connected peers of a closed network in the routing table.
//!
//! The transport restores lost paths by itself (`kad-net/src/peer/connect/links.rs`). Without a
//! PING, the state machine would skip such a peer for minutes, as it has failed recently.

use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Command, Contact, NodeId, outcome};
use kad_net::WireAddress as _;
use kad_net::quic::NodeAddress;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, sleep_until};

use crate::engine::handle::WeakDriverHandle;

/// Delay of the lookup after a new connection. Nodes that join at the same moment are in no
/// routing table yet when they look up their ids, so they find each other only by this lookup.
const LOOKUP_DELAY: Duration = Duration::from_secs(1);

/// Concurrent queries. Full: further connections wait.
const MAX_QUERIES: usize = 16;

/// Pings each peer that has connected and then looks for further peers, until the transport is
/// dropped.
pub(crate) async fn add_connected_peers(
    mut connected: broadcast::Receiver<Contact<NodeAddress>>,
    engine: WeakDriverHandle,
    local: NodeId,
) {
    let mut queries = FuturesUnordered::new();
    let mut lookup_at = None;
    loop {
        tokio::select! {
            Some(()) = queries.next() => {}
            received = connected.recv(), if queries.len() < MAX_QUERIES => {
                if received == Err(RecvError::Closed) {
                    return;
                }
                lookup_at.get_or_insert_with(|| Instant::now() + LOOKUP_DELAY);
                if let Ok(peer) = received && let Some(address) = NodeAddress::new(peer.address.sockets()) {
                    queries.push(engine.ping(Contact::new(peer.id, address)).map(drop).boxed());
                }
            }
            () = sleep_until(lookup_at.unwrap_or_else(Instant::now)), if lookup_at.is_some() => {
                lookup_at = None;
                let lookup = engine.ask::<outcome::Closest<NodeAddress>>(Command::FindNode { target: local.to_key() });
                queries.push(lookup.map(drop).boxed());
            }
        }
    }
}
