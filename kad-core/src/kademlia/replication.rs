//! Starts the queries for republishing and read repair, and removes expired records.
//! `src/replication.rs` has the overview and defines the terms.
//!
//! Republishing is a loop: `continue_scan` asks the store for due records, `on_scanned` starts a
//! query for each of their regions, and `on_republished` scans again when such a query ends.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::Kademlia;
use super::store::Purpose;
use crate::config::MAX_REPUBLISHED_REGIONS;
use crate::id::prefix::Prefix;
use crate::interface::draft::Keeper;
use crate::interface::input::{DueRecord, Leased};
use crate::interface::output::{Due, Origin};
use crate::lookup::Lookup;
use crate::protocol::message::{MAX_RECORDS, StoreEntry};
use crate::query::{FindValueTask, Task};
use crate::record::Slot;
use crate::replication::{
    MAX_REPUBLISH_BYTES, PlacementPolicy, Publish, REPUBLISH_OFFER_THRESHOLD, Republish,
    StoreReason, StoreTask, URGENT_TTL, max_due_time,
};
use crate::routing::density::NetworkSize;
use crate::routing::holders;
use crate::slab::Handle;
use crate::task::{NextRepublish, record_query};
use crate::{Address, Duration, Event, Key, Kind, Read, Record, StoreOp, UnixTime};

/// Expired records removed at a time; if there are more, the next batch follows immediately.
const EXPIRE_BATCH: usize = 256;

/// Due records read at a time.
const DUE_BATCH: usize = MAX_RECORDS;

/// How many bits beyond the region's prefix a lookup target shares with the key. Four bits are
/// enough for a network that is 16 times as large as estimated.
const EXTRA_PREFIX_BITS: u8 = 4;

/// Determines how early a record may be republished along with a due record of the same region: by
/// a quarter of the republish interval or of the due record's remaining TTL, whichever is less.
/// Over time, this groups records that were published separately into batches.
const EARLY_DIVISOR: u32 = 4;

/// How long after its end a kept record waits for answers of its holders. By then, a successor from before
/// that end has expired in a network with the default maximum TTL.
const MAX_WAIT_FOR_SUCCESSOR: Duration = Duration::from_secs(7 * 24 * 3600);

impl<A: Address> Kademlia<A> {
    /// Removes the records that have expired according to both the local clock and the contacts'
    /// clocks. Does nothing while the time is uncertain, because removal cannot be undone.
    pub(super) fn expire(&mut self) {
        let network = self.config.policy();
        if let Some(now) = self.clocks.earliest(self.now, self.table.len(), network) {
            let limit = EXPIRE_BATCH;
            self.ask_store(Purpose::Expire, StoreOp::Expire { now, limit });
        }
    }

    /// Asks the store for more due records, if there may be any and this node can republish them.
    ///
    /// If the previous query made no progress, the remaining records wait for the next scheduled
    /// scan. Otherwise the same records would be sent again in a tight loop.
    pub(super) fn continue_scan(&mut self, has_progress: bool) {
        self.refetch_outdated();

        self.replication.more_due &= has_progress;
        if !self.replication.more_due
            || self.replication.is_scanning
            || self.table.is_empty()
            || self
                .cluster
                .as_ref()
                .is_some_and(|cluster| !cluster.has_roster())
            || self.republish_capacity() == 0
        {
            return;
        }

        self.replication.is_scanning = true;
        let due = Due {
            within: Prefix::ALL,
            after: self.replication.scan_after.as_deref().copied(),
            due_by: self.now.unix,
            or_due_from: max_due_time(&self.config, self.now.unix),
            limit: DUE_BATCH,
        };
        self.ask_store(Purpose::Scan, StoreOp::Due(due));
    }

    pub(super) fn scan_for_short_leases(&mut self) {
        self.replication.scan_for_short_leases(self.now.monotonic);
        self.set_maintenance_timer();
    }

    pub(super) fn on_scanned(&mut self, due: Vec<DueRecord>) {
        self.replication.is_scanning = false;
        self.replication.more_due = due.len() >= MAX_REPUBLISHED_REGIONS;
        for DueRecord { record, .. } in due {
            self.republish(record);
        }

        if !self.replication.more_due {
            self.replication.scan_after = None;
        }
    }

    /// How many more queries may republish records of this node at the same time.
    fn republish_capacity(&self) -> usize {
        let running = self
            .queries
            .values()
            .filter(|query| query.is_republishing());
        MAX_REPUBLISHED_REGIONS.saturating_sub(running.count())
    }

