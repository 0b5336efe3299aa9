//! Nodes that switch from server mode to client mode and back.

use std::sync::Arc;

use kad_core::protocol::{Rejection, Request, Response};
use kad_core::replication::summary::{Fingerprint, Prefix};
use kad_core::{
    Command, Config, Contact, Duration, Input, Instant, Kademlia, Key, NodeId, Now, Outbox, Output,
    QueryError, Record, ReplyId, RequestId, UnixTime, outcome,
};

use crate::network::records::{DAY, holds, immutable, put};
use crate::network::repair::insert_directly;
use crate::network::simulation::Simulation;

const K: usize = 20;

fn set_mode(world: &mut Simulation, node: u32, client_mode: bool) {
    world.feed(node, Input::SetMode { client_mode });
}

fn knows(world: &Simulation, node: u32, id: NodeId) -> bool {
    world.nodes[node as usize]
        .machine
        .machine()
        .table()
        .get(id)
        .is_some()
}

/// A node of many that changes its mode ten times, now and then while answers are on their way, and
/// ends as one or the other.
fn with_mode_changes(seed: u64, ends_as_client: bool) -> (Simulation, u32) {
    let mut world = Simulation::joined(seed, 50, &Config::default());
    let node = world.rng.below(50) as u32;
    for change in 0..10 {
        let client_mode = (change % 2 == 0) != ends_as_client;
        set_mode(&mut world, node, client_mode);
        let target = world.rng.key();
        let other = world.rng.below(50) as u32;
        world.command(node, Command::FindNode { target });
        world.command(other, Command::Locate { id: world.id(node) });
        // From a moment, in which nothing has arrived, to a minute.
        let pause = [1, 20, 150, 5_000, 60_000][world.rng.below(5) as usize];
        world.run_for(Duration::from_millis(pause));
    }
    (world, node)
}

#[test]
fn after_ten_mode_changes_no_peer_routes_through_a_client() {
    for seed in 700..706 {
        let (mut world, node) = with_mode_changes(seed, true);
        let id = world.id(node);
        world.run_for(Duration::from_secs(4000));
        let knowing: Vec<u32> = (0..50).filter(|&other| knows(&world, other, id)).collect();
        assert!(knowing.is_empty(), "seed {seed}: {knowing:?}");
        let target = world.rng.key();
        let Ok(outcome::Closest(closest)) = world.ask(node, Command::FindNode { target }).0 else {
            panic!("it does not find anybody")
        };
        assert_eq!(closest.len(), K);
    }
}

#[test]
fn after_ten_mode_changes_a_server_is_known_to_its_neighbours() {
    for seed in 710..716 {
        let (mut world, node) = with_mode_changes(seed, false);
        let id = world.id(node);
        world.run_for(Duration::from_secs(10));
        let closest = world
            .closest(id.to_key())
            .into_iter()
            .filter(|&other| other != node);
        for other in closest.take(K / 2) {
            assert!(
                knows(&world, other, id),
                "seed {seed}: {other} does not know {node}"
            );
        }
        let requester = (node + 1) % 50;
        let Ok(outcome::Closest(closest)) = world
            .ask(
                requester,
                Command::FindNode {
                    target: id.to_key(),
                },
            )
            .0
        else {
            panic!("no node was found")
        };
        assert_eq!(closest[0].id, id, "seed {seed}");
    }
}

#[test]
fn the_same_seed_and_the_same_changes_give_the_same_run() {
    let run = |seed| with_mode_changes(seed, true).0.trace();
    assert_eq!(run(720), run(720));
    assert_ne!(run(720), run(721));
}

#[test]
fn a_client_rejects_every_request_and_names_its_mode() {
    let mut world = Simulation::joined(721, 30, &Config::default());
    let now = world.unix();
    let requests = || {
        let record = immutable(b"a value", now, DAY);
        let ask = kad_core::protocol::FindValue {
            key: record.key(),
            kind: record.kind(),
            min_version: 0,
            after: None,
            until: None,
            want: kad_core::protocol::Want::Record,
        };
        let target = record.key();
        let segment = Prefix::ALL.into();
        let parts = vec![(Prefix::ALL.into(), Fingerprint::default())];
        [
            Request::Ping,
            Request::FindNode {
                target,
                peer_record: false,
            },
            Request::FindNode {
                target,
                peer_record: true,
            },
            Request::FindValue(ask),
            Request::Store {
                entries: vec![record.into()],
                is_passed_on: false,
                deployment: None,
            },
            Request::Compare { parts },
            Request::Fetch {
                segment,
                marks: vec![1],
            },
        ]
    };
    set_mode(&mut world, 4, true);
    for request in requests() {
        let answer = world.serve(4, request);
        assert_eq!(answer, Response::Rejected(Rejection::ClientMode));
    }
    assert_eq!(world.nodes[4].store.len(), 0);
    set_mode(&mut world, 4, false);
    for request in requests() {
        let answer = world.serve(4, request);
        assert!(!matches!(answer, Response::Rejected(_)), "{answer:?}");
    }
}

