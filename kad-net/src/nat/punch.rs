//! Hole punching between two peers that are connected through a relay (DCUtR).
//!
//! ```text
//!   Waiting ─ SYNC ─► Armed ─ wait ends ──► Punching ─ Connected ─► Direct ─ closed ─┐
//!      ▲                                       │                                     │
//!      └── the initiator, after 35 s ──────── Silent ◄── nothing in 2.5 s ───────────┘
//! ```
//!
//! Both peers send small packets at the same time, so that each opens its own NAT before the
//! other's packet arrives. Then one of them dials through the opened path. The rules:
//!
//! - **The source of a punch becomes the target**, whatever address was advertised. So a NAT with
//!   endpoint-dependent mapping can be answered (peer-reflexive candidate, RFC 8445).
//! - **No packets between rounds**, which are 35 s apart. Some routers accept an early packet as
//!   their own and block its port for 30 s; each further packet renews that.
//! - **One connection stays** if both peers dial: the one whose client has the lower id. The other
//!   peer dials only if no handshake arrives within half a second.
//! - **Limits**: three rounds, then a pause of ten minutes. A round has about 100 packets of 17
//!   bytes, all to the host at which a third party sees the peer
//!   ([`candidates`](super::candidates)).
//!
//! The driver checks the MAC of each punch and the identity of each connection.

mod events;
mod round;

use std::net::SocketAddr;

use kad_core::{Duration, Instant, NodeId};

pub use self::events::{Action, Dialler, Event};
use self::round::Round;
use super::candidates::MAX_TARGETS;
use super::observation::NatMapping;
use super::prefix::canonical;

/// Punches that answer the first one received; the path is open in that direction.
const REPLY_PUNCHES: usize = 3;

/// Punches of one round at most: to four targets until one is received, then to one.
pub const MAX_PUNCHES: usize = 128;

/// Failed rounds before a long pause. Nearly all successes are in the first round.
pub const MAX_ROUNDS: u32 = 3;

/// Time between the last packet of a round and the next round. Linux forgets an unanswered UDP flow
/// after 30 s.
const ROUND_GAP: Duration = Duration::from_secs(35);

/// How much earlier the responder may start again, as both sides stop at slightly different times.
const GAP_TOLERANCE: Duration = Duration::from_secs(2);

/// Pause after [`MAX_ROUNDS`] failed rounds.
const FAILURE_BACKOFF: Duration = Duration::from_secs(600);

/// How long the initiator waits for the coordinator.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Retry interval while the coordinator is busy. Nothing was sent, so [`ROUND_GAP`] does not apply.
const BUSY_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Consecutive refusals after which another one counts as a failed round. A coordinator accepts
/// each pair every 35 s unless it is overloaded.
const MAX_REFUSED: u32 = 8;

/// Longest delay that a coordinator can request.
const LONGEST_WAIT: Duration = Duration::from_secs(2);

/// Initial round-trip estimate of a dial through a punched path. With the default of 333 ms (RFC
/// 9002, section 6.2.2), one lost packet costs a second.
pub const DIAL_RTT: Duration = Duration::from_millis(100);

/// Parameters of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PunchConfig {
    /// The id of this node.
    pub local: NodeId,
    /// The id of the peer.
    pub peer: NodeId,
    /// Whether this node asks the coordinator for rounds. The initiator of the connection does.
    pub is_initiator: bool,
    /// The mapping behaviour of this node's NAT.
    pub own_mapping: NatMapping,
    /// The mapping behaviour of the peer's NAT, as the peer reports it.
    pub peer_mapping: NatMapping,
    /// Addresses to punch ([`PeerPair::targets`](super::candidates::PeerPair::targets)), of which
    /// the first [`MAX_TARGETS`] are used.
    pub targets: Vec<SocketAddr>,
}

/// Why no attempt is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PunchImpossible {
    /// Neither peer can predict the port from which its packets will arrive.
    #[error("both NATs give every destination another port")]
    BothEndpointDependent,
    /// The peer has no address that may be punched.
    #[error("the peer has no address that could be reached directly")]
    NoTarget,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Waits for SYNC. Only the initiator has a timeout.
    Waiting {
        until: Option<Instant>,
    },
    /// The coordinator has set the start.
    Armed {
        at: Instant,
    },
    Punching(Round),
    /// No packet is sent until then.
    Silent {
        until: Instant,
    },
    /// A direct connection is in use; it was dialled by the given side.
    Direct(Dialler),
}

