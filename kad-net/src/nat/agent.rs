//! The NAT agent of a node: finds out where peers see this node and whether they can reach it, and
//! holds reservations at relays if they cannot.
//!
//! ```text
//!   peers ─► HELLO ─► observation ─► reachability ─► mode ─► reservations ─► RESERVE, REFRESH
//!                                         │
//!                                         └─► CHECK          dial_back ◄── CHECK, DIAL_BACK of other nodes
//! ```
//!
//! It joins the state machines of [`nat`](super) as an ICE agent joins candidates and checks (RFC
//! 8445). `peers.rs` chooses the peers to ask, `addresses.rs` tracks the addresses of this node,
//! `relays.rs` refreshes its reservations, and `relay_server.rs` relays for others.

mod addresses;
mod peers;
mod relay_server;
mod relays;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kad_core::{Duration, Instant, NodeId};

pub use self::addresses::LocalNetwork;
use self::peers::AskedPeer;
use self::relays::Refresh;
use super::NatConfig;
use super::coordinator::Coordinator;
use super::dial_back::{DialBack, Probe};
use super::observation::{Family, Observations};
use super::reachability::{CheckRequest, Mode, ModePolicy, ProbeProgress, Reachability};
use super::relay::Relay;
use super::reservations::Reservations;
use crate::wire::Scope;
use crate::wire::nat::{NatRefusal, NatRequest, NatResponse};

/// An open connection to an authenticated peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    /// The peer.
    pub peer: NodeId,
    /// Differs from those of earlier connections to the peer.
    pub id: u64,
    /// Its validated address.
    pub address: SocketAddr,
    /// Whether this node dialled it.
    pub dialled: bool,
    /// The round-trip time.
    pub rtt: Duration,
    /// Whether it runs through a relay.
    pub is_relayed: bool,
    /// Whether this node has reached the peer in the other address family as well.
    pub in_both_families: bool,
}

/// Inputs of [`Agent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The addresses from the operating system and the router.
    LocalNetwork(LocalNetwork),
    /// All open connections, one for each peer. Due once per second while [`Agent::queries_peers`],
    /// and after a new dial while [`Agent::needs_servers`].
    Connections {
        /// The connections, in the order in which equal peers are asked.
        open: Vec<Connection>,
        /// The address families in which this node has a route to the internet.
        routes: Vec<Family>,
    },
    /// A request of an [`Action`] has ended.
    Answered {
        /// The peer that was asked.
        peer: NodeId,
        /// The request.
        request: NatRequest,
        /// The answer, which is no refusal.
        answer: Result<NatResponse, NoAnswer>,
    },
    /// The connection over which a relay granted its reservation is closed.
    RelayGone {
        /// The relay.
        relay: NodeId,
    },
    /// The connection of a peer with a reservation or circuit here is closed, and there is no other
    /// one.
    ClientGone {
        /// The peer.
        peer: NodeId,
    },
    /// A probe has arrived.
    ProbeReceived {
        /// Its source address.
        from: SocketAddr,
        /// The nonce that it carried.
        nonce: [u8; 16],
        /// Whether this node has sent nothing to that host for at least ten minutes.
        is_unsolicited: bool,
    },
    /// A peer has connected to this node, directly and without hole punching.
    InboundConnection {
        /// Its source address.
        from: SocketAddr,
        /// Whether this node had sent nothing to that host for at least ten minutes before.
        is_unsolicited: bool,
    },
    /// The node has found no peer, so it is the first of its network.
    FirstNode,
    /// The application has changed how the mode is chosen.
    ModePolicy(ModePolicy),
    /// A path is unresponsive, perhaps because the address of this node has changed: relays need a
    /// refresh.
    PathSuspected,
    /// The time returned by [`Agent::poll_timeout`] has come.
    Timeout,
}

/// Why a request has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoAnswer {
    /// The peer refused, or does not support the request.
    Refused(NatRefusal),
    /// There was no valid answer in time, or no connection.
    NoResponse,
}

