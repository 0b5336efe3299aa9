//! Checks the [contract](crate#the-contract) between a driver and the core, for tests of
//! drivers.
//!
//! [`Checked`] has the methods of [`Kademlia`] that a driver calls. Run the driver on it in tests:
//! it panics at the first input or output that breaks the contract.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt::{self, Write as _};

use crate::config::{MAX_REPUBLISHED_REGIONS, QUERY_TIMEOUT};
use crate::interface::outcome::Finished;
use crate::protocol::message::{MAX_CLOSER, Request};
use crate::replication::storing_nodes::StoringNode;
use crate::{
    Address, Command, Config, Contact, Event, Input, Instant, Kademlia, NodeId, Now, Outbox,
    Output, QueryId, ReplyId, RequestId, StoreId, StoreOp, StoreReply,
};

/// The most outputs of one input. A timeout handles at most 64 timers, and each can end one query:
/// that cancels at most three requests to each of k contacts, starts one query, and emits one
/// event.
const MAX_OUTPUTS: usize = 64 * (3 * MAX_CLOSER + 8);

/// A [`Kademlia`] that checks each input and output.
#[derive(Debug)]
pub struct Checked<A> {
    machine: Kademlia<A>,
    config: Arc<Config>,
    checks_driver: bool,
    last: Now,
    deadline: Instant,
    pending_requests: BTreeMap<RequestId, Contact<A>>,
    unanswered: BTreeSet<ReplyId>,
    pending_store_ops: BTreeMap<StoreId, (Instant, StoreOp)>,
    running_queries: BTreeSet<QueryId>,
    /// The ids in the routing table, according to the events.
    contacts: BTreeSet<NodeId>,
    trace: Fnv,
    max_outputs: usize,
}

impl<A: Address> Checked<A> {
    /// As [`Kademlia::new`].
    #[must_use]
    pub fn new(local: NodeId, config: Arc<Config>, seed: u64, now: Now) -> Self {
        Self {
            machine: Kademlia::new(local, Arc::clone(&config), seed, now),
            config,
            checks_driver: true,
            last: now,
            deadline: now.monotonic,
            pending_requests: BTreeMap::new(),
            unanswered: BTreeSet::new(),
            pending_store_ops: BTreeMap::new(),
            running_queries: BTreeSet::new(),
            contacts: BTreeSet::new(),
            trace: Fnv(0xcbf2_9ce4_8422_2325),
            max_outputs: 0,
        }
    }

    /// As [`Kademlia::with_storing_nodes`].
    #[must_use]
    pub fn with_storing_nodes(mut self, nodes: Vec<StoringNode<A>>) -> Self {
        self.machine = self.machine.with_storing_nodes(nodes);
        self
    }

    /// Accepts store replies that are unexpected or of the wrong kind, to test the core with them.
    #[must_use]
    pub const fn with_arbitrary_replies(mut self) -> Self {
        self.checks_driver = false;
        self
    }

    /// The core.
    #[must_use]
    pub const fn machine(&self) -> &Kademlia<A> {
        &self.machine
    }

    /// The latest [`Output::Deadline`]; before the first one, the time of [`new`](Self::new).
    #[must_use]
    pub const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// A hash of all outputs so far. The same seed and inputs give the same.
    #[must_use]
    pub const fn trace(&self) -> u64 {
        self.trace.0
    }

    /// The most outputs that one input had so far.
    #[must_use]
    pub const fn max_outputs(&self) -> usize {
        self.max_outputs
    }

    /// Requests without a response so far. The driver still has to end them.
    #[must_use]
    pub const fn pending_requests(&self) -> &BTreeMap<RequestId, Contact<A>> {
        &self.pending_requests
    }

    /// Store operations without a reply so far. The driver still has to end them.
    pub fn pending_store_ops(&self) -> impl Iterator<Item = StoreId> {
        self.pending_store_ops.keys().copied()
    }

    /// Queries that have not ended.
    #[must_use]
    pub const fn running_queries(&self) -> &BTreeSet<QueryId> {
        &self.running_queries
    }

    /// As [`Kademlia::query`].
    ///
    /// # Panics
    /// If an output breaks the contract, or the clock went back.
    pub fn query(&mut self, now: Now, command: Command<A>, out: &mut Outbox<A>) -> QueryId {
        self.check_clock(now);
        let before = out.len();
        let query = self.machine.query(now, command, out);
        assert!(
            self.running_queries.insert(query),
            "{query:?} was used again"
        );
        self.check(out, before);
        query
    }

