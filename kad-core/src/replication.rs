//! Replication: keeps each record on the k nodes closest to its key until it expires.
//!
//! Publishers and holders share this work. The publisher sends a record to its replica set, and can
//! *republish* it periodically to keep it from expiring. The holders run *repairs*, which restore
//! the replicas that go missing as nodes come and go.
//!
//! | mechanism | when | files |
//! |---|---|---|
//! | publish | the application stores records | `store.rs` for one; `publish.rs` and `placement.rs` for many |
//! | offer | an immutable value is large: holders fetch it from each other | `replicas.rs` sends, `offer.rs` receives |
//! | republish | a record of this node is due | `publish.rs`, with all records of the region that are due soon |
//! | fetch | first half of a repair: this node fetches the records that it should hold | `repair.rs` chooses the peers, `anti_entropy.rs` transfers |
//! | census | second half of a repair: this node sends missing replicas of its records; also when it leaves | `census.rs` |
//! | read repair | a read finds holders of an older version | `query/find_value.rs`, `store.rs` |
//!
//! A record that this node keeps republishing is *leased*. Each lease has a *due time*, which is
//! kept in the store so that the schedule survives a restart. A periodic *scan* reads the due
//! records. They are republished by *region*: a key prefix with so few nodes that one lookup finds
//! the holders of nearly all its keys. `Replication` holds the timers for this work, and
//! `kademlia/replication.rs` starts the queries.
//!
//! [`sort_holders`] defines the replica set of a key, `storing_nodes.rs` lists the nodes of a
//! cluster, and [`summary`] explains how two holders compare their stores.

mod anti_entropy;
mod census;
mod forwarding;
mod offer;
mod placement;
mod publish;
mod repair;
pub(crate) mod replicas;
mod store;
pub(crate) mod storing_nodes;
pub mod summary;

use alloc::boxed::Box;
use alloc::collections::BTreeSet;

pub(crate) use self::anti_entropy::AntiEntropy;
pub(crate) use self::census::{Census, CensusGoal, CensusPolicy};
pub(crate) use self::forwarding::ForwardingCredit;
pub(crate) use self::offer::{IncomingOffer, OfferedValue};
pub(crate) use self::placement::PlacementPolicy;
pub(crate) use self::publish::{Publish, Republish};
pub(crate) use self::repair::Planner;
pub(crate) use self::replicas::WriteOptions;
pub(crate) use self::store::{StoreReason, StoreTask, Write};
pub use self::storing_nodes::{MAX_STORING_NODES, StoringNode};
use crate::interface::input::UnreadValue;
use crate::network::NetworkPolicy;
use crate::protocol::message::MAX_RECORD_BYTES;
use crate::record::{REPUBLISHED_TTL, Slot};
use crate::rng::Rng;
pub use crate::routing::holders::sort_holders;
use crate::task::NextRepublish;
use crate::{Config, Duration, Instant, Now, UnixTime};

/// Limit on the bytes in flight while a region is republished. It lets one full STORE be sent while
/// another awaits its acknowledgement.
pub(crate) const MAX_REPUBLISH_BYTES: usize = 2 * MAX_RECORD_BYTES;

/// Limit on the bytes in flight in a bulk write. The application is waiting, so the limit is high
/// enough for 100 Mbit/s at a round-trip time of 80 ms.
pub(crate) const MAX_BULK_BYTES: usize = 1 << 20;

/// Published immutable values of at least this many bytes are offered before they are sent: two
/// more round trips take less time than 20 replicas over an uplink of 10 Mbit/s.
pub(crate) const OFFER_THRESHOLD: usize = 4096;

/// Republished immutable values of at least this many bytes are offered before they are sent:
/// nearly all holders have them already, and an offer takes about 50 bytes.
pub(crate) const REPUBLISH_OFFER_THRESHOLD: usize = 128;

/// A record that too few peers have accepted is republished after this time.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(600);

