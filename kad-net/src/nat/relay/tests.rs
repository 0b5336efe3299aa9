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

/// Each peer is in its own address group.
fn address(n: u64) -> SocketAddr {
    SocketAddr::from(([20 + (n / 256) as u8, n as u8, 0, 1], 4001))
}

fn relay(config: RelayConfig) -> Relay {
    Relay::new(config, &[5; 32])
}

fn tell(relay: &mut Relay, millis: u64, event: Event) -> Vec<Action> {
    let mut out = Vec::new();
    relay.handle(at(millis), event, &mut out);
    out
}

const fn reserve(peer: NodeId, address: SocketAddr) -> Event {
    let relayed = false;
    Event::Reserve {
        peer,
        address,
        relayed,
    }
}

fn opens(from: u64, to: u64) -> Event {
    Event::Open {
        peer: id(from),
        address: address(from),
        relayed: false,
        to: id(to),
    }
}

fn open(relay: &mut Relay, millis: u64, from: u64, to: u64) -> SessionId {
    match tell(relay, millis, opens(from, to))[..] {
        [Action::Opened { session, .. }] => session,
        ref other => panic!("{other:?}"),
    }
}

fn refusal(out: &[Action]) -> Option<Refusal> {
    match out {
        [Action::Refused { why, .. }] => Some(*why),
        _ => None,
    }
}

