//! Starts the queries of reads and writes, and starts them again if the voters of a cluster change.
//!
//! Votes count only under the roster with which their query has begun. An incoming voter, for example,
//! may have answered before it copied its records.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::Kademlia;
use super::timers::Timer;
use crate::query::{Query, QuorumCommand, Restart};
use crate::slab::Handle;
use crate::{Address, Duration, QueryId};

/// The pause before a query is repeated whose voters may count soon, and the number of such pauses. A
/// restarted voter is confirmed within two round trips and the timeout of a peer that is down.
const PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSES: u8 = 20;

impl<A: Address> Kademlia<A> {
    pub(super) fn start_quorum_query(&mut self, id: QueryId, command: QuorumCommand) {
        if !self.join.has_begun {
            self.report_join(true);
        }
        let query = self.quorum_query(id, command, 0);
        self.start_query(query);
    }

    fn quorum_query(&mut self, id: QueryId, command: QuorumCommand, pauses: u8) -> Query<A> {
        // Holders cannot tell the repetition of a compare-and-swap from a rival with the same bytes.
        let is_swap = matches!(&command, QuorumCommand::Write(write) if write.expected.is_some());
        let restart = (self.cluster.is_some() && !is_swap).then(|| Restart {
            command: command.clone(),
            pauses,
            at: None,
        });

        let (task, lookup) = match command {
            QuorumCommand::Read(search) => self.plan_read(id, search),
            QuorumCommand::Write(write) => self.plan_write(write),
            QuorumCommand::BulkWrite(payloads, write) => self.plan_bulk_write(payloads, write),
        };
        let mut query = Query::new(Some(id), task, Some(lookup), self.now.monotonic);
        query.restart = restart.map(Box::new);
        query
    }

    /// The voters have changed.
    pub(super) fn restart_queries(&mut self) {
        for handle in Vec::from_iter(self.queries.handles(Query::is_awaited)) {
            if let Some(voters) = self.queries.get_mut(handle).and_then(Query::voters)
                && let Some(named) = &mut voters.named
            {
                named.on_roster_replaced();
                self.restart(handle);
            }
        }
    }

    /// Whether a query that has asked all its voters pauses instead of failing.
    pub(super) fn pauses_before_restart(&mut self, handle: Handle) -> bool {
        let is_starting = self.is_cluster_starting();
        let query = &mut self.queries[handle];
        let named = query.voters().and_then(|voters| voters.named.as_ref());
        let is_provisional =
            named.is_some_and(|named| named.is_provisional() || is_starting && !named.has_roster());
        if !is_provisional || !query.is_awaited() || !query.misses_quorum() {
            return false;
        }
        let Some(restart) = query
            .restart
            .as_mut()
            .filter(|restart| restart.pauses < MAX_PAUSES)
        else {
            return false;
        };

        let at = *restart.at.get_or_insert(self.now.monotonic + PAUSE);
        self.timers.set_by(Timer::Query(handle), at);
        true
    }

    /// Restarts a query whose pause has ended. Returns whether it has.
    pub(super) fn restart_after_pause(&mut self, handle: Handle) -> bool {
        let now = self.now.monotonic;
        let query = self
            .queries
            .get_mut(handle)
            .filter(|query| query.is_awaited());
        let restart = query.and_then(|query| query.restart.as_mut());
        let Some(restart) = restart.filter(|restart| restart.at.is_some_and(|at| at <= now)) else {
            return false;
        };
        restart.pauses += 1;
        self.restart(handle);
        true
    }

    fn restart(&mut self, handle: Handle) {
        let Some(restart) = self.queries[handle].restart.take() else {
            return;
        };
        let Some(earlier) = self.remove_query(handle) else {
            return;
        };
        let Some(id) = earlier.id else { return };

        let mut query = self.quorum_query(id, restart.command, restart.pauses);
        query.started = earlier.started;
        query.stats = earlier.stats;
        self.start_query(query);
    }
}
