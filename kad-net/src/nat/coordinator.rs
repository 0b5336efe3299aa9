//! Coordinates hole punching between two peers that are both connected to this node.
//!
//! Both peers must send before either packet arrives. Some routers accept an early packet as a
//! connection to themselves; it occupies the port, and the host behind them gets another one. So
//! both peers begin at the same moment, without a common clock: the one with the shorter round trip
//! waits for half of the difference.
//!
//! A pair is introduced once in 35 s, because the router remembers an early packet for 30 s *per
//! remote address*. A node is introduced at most 12 times in 35 s, so that others cannot keep it
//! punching; a refused peer retries later or at another relay.

use kad_core::{Duration, Instant, NodeId};

use super::rate_limit::RateLimiter;
use crate::wire::nat::NatRefusal;

/// Introductions within [`PAIR_INTERVAL`]; more are refused. Fewer than the relay's circuits.
const MAX_INTRODUCTIONS: usize = 120;

/// Least time between two introductions of one pair, longer than the 30 s for which routers
/// remember an early packet.
pub const PAIR_INTERVAL: Duration = Duration::from_secs(35);

/// Introductions of one node within [`PAIR_INTERVAL`]: ten simultaneous connections and a few
/// retries.
const MAX_INTRODUCTIONS_OF_PEER: usize = 12;

/// Longest wait before the first punch, which covers round trips that differ by up to 1 s.
const LONGEST_WAIT: Duration = Duration::from_millis(500);

/// Introduces peers to each other, within limits.
#[derive(Debug)]
pub(super) struct Coordinator {
    pairs: RateLimiter<[NodeId; 2]>,
}

impl Coordinator {
    pub(super) const fn new() -> Self {
        Self {
            pairs: RateLimiter::new(PAIR_INTERVAL, MAX_INTRODUCTIONS),
        }
    }

    /// Takes the id and round-trip time of two peers, and returns how long each waits before its
    /// first punch. Both have to be notified immediately. A refusal changes nothing.
    pub(super) fn introduce(
        &mut self,
        now: Instant,
        (one, one_rtt): (NodeId, Duration),
        (other, other_rtt): (NodeId, Duration),
    ) -> Result<[Duration; 2], NatRefusal> {
        if one == other {
            return Err(NatRefusal::Same);
        }
        let pair = [one.min(other), one.max(other)];
        let is_allowed = |id| {
            self.pairs
                .allows(now, MAX_INTRODUCTIONS_OF_PEER, |it| it.contains(id))
        };
        if !self.pairs.allows(now, 1, |it| *it == pair) || !pair.iter().all(is_allowed) {
            return Err(NatRefusal::Busy);
        }
        self.pairs.take(now, pair);
        Ok(waits(one_rtt, other_rtt))
    }
}

/// How long two peers with these round-trip times wait before their first punches.
pub(super) fn waits(one_rtt: Duration, other_rtt: Duration) -> [Duration; 2] {
    let longest = one_rtt.max(other_rtt);
    [one_rtt, other_rtt].map(|rtt| ((longest - rtt) / 2).min(LONGEST_WAIT))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn party(n: u64, millis: u64) -> (NodeId, Duration) {
        (
            NodeId::from_limbs([n, 0, 0, 0]),
            Duration::from_millis(millis),
        )
    }

    fn at(secs: u64) -> Instant {
        Instant::from_micros(secs * 1_000_000)
    }

    proptest! {
        #[test]
        fn both_peers_start_punching_at_the_same_moment(near in 0u64..1000, far in 0u64..1000) {
            let waits = Coordinator::new().introduce(at(0), party(1, near), party(2, far)).unwrap();
            let begins = |rtt: u64, wait: Duration| Duration::from_millis(rtt) / 2 + wait;
            prop_assert_eq!(begins(near, waits[0]), begins(far, waits[1]));
        }
    }

    #[test]
    fn the_wait_for_a_distant_peer_is_bounded() {
        let waits = Coordinator::new()
            .introduce(at(0), party(1, 1), party(2, 3_600_000))
            .unwrap();
        assert_eq!(waits, [LONGEST_WAIT, Duration::ZERO]);
    }

    #[test]
    fn a_pair_is_introduced_once_in_35_seconds_whichever_peer_asks() {
        let mut coordinator = Coordinator::new();
        let one = party(1, 10);
        let victim = party(0, 10);
        let mut meetings = Vec::new();
        for secs in 0..200 {
            let (from, to) = if secs % 2 == 0 {
                (one, victim)
            } else {
                (victim, one)
            };
            if coordinator.introduce(at(secs), from, to).is_ok() {
                meetings.push(secs);
            }
        }
        assert_eq!(meetings, [0, 35, 70, 105, 140, 175]);
        assert_eq!(
            coordinator.introduce(at(500), victim, victim),
            Err(NatRefusal::Same)
        );
    }

    #[test]
    fn ten_simultaneous_peers_are_introduced_and_a_thousand_are_not() {
        let mut coordinator = Coordinator::new();
        let host = party(0, 10);
        let mut met = |secs, peers: std::ops::Range<u64>| {
            peers
                .filter(|n| coordinator.introduce(at(secs), party(*n, 10), host).is_ok())
                .count()
        };
        assert_eq!(met(0, 1..11), 10);
        assert_eq!(met(1, 11..1000), MAX_INTRODUCTIONS_OF_PEER - 10);
        assert_eq!(met(34, 11..1000), 0);
        assert_eq!(met(36, 11..1000), MAX_INTRODUCTIONS_OF_PEER);
    }

    #[test]
    fn introductions_have_a_total_limit() {
        let mut coordinator = Coordinator::new();
        let met = (0..1000).filter(|n| {
            coordinator
                .introduce(at(1), party(2 * n, 1), party(2 * n + 1, 1))
                .is_ok()
        });
        assert_eq!(met.count(), MAX_INTRODUCTIONS);
    }
}
