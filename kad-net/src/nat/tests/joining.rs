//! Nodes that join simultaneously, in networks of many sizes: exactly the reachable ones prove it.
//!
//! Each follows `kad-node`: it connects to two of four bootstrap nodes and two others, and to
//! another one for each second without progress. It joins once its address is proven or no answer
//! is pending. Joining contacts all servers, after which none can prove anything.

use std::net::IpAddr;

use proptest::prelude::*;

use super::super::keyed_rng::KeyedRng;
use super::super::reachability::ProbeProgress;
use super::*;

/// Nodes that start at the same time.
const NEWCOMERS: usize = 13;

/// As in `kad-node/dht/src/connectivity/join/reachability_check.rs`.
const BOOTSTRAP: usize = 4;
const INITIAL_BOOTSTRAP: usize = 2;
const INITIAL_CONTACTS: usize = 4;
const CONTACT_LIMIT: usize = 8;
const LEFT_UNCONTACTED: usize = 3;
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const LONG_JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const NEXT_CONTACT_DELAY: Duration = Duration::from_secs(1);

/// Servers that each server has dialled.
const KNOWN: usize = 8;

const STEP: Duration = Duration::from_millis(50);

fn server_id(n: usize) -> NodeId {
    NodeId::from_limbs([n as u64 + 1, 0, 0, 0])
}

fn number(id: NodeId) -> usize {
    id.to_key().to_limbs()[0] as usize - 1
}

/// The address of a server. Each subnet has `per_subnet` of them.
fn socket(n: usize, per_subnet: usize) -> SocketAddr {
    let subnet = n / per_subnet;
    SocketAddr::from(([20, subnet as u8, 0, 1 + (n % per_subnet) as u8], 4001))
}

struct Newcomer {
    kind: Kind,
    nat: Nat,
    observations: Observations,
    reachability: Reachability,
    contacted: ContactedHosts,
    /// Servers in the order in which it connects to them.
    order: Vec<usize>,
    contacts: usize,
    quiet_since: Instant,
    joined: bool,
    proven_before: bool,
    wrong: bool,
}

struct Simulation {
    now: Instant,
    per_subnet: usize,
    servers: Vec<DialBack>,
    /// Whether a server refuses all requests.
    useless: Vec<bool>,
    newcomers: Vec<Newcomer>,
}

impl Simulation {
    fn new(count: usize, per_subnet: usize, seed: u8) -> Self {
        let mut rng = KeyedRng::new(&[seed; 32], "simultaneous joins");
        let mut pick = |of: usize| rng.pick(of).expect("the bound is positive");
        let mut servers = Vec::new();
        for n in 0..count {
            let mut machine = DialBack::new(Scope::Global, &[n as u8; 32]);
            // All others have dialled the first server, which has dialled none.
            let dialled = n != 0;
            for other in (0..KNOWN).map(|_| pick(count)).filter(|other| *other != n) {
                machine.add_target(server_id(other), socket(other, per_subnet).ip(), dialled);
            }
            machine.set_own_host(socket(n, per_subnet).ip());
            servers.push(machine);
        }
        // One server in ten, but no bootstrap node.
        let useless = (0..count)
            .map(|n| n >= BOOTSTRAP && pick(10) == 0)
            .collect();
        let newcomers = (0..NEWCOMERS).map(|n| {
            let kind = KINDS[n % KINDS.len()];
            let mut order: Vec<usize> = (0..count).collect();
            for last in (1..count).rev() {
                order.swap(last, pick(last + 1));
            }
            let mut begin: Vec<usize> = order.iter().copied().filter(|n| *n < BOOTSTRAP).collect();
            begin.truncate(INITIAL_BOOTSTRAP);
            order.retain(|n| !begin.contains(n));
            let host = Ipv4Addr::new(8, 8, n as u8, 8);
            Newcomer {
                kind,
                nat: Nat::new(kind, host),
                observations: Observations::new(Scope::Global),
                reachability: Reachability::new(
                    ReachabilityConfig::default(),
                    Scope::Global,
                    false,
                    &[seed ^ n as u8; 32],
                ),
                contacted: ContactedHosts::default(),
                order: begin.into_iter().chain(order).collect(),
                contacts: 0,
                quiet_since: Instant::ZERO,
                joined: false,
                proven_before: false,
                wrong: false,
            }
        });
        let newcomers = newcomers.collect();
        Self {
            now: Instant::ZERO,
            per_subnet,
            servers,
            useless,
            newcomers,
        }
    }

    fn check(&mut self, node: usize, helper: usize, address: SocketAddr, nonce: [u8; 16]) {
        let now = self.now;
        let newcomer = &mut self.newcomers[node];
        let to = socket(helper, self.per_subnet);
        newcomer.contacted.insert(self.now, to.ip());
        let Some(source) = newcomer.nat.send(self.now, to) else {
            return;
        };
        let client = NodeId::from_limbs([0, node as u64 + 1, 0, 0]);
        let mut delegated = false;
        if !self.useless[helper]
            && let Ok(target) =
                self.servers[helper].check(now, client, source.ip(), address, CHECK_BYTES)
        {
            let n = number(target);
            if self.useless[n] {
                self.servers[helper].remove_target(target);
            } else {
                let asked_by = server_id(helper);
                let probe = Probe { to: address, nonce };
                let accepted = self.servers[n].dial_back(now, asked_by, probe, DIAL_BACK_BYTES);
                delegated = accepted.is_ok();
                self.probe(n);
            }
        }
        self.newcomers[node]
            .reachability
            .on_answer(now, nonce, delegated);
    }

