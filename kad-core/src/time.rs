//! Clock readings from the driver: a monotonic clock for deadlines, a wall clock for expiries.

use core::ops::{Add, Sub};
pub use core::time::Duration;

/// A reading of the driver's monotonic clock, in microseconds since an arbitrary origin.
///
/// Arithmetic saturates instead of panicking.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(u64);

impl Instant {
    /// The origin of the clock.
    pub const ZERO: Self = Self(0);

    /// The latest reading. A deadline at this time never comes.
    pub const MAX: Self = Self(u64::MAX);

    /// From microseconds since the origin.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Microseconds since the origin.
    #[must_use]
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Time since `earlier`; zero if that is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// The time `duration` earlier.
    pub(crate) fn before(self, duration: Duration) -> Self {
        Self::ZERO + self.since(Self::ZERO + duration)
    }

    /// The time `delay` later, and strictly later: a timer never fires at the instant at which it
    /// is set.
    pub(crate) fn after(self, delay: Duration) -> Self {
        self + delay.max(Duration::from_micros(1))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)),
        )
    }
}

/// A reading of the wall clock, in seconds since the Unix epoch. Used for expiries only, as wall
/// clocks may jump.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct UnixTime(u64);

impl UnixTime {
    /// The expiry of a permanent record, which no clock reaches.
    pub const NEVER: Self = Self(u64::MAX);

    /// From seconds since the epoch.
    #[must_use]
    pub const fn from_secs(secs: u64) -> Self {
        Self(secs)
    }

    /// Seconds since the epoch.
    #[must_use]
    pub const fn as_secs(self) -> u64 {
        self.0
    }

    /// From microseconds since the epoch, such as a [version](crate::record::next_version_number).
    /// Rounds down.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros / 1_000_000)
    }

    /// The time since the epoch.
    #[must_use]
    pub const fn since_epoch(self) -> Duration {
        Duration::from_secs(self.0)
    }

    /// Seconds since `earlier`; zero if that is later.
    #[must_use]
    pub const fn secs_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for UnixTime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_secs()))
    }
}

impl Sub<Duration> for UnixTime {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration.as_secs()))
    }
}

/// Readings of both clocks at the same time, passed with each input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// The clock for deadlines and round-trip times. It must not go back.
    pub monotonic: Instant,
    /// The clock for expiries. It may jump.
    pub unix: UnixTime,
}

#[cfg(feature = "std")]
impl UnixTime {
    /// Reads the wall clock of the operating system. A time before 1970 counts as 1970.
    #[must_use]
    pub fn system() -> Self {
        Self::default() + std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
    }
}

#[cfg(feature = "std")]
impl Now {
    /// Reads both clocks of the operating system, for drivers. `origin` is the same in all calls
    /// for one node.
    #[must_use]
    pub fn system(origin: std::time::Instant) -> Self {
        Self {
            monotonic: Instant::ZERO + origin.elapsed(),
            unix: UnixTime::system(),
        }
    }
}
