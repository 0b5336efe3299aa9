//! Bans, and the verdicts on peers.

use std::time::Duration;

use bytes::Bytes;
use kad_core::{BanTarget, NodeId, UnixTime};
use kad_net::admission::Rechecked;

use super::Node;
use crate::NodeError;
use crate::connectivity::saved_bans;

/// A ban of [`Node::ban`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ban {
    /// The node or the subnet.
    pub target: BanTarget,
    /// When the ban ends.
    pub until: UnixTime,
}

impl Node {
    /// Bans a node, an IP address or a [`Subnet`](crate::Subnet) for this time, which replaces the
    /// time of an earlier ban.
    ///
    /// The connections of a banned peer are closed, and it gets no answer, also through a relay. It
    /// has left the routing table when this method returns. If it held records with this node, a
    /// repair replaces its replicas after 10 to 60 s. The records that it has written stay; see
    /// [`DenyList`](crate::DenyList). Other nodes are not notified.
    ///
    /// A node with a data directory or its own store saves its bans, and logs a failure to do so.
    ///
    /// # Errors
    /// [`NodeError::TooManyBans`] at [`MAX_BANS`](crate::MAX_BANS) bans, or [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// The ban applies from the first poll on, but may not be saved.
    pub async fn ban(
        &self,
        target: impl Into<BanTarget>,
        duration: Duration,
    ) -> Result<Ban, NodeError> {
        let target = target.into();
        self.inner.gate.ban(target, duration)?;
        let until = saved_bans::end_of(duration, self.now());
        self.save_bans().await?;
        self.wait_for_exclusions().await?;
        Ok(Ban { target, until })
    }

    /// Lifts the [ban](Self::ban) of exactly this target, and returns whether it was in force. The
    /// bans of the deny list, and the revocations of a closed network, stay.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn unban(&self, target: impl Into<BanTarget>) -> Result<bool, NodeError> {
        let was_banned = self.inner.gate.unban(target.into());
        if was_banned {
            self.save_bans().await?;
        }
        Ok(was_banned)
    }

    /// The [bans](Self::ban) in force, ids before subnets. Those of the deny list are not included.
    #[must_use]
    pub fn bans(&self) -> Vec<Ban> {
        let now = self.now();
        let ban = |(target, remaining)| Ban {
            target,
            until: saved_bans::end_of(remaining, now),
        };
        self.inner.gate.bans().into_iter().map(ban).collect()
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
    pub async fn recheck_peers(&self) -> Result<Rechecked, NodeError> {
        let rechecked = self.inner.gate.recheck().await;
        self.wait_for_exclusions().await?;
        Ok(rechecked)
    }

    /// The [metadata](crate::Builder::metadata) that an admitted peer has presented last. It is kept
    /// for the contacts of the routing table, and for the last 1,024 other peers at least.
    #[must_use]
    pub fn metadata_of(&self, peer: NodeId) -> Option<Bytes> {
        if self.inner.gate.is_id_banned(peer) {
            return None;
        }
        self.inner.gate.metadata(peer)
    }

    /// The driver applies bans and verdicts before any later command.
    async fn wait_for_exclusions(&self) -> Result<(), NodeError> {
        self.inner.engine.inspect(|_| ()).await
    }

    async fn save_bans(&self) -> Result<(), NodeError> {
        let saved = self.inner.saved.upgrade().ok_or(NodeError::Stopped)?;
        if !saved.is_persistent() {
            return Ok(());
        }
        let storage = self.inner.storage.clone();
        let gate = self.inner.gate.clone();
        let now = self.now();
        let save = move || saved_bans::save(&saved, &storage, &gate, now);
        self.inner.environment.blocking(save).await
    }
}
