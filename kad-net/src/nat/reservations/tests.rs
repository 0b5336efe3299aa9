use proptest::prelude::*;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

fn at(secs: u64) -> Instant {
    Instant::from_micros(secs * 1_000_000)
}

fn id(n: u64) -> NodeId {
    NodeId::from_limbs([n, 0, 0, 0])
}

/// An input to [`Reservations`], as data that the property test can generate.
#[derive(Debug, Clone, Copy)]
enum Input {
    Needed(bool),
    RelayKnown {
        relay: NodeId,
        address: SocketAddr,
        rtt: Duration,
    },
    RelayGone {
        relay: NodeId,
    },
    Granted {
        relay: NodeId,
        lifetime: Duration,
    },
    Busy {
        relay: NodeId,
    },
    Refused {
        relay: NodeId,
    },
    NetworkChanged,
    Timeout,
}

fn known(n: u64, subnet: u8, millis: u64) -> Input {
    Input::RelayKnown {
        relay: id(n),
        address: ([20, subnet, 0, n as u8], 4001).into(),
        rtt: Duration::from_millis(millis),
    }
}

struct Node(Reservations, Instant);

impl Node {
    fn new() -> Self {
        Self(Reservations::new(Scope::Global, &[1; 32]), at(0))
    }

    fn feed(&mut self, event: Input) -> Vec<Request> {
        let Self(ref mut machine, now) = *self;
        match event {
            Input::Needed(needed) => machine.set_needed(needed),
            Input::RelayKnown {
                relay,
                address,
                rtt,
            } => machine.add_relay(relay, address, None, rtt),
            Input::RelayGone { relay } => machine.remove_relay(relay),
            Input::Granted { relay, lifetime } => machine.on_granted(now, relay, lifetime),
            Input::Busy { relay } => machine.on_busy(now, relay),
            Input::Refused { relay } => machine.on_refused(now, relay),
            Input::NetworkChanged => machine.on_network_change(now),
            Input::Timeout => machine.on_timeout(now),
        }
        machine.poll_requests(now)
    }

    fn grant(&mut self, n: u64) -> Vec<Request> {
        self.feed(Input::Granted {
            relay: id(n),
            lifetime: HOUR,
        })
    }

    /// Advances to the next timeout.
    fn wait(&mut self) -> Vec<Request> {
        self.1 = self.0.poll_timeout().expect("a timer is armed");
        let out = self.feed(Input::Timeout);
        assert!(
            self.0.poll_timeout().is_none_or(|next| next > self.1),
            "the timer is not in the future"
        );
        out
    }

    /// A client with reservations at relays 1, 2 and 3 that knows two more relays.
    fn settled() -> Self {
        let mut node = Self::new();
        for n in 1..=5 {
            node.feed(known(n, n as u8, 10 * n));
        }
        node.feed(Input::Needed(true));
        for n in 1..=3 {
            node.grant(n);
        }
        assert_eq!(node.held(), [1, 2, 3]);
        node
    }

    fn held(&self) -> Vec<u64> {
        self.0.held().map(|id| id.to_key().to_limbs()[0]).collect()
    }
}

const fn reserve(relay: NodeId) -> Request {
    Request::Reserve { relay }
}

#[test]
fn a_node_makes_reservations_in_both_ip_families() {
    let six = |n: u64| Input::RelayKnown {
        relay: id(n),
        address: ([0x2001, 0xdb8, n as u16, 0, 0, 0, 0, 1], 4001).into(),
        rtt: Duration::from_millis(100 * n),
    };
    let mut node = Node::new();
    for n in 1..=4 {
        node.feed(known(n, n as u8, 10 * n));
    }
    for n in 5..=6 {
        node.feed(six(n));
    }
    assert_eq!(
        node.feed(Input::Needed(true)),
        [reserve(id(1)), reserve(id(5)), reserve(id(2))]
    );
    for n in [1, 5, 2] {
        node.grant(n);
    }
    // Each family keeps its reservation, whichever relay is lost.
    assert_eq!(
        node.feed(Input::RelayGone { relay: id(5) })[0],
        reserve(id(6))
    );
    node.grant(6);
    node.feed(Input::RelayGone { relay: id(6) });
    node.feed(Input::RelayGone { relay: id(1) });
    assert_eq!(node.held(), [2], "the others are requested");

    // All reservations are in one family when the first relay of the other one appears.
    let mut settled = Node::settled();
    assert_eq!(
        settled.feed(six(6)),
        [Request::Release { relay: id(3) }, reserve(id(6))]
    );
    // It refuses, so the next relay takes its place.
    assert_eq!(
        settled.feed(Input::Refused { relay: id(6) }),
        [reserve(id(4))]
    );
}

