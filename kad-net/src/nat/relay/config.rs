//! Limits on relaying.

use kad_core::Duration;

use crate::wire::nat::CircuitLimits;

/// Limits on relaying for others. Values as in libp2p's Circuit Relay v2, but circuits of 8 MiB and
/// 15 minutes instead of 128 KiB and two minutes, so that interactive use is possible. libp2p has
/// no limits on rates.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayConfig {
    /// Reservations at this relay; 0 turns it off. When all are taken, the subnet with the
    /// most loses one.
    pub reservations: usize,
    /// Lifetime of a reservation, within which it has to be renewed.
    pub reservation_duration: Duration,
    /// Concurrent circuits. Full: the subnet that opened the most loses the one that was
    /// idle longest.
    pub circuits: usize,
    /// Concurrent circuits that one peer has opened to one other peer.
    pub circuits_per_pair: usize,
    /// Concurrent circuits that one peer has opened.
    pub circuits_per_opener: usize,
    /// Concurrent circuits to one peer. Full: as for all circuits.
    pub circuits_per_target: usize,
    /// Longest duration of a circuit. After that, peers open another one.
    pub circuit_duration: Duration,
    /// Bytes of one circuit in each direction.
    pub circuit_bytes: u64,
    /// Bytes per second of one circuit, in both directions together.
    pub circuit_rate: u64,
    /// Bytes per second of all circuits together: 4 Mbit/s, a quarter of the sum of their limits.
    pub rate: u64,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            reservations: 128,
            reservation_duration: Duration::from_secs(60 * 60),
            circuits: 16,
            circuits_per_pair: 2,
            circuits_per_opener: 4,
            circuits_per_target: 8,
            circuit_duration: Duration::from_secs(15 * 60),
            circuit_bytes: 8 * 1024 * 1024,
            circuit_rate: 128_000,
            rate: 512_000,
        }
    }
}

impl CircuitLimits {
    /// The limits of a relay with this configuration.
    #[must_use]
    pub const fn of(config: &RelayConfig) -> Self {
        Self {
            bytes: config.circuit_bytes,
            seconds: config.circuit_duration.as_secs(),
            rate: config.circuit_rate,
        }
    }
}