    /// Republishes the region of a due record, unless that is already under way. One of the
    /// [`MAX_REPUBLISHED_REGIONS`] concurrent queries is reserved for records that expire soon.
    fn republish(&mut self, record: Leased) {
        let key = record.key();
        let now = self.now.unix;
        let capacity = self.republish_capacity();
        let tasks = || self.queries.values().map(|query| &query.task);

        if capacity == 0
            || tasks().any(|task| matches!(task, Task::Store(task) if task.republishes(key)))
        {
            return;
        }

        // No new region query can start for this record: either only the reserved query is free, or
        // a running query covers the key. A record that expires soon cannot wait, so it is
        // republished on its own.
        if capacity == 1
            || tasks().any(|task| matches!(task, Task::Publish(task) if task.republishes(key)))
        {
            if let Leased::Record(record) = record
                && record.lapses(now) <= now + URGENT_TTL
            {
                self.republish_single(record);
            }
            return;
        }

        let (region, target) = self.region_and_target(key);
        let ttl = Duration::from_secs(record.lapses(now).secs_since(now));
        let due = Due {
            within: region,
            after: self.replication.scan_after.as_deref().copied(),
            due_by: now + self.config.republish_interval.min(ttl) / EARLY_DIVISOR,
            or_due_from: max_due_time(&self.config, now),
            limit: MAX_RECORDS,
        };
        let policy = self.placement_policy(MAX_REPUBLISH_BYTES, REPUBLISH_OFFER_THRESHOLD);
        let task = Publish::for_due_records(due, record, now, policy);
        let lookup = self.maintenance_lookup(target, holders::reach(self.config.k));
        self.start(None, Task::Publish(task), Some(lookup));
    }

    /// Republishes a record with a lookup of its own.
    fn republish_single(&mut self, record: Record) {
        let replicas = self.config.replicas(record.replicas());
        let lookup = self.write_lookup(record.key(), replicas);
        let policy = self.placement_policy(usize::MAX, REPUBLISH_OFFER_THRESHOLD);
        let task = StoreTask::new(record, None, StoreReason::Republish, &policy);
        self.stats.replications += 1;
        self.start(None, Task::Store(task), Some(lookup));
    }

    pub(super) fn on_republished(&mut self, done: &Republish) {
        self.stats.regions_republished += 1;
        self.stats.records_republished += done.records;
        self.stats.republish_lag = done.lag;

        for record in &done.expiring {
            self.emit(Event::RepublishDue(record.clone()));
        }
        self.replication.outdated.extend(&done.outdated);

        // Records that the region's lookup did not cover need their own lookups. If there is no
        // capacity for all of them, a later scan picks up the rest.
        for record in done.unplaced.iter().take(self.republish_capacity()) {
            self.republish_single(record.clone());
        }

        // Some records are still due although they were just sent. Move the scan past them, so that
        // they do not starve the records that follow.
        if done.has_leftovers {
            let replication = &mut self.replication;
            replication.postpone_scan(self.now.monotonic);
            replication.scan_after = replication
                .scan_after
                .take()
                .max(done.last_slot().map(Box::new));
            replication.more_due = true;
        }

        self.continue_scan(done.records > 0 || done.has_leftovers || !done.unplaced.is_empty());
    }

    /// Starts reading the newer versions of outdated local records. These reads may use all the
    /// republishing capacity except the query reserved for records that expire soon.
    pub(super) fn refetch_outdated(&mut self) {
        while self.republish_capacity() > 1 {
            let Some(slot) = self.replication.outdated.pop_first() else {
                break;
            };
            self.refetch(slot);
        }
    }

    /// Reads a local record that another node has superseded, so that read repair stores the newer
    /// version here. Otherwise the old version would reappear once the newer version has expired.
    fn refetch(&mut self, Slot { key, kind, subkey }: Slot) {
        // A single holder may have the newer version, so ask each holder that is not late.
        let read = Read::AtLeast(u64::MAX);
        let lookup = self.maintenance_lookup(key, self.config.k);
        let mut query = record_query(key, kind);
        query.after = subkey.predecessor();

        let task = self.read_task(&lookup, query, read, None, None);
        self.start(None, Task::FindValue(task.one_page()), Some(lookup));
    }

    /// Asks the other holders of a signed record which of two rival versions prevails. A stranger can cause
    /// this at will, so it has a rate, and leaves capacity for republishing. The next repair asks again.
    pub(super) fn settle_conflict(&mut self, slot: Slot) {
        if self.republish_capacity() > 2 && self.replication.poll_settlement(self.now.monotonic) {
            self.refetch(slot);
        }
    }

    /// Stores a version that this node has seen, and that a quorum of its holders lacks.
    pub(super) fn restore_version(&mut self, record: Record) {
        if self.queries.len() >= self.config.max_queries.saturating_mul(2) {
            return;
        }

        let lookup = self.write_lookup(record.key(), self.config.k);
        let policy = self.placement_policy(usize::MAX, usize::MAX);
        let task = StoreTask::new(record, None, StoreReason::Repair, &policy);
        self.start(None, Task::Store(task), Some(lookup));
    }

