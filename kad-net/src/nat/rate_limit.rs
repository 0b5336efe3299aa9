//! Exact rate limits: a log of the grants within a sliding window.
//!
//! A [`TokenBucket`](kad_core::limits::TokenBucket) cannot replace it. A bucket that allows a burst
//! of 12 and 12 per minute grants up to 23 in one minute, and these limits hold in every window.
//! Callers also read which keys had grants.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr};

use kad_core::{Duration, Instant};

use super::candidates::is_local;
use super::prefix::{host, subnet};
use crate::wire::Scope;

/// It never holds more entries than the total limit, so a peer that asks under many keys costs no
/// more memory.
#[derive(Debug)]
pub(crate) struct RateLimiter<K> {
    window: Duration,
    total_limit: usize,
    granted: VecDeque<(Instant, K)>,
}

impl<K> RateLimiter<K> {
    pub(crate) const fn new(window: Duration, total_limit: usize) -> Self {
        Self {
            window,
            total_limit,
            granted: VecDeque::new(),
        }
    }

    /// Whether another grant is within the total limit, and within `limit` for the keys that match.
    pub(crate) fn allows(&self, now: Instant, limit: usize, matches: impl Fn(&K) -> bool) -> bool {
        self.grants(now).count() < self.total_limit
            && self.grants(now).filter(|key| matches(key)).count() < limit
    }

    /// The key of each grant within the window.
    pub(crate) fn grants(&self, now: Instant) -> impl Iterator<Item = &K> {
        let recent = self
            .granted
            .iter()
            .filter(move |(at, _)| now.since(*at) < self.window);
        recent.map(|(_, key)| key)
    }

    /// Removes the latest grant whose key matches.
    pub(crate) fn refund(&mut self, matches: impl Fn(&K) -> bool) {
        if let Some(index) = self.granted.iter().rposition(|(_, key)| matches(key)) {
            self.granted.remove(index);
        }
    }

    /// Records a grant.
    pub(crate) fn take(&mut self, now: Instant, key: K) {
        while let Some((at, _)) = self.granted.front()
            && (now.since(*at) >= self.window || self.granted.len() >= self.total_limit)
        {
            self.granted.pop_front();
        }
        self.granted.push_back((now, key));
    }
}

/// Limits what others can make this node send to any one host, to its subnet, and in total.
#[derive(Debug)]
pub(crate) struct TargetLimiter {
    /// Host and subnet of each destination.
    sent: RateLimiter<(IpAddr, IpAddr)>,
    per_host: usize,
    per_subnet: usize,
}

impl TargetLimiter {
    pub(crate) const fn new(
        window: Duration,
        per_host: usize,
        per_subnet: usize,
        total: usize,
    ) -> Self {
        Self {
            sent: RateLimiter::new(window, total),
            per_host,
            per_subnet,
        }
    }

    /// Whether one more packet or dial may go to this host; if so, it counts. In [`Scope::Global`]
    /// all private addresses are one subnet: the network of this node.
    pub(crate) fn take(&mut self, now: Instant, to: IpAddr, scope: Scope) -> bool {
        let subnet = if scope == Scope::Global && is_local(to) {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            subnet(to, scope)
        };
        let host = host(to);
        let is_allowed = self
            .sent
            .allows(now, self.per_host, |(known, _)| *known == host)
            && self
                .sent
                .allows(now, self.per_subnet, |(_, known)| *known == subnet);
        if is_allowed {
            self.sent.take(now, (host, subnet));
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_window_holds_more_grants_than_the_limits(asks in prop::collection::vec((0u64..4, 0u8..4), 0..200)) {
            let mut limiter = RateLimiter::new(Duration::from_secs(10), 6);
            let mut granted: Vec<(u64, u8)> = Vec::new();
            let mut secs = 0;
            for (wait, key) in asks {
                secs += wait;
                let now = Instant::from_micros(secs * 1_000_000);
                let recent: Vec<_> = granted.iter().filter(|(at, _)| secs - at < 10).collect();
                let expected = recent.len() < 6 && recent.iter().filter(|(_, of)| *of == key).count() < 3;
                prop_assert_eq!(limiter.allows(now, 3, |of| *of == key), expected);
                if expected {
                    limiter.take(now, key);
                    granted.push((secs, key));
                }
                prop_assert!(limiter.granted.len() <= 6);
            }
        }
    }
}
