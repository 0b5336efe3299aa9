//! Publishes many records, region by region. This serves both the application's bulk writes and the
//! republishing of leased records that are due.
//!
//! A node with 100,000 keys cannot afford a lookup for each key every day. Keys with a common
//! prefix have mostly the same holders, though, so the key space is divided into *regions* of k/2
//! to k nodes. One lookup of a random key in a region finds the 2k surrounding nodes, which include
//! the k closest nodes for nearly every key of the region. Each node is then sent its records in as
//! few STOREs as possible (`placement.rs`).
//!
//! ```text
//!   look up a region ─► assign its records to the closest nodes ─► OFFERs and STOREs, k nodes for each record ─┐
//!        ▲                  ▲                       store for each finished record when it is due next ────────┤
//!        └── next region    └── next page of due records ◄─────────────────────────────────────────────────────┘
//! ```
//!
//! A bulk write has all its records in memory, and visits their regions one after another.
//!
//! A republishing query covers a single region. It reads the due records from the local store in
//! key order, one page at a time, so its memory use does not depend on the number of keys. It saves
//! each record's next due time as it goes, so finished records are not sent again if the query ends
//! early. Most immutable values are offered by key, and read from the store only if a node lacks
//! them.

use alloc::vec::Vec;

use super::placement::{PlacedRecord, PlacementPolicy, Progress, RegionPlacement};
use super::replicas::{Payload, WriteOptions, needs_lease_first};
use crate::id::prefix::Prefix;
use crate::interface::input::{DueRecord, Leased, UnreadValue};
use crate::interface::outcome::{self, Placement};
use crate::interface::output::Due;
use crate::limits::source::Source;
use crate::lookup::{Lookup, Step};
use crate::protocol::message::{MAX_RECORDS, Response};
use crate::quorum::Voters;
use crate::record::Slot;
use crate::task::{
    InvalidResponse, LookupUpdate, NextRepublish, QueryAction, QueryEnd, QueryTask, record_query,
};
use crate::{
    Address, Contact, Duration, Event, Key, Kind, NodeId, Record, StoreOp, StoreReply, UnixTime,
};

/// Limit on the signed records per region that are reported to the application as expiring. The
/// rest are reported the next time.
const MAX_EXPIRING: usize = 64;

/// A report of a newer version costs a read. One lying holder can report each record of a region, so
/// the reports of a minority count only while fewer records than this wait for their reads.
const MAX_CONTESTED: usize = 64;

/// Limit on the size of a page, which stays in memory until its holders have answered. Sending one
/// copy takes about a second at 10 Mbit/s.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// Limit on the pages sent after one lookup: up to 16 MiB, or 14 seconds at 10 Mbit/s. The region
/// is then looked up again, because new nodes may have joined.
const MAX_PAGES: usize = 16;

/// Many records on the way to their holders.
#[derive(Debug)]
pub(crate) struct Publish<A> {
    voters: Voters,
    origin: Origin,
    /// The current region.
    region: Prefix,
    state: State,
    placement: RegionPlacement<A>,
    /// Indexes of the records that the local store is writing.
    storing: Vec<usize>,
    /// The value that the local store is reading.
    reading: Option<UnreadValue>,
}

/// Where the records come from.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a node has a few of these queries at a time"
)]
enum Origin {
    /// A bulk write by the application. With `republish`, the records are also leased.
    Application { republish: bool },
    /// Leased records in the local store that are due.
    Due(Republish),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The local store is leasing the application's records. They get an early due time at first,
    /// so that they are retried soon if the query ends before enough nodes have accepted them.
    Leasing,
    LookingUp,
    /// The local store is asked for a page next.
    Loading,
    /// The local store reads the page.
    Reading,
    Sending,
    Done,
}

/// The progress and the result of republishing a region.
#[derive(Debug)]
pub(crate) struct Republish {
    /// Selects the next page of due records.
    next_page: Due,
    started: UnixTime,
    /// The due record that triggered this query. It is taken once the region has been looked up.
    first: Option<Leased>,
    /// Pages that were read.
    pages: usize,
    /// Records that need a lookup of their own.
    pub(crate) unplaced: Vec<Record>,
    /// Signed records that expire before they are due again and that only their owner can sign
    /// again, at most [`MAX_EXPIRING`].
    pub(crate) expiring: Vec<Record>,
    /// Records of which holders report a newer version, from at most [`MAX_PAGES`] pages.
    pub(crate) outdated: Vec<Slot>,
    /// Whether records are still due after they were sent: the local store has failed to write
    /// their due times, or their holders have refused their dates.
    pub(crate) has_leftovers: bool,
    /// Records that were published and rescheduled.
    pub(crate) records: u64,
    /// The longest delay after a due time.
    pub(crate) lag: Duration,
}

