//! The node's own records are published again, region by region (`replication/publish.rs`).
//!
//! When a record is due, all records of its region that are due soon are published with it. So records that were
//! published one by one come together, and a node with many keys republishes some regions at a time, no faster than its
//! records are due. Due times are in the store, so republishing continues after a restart where it was.

use alloc::vec;
use alloc::vec::Vec;

use super::lookups::WRITE_PARALLELISM;
use super::serving::Publisher;
use super::{Kademlia, Pending};
use crate::lookup::Lookup;
use crate::query::{FindValueTask, StoreReason, Task};
use crate::replication::{DueRegion, PlacementPolicy, Publish, Republish};
use crate::summary::MAX_PREFIX_BITS;
use crate::task::NextRepublish;
use crate::timers::Timer;
use crate::{
    Address, Duration, Event, FindValue, Key, Kind, MAX_RECORD_BYTES, MAX_REPUBLISHED_REGIONS, Now, Outbox,
    Output, Prefix, Read, Record, StoreEntry, UnixTime, Want,
};

/// Bits that the target of the lookup of a region shares with the key, beyond those of the region: enough for a network
/// that is sixteen times as large as estimated.
const EXTRA_PREFIX_BITS: u8 = 4;

/// A signed record that its owner does not renew, or that all peers refuse, is stored again after this part of the
/// interval at least, three hours by default.
const EXPIRING_DIVISOR: u32 = 8;

/// Records of a region are published early if they are due within a quarter of the interval, or of the remaining
/// lifetime of the record that is due.
const EARLY_DIVISOR: u32 = 4;

/// Bytes of own records in flight to the nodes of a region when they are republished: one of the largest is sent while
/// another is acknowledged.
const MAX_REPUBLISH_BYTES: usize = 2 * MAX_RECORD_BYTES;

/// The same where the application waits: 100 Mbit/s with round trips of 80 ms.
pub(super) const MAX_BULK_BYTES: usize = 1 << 20;

/// Published immutable values of at least this many bytes are offered before they are sent: two more round trips take
/// less time than 20 copies over an uplink of 10 Mbit/s.
pub(super) const OFFER_THRESHOLD: usize = 4096;

/// The same when they are published again: nearly all holders have them, and an offer takes some 50 bytes.
pub(super) const REPUBLISH_OFFER_THRESHOLD: usize = 128;

/// A record that too few peers have accepted is stored again after this time.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// The shortest time until an own record is stored again, however soon it expires: a lookup and its STOREs take some
/// seconds.
const MIN_REPUBLISH_DELAY: Duration = Duration::from_secs(5);

impl<A: Address> Kademlia<A> {
    /// Republishes the region of a record, unless that is under way or [`MAX_REPUBLISHED_REGIONS`]
    /// regions are. One place is kept free for records that expire soon.
    pub(super) fn republish(&mut self, now: Now, record: Record, out: &mut Outbox<A>) {
        let (key, indexes) = (record.key(), MAX_REPUBLISHED_REGIONS);
        let is_full = |indexes| self.maintenance.replicating >= indexes;
        if is_full(indexes) {
            return;
        }
        if self.is_republishing(key) || is_full((indexes - 1).max(1)) {
            if record.expiry() <= now.unix + 2 * RETRY_DELAY && !self.is_replicating(key) {
                self.maintenance.replicating += 1;
                self.replicate(now, record, out);
            }
            return;
        }
        let region = self.region_of(key);
        let left = Duration::from_secs(record.expiry().secs_since(now.unix));
        let due = DueRegion {
            prefix: region,
            by: now.unix + self.config.republish.min(left) / EARLY_DIVISOR,
            or_from: self.config.latest_due(now.unix),
            now: now.unix,
        };
        let policy = self.policy(MAX_REPUBLISH_BYTES, REPUBLISH_OFFER_THRESHOLD);
        self.maintenance.replicating += 1;
        let lookup = self.region_lookup(now, key, region);
        let task = Task::Publish(Publish::due(due, policy));
        self.start(now, None, task, Some(lookup), out);
    }

    /// A lookup of the 2 k nodes around a random point near the key, which include the holders of all keys of the
    /// region.
    fn region_lookup(&mut self, now: Now, key: Key, region: Prefix) -> Lookup<A> {
        let point = self.point_near(key, region);
        let results = self.config.k.saturating_mul(2);
        self.maintenance_lookup(now, point, results)
    }

    /// The region of a key, and the same lookup for an application that waits.
    pub(super) fn bulk_lookup(&mut self, now: Now, key: Key) -> (Prefix, Lookup<A>) {
        let region = self.region_of(key);
        let point = self.point_near(key, region);
        let (far, results) = (
            WRITE_PARALLELISM.min(self.config.alpha),
            self.config.k.saturating_mul(2),
        );
        let lookup = self.lookup_of(now, point, (far, results), results, Vec::new());
        (region, lookup)
    }

    /// A random point of the region that an attacker cannot predict, near the key: if the region has more nodes than
    /// expected, the lookup finds those around the key.
    fn point_near(&mut self, key: Key, region: Prefix) -> Key {
        self.point_in(Prefix::new(
            key.to_limbs()[0],
            region.len().saturating_add(EXTRA_PREFIX_BITS),
        ))
    }

