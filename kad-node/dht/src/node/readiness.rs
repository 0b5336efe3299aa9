//! Whether a node can serve reads and writes now, and has its records. Unlike a health check, the
//! check of a ready node asks no peer.

use std::sync::Arc;
use std::time::Duration;

use kad_core::Input;
use kad_core::record::{MAX_CLOCK_SKEW, MAX_RECORD};
use kad_store::StoreError;
use tokio::time::{Instant, sleep};

use super::Diagnostics;
use crate::JoinError;
use crate::diagnostics::JoinState;

/// How long a check waits for a fetch, which mostly finds nothing missing. A probe of Kubernetes times
/// out after 1 s.
const QUICK_FETCH: Duration = Duration::from_millis(500);

/// The interval at which a check looks whether that fetch has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a node is not [ready](Diagnostics::ready).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum NotReady {
    /// The first attempt to join is running.
    #[error("the node is joining")]
    Joining,
    /// The node has no contact, because joining has failed.
    #[error("the node has no peers")]
    NotJoined(#[source] JoinError),
    /// Fewer than a majority of the storing nodes answer.
    #[error("too few storing nodes answer for a quorum")]
    NoQuorum,
    /// The node has no roster yet. It waits for this number of further nodes to found a cluster; with 0,
    /// it waits for the roster of a peer.
    #[error("{}", describe_founding(*.0))]
    NoRoster(usize),
    /// The node may lack records that it should hold.
    #[error("the node has yet to fetch its records")]
    Fetching,
    /// The node has no space for records that it should hold, and fewer than two other nodes have space.
    #[error("the node has no space for all its records")]
    Full,
    /// The clock of the node disagrees with its peers, so it refuses their records.
    #[error("the node cannot fetch its records, as its clock disagrees with its peers")]
    WrongClock,
    /// The store fails.
    #[error("the store fails")]
    Store(#[source] Arc<StoreError>),
    /// The node is leaving, or has stopped.
    #[error("the node is leaving or stopping")]
    Stopping,
}

impl NotReady {
    const fn needs_fetch(&self) -> bool {
        matches!(
            self,
            Self::NoRoster(0) | Self::Fetching | Self::Full | Self::WrongClock
        )
    }
}

pub(super) fn describe_founding(missing: usize) -> String {
    match missing {
        0 => "the node has yet to get the roster of its cluster".to_owned(),
        1 => "the node waits for 1 more storing node to found a cluster".to_owned(),
        _ => format!("the node waits for {missing} more storing nodes to found a cluster"),
    }
}

impl Diagnostics<'_> {
    /// Checks that the node should get requests, and that the next node may be restarted or replaced:
    /// it has joined or is the first node, its store works, a majority of the storing nodes has answered
    /// their latest requests, and it has its records. A node that is
    /// [degraded](super::HealthState::Degraded) can be ready, and so can a full node while two other nodes
    /// have space.
    ///
    /// A storing node has its records once it has compared its store with the other holders, and has
    /// fetched what was missing. It does so after each start, and after it has been without a majority
    /// or its store has failed. If nothing is missing, that takes a few round trips. A client has
    /// nothing to fetch. A machine of a cluster has to be
    /// a voter, unless it waits for its promotion while all voters answer. A damaged record counts as missing until one attempt to restore it has failed.
    ///
    /// While the node is not ready, a call hurries its next attempt to join or to fetch, and waits up
    /// to 0.5 s for a fetch.
    ///
    /// # Errors
    /// [`NotReady`].
    pub async fn ready(self) -> Result<(), NotReady> {
        self.ready_within(QUICK_FETCH).await
    }

    /// Like [`ready`](Self::ready), with another limit on the wait for a fetch.
    pub(super) async fn ready_within(self, limit: Duration) -> Result<(), NotReady> {
        let deadline = Instant::now() + limit;
        let mut result = self.check_ready().await;
        while result.as_ref().is_err_and(NotReady::needs_fetch) && Instant::now() < deadline {
            let hurried = self.node.inner.engine.feed(Input::CatchUp).await;
            hurried.map_err(|_| NotReady::Stopping)?;
            sleep(POLL_INTERVAL).await;
            result = self.check_ready().await;
        }
        result
    }

    async fn check_ready(self) -> Result<(), NotReady> {
        let node = self.node;
        if let Some(error) = node.local_store().error() {
            return Err(NotReady::Store(error));
        }

        // Read before the state machine, which would otherwise be seen as it was before the join.
        let join_state = node.join_state();
        let engine = &node.inner.engine;
        let state = engine.inspect(|machine| {
            (
                machine.is_leaving(),
                machine.has_majority(),
                machine.has_caught_up(),
                machine.stats().clock_offset,
                (machine.roster())
                    .filter(|roster| roster.deployment.is_none())
                    .map(|roster| roster.missing_founders),
            )
        });
        let Ok((false, has_majority, has_caught_up, clock_offset, missing_founders)) = state.await
        else {
            return Err(NotReady::Stopping);
        };

        match join_state {
            JoinState::Joining => return Err(NotReady::Joining),
            _ if has_majority => {}
            JoinState::Joined | JoinState::Alone if let Some(missing) = missing_founders => {
                return Err(NotReady::NoRoster(missing));
            }
            JoinState::Failed(error) => {
                engine.needs_peers.notify_waiters();
                return Err(NotReady::NotJoined(error));
            }
            JoinState::Joined | JoinState::Alone => return Err(NotReady::NoQuorum),
        }

        if !has_caught_up {
            let is_skewed = |offset: i64| offset.unsigned_abs() > MAX_CLOCK_SKEW.as_secs();
            return Err(if clock_offset.is_some_and(is_skewed) {
                NotReady::WrongClock
            } else if node.inner.storage.stats().free_bytes < MAX_RECORD as u64 {
                NotReady::Full
            } else {
                NotReady::Fetching
            });
        }
        if node.is_restoring() {
            return Err(NotReady::Fetching);
        }
        for application in &node.inner.applications {
            match application.has_caught_up(node).await {
                Ok(true) => {}
                Ok(false) => return Err(NotReady::Fetching),
                Err(_) => return Err(NotReady::Stopping),
            }
        }
        Ok(())
    }
}