impl Republish {
    /// The last record that was read.
    pub(crate) const fn last_slot(&self) -> Option<Slot> {
        self.next_page.after
    }

    /// Whether a signed record is running out because its owner has not signed it again, which
    /// shows in less than its original TTL being left. A long-lived record does not need a new
    /// signature each time, so it only counts once less than `REPUBLISHED_TTL` is left.
    fn is_expiring(&self, record: &Record) -> bool {
        let issued = record.issued().filter(|_| !record.is_extended());
        issued.is_some_and(|issued| {
            let ttl = Duration::from_secs(record.end().secs_since(issued));
            record.end() < self.started + ttl.min(crate::record::REPUBLISHED_TTL)
        })
    }
}

impl<A: Address> Publish<A> {
    /// Creates a bulk write of the application's records, starting with the records in `region`.
    pub(crate) fn for_application(
        region: Prefix,
        records: impl Iterator<Item = Payload>,
        options: WriteOptions,
        policy: PlacementPolicy,
    ) -> Self {
        let republish = options.republish;
        let state = if republish {
            State::Leasing
        } else {
            State::LookingUp
        };

        let mut task = Self::new(Origin::Application { republish }, region, state, policy);
        task.placement.options = options;
        records.for_each(|payload| task.placement.add(payload));
        task
    }

    /// Republishes the records of a region that `due` selects.
    pub(crate) fn for_due_records(
        due: Due,
        first: Leased,
        now: UnixTime,
        policy: PlacementPolicy,
    ) -> Self {
        let republish = Republish {
            next_page: due,
            started: now,
            first: Some(first),
            pages: 0,
            unplaced: Vec::new(),
            expiring: Vec::new(),
            outdated: Vec::new(),
            has_leftovers: false,
            records: 0,
            lag: Duration::ZERO,
        };
        Self::new(Origin::Due(republish), due.within, State::LookingUp, policy)
    }

    const fn new(origin: Origin, region: Prefix, state: State, policy: PlacementPolicy) -> Self {
        Self {
            voters: Voters::new(policy.network, policy.k),
            origin,
            region,
            state,
            placement: RegionPlacement::new(policy),
            storing: Vec::new(),
            reading: None,
        }
    }

    /// Sets the region whose lookup is starting.
    pub(crate) const fn begin(&mut self, region: Prefix) {
        self.region = region;
    }

    /// Whether it leases or republishes a record with this key.
    pub(crate) fn republishes(&self, key: Key) -> bool {
        match &self.origin {
            Origin::Due(_) => self.region.contains(key),
            Origin::Application { republish } => {
                let mut records = self.placement.records.iter();
                *republish && records.any(|placed| placed.payload.key() == key)
            }
        }
    }

    /// The result for a region of due records.
    pub(crate) const fn republished(&self) -> Option<&Republish> {
        match &self.origin {
            Origin::Due(republish) => Some(republish),
            Origin::Application { .. } => None,
        }
    }

    /// Whether the result can be reported early: every record has its quorum, and only late nodes
    /// have yet to answer. Responsive nodes are always awaited, because that costs little and
    /// provides backpressure for a bulk load.
    pub(crate) fn is_decided(&self, lookup: &Lookup<A>) -> bool {
        if self.placement.options.waits_for_all()
            || self.state != State::Sending
            || !self.placement.waits_only_for_late_nodes()
        {
            return false;
        }

        self.placement
            .records
            .iter()
            .all(|placed| match placed.progress {
                Progress::Unassigned => false,
                Progress::NeedsLookup => true,
                Progress::Assigned | Progress::Written => {
                    let decision = placed.replicas.decide(&self.voters, lookup, |_| true);
                    decision.is_met()
                }
            })
    }

