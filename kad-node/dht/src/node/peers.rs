//! The contacts of a node, its bans, and the verdicts on peers.

use std::time::Duration;

use bytes::Bytes;
use kad_core::{BanTarget, Contact, NodeId, UnixTime};
use kad_net::admission::{Rechecked, Secret};
use kad_net::quic::{NodeAddress, PathReport};

use super::{Node, PeerInfo};
use crate::NodeError;
use crate::connectivity::saved_bans;
use crate::peer::{Peer, identify};

/// A ban of [`Peers::ban`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ban {
    /// The node or the subnet.
    pub target: BanTarget,
    /// When the ban ends.
    pub until: UnixTime,
}

/// The routing table and the bans of a node, as returned by [`Node::peers`].
#[derive(Debug, Clone, Copy)]
pub struct Peers<'a> {
    pub(super) node: &'a Node,
}

impl Node {
    /// Lists, identifies and bans peers.
    #[must_use]
    pub const fn peers(&self) -> Peers<'_> {
        Peers { node: self }
    }
}

impl Peers<'_> {
    /// The contacts of the routing table with their measurements and metadata.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn list(self) -> Result<Vec<PeerInfo>, NodeError> {
        let gate = self.node.inner.gate.clone();
        self.node
            .inner
            .engine
            .inspect(move |machine| {
                let entries = machine.table().contacts();
                entries
                    .map(|entry| PeerInfo {
                        contact: entry.contact.clone(),
                        rtt: entry.rtt,
                        failures: entry.failures,
                        stores: entry.stores,
                        metadata: gate.metadata(entry.contact.id),
                    })
                    .collect()
            })
            .await
    }

    /// The contacts of the routing table, each with its bucket: the length in bits of the prefix
    /// shared with this node's id.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn contacts(self) -> Result<Vec<(u32, Contact<NodeAddress>)>, NodeError> {
        self.node
            .inner
            .engine
            .inspect(|machine| {
                let local = machine.local_id().to_key();
                let contacts = machine
                    .table()
                    .contacts()
                    .map(|entry| entry.contact.clone());
                let with_bucket = |contact: Contact<NodeAddress>| {
                    (contact.id.distance(local).leading_zeros(), contact)
                };
                contacts.map(with_bucket).collect()
            })
            .await
    }

    /// Finds the contact at an address.
    ///
    /// # Errors
    /// [`NodeError::Peer`] if no node answers there, or if it has another id than `peer` names, or
    /// belongs to another network.
    pub async fn identify(self, peer: &Peer) -> Result<Contact<NodeAddress>, NodeError> {
        Ok(identify(&self.node.inner.transport, peer).await?)
    }

    /// The path that requests to a peer take, with its current round-trip time. `None` without a
    /// QUIC connection, and in a closed network if the path has fallen silent, which takes up to
    /// 9 s to detect. It sends nothing.
    #[must_use]
    pub fn path_to(self, peer: NodeId) -> Option<PathReport> {
        self.node.inner.quic.as_ref()?.path_to(&peer)
    }

    /// The [metadata](crate::Builder::metadata) that an admitted peer has presented last. It is
    /// kept for the contacts of the routing table, and for the last 1,024 other peers at least.
    #[must_use]
    pub fn metadata(self, peer: NodeId) -> Option<Bytes> {
        if self.node.inner.gate.is_id_banned(peer) {
            return None;
        }
        self.node.inner.gate.metadata(peer)
    }

    /// Bans a node, an IP address or a [`Subnet`](crate::peers::Subnet) for this time, which
    /// replaces the time of an earlier ban.
    ///
    /// The connections of a banned peer are closed, and it gets no answer, also through a relay. It
    /// has left the routing table when this method returns. If it held records with this node, a
    /// repair replaces its replicas after 10 to 60 s. The records that it has written stay; see
    /// [`DenyList`](crate::local_store::DenyList). Other nodes are not notified.
    ///
    /// A node with a data directory or its own store saves its bans, and logs a failure to do so.
    ///
    /// # Errors
    /// [`NodeError::TooManyBans`] at [`MAX_BANS`](crate::peers::MAX_BANS) bans, or
    /// [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// The ban applies from the first poll on, but may not be saved.
    pub async fn ban(
        self,
        target: impl Into<BanTarget>,
        duration: Duration,
    ) -> Result<Ban, NodeError> {
        let target = target.into();
        self.node.inner.gate.ban(target, duration)?;
        let until = saved_bans::end_of(duration, self.node.now());
        self.save_bans().await?;
        self.wait_for_exclusions().await?;
        Ok(Ban { target, until })
    }

    /// Lifts the [ban](Self::ban) of exactly this target, and returns whether it was in force. The
    /// bans of the deny list, and the revocations of a closed network, stay.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn unban(self, target: impl Into<BanTarget>) -> Result<bool, NodeError> {
        let was_banned = self.node.inner.gate.unban(target.into());
        if was_banned {
            self.save_bans().await?;
        }
        Ok(was_banned)
    }

    /// The [bans](Self::ban) in force, ids before subnets. Those of the deny list are not included.
    #[must_use]
    pub fn bans(self) -> Vec<Ban> {
        let now = self.node.now();
        let ban = |(target, remaining)| Ban {
            target,
            until: saved_bans::end_of(remaining, now),
        };
        self.node.inner.gate.bans().into_iter().map(ban).collect()
    }

    /// Has the [rule](crate::Builder::admit_peers) judge all admitted peers again, 256 at a time.
    /// Call it when the state on which the rule depends has changed. A peer that loses its full
    /// access leaves the routing table, and repair replaces its replicas, as after a
    /// [ban](Self::ban). A refused peer is judged again at its next contact.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// If the future is dropped, some peers keep their earlier verdicts.
    pub async fn recheck(self) -> Result<Rechecked, NodeError> {
        let rechecked = self.node.inner.gate.recheck().await;
        self.wait_for_exclusions().await?;
        Ok(rechecked)
    }

    /// Replaces the [secret](crate::Builder::secret). Returns the number of connected peers that are refused
    /// because they do not prove it within 5 s.
    ///
    /// To change the secret without any refusal, give each node the old and the new line, and then give each
    /// the new line alone.
    ///
    /// # Errors
    /// [`NodeError::NoSecret`] and [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// If the future is dropped, peers with the old secret keep their connections.
    pub async fn change_secret(self, secret: Secret) -> Result<usize, NodeError> {
        if !self.node.inner.gate.has_secret() {
            return Err(NodeError::NoSecret);
        }
        let refused = self.node.inner.transport.change_secret(secret).await;
        self.wait_for_exclusions().await?;
        Ok(refused)
    }

    /// The driver applies bans and verdicts before any later command.
    async fn wait_for_exclusions(self) -> Result<(), NodeError> {
        self.node.inner.engine.inspect(|_| ()).await
    }

    async fn save_bans(self) -> Result<(), NodeError> {
        let saved = self.node.inner.saved.upgrade().ok_or(NodeError::Stopped)?;
        if !saved.is_persistent() {
            return Ok(());
        }
        let storage = self.node.inner.storage.clone();
        let gate = self.node.inner.gate.clone();
        let now = self.node.now();
        let save = move || saved_bans::save(&saved, &storage, &gate, now);
        self.node.inner.environment.blocking(save).await
    }
}
