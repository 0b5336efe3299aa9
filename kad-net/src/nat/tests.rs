//! Combines observation, reachability and dial-back behind each type of NAT: does the node choose
//! the right mode?

mod joining;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::contacted::ContactedHosts;
use super::dial_back::{CHECK_BYTES, DIAL_BACK_BYTES, DialBack, Probe};
use super::model::{KINDS, Kind, Nat};
use super::observation::{Family, NatMapping, Observations};
use super::reachability::{CheckRequest, Mode, Reachability, ReachabilityConfig};
use crate::wire::Scope;

/// Number of servers, and how many of them the node is connected to.
const SERVERS: u8 = 12;
const CONNECTED: u8 = 4;

const KEEP_ALIVE: Duration = Duration::from_secs(15);

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 32])
}

fn server(n: u8) -> SocketAddr {
    SocketAddr::from(([20, n, 0, 1], 4001))
}

struct World {
    now: Instant,
    nat: Nat,
    observations: Observations,
    reachability: Reachability,
    contacted: ContactedHosts,
    servers: BTreeMap<u8, DialBack>,
    keep_alive: Instant,
    /// Probes that arrived from contacted hosts.
    solicited_probes: usize,
}

impl World {
    fn new(kind: Kind) -> Self {
        let mut servers = BTreeMap::new();
        for n in 0..SERVERS {
            let mut machine = DialBack::new(Scope::Global, &[n; 32]);
            for other in (0..SERVERS).filter(|other| *other != n) {
                machine.add_target(id(other), server(other).ip(), true);
            }
            machine.set_own_host(server(n).ip());
            servers.insert(n, machine);
        }
        Self {
            now: Instant::ZERO,
            nat: Nat::new(kind, Ipv4Addr::new(8, 8, 8, 8)),
            observations: Observations::new(Scope::Global),
            reachability: Reachability::new(
                ReachabilityConfig::default(),
                Scope::Global,
                false,
                &[9; 32],
            ),
            contacted: ContactedHosts::default(),
            servers,
            keep_alive: Instant::ZERO,
            solicited_probes: 0,
        }
    }

    /// Runs the checks that are due.
    fn check(&mut self) {
        for CheckRequest {
            helper,
            address,
            nonce,
        } in self.reachability.on_timeout(self.now)
        {
            let helper = helper.to_bytes()[0];
            let Some(source) = self.nat.send(self.now, server(helper)) else {
                continue;
            };
            let machine = self
                .servers
                .get_mut(&helper)
                .expect("only servers are asked");
            let target = machine.check(self.now, id(100), source.ip(), address, CHECK_BYTES);
            let target = target.expect("the helper knows targets").to_bytes()[0];
            self.reachability.on_answer(self.now, nonce, true);
            let machine = self.servers.get_mut(&target).expect("targets are servers");
            let probe = Probe { to: address, nonce };
            let accepted = machine.dial_back(self.now, id(helper), probe, DIAL_BACK_BYTES);
            assert_eq!(accepted, Ok(()));
            self.probe(target);
        }
    }

    /// Sends the due probes of a server.
    fn probe(&mut self, n: u8) {
        let machine = self.servers.get_mut(&n).expect("only servers probe");
        for Probe { to, nonce } in machine.due_probes(self.now) {
            let from = server(n);
            if self.nat.receive(self.now, from, to.port()) {
                let is_unsolicited = !self.contacted.contains(self.now, from.ip());
                self.solicited_probes += usize::from(!is_unsolicited);
                self.reachability
                    .on_probe(self.now, from.ip(), nonce, is_unsolicited);
            }
        }
    }

    /// Contacts the connected servers, which report its observed address.
    fn keep_alive(&mut self) {
        self.keep_alive = self.now + KEEP_ALIVE;
        for n in 0..CONNECTED {
            let helper = id(n);
            let ip = server(n).ip();
            self.contacted.insert(self.now, ip);
            let Some(observed) = self.nat.send(self.now, server(n)) else {
                continue;
            };
            self.reachability.add_helper(self.now, helper, ip);
            self.observations.vote(self.now, ip, observed);
        }
        // An address with endpoint-dependent mapping is checked too, as its filtering may be
        // endpoint-independent.
        let mut candidates = self.observations.candidates();
        candidates.extend(self.nat.send(self.now, server(0)));
        self.reachability.set_addresses(self.now, &candidates);
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            let servers = self.servers.iter();
            let probes = servers
                .filter_map(|(n, it)| it.poll_timeout().map(|at| (at, Some(*n))))
                .min();
            let own = self.reachability.poll_timeout().map(|at| (at, None));
            let next = probes.into_iter().chain(own).min();
            let due = next.map_or(self.keep_alive, |(at, _)| at.min(self.keep_alive));
            if due > end {
                self.now = end;
                return;
            }
            self.now = due;
            match next {
                _ if self.keep_alive <= due => self.keep_alive(),
                Some((_, Some(n))) => self.probe(n),
                _ => self.check(),
            }
            self.reachability.update_mode(self.now);
        }
    }
}

#[test]
fn only_reachable_nodes_are_servers_after_three_minutes() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.run(Duration::from_secs(180));
        let expected = match kind {
            Kind::Full | Kind::Open => Mode::Server,
            _ => Mode::Client,
        };
        assert_eq!(world.reachability.mode(), expected, "{kind:?}");
        world.run(Duration::from_secs(6 * 3600));
        assert_eq!(world.reachability.mode(), expected, "{kind:?}, later");
        // Probes from contacted hosts arrived and did not count.
        assert!(kind != Kind::Addr || world.solicited_probes > 3);
    }
}

#[test]
fn each_type_of_nat_is_classified() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.run(Duration::from_secs(1));
        let expected = match kind {
            Kind::Sym => NatMapping::EndpointDependent,
            Kind::Block => NatMapping::Unknown,
            _ => NatMapping::EndpointIndependent,
        };
        assert_eq!(world.observations.mapping(Family::V4), expected, "{kind:?}");
    }
}
