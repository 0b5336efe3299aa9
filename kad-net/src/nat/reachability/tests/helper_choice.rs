//! Choice, timing, number and grouping of helpers.

use super::*;

#[test]
fn a_silent_or_repeatedly_refusing_helper_is_not_asked_for_a_minute() {
    for (answer, first) in [(Some(false), SHORT_BACKOFF), (None, HELPER_BACKOFF)] {
        let mut node = Node::new(1);
        let mut asked = Vec::new();
        while node.now < at(600) {
            node.now = node.machine.poll_timeout().unwrap();
            for CheckRequest { nonce, .. } in node.timeout() {
                asked.push(node.now);
                if let Some(delegated) = answer {
                    node.answer(nonce, delegated);
                }
            }
        }
        assert!(
            asked.len() > 5 && asked[1].since(asked[0]) >= first,
            "{asked:?}"
        );
        let mut later = asked[1..].windows(2);
        assert!(
            later.all(|two| two[1].since(two[0]) >= HELPER_BACKOFF),
            "{asked:?}"
        );
    }
}

#[test]
fn requests_to_a_helper_respect_its_limit() {
    let mut node = Node::new(1);
    let many = (2000..2006).map(|port| SocketAddr::from(([198, 51, 100, 7], port)));
    node.set_addresses(many.collect());
    let mut asked: Vec<Instant> = Vec::new();
    while node.now < at(600) {
        node.now = node.machine.poll_timeout().unwrap();
        for CheckRequest { nonce, .. } in node.timeout() {
            asked.push(node.now);
            node.answer(nonce, true);
        }
    }
    assert!(asked.len() > 2 * CHECKS_PER_HELPER);
    assert!(
        asked
            .windows(CHECKS_PER_HELPER + 1)
            .all(|some| some[CHECKS_PER_HELPER].since(some[0]) >= RATE_WINDOW)
    );
}

#[test]
fn the_first_helper_starts_a_waiting_check() {
    let mut node = Node::new(0);
    node.run(at(5), OPEN);
    assert_eq!(node.checks, 0);
    let ip = [20, 1, 0, 1].into();
    node.add_helper(id(1), ip);
    assert_eq!(node.machine.poll_timeout(), Some(at(5)));
    node.run(at(5), OPEN);
    assert_eq!(node.checks, 1);
    // A check is running, so another helper does not change the timer.
    let due = node.machine.poll_timeout();
    let ip = [20, 2, 0, 1].into();
    node.add_helper(id(2), ip);
    assert_eq!(node.machine.poll_timeout(), due);
}

#[test]
fn without_assumed_reachability_a_node_in_a_private_network_needs_a_proof() {
    let config = ReachabilityConfig {
        assume_reachable: false,
        ..ReachabilityConfig::default()
    };
    let mut node = Node::with(config, Scope::Any, false, 3);
    assert_eq!(node.machine.mode(), Mode::Client);
    assert!(!node.machine.is_decided());
    node.run(at(70), OPEN);
    assert_eq!(node.machine.mode(), Mode::Server);
    assert!(node.machine.is_decided());
    node.change_network(None);
    assert_eq!(node.machine.mode(), Mode::Client);
}

/// A node whose helpers are all in 20.0.0.0/24, with the given targets.
fn in_one_subnet(helpers: u8, target: impl Fn(u64) -> [u8; 4], until: Instant) -> Node {
    let mut node = Node::new(0);
    for n in 1..=helpers {
        let ip = [20, 0, 0, n].into();
        node.add_helper(id(n.into()), ip);
    }
    while let Some(due) = node.machine.poll_timeout().filter(|due| *due <= until) {
        node.now = due;
        for CheckRequest { nonce, .. } in node.timeout() {
            node.checks += 1;
            let from = (target(node.checks), 5000).into();
            node.probe(from, nonce);
        }
    }
    node
}

#[test]
fn if_all_servers_are_in_one_subnet_three_hosts_are_a_proof() {
    let beside = |n: u64| [20, 0, 0, 100 + (n % 100) as u8];
    assert_eq!(
        in_one_subnet(4, beside, at(60)).machine.reachable().count(),
        1
    );
    // With two known servers, the node cannot tell that all are in one subnet.
    assert_eq!(
        in_one_subnet(2, beside, at(600))
            .machine
            .reachable()
            .count(),
        0
    );
    // Repeated probes from one host are one proof.
    assert_eq!(
        in_one_subnet(4, |_| [20, 0, 0, 100], at(600))
            .machine
            .reachable()
            .count(),
        0
    );
    // One subnet is one proof as soon as servers in three subnets are known.
    let mut node = Node::new(3);
    for n in 0..200 {
        node.call(SocketAddr::from(([40, 0, 0, n], 9)));
    }
    assert_eq!(node.machine.reachable().count(), 0);
}

#[test]
fn a_probe_from_a_contacted_host_is_not_counted_and_another_helper_is_asked() {
    let mut node = Node::new(4);
    let mut asked = Vec::new();
    let mut last = None;
    let is_contacted = [30, 0, 0, 1];
    node.send(is_contacted.into());
    // More checks than the tries before a long pause, in less time than that pause.
    while asked.len() < 14 {
        node.now = node.machine.poll_timeout().unwrap();
        for CheckRequest { helper, nonce, .. } in node.timeout() {
            assert_ne!(last.replace(helper), Some(helper), "the same helper twice");
            asked.push(node.now);
            node.probe((is_contacted, 5000).into(), nonce);
        }
    }
    assert!(asked[4] < at(5) && asked[13] < at(7 * 60), "{asked:?}");
    // A node that has contacted all targets checks once a minute.
    let pauses: Vec<_> = asked.windows(2).map(|two| two[1].since(two[0])).collect();
    assert!(pauses[12] >= Duration::from_secs(60) && pauses[12] < Duration::from_secs(70));
    // An uncontacted target is found at the next check.
    node.run(at(9 * 60), OPEN);
    assert_eq!(node.machine.reachable().count(), 1);
}

