//! Making a contact of a node in the local network, after its id is verified.

use std::sync::Arc;

use kad_net::quic::NodeAddress;
use tokio::sync::watch;

use super::local_peers::LocalPeer;
use crate::engine::handle::WeakDriverHandle;
use crate::engine::join_state::{RecentContacts, TableState};
use crate::peer::identify_at;
use crate::transport::NodeTransport;

/// Makes contacts of local peers; tests replace it.
pub(crate) trait Dial: Send + Sync + 'static {
    /// Returns whether the peer answered with the announced id.
    fn dial(&self, peer: LocalPeer) -> impl Future<Output = bool> + Send;
}

pub(crate) struct Dialer {
    pub(crate) transport: Arc<NodeTransport>,
    pub(crate) engine: WeakDriverHandle,
    pub(crate) table_state: watch::Receiver<TableState>,
    /// If this is set, unknown ids are not dialled.
    pub(crate) only_known: Option<RecentContacts>,
}

impl Dial for Dialer {
    async fn dial(&self, peer: LocalPeer) -> bool {
        if let Some(recent) = &self.only_known
            && !self.engine.has_met(peer.id, recent).await
        {
            return false;
        }
        let Some(address) = NodeAddress::new(&peer.addresses) else {
            return false;
        };
        let contact = match identify_at(&*self.transport, &address).await {
            Ok(contact) if contact.id == peer.id => contact,
            _ => return false,
        };
        let is_isolated = *self.table_state.borrow() == TableState::Empty;
        if is_isolated {
            self.engine.bootstrap(vec![contact]).await.is_ok()
        } else {
            self.engine.ping(contact).await
        }
    }
}

#[cfg(test)]
mod tests {
    use kad_core::Keypair;
    use kad_net::memory::{Conditions, Network};

    use super::*;
    use crate::Node;

    #[tokio::test]
    async fn only_a_peer_with_the_announced_id_that_answers_is_accepted() {
        let network = Network::new(1, Conditions::default());
        let address = |n: u8| std::net::SocketAddr::from(([10, 0, 0, n], 4000));
        let keypair = |n: u8| Keypair::from_secret(&[n; 32]);
        let join = |n| network.join(keypair(n).node_id(), address(n));
        let start = |n| Node::builder().spawn_with(keypair(n), join(n));
        let own = start(1).await.unwrap();
        let peer = start(2).await.unwrap();
        // The transport answers the handshake, but no node takes requests.
        let unresponsive = join(3);
        let (_sender, table_state) = watch::channel(TableState::HasContacts);
        let dialer = Dialer {
            transport: crate::transport::admitting_all(join(4)),
            engine: own.for_tasks().0,
            table_state,
            only_known: None,
        };
        let dial = async |n, id| {
            dialer
                .dial(LocalPeer {
                    id,
                    addresses: vec![address(n)],
                    is_server: true,
                })
                .await
        };
        assert!(dial(2, peer.id()).await);
        assert!(!dial(2, keypair(5).node_id()).await, "another id");
        assert!(!dial(3, keypair(3).node_id()).await, "no answer");
        drop(unresponsive);
    }
}
