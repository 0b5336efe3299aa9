//! Relay reservations of a node in client mode (Circuit Relay v2).
//!
//! A node reserves at the few relays with the lowest round-trip time, in different subnets.
//! Distance of ids does not count: ids can be chosen, and a relay learns which peers connect to its
//! clients. Reservations are renewed at half of their lifetime. A relay that disconnects or refuses
//! is replaced. A busy relay is asked again after a short backoff while the next one is tried, and
//! its reservation stays valid until it expires. If relays of both IP families are known, one
//! reservation is in each, because callers may have only one family. For the same reason, a node
//! with reservations in one family only makes one of them at a dual-stack relay.

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::keyed_rng::KeyedRng;
use super::prefix::{Family, subnet};
use crate::wire::Scope;

/// Reservations that a node holds, all listed in its peer record; two relays may fail
/// simultaneously.
pub const MAX_RESERVED: usize = 3;

/// Known relays. When full, the slowest one without a reservation is replaced.
const MAX_RELAYS: usize = 32;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff after a relay refused or did not answer.
const RELAY_BACKOFF: Duration = Duration::from_secs(600);

/// First backoff after a busy answer. The causes pass soon: a full request queue, rate limits per
/// minute, or a pending check of this node's address, which takes 4 s.
const BUSY_BACKOFF: Duration = Duration::from_secs(10);

/// The backoff doubles with each consecutive busy answer, this often at most, and never exceeds
/// [`RELAY_BACKOFF`].
const BACKOFF_DOUBLINGS: u32 = 6;

/// Shortest lifetime that is assumed of a reservation, so that no relay can make this node renew
/// constantly.
const SHORTEST_LIFETIME: Duration = Duration::from_secs(120);

/// Longest lifetime that is assumed, so that a relay that lost the reservation is noticed.
const LONGEST_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// At renewal, another relay replaces the current one if its round trip is shorter by this factor.
const REPLACEMENT_RTT_FACTOR: u32 = 2;

/// A request to send to a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    /// Its result is passed to [`Reservations::on_granted`], [`Reservations::on_busy`] or
    /// [`Reservations::on_refused`].
    Reserve {
        relay: NodeId,
    },
    Release {
        relay: NodeId,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle {
        backoff_until: Instant,
    },
    Requested {
        until: Instant,
    },
    Held {
        renew_at: Instant,
        expires_at: Instant,
    },
    Renewing {
        until: Instant,
        expires_at: Instant,
    },
}

#[derive(Debug)]
struct Relay {
    id: NodeId,
    /// The address to which the reservation connects. It does not change while there is a
    /// reservation.
    address: SocketAddr,
    /// Its address in the other family.
    other_address: Option<SocketAddr>,
    subnet: IpAddr,
    rtt: Duration,
    state: State,
    /// Consecutive busy answers.
    busy: u32,
}

impl Relay {
    const fn family(&self) -> Family {
        Family::of(self.subnet)
    }

    /// A reservation stays valid while its renewal is in flight.
    const fn is_held(&self) -> bool {
        matches!(self.state, State::Held { .. } | State::Renewing { .. })
    }

    const fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle { .. })
    }

    /// Whether it is idle and not in backoff.
    fn is_available(&self, now: Instant) -> bool {
        matches!(self.state, State::Idle { backoff_until } if backoff_until <= now)
    }

    const fn set_idle(&mut self, backoff_until: Instant) {
        self.state = State::Idle { backoff_until };
    }

    const fn release(&mut self, backoff_until: Instant) -> Request {
        self.set_idle(backoff_until);
        Request::Release { relay: self.id }
    }
}

/// The known relays of a node, and its reservations at them. [`Self::poll_requests`] is due after
/// each input.
#[derive(Debug)]
pub(super) struct Reservations {
    scope: Scope,
    rng: KeyedRng,
    needed: bool,
    relays: Vec<Relay>,
    requests: Vec<Request>,
}

impl Reservations {
    pub(super) fn new(scope: Scope, seed: &[u8; 32]) -> Self {
        Self {
            scope,
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 reservations"),
            needed: false,
            relays: Vec::new(),
            requests: Vec::new(),
        }
    }

    /// Returns the requests that make missing reservations, renew due ones, and release those that
    /// are not needed.
    pub(super) fn poll_requests(&mut self, now: Instant) -> Vec<Request> {
        if self.needed {
            self.release_for_other_family(now);
            self.reserve_missing(now);
        } else {
            let in_use = self.relays.iter_mut().filter(|relay| !relay.is_idle());
            self.requests
                .extend(in_use.map(|relay| relay.release(Instant::ZERO)));
        }
        std::mem::take(&mut self.requests)
    }

