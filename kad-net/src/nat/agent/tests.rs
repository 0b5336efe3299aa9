use super::*;

const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn agent() -> Agent {
    let config = NatConfig {
        scope: Scope::Global,
        ..NatConfig::default()
    };
    Agent::new(
        config,
        IDLE_TIMEOUT,
        vec![SocketAddr::from(([0, 0, 0, 0], 4001))],
        &[7; 32],
    )
}

/// A dialled connection to the server `n`, which is in a subnet of its own.
pub(super) fn connection(n: u64) -> Connection {
    Connection {
        peer: NodeId::from_limbs([n, 0, 0, 0]),
        id: 0,
        address: SocketAddr::from(([20, n as u8, 0, 1], 4001)),
        dialled: true,
        rtt: Duration::from_millis(10 * n),
        is_relayed: false,
        in_both_families: false,
    }
}

struct Node {
    agent: Agent,
    now: Instant,
    open: Vec<Connection>,
}

impl Node {
    fn feed(&mut self, event: Event) -> Vec<Action> {
        let mut out = Vec::new();
        self.agent.handle(self.now, None, event, &mut out);
        out
    }

    fn report_connections(&mut self) -> Vec<Action> {
        let open = self.open.clone();
        let routes = vec![Family::V4];
        self.feed(Event::Connections { open, routes })
    }

    /// Answers requests as honest servers that relay, for a node behind a NAT that admits no probe.
    /// Returns the kinds of requests.
    fn serve(&mut self, mut actions: Vec<Action>) -> Vec<NatRequest> {
        let mut asked = Vec::new();
        while let Some(action) = actions.pop() {
            let (peer, request) = match action {
                Action::Request { peer, request } => (peer, request),
                Action::Reserve { relay, .. } => (relay, NatRequest::Reserve),
                _ => continue,
            };
            let observed = SocketAddr::from(([8, 8, 8, 8], 5000));
            let answer = match request {
                NatRequest::Hello => NatResponse::Hello {
                    observed,
                    is_server: true,
                    relays: true,
                    other_address: None,
                },
                NatRequest::Refresh => NatResponse::Refreshed { observed },
                NatRequest::Reserve => NatResponse::Reserved {
                    lifetime: Duration::from_secs(3600),
                    limits: crate::wire::nat::CircuitLimits::of(&Default::default()),
                },
                _ => NatResponse::Done,
            };
            asked.push(request.clone());
            actions.extend(self.feed(Event::Answered {
                peer,
                request,
                answer: Ok(answer),
            }));
        }
        asked
    }

    /// A client with reservations at three of eight relays.
    fn settled() -> Self {
        let mut node = Self {
            agent: agent(),
            now: Instant::ZERO,
            open: (1..=8).map(connection).collect(),
        };
        for _ in 0..5 {
            node.now = node.now + Duration::from_secs(1);
            let actions = node.report_connections();
            node.serve(actions);
        }
        assert_eq!(node.agent.relays().count(), 3);
        node
    }
}

#[test]
fn a_client_learns_its_address_and_reserves_at_the_fastest_relays() {
    let node = Node::settled();
    assert_eq!(
        node.agent.observed(),
        [SocketAddr::from(([8, 8, 8, 8], 5000))]
    );
    assert_eq!(node.agent.servers(), 8);
    assert_eq!(node.agent.mode(), Mode::Client);
}

#[test]
fn a_reservation_is_refreshed_every_15_seconds_and_lost_after_two_silent_refreshes() {
    let mut node = Node::settled();
    let keeps = |asked: &[NatRequest]| {
        asked
            .iter()
            .filter(|it| **it == NatRequest::Refresh)
            .count()
    };
    let mut sent = 0;
    while node.now < Instant::ZERO + Duration::from_secs(60) {
        node.now = node
            .agent
            .poll_timeout()
            .expect("refreshes are due")
            .max(node.now);
        let actions = node.feed(Event::Timeout);
        sent += keeps(&node.serve(actions));
    }
    assert!((9..=12).contains(&sent), "{sent}");
    let (relay, ..) = node.agent.relays().next().expect("it has three");
    for missed in 1..=2 {
        assert!(node.agent.has_reservation_at(&relay));
        let actions = node.feed(Event::Answered {
            peer: relay,
            request: NatRequest::Refresh,
            answer: Err(NoAnswer::NoResponse),
        });
        assert_eq!(actions.contains(&Action::Discard { relay }), missed == 2);
    }
    assert!(!node.agent.has_reservation_at(&relay));
}

