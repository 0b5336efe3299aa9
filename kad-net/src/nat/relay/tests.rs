mod oracle;

use kad_core::Duration;
use proptest::prelude::*;

use super::*;

fn at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1000)
}

fn id(n: u64) -> NodeId {
    NodeId::from_limbs([n, 0, 0, 0])
}

/// Each peer is in its own subnet.
fn address(n: u64) -> SocketAddr {
    SocketAddr::from(([20 + (n / 256) as u8, n as u8, 0, 1], 4001))
}

fn relay(config: RelayConfig) -> Relay {
    Relay::new(config, &[5; 32])
}

/// Reserves for peer `n` at its own address.
fn reserve(relay: &mut Relay, millis: u64, n: u64) {
    relay.reserve(at(millis), id(n), address(n), false).unwrap();
}

fn try_open(relay: &mut Relay, millis: u64, from: u64, to: u64) -> Result<CircuitId, NatRefusal> {
    relay.open(at(millis), id(from), address(from), false, id(to))
}

fn open(relay: &mut Relay, millis: u64, from: u64, to: u64) -> CircuitId {
    try_open(relay, millis, from, to).unwrap()
}

/// The circuits that were closed since the last call, and why.
fn closed(relay: &mut Relay) -> Vec<(CircuitId, CloseReason)> {
    relay
        .take_closed()
        .iter()
        .map(|it| (it.circuit, it.reason))
        .collect()
}

#[test]
fn datagrams_go_between_the_two_ends_of_a_circuit_and_nowhere_else() {
    let mut relay = relay(RelayConfig::default());
    assert!(relay.reserve(at(0), id(1), address(1), false).is_ok());
    let circuit = open(&mut relay, 0, 2, 1);
    assert_eq!(
        relay.forward(at(1), circuit, address(2), 1200),
        Ok(address(1))
    );
    assert_eq!(
        relay.forward(at(1), circuit, address(1), 1200),
        Ok(address(2))
    );
    let dropped = Err(DropReason::UnknownSender);
    assert_eq!(relay.forward(at(1), circuit, address(3), 1200), dropped);
    let other_port = SocketAddr::new(address(2).ip(), 4002);
    assert_eq!(relay.forward(at(1), circuit, other_port, 1200), dropped);
    assert_eq!(
        relay.forward(at(1), CircuitId(7), address(2), 1200),
        Err(DropReason::NoCircuit)
    );
    for bytes in [0, MAX_DATAGRAM + 1, usize::MAX] {
        assert_eq!(
            relay.forward(at(1), circuit, address(2), bytes),
            Err(DropReason::Size)
        );
    }
    assert_eq!(
        (
            relay.stats().forwarded,
            relay.stats().bytes,
            relay.stats().dropped
        ),
        (2, 2400, 6)
    );
}

#[test]
fn a_circuit_end_moves_only_with_the_connection_of_its_peer() {
    let mut relay = relay(RelayConfig::default());
    reserve(&mut relay, 0, 1);
    let circuit = open(&mut relay, 0, 2, 1);
    assert_eq!(
        relay.forward(at(0), circuit, address(9), 1),
        Err(DropReason::UnknownSender)
    );
    relay.update_address(at(0), id(1), address(9));
    assert_eq!(relay.forward(at(0), circuit, address(9), 1), Ok(address(2)));
    assert_eq!(
        relay.forward(at(0), circuit, address(1), 1),
        Err(DropReason::UnknownSender)
    );
    let later = open(&mut relay, 0, 3, 1);
    assert_eq!(relay.forward(at(0), later, address(3), 1), Ok(address(9)));
    relay.update_address(at(0), id(2), address(9));
    assert_eq!(
        closed(&mut relay),
        [(circuit, CloseReason::Gone)],
        "both ends at one address"
    );
}

#[test]
fn a_circuit_continues_when_an_end_asks_over_the_other_address_family() {
    let mut relay = relay(RelayConfig::default());
    reserve(&mut relay, 0, 1);
    let circuit = open(&mut relay, 0, 2, 1);
    let over_v6 = |n: u16| SocketAddr::from(([0x2a00, n, 0, 0, 0, 0, 0, 1], 4001));
    for n in [1, 2] {
        relay.update_address(at(1), id(n.into()), over_v6(n));
        assert_eq!(closed(&mut relay), []);
    }
    for (from, to) in [(2, 1), (1, 2)] {
        let verdict = relay.forward(at(1), circuit, address(from), 1);
        assert_eq!(verdict, Ok(address(to)));
    }
    assert_eq!(relay.address_of(id(1)), Some(over_v6(1)));
}

