//! Where lookups start, and how many requests they have in flight.

use alloc::vec::Vec;

use super::Kademlia;
use crate::id::prefix::Prefix;
use crate::lookup::{Lookup, LookupConfig, Seed};
use crate::network::FaultDomain;
use crate::routing::density::Samples;
use crate::routing::holders;
use crate::routing::maintenance::first_sparse_bucket;
use crate::slab::Handle;
use crate::{Address, Contact, Distance, Key};

/// Contacts of the table that a lookup starts with for each result, and for each of k if there are
/// fewer. If many nodes have just died, peers still name the same dead contacts, and the lookup
/// must not run out of candidates.
const SEEDS_PER_RESULT: usize = 2;

/// Requests in flight on the way to the holders of a record that is being published. With two, and
/// a hedge for each late one, a lookup takes half as many requests as with alpha and hardly more
/// time (experiment `publish` of `kad-sim`).
const WRITE_PARALLELISM: usize = 2;

/// Requests in flight on the way to the target when a bucket is refreshed or a record is
/// republished. These lookups may take longer.
const MAINTENANCE_PARALLELISM: usize = 1;

impl<A: Address> Kademlia<A> {
    /// A lookup of the k nodes closest to a key by distance alone.
    pub(super) fn node_lookup(&mut self, target: Key, parallelism: usize) -> Lookup<A> {
        let config = LookupConfig {
            fault_domain: FaultDomain::Node,
            wants_holders: false,
            ..self.lookup_config(self.config.k, parallelism)
        };
        self.lookup_with(target, config, Vec::new())
    }

    /// A lookup of the first `results` holders of a key, with `parallelism` requests in flight on
    /// the way.
    pub(super) fn lookup(&mut self, target: Key, results: usize, parallelism: usize) -> Lookup<A> {
        self.lookup_with(target, self.lookup_config(results, parallelism), Vec::new())
    }

    /// A lookup for a write of the application.
    pub(super) fn write_lookup(&mut self, target: Key, results: usize) -> Lookup<A> {
        self.lookup_with(
            target,
            self.write_config(results),
            self.late_storing_nodes(),
        )
    }

    pub(super) fn write_config(&self, results: usize) -> LookupConfig {
        LookupConfig {
            reach: holders::reach(self.config.k),
            ..self.lookup_config(results, WRITE_PARALLELISM.min(self.config.alpha))
        }
    }

    /// A lookup with as few requests as possible.
    pub(super) fn maintenance_lookup(&mut self, target: Key, results: usize) -> Lookup<A> {
        self.lookup(target, results, MAINTENANCE_PARALLELISM)
            .without_path_check()
    }

    /// A lookup of the nodes that may hold the records of a region.
    pub(super) fn census_lookup(&mut self, region: Prefix) -> Lookup<A> {
        let target = self.rng.key_in(region);
        let results = holders::reach(self.config.k);
        self.lookup(target, results, self.config.alpha)
            .without_path_check()
    }

    /// A lookup of this node's id that refreshes its neighbourhood.
    pub(super) fn own_lookup(&mut self) -> Lookup<A> {
        self.node_lookup(self.local_id().to_key(), MAINTENANCE_PARALLELISM)
            .without_path_check()
    }

    /// The lookup of this node's id with which it joins.
    pub(super) fn bootstrap_lookup(&mut self, seeds: Vec<Contact<A>>) -> Lookup<A> {
        let config = LookupConfig {
            wants_holders: false,
            ..self.lookup_config(self.config.k, self.config.alpha)
        };
        let seeds = seeds.into_iter().map(Seed::from).collect();
        let lookup = self.lookup_with(self.local_id().to_key(), config, seeds);
        lookup.without_path_check()
    }

    /// A lookup of a random key of a bucket.
    pub(super) fn bucket_lookup(&mut self, bucket: u32) -> Lookup<A> {
        let target = self
            .local_id()
            .to_key()
            .at(self.rng.distance_in_bucket(bucket));
        self.node_lookup(target, MAINTENANCE_PARALLELISM)
            .without_path_check()
    }

    pub(super) fn lookup_config(&self, results: usize, parallelism: usize) -> LookupConfig {
        let alpha = self.config.alpha;
        let tuning = &self.config.tuning;
        let (result_radius, plausible_radius) = self.density().radii(results);
        LookupConfig {
            max_paths: tuning.max_paths,
            result_radius,
            plausible_radius,
            parallelism_near: results,
            parallelism_far: parallelism,
            eager: parallelism == alpha,
            median_rtt: self.timeouts.median_rtt(&tuning.timeouts),
            fault_domain: self.config.policy().fault_domain,
            wants_holders: true,
            ..LookupConfig::new(results, alpha)
        }
    }

    /// A lookup that starts from `seeds` and then from the closest contacts of the table. It counts
    /// as a refresh of the target's bucket.
    pub(super) fn lookup_with(
        &mut self,
        target: Key,
        config: LookupConfig,
        seeds: Vec<Seed<A>>,
    ) -> Lookup<A> {
        if let Some(cluster) = self.cluster.as_ref().filter(|cluster| cluster.has_roster())
            && config.wants_holders
        {
            let voters = cluster.electorate(false).ids();
            return self.lookup_among(target, config, voters, !seeds.is_empty());
        }
        self.lookup_of_any_node(target, config, seeds)
    }

