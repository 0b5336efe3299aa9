//! Connection attempts: direct if the target is reachable, otherwise through a relay with hole
//! punching in parallel.
//!
//! ```text
//! dialler ─OPEN─► relay ─► both have a circuit ─► a handshake and the first request through it ─► CANDIDATES known
//!                                                                                                    │
//!           both ◄─SYNC─ relay ◄─SYNC_REQUEST─ dialler ◄────── a state machine at each end ◄─────────┘
//! ```

use std::net::{IpAddr, SocketAddr};

use kad_core::{Duration, NodeId};
use kad_net::nat::agent::NoAnswer;
use kad_net::nat::model::PORT;
use kad_net::nat::punch::{Dialler, Event};
use kad_net::nat::relay::CircuitId;
use kad_net::wire::nat::{NatRequest, NatResponse};

use super::World;
use super::agent::Requester;
use super::packet::{Flight, Packet};
use crate::nat::{Meeting, Mode, host};
use crate::world::SimEvent;

/// The head start of a direct dial before relays are tried as well.
const DIRECT_HEAD_START: Duration = Duration::from_millis(500);

/// Delay before a datagram of a handshake is sent again; it doubles each time.
const RESEND_DELAY: Duration = Duration::from_millis(300);

/// The delay at which retransmissions end.
const RESEND_DELAY_LIMIT: Duration = Duration::from_secs(5);

/// Application traffic on a relayed path: 32 datagrams, 100 ms apart.
const DATAGRAMS: u32 = 32;
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(100);

/// Bytes of a full QUIC packet, and with the relay's header.
const PACKET_BYTES: u16 = 1_209;

/// Applications without a direct path disconnect after three rounds of hole punching.
const CLOSE_DELAY: Duration = Duration::from_secs(150);

/// The stage of a relayed connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Opening,
    Handshaking,
    Requesting,
    Established,
}

/// The state of a connection attempt.
pub(in crate::world) struct ConnectState {
    /// Relays that the peer record names, and how many of them were asked.
    relays: Vec<u32>,
    asked: usize,
    stage: Stage,
    pub(super) circuit: Option<(u32, CircuitId)>,
    /// The observed addresses that the relay reported to each end: the peer's and its own.
    pub(super) observed: [Option<(IpAddr, SocketAddr)>; 2],
}

/// A deferred step of a connection attempt.
#[derive(Debug, Clone, Copy)]
pub(in crate::world) enum ConnectStep {
    TryNextRelay,
    Resend {
        is_request: bool,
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
    Close,
}

impl World {
    /// Connects a node to another, using the address and relay reservations in the target's peer
    /// record. Returns the index of the attempt in [`meetings`](Self::meetings).
    ///
    /// # Panics
    /// If one of them has not been [settled](Self::settle): a bug of the experiment.
    pub fn connect(&mut self, from: usize, to: usize) -> usize {
        let peer_record = &self.homes[to];
        let relays = peer_record.agent.relays();
        let relays = relays.filter_map(|(id, ..)| self.numbers.get(&id).copied());
        let state = ConnectState {
            relays: relays.collect(),
            asked: 0,
            stage: Stage::Opening,
            circuit: None,
            observed: [None; 2],
        };
        let verified = peer_record.agent.reachable().next();
        let chosen =
            (self.mode(to) == Mode::Server).then(|| SocketAddr::from((host(to as u32), PORT)));
        let reserved = self.homes[from].relay.address_of(self.nodes[to].id);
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
        self.connect_states.push(state);
        let meeting = number as u32;
        // A target with a reservation at the initiator is dialled over the path of that connection.
        if let Some(address) = verified.or(chosen).or(reserved) {
            self.send_packet_to(from as u32, address, Packet::Initial { meeting });
            self.schedule(meeting, DIRECT_HEAD_START, ConnectStep::TryNextRelay);
        } else {
            self.ask_relay(meeting);
        }
        number
    }

    pub(super) fn schedule(&mut self, meeting: u32, after: Duration, step: ConnectStep) {
        self.queue
            .push(self.now + after, SimEvent::ConnectStep { meeting, step });
    }

    pub(super) fn ends(&self, meeting: u32) -> [u32; 2] {
        let it = &self.meetings[meeting as usize];
        [it.from as u32, it.to as u32]
    }

