//! Limits on dials and hole punching to addresses that other nodes name, and pauses after failed
//! attempts.

use std::collections::BTreeMap;

use kad_core::{Duration, Instant, NodeId};

use crate::nat::prefix::Family;
use crate::nat::rate_limit::TargetLimiter;

/// Dials per minute to one host: three addresses in several searches.
const MAX_DIALS_PER_HOST: usize = 12;

/// Dials per minute to one subnet: those of two hosts.
const MAX_DIALS_PER_SUBNET: usize = 24;

/// Dials per minute in total: one connection per second with four addresses.
const MAX_DIALS: usize = 240;

/// Hole-punching attempts per minute to one host. Many peers may share one carrier-grade NAT. Each
/// attempt has at most three rounds of about 100 packets with 17 bytes, 35 s apart.
const MAX_ATTEMPTS_PER_HOST: usize = 30;

/// Hole-punching attempts per minute to one subnet: those of two hosts.
const MAX_ATTEMPTS_PER_SUBNET: usize = 60;

/// Hole-punching attempts per minute in total: twice the number of routes through relays.
const MAX_ATTEMPTS: usize = 120;

const MINUTE: Duration = Duration::from_secs(60);

/// Peers with a pause after a failed round: as many as there are sessions. Full: the pause that
/// ends first is removed.
const MAX_BACKOFFS: usize = 128;

/// Limits dials to addresses in peer records, which may name third parties.
pub(crate) const fn dial_limiter() -> TargetLimiter {
    TargetLimiter::new(MINUTE, MAX_DIALS_PER_HOST, MAX_DIALS_PER_SUBNET, MAX_DIALS)
}

/// Limits hole-punching attempts, as a malicious relay can report any address as that of a peer.
pub(crate) const fn attempt_limiter() -> TargetLimiter {
    TargetLimiter::new(
        MINUTE,
        MAX_ATTEMPTS_PER_HOST,
        MAX_ATTEMPTS_PER_SUBNET,
        MAX_ATTEMPTS,
    )
}

/// Pauses after failed rounds, for each peer and address family, whatever circuit is used. Routers
/// remember a packet that came too early for half a minute.
#[derive(Default)]
pub(crate) struct PunchBackoff(BTreeMap<(NodeId, Family), Instant>);

impl PunchBackoff {
    pub(crate) fn insert(&mut self, now: Instant, peer: (NodeId, Family), until: Instant) {
        self.0.retain(|_, until| *until > now);
        if self.0.len() >= MAX_BACKOFFS
            && let Some(first) = self
                .0
                .iter()
                .min_by_key(|(_, until)| **until)
                .map(|(peer, _)| *peer)
        {
            self.0.remove(&first);
        }
        self.0.insert(peer, until);
    }

    /// The end of the pause; `None` if there is none.
    pub(crate) fn until(&self, now: Instant, peer: &(NodeId, Family)) -> Option<Instant> {
        self.0.get(peer).copied().filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::wire::Scope;

    fn at(secs: u64) -> Instant {
        Instant::from_micros(secs * 1_000_000)
    }

    #[test]
    fn dials_from_peer_records_are_limited_per_host_and_subnet() {
        let mut dials = dial_limiter();
        let mut granted = |secs, last: u8| {
            (0..100)
                .filter(|_| dials.take(at(secs), [8, 8, 8, last].into(), Scope::Global))
                .count()
        };
        assert_eq!(granted(0, 1), MAX_DIALS_PER_HOST);
        assert_eq!(granted(1, 2), MAX_DIALS_PER_HOST);
        assert_eq!(granted(2, 3), 0, "the limit of the subnet is reached");
        assert_eq!(granted(59, 1), 0);
        assert_eq!(granted(60, 1), MAX_DIALS_PER_HOST);
        let elsewhere = (0..1000u32).filter(|n| {
            let ip = Ipv4Addr::from_bits(0x0900_0000 + (n << 8));
            dials.take(at(60), ip.into(), Scope::Global)
        });
        assert!(elsewhere.count() <= MAX_DIALS);
    }

    #[test]
    fn private_addresses_in_peer_records_share_the_limit_of_one_subnet() {
        let mut dials = dial_limiter();
        let addresses = (0..1000u32).map(|n| match n % 3 {
            0 => IpAddr::from([192, 168, (n / 256) as u8, n as u8]),
            1 => IpAddr::from([10, (n / 256) as u8, n as u8, 1]),
            _ => format!("fd00::{n:x}:0:0:0:1").parse().unwrap(),
        });
        let granted = addresses.filter(|ip| dials.take(at(0), *ip, Scope::Global));
        assert_eq!(granted.count(), MAX_DIALS_PER_SUBNET);
    }

    #[test]
    fn hole_punching_attempts_are_limited_per_host_and_subnet() {
        let mut attempts = attempt_limiter();
        let mut granted = |secs, last: u8| {
            (0..1000)
                .filter(|_| attempts.take(at(secs), [8, 8, 8, last].into(), Scope::Global))
                .count()
        };
        assert_eq!(granted(0, 1), MAX_ATTEMPTS_PER_HOST);
        assert_eq!(granted(1, 2), MAX_ATTEMPTS_PER_HOST);
        assert_eq!(granted(2, 3), 0, "the limit of the subnet is reached");
        assert_eq!(granted(60, 1), MAX_ATTEMPTS_PER_HOST);
        let all = (0..1000u32).filter(|n| {
            let ip = Ipv4Addr::from_bits(0x0900_0000 + (n << 8));
            attempts.take(at(200), ip.into(), Scope::Global)
        });
        assert_eq!(all.count(), MAX_ATTEMPTS);
    }

    #[test]
    fn pauses_end_and_their_number_is_limited() {
        let mut punch_backoff = PunchBackoff::default();
        let peer = |n: u64| (NodeId::from_limbs([n, 0, 0, 0]), Family::V4);
        punch_backoff.insert(at(0), peer(1), at(35));
        assert_eq!(punch_backoff.until(at(34), &(peer(1).0, Family::V6)), None);
        assert_eq!(punch_backoff.until(at(34), &peer(1)), Some(at(35)));
        assert_eq!(punch_backoff.until(at(35), &peer(1)), None);
        assert_eq!(punch_backoff.until(at(0), &peer(2)), None);
        for n in 0..1000 {
            punch_backoff.insert(at(1), peer(n), at(36 + n));
        }
        assert_eq!(punch_backoff.0.len(), MAX_BACKOFFS);
        assert!(punch_backoff.until(at(2), &peer(999)).is_some());
    }
}
