//! Reachability checks for other nodes (AutoNAT), without reflection or amplification.
//!
//! ```text
//!   client ──CHECK{address, nonce}──► helper ──DIALBACK{address, nonce}──► target
//!     ▲                                                                      │
//!     └──────────────────── PROBE{nonce}, up to three ───────────────────────┘
//! ```
//!
//! Every server acts as helper and target. The helper chooses a target in another subnet than both itself and the
//! client or, if it knows none, on another host. Repeated probes of one address come from different subnets, each
//! equally often however many targets it has. A helper accepts only addresses on the client's observed host, so a
//! client cannot direct probes at others. A target relies on the helper's word: a malicious helper could make it send
//! three packets of 17 bytes, but it has to send as many bytes itself, and rate limits per helper, per probed host
//! and in total apply. A node never sends more bytes than it received.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::keyed_rng::KeyedRng;
use super::prefix::{Family, host, subnet};
use super::rate_limit::{RateLimiter, TargetLimiter};
use crate::wire::Scope;
use crate::wire::reach::ReachRefusal;

/// Size of a probe: its type and the nonce.
pub const PROBE_BYTES: usize = 1 + 16;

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

/// Nodes that may be asked to probe, about the nearby part of a routing table. Further ones are ignored.
const MAX_TARGETS: usize = 64;

/// Requests of one peer that are granted per minute, as in go-libp2p. More are refused.
const MAX_PER_PEER: usize = 12;

/// Requests of all peers that are granted per minute, as in go-libp2p. More are refused.
const MAX_PER_MINUTE: usize = 60;

/// Probes of one host per minute, through any helper: enough for several helpers of one client.
const MAX_PER_HOST: usize = 12;

/// Probes of one subnet per minute, through any helper: enough for two hosts.
const MAX_PER_SUBNET: usize = 24;

/// The window of all rate limits.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// Inputs of [`DialBack`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A connected server that can be asked to probe.
    TargetKnown {
        /// Its id.
        target: NodeId,
        /// Its address.
        ip: IpAddr,
        /// Whether this node opened the connection. Any node can connect to this one, so others are asked only if no
        /// dialled server would add information.
        dialled: bool,
    },
    /// The connection to a target is closed.
    TargetGone {
        /// Its id.
        target: NodeId,
    },
    /// The address at which others see this node.
    OwnHost {
        /// The IP address.
        ip: IpAddr,
    },
    /// The node moved from a private network to the internet: private targets are removed.
    WentPublic,
    /// The time returned by [`DialBack::poll_timeout`] has come.
    Timeout,
}

/// A probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The destination.
    pub to: SocketAddr,
    /// The nonce.
    pub nonce: [u8; 16],
}

/// A server that can be asked to probe.
#[derive(Debug, Clone, Copy)]
struct Target {
    id: NodeId,
    ip: IpAddr,
    dialled: bool,
}

/// Serves reachability checks, as helper and as target.
#[derive(Debug)]
pub struct DialBack {
    scope: Scope,
    rng: KeyedRng,
    own_host: Option<IpAddr>,
    targets: Vec<Target>,
    checked: RateLimiter<NodeId>,
    /// Probed addresses, and the host of the target.
    passed: RateLimiter<(SocketAddr, IpAddr)>,
    /// Requests to targets.
    asked: RateLimiter<NodeId>,
    dialled: RateLimiter<NodeId>,
    probed: TargetLimiter,
    /// Pending probes by due time; the rate limits bound their number.
    due: VecDeque<(Instant, Probe)>,
}

impl DialBack {
    /// Without targets. The seed must be secret, so that clients cannot predict the target.
    #[must_use]
    pub fn new(scope: Scope, seed: &[u8; 32]) -> Self {
        Self {
            scope,
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 dial back"),
            own_host: None,
            targets: Vec::new(),
            checked: RateLimiter::new(RATE_WINDOW, MAX_PER_MINUTE),
            passed: RateLimiter::new(RATE_WINDOW, MAX_PER_MINUTE),
            asked: RateLimiter::new(RATE_WINDOW, MAX_PER_MINUTE),
            dialled: RateLimiter::new(RATE_WINDOW, MAX_PER_MINUTE),
            probed: TargetLimiter::new(RATE_WINDOW, MAX_PER_HOST, MAX_PER_SUBNET, MAX_PER_MINUTE),
            due: VecDeque::new(),
        }
    }

