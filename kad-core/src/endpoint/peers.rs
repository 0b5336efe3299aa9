//! Which peers an endpoint admits: its bans, and the rule of the application.

use alloc::boxed::Box;
use core::fmt;

use crate::limits::access::Bans;
use crate::{Access, Address, Contact, Instant};

/// The rule of [`Endpoint::admit_peers`](super::Endpoint::admit_peers).
type Rule<A> = Box<dyn Fn(&Contact<A>) -> Access + Send + Sync>;

pub(super) struct PeerFilter<A> {
    pub(super) bans: Bans,
    pub(super) rule: Option<Rule<A>>,
}

impl<A: Address> PeerFilter<A> {
    pub(super) fn new() -> Self {
        Self {
            bans: Bans::default(),
            rule: None,
        }
    }

    pub(super) fn access(&self, now: Instant, peer: &Contact<A>) -> Access {
        if self.bans.has_contact(now, peer) {
            return Access::Refused;
        }
        self.rule.as_ref().map_or(Access::Full, |rule| rule(peer))
    }

    pub(super) fn is_address_banned(&self, now: Instant, address: &A) -> bool {
        address.hosts().any(|ip| self.bans.has_host(now, ip))
    }
}

impl<A> fmt::Debug for PeerFilter<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerFilter")
            .field("bans", &self.bans)
            .field("has_rule", &self.rule.is_some())
            .finish()
    }
}