#[test]
fn a_node_with_ipv4_only_reserves_at_one_dual_stack_relay_however_slow() {
    let add_dual_stack = |node: &mut Node, n: u8, subnet: u8| {
        let v6 = ([0x2001, 0xdb8, n.into(), 0, 0, 0, 0, 1], 4001).into();
        let v4 = ([20, subnet, 0, n], 4001).into();
        let rtt = Duration::from_millis(900);
        node.0.add_relay(id(n.into()), v4, Some(v6), rtt);
        node.0.poll_requests(node.1)
    };
    let mut node = Node::settled();
    assert_eq!(add_dual_stack(&mut node, 6, 1), [], "its subnet is taken");
    assert_eq!(
        add_dual_stack(&mut node, 7, 7),
        [Request::Release { relay: id(3) }, reserve(id(7))]
    );
    node.grant(7);
    assert_eq!(add_dual_stack(&mut node, 8, 8), [], "one is enough");
    assert_eq!(
        node.feed(Input::RelayGone { relay: id(7) }),
        [reserve(id(8))]
    );
}

#[test]
fn a_refusing_relay_does_not_satisfy_the_need_for_its_family() {
    let six = |n: u64| Input::RelayKnown {
        relay: id(n),
        address: ([0x2001, 0xdb8, n as u16, 0, 0, 0, 0, 1], 4001).into(),
        rtt: Duration::from_millis(10),
    };
    let mut node = Node::new();
    assert!(
        !node.0.lacks_family(node.1, Family::V6),
        "no relay is needed"
    );
    node.feed(Input::Needed(true));
    assert!(node.0.lacks_family(node.1, Family::V6));
    assert_eq!(node.feed(six(1)), [reserve(id(1))]);
    assert!(
        !node.0.lacks_family(node.1, Family::V6),
        "a request is in flight"
    );
    assert!(node.0.lacks_family(node.1, Family::V4));
    node.feed(Input::Refused { relay: id(1) });
    assert!(node.0.lacks_family(node.1, Family::V6));
    node.feed(six(2));
    node.grant(2);
    assert!(!node.0.lacks_family(node.1, Family::V6));
}

#[test]
fn the_fastest_relays_in_three_subnets_are_asked() {
    let mut node = Node::new();
    for (n, subnet, millis) in [
        (1, 1, 10),
        (2, 1, 11),
        (3, 2, 50),
        (4, 3, 90),
        (5, 4, 40),
        (6, 5, 300),
    ] {
        assert_eq!(node.feed(known(n, subnet, millis)), []);
    }
    let out = node.feed(Input::Needed(true));
    assert_eq!(out, [reserve(id(1)), reserve(id(5)), reserve(id(3))]);
    assert_eq!(node.grant(5), []);
    assert_eq!(node.held(), [5]);
}

#[test]
fn the_backoff_of_a_busy_relay_doubles_up_to_ten_minutes() {
    let mut node = Node::new();
    node.feed(known(1, 1, 10));
    node.feed(known(2, 2, 20));
    assert_eq!(
        node.feed(Input::Needed(true)),
        [reserve(id(1)), reserve(id(2))]
    );
    node.grant(2);
    let backoff = |node: &mut Node| {
        let busy = node.1;
        node.feed(Input::Busy { relay: id(1) });
        loop {
            let asked = node.wait();
            if asked.contains(&reserve(id(2))) {
                node.grant(2);
            }
            if asked.contains(&reserve(id(1))) {
                return node.1.since(busy).as_secs();
            }
        }
    };
    for doubled in [10, 20, 40, 80, 160, 320, 600, 600, 600] {
        let backoff = backoff(&mut node);
        assert!(
            (doubled..=doubled * 9 / 8).contains(&backoff),
            "{backoff} for {doubled}"
        );
    }
    // A granted reservation resets the backoff.
    node.grant(1);
    assert_eq!(node.held(), [1, 2]);
    while node.wait() != [reserve(id(1))] {
        node.grant(2);
    }
    assert!((10..12).contains(&backoff(&mut node)));
}

