//! Reachability of this node (AutoNAT), which decides between server and client mode.
//!
//! For each candidate address the node asks a *helper*, which asks a *target*, which sends a probe
//! to the address. Only probes from hosts that this node has not contacted count: a NAT admits
//! contacted hosts, some of them from any port (RFC 4787, section 5), and an address that only they
//! can reach is useless to others.
//!
//! - **Reachable**: three probes from different subnets, through helpers in at least two. The node
//!   becomes a server after [`ReachabilityConfig::server_delay`]. An unsolicited connection counts
//!   like a probe. If all servers are in one or two subnets, hosts are counted instead
//!   (`grouping.rs`).
//! - **Unreachable**: three consecutive checks without a probe, through helpers in at least two
//!   subnets. So no single helper can decide the result, either way.
//! - **Inconclusive**: a probe from a contacted host, or a refusal. Another helper is asked soon.
//! - **Assumed reachable**: the first node of a network, and nodes in private networks. For the
//!   latter this ends with the first connection to the internet, unless unsolicited connections
//!   came from there before.
//!
//! A change of the network discards the results immediately.

mod address;
mod config;
mod grouping;

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

pub use self::address::ProbeProgress;
use self::address::{AddressCheck, Check};
pub use self::config::{Mode, ModePolicy, ReachabilityConfig};
use self::grouping::Grouping;
use super::keyed_rng::KeyedRng;
use super::prefix::{Family, canonical};
use super::rate_limit::RateLimiter;
use crate::wire::Scope;

/// Addresses under test: three observed ones of each family. Further ones are ignored.
const MAX_CHECKED: usize = 6;

/// Known helpers. Further ones are ignored, as they do not improve a proof.
const MAX_HELPERS: usize = 16;

/// Checks per minute through one helper: two fewer than it grants, so that it need not refuse.
const CHECKS_PER_HELPER: usize = 10;

/// Checks per minute through all helpers.
const CHECKS_PER_WINDOW: usize = 60;

const RATE_WINDOW: Duration = Duration::from_secs(60);

/// Backoff of a helper that did not answer, or refused twice in a row.
const HELPER_BACKOFF: Duration = Duration::from_secs(60);

/// Backoff after a first refusal: the target may have refused, and the helper chooses another one
/// next time.
const SHORT_BACKOFF: Duration = Duration::from_secs(2);

/// Retry interval while no helper is available.
const NO_HELPER_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
struct Helper {
    id: NodeId,
    ip: IpAddr,
    backoff_until: Instant,
    /// Whether its last answer was a refusal.
    refused: bool,
}

/// A CHECK to send. Its result is passed to [`Reachability::on_answer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CheckRequest {
    pub(super) helper: NodeId,
    pub(super) address: SocketAddr,
    pub(super) nonce: [u8; 16],
}

/// Tests the addresses of this node and chooses its mode.
#[derive(Debug)]
pub(crate) struct Reachability {
    config: ReachabilityConfig,
    scope: Scope,
    rng: KeyedRng,
    helpers: Vec<Helper>,
    addresses: Vec<AddressCheck>,
    asked: RateLimiter<NodeId>,
    mode: Mode,
    /// Reachable without proof: the first node of a network, or a node outside of the internet.
    assumed_reachable: bool,
    /// Whether an unsolicited connection came from the internet.
    has_public_inbound: bool,
}

impl Reachability {
    pub(crate) fn new(
        config: ReachabilityConfig,
        scope: Scope,
        is_first_node: bool,
        seed: &[u8; 32],
    ) -> Self {
        let assumed_reachable = is_first_node || config.needs_no_proof(scope);
        let mode = config.initial_mode(scope, is_first_node);
        Self {
            config,
            scope,
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 reachability"),
            helpers: Vec::new(),
            addresses: Vec::new(),
            asked: RateLimiter::new(RATE_WINDOW, CHECKS_PER_WINDOW),
            mode,
            assumed_reachable,
            has_public_inbound: false,
        }
    }

    pub(crate) const fn mode(&self) -> Mode {
        self.mode
    }

    /// Derives the mode from the results so far, and returns it if it has changed. Due after each
    /// input.
    pub(super) fn update_mode(&mut self, now: Instant) -> Option<Mode> {
        let mode = match self.config.mode {
            ModePolicy::Client => Mode::Client,
            ModePolicy::Server => Mode::Server,
            ModePolicy::Auto if self.needs_no_proof() => Mode::Server,
            ModePolicy::Auto => self.detect_mode(now),
        };
        (std::mem::replace(&mut self.mode, mode) != mode).then_some(mode)
    }

