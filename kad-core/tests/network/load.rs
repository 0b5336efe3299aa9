//! Networks that are larger than the connection pool, or have too little processor time: joining is
//! cheap, and background work yields.

use std::sync::Arc;

use kad_core::{Command, Config, Duration, Event, NetworkKind, Stats, outcome};

use crate::network::lookups::a_lookup_is_exact;
use crate::network::processor::Processor;
use crate::network::simulation::Simulation;

const MINUTE: Duration = Duration::from_secs(60);

fn stats(world: &Simulation, node: u32) -> Stats {
    world.nodes[node as usize].machine.machine().stats()
}

fn sum(world: &Simulation, counter: fn(Stats) -> u64) -> u64 {
    world.living().map(|node| counter(stats(world, node))).sum()
}

fn add(world: &mut Simulation, config: &Arc<Config>) -> u32 {
    let id = world.rng.key().to_node_id();
    world.add(id, config)
}

fn start_join(world: &mut Simulation, config: &Arc<Config>) -> u32 {
    let node = add(world, config);
    let contacts = vec![world.contact(0)];
    world.command(node, Command::Bootstrap { contacts });
    node
}

fn has_joined(world: &Simulation, node: u32) -> bool {
    let mut events = world.nodes[node as usize].events.iter();
    events.any(|event| matches!(event, Event::Joined { .. }))
}

/// The contacts in each of the two farthest buckets, which fill up in a network of 130 nodes.
fn far_buckets(world: &Simulation, node: u32) -> [usize; 2] {
    let table = world.nodes[node as usize].machine.machine().table();
    [0, 1].map(|bucket| table.bucket_len(bucket))
}

/// Nodes join 16 at a time on one processor, which needs 2 ms for a handshake. Returns the numbers
/// of handshakes after which the nodes were usable, ascending.
fn nodes_join_on_one_processor(seed: u64, nodes: usize, kind: NetworkKind) -> Vec<u32> {
    let mut world = Simulation::new(seed);
    world.longest_way = Duration::from_micros(100);
    world.processor = Some(Processor::new(Duration::from_millis(2)));
    let mut config = Config::default();
    config.network_kind = kind;
    let config = Arc::new(config);
    add(&mut world, &config);
    let mut joining = Vec::new();
    let mut handshakes_to_join = Vec::new();
    let mut last_join = world.monotonic();
    while world.nodes.len() < nodes || !joining.is_empty() {
        let waited = world.monotonic().since(last_join);
        assert!(waited < Duration::from_secs(5), "{joining:?} do not join");
        while joining.len() < 16 && world.nodes.len() < nodes {
            joining.push(start_join(&mut world, &config));
        }
        world.run_for(Duration::from_millis(5));
        let handshakes = &world.processor.as_ref().expect("it was set").handshakes;
        for node in joining.extract_if(.., |node| has_joined(&world, *node)) {
            handshakes_to_join.push(handshakes[&node]);
            last_join = world.monotonic();
            let timeouts = sum(&world, |stats| stats.timeouts);
            assert_eq!(timeouts, 0, "node {node} at {last_join:?}");
        }
    }
    // The refreshes of young nodes fall into this time.
    for _ in 0..120 {
        let node = world.rng.below(nodes as u64) as u32;
        let target = world.rng.key();
        a_lookup_is_exact(&mut world, node, target);
        world.run_for(Duration::from_secs(1));
    }
    // A storm has hundreds for each node.
    let timeouts = sum(&world, |stats| stats.timeouts);
    assert!(timeouts <= nodes as u64 / 10, "{timeouts} timeouts");
    handshakes_to_join.sort_unstable();
    handshakes_to_join
}