#[test]
fn the_next_relay_replaces_a_busy_one() {
    let mut node = Node::new();
    for n in 1..=4 {
        node.feed(known(n, n as u8, 10 * n));
    }
    let asked = node.feed(Input::Needed(true));
    assert_eq!(asked, [reserve(id(1)), reserve(id(2)), reserve(id(3))]);
    assert_eq!(node.feed(Input::Busy { relay: id(1) }), [reserve(id(4))]);
}

#[test]
fn a_reservation_survives_busy_renewals_until_it_expires() {
    let mut node = Node::settled();
    let mut asked = 0;
    while node.held().contains(&1) {
        for action in node.wait() {
            match action {
                Request::Reserve { relay } if relay == id(1) => {
                    asked += 1;
                    node.feed(Input::Busy { relay });
                }
                Request::Reserve { relay } => {
                    node.feed(Input::Granted {
                        relay,
                        lifetime: HOUR,
                    });
                }
                _ => {}
            }
        }
        assert!(node.1 <= at(3601), "the reservation outlives its lifetime");
    }
    assert!(node.1 >= at(2900), "lost after {:?}", node.1);
    assert!((5..12).contains(&asked), "{asked}");
}

#[test]
fn reservations_are_renewed_at_half_of_their_lifetime() {
    let mut node = Node::settled();
    for n in 1..=3 {
        node.feed(known(n, n as u8, 10));
    }
    let mut renewed = Vec::new();
    while renewed.len() < 3 {
        for action in node.wait() {
            let Request::Reserve { relay } = action else {
                panic!("{action:?}")
            };
            renewed.push(node.1);
            assert_eq!(
                node.feed(Input::Granted {
                    relay,
                    lifetime: HOUR
                }),
                []
            );
        }
    }
    assert!(
        renewed
            .iter()
            .all(|when| *when >= at(1800) && *when < at(1800 + 225)),
        "{renewed:?}"
    );
    assert_eq!(node.held(), [1, 2, 3]);
}

#[test]
fn a_lost_refusing_or_silent_relay_is_replaced() {
    let mut node = Node::settled();
    assert_eq!(
        node.feed(Input::RelayGone { relay: id(1) }),
        [reserve(id(4))]
    );
    assert_eq!(node.feed(Input::Refused { relay: id(4) }), [reserve(id(5))]);
    assert_eq!(node.held(), [2, 3]);
    assert_eq!(node.wait(), [], "the last relay is silent");
    assert_eq!(node.1, at(10));
    assert_eq!(
        node.wait(),
        [reserve(id(4))],
        "asked again after the backoff"
    );
    assert_eq!(node.1, at(600));
    assert_eq!(node.grant(4), []);
    assert_eq!(node.held(), [2, 3, 4]);
}

#[test]
fn a_refused_renewal_ends_the_reservation() {
    let mut node = Node::settled();
    while !node.wait().contains(&reserve(id(2))) {
        node.grant(1);
        node.grant(3);
    }
    let out = node.feed(Input::Refused { relay: id(2) });
    assert!(out.contains(&reserve(id(4))), "{out:?}");
    assert_eq!(node.held(), [1, 3]);
}

#[test]
fn a_clearly_faster_relay_takes_over_at_renewal() {
    let mut node = Node::settled();
    node.feed(known(9, 9, 1));
    let mut released = Vec::new();
    for _ in 0..3 {
        for action in node.wait() {
            match action {
                Request::Release { relay } => released.push(relay),
                Request::Reserve { relay } => {
                    node.feed(Input::Granted {
                        relay,
                        lifetime: HOUR,
                    });
                }
            }
        }
    }
    assert_eq!(released.len(), 1);
    assert_eq!(node.held()[0], 9);
}

#[test]
fn a_server_releases_its_reservations() {
    let mut node = Node::settled();
    let out = node.feed(Input::Needed(false));
    let released = [1, 2, 3].map(|n| Request::Release { relay: id(n) });
    assert_eq!(out, released);
    assert!(node.held().is_empty());
    assert_eq!(node.0.poll_timeout(), None);
    assert_eq!(
        node.grant(1),
        [Request::Release { relay: id(1) }],
        "a late grant is released"
    );
}

