//! Keeps the records of others at the nodes that are responsible for them.
//!
//! Holders do not republish records of others periodically. Each node compares the records for whose keys it is
//! responsible (`table/responsibility.rs`) with a few other holders, and fetches the missing ones
//! (`replication/anti_entropy.rs`). So a new node, one that returns, and one that becomes a holder because another one died
//! each get the missing records once, from one peer and not from k. If nothing has changed, it costs a hundred bytes an
//! hour for each peer, whatever the number of records.
//!
//! Two cases are left. A node that leaves *hands over* its records: the nodes that become holders in its place get
//! those that they lack. And a record that a node holds without being responsible for it may be the last copy, if all
//! holders changed while the node was offline. So it is compared with one of the nearest nodes from time to time, and
//! sent if it is missing there.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use super::serving::Publisher;
use super::{Kademlia, Pending};
use crate::query::Task;
use crate::replication::{AntiEntropy, Assignment, Direction};
use crate::summary::{MAX_PREFIX_BITS, PARTS};
use crate::{
    Address, Contact, Duration, Key, NodeId, Now, Outbox, Prefix, Record, ReplicaClass, Segment, StoreEntry,
    UnixTime,
};

/// Holders with which each comparison takes place: one may have no records, and one may lie.
const REPAIR_PEERS: usize = 3;

/// A repair of this age is replaced by the next one, which draws other peers and fetches the rest. Peers that send one
/// useless record every few seconds could otherwise keep it running for seven hours.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(600);

/// A record that this node holds without being responsible for it is compared with one of the 3 nearest nodes.
const STRAY_CANDIDATES: usize = 3;

/// Random points of each part for which the new holder is determined: it may differ within the part.
const HANDOFF_SAMPLES: usize = 2;

impl<A: Address> Kademlia<A> {
    /// Starts to compare the records of this node with other holders.
    pub(super) fn repair(&mut self, now: Now, out: &mut Outbox<A>) {
        let overdue = self.queries.iter().find_map(|(handle, query)| {
            let is_repair =
                matches!(&query.task, Task::AntiEntropy(task) if task.direction() == Direction::Pull);
            (is_repair && query.started + REPAIR_TIMEOUT <= now.monotonic).then_some(handle)
        });
        if let Some(overdue) = overdue {
            self.finish(now, overdue, out);
        }
        if self.holder().is_none() || self.maintenance.repairing || self.table.is_empty() {
            return;
        }
        let segments = self.responsibilities();
        let (mut rounds, mut visited) = (Vec::new(), BTreeSet::new());
        // The first peers of a new node may lie, or have no records either.
        let thorough = !self.maintenance.has_repaired;
        for _ in 0..if thorough {
            REPAIR_PEERS.max(self.config.k)
        } else {
            REPAIR_PEERS
        } {
            rounds.push(self.round(&segments, &mut visited));
        }
        let spare = rounds.split_off(REPAIR_PEERS);
        self.maintenance.repairing = true;
        self.stats.repairs += 1;
        let task = AntiEntropy::new(Direction::Pull, rounds, thorough).or_else(spare);
        self.start(now, None, Task::AntiEntropy(task), None, out);
    }

    /// The segments for which this node is responsible: it knows fewer nearer nodes than there are replicas.
    fn responsibilities(&self) -> Vec<Segment> {
        let of_class = |replicas: ReplicaClass| {
            let prefixes = self.table.responsibilities(replicas.of(self.config.k));
            prefixes
                .into_iter()
                .map(move |prefix| Segment { replicas, prefix })
        };
        ReplicaClass::EACH.into_iter().flat_map(of_class).collect()
    }

    /// The fewest peers that together should hold all records of these segments, without those visited before.
    fn round(&mut self, segments: &[Segment], visited: &mut BTreeSet<NodeId>) -> Vec<Assignment<A>> {
        let mut left: Vec<(Segment, Vec<Contact<A>>)> = Vec::with_capacity(segments.len());
        for &segment in segments {
            let point = self.point_in(segment.prefix);
            // A holder of this point may not be one of other points of the part; the nearer half likely is.
            let mut holders = self.nearest(point, segment.replicas.of(self.config.k).div_ceil(2));
            holders.retain(|holder| !visited.contains(&holder.id));
            left.push((segment, holders));
        }
        let mut visits = Vec::new();
        loop {
            // The peer that shares most segments; a random one, if there are several.
            let mut shares: BTreeMap<NodeId, (usize, u64, &Contact<A>)> = BTreeMap::new();
            for holder in left.iter().flat_map(|(_, holders)| holders) {
                let dice = self.rng.next_u64();
                shares.entry(holder.id).or_insert((0, dice, holder)).0 += 1;
            }
            let best = shares.into_values().max_by_key(|&(share, dice, _)| (share, dice));
            let Some(contact) = best.map(|(.., contact)| contact.clone()) else {
                return visits;
            };
            visited.insert(contact.id);
            let mut shared = Vec::new();
            left.retain(|(segment, holders)| {
                let is_shared = holders.iter().any(|holder| holder.id == contact.id);
                shared.extend(is_shared.then_some(*segment));
                !is_shared
            });
            shared.sort_unstable();
            visits.push((contact, shared));
        }
    }

