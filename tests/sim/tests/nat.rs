//! Tests of the production core and NAT state machines behind the laboratory's NAT types.

use std::sync::Arc;

use kad_core::raw::{Command, Config};
use kad_core::{Duration, outcome};
use kad_net::nat::model::{KINDS, Kind};
use kad_sim::nat::{Front, Mode, ModePolicy, meets_directly};
use kad_sim::{Links, Site, World};

/// Just over the 30 s within which no node is introduced twice.
const A_WHILE: Duration = Duration::from_secs(40);

const fn behind(kind: Kind) -> Front {
    let forwarded = false;
    Front { kind, forwarded }
}

/// Builds a world of `count` nodes configured as servers.
fn servers(count: usize, seed: u64) -> World {
    let links = Links {
        connections: Some(128),
        ..Links::default()
    };
    let mut world = World::new(seed, links);
    for _ in 0..count {
        let number = add(&mut world, Front::OPEN, ModePolicy::Server);
        world.add_bootstrap_node(number);
        world.join(number);
        world.run_for(Duration::from_secs(1));
    }
    world.run_for(Duration::from_secs(60));
    world
}

fn add(world: &mut World, front: Front, choice: ModePolicy) -> usize {
    let mut config = Config::default();
    config.client_mode = true;
    let id = world.rng().key().to_node_id();
    let number = world.add(id, Site::Scattered, &Arc::new(config));
    world.settle(number, front, choice);
    number
}

/// A node that has its address checked before it joins.
fn join(world: &mut World, front: Front) -> usize {
    let number = add(world, front, ModePolicy::Auto);
    world.join_after(number, 4, Duration::from_secs(90));
    world.run_for(Duration::from_secs(5));
    number
}

fn answers(world: &mut World, by: usize, to: usize) -> bool {
    let contact = world.contact(to);
    matches!(
        world.ask(by, Command::Ping { contact }).0,
        Ok(outcome::Pong { .. })
    )
}

#[test]
fn only_publicly_reachable_nodes_are_servers_after_five_minutes() {
    let mut world = servers(40, 1);
    let mut nodes = Vec::new();
    for kind in KINDS {
        for forwarded in [false, true] {
            nodes.push(join(&mut world, Front { kind, forwarded }));
        }
    }
    // This node has contacted every server that could probe it, so its NAT admits them and probes
    // prove nothing.
    let met = add(&mut world, behind(Kind::Addr), ModePolicy::Auto);
    world.join(met);
    nodes.push(met);
    world.run_for(Duration::from_secs(300));
    for node in nodes {
        let front = world.front(node);
        let is_server = world.mode(node) == Mode::Server;
        assert_eq!(is_server, front.admits_unsolicited(), "{front:?}");
        assert_eq!(world.serving().contains(world.contact(node).id), is_server);
        // Clients have relay reservations unless their UDP is blocked.
        let reservations = if is_server || front.kind == Kind::Block {
            0
        } else {
            3
        };
        assert_eq!(world.relays_of(node).len(), reservations, "{front:?}");
    }
}

#[test]
fn each_pair_of_nat_types_connects_as_in_the_netns_lab() {
    let mut world = servers(30, 2);
    let sides = [(); 2].map(|()| KINDS.map(|kind| join(&mut world, behind(kind))));
    world.run_for(Duration::from_secs(300));
    for one in sides[0] {
        for other in sides[1] {
            let meeting = world.connect(one, other);
            world.run_for(A_WHILE);
            let fronts = (world.front(one), world.front(other));
            let met = &world.meetings()[meeting];
            let is_blocked = [fronts.0, fronts.1].contains(&behind(Kind::Block));
            assert_eq!(met.first_byte.is_none(), is_blocked, "{fronts:?}: {met:?}");
            assert_eq!(
                met.direct.is_some(),
                meets_directly(fronts.0, fronts.1),
                "{fronts:?}: {met:?}"
            );
            assert!(
                met.direct
                    .is_none_or(|at| at.since(met.began) < Duration::from_secs(5))
            );
        }
    }
}

#[test]
fn a_request_passes_a_nat_only_through_an_open_mapping() {
    let mut world = servers(1, 3);
    let hidden = add(&mut world, behind(Kind::Cone), ModePolicy::Server);
    assert!(!answers(&mut world, 0, hidden), "nobody has asked for it");
    assert!(answers(&mut world, hidden, 0));
    assert!(answers(&mut world, 0, hidden), "there is a hole now");
    // The last round of upkeep is over after seven minutes, and the next one is far.
    world.run_for(Duration::from_secs(800));
    assert!(!answers(&mut world, 0, hidden), "it has closed again");
    assert!(answers(&mut world, hidden, 0) && answers(&mut world, 0, hidden));
}

#[test]
fn a_node_that_loses_its_relays_finds_new_relays_within_two_minutes() {
    let mut world = servers(30, 4);
    let hidden = join(&mut world, behind(Kind::Sym));
    world.run_for(Duration::from_secs(200));
    let before = world.relays_of(hidden);
    assert_eq!(before.len(), 3);
    before.iter().for_each(|&relay| world.kill(relay));
    world.run_for(Duration::from_secs(120));
    let after = world.relays_of(hidden);
    assert!(
        after.len() == 3 && after.iter().all(|relay| !before.contains(relay)),
        "{before:?} {after:?}"
    );
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_server_that_becomes_unreachable_turns_client_and_leaves_all_tables() {
    for is_notified in [true, false] {
        let mut world = servers(40, 5);
        let node = join(&mut world, Front::OPEN);
        world.run_for(Duration::from_secs(400));
        assert_eq!(world.mode(node), Mode::Server);
        let id = world.contact(node).id;
        let known = |world: &World| {
            let tables = (0..40).filter_map(|number| world.kademlia(number));
            tables
                .filter(|machine| machine.table().get(id).is_some())
                .count()
        };
        assert!(known(&world) >= 10);
        world.move_behind(node, behind(Kind::Cone), is_notified);
        // In a small network few servers are uncontacted, and those that could probe the node are
        // found once an hour.
        world.run_for(Duration::from_secs(if is_notified { 30 } else { 4 * 3600 }));
        assert_eq!(world.mode(node), Mode::Client, "told: {is_notified}");
        world.run_for(Duration::from_secs(2 * 3600));
        assert_eq!(known(&world), 0, "told: {is_notified}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run_behind_nats() {
    let run = |seed| {
        let mut world = servers(20, seed);
        let nodes = KINDS.map(|kind| join(&mut world, behind(kind)));
        world.run_for(Duration::from_secs(120));
        world.connect(nodes[2], nodes[3]);
        world.run_for(A_WHILE);
        (world.trace().hash(), world.meetings().to_vec())
    };
    let first = run(6);
    assert_eq!(first, run(6));
    assert_ne!(first.0, run(7).0);
}