    fn ask_relay(&mut self, meeting: u32) {
        let [from, to] = self.ends(meeting);
        let state = &mut self.connect_states[meeting as usize];
        while let Some(&relay) = state.relays.get(state.asked) {
            state.asked += 1;
            if relay != from {
                let to = self.nodes[to as usize].id;
                self.request_node(
                    from,
                    relay,
                    NatRequest::Open { to },
                    Requester::Meeting(meeting),
                );
                self.schedule(meeting, 2 * DIRECT_HEAD_START, ConnectStep::TryNextRelay);
                return;
            }
        }
    }

    pub(in crate::world) fn on_connect_step(&mut self, meeting: u32, step: ConnectStep) {
        let [from, to] = self.ends(meeting);
        let stage = self.connect_states[meeting as usize].stage;
        match step {
            ConnectStep::TryNextRelay => {
                let it = &mut self.meetings[meeting as usize];
                if it.direct.is_none() && stage == Stage::Opening {
                    // On the first call no relay has been tried, so none has failed.
                    it.refused += u32::from(self.connect_states[meeting as usize].asked > 0);
                    self.ask_relay(meeting);
                }
            }
            ConnectStep::Resend { is_request, after } => {
                let flight = match (is_request, stage) {
                    (false, Stage::Handshaking) => Flight::Initial,
                    (true, Stage::Requesting) => Flight::Request,
                    _ => return,
                };
                self.send_flight(from, meeting, flight);
                if after < RESEND_DELAY_LIMIT {
                    let after = after * 2;
                    self.schedule(meeting, after, ConnectStep::Resend { is_request, after });
                }
            }
            ConnectStep::Redial { node, to, after } => {
                let attempts = &self.homes[node as usize].attempts;
                if attempts
                    .get(&meeting)
                    .is_some_and(|attempt| attempt.dialling)
                {
                    self.send_packet_to(node, to, Packet::Initial { meeting });
                    let after = after * 2;
                    self.schedule(meeting, after, ConnectStep::Redial { node, to, after });
                }
            }
            ConnectStep::Data { left } => {
                if self.meetings[meeting as usize].direct.is_none() && left > 0 {
                    self.send_flight(from, meeting, Flight::Data);
                    self.schedule(
                        meeting,
                        DATAGRAM_INTERVAL,
                        ConnectStep::Data { left: left - 1 },
                    );
                }
            }
            ConnectStep::Close => {
                for end in [from, to] {
                    self.homes[end as usize].attempts.remove(&meeting);
                }
                if let Some((relay, circuit)) = self.connect_states[meeting as usize].circuit.take()
                {
                    self.request_node(from, relay, NatRequest::Close { circuit }, Requester::Agent);
                }
            }
        }
    }

    pub(super) fn request_node(
        &mut self,
        by: u32,
        to: u32,
        request: NatRequest,
        requester: Requester,
    ) {
        let peer = self.nodes[to as usize].id;
        self.request(by, peer, request, requester);
    }

    /// The connection attempt of a circuit at a relay.
    pub(super) fn meeting_at(&self, relay: u32, circuit: CircuitId) -> Option<u32> {
        self.homes[relay as usize].circuits.get(&circuit).copied()
    }

    /// Handles a relay's notification of a circuit, with the observed addresses of the peer and of
    /// the node.
    pub(super) fn on_circuit(
        &mut self,
        relay: u32,
        circuit: CircuitId,
        observed: (IpAddr, SocketAddr),
    ) {
        if let Some(meeting) = self.meeting_at(relay, circuit) {
            self.connect_states[meeting as usize].observed[1] = Some(observed);
        }
    }

