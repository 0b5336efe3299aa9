//! Estimates from the clocks of peers how wrong the wall clock of this node is.
//!
//! Every PONG has the wall clock of its sender. Its difference to the *monotonic* clock of this
//! node is stored, so that a change of this node's wall clock has its full effect immediately. If
//! the wall clock jumps ahead, the machine may have slept while its monotonic clock stood still:
//! then all differences are dropped, and some contacts are pinged again.
//!
//! The offset is the median over the 32 contacts of the table that answered a PING last: it is
//! between two honest ones while fewer than half of these lie. Peers that are pinged more often,
//! because they are new or idle, are overrepresented. Each subnet (IPv4 /24, IPv6 /48)
//! counts once, with its latest reading.
//!
//! The offset can fail an operation, and delay the removal of records: they are removed once they
//! have expired by this node's clock and by those of the contacts ([`Clocks::earliest`]). If a node
//! set its clock by its peers, they could make it drop records.

use alloc::vec::Vec;

use crate::network::NetworkPolicy;
use crate::record::{CLOCK_TOLERANCE, MAX_CLOCK_SKEW};
use crate::{Duration, Event, Instant, NodeId, Now, UnixTime};

/// Contacts whose clocks are stored; beyond, the oldest is dropped. Their median is as precise as
/// that of the samples of the network size.
const MAX_CLOCKS: usize = 32;

/// The least number of clocks for an estimate: two of five may be wrong.
const MIN_READINGS: usize = 5;

/// The least share of the contacts that could count, in percent: most of the first few may be wrong
/// by chance.
const MIN_PERCENT: usize = 75;

/// The offset in seconds that causes a warning. Records are refused from
/// [`MAX_CLOCK_SKEW`](crate::record::MAX_CLOCK_SKEW) on, ten times as much; synchronized clocks are
/// right to a fraction of a second.
const WARNING_OFFSET: u64 = 60;

/// The offset in seconds at which a warning ends, lower to prevent repeated warnings.
const RECOVERY_OFFSET: u64 = 30;

/// If the wall clock advances by this many seconds more than the monotonic one between two inputs,
/// it was set, or the monotonic clock stood still.
const JUMP_THRESHOLD: i64 = WARNING_OFFSET.cast_signed();

/// How long the wall clock is distrusted after a start, and after it jumped ahead: without a network,
/// or with a wrong time server, it may be years ahead until it is set.
const DISTRUST_PERIOD: Duration = Duration::from_secs(3600);

/// Contacts that are pinged concurrently after all clocks were dropped. The network of a machine
/// that has just resumed may still be down, and contacts that fail twice leave the table.
pub(crate) const PINGS_AT_ONCE: usize = 8;

/// The clock of one contact, in 24 bytes.
#[derive(Debug)]
struct Reading {
    /// The first 64 bits of its id.
    peer: u64,
    /// Its subnet; zero if it has none.
    subnet: u64,
    /// Its wall clock minus the monotonic clock of this node, in milliseconds.
    skew: i64,
}

/// What the clocks of the contacts say about the dates of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Agreement {
    /// Together with this node, most of them accept the dates.
    Agreed,
    Disagreed,
    /// PINGs in flight may decide it.
    Pending,
    /// No clock is known.
    Unknown,
}

/// The readings, oldest first.
#[derive(Debug)]
pub(crate) struct Clocks {
    readings: Vec<Reading>,
    /// Contacts to PING after all clocks were dropped.
    pings_due: u8,
    /// PINGs in flight for which operations wait.
    pub(crate) awaited: u8,
    /// The end of the [`DISTRUST_PERIOD`].
    trusted_from: Instant,
    /// Whether the wall clock has jumped ahead since the start.
    has_jumped: bool,
    /// The start, or the last input before the wall clock was last set back.
    set_back_at: Instant,
    warned: bool,
}

