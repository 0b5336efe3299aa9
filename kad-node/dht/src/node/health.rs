//! The health of a node's data: whether any one machine may now be lost.

use std::error::Error;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kad_core::outcome::{Repaired, ReplicaCensus};
use kad_core::record::MAX_RECORD;
use kad_core::replication::StoringNode;
use kad_core::{Command, ErrorChain, Event, Input, Kademlia, QueryError};
use kad_net::quic::NodeAddress;
use kad_store::StoreError;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::{Diagnostics, Node};
use crate::diagnostics::JoinState;
use crate::diagnostics::NotReady;
use crate::{JoinError, NodeError};

/// A repair that takes longer is probably transferring records, and the check reports its progress.
const QUICK_REPAIR: Duration = Duration::from_secs(3);

/// The longest wait for a node to join, and for a comparison that has found no difference yet.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of [`Diagnostics::health`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// What is wrong, the gravest first; empty if the node is healthy.
    pub problems: Vec<HealthProblem>,
    /// The records that lack replicas: all records of this node in a cluster, and a
    /// sample of its leases in an open network.
    pub census: ReplicaCensus,
    /// An estimate of the records that this node has yet to fetch.
    pub left_to_fetch: u64,
}

/// The verdict of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthState {
    /// Any one machine may now be lost.
    Healthy,
    /// The node works, but data lacks replicas, or that is not known yet.
    Degraded,
    /// The node cannot store records, or has not reached its network.
    Unhealthy,
}

/// A reason why a node is not healthy.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum HealthProblem {
    /// The store fails with this error.
    StoreFails(String),

    /// The node has no peers, because joining failed.
    NotJoined(JoinError),
    /// The node is [leaving](crate::cluster::Cluster::leave).
    Leaving,
    /// This number of records is damaged in this node's store, and not restored yet. If no node has
    /// them, write them again or [drop](super::LocalStore::drop_damaged) them.
    Damaged(u64),
    /// This number of records is at no other node.
    OneReplica(u64),
    /// This number of further records has fewer replicas than it should.
    UnderReplicated(u64),
    /// An application on this node has a problem with its data.
    Application(ApplicationProblem),
    /// About this number of records is left to fetch.
    Fetching(u64),
    /// The validator has postponed records that this node should hold.
    Postponed,
    /// One of the operator's machines does not answer, and no other one can replace it.
    Unreachable(StoringNode<NodeAddress>),
    /// The roster has this number of further voters, whose addresses this node does not know.
    Unmet(u64),
    /// Fewer than a majority of the voters answer. If they are lost for good, the cluster has to be
    /// [recovered](super::Cluster::recover).
    NoMajority,
    /// See [`NotReady::NoRoster`].
    NoRoster(usize),
    /// The node has left its cluster in an earlier run, and has not been asked to
    /// [`rejoin`](super::Cluster::rejoin).
    HasLeft,
    /// The node has no records and no peers. It may be a first node that was set up again, and that
    /// its network has not contacted yet.
    Alone,
    /// The node has lost its peers, or has not reached its bootstrap nodes, so that its writes have
    /// no quorum.
    CutOff,
    /// See [`NotReady::Full`].
    Full,
    /// See [`NotReady::WrongClock`].
    WrongClock,
    /// The comparison with the other nodes has not ended, or a node failed during it.
    Incomplete,
}

/// The problem of an application, such as a `files::pins::PinProblem` or a
/// `members::MemberProblem`. Two problems are equal if their messages are equal.
#[derive(Debug, Clone)]
pub struct ApplicationProblem {
    state: HealthState,
    cause: Arc<dyn Error + Send + Sync>,
}

impl ApplicationProblem {
    /// `state` is the verdict on a node with this problem.
    pub(crate) fn new(state: HealthState, cause: impl Error + Send + Sync + 'static) -> Self {
        Self {
            state,
            cause: Arc::new(cause),
        }
    }

    /// The problem, if it has the type `T`.
    #[must_use]
    pub fn downcast_ref<T: Error + 'static>(&self) -> Option<&T> {
        self.cause.downcast_ref()
    }
}

impl fmt::Display for ApplicationProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.cause, f)
    }
}

impl PartialEq for ApplicationProblem {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl Eq for ApplicationProblem {}

impl HealthProblem {
    /// The problem of an application, if it has the type `T`.
    #[must_use]
    pub fn downcast_ref<T: Error + 'static>(&self) -> Option<&T> {
        match self {
            Self::Application(problem) => problem.downcast_ref(),
            _ => None,
        }
    }
}