    /// A relay has answered OPEN or SYNC_REQUEST.
    pub(super) fn on_relay_answer(
        &mut self,
        node: u32,
        meeting: u32,
        relay: NodeId,
        request: &NatRequest,
        answer: Result<NatResponse, NoAnswer>,
    ) {
        let (Some(&relay), is_opening) = (
            self.numbers.get(&relay),
            self.connect_states[meeting as usize].stage == Stage::Opening,
        ) else {
            return;
        };
        match answer {
            Ok(NatResponse::Opened {
                circuit,
                peer_host,
                observed,
                ..
            }) if is_opening => {
                let state = &mut self.connect_states[meeting as usize];
                state.observed[0] = Some((peer_host, observed));
                state.stage = Stage::Handshaking;
                state.circuit = Some((relay, circuit));
                self.record_round_trip(meeting, relay);
                self.send_flight(node, meeting, Flight::Initial);
                let is_request = false;
                let after = RESEND_DELAY;
                self.schedule(meeting, after, ConnectStep::Resend { is_request, after });
                self.schedule(meeting, CLOSE_DELAY, ConnectStep::Close);
            }
            // Another relay was faster.
            Ok(NatResponse::Opened { circuit, .. }) => {
                self.request_node(node, relay, NatRequest::Close { circuit }, Requester::Agent);
            }
            Ok(NatResponse::Sync { wait }) => self.feed_punch(node, meeting, Event::Sync { wait }),
            Err(NoAnswer::Refused(_)) if matches!(request, NatRequest::SyncRequest { .. }) => {
                self.feed_punch(node, meeting, Event::Busy);
            }
            // After silence the next relay was asked already.
            Err(NoAnswer::Refused(_)) if is_opening => {
                self.meetings[meeting as usize].refused += 1;
                self.ask_relay(meeting);
            }
            _ => {}
        }
    }

    /// Sends a datagram to the other end through the relay.
    fn send_flight(&mut self, from: u32, meeting: u32, flight: Flight) {
        let Some((relay, circuit)) = self.connect_states[meeting as usize].circuit else {
            return;
        };
        let packet = Packet::Relay {
            meeting,
            circuit,
            bytes: PACKET_BYTES,
            flight,
        };
        self.send_packet(from, relay, PORT, packet);
    }

    pub(super) fn on_connect_packet(&mut self, source: SocketAddr, to: u32, packet: Packet) {
        match packet {
            Packet::Relay {
                meeting,
                circuit,
                bytes,
                flight,
            } => {
                if self.ends(meeting).contains(&to) {
                    return self.on_flight(to, meeting, flight);
                }
                let relay = &mut self.homes[to as usize].relay;
                if let Ok(other) = relay.forward(self.now, circuit, source, bytes.into()) {
                    self.send_packet_to(to, other, packet);
                }
            }
            Packet::Punch { meeting } => {
                self.feed_punch(to, meeting, Event::PunchReceived { from: source });
            }
            Packet::Initial { meeting } => {
                self.feed_punch(to, meeting, Event::HandshakeReceived);
                self.send_packet_to(to, source, Packet::Answer { meeting });
            }
            Packet::Answer { meeting } => self.on_answer(source, to, meeting),
            Packet::Finished { meeting } => {
                self.feed_punch(
                    to,
                    meeting,
                    Event::Connected {
                        by: Dialler::Remote,
                    },
                );
            }
            _ => {}
        }
    }

    /// Records the round-trip time between the two ends through a relay.
    fn record_round_trip(&mut self, meeting: u32, relay: u32) {
        let [from, to] = self.ends(meeting);
        let address = |number: u32| self.nodes[number as usize].address;
        let from = address(from);
        let relay = address(relay);
        let to = address(to);
        let one_way = self.one_way(from, relay) + self.one_way(relay, to);
        self.meetings[meeting as usize].round_trip = 2 * one_way;
    }

    /// Handles a datagram that came through the relay.
    fn on_flight(&mut self, node: u32, meeting: u32, flight: Flight) {
        let stage = self.connect_states[meeting as usize].stage;
        match flight {
            Flight::Initial => self.send_flight(node, meeting, Flight::Answer),
            Flight::Answer if stage == Stage::Handshaking => {
                self.connect_states[meeting as usize].stage = Stage::Requesting;
                self.send_flight(node, meeting, Flight::Request);
                let is_request = true;
                let after = RESEND_DELAY;
                self.schedule(meeting, after, ConnectStep::Resend { is_request, after });
            }
            Flight::Request => {
                self.send_flight(node, meeting, Flight::Reply);
                self.start_punch(node, meeting, false);
            }
            Flight::Reply if stage == Stage::Requesting => {
                self.connect_states[meeting as usize].stage = Stage::Established;
                let it = &mut self.meetings[meeting as usize];
                if it.first_byte.is_none() {
                    it.first_byte = Some(self.now);
                    it.relayed = true;
                }
                self.schedule(
                    meeting,
                    DATAGRAM_INTERVAL,
                    ConnectStep::Data { left: DATAGRAMS },
                );
                if self.start_punch(node, meeting, true) {
                    self.request_sync(node, meeting);
                }
            }
            Flight::Answer | Flight::Reply | Flight::Data => {}
        }
    }
}
