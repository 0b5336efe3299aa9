//! Drives the NAT agents: sends their requests through the NATs, and passes answers and timeouts back.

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
use super::words::Word;
use crate::nat::{Mode, host};
use crate::world::SimEvent;

/// Interval at which an agent that needs peers learns of the open connections.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// The same for other agents. The transport has one interval for all.
const SELDOM: Duration = Duration::from_secs(60);

/// Timeout of requests, as in the transport.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Timeout of CHECK and RESERVE, as in the transport.
const LONG_ANSWER_WITHIN: Duration = Duration::from_secs(9);

/// A request that waits for its answer.
pub(super) struct Pending {
    peer: NodeId,
    request: NatRequest,
    pub(super) until: Instant,
    for_whom: For,
}

/// The consumer of a response.
#[derive(Clone, Copy)]
pub(super) enum For {
    Agent,
    /// A client that asked for a check: its number, its port and the id of its request.
    Client(u32, u16, u64),
    Meeting(u32),
}

impl World {
    /// Passes the open connections to an agent.
    pub(in crate::world) fn on_tick(&mut self, number: u32, life: u32) {
        if self.nodes[number as usize].epoch != life {
            return;
        }
        let (pool, now, idle) = (&self.pools[number as usize], self.now, self.links.idle);
        let home = &mut self.homes[number as usize];
        home.dialled.retain(|peer| pool.has(*peer, now, idle));
        let mut dialled: Vec<u32> = home.dialled.iter().copied().collect();
        self.rng.shuffle(&mut dialled);
        let connection = |peer| self.connection(number, peer, (host(peer), PORT).into());
        let open = dialled.into_iter().map(connection).collect();
        let routes = vec![Family::V4];
        self.feed_agent(number, Event::Connections { open, routes });
        let needs_peers = self.homes[number as usize].agent.needs_peers(now);
        self.tick_later(number, if needs_peers { TICK } else { SELDOM });
    }

    pub(super) fn tick_later(&mut self, number: u32, after: Duration) {
        let life = self.nodes[number as usize].epoch;
        self.queue
            .push(self.now + after, SimEvent::Tick { node: number, life });
    }

    /// The connection of a node to a peer that it sees at this address.
    fn connection(&mut self, number: u32, peer: u32, at: SocketAddr) -> Connection {
        let [own, other] = [number, peer].map(|number| self.nodes[number as usize].address);
        Connection {
            peer: self.nodes[peer as usize].id,
            id: u64::from(self.nodes[peer as usize].epoch),
            at,
            dialled: self.homes[number as usize].dialled.contains(&peer),
            rtt: 2 * self.one_way(own, other),
            is_relayed: false,
            in_both_families: false,
        }
    }

    /// A node has a connection that it has opened itself.
    pub(super) fn note_dialled(&mut self, by: u32, to: u32) {
        self.homes[by as usize].dialled.insert(to);
    }

    /// A node connects to another one, and asks it where it is seen before it sends anything else.
    pub(in crate::world) fn dial(&mut self, by: u32, to: u32) {
        if self.leaves(by, to, PORT).is_some() {
            self.traffic.dials += 1;
            self.record_connection(by, to);
            self.note_dialled(by, to);
        }
    }

    /// A peer has connected to a node.
    pub(super) fn on_call(&mut self, to: u32, by: u32) {
        let from = SocketAddr::from((host(by), PORT));
        let is_unsolicited = self.is_unsolicited(to, from);
        self.feed_agent(to, Event::InboundConnection { from, is_unsolicited });
    }

    pub(super) fn note_sent(&mut self, from: u32, to: u32) {
        let contacted = &mut self.homes[from as usize].contacted;
        contacted.insert(self.now, host(to).into());
    }

    /// Whether a node has sent nothing to a host lately.
    pub(super) fn is_unsolicited(&self, number: u32, at: SocketAddr) -> bool {
        !self.homes[number as usize].contacted.contains(self.now, at.ip())
    }

    /// Passes an event to the agent of a node, and carries out its actions.
    pub(super) fn feed_agent(&mut self, number: u32, event: Event) {
        let mut out = Vec::new();
        let home = &mut self.homes[number as usize];
        home.agent
            .handle(self.now, Some(&mut home.relay), event, &mut out);
        self.act(number, out);
    }

