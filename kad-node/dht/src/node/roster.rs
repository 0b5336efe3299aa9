//! The roster of a cluster, and the changes that an operator asks for.

use std::time::Duration;

use kad_core::cluster::RosterStatus;
use kad_core::{Input, Kademlia, NodeId};
use kad_net::quic::NodeAddress;
use tokio::time::{Instant, sleep};

use super::{Cluster, Node};
use crate::NodeError;

/// The first pause between two looks at the roster. It doubles up to [`MAX_POLL_INTERVAL`].
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest wait for a change of the roster that copies no records.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a join waits for the vote of a new machine, which takes about ten round trips without records.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The roster of a cluster, as a node knows it.
pub type Roster = RosterStatus<NodeAddress>;

/// Why a cluster was not recovered. Nothing has changed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// Only a cluster has a roster.
    #[error("this node is not part of a cluster")]
    NotACluster,
    /// The node is a client, stores nothing, has left, or has no disk while the voters have disks.
    #[error("this node cannot be a voter")]
    CannotVote,
    /// A majority of the voters answers, so the cluster changes its roster by itself.
    #[error("a majority of the voters answers")]
    HasMajority,
    /// The store of this node would bring deleted pairs back. A voter that still runs can recover.
    #[error("the store of this node has missed a drop of tombstones")]
    Outdated,
    /// The node has stopped.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl Cluster<'_> {
    /// The roster as this node knows it; `None` outside a cluster. Asks no peer.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn roster(self) -> Result<Option<Roster>, NodeError> {
        self.node.inner.engine.inspect(Kademlia::roster).await
    }

    /// Continues a cluster whose majority is lost for good. This node and the voters that answer become
    /// the only voters. Returns the node ids of the voters that are given up.
    ///
    /// **Each write that none of the remaining voters has is lost.** If the other voters still run, they
    /// accept writes until they reach a remaining voter, and then join as learners. A node without a
    /// roster founds a cluster with the storing peers that answer.
    ///
    /// # Errors
    /// [`RecoverError`].
    pub async fn recover(self) -> Result<Vec<NodeId>, RecoverError> {
        let before = self.node.refresh_roster().await?;
        let before = before.ok_or(RecoverError::NotACluster)?;
        if !before.is_candidate {
            return Err(RecoverError::CannotVote);
        }
        let all_answer = before.machines.iter().all(|machine| machine.is_answering);
        if before.has_majority && (!before.is_recovering || all_answer) {
            return Err(RecoverError::HasMajority);
        }
        if before.is_outdated {
            return Err(RecoverError::Outdated);
        }

        self.node.inner.engine.feed(Input::Recover).await?;
        let after = self.node.wait_for_roster(CHANGE_TIMEOUT, |roster| {
            roster.is_settled && roster.has_majority
        });
        let after = after.await?.ok_or(RecoverError::NotACluster)?;

        let voters = before
            .machines
            .iter()
            .filter(|machine| machine.role.has_vote());
        let mut lost = Vec::from_iter(voters.map(|machine| machine.id));
        lost.retain(|&id| after.machines.iter().all(|machine| machine.id != id));
        lost.dedup();
        tracing::warn!(
            lost = lost.len(),
            "the cluster was recovered without its majority"
        );
        Ok(lost)
    }

    /// Lets a node that has [left](Self::leave) its cluster be a machine again. Its old records return to
    /// the cluster, unless they were overwritten or deleted there.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn rejoin(self) -> Result<(), NodeError> {
        self.node.inner.engine.feed(Input::Rejoin).await
    }
}

impl Node {
    /// Asks all machines for their state, and returns the roster once those that are up have answered.
    pub(crate) async fn refresh_roster(&self) -> Result<Option<Roster>, NodeError> {
        self.inner.engine.feed(Input::RefreshRoster).await?;
        self.poll(CHANGE_TIMEOUT, |machine| !machine.awaits_roster())
            .await?;
        self.cluster().roster().await
    }

    /// Returns the roster once it `is_wanted`, or as it is after the time limit; `None` outside a cluster.
    pub(crate) async fn wait_for_roster(
        &self,
        limit: Duration,
        is_wanted: impl Fn(&Roster) -> bool + Copy + Send + 'static,
    ) -> Result<Option<Roster>, NodeError> {
        self.poll(limit, move |machine| {
            machine.roster().is_none_or(|roster| is_wanted(&roster))
        })
        .await?;
        self.cluster().roster().await
    }

    /// Waits until this node has the place in its cluster that it can have now, or for the time limit.
    pub(crate) async fn wait_until_settled(&self, limit: Duration) -> Result<(), NodeError> {
        if !self.network_kind().has_roster() {
            return Ok(());
        }
        self.poll(limit, |machine| {
            machine.roster().is_none_or(|roster| {
                let lacks_peers = roster.deployment.is_some() || roster.missing_founders > 0;
                let is_stuck = lacks_peers && !roster.has_majority && !machine.awaits_roster();
                roster.is_settled || is_stuck
            })
        })
        .await
    }

    async fn poll(
        &self,
        limit: Duration,
        is_done: impl Fn(&Kademlia<NodeAddress>) -> bool + Copy + Send + 'static,
    ) -> Result<(), NodeError> {
        let started = Instant::now();
        let mut pause = FIRST_POLL_INTERVAL;
        while !self.inner.engine.inspect(is_done).await? && started.elapsed() < limit {
            sleep(pause).await;
            pause = (2 * pause).min(MAX_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Asks the cluster to let this node go. Returns the roster once it no longer lists the node, once
    /// the other voters cannot take over, or after the time limit.
    pub(super) async fn leave_roster(&self, limit: Duration) -> Result<Option<Roster>, NodeError> {
        if self.cluster().roster().await?.is_none() {
            return Ok(None);
        }

        let id = self.id();
        self.inner.engine.feed(Input::Forget { id }).await?;
        self.wait_for_roster(limit, move |roster| {
            roster.role.is_none() || !roster.can_go_on_without(id)
        })
        .await
    }
}
