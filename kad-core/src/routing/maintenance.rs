//! When buckets are filled and refreshed, and idle contacts are pinged.
//!
//! One of these lookups runs at a time, with one request in flight, and a pause follows that grows
//! with its duration. So the nodes of an overloaded network do less in the background, without
//! knowing where the bottleneck is. Only the first lookups in a small network run at full speed, while they
//! are quick.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::id::ID_BITS;
use crate::rng::Rng;
use crate::routing::table::{Entry, RoutingTable};
use crate::{Address, Config, Contact, Duration, Instant, NodeId};

/// Time from the start to a second lookup of this node's id, because nodes that join at the same
/// moment may miss each other. After that, the node refreshes buckets that are not full, at
/// intervals that quadruple up to a quarter of
/// [`Config::refresh_interval`]: a young network grows while its first nodes have nothing to look up.
const FIRST_REFRESH_DELAY: Duration = Duration::from_secs(5);

/// Idle contacts that are pinged concurrently. The limit prevents a burst when all contacts last
/// answered in the same minute.
pub(crate) const PINGS_PER_ROUND: usize = 8;

/// Rounds of PINGs in a refresh interval: one every 28 s by default. Half of the rounds suffice for
/// 496 contacts, more than a table with buckets of 20 has in a network of a million nodes.
const ROUNDS_PER_INTERVAL: u32 = 128;

/// The pause after a lookup is random, up to this multiple of the lookup's duration. So 1,000 nodes
/// that fill their tables on one machine have about 110 requests in flight, which one core answers
/// long before they time out. With equal pauses, the nodes that waited in one queue would return
/// together, in growing waves.
const MAX_PAUSE_FACTOR: u32 = 16;

/// The longest pause is this part of the refresh interval, 450 s by default, so that an overloaded
/// node still refreshes about 16 buckets in each interval.
const MAX_PAUSE_DIVISOR: u32 = 8;

/// A node that has at most this number of buckets to fill does so without pauses, which covers networks of
/// up to about 300 nodes. Until its first repair, which follows, its votes count for little.
const MAX_EAGER_BUCKETS: u32 = 4;

/// A lookup that takes longer is a sign of overload, and ends that eagerness.
const MAX_EAGER_LOOKUP: Duration = Duration::from_secs(2);

/// A contact that has answered within this part of the refresh interval is not pinged for a
/// newcomer to its full bucket: 15 min by default, as in BEP 5.
const GOOD_CONTACT_DIVISOR: u32 = 4;

/// How fast the buckets are filled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pace {
    /// With one request in flight, and with pauses.
    Background,
    /// At full speed, until a lookup is slow.
    Eager,
    /// At full speed, as the application is waiting.
    Urgent,
}

/// The schedule of the routing table's maintenance.
#[derive(Debug)]
pub(crate) struct Maintenance {
    next_refresh: Instant,
    /// Checks of the buckets since this node became a server, while it is young.
    checks: u8,
    /// When a key of each bucket was last looked up, up to the closest bucket of the table.
    looked_up: Vec<Instant>,
    /// Buckets that wait for a refresh.
    pub(crate) stale_buckets: BTreeSet<u32>,
    /// The first bucket that may have to be filled; `None` unless the node has joined and is filling them.
    /// Each gets one lookup. The refreshes of a young node fill the rest of a bucket that is larger than k.
    filling: Option<u32>,
    pace: Pace,
    /// Whether a lookup is running.
    pub(crate) is_refreshing: bool,
    /// The end of the pause after the latest lookup.
    paused_until: Instant,
    next_pings: Instant,
    /// The last response and the id of the contact that was pinged last. Rounds continue after this
    /// contact, so that contacts that neither answer nor fail do not fill every round.
    last_pinged: Option<(Instant, NodeId)>,
}

impl Maintenance {
    pub(crate) fn new(config: &Config, rng: &mut Rng, now: Instant) -> Self {
        Self {
            next_refresh: now + rng.with_jitter(FIRST_REFRESH_DELAY.min(config.refresh_interval)),
            checks: 0,
            looked_up: Vec::new(),
            stale_buckets: BTreeSet::new(),
            filling: None,
            pace: Pace::Background,
            is_refreshing: false,
            paused_until: now,
            next_pings: now.after(config.refresh_interval / ROUNDS_PER_INTERVAL),
            last_pinged: None,
        }
    }

    /// When the next work is due.
    pub(crate) fn next(&self) -> Instant {
        let next = self.next_refresh.min(self.next_pings);
        if !self.is_refreshing && (self.is_filling() || !self.stale_buckets.is_empty()) {
            next.min(self.paused_until)
        } else {
            next
        }
    }

    /// Begins to fill the buckets of a node that has joined.
    pub(crate) fn start_filling<A: Address>(&mut self, table: &RoutingTable<A>, k: usize) {
        self.filling = Some(0);
        if first_sparse_bucket(table, k).is_some_and(|sparse| sparse <= MAX_EAGER_BUCKETS) {
            self.pace = self.pace.max(Pace::Eager);
        }
    }

    pub(crate) const fn is_filling(&self) -> bool {
        self.filling.is_some()
    }

