//! Connection attempts: direct if the target is reachable, otherwise through a relay with hole punching in parallel.
//!
//! ```text
//! dialler ─OPEN──► relay ──► both have a session ──► a handshake and the first request through it ──► CANDIDATES known
//!                                                                                                     │
//!                  both ◄──GO── relay ◄──MEET── dialler ◄────── a state machine at each end ◄─────────┘
//! ```

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, NodeId};
use kad_net::nat::agent::NoAnswer;
use kad_net::nat::model::PORT;
use kad_net::nat::punch::{Dialler, Event};
use kad_net::nat::relay::CircuitId;
use kad_net::wire::nat::{NatRequest, NatResponse};

use super::World;
use super::agent::For;
use super::words::{Flight, Word};
use crate::nat::{Meeting, Mode, host};
use crate::world::SimEvent;

/// The head start of a direct dial before relays are tried as well.
const ALONE: Duration = Duration::from_millis(500);

/// The first time that a datagram of a handshake waits for an answer; then twice as long, and so on.
const RESEND: Duration = Duration::from_millis(300);

/// The longest of these.
const RESEND_AT_MOST: Duration = Duration::from_secs(5);

/// Application traffic on a relayed path: 32 datagrams, 100 ms apart.
const DATAGRAMS: u32 = 32;
const BETWEEN: Duration = Duration::from_millis(100);

/// Bytes of a full QUIC packet, and with the relay's header.
const FULL: u16 = 1_209;

/// Applications without a direct path disconnect after three rounds of hole punching.
const HANG_UP: Duration = Duration::from_secs(150);

/// The stage of a relayed connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Asking,
    Shaking,
    Requesting,
    Talking,
}

/// The state of a connection attempt.
pub(in crate::world) struct Talk {
    /// Relays that the peer record names, and how many of them were asked.
    relays: Vec<u32>,
    asked: usize,
    stage: Stage,
    pub(super) session: Option<(u32, CircuitId)>,
    /// The observed addresses that the relay reported to each end: the peer's and its own.
    pub(super) told: [Option<(IpAddr, SocketAddr)>; 2],
}

/// A deferred step of a connection attempt.
#[derive(Debug, Clone, Copy)]
pub(in crate::world) enum Errand {
    Impatient,
    Resend {
        asking: bool,
        after: Duration,
    },
    Redial {
        node: u32,
        to: SocketAddr,
        after: Duration,
    },
    Data {
        left: u32,
    },
    HangUp,
}

impl World {
    /// Connects a node to another, using the address and relay reservations in the target's peer record. Returns the
    /// index of the attempt in [`meetings`](Self::meetings).
    ///
    /// # Panics
    /// If one of them has not been [settled](Self::settle): a bug of the experiment.
    pub fn connect(&mut self, from: usize, to: usize) -> usize {
        let peer_record = &self.homes[to];
        let relays = peer_record.agent.relays();
        let relays = relays.filter_map(|(id, ..)| self.numbers.get(&id).copied());
        let talk = Talk {
            relays: relays.collect(),
            asked: 0,
            stage: Stage::Asking,
            session: None,
            told: [None; 2],
        };
        let verified = peer_record.agent.reachable().next();
        let chosen = (self.mode(to) == Mode::Server).then(|| SocketAddr::from((host(to as u32), PORT)));
        let leg = self.homes[from].relay.address_of(self.nodes[to].id);
        let number = self.meetings.len();
        self.meetings.push(Meeting {
            from,
            to,
            began: self.now,
            first_byte: None,
            relayed: false,
            direct: None,
            refused: 0,
            missed: 0,
            round_trip: Duration::ZERO,
        });
        self.talks.push(talk);
        let meeting = number as u32;
        // A target with a reservation at the initiator is dialled over the path of that connection.
        if let Some(address) = verified.or(chosen).or(leg) {
            self.post_to(from as u32, address, Word::Initial { meeting });
            self.later(meeting, ALONE, Errand::Impatient);
        } else {
            self.ask_relay(meeting);
        }
        number
    }

    pub(super) fn later(&mut self, meeting: u32, after: Duration, errand: Errand) {
        self.queue
            .push(self.now + after, SimEvent::Errand { meeting, errand });
    }

