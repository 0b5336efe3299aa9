//! Decides about a node that answers at the remembered address of another node.
//!
//! Orchestrators and DHCP servers reuse addresses, also across deployments. One request in server
//! mode would merge two networks of the same name for good. So this node greets only an id that it
//! knows, or a bootstrap node.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::protocol::{Request, Response};
use kad_core::{Address as _, Contact, Event, Kademlia, NodeId};
use kad_net::Transport as _;
use kad_net::quic::NodeAddress;
use kad_net::wire::Codec;
use parking_lot::Mutex;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::timeout;

use super::BootstrapNodes;
use crate::engine::join_state::RecentContacts;
use crate::peer::{MAX_DIALS, PeerErrorKind, identify_at};

/// The time limit for the request of a [`ClusterCheck`].
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Refuses a bootstrap node that has taken the address of a machine of this cluster, and counts
/// machines of its own. A machine that was set up again counts none, or has joined by itself.
pub(crate) struct ClusterCheck {
    codec: Codec,
    /// The refused node that the log has named last.
    logged: Mutex<Option<NodeId>>,
}

impl ClusterCheck {
    pub(crate) const fn new(codec: Codec) -> Self {
        Self {
            codec,
            logged: Mutex::new(None),
        }
    }

    pub(super) async fn run(
        &self,
        nodes: &BootstrapNodes,
        contact: &Contact<NodeAddress>,
    ) -> Result<(), PeerErrorKind> {
        let newcomer = contact.clone();
        let replaced = nodes
            .engine
            .inspect(move |machine| replaced_by(&newcomer, machine));
        let Some(replaced) = replaced.await.flatten() else {
            return Ok(());
        };

        match self.ask_for_count(nodes, contact).await {
            Some(Response::Space(space)) if space.storing_nodes > 1 => {}
            Some(_) => return Ok(()),
            None => return Err(PeerErrorKind::Timeout),
        }
        let logged = self.logged.lock().replace(contact.id);
        if logged != Some(contact.id) {
            tracing::warn!(
                address = %contact.address,
                "a bootstrap address may lead to another cluster now, and is ignored; give each \
                 deployment a network name of its own"
            );
        }
        Err(PeerErrorKind::OtherCluster(replaced))
    }

    /// Sends SPACE in client mode, so that neither node enters the routing table of the other.
    async fn ask_for_count(
        &self,
        nodes: &BootstrapNodes,
        contact: &Contact<NodeAddress>,
    ) -> Option<Response<NodeAddress>> {
        let now = nodes.environment.now();
        let frame = self.codec.encode_request(now, true, &Request::Space).ok()?;
        let answer = timeout(CHECK_TIMEOUT, nodes.transport.request(contact, frame));
        let answer = answer.await.ok()?.ok()?;
        self.codec
            .decode_response(now, answer.frame, &Request::Space)
            .ok()
    }
}

/// The storing node whose address an unknown node has taken.
fn replaced_by(newcomer: &Contact<NodeAddress>, machine: &Kademlia<NodeAddress>) -> Option<NodeId> {
    let machines = || machine.storing_nodes().iter().map(|node| &node.contact);
    if machine.table().get(newcomer.id).is_some() || machines().any(|known| known.id == newcomer.id)
    {
        return None;
    }
    let replaced = machines().find(|known| known.address.overlaps(&newcomer.address))?;
    Some(replaced.id)
}