#[test]
fn a_request_over_a_new_connection_moves_the_circuit_end_of_a_peer() {
    let mut relay = relay(RelayConfig::default());
    reserve(&mut relay, 0, 1);
    let circuit = open(&mut relay, 0, 2, 1);
    relay.reserve(at(1), id(1), address(9), false).unwrap();
    assert_eq!(relay.forward(at(1), circuit, address(2), 1), Ok(address(9)));
    reserve(&mut relay, 1, 3);
    relay.open(at(1), id(2), address(8), false, id(3)).unwrap();
    assert_eq!(relay.forward(at(1), circuit, address(9), 1), Ok(address(8)));
}

#[test]
fn nothing_is_forwarded_to_a_peer_that_did_not_ask_for_it() {
    let mut relay = relay(RelayConfig::default());
    assert_eq!(
        try_open(&mut relay, 0, 2, 1),
        Err(NatRefusal::NoReservation)
    );
    reserve(&mut relay, 0, 1);
    assert_eq!(try_open(&mut relay, 0, 1, 1), Err(NatRefusal::Same));
    assert_eq!(
        relay.open(at(0), id(2), address(1), false, id(1)),
        Err(NatRefusal::Same)
    );
}

#[test]
fn relays_are_not_chained() {
    let mut relay = relay(RelayConfig::default());
    assert_eq!(
        relay.reserve(at(0), id(1), address(1), true),
        Err(NatRefusal::Relayed)
    );
    reserve(&mut relay, 0, 1);
    assert_eq!(
        relay.open(at(0), id(2), address(2), true, id(1)),
        Err(NatRefusal::Relayed)
    );
}

#[test]
fn hosts_that_hold_all_reservations_lose_one_to_each_new_peer() {
    let got =
        |relay: &mut Relay, n: u64, address| relay.reserve(at(0), id(n), address, false).is_ok();
    let mut relay = relay(RelayConfig::default());
    // Eighteen hosts of one network.
    let greedy = |n: u64| SocketAddr::from(([8, 8, 8, (n % 18) as u8], 2000 + n as u16));
    assert_eq!(
        (0..200).filter(|&n| got(&mut relay, n, greedy(n))).count(),
        128
    );
    assert!(
        got(&mut relay, 0, greedy(0)),
        "a renewal evicts no other peer"
    );
    assert_eq!(
        (1000..1100)
            .filter(|&n| got(&mut relay, n, address(n)))
            .count(),
        100
    );
    assert!(
        (1000..1100).all(|n| relay.has_reservation(id(n))),
        "only the greedy hosts lose reservations"
    );
    assert!(!got(&mut relay, 200, greedy(200)), "they get none back");
    assert_eq!(relay.stats().reservations, 128);
}

#[test]
fn circuits_are_limited_per_initiator_and_per_target() {
    let mut relay = relay(RelayConfig::default());
    for n in 0..30 {
        reserve(&mut relay, 0, n);
    }
    let mut opened = |from, to| try_open(&mut relay, 0, from, to).is_ok();
    assert_eq!(
        (0..30).filter(|&n| opened(100, n)).count(),
        4,
        "one opener, many targets"
    );
    assert_eq!(
        (0..9).filter(|_| opened(101, 10)).count(),
        2,
        "one opener, one target"
    );
    // Six slots are free, and the peer that has two loses one.
    assert_eq!(
        (200..230).filter(|&n| opened(n, 10)).count(),
        7,
        "many openers, one target"
    );
    assert!(opened(10, 11), "the target may still open circuits");
}

#[test]
fn hosts_that_hold_all_circuits_lose_the_oldest_to_a_new_peer() {
    let mut relay = relay(RelayConfig::default());
    for n in 0..30 {
        reserve(&mut relay, 0, n);
    }
    // Six hosts with an id for each circuit.
    let mut greedy = |millis, n: u64| {
        let address = ([8, n as u8 % 6, 8, 8], 2000 + n as u16).into();
        relay.open(at(millis), id(300 + n), address, false, id(n))
    };
    let oldest = greedy(0, 0).unwrap();
    assert!((1..16).all(|n| greedy(n, n).is_ok()));
    assert_eq!(
        greedy(20, 16),
        Err(NatRefusal::Full),
        "its host has the most circuits"
    );
    assert!(try_open(&mut relay, 20, 100, 20).is_ok());
    assert_eq!(closed(&mut relay), [(oldest, CloseReason::Evicted)]);
}

