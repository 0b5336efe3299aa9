//! The address tokens of an endpoint, and the requests that it has executed while they are valid.
//!
//! A request is signed with its token. The endpoint remembers each request until that token has
//! expired, so no request is executed twice. If there are too many requests, the tokens expire early.

use alloc::collections::BTreeSet;
use core::mem;

use super::packet::{Secret, TOKEN_PERIOD};
use crate::Instant;

/// Requests of one period, which take about 200 kB. A further request begins the next period.
const MAX_REQUESTS: usize = 8192;

#[derive(Debug)]
pub(super) struct Tokens {
    secret: Secret,
    /// The number of the current period. The tokens of the period before are valid too.
    period: u64,
    period_ends: Instant,
    /// The hashes of the requests that were executed in the current period.
    current: BTreeSet<u128>,
    /// The hashes of the requests that were executed in the period before.
    previous: BTreeSet<u128>,
}

impl Tokens {
    pub(super) const fn new(secret: Secret) -> Self {
        Self {
            secret,
            period: 0,
            period_ends: Instant::ZERO,
            current: BTreeSet::new(),
            previous: BTreeSet::new(),
        }
    }

    /// Checks the token of an encoded address. The error is the current token.
    pub(super) fn check(&mut self, now: Instant, address: &[u8], token: u64) -> Result<(), u64> {
        if self.period_ends + TOKEN_PERIOD <= now {
            self.begin_period(now);
            self.begin_period(now);
        } else if self.period_ends <= now {
            self.begin_period(self.period_ends);
        } else if self.current.len() >= MAX_REQUESTS {
            self.begin_period(now);
        }
        let current = self.secret.token(self.period, address);
        if token == current || token == self.secret.token(self.period.wrapping_sub(1), address) {
            Ok(())
        } else {
            Err(current)
        }
    }

    pub(super) fn was_executed(&self, request: u128) -> bool {
        self.current.contains(&request) || self.previous.contains(&request)
    }

    pub(super) fn mark_executed(&mut self, request: u128) {
        self.current.insert(request);
    }

    fn begin_period(&mut self, start: Instant) {
        self.period += 1;
        self.period_ends = start + TOKEN_PERIOD;
        self.previous = mem::take(&mut self.current);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Duration, Keypair};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_request_is_remembered_for_as_long_as_its_token_is_valid(
            steps in prop::collection::vec((0..900u64, 0..2 * MAX_REQUESTS), 1..4),
        ) {
            let mut tokens = Tokens::new(Secret::new(&Keypair::from_secret(&[1; 32]), 1));
            let mut now = Instant::ZERO;
            let token = tokens.check(now, b"a", 0).unwrap_err();
            tokens.mark_executed(0);
            let mut others = 1..;
            for (seconds, requests) in steps {
                now = now + Duration::from_secs(seconds);
                for other in others.by_ref().take(requests) {
                    let is_valid = tokens.check(now, b"a", token).is_ok();
                    prop_assert_eq!(is_valid, tokens.was_executed(0));
                    prop_assert!(!is_valid || now < Instant::ZERO + 2 * TOKEN_PERIOD);
                    tokens.mark_executed(other);
                    prop_assert!(tokens.current.len() <= MAX_REQUESTS);
                }
            }
        }
    }
}
