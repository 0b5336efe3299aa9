//! When upkeep is due: refreshing buckets, PINGing idle contacts, republishing and removing records.

mod ping_schedule;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

pub(crate) use self::ping_schedule::PINGS_PER_ROUND;
use self::ping_schedule::PingSchedule;
use crate::rng::Rng;
use crate::{Config, Duration, ID_BITS, Instant};

/// Time from the start to a second lookup of this node's id, because nodes that join at the same moment may miss each
/// other. After that, the node refreshes buckets that are not full, at intervals that quadruple up to a quarter of
/// [`Config::refresh`]: a young network grows while its first nodes have nothing to look up.
const FIRST_REFRESH_DELAY: Duration = Duration::from_secs(5);

/// The next time of each task, and which tasks are running.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) next_expire: Instant,
    next_due: Instant,
    /// When own records are due that expire before two further scans, in whole seconds: at most as many times as two
    /// pauses have seconds.
    early_scans: BTreeSet<Instant>,
    pub(crate) next_refresh: Instant,
    pub(crate) next_repair: Instant,
    /// When to ping each silent contact of the table.
    pub(crate) silence: PingSchedule,
    /// When a key of each bucket was last looked up, up to the nearest bucket of the table.
    looked_up: Vec<Instant>,
    /// Buckets that wait for a refresh, one bit each.
    waiting: [u64; 4],
    /// Whether a refresh is running. There is one at a time, so that idle nodes send few packets.
    pub(crate) refreshing: bool,
    /// Regions that are being republished, and own records that are republished or read alone.
    pub(crate) replicating: usize,
    /// Whether the store is reading due records.
    pub(crate) scanning: bool,
    /// Whether more records are likely due than the last scan returned.
    pub(crate) more_due: bool,
    /// Whether a comparison with other holders is running.
    pub(crate) repairing: bool,
    /// Whether a comparison with other holders was ever useful: these have sent records, or had the same ones.
    pub(crate) has_repaired: bool,
    /// Whether a handoff to the responsible nodes is running.
    pub(crate) handing: bool,
    /// Checks of the buckets since this node became a server, while it is young.
    looks: u8,
}

impl Maintenance {
    pub(crate) fn new(config: &Config, rng: &mut Rng, now: Instant) -> Self {
        Self {
            next_expire: now + rng.shortened(config.expire()),
            next_due: now + rng.shortened(scan_interval(config)),
            early_scans: BTreeSet::new(),
            next_repair: now + rng.shortened(config.first_repair()),
            next_refresh: now + rng.shortened(FIRST_REFRESH_DELAY.min(config.refresh)),
            silence: PingSchedule::new(config.refresh, now),
            looked_up: Vec::new(),
            waiting: [0; 4],
            refreshing: false,
            replicating: 0,
            scanning: false,
            more_due: false,
            repairing: false,
            has_repaired: false,
            handing: false,
            looks: 0,
        }
    }

    pub(crate) fn next(&self) -> Instant {
        let records = self.next_expire.min(self.next_scan()).min(self.next_repair);
        records.min(self.next_refresh).min(self.silence.next())
    }

    pub(crate) fn plan_expire(&mut self, config: &Config, rng: &mut Rng, now: Instant) {
        self.next_expire = later(now, rng.shortened(config.expire()));
    }

    pub(crate) fn plan_repair(&mut self, config: &Config, rng: &mut Rng, now: Instant) {
        self.next_repair = later(now, rng.shortened(config.repair));
    }

    /// Schedules the checks of a new node for one that became a server.
    pub(crate) fn restart(&mut self, config: &Config, rng: &mut Rng, now: Instant) {
        self.looks = 0;
        self.next_refresh = later(now, rng.shortened(FIRST_REFRESH_DELAY.min(config.refresh)));
        let repair = later(now, rng.shortened(config.first_repair()));
        self.next_repair = self.next_repair.min(repair);
    }

    /// When due records are read next.
    pub(crate) fn next_scan(&self) -> Instant {
        let soon = self.early_scans.first().copied();
        soon.map_or(self.next_due, |soon| soon.min(self.next_due))
    }