    /// Whether every record in flight has a majority and meets the explicit quorum, if there is
    /// one. If more records will follow, there must also be a subnet to spare.
    pub(crate) fn has_majority(&self, lookup: &Lookup<A>) -> bool {
        let records = || self.placement.records.iter();
        let has_more = matches!(self.origin, Origin::Due(_))
            || records().any(|placed| placed.progress == Progress::Unassigned);

        // Without a spare subnet, later records may need every subnet. The exception is a subnet
        // whose nodes refuse or fail one after another, which is not worth waiting for.
        let needs_all_subnets = has_more
            && !self.placement.has_spare_subnet()
            && !records().any(|placed| placed.replicas.is_retrying_subnet());
        if self.state != State::Sending || needs_all_subnets {
            return false;
        }

        records()
            .filter(|placed| !placed.replicas.is_settled())
            .all(|placed| placed.replicas.has_majority(&self.voters, lookup, false))
    }

    /// Whether the write of any record would fail if it ended now.
    pub(crate) fn misses_quorum(&self, lookup: &Lookup<A>) -> bool {
        let mut records = self.placement.records.iter();
        records.any(|placed| placed.replicas.misses_quorum(&self.voters, lookup))
    }

    /// Sets the nodes that count for the quorums. In a cluster, they are the only holders.
    pub(crate) fn set_voters(&mut self, voters: Voters) {
        self.placement.electorate = (voters.named.as_ref()).map(|named| named.electorate.clone());
        self.voters = voters;
    }

    /// The votes on the record that is furthest from its quorum, among those that were sent.
    #[cfg(feature = "tracing")]
    pub(crate) fn summarize(
        &self,
        lookup: &Lookup<A>,
        has_ended: bool,
    ) -> Option<crate::quorum::Summary> {
        let records = self.placement.records.iter();
        records
            .filter(|placed| matches!(placed.progress, Progress::Assigned | Progress::Written))
            .map(|placed| placed.replicas.summarize(&self.voters, lookup, has_ended))
            .min_by_key(crate::quorum::Summary::margin)
    }

    pub(crate) fn is_extension(&self) -> bool {
        self.placement
            .records
            .iter()
            .all(|placed| !placed.payload.has_bytes())
    }

    pub(crate) fn avoid_source(&mut self, subnet: u64) {
        for placed in &mut self.placement.records {
            placed.replicas.avoid_source(subnet);
        }
    }

    /// Whether sending can start while the lookup is still waiting for late nodes. Late nodes stay
    /// in the replica set until they fail, so starting early does not change any quorum.
    fn may_begin_early(&self, lookup: &Lookup<A>) -> bool {
        !self.placement.options.waits_for_all()
            && lookup.is_settled()
            && lookup.has_mostly_answers()
    }

    /// Writes some records to the local store, with their next due time.
    fn store(&mut self, indexes: Vec<usize>, when: NextRepublish) -> QueryAction<A> {
        let records = &self.placement.records;
        let payloads = indexes.iter().map(|&index| &records[index].payload);
        let entries: Vec<_> = payloads
            .clone()
            .filter_map(|payload| payload.entry(self.placement.options.goal.is_blind))
            .collect();
        let values = payloads
            .map(|payload| (payload.key(), payload.expiry()))
            .collect();
        let is_first = indexes
            .iter()
            .any(|&index| self.lacks_lease(&records[index]));

        self.storing = indexes;
        match self.origin {
            // A batch never mixes full records with bare keys (see `write_settled`), so an empty
            // `entries` means a batch of keys.
            Origin::Due(_) if entries.is_empty() => QueryAction::Reschedule { values, when },
            _ if entries.is_empty() => QueryAction::Store(StoreOp::ExtendTtl {
                values,
                source: Source::UNKNOWN,
            }),
            Origin::Application { republish: false } => QueryAction::PutOthers {
                entries,
                source: Source::UNKNOWN,
            },
            Origin::Application { republish: true } | Origin::Due(_) => QueryAction::PutLeased {
                entries,
                when,
                is_first,
            },
        }
    }

    /// Whether a record is to become a lease, and the local store has not replied about it.
    const fn lacks_lease(&self, placed: &PlacedRecord<A>) -> bool {
        matches!(self.origin, Origin::Application { republish: true })
            && placed.replicas.local_verdict.is_none()
    }

    /// Writes the next records of the application to the local store as leases.
    fn take_leases(&mut self) -> Option<QueryAction<A>> {
        let records = self.placement.records.iter().enumerate();
        let ready = records.filter(|(_, placed)| self.lacks_lease(placed));
        let indexes: Vec<usize> = ready.map(|(index, _)| index).take(MAX_RECORDS).collect();
        if indexes.is_empty() {
            return None;
        }
        Some(self.store(indexes, NextRepublish::Retry))
    }

