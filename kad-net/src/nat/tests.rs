//! Combines observation, reachability and dial-back behind each type of NAT: does the node choose the right role?

mod joining;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use kad_core::{Duration, Instant, NodeId};

use super::contacted::Contacted;
use super::dial_back::{self, CHECK_BYTES, DIAL_BACK_BYTES, DialBack, Probe};
use super::model::{KINDS, Kind, Nat};
use super::observation::{self, Family, LocalSocket, NatClass, Observations};
use super::reachability::{self, Reachability, ReachabilityConfig, Role};
use crate::wire::Scope;

const HERE: LocalSocket = LocalSocket {
    port: 4001,
    family: Family::V4,
};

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
    contacted: Contacted,
    servers: BTreeMap<u8, DialBack>,
    keep_alive: Instant,
}

impl World {
    fn new(kind: Kind) -> Self {
        let mut servers = BTreeMap::new();
        for n in 0..SERVERS {
            let mut machine = DialBack::new(Scope::Global, &[n; 32]);
            let others = (0..SERVERS).filter(|other| *other != n);
            let known = others.map(|other| dial_back::Event::TargetKnown {
                target: id(other),
                ip: server(other).ip(),
                dialled: true,
            });
            let own = dial_back::Event::OwnHost { ip: server(n).ip() };
            for event in known.chain([own]) {
                machine.handle(Instant::ZERO, event, &mut Vec::new());
            }
            servers.insert(n, machine);
        }
        Self {
            now: Instant::ZERO,
            nat: Nat::new(kind, Ipv4Addr::new(8, 8, 8, 8)),
            observations: Observations::new(Scope::Global),
            reachability: Reachability::new(ReachabilityConfig::default(), Scope::Global, false, &[9; 32]),
            contacted: Contacted::default(),
            servers,
            keep_alive: Instant::ZERO,
        }
    }

    fn feed(&mut self, event: reachability::Event) {
        let mut out = Vec::new();
        self.reachability.handle(self.now, event, &mut out);
        for action in out {
            if let reachability::Action::Check {
                helper,
                address,
                nonce,
            } = action
            {
                let helper = helper.to_bytes()[0];
                let Some(source) = self.nat.send(self.now, server(helper)) else {
                    continue;
                };
                let machine = self.servers.get_mut(&helper).expect("only servers are asked");
                let target = machine.check(self.now, id(100), source.ip(), address, CHECK_BYTES);
                let target = target.expect("the helper knows targets").to_bytes()[0];
                let delegated = true;
                self.feed(reachability::Event::Answered { nonce, delegated });
                let machine = self.servers.get_mut(&target).expect("targets are servers");
                let probe = Probe { to: address, nonce };
                let accepted = machine.dial_back(self.now, id(helper), probe, DIAL_BACK_BYTES);
                assert_eq!(accepted, Ok(()));
                self.probe(target);
            }
        }
    }

    /// Sends the due probes of a server.
    fn probe(&mut self, n: u8) {
        let mut out = Vec::new();
        let machine = self.servers.get_mut(&n).expect("only servers probe");
        machine.handle(self.now, dial_back::Event::Timeout, &mut out);
        for Probe { to, nonce } in out {
            let from = server(n);
            if self.nat.receive(self.now, from, to.port()) {
                let is_unsolicited = !self.contacted.contains(self.now, from.ip());
                self.feed(reachability::Event::Probed {
                    from,
                    nonce,
                    is_unsolicited,
                });
            }
        }
    }

    /// Contacts the connected servers, which report its observed address.
    fn keep_alive(&mut self) {
        self.keep_alive = self.now + KEEP_ALIVE;
        for n in 0..CONNECTED {
            let (helper, ip) = (id(n), server(n).ip());
            self.contacted.note(self.now, ip);
            let Some(seen) = self.nat.send(self.now, server(n)) else {
                continue;
            };
            self.feed(reachability::Event::HelperKnown { helper, ip });
            let vote = observation::Event::Vote {
                port: HERE.port,
                observer: ip,
                seen,
            };
            self.observations.handle(self.now, vote, &mut Vec::new());
        }
        // An address with endpoint-dependent mapping is checked too, as its filtering may be endpoint-independent.
        let mut candidates = self.observations.candidates(HERE).to_vec();
        candidates.extend(self.nat.send(self.now, server(0)));
        self.feed(reachability::Event::Addresses(candidates));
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
                _ => self.feed(reachability::Event::Timeout),
            }
        }
    }
}

#[test]
fn only_reachable_nodes_are_servers_after_three_minutes() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.run(Duration::from_secs(180));
        let expected = match kind {
            Kind::Full | Kind::Open => Role::Server,
            _ => Role::Client,
        };
        assert_eq!(world.reachability.role(), expected, "{kind:?}");
        world.run(Duration::from_secs(6 * 3600));
        assert_eq!(world.reachability.role(), expected, "{kind:?}, later");
        // Probes from contacted hosts arrived and did not count.
        assert!(kind != Kind::Addr || world.reachability.void() > 3);
    }
}

#[test]
fn each_type_of_nat_is_classified() {
    for kind in KINDS {
        let mut world = World::new(kind);
        world.run(Duration::from_secs(1));
        let expected = match kind {
            Kind::Sym => NatClass::EndpointDependent,
            Kind::Block => NatClass::Unknown,
            _ => NatClass::EndpointIndependent,
        };
        assert_eq!(world.observations.class(HERE), expected, "{kind:?}");
    }
}