#[test]
fn a_node_that_allows_no_reservations_relays_nothing() {
    let mut relay = relay(RelayConfig {
        reservations: 0,
        ..RelayConfig::default()
    });
    assert_eq!(
        relay.reserve(at(0), id(1), address(1), false),
        Err(NatRefusal::Full)
    );
    let mut relay = self::relay(RelayConfig {
        reservations: usize::MAX,
        ..RelayConfig::default()
    });
    for n in 0..2000 {
        // Some are refused.
        let _ = relay.reserve(at(0), id(n), address(n), false);
    }
    assert_eq!(relay.stats().reservations, MAX_RESERVATIONS);
}

#[test]
fn circuits_end_at_their_time_limit_or_byte_limit_or_when_a_peer_leaves() {
    let mut relay = relay(RelayConfig {
        circuit_bytes: 5000,
        ..RelayConfig::default()
    });
    for n in 1..=4 {
        reserve(&mut relay, 0, n);
    }
    let circuits: Vec<_> = (1..=4).map(|n| open(&mut relay, 0, 100 + n, n)).collect();
    relay.close(at(1), circuits[0], id(7));
    assert_eq!(closed(&mut relay), [], "the peer is not an end of it");
    relay.close(at(1), circuits[0], id(1));
    assert_eq!(closed(&mut relay), [(circuits[0], CloseReason::Closed)]);
    relay.remove_peer(at(1), id(102));
    assert_eq!(closed(&mut relay), [(circuits[1], CloseReason::Gone)]);
    for _ in 0..5 {
        assert!(relay.forward(at(1), circuits[2], address(3), 1000).is_ok());
    }
    assert_eq!(
        relay.forward(at(1), circuits[2], address(3), 1),
        Err(DropReason::Exhausted)
    );
    assert!(relay.poll_timeout().is_some_and(|due| due <= at(1)));
    relay.expire(at(1));
    assert_eq!(closed(&mut relay), [(circuits[2], CloseReason::Bytes)]);
    assert_eq!(relay.poll_timeout(), Some(at(900_000)));
    assert_eq!(
        relay.forward(at(900_000), circuits[3], address(4), 1),
        Err(DropReason::Exhausted)
    );
    relay.expire(at(900_000));
    assert_eq!(closed(&mut relay), [(circuits[3], CloseReason::Time)]);
    assert_eq!(relay.poll_timeout(), Some(at(3_600_000)));
    relay.expire(at(3_600_000));
    assert_eq!(
        (relay.stats().reservations, relay.poll_timeout()),
        (0, None)
    );
}

#[test]
fn all_circuits_together_stay_within_the_rate_limit_of_the_relay() {
    let mut relay = relay(RelayConfig::default());
    let mut circuits = Vec::new();
    for n in 0..16 {
        reserve(&mut relay, 0, n);
        circuits.push(open(&mut relay, 0, 100 + n, n));
    }
    let mut bytes = 0;
    for millis in 0..4000 {
        for (n, &circuit) in (0..).zip(&circuits) {
            if relay.forward(at(millis), circuit, address(n), 1000).is_ok() {
                bytes += 1000;
            }
        }
    }
    assert!(
        (2_540_000..=2_560_000).contains(&bytes),
        "four seconds and a bucket: {bytes}"
    );
}

#[test]
fn a_circuit_is_rate_limited_without_slowing_other_circuits() {
    let mut relay = relay(RelayConfig::default());
    for n in 0..2 {
        reserve(&mut relay, 0, n);
    }
    let hog = open(&mut relay, 0, 100, 0);
    let other = open(&mut relay, 0, 101, 1);
    let mut bytes = 0;
    for millis in 0..4000 {
        for from in [address(0), address(100)] {
            match relay.forward(at(millis), hog, from, 1000) {
                Ok(_) => bytes += 1000,
                Err(reason) => assert_eq!(reason, DropReason::CircuitRate),
            }
        }
        if millis % 100 == 0 {
            let verdict = relay.forward(at(millis), other, address(1), 1000);
            assert_eq!(verdict, Ok(address(101)));
        }
    }
    assert!(
        (630_000..=640_000).contains(&bytes),
        "four seconds and a bucket: {bytes}"
    );
}