/// Outputs of [`Agent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a request over the open connection to this peer. [`Event::Answered`] is due, also
    /// without a connection.
    Request {
        /// The peer.
        peer: NodeId,
        /// The request.
        request: NatRequest,
    },
    /// Send RESERVE over a connection in the address family of `address`, and dial `address` if
    /// there is none. The connection stays open while [`Agent::has_reservation_at`].
    /// [`Event::Answered`] is due.
    Reserve {
        /// The relay.
        relay: NodeId,
        /// Its address, which may be a claimed one.
        address: SocketAddr,
    },
    /// Send one probe.
    Probe(Probe),
    /// A server claims this address in the other address family. It counts once a dial has reached
    /// the server there.
    Claimed {
        /// The server.
        peer: NodeId,
        /// The claimed address.
        address: SocketAddr,
    },
    /// The connection to this relay is unresponsive: use it for nothing else.
    Discard {
        /// The relay.
        relay: NodeId,
    },
    /// The addresses of this node have changed, so that existing paths may be dead.
    NetworkChanged,
    /// The node has left its private network: from now on only global addresses count.
    EnteredGlobalScope,
    /// The node has changed its mode.
    Mode(Mode),
}

/// The answer to a request of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// It can be sent immediately.
    Ready(NatResponse),
    /// Send DIAL_BACK to this target first, and then [`delegated`]. [`Event::Answered`] is due for
    /// the target.
    AskTarget {
        /// The target.
        target: NodeId,
        /// The request to it.
        request: NatRequest,
    },
}

/// The answer to CHECK after the target has answered.
#[must_use]
pub const fn delegated(target: &Result<NatResponse, NoAnswer>) -> NatResponse {
    match target {
        Ok(NatResponse::Done) => NatResponse::Done,
        Err(NoAnswer::Refused(NatRefusal::Busy)) => NatResponse::Refused(NatRefusal::Busy),
        _ => NatResponse::Refused(NatRefusal::NoTarget),
    }
}

/// The NAT agent of a node.
#[derive(Debug)]
pub struct Agent {
    config: NatConfig,
    /// Time without traffic after which connections close.
    idle_timeout: Duration,
    /// Local addresses of the sockets, one for each address family.
    sockets: Vec<SocketAddr>,
    network: LocalNetwork,
    routes: Vec<Family>,
    observations: Observations,
    reachability: Reachability,
    dial_back: DialBack,
    reservations: Reservations,
    /// Peers that were asked by HELLO.
    asked: BTreeMap<NodeId, AskedPeer>,
    /// When the NAT mapping of a server needs a packet again.
    mapping_until: Instant,
    /// One for each reservation.
    refreshes: BTreeMap<NodeId, Refresh>,
    /// Round-trip times of peers with a reservation or circuit here.
    client_rtts: BTreeMap<NodeId, Duration>,
    coordinator: Coordinator,
}

impl Agent {
    /// Begins without peers. `sockets` are the local addresses of the sockets, one for each address
    /// family, and connections close after `idle_timeout` without traffic. The seed must be secret.
    #[must_use]
    pub fn new(
        config: NatConfig,
        idle_timeout: Duration,
        sockets: Vec<SocketAddr>,
        seed: &[u8; 32],
    ) -> Self {
        let scope = config.scope;
        let mut agent = Self {
            observations: Observations::new(scope),
            reachability: Reachability::new(
                config.reachability.clone(),
                scope,
                config.is_first_node,
                seed,
            ),
            dial_back: DialBack::new(scope, seed),
            reservations: Reservations::new(scope, seed),
            config,
            idle_timeout,
            sockets,
            network: LocalNetwork::default(),
            routes: Vec::new(),
            asked: BTreeMap::new(),
            mapping_until: Instant::ZERO,
            refreshes: BTreeMap::new(),
            client_rtts: BTreeMap::new(),
            coordinator: Coordinator::new(),
        };
        agent.reservations.set_needed(agent.needs_relays());
        agent
    }