    fn detect_mode(&mut self, now: Instant) -> Mode {
        // The assumption holds until there is a result.
        self.assumed_reachable &= !self.is_decided();
        match self.reachable_since() {
            _ if self.assumed_reachable => Mode::Server,
            Some(since) if now.since(since) >= self.config.server_delay => Mode::Server,
            // A server stays one while any address is reachable.
            Some(_) => self.mode,
            None => Mode::Client,
        }
    }

    pub(super) const fn set_policy(&mut self, policy: ModePolicy) {
        self.config.mode = policy;
    }

    /// Addresses proven to accept unsolicited packets.
    pub(super) fn reachable(&self) -> impl Iterator<Item = SocketAddr> {
        let proven = self
            .addresses
            .iter()
            .filter(|candidate| candidate.is_reachable());
        proven.map(|candidate| candidate.address)
    }

    /// Whether any address is proven reachable or unreachable.
    pub(super) fn is_decided(&self) -> bool {
        self.addresses.iter().any(AddressCheck::is_decided)
    }

    /// Whether this node is in a private network, and configured to assume reachability there.
    pub(super) fn needs_no_proof(&self) -> bool {
        self.config.needs_no_proof(self.scope)
    }

    /// The best progress of all addresses.
    pub(super) fn probe_progress(&self, now: Instant) -> ProbeProgress {
        let progress = self
            .addresses
            .iter()
            .map(|candidate| candidate.progress(now));
        progress.max().unwrap_or_default()
    }

    /// Replaces the addresses under test, except those that are proven. The best address comes
    /// first.
    pub(super) fn set_addresses(&mut self, now: Instant, addresses: &[SocketAddr]) {
        self.addresses
            .retain(|candidate| candidate.is_reachable() || addresses.contains(&candidate.address));
        for address in addresses.iter().copied().map(canonical) {
            let is_known = self.addresses.iter().any(|known| known.address == address);
            if !is_known && self.addresses.len() < MAX_CHECKED && self.scope.admits(address) {
                self.addresses.push(AddressCheck::new(address, now));
            }
        }
    }

    /// Adds a server that has a direct connection to this node.
    pub(super) fn add_helper(&mut self, now: Instant, id: NodeId, ip: IpAddr) {
        let ip = ip.to_canonical();
        if let Some(known) = self.helper_mut(id) {
            known.ip = ip;
        } else if self.helpers.len() < MAX_HELPERS {
            self.helpers.push(Helper {
                id,
                ip,
                backoff_until: Instant::ZERO,
                refused: false,
            });
            for candidate in &mut self.addresses {
                if candidate.family() == Family::of(ip) {
                    candidate.on_new_helper(now);
                }
            }
        }
    }

    pub(super) fn remove_helper(&mut self, id: NodeId) {
        self.helpers.retain(|helper| helper.id != id);
    }

    /// The node has found no peer, so it is the first of its network.
    pub(super) const fn assume_reachable(&mut self) {
        self.assumed_reachable = true;
    }

    /// A CHECK has ended. It is `delegated` if a target has agreed to probe.
    pub(super) fn on_answer(&mut self, now: Instant, nonce: [u8; 16], delegated: bool) {
        let Some((candidate, check)) = find_check(&mut self.addresses, nonce) else {
            return;
        };
        if delegated {
            candidate.on_delegated(now);
        } else {
            candidate.on_refused(now, &mut self.rng);
        }
        if let Some(helper) = self.helper_mut(check.helper) {
            if !delegated {
                helper.backoff_until = now
                    + if helper.refused {
                        HELPER_BACKOFF
                    } else {
                        SHORT_BACKOFF
                    };
            }
            helper.refused = !delegated;
        }
    }

    /// A probe has arrived. It is unsolicited if this node has not contacted its host.
    pub(super) fn on_probe(
        &mut self,
        now: Instant,
        from: IpAddr,
        nonce: [u8; 16],
        is_unsolicited: bool,
    ) {
        let grouping = self.grouping(Family::of(from));
        let Some((candidate, check)) = find_check(&mut self.addresses, nonce) else {
            return;
        };
        // A target in the same subnet as the helper proves no more than the helper itself.
        if is_unsolicited && !grouping.is_same(check.helper_ip, from) {
            candidate.on_probe(now, check.helper_ip, from, grouping, &mut self.rng);
        } else {
            candidate.on_inconclusive_probe(now, check.helper, &mut self.rng);
        }
    }

