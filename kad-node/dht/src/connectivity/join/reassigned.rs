//! Decides about a node that answers at the remembered address of another node.
//!
//! Orchestrators and DHCP servers reuse addresses, also across deployments. One request in server
//! mode would merge two private or open networks of the same name for good. So this node greets only an id that it
//! knows, or a bootstrap node.

use std::sync::Arc;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Contact, Event};
use kad_net::quic::NodeAddress;
use tokio::sync::broadcast::{self, error::RecvError};

use super::BootstrapNodes;
use crate::engine::join_state::RecentContacts;
use crate::peer::{MAX_DIALS, identify_at};

/// Runs until the node stops. While [`MAX_DIALS`] addresses are examined, it ignores further
/// addresses, which the next heartbeat or attempt to join reports again.
pub(crate) async fn greet_at_reassigned_addresses(
    mut events: broadcast::Receiver<Event<NodeAddress>>,
    nodes: Arc<BootstrapNodes>,
    recent: RecentContacts,
) {
    let examine = async |address: NodeAddress| {
        if let Some(contact) = own_node_at(&address, &nodes, &recent).await {
            nodes.engine.ping(contact).await;
        }
        address
    };
    let mut addresses = Vec::new();
    let mut running = FuturesUnordered::new();
    loop {
        let event = tokio::select! {
            event = events.recv() => event,
            Some(ended) = running.next() => {
                addresses.retain(|address| *address != ended);
                continue;
            }
        };
        match event {
            Ok(Event::AddressReassigned(Contact { address, .. }))
                if addresses.len() < MAX_DIALS && !addresses.contains(&address) =>
            {
                addresses.push(address.clone());
                running.push(examine(address));
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// The node at an address, if it belongs to this deployment. A handshake adds no contact at either
/// end.
async fn own_node_at(
    address: &NodeAddress,
    nodes: &BootstrapNodes,
    recent: &RecentContacts,
) -> Option<Contact<NodeAddress>> {
    let contact = identify_at(&*nodes.transport, address).await.ok()?;
    if nodes.engine.has_met(contact.id, recent).await {
        return Some(contact);
    }
    tracing::debug!(id = %contact.id, %address, "an unknown node answers at the address of a known node");
    nodes.identify(nodes.find(address).await?).await.ok()
}
