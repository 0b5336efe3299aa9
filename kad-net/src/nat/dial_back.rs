//! Reachability checks for other nodes (AutoNAT), without reflection or amplification.
//!
//! ```text
//!   client ──CHECK{address, nonce}──► helper ─DIAL_BACK{address, nonce}──► target
//!     ▲                                                                      │
//!     └──────────────────── PROBE{nonce}, up to three ───────────────────────┘
//! ```
//!
//! Every server acts as helper and target. The helper chooses a target in another subnet than both
//! itself and the client or, if it knows none, on another host. Repeated probes of one address come
//! from different subnets, each equally often however many targets it has. A helper accepts only
//! addresses on the client's observed host, so a client cannot direct probes at others. A target
//! cannot verify the address: a malicious helper could make it send three packets of 17 bytes, but
//! it has to send as many bytes itself, and rate limits per helper, per probed host and in total
//! apply. A node never sends more bytes than it received.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::keyed_rng::KeyedRng;
use super::prefix::{Family, host, subnet};
use super::rate_limit::{RateLimiter, TargetLimiter};
use crate::wire::Scope;
use crate::wire::nat::NatRefusal;

/// Size of a probe: its type and the nonce.
const PROBE_BYTES: usize = 1 + 16;

/// Size of the IPv6 and UDP headers, the larger part of a probe.
const HEADER_BYTES: usize = 40 + 8;

/// When the probes of one request are sent. If all three are lost, more would not help.
const PROBE_DELAYS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(300),
    Duration::from_millis(900),
];

/// Least size of a request to a target, equal to the probes that it causes.
pub const DIAL_BACK_BYTES: usize = PROBE_DELAYS.len() * (PROBE_BYTES + HEADER_BYTES);

/// Least size of a request to a helper, equal to the request that it causes.
pub const CHECK_BYTES: usize = DIAL_BACK_BYTES;

/// Nodes that may be asked to probe, about the nearby part of a routing table. Further ones are
/// ignored.
const MAX_TARGETS: usize = 64;

/// Requests of one peer that are granted per minute, as in go-libp2p. More are refused.
const MAX_PER_PEER: usize = 12;

/// Requests of all peers that are granted per minute, as in go-libp2p. More are refused.
const MAX_PER_MINUTE: usize = 60;

/// Probes of one host per minute, through any helper: enough for several helpers of one client.
const MAX_PER_HOST: usize = 12;

/// Probes of one subnet per minute, through any helper: enough for two hosts.
const MAX_PER_SUBNET: usize = 24;

const RATE_WINDOW: Duration = Duration::from_secs(60);

/// A probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The destination.
    pub to: SocketAddr,
    /// The nonce.
    pub nonce: [u8; 16],
}

/// A connected server that can be asked to probe.
#[derive(Debug, Clone, Copy)]
struct Target {
    id: NodeId,
    ip: IpAddr,
    /// Whether this node opened the connection. Any node can connect to this one, so others are
    /// asked only if no dialled server would add information.
    dialled: bool,
}

/// A check that this node, as helper, has passed to a target.
#[derive(Debug)]
struct Delegation {
    client: NodeId,
    address: SocketAddr,
    target: Target,
}

/// Serves reachability checks, as helper and as target.
#[derive(Debug)]
pub(super) struct DialBack {
    scope: Scope,
    rng: KeyedRng,
    own_host: Option<IpAddr>,
    targets: Vec<Target>,
    delegations: RateLimiter<Delegation>,
    /// Requests that this node has accepted as target, by helper and by destination.
    helpers: RateLimiter<NodeId>,
    probed: TargetLimiter,
    /// Pending probes by due time; the rate limits bound their number.
    due: VecDeque<(Instant, Probe)>,
}

impl DialBack {
    /// The seed must be secret, so that clients cannot predict the target.
    pub(super) fn new(scope: Scope, seed: &[u8; 32]) -> Self {
        Self {
            scope,
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 dial back"),
            own_host: None,
            targets: Vec::new(),
            delegations: RateLimiter::new(RATE_WINDOW, MAX_PER_MINUTE),
            helpers: RateLimiter::new(RATE_WINDOW, MAX_PER_MINUTE),
            probed: TargetLimiter::new(RATE_WINDOW, MAX_PER_HOST, MAX_PER_SUBNET, MAX_PER_MINUTE),
            due: VecDeque::new(),
        }
    }

    pub(super) fn add_target(&mut self, id: NodeId, ip: IpAddr, dialled: bool) {
        self.remove_target(id);
        if self.targets.len() < MAX_TARGETS && self.scope.admits_host(ip) {
            let ip = ip.to_canonical();
            self.targets.push(Target { id, ip, dialled });
        }
    }