/// A due record with at most this TTL does not wait for the republishing of other records.
pub(crate) const URGENT_TTL: Duration = RETRY_DELAY.saturating_mul(2);

impl UnreadValue {
    /// Whether a store may return just this metadata for a due value, without reading its bytes.
    ///
    /// The bytes are required in two cases. A value that is hardly larger than an offer is sent
    /// without being offered first. A value that expires within 20 minutes may have to be
    /// republished on its own, ahead of its region.
    #[must_use]
    pub fn is_allowed(&self, now: UnixTime) -> bool {
        self.length >= REPUBLISH_OFFER_THRESHOLD && self.expiry > now + URGENT_TTL
    }
}

/// The shortest time until a record is republished, however soon it expires: a lookup and its
/// STOREs take some seconds.
const MIN_REPUBLISH_DELAY: Duration = Duration::from_secs(5);

/// A signed record that its owner does not sign again, or that all peers refuse, is republished
/// after an eighth of the interval, three hours by default.
const EXPIRING_DIVISOR: u32 = 8;

/// Interval at which a node removes expired records, unless it repairs more often.
pub(crate) const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// A stranger can report conflicts at will, so at most one read in this time settles one.
const SETTLEMENT_PERIOD: Duration = Duration::from_secs(2);

/// Interval at which the nodes of a small cluster ping each other.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The timers and progress of expiry, republishing and repair. Each `poll_*` method returns whether
/// its work is due and, if so, schedules the next run.
#[derive(Debug)]
pub(crate) struct Replication {
    next_expiry: Instant,
    next_scan: Instant,
    next_repair: Instant,
    /// When the storing nodes are pinged next; never in an open network.
    next_heartbeat: Instant,
    /// When a repair in an open network next includes a census.
    next_census: Instant,
    /// Additional scans for leased records that are due within two scan intervals. They are at
    /// whole seconds, which bounds their number.
    early_scans: BTreeSet<Instant>,
    /// The next scan [for short leases](Self::scan_for_short_leases), and its seconds since the first.
    next_short_scan: Instant,
    short_scan_secs: u8,
    /// Whether the store is reading due records.
    pub(crate) is_scanning: bool,
    /// Whether more records are likely due than the last scan returned.
    pub(crate) more_due: bool,
    /// The slot after which the next scan resumes, so that records that stay due cannot starve the
    /// records that follow them.
    pub(crate) scan_after: Option<Box<Slot>>,
    /// Local records whose newer versions have yet to be read from the network.
    ///
    /// The set is bounded because no new region is republished until it is empty. It can hold up to
    /// 1,024 records from each region that was in progress, plus the records from one census.
    pub(crate) outdated: BTreeSet<Slot>,
    /// The period of the latest read that [decides](Self::poll_settlement) between a swap and its rival.
    settlement_period: u16,
    /// Whether another repair follows the running one.
    pub(crate) is_repair_requested: bool,
    /// Whether the latest repair has fetched all that it could.
    pub(crate) has_fetched_all: bool,
    /// Whether the latest repair has fetched any record.
    pub(crate) has_made_progress: bool,
    /// When the latest repair started.
    pub(crate) repair_started: Instant,
    /// The current backoff for interrupted repairs, measured from the start of one repair to the
    /// start of the next.
    pub(crate) continuation_delay: Duration,
    /// The time of the latest repair that was scheduled for an excluded peer.
    pub(crate) exclusion_repair_at: Option<Instant>,
}

impl Replication {
    pub(crate) fn new(config: &Config, rng: &mut Rng, now: Instant) -> Self {
        Self {
            next_expiry: now + rng.with_jitter(expiry_interval(config)),
            next_scan: now + rng.with_jitter(scan_interval(config)),
            next_repair: now + rng.with_jitter(config.repair_interval),
            next_census: now + rng.with_jitter(census_interval(config)),
            next_heartbeat: first_heartbeat(config.policy(), now),
            early_scans: BTreeSet::new(),
            next_short_scan: Instant::MAX,
            short_scan_secs: 0,
            is_scanning: false,
            more_due: false,
            scan_after: None,
            outdated: BTreeSet::new(),
            settlement_period: u16::MAX,
            is_repair_requested: false,
            has_fetched_all: false,
            has_made_progress: false,
            repair_started: now,
            continuation_delay: Duration::ZERO,
            exclusion_repair_at: None,
        }
    }

