//! Decides which change of the roster is due, from what one machine observes.
//!
//! Observations can be wrong, and machines can disagree about them. That costs availability at worst,
//! as no sequence of changes loses a write.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::list::{Change, Roster};
use crate::Duration;
use crate::protocol::MAX_MACHINES;
use crate::quorum::{Machine, Voter, VoterSet};
use crate::record::ReplicaClass;

/// The absence after which a machine is given up, and the uptime after which a learner is promoted.
/// Restarts and short jobs thus move no records.
pub(crate) const SETTLING_TIME: Duration = Duration::from_secs(600);

/// No absence leaves fewer voters, and learners fill the voters up to this number without a wait.
pub(crate) const MIN_VOTERS: usize = 3;

/// What is known about one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    /// Whether it answers.
    pub presence: Presence,
    /// Its [optional classes](crate::Config::optional_classes) of record.
    pub classes: BTreeSet<ReplicaClass>,
    /// Whether it [has copied](super::Participant::has_copied) its records as an incoming voter.
    pub has_copied: bool,
    /// Whether it has failed to copy its records, for example for lack of space.
    pub cannot_copy: bool,
}

/// Whether a machine answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It has been running for this time.
    Up(Duration),
    /// It is running, and wants to leave the cluster.
    Leaving,
    /// It has not answered for this time.
    Absent(Duration),
    /// It will not return: another machine has its node id or its address, or the operator says so.
    Gone,
}

impl Presence {
    const fn answers(self) -> bool {
        matches!(self, Self::Up(_) | Self::Leaving)
    }

    /// Whether the machine is to be dropped even if too few voters remain.
    const fn has_ended(self) -> bool {
        matches!(self, Self::Leaving | Self::Gone)
    }

    fn is_overdue(self) -> bool {
        matches!(self, Self::Absent(time) if time >= SETTLING_TIME)
    }
}

/// The next change for a cluster whose records have `k` holders; `None` if none is due or possible.
///
/// A machine answers only while it could vote. So it is absent while it is in client mode.
/// A listed machine without an observation counts as absent since just now.
#[must_use]
pub fn plan(
    roster: &Roster,
    k: usize,
    observed: &BTreeMap<Machine, Observation>,
) -> Option<Change> {
    let planner = Planner {
        roster,
        k,
        observed,
    };
    // A new machine is admitted first, so that it can replace a voter in the same change.
    let newcomers = planner.newcomers();
    if !newcomers.is_empty() {
        return Some(Change::Admit(newcomers));
    }

    let change = match roster.incoming() {
        Some(incoming) => planner.end_change(incoming),
        None => planner.begin_change(),
    };
    change.or_else(|| planner.former_learner().map(Change::Remove))
}

struct Planner<'a> {
    roster: &'a Roster,
    k: usize,
    observed: &'a BTreeMap<Machine, Observation>,
}

