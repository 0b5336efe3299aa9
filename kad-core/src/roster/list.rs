//! One version of the roster, and the changes that lead to the next version.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::{fmt, iter};

use crate::UnixTime;
use crate::protocol::{DeploymentId, MAX_MACHINES, RosterVersion, Stamp};
use crate::quorum::{Electorate, Machine, VoterSet};
use crate::record::ReplicaClass;

/// The machines of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Roster {
    pub(super) stamp: Stamp,
    /// The number of changes in this epoch when the voters or the incoming voters last changed.
    pub(super) voters_since: u64,
    /// All machines; those that are not voters are learners.
    pub(super) machines: BTreeSet<Machine>,
    /// The learners that have been voters, and so still have records.
    pub(super) former_voters: BTreeSet<Machine>,
    pub(super) voters: VoterSet,
    /// The voters after the change that is in progress.
    pub(super) incoming: Option<VoterSet>,
    /// Whether a write of an earlier epoch may be at only one of the voters, so that a read needs
    /// all of them.
    pub(super) is_recovering: bool,
}

/// The difference between one version of a roster and the next version.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Change {
    /// Adds learners.
    Admit(Vec<Machine>),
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
    pub(crate) fn first(deployment: DeploymentId, voters: VoterSet) -> Result<Self, InvalidChange> {
        let roster = Self {
            stamp: Stamp {
                deployment,
                version: RosterVersion::default(),
            },
            voters_since: 0,
            former_voters: BTreeSet::new(),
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
        previous: Stamp,
        survivors: VoterSet,
        now: UnixTime,
        rank: u64,
    ) -> Result<Self, InvalidChange> {
        let mut roster = Self::first(previous.deployment, survivors.clone())?;
        roster.stamp.version.epoch = now.as_secs().max(previous.version.epoch.saturating_add(1));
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
        if !matches!(change, Change::Admit(_) | Change::Remove(_)) {
            next.voters_since = next.stamp.version.changes;
        }

        match change {
            Change::Admit(machines) if machines.iter().any(|&machine| self.lists(machine)) => {
                return Err(InvalidChange::Listed);
            }
            Change::Admit(machines) => next.machines.extend(machines),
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

        let earlier = self
            .former_voters
            .iter()
            .copied()
            .chain(self.voters.machines());
        next.former_voters = earlier
            .filter(|&machine| next.lists(machine) && !next.voters.contains(machine))
            .collect();
        next.check_size()
    }

    /// Whether the fields fit together, which a received roster has to show.
    pub(super) fn is_consistent(&self) -> bool {
        let mut voters = self.voter_sets().flat_map(VoterSet::machines);
        self.voters_since <= self.stamp.version.changes
            && voters.all(|voter| self.lists(voter))
            && self.former_voters.is_subset(&self.machines)
            && (self.incoming.is_some() || !self.is_recovering)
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

    /// The stamp of the version that has last changed the voters. Later versions have only admitted or
    /// removed learners, which no operation has to know.
    #[must_use]
    pub const fn voter_stamp(&self) -> Stamp {
        let mut stamp = self.stamp;
        stamp.version.changes = self.voters_since;
        stamp
    }

    /// Whether a learner has been a voter.
    #[must_use]
    pub fn was_voter(&self, machine: Machine) -> bool {
        self.former_voters.contains(&machine)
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

    /// The voters of a write of a record with `k` holders.
    pub(crate) fn writers(&self, k: usize) -> Electorate {
        Electorate {
            sets: self.voter_sets().cloned().collect(),
            k,
            needs_all: false,
        }
    }

    /// The voters of a read. The survivors of a recovery may include former learners, which displace the
    /// earlier holders.
    pub(crate) fn readers(&self, k: usize) -> Electorate {
        Electorate {
            needs_all: self.is_recovering,
            ..self.writers(k)
        }
    }

    /// Whether the `chosen` machines are a read quorum for each key of a class.
    pub(crate) fn has_read_quorums(
        &self,
        class: ReplicaClass,
        k: usize,
        chosen: impl Fn(Machine) -> bool + Copy,
    ) -> bool {
        self.voter_sets().all(|voters| {
            if self.is_recovering {
                voters.with_class(class).all(chosen)
            } else {
                voters.has_quorums(class, k, chosen)
            }
        })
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
            classes.all(|class| incoming.meets_quorums(class, k, copied))
        })
    }

    /// Whether the `chosen` incoming voters are a quorum for all records that move.
    pub(super) fn has_incoming_quorums(
        &self,
        k: usize,
        chosen: impl Fn(Machine) -> bool + Copy,
    ) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| {
            let mut classes = self.moving_classes().into_iter();
            classes.all(|class| incoming.has_quorums(class, k, chosen))
        })
    }

    /// The classes with `k` holders whose records the change in progress has to copy. A class whose
    /// holders stay the same needs no quorum, so its absent holders delay no change.
    ///
    /// No change waits for chunks, which repair moves afterwards. Reads find a chunk at any voter or
    /// former voter, as one replica of an immutable value is proof enough.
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

/// The decisions of queries, for tests that count votes without messages.
#[cfg(test)]
mod decisions {
    use super::{Machine, Roster};
    use crate::quorum::{Goal, Vote, Wait, WriteGoal, decide};
    use crate::{Key, Kind};

    const fn vote(has_voted: bool) -> Vote {
        if has_voted { Vote::Yes } else { Vote::Pending }
    }

    impl Roster {
        pub(crate) fn confirms_read(
            &self,
            key: Key,
            kind: Kind,
            k: usize,
            answered: impl Fn(Machine) -> bool,
        ) -> bool {
            let tally = self
                .readers(k)
                .tally(key, kind, k, |holder| vote(answered(holder)));
            decide(&tally, Goal::Confirm { answers: None }).is_met()
        }

        pub(crate) fn confirms_write(
            &self,
            key: Key,
            kind: Kind,
            k: usize,
            acknowledged: impl Fn(Machine) -> bool,
        ) -> bool {
            let tally = self
                .writers(k)
                .tally(key, kind, k, |holder| vote(acknowledged(holder)));
            decide(&tally, Goal::Return(WriteGoal::new(Wait::Quorum))).is_met()
        }
    }
}
