//! Asks the closest peers for their free space, and for their numbers of storing nodes.

use futures::future::join_all;
use kad_core::NetworkKind;
use kad_core::protocol::Space;

use super::Node;
use crate::NodeError;

impl Node {
    /// Asks the k closest contacts how many storing nodes they count. In a cluster, a
    /// client that has just started should call this before it writes: it knows only the nodes that
    /// answer, and would want too few replicas while machines are down. The put of a file calls it
    /// by itself. Contacts that fail are ignored. Does nothing in the other kinds of network.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn count_storing_nodes(&self) -> Result<(), NodeError> {
        if self.network_kind() == NetworkKind::Cluster {
            self.survey().await?;
        }
        Ok(())
    }

    /// The number of storing machines that do not answer, and that no other machine can replace.
    pub(crate) async fn count_unreachable(&self) -> Result<usize, NodeError> {
        // A node that stores nothing keeps no count of its own.
        if !self.is_storing() {
            self.count_storing_nodes().await?;
        }
        let engine = &self.inner.engine;
        engine
            .inspect(kad_core::Kademlia::count_unreachable_nodes)
            .await
    }

    /// The answers of the k closest contacts.
    pub(super) async fn survey(&self) -> Result<Vec<Result<Space, NodeError>>, NodeError> {
        let mut contacts = self.contacts().await?;
        contacts.sort_by_key(|(_, contact)| contact.id.distance(self.id().to_key()));
        contacts.truncate(self.inner.config.k);
        Ok(join_all(contacts.into_iter().map(|(_, contact)| self.space(contact))).await)
    }
}