    /// Handles one event and appends the resulting actions to `out`. `relay` is the relay of this
    /// node, if it has one: the driver owns it, as it also forwards datagrams.
    pub fn handle(
        &mut self,
        now: Instant,
        relay: Option<&mut Relay>,
        event: Event,
        out: &mut Vec<Action>,
    ) {
        if let Some(relay) = relay {
            relay_server::handle(now, relay, &event, out);
        }
        match event {
            Event::LocalNetwork(network) => self.on_local_network(now, network, out),
            Event::Connections { open, routes } => {
                self.routes = routes;
                self.on_connections(now, &open, out);
            }
            Event::Answered {
                peer,
                request,
                answer,
            } => self.on_answer(now, peer, &request, answer, out),
            Event::RelayGone { relay } => self.drop_reservation(now, relay, out),
            Event::ProbeReceived {
                from,
                nonce,
                is_unsolicited,
            } => {
                self.reachability
                    .on_probe(now, from.ip(), nonce, is_unsolicited);
            }
            Event::InboundConnection {
                from,
                is_unsolicited,
            } => {
                self.reachability
                    .on_inbound_connection(now, from.ip(), is_unsolicited);
            }
            Event::FirstNode => self.reachability.assume_reachable(),
            Event::ModePolicy(policy) => {
                self.config.reachability.mode = policy;
                self.reachability.set_policy(policy);
            }
            Event::PathSuspected => self.refresh_now(now),
            Event::ClientGone { .. } => {}
            Event::Timeout => self.on_timeout(now, out),
        }
        self.update_mode(now, out);
    }

    /// When [`Event::Timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        [
            self.observations.poll_timeout(),
            self.reachability.poll_timeout(),
            self.dial_back.poll_timeout(),
            self.reservations.poll_timeout(),
            self.next_refresh(),
            self.next_keep_alive(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Server or client mode.
    #[must_use]
    pub const fn mode(&self) -> Mode {
        self.reachability.mode()
    }

    /// Which addresses count: [`Scope::Global`] once the node has connected to the internet.
    #[must_use]
    pub const fn scope(&self) -> Scope {
        self.config.scope
    }

    /// Whether this node sends HELLO to its peers. A server in a private network does not, as it
    /// needs no proof.
    #[must_use]
    pub fn queries_peers(&self) -> bool {
        !self.config.is_passive
            && (!self.reachability.needs_no_proof() || self.mode() == Mode::Client)
    }

    /// Whether a check of reachability needs more servers. Then newly dialled ones are asked
    /// immediately, as joining waits for the result.
    #[must_use]
    pub fn needs_servers(&self) -> bool {
        self.is_undecided() && self.queries_peers() && self.servers() < peers::WANTED_PEERS
    }

    /// Whether the choice of the mode waits for checks.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.config.reachability.mode == ModePolicy::Auto
            && self.mode() == Mode::Client
            && !self.reachability.is_decided()
    }

    /// The progress of the checks while no address is proven.
    #[must_use]
    pub fn probe_progress(&self, now: Instant) -> ProbeProgress {
        self.reachability.probe_progress(now)
    }

    /// Answers a request of another node. `bytes` is its size. The driver itself answers INCOMING,
    /// SYNC, CANDIDATES, and CLOSE for circuits of which this node is an end.
    pub fn answer(
        &mut self,
        now: Instant,
        relay: Option<&mut Relay>,
        from: &Connection,
        request: &NatRequest,
        bytes: usize,
        out: &mut Vec<Action>,
    ) -> Response {
        let is_server = self.mode() == Mode::Server;
        let answer = match *request {
            NatRequest::Check { address, nonce } if is_server => {
                match self
                    .dial_back
                    .check(now, from.peer, from.address.ip(), address, bytes)
                {
                    Ok(target) => {
                        let request = NatRequest::DialBack { address, nonce };
                        return Response::AskTarget { target, request };
                    }
                    Err(reason) => Err(reason),
                }
            }
            // Clients test firewalls too: after a power cut, a small network may have no server.
            NatRequest::DialBack { address: to, nonce }
                if is_server || to.ip() == from.address.ip() =>
            {
                let accepted = self
                    .dial_back
                    .dial_back(now, from.peer, Probe { to, nonce }, bytes);
                accepted.map(|()| NatResponse::Done)
            }
            _ => match relay {
                Some(relay) => self.answer_as_relay(now, relay, from, request, out),
                None => self.answer_without_relay(from, request),
            },
        };
        Response::Ready(answer.unwrap_or_else(NatResponse::Refused))
    }

