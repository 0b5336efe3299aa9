//! One version of the roster, and the changes that lead to the next version.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::{fmt, iter};

use super::voters::{Machine, VoterSet};
use crate::quorum::{Goal, Tally, Vote, Wait, WriteGoal, decide};
use crate::record::ReplicaClass;
use crate::{Key, Kind, UnixTime};

/// The most machines of a roster, learners included.
pub const MAX_MACHINES: usize = 255;

/// The random id of a cluster. Clusters with different ids exchange nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeploymentId(pub u64);

/// The version of a roster. A greater version replaces a smaller version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The time of the latest recovery in Unix seconds, or the previous epoch plus one if that is
    /// greater; 0 before the first recovery.
    pub epoch: u64,
    /// A random number that orders two recoveries with the same epoch.
    pub rank: u64,
    /// The number of changes in this epoch.
    pub changes: u64,
}

/// The name of one roster, which each message carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    /// The cluster.
    pub deployment: DeploymentId,
    /// The version of its roster.
    pub version: Version,
}

impl Stamp {
    /// Whether this is a later roster of the same cluster.
    #[must_use]
    pub fn follows(self, other: Self) -> bool {
        self.deployment == other.deployment && self.version > other.version
    }

    /// The stamp after one change.
    pub(super) const fn next(mut self) -> Self {
        self.version.changes += 1;
        self
    }
}

/// The machines of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Roster {
    stamp: Stamp,
    /// All machines; those that are not voters are learners.
    machines: BTreeSet<Machine>,
    voters: VoterSet,
    /// The voters after the change that is in progress.
    incoming: Option<VoterSet>,
    /// Whether a write of an earlier epoch may be at only one of the voters, so that a read needs
    /// all of them.
    is_recovering: bool,
}

/// The difference between one version of a roster and the next version.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Change {
    /// Adds a learner.
    Admit(Machine),
    /// Removes a learner.
    Remove(Machine),
    /// Begins the change to these voters, which the roster must list.
    Begin(VoterSet),
    /// Makes the incoming voters the voters. Former voters become learners.
    Finish,
    /// Keeps the old voters.
    Abort,
}

impl Roster {
    /// The first roster of a cluster.
    pub(super) fn first(deployment: DeploymentId, voters: VoterSet) -> Result<Self, InvalidChange> {
        let roster = Self {
            stamp: Stamp {
                deployment,
                version: Version::default(),
            },
            machines: voters.machines().collect(),
            voters,
            incoming: None,
            is_recovering: false,
        };
        roster.check_size()
    }

    /// The first roster of a new epoch. It begins with a change from the survivors to themselves, by
    /// which they copy each other's records.
    pub(super) fn recovered(
        &self,
        survivors: VoterSet,
        now: UnixTime,
        rank: u64,
    ) -> Result<Self, InvalidChange> {
        let mut roster = Self::first(self.stamp.deployment, survivors.clone())?;
        roster.stamp.version.epoch = now
            .as_secs()
            .max(self.stamp.version.epoch.saturating_add(1));
        roster.stamp.version.rank = rank;
        roster.incoming = Some(survivors);
        roster.is_recovering = true;
        Ok(roster)
    }

    /// The next version. The caller checks that the records have been copied before it finishes a
    /// change.
    pub(super) fn changed(&self, change: Change) -> Result<Self, InvalidChange> {
        let mut next = self.clone();
        next.stamp = self.stamp.next();

        match change {
            Change::Admit(machine) if self.lists(machine) => return Err(InvalidChange::Listed),
            Change::Admit(machine) => next.machines.extend([machine]),
            Change::Remove(machine) if self.has_vote(machine) => return Err(InvalidChange::Voter),
            Change::Remove(machine) if !self.lists(machine) => return Err(InvalidChange::Unlisted),
            Change::Remove(machine) => next.machines.retain(|&other| other != machine),
            Change::Begin(_) if self.incoming.is_some() => return Err(InvalidChange::Changing),
            Change::Begin(voters) if !voters.machines().all(|machine| self.lists(machine)) => {
                return Err(InvalidChange::Unlisted);
            }
            Change::Begin(voters) => next.incoming = Some(voters),
            Change::Finish => {
                next.voters = next.incoming.take().ok_or(InvalidChange::NotChanging)?;
                next.is_recovering = false;
            }
            Change::Abort if self.is_recovering => return Err(InvalidChange::NotCopied),
            Change::Abort if self.incoming.is_none() => return Err(InvalidChange::NotChanging),
            Change::Abort => next.incoming = None,
        }
        next.check_size()
    }

    fn check_size(self) -> Result<Self, InvalidChange> {
        if self.machines.len() > MAX_MACHINES {
            return Err(InvalidChange::Full);
        }
        Ok(self)
    }

    /// The cluster and the version.
    #[must_use]
    pub const fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// All machines, in the order of their node ids.
    pub fn machines(&self) -> impl Iterator<Item = Machine> + Clone {
        self.machines.iter().copied()
    }

    /// The voters, which also choose the next version.
    #[must_use]
    pub const fn voters(&self) -> &VoterSet {
        &self.voters
    }

    /// The voters after the change that is in progress, if there is one.
    #[must_use]
    pub const fn incoming(&self) -> Option<&VoterSet> {
        self.incoming.as_ref()
    }