    pub(crate) fn plan_due(&mut self, config: &Config, rng: &mut Rng, now: Instant) {
        self.early_scans.retain(|&due| due > now);
        if self.next_due <= now {
            self.next_due = later(now, rng.shortened(scan_interval(config)));
        }
    }

    /// Delays the next regular scan.
    pub(crate) fn postpone_scan(&mut self, now: Instant, wait: Duration) {
        self.next_due = later(now, wait);
    }

    /// An own record is due after this time. One that expires before a regular scan finds it gets a scan of its own.
    pub(crate) fn scan_after(&mut self, config: &Config, now: Instant, wait: Duration) {
        if wait <= 2 * scan_interval(config) {
            let due = (now + wait).as_micros().div_ceil(1_000_000);
            self.early_scans
                .insert(Instant::from_micros(due.saturating_mul(1_000_000)));
        }
    }

    /// Marks the buckets to refresh: those without a lookup for the configured time, and while the node is young those
    /// with room. One lookup refreshes all from `edge` on, so only the first of these is marked.
    pub(crate) fn plan_refresh(
        &mut self,
        config: &Config,
        rng: &mut Rng,
        now: Instant,
        edge: Option<u32>,
        has_room: impl Fn(u32) -> bool,
    ) {
        // The pauses grow by a factor of four up to the interval.
        let waited = |looks: u8| FIRST_REFRESH_DELAY.saturating_mul(4u32.saturating_pow(looks.into()));
        let young = waited(self.looks) < config.refresh;
        // The first check is for the neighbourhood only: nodes that joined at the same time may have missed each other.
        let first = young && self.looks == 0;
        self.looks = self.looks.saturating_add(u8::from(young));
        // Four checks in each interval, so that no bucket waits much longer than that.
        let pause = match young {
            true => waited(self.looks).min(config.refresh / 4),
            false => config.refresh / 4,
        };
        self.next_refresh = later(now, rng.shortened(pause));
        for bucket in 0..edge.map_or(0, |edge| edge + 1).min(ID_BITS) {
            let looked_up = self
                .looked_up
                .get(bucket as usize)
                .copied()
                .unwrap_or(Instant::ZERO);
            let old = looked_up + config.refresh <= now;
            let wanted = young && has_room(bucket) && (!first || Some(bucket) == edge);
            if old || wanted {
                self.want(bucket);
            }
        }
    }

    /// Marks a bucket to refresh.
    pub(crate) fn want(&mut self, bucket: u32) {
        self.waiting[(bucket / 64) as usize] |= 1 << (bucket % 64);
    }

    /// The next bucket to refresh.
    pub(crate) fn take_waiting(&mut self) -> Option<u32> {
        let limb = self.waiting.iter().position(|&bits| bits != 0)?;
        let bit = self.waiting[limb].trailing_zeros();
        self.waiting[limb] &= self.waiting[limb] - 1;
        Some(64 * limb as u32 + bit)
    }

    /// A key of this bucket is being looked up. From `edge` on, a lookup refreshes all nearer buckets.
    pub(crate) fn note_lookup(&mut self, bucket: u32, now: Instant, edge: u32, deepest: u32) {
        let deepest = deepest.min(ID_BITS - 1) as usize;
        let (first, last) = if bucket >= edge {
            (edge.min(ID_BITS - 1) as usize, deepest)
        } else {
            (bucket as usize, bucket as usize)
        };
        if self.looked_up.len() <= last {
            self.looked_up.reserve_exact(last + 1 - self.looked_up.len());
            self.looked_up.resize(last + 1, Instant::ZERO);
        }
        self.looked_up[first..=last].fill(now);
    }
}

/// The pause between two scans for due records: a minute, or a quarter of a shorter interval.
fn scan_interval(config: &Config) -> Duration {
    Duration::from_secs(60)
        .min(config.repair)
        .min(config.republish / 4)
}

/// A time after `now`, even if an interval is configured as zero.
fn later(now: Instant, pause: Duration) -> Instant {
    now + pause.max(Duration::from_micros(1))
}