    pub(super) fn ends(&self, meeting: u32) -> [u32; 2] {
        let it = &self.meetings[meeting as usize];
        [it.from as u32, it.to as u32]
    }

    fn ask_relay(&mut self, meeting: u32) {
        let [from, to] = self.ends(meeting);
        let talk = &mut self.talks[meeting as usize];
        while let Some(&relay) = talk.relays.get(talk.asked) {
            talk.asked += 1;
            if relay != from {
                let to = self.nodes[to as usize].id;
                self.request_of(from, relay, NatRequest::Open { to }, For::Meeting(meeting));
                self.later(meeting, 2 * ALONE, Errand::Impatient);
                return;
            }
        }
    }

    pub(in crate::world) fn on_errand(&mut self, meeting: u32, errand: Errand) {
        let [from, to] = self.ends(meeting);
        let stage = self.talks[meeting as usize].stage;
        match errand {
            Errand::Impatient => {
                let it = &mut self.meetings[meeting as usize];
                if it.direct.is_none() && stage == Stage::Asking {
                    // On the first call no relay has been tried, so none has failed.
                    it.refused += u32::from(self.talks[meeting as usize].asked > 0);
                    self.ask_relay(meeting);
                }
            }
            Errand::Resend { asking, after } => {
                let flight = match (asking, stage) {
                    (false, Stage::Shaking) => Flight::Initial,
                    (true, Stage::Requesting) => Flight::Request,
                    _ => return,
                };
                self.send_flight(from, meeting, flight);
                if after < RESEND_AT_MOST {
                    let after = after * 2;
                    self.later(meeting, after, Errand::Resend { asking, after });
                }
            }
            Errand::Redial { node, to, after } => {
                let attempts = &self.homes[node as usize].attempts;
                if attempts.get(&meeting).is_some_and(|attempt| attempt.dialling) {
                    self.post_to(node, to, Word::Initial { meeting });
                    let after = after * 2;
                    self.later(meeting, after, Errand::Redial { node, to, after });
                }
            }
            Errand::Data { left } => {
                if self.meetings[meeting as usize].direct.is_none() && left > 0 {
                    self.send_flight(from, meeting, Flight::Data);
                    self.later(meeting, BETWEEN, Errand::Data { left: left - 1 });
                }
            }
            Errand::HangUp => {
                for end in [from, to] {
                    self.homes[end as usize].attempts.remove(&meeting);
                }
                if let Some((relay, session)) = self.talks[meeting as usize].session.take() {
                    self.request_of(from, relay, NatRequest::Close { session }, For::Agent);
                }
            }
        }
    }

    pub(super) fn request_of(&mut self, by: u32, to: u32, request: NatRequest, for_whom: For) {
        let peer = self.nodes[to as usize].id;
        self.request(by, peer, request, for_whom);
    }

    /// The connection attempt of a session at a relay.
    pub(super) fn meeting_at(&self, relay: u32, session: CircuitId) -> Option<u32> {
        self.homes[relay as usize].sessions.get(&session).copied()
    }

    /// Handles a relay's notification of a session, with the observed addresses of the peer and of the node.
    pub(super) fn on_session(&mut self, relay: u32, session: CircuitId, told: (IpAddr, SocketAddr)) {
        if let Some(meeting) = self.meeting_at(relay, session) {
            self.talks[meeting as usize].told[1] = Some(told);
        }
    }