#[test]
fn a_contact_that_answers_as_a_client_is_removed_immediately() {
    let mut world = Simulation::joined(722, 10, &Config::default());
    let id = world.id(3);
    let contact = world.contact(3);
    set_mode(&mut world, 3, true);
    world.run_for(Duration::from_secs(1));
    // A peer that has had no request from the node, and so has not seen the change of mode.
    let requester = (0..10).find(|&node| node != 3 && knows(&world, node, id));
    let requester = requester.expect("some peer does not know yet that it is a client");
    let outcome = world
        .ask::<outcome::Pong<_>>(requester, Command::Ping { contact })
        .0;
    assert_eq!(outcome, Err(QueryError::Refused));
    assert!(!knows(&world, requester, id));
}

#[test]
fn a_node_that_becomes_a_client_hands_off_sole_replicas_and_keeps_its_leases() {
    let mut world = Simulation::joined(723, 60, &Config::default());
    let now = world.unix();
    let records: Vec<_> = (0..60_u8).map(|n| immutable(&[n; 9], now, DAY)).collect();
    for record in &records {
        put(&mut world, 0, record, false);
    }
    let own = immutable(b"its own", now, DAY);
    put(&mut world, 7, &own, true);
    // Of one it has the only replica, as if all other holders had just gone.
    let closest = |n: u64| world.closest(immutable(&n.to_be_bytes(), now, DAY).key())[0] == 7;
    let last = (0..)
        .find(|&n| closest(n))
        .expect("it is the closest to some key");
    let last = immutable(&last.to_be_bytes(), now, DAY);
    insert_directly(&mut world, 7, &last);
    set_mode(&mut world, 7, true);
    world.run_for(Duration::from_secs(30));
    assert!((0..60).any(|node| node != 7 && holds(&world, node, &last)));
    for record in &records {
        let closest = world.closest(record.key()).into_iter().take(K);
        let replicas = closest.filter(|&node| holds(&world, node, record)).count();
        assert!(replicas >= K - 1, "{replicas} replicas");
    }
    assert!(holds(&world, 7, &own));
    // It stores nothing any more, and still republishes its leased records.
    let before = world.nodes[7].store.len();
    for n in 100..130_u8 {
        put(&mut world, 1, &immutable(&[n; 9], now, DAY), false);
    }
    assert_eq!(world.nodes[7].store.len(), before);
    world.run_for(Duration::from_secs(13 * 3600));
    assert!(world.nodes[7].machine.machine().stats().regions_republished > 0);
}

#[test]
fn records_that_a_client_still_holds_for_others_go_to_the_closest_nodes() {
    let mut world = Simulation::joined(725, 60, &Config::default());
    let now = world.unix();
    set_mode(&mut world, 7, true);
    world.run_for(Duration::from_secs(60));
    // It would be the closest in server mode, and has not handed this record off.
    let near = |world: &Simulation, record: &Record| {
        let own = world.id(7).distance(record.key());
        let closest = world.closest(record.key())[0];
        own < world.id(closest).distance(record.key())
    };
    let all = (0..u64::MAX).map(|n| immutable(&n.to_be_bytes(), now, DAY));
    let left = all
        .into_iter()
        .find(|record| near(&world, record))
        .expect("it is near to some key");
    insert_directly(&mut world, 7, &left);
    world.run_for(Duration::from_secs(13 * 3600));
    assert!((0..60).any(|node| node != 7 && holds(&world, node, &left)));
}

#[test]
fn a_new_server_fetches_the_records_that_it_is_responsible_for() {
    let mut world = Simulation::joined(724, 60, &Config::default());
    let mut config = Config::default();
    config.client_mode = true;
    let id = world.rng.key().to_node_id();
    let first = world.contact(0);
    let node = world.add(id, &Arc::new(config));
    let contacts = vec![first];
    let _ = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
    let now = world.unix();
    let records: Vec<_> = (0..60_u8).map(|n| immutable(&[n; 9], now, DAY)).collect();
    for record in &records {
        put(&mut world, 0, record, false);
    }
    world.run_for(Duration::from_secs(2 * 3600));
    assert_eq!(world.nodes[node as usize].store.len(), 0);
    set_mode(&mut world, node, false);
    world.run_for(Duration::from_secs(20 * 60));
    for record in &records {
        let is_holder = world
            .closest(record.key())
            .into_iter()
            .take(K)
            .any(|near| near == node);
        assert!(!is_holder || holds(&world, node, record));
    }
    assert!(world.nodes[node as usize].store.len() > 10);
}

/// A machine alone, and a peer that asks it.
struct SingleNode {
    machine: Kademlia<u32>,
    out: Outbox<u32>,
    replies: u64,
}

impl SingleNode {
    fn new() -> Self {
        let local = NodeId::from_limbs([1, 0, 0, 0]);
        Self {
            machine: Kademlia::new(local, Arc::new(Config::default()), 1, Self::now()),
            out: Outbox::new(),
            replies: 0,
        }
    }

    const fn now() -> Now {
        Now {
            monotonic: Instant::from_micros(1_000_000),
            unix: UnixTime::from_secs(1_800_000_000),
        }
    }

