//! Drops the old tombstones of a trusted network from all its machines.
//!
//! ```text
//!   scan for ended pairs ─► check that no machine has a value for them ─► drop them everywhere ─┐
//!           ▲                                                                                   │
//!           └── next keys, or the next pass ◄───────────────────────────────────────────────────┘
//! ```
//!
//! A tombstone that is dropped beside an old value revives that value. So each machine has to answer the
//! check. In a cluster, each voter also has to save the drop before it begins (`drops.rs`).

use alloc::vec::Vec;

use super::RosterStatus;
use super::scan::{Answers, KeyScan, Machines, Round, Step, Unanswered, Visit};
use crate::{Key, UnixTime};

/// The passes over all tombstones. A concurrent repair may copy tombstones to a machine that has just
/// dropped them.
const MAX_PASSES: usize = 3;

/// A drop of tombstones. Its driver is that of a [scan](super::scan).
#[derive(Debug)]
pub struct TombstoneDrop<A> {
    scan: KeyScan<A>,
    before: UnixTime,
    state: State,
    passes: usize,
    /// The replicas that earlier passes have dropped.
    earlier_replicas: u64,
    outcome: DroppedTombstones,
}

#[derive(Debug)]
enum State {
    Scanning,
    Checking(Vec<Key>),
    Dropping(Vec<Key>),
}

/// The result of a [`TombstoneDrop`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DroppedTombstones {
    /// The replicas that were removed, on all machines together.
    pub replicas: u64,
    /// The keys whose tombstones stay, because a machine still has their old values.
    pub kept: u64,
    /// The machines that were asked.
    pub machines: usize,
}

impl<A> TombstoneDrop<A> {
    /// Drops the pairs that have had no value since `before`. `announced` is the roster of a cluster
    /// after [`Input::AnnounceDrop`](crate::Input::AnnounceDrop).
    ///
    /// # Errors
    /// If a voter has not saved the drop.
    pub fn new(
        machines: Machines<A>,
        announced: Option<&RosterStatus<A>>,
        before: UnixTime,
    ) -> Result<Self, Unanswered> {
        let count = machines.count();
        let unaware = announced.map_or(0, |roster| roster.unaware_of_drop);
        if unaware > 0 {
            return Err(Unanswered {
                answering: count.saturating_sub(unaware),
                machines: count,
            });
        }
        Ok(Self {
            scan: KeyScan::new(machines, Visit::Ended { before }),
            before,
            state: State::Scanning,
            passes: 1,
            earlier_replicas: 0,
            outcome: DroppedTombstones {
                replicas: 0,
                kept: 0,
                machines: count,
            },
        })
    }

    /// The next requests, or the result.
    ///
    /// # Errors
    /// As soon as a machine has failed. Repair then restores the tombstones that only some machines
    /// have dropped.
    pub fn advance(&mut self) -> Result<Step<DroppedTombstones>, Unanswered> {
        self.scan.machines.check_all_answer()?;

        let before = self.before;
        loop {
            match &self.state {
                State::Scanning => match self.scan.advance()? {
                    Step::Ask(round) => return Ok(Step::Ask(round)),
                    Step::Ready(keys) if !keys.is_empty() => self.state = State::Checking(keys),
                    Step::Ready(_) if self.needs_another_pass() => self.begin_pass(),
                    Step::Ready(_) => return Ok(Step::Ready(self.outcome)),
                },
                State::Checking(keys) => {
                    let keys = keys.clone();
                    return Ok(Step::Ask(self.ask_all(Visit::Check { before, keys })));
                }
                State::Dropping(keys) => {
                    let keys = keys.clone();
                    return Ok(Step::Ask(self.ask_all(Visit::Drop { before, keys })));
                }
            }
        }
    }

    /// Takes the answers to the latest round.
    pub fn on_answers(&mut self, answers: Answers) {
        match core::mem::replace(&mut self.state, State::Scanning) {
            State::Scanning => self.scan.on_answers(answers),
            State::Checking(mut keys) => {
                let with_value = self.named_keys(answers);
                let kept = keys.extract_if(.., |key| with_value.contains(key));
                self.outcome.kept += kept.count() as u64;
                self.state = State::Dropping(keys);
            }
            State::Dropping(_) => self.outcome.replicas += self.named_keys(answers).len() as u64,
        }
    }

    fn ask_all(&self, visit: Visit) -> Round {
        self.scan.machines.ask_all(visit)
    }

    /// Each key once for each machine that names it.
    fn named_keys(&mut self, answers: Answers) -> Vec<Key> {
        let pages = self.scan.machines.on_answers(answers).into_iter();
        pages.flat_map(|(_, page)| page.into_keys()).collect()
    }

    const fn needs_another_pass(&self) -> bool {
        self.outcome.replicas > self.earlier_replicas && self.passes < MAX_PASSES
    }

    fn begin_pass(&mut self) {
        self.passes += 1;
        self.earlier_replicas = self.outcome.replicas;
        self.outcome.kept = 0;
        self.scan.restart();
    }
}

#[cfg(test)]
mod tests;