    /// Whether the survivors of a recovery still copy each other's records.
    #[must_use]
    pub const fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Whether a machine is a voter or a learner.
    #[must_use]
    pub fn lists(&self, machine: Machine) -> bool {
        self.machines.contains(&machine)
    }

    /// Whether a machine is a voter or an incoming voter.
    #[must_use]
    pub fn has_vote(&self, machine: Machine) -> bool {
        self.voter_sets().any(|voters| voters.contains(machine))
    }

    /// The sets of voters in each of which an operation needs a quorum.
    pub fn voter_sets(&self) -> impl Iterator<Item = &VoterSet> {
        iter::once(&self.voters).chain(&self.incoming)
    }

    /// Whether the machines that have `answered` confirm a read of a record with `k` holders.
    pub fn confirms_read(
        &self,
        key: Key,
        kind: Kind,
        k: usize,
        answered: impl Fn(Machine) -> bool,
    ) -> bool {
        // The survivors of a recovery may include former learners, which displace the earlier holders.
        let holders = if self.is_recovering { MAX_MACHINES } else { k };
        self.voter_sets().all(|voters| {
            let tally = tally(voters, key, kind, holders, &answered);
            let answers = self.is_recovering.then(|| tally.quorums().holders);
            decide(&tally, Goal::Confirm { answers }).is_met()
        })
    }

    /// Whether a write of a record with `k` holders succeeds with the machines that have
    /// `acknowledged` it.
    pub fn confirms_write(
        &self,
        key: Key,
        kind: Kind,
        k: usize,
        acknowledged: impl Fn(Machine) -> bool,
    ) -> bool {
        let goal = Goal::Return(WriteGoal::new(Wait::Quorum));
        self.voter_sets()
            .all(|voters| decide(&tally(voters, key, kind, k, &acknowledged), goal).is_met())
    }

    /// Whether a copy from these `sources` has every write of an earlier version.
    pub(super) fn has_enough_sources(
        &self,
        k: usize,
        sources: impl Fn(Machine) -> bool + Copy,
    ) -> bool {
        if self.is_recovering {
            return self.voters.machines().all(sources);
        }
        let mut classes = self.moving_classes().into_iter();
        classes.all(|class| self.voters.has_quorums(class, k, sources))
    }

    /// Whether the change in progress can be finished once these incoming voters have `copied`.
    pub(super) fn has_enough_copies(
        &self,
        k: usize,
        copied: impl Fn(Machine) -> bool + Copy,
    ) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| {
            let mut classes = self.moving_classes().into_iter();
            classes.all(|class| incoming.has_quorums(class, k, copied))
        })
    }

    /// The classes with `k` holders whose records the change in progress has to copy. A class whose
    /// holders stay the same needs no quorum, so its absent holders delay no change.
    ///
    /// Chunks are copied too, but no change waits for a quorum of their few holders: one replica of an
    /// immutable value is proof enough.
    fn moving_classes(&self) -> Vec<ReplicaClass> {
        let Some(incoming) = &self.incoming else {
            return Vec::new();
        };
        let voters = self.voters.iter().chain(incoming.iter());
        let optional = voters.flat_map(|voter| voter.classes.iter().copied());
        let classes = BTreeSet::from_iter(optional.chain([ReplicaClass::All]));

        let moves = |&class: &ReplicaClass| {
            self.is_recovering || !self.voters.with_class(class).eq(incoming.with_class(class))
        };
        classes.into_iter().filter(moves).collect()
    }
}

fn tally(
    voters: &VoterSet,
    key: Key,
    kind: Kind,
    k: usize,
    has_voted: &impl Fn(Machine) -> bool,
) -> Tally {
    let vote = |holder| {
        if has_voted(holder) {
            Vote::Yes
        } else {
            Vote::Pending
        }
    };
    let holders = voters.holders(key, kind.replicas(), k);
    Tally::of_named_holders(kind, holders.into_iter().map(vote).collect())
}

/// Why a change of the roster cannot be proposed. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum InvalidChange {
    /// This machine has no roster.
    NoRoster,
    /// This machine already has a roster, so it cannot found a cluster.
    HasRoster,
    /// The voters have not confirmed this machine since its start.
    Unconfirmed,
    /// The roster would have more than [`MAX_MACHINES`].
    Full,
    /// The roster already lists the machine.
    Listed,
    /// The roster does not list the machine.
    Unlisted,
    /// The machine still has a vote.
    Voter,
    /// A change of voters is in progress.
    Changing,
    /// No change of voters is in progress.
    NotChanging,
    /// Too few incoming voters have copied their records.
    NotCopied,
}

impl fmt::Display for InvalidChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoRoster => "this node has not joined a cluster",
            Self::HasRoster => "this node has already joined a cluster",
            Self::Unconfirmed => "this node has not reached a majority since its start",
            Self::Full => return write!(f, "a cluster has at most {MAX_MACHINES} machines"),
            Self::Listed => "the roster already lists this machine",
            Self::Unlisted => "the roster does not list this machine",
            Self::Voter => "this machine is still a voter",
            Self::Changing => "another change of voters is in progress",
            Self::NotChanging => "no change of voters is in progress",
            Self::NotCopied => "the new voters have not copied their records yet",
        })
    }
}

impl core::error::Error for InvalidChange {}
