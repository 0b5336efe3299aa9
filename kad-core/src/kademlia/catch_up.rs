//! Tracks whether this node has *caught up*: whether it has fetched the records that were written
//! without it.
//!
//! A store cannot show that it is complete, as it may be new, restored or half fetched. So a node
//! starts behind, and falls behind again whenever it has missed writes: without a majority, in client
//! mode, or with a failing store. It catches up by one fetch (`repair.rs`) that began afterwards.
//! Writes during that fetch reach the node directly, so constant writes cannot keep it behind.
//!
//! In a trusted network, the next node may be wiped once this node has caught up. So the records that
//! it has refused count as missing if its clock is wrong, or if fewer than two peers have space.

use super::Kademlia;
use crate::query::{Query, Task};
use crate::record::MAX_CLOCK_SKEW;
use crate::replication::AntiEntropy;
use crate::{Address, Duration};

/// Fetches that need all their peers. Later fetches need a majority, so that a peer that answers
/// PINGs but fails each comparison cannot keep this node behind.
const STRICT_ATTEMPTS: u8 = 4;

/// The time from the start of a repair to the next repair that [`Input::CatchUp`](crate::Input::CatchUp)
/// starts. It doubles with each failed attempt, so that callers cannot keep the node busy.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    state: State,
    /// Consecutive fetches that have failed to catch up.
    failed_attempts: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Behind,
    /// The running fetch began after the latest write that this node may have missed.
    Fetching,
    /// Such a fetch has left records that do not fit. The census that follows finds the peers with space.
    Full,
    Done,
}

impl CatchUp {
    pub(super) fn is_done(&self) -> bool {
        self.state == State::Done
    }

    pub(super) const fn is_retrying(&self) -> bool {
        self.failed_attempts > 0
    }

    pub(super) const fn fall_behind(&mut self) {
        self.state = State::Behind;
    }

    const fn end_attempt(&mut self, has_caught_up: bool) {
        (self.state, self.failed_attempts) = if has_caught_up {
            (State::Done, 0)
        } else {
            (State::Behind, self.failed_attempts.saturating_add(1))
        };
    }
}

impl<A: Address> Kademlia<A> {
    /// Whether this node has fetched the records that it should hold, since it last missed writes:
    /// before its start, without a [majority](Self::has_majority), or in client mode. True for a node that stores nothing, or has no storing contact.
    /// A node of a cluster also has to be [settled](crate::cluster::RosterStatus::is_settled).
    ///
    /// Records that it refuses do not count, except in a trusted network if its clock disagrees with its
    /// peers, or if they do not fit and fewer than two peers have space.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        if self
            .cluster
            .as_ref()
            .is_some_and(|cluster| !cluster.is_settled())
        {
            return false;
        }
        if self.holder_id().is_none() || !self.has_storing_contact() {
            return true;
        }

        let is_far_behind = |query: &Query<A>| {
            query.is_repair()
                && matches!(&query.task, Task::AntiEntropy(task) if task.was_far_behind())
        };
        self.catch_up.is_done() && !self.queries.values().any(is_far_behind)
    }

    /// Carries out [`Input::CatchUp`](crate::Input::CatchUp).
    pub(super) fn hurry_catch_up(&mut self) {
        if self.has_caught_up() || self.queries.values().any(Query::is_repair) {
            return;
        }
        if self.is_joining() {
            return self.repair_urgently();
        }

        let factor = 2_u32.saturating_pow(self.catch_up.failed_attempts.into());
        let pause = FIRST_PAUSE.saturating_mul(factor);
        let elapsed = self.now.monotonic.since(self.replication.repair_started);
        self.repair_after(pause.min(self.retry_delay()).saturating_sub(elapsed));
    }

    /// A contact has failed or was removed. The other nodes may now accept writes without this node.
    pub(super) fn fall_behind_without_majority(&mut self) {
        if self.catch_up.state != State::Behind && !self.has_majority() {
            self.catch_up.fall_behind();
        }
    }

    pub(super) fn begin_catch_up(&mut self) {
        if self.catch_up.state == State::Behind && self.has_storing_contact() && self.has_majority()
        {
            self.catch_up.state = State::Fetching;
        }
    }

    pub(super) fn end_catch_up(&mut self, task: &AntiEntropy<A>) {
        let is_attempt = match self.catch_up.state {
            State::Behind | State::Full => false,
            State::Fetching => true,
            State::Done => task.was_far_behind(),
        };
        if !is_attempt {
            return;
        }

        let is_enough = task.has_compared_with_all()
            || self.catch_up.failed_attempts >= STRICT_ATTEMPTS
                && !task.has_left_records_at_trusted_peer()
                && self.is_majority(task.exhausted_peers());
        let is_trusted = self.config.policy().trusts_peers;
        if is_trusted && task.has_left_surplus() && self.may_refuse_for_clock() {
            self.read_clocks();
            self.catch_up.end_attempt(false);
        } else if is_trusted && is_enough && task.has_lacked_space() {
            self.catch_up.state = State::Full;
        } else {
            self.catch_up.end_attempt(is_enough && self.has_majority());
        }
    }

    pub(super) fn end_catch_up_if_full(&mut self, peers_with_space: usize) {
        if self.catch_up.state == State::Full {
            let has_caught_up = peers_with_space >= 2 && self.has_majority();
            self.catch_up.end_attempt(has_caught_up);
        }
    }

    /// Whether the records of the peers may seem to have expired, or to be from the future.
    fn may_refuse_for_clock(&self) -> bool {
        match self.clock_offset() {
            Some(offset) => offset.unsigned_abs() > MAX_CLOCK_SKEW.as_secs(),
            None => self.catch_up.failed_attempts < STRICT_ATTEMPTS,
        }
    }
}