    /// Sends the due probes of a server.
    fn probe(&mut self, n: usize) {
        for Probe { to, nonce } in self.servers[n].due_probes(self.now) {
            let from = socket(n, self.per_subnet);
            let is_there = |newcomer: &Newcomer| IpAddr::V4(newcomer.nat.ip()) == to.ip();
            let node = self
                .newcomers
                .iter()
                .position(is_there)
                .expect("a node asked");
            let newcomer = &mut self.newcomers[node];
            if newcomer.nat.receive(self.now, from, to.port()) {
                let is_unsolicited = !newcomer.contacted.contains(self.now, from.ip());
                newcomer
                    .reachability
                    .on_probe(self.now, from.ip(), nonce, is_unsolicited);
            }
        }
    }

    fn contact_next(&mut self, node: usize) {
        let newcomer = &mut self.newcomers[node];
        let Some(&n) = newcomer.order.get(newcomer.contacts) else {
            return;
        };
        newcomer.contacts += 1;
        let address = socket(n, self.per_subnet);
        let now = self.now;
        newcomer.contacted.insert(now, address.ip());
        let Some(observed) = newcomer.nat.send(now, address) else {
            return;
        };
        newcomer.observations.vote(now, address.ip(), observed);
        newcomer
            .reachability
            .add_helper(now, server_id(n), address.ip());
        newcomer
            .reachability
            .set_addresses(now, &newcomer.observations.candidates());
    }

    /// Continues or finishes the join of a node.
    fn join(&mut self, node: usize) {
        let now = self.now;
        let all = self.servers.len();
        let newcomer = &mut self.newcomers[node];
        let reachable = newcomer.reachability.reachable().count() > 0;
        newcomer.wrong |= reachable && !matches!(newcomer.kind, Kind::Open | Kind::Full);
        if newcomer.joined {
            return;
        }
        let probe_progress = newcomer.reachability.probe_progress(now);
        let waits = matches!(
            probe_progress,
            ProbeProgress::TooFewProbes | ProbeProgress::Pending | ProbeProgress::Confirmed
        );
        let over = now.since(Instant::ZERO)
            >= if waits {
                LONG_JOIN_TIMEOUT
            } else {
                JOIN_TIMEOUT
            };
        if reachable || over {
            newcomer.joined = true;
            newcomer.proven_before = reachable;
            while self.newcomers[node].contacts < all {
                self.contact_next(node);
            }
        } else if !matches!(
            probe_progress,
            ProbeProgress::NoHelpers | ProbeProgress::TooFewProbes
        ) {
            newcomer.quiet_since = now;
        } else if now >= newcomer.quiet_since + NEXT_CONTACT_DELAY
            && newcomer.contacts < CONTACT_LIMIT.min(all - LEFT_UNCONTACTED)
        {
            newcomer.quiet_since = now;
            self.contact_next(node);
        }
    }

    fn run(&mut self, until: Duration) {
        for node in 0..NEWCOMERS {
            for _ in 0..INITIAL_CONTACTS {
                self.contact_next(node);
            }
        }
        while self.now < Instant::ZERO + until {
            self.now = self.now + STEP;
            let is_due = |due: Option<Instant>| due.is_some_and(|due| due <= self.now);
            let servers =
                (0..self.servers.len()).filter(|n| is_due(self.servers[*n].poll_timeout()));
            for n in servers.collect::<Vec<_>>() {
                self.probe(n);
            }
            for node in 0..NEWCOMERS {
                for request in self.newcomers[node].reachability.on_timeout(self.now) {
                    self.check(node, number(request.helper), request.address, request.nonce);
                }
                self.newcomers[node].reachability.update_mode(self.now);
                self.join(node);
            }
        }
    }
}

/// Runs simultaneous joins in one network.
fn join_at_once(count: usize, per_subnet: usize, seed: u8) -> Result<(), TestCaseError> {
    let mut simulation = Simulation::new(count, per_subnet, seed);
    simulation.run(Duration::from_secs(180));
    for newcomer in &simulation.newcomers {
        let open = matches!(newcomer.kind, Kind::Open | Kind::Full);
        let mode = if open { Mode::Server } else { Mode::Client };
        prop_assert!(newcomer.joined && !newcomer.wrong, "{:?}", newcomer.kind);
        prop_assert_eq!(newcomer.proven_before, open, "{:?}", newcomer.kind);
        prop_assert_eq!(newcomer.reachability.mode(), mode, "{:?}", newcomer.kind);
    }
    Ok(())
}

/// Inputs that once failed.
const FAILED_ONCE: [(usize, usize, u8); 8] = [
    (13, 2, 55),
    (26, 3, 75),
    (13, 2, 232),
    (63, 3, 164),
    (28, 3, 131),
    (137, 2, 104),
    (153, 2, 197),
    (13, 2, 2),
];

#[test]
fn simultaneous_joins_find_their_modes_in_networks_that_once_failed() {
    for (count, per_subnet, seed) in FAILED_ONCE {
        if let Err(error) = join_at_once(count, per_subnet, seed) {
            panic!("{count} servers, {per_subnet} per subnet, seed {seed}: {error}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn simultaneous_joins_prove_exactly_the_reachable_nodes(
        count in prop_oneof![10usize..16, 16usize..60, 60usize..200],
        per_subnet in 1usize..4,
        seed: u8,
    ) {
        // With few subnets, hosts are counted instead: another test covers that.
        prop_assume!(count / per_subnet >= 6);
        join_at_once(count, per_subnet, seed)?;
    }
}