#[test]
fn datagrams_go_between_the_two_ends_of_a_session_and_nowhere_else() {
    let mut relay = relay(RelayConfig::default());
    assert!(matches!(
        tell(&mut relay, 0, reserve(id(1), address(1)))[..],
        [Action::Reserved { .. }]
    ));
    let session = open(&mut relay, 0, 2, 1);
    assert_eq!(
        relay.forward(at(1), session, address(2), 1200),
        Verdict::Forward { to: address(1) }
    );
    assert_eq!(
        relay.forward(at(1), session, address(1), 1200),
        Verdict::Forward { to: address(2) }
    );
    let dropped = Verdict::Drop(DropReason::UnknownSender);
    assert_eq!(relay.forward(at(1), session, address(3), 1200), dropped);
    let other_port = SocketAddr::new(address(2).ip(), 4002);
    assert_eq!(relay.forward(at(1), session, other_port, 1200), dropped);
    assert_eq!(
        relay.forward(at(1), SessionId(7), address(2), 1200),
        Verdict::Drop(DropReason::NoSession)
    );
    for bytes in [0, MAX_DATAGRAM + 1, usize::MAX] {
        assert_eq!(
            relay.forward(at(1), session, address(2), bytes),
            Verdict::Drop(DropReason::Size)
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
fn a_session_end_moves_only_with_the_connection_of_its_peer() {
    let mut relay = relay(RelayConfig::default());
    tell(&mut relay, 0, reserve(id(1), address(1)));
    let session = open(&mut relay, 0, 2, 1);
    assert_eq!(
        relay.forward(at(0), session, address(9), 1),
        Verdict::Drop(DropReason::UnknownSender)
    );
    tell(
        &mut relay,
        0,
        Event::Moved {
            peer: id(1),
            address: address(9),
        },
    );
    assert_eq!(
        relay.forward(at(0), session, address(9), 1),
        Verdict::Forward { to: address(2) }
    );
    assert_eq!(
        relay.forward(at(0), session, address(1), 1),
        Verdict::Drop(DropReason::UnknownSender)
    );
    let later = open(&mut relay, 0, 3, 1);
    assert_eq!(
        relay.forward(at(0), later, address(3), 1),
        Verdict::Forward { to: address(9) }
    );
    let out = tell(
        &mut relay,
        0,
        Event::Moved {
            peer: id(2),
            address: address(9),
        },
    );
    assert!(
        matches!(
            out[..],
            [Action::Closed {
                why: CloseReason::Gone,
                ..
            }]
        ),
        "both ends at one address"
    );
}

#[test]
fn a_session_continues_when_an_end_asks_over_the_other_address_family() {
    let mut relay = relay(RelayConfig::default());
    tell(&mut relay, 0, reserve(id(1), address(1)));
    let session = open(&mut relay, 0, 2, 1);
    let over_v6 = |n: u16| SocketAddr::from(([0x2a00, n, 0, 0, 0, 0, 0, 1], 4001));
    for n in [1, 2] {
        let (peer, address) = (id(n.into()), over_v6(n));
        assert_eq!(tell(&mut relay, 1, Event::Moved { peer, address }), []);
    }
    for (from, to) in [(2, 1), (1, 2)] {
        let verdict = relay.forward(at(1), session, address(from), 1);
        assert_eq!(verdict, Verdict::Forward { to: address(to) });
    }
    assert_eq!(relay.address_of(id(1)), Some(over_v6(1)));
}

#[test]
fn a_peer_that_asks_over_a_new_connection_has_moved() {
    let mut relay = relay(RelayConfig::default());
    tell(&mut relay, 0, reserve(id(1), address(1)));
    let session = open(&mut relay, 0, 2, 1);
    tell(&mut relay, 1, reserve(id(1), address(9)));
    assert_eq!(
        relay.forward(at(1), session, address(2), 1),
        Verdict::Forward { to: address(9) }
    );
    tell(&mut relay, 1, reserve(id(3), address(3)));
    let elsewhere = Event::Open {
        peer: id(2),
        address: address(8),
        relayed: false,
        to: id(3),
    };
    tell(&mut relay, 1, elsewhere);
    assert_eq!(
        relay.forward(at(1), session, address(9), 1),
        Verdict::Forward { to: address(8) }
    );
}

#[test]
fn nothing_is_forwarded_to_a_peer_that_did_not_ask_for_it() {
    let mut relay = relay(RelayConfig::default());
    assert_eq!(
        refusal(&tell(&mut relay, 0, opens(2, 1))),
        Some(Refusal::NoReservation)
    );
    tell(&mut relay, 0, reserve(id(1), address(1)));
    assert_eq!(refusal(&tell(&mut relay, 0, opens(1, 1))), Some(Refusal::Same));
    let beside = Event::Open {
        peer: id(2),
        address: address(1),
        relayed: false,
        to: id(1),
    };
    assert_eq!(refusal(&tell(&mut relay, 0, beside)), Some(Refusal::Same));
}

#[test]
fn relays_are_not_chained() {
    let mut relay = relay(RelayConfig::default());
    let chained = Event::Reserve {
        peer: id(1),
        address: address(1),
        relayed: true,
    };
    assert_eq!(refusal(&tell(&mut relay, 0, chained)), Some(Refusal::Relayed));
    tell(&mut relay, 0, reserve(id(1), address(1)));
    let chained = Event::Open {
        peer: id(2),
        address: address(2),
        relayed: true,
        to: id(1),
    };
    assert_eq!(refusal(&tell(&mut relay, 0, chained)), Some(Refusal::Relayed));
}

#[test]
fn a_few_hosts_that_hold_all_reservations_give_one_up_to_a_newcomer() {
    let got = |relay: &mut Relay, n: u64, address: SocketAddr| {
        refusal(&tell(relay, 0, reserve(id(n), address))).is_none()
    };
    let mut relay = relay(RelayConfig::default());
    // Eighteen hosts of one network.
    let greedy = |n: u64| SocketAddr::from(([8, 8, 8, (n % 18) as u8], 2000 + n as u16));
    assert_eq!((0..200).filter(|&n| got(&mut relay, n, greedy(n))).count(), 128);
    assert!(got(&mut relay, 0, greedy(0)), "a renewal needs no new place");
    assert_eq!(
        (1000..1100).filter(|&n| got(&mut relay, n, address(n))).count(),
        100
    );
    assert!(
        (1000..1100).all(|n| relay.has_reservation(id(n))),
        "only the greedy give way"
    );
    assert!(!got(&mut relay, 200, greedy(200)), "they get none back");
    assert_eq!(relay.stats().reservations, 128);
}

#[test]
fn one_peer_gets_a_part_of_the_sessions() {
    let mut relay = relay(RelayConfig::default());
    for n in 0..30 {
        tell(&mut relay, 0, reserve(id(n), address(n)));
    }
    let mut opened = |event: Event| refusal(&tell(&mut relay, 0, event)).is_none();
    assert_eq!(
        (0..30).filter(|&n| opened(opens(100, n))).count(),
        4,
        "a hog that opens"
    );
    assert_eq!(
        (0..9).filter(|_| opened(opens(101, 10))).count(),
        2,
        "one that calls one other"
    );
    // Six slots are free, and the peer that has two loses one.
    assert_eq!(
        (200..230).filter(|&n| opened(opens(n, 10))).count(),
        7,
        "a hog that is called"
    );
    assert!(opened(opens(10, 11)), "which may still call others");
}

#[test]
fn a_few_hosts_that_hold_all_sessions_lose_the_oldest_to_a_newcomer() {
    let mut relay = relay(RelayConfig::default());
    for n in 0..30 {
        tell(&mut relay, 0, reserve(id(n), address(n)));
    }
    // Six hosts with an id for each session.
    let greedy = |n: u64| Event::Open {
        peer: id(300 + n),
        address: ([8, n as u8 % 6, 8, 8], 2000 + n as u16).into(),
        relayed: false,
        to: id(n),
    };
    let first = tell(&mut relay, 0, greedy(0));
    let [Action::Opened { session: oldest, .. }] = first[..] else {
        panic!("{first:?}");
    };
    assert!((1..16).all(|n| refusal(&tell(&mut relay, n, greedy(n))).is_none()));
    assert_eq!(
        refusal(&tell(&mut relay, 20, greedy(16))),
        Some(Refusal::Full),
        "of those who have most"
    );
    let admitted = tell(&mut relay, 20, opens(100, 20));
    assert!(
        matches!(admitted[..], [Action::Closed { session, why: CloseReason::Evicted, .. }, Action::Opened { .. }] if session == oldest),
        "{admitted:?}"
    );
}

#[test]
fn a_node_that_allows_no_reservations_relays_nothing() {
    let mut relay = relay(RelayConfig {
        reservations: 0,
        ..RelayConfig::default()
    });
    assert_eq!(
        refusal(&tell(&mut relay, 0, reserve(id(1), address(1)))),
        Some(Refusal::Full)
    );
    let mut relay = self::relay(RelayConfig {
        reservations: usize::MAX,
        ..RelayConfig::default()
    });
    for n in 0..2000 {
        tell(&mut relay, 0, reserve(id(n), address(n)));
    }
    assert_eq!(relay.stats().reservations, MAX_RESERVATIONS);
}

#[test]
fn sessions_end_with_their_time_their_bytes_or_their_peers() {
    let mut relay = relay(RelayConfig {
        session_bytes: 5000,
        ..RelayConfig::default()
    });
    for n in 1..=4 {
        tell(&mut relay, 0, reserve(id(n), address(n)));
    }
    let sessions: Vec<_> = (1..=4).map(|n| open(&mut relay, 0, 100 + n, n)).collect();
    let why = |out: Vec<Action>, session: SessionId| match out[..] {
        [
            Action::Closed {
                session: closed, why, ..
            },
        ] if closed == session => why,
        _ => panic!("{out:?}"),
    };
    let close = Event::Close {
        session: sessions[0],
        peer: id(7),
    };
    assert_eq!(tell(&mut relay, 1, close), [], "it is not theirs");
    let close = Event::Close {
        session: sessions[0],
        peer: id(1),
    };
    assert_eq!(why(tell(&mut relay, 1, close), sessions[0]), CloseReason::Closed);
    assert_eq!(
        why(tell(&mut relay, 1, Event::Gone { peer: id(102) }), sessions[1]),
        CloseReason::Gone
    );
    for _ in 0..5 {
        assert!(matches!(
            relay.forward(at(1), sessions[2], address(3), 1000),
            Verdict::Forward { .. }
        ));
    }
    assert_eq!(
        relay.forward(at(1), sessions[2], address(3), 1),
        Verdict::Drop(DropReason::Exhausted)
    );
    assert!(relay.poll_timeout().is_some_and(|due| due <= at(1)));
    assert_eq!(
        why(tell(&mut relay, 1, Event::Timeout), sessions[2]),
        CloseReason::Bytes
    );
    assert_eq!(relay.poll_timeout(), Some(at(900_000)));
    assert_eq!(
        relay.forward(at(900_000), sessions[3], address(4), 1),
        Verdict::Drop(DropReason::Exhausted)
    );
    assert_eq!(
        why(tell(&mut relay, 900_000, Event::Timeout), sessions[3]),
        CloseReason::Time
    );
    assert_eq!(relay.poll_timeout(), Some(at(3_600_000)));
    tell(&mut relay, 3_600_000, Event::Timeout);
    assert_eq!((relay.stats().reservations, relay.poll_timeout()), (0, None));
}

#[test]
fn all_sessions_together_send_no_faster_than_the_node_allows() {
    let mut relay = relay(RelayConfig::default());
    let mut sessions = Vec::new();
    for n in 0..16 {
        tell(&mut relay, 0, reserve(id(n), address(n)));
        sessions.push(open(&mut relay, 0, 100 + n, n));
    }
    let mut bytes = 0;
    for millis in 0..4000 {
        for (n, &session) in (0..).zip(&sessions) {
            if let Verdict::Forward { .. } = relay.forward(at(millis), session, address(n), 1000) {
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
fn a_session_sends_no_faster_than_it_may_and_others_do_not_suffer() {
    let mut relay = relay(RelayConfig::default());
    for n in 0..2 {
        tell(&mut relay, 0, reserve(id(n), address(n)));
    }
    let (hog, other) = (open(&mut relay, 0, 100, 0), open(&mut relay, 0, 101, 1));
    let mut bytes = 0;
    for millis in 0..4000 {
        for from in [address(0), address(100)] {
            match relay.forward(at(millis), hog, from, 1000) {
                Verdict::Forward { .. } => bytes += 1000,
                Verdict::Drop(reason) => assert_eq!(reason, DropReason::SessionRate),
            }
        }
        if millis % 100 == 0 {
            let verdict = relay.forward(at(millis), other, address(1), 1000);
            assert_eq!(verdict, Verdict::Forward { to: address(101) });
        }
    }
    assert!(
        (630_000..=640_000).contains(&bytes),
        "four seconds and a bucket: {bytes}"
    );
}

#[test]
fn sessions_that_are_opened_and_closed_at_once_are_soon_refused() {
    let mut relay = relay(RelayConfig::default());
    tell(&mut relay, 0, reserve(id(1), address(1)));
    // Opens and closes sessions at full speed, to test the limits per minute on one target: per caller and in total.
    let mut storm = |millis: u64, from: std::ops::Range<u64>| {
        let mut opened = 0;
        for peer in from {
            for _ in 0..100 {
                match tell(&mut relay, millis, opens(peer, 1))[..] {
                    [Action::Opened { session, .. }] => {
                        opened += 1;
                        let peer = id(peer);
                        tell(&mut relay, millis, Event::Close { session, peer });
                    }
                    ref other => assert_eq!(refusal(other), Some(Refusal::RateLimited)),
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
fn a_relay_knows_which_peers_have_a_reservation_or_session() {
    let mut relay = relay(RelayConfig::default());
    tell(&mut relay, 0, reserve(id(1), address(1)));
    assert!(relay.has_reservation(id(1)) && relay.knows(id(1)) && !relay.knows(id(2)));
    let session = open(&mut relay, 0, 2, 1);
    assert!(!relay.has_reservation(id(2)) && relay.knows(id(2)));
    assert_eq!(relay.between(session), Some([id(2), id(1)]));
    let peer = id(2);
    tell(&mut relay, 0, Event::Close { session, peer });
    assert!(relay.knows(id(1)) && !relay.knows(id(2)));
    assert_eq!(relay.between(session), None);
}

#[test]
fn releasing_a_reservation_keeps_running_sessions() {
    let mut relay = relay(RelayConfig::default());
    tell(&mut relay, 0, reserve(id(1), address(1)));
    let session = open(&mut relay, 0, 2, 1);
    assert_eq!(tell(&mut relay, 1, Event::Release { peer: id(1) }), []);
    assert!(!relay.has_reservation(id(1)) && relay.knows(id(1)) && relay.knows(id(2)));
    for (from, to) in [(2, 1), (1, 2)] {
        let verdict = relay.forward(at(2), session, address(from), 1200);
        assert_eq!(verdict, Verdict::Forward { to: address(to) });
    }
    assert_eq!(
        refusal(&tell(&mut relay, 2, opens(3, 1))),
        Some(Refusal::NoReservation)
    );
    let peer = id(1);
    tell(
        &mut relay,
        3,
        Event::Moved {
            peer,
            address: address(9),
        },
    );
    assert_eq!(
        relay.forward(at(3), session, address(2), 1),
        Verdict::Forward { to: address(9) }
    );
    let gone = tell(&mut relay, 4, Event::Gone { peer });
    assert!(
        matches!(
            gone[..],
            [Action::Closed {
                why: CloseReason::Gone,
                ..
            }]
        ),
        "{gone:?}"
    );
}

#[test]
fn one_host_with_many_ids_does_not_keep_others_from_a_peer() {
    for closes_at_once in [false, true] {
        let mut relay = relay(RelayConfig::default());
        tell(&mut relay, 0, reserve(id(1), address(1)));
        for peer in (100..400).map(id) {
            let open = Event::Open {
                peer,
                address: address(66),
                relayed: false,
                to: id(1),
            };
            if let [Action::Opened { session, .. }] = tell(&mut relay, 1, open)[..]
                && closes_at_once
            {
                tell(&mut relay, 1, Event::Close { session, peer });
            }
        }
        let answer = tell(&mut relay, 2, opens(2, 1));
        assert!(matches!(answer[..], [.., Action::Opened { .. }]), "{answer:?}");
    }
}
