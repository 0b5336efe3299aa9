//! The peers that returned an address.

use core::num::NonZeroU64;

use crate::Address;

/// The subnets ([`narrow`](crate::routing::Subnets::narrow)) of the first three peers
/// that returned an address. Empty if the address comes from the routing table, or from a peer
/// whose own address has no subnets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Referrers([Option<NonZeroU64>; 3]);

impl Referrers {
    /// A peer at this address, which the transport has proven.
    pub(crate) fn peer<A: Address>(at: &A) -> Self {
        let subnet = at
            .subnets()
            .and_then(|subnets| NonZeroU64::new(subnets.narrow));
        Self([subnet, None, None])
    }

    /// Adds peers that returned the same address.
    pub(crate) fn add(&mut self, others: Self) {
        if self.is_empty() || others.is_empty() {
            *self = Self::default();
            return;
        }
        for other in others.0.into_iter().flatten() {
            if !self.includes(other)
                && let Some(free) = self.0.iter_mut().find(|subnet| subnet.is_none())
            {
                *free = Some(other);
            }
        }
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == [None; 3]
    }

    /// The subnet, if there is exactly one.
    pub(crate) const fn sole(self) -> Option<u64> {
        match self.0 {
            [Some(subnet), None, _] => Some(subnet.get()),
            _ => None,
        }
    }

    pub(crate) fn includes(self, subnet: NonZeroU64) -> bool {
        self.0.contains(&Some(subnet))
    }

    /// The subnets; a single `None` if there are none.
    pub(crate) fn each(self) -> impl Iterator<Item = Option<NonZeroU64>> {
        let own = self.is_empty().then_some(None);
        own.into_iter()
            .chain(self.0.into_iter().flatten().map(Some))
    }
}
