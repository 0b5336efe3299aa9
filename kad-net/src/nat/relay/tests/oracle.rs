//! A relay against an oracle that knows every circuit and every byte that went through.

use super::*;

/// What happens to a relay in the test against the oracle.
#[derive(Debug, Clone)]
enum Step {
    Reserve(u64),
    Open(u64, u64),
    Gone(u64),
    Release(u64),
    Move(u64, u64),
    /// From one of the two ends, or from an unknown address.
    Forward {
        circuit: usize,
        side: usize,
        bytes: usize,
    },
    Made {
        circuit: u64,
        from: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let peer = || 0u64..6;
    prop_oneof![
        1 => peer().prop_map(Step::Reserve),
        2 => (peer(), peer()).prop_map(|(from, to)| Step::Open(from, to)),
        1 => peer().prop_map(Step::Gone),
        1 => peer().prop_map(Step::Release),
        1 => (peer(), 0u64..12).prop_map(|(peer, address)| Step::Move(peer, address)),
        20 => (0usize..8, 0usize..8, 1usize..1600)
            .prop_map(|(circuit, side, bytes)| Step::Forward { circuit, side: side % 5 % 3, bytes }),
        1 => (any::<u64>(), peer()).prop_map(|(circuit, from)| Step::Made { circuit, from }),
    ]
}

/// A circuit as the oracle knows it.
struct Known {
    id: CircuitId,
    peers: [u64; 2],
    addresses: [SocketAddr; 2],
    began: u64,
    sent: Vec<(u64, usize, u64)>,
    open: bool,
}

/// The connection of a peer comes from another address.
fn moved(known: &mut [Known], peer: u64, to: u64) {
    for circuit in known {
        for (end, own) in circuit.peers.iter().zip(&mut circuit.addresses) {
            if *end == peer {
                *own = address(to);
            }
        }
    }
}

proptest! {
    /// The oracle knows which peer opened each circuit, and every datagram that went through.
    #[test]
    fn forwarding_is_one_to_one_between_known_ends_and_within_every_budget(
        steps in prop::collection::vec((0u64..600, step()), 1..200),
    ) {
        let config = RelayConfig {
            circuit_bytes: 12_000,
            circuit_rate: 3_000,
            rate: 5_000,
            circuit_duration: Duration::from_secs(60),
            ..RelayConfig::default()
        };
        let mut relay = relay(config.clone());
        let mut millis: u64 = 0;
        let mut known: Vec<Known> = Vec::new();
        let mut all: Vec<(u64, u64)> = Vec::new();
        let mut reservations = BTreeMap::new();
        for (wait, step) in steps {
            millis += wait;
            match step {
                Step::Reserve(peer) => {
                    reservations.insert(peer, address(peer));
                    moved(&mut known, peer, peer);
                    reserve(&mut relay, millis, peer);
                }
                Step::Open(from, to) => {
                    reservations.entry(from).and_modify(|reservation| *reservation = address(from));
                    moved(&mut known, from, from);
                    if let Ok(circuit) = try_open(&mut relay, millis, from, to) {
                        prop_assert!(from != to && reservations.contains_key(&to));
                        prop_assert!(known.iter().all(|other| other.id != circuit));
                        let addresses = [address(from), reservations[&to]];
                        let peers = [from, to];
                        let sent = vec![];
                        known.push(Known { id: circuit, peers, addresses, began: millis, sent, open: true });
                    }
                }
                Step::Gone(peer) => {
                    reservations.remove(&peer);
                    relay.remove_peer(at(millis), id(peer));
                }
                Step::Release(peer) => {
                    reservations.remove(&peer);
                    relay.release(at(millis), id(peer));
                    let has_expired = |it: &ClosedCircuit| matches!(it.reason, CloseReason::Time | CloseReason::Bytes);
                    prop_assert!(relay.closed.iter().all(has_expired), "running circuits go on: {:?}", relay.closed);
                }
                Step::Move(peer, to) => {
                    reservations.entry(peer).and_modify(|reservation| *reservation = address(to));
                    moved(&mut known, peer, to);
                    relay.update_address(at(millis), id(peer), address(to));
                }
                Step::Made { circuit, from } => {
                    let before = (relay.stats().circuits, relay.stats().reservations);
                    let verdict = relay.forward(at(millis), CircuitId(circuit), address(from), 100);
                    prop_assert_eq!(verdict, Err(DropReason::NoCircuit));
                    prop_assert_eq!(before, (relay.stats().circuits, relay.stats().reservations));
                }
                Step::Forward { circuit, side, bytes } => {
                    // The newest ones are most likely still open.
                    let count = known.len().min(3);
                    let Some(circuit) = known.iter_mut().rev().nth(circuit % count.max(1)) else { continue };
                    let side = Some(side).filter(|side| *side < 2);
                    let from = side.map_or_else(|| address(99), |side| circuit.addresses[side]);
                    let verdict = relay.forward(at(millis), circuit.id, from, bytes);
                    let sum = |list: &mut dyn Iterator<Item = u64>| list.sum::<u64>();
                    // Every window that ends now.
                    let fits = |sent: &[(u64, u64)], rate: u64| (0..=sent.len()).all(|first| {
                        let began = sent.get(first).map_or(millis, |(when, _)| *when);
                        let went = sum(&mut sent[first..].iter().map(|(_, bytes)| *bytes));
                        1000 * (went + bytes as u64) <= 1000 * rate + (millis - began) * rate
                    });
                    let own: Vec<_> = circuit.sent.iter().map(|(when, _, bytes)| (*when, *bytes)).collect();
                    let used = sum(&mut circuit.sent.iter().filter(|it| Some(it.1) == side).map(|it| it.2));
                    let expected = match side {
                        Some(side) if circuit.open
                            && bytes <= MAX_DATAGRAM
                            && millis < circuit.began + 60_000
                            && used + bytes as u64 <= config.circuit_bytes
                            && fits(&own, config.circuit_rate)
                            && fits(&all, config.rate) => Some((side, circuit.addresses[1 - side])),
                        _ => None,
                    };
                    match (verdict, expected) {
                        (Ok(to), Some((side, other))) => {
                            prop_assert_eq!(to, other);
                            circuit.sent.push((millis, side, bytes as u64));
                            all.push((millis, bytes as u64));
                        }
                        (Err(DropReason::Exhausted), None) => circuit.open &= side.is_none() || bytes > MAX_DATAGRAM,
                        (Err(_), None) => {}
                        (verdict, expected) => prop_assert!(false, "{verdict:?}, not {expected:?}"),
                    }
                }
            }
            for (circuit, _) in closed(&mut relay) {
                known.iter_mut().filter(|it| it.id == circuit).for_each(|it| it.open = false);
            }
        }
    }
}