impl Health {
    /// The result of a check that a problem has ended early.
    fn of_problem(problem: HealthProblem) -> Self {
        Self {
            problems: vec![problem],
            census: ReplicaCensus::default(),
            left_to_fetch: 0,
        }
    }

    /// The verdict.
    #[must_use]
    pub fn state(&self) -> HealthState {
        match self.problems.first() {
            None => HealthState::Healthy,
            Some(HealthProblem::StoreFails(_) | HealthProblem::NotJoined(_)) => {
                HealthState::Unhealthy
            }
            Some(HealthProblem::Application(problem)) => problem.state,
            Some(_) => HealthState::Degraded,
        }
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
        })
    }
}

impl fmt::Display for HealthProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StoreFails(error) => write!(f, "the store fails: {error}"),
            Self::NotJoined(error) => write!(f, "the node has no peers: {error}"),
            Self::Application(problem) => problem.fmt(f),
            Self::Leaving => f.write_str("the node is leaving"),
            Self::Damaged(1) => f.write_str("1 record is damaged on this node's disk"),
            Self::Damaged(records) => {
                write!(f, "{records} records are damaged on this node's disk")
            }
            Self::OneReplica(1) => f.write_str("1 record has no replica on another node"),
            Self::OneReplica(records) => {
                write!(f, "{records} records have no replica on another node")
            }
            Self::UnderReplicated(1) => f.write_str("1 record has too few replicas"),
            Self::UnderReplicated(records) => write!(f, "{records} records have too few replicas"),
            Self::Fetching(1) => f.write_str("1 record is left to fetch"),
            Self::Fetching(records) => write!(f, "{records} records are left to fetch"),
            Self::Postponed => {
                f.write_str("the validator has postponed records that this node should hold")
            }
            Self::Unreachable(StoringNode { contact, .. }) => {
                write!(
                    f,
                    "node {} at {} does not answer",
                    contact.id, contact.address
                )
            }
            Self::Unmet(1) => f.write_str("1 further voter does not answer"),
            Self::Unmet(nodes) => write!(f, "{nodes} further voters do not answer"),
            Self::CutOff => {
                f.write_str("the node is cut off from its peers, so writes have no quorum")
            }
            Self::NoMajority => {
                f.write_str("too few voters answer, so reads and writes have no quorum")
            }
            Self::NoRoster(missing) => NotReady::NoRoster(*missing).fmt(f),
            Self::HasLeft => {
                f.write_str("the node has left its cluster, and stores nothing for it")
            }
            Self::Alone => f.write_str("the node has no peers"),
            Self::Full => NotReady::Full.fmt(f),
            Self::WrongClock => NotReady::WrongClock.fmt(f),
            Self::Incomplete => f.write_str("the comparison with the other nodes is not complete"),
        }
    }
}