    /// Handles one event and appends the due probes to `out`: at most three for each request of the last second.
    pub fn handle(&mut self, now: Instant, event: Event, out: &mut Vec<Probe>) {
        match event {
            Event::TargetKnown { target, ip, dialled } => {
                self.targets.retain(|known| known.id != target);
                if self.targets.len() < MAX_TARGETS && self.scope.admits_host(ip) {
                    let (id, ip) = (target, ip.to_canonical());
                    self.targets.push(Target { id, ip, dialled });
                }
            }
            Event::TargetGone { target } => self.targets.retain(|known| known.id != target),
            Event::OwnHost { ip } => self.own_host = Some(ip),
            Event::WentPublic => {
                (self.scope, self.own_host) = (Scope::Global, None);
                self.targets.retain(|target| Scope::Global.admits_host(target.ip));
            }
            Event::Timeout => {
                while let Some((_, probe)) = self.due.pop_front_if(|(at, _)| *at <= now) {
                    out.push(probe);
                }
            }
        }
    }

    /// When the next probe is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.due.front().map(|(at, _)| *at)
    }

    /// A client, whose connection comes from `observed`, asks for a check of `address` with a request of this
    /// number of `bytes`. Returns the target to ask with a request of [`DIAL_BACK_BYTES`]; the client learns whether it accepted.
    ///
    /// # Errors
    /// The refusal for the client.
    pub fn check(
        &mut self,
        now: Instant,
        client: NodeId,
        observed: IpAddr,
        address: SocketAddr,
        bytes: usize,
    ) -> Result<NodeId, ReachRefusal> {
        if bytes < CHECK_BYTES {
            return Err(ReachRefusal::TooSmall);
        }
        if observed.to_canonical() != address.ip().to_canonical() || !self.scope.admits(address) {
            return Err(ReachRefusal::BadAddress);
        }
        if !self.checked.has(now, &client, MAX_PER_PEER) {
            return Err(ReachRefusal::Busy);
        }
        let target = self
            .choose_target(now, client, address)
            .ok_or(ReachRefusal::NoTarget)?;
        self.checked.take(now, client);
        self.passed.take(now, (address, host(target.ip)));
        self.asked.take(now, target.id);
        Ok(target.id)
    }

    /// Chooses a target that adds the most information about this address. The subnet is drawn first, so that the
    /// owner of many nodes in one subnet is not asked more often.
    fn choose_target(&mut self, now: Instant, client: NodeId, address: SocketAddr) -> Option<Target> {
        let scope = self.scope;
        let at = |ip: IpAddr| subnet(ip, scope);
        let ends = [Some(address.ip()), self.own_host];
        let is_end = |ip: IpAddr, prefix: &dyn Fn(IpAddr) -> IpAddr| {
            let mut ends = ends.iter().flatten();
            ends.any(|end| prefix(*end) == prefix(ip))
        };
        let has_probed = |ip: IpAddr, prefix: &dyn Fn(IpAddr) -> IpAddr| {
            let same = |known: &(SocketAddr, IpAddr)| known.0 == address && prefix(known.1) == prefix(ip);
            self.passed.recent(now, same)
        };
        let fits = |target: &&Target| {
            let is_family = Family::of(target.ip) == Family::of(address.ip());
            target.id != client && is_family && !is_end(target.ip, &host)
        };
        // Reasons to prefer another target, most important first. If all servers are in one subnet, others there are
        // used too; the client decides what their probes are worth.
        let reasons = |target: &Target| {
            [
                is_end(target.ip, &at),
                !self.asked.has(now, &target.id, MAX_PER_PEER),
                has_probed(target.ip, &host),
                has_probed(target.ip, &at),
                !target.dialled,
            ]
        };
        let fitting = self.targets.iter().filter(fits);
        let mut best: Vec<(Target, [bool; 5])> = fitting.map(|target| (*target, reasons(target))).collect();
        let least = best.iter().map(|(_, reasons)| *reasons).min()?;
        best.retain(|(_, reasons)| *reasons == least);
        let mut subnets: Vec<IpAddr> = best.iter().map(|(target, _)| at(target.ip)).collect();
        subnets.sort_unstable();
        subnets.dedup();
        let chosen = subnets[self.rng.pick(subnets.len())?];
        best.retain(|(target, _)| at(target.ip) == chosen);
        Some(best[self.rng.pick(best.len())?].0)
    }

    /// A helper asks this node to probe an address. The first probe is due at once.
    ///
    /// # Errors
    /// The refusal for the helper.
    pub fn dial_back(
        &mut self,
        now: Instant,
        helper: NodeId,
        probe: Probe,
        bytes: usize,
    ) -> Result<(), ReachRefusal> {
        let address = probe.to;
        if bytes < DIAL_BACK_BYTES {
            return Err(ReachRefusal::TooSmall);
        }
        if !self.scope.admits(address) {
            return Err(ReachRefusal::BadAddress);
        }
        let granted =
            self.dialled.has(now, &helper, MAX_PER_PEER) && self.probed.take(now, address.ip(), self.scope);
        if !granted {
            return Err(ReachRefusal::Busy);
        }
        self.dialled.take(now, helper);
        self.due.extend(PROBE_DELAYS.map(|after| (now + after, probe)));
        self.due.make_contiguous().sort_by_key(|(at, _)| *at);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
