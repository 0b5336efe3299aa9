//! Decides whether a node may leave its network, and when other nodes hold all its records.
//!
//! The driver takes these steps, and stores records again if any of them meets an [`Obstacle`]:
//!
//! 1. It feeds [`Input::SetLeaving`](crate::Input::SetLeaving), so that the node accepts no records.
//! 2. It counts the records that are only here, and calls [`check_space`].
//! 3. In a cluster, it feeds [`Input::Forget`](crate::Input::Forget) with its own id, and passes the
//!    roster to a [`Resignation`] until the other voters have taken over.
//! 4. It feeds [`Input::Repair`](crate::Input::Repair) for as long as [`Repairs`] asks for it.

use super::{MachineStatus, RosterStatus};
use crate::interface::outcome::{Repaired, ReplicaCensus};
use crate::{Duration, NodeId};

/// Waits in a row without a change of the roster, after which the other voters are taken to be stuck.
const MAX_IDLE_WAITS: u32 = 3;

/// The pause after the first repair that has left records behind, and has sent nothing. A peer may be busy,
/// or restarting. Pause n takes n² times as long.
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// Why a node cannot leave without a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// Records are only here, and no other storing node answers or stays.
    NoOtherNode {
        /// The number of these records.
        records: u64,
    },
    /// The other nodes have too little space for the records that are only here.
    NoSpace {
        /// The number of these records.
        records: u64,
        /// An estimate of their bytes.
        needed: u64,
        /// The bytes that the other nodes would accept.
        free: u64,
    },
    /// Too many remaining machines are down to take over the records by a majority.
    MajorityAbsent {
        /// The number of voters that do not answer.
        absent: usize,
        /// The number of machines without those that leave.
        remaining: usize,
    },
    /// Too many remaining voters are full, or have a wrong clock.
    VotersCannotCopy,
    /// The other nodes refused records, or failed. Has the latest count, if a repair has got that far.
    NotTaken(Option<ReplicaCensus>),
}

/// Checks that the other nodes can take these records. `spaces` has the free bytes of each node that answers.
///
/// # Errors
/// [`Obstacle::NoOtherNode`], [`Obstacle::NoSpace`].
pub fn check_space(
    records: u64,
    record_bytes: u64,
    spaces: impl IntoIterator<Item = u64>,
) -> Result<(), Obstacle> {
    let needed = records.saturating_mul(record_bytes);
    match spaces.into_iter().reduce(u64::saturating_add) {
        None if records > 0 => Err(Obstacle::NoOtherNode { records }),
        Some(free) if free < needed => Err(Obstacle::NoSpace {
            records,
            needed,
            free,
        }),
        _ => Ok(()),
    }
}

impl<A> RosterStatus<A> {
    /// Whether a majority of the voters answers, and most of the machines that would remain without this
    /// node answer too.
    #[must_use]
    pub fn can_go_on_without(&self, id: NodeId) -> bool {
        let (absent, remaining) = self.count_remaining(id);
        self.has_majority && 2 * absent < remaining
    }

    /// The absent voters, and all voters and running learners, without those that leave.
    fn count_remaining(&self, id: NodeId) -> (usize, usize) {
        let remaining = self.machines.iter().filter(|machine| {
            let counts = machine.role.has_vote() || machine.is_answering;
            counts && machine.id != id && !machine.is_leaving
        });
        let absent = remaining.clone().filter(|machine| !machine.is_answering);
        (absent.count(), remaining.count())
    }
}

/// A machine's wait for a roster that no longer lists it.
#[derive(Debug)]
pub struct Resignation {
    id: NodeId,
    idle_waits: u32,
}

impl Resignation {
    /// The resignation of this node.
    #[must_use]
    pub const fn new(id: NodeId) -> Self {
        Self { id, idle_waits: 0 }
    }

    /// Whether the node, which stores this number of records, need not wait for the other voters. The last
    /// machine of a cluster keeps its vote, and its repairs then fail unless it has no records.
    ///
    /// # Errors
    /// [`Obstacle::MajorityAbsent`], and [`Obstacle::NoOtherNode`] if all voters leave.
    pub fn is_done<A>(&self, roster: &RosterStatus<A>, records: u64) -> Result<bool, Obstacle> {
        if roster.role.is_none() {
            return Ok(true);
        }
        if roster.can_go_on_without(self.id) {
            return Ok(false);
        }

        let (absent, remaining) = roster.count_remaining(self.id);
        let is_other_voter =
            |machine: &MachineStatus<A>| machine.id != self.id && machine.role.has_vote();
        match records {
            1.. if remaining > 0 => Err(Obstacle::MajorityAbsent { absent, remaining }),
            1.. if roster.machines.iter().any(is_other_voter) => {
                Err(Obstacle::NoOtherNode { records })
            }
            _ => Ok(true),
        }
    }

    /// Like [`is_done`](Self::is_done), after the driver has waited as long as a change without records takes.
    ///
    /// # Errors
    /// Also [`Obstacle::VotersCannotCopy`], if no change was in progress after several waits.
    pub fn on_waited<A>(
        &mut self,
        roster: &RosterStatus<A>,
        records: u64,
    ) -> Result<bool, Obstacle> {
        if self.is_done(roster, records)? {
            return Ok(true);
        }

        self.idle_waits += u32::from(!roster.is_changing());
        if self.idle_waits >= MAX_IDLE_WAITS {
            return Err(Obstacle::VotersCannotCopy);
        }
        Ok(false)
    }
}

/// The repairs that hand the records of a node over.
#[derive(Debug)]
pub struct Repairs {
    is_stopping: bool,
    /// Repairs in a row that have left records behind, and have sent nothing.
    idle_repairs: u32,
}

/// What follows a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextRepair {
    /// Another repair, after this pause.
    After(Duration),
    /// Nothing: each record has its replicas.
    Done(ReplicaCensus),
}

impl Repairs {
    /// For a node that stays if it cannot leave. It gives up after pauses of 3 s in all.
    #[must_use]
    pub const fn of_leaving_node() -> Self {
        Self {
            is_stopping: false,
            idle_repairs: 0,
        }
    }

    /// For a temporary node that stops in any case. It gives up after pauses of 1.4 s in all. Its peers may
    /// be stopping too, so it repairs until a repair has nothing to send.
    #[must_use]
    pub const fn of_stopping_node() -> Self {
        Self {
            is_stopping: true,
            idle_repairs: 0,
        }
    }

    /// Takes the result of a repair.
    ///
    /// # Errors
    /// [`Obstacle::NotTaken`].
    pub fn on_repaired(&mut self, repaired: Repaired) -> Result<NextRepair, Obstacle> {
        let has_sent = repaired.census.is_some_and(|census| census.sent > 0);
        let is_final = repaired.is_complete && !(has_sent && self.is_stopping);
        if let Some(census) = repaired.census
            && is_final
            && census.under_replicated == 0
        {
            return Ok(NextRepair::Done(census));
        }

        self.idle_repairs = if has_sent { 0 } else { self.idle_repairs + 1 };
        let max_pauses = if self.is_stopping { 3 } else { 4 };
        if self.idle_repairs > max_pauses {
            return Err(Obstacle::NotTaken(repaired.census));
        }
        Ok(NextRepair::After(FIRST_PAUSE * self.idle_repairs.pow(2)))
    }
}

#[cfg(test)]
mod tests;