    pub(super) fn remove_target(&mut self, id: NodeId) {
        self.targets.retain(|target| target.id != id);
    }

    /// Sets the address at which others see this node.
    pub(super) const fn set_own_host(&mut self, ip: IpAddr) {
        self.own_host = Some(ip);
    }

    /// The node has connected from a private network to the internet.
    pub(super) fn enter_global_scope(&mut self) {
        self.scope = Scope::Global;
        self.own_host = None;
        self.targets
            .retain(|target| Scope::Global.admits_host(target.ip));
    }

    /// When the next probe is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due.front().map(|(at, _)| *at)
    }

    /// Removes and returns the probes that are due: at most three for each request of the last
    /// second.
    pub(super) fn due_probes(&mut self, now: Instant) -> Vec<Probe> {
        let count = self.due.partition_point(|(at, _)| *at <= now);
        self.due.drain(..count).map(|(_, probe)| probe).collect()
    }

    /// Answers a CHECK of `bytes` bytes as helper. The connection of the client comes from
    /// `observed`. Returns the target to which DIAL_BACK is sent.
    pub(super) fn check(
        &mut self,
        now: Instant,
        client: NodeId,
        observed: IpAddr,
        address: SocketAddr,
        bytes: usize,
    ) -> Result<NodeId, NatRefusal> {
        if bytes < CHECK_BYTES {
            return Err(NatRefusal::TooSmall);
        }
        if observed.to_canonical() != address.ip().to_canonical() || !self.scope.admits(address) {
            return Err(NatRefusal::BadAddress);
        }
        if !self
            .delegations
            .allows(now, MAX_PER_PEER, |it| it.client == client)
        {
            return Err(NatRefusal::Busy);
        }
        let target = self.choose_target(now, client, address);
        let target = target.ok_or(NatRefusal::NoTarget)?;
        self.delegations.take(
            now,
            Delegation {
                client,
                address,
                target,
            },
        );
        Ok(target.id)
    }

    /// Chooses a target that adds the most information about this address. The subnet is drawn
    /// first, so that the owner of many nodes in one subnet is not asked more often.
    fn choose_target(
        &mut self,
        now: Instant,
        client: NodeId,
        address: SocketAddr,
    ) -> Option<Target> {
        let subnet = |ip| subnet(ip, self.scope);
        let ends = || self.own_host.into_iter().chain([address.ip()]);
        let of_address = || {
            self.delegations
                .grants(now)
                .filter(|it| it.address == address)
        };
        let eligible = self.targets.iter().filter(|target| {
            target.id != client
                && Family::of(target.ip) == Family::of(address.ip())
                && ends().all(|end| host(end) != host(target.ip))
        });
        // Most important first. If all servers are in one subnet, others there are used too; the
        // client decides what their probes are worth.
        let drawbacks = |target: &Target| {
            [
                ends().any(|end| subnet(end) == subnet(target.ip)),
                !self
                    .delegations
                    .allows(now, MAX_PER_PEER, |it| it.target.id == target.id),
                of_address().any(|it| host(it.target.ip) == host(target.ip)),
                of_address().any(|it| subnet(it.target.ip) == subnet(target.ip)),
                !target.dialled,
            ]
        };
        let least = eligible.clone().map(drawbacks).min()?;
        let mut best: Vec<_> = eligible
            .filter(|target| drawbacks(target) == least)
            .collect();
        let subnets: BTreeSet<_> = best.iter().map(|target| subnet(target.ip)).collect();
        let chosen = *subnets.iter().nth(self.rng.pick(subnets.len())?)?;
        best.retain(|target| subnet(target.ip) == chosen);
        Some(*best[self.rng.pick(best.len())?])
    }

    /// Answers a DIAL_BACK of `bytes` bytes as target. The first probe is due immediately.
    pub(super) fn dial_back(
        &mut self,
        now: Instant,
        helper: NodeId,
        probe: Probe,
        bytes: usize,
    ) -> Result<(), NatRefusal> {
        if bytes < DIAL_BACK_BYTES {
            return Err(NatRefusal::TooSmall);
        }
        if !self.scope.admits(probe.to) {
            return Err(NatRefusal::BadAddress);
        }
        if !self.helpers.allows(now, MAX_PER_PEER, |id| *id == helper) {
            return Err(NatRefusal::Busy);
        }
        let may_probe = self.probed.take(now, probe.to.ip(), self.scope);
        if !may_probe {
            return Err(NatRefusal::Busy);
        }
        self.helpers.take(now, helper);
        self.due
            .extend(PROBE_DELAYS.map(|delay| (now + delay, probe)));
        self.due.make_contiguous().sort_by_key(|(at, _)| *at);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