    pub(crate) fn is_in_background(&self) -> bool {
        self.pace == Pace::Background
    }

    /// Ends the filling if no bucket is left, and returns whether it has ended now.
    pub(crate) fn poll_filled<A: Address>(&mut self, table: &RoutingTable<A>, k: usize) -> bool {
        let is_filled =
            self.is_filling() && !self.is_refreshing && self.next_filling(table, k).is_none();
        if is_filled {
            self.filling = None;
            self.pace = Pace::Background;
        }
        is_filled
    }

    /// The next bucket to fill. The lookup of this node's id has filled the sparse ones.
    fn next_filling<A: Address>(&self, table: &RoutingTable<A>, k: usize) -> Option<u32> {
        let lacks_contacts =
            |&bucket: &u32| table.has_capacity(bucket) && table.bucket_len(bucket) < k;
        (self.filling?..first_sparse_bucket(table, k)?).find(lacks_contacts)
    }

    /// Fills the buckets without pauses, now or at the end of a running bootstrap.
    pub(crate) fn hurry(&mut self, now: Instant) {
        self.pace = Pace::Urgent;
        self.paused_until = now;
    }

    /// Pauses after a lookup that ran from `started` until `now`.
    pub(crate) fn pause(&mut self, config: &Config, rng: &mut Rng, now: Instant, started: Instant) {
        let duration = now.since(started);
        if self.pace == Pace::Eager && duration > MAX_EAGER_LOOKUP {
            self.pace = Pace::Background;
        }

        let longest = duration
            .saturating_mul(MAX_PAUSE_FACTOR)
            .min(config.refresh_interval / MAX_PAUSE_DIVISOR);
        self.paused_until = now.after(if self.is_in_background() {
            rng.duration_below(longest)
        } else {
            Duration::ZERO
        });
    }

    /// The bucket to look up now: the neighbourhood if it is stale, then a bucket to fill, then
    /// another stale bucket.
    pub(crate) fn poll_lookup<A: Address>(
        &mut self,
        now: Instant,
        table: &RoutingTable<A>,
        k: usize,
    ) -> Option<u32> {
        if self.is_refreshing || now < self.paused_until {
            return None;
        }
        let Some(sparse) = first_sparse_bucket(table, k) else {
            self.stale_buckets.clear();
            return None;
        };
        if !self.stale_buckets.split_off(&sparse).is_empty() {
            return Some(sparse);
        }
        let Some(bucket) = self.next_filling(table, k) else {
            return self.stale_buckets.pop_first();
        };
        self.filling = Some(bucket + 1);
        self.stale_buckets.remove(&bucket);
        Some(bucket)
    }

    /// Schedules the checks of a young node for one that has become a server.
    pub(crate) fn restart(&mut self, config: &Config, rng: &mut Rng, now: Instant) {
        self.checks = 0;
        self.next_refresh =
            now.after(rng.with_jitter(FIRST_REFRESH_DELAY.min(config.refresh_interval)));
    }

    /// Checks the buckets if that is due, and returns whether it was. A bucket is stale if it had
    /// no lookup for the refresh interval, or if it is not full while the node is young. The first
    /// sparse bucket stands for all of them.
    pub(crate) fn poll_refresh<A: Address>(
        &mut self,
        config: &Config,
        rng: &mut Rng,
        now: Instant,
        table: &RoutingTable<A>,
    ) -> bool {
        if now < self.next_refresh {
            return false;
        }
        let backoff =
            |checks: u8| FIRST_REFRESH_DELAY.saturating_mul(4u32.saturating_pow(checks.into()));
        let is_young = backoff(self.checks) < config.refresh_interval;
        // The first check is for the neighbourhood only, and so are those while the other buckets
        // are being filled.
        let is_filled = self.checks > 0 && !self.is_filling();
        self.checks = self.checks.saturating_add(u8::from(is_young));
        // At least four checks in each interval, so that no bucket waits much longer than that.
        let pause = backoff(self.checks).min(config.refresh_interval / 4);
        self.next_refresh = now.after(rng.with_jitter(pause));
        let sparse = first_sparse_bucket(table, config.k);
        for bucket in 0..sparse.map_or(0, |sparse| sparse + 1).min(ID_BITS) {
            let looked_up = self.looked_up.get(bucket as usize).copied();
            let is_old = looked_up.unwrap_or_default() + config.refresh_interval <= now;
            let may_have_grown =
                is_young && table.has_capacity(bucket) && (is_filled || Some(bucket) == sparse);
            if is_old && !self.is_filling() || may_have_grown {
                self.stale_buckets.insert(bucket);
            }
        }
        true
    }