impl Diagnostics<'_> {
    /// Compares this node's records with the other replicas, and starts to repair what is missing.
    ///
    /// The node is healthy if each of its records is fully replicated on reachable nodes, with at
    /// least two replicas, and nothing is left to fetch. A full node is replaced in the replica set
    /// by the next closest node, whereas an unreachable node keeps counting until it is
    /// [forgotten](super::Cluster::forget). In an open network, the check covers what is left to
    /// fetch, and the node's leased records in up to 16 regions of the key space.
    ///
    /// If the node runs the applications, the check also covers every chunk of every pinned file,
    /// including chunks that this node does not hold. No chunk is read, so damage is reported only
    /// after a read, the scrub or `Pins::verify` has found it.
    ///
    /// If nothing is missing, checking this node's records takes a few round trips, however many
    /// there are. A pinned chunk that is stored elsewhere adds 8 bytes of traffic per holder. If a
    /// repair is transferring records, the check returns after about 3 s with the progress so far.
    ///
    /// # Errors
    /// [`NodeError::Stopped`]; [`NodeError::Query`] if too many queries are running.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the repair.
    pub async fn health(self) -> Result<Health, NodeError> {
        // Report an unresponsive store immediately, because the checks below would block on it.
        if self.node.inner.storage.is_unresponsive()
            && let Some(error) = self.node.local_store().error()
        {
            return Ok(Health::of_problem(HealthProblem::StoreFails(
                ErrorChain(&error).to_string(),
            )));
        }

        let has_joined = timeout(CHECK_TIMEOUT, self.node.joined()).await.is_ok();

        // An unhealthy application ends the check. A milder problem or an error is held back in
        // `last_resort`, because the checks below may find its root cause.
        let mut last_resort = Ok(None);
        for application in &self.node.inner.applications {
            match application.before_health_check(self.node).await {
                Ok(Some(problem)) if problem.state == HealthState::Unhealthy => {
                    return Ok(Health::of_problem(HealthProblem::Application(problem)));
                }
                result if matches!(last_resort, Ok(None)) => last_resort = result,
                _ => {}
            }
        }

        // The replicas of a node that is about to get its vote are not those of a moment later.
        self.node.wait_until_settled(QUICK_REPAIR).await?;

        // Subscribe before comparing, to notice if the validator postpones a record meanwhile.
        let postponed = self.node.inner.policy.postponed();

        let (census, is_complete) = self.compare().await?;
        let (stats, unreachable, absent, is_leaving) = self
            .node
            .inner
            .engine
            .inspect(|machine| {
                let unreachable: Vec<_> = machine.unreachable_nodes().cloned().collect();
                let absent = machine.count_unreachable_nodes();
                (machine.stats(), unreachable, absent, machine.is_leaving())
            })
            .await?;

        // `unmet` counts the absent nodes that this node cannot name. Ignore them if this node has
        // stopped storing, because it may itself be the node that its peers are missing.
        let unmet = if self.node.is_storing() && !is_leaving {
            absent.saturating_sub(unreachable.len()) as u64
        } else {
            0
        };

        let storage = self.node.inner.storage.stats();

        // A full node has nothing left to fetch, because the next closest nodes take its place.
        // That does not apply to a node that only refuses records because a peer is over quota.
        let is_full = is_complete && storage.free_bytes_for_repair < MAX_RECORD as u64;
        let left_to_fetch = if is_full { 0 } else { stats.left_to_fetch };

        let store_fails =
            |error: Arc<StoreError>| HealthProblem::StoreFails(ErrorChain(&error).to_string());
        let mut problems = Vec::from_iter(self.node.local_store().error().map(store_fails));

        // A failed join is not a problem for a server whose peers are down or have left, because
        // the server can still serve its data.
        let had_peers = !unreachable.is_empty() || stats.contacts_added > 0 || storage.records > 0;
        let is_useless = stats.contacts == 0 && (self.node.is_client() || !had_peers);
        if is_useless && let JoinState::Failed(error) = self.node.join_state() {
            problems.push(HealthProblem::NotJoined(error));
        }
        problems.extend(is_leaving.then_some(HealthProblem::Leaving));

        let unless_zero =
            |count: u64, problem: fn(u64) -> HealthProblem| (count > 0).then(|| problem(count));
        let damaged = self.node.inner.reader.count_damaged() as u64;
        problems.extend(unless_zero(damaged, HealthProblem::Damaged));
        problems.extend(unless_zero(census.only_here, HealthProblem::OneReplica));
        problems.extend(unless_zero(
            census.under_replicated - census.only_here,
            HealthProblem::UnderReplicated,
        ));

        // The applications need to know whether the node is degraded, so take into account the
        // problems that are appended after theirs.
        let is_alone = stats.contacts == 0 && !self.is_standalone();
        let has_later_problem = left_to_fetch > 0
            || !unreachable.is_empty()
            || unmet > 0
            || is_alone
            || !matches!(last_resort, Ok(None));
        for application in &self.node.inner.applications {
            let is_degraded = has_later_problem || !problems.is_empty();
            match application.check_health(self.node, is_degraded).await {
                Ok(found) => problems.extend(found.into_iter().map(HealthProblem::Application)),
                Err(NodeError::Store(error)) => problems.insert(0, store_fails(error)),
                Err(error) => return Err(error),
            }
        }

        problems.extend(unless_zero(left_to_fetch, HealthProblem::Fetching));
        if postponed.has_changed().unwrap_or_default() {
            problems.push(HealthProblem::Postponed);
        }
        problems.extend(unreachable.into_iter().map(HealthProblem::Unreachable));
        problems.extend(unless_zero(unmet, HealthProblem::Unmet));

        if let Some(roster) = self.node.cluster().roster().await?.filter(|_| !is_useless) {
            problems.extend(match roster.deployment {
                None => Some(HealthProblem::NoRoster(roster.missing_founders)),
                Some(_) if !roster.has_majority => Some(HealthProblem::NoMajority),
                Some(_) => (roster.has_left && !is_leaving).then_some(HealthProblem::HasLeft),
            });
        }

        // In a cluster, `CutOff` would only repeat the unreachable nodes listed above.
        if !is_useless
            && !self.node.network_kind().has_roster()
            && self.node.inner.engine.inspect(Kademlia::is_cut_off).await?
        {
            problems.push(HealthProblem::CutOff);
        }

        // The remaining problems are reported only if nothing more specific was found.
        if problems.is_empty() && is_alone {
            problems.push(HealthProblem::Alone);
        }
        if problems.is_empty() {
            problems.extend(last_resort?.map(HealthProblem::Application));
        }
        if problems.is_empty() {
            problems.extend(if is_complete && has_joined {
                match self.ready_within(QUICK_REPAIR).await {
                    Ok(()) => None,
                    Err(NotReady::Full) => Some(HealthProblem::Full),
                    Err(NotReady::WrongClock) => Some(HealthProblem::WrongClock),
                    Err(_) => Some(HealthProblem::Incomplete),
                }
            } else {
                Some(HealthProblem::Incomplete)
            });
        }

        Ok(Health {
            problems,
            census,
            left_to_fetch,
        })
    }

    /// Counts the records of this node that lack replicas at other nodes, and transfers none.
    ///
    /// # Errors
    /// [`NodeError::Query`] with [`QueryError::Incomplete`] if the store fails;
    /// [`NodeError::Stopped`].
    pub async fn replicas(self) -> Result<ReplicaCensus, NodeError> {
        self.node.count(false).await
    }

    /// Runs a repair. Returns what is missing, and whether the repair has ended without a failure.
    /// The counts of a repair are exact, because it knows which peers refuse a record.
    async fn compare(self) -> Result<(ReplicaCensus, bool), NodeError> {
        // Without peers, every record has one replica, in any kind of network.
        let is_open =
            !self.node.network_kind().is_trusted() && self.stats().await?.core.contacts > 0;
        let mut repair = pin!(self.node.repair());
        let mut repaired = timeout(QUICK_REPAIR, &mut repair).await.ok().transpose()?;
        let counted = match repaired
            .and_then(|repaired| repaired.census)
            .filter(|_| !is_open)
        {
            Some(census) => census,
            None => match self.node.count(is_open).await {
                Err(NodeError::Query(QueryError::Incomplete)) => {
                    return Ok((ReplicaCensus::default(), false));
                }
                counted => counted?,
            },
        };
        if repaired.is_none() {
            let is_fetching = self.stats().await?.core.left_to_fetch > 0;
            let has_problem = is_fetching || counted.under_replicated > 0;
            let patience = if has_problem {
                Duration::ZERO
            } else {
                CHECK_TIMEOUT
            };
            repaired = timeout(patience, repair).await.ok().transpose()?;
        }
        let census = repaired
            .and_then(|repaired| repaired.census)
            .filter(|_| !is_open);
        Ok((
            census.unwrap_or(counted),
            repaired.is_some_and(|repaired| repaired.is_complete),
        ))
    }
}

impl Node {
    pub(crate) async fn count(&self, leased_only: bool) -> Result<ReplicaCensus, NodeError> {
        Ok(self
            .inner
            .engine
            .ask(Command::CountReplicas { leased_only })
            .await?
            .0)
    }

    /// Waits for the end of a repair that begins after this call.
    pub(super) async fn repair(&self) -> Result<Repaired, NodeError> {
        let mut events = self.events();
        let before = self
            .inner
            .engine
            .inspect(|machine| machine.stats().repairs)
            .await?;
        self.inner.engine.feed(Input::Repair).await?;
        loop {
            let event = tokio::select! {
                event = events.recv() => event,
                () = self.stopped() => Err(RecvError::Closed),
            };
            match event {
                Ok(Event::Repaired(repaired)) if repaired.number > before => return Ok(repaired),
                Ok(_) => {}
                Err(RecvError::Lagged(_)) => self.inner.engine.feed(Input::Repair).await?,
                Err(RecvError::Closed) => return Err(NodeError::Stopped),
            }
        }
    }
}