    /// When the next work is due.
    pub(crate) fn next(&self) -> Instant {
        let next = self
            .next_expiry
            .min(self.next_scan)
            .min(self.next_short_scan)
            .min(self.next_repair)
            .min(self.next_heartbeat);
        self.early_scans
            .first()
            .map_or(next, |&scan| scan.min(next))
    }

    pub(crate) fn poll_expiry(&mut self, config: &Config, rng: &mut Rng, now: Instant) -> bool {
        poll(&mut self.next_expiry, expiry_interval(config), rng, now)
    }

    pub(crate) fn poll_repair(&mut self, config: &Config, rng: &mut Rng, now: Instant) -> bool {
        poll(&mut self.next_repair, config.repair_interval, rng, now)
    }

    pub(crate) fn poll_heartbeat(&mut self, rng: &mut Rng, now: Instant) -> bool {
        poll(&mut self.next_heartbeat, HEARTBEAT_INTERVAL, rng, now)
    }

    pub(crate) fn poll_scan(&mut self, config: &Config, rng: &mut Rng, now: Instant) -> bool {
        let is_early = self.early_scans.first().is_some_and(|&scan| scan <= now);
        self.early_scans.retain(|&scan| scan > now);
        let is_short = self.poll_short_scan(config, now);
        let is_regular = poll(&mut self.next_scan, scan_interval(config), rng, now);
        let is_due = is_early || is_short || is_regular;
        self.more_due |= is_due;
        is_due
    }

    /// Whether a read may decide between a swap and its rival: once in each [`SETTLEMENT_PERIOD`].
    pub(crate) fn poll_settlement(&mut self, now: Instant) -> bool {
        // The number of the period wraps around, as it is only compared with the previous number.
        let period = (now.since(Instant::ZERO).as_secs() / SETTLEMENT_PERIOD.as_secs()) as u16;
        core::mem::replace(&mut self.settlement_period, period) != period
    }

    /// Adds scans for leases that fall due before the regular scans would find them, and whose own
    /// early scans are unknown or have passed in vain.
    ///
    /// A lease that is due in t seconds has at least t seconds left by then. So the gaps between the
    /// scans can grow, to half of the time since `now`.
    pub(crate) fn scan_for_short_leases(&mut self, now: Instant) {
        // Whole seconds bound the number of scans.
        let secs = now.as_micros().div_ceil(1_000_000);
        self.next_short_scan = Instant::ZERO + Duration::from_secs(secs);
        self.short_scan_secs = 0;
    }

    fn poll_short_scan(&mut self, config: &Config, now: Instant) -> bool {
        if now < self.next_short_scan {
            return false;
        }

        let gap = (self.short_scan_secs / 2).max(1);
        self.short_scan_secs = self.short_scan_secs.saturating_add(gap);
        let is_needed = u64::from(self.short_scan_secs) <= 2 * scan_interval(config).as_secs();
        self.next_short_scan = if is_needed {
            now + Duration::from_secs(gap.into())
        } else {
            Instant::MAX
        };
        true
    }

    /// Delays the next regular scan, because it would send the same records in vain.
    pub(crate) fn postpone_scan(&mut self, now: Instant) {
        self.next_scan = now + RETRY_DELAY;
    }

    /// Schedules the next scan for this time at the latest.
    pub(crate) fn scan_by(&mut self, time: Instant) {
        self.next_scan = self.next_scan.min(time);
    }

