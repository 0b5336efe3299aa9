//! An entry of the table: a contact and its measurements.

use crate::{Address, Contact, Duration, Instant};

/// An entry as it is stored.
#[derive(Debug, Clone)]
pub(super) struct TableEntry<A> {
    pub(super) contact: Contact<A>,
    pub(super) last_seen: Instant,
    /// Smoothed round trip in microseconds, 0 while none was measured.
    rtt: u32,
    /// Its mean deviation in microseconds.
    deviation: Micros24,
    /// The number of consecutive failed requests, [`PROTECTED`] and [`STORES_NOTHING`]. In one
    /// byte, because a second would cost eight for each contact.
    flags: u8,
}

/// The bit of a protected contact.
const PROTECTED: u8 = 1 << 7;

/// The bit of a contact that stores no records for others.
const STORES_NOTHING: u8 = 1 << 6;

/// The largest number of failures that fits.
pub(super) const FAILURES_MASK: u8 = STORES_NOTHING - 1;

/// Up to 16.7 s in microseconds, big-endian. In three bytes, because a fourth would cost eight for
/// each contact.
#[derive(Debug, Clone, Copy, Default)]
struct Micros24([u8; 3]);

impl Micros24 {
    const fn get(self) -> u32 {
        let [a, b, c] = self.0;
        u32::from_be_bytes([0, a, b, c])
    }

    fn saturating(micros: u32) -> Self {
        let [_, a, b, c] = micros.min((1 << 24) - 1).to_be_bytes();
        Self([a, b, c])
    }
}

/// A contact of the table, with its measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'t, A> {
    /// Its id and address.
    pub contact: &'t Contact<A>,
    /// When it last answered.
    pub last_seen: Instant,
    /// Its smoothed round trip, if one was measured.
    pub rtt: Option<Duration>,
    /// The mean deviation of its round trips.
    pub deviation: Duration,
    /// Consecutive requests that failed.
    pub failures: u8,
    /// Whether it stores records for others, by its latest response that says so.
    pub stores: bool,
}

impl<A: Address> TableEntry<A> {
    pub(super) fn new(now: Instant, contact: &Contact<A>, rtt: Option<Duration>) -> Self {
        let mut entry = Self {
            contact: contact.clone(),
            last_seen: now,
            rtt: 0,
            deviation: Micros24::default(),
            flags: 0,
        };
        entry.measure(rtt);
        entry
    }

    pub(super) fn on_response(
        &mut self,
        now: Instant,
        contact: &Contact<A>,
        rtt: Option<Duration>,
    ) {
        if self.contact.address != contact.address {
            self.contact.address = contact.address.clone();
            self.rtt = 0;
            self.deviation = Micros24::default();
        }
        self.last_seen = now;
        self.flags &= !FAILURES_MASK;
        self.measure(rtt);
    }

    /// One more request has failed.
    pub(super) fn fail(&mut self) {
        if self.failures() < FAILURES_MASK {
            self.flags += 1;
        }
    }

    /// Consecutive requests that failed.
    pub(super) const fn failures(&self) -> u8 {
        self.flags & FAILURES_MASK
    }

    /// Whether faster contacts may not replace it: see `proximity.rs`.
    pub(super) const fn is_protected(&self) -> bool {
        self.flags & PROTECTED != 0
    }

    pub(super) const fn set_protected(&mut self, protected: bool) {
        self.flags = self.flags & !PROTECTED | if protected { PROTECTED } else { 0 };
    }

    pub(super) const fn stores(&self) -> bool {
        self.flags & STORES_NOTHING == 0
    }

    pub(super) const fn set_stores(&mut self, stores: bool) {
        self.flags = self.flags & !STORES_NOTHING | if stores { 0 } else { STORES_NOTHING };
    }

    /// Its smoothed round trip in microseconds, if one was measured.
    pub(super) fn rtt(&self) -> Option<u32> {
        (self.rtt != 0).then_some(self.rtt)
    }

    /// RFC 6298, section 2, in whole microseconds.
    fn measure(&mut self, rtt: Option<Duration>) {
        let Some(rtt) = rtt else { return };
        let sample = u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX).max(1);
        if self.rtt == 0 {
            self.rtt = sample;
            self.deviation = Micros24::saturating(sample / 2);
            return;
        }
        let off = self.rtt.abs_diff(sample);
        let deviation = self.deviation.get();
        self.deviation = Micros24::saturating(deviation - deviation / 4 + off / 4);
        self.rtt = (self.rtt - self.rtt / 8).saturating_add(sample / 8).max(1);
    }

    pub(super) fn entry(&self) -> Entry<'_, A> {
        Entry {
            contact: &self.contact,
            last_seen: self.last_seen,
            rtt: self
                .rtt()
                .map(|micros| Duration::from_micros(micros.into())),
            deviation: Duration::from_micros(self.deviation.get().into()),
            failures: self.failures(),
            stores: self.stores(),
        }
    }
}
