use proptest::prelude::*;

use super::*;

fn at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1000)
}

fn id(n: u64) -> NodeId {
    NodeId::from_limbs([n, 0, 0, 0])
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn check(
    machine: &mut DialBack,
    now: Instant,
    client: u64,
    observed: &str,
    address: &str,
) -> Result<NodeId, NatRefusal> {
    machine.check(
        now,
        id(client),
        ip(observed),
        address.parse().unwrap(),
        CHECK_BYTES,
    )
}

fn dial_back(
    machine: &mut DialBack,
    now: Instant,
    helper: u64,
    to: SocketAddr,
) -> Result<(), NatRefusal> {
    let nonce = [9; 16];
    machine.dial_back(now, id(helper), Probe { to, nonce }, DIAL_BACK_BYTES)
}

fn helper(targets: &[&str]) -> DialBack {
    let mut helper = DialBack::new(Scope::Global, &[1; 32]);
    helper.set_own_host(ip("9.9.9.9"));
    for (n, target) in (100..).zip(targets) {
        helper.add_target(id(n), ip(target), true);
        assert_eq!(helper.due_probes(at(0)), []);
    }
    helper
}

/// Targets that a helper asks for a client on 8.8.8.8, in several requests from this hour on.
fn asked(helper: &mut DialBack, hour: u64) -> Vec<NodeId> {
    let mut asked = Vec::new();
    for n in 0..MAX_PER_PEER as u64 {
        // The window of the rate limits is one minute.
        let now = at((hour * 60 + n) * 60_000);
        match check(helper, now, 1, "8.8.8.8", "8.8.8.8:4001") {
            Ok(target) if !asked.contains(&target) => asked.push(target),
            Ok(_) => {}
            Err(reason) => assert_eq!(reason, NatRefusal::NoTarget),
        }
    }
    asked.sort_unstable();
    asked
}

#[test]
fn targets_in_a_third_subnet_are_preferred_and_are_never_on_either_host() {
    let mut helper = helper(&[
        "9.9.9.1",
        "8.8.8.1",
        "[2001:db8::1]".trim_matches(['[', ']']),
        "7.7.7.7",
        "9.9.9.9",
        "8.8.8.8",
    ]);
    assert_eq!(asked(&mut helper, 0), [id(103)]);
    helper.remove_target(id(103));
    // All others share a subnet with one end, so those on a third host are used.
    assert_eq!(asked(&mut helper, 1), [id(100), id(101)]);
    for n in [100, 101] {
        helper.remove_target(id(n));
    }
    assert_eq!(asked(&mut helper, 2), []);
}

#[test]
fn an_address_is_probed_from_alternating_subnets() {
    // Nine of ten targets are in one subnet.
    let mut hosts: Vec<String> = (1..=9).map(|n| format!("7.7.7.{n}")).collect();
    hosts.push("6.6.6.6".into());
    let names: Vec<&str> = hosts.iter().map(String::as_str).collect();
    let mut elsewhere = 0;
    for seed in 0..40 {
        let mut helper = helper(&names);
        helper.rng = KeyedRng::new(&[seed; 32], "test");
        let mut asked = Vec::new();
        for _ in 0..3 {
            asked.push(check(&mut helper, at(0), 1, "8.8.8.8", "8.8.8.8:4001").unwrap());
        }
        elsewhere += usize::from(asked[0] == id(109));
        assert!(
            asked[..2].contains(&id(109)),
            "the other subnet was not asked: {asked:?}"
        );
        assert!(!asked[2..].contains(&id(109)) && asked[2] != asked[0] && asked[2] != asked[1]);
    }
    assert!((10..30).contains(&elsewhere), "{elsewhere}");
}

#[test]
fn dialled_targets_are_preferred_over_callers() {
    let mut helper = helper(&["7.7.7.7", "6.6.6.6"]);
    helper.add_target(id(5), ip("5.5.5.5"), false);
    let mut asked = Vec::new();
    for _ in 0..3 {
        asked.push(check(&mut helper, at(0), 1, "8.8.8.8", "8.8.8.8:4001").unwrap());
    }
    assert_eq!(asked[2], id(5), "{asked:?}");
}

#[test]
fn requests_are_distributed_within_the_limits_of_targets() {
    let mut helper = helper(&["7.7.7.7", "6.6.6.6", "5.5.5.5", "4.4.4.4", "3.3.3.3"]);
    let mut counts = std::collections::BTreeMap::new();
    for n in 0..MAX_PER_MINUTE as u64 {
        let client = format!("8.8.{n}.8");
        if let Ok(target) = check(&mut helper, at(n), n, &client, &format!("{client}:4001")) {
            *counts.entry(target).or_insert(0) += 1;
        }
    }
    assert_eq!(counts.into_values().collect::<Vec<_>>(), [MAX_PER_PEER; 5]);
}

#[test]
fn after_moving_to_the_internet_private_addresses_are_refused() {
    let mut helper = DialBack::new(Scope::Any, &[1; 32]);
    for (n, target) in [(100, "192.168.1.9"), (101, "7.7.7.7")] {
        helper.add_target(id(n), ip(target), true);
    }
    helper.enter_global_scope();
    assert_eq!(asked(&mut helper, 0), [id(101)]);
    let private = "192.168.1.9:4001".parse().unwrap();
    assert_eq!(
        dial_back(&mut helper, at(0), 1, private),
        Err(NatRefusal::BadAddress)
    );
}

#[test]
fn a_client_can_request_probes_only_of_its_own_host() {
    let mut helper = helper(&["7.7.7.7"]);
    for (observed, address) in [
        ("8.8.8.8", "8.8.4.4:4001"),
        ("8.8.8.8", "8.8.8.8:53"),
        ("192.168.0.1", "192.168.0.1:4001"),
    ] {
        assert_eq!(
            check(&mut helper, at(0), 1, observed, address),
            Err(NatRefusal::BadAddress)
        );
    }
    assert!(check(&mut helper, at(0), 1, "::ffff:8.8.8.8", "8.8.8.8:4001").is_ok());
}

#[test]
fn a_client_is_not_its_own_target() {
    let mut helper = helper(&["7.7.7.7"]);
    assert_eq!(
        check(&mut helper, at(0), 100, "8.8.8.8", "8.8.8.8:4001"),
        Err(NatRefusal::NoTarget)
    );
}

#[test]
fn requests_smaller_than_the_packets_they_cause_are_refused() {
    let mut helper = helper(&["7.7.7.7"]);
    let client = id(1);
    let to = "8.8.8.8:4001".parse().unwrap();
    assert_eq!(
        helper.check(at(0), client, ip("8.8.8.8"), to, CHECK_BYTES - 1),
        Err(NatRefusal::TooSmall)
    );
    let nonce = [9; 16];
    assert_eq!(
        helper.dial_back(at(0), client, Probe { to, nonce }, DIAL_BACK_BYTES - 1),
        Err(NatRefusal::TooSmall)
    );
}

#[test]
fn three_probes_are_sent_within_a_second() {
    let mut target = helper(&[]);
    let probe = Probe {
        to: "8.8.8.8:4001".parse().unwrap(),
        nonce: [9; 16],
    };
    assert_eq!(dial_back(&mut target, at(5), 1, probe.to), Ok(()));
    let mut sent = Vec::new();
    while let Some(due) = target.poll_timeout() {
        sent.push((due, target.due_probes(due)));
    }
    assert_eq!(sent, [5, 305, 905].map(|millis| (at(millis), vec![probe])));
}

#[test]
fn requests_above_the_rate_limits_are_refused() {
    let mut helper = helper(&["7.7.7.7"]);
    let refusals = |machine: &mut DialBack, now: u64, client: u64| {
        check(machine, at(now), client, "8.8.8.8", "8.8.8.8:4001") == Err(NatRefusal::Busy)
    };
    assert_eq!(
        (0..20).filter(|_| refusals(&mut helper, 0, 1)).count(),
        20 - MAX_PER_PEER
    );
    assert_eq!(
        (0..100).filter(|n| refusals(&mut helper, 0, 2 + n)).count(),
        100 - (MAX_PER_MINUTE - MAX_PER_PEER)
    );
    assert!(refusals(&mut helper, 59_999, 500));
    assert!(!refusals(&mut helper, 60_000, 500));
}

#[test]
fn colluding_helpers_cannot_flood_a_host_or_subnet() {
    let mut target = helper(&[]);
    let mut probes = 0;
    for n in 0..200u64 {
        let to = ([8, 8, 8, 8], 2000 + n as u16).into();
        probes += usize::from(dial_back(&mut target, at(n), n, to).is_ok());
    }
    assert_eq!(probes, MAX_PER_HOST);
    for n in 0..200u64 {
        let to = ([8, 8, 8, n as u8], 4000).into();
        probes += usize::from(dial_back(&mut target, at(n), n, to).is_ok());
    }
    assert_eq!(probes, MAX_PER_SUBNET);
}

proptest! {
    /// For any requests in any order: fewer bytes are sent than received, and memory is bounded.
    #[test]
    fn no_more_bytes_are_sent_than_received(
        asks in prop::collection::vec((0u64..3000, 0u64..6, 0u8..6, any::<bool>(), 150usize..300), 0..300),
    ) {
        let mut machine = helper(&["7.7.7.7", "6.6.6.6"]);
        let mut millis = 0;
        let mut received = 0;
        let mut sent = 0;
        for (wait, peer, last, as_helper, bytes) in asks {
            millis += wait;
            let mut out = Vec::new();
            while let Some(due) = machine.poll_timeout().filter(|due| *due <= at(millis)) {
                out.extend(machine.due_probes(due));
            }
            let host = [8, 8, 8, last];
            let address = SocketAddr::from((host, 4001));
            received += bytes;
            sent += out.len() * (PROBE_BYTES + HEADER_BYTES);
            if as_helper {
                let target = machine.check(at(millis), id(peer), host.into(), address, bytes);
                sent += target.map_or(0, |_| DIAL_BACK_BYTES);
            } else {
                let probe = Probe { to: address, nonce: [0; 16] };
                // A refused request causes no probe, which the count of bytes shows.
                let _ = machine.dial_back(at(millis), id(peer), probe, bytes);
            }
            prop_assert!(sent <= received);
            prop_assert!(machine.due.len() <= 3 * MAX_PER_MINUTE);
        }
    }
}