    /// Writes the leased records of a query, with their next due time. `is_first` says whether this
    /// begins their leases.
    ///
    /// A permanent record has a lease only if it has replaced a leased version in the store. That lease
    /// ends once the holders have the record. A kept record that has ended is released only here too, as
    /// its holders have then had the chance to report a successor.
    pub(super) fn lease(
        &mut self,
        query: Handle,
        entries: Vec<StoreEntry>,
        when: NextRepublish,
        is_first: bool,
    ) {
        let records = entries.iter().flat_map(|entry| &entry.record);
        let now = self.now.unix;
        let due = self.schedule_republish(when, records.clone().map(|record| record.lapses(now)));

        // The end of a keep cannot be undone, so the clocks of the contacts have to agree.
        let earliest = self
            .clocks
            .earliest(self.now, self.table.len(), self.config.policy());
        let is_confirmed = when == NextRepublish::Normal;
        let wait = if is_confirmed {
            Duration::ZERO
        } else {
            MAX_WAIT_FOR_SUCCESSOR
        };
        let ended_by = earliest.unwrap_or_default() - wait;
        let is_released = |record: &&Record| {
            let may_be_kept = matches!(record.kind(), Kind::Signed | Kind::Application(_));
            is_confirmed && record.end() == UnixTime::NEVER
                || may_be_kept && record.valid_until() <= ended_by
        };
        let released = Vec::from_iter(records.filter(is_released).map(Record::slot));

        let (keep, hidden) = match self.queries.get(query).map(|query| &query.task) {
            Some(Task::Store(task)) if is_first => (task.keep, task.hidden.clone()),
            _ => (None, None),
        };
        // The store learns the horizon of a predecessor by replacing it.
        if let Some(hidden) = hidden {
            let keeper = Keeper::Application;
            let origin = Origin::Keep { due, keeper };
            self.put_records(Purpose::Lease, alloc::vec![(*hidden).into()], origin);
        }

        let origin = match keep {
            _ if !is_first => Origin::Republished { due },
            Some(keeper) => Origin::Keep { due, keeper },
            None => Origin::Lease { due },
        };
        self.put_records(Purpose::Query(query), entries, origin);
        for slot in released {
            self.ask_store(Purpose::Lease, StoreOp::Release { slot, ended_by });
        }
    }

    /// Returns when leased records are due next, and makes sure that a scan finds them in time.
    pub(super) fn schedule_republish(
        &mut self,
        when: NextRepublish,
        expiries: impl Iterator<Item = UnixTime>,
    ) -> UnixTime {
        let config = &self.config;
        let rng = &mut self.rng;
        let due = self
            .replication
            .schedule_republish(config, rng, self.now, when, expiries);
        self.set_maintenance_timer();
        due
    }

    /// Returns the region of `key` and a lookup for that region's nodes, for use in a bulk write.
    pub(super) fn bulk_lookup(&mut self, key: Key) -> (Prefix, Lookup<A>) {
        let (region, target) = self.region_and_target(key);
        (
            region,
            self.write_lookup(target, holders::reach(self.config.k)),
        )
    }

    /// Returns the region of `key` and a lookup target inside it.
    ///
    /// The target is random so that an attacker cannot predict it. It is also close to `key`, so
    /// that the lookup finds the nodes around `key` even if the region has more nodes than
    /// expected.
    fn region_and_target(&mut self, key: Key) -> (Prefix, Key) {
        let region = self.region_of(key);
        let near = Prefix::new(
            key.to_limbs()[0],
            region.len().saturating_add(EXTRA_PREFIX_BITS),
        );
        (region, self.rng.key_in(near))
    }

    /// The size of the network by which Sybil clusters are detected. A roster admits none.
    pub(super) fn size_for_sybil_defence(&self) -> Option<NetworkSize> {
        let size = self.density().for_sybil_defence();
        size.filter(|_| self.cluster.is_none())
    }

    pub(super) fn placement_policy(
        &self,
        bytes_in_flight: usize,
        offer_threshold: usize,
    ) -> PlacementPolicy {
        PlacementPolicy {
            k: self.config.k,
            chunk_replicas: self.config.chunk_replicas,
            network: self.config.policy(),
            holder_id: self.holder_id(),
            network_size: self.size_for_sybil_defence(),
            bytes_in_flight,
            offer_threshold,
        }
    }

    /// Sends the newest versions that a read found to the holders of older versions, including this
    /// node.
    ///
    /// Peers are skipped if too many queries are running, so that fast reads cannot pile up repairs
    /// for slow holders. A later read repairs those peers instead.
    pub(super) fn read_repair(&mut self, read: &FindValueTask<A>) {
        for repair in read.repairs() {
            // A repair that overtook a compare-and-swap would look like a rival with the same bytes.
            let swaps =
                |task: &Task<A>| matches!(task, Task::Store(task) if task.swaps(&repair.record));
            if self.queries.values().any(|query| swaps(&query.task)) {
                continue;
            }

            if repair.is_local {
                let entries = alloc::vec![StoreEntry::new(repair.record.clone(), repair.overruled)];
                self.put_others(
                    Purpose::Refetched,
                    entries,
                    Origin::ReadRepair(repair.source),
                );
            }

            if !repair.peers.is_empty()
                && self.queries.len() < self.config.max_queries.saturating_mul(2)
            {
                let policy = self.placement_policy(usize::MAX, usize::MAX);
                let task = StoreTask::at(repair.record, repair.peers, &policy);
                self.start(None, Task::Store(task), None);
            }
        }
    }
}