    /// Whether the local store has to write a record once all of its nodes have replied.
    fn must_write(&self, placed: &PlacedRecord<A>) -> bool {
        match self.origin {
            Origin::Application { republish: true } => placed.replicas.is_stored_locally(),
            Origin::Application { republish: false } => {
                placed.replicas.is_local_holder
                    && placed.replicas.local_verdict.is_none()
                    && placed.replicas.may_write_locally()
            }
            Origin::Due(_) => !placed.replicas.is_refused_for_date(),
        }
    }

    /// Writes the next batch of finished records to the local store, unless a write is in progress.
    fn write_settled(&mut self) -> Option<QueryAction<A>> {
        if !self.storing.is_empty() {
            return None;
        }

        let records = self.placement.records.iter().enumerate();
        // A lease is written after its holders have answered, because their verdicts determine its
        // due time. A plain local replica has no due time and may be needed for the quorum, so it
        // can be written earlier.
        let is_urgent = (!self.placement.options.waits_for_all()
            || !self.placement.policy.network.trusts_peers)
            && matches!(self.origin, Origin::Application { republish: false });
        let settled = records
            .filter(|(_, placed)| (is_urgent || placed.is_settled()) && self.must_write(placed));

        // One store operation has a single due time, and takes either full records or bare keys.
        // Batch the first finished record with all records that match it in both respects.
        let batch_of = |placed: &PlacedRecord<A>| {
            (
                self.next_republish(placed),
                placed.payload.record().is_some(),
            )
        };
        let mut settled = settled
            .map(|(index, placed)| (index, batch_of(placed)))
            .peekable();
        let batch @ (when, _) = settled.peek()?.1;
        let same = settled
            .filter(|(_, other)| *other == batch)
            .take(MAX_RECORDS);
        let indexes = same.map(|(index, _)| index).collect();
        Some(self.store(indexes, when))
    }

    fn next_republish(&self, placed: &PlacedRecord<A>) -> NextRepublish {
        match (
            placed.replicas.next_republish(&self.placement.policy),
            &self.origin,
        ) {
            (NextRepublish::Normal, Origin::Due(due))
                if placed
                    .payload
                    .record()
                    .is_some_and(|record| due.is_expiring(record)) =>
            {
                NextRepublish::Expiring
            }
            (when, _) => when,
        }
    }

    /// Whether all records of the region or page have reached their nodes and the local store.
    fn is_complete(&self) -> bool {
        let is_complete = |placed: &PlacedRecord<A>| match placed.progress {
            Progress::Assigned => placed.is_settled() && !self.must_write(placed),
            Progress::Unassigned | Progress::Written | Progress::NeedsLookup => true,
        };
        self.storing.is_empty() && self.placement.records.iter().all(is_complete)
    }

    /// Moves on to the next region or page once all current records are finished.
    fn complete(&mut self) -> Option<QueryAction<A>> {
        let records = &self.placement.records;
        match &mut self.origin {
            Origin::Application { .. } => {
                let mut records = records.iter();
                let next = records.find(|placed| placed.progress == Progress::Unassigned);
                self.state = next.map_or(State::Done, |_| State::LookingUp);
                next.map(|placed| QueryAction::FindRegion(placed.payload.key()))
            }
            Origin::Due(due) => {
                for placed in records
                    .iter()
                    .filter(|placed| placed.replicas.is_contested())
                {
                    if due.outdated.len() < MAX_CONTESTED
                        || placed.replicas.is_outdated(&self.placement.policy)
                    {
                        due.outdated.push(placed.payload.slot());
                    }
                }
                due.has_leftovers |= records
                    .iter()
                    .any(|placed| placed.replicas.is_refused_for_date());

                self.placement.clear();
                self.state = if due.pages < MAX_PAGES {
                    State::Loading
                } else {
                    State::Done
                };
                None
            }
        }
    }