    /// When a request times out, or a renewal is due, or a backoff ends while reservations are
    /// missing.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let is_missing = self.needed && self.in_use().count() < MAX_RESERVED;
        let due = |relay: &Relay| match relay.state {
            State::Idle { backoff_until } => {
                (is_missing && self.is_subnet_free(relay.subnet)).then_some(backoff_until)
            }
            State::Requested { until } | State::Renewing { until, .. } => Some(until),
            State::Held { renew_at, .. } => Some(renew_at),
        };
        self.relays.iter().filter_map(due).min()
    }

    /// Relays with a valid reservation, fastest first; at most [`MAX_RESERVED`].
    pub(super) fn held(&self) -> impl Iterator<Item = NodeId> {
        let mut held: Vec<_> = self.relays.iter().filter(|relay| relay.is_held()).collect();
        held.sort_by_key(|relay| (relay.rtt, relay.id));
        held.into_iter().map(|relay| relay.id)
    }

    /// The addresses of a relay: the one that this node uses, and the one in the other family.
    pub(super) fn address(&self, id: NodeId) -> Option<(SocketAddr, Option<SocketAddr>)> {
        let relay = self.relays.iter().find(|relay| relay.id == id)?;
        Some((relay.address, relay.other_address))
    }

    /// Whether reservations are needed, but each known relay of this family is in backoff or none
    /// is known. A relay in backoff may have announced an address that is not its own.
    pub(super) fn lacks_family(&self, now: Instant, family: Family) -> bool {
        let mut of_family = self.relays.iter().filter(|relay| relay.family() == family);
        self.needed && of_family.all(|relay| relay.is_idle() && !relay.is_available(now))
    }

    /// Whether too few relays are known to replace lost ones: fewer than twice [`MAX_RESERVED`].
    pub(super) const fn has_few_relays(&self) -> bool {
        self.needed && self.relays.len() < 2 * MAX_RESERVED
    }

    pub(super) const fn set_needed(&mut self, needed: bool) {
        self.needed = needed;
    }

    /// Adds a server that has a direct connection to this node, or updates its round-trip time.
    pub(super) fn add_relay(
        &mut self,
        id: NodeId,
        address: SocketAddr,
        other_address: Option<SocketAddr>,
        rtt: Duration,
    ) {
        if !self.scope.admits_host(address.ip()) {
            return;
        }
        let subnet = subnet(address.ip(), self.scope);
        if let Some(known) = find(&mut self.relays, id) {
            known.rtt = rtt;
            if known.is_idle() {
                known.address = address;
                known.other_address = other_address;
                known.subnet = subnet;
            }
            return;
        }
        if self.relays.len() >= MAX_RELAYS {
            let idle = (0..self.relays.len()).filter(|&index| self.relays[index].is_idle());
            match idle.max_by_key(|&index| self.relays[index].rtt) {
                Some(slowest) if rtt < self.relays[slowest].rtt => {
                    self.relays.swap_remove(slowest);
                }
                _ => return,
            }
        }
        let backoff_until = Instant::ZERO;
        self.relays.push(Relay {
            id,
            address,
            other_address,
            subnet,
            rtt,
            state: State::Idle { backoff_until },
            busy: 0,
        });
    }

    pub(super) fn remove_relay(&mut self, id: NodeId) {
        self.relays.retain(|relay| relay.id != id);
    }

    /// The node has connected from a private network to the internet, where peers cannot dial
    /// private relays.
    pub(super) fn enter_global_scope(&mut self) {
        self.scope = Scope::Global;
        self.relays.retain_mut(|relay| {
            relay.subnet = subnet(relay.address.ip(), Scope::Global);
            let is_global = Scope::Global.admits_host(relay.address.ip());
            if !is_global && !relay.is_idle() {
                self.requests.push(Request::Release { relay: relay.id });
            }
            is_global
        });
    }

    /// Ends all backoffs, as relays may accept the new address.
    pub(super) fn on_network_change(&mut self, now: Instant) {
        for relay in self.relays.iter_mut().filter(|relay| relay.is_idle()) {
            relay.busy = 0;
            relay.set_idle(now);
        }
    }

    pub(super) fn on_granted(&mut self, now: Instant, id: NodeId, lifetime: Duration) {
        let lifetime = lifetime.clamp(SHORTEST_LIFETIME, LONGEST_LIFETIME);
        // Jitter keeps reservations that began together from being renewed together.
        let renew_at = now + self.rng.with_jitter(lifetime / 2);
        let expires_at = now + lifetime;
        match find(&mut self.relays, id) {
            Some(relay) if !relay.is_idle() => {
                relay.state = State::Held {
                    renew_at,
                    expires_at,
                };
                relay.busy = 0;
            }
            // The request has timed out or the relay was removed, so the relay holds an unused
            // reservation.
            _ => self.requests.push(Request::Release { relay: id }),
        }
    }

    /// The relay is overloaded for the moment, or did not answer.
    pub(super) fn on_busy(&mut self, now: Instant, id: NodeId) {
        let Some(relay) = find(&mut self.relays, id) else {
            return;
        };
        let backoff = (BUSY_BACKOFF * (1 << relay.busy.min(BACKOFF_DOUBLINGS))).min(RELAY_BACKOFF);
        // Jitter keeps nodes that were refused together from retrying together.
        let renew_at = now + self.rng.with_jitter(backoff);
        match relay.state {
            State::Idle { .. } => return,
            State::Renewing { expires_at, .. } if renew_at < expires_at => {
                relay.state = State::Held {
                    renew_at,
                    expires_at,
                };
            }
            // There is no reservation, or it would expire before the next request.
            State::Requested { .. } | State::Renewing { .. } => relay.set_idle(renew_at),
            // A late answer.
            State::Held { .. } => {}
        }
        relay.busy = relay.busy.saturating_add(1);
    }

    pub(super) fn on_refused(&mut self, now: Instant, id: NodeId) {
        if let Some(relay) = find(&mut self.relays, id).filter(|relay| !relay.is_idle()) {
            relay.busy = 0;
            relay.set_idle(now + RELAY_BACKOFF);
        }
    }

    pub(super) fn on_timeout(&mut self, now: Instant) {
        for index in 0..self.relays.len() {
            match self.relays[index].state {
                State::Held {
                    renew_at,
                    expires_at,
                } if renew_at <= now => {
                    let has_faster = self.has_faster(now, &self.relays[index]);
                    let relay = &mut self.relays[index];
                    if has_faster {
                        self.requests.push(relay.release(now + RELAY_BACKOFF));
                    } else {
                        let until = (now + ANSWER_TIMEOUT).min(expires_at);
                        relay.state = State::Renewing { until, expires_at };
                        self.requests.push(Request::Reserve { relay: relay.id });
                    }
                }
                State::Requested { until } | State::Renewing { until, .. } if until <= now => {
                    self.relays[index].set_idle(now + RELAY_BACKOFF);
                }
                _ => {}
            }
        }
    }

    /// Relays with a valid or requested reservation.
    fn in_use(&self) -> impl Iterator<Item = &Relay> {
        self.relays.iter().filter(|relay| !relay.is_idle())
    }

    fn is_subnet_free(&self, subnet: IpAddr) -> bool {
        self.in_use().all(|relay| relay.subnet != subnet)
    }

    /// The relays that may be asked for a reservation now, each with its index.
    fn candidates(&self, now: Instant) -> impl Iterator<Item = (usize, &Relay)> {
        let relays = self.relays.iter().enumerate();
        relays
            .filter(move |(_, relay)| relay.is_available(now) && self.is_subnet_free(relay.subnet))
    }

    fn uses_family(&self, family: Family) -> bool {
        self.in_use().any(|relay| relay.family() == family)
    }

    /// Whether a reservation at this relay would be the first in its IP family, or the first that
    /// callers of the other family can use.
    fn adds_family(&self, relay: &Relay) -> bool {
        let serves_other =
            |used: &Relay| used.family() != relay.family() || used.other_address.is_some();
        !self.uses_family(relay.family())
            || relay.other_address.is_some() && !self.in_use().any(serves_other)
    }

    /// Whether another relay that could replace this one is clearly faster.
    fn has_faster(&self, now: Instant, this: &Relay) -> bool {
        let others = || self.in_use().filter(|relay| relay.id != this.id);
        self.relays.iter().any(|relay| {
            relay.is_available(now)
                && others().all(|other| other.subnet != relay.subnet)
                && relay.rtt * REPLACEMENT_RTT_FACTOR < this.rtt
        })
    }

    /// Gives up the slowest reservation if an available relay would add an IP family.
    fn release_for_other_family(&mut self, now: Instant) {
        if self.held().count() < MAX_RESERVED
            || !self
                .candidates(now)
                .any(|(_, relay)| self.adds_family(relay))
        {
            return;
        }
        let held = self.relays.iter_mut().filter(|relay| relay.is_held());
        let slowest = held.max_by_key(|relay| (relay.rtt, relay.id));
        self.requests
            .extend(slowest.map(|relay| relay.release(now + RELAY_BACKOFF)));
    }

    /// Asks the fastest available relays, each in another subnet. Relays that add an IP family come
    /// first.
    fn reserve_missing(&mut self, now: Instant) {
        while self.in_use().count() < MAX_RESERVED {
            let fastest = self
                .candidates(now)
                .min_by_key(|(_, relay)| (!self.adds_family(relay), relay.rtt, relay.id));
            let Some((index, relay)) = fastest else {
                return;
            };
            self.requests.push(Request::Reserve { relay: relay.id });
            let until = now + ANSWER_TIMEOUT;
            self.relays[index].state = State::Requested { until };
        }
    }
}

fn find(relays: &mut [Relay], id: NodeId) -> Option<&mut Relay> {
    relays.iter_mut().find(|relay| relay.id == id)
}

#[cfg(test)]
mod tests;
