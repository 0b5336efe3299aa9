//! Nodes behind NATs: the NAT model and NAT agent of each.
//!
//! To enable NATs, call [`World::settle`] for every node. From then on each message goes through
//! the NATs of both ends (`delivery.rs`). The world drives the agent of `kad_net::nat`
//! (`agent.rs`), as the transport does, and nodes can connect to each other (`connect.rs`,
//! `hole_punch.rs`).

mod agent;
mod connect;
mod delivery;
mod hole_punch;
mod packet;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kad_core::Instant;
use kad_core::raw::Input;
use kad_net::nat::NatConfig;
use kad_net::nat::agent::{Agent, Event, LocalNetwork};
use kad_net::nat::contacted::ContactedHosts;
use kad_net::nat::model::{Mapping, Nat, PORT};
use kad_net::nat::observation::{Family, NatMapping};
use kad_net::nat::reachability::ReachabilityConfig;
use kad_net::nat::relay::{CircuitId, Relay, RelayConfig, RelayStats};
use kad_net::wire::Scope;

use self::agent::Pending;
pub(super) use self::connect::{ConnectState, ConnectStep};
use self::hole_punch::PunchAttempt;
pub(super) use self::packet::Packet;
use super::{Handler, SimEvent, World};
use crate::nat::{Front, MAX_HOSTS, Meeting, Mode, ModePolicy, host};
use crate::{Links, SimRng};

/// All nodes have global addresses.
const SCOPE: Scope = Scope::Global;

/// A node behind its NAT.
pub(super) struct Home {
    nat: Nat,
    front: Front,
    policy: ModePolicy,
    agent: Agent,
    relay: Relay,
    contacted: ContactedHosts,
    network: LocalNetwork,
    /// Peers to which it has opened a connection.
    dialled: BTreeSet<u32>,
    /// Requests without an answer, by their ids.
    pending: BTreeMap<u64, Pending>,
    next_request: u64,
    /// Circuits that it relays, and their connection attempts.
    circuits: BTreeMap<CircuitId, u32>,
    attempts: BTreeMap<u32, PunchAttempt>,
    timer: Instant,
    served: Served,
}

/// The history of a node as a server and relay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Served {
    /// When it came up.
    pub up: Instant,
    /// When it first became a server.
    pub server: Option<Instant>,
    /// When it last ceased to be one.
    pub client: Option<Instant>,
    /// How often its mode changed.
    pub changes: u32,
    /// Circuits that were opened through it.
    pub circuits: u32,
    /// The peak number of concurrent circuits.
    pub most_circuits: usize,
    /// The peak number of reservations.
    pub most_reservations: usize,
}

impl World {
    /// Puts an existing node behind a NAT or firewall. The node must not have communicated yet.
    ///
    /// # Panics
    /// If nodes are not settled in the order of their numbers, if there are too many, or if the
    /// world's links have no connections: bugs of the experiment.
    pub fn settle(&mut self, number: usize, front: Front, policy: ModePolicy) {
        assert_eq!(
            number,
            self.homes.len(),
            "nodes are settled one after the other"
        );
        assert!((number as u32) < MAX_HOSTS, "there are {MAX_HOSTS} hosts");
        assert!(!self.pools.is_empty(), "nodes behind NATs have connections");
        let home = self.make_home(number as u32, front, policy);
        self.numbers.insert(self.nodes[number].id, number as u32);
        self.homes.push(home);
        self.start_agent(number as u32);
    }

    /// Changes a node's NAT or firewall. With `notify`, the node is notified of a network change;
    /// otherwise it has to detect it.
    pub fn move_behind(&mut self, number: usize, front: Front, notify: bool) {
        let home = &mut self.homes[number];
        home.front = front;
        home.nat = nat(front, number as u32);
        if notify {
            let changes = home.network.changes + 1;
            home.network = LocalNetwork {
                changes,
                ..local_network(front, number as u32)
            };
            let network = home.network.clone();
            self.feed_agent(number as u32, Event::LocalNetwork(network));
        }
    }

    /// The NAT or firewall of a node; open by default.
    #[must_use]
    pub fn front(&self, number: usize) -> Front {
        self.homes
            .get(number)
            .map_or(Front::OPEN, |home| home.front)
    }

    /// The current mode of a node: server or client.
    #[must_use]
    pub fn mode(&self, number: usize) -> Mode {
        if self.nodes[number].client_mode {
            Mode::Client
        } else {
            Mode::Server
        }
    }

    /// The history of a node as a server and relay.
    #[must_use]
    pub fn served(&self, number: usize) -> Served {
        self.homes
            .get(number)
            .map(|home| home.served)
            .unwrap_or_default()
    }

    /// The relay statistics of a node.
    #[must_use]
    pub fn relayed(&self, number: usize) -> RelayStats {
        self.homes
            .get(number)
            .map(|home| home.relay.stats())
            .unwrap_or_default()
    }

    /// Relays at which a node has a reservation, the fastest first.
    #[must_use]
    pub fn relays_of(&self, number: usize) -> Vec<usize> {
        let held = self
            .homes
            .get(number)
            .into_iter()
            .flat_map(|home| home.agent.relays());
        held.filter_map(|(id, ..)| self.numbers.get(&id).map(|&relay| relay as usize))
            .collect()
    }