/// Hole punching with one peer.
#[derive(Debug)]
pub struct HolePunch {
    config: PunchConfig,
    state: State,
    /// Failed rounds since the last connection or change of addresses.
    failed_rounds: u32,
    /// Consecutive refusals of the coordinator.
    refusals: u32,
    /// When the last packet of this attempt was sent.
    last_sent: Option<Instant>,
}

impl HolePunch {
    /// The initiator must have requested the first round already.
    ///
    /// # Errors
    /// If hole punching cannot succeed, so that only the relay remains.
    pub fn new(mut config: PunchConfig, now: Instant) -> Result<Self, PunchImpossible> {
        if [config.own_mapping, config.peer_mapping] == [NatMapping::EndpointDependent; 2] {
            return Err(PunchImpossible::BothEndpointDependent);
        }
        if config.targets.is_empty() {
            return Err(PunchImpossible::NoTarget);
        }
        config.targets.truncate(MAX_TARGETS);
        let until = config.is_initiator.then(|| now + SYNC_TIMEOUT);
        Ok(Self {
            config,
            state: State::Waiting { until },
            failed_rounds: 0,
            refusals: 0,
            last_sent: None,
        })
    }

    /// Handles one event and appends the resulting actions to `out`, at most eight.
    pub fn handle(&mut self, now: Instant, event: Event, out: &mut Vec<Action>) {
        match event {
            Event::Sync { wait } => self.on_sync(now, wait),
            Event::Busy => self.on_busy(now),
            Event::PunchReceived { from } => self.on_punch(now, from, out),
            Event::HandshakeReceived => {
                if let State::Punching(round) = &mut self.state {
                    round.is_peer_dialling = true;
                }
            }
            Event::Connected { by } => self.on_connected(by),
            Event::Closed { by } => {
                if self.state == State::Direct(by) {
                    self.pause(now, ROUND_GAP);
                }
            }
            Event::NetworkChanged => self.on_network_change(now, out),
            Event::Timeout => self.on_timeout(now, out),
        }
    }

