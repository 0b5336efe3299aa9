//! Lookup of one node by its id.

use bytes::Bytes;
use kad_core::outcome::{self, QueryStats};
use kad_core::{Command, Contact, NodeId, UnixTime};
use kad_net::peer_record::PeerRecord;
use kad_net::quic::NodeAddress;

use super::Node;
use crate::NodeError;

/// The addresses of a node, as reported by others. Only a handshake verifies them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeLocation {
    /// The node itself, if it answered during the lookup: it is in server mode and can be dialled
    /// there.
    pub contact: Option<Contact<NodeAddress>>,
    /// Its [metadata](crate::Builder::metadata), if it has introduced itself to this node.
    pub metadata: Option<Bytes>,
    /// The newest peer record that the nodes closest to its id hold. If it [has no
    /// addresses](PeerRecord::is_unreachable), the node has announced that it stops.
    pub peer_record: Option<PeerRecord<NodeAddress>>,
    /// When the peer record expires.
    pub expires: Option<UnixTime>,
    /// Requests and time that the lookup took.
    pub stats: QueryStats,
}

impl Node {
    /// Looks up a node: its contact, if it is in server mode, and the peer record that it has
    /// stored at the nodes closest to its id. `None` if neither is found.
    ///
    /// # Errors
    /// As for [`closest`](Self::closest).
    pub async fn find_node(&self, id: NodeId) -> Result<Option<NodeLocation>, NodeError> {
        let (
            outcome::Located {
                closest,
                peer_record,
            },
            stats,
        ) = self.inner.engine.ask(Command::Locate { id }).await?;
        let contact = closest.into_iter().find(|contact| contact.id == id);
        let scope = self.scope();
        let read =
            peer_record.and_then(|record| Some((PeerRecord::of(&record, scope)?, record.end())));
        let (peer_record, expires) = read.unzip();
        Ok(
            (contact.is_some() || peer_record.is_some()).then_some(NodeLocation {
                contact,
                metadata: self.peers().metadata(id),
                peer_record,
                expires,
                stats,
            }),
        )
    }
}
