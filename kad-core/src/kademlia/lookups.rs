//! Where lookups start, how many requests they have in flight, and what their results say about the network.

use alloc::vec::Vec;

use super::Kademlia;
use crate::density::Samples;
use crate::lookup::{Lookup, LookupConfig, Seed};
use crate::{Address, Contact, Distance, Key, NetworkSize, Now, Record};

/// Contacts of the table that a lookup starts with for each result. If many nodes have just died, peers still name the
/// same dead contacts, and the lookup must not run out of candidates.
const SEEDS_PER_RESULT: usize = 2;

/// Requests in flight on the way to the holders of a record that is being published. With two, and a hedge for each
/// late one, a lookup takes half as many requests as with alpha and hardly more time (`publish` in
/// `docs/simulation-results.md`).
pub(super) const WRITE_PARALLELISM: usize = 2;
/// The same for upkeep: refreshing buckets and republishing records.
pub(super) const MAINTENANCE_PARALLELISM: usize = 1;

impl<A: Address> Kademlia<A> {
    /// A lookup that starts from the contacts given and then from the nearest ones of the table.
    pub(super) fn lookup(
        &mut self,
        now: Now,
        target: Key,
        ways: (usize, usize),
        given: Vec<Contact<A>>,
    ) -> Lookup<A> {
        self.lookup_of(now, target, ways, self.config.k, given)
    }

    /// The same with another number of results than k.
    pub(super) fn lookup_of(
        &mut self,
        now: Now,
        target: Key,
        (far, near): (usize, usize),
        results: usize,
        given: Vec<Contact<A>>,
    ) -> Lookup<A> {
        let mut config = LookupConfig::new(results, self.config.alpha, self.config.tuning.paths);
        config.result_radius = self.radius_of(results as u64);
        config.plausible_radius = self.reach_of(results as u64);
        config.parallelism_near = near;
        config.parallelism_far = far;
        config.eager = far == self.config.alpha;
        config.max_paths = self.config.tuning.max_paths;
        config.median_rtt = self.timeouts.median_rtt(&self.config.tuning.timeouts);
        let bucket = self.local_id().distance(target).leading_zeros();
        if let (Some(edge), Some(deepest)) = (self.edge(), self.table.deepest()) {
            self.maintenance.note_lookup(bucket, now.monotonic, edge, deepest);
        }
        let local = self.local_id();
        // Contacts that failed once are being PINGed. If all have failed, this node was offline, and they may be alive.
        let all_flagged = self.table.contacts().all(|entry| entry.failures > 0);
        let seeds = config.results.saturating_mul(SEEDS_PER_RESULT);
        let known = self
            .table
            .closest(target, seeds, &mut self.scratch)
            .filter(|entry| all_flagged || entry.failures == 0)
            .map(|entry| Seed {
                contact: entry.contact.clone(),
                rtt: entry.rtt,
            });
        Lookup::new(
            local,
            target,
            config,
            given.into_iter().map(Seed::from).chain(known),
        )
    }

    /// A lookup of the holders of a record, with `far` requests in flight on the way.
    pub(super) fn holders_lookup(&mut self, now: Now, record: &Record, far: usize) -> Lookup<A> {
        let replicas = record.replicas().of(self.config.k);
        self.lookup_of(now, record.key(), (far, replicas), replicas, Vec::new())
    }

    /// The distance from any key within which this number of nodes is likely.
    fn radius_of(&self, nodes: u64) -> Distance {
        self.network_size()
            .map_or(Distance::ZERO, |network_size| network_size.radius(nodes))
    }

    /// The distance that this number of results should not exceed by much.
    ///
    /// The samples of the estimated size are up to a day old. If the contacts around this node are twice as dense,
    /// the network has grown since, and their density counts: otherwise colluding peers look as dense as honest ones.
    /// That hid 2.7 % of the targets from lookups among 30 % of such peers, and now hides 1.3 %.
    fn reach_of(&self, results: u64) -> Distance {
        let network_size = self.network_size();
        let nodes = network_size.map_or(0, |network_size| network_size.nodes);
        let has_grown = |around: &NetworkSize| around.nodes > nodes.saturating_mul(2);
        let size = self.guess().filter(has_grown).or(network_size);
        size.map_or(Distance::ZERO, |size| size.radius(results))
    }

    /// The first bucket that has, with all nearer ones, fewer than k contacts: one lookup of this node's id finds the
    /// nodes of all of them. If there are more than k, it finds k, and a nearer bucket is the first. `None` for an
    /// empty table.
    pub(super) fn edge(&self) -> Option<u32> {
        let deepest = self.table.deepest()?;
        let (mut edge, mut near) = (deepest, 0);
        for bucket in (0..=deepest).rev() {
            near += self.table.bucket_len(bucket);
            if near >= self.config.k {
                break;
            }
            edge = bucket;
        }
        Some(edge)
    }

    /// A lookup of this node's id with `far` requests in flight on the way.
    pub(super) fn own_lookup(&mut self, now: Now, far: usize, given: Vec<Contact<A>>) -> Lookup<A> {
        let me = self.local_id().to_key();
        self.lookup(now, me, (far, self.config.k), given)
            .without_path_check()
    }

    /// A lookup for upkeep, which may take longer and costs fewer requests.
    pub(super) fn maintenance_lookup(&mut self, now: Now, target: Key, results: usize) -> Lookup<A> {
        self.lookup_of(
            now,
            target,
            (MAINTENANCE_PARALLELISM, results),
            results,
            Vec::new(),
        )
        .without_path_check()
    }

    pub(super) fn bucket_lookup(&mut self, now: Now, bucket: u32) -> Lookup<A> {
        self.stats.refreshes += 1;
        let target = self.local_id().to_key().at(self.rng.distance_in_bucket(bucket));
        self.lookup(now, target, (MAINTENANCE_PARALLELISM, self.config.k), Vec::new())
            .without_path_check()
    }

    /// A lookup of a random key has ended: its result may be a sample of the size of the network.
    pub(super) fn take_sample(&mut self, now: Now, lookup: &Lookup<A>) {
        let target = lookup.target();
        if !Samples::is_sample(self.local_id(), target) {
            return;
        }
        if let Some((before, farthest)) = lookup.results().enumerate().last() {
            let (k, distance) = (self.config.k, farthest.id.distance(target));
            self.samples
                .take(now.monotonic, before + 1, k, distance, self.table.len());
        }
    }
}
