//! What a node remembers, beyond one query, of the subnets that have delayed it.
//!
//! A subnet is charged in the role in which it was slow, and loses only that role. An honest subnet may
//! name dead contacts or have a slow link, and must remain a holder for all other purposes.

use alloc::collections::BTreeMap;

use crate::lookup::CHECK_INTERVAL;
use crate::{Duration, Instant};

/// The stragglers that are tracked. Full: uploads keep waiting for further stragglers.
const MAX_STRAGGLERS: usize = 32;

/// How a subnet has delayed this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// It has named made-up contacts. Only the latest such subnet is remembered.
    Referrer,
    /// It has been slow to take or to pass on a large value. Only the slowest subnet is remembered.
    Source,
    /// It has been the only subnet that an upload was waiting for. Its waits add up.
    Straggler,
}

impl Role {
    /// How long a charge lasts. An operation runs several queries, and each would otherwise suffer the
    /// same delay.
    const fn memory(self) -> Duration {
        match self {
            Self::Referrer => Duration::from_secs(30),
            Self::Source | Self::Straggler => Duration::from_secs(60),
        }
    }
}

/// An estimate of durations that all peers share.
#[derive(Debug, Clone, Copy)]
pub(super) enum Estimate {
    Response,
    LargeRead,
}

#[derive(Debug)]
struct Account {
    time: Duration,
    charged: Instant,
    expiry: Instant,
}

#[derive(Debug, Default)]
pub(super) struct DelayLedger {
    accounts: BTreeMap<(Role, u64), Account>,
    /// The subnet of the latest slow sample of each [`Estimate`].
    slow_samples: [Option<u64>; 2],
}

impl DelayLedger {
    /// Charges a subnet with a delay of `time`.
    ///
    /// Each waiting upload charges its straggler once per [`CHECK_INTERVAL`]. So after the first charge,
    /// `time` is ignored, and the clock counts: concurrent uploads share one budget.
    pub(super) fn charge(&mut self, subnet: u64, role: Role, time: Duration, now: Instant) {
        self.accounts.retain(|_, account| now < account.expiry);

        if role == Role::Straggler {
            if let Some(account) = self.accounts.get_mut(&(role, subnet)) {
                account.time += now.since(account.charged).min(CHECK_INTERVAL);
                account.charged = now;
                return;
            }
            if self.overdrawn(role, Duration::ZERO, now).count() == MAX_STRAGGLERS {
                return;
            }
        } else {
            if role == Role::Source && self.overdrawn(role, time, now).next().is_some() {
                return;
            }
            self.accounts.retain(|&(other, _), _| other != role);
        }

        let account = Account {
            time,
            charged: now,
            expiry: now + role.memory(),
        };
        self.accounts.insert((role, subnet), account);
    }

    /// The subnets that have taken at least `budget` in a role.
    pub(super) fn overdrawn(
        &self,
        role: Role,
        budget: Duration,
        now: Instant,
    ) -> impl Iterator<Item = u64> {
        self.accounts
            .range((role, 0)..=(role, u64::MAX))
            .filter(move |(_, account)| account.time >= budget && now < account.expiry)
            .map(|(&(_, subnet), _)| subnet)
    }

    /// Notes a slow sample of an estimate, and returns the subnet of the previous slow sample.
    pub(super) const fn note_slow_sample(
        &mut self,
        estimate: Estimate,
        subnet: u64,
    ) -> Option<u64> {
        self.slow_samples[estimate as usize].replace(subnet)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn overdrawn(ledger: &DelayLedger, role: Role, budget: u32, now: u32) -> Vec<u64> {
        let now = Instant::ZERO + now * SECOND;
        ledger.overdrawn(role, budget * SECOND, now).collect()
    }

    #[test]
    fn the_latest_referrer_and_the_slowest_source_are_remembered_for_a_while() {
        let mut ledger = DelayLedger::default();
        for (subnet, seconds) in [(1, 2), (2, 5), (3, 4)] {
            ledger.charge(subnet, Role::Referrer, seconds * SECOND, Instant::ZERO);
            ledger.charge(subnet, Role::Source, seconds * SECOND, Instant::ZERO);
        }

        assert_eq!(overdrawn(&ledger, Role::Referrer, 0, 29), [3]);
        assert_eq!(overdrawn(&ledger, Role::Source, 0, 59), [2]);
        assert!(overdrawn(&ledger, Role::Straggler, 0, 0).is_empty());
        assert!(overdrawn(&ledger, Role::Referrer, 0, 30).is_empty());
        assert!(overdrawn(&ledger, Role::Source, 0, 60).is_empty());
    }

    #[test]
    fn concurrent_uploads_charge_a_straggler_once() {
        let mut ledger = DelayLedger::default();
        for check in 0..=20 {
            for _upload in 0..8 {
                let now = Instant::ZERO + check * CHECK_INTERVAL;
                ledger.charge(7, Role::Straggler, SECOND, now);
            }
        }

        assert_eq!(overdrawn(&ledger, Role::Straggler, 3, 2), [7]);
        assert!(overdrawn(&ledger, Role::Straggler, 4, 2).is_empty());
    }

    #[test]
    fn further_stragglers_wait_for_a_free_account() {
        let mut ledger = DelayLedger::default();
        for subnet in 0..100 {
            ledger.charge(subnet, Role::Straggler, SECOND, Instant::ZERO);
        }
        assert_eq!(ledger.accounts.len(), MAX_STRAGGLERS);

        ledger.charge(100, Role::Straggler, SECOND, Instant::ZERO + 60 * SECOND);
        assert_eq!(overdrawn(&ledger, Role::Straggler, 1, 60), [100]);
    }
}
