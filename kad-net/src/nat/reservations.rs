//! Relay reservations of a node in client mode (Circuit Relay v2).
//!
//! A node reserves at a few relays in different subnets, nearest by round-trip time. Distance of ids does not count:
//! ids can be chosen, and a relay learns which peers connect to its clients. Reservations are renewed at half of their
//! lifetime. A relay that disconnects or refuses is replaced. A busy relay is asked again after a short backoff while
//! the next one is tried, and its reservation stays valid until it expires. If relays of both IP families are known,
//! one reservation is in each, because callers may have only one family.

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::keyed_rng::KeyedRng;
use super::prefix::{Family, subnet};
use crate::wire::Scope;

/// Reservations that a node holds, all listed in its peer record; two relays may fail at once.
pub const MAX_RESERVED: usize = 3;

/// Known relays. When full, the slowest one without a reservation is replaced.
const MAX_RELAYS: usize = 32;

/// Timeout of a reservation request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff after a relay refused or did not answer.
const RELAY_BACKOFF: Duration = Duration::from_secs(600);

/// First backoff after a busy answer. The causes pass soon: a full request queue, rate limits per minute, or a
/// pending check of this node's address, which takes 4 s.
const BUSY_BACKOFF: Duration = Duration::from_secs(10);

/// The backoff doubles with each consecutive busy answer, this often at most, and never exceeds [`RELAY_BACKOFF`].
const BACKOFF_DOUBLINGS: u32 = 6;

/// Shortest lifetime that is assumed of a reservation, so that no relay can make this node renew constantly.
const SHORTEST_LIFETIME: Duration = Duration::from_secs(120);

/// Longest lifetime that is assumed, so that a relay that lost the reservation is noticed.
const LONGEST_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// At renewal, another relay replaces the current one if its round trip is shorter by this factor.
const REPLACEMENT_RTT_FACTOR: u32 = 2;

/// Inputs of [`Reservations`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// Whether the node needs relays, which is so in [client mode](super::reachability::Role::Client).
    Needed(bool),
    /// A server with a direct connection to this node, or a new round-trip time of it.
    RelayKnown {
        /// Its id.
        relay: NodeId,
        /// Its address, to which the reservation connects. It does not change while there is a reservation.
        at: SocketAddr,
        /// Its address in the other IP family.
        also: Option<SocketAddr>,
        /// Round-trip time of the connection.
        rtt: Duration,
    },
    /// The connection to a relay is closed, which ends its reservation.
    RelayGone {
        /// Its id.
        relay: NodeId,
    },
    /// A relay answered an [`Action::Reserve`].
    Granted {
        /// Its id.
        relay: NodeId,
        /// Lifetime of the reservation.
        lifetime: Duration,
    },
    /// A relay is overloaded for the moment, or did not answer.
    Busy {
        /// Its id.
        relay: NodeId,
    },
    /// A relay refused.
    Refused {
        /// Its id.
        relay: NodeId,
    },
    /// Network interfaces changed: all backoffs end, as relays may accept the new address. Closed connections are
    /// reported separately.
    NetworkChanged,
    /// The time returned by [`Reservations::poll_timeout`] has come.
    Timeout,
}

/// Outputs of [`Reservations`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Request or renew a reservation, and keep the connection alive from now on. The driver answers with
    /// [`Event::Granted`], [`Event::Busy`] or [`Event::Refused`].
    Reserve {
        /// The relay.
        relay: NodeId,
    },
    /// Give up a reservation.
    Release {
        /// The relay.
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
    /// Still valid while the renewal is in flight.
    Renewing {
        until: Instant,
        expires_at: Instant,
    },
}

impl State {
    const fn is_held(self) -> bool {
        matches!(self, Self::Held { .. } | Self::Renewing { .. })
    }

    const fn is_idle(self) -> bool {
        matches!(self, Self::Idle { .. })
    }
}

#[derive(Debug)]
struct Relay {
    id: NodeId,
    at: SocketAddr,
    also: Option<SocketAddr>,
    subnet: IpAddr,
    rtt: Duration,
    state: State,
    /// Consecutive busy answers.
    busy: u32,
}

/// The reservations of a node.
#[derive(Debug)]
pub struct Reservations {
    scope: Scope,
    rng: KeyedRng,
    needed: bool,
    relays: Vec<Relay>,
}

impl Reservations {
    /// Without relays or reservations. The seed draws the jitter of renewals and backoffs.
    #[must_use]
    pub fn new(scope: Scope, seed: &[u8; 32]) -> Self {
        Self {
            scope,
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 reservations"),
            needed: false,
            relays: Vec::new(),
        }
    }

