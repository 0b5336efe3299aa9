//! Takes a machine out of its network: [`Cluster::leave`] on a machine that works,
//! [`Cluster::forget`] for one that is gone.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kad_core::cluster::MachineStatus;
use kad_core::cluster::leaving::{NextRepair, Obstacle, Repairs, Resignation, check_space};
use kad_core::outcome::ReplicaCensus;
use kad_core::protocol::Space;
use kad_core::record::ReplicaClass;
use kad_core::replication::StoringNode;
use kad_core::replication::summary::EXPIRING_TTL;
use kad_core::{Command, Contact, Input, Key, Kind, NodeId, QueryError, UnixTime};
use kad_net::quic::NodeAddress;
use kad_store::{MAX_PAGE_RECORDS, Reader, Scan, StoreError};

use super::holders::{HolderCount, HolderCounter};
use super::roster::CHANGE_TIMEOUT;
use super::{Node, PutOptions, Roster};
use crate::NodeError;
use crate::engine::holdings::Check;

/// The interval at which the progress of leaving is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Requests to read replicas that each other holder gets at a time.
const PARALLEL_READS: usize = 8;

/// Keys that are in memory while their TTLs are handed over: 8 MiB.
const MAX_EXTENDED_KEYS: usize = 1 << 18;

/// Expiries are rounded up to 10 min, so that values with similar expiries are extended together.
const EXPIRY_STEP_SECS: u64 = 600;

/// The progress of [`Cluster::leave`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaveProgress {
    /// Records of this node whose replicas the other holders have read so far.
    pub verified: u64,
    /// Replicas that were sent so far. A record may need more than one.
    pub sent: u64,
    /// Records that lacked a replica at the start.
    pub total: u64,
}

/// Why a node could not leave. It stores records again, and has lost none.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveError {
    /// Records are only here, and no other storing node answers.
    #[error("no other storing node answers, so no other replica of {records} record{} was found", if *.records == 1 { "" } else { "s" })]
    NoOtherNode {
        /// The number of records that no other node holds.
        records: u64,
    },
    /// The other nodes have too little space for the records that are only here.
    #[error("the other nodes have too little space for {records} record{} that only this node \
             holds", if *.records == 1 { "" } else { "s" })]
    NoSpace {
        /// The number of records that no other node holds.
        records: u64,
        /// An estimate of their bytes.
        needed: u64,
        /// The bytes that the other nodes would accept.
        free: u64,
    },
    /// Too many remaining nodes of a cluster are down to take over the records by a majority.
    #[error(
        "{absent} of the {remaining} remaining nodes do not answer, so no majority can take over"
    )]
    MajorityAbsent {
        /// The number of storing nodes that do not answer.
        absent: usize,
        /// The number of storing nodes without this node.
        remaining: usize,
    },
    /// Too many remaining voters of a cluster are full, or have a wrong clock.
    #[error("too many of the other voters cannot copy its records")]
    VotersCannotCopy,
    /// Records are damaged here, and no other node has them. The error of the disk may pass.
    #[error("{records} damaged record{} cannot be handed over", if *.records == 1 { "" } else { "s" })]
    Damaged {
        /// The number of these records.
        records: u64,
    },
    /// The other nodes refused records, or failed.
    #[error("the other nodes did not take all records: replicas of {} are still missing", .0.under_replicated)]
    NotTaken(ReplicaCensus),
    /// The node has stopped, or its store fails.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl From<Obstacle> for LeaveError {
    fn from(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::NoOtherNode { records } => Self::NoOtherNode { records },
            Obstacle::NoSpace {
                records,
                needed,
                free,
            } => Self::NoSpace {
                records,
                needed,
                free,
            },
            Obstacle::MajorityAbsent { absent, remaining } => {
                Self::MajorityAbsent { absent, remaining }
            }
            Obstacle::VotersCannotCopy => Self::VotersCannotCopy,
            Obstacle::NotTaken(Some(census)) => Self::NotTaken(census),
            Obstacle::NotTaken(None) => Self::Node(QueryError::Incomplete.into()),
        }
    }
}

/// Why a node could not be forgotten.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ForgetError {
    /// The id is not one of the [`storing_nodes`](Cluster::storing_nodes).
    #[error("{0} is not one of the storing nodes that this node counts")]
    Unknown(NodeId),
    /// The node answers, and would count again immediately.
    #[error("node {0} still answers")]
    Answers(NodeId),
    /// Without a majority of its voters, a cluster can only be [recovered](Cluster::recover).
    #[error("too few voters answer to change the roster")]
    NoMajority,
    /// The node is still a voter. It is removed once the others have copied its records.
    #[error("too many of the other voters cannot copy its records")]
    NotTaken,
    /// This node has stopped.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// Makes a leaving node store records again, unless it has left.