#[test]
fn an_address_is_proven_within_a_second() {
    let mut node = Node::new(4);
    node.run(at(1), OPEN);
    assert_eq!(node.machine.reachable().count(), 1);
}

#[test]
fn a_helper_that_cannot_complete_the_proof_is_not_asked_again() {
    let mut node = Node::new(1);
    node.run(at(120), OPEN);
    assert_eq!(node.machine.reachable().count(), 0);
    // Three targets are enough; a helper in another subnet is missing.
    assert_eq!(node.checks, 3);
    assert_eq!(
        node.machine.probe_progress(at(120)),
        ProbeProgress::TooFewProbes
    );
    let ip = [20, 9, 0, 1].into();
    node.add_helper(id(9), ip);
    node.run(at(121), OPEN);
    assert_eq!(node.machine.reachable().count(), 1);
}

fn assumed_reachable(callers: &[&str]) -> Node {
    let mut node = Node::with(ReachabilityConfig::default(), Scope::Any, true, 0);
    node.set_addresses(vec![socket("192.168.1.7:4001"), socket(US)]);
    for caller in callers {
        node.call(socket(caller));
    }
    node
}

#[test]
fn a_connection_to_the_internet_ends_assumed_reachability() {
    let mut node = assumed_reachable(&["192.168.1.8:4001"]);
    assert_eq!(
        (node.machine.mode(), &node.modes[..]),
        (Mode::Server, &[][..])
    );
    node.enter_global_scope();
    assert_eq!(node.modes, [(at(0), Mode::Client)]);
    assert_eq!(node.machine.scope, Scope::Global);
    for n in 0..4 {
        let ip = [20, n as u8, 0, 1].into();
        node.add_helper(id(n), ip);
    }
    // The private address is not checked.
    node.run(at(70), OPEN);
    assert_eq!(node.machine.reachable().collect::<Vec<_>>(), [socket(US)]);
    assert_eq!(node.machine.mode(), Mode::Server);
}

#[test]
fn proofs_from_a_private_network_are_not_valid_on_the_internet() {
    let mut node = Node::with(
        ReachabilityConfig {
            assume_reachable: false,
            ..ReachabilityConfig::default()
        },
        Scope::Any,
        false,
        0,
    );
    let private = socket("192.168.1.7:4001");
    node.set_addresses(vec![private]);
    for n in 1..4 {
        node.call(SocketAddr::from(([192, 168, 1, 10 + n], 9)));
    }
    node.run(at(61), FILTERED);
    assert_eq!(node.machine.mode(), Mode::Server);
    node.enter_global_scope();
    assert_eq!(node.machine.reachable().count(), 0);
    assert_eq!(node.modes.last(), Some(&(at(61), Mode::Client)));
}

#[test]
fn a_first_node_with_unsolicited_connections_stays_a_server_until_disproved() {
    let mut node = assumed_reachable(&["40.1.0.1:9"]);
    node.enter_global_scope();
    assert_eq!(node.modes, []);
    assert_eq!(node.machine.mode(), Mode::Server);
    for n in 0..4 {
        let ip = [20, n as u8, 0, 1].into();
        node.add_helper(id(n), ip);
    }
    node.run(at(60), FILTERED);
    assert_eq!(node.machine.mode(), Mode::Client);
}

#[test]
fn after_a_refusal_another_helper_is_asked_immediately() {
    let mut node = Node::new(4);
    let mut asked = Vec::new();
    while asked.len() < 3 {
        node.now = node.machine.poll_timeout().unwrap();
        for CheckRequest { helper, nonce, .. } in node.timeout() {
            assert!(
                !asked.contains(&helper),
                "a refusing helper is not asked again"
            );
            asked.push(helper);
            node.answer(nonce, false);
        }
    }
    assert!(node.now < at(1), "{:?}", node.now);
    node.run(at(1), OPEN);
    // The remaining helper is in one subnet only.
    assert_eq!(
        (node.checks > 0, node.machine.reachable().count()),
        (true, 0)
    );
    // The refusing helpers are asked again after the short backoff.
    node.run(at(3), OPEN);
    assert_eq!(node.machine.reachable().count(), 1);
}

#[test]
fn probe_progress_follows_the_checks() {
    let mut node = Node::new(0);
    assert_eq!(
        node.machine.probe_progress(at(0)),
        ProbeProgress::Pending,
        "the first check is due"
    );
    node.run(at(0), OPEN);
    assert_eq!(node.machine.probe_progress(at(0)), ProbeProgress::NoHelpers);
    let ip = [20, 1, 0, 1].into();
    node.add_helper(id(1), ip);
    let checked = node.timeout();
    assert!(matches!(checked[..], [_]));
    assert_eq!(node.machine.probe_progress(at(0)), ProbeProgress::Pending);

    let mut behind = Node::new(4);
    behind.run(at(5), FILTERED);
    assert_eq!(behind.machine.probe_progress(at(5)), ProbeProgress::NoProbe);
    let mut reached = Node::new(4);
    while reached.checks == 0 {
        let due = reached.machine.poll_timeout().unwrap();
        reached.run(due, OPEN);
    }
    let now = reached.now;
    assert_eq!(reached.machine.reachable().count(), 0);
    assert_eq!(
        reached.machine.probe_progress(now),
        ProbeProgress::Confirmed
    );
    reached.run(at(2), OPEN);
    assert_eq!(
        reached.machine.probe_progress(at(2)),
        ProbeProgress::Confirmed
    );
}