    /// Sends the records of a node that leaves to their new holders: in each part the node that becomes the last of the
    /// k nearest.
    pub(super) fn handoff(&mut self) -> AntiEntropy<A> {
        let mut heirs: BTreeMap<NodeId, Assignment<A>> = BTreeMap::new();
        for segment in self.responsibilities() {
            let replicas = segment.replicas.of(self.config.k);
            let parts = segment.parts().unwrap_or([segment; PARTS]);
            for part in parts.into_iter().flat_map(|part| [part; HANDOFF_SAMPLES]) {
                let point = self.point_in(part.prefix);
                // With fewer nodes than replicas each one has all records.
                if let Some(heir) = self.nearest(point, replicas).into_iter().nth(replicas - 1) {
                    heirs.entry(heir.id).or_insert((heir, Vec::new())).1.push(part);
                }
            }
        }
        let visits = heirs.into_values().map(|(heir, mut parts)| {
            parts.sort_unstable();
            parts.dedup();
            (heir, parts)
        });
        AntiEntropy::new(Direction::Push, vec![visits.collect()], true)
    }

    /// Checks records of others that are due. Those for which this node is not responsible are compared with a node
    /// that is.
    pub(super) fn check_stray_records(&mut self, now: Now, records: Vec<Record>, out: &mut Outbox<A>) {
        // A client is responsible for no records, and hands over those that it has.
        let segments = match self.holder() {
            None if self.client_mode => Vec::new(),
            _ => self.responsibilities(),
        };
        let is_holder_locally = |record: &Record| segments.iter().any(|segment| segment.contains(record));
        let (mut noted, mut visits): (Vec<Record>, BTreeMap<NodeId, Assignment<A>>) =
            (Vec::new(), BTreeMap::new());
        for record in records {
            if !is_holder_locally(&record) {
                if self.maintenance.handing {
                    // Still due, and found again by the next scan.
                    self.maintenance.more_due = false;
                    continue;
                }
                let nearest = self.nearest(record.key(), STRAY_CANDIDATES);
                let chosen = self.rng.next_u64() as usize % nearest.len().max(1);
                if let Some(holder) = nearest.into_iter().nth(chosen) {
                    let segment = Segment {
                        replicas: record.replicas(),
                        prefix: Prefix::new(record.key().to_limbs()[0], MAX_PREFIX_BITS),
                    };
                    visits
                        .entry(holder.id)
                        .or_insert((holder, Vec::new()))
                        .1
                        .push(segment);
                }
            }
            noted.push(record);
        }
        let visits: Vec<_> = visits
            .into_values()
            .map(|(holder, mut segments)| {
                segments.sort_unstable();
                segments.dedup();
                (holder, segments)
            })
            .collect();
        if !visits.is_empty() {
            self.maintenance.handing = true;
            let task = AntiEntropy::new(Direction::Push, vec![visits], true);
            self.start(now, None, Task::AntiEntropy(task), None, out);
        }
        let (ours, strays): (Vec<_>, Vec<_>) = noted.into_iter().partition(is_holder_locally);
        for (records, interval) in [
            (ours, self.config.stray_check()),
            (strays, self.config.stray_recheck()),
        ] {
            if !records.is_empty() {
                let entries = records.into_iter().map(StoreEntry::from).collect();
                let due = now.unix + self.rng.shortened(interval);
                self.put(Pending::Note, entries, due, Publisher::Other(None), out);
            }
        }
    }

    /// A comparison has ended; `own` if the node itself began it.
    pub(super) fn on_records_compared(&mut self, task: &AntiEntropy<A>, own: bool) {
        match task.direction() {
            Direction::Pull => {
                self.maintenance.repairing = false;
                self.maintenance.has_repaired |= task.is_useful();
                self.stats.records_pulled += task.transferred();
            }
            Direction::Push => {
                self.maintenance.handing &= !own;
                self.stats.records_pushed += task.transferred();
            }
        }
    }

    /// When a record of others is checked next.
    pub(super) fn due_of_others(&mut self, now: UnixTime) -> UnixTime {
        now + self.rng.shortened(self.config.stray_check())
    }

    pub(super) fn point_in(&mut self, prefix: Prefix) -> Key {
        let last = prefix.last().to_limbs()[0];
        let free = prefix.bits() ^ last;
        let top = prefix.bits() | self.rng.next_u64() & free;
        Key::from_limbs([top, self.rng.next_u64(), 0, 0])
    }

    /// The nearest contacts whose last request did not fail.
    fn nearest(&mut self, point: Key, count: usize) -> Vec<Contact<A>> {
        let closest = self.table.closest(point, count, &mut self.scratch);
        let alive = closest.filter(|entry| entry.failures == 0);
        alive.map(|entry| entry.contact.clone()).collect()
    }
}