    /// Handles one event and appends the resulting actions to `out`: at most two for each reservation.
    pub fn handle(&mut self, now: Instant, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::Needed(needed) => self.needed = needed,
            Event::RelayKnown { relay, at, also, rtt } => self.on_relay(relay, at, also, rtt),
            Event::RelayGone { relay } => self.relays.retain(|known| known.id != relay),
            Event::Granted { relay, lifetime } => self.on_grant(now, relay, lifetime, out),
            Event::Busy { relay } => self.on_busy(now, relay),
            Event::Refused { relay } => {
                if let Some(known) = self.find(relay).filter(|known| !known.state.is_idle()) {
                    known.busy = 0;
                    known.state = State::Idle {
                        backoff_until: now + RELAY_BACKOFF,
                    };
                }
            }
            Event::NetworkChanged => {
                for relay in self.relays.iter_mut().filter(|relay| relay.state.is_idle()) {
                    relay.busy = 0;
                    relay.state = State::Idle { backoff_until: now };
                }
            }
            Event::Timeout => self.on_timeout(now, out),
        }
        if self.needed {
            self.reserve(now, out);
        } else {
            self.release_all(out);
        }
    }

    /// When [`Event::Timeout`] is due; later than the time of the latest timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        // The end of a backoff matters only while reservations are missing.
        let wants = self.needed && self.in_use().count() < MAX_RESERVED;
        let due = |relay: &Relay| match relay.state {
            State::Idle { backoff_until } => {
                (wants && self.is_subnet_free(relay.subnet)).then_some(backoff_until)
            }
            State::Requested { until } | State::Renewing { until, .. } => Some(until),
            State::Held { renew_at, .. } => Some(renew_at),
        };
        self.relays.iter().filter_map(due).min()
    }

    /// Relays with a valid reservation, nearest first; at most [`MAX_RESERVED`].
    pub fn held(&self) -> impl Iterator<Item = NodeId> {
        let mut held: Vec<_> = self.relays.iter().filter(|relay| relay.state.is_held()).collect();
        held.sort_by_key(|relay| (relay.rtt, relay.id));
        held.into_iter().map(|relay| relay.id)
    }

    /// The addresses of a relay: the one that this node uses, and the one in the other IP family.
    #[must_use]
    pub fn address(&self, relay: NodeId) -> Option<(SocketAddr, Option<SocketAddr>)> {
        let known = self.relays.iter().find(|known| known.id == relay)?;
        Some((known.at, known.also))
    }

    /// Whether reservations are needed, but each known relay of this family is in backoff or none is known. A relay
    /// in backoff may have announced an address that is not its own.
    #[must_use]
    pub fn lacks_family(&self, now: Instant, family: Family) -> bool {
        let rests =
            |relay: &Relay| matches!(relay.state, State::Idle { backoff_until } if backoff_until > now);
        let is_of_use = |relay: &Relay| Family::of(relay.subnet) == family && !rests(relay);
        self.needed && !self.relays.iter().any(is_of_use)
    }

    /// Whether too few relays are known to replace lost ones: fewer than twice [`MAX_RESERVED`].
    #[must_use]
    pub fn has_few_relays(&self) -> bool {
        self.needed && self.relays.len() < 2 * MAX_RESERVED
    }

    /// Relays with a valid or requested reservation.
    fn in_use(&self) -> impl Iterator<Item = &Relay> {
        self.relays.iter().filter(|relay| !relay.state.is_idle())
    }

    fn is_subnet_free(&self, subnet: IpAddr) -> bool {
        self.in_use().all(|relay| relay.subnet != subnet)
    }

    fn has_family(&self, family: Family) -> bool {
        self.in_use().any(|relay| Family::of(relay.subnet) == family)
    }

    fn find(&mut self, relay: NodeId) -> Option<&mut Relay> {
        self.relays.iter_mut().find(|known| known.id == relay)
    }

    fn on_relay(&mut self, id: NodeId, at: SocketAddr, also: Option<SocketAddr>, rtt: Duration) {
        if !self.scope.admits_host(at.ip()) {
            return;
        }
        let subnet = subnet(at.ip(), self.scope);
        if let Some(known) = self.find(id) {
            known.rtt = rtt;
            if known.state.is_idle() {
                (known.at, known.also, known.subnet) = (at, also, subnet);
            }
            return;
        }
        if self.relays.len() >= MAX_RELAYS {
            let idle = (0..self.relays.len()).filter(|&index| self.relays[index].state.is_idle());
            match idle.max_by_key(|&index| self.relays[index].rtt) {
                Some(slowest) if rtt < self.relays[slowest].rtt => drop(self.relays.swap_remove(slowest)),
                _ => return,
            }
        }
        let state = State::Idle {
            backoff_until: Instant::ZERO,
        };
        let busy = 0;
        self.relays.push(Relay {
            id,
            at,
            also,
            subnet,
            rtt,
            state,
            busy,
        });
    }

    fn on_grant(&mut self, now: Instant, relay: NodeId, lifetime: Duration, out: &mut Vec<Action>) {
        let lifetime = lifetime.clamp(SHORTEST_LIFETIME, LONGEST_LIFETIME);
        // Jitter keeps reservations that began together from being renewed together.
        let renew_at = now + self.rng.with_jitter(lifetime / 2);
        let expires_at = now + lifetime;
        match self.find(relay) {
            Some(known) if !known.state.is_idle() => {
                (known.state, known.busy) = (State::Held { renew_at, expires_at }, 0);
            }
            // The answer came after its timeout, so the relay holds an unused reservation.
            Some(_) => out.push(Action::Release { relay }),
            None => {}
        }
    }

    fn on_busy(&mut self, now: Instant, relay: NodeId) {
        let Some(index) = self.relays.iter().position(|known| known.id == relay) else {
            return;
        };
        let busy = self.relays[index].busy;
        // Jitter keeps nodes that were refused together from retrying together.
        let backoff_until = now
            + self
                .rng
                .with_jitter((BUSY_BACKOFF * (1 << busy.min(BACKOFF_DOUBLINGS))).min(RELAY_BACKOFF));
        let known = &mut self.relays[index];
        known.state = match known.state {
            State::Idle { .. } => return,
            State::Renewing { expires_at, .. } if backoff_until < expires_at => State::Held {
                renew_at: backoff_until,
                expires_at,
            },
            // The reservation would expire before the next request.
            State::Requested { .. } | State::Renewing { .. } => State::Idle { backoff_until },
            // A late answer.
            held @ State::Held { .. } => held,
        };
        known.busy = busy.saturating_add(1);
    }

    fn on_timeout(&mut self, now: Instant, out: &mut Vec<Action>) {
        for index in 0..self.relays.len() {
            let relay = &self.relays[index];
            let id = relay.id;
            match relay.state {
                State::Held { renew_at, expires_at } if renew_at <= now => {
                    if self.has_nearer(now, index) {
                        self.relays[index].state = State::Idle {
                            backoff_until: now + RELAY_BACKOFF,
                        };
                        out.push(Action::Release { relay: id });
                    } else {
                        let until = (now + ANSWER_TIMEOUT).min(expires_at);
                        self.relays[index].state = State::Renewing { until, expires_at };
                        out.push(Action::Reserve { relay: id });
                    }
                }
                State::Requested { until } | State::Renewing { until, .. } if until <= now => {
                    self.relays[index].state = State::Idle {
                        backoff_until: now + RELAY_BACKOFF,
                    };
                }
                State::Idle { .. }
                | State::Requested { .. }
                | State::Held { .. }
                | State::Renewing { .. } => {}
            }
        }
    }

    /// Whether another relay that could replace this one is clearly nearer.
    fn has_nearer(&self, now: Instant, index: usize) -> bool {
        let this = &self.relays[index];
        let elsewhere = |subnet| {
            self.in_use()
                .all(|relay| relay.subnet != subnet || relay.id == this.id)
        };
        self.relays.iter().any(|relay| {
            let free = matches!(relay.state, State::Idle { backoff_until } if backoff_until <= now);
            free && elsewhere(relay.subnet) && relay.rtt * REPLACEMENT_RTT_FACTOR < this.rtt
        })
    }

    /// Gives up the farthest reservation if all are in one IP family and a relay of the other one is available.
    fn release_for_other_family(&mut self, now: Instant, out: &mut Vec<Action>) {
        let held = self.relays.iter().filter(|relay| relay.state.is_held()).count();
        let lacks_family = |relay: &Relay| !self.has_family(Family::of(relay.subnet));
        let free =
            |relay: &Relay| matches!(relay.state, State::Idle { backoff_until } if backoff_until <= now);
        if held < MAX_RESERVED || !self.relays.iter().any(|relay| lacks_family(relay) && free(relay)) {
            return;
        }
        let reserved = self.relays.iter_mut().filter(|relay| relay.state.is_held());
        if let Some(farthest) = reserved.max_by_key(|relay| (relay.rtt, relay.id)) {
            farthest.state = State::Idle {
                backoff_until: now + RELAY_BACKOFF,
            };
            out.push(Action::Release { relay: farthest.id });
        }
    }

    /// Requests missing reservations from the nearest available relays, each in another subnet.
    fn reserve(&mut self, now: Instant, out: &mut Vec<Action>) {
        self.release_for_other_family(now, out);
        while self.in_use().count() < MAX_RESERVED {
            let free = (0..self.relays.len()).filter(|&index| {
                let relay = &self.relays[index];
                let is_available =
                    matches!(relay.state, State::Idle { backoff_until } if backoff_until <= now);
                is_available && self.is_subnet_free(relay.subnet)
            });
            // An IP family without a reservation comes first.
            let nearest = free.min_by_key(|&index| {
                let relay = &self.relays[index];
                (self.has_family(Family::of(relay.subnet)), relay.rtt, relay.id)
            });
            let Some(nearest) = nearest else {
                return;
            };
            let relay = &mut self.relays[nearest];
            relay.state = State::Requested {
                until: now + ANSWER_TIMEOUT,
            };
            out.push(Action::Reserve { relay: relay.id });
        }
    }

    fn release_all(&mut self, out: &mut Vec<Action>) {
        for relay in self.relays.iter_mut().filter(|relay| !relay.state.is_idle()) {
            relay.state = State::Idle {
                backoff_until: Instant::ZERO,
            };
            out.push(Action::Release { relay: relay.id });
        }
    }
}

#[cfg(test)]
mod tests;