#[test]
fn nodes_that_overload_their_processor_all_join_and_cause_no_storm() {
    let handshakes = nodes_join_on_one_processor(901, 350, NetworkKind::Private);
    assert!(
        handshakes.iter().all(|&count| count <= 40),
        "{handshakes:?}"
    );
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_thousand_nodes_join_sixteen_at_a_time() {
    let kinds = [NetworkKind::Private, NetworkKind::Open]
        .into_iter()
        .cycle();
    for (seed, kind) in (902..910).zip(kinds) {
        let handshakes = nodes_join_on_one_processor(seed, 1000, kind);
        // A few lookups ask 20 more nodes after three responses without progress (Kademlia paper,
        // section 2.3), or while the queue of the processor makes responses late.
        assert!(handshakes[500] <= 25, "seed {seed}: {handshakes:?}");
        assert!(handshakes[900] <= 30, "seed {seed}: {handshakes:?}");
        assert!(handshakes[998] <= 80, "seed {seed}: {handshakes:?}");
    }
}

#[test]
fn a_node_joins_with_one_contact_for_each_bucket_and_fills_them_before_it_repairs() {
    let mut world = Simulation::joined(904, 130, &Config::default());
    let newcomer = add(&mut world, &Arc::default());
    let contacts = vec![world.contact(0)];
    let (_, joined) = world.ask::<outcome::Bootstrapped>(newcomer, Command::Bootstrap { contacts });
    assert!(joined.requests <= 40, "{joined:?}");
    let buckets = far_buckets(&world, newcomer);
    assert!(
        buckets.iter().all(|len| (1..15).contains(len)),
        "{buckets:?}"
    );
    let deadline = world.monotonic() + 2 * MINUTE;
    while stats(&world, newcomer).repairs == 0 {
        assert!(world.monotonic() < deadline, "no repair has started");
        world.run_for(Duration::from_millis(100));
    }
    assert_eq!(far_buckets(&world, newcomer), [20; 2]);
}

#[test]
fn a_repair_requested_by_the_application_starts_without_delay() {
    let mut world = Simulation::joined(905, 130, &Config::default());
    let newcomer = start_join(&mut world, &Arc::default());
    let started = world.monotonic();
    assert!(world.repair(newcomer).is_complete);
    let elapsed = world.monotonic().since(started);
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    assert_eq!(far_buckets(&world, newcomer), [20; 2]);
}

#[test]
fn slow_responses_slow_down_the_background_work() {
    let refreshes = [2, 600].map(|millis| {
        let mut world = Simulation::joined(906, 130, &Config::default());
        world.longest_way = Duration::from_millis(millis);
        let newcomer = start_join(&mut world, &Arc::default());
        world.run_for(Duration::from_secs(20));
        stats(&world, newcomer).refreshes
    });
    assert!(refreshes[0] >= 3 && refreshes[1] <= 1, "{refreshes:?}");
}

#[test]
fn a_lookup_causes_no_pings_to_contacts_that_have_answered_lately() {
    let mut world = Simulation::joined(907, 130, &Config::default());
    world.run_for(10 * MINUTE);
    let before = stats(&world, 129).requests_sent;
    let mut requests = 0;
    for _ in 0..10 {
        let target = world.rng.key();
        let (_, lookup) = world.ask::<outcome::Closest<_>>(129, Command::FindNode { target });
        requests += u64::from(lookup.requests);
    }
    let others = stats(&world, 129).requests_sent - before - requests;
    assert!(
        others <= 5,
        "{others} requests besides the {requests} of the lookups"
    );
}

#[test]
fn a_peer_that_pauses_for_two_seconds_stays_in_the_table() {
    let mut world = Simulation::stalled(908, 30, |_| (0..30).collect());
    let busy = world.closest(world.id(29).to_key())[1];
    world.nodes[busy as usize].remote = Duration::from_millis(1900);
    let removed = stats(&world, 29).contacts_removed;
    let target = world.id(busy).to_key();
    let (found, _) = world.ask::<outcome::Closest<_>>(29, Command::FindNode { target });
    assert!(found.is_ok());
    world.run_for(Duration::from_secs(5));
    let stats = stats(&world, 29);
    assert!(
        stats.timeouts > 0 && stats.contacts_removed == removed,
        "{stats:?}"
    );
}

#[test]
fn the_second_attempt_to_join_waits_for_a_bootstrap_node_that_answers_after_three_seconds() {
    let mut world = Simulation::joined(909, 1, &Config::default());
    world.nodes[0].remote = Duration::from_secs(3);
    let newcomer = add(&mut world, &Arc::default());
    let results = [(); 2].map(|()| {
        let contacts = vec![world.contact(0)];
        let (result, _) =
            world.ask::<outcome::Bootstrapped>(newcomer, Command::Bootstrap { contacts });
        // The PING that has followed the late request ends during this pause.
        world.run_for(Duration::from_secs(1));
        result.is_ok()
    });
    assert_eq!(results, [false, true]);
}