    /// When [`Event::Timeout`] is due; later than the time of the latest timeout.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        match self.state {
            State::Waiting { until } => until,
            State::Armed { at } => Some(at),
            State::Punching(round) => Some(round.next()),
            State::Silent { until } => self.config.is_initiator.then_some(until),
            State::Direct(_) => None,
        }
    }

    /// Whether a direct connection is open.
    #[must_use]
    pub const fn is_direct(&self) -> bool {
        self.direct().is_some()
    }

    /// The side that dialled the direct connection in use.
    #[must_use]
    pub const fn direct(&self) -> Option<Dialler> {
        match self.state {
            State::Direct(by) => Some(by),
            _ => None,
        }
    }

    /// The side whose connection stays if both dialled.
    fn preferred(&self) -> Dialler {
        if self.config.local < self.config.peer {
            Dialler::Local
        } else {
            Dialler::Remote
        }
    }

    fn on_sync(&mut self, now: Instant, wait: Duration) {
        let ready = match self.state {
            State::Waiting { .. } => true,
            // The initiator leaves this state before it asks.
            State::Silent { until } => !self.config.is_initiator && now + GAP_TOLERANCE >= until,
            State::Armed { .. } | State::Punching(_) | State::Direct(_) => false,
        };
        if ready {
            self.refusals = 0;
            self.state = State::Armed {
                at: now + wait.min(LONGEST_WAIT),
            };
        }
    }

    /// Asks again soon. After too many refusals, the timeout of the request ends the round.
    fn on_busy(&mut self, now: Instant) {
        if let State::Waiting { until: Some(_) } = self.state
            && self.refusals < MAX_REFUSED
        {
            self.refusals += 1;
            self.state = State::Silent {
                until: now + BUSY_RETRY_DELAY,
            };
        }
    }

    fn on_punch(&mut self, now: Instant, from: SocketAddr, out: &mut Vec<Action>) {
        let from = canonical(from);
        // The peer may choose the port, never the host.
        if !self
            .config
            .targets
            .iter()
            .any(|target| target.ip() == from.ip())
        {
            return;
        }
        let mut round = match self.state {
            State::Punching(round) => round,
            // The punch came through before this node sent one, so an answer will too.
            State::Waiting { .. } | State::Armed { .. } => Round::new(now),
            // Between rounds nothing is sent, and a connection needs no punches.
            State::Silent { .. } | State::Direct(_) => return,
        };
        if round.received.is_none() {
            round.received = Some((from, now));
            out.extend([Action::Punch { to: from }; REPLY_PUNCHES]);
            self.last_sent = Some(now);
            if self.preferred() == Dialler::Local {
                round.dialled = true;
                out.push(Action::Dial { to: from });
            }
        }
        self.state = State::Punching(round);
    }

    /// A newer connection of the same side replaces the older one. The driver closes the connection
    /// that is not in use.
    fn on_connected(&mut self, by: Dialler) {
        if self.state != State::Direct(self.preferred()) {
            self.failed_rounds = 0;
            self.state = State::Direct(by);
        }
    }

    fn on_network_change(&mut self, now: Instant, out: &mut Vec<Action>) {
        if self.is_direct() {
            // If the connection does not survive the change, its end is reported.
            return;
        }
        self.stop_dial(out);
        self.failed_rounds = 0;
        // Routers of the previous network do not matter any more.
        self.last_sent = None;
        self.pause(now, ROUND_GAP);
    }

    fn on_timeout(&mut self, now: Instant, out: &mut Vec<Action>) {
        match self.state {
            State::Waiting { until: Some(until) } if until <= now => self.fail_round(now, out),
            State::Armed { at } if at <= now => {
                self.state = State::Punching(Round::new(now));
                self.on_timeout(now, out);
            }
            State::Punching(round) if round.ends() <= now => self.fail_round(now, out),
            State::Punching(round) => self.continue_round(now, round, out),
            State::Silent { until } if until <= now && self.config.is_initiator => {
                out.push(Action::RequestSync);
                self.state = State::Waiting {
                    until: Some(now + SYNC_TIMEOUT),
                };
            }
            State::Waiting { .. }
            | State::Armed { .. }
            | State::Silent { .. }
            | State::Direct(_) => {}
        }
    }

    /// Sends due punches, and dials when it is time.
    fn continue_round(&mut self, now: Instant, mut round: Round, out: &mut Vec<Action>) {
        if round.is_due(now) {
            match round.received {
                Some((to, _)) => out.push(Action::Punch { to }),
                None => out.extend(self.config.targets.iter().map(|&to| Action::Punch { to })),
            }
            self.last_sent = Some(now);
            round.skip_to(now);
        }
        if let (Some(at), Some((to, _))) = (round.dials_at(), round.received)
            && at <= now
        {
            round.dialled = true;
            out.push(Action::Dial { to });
        }
        self.state = State::Punching(round);
    }

    fn fail_round(&mut self, now: Instant, out: &mut Vec<Action>) {
        self.stop_dial(out);
        out.push(Action::RoundFailed);
        self.failed_rounds += 1;
        self.refusals = 0;
        // A stopped handshake may have sent packets until now.
        self.last_sent = Some(now);
        if self.failed_rounds >= MAX_ROUNDS {
            self.failed_rounds = 0;
            self.pause(now, FAILURE_BACKOFF);
        } else {
            self.pause(now, ROUND_GAP);
        }
    }

    fn stop_dial(&self, out: &mut Vec<Action>) {
        if let State::Punching(Round { dialled: true, .. }) = self.state {
            out.push(Action::StopDial);
        }
    }

    /// No packets until `pause` after the last one.
    fn pause(&mut self, now: Instant, pause: Duration) {
        let until = self
            .last_sent
            .map_or(now, |last_sent| (last_sent + pause).max(now));
        self.state = State::Silent { until };
    }
}

#[cfg(test)]
mod tests;