impl Clocks {
    /// For a node that starts now.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            readings: Vec::new(),
            pings_due: 0,
            awaited: 0,
            trusted_from: now + DISTRUST_PERIOD,
            has_jumped: false,
            set_back_at: now,
            warned: false,
        }
    }

    /// Compares this node's clocks at two consecutive inputs. Returns whether the wall clock was
    /// set back.
    pub(crate) fn on_input(&mut self, before: Now, now: Now) -> bool {
        let ahead = skew(now).saturating_sub(skew(before));
        if ahead > JUMP_THRESHOLD * 1000 {
            self.trusted_from = now.monotonic + DISTRUST_PERIOD;
            self.has_jumped = true;
            if !self.readings.is_empty() {
                self.readings.clear();
                self.pings_due = MAX_CLOCKS as u8;
            }
        }

        let was_set_back = ahead < -JUMP_THRESHOLD * 1000;
        if was_set_back {
            self.set_back_at = before.monotonic;
        }
        was_set_back
    }

    /// Whether a version may have been written before this node has stored its postdated records,
    /// which it has done before its start or before its clock went back.
    pub(crate) fn may_precede_correction(&self, version: u64, now: Now) -> bool {
        // Both times are rounded to seconds.
        let elapsed = now.monotonic.since(self.set_back_at) + Duration::from_secs(1);
        UnixTime::from_micros(version) < now.unix - elapsed
    }

    /// The number of contacts to PING now only for their clocks.
    pub(crate) fn take_pings(&mut self) -> usize {
        let some = self.pings_due.min(PINGS_AT_ONCE as u8);
        self.pings_due -= some;
        // No record is removed before one clock is known.
        usize::from(some).max(usize::from(self.readings.is_empty()))
    }

    /// Whether all these contacts have to be read for an [offset](Self::offset).
    pub(crate) const fn needs_all(contacts: usize) -> bool {
        contacts <= MIN_READINGS
    }

    /// Whether the application was last notified of a wrong clock.
    pub(crate) const fn has_warned(&self) -> bool {
        self.warned
    }

    /// Drops the clocks of all other peers, which cannot correct their readings.
    pub(crate) fn retain(&mut self, peers: &[NodeId]) {
        self.readings
            .retain(|reading| peers.iter().any(|id| id.to_limbs()[0] == reading.peer));
    }

    /// Lets the latest [`PINGS_AT_ONCE`] readings vote. `accepts` gets the time of each contact
    /// whose clock differs from this node's clock.
    pub(crate) fn agreement(&self, now: Now, accepts: impl Fn(UnixTime) -> bool) -> Agreement {
        let latest = self.readings.iter().rev().take(PINGS_AT_ONCE);
        let known = latest.len();
        let times =
            latest.map(|reading| time_at(now, reading.skew.saturating_sub(skew(now)) / 1000));
        let agreeing = times
            .filter(|&time| time == now.unix || accepts(time))
            .count();

        let voters = (known + usize::from(self.awaited)).min(PINGS_AT_ONCE);
        if agreeing > 0 && 2 * agreeing >= voters {
            Agreement::Agreed
        } else if self.awaited > 0 {
            Agreement::Pending
        } else if known > 0 {
            Agreement::Disagreed
        } else {
            Agreement::Unknown
        }
    }

    /// The clock that is furthest ahead among this node and the latest [`PINGS_AT_ONCE`] readings.
    /// Strangers may lie, so in an open network their median stands for these readings.
    pub(crate) fn latest(&self, now: Now, network: NetworkPolicy) -> UnixTime {
        let mut offsets = [0; PINGS_AT_ONCE];
        for (offset, reading) in offsets.iter_mut().zip(self.readings.iter().rev()) {
            *offset = reading.skew.saturating_sub(skew(now)) / 1000;
        }
        let known = &mut offsets[..self.readings.len().min(PINGS_AT_ONCE)];
        known.sort_unstable();

        let offset = if network.trusts_peers {
            known.last()
        } else {
            known.get(known.len() / 2)
        };
        time_at(now, offset.map_or(0, |&offset| offset.max(0)))
    }

    /// The median of the clocks of the contacts, or else the clock of this node.
    pub(crate) fn time_of_contacts(&self, now: Now) -> UnixTime {
        time_at(now, self.median(now).unwrap_or(0))
    }

    /// Whether the [latest](Self::latest) clock signs records that this node refuses.
    pub(crate) fn may_be_behind(&self, now: Now, network: NetworkPolicy) -> bool {
        self.latest(now, network) > now.unix + MAX_CLOCK_SKEW
    }

    /// Whether the clock of a contact is known.
    pub(crate) fn has_reading(&self, id: NodeId) -> bool {
        let [first, ..] = id.to_limbs();
        self.readings.iter().any(|reading| reading.peer == first)
    }

    /// Stores the wall clock of a contact at an instant of this node's monotonic clock.
    pub(crate) fn read(&mut self, peer: NodeId, subnet: Option<u64>, unix: UnixTime, at: Instant) {
        let [peer, ..] = peer.to_limbs();
        let subnet = subnet.unwrap_or_default();
        let skew = millis(unix).saturating_sub(monotonic_millis(at));
        self.readings
            .retain(|reading| reading.peer != peer && (subnet == 0 || reading.subnet != subnet));
        if self.readings.len() >= MAX_CLOCKS {
            self.readings.remove(0);
        }
        if self.readings.len() == self.readings.capacity() {
            // Most nodes of a simulated network have few.
            self.readings.reserve_exact(MIN_READINGS);
        }
        self.readings.push(Reading { peer, subnet, skew });
    }

    /// By how many seconds the clocks of the contacts are ahead of this node's one, less than zero
    /// if they are behind; `None` if too few are known.
    pub(crate) fn offset(&self, now: Now, contacts: usize) -> Option<i64> {
        let enough = (contacts.min(MAX_CLOCKS) * MIN_PERCENT / 100).max(MIN_READINGS);
        if self.readings.len() >= enough {
            return self.median(now);
        }

        // Of a few clocks, most may be wrong. So the clock that is closest to this node's counts.
        if contacts == 0 || self.readings.len() < contacts {
            return None;
        }
        let offsets = self
            .readings
            .iter()
            .map(|reading| reading.skew.saturating_sub(skew(now)));
        offsets
            .min_by_key(|offset| offset.unsigned_abs())
            .map(to_seconds)
    }

    /// This node's wall clock, or that of the contacts if it is earlier, because removing a record
    /// is final. `None` while there are contacts but no clock is known.
    ///
    /// Also `None` in the [`DISTRUST_PERIOD`], unless the clocks of the contacts agree: a machine that
    /// runs for half an hour each night has to free space too. After a jump, only the agreement of
    /// a cluster counts, as the first contacts of a large network may share a wrong time
    /// server.
    pub(crate) fn earliest(
        &self,
        now: Now,
        contacts: usize,
        network: NetworkPolicy,
    ) -> Option<UnixTime> {
        let median = self.median(now);
        let is_confirmed = median.is_some_and(|offset| offset.unsigned_abs() <= WARNING_OFFSET)
            && (!self.has_jumped || network.confirms_clock_jumps);
        if now.monotonic < self.trusted_from && !is_confirmed {
            return None;
        }
        let ahead = median.or_else(|| (contacts == 0).then_some(0))?;
        let secs = now.unix.as_secs().saturating_add_signed(ahead.min(0));
        Some(UnixTime::from_secs(secs))
    }

    /// The median offset in seconds.
    fn median(&self, now: Now) -> Option<i64> {
        let own = skew(now);
        let mut buffer = [0; MAX_CLOCKS];
        let known = &mut buffer[..self.readings.len()];
        for (offset, reading) in known.iter_mut().zip(&self.readings) {
            *offset = reading.skew.saturating_sub(own);
        }
        known.sort_unstable();
        let half = known.len() / 2;
        let middle = match known.len() {
            0 => return None,
            odd if odd % 2 == 1 => known[half],
            _ => known[half - 1].midpoint(known[half]),
        };
        Some(to_seconds(middle))
    }

    /// The event for an offset, if the clock has become wrong or is right again.
    pub(crate) fn check<A>(&mut self, offset: Option<i64>) -> Option<Event<A>> {
        let offset = offset?;
        match (self.warned, offset.unsigned_abs()) {
            (false, off) if off > WARNING_OFFSET => {
                self.warned = true;
                Some(Event::ClockSkewed { offset })
            }
            (true, off) if off <= RECOVERY_OFFSET => {
                self.warned = false;
                Some(Event::ClockRecovered)
            }
            _ => None,
        }
    }
}

