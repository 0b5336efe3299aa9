//! Rate limits: a number of grants within a sliding window, in total and per key.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr};

use kad_core::{Duration, Instant};

use super::candidates::is_local;
use super::prefix::{host, subnet};
use crate::wire::Scope;

/// Counts the grants within a sliding window exactly. It never holds more entries than the total limit, so a peer
/// that asks under many keys costs no more memory.
#[derive(Debug)]
pub(crate) struct RateLimiter<K> {
    window: Duration,
    total_limit: usize,
    granted: VecDeque<(Instant, K)>,
}

impl<K: PartialEq> RateLimiter<K> {
    pub(crate) const fn new(window: Duration, total_limit: usize) -> Self {
        Self {
            window,
            total_limit,
            granted: VecDeque::new(),
        }
    }

    /// Whether `key`, which has a limit of `each`, may have one more grant.
    pub(crate) fn has(&self, now: Instant, key: &K, each: usize) -> bool {
        self.grants(now).count() < self.total_limit && self.grants(now).filter(|of| *of == key).count() < each
    }

    /// Whether a key that matches `is_like` had a grant within the window.
    pub(crate) fn recent(&self, now: Instant, is_like: impl Fn(&K) -> bool) -> bool {
        self.grants(now).any(is_like)
    }

    /// The key of each grant within the window.
    pub(crate) fn grants(&self, now: Instant) -> impl Iterator<Item = &K> {
        let recent = self
            .granted
            .iter()
            .filter(move |(at, _)| now.since(*at) < self.window);
        recent.map(|(_, key)| key)
    }

    /// Records a grant.
    pub(crate) fn take(&mut self, now: Instant, key: K) {
        while self
            .granted
            .front()
            .is_some_and(|(at, _)| now.since(*at) >= self.window || self.granted.len() >= self.total_limit)
        {
            self.granted.pop_front();
        }
        self.granted.push_back((now, key));
    }
}

/// Limits what others can make this node send to any one host, to its subnet, and in total.
#[derive(Debug)]
pub(crate) struct TargetLimiter {
    hosts: RateLimiter<IpAddr>,
    subnets: RateLimiter<IpAddr>,
    per_host: usize,
    per_subnet: usize,
}

impl TargetLimiter {
    pub(crate) const fn new(
        window: Duration,
        per_host: usize,
        per_subnet: usize,
        total_limit: usize,
    ) -> Self {
        Self {
            hosts: RateLimiter::new(window, total_limit),
            subnets: RateLimiter::new(window, total_limit),
            per_host,
            per_subnet,
        }
    }

    /// Whether one more packet or dial may go to this host; if so, it counts. In [`Scope::Global`] all private
    /// addresses are one subnet: the network of this node.
    pub(crate) fn take(&mut self, now: Instant, to: IpAddr, scope: Scope) -> bool {
        let subnet = match scope == Scope::Global && is_local(to) {
            true => Ipv4Addr::UNSPECIFIED.into(),
            false => subnet(to, scope),
        };
        let host = host(to);
        let granted =
            self.hosts.has(now, &host, self.per_host) && self.subnets.has(now, &subnet, self.per_subnet);
        if granted {
            self.hosts.take(now, host);
            self.subnets.take(now, subnet);
        }
        granted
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
                prop_assert_eq!(limiter.has(now, &key, 3), expected);
                if expected {
                    limiter.take(now, key);
                    granted.push((secs, key));
                }
                prop_assert!(limiter.granted.len() <= 6);
            }
        }
    }
}