#[test]
fn only_a_dial_into_the_internet_ends_the_private_scope() {
    let config = NatConfig {
        scope: Scope::Any,
        ..agent().config
    };
    let private = Connection {
        address: ([192, 168, 1, 8], 4001).into(),
        ..connection(1)
    };
    let mut node = Node {
        agent: Agent::new(config, IDLE_TIMEOUT, agent().sockets, &[7; 32]),
        now: Instant::ZERO,
        open: vec![private],
    };
    assert_eq!(node.report_connections(), []);
    assert_eq!(
        (node.agent.mode(), node.agent.scope()),
        (Mode::Server, Scope::Any)
    );
    node.open.push(connection(2));
    let actions = node.report_connections();
    assert_eq!(
        actions[..2],
        [Action::EnteredGlobalScope, Action::Mode(Mode::Client)]
    );
    assert_eq!(node.agent.scope(), Scope::Global);
}

#[test]
fn after_a_dial_into_the_internet_relays_are_public_and_in_different_subnets() {
    let mut config = agent().config;
    config.scope = Scope::Any;
    config.reachability.assume_reachable = false;
    let peer_at = |n: u8, [a, b, c]: [u8; 3]| Connection {
        address: ([a, b, c, n], 4001).into(),
        ..connection(n.into())
    };
    let mut node = Node {
        agent: Agent::new(config, IDLE_TIMEOUT, agent().sockets, &[7; 32]),
        now: Instant::ZERO,
        open: (1..=3).map(|n| peer_at(n, [192, 168, 1])).collect(),
    };
    let actions = node.report_connections();
    node.serve(actions);
    assert_eq!(node.agent.relays().count(), 3);

    node.open.extend((4..=6).map(|n| peer_at(n, [20, 0, 0])));
    let actions = node.report_connections();
    let asked = node.serve(actions);
    let relays: Vec<_> = node.agent.relays().map(|(_, address, _)| address).collect();
    assert!(
        matches!(relays[..], [address] if Scope::Global.admits(address)),
        "{relays:?}"
    );
    assert_eq!(
        asked
            .iter()
            .filter(|it| **it == NatRequest::Release)
            .count(),
        3
    );
}

#[test]
fn a_server_whose_connection_has_ended_is_forgotten() {
    let mut node = Node::settled();
    node.open.truncate(5);
    node.report_connections();
    assert_eq!(node.agent.servers(), 5);
}

#[test]
fn a_network_change_clears_addresses_and_refreshes_reservations_immediately() {
    let mut node = Node::settled();
    let network = |changes, last| {
        Event::LocalNetwork(LocalNetwork {
            lan: vec![[192, 168, 1, last].into()],
            changes,
            ..LocalNetwork::default()
        })
    };
    assert!(
        !node.feed(network(1, 7)).contains(&Action::NetworkChanged),
        "the first report"
    );
    assert!(node.feed(network(2, 8)).contains(&Action::NetworkChanged));
    assert!(node.agent.observed().is_empty());
    assert_eq!(node.agent.poll_timeout(), Some(node.now));
}

#[test]
fn a_new_observed_host_refreshes_reservations_immediately() {
    let mut node = Node::settled();
    let mut actions = Vec::new();
    for observer in &node.open {
        node.agent.vote(
            node.now,
            observer.address,
            ([9, 9, 9, 9], 5000).into(),
            &mut actions,
        );
    }
    assert!(actions.contains(&Action::NetworkChanged));
    let actions = node.feed(Event::Timeout);
    let is_refresh = |action: &&Action| {
        matches!(
            action,
            Action::Request {
                request: NatRequest::Refresh,
                ..
            }
        )
    };
    assert_eq!(actions.iter().filter(is_refresh).count(), 3);
}

#[test]
fn a_path_that_falls_silent_during_a_refresh_causes_another_refresh() {
    let mut node = Node::settled();
    node.feed(Event::PathSuspected);
    let in_flight = node.feed(Event::Timeout);
    node.feed(Event::PathSuspected);

    let mut asked = node.serve(in_flight);
    let actions = node.feed(Event::Timeout);
    asked.extend(node.serve(actions));
    let refreshes = asked.iter().filter(|asked| **asked == NatRequest::Refresh);
    assert_eq!(refreshes.count(), 6);
}