    /// The contacts to ping now, longest idle first. Each contact is returned once before it has
    /// been idle for a refresh interval. Lookups find most dead contacts, and these PINGs find the
    /// rest.
    pub(crate) fn poll_pings<A: Address>(
        &mut self,
        config: &Config,
        now: Instant,
        table: &RoutingTable<A>,
    ) -> Vec<Contact<A>> {
        if now < self.next_pings {
            return Vec::new();
        }
        let pause = config.refresh_interval / ROUNDS_PER_INTERVAL;
        self.next_pings = now.after(pause);
        // Early enough to ping the whole table, with two rounds left for the second attempt at a
        // dead contact.
        let rounds = u32::try_from(table.len().div_ceil(PINGS_PER_ROUND) + 2).unwrap_or(u32::MAX);
        let idle_before =
            now.before(config.refresh_interval - pause * rounds.min(ROUNDS_PER_INTERVAL / 2));
        let order = |entry: &Entry<'_, A>| Some((entry.last_seen, entry.contact.id));
        let is_due =
            |entry: &Entry<'_, A>| entry.last_seen < idle_before && order(entry) > self.last_pinged;
        let mut due: Vec<_> = table.contacts().filter(is_due).collect();
        due.sort_unstable_by_key(order);
        due.truncate(PINGS_PER_ROUND);
        self.last_pinged = due.last().map_or(self.last_pinged, order);

        // Surplus contacts get the PINGs that are left.
        let mut surplus = Vec::from_iter(
            table
                .surplus()
                .filter(|entry| entry.last_seen < idle_before),
        );
        surplus.sort_unstable_by_key(order);
        surplus.truncate(PINGS_PER_ROUND - due.len());
        due.append(&mut surplus);
        due.iter().map(|entry| entry.contact.clone()).collect()
    }

    /// A key of this bucket is being looked up. From the bucket `sparse` on, a lookup refreshes all
    /// closer buckets.
    pub(crate) fn on_lookup(
        &mut self,
        bucket: u32,
        now: Instant,
        sparse: u32,
        closest_bucket: u32,
    ) {
        let buckets = if bucket >= sparse {
            [sparse, closest_bucket.max(sparse)]
        } else {
            [bucket, bucket]
        };
        let [first, last] = buckets.map(|bucket| bucket.min(ID_BITS - 1) as usize);
        if self.looked_up.len() <= last {
            self.looked_up
                .reserve_exact(last + 1 - self.looked_up.len());
            self.looked_up.resize(last + 1, Instant::ZERO);
        }
        self.looked_up[first..=last].fill(now);
    }
}

/// Whether the contact that was idle for longest in a full bucket is pinged for a newcomer. A PING
/// for each newcomer would double the handshakes of a lookup, and each pinged peer may ping this
/// node, find it a newcomer, and ping another.
pub(crate) fn is_questionable(config: &Config, last_seen: Instant, now: Instant) -> bool {
    now.since(last_seen) >= config.refresh_interval / GOOD_CONTACT_DIVISOR
}

/// The first bucket that has, with all closer ones, fewer than k contacts, so that one lookup of
/// this node's id finds the nodes of all of them. If there are more nodes, it finds k, and a closer
/// bucket becomes the first. `None` for an empty table.
pub(crate) fn first_sparse_bucket<A: Address>(table: &RoutingTable<A>, k: usize) -> Option<u32> {
    let closest_bucket = table.closest_bucket()?;
    let mut contacts = 0;
    let sparse = (0..=closest_bucket).rev().take_while(|&bucket| {
        contacts += table.bucket_len(bucket);
        contacts < k
    });
    let sparse = sparse.last().unwrap_or(closest_bucket);

    // The limits of subnets keep a table small, although no single lookup finds all nodes.
    if table.len() < k && table.len() + table.surplus().len() >= k {
        return Some(1);
    }
    Some(sparse)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::table::TableConfig;

    /// The size of each round of PINGs during three refresh intervals, in a table of 100 contacts
    /// that answer every PING. If `are_active`, all contacts also answer other requests three times
    /// in each interval.
    fn rounds(are_active: bool) -> Vec<usize> {
        let config = Config::default();
        let contacts: Vec<_> = (0..100)
            .map(|n| Contact::new(NodeId::from_limbs([1 << 63, 0, 0, n]), 0_u32))
            .collect();
        let mut table = RoutingTable::new(NodeId::default(), TableConfig::new(contacts.len()));
        let mut maintenance = Maintenance::new(&config, &mut Rng::new(1), Instant::ZERO);
        let mut sizes = Vec::new();
        for round in 0..3 * ROUNDS_PER_INTERVAL {
            let now = maintenance.next_pings;
            let pinged = maintenance.poll_pings(&config, now, &table);
            let all_answer = round == 0 || are_active && round % (ROUNDS_PER_INTERVAL / 3) == 0;
            for contact in if all_answer { &contacts } else { &pinged } {
                let _ = table.on_response(now, contact, None);
            }
            sizes.push(pinged.len());
        }
        assert_eq!(table.len(), contacts.len());
        sizes
    }

    #[test]
    fn an_active_contact_is_never_pinged() {
        assert_eq!(rounds(true).iter().sum::<usize>(), 0);
    }

    #[test]
    fn idle_contacts_are_pinged_once_in_each_interval_and_in_small_rounds() {
        let sizes = rounds(false);
        assert_eq!(sizes.iter().sum::<usize>(), 300);
        assert_eq!(sizes.into_iter().max(), Some(PINGS_PER_ROUND));
    }
}
