//! Asks the closest peers for their free space, and for their numbers of storing nodes.

use futures::future::join_all;
use kad_core::protocol::Space;

use super::Node;
use crate::NodeError;

impl Node {
    /// The number of storing machines that do not answer, and that no other machine can replace.
    pub(crate) async fn count_unreachable(&self) -> Result<usize, NodeError> {
        // A node that stores nothing keeps no count of its own.
        if !self.is_storing() {
            self.cluster().count_storing_nodes().await?;
        }
        let engine = &self.inner.engine;
        engine
            .inspect(kad_core::Kademlia::count_unreachable_nodes)
            .await
    }

    /// The answers of the k closest contacts.
    pub(super) async fn survey(&self) -> Result<Vec<Result<Space, NodeError>>, NodeError> {
        let mut contacts = self.peers().contacts().await?;
        contacts.sort_by_key(|(_, contact)| contact.id.distance(self.id().to_key()));
        contacts.truncate(self.inner.config.k);
        Ok(join_all(
            contacts
                .into_iter()
                .map(|(_, contact)| self.diagnostics().space(contact)),
        )
        .await)
    }
}
