//! Scans the key-value pairs of all machines of a trusted network, a page at a time.
//!
//! A scan only decides whom to ask, and whether the answers are enough. Its driver sends each [`Round`]
//! as an application's request, and answers the requests of peers from its store.

mod position;
mod visit;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::fmt;

pub use self::position::Position;
pub use self::visit::{PAGE_SIZE, Page, Visit};
use super::RosterStatus;
use crate::record::ReplicaClass;
use crate::{Key, NodeId};

/// The keys that a scan returns together. Their values take at most 8 MiB.
const BATCH_KEYS: usize = 128;

/// What the driver does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<T> {
    /// It sends these requests, and reports their [`Answers`].
    Ask(Round),
    /// It takes a result.
    Ready(T),
}

/// One request, which goes to several machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Round {
    /// The machines, which may include this node.
    pub machines: Vec<NodeId>,
    /// What they do.
    pub visit: Visit,
    /// The position after which their pages begin.
    pub after: Position,
}

/// The page of each machine of a [`Round`]; `None` if its request has failed.
pub type Answers = Vec<(NodeId, Option<Page>)>;

/// Too many machines do not answer, or their stores fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unanswered {
    /// The machines that have answered each request.
    pub answering: usize,
    /// The machines that count, including absent voters.
    pub machines: usize,
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            answering,
            machines,
        } = self;
        write!(f, "only {answering} of {machines} machines answer")
    }
}

impl core::error::Error for Unanswered {}

/// The machines that may have pairs.
#[derive(Debug)]
pub struct Machines<A> {
    /// `None` in a private network, where only the machines that can be found count.
    roster: Option<RosterStatus<A>>,
    /// The machines that have answered each request, and the last position that their pages have covered.
    positions: BTreeMap<NodeId, Position>,
    /// Their number, with the machines that are absent or have failed.
    count: usize,
}

impl<A> Machines<A> {
    /// `probed` has the answering machines that store pairs, and whether each has
    /// answered a first request. That includes learners, which may have been voters, or may have
    /// brought their own records.
    pub fn new(roster: Option<RosterStatus<A>>, probed: &[(NodeId, bool)]) -> Self {
        let machines = roster.iter().flat_map(|roster| &roster.machines);
        let absent = machines.filter(|machine| machine.role.has_vote() && !machine.is_answering);
        let answering = probed.iter().filter(|(_, has_answered)| *has_answered);
        Self {
            count: probed.len() + absent.count(),
            positions: answering.map(|&(id, _)| (id, Position::START)).collect(),
            roster,
        }
    }

    /// Checks that the machines that still answer are a read quorum for each key. Without a roster, all
    /// machines that were found have to answer.
    ///
    /// # Errors
    /// If the other machines could be the only holders of an acknowledged pair.
    pub fn check_coverage(&self) -> Result<(), Unanswered> {
        let Some(roster) = &self.roster else {
            return self.check_all_answer();
        };
        let answers = |id| self.positions.contains_key(&id);
        self.check(roster.is_covered_by(ReplicaClass::KeyValue, answers))
    }

    /// Checks that all machines answer.
    ///
    /// # Errors
    /// If a voter is absent, or if a request has failed.
    pub fn check_all_answer(&self) -> Result<(), Unanswered> {
        self.check(self.positions.len() == self.count)
    }

    fn check(&self, is_enough: bool) -> Result<(), Unanswered> {
        if !is_enough || self.positions.is_empty() {
            return Err(Unanswered {
                answering: self.positions.len(),
                machines: self.count,
            });
        }
        Ok(())
    }

    /// The number of machines, with those that are absent or have failed.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count
    }

    /// A visit of given keys, for all machines.
    pub(super) fn ask_all(&self, visit: Visit) -> Round {
        Round {
            machines: self.positions.keys().copied().collect(),
            visit,
            after: Position::START,
        }
    }

    /// Leaves out the machines that have failed, and returns the pages of the other machines.
    pub(super) fn on_answers(&mut self, answers: Answers) -> Vec<(NodeId, Page)> {
        let mut pages = Vec::new();
        for (id, page) in answers {
            match page {
                Some(page) => pages.push((id, page)),
                None => drop(self.positions.remove(&id)),
            }
        }
        pages
    }
}

/// The union of the keys that a [`Visit`] names on all machines, in the order of their positions.
#[derive(Debug)]
pub struct KeyScan<A> {
    pub(super) machines: Machines<A>,
    visit: Visit,
    /// Keys that were named and not returned yet: at most one page of each machine.
    pending: BTreeMap<Position, Key>,
    /// The pairs that a list has returned as damaged, and that other machines name again later. The
    /// limits of the stores bound their number.
    unnamed: BTreeSet<Key>,
}

impl<A> KeyScan<A> {
    /// A scan from the first key.
    pub const fn new(machines: Machines<A>, visit: Visit) -> Self {
        Self {
            machines,
            visit,
            pending: BTreeMap::new(),
            unnamed: BTreeSet::new(),
        }
    }

    /// The next keys, or the requests for them. The scan has ended once no keys are ready.
    ///
    /// # Errors
    /// As for [`Machines::check_coverage`].
    pub fn advance(&mut self) -> Result<Step<Vec<Key>>, Unanswered> {
        self.machines.check_coverage()?;

        // No machine can name a key again that all of them have passed.
        let positions = &self.machines.positions;
        let covered = positions.values().min().cloned().unwrap_or(Position::END);
        let is_list = matches!(self.visit, Visit::List { .. });
        let mut keys = Vec::new();
        while keys.len() < BATCH_KEYS
            && let Some(first) = self.pending.first_entry()
            && *first.key() <= covered
        {
            let (position, key) = first.remove_entry();
            if is_list && position.key().is_some() {
                self.unnamed.insert(key);
            } else if self.unnamed.remove(&key) {
                continue;
            }
            keys.push(key);
        }
        if !keys.is_empty() || covered == Position::END {
            return Ok(Step::Ready(keys));
        }

        let behind = positions.iter().filter(|(_, last)| **last == covered);
        Ok(Step::Ask(Round {
            machines: behind.map(|(&id, _)| id).collect(),
            visit: self.visit.clone(),
            after: covered,
        }))
    }

    /// Takes the answers to the latest round.
    pub fn on_answers(&mut self, answers: Answers) {
        for (id, page) in self.machines.on_answers(answers) {
            self.machines.positions.insert(id, page.last);
            self.pending.extend(page.pairs);
        }
    }

    /// Begins again at the first key, without the machines that have failed.
    pub(super) fn restart(&mut self) {
        for position in self.machines.positions.values_mut() {
            *position = Position::START;
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