struct ResumeOnDrop<'a>(Option<&'a Node>);

impl Drop for ResumeOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(node) = self.0 {
            node.inner
                .engine
                .feed_soon(Input::SetLeaving { is_leaving: false });
            node.inner.engine.feed_soon(Input::Rejoin);
        }
    }
}

/// The set of storing nodes, as returned by [`Node::cluster`]. Only a cluster keeps such a set, but
/// a node can [`leave`](Self::leave) any kind of network.
#[derive(Debug, Clone, Copy)]
pub struct Cluster<'a> {
    pub(super) node: &'a Node,
}

impl Node {
    /// Lists the storing nodes, and takes this node or a lost node out of the network.
    #[must_use]
    pub const fn cluster(&self) -> Cluster<'_> {
        Cluster { node: self }
    }
}

impl Cluster<'_> {
    /// Hands all records over to the other nodes, which then stop counting this node as a holder.
    /// Call [`shutdown`](Node::shutdown) next. Until then, the node serves reads but accepts no
    /// records. In a cluster, it votes until the other voters have copied its records, and after a restart
    /// it is no machine unless it is asked to [`rejoin`](Self::rejoin).
    ///
    /// In a trusted network, the other holders first read their replicas of this node's records, so
    /// that no damaged one counts. The call succeeds once every record is stored, with the TTL
    /// that it has here, on all nodes that should hold it and have space, and on at least one node.
    /// Leases are handed over as ordinary records, which expire unless another node leases them.
    /// Records that an application keeps for a whole closed network do not expire. `progress` must
    /// not block.
    ///
    /// # Errors
    /// [`LeaveError::NoOtherNode`] and [`LeaveError::NoSpace`] before anything is sent;
    /// [`LeaveError::MajorityAbsent`], [`LeaveError::VotersCannotCopy`], [`LeaveError::NotTaken`],
    /// [`LeaveError::Damaged`]. The node then stores records again.
    ///
    /// # Cancel safety
    /// Dropping the future makes the node store records again. Replicas that were sent stay.
    pub async fn leave(
        self,
        mut progress: impl FnMut(LeaveProgress) + Send,
    ) -> Result<ReplicaCensus, LeaveError> {
        // Wait for the join, so that the node knows its peers. If the join fails, the checks below
        // decide whether the node can leave.
        let _ = self.node.joined().await;
        let pushed_before = self.node.diagnostics().stats().await?.core.records_pushed;

        // Stop accepting records. The guard reverts this if the call fails or is cancelled.
        let mut resume = ResumeOnDrop(Some(self.node));
        self.node
            .inner
            .engine
            .feed(Input::SetLeaving { is_leaving: true })
            .await?;

        let mut verified = 0;
        if self.node.network_kind().is_trusted() {
            verified = self.verify_other_replicas(&mut progress).await?;
        }
        let before = self.node.diagnostics().replicas().await?;
        self.check_space_for(before.only_here).await?;
        self.give_up_vote().await?;

        let total = before.under_replicated;
        let mut repairs = Repairs::of_leaving_node();
        let mut census = loop {
            let mut repair = pin!(self.node.repair());
            let repaired = loop {
                let sent =
                    self.node.diagnostics().stats().await?.core.records_pushed - pushed_before;
                progress(LeaveProgress {
                    verified,
                    sent,
                    total,
                });
                if let Ok(repaired) = tokio::time::timeout(PROGRESS_INTERVAL, &mut repair).await {
                    break repaired?;
                }
            };

            match repairs.on_repaired(repaired)? {
                NextRepair::After(pause) => tokio::time::sleep(pause).await,
                NextRepair::Done(census) => break census,
            }
        };

        // The census leaves damaged records out. Another node has each record that can be restored.
        if self.node.inner.reader.count_damaged() > 0 {
            let records = self.node.restore_now().await? as u64;
            if records > 0 {
                return Err(LeaveError::Damaged { records });
            }
        }

        self.hand_over_ttls(census).await?;
        for application in &self.node.inner.applications {
            application.before_leave(self.node).await?;
        }

        census.sent = self.node.diagnostics().stats().await?.core.records_pushed - pushed_before;
        self.notify_gone(self.node.id()).await?;
        resume.0 = None;
        Ok(census)
    }

    /// Waits until the other voters of a cluster have taken over.
    async fn give_up_vote(self) -> Result<(), LeaveError> {
        let records = || self.node.inner.storage.stats().records;
        let mut resignation = Resignation::new(self.node.id());

        // The other voters are not asked for a change that cannot end.
        if let Some(roster) = self.node.refresh_roster().await? {
            resignation.is_done(&roster, records())?;
        }
        while let Some(roster) = self.node.leave_roster(CHANGE_TIMEOUT).await? {
            if resignation.on_waited(&roster, records())? {
                break;
            }
        }
        Ok(())
    }

    /// Like [`leave`](Self::leave), but checks nothing and hands nothing over. Records that only this
    /// node holds are lost to the network. Returns the number of nodes that were notified.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn leave_now(self) -> Result<usize, NodeError> {
        let leaving = Input::SetLeaving { is_leaving: true };
        self.node.inner.engine.feed(leaving).await?;
        self.node.leave_roster(CHANGE_TIMEOUT).await?;
        self.notify_gone(self.node.id()).await
    }

    /// Stops counting a machine that is gone for good, here and on the other machines that answer.
    /// Returns the number of these. Puts then want one replica fewer, and the
    /// [`health`](super::Diagnostics::health) no longer waits for the machine. If it returns, it
    /// counts again.
    ///
    /// # Errors
    /// [`ForgetError::Unknown`], [`ForgetError::Answers`], [`ForgetError::NoMajority`], or
    /// [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// Some machines may not have been notified; call it on these.
    pub async fn forget(self, id: NodeId) -> Result<usize, ForgetError> {
        let roster = self.node.refresh_roster().await?;
        let mut machines = roster.iter().flat_map(|roster| &roster.machines);
        let machine = machines.find(|machine| machine.id == id && id != self.node.id());
        let mut nodes = self.storing_nodes().await?.into_iter();
        let address = match (machine, nodes.find(|node| node.contact.id == id)) {
            (Some(machine), _) => machine.address.clone(),
            (None, Some(node)) => Some(node.contact.address),
            (None, None) => return Err(ForgetError::Unknown(id)),
        };
        if let Some(address) = address
            && self.node.ping(Contact::new(id, address)).await.is_ok()
        {
            return Err(ForgetError::Answers(id));
        }
        if roster.is_some_and(|roster| !roster.has_majority) {
            return Err(ForgetError::NoMajority);
        }

        self.node.inner.engine.feed(Input::Forget { id }).await?;
        let notified = self.notify_gone(id).await?;
        let is_removed =
            move |roster: &Roster| roster.machines.iter().all(|machine| machine.id != id);
        let roster = self.node.wait_for_roster(CHANGE_TIMEOUT, is_removed);
        let is_stuck = |roster: Roster| {
            let is_voter = |machine: &MachineStatus<_>| machine.id == id && machine.role.has_vote();
            !roster.is_changing() && roster.machines.iter().any(is_voter)
        };
        if roster.await?.is_some_and(is_stuck) {
            return Err(ForgetError::NotTaken);
        }
        Ok(notified)
    }

    /// The other machines that count as storing nodes, whether they answer or not; empty in an open
    /// network. In a cluster, they are the voters of the [`roster`](Self::roster).
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn storing_nodes(self) -> Result<Vec<StoringNode<NodeAddress>>, NodeError> {
        self.node
            .inner
            .engine
            .inspect(|machine| machine.storing_nodes().to_vec())
            .await
    }

    /// Asks the machines of a cluster for their roster. A node does so by itself every 10 s; call this
    /// for a current list directly after machines have left. Machines that fail are ignored. Does nothing
    /// in the other kinds of network.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn count_storing_nodes(self) -> Result<(), NodeError> {
        self.node.refresh_roster().await.map(drop)
    }

    /// Lets the other holders read their replicas of this node's records, so that the census counts
    /// no damaged replica. Returns the number of records.
    async fn verify_other_replicas(
        self,
        progress: &mut (impl FnMut(LeaveProgress) + Send),
    ) -> Result<u64, NodeError> {
        let counter = |check| HolderCounter::new(self.node, check, 1).without(self.node.id());
        let (of_values, of_others) = (counter(Check::Read), counter(Check::ReadMutable));
        let mut verified = 0;
        let mut scan = Some(Scan::all(MAX_PAGE_RECORDS));
        while let Some(page) = scan {
            let (entries, next) = self
                .node
                .read_store(move |reader| reader.entries(&page))
                .await?;
            let (mut values, mut others) = (Vec::new(), Vec::new());
            for (slot, entry) in entries {
                match slot.kind {
                    _ if entry.replicas == ReplicaClass::Shared => continue,
                    Kind::Immutable => values.push(slot.key),
                    _ => others.push(slot.key),
                }
                verified += 1;
            }
            others.dedup();
            verify(&of_values, &values).await?;
            verify(&of_others, &others).await?;
            progress(LeaveProgress {
                verified,
                sent: 0,
                total: 0,
            });
            scan = next.map(|slot| page.after(slot));
        }
        Ok(verified)
    }

    /// Extends each value at its holders until its expiry here. A holder that has missed a TTL
    /// extension lists the same mark until shortly before its replica expires, so the census has
    /// not found it.
    async fn hand_over_ttls(self, mut census: ReplicaCensus) -> Result<(), LeaveError> {
        let options = PutOptions::default().quorum(1);
        let mut scan = Some(Scan::all(MAX_PAGE_RECORDS));
        while let Some(from) = scan {
            let now = self.node.now();
            let (groups, next) = self
                .node
                .read_store(move |reader| values_by_expiry(reader, from, now))
                .await?;
            for ((replicas, expiry), keys) in groups {
                let outcomes = self
                    .node
                    .extend_ttl(keys, replicas, expiry, options)
                    .await?
                    .outcomes;
                census.under_replicated += outcomes
                    .iter()
                    .filter(|(_, outcome)| outcome.is_err())
                    .count() as u64;
            }
            scan = next;
        }
        match census.under_replicated {
            0 => Ok(()),
            _ => Err(LeaveError::NotTaken(census)),
        }
    }

    /// Fails if the other nodes cannot take this number of records of average size.
    async fn check_space_for(self, records: u64) -> Result<(), LeaveError> {
        if records == 0 {
            return Ok(());
        }
        let closest = match self.node.closest_holders(self.node.id().to_key()).await {
            Ok(closest) => closest,
            Err(NodeError::Query(
                QueryError::NoContacts | QueryError::Unanswered | QueryError::NotAdmitted,
            )) => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        let spaces = join_all(
            closest
                .into_iter()
                .map(|contact| self.node.diagnostics().space(contact)),
        )
        .await;
        let free = spaces.into_iter().flatten().map(|space| space.free);
        let storage = self.node.inner.storage.stats();
        let record_bytes = storage.bytes / storage.records.max(1);
        Ok(check_space(records, record_bytes, free)?)
    }

    /// Notifies the other storing nodes that a node is gone, and returns the number that answered.
    async fn notify_gone(self, id: NodeId) -> Result<usize, NodeError> {
        let notify = |StoringNode { contact, .. }| {
            self.node
                .inner
                .engine
                .ask::<Space>(Command::Forget { contact, id })
        };
        let others = self.storing_nodes().await?.into_iter();
        let others = others.filter(|node| node.contact.id != id);
        let answers = join_all(others.map(notify)).await;
        Ok(answers.iter().flatten().count())
    }
}