    const fn peer() -> Contact<u32> {
        Contact::new(NodeId::from_limbs([u64::MAX, 0, 0, 0]), 9)
    }

    fn feed(&mut self, input: Input<u32>) {
        self.machine.handle(Self::now(), input, &mut self.out);
    }

    /// The peer asks, and its PING by this node, if there is one.
    fn asked(&mut self, client_mode: bool) -> Option<RequestId> {
        self.replies += 1;
        let from = Self::peer();
        let reply_to = ReplyId(self.replies);
        let request = Request::Ping;
        self.feed(Input::Request {
            from,
            client_mode,
            reply_to,
            request,
        });
        let mut probe = None;
        while let Some(output) = self.out.pop() {
            if let Output::Request { id, .. } = output {
                probe = Some(id);
            }
        }
        probe
    }

    fn pong(&mut self, id: RequestId) {
        let unix = Self::now().unix;
        let observed = 1;
        let response = Response::Pong {
            unix,
            observed,
            version: None,
            network_kind: kad_core::NetworkKind::Open,
            is_kind_guessed: false,
            stores: true,
        };
        self.feed(Input::Response {
            id,
            response,
            rtt: None,
        });
    }

    fn knows_peer(&self) -> bool {
        self.machine.table().get(Self::peer().id).is_some()
    }
}

#[test]
fn responses_in_flight_do_not_bring_back_a_peer_that_became_a_client() {
    let mut alone = SingleNode::new();
    let probe = alone.asked(false).expect("it is PINGed");
    assert_eq!(alone.asked(true), None);
    alone.pong(probe);
    assert!(!alone.knows_peer());
    // Its latest mode counts, however often it changes.
    let probe = alone.asked(false).expect("it is PINGed");
    alone.asked(true);
    alone.asked(false);
    alone.pong(probe);
    assert!(alone.knows_peer());
    alone.asked(true);
    assert!(!alone.knows_peer());
}

#[test]
fn setting_the_same_mode_again_changes_nothing() {
    let mut alone = SingleNode::new();
    alone.feed(Input::Timeout);
    assert!(matches!(alone.out.pop(), Some(Output::Deadline(_))));
    alone.feed(Input::SetMode { client_mode: false });
    assert!(alone.out.is_empty() && !alone.machine.is_client());
    alone.feed(Input::SetMode { client_mode: true });
    alone.feed(Input::SetMode { client_mode: true });
    assert!(
        alone.out.is_empty() && alone.machine.is_client(),
        "it has no contacts"
    );
    let target = Key::default();
    alone.feed(Input::Request {
        from: SingleNode::peer(),
        client_mode: true,
        reply_to: ReplyId(1),
        request: Request::FindNode {
            target,
            peer_record: false,
        },
    });
    let answer = alone.out.pop();
    let rejected = Response::Rejected(Rejection::ClientMode);
    assert_eq!(
        answer,
        Some(Output::Response {
            reply_to: ReplyId(1),
            response: rejected
        })
    );
}

#[test]
fn a_client_with_the_key_of_a_server_removes_the_server_from_no_table() {
    let mut world = Simulation::joined(722, 10, &Config::default());
    let id = world.id(3);
    let mut config = Config::default();
    config.client_mode = true;
    let copy = world.add(id, &Arc::new(config));
    let contacts = vec![world.contact(0)];
    let _ = world.ask::<outcome::Bootstrapped>(copy, Command::Bootstrap { contacts });
    world.run_for(Duration::from_secs(10));
    let others = (0..10).filter(|&other| other != 3);
    let address = |other: u32| {
        let machine = world.nodes[other as usize].machine.machine();
        machine.table().get(id).map(|entry| entry.contact.address)
    };
    assert!(others.clone().all(|other| address(other) == Some(3)));
    // Once the first node also announces client mode, no peer returns it any more.
    set_mode(&mut world, 3, true);
    let _ = world.ask::<outcome::Closest<_>>(
        3,
        Command::FindNode {
            target: id.to_key(),
        },
    );
    world.run_for(Duration::from_secs(10));
    assert!(others.clone().all(|other| !knows(&world, other, id)));
}

#[test]
fn a_client_can_list_and_fetch_records_without_knowing_their_keys() {
    let mut world = Simulation::joined(731, 30, &Config::default());
    let record = immutable(b"a value", world.unix(), DAY);
    put(&mut world, 0, &record, false);
    let holder = world.closest(record.key())[0];
    let parts = vec![(Prefix::ALL.into(), Fingerprint::default())];
    let Response::Compared { differences, .. } = world.serve(holder, Request::Compare { parts })
    else {
        panic!("it does not compare")
    };
    let marks = vec![record.as_raw().mark()];
    assert_eq!(
        differences,
        [kad_core::replication::summary::Difference::Listed(
            marks.clone()
        )]
    );
    let fetch = Request::Fetch {
        segment: Prefix::ALL.into(),
        marks,
    };
    let Response::Fetched { records } = world.serve(holder, fetch) else {
        panic!("the holder refused the FETCH")
    };
    assert_eq!(records, [record]);
}