impl Planner<'_> {
    /// The machines that wait for their admission, as far as the roster has space.
    fn newcomers(&self) -> Vec<Machine> {
        let space = MAX_MACHINES.saturating_sub(self.roster.machines().count());
        let waiting = self.observed.keys().copied().filter(|&machine| {
            !self.roster.lists(machine) && matches!(self.presence(machine), Presence::Up(_))
        });
        waiting.take(space).collect()
    }

    /// A learner that has left or is given up. It is admitted again if it returns.
    ///
    /// A former voter stays listed while the roster has space. It may have the only replicas of
    /// chunks.
    fn former_learner(&self) -> Option<Machine> {
        let is_full = self.roster.machines().count() >= MAX_MACHINES;
        let mut learners = self
            .roster
            .machines()
            .filter(|&machine| !self.roster.has_vote(machine));
        learners.find(|&machine| {
            let presence = self.presence(machine);
            presence.has_ended()
                || presence.is_overdue() && (is_full || !self.roster.was_voter(machine))
        })
    }

    fn begin_change(&self) -> Option<Change> {
        let wanted = self.wanted_voters()?;
        if wanted == *self.roster.voters() {
            return None;
        }

        // Operations need both quorums during the change, so a change that cannot finish would stop
        // them.
        let change = Change::Begin(wanted);
        let joint = self.roster.changed(change.clone()).ok()?;
        self.can_finish(&joint).then_some(change)
    }

    fn end_change(&self, incoming: &VoterSet) -> Option<Change> {
        let has_copied = |machine| {
            self.observed
                .get(&machine)
                .is_some_and(|seen| seen.has_copied)
        };
        let is_copying = |machine| self.can_copy(machine) && !has_copied(machine);
        // Another learner may be running, and would be the better voter.
        let is_lost_learner = |machine| {
            !self.roster.voters().contains(machine)
                && !self.presence(machine).answers()
                && !has_copied(machine)
        };
        if incoming.machines().any(is_lost_learner) && !self.roster.is_recovering() {
            return Some(Change::Abort);
        }
        let is_usable = |machine| has_copied(machine) || self.presence(machine).answers();
        if self.roster.has_enough_copies(self.k, has_copied)
            && self.roster.has_incoming_quorums(self.k, is_usable)
            && !incoming.machines().any(is_copying)
        {
            return Some(Change::Finish);
        }

        let is_stuck = !self.can_finish(self.roster) && !self.roster.is_recovering();
        is_stuck.then_some(Change::Abort)
    }

    /// Whether the machines that answer are enough for the change in `joint`.
    fn can_finish(&self, joint: &Roster) -> bool {
        let answers = |machine| self.presence(machine).answers();
        joint.has_enough_sources(self.k, answers)
            && joint.has_incoming_quorums(self.k, answers)
            && joint.has_enough_copies(self.k, |machine| self.can_copy(machine))
    }

    fn can_copy(&self, machine: Machine) -> bool {
        let seen = self.observed.get(&machine);
        seen.is_some_and(|seen| seen.presence.answers() && !seen.cannot_copy)
    }

    /// The voters that the cluster should have; `None` if all its machines leave.
    fn wanted_voters(&self) -> Option<VoterSet> {
        let current = self.roster.voters();
        let staying = current
            .iter()
            .filter(|voter| !self.presence(voter.machine).has_ended());
        let (overdue, mut wanted): (Vec<Voter>, Vec<Voter>) = staying
            .map(|voter| {
                self.as_voter(voter.machine)
                    .unwrap_or_else(|| voter.clone())
            })
            .partition(|voter| self.presence(voter.machine).is_overdue());

        // Each voter that has ended is replaced without a wait.
        let size = MIN_VOTERS.max(current.iter().count() - overdue.len());
        for (uptime, learner) in self.running_learners() {
            if wanted.len() < size || uptime >= SETTLING_TIME {
                wanted.push(learner);
            }
        }
        let missing = MIN_VOTERS.saturating_sub(wanted.len());
        wanted.extend(overdue.into_iter().take(missing));

        let classes = current
            .iter()
            .flat_map(|voter| voter.classes.iter().copied());
        for class in BTreeSet::from_iter(classes) {
            if !self.can_move(class, &VoterSet::new(wanted.clone())?) {
                self.keep_holders(class, &mut wanted);
            }
        }
        VoterSet::new(wanted)
    }

    /// Whether the records of a class can be copied to the `wanted` voters.
    fn can_move(&self, class: ReplicaClass, wanted: &VoterSet) -> bool {
        let answers = |machine| self.presence(machine).answers();
        wanted.with_class(class).next().is_some()
            && wanted.has_quorums(class, self.k, answers)
            && self.roster.voters().has_quorums(class, self.k, answers)
    }

    /// Leaves a class with its present holders, so that the other classes can move without it.
    fn keep_holders(&self, class: ReplicaClass, wanted: &mut Vec<Voter>) {
        for voter in wanted.iter_mut() {
            voter.classes.remove(&class);
        }
        for machine in self.roster.voters().with_class(class) {
            let kept = wanted.extract_if(.., |voter| voter.machine.id == machine.id);
            let kept = kept.last().filter(|voter| voter.machine == machine);
            let mut classes = kept.map(|voter| voter.classes).unwrap_or_default();
            classes.insert(class);
            wanted.push(Voter { machine, classes });
        }
    }

    /// The learners that answer and stay, with their uptimes, longest first.
    fn running_learners(&self) -> Vec<(Duration, Voter)> {
        let learners = self
            .roster
            .machines()
            .filter(|&machine| !self.roster.has_vote(machine));
        let running = learners.filter_map(|machine| match self.presence(machine) {
            Presence::Up(uptime) => Some((uptime, self.as_voter(machine)?)),
            Presence::Leaving | Presence::Absent(_) | Presence::Gone => None,
        });
        let mut running = Vec::from_iter(running);
        running.sort_by_key(|&(uptime, _)| Reverse(uptime));
        running
    }

    /// A machine that answers, with the classes that it has now.
    fn as_voter(&self, machine: Machine) -> Option<Voter> {
        let seen = self
            .observed
            .get(&machine)
            .filter(|seen| seen.presence.answers())?;
        Some(Voter {
            machine,
            classes: seen.classes.clone(),
        })
    }

    fn presence(&self, machine: Machine) -> Presence {
        let seen = self.observed.get(&machine);
        seen.map_or(Presence::Absent(Duration::ZERO), |seen| seen.presence)
    }
}

#[cfg(test)]
mod tests;