#[test]
fn extreme_lifetimes_are_clamped() {
    let mut node = Node::new();
    node.feed(known(1, 1, 10));
    node.feed(Input::Needed(true));
    for lifetime in [Duration::ZERO, Duration::MAX] {
        node.feed(Input::Granted {
            relay: id(1),
            lifetime,
        });
        let due = node.0.poll_timeout().unwrap();
        assert!(due >= at(60) && due <= at(14 * 3600), "{due:?}");
    }
}

#[test]
fn a_network_change_ends_the_backoff_of_refusing_relays() {
    let mut node = Node::new();
    node.feed(known(1, 1, 10));
    node.feed(Input::Needed(true));
    node.feed(Input::Refused { relay: id(1) });
    assert_eq!(node.feed(Input::NetworkChanged), [reserve(id(1))]);
}

#[test]
fn the_fastest_of_many_relays_are_remembered() {
    let mut node = Node::settled();
    for n in 0..200 {
        node.feed(known(100 + n, (n % 250) as u8, 1000 - n));
    }
    assert_eq!(node.0.relays.len(), MAX_RELAYS);
    assert_eq!(node.held(), [1, 2, 3]);
    let slowest = node.0.relays.iter().map(|relay| relay.rtt).max();
    assert_eq!(
        slowest,
        Some(Duration::from_millis(1000 - 200 + MAX_RELAYS as u64 - 5))
    );
}

fn event() -> impl Strategy<Value = Input> {
    let relay = || (0u64..8).prop_map(id);
    prop_oneof![
        any::<bool>().prop_map(Input::Needed),
        (0u64..8, 0u8..5, 1u64..300).prop_map(|(n, subnet, millis)| known(n, subnet, millis)),
        relay().prop_map(|relay| Input::RelayGone { relay }),
        (relay(), 0u64..9000).prop_map(|(relay, secs)| Input::Granted {
            relay,
            lifetime: Duration::from_secs(secs)
        }),
        relay().prop_map(|relay| Input::Refused { relay }),
        relay().prop_map(|relay| Input::Busy { relay }),
        Just(Input::NetworkChanged),
    ]
}

proptest! {
    /// For any order of events: no two reservations are in the same subnet, there are at most
    /// three, and none is missing while a relay is available.
    #[test]
    fn reservations_are_bounded_in_different_subnets_and_complete(
        events in prop::collection::vec((0u64..900, event()), 0..80),
    ) {
        let mut node = Node::new();
        let mut needed = false;
        for (secs, event) in events {
            let until = node.1 + Duration::from_secs(secs);
            while node.0.poll_timeout().is_some_and(|due| due <= until) {
                node.wait();
            }
            node.1 = until;
            // A relay that moves to another subnet may break the rule until its renewal.
            if let Input::RelayKnown { relay, address, .. } = event
                && node.0.relays.iter().any(|known| known.id == relay && known.subnet != subnet(address.ip(), Scope::Global))
            {
                continue;
            }
            if let Input::Needed(now) = event {
                needed = now;
            }
            let out = node.feed(event);
            prop_assert!(out.len() <= 2 * MAX_RESERVED);
            let in_use: Vec<_> = node.0.in_use().map(|relay| relay.subnet).collect();
            prop_assert!(in_use.len() <= MAX_RESERVED);
            prop_assert!((1..in_use.len()).all(|n| !in_use[..n].contains(&in_use[n])));
            prop_assert!(needed || in_use.is_empty());
            let idle = node.0.relays.iter().any(|relay| {
                let is_available = matches!(relay.state, State::Idle { backoff_until } if backoff_until <= node.1);
                is_available && !in_use.contains(&relay.subnet)
            });
            prop_assert!(!needed || !idle || in_use.len() == MAX_RESERVED);
        }
    }
}

#[test]
fn a_client_is_short_of_relays_until_it_knows_six() {
    let mut node = Node::new();
    node.feed(known(1, 1, 10));
    assert!(!node.0.has_few_relays(), "no relay is needed");
    node.feed(Input::Needed(true));
    for n in 2..=6 {
        assert!(node.0.has_few_relays(), "with {}", n - 1);
        node.feed(known(n, n as u8, 10));
    }
    assert!(!node.0.has_few_relays());
    node.feed(Input::RelayGone { relay: id(3) });
    assert!(node.0.has_few_relays());
}