#[test]
fn rapidly_opening_and_closing_circuits_is_rate_limited() {
    let mut relay = relay(RelayConfig::default());
    reserve(&mut relay, 0, 1);
    // Opens and closes circuits at full speed, to test the limits per minute on one target: per
    // caller and in total.
    let mut storm = |millis: u64, from: std::ops::Range<u64>| {
        let mut opened = 0;
        for peer in from {
            for _ in 0..100 {
                match try_open(&mut relay, millis, peer, 1) {
                    Ok(circuit) => {
                        opened += 1;
                        relay.close(at(millis), circuit, id(peer));
                    }
                    Err(reason) => assert_eq!(reason, NatRefusal::Busy),
                }
            }
        }
        opened
    };
    assert_eq!(storm(0, 2..3), MAX_OPENED_BY_PEER);
    assert_eq!(storm(1, 2..50), MAX_OPENED_TO_PEER - MAX_OPENED_BY_PEER);
    assert_eq!(storm(59_999, 50..51), 0);
    assert_eq!(storm(60_002, 2..50), MAX_OPENED_TO_PEER);
}

#[test]
fn a_relay_knows_which_peers_have_a_reservation_or_circuit() {
    let mut relay = relay(RelayConfig::default());
    reserve(&mut relay, 0, 1);
    assert!(relay.has_reservation(id(1)) && relay.has_client(id(1)) && !relay.has_client(id(2)));
    let circuit = open(&mut relay, 0, 2, 1);
    assert!(!relay.has_reservation(id(2)) && relay.has_client(id(2)));
    assert_eq!(relay.peers_of(circuit), Some([id(2), id(1)]));
    relay.close(at(0), circuit, id(2));
    assert!(relay.has_client(id(1)) && !relay.has_client(id(2)));
    assert_eq!(relay.peers_of(circuit), None);
}

#[test]
fn releasing_a_reservation_keeps_running_circuits() {
    let mut relay = relay(RelayConfig::default());
    reserve(&mut relay, 0, 1);
    let circuit = open(&mut relay, 0, 2, 1);
    relay.release(at(1), id(1));
    assert_eq!(closed(&mut relay), []);
    assert!(!relay.has_reservation(id(1)) && relay.has_client(id(1)) && relay.has_client(id(2)));
    for (from, to) in [(2, 1), (1, 2)] {
        let verdict = relay.forward(at(2), circuit, address(from), 1200);
        assert_eq!(verdict, Ok(address(to)));
    }
    assert_eq!(
        try_open(&mut relay, 2, 3, 1),
        Err(NatRefusal::NoReservation)
    );
    relay.update_address(at(3), id(1), address(9));
    assert_eq!(relay.forward(at(3), circuit, address(2), 1), Ok(address(9)));
    relay.remove_peer(at(4), id(1));
    assert_eq!(closed(&mut relay), [(circuit, CloseReason::Gone)]);
}

#[test]
fn one_host_with_many_ids_cannot_block_circuits_to_a_peer() {
    for closes_at_once in [false, true] {
        let mut relay = relay(RelayConfig::default());
        reserve(&mut relay, 0, 1);
        for peer in (100..400).map(id) {
            if let Ok(circuit) = relay.open(at(1), peer, address(66), false, id(1))
                && closes_at_once
            {
                relay.close(at(1), circuit, peer);
            }
        }
        assert!(try_open(&mut relay, 2, 2, 1).is_ok());
    }
}

#[test]
fn a_circuit_between_trusted_peers_lasts_while_it_is_used() {
    let mut relay = Relay::for_trusted_peers(&[1; 32]);
    let mut now = Instant::ZERO;
    let [home, office] = [1, 2].map(|n| {
        (
            NodeId::from_bytes([n; 32]),
            SocketAddr::from(([8, 8, n, 1], 4000)),
        )
    });
    relay.reserve(now, office.0, office.1, false).unwrap();
    let circuit = relay.open(now, home.0, home.1, false, office.0).unwrap();
    // 150 MB in bursts of 1.5 MB, over more than an hour.
    for _ in 0..100 {
        now = now + Duration::from_secs(50);
        relay.expire(now);
        assert!(
            (0..1000).all(|_| relay.forward(now, circuit, home.1, MAX_DATAGRAM) == Ok(office.1))
        );
    }
    relay.expire(now + TRUSTED_IDLE_TIMEOUT);
    assert_eq!(relay.stats().circuits, 0);
}