    /// Like [`lookup_with`](Self::lookup_with), but not limited to the voters of a cluster.
    pub(super) fn lookup_of_any_node(
        &mut self,
        target: Key,
        config: LookupConfig,
        seeds: Vec<Seed<A>>,
    ) -> Lookup<A> {
        let local = self.local_id();
        if let Some(sparse) = first_sparse_bucket(&self.table, self.config.k)
            && let Some(closest_bucket) = self.table.closest_bucket()
        {
            let bucket = local.distance(target).leading_zeros();
            self.maintenance
                .on_lookup(bucket, self.now.monotonic, sparse, closest_bucket);
        }
        // Contacts that failed once are being pinged. If all have failed, this node was offline,
        // and they may be alive.
        let all_failed = self.table.contacts().all(|entry| entry.failures > 0);
        let count = config
            .results
            .max(self.config.k)
            .saturating_mul(SEEDS_PER_RESULT);
        let table = &self.table;
        let mut known = if config.wants_holders {
            table.closest_with_storing(target, count, &mut self.scratch)
        } else {
            table.closest(target, count, &mut self.scratch).collect()
        };
        known.retain(|entry| all_failed || entry.failures == 0);

        // Surplus contacts get only the places among the results that no other contact needs.
        let unused = config.results.saturating_sub(seeds.len() + known.len());
        known.extend(table.closest_surplus(target, unused, &mut self.scratch));

        let known = known.into_iter().map(|entry| Seed {
            contact: entry.contact.clone(),
            rtt: entry.rtt,
        });
        let seeds = seeds.into_iter().chain(known);
        Lookup::new(local, target, config, seeds)
    }

    /// Lets the lookup of a read or a write start at the nodes that are known to be holders.
    pub(super) fn start_at_known_holders(&self, lookup: &mut Lookup<A>) {
        if self.is_each_node_a_holder() {
            return lookup.extend_result_radius(Distance::from_limbs([u64::MAX; 4]));
        }

        let key = lookup.target();
        let holders = self.recent_holders.get(key, self.now.monotonic);
        let Some(radius) = holders.iter().map(|holder| holder.id.distance(key)).max() else {
            return;
        };
        lookup.extend_result_radius(radius);

        let median_rtt = self.timeouts.median_rtt(&self.config.tuning.timeouts);
        let seeds = holders.iter().filter_map(|holder| {
            let entry = self.table.get(holder.id);
            let has_failed = entry.as_ref().is_some_and(|entry| entry.failures > 0)
                || self.liveness.is_down(holder, self.now.monotonic);
            // These peers come first, as their connections need no handshake.
            let rtt = entry.and_then(|entry| entry.rtt).unwrap_or(median_rtt) / 4;
            (!has_failed).then(|| Seed {
                contact: holder.clone(),
                rtt: Some(rtt),
            })
        });
        lookup.add_seeds(seeds);
    }

    /// Whether the network seems to have at most k nodes. A routing table can also be small because
    /// it takes few contacts of one subnet, so the estimate of the size has to agree.
    fn is_each_node_a_holder(&self) -> bool {
        let k = self.config.k;
        self.table.len() + self.table.surplus().len() < k
            && self
                .density()
                .estimate()
                .is_none_or(|size| size.nodes <= holders::reach(k) as u64)
    }

    /// Remembers the holders that a read or a write of the application has found.
    pub(super) fn remember_holders(&mut self, handle: Handle) {
        if let Some(query) = self.queries.get(handle)
            && let Some(lookup) = query.lookup_of_holders()
            && self.cluster.is_none()
            && !self.is_each_node_a_holder()
        {
            self.recent_holders
                .insert(lookup, self.config.k, self.now.monotonic);
        }
    }

    /// Whether the results have more nodes of one subnet than a routing table counts, although this
    /// node knows k subnets. Their density is then the choice of that subnet.
    fn is_dominated(&self, lookup: &Lookup<A>) -> bool {
        let subnets = lookup.results().filter_map(|peer| peer.address.subnets());
        let mut subnets = Vec::from_iter(subnets.map(|subnets| subnets.narrow));
        subnets.sort_unstable();

        let limit = self.config.table.subnets.narrow_per_table;
        let contacts = self.table.contacts().map(|entry| entry.contact);
        subnets.chunk_by(u64::eq).any(|peers| peers.len() > limit)
            && holders::count(contacts, self.config.policy().fault_domain) >= self.config.k
    }

    /// Takes a finished lookup of a random key as a sample of the network size, if it qualifies.
    pub(super) fn take_sample(&mut self, lookup: &Lookup<A>) {
        let target = lookup.target();
        if Samples::is_sample(self.local_id(), target)
            && !self.is_dominated(lookup)
            && let Some((index, farthest)) = lookup.results().enumerate().last()
        {
            let now = self.now.monotonic;
            let distance = farthest.id.distance(target);
            self.samples
                .take(now, index + 1, self.config.k, distance, self.table.len());
        }
    }
}
