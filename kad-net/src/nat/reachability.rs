//! Reachability of this node (AutoNAT), which decides between server and client mode.
//!
//! A node cannot determine this alone. For each candidate address it asks a *helper*, which asks a *target*, which
//! sends a probe to the address. Only probes from hosts that this node never contacted count: a NAT admits contacted
//! hosts, some of them from any port (RFC 4787, section 5), and an address that only they can reach is useless to
//! others. The socket layer knows the contacted hosts and marks each event.
//!
//! - **Reachable**: three probes from different subnets, through helpers in at least two. The node becomes a server
//!   after [`ReachabilityConfig::hold`]. An unsolicited connection counts like a probe. If all servers are in one or
//!   two subnets, hosts are counted instead (`grouping.rs`).
//! - **No result**: a probe from a contacted host, or a refusal. Neither counts as a try, and another helper is asked
//!   soon; a refusing helper is not asked for a while.
//! - **Unreachable**: three consecutive checks without a probe, through helpers in at least two subnets. So no single
//!   helper that claims to have passed on the checks can decide the result, either way.
//! - A change of the network makes the result void at once.
//! - **Presumed reachable**: the first node of a network, and nodes in private networks. For the latter this ends
//!   with the first connection to the internet, where the node may be behind a NAT. If unsolicited connections came
//!   from the internet before, the presumption holds until it is disproved.

mod address;
mod config;
mod events;
mod grouping;

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use self::address::{AddressCheck, Change};
pub use self::config::{ReachabilityConfig, Role, RoleChoice};
pub use self::events::{Action, Event, ProbeProgress};
use self::grouping::Grouping;
use super::keyed_rng::KeyedRng;
use super::prefix::Family;
use super::rate_limit::RateLimiter;
use crate::wire::Scope;

/// Addresses under test: three observed ones of each family. Further ones are ignored.
const MAX_CHECKED: usize = 6;

/// Known helpers. Further ones are ignored, as they do not improve a proof.
const MAX_HELPERS: usize = 16;

/// Checks that one helper is asked for in a minute: two less than it grants, so that it need not refuse.
const CHECKS_PER_HELPER: usize = 10;

/// Checks per minute through all helpers.
const CHECKS_PER_WINDOW: usize = 60;

/// The window of both limits.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// Backoff of a helper that did not answer, or refused twice in a row.
const HELPER_BACKOFF: Duration = Duration::from_secs(60);

/// Backoff after a first refusal: the target may have refused, and the helper chooses another one next time.
const SHORT_BACKOFF: Duration = Duration::from_secs(2);

/// Retry interval while no helper is available.
const NO_HELPER_DELAY: Duration = Duration::from_secs(10);

/// Timeout of a helper's answer, which needs some round trips and perhaps a dial to the target.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of the probe: the last one is sent 900 ms after the first, and both paths may be slow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug)]
struct Helper {
    id: NodeId,
    ip: IpAddr,
    backoff_until: Instant,
    /// Whether its last answer was a refusal.
    refused: bool,
}

/// Tests the addresses of this node and chooses its role.
#[derive(Debug)]
pub struct Reachability {
    config: ReachabilityConfig,
    scope: Scope,
    rng: KeyedRng,
    helpers: Vec<Helper>,
    addresses: Vec<AddressCheck>,
    asked: RateLimiter<NodeId>,
    role: Role,
    /// Reachable without proof: the first node of a network, or a node outside of the internet.
    assumed_reachable: bool,
    /// Whether an unsolicited connection came from the internet.
    has_public_inbound: bool,
    void: u64,
}

impl Reachability {
    /// Without proofs. The seed must be secret. The node is a server at once if the operator says so, if it is
    /// `alone`, or if addresses are [not global](Scope::Any) and [`presume`](ReachabilityConfig::presume) is set.
    #[must_use]
    pub fn new(config: ReachabilityConfig, scope: Scope, alone: bool, seed: &[u8; 32]) -> Self {
        let assumed_reachable = alone || scope == Scope::Any && config.presume;
        let role = match config.role {
            RoleChoice::Client => Role::Client,
            RoleChoice::Server => Role::Server,
            RoleChoice::Auto if assumed_reachable => Role::Server,
            RoleChoice::Auto => Role::Client,
        };
        Self {
            config,
            scope,
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 reachability"),
            helpers: Vec::new(),
            addresses: Vec::new(),
            asked: RateLimiter::new(RATE_WINDOW, CHECKS_PER_WINDOW),
            role,
            assumed_reachable,
            has_public_inbound: false,
            void: 0,
        }
    }