    /// As [`Kademlia::handle`].
    ///
    /// # Panics
    /// If the input or an output breaks the contract.
    pub fn handle(&mut self, now: Now, input: Input<A>, out: &mut Outbox<A>) {
        self.check_clock(now);
        let before = out.len();
        let is_timeout = matches!(input, Input::Timeout);
        self.track_input(&input);
        self.machine.handle(now, input, out);
        self.check(out, before);
        if is_timeout {
            let last = out.iter().skip(before).last();
            let next = self.deadline;
            assert_eq!(
                last,
                Some(&Output::Deadline(next)),
                "a timeout left no deadline"
            );
            assert!(
                next > now.monotonic || next == Instant::MAX,
                "a timeout at {now:?} left one at {next:?}"
            );
        }
    }

    fn check_clock(&mut self, now: Now) {
        assert!(
            now.monotonic >= self.last.monotonic,
            "the driver's clock went back"
        );
        self.last = now;
    }

    /// Checks the outputs of the latest input, which start at index `before`, and compares the
    /// state machine's counters with the state tracked here.
    fn check(&mut self, out: &Outbox<A>, before: usize) {
        let count = out.len() - before;
        assert!(count <= MAX_OUTPUTS, "{count} outputs of one input");
        self.max_outputs = self.max_outputs.max(count);

        let outputs = || out.iter().skip(before);
        outputs().for_each(|output| self.track_output(output));
        assert_eq!(
            self.deadline,
            self.machine.next_deadline(),
            "the deadline changed without an output"
        );

        // A driver must be able to mirror the routing table from the events alone.
        let table = self.machine.table();
        let changes_table = |output| {
            matches!(
                output,
                &Output::Event(Event::ContactAdded(_) | Event::ContactRemoved(_))
            )
        };
        if outputs().any(changes_table) {
            let ids: BTreeSet<NodeId> = table.contacts().map(|entry| entry.contact.id).collect();
            assert_eq!(ids, self.contacts, "the events describe another table");
        }
        assert_eq!(
            table.len(),
            self.contacts.len(),
            "a table change has no event"
        );

        let stats = self.machine.stats();
        assert_eq!(
            stats.in_flight,
            self.pending_requests.len(),
            "requests in flight"
        );

        // The state machine may already have given up on store operations older than
        // `QUERY_TIMEOUT`.
        let is_recent =
            |(since, _): &&(Instant, StoreOp)| self.last.monotonic.since(*since) < QUERY_TIMEOUT;
        let recent = self.pending_store_ops.values().filter(is_recent).count();
        let operations = recent..=self.pending_store_ops.len();
        assert!(
            operations.contains(&stats.pending),
            "operations of the store"
        );

        // Every unanswered request must be waiting for the store, for the saved state of the cluster or,
        // in the case of an OFFER, for a query.
        assert!(
            self.unanswered.len()
                <= self.pending_store_ops.len()
                    + stats.queries
                    + self.machine.requests_of_cluster(),
            "a request was lost"
        );
        assert_eq!(
            self.running_queries.len(),
            self.machine.running_commands(),
            "commands that have not ended"
        );

        // The bound allows for the application's queries with one read repair each, republishing,
        // one bucket refresh, one repair, one copy and 64 OFFERs.
        let most = 2 * self.config.max_queries + MAX_REPUBLISHED_REGIONS + 3 + 64;
        assert!(
            stats.queries <= most + self.machine.queries_of_batches(),
            "{} queries",
            stats.queries
        );

        assert_eq!(
            stats.contacts as u64,
            stats.contacts_added - stats.contacts_removed,
            "contacts that entered and left"
        );
    }

    fn track_input(&mut self, input: &Input<A>) {
        match input {
            Input::Cancel { query } => {
                self.running_queries.remove(query);
            }
            Input::Request { reply_to, .. } => {
                assert!(
                    self.unanswered.insert(*reply_to),
                    "{reply_to:?} was used again"
                );
            }
            Input::Response { id, .. } | Input::Failure { id, .. } => {
                self.pending_requests.remove(id);
            }
            Input::Store { id, reply } => {
                let operation = self.pending_store_ops.remove(id);
                assert!(
                    !self.checks_driver
                        || operation
                            .as_ref()
                            .is_some_and(|(_, op)| is_reply_to(op, reply)),
                    "{reply:?} does not answer {operation:?}"
                );
            }
            Input::Timeout
            | Input::SetMode { .. }
            | Input::SetJoining { .. }
            | Input::SetBootstrapNodes { .. }
            | Input::AwaitBootstrapNodes { .. }
            | Input::Observed { .. }
            | Input::Repair
            | Input::CatchUp
            | Input::RecordsMissed
            | Input::SetLeaving { .. }
            | Input::Forget { .. }
            | Input::Rejoin
            | Input::RefreshRoster
            | Input::Recover
            | Input::AnnounceDrop
            | Input::Exclude { .. }
            | Input::AddressVerified { .. }
            | Input::Progress { .. } => {}
        }
    }

