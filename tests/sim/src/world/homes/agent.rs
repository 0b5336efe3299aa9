//! Drives the NAT agents: sends their requests through the NATs, and passes answers and timeouts
//! back.

use std::net::SocketAddr;

use kad_core::{Duration, Instant, NodeId};
use kad_net::nat::agent::{Action, Connection, Event, NoAnswer, Response, delegated};
use kad_net::nat::dial_back::{CHECK_BYTES, Probe};
use kad_net::nat::model::PORT;
use kad_net::nat::observation::Family;
use kad_net::nat::punch;
use kad_net::nat::relay::{CircuitId, RelayStats};
use kad_net::wire::nat::{NatRequest, NatResponse};

use super::World;
use super::packet::Packet;
use crate::nat::{Mode, host};
use crate::world::SimEvent;

/// Interval at which an agent that needs peers learns of the open connections.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// Interval at which other agents learn of the open connections. The transport has one interval for
/// all agents.
const IDLE_TICK: Duration = Duration::from_secs(60);

/// Timeout of requests, as in the transport.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of CHECK and RESERVE, as in the transport.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(9);

/// A request that waits for its answer.
pub(super) struct Pending {
    peer: NodeId,
    request: NatRequest,
    pub(super) until: Instant,
    requester: Requester,
}

/// The consumer of a response.
#[derive(Clone, Copy)]
pub(super) enum Requester {
    Agent,
    /// A client that asked for a check: its number, its port and the id of its request.
    Client(u32, u16, u64),
    Meeting(u32),
}

impl World {
    /// Passes the open connections to an agent.
    pub(in crate::world) fn on_tick(&mut self, number: u32, epoch: u32) {
        if self.nodes[number as usize].epoch != epoch {
            return;
        }
        let pool = &self.pools[number as usize];
        let now = self.now;
        let idle = self.links.idle;
        let home = &mut self.homes[number as usize];
        home.dialled.retain(|peer| pool.has(*peer, now, idle));
        let mut dialled: Vec<u32> = home.dialled.iter().copied().collect();
        self.rng.shuffle(&mut dialled);
        let connection = |peer| self.connection(number, peer, (host(peer), PORT).into());
        let open = dialled.into_iter().map(connection).collect();
        let routes = vec![Family::V4];
        self.feed_agent(number, Event::Connections { open, routes });
        let needs_peers = self.homes[number as usize].agent.needs_peers(now);
        self.schedule_tick(number, if needs_peers { TICK } else { IDLE_TICK });
    }

    pub(super) fn schedule_tick(&mut self, number: u32, after: Duration) {
        let epoch = self.nodes[number as usize].epoch;
        self.queue.push(
            self.now + after,
            SimEvent::Tick {
                node: number,
                epoch,
            },
        );
    }

    /// The connection of a node to a peer that it sees at this address.
    fn connection(&mut self, number: u32, peer: u32, address: SocketAddr) -> Connection {
        let [own, other] = [number, peer].map(|number| self.nodes[number as usize].address);
        Connection {
            peer: self.nodes[peer as usize].id,
            id: u64::from(self.nodes[peer as usize].epoch),
            address,
            dialled: self.homes[number as usize].dialled.contains(&peer),
            rtt: 2 * self.one_way(own, other),
            is_relayed: false,
            in_both_families: false,
        }
    }

    /// A node has a connection that it has opened itself.
    pub(super) fn record_dialled(&mut self, by: u32, to: u32) {
        self.homes[by as usize].dialled.insert(to);
    }

    /// Opens a connection without a request, so that the agent can ask the peer for the observed
    /// address.
    pub(in crate::world) fn dial(&mut self, by: u32, to: u32) {
        if self.leaves(by, to, PORT).is_some() {
            self.traffic.dials += 1;
            self.record_connection(by, to);
            self.record_dialled(by, to);
        }
    }

    /// A peer has connected to a node.
    pub(super) fn on_inbound_connection(&mut self, to: u32, by: u32) {
        let from = SocketAddr::from((host(by), PORT));
        let is_unsolicited = self.is_unsolicited(to, from);
        self.feed_agent(
            to,
            Event::InboundConnection {
                from,
                is_unsolicited,
            },
        );
    }

    pub(super) fn record_contacted(&mut self, from: u32, to: u32) {
        let contacted = &mut self.homes[from as usize].contacted;
        contacted.insert(self.now, host(to).into());
    }

    /// Whether a node has sent nothing to a host lately.
    pub(super) fn is_unsolicited(&self, number: u32, address: SocketAddr) -> bool {
        !self.homes[number as usize]
            .contacted
            .contains(self.now, address.ip())
    }

    /// Passes an event to the agent of a node, and carries out its actions.
    pub(super) fn feed_agent(&mut self, number: u32, event: Event) {
        let mut out = Vec::new();
        let home = &mut self.homes[number as usize];
        home.agent
            .handle(self.now, Some(&mut home.relay), event, &mut out);
        self.perform(number, out);
    }