    /// Handles one event and appends the resulting actions to `out`: at most two for each address, and one for the
    /// role.
    pub fn handle(&mut self, now: Instant, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::Addresses(addresses) => self.on_addresses(now, &addresses),
            Event::HelperKnown { helper, ip } => self.on_helper(now, helper, ip),
            Event::HelperGone { helper } => self.helpers.retain(|known| known.id != helper),
            Event::Answered { nonce, delegated } => self.on_answer(now, nonce, delegated),
            Event::Probed {
                from,
                nonce,
                is_unsolicited,
            } => self.on_probe(now, from, nonce, is_unsolicited, out),
            Event::Called { from, is_unsolicited } => self.on_call(now, from, is_unsolicited, out),
            Event::Dialled { to } => self.on_dialled(to, out),
            Event::Alone => self.assumed_reachable = true,
            Event::FamilyChanged(family) => {
                self.forget(|address| Family::of(address.ip()) == family, out);
            }
            Event::NetworkChanged => {
                self.forget(|_| true, out);
                // A first node stays alone in the new network, or is connected to peers that can test it.
                self.assumed_reachable &= self.needs_no_proof();
            }
            Event::Timeout => self.on_timeout(now, out),
        }
        self.decide(now, out);
    }

    /// When [`Event::Timeout`] is due; later than the time of the latest timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let hold = self.config.hold;
        let awaits_helper = self.role == Role::Client && self.config.role == RoleChoice::Auto;
        let held = |candidate: &AddressCheck| {
            candidate
                .reachable_since()
                .filter(|_| awaits_helper)
                .map(|since| since + hold)
        };
        let due = |candidate: &AddressCheck| held(candidate).into_iter().chain([candidate.due()]).min();
        self.addresses.iter().filter_map(due).min()
    }

    /// Server or client mode.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.role
    }

    /// The current scope of addresses: [`Scope::Global`] once the node has connected to the internet.
    #[must_use]
    pub const fn scope(&self) -> Scope {
        self.scope
    }

    /// Addresses proven to accept unsolicited packets.
    pub fn reachable(&self) -> impl Iterator<Item = SocketAddr> {
        let proven = self.addresses.iter().filter(|candidate| candidate.is_reachable());
        proven.map(|candidate| candidate.address)
    }

    /// Probes and connections that did not count because they came from contacted hosts.
    #[must_use]
    pub const fn void(&self) -> u64 {
        self.void
    }

    /// Whether any address is proven reachable or unreachable.
    #[must_use]
    pub fn is_decided(&self) -> bool {
        let decided = |candidate: &AddressCheck| candidate.is_reachable() || candidate.is_unreachable();
        self.addresses.iter().any(decided)
    }

    /// What a joining node can expect while no address is proven: the best value of all addresses.
    #[must_use]
    pub fn probe_progress(&self, now: Instant) -> ProbeProgress {
        let prospects = self
            .addresses
            .iter()
            .map(|candidate| candidate.probe_progress(now));
        prospects.max().unwrap_or_default()
    }

    fn forget(&mut self, is_void: impl Fn(SocketAddr) -> bool, out: &mut Vec<Action>) {
        let gone = self
            .addresses
            .extract_if(.., |candidate| is_void(candidate.address));
        out.extend(
            gone.filter(AddressCheck::is_reachable)
                .map(|candidate| Action::Proven {
                    address: candidate.address,
                    reachable: false,
                }),
        );
    }

    fn needs_no_proof(&self) -> bool {
        self.scope == Scope::Any && self.config.presume
    }

    fn on_addresses(&mut self, now: Instant, addresses: &[SocketAddr]) {
        self.addresses
            .retain(|candidate| candidate.is_reachable() || addresses.contains(&candidate.address));
        for &address in addresses {
            let address = SocketAddr::new(address.ip().to_canonical(), address.port());
            let known = self
                .addresses
                .iter()
                .any(|candidate| candidate.address == address);
            if !known && self.addresses.len() < MAX_CHECKED && self.scope.admits(address) {
                self.addresses.push(AddressCheck::new(address, now));
            }
        }
    }

    fn on_helper(&mut self, now: Instant, helper: NodeId, ip: IpAddr) {
        let ip = ip.to_canonical();
        if let Some(known) = self.helpers.iter_mut().find(|known| known.id == helper) {
            known.ip = ip;
        } else if self.helpers.len() < MAX_HELPERS {
            self.helpers.push(Helper {
                id: helper,
                ip,
                backoff_until: Instant::ZERO,
                refused: false,
            });
            let family = Family::of(ip);
            let addresses = self.addresses.iter_mut();
            for candidate in addresses.filter(|candidate| Family::of(candidate.address.ip()) == family) {
                candidate.stop_waiting(now);
            }
        }
    }

    fn on_answer(&mut self, now: Instant, nonce: [u8; 16], delegated: bool) {
        let Some(candidate) = self
            .addresses
            .iter_mut()
            .find(|candidate| candidate.awaits(nonce))
        else {
            return;
        };
        let helper = match delegated {
            true => candidate.await_probe(now + PROBE_TIMEOUT),
            false => candidate.give_up(now, &mut self.rng),
        };
        let mut helpers = self.helpers.iter_mut();
        if let Some(known) = helpers.find(|known| Some(known.id) == helper) {
            match (delegated, known.refused) {
                (true, _) => {}
                (false, true) => known.backoff_until = now + HELPER_BACKOFF,
                (false, false) => known.backoff_until = now + SHORT_BACKOFF,
            }
            known.refused = !delegated;
        }
    }

    fn on_probe(
        &mut self,
        now: Instant,
        from: SocketAddr,
        nonce: [u8; 16],
        is_unsolicited: bool,
        out: &mut Vec<Action>,
    ) {
        let grouping = self.grouping(Family::of(from.ip()));
        let Some(candidate) = self
            .addresses
            .iter_mut()
            .find(|candidate| candidate.awaits(nonce))
        else {
            return;
        };
        let helper = candidate.helper_at().map(|helper| grouping.of(helper));
        // A target in the same group as the helper proves no more than the helper itself.
        if !is_unsolicited || helper == Some(grouping.of(from.ip())) {
            self.void += 1;
            candidate.void(now, &mut self.rng);
            return;
        }
        let change = candidate.proven(now, from.ip(), grouping, &mut self.rng);
        report(candidate.address, change, out);
    }

    /// Handles an unsolicited connection. With several addresses of this family, the one that it used is unknown.
    fn on_call(&mut self, now: Instant, from: SocketAddr, is_unsolicited: bool, out: &mut Vec<Action>) {
        let family = Family::of(from.ip());
        self.has_public_inbound |= is_unsolicited && Scope::Global.admits_host(from.ip());
        if !is_unsolicited || !self.scope.admits_host(from.ip()) {
            self.void += 1;
            return;
        }
        let grouping = self.grouping(family);
        let mut of_family = self
            .addresses
            .iter_mut()
            .filter(|candidate| Family::of(candidate.address.ip()) == family);
        if let (Some(candidate), None) = (of_family.next(), of_family.next()) {
            let change = candidate.called(now, from.ip(), grouping, &mut self.rng);
            report(candidate.address, change, out);
        }
    }

    /// Proofs from the local network say nothing about the internet.
    fn on_dialled(&mut self, to: IpAddr, out: &mut Vec<Action>) {
        if self.scope == Scope::Global || !Scope::Global.admits_host(to) {
            return;
        }
        self.scope = Scope::Global;
        let private = |candidate: &mut AddressCheck| !Scope::Global.admits(candidate.address);
        let gone = self
            .addresses
            .extract_if(.., private)
            .filter(AddressCheck::is_reachable);
        out.extend(gone.map(|candidate| Action::Proven {
            address: candidate.address,
            reachable: false,
        }));
        self.helpers.retain(|helper| Scope::Global.admits_host(helper.ip));
        self.assumed_reachable &= self.has_public_inbound;
    }

    fn on_timeout(&mut self, now: Instant, out: &mut Vec<Action>) {
        for index in 0..self.addresses.len() {
            if self.addresses[index].due() > now {
                continue;
            }
            if self.addresses[index].is_checking() {
                let grouping = self.grouping(Family::of(self.addresses[index].address.ip()));
                let (change, silent) = self.addresses[index].silence(now, grouping, &mut self.rng);
                report(self.addresses[index].address, change, out);
                if let Some(helper) = silent {
                    self.rest(now, helper);
                }
                continue;
            }
            let Some(helper) = self.choose_helper(now, index) else {
                let rested = self.rested(now, index);
                self.addresses[index].wait(now, rested.unwrap_or(now + NO_HELPER_DELAY));
                continue;
            };
            let (id, ip) = (self.helpers[helper].id, self.helpers[helper].ip);
            self.asked.take(now, id);
            let nonce = self.rng.nonce();
            self.addresses[index].check(nonce, id, ip, now + ANSWER_TIMEOUT);
            out.push(Action::Check {
                helper: id,
                address: self.addresses[index].address,
                nonce,
            });
        }
    }

    /// How proofs are grouped for addresses of this family.
    fn grouping(&self, family: Family) -> Grouping {
        let servers = self.helpers.iter().map(|helper| helper.ip);
        Grouping::among(servers, family, self.scope)
    }

    /// Chooses a helper with the least influence on this address so far, and another one after a probe without
    /// result.
    fn choose_helper(&mut self, now: Instant, index: usize) -> Option<usize> {
        let candidate = &self.addresses[index];
        let family = Family::of(candidate.address.ip());
        let grouping = self.grouping(family);
        let asked = |helper: &Helper| candidate.results_through(helper.ip, grouping);
        let mut free: Vec<_> = (0..self.helpers.len())
            .filter(|&index| {
                let helper = &self.helpers[index];
                Family::of(helper.ip) == family
                    && helper.backoff_until <= now
                    && candidate.can_gain_from(helper.ip, grouping)
                    && self.asked.has(now, &helper.id, CHECKS_PER_HELPER)
            })
            .collect();
        if let Some(avoid) = candidate.avoids()
            && free.iter().any(|&index| self.helpers[index].id != avoid)
        {
            free.retain(|&index| self.helpers[index].id != avoid);
        }
        let least = free.iter().map(|&index| asked(&self.helpers[index])).min()?;
        let best: Vec<_> = free
            .into_iter()
            .filter(|&index| asked(&self.helpers[index]) == least)
            .collect();
        Some(best[self.rng.pick(best.len())?])
    }

    /// When a helper that can improve the proof leaves its backoff, if that is soon.
    fn rested(&self, now: Instant, index: usize) -> Option<Instant> {
        let candidate = &self.addresses[index];
        let family = Family::of(candidate.address.ip());
        let grouping = self.grouping(family);
        let useful = self.helpers.iter().filter(|helper| {
            Family::of(helper.ip) == family
                && candidate.can_gain_from(helper.ip, grouping)
                && self.asked.has(now, &helper.id, CHECKS_PER_HELPER)
        });
        let rested = useful.map(|helper| helper.backoff_until);
        rested.min().filter(|until| *until <= now + SHORT_BACKOFF)
    }

    fn rest(&mut self, now: Instant, helper: NodeId) {
        if let Some(known) = self.helpers.iter_mut().find(|known| known.id == helper) {
            known.backoff_until = now + HELPER_BACKOFF;
        }
    }

    fn decide(&mut self, now: Instant, out: &mut Vec<Action>) {
        if self.config.role != RoleChoice::Auto || self.needs_no_proof() {
            return;
        }
        let since = self
            .addresses
            .iter()
            .filter_map(AddressCheck::reachable_since)
            .min();
        // A presumption holds until it is disproved.
        self.assumed_reachable &= since.is_none() && !self.addresses.iter().any(AddressCheck::is_unreachable);
        let role = match since {
            _ if self.assumed_reachable => Role::Server,
            Some(since) if now.since(since) >= self.config.hold => Role::Server,
            // A server stays one while any address is reachable.
            Some(_) => self.role,
            None => Role::Client,
        };
        if role != self.role {
            self.role = role;
            out.push(Action::Role(role));
        }
    }
}

fn report(address: SocketAddr, change: Option<Change>, out: &mut Vec<Action>) {
    out.extend(change.map(|change| Action::Proven {
        address,
        reachable: change == Change::Up,
    }));
}

#[cfg(test)]
mod tests;