    fn track_output(&mut self, output: &Output<A>) {
        // Writing to a hash cannot fail.
        let _ = write!(self.trace, "{output:?}");

        match output {
            Output::Request { id, to, request } => {
                // A node pings itself only if the application wants it.
                let itself = to.id == self.machine.local_id();
                assert!(!itself || *request == Request::Ping, "a request to itself");
                let before = self.pending_requests.insert(*id, to.clone());
                assert!(before.is_none(), "{id:?} is in flight twice");
            }
            Output::Cancel { id } => assert!(
                self.pending_requests.remove(id).is_some(),
                "{id:?} was not in flight"
            ),
            Output::Response { reply_to, .. } => {
                assert!(
                    self.unanswered.remove(reply_to),
                    "{reply_to:?} was answered before"
                );
            }
            Output::Store { id, op } => {
                let before = self
                    .pending_store_ops
                    .insert(*id, (self.last.monotonic, op.clone()));
                assert!(before.is_none(), "{id:?} is in progress twice");
            }
            Output::Deadline(at) => self.deadline = *at,
            // One input can add and remove a contact; the table is compared after all outputs.
            Output::Event(Event::ContactAdded(contact)) => {
                assert!(
                    self.contacts.insert(contact.id),
                    "{contact:?} was in the table"
                );
            }
            Output::Event(Event::ContactRemoved(id)) => {
                assert!(self.contacts.remove(id), "{id:?} was not in the table");
            }
            Output::Event(event) => {
                if let Event::Traced(finished) = event
                    && let Ok(traced) = &finished.result
                {
                    assert_eq!(traced.requests.len(), finished.stats.requests as usize);
                    assert!(traced.requests.len() <= crate::outcome::MAX_TRACED_REQUESTS);
                }
                if let Some(Finished { query, .. }) = event.ended() {
                    assert!(
                        self.running_queries.remove(&query),
                        "{query:?} had ended before"
                    );
                }
            }
        }
    }
}

/// Whether a reply has the kind and length that the operation asks for.
fn is_reply_to(op: &StoreOp, reply: &StoreReply) -> bool {
    match (op, reply) {
        (StoreOp::Put { entries, .. }, StoreReply::Put(verdicts)) => {
            entries.len() == verdicts.len()
        }
        (
            StoreOp::ExtendTtl { values, .. } | StoreOp::Reschedule { values, .. },
            StoreReply::Put(verdicts),
        ) => values.len() == verdicts.len(),
        (StoreOp::Summarize { segments }, StoreReply::Summaries(summaries)) => {
            segments.len() == summaries.len()
        }
        (StoreOp::Compare { parts }, StoreReply::Compared(differences)) => {
            parts.len() == differences.len()
        }
        (_, StoreReply::Failed)
        | (StoreOp::Get { .. }, StoreReply::Found { .. })
        | (StoreOp::Check { .. }, StoreReply::Checked(_))
        | (StoreOp::EndLease { .. } | StoreOp::Release { .. }, StoreReply::LeaseEnded)
        | (StoreOp::LoadRoster, StoreReply::Roster { .. })
        | (StoreOp::SaveRoster { .. }, StoreReply::RosterSaved)
        | (StoreOp::ListPairs { .. }, StoreReply::Pairs { .. })
        | (StoreOp::SetAside { .. }, StoreReply::SetAside(_))
        | (StoreOp::Space { .. }, StoreReply::Space(_))
        | (StoreOp::List { .. }, StoreReply::Listed(_))
        | (StoreOp::Due(_), StoreReply::Due(_))
        | (StoreOp::Missing { .. }, StoreReply::Missing(_))
        | (StoreOp::Fetch { .. } | StoreOp::Redate { .. }, StoreReply::Fetched { .. })
        | (StoreOp::Expire { .. }, StoreReply::Expired { .. }) => true,
        _ => false,
    }
}

/// The hash FNV-1a.
#[derive(Debug)]
struct Fnv(u64);

impl fmt::Write for Fnv {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        Ok(())
    }
}
