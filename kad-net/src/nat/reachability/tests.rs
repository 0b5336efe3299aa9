mod helper_choice;

use proptest::prelude::*;

use super::*;
use crate::nat::contacted::ContactedHosts;

const US: &str = "198.51.100.7:4001";

fn at(secs: u64) -> Instant {
    Instant::from_micros(secs * 1_000_000)
}

fn id(n: u64) -> NodeId {
    NodeId::from_limbs([n, 0, 0, 0])
}

fn socket(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// How the simulated network answers checks.
#[derive(Debug, Clone, Copy)]
struct World {
    /// Probes arrive.
    open: bool,
    /// Number of helpers that claim to have passed on a check and did not.
    liars: u64,
    /// Targets are hosts that the node has contacted.
    is_contacted: bool,
}

const OPEN: World = World {
    open: true,
    liars: 0,
    is_contacted: false,
};
const FILTERED: World = World {
    open: false,
    ..OPEN
};

struct Node {
    machine: Reachability,
    /// Contacted hosts, as the socket layer records them.
    contacted: ContactedHosts,
    now: Instant,
    checks: u64,
    modes: Vec<(Instant, Mode)>,
}

impl Node {
    fn new(helpers: u64) -> Self {
        Self::with(ReachabilityConfig::default(), Scope::Global, false, helpers)
    }

    fn with(config: ReachabilityConfig, scope: Scope, is_first_node: bool, helpers: u64) -> Self {
        let mut node = Self {
            machine: Reachability::new(config, scope, is_first_node, &[3; 32]),
            contacted: ContactedHosts::default(),
            now: at(0),
            checks: 0,
            modes: Vec::new(),
        };
        for n in 0..helpers {
            let ip = [20, n as u8, 0, 1].into();
            node.add_helper(id(n), ip);
            node.send(ip);
        }
        node.set_addresses(vec![socket(US)]);
        node
    }

    /// Passes an input to the state machine, and records a change of the mode.
    fn apply<T>(&mut self, input: impl FnOnce(&mut Reachability, Instant) -> T) -> T {
        let output = input(&mut self.machine, self.now);
        let mode = self.machine.update_mode(self.now);
        self.modes.extend(mode.map(|mode| (self.now, mode)));
        output
    }

    fn timeout(&mut self) -> Vec<CheckRequest> {
        self.apply(Reachability::on_timeout)
    }

    fn add_helper(&mut self, helper: NodeId, ip: IpAddr) {
        self.apply(|machine, now| machine.add_helper(now, helper, ip));
    }

    fn set_addresses(&mut self, addresses: Vec<SocketAddr>) {
        self.apply(|machine, now| machine.set_addresses(now, &addresses));
    }

    fn answer(&mut self, nonce: [u8; 16], delegated: bool) {
        self.apply(|machine, now| machine.on_answer(now, nonce, delegated));
    }

    fn change_network(&mut self, only: Option<Family>) {
        self.apply(|machine, _| machine.on_network_change(only));
    }

    fn enter_global_scope(&mut self) {
        self.apply(|machine, _| machine.enter_global_scope());
    }

    fn send(&mut self, to: IpAddr) {
        self.contacted.insert(self.now, to);
    }

    fn probe(&mut self, from: SocketAddr, nonce: [u8; 16]) {
        let is_unsolicited = !self.contacted.contains(self.now, from.ip());
        self.apply(|machine, now| machine.on_probe(now, from.ip(), nonce, is_unsolicited));
    }

    fn call(&mut self, from: SocketAddr) {
        let is_unsolicited = !self.contacted.contains(self.now, from.ip());
        self.apply(|machine, now| machine.on_inbound_connection(now, from.ip(), is_unsolicited));
    }

    /// Runs until then in a network that answers immediately.
    fn run(&mut self, until: Instant, world: World) {
        while let Some(due) = self.machine.poll_timeout().filter(|due| *due <= until) {
            assert!(due >= self.now, "time must not go back");
            self.now = due;
            let out = self.timeout();
            assert!(
                self.machine.poll_timeout().is_none_or(|next| next > due),
                "the timer is not in the future"
            );
            for CheckRequest {
                helper,
                nonce,
                address,
            } in out
            {
                self.checks += 1;
                assert_eq!(address, socket(US));
                self.answer(nonce, true);
                if !world.open || helper < id(world.liars) {
                    continue;
                }
                let n = self.checks as u8;
                let from = SocketAddr::from(([30, n, 0, 1], 5000));
                if world.is_contacted {
                    self.send(from.ip());
                }
                self.probe(from, nonce);
            }
        }
        self.now = until;
    }
}

#[test]
fn a_reachable_node_becomes_a_server_after_a_minute() {
    let mut node = Node::new(4);
    assert_eq!(node.machine.mode(), Mode::Client);
    node.run(at(30), OPEN);
    assert_eq!(node.machine.reachable().collect::<Vec<_>>(), [socket(US)]);
    assert_eq!(node.machine.mode(), Mode::Client);
    node.run(at(120), OPEN);
    assert_eq!(node.machine.mode(), Mode::Server);
    let [(when, _)] = node.modes[..] else {
        panic!("{:?}", node.modes)
    };
    assert!(when >= at(60) && when <= at(90), "{when:?}");
}

#[test]
fn a_node_behind_a_nat_stays_a_client_and_its_checks_become_rare() {
    let mut node = Node::new(4);
    node.run(at(180), FILTERED);
    assert_eq!(
        (node.machine.mode(), &node.modes[..]),
        (Mode::Client, &[][..])
    );
    let early = node.checks;
    assert!(early <= 8, "{early}");
    node.run(at(24 * 3600), FILTERED);
    assert!(node.checks - early <= 5 * 26, "{}", node.checks);
    assert_eq!(node.modes, []);
}

#[test]
fn probes_from_contacted_hosts_prove_nothing() {
    let mut node = Node::new(4);
    node.run(
        at(3600),
        World {
            is_contacted: true,
            ..OPEN
        },
    );
    assert_eq!(
        (node.machine.mode(), node.machine.reachable().count()),
        (Mode::Client, 0)
    );
    assert!(node.checks > 3 && !node.machine.is_decided());
}

#[test]
fn probes_from_the_subnet_of_the_helper_or_from_contacted_hosts_prove_nothing() {
    let mut node = Node::new(4);
    while node.checks < 30 {
        node.now = node.machine.poll_timeout().unwrap();
        for CheckRequest { helper, nonce, .. } in node.timeout() {
            node.checks += 1;
            let beside = [20, helper.to_key().to_limbs()[0] as u8, 0, 99];
            node.probe((beside, 5000).into(), nonce);
        }
    }
    assert_eq!(
        node.machine.probe_progress(node.now),
        ProbeProgress::NoHelpers
    );
    for n in 0..4 {
        let from = SocketAddr::from(([20, n, 0, 1], 9));
        node.send(from.ip());
        node.call(from);
    }
    assert_eq!(
        (
            node.machine.reachable().count(),
            node.machine.probe_progress(node.now)
        ),
        (0, ProbeProgress::NoHelpers)
    );
}

#[test]
fn only_helpers_of_the_same_family_are_asked() {
    let mut node = Node::new(0);
    let ip = "2001:db8:9::1".parse().unwrap();
    node.add_helper(id(1), ip);
    node.run(at(60), OPEN);
    assert_eq!(node.checks, 0);
    node.set_addresses(vec![socket("[2001:db8::7]:4001")]);
    node.now = node.machine.poll_timeout().unwrap();
    assert!(matches!(node.timeout()[..], [_]));
}

#[test]
fn an_unexpected_probe_proves_nothing() {
    let mut node = Node::new(0);
    for n in 0..9 {
        node.probe(([30, n, 0, 1], 5000).into(), [n; 16]);
    }
    assert_eq!(node.machine.reachable().count(), 0);
}

#[test]
fn helpers_in_one_subnet_cannot_decide_the_mode() {
    let mut node = Node::new(1);
    node.run(at(3600), OPEN);
    assert_eq!(
        node.machine.reachable().count(),
        0,
        "all proofs came through one helper"
    );

    let mut node = Node::new(3);
    node.run(at(120), OPEN);
    for n in 1..3 {
        node.machine.remove_helper(id(n));
    }
    node.run(at(4 * 3600), World { liars: 1, ..OPEN });
    assert_eq!(
        node.machine.mode(),
        Mode::Server,
        "one helper cannot disprove an address"
    );
    assert!(node.checks < 4 * 60, "{}", node.checks);
}

#[test]
fn one_lying_helper_of_eight_does_not_change_the_mode() {
    let mut node = Node::new(8);
    node.run(at(12 * 3600), World { liars: 1, ..OPEN });
    assert_eq!(
        node.modes.iter().map(|(_, mode)| *mode).collect::<Vec<_>>(),
        [Mode::Server]
    );
}

#[test]
fn an_unreachable_server_becomes_a_client() {
    let mut node = Node::new(4);
    node.run(at(200), OPEN);
    assert_eq!(node.machine.mode(), Mode::Server);
    node.run(at(200 + 6 * 60), FILTERED);
    assert_eq!(node.machine.mode(), Mode::Client);
    node.run(at(4 * 3600), OPEN);
    assert_eq!(node.machine.mode(), Mode::Server);
}

#[test]
fn one_missing_probe_changes_nothing() {
    let mut node = Node::new(4);
    node.run(at(200), OPEN);
    let before = node.checks;
    while node.checks == before {
        let due = node.machine.poll_timeout().unwrap();
        node.run(due, FILTERED);
    }
    node.run(at(3600), OPEN);
    assert_eq!(node.modes.len(), 1);
}

#[test]
fn the_third_missing_probe_makes_an_address_unreachable() {
    for missed_probes in [2, 3] {
        let mut node = Node::new(4);
        node.run(at(200), OPEN);
        let before = node.checks;
        while node.checks < before + missed_probes {
            let due = node.machine.poll_timeout().unwrap();
            node.run(due, FILTERED);
        }
        // The last check has timed out, and the next one is not due.
        let due = node.machine.poll_timeout().unwrap();
        node.run(due, FILTERED);
        assert_eq!(
            node.machine.reachable().count(),
            usize::from(missed_probes < 3)
        );
    }
}

#[test]
fn a_node_stays_a_server_while_another_address_is_reachable() {
    let mut node = Node::new(4);
    node.run(at(200), OPEN);
    node.set_addresses(vec![socket(US), socket("[2001:db8::7]:4001")]);
    let before = node.checks;
    while node.checks < before + 2 {
        let due = node.machine.poll_timeout().unwrap();
        node.run(due, FILTERED);
    }
    for n in 0..3 {
        let from = socket(&format!("[2001:db8:{n}99::1]:9"));
        node.call(from);
    }
    node.run(
        Instant::from_micros(node.now.as_micros() + 30_000_000),
        FILTERED,
    );
    assert_eq!(
        node.machine.reachable().collect::<Vec<_>>(),
        [socket("[2001:db8::7]:4001")]
    );
    assert_eq!(node.machine.mode(), Mode::Server);
    assert_eq!(node.modes.len(), 1);
}

#[test]
fn a_network_change_ends_server_mode_until_a_new_proof() {
    let mut node = Node::new(4);
    node.run(at(200), OPEN);
    node.change_network(None);
    assert_eq!(node.machine.reachable().count(), 0);
    assert_eq!(node.modes.last(), Some(&(at(200), Mode::Client)));
    assert_eq!(node.machine.poll_timeout(), None);
    node.set_addresses(vec![socket(US)]);
    node.run(at(400), OPEN);
    assert_eq!(node.machine.mode(), Mode::Server);
}

#[test]
fn unsolicited_connections_count_like_probes() {
    let mut node = Node::new(0);
    for n in 0..3 {
        assert_eq!(node.machine.reachable().count(), 0);
        node.call(socket(&format!("40.{n}.0.1:9")));
        node.call(socket(&format!("40.{n}.0.2:9")));
    }
    assert_eq!(node.machine.reachable().count(), 1);
    node.run(at(61), FILTERED);
    assert_eq!(node.machine.mode(), Mode::Server);

    let mut node = Node::new(0);
    node.set_addresses(vec![socket(US), socket("198.51.100.7:5000")]);
    for n in 0..9 {
        node.call(socket(&format!("40.{n}.0.1:9")));
    }
    assert_eq!(
        node.machine.reachable().count(),
        0,
        "the called address is unknown"
    );
}

#[test]
fn fixed_modes_and_the_first_node_need_no_proof() {
    let fixed = |mode| {
        let config = ReachabilityConfig {
            mode,
            ..ReachabilityConfig::default()
        };
        let mut node = Node::with(config, Scope::Global, false, 4);
        let first = node.machine.mode();
        node.run(
            at(300),
            if mode == ModePolicy::Client {
                OPEN
            } else {
                FILTERED
            },
        );
        (first, node.machine.mode())
    };
    assert_eq!(fixed(ModePolicy::Client), (Mode::Client, Mode::Client));
    assert_eq!(fixed(ModePolicy::Server), (Mode::Server, Mode::Server));

    let mut first = Node::with(ReachabilityConfig::default(), Scope::Global, true, 0);
    first.run(at(3600), FILTERED);
    assert_eq!(
        first.machine.mode(),
        Mode::Server,
        "the assumption is not disproved"
    );
    for n in 0..4 {
        first.add_helper(id(n), [20, n as u8, 0, 1].into());
    }
    first.run(at(7200), FILTERED);
    assert_eq!(first.machine.mode(), Mode::Client);

    let mut private = Node::with(ReachabilityConfig::default(), Scope::Any, false, 4);
    private.change_network(None);
    private.run(at(300), FILTERED);
    assert_eq!(private.machine.mode(), Mode::Server);
}

#[test]
fn a_lost_family_ends_server_mode_only_without_another_proven_address() {
    for (family, left) in [(Family::V6, Mode::Server), (Family::V4, Mode::Client)] {
        let mut node = Node::new(4);
        node.run(at(200), OPEN);
        assert_eq!(node.machine.mode(), Mode::Server);
        node.change_network(Some(family));
        assert_eq!(node.machine.mode(), left, "{family:?}");
    }
}

#[test]
fn a_proven_address_stays_when_it_is_no_longer_observed() {
    let mut node = Node::new(4);
    node.run(at(200), OPEN);
    node.set_addresses(vec![]);
    assert_eq!(
        (node.machine.mode(), node.machine.reachable().count()),
        (Mode::Server, 1)
    );
    node.run(at(900), FILTERED);
    node.set_addresses(vec![]);
    assert_eq!(
        (node.machine.mode(), node.machine.poll_timeout()),
        (Mode::Client, None)
    );
}

#[test]
fn addresses_and_helpers_are_bounded() {
    let mut node = Node::new(200);
    assert_eq!(node.machine.helpers.len(), MAX_HELPERS);
    let many = (2000..3000).map(|port| SocketAddr::from(([198, 51, 100, 7], port)));
    node.set_addresses(many.collect());
    assert_eq!(node.machine.addresses.len(), MAX_CHECKED);
    node.set_addresses(vec![socket("10.0.0.1:4001")]);
    assert_eq!(node.machine.addresses.len(), 0);
}

proptest! {
    /// For any changes of the network: a server has an address that was reachable for the hold
    /// time, and the same seed gives the same history.
    #[test]
    fn a_server_has_a_reachable_address(
        phases in prop::collection::vec((1u64..900, any::<bool>(), 0u64..3, any::<bool>()), 1..12),
    ) {
        let history = || {
            let mut node = Node::new(5);
            let mut end = 0;
            for &(secs, open, liars, is_contacted) in &phases {
                end += secs;
                node.run(at(end), World { open, liars, is_contacted });
            }
            node
        };
        let node = history();
        prop_assert_eq!(&node.modes, &history().modes);
        let is_server = node.machine.mode() == Mode::Server;
        prop_assert!(!is_server || node.machine.reachable().count() == 1);
        let mut before = (at(0), Mode::Client);
        for &(when, mode) in &node.modes {
            prop_assert!(mode != before.1);
            if mode == Mode::Server {
                prop_assert!(when.since(before.0) >= Duration::from_secs(60));
            }
            before = (when, mode);
        }
        if phases.iter().all(|(_, open, ..)| !open) {
            prop_assert_eq!(node.modes.len(), 0);
        }
    }
}