    fn answer_without_relay(
        &self,
        from: &Connection,
        request: &NatRequest,
    ) -> Result<NatResponse, NatRefusal> {
        match request {
            NatRequest::Hello => Ok(self.answer_hello(from, false)),
            NatRequest::Release | NatRequest::Close { .. } => Ok(NatResponse::Done),
            NatRequest::Refresh | NatRequest::Open { .. } => Err(NatRefusal::NoReservation),
            NatRequest::SyncRequest { .. } => Err(NatRefusal::NoCircuit),
            _ => Err(NatRefusal::Unsupported),
        }
    }

    fn answer_hello(&self, from: &Connection, relays: bool) -> NatResponse {
        let is_server = self.mode() == Mode::Server;
        NatResponse::Hello {
            observed: from.address,
            is_server,
            relays,
            other_address: self
                .address_in_other_family(from.address)
                .filter(|_| is_server),
        }
    }

    fn on_timeout(&mut self, now: Instant, out: &mut Vec<Action>) {
        let is_due = |due: Option<Instant>| due.is_some_and(|due| due <= now);
        if is_due(self.observations.poll_timeout()) {
            for change in self.observations.expire(now) {
                self.on_observed_change(now, change, out);
            }
        }
        for CheckRequest {
            helper,
            address,
            nonce,
        } in self.reachability.on_timeout(now)
        {
            let request = NatRequest::Check { address, nonce };
            out.push(Action::Request {
                peer: helper,
                request,
            });
        }
        self.update_mode(now, out);
        out.extend(
            self.dial_back
                .due_probes(now)
                .into_iter()
                .map(Action::Probe),
        );
        if is_due(self.reservations.poll_timeout()) {
            self.reservations.on_timeout(now);
            self.update_reservations(now, out);
        }
        self.refresh_reservations(now, out);
        self.keep_alive(now, out);
    }

    fn on_answer(
        &mut self,
        now: Instant,
        peer: NodeId,
        request: &NatRequest,
        answer: Result<NatResponse, NoAnswer>,
        out: &mut Vec<Action>,
    ) {
        match *request {
            NatRequest::Hello => self.on_hello(now, peer, answer, out),
            NatRequest::Check { nonce, .. } => {
                self.reachability
                    .on_answer(now, nonce, answer == Ok(NatResponse::Done));
            }
            NatRequest::DialBack { .. }
                if delegated(&answer) == NatResponse::Refused(NatRefusal::NoTarget) =>
            {
                self.ask_again_soon(now, peer);
                self.remove_server(peer);
            }
            NatRequest::Reserve => self.on_reserve_answer(now, peer, answer, out),
            NatRequest::Refresh => self.on_refresh_answer(now, peer, answer, out),
            _ => {}
        }
    }

    /// Changes the mode if the reachability checks say so, and makes or releases reservations
    /// accordingly.
    fn update_mode(&mut self, now: Instant, out: &mut Vec<Action>) {
        if let Some(mode) = self.reachability.update_mode(now) {
            out.push(Action::Mode(mode));
            self.reservations.set_needed(self.needs_relays());
            self.update_reservations(now, out);
        }
    }

    fn needs_relays(&self) -> bool {
        self.mode() == Mode::Client && !self.config.is_passive
    }
}

#[cfg(test)]
mod tests;