    /// Assigns a page of due records to their nodes.
    fn on_page(&mut self, page: Vec<DueRecord>) {
        let Origin::Due(republish) = &mut self.origin else {
            return;
        };

        self.state = if page.is_empty() {
            State::Done
        } else {
            State::Sending
        };

        let mut bytes = 0;
        for DueRecord { record, due, .. } in page {
            let payload = Payload::from(record);
            bytes += payload.bytes();
            if bytes > MAX_PAGE_BYTES {
                // The page is full; its first record always fits. The remaining records are read
                // again for the next page.
                break;
            }
            republish.next_page.after = Some(payload.slot());
            let lag = Duration::from_secs(republish.started.secs_since(due));
            republish.lag = republish.lag.max(lag);
            self.placement.add(payload);
        }
        self.placement.assign_all();

        for placed in &self.placement.records {
            let Some(record) = placed.payload.record() else {
                continue;
            };
            if placed.progress == Progress::NeedsLookup {
                republish.unplaced.push(record.clone());
            } else if republish.is_expiring(record)
                && !record.is_tombstone()
                && republish.expiring.len() < MAX_EXPIRING
            {
                republish.expiring.push(record.clone());
            }
        }
    }

    /// Asks the local store for the bytes of a value.
    fn read(&mut self, value: UnreadValue) -> QueryAction<A> {
        self.reading = Some(value);
        let query = record_query(value.key, Kind::Immutable);
        QueryAction::Store(StoreOp::get(query))
    }

    /// Takes the bytes of a value that the local store was asked to read. If the store has lost the
    /// value, falls back to extending the TTL of the replicas on its holders.
    fn on_read(&mut self, value: UnreadValue, record: Option<Record>) {
        let UnreadValue {
            key,
            replicas,
            expiry,
            ..
        } = value;

        let record =
            record.filter(|record| record.key() == key && record.kind() == Kind::Immutable);
        let record = record.map(|record| record.with_expiry(expiry));

        // A value that is not in the current page is the record that triggered the query. It is
        // only read here if it needs its own lookup.
        let mut needs_lookup = true;
        let is_read = |placed: &&mut PlacedRecord<A>| matches!(placed.payload, Payload::Unread(unread) if unread == value);
        if let Some(placed) = self.placement.records.iter_mut().find(is_read) {
            let extension = Payload::Extension {
                key,
                replicas,
                expiry,
            };
            placed.payload = record.clone().map_or(extension, Payload::Record);
            needs_lookup = placed.progress == Progress::NeedsLookup;
        }

        if let Origin::Due(due) = &mut self.origin {
            due.unplaced.extend(record.filter(|_| needs_lookup));
        }
    }
}