    fn perform(&mut self, number: u32, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Request { peer, request } => {
                    self.request(number, peer, request, Requester::Agent);
                }
                Action::Reserve { relay, .. } => {
                    self.request(number, relay, NatRequest::Reserve, Requester::Agent);
                }
                Action::Probe(Probe { to, nonce }) => {
                    self.send_packet_to(number, to, Packet::Probe { nonce });
                }
                Action::Mode(mode) => self.change_mode(number, mode),
                Action::Claimed { .. }
                | Action::Discard { .. }
                | Action::NetworkChanged
                | Action::EnteredGlobalScope => {}
            }
        }
        let home = &mut self.homes[number as usize];
        let RelayStats {
            reservations,
            circuits,
            ..
        } = home.relay.stats();
        home.served.most_reservations = home.served.most_reservations.max(reservations);
        home.served.most_circuits = home.served.most_circuits.max(circuits);
        self.arm_home(number);
    }

    fn change_mode(&mut self, number: u32, mode: Mode) {
        self.trace
            .fold(u64::from(number) << 1 | u64::from(mode == Mode::Server));
        self.set_node_mode(number, mode);
        let now = self.now;
        let served = &mut self.homes[number as usize].served;
        served.changes += 1;
        match mode {
            Mode::Server => drop(served.server.get_or_insert(now)),
            Mode::Client => served.client = Some(now),
        }
    }

    /// Sends a request to a peer, at the source port of its latest packet.
    pub(super) fn request(
        &mut self,
        by: u32,
        peer: NodeId,
        request: NatRequest,
        requester: Requester,
    ) {
        let timeout = match request {
            NatRequest::Check { .. } | NatRequest::Reserve => LONG_REQUEST_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        let until = self.now + timeout;
        let home = &mut self.homes[by as usize];
        home.next_request += 1;
        let id = home.next_request;
        let pending = Pending {
            peer,
            request: request.clone(),
            until,
            requester,
        };
        home.pending.insert(id, pending);
        if let Some(&to) = self.numbers.get(&peer) {
            let is_open = self.pools[by as usize].has(to, self.now, self.links.idle);
            let port = self.port_of(to, by, is_open);
            let request = Box::new(request);
            self.send_packet(by, to, port, Packet::Request { id, request });
        }
        self.arm_home(by);
    }

    /// Ends the requests of a node that had no answer in time.
    pub(super) fn expire_requests(&mut self, number: u32) {
        let pending = &self.homes[number as usize].pending;
        let due = pending
            .iter()
            .filter(|(_, request)| request.until <= self.now);
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_request(number, id, Err(NoAnswer::NoResponse));
        }
    }

    pub(super) fn end_request(
        &mut self,
        number: u32,
        id: u64,
        answer: Result<NatResponse, NoAnswer>,
    ) {
        let Some(ended) = self.homes[number as usize].pending.remove(&id) else {
            return;
        };
        match ended.requester {
            Requester::Agent => {}
            Requester::Client(client, port, id) => {
                let answer = Box::new(delegated(&answer));
                self.send_packet(number, client, port, Packet::Response { id, answer });
            }
            Requester::Meeting(meeting) => {
                return self.on_relay_answer(number, meeting, ended.peer, &ended.request, answer);
            }
        }
        self.feed_agent(
            number,
            Event::Answered {
                peer: ended.peer,
                request: ended.request,
                answer,
            },
        );
    }

    /// Answers a request of another node, which is seen at this address.
    pub(super) fn on_request_for_agent(
        &mut self,
        from: u32,
        observed: SocketAddr,
        to: u32,
        id: u64,
        request: &NatRequest,
    ) {
        let answer = match *request {
            NatRequest::Incoming {
                circuit,
                from_host,
                observed,
                ..
            } => {
                self.on_circuit(from, circuit, (from_host, observed));
                NatResponse::Done
            }
            NatRequest::Sync { circuit, wait } => {
                if let Some(meeting) = self.meeting_at(from, circuit) {
                    self.feed_punch(to, meeting, punch::Event::Sync { wait });
                }
                NatResponse::Done
            }
            _ => {
                let mut out = Vec::new();
                let from_peer = self.connection(to, from, observed);
                let home = &mut self.homes[to as usize];
                let relay = Some(&mut home.relay);
                let response =
                    home.agent
                        .answer(self.now, relay, &from_peer, request, CHECK_BYTES, &mut out);
                if let Response::Ready(NatResponse::Opened { circuit, .. }) = response {
                    self.record_circuit(from, id, to, circuit);
                }
                self.perform(to, out);
                match response {
                    Response::Ready(answer) => answer,
                    Response::AskTarget { target, request } => {
                        return self.request(
                            to,
                            target,
                            request,
                            Requester::Client(from, observed.port(), id),
                        );
                    }
                }
            }
        };
        let answer = Box::new(answer);
        self.send_packet(to, from, observed.port(), Packet::Response { id, answer });
    }

    /// A relay has opened a circuit for a request.
    fn record_circuit(&mut self, from: u32, request: u64, relay: u32, circuit: CircuitId) {
        let pending = self.homes[from as usize].pending.get(&request);
        let requester = pending.map(|request| request.requester);
        let home = &mut self.homes[relay as usize];
        home.served.circuits += 1;
        if let Some(Requester::Meeting(meeting)) = requester {
            home.circuits.insert(circuit, meeting);
        }
    }
}