    /// Schedules the next removal of expired records for this time at the latest.
    pub(crate) fn expire_by(&mut self, time: Instant) {
        self.next_expiry = self.next_expiry.min(time);
    }

    /// Starts or stops the heartbeat after the network kind has changed.
    pub(crate) fn set_policy(&mut self, network: NetworkPolicy, now: Instant) {
        self.next_heartbeat = first_heartbeat(network, now);
    }

    /// Whether the repair of a node in an open network includes a census.
    pub(crate) fn poll_census(&mut self, config: &Config, rng: &mut Rng, now: Instant) -> bool {
        poll(&mut self.next_census, census_interval(config), rng, now)
    }

    /// Schedules the next repair for this time at the latest.
    pub(crate) fn repair_by(&mut self, time: Instant) {
        self.next_repair = self.next_repair.min(time);
    }

    /// Adds a census to the next repair.
    pub(crate) const fn request_census(&mut self) {
        self.next_census = Instant::ZERO;
    }

    /// Returns the next due time for a batch of leased records. The batch shares one due time,
    /// which is based on half of its shortest remaining TTL.
    pub(crate) fn schedule_republish(
        &mut self,
        config: &Config,
        rng: &mut Rng,
        now: Now,
        when: NextRepublish,
        expiries: impl Iterator<Item = UnixTime>,
    ) -> UnixTime {
        // Ignore records that have already expired. Only their owner can revive them, so
        // republishing sooner would not help.
        let ttls = expiries.map(|expiry| expiry.secs_since(now.unix));
        let ttl = ttls.filter(|&secs| secs > 0).min();
        let half = ttl.map_or(Duration::MAX, |secs| Duration::from_secs(secs / 2));

        let wait = match when {
            NextRepublish::Normal => half.min(config.republish_interval),
            // Without a lower limit, the wait would halve with every attempt as the expiry
            // approaches.
            NextRepublish::Expiring => half.clamp(
                config.republish_interval / EXPIRING_DIVISOR,
                config.republish_interval,
            ),
            NextRepublish::Refused => half.min(config.republish_interval / EXPIRING_DIVISOR),
            NextRepublish::Retry => half.min(RETRY_DELAY),
        };
        let wait = rng.with_jitter(wait.max(MIN_REPUBLISH_DELAY));

        if wait <= 2 * scan_interval(config) {
            // The records could expire before a regular scan finds them, so add an extra scan.
            let secs = (now.monotonic + wait).as_micros().div_ceil(1_000_000);
            self.early_scans
                .insert(Instant::ZERO + Duration::from_secs(secs));
        }
        now.unix + wait
    }
}

fn first_heartbeat(network: NetworkPolicy, now: Instant) -> Instant {
    if network.lists_storing_nodes {
        now + HEARTBEAT_INTERVAL
    } else {
        Instant::MAX
    }
}

/// Returns whether `next` has been reached. If so, resets it to `interval` from now, with jitter.
fn poll(next: &mut Instant, interval: Duration, rng: &mut Rng, now: Instant) -> bool {
    let is_due = *next <= now;
    if is_due {
        *next = now.after(rng.with_jitter(interval));
    }
    is_due
}

/// A minute, or less if the configured intervals are short.
fn scan_interval(config: &Config) -> Duration {
    let limit = config.repair_interval.min(config.republish_interval / 4);
    Duration::from_secs(60).min(limit)
}

fn expiry_interval(config: &Config) -> Duration {
    config.repair_interval.min(EXPIRY_INTERVAL)
}

/// The interval between censuses in an open network. It is long because holders there differ all
/// the time, and nearly every missing replica is fetched by the node that lacks it.
fn census_interval(config: &Config) -> Duration {
    config.repair_interval.saturating_mul(12)
}

/// The latest due time that a record stored at `now` can have. Any later due time must have been
/// written while the clock was ahead.
pub(crate) fn max_due_time(config: &Config, now: UnixTime) -> UnixTime {
    now + config.republish_interval.max(REPUBLISHED_TTL)
}