/// Lets the holders of these ascending keys read their replicas.
async fn verify(counter: &HolderCounter<'_>, keys: &[Key]) -> Result<(), NodeError> {
    let batches = keys.chunks(MAX_PAGE_RECORDS / PARALLEL_READS);
    let counts = try_join_all(batches.map(|keys| counter.count(keys))).await?;

    // The census would rely on a replica that its holder has failed to read.
    let is_unverified = |count: &HolderCount| count.holders == 0 && count.failed > 0;
    if counts.iter().flatten().any(is_unverified) {
        return Err(QueryError::Unanswered.into());
    }
    Ok(())
}

/// Keys of values by their replica class and their expiry.
type ExpiryGroups = BTreeMap<(ReplicaClass, UnixTime), Vec<Key>>;

/// Reads about [`MAX_EXTENDED_KEYS`] values that are not about to expire, and returns the scan of
/// the rest.
fn values_by_expiry(
    reader: &Reader,
    mut scan: Scan,
    now: UnixTime,
) -> Result<(ExpiryGroups, Option<Scan>), StoreError> {
    let mut groups = ExpiryGroups::new();
    let mut keys = 0;
    let soon = now + EXPIRING_TTL;
    while keys < MAX_EXTENDED_KEYS {
        let (entries, next) = reader.entries(&scan)?;
        for (slot, entry) in entries {
            if slot.kind == Kind::Immutable
                && entry.expiry > soon
                && !entry.is_unlisted
                && !entry.is_damaged
            {
                let expiry = UnixTime::from_secs(
                    entry
                        .expiry
                        .as_secs()
                        .div_ceil(EXPIRY_STEP_SECS)
                        .saturating_mul(EXPIRY_STEP_SECS),
                );
                groups
                    .entry((entry.replicas, expiry))
                    .or_default()
                    .push(slot.key);
                keys += 1;
            }
        }
        match next {
            Some(slot) => scan = scan.after(slot),
            None => return Ok((groups, None)),
        }
    }
    Ok((groups, Some(scan)))
}