    fn act(&mut self, number: u32, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Request { peer, request } => self.request(number, peer, request, For::Agent),
                Action::Reserve { relay, .. } => {
                    self.request(number, relay, NatRequest::Reserve, For::Agent);
                }
                Action::Probe(Probe { to, nonce }) => self.post_to(number, to, Word::Probe { nonce }),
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
            sessions,
            ..
        } = home.relay.stats();
        home.served.most_places = home.served.most_places.max(reservations);
        home.served.most_sessions = home.served.most_sessions.max(sessions);
        self.arm_home(number);
    }

    fn change_mode(&mut self, number: u32, mode: Mode) {
        self.trace
            .fold(u64::from(number) << 1 | u64::from(mode == Mode::Server));
        self.take_mode(number, mode);
        let now = self.now;
        let served = &mut self.homes[number as usize].served;
        served.changes += 1;
        match mode {
            Mode::Server => drop(served.server.get_or_insert(now)),
            Mode::Client => served.client = Some(now),
        }
    }

    /// Sends a request to a peer, at the port from which it was last heard.
    pub(super) fn request(&mut self, by: u32, peer: NodeId, request: NatRequest, for_whom: For) {
        let within = match request {
            NatRequest::Check { .. } | NatRequest::Reserve => LONG_ANSWER_WITHIN,
            _ => ANSWER_WITHIN,
        };
        let until = self.now + within;
        let home = &mut self.homes[by as usize];
        home.next_request += 1;
        let id = home.next_request;
        let pending = Pending {
            peer,
            request: request.clone(),
            until,
            for_whom,
        };
        home.pending.insert(id, pending);
        if let Some(&to) = self.numbers.get(&peer) {
            let is_open = self.pools[by as usize].has(to, self.now, self.links.idle);
            let port = self.port_of(to, by, is_open);
            let request = Box::new(request);
            self.post(by, to, port, Word::Request { id, request });
        }
        self.arm_home(by);
    }

    /// Ends the requests of a node that had no answer in time.
    pub(super) fn expire_requests(&mut self, number: u32) {
        let pending = &self.homes[number as usize].pending;
        let due = pending.iter().filter(|(_, request)| request.until <= self.now);
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_request(number, id, Err(NoAnswer::NoResponse));
        }
    }

    pub(super) fn end_request(&mut self, number: u32, id: u64, answer: Result<NatResponse, NoAnswer>) {
        let Some(ended) = self.homes[number as usize].pending.remove(&id) else {
            return;
        };
        match ended.for_whom {
            For::Agent => {}
            For::Client(client, port, id) => {
                let answer = Box::new(delegated(&answer));
                self.post(number, client, port, Word::Response { id, answer });
            }
            For::Meeting(meeting) => {
                return self.on_meeting_answer(number, meeting, ended.peer, &ended.request, answer);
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
        seen: SocketAddr,
        to: u32,
        id: u64,
        request: &NatRequest,
    ) {
        let answer = match *request {
            NatRequest::Incoming {
                session,
                from_host,
                observed: seen,
                ..
            } => {
                self.on_session(from, session, (from_host, seen));
                NatResponse::Done
            }
            NatRequest::Sync { session, wait } => {
                if let Some(meeting) = self.meeting_at(from, session) {
                    self.tell_attempt(to, meeting, punch::Event::Sync { wait });
                }
                NatResponse::Done
            }
            _ => {
                let (mut out, from_peer) = (Vec::new(), self.connection(to, from, seen));
                let home = &mut self.homes[to as usize];
                let relay = Some(&mut home.relay);
                let response = home
                    .agent
                    .answer(self.now, relay, &from_peer, request, CHECK_BYTES, &mut out);
                if let Response::Ready(NatResponse::Opened { session, .. }) = response {
                    self.note_session(from, id, to, session);
                }
                self.act(to, out);
                match response {
                    Response::Ready(answer) => answer,
                    Response::AskTarget { target, request } => {
                        return self.request(to, target, request, For::Client(from, seen.port(), id));
                    }
                }
            }
        };
        let answer = Box::new(answer);
        self.post(to, from, seen.port(), Word::Response { id, answer });
    }

    /// A relay has opened a session for a request.
    fn note_session(&mut self, from: u32, request: u64, relay: u32, session: CircuitId) {
        let pending = self.homes[from as usize].pending.get(&request);
        let for_whom = pending.map(|request| request.for_whom);
        let home = &mut self.homes[relay as usize];
        home.served.sessions += 1;
        if let Some(For::Meeting(meeting)) = for_whom {
            home.sessions.insert(session, meeting);
        }
    }
}