impl<A: Address> QueryTask<A> for Publish<A> {
    fn next(&mut self, mut lookup: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        loop {
            match self.state {
                _ if self.reading.is_some() => return QueryAction::Wait,
                State::Leasing if !self.storing.is_empty() => return QueryAction::Wait,
                State::Leasing => {
                    if let Some(action) = self.take_leases() {
                        return action;
                    }
                    self.state = State::LookingUp;
                }
                State::LookingUp => {
                    let Some(lookup) = &mut lookup else {
                        return QueryAction::Finish;
                    };
                    match lookup.next() {
                        Step::Ask(contact) => return QueryAction::find_node(contact, lookup),
                        Step::Wait if !self.may_begin_early(lookup) => return QueryAction::Wait,
                        Step::Wait | Step::Done => self.placement.begin(lookup, self.region),
                    }

                    self.state = match self.origin {
                        Origin::Application { .. } => State::Sending,
                        Origin::Due(_) if self.placement.has_no_nodes() => State::Done,
                        Origin::Due(_) => State::Loading,
                    };
                    self.placement.assign_all();

                    // If a Sybil cluster surrounds the record that triggered this query, the lookup
                    // may only cover a part of the region that excludes the record. No page would
                    // contain the record then, so give it its own lookup.
                    if let Origin::Due(due) = &mut self.origin {
                        let known = self.placement.known;
                        match due
                            .first
                            .take()
                            .filter(|first| !known.contains(first.key()))
                        {
                            Some(Leased::Record(record)) => due.unplaced.push(record),
                            Some(Leased::Unread(value)) => return self.read(value),
                            None => {}
                        }
                    }
                }
                State::Loading => {
                    let Origin::Due(due) = &mut self.origin else {
                        return QueryAction::Finish;
                    };

                    self.state = State::Reading;
                    due.pages += 1;
                    // Read only the part of the region whose holders are known. Records in the rest
                    // of the region stay due, so the next scan finds them.
                    due.next_page.within = self.placement.known;
                    return QueryAction::Store(StoreOp::Due(due.next_page));
                }
                State::Reading => return QueryAction::Wait,
                State::Sending => {
                    if let Some(action) = self.write_settled() {
                        return action;
                    }

                    // All needed values are read before any is sent, so that they share STOREs.
                    if let Some(value) = self.placement.next_to_read() {
                        return if self.storing.is_empty() {
                            self.read(value)
                        } else {
                            QueryAction::Wait
                        };
                    }

                    if let Some((contact, request)) = self.placement.next() {
                        return QueryAction::Ask(contact, request);
                    }

                    if !self.is_complete() {
                        return QueryAction::Wait;
                    }
                    if let Some(action) = self.complete() {
                        return action;
                    }
                }
                State::Done => return QueryAction::Finish,
            }
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        match response {
            Response::Stored { verdicts, .. } => {
                self.placement.on_verdicts(from.id, &verdicts);
                Ok(Vec::new().into())
            }
            other => {
                self.placement.on_found(from);
                LookupUpdate::from_nodes(other)
            }
        }
    }

    fn voters(&mut self) -> Option<&mut Voters> {
        Some(&mut self.voters)
    }

    fn on_late(&mut self, id: NodeId) {
        self.placement.on_late(id);
    }

    /// Reassigns the peer's records, and sends the peer nothing more.
    fn on_failure(&mut self, id: NodeId) -> bool {
        self.placement.on_failure(id);
        false
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        if let Some(value) = self.reading.take() {
            return self.on_read(value, reply.into_records().next());
        }
        if self.state == State::Reading {
            return self.on_page(reply.into_due());
        }

        let storing = core::mem::take(&mut self.storing);
        if let Origin::Due(due) = &mut self.origin {
            if reply.has_stored() {
                due.records += storing.len() as u64;
            } else {
                due.has_leftovers = true;
            }
        }

        for (index, verdict) in storing.into_iter().zip(reply.verdicts()) {
            let Some(placed) = self.placement.records.get(index) else {
                continue;
            };
            // A key-value pair must not be sent if its lease was refused (see `needs_lease_first`).
            // Marking it as written keeps it from being assigned to any node.
            let is_withheld = self.lacks_lease(placed)
                && !verdict.is_acknowledgement()
                && placed.payload.record().is_some_and(needs_lease_first);

            let placed = &mut self.placement.records[index];
            placed.replicas.on_local_verdict(Some(verdict));
            if matches!(self.origin, Origin::Application { republish: false })
                && verdict.needs_other_holder()
            {
                self.placement.assign_to_next(index);
            } else if is_withheld || placed.is_settled() {
                placed.progress = Progress::Written;
            }
        }
    }

    fn can_replace_peer(&self, peer: NodeId, lookup: Option<&Lookup<A>>) -> bool {
        match self.state {
            State::LookingUp => {
                lookup.is_none_or(|lookup| lookup.can_replace(peer, self.placement.replicas()))
            }
            _ => self.placement.can_replace(peer),
        }
    }

    fn is_mostly_answered(&self) -> bool {
        self.placement.is_mostly_answered()
    }

    /// Reports the result for each record of a bulk write. Republishing produces no event.
    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let Origin::Application { republish } = self.origin else {
            return None;
        };
        let records = &self.placement.records;

        let placement = |placed: &PlacedRecord<A>| Placement {
            stored: placed.replicas.outcome(&self.voters, lookup, end.has_ended),
            needs_lookup: matches!(
                placed.progress,
                Progress::Unassigned | Progress::NeedsLookup
            ),
        };
        let placements = records.iter().map(placement).collect();

        let has_outcome = |placed: &PlacedRecord<A>| {
            placed.replicas.has_outcome()
                || placed.progress == Progress::NeedsLookup
                || republish
                    && placed.progress == Progress::Written
                    && !placed.replicas.is_stored_locally()
        };

        // A blind write skips the local store if no peer has sent a verdict. Report the placements
        // anyway, so that the put of each record can decide how to continue.
        let has_skipped_store =
            self.placement.options.goal.is_blind && self.placement.policy.holder_id.is_some();
        let has_result = has_skipped_store || records.is_empty() || records.iter().any(has_outcome);
        let outcome = has_result.then_some(outcome::StoredMany { placements });
        Some(Event::StoredMany(end.with(outcome)))
    }
}

#[cfg(test)]
mod tests;
