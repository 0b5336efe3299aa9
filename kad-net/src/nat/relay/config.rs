//! Limits on relaying.

use kad_core::Duration;

use crate::wire::nat::CircuitLimits;

/// Limits on relaying for others. Values as in libp2p's Circuit Relay v2, but sessions of 8 MiB and 15 minutes instead
/// of 128 KiB and two minutes, so that interactive use is possible. libp2p has no limits on rates.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayConfig {
    /// Reservations at this relay; 0 turns it off. When all are taken, the address group with the most loses one.
    pub reservations: usize,
    /// Lifetime of a reservation, within which it has to be renewed.
    pub reservation: Duration,
    /// Concurrent sessions. Full: the address group that opened the most loses the one that was idle longest.
    pub sessions: usize,
    /// Of these, sessions that one peer has opened to one other.
    pub sessions_per_pair: usize,
    /// Of these, sessions that one peer has opened.
    pub sessions_per_opener: usize,
    /// Of these, sessions to one peer. Full: as for all sessions.
    pub sessions_per_target: usize,
    /// Longest duration of a session. After that, peers open another one.
    pub session: Duration,
    /// Bytes of one session in each direction.
    pub session_bytes: u64,
    /// Bytes per second of one session, in both directions together.
    pub session_rate: u64,
    /// Bytes per second of all sessions together: 4 Mbit/s, a quarter of the sum of their limits.
    pub rate: u64,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            reservations: 128,
            reservation: Duration::from_secs(60 * 60),
            sessions: 16,
            sessions_per_pair: 2,
            sessions_per_opener: 4,
            sessions_per_target: 8,
            session: Duration::from_secs(15 * 60),
            session_bytes: 8 * 1024 * 1024,
            session_rate: 128_000,
            rate: 512_000,
        }
    }
}

impl CircuitLimits {
    /// The limits of a relay with this configuration.
    #[must_use]
    pub const fn of(config: &RelayConfig) -> Self {
        Self {
            bytes: config.session_bytes,
            seconds: config.session.as_secs(),
            rate: config.session_rate,
        }
    }
}