    /// A peer has connected directly. That counts only if its family has one address under test, as
    /// the address that it dialled is unknown.
    pub(super) fn on_inbound_connection(
        &mut self,
        now: Instant,
        from: IpAddr,
        is_unsolicited: bool,
    ) {
        self.has_public_inbound |= is_unsolicited && Scope::Global.admits_host(from);
        if !is_unsolicited || !self.scope.admits_host(from) {
            return;
        }
        let family = Family::of(from);
        let grouping = self.grouping(family);
        let mut of_family = self.addresses.iter_mut().filter(|it| it.family() == family);
        if let (Some(candidate), None) = (of_family.next(), of_family.next()) {
            candidate.on_inbound_connection(now, from, grouping, &mut self.rng);
        }
    }

    /// The node has connected from a private network to the internet, where its proofs do not hold.
    pub(super) fn enter_global_scope(&mut self) {
        self.scope = Scope::Global;
        self.addresses
            .retain(|candidate| Scope::Global.admits(candidate.address));
        self.helpers
            .retain(|helper| Scope::Global.admits_host(helper.ip));
        self.assumed_reachable &= self.has_public_inbound;
    }

    /// Discards the results of one address family, or of both.
    pub(super) fn on_network_change(&mut self, only: Option<Family>) {
        self.addresses
            .retain(|candidate| only.is_some_and(|family| candidate.family() != family));
        if only.is_none() {
            // A first node stays alone in the new network, or is connected to peers that can test
            // it.
            self.assumed_reachable &= self.needs_no_proof();
        }
    }

    /// When a check is due or times out, or the node becomes a server.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let may_change = self.mode == Mode::Client && self.config.mode == ModePolicy::Auto;
        let since = self.reachable_since().filter(|_| may_change);
        let checks = self.addresses.iter().map(AddressCheck::due);
        checks
            .chain(since.map(|since| since + self.config.server_delay))
            .min()
    }

    /// Ends the checks that have timed out, and returns those that are due.
    pub(super) fn on_timeout(&mut self, now: Instant) -> Vec<CheckRequest> {
        let mut requests = Vec::new();
        for index in 0..self.addresses.len() {
            let candidate = &self.addresses[index];
            if candidate.due() > now {
                continue;
            }
            let grouping = self.grouping(candidate.family());
            let Some(check) = candidate.check() else {
                requests.extend(self.start_check(now, index, grouping));
                continue;
            };
            self.addresses[index].on_check_timeout(now, grouping, &mut self.rng);
            if !check.delegated
                && let Some(helper) = self.helper_mut(check.helper)
            {
                helper.backoff_until = now + HELPER_BACKOFF;
            }
        }
        requests
    }

    /// Asks the helper with the least influence on this address so far, or waits for one.
    fn start_check(
        &mut self,
        now: Instant,
        index: usize,
        grouping: Grouping,
    ) -> Option<CheckRequest> {
        let candidate = &mut self.addresses[index];
        let useful = self.helpers.iter().filter(|helper| {
            Family::of(helper.ip) == candidate.family()
                && candidate.can_gain_from(helper.ip, grouping)
                && self
                    .asked
                    .allows(now, CHECKS_PER_HELPER, |id| *id == helper.id)
        });
        let available = useful.clone().filter(|helper| helper.backoff_until <= now);
        let rank = |helper: &Helper| candidate.rank_helper(helper.id, helper.ip, grouping);
        let Some(least) = available.clone().map(rank).min() else {
            let backoff_end = useful.map(|helper| helper.backoff_until).min();
            let soon = backoff_end.filter(|end| *end <= now + SHORT_BACKOFF);
            candidate.postpone(now, soon.unwrap_or(now + NO_HELPER_DELAY));
            return None;
        };
        let best: Vec<_> = available.filter(|helper| rank(helper) == least).collect();
        let helper = *best[self.rng.pick(best.len())?];
        self.asked.take(now, helper.id);
        let nonce = self.rng.nonce();
        candidate.start_check(now, nonce, helper.id, helper.ip);
        Some(CheckRequest {
            helper: helper.id,
            address: candidate.address,
            nonce,
        })
    }

    fn reachable_since(&self) -> Option<Instant> {
        self.addresses
            .iter()
            .filter_map(AddressCheck::reachable_since)
            .min()
    }

    fn helper_mut(&mut self, id: NodeId) -> Option<&mut Helper> {
        self.helpers.iter_mut().find(|helper| helper.id == id)
    }

    fn grouping(&self, family: Family) -> Grouping {
        Grouping::among(
            self.helpers.iter().map(|helper| helper.ip),
            family,
            self.scope,
        )
    }
}

/// The running check with this nonce, and its address.
fn find_check(
    addresses: &mut [AddressCheck],
    nonce: [u8; 16],
) -> Option<(&mut AddressCheck, Check)> {
    addresses.iter_mut().find_map(|candidate| {
        let check = candidate.check().filter(|check| check.nonce == nonce)?;
        Some((candidate, check))
    })
}

#[cfg(test)]
mod tests;