    /// A relay has answered OPEN or MEET.
    pub(super) fn on_meeting_answer(
        &mut self,
        at: u32,
        meeting: u32,
        relay: NodeId,
        request: &NatRequest,
        answer: Result<NatResponse, NoAnswer>,
    ) {
        let (Some(&relay), is_asking) = (
            self.numbers.get(&relay),
            self.talks[meeting as usize].stage == Stage::Asking,
        ) else {
            return;
        };
        match answer {
            Ok(NatResponse::Opened {
                session,
                peer_host,
                observed: seen,
                ..
            }) if is_asking => {
                let talk = &mut self.talks[meeting as usize];
                talk.told[0] = Some((peer_host, seen));
                (talk.stage, talk.session) = (Stage::Shaking, Some((relay, session)));
                self.measure(meeting, relay);
                self.send_flight(at, meeting, Flight::Initial);
                let (asking, after) = (false, RESEND);
                self.later(meeting, after, Errand::Resend { asking, after });
                self.later(meeting, HANG_UP, Errand::HangUp);
            }
            // Another relay was faster.
            Ok(NatResponse::Opened { session, .. }) => {
                self.request_of(at, relay, NatRequest::Close { session }, For::Agent);
            }
            Ok(NatResponse::Sync { wait }) => self.tell_attempt(at, meeting, Event::Sync { wait }),
            Err(NoAnswer::Refused(_)) if matches!(request, NatRequest::SyncRequest { .. }) => {
                self.tell_attempt(at, meeting, Event::Busy);
            }
            // After silence the next relay was asked already.
            Err(NoAnswer::Refused(_)) if is_asking => {
                self.meetings[meeting as usize].refused += 1;
                self.ask_relay(meeting);
            }
            _ => {}
        }
    }

    /// One end sends something to the other through the relay.
    fn send_flight(&mut self, from: u32, meeting: u32, flight: Flight) {
        let Some((relay, session)) = self.talks[meeting as usize].session else {
            return;
        };
        let word = Word::Relay {
            meeting,
            session,
            bytes: FULL,
            flight,
        };
        self.post(from, relay, PORT, word);
    }

    pub(super) fn on_meeting(&mut self, seen: SocketAddr, to: u32, word: Word) {
        match word {
            Word::Relay {
                meeting,
                session,
                bytes,
                flight,
            } => {
                if self.ends(meeting).contains(&to) {
                    return self.on_flight(to, meeting, flight);
                }
                let relay = &mut self.homes[to as usize].relay;
                if let Ok(other) = relay.forward(self.now, session, seen, bytes.into()) {
                    self.post_to(to, other, word);
                }
            }
            Word::Punch { meeting } => self.tell_attempt(to, meeting, Event::PunchReceived { from: seen }),
            Word::Initial { meeting } => {
                self.tell_attempt(to, meeting, Event::HandshakeReceived);
                self.post_to(to, seen, Word::Answer { meeting });
            }
            Word::Answer { meeting } => self.on_answer(seen, to, meeting),
            Word::Finished { meeting } => {
                self.tell_attempt(to, meeting, Event::Connected { by: Dialler::Remote });
            }
            _ => {}
        }
    }

    /// How long it takes through a relay from one end to the other and back.
    fn measure(&mut self, meeting: u32, relay: u32) {
        let [from, to] = self.ends(meeting);
        let address = |number: u32| self.nodes[number as usize].address;
        let (from, relay, to) = (address(from), address(relay), address(to));
        let one_way = self.one_way(from, relay) + self.one_way(relay, to);
        self.meetings[meeting as usize].round_trip = 2 * one_way;
    }

    /// Something came through the relay.
    fn on_flight(&mut self, at: u32, meeting: u32, flight: Flight) {
        let stage = self.talks[meeting as usize].stage;
        match flight {
            Flight::Initial => self.send_flight(at, meeting, Flight::Answer),
            Flight::Answer if stage == Stage::Shaking => {
                self.talks[meeting as usize].stage = Stage::Requesting;
                self.send_flight(at, meeting, Flight::Request);
                let (asking, after) = (true, RESEND);
                self.later(meeting, after, Errand::Resend { asking, after });
            }
            Flight::Request => {
                self.send_flight(at, meeting, Flight::Reply);
                self.attempt(at, meeting, false);
            }
            Flight::Reply if stage == Stage::Requesting => {
                self.talks[meeting as usize].stage = Stage::Talking;
                let it = &mut self.meetings[meeting as usize];
                if it.first_byte.is_none() {
                    (it.first_byte, it.relayed) = (Some(self.now), true);
                }
                self.later(meeting, BETWEEN, Errand::Data { left: DATAGRAMS });
                if self.attempt(at, meeting, true) {
                    self.ask_to_meet(at, meeting);
                }
            }
            Flight::Answer | Flight::Reply | Flight::Data => {}
        }
    }
}