    /// The NAT mapping behaviour that a node has detected.
    #[must_use]
    pub fn nat_mapping(&self, number: usize) -> NatMapping {
        self.homes.get(number).map_or(NatMapping::Unknown, |home| {
            home.agent.nat_mapping(Family::V4)
        })
    }

    /// All connection attempts, with their outcomes so far.
    #[must_use]
    pub fn meetings(&self) -> &[Meeting] {
        &self.meetings
    }

    /// Resets the NAT agent of a restarted node, which stays behind the same NAT.
    pub(super) fn rehome(&mut self, number: u32) {
        let Some(old) = self.homes.get(number as usize) else {
            return;
        };
        let front = old.front;
        let policy = old.policy;
        let served = old.served;
        let mut home = self.make_home(number, front, policy);
        home.served = Served {
            changes: served.changes,
            circuits: served.circuits,
            ..home.served
        };
        self.homes[number as usize] = home;
        self.numbers.insert(self.nodes[number as usize].id, number);
        self.start_agent(number);
    }

    fn make_home(&mut self, number: u32, front: Front, policy: ModePolicy) -> Home {
        Home::new(number, front, policy, &self.links, self.now, &mut self.rng)
    }

    /// The mode with which the agent begins becomes that of the node.
    fn start_agent(&mut self, number: u32) {
        let home = &self.homes[number as usize];
        let mode = home.agent.mode();
        let network = home.network.clone();
        self.set_node_mode(number, mode);
        self.feed_agent(number, Event::LocalNetwork(network));
        self.schedule_tick(number, agent::TICK);
    }

    /// Switches a node to server or client mode.
    fn set_node_mode(&mut self, number: u32, mode: Mode) {
        let contact = self.nodes[number as usize].contact();
        let client_mode = mode == Mode::Client;
        let node = &mut self.nodes[number as usize];
        node.client_mode = client_mode;
        if matches!(node.handler, Handler::Down) {
            return;
        }
        match mode {
            Mode::Client => self.serving.remove(contact.id),
            Mode::Server => self.serving.insert(contact),
        }
        self.feed(number, Input::SetMode { client_mode });
    }

    /// Arms the one timer of a node for its agent, its relay, its requests and its hole punching.
    fn arm_home(&mut self, number: u32) {
        let home = &mut self.homes[number as usize];
        let attempts = home
            .attempts
            .values()
            .filter_map(PunchAttempt::poll_timeout);
        let requests = home.pending.values().map(|request| request.until);
        let machines = [home.agent.poll_timeout(), home.relay.poll_timeout()];
        let machines = machines.into_iter().flatten();
        let Some(at) = machines.chain(attempts).chain(requests).min() else {
            return;
        };
        let at = at.max(self.now);
        if at < home.timer {
            home.timer = at;
            self.queue.push(at, SimEvent::Home { node: number });
        }
    }

    /// The timer of a node has expired.
    pub(super) fn on_home(&mut self, number: u32) {
        let down = matches!(self.nodes[number as usize].handler, Handler::Down);
        let home = &mut self.homes[number as usize];
        if home.timer != self.now {
            return; // Another one was armed since.
        }
        home.timer = Instant::MAX;
        if down {
            return;
        }
        self.feed_agent(number, Event::Timeout);
        self.expire_requests(number);
        self.on_punch_timeouts(number);
        self.arm_home(number);
    }
}

impl Home {
    fn new(
        number: u32,
        front: Front,
        policy: ModePolicy,
        links: &Links,
        now: Instant,
        rng: &mut SimRng,
    ) -> Self {
        let mut seed = [0; 32];
        for part in seed.chunks_exact_mut(8) {
            part.copy_from_slice(&rng.next_u64().to_be_bytes());
        }
        let mut reachability = ReachabilityConfig::default();
        reachability.mode = policy;
        let config = NatConfig {
            scope: SCOPE,
            reachability,
            ..NatConfig::default()
        };
        // Each reservation keeps a connection; half of them are for other uses, as in the
        // transport.
        let mut relay = RelayConfig::default();
        let connections = links.connections.unwrap_or(usize::MAX);
        relay.reservations = relay.reservations.min(connections / 2);
        Self {
            nat: nat(front, number),
            front,
            policy,
            agent: Agent::new(
                config,
                links.idle,
                vec![SocketAddr::from(([0; 4], PORT))],
                &seed,
            ),
            relay: Relay::new(relay, &seed),
            contacted: ContactedHosts::default(),
            network: local_network(front, number),
            dialled: BTreeSet::new(),
            pending: BTreeMap::new(),
            // Avoids the request ids of earlier epochs.
            next_request: now.as_micros(),
            circuits: BTreeMap::new(),
            attempts: BTreeMap::new(),
            timer: Instant::MAX,
            served: Served {
                up: now,
                ..Served::default()
            },
        }
    }
}

fn nat(front: Front, number: u32) -> Nat {
    let mut nat = Nat::new(front.kind, host(number));
    nat.forward(front.forwarded);
    nat
}

/// What the operating system and the router of a node report: a private address behind a NAT.
fn local_network(front: Front, number: u32) -> LocalNetwork {
    let public = host(number);
    let is_translated = front.kind.mapping() != Mapping::None;
    LocalNetwork {
        mapped: Vec::from_iter(front.forwarded.then(|| SocketAddr::from((public, PORT)))),
        lan: vec![if is_translated {
            [192, 168, 1, 7].into()
        } else {
            public.into()
        }],
        changes: 1,
    }
}
