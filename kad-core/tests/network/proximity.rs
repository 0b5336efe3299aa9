//! Tests that far buckets fill with fast peers, and how much that gains.

use std::sync::Arc;

use kad_core::{Command, Config, Duration, Parameters, outcome};

use crate::network::simulation::Simulation;

/// A network of 200 in which every other node answers 150 ms later than the rest, after 20 lookups
/// by each. How many of a hundred contacts of far buckets are fast, how long a lookup took in all,
/// and how many swaps there were.
fn with_a_share_of(share: u8) -> (usize, Duration, u64) {
    let mut config = Config::for_network(&Parameters::default().with_k(8));
    config.table.proximity_share = share;
    config.table.fill_gaps = false; // Gap filling competes for the slots and protects the only contact of a subrange.
    let config = Arc::new(config);
    let mut world = Simulation::new(301);
    for node in 0..200 {
        let id = world.rng.key().to_node_id();
        world.add(id, &config);
        world.nodes[node].remote = Duration::from_millis(150 * (node as u64 % 2));
    }
    world.join_all();
    for round in 0..20 * 200 {
        let target = world.rng.key();
        let _ = world.ask::<outcome::Closest<_>>(round % 200, Command::FindNode { target });
    }
    let mut fast = 0;
    let mut all = 0;
    let mut swaps = 0;
    for node in &world.nodes {
        let machine = node.machine.machine();
        swaps += machine.stats().proximity_swaps;
        let own = machine.local_id().to_key();
        let far = machine.table().contacts();
        for entry in far.filter(|entry| entry.contact.id.distance(own).leading_zeros() < 2) {
            all += 1;
            fast += usize::from(entry.contact.address % 2 == 0);
        }
    }
    let mut elapsed = Duration::ZERO;
    for round in 0..10 * 200 {
        let target = world.rng.key();
        let (outcome, stats) = world.ask(round % 200, Command::FindNode { target });
        assert!(matches!(outcome, Ok(outcome::Closest(closest)) if closest.len() == 8));
        elapsed += stats.elapsed;
    }
    eprintln!(
        "share {share}: {fast} of {all} far contacts are fast, {swaps} swaps, 2,000 lookups took \
         {elapsed:?}"
    );
    (100 * fast / all, elapsed, swaps)
}

#[test]
fn far_buckets_fill_with_fast_peers() {
    let (without, slowly, none) = with_a_share_of(0);
    let (with, quickly, swaps) = with_a_share_of(50);
    assert!(none == 0 && swaps > 200, "{none} and {swaps} swaps");
    assert!(
        with >= 90 && without <= 75,
        "{with} of 100 far contacts are fast, {without} without proximity"
    );
    // A lookup waits for all of the closest nodes, also slow ones, so proximity gains little here.
    // It must not slow lookups down.
    assert!(
        quickly < slowly + slowly / 50,
        "lookups took {quickly:?}, {slowly:?} without proximity"
    );
}