    /// Parameters for the placement of records.
    pub(super) fn policy(&self, bytes_in_flight: usize, offer_threshold: usize) -> PlacementPolicy {
        PlacementPolicy {
            k: self.config.k,
            me: self.holder(),
            network_size: self.network_size_for_defence(),
            bytes_in_flight,
            offer_threshold,
            quorum: self.config.write_quorum(),
        }
    }

    /// The region of a key: the part of the key space around it in which k/2 to k nodes are expected.
    /// [`Command::StoreMany`](crate::Command::StoreMany) stores the records of one region together.
    #[must_use]
    pub fn region_of(&self, key: Key) -> Prefix {
        let nodes = self.network_size().map_or(1, |network_size| network_size.nodes);
        let regions = (nodes.saturating_mul(2) / self.config.k.max(1) as u64).max(1);
        let bits = regions.ilog2().min(MAX_PREFIX_BITS.into()) as u8;
        Prefix::new(key.to_limbs()[0], bits)
    }

    /// Whether a record is being republished alone.
    fn is_replicating(&self, key: Key) -> bool {
        self.queries.iter().any(|(_, query)| match &query.task {
            Task::Store(task) => task.reason() == StoreReason::Replicate && task.key() == key,
            _ => false,
        })
    }

    fn is_republishing(&self, key: Key) -> bool {
        self.queries.iter().any(|(_, query)| match &query.task {
            Task::Publish(task) => task.republishes(key),
            _ => false,
        }) || self.is_replicating(key)
    }

    /// The republishing of a region has ended.
    pub(super) fn on_republished(&mut self, now: Now, done: &Republish, out: &mut Outbox<A>) {
        self.maintenance.replicating = self.maintenance.replicating.saturating_sub(1);
        self.stats.sweeps += 1;
        self.stats.records_swept += done.records;
        self.stats.late_by = done.late_by;
        for record in &done.expiring {
            out.push(Output::Event(Event::RepublishDue(record.clone())));
        }
        // The others are due again soon.
        let limit = MAX_REPUBLISHED_REGIONS;
        let room = limit.saturating_sub(self.maintenance.replicating);
        for &key in done.outdated.iter().take(room) {
            self.maintenance.replicating += 1;
            self.refetch_outdated(now, key, out);
        }
        let room = limit.saturating_sub(self.maintenance.replicating);
        for record in done.alone.iter().take(room) {
            self.maintenance.replicating += 1;
            self.replicate(now, record.clone(), out);
        }
        if done.has_store_failed {
            self.maintenance.postpone_scan(now.monotonic, RETRY_DELAY);
        }
        // Records that are still due wait for the next scan, or they would be sent again at once.
        self.maintenance.more_due &= done.records > 0 || !done.alone.is_empty();
        self.scan_due(now, out);
    }

    /// Reads a record of this node of which another node has published a newer version, to keep that one instead
    /// ([`adopt_newer_version`](Self::adopt_newer_version)). Otherwise the old version would return once the newer one
    /// has expired. It counts as a region that is being republished.
    fn refetch_outdated(&mut self, now: Now, key: Key, out: &mut Outbox<A>) {
        let ask = FindValue {
            key,
            kind: Kind::Mutable,
            min_seq: 0,
            after: None,
            want: Want::Record,
        };
        let read = Read::Quorum(self.config.read_quorum());
        let task = FindValueTask::new(ask, read, self.region(key, self.config.k));
        let lookup = self.maintenance_lookup(now, key, self.config.k);
        self.start(now, None, Task::FindValue(task), Some(lookup), out);
    }

    /// Replaces an own record by the newer version that was read, which so becomes the node's own. The store handles it
    /// like records of others, because the application may reject these.
    pub(super) fn adopt_newer_version(&mut self, now: Now, found: &FindValueTask<A>, out: &mut Outbox<A>) {
        let Some(newest) = found.newest() else { return };
        let entries = vec![StoreEntry::from(newest.clone())];
        let due = self.due_of_own(now, NextRepublish::Normal, &entries);
        self.put(Pending::Note, entries, due, Publisher::Other(None), out);
    }

    /// When own records are republished next: before the first of them expires, and all of a batch together.
    pub(super) fn due_of_own(&mut self, now: Now, again: NextRepublish, entries: &[StoreEntry]) -> UnixTime {
        let (usual, half) = (self.config.republish, half_of_lifetime(now.unix, entries));
        let wait = match again {
            NextRepublish::Normal => usual.min(half),
            // Halves of the remaining lifetime would become ever shorter.
            NextRepublish::Expiring => usual.min(half).max(usual / EXPIRING_DIVISOR),
            NextRepublish::Refused => half.min(usual / EXPIRING_DIVISOR),
            NextRepublish::Retry => half.min(RETRY_DELAY),
        };
        let wait = self.rng.shortened(wait.max(MIN_REPUBLISH_DELAY));
        self.maintenance.scan_after(&self.config, now.monotonic, wait);
        self.timers.set(Timer::Maintenance, self.maintenance.next());
        now.unix + wait
    }
}

/// Half of the shortest remaining lifetime.
fn half_of_lifetime(now: UnixTime, entries: &[StoreEntry]) -> Duration {
    let records = entries.iter().filter_map(|entry| entry.record.as_ref().ok());
    let left = records
        .map(|record: &Record| record.expiry().secs_since(now))
        .min();
    left.map_or(Duration::MAX, |left| Duration::from_secs(left / 2))
}