/// The time of a clock that is `offset` seconds ahead, unless that is within the tolerance.
const fn time_at(now: Now, offset: i64) -> UnixTime {
    if offset.unsigned_abs() <= CLOCK_TOLERANCE.as_secs() {
        return now.unix;
    }
    UnixTime::from_secs(now.unix.as_secs().saturating_add_signed(offset))
}

/// Rounds milliseconds.
const fn to_seconds(millis: i64) -> i64 {
    millis.saturating_add(millis.signum() * 500) / 1000
}

/// This node's wall clock less the monotonic one, in milliseconds.
fn skew(now: Now) -> i64 {
    millis(now.unix).saturating_sub(monotonic_millis(now.monotonic))
}

/// In the middle of the second that a wall clock shows.
fn millis(unix: UnixTime) -> i64 {
    let secs = i64::try_from(unix.as_secs()).unwrap_or(i64::MAX);
    secs.saturating_mul(1000).saturating_add(500)
}

fn monotonic_millis(instant: Instant) -> i64 {
    i64::try_from(instant.as_micros() / 1000).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NetworkKind;

    const UNIX: u64 = 1_800_000_000;

    fn id(n: u64) -> NodeId {
        NodeId::from_limbs([n, 0, 0, 0])
    }

    fn now(secs: u64, ahead: i64) -> Now {
        Now {
            monotonic: Instant::ZERO + Duration::from_secs(secs),
            unix: UnixTime::from_secs((UNIX + secs).saturating_add_signed(ahead)),
        }
    }

    /// Readings at these offsets, each of another contact, a second apart.
    fn read(offsets: impl IntoIterator<Item = i64>) -> Clocks {
        let mut clocks = Clocks::new(Instant::ZERO);
        for (n, offset) in (0..).zip(offsets) {
            let unix = UnixTime::from_secs((UNIX + n).saturating_add_signed(offset));
            clocks.read(id(n), None, unix, now(n, 0).monotonic);
        }
        clocks
    }

    fn offset(clocks: &Clocks, now: Now) -> Option<i64> {
        clocks.offset(now, clocks.readings.len())
    }

    #[test]
    fn the_clock_offset_is_the_median_of_the_readings() {
        let clocks = read([3, 900, 901, 899, -5, 900, 902]);
        assert_eq!(offset(&clocks, now(100, 0)), Some(900));
        assert_eq!(offset(&read([1, 1, 2, 2, 3, 3]), now(9, 0)), Some(2));
        // What changes is this node's clock, later and with no new reading.
        assert_eq!(offset(&clocks, now(5_000, 900)), Some(0));
        assert_eq!(offset(&clocks, now(5_000, -900)), Some(1_800));
    }

    #[test]
    fn readings_are_dropped_after_a_sleep_but_not_when_the_clock_is_set_back() {
        for (ahead, left) in [
            (-86_400, 7),
            (0, 7),
            (59, 7),
            (62, 0),
            (86_400, 0),
            (i64::MAX, 0),
            (i64::MIN, 7),
        ] {
            let mut clocks = read([0; 7]);
            clocks.on_input(now(100, 0), now(100, ahead));
            assert_eq!(clocks.readings.len(), left, "{ahead} s");
        }
        // A node that sleeps for an hour and reads the clocks of its contacts again.
        let mut clocks = read([0; 7]);
        assert_eq!(clocks.take_pings(), 0);
        assert_eq!(
            Clocks::new(Instant::ZERO).take_pings(),
            1,
            "without a reading, one contact is pinged"
        );
        clocks.on_input(now(100, 0), now(100, 3_600));
        clocks.on_input(now(100, 3_600), now(100, 7_200));
        assert_eq!(clocks.offset(now(100, 3_600), 7), None);
        let asked: Vec<_> = (0..6).map(|_| clocks.take_pings()).collect();
        assert_eq!(asked, [8, 8, 8, 8, 1, 1]);
        for n in 0..7 {
            let unix = UnixTime::from_secs(UNIX + 3_700 + n);
            clocks.read(id(n), None, unix, now(100 + n, 0).monotonic);
        }
        assert_eq!(clocks.offset(now(110, 3_600), 7), Some(0));
    }

    #[test]
    fn expiry_uses_the_earlier_of_the_local_clock_and_the_clocks_of_contacts() {
        let at = |clocks: &Clocks, ahead| {
            clocks.earliest(now(3_600, ahead), 3, NetworkKind::Open.policy())
        };
        let right = Some(now(3_600, 0).unix);
        // One that is years ahead, one that is right, and one that starts in the past.
        assert_eq!(at(&read([0]), 300_000_000), right);
        assert_eq!(at(&read([0, 0, 900]), 0), right);
        assert_eq!(at(&read([0; 5]), -86_400), Some(now(3_600, -86_400).unix));
        // Contacts without a reading may differ; without any there is only this node's clock.
        let unread = Clocks::new(Instant::ZERO);
        assert_eq!(at(&unread, 0), None);
        assert_eq!(
            unread.earliest(now(3_600, 0), 0, NetworkKind::Open.policy()),
            right
        );
    }

    #[test]
    fn no_record_is_deleted_in_the_hour_after_a_start_unless_the_contacts_agree() {
        let may_delete = |clocks: &Clocks, secs, contacts| {
            let earliest = clocks.earliest(now(secs, 0), contacts, NetworkKind::Open.policy());
            earliest.is_some()
        };
        for (clocks, contacts) in [(read([900; 7]), 7), (Clocks::new(Instant::ZERO), 0)] {
            assert!(!may_delete(&clocks, 3_599, contacts));
            assert!(may_delete(&clocks, 3_600, contacts));
        }
        assert!(may_delete(&read([0, 5, 900]), 60, 3));
    }

    #[test]
    fn after_a_clock_jump_deletion_waits_an_hour_unless_the_cluster_agrees() {
        let mut clocks = read([0; 7]);
        clocks.on_input(now(5_000, 0), now(5_000, 300_000_000));
        // The contacts share its time server.
        clocks.read(
            id(1),
            None,
            now(5_001, 300_000_000).unix,
            now(5_001, 0).monotonic,
        );
        let at = |secs, kind| clocks.earliest(now(secs, 300_000_000), 3, kind);
        assert_eq!(at(8_599, NetworkKind::Open.policy()), None);
        assert!(at(8_600, NetworkKind::Open.policy()).is_some());
        assert!(at(5_002, NetworkKind::Cluster.policy()).is_some());
    }

    #[test]
    fn too_few_readings_give_no_offset() {
        let clocks = read([900; 5]);
        assert_eq!(offset(&clocks, now(9, 0)), Some(900));
        assert_eq!(clocks.offset(now(9, 0), 7), Some(900));
        assert_eq!(clocks.offset(now(9, 0), 8), None);
        assert_eq!(read([900; 4]).offset(now(9, 0), 5), None);
    }

    #[test]
    fn one_round_of_pings_decides_whether_the_clock_may_be_behind() {
        let corrected = read([900; 20].into_iter().chain([0; PINGS_AT_ONCE]));
        assert!(!corrected.may_be_behind(now(99, 0), NetworkKind::Open.policy()));

        let one_ahead = read([0, 900, 0]);
        assert!(one_ahead.may_be_behind(now(9, 0), NetworkKind::Cluster.policy()));
        assert!(!one_ahead.may_be_behind(now(9, 0), NetworkKind::Open.policy()));
    }

    #[test]
    fn few_contacts_give_an_offset_only_if_all_disagree_with_this_node() {
        assert_eq!(offset(&read([900]), now(9, 0)), Some(900));
        assert_eq!(offset(&read([900; 4]), now(9, 0)), Some(900));
        assert_eq!(offset(&read([900, 900, 900, 1]), now(9, 0)), Some(1));
    }

    #[test]
    fn a_large_table_needs_more_readings_for_an_offset() {
        assert_eq!(read([900; 23]).offset(now(99, 0), 500), None);
        assert_eq!(read([900; 24]).offset(now(99, 0), 500), Some(900));
        assert_eq!(read([900; 7]).offset(now(99, 0), 10), Some(900));
    }

    #[test]
    fn a_lying_minority_cannot_move_the_median_outside_the_honest_range() {
        let mut state = 7u64;
        for liars in 0..16usize {
            for lie in [i64::MIN, -1_000_000, 61, i64::MAX] {
                let honest = (0..32 - liars).map(|_| {
                    state = state
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    (state >> 33) as i64 % 5 - 2
                });
                let clocks = read(honest.chain(core::iter::repeat_n(lie, liars)));
                let offset = offset(&clocks, now(100, 0));
                assert!(
                    offset.is_some_and(|offset| offset.abs() <= 2),
                    "{liars} say {lie}: {offset:?}"
                );
            }
        }
    }

    #[test]
    fn each_contact_and_each_subnet_counts_once() {
        let mut clocks = read([0; 5]);
        for lie in 0..100 {
            let at = now(lie, 0).monotonic;
            clocks.read(id(9), None, UnixTime::from_secs(lie), at);
            clocks.read(id(100 + lie), Some(1), UnixTime::from_secs(lie), at);
        }
        assert_eq!(clocks.readings.len(), 5 + 1 + 1);
        assert_eq!(offset(&clocks, now(100, 0)), Some(0));
    }

    #[test]
    fn the_oldest_reading_is_dropped() {
        let clocks = read((0..100).map(|n| if n < 68 { 900 } else { 0 }));
        assert_eq!(clocks.readings.len(), MAX_CLOCKS);
        assert_eq!(offset(&clocks, now(200, 0)), Some(0));
    }

    #[test]
    fn clock_skew_and_its_recovery_are_each_reported_once() {
        let mut clocks = Clocks::new(Instant::ZERO);
        let mut check = |offset| clocks.check::<u32>(offset);
        assert_eq!(check(None), None);
        assert_eq!(check(Some(-60)), None);
        assert_eq!(check(Some(-61)), Some(Event::ClockSkewed { offset: -61 }));
        assert_eq!(check(Some(-5_000)), None);
        assert_eq!(check(Some(31)), None);
        assert_eq!(check(Some(30)), Some(Event::ClockRecovered));
        assert_eq!(check(Some(31)), None);
    }
}
