//! The guarantees hold with correct stores.

use std::time::Duration;

use futures::future::{join, join_all};
use kad_node::testing;

use crate::history::check::{Guarantee, Version, WriteResult, check, tally};
use crate::history::network::World;

const NODES: usize = 24;

#[test]
fn readers_of_one_writer_see_acknowledged_writes_and_never_regress() {
    for seed in 1..=3 {
        testing::run(seed, async |network| {
            let world = World::new(network, NODES, || None).await;
            let writer = world.client(1);
            let writing = async {
                for version in 1..=20 {
                    let result = match version % 4 {
                        0 if version < 20 => writer.delete(version).await,
                        _ => writer.write(version, &format!("version {version}")).await,
                    };
                    assert_eq!(result, WriteResult::Acknowledged);
                }
            };
            let readers = [3, 9, 14, 20].map(|node| world.client(node));
            let reading = join_all(readers.iter().map(|reader| async {
                while reader
                    .read()
                    .await
                    .unwrap()
                    .is_none_or(|found| found.number < 20)
                {}
            }));
            join(writing, reading).await;
            let quiescent_from = world.converge([2, 7, 23].into_iter()).await;
            let history = world.history.operations();
            assert_eq!(
                check(&history, Guarantee::Unchanged, quiescent_from),
                [],
                "seed {seed}: {:?}",
                tally(&history)
            );
        });
    }
}

#[test]
fn at_most_one_concurrent_compare_and_swap_wins_each_time() {
    for seed in 11..=13 {
        testing::run(seed, async |network| {
            let world = World::new(network, NODES, || None).await;
            let writers = [2, 8, 15, 21].map(|node| world.client(node));
            join_all(
                writers
                    .iter()
                    .enumerate()
                    .map(|(number, writer)| async move {
                        for round in 0..8 {
                            let found = writer.read().await.unwrap();
                            let version = found.map_or(1, |found| found.number + 1);
                            writer
                                .swap(version, &format!("{number} in round {round}"))
                                .await;
                        }
                    }),
            )
            .await;
            let quiescent_from = world.converge([2, 8, 15, 21, 5, 11].into_iter()).await;
            let history = world.history.operations();
            assert_eq!(
                check(&history, Guarantee::Unchanged, quiescent_from),
                [],
                "seed {seed}: {:?}",
                tally(&history)
            );
            let tally = tally(&history);
            assert!(
                tally.contains_key("acknowledged") && tally.contains_key("conflict"),
                "no writers raced: {tally:?}"
            );
        });
    }
}

#[test]
fn writers_on_both_sides_of_a_partition_converge_to_one_value() {
    testing::run(21, async |network| {
        let world = World::new(network, NODES, || None).await;
        let left = world.client(1);
        let right = world.client(NODES - 1);
        assert_eq!(left.write(1, "before").await, WriteResult::Acknowledged);
        world.network.partition(&world.nodes[NODES / 2..]);
        join(
            async {
                left.write(2, "left").await;
                // A read may fail in a partition with few holders; that is no violation.
                let _ = left.read().await;
            },
            async {
                right.write(2, "right").await;
                right.write(3, "right again").await;
                let _ = right.read().await;
            },
        )
        .await;
        world.network.heal();
        // The two sides find each other again with their next lookups.
        for node in &world.nodes {
            let _ = node.closest(node.id().to_key()).await;
        }
        let quiescent_from = world.converge(0..NODES).await;
        let history = world.history.operations();
        assert_eq!(
            check(&history, Guarantee::Always, quiescent_from),
            [],
            "{:?}",
            tally(&history)
        );
    });
}

#[test]
fn under_churn_reads_never_regress_and_all_readers_converge() {
    for seed in 31..=32 {
        testing::run(seed, async |network| {
            let mut world = World::new(network, NODES, || None).await;
            let writer = world.client(1);
            let readers = [3, 4].map(|node| world.client(node));
            for version in 1..=12 {
                match version % 5 {
                    0 => writer.delete(version).await,
                    _ => writer.write(version, &format!("version {version}")).await,
                };
                join_all(readers.iter().map(|reader| reader.read())).await;
                // The client nodes stay, one of the others leaves without notice, and a new one
                // joins.
                world
                    .network
                    .crash(&world.nodes[4 + version as usize])
                    .await;
                world.add(None).await;
            }
            let quiescent_from = world.converge([1, 3, 4].into_iter()).await;
            let history = world.history.operations();
            assert_eq!(
                check(&history, Guarantee::Always, quiescent_from),
                [],
                "seed {seed}: {:?}",
                tally(&history)
            );
        });
    }
}

#[test]
fn a_client_that_moves_to_nodes_with_an_older_version_keeps_and_spreads_the_newer_one() {
    testing::run(51, async |network| {
        let world = World::new(network, NODES, || None).await;
        let here = 0..NODES / 2;
        let there = &world.nodes[NODES / 2..];
        // The reader is no holder, and has nothing but its memory.
        let moving = here.max_by_key(|&node| world.distance(node)).unwrap();
        let writer = world.client(1);
        let reader = world.client(moving);
        let far = world.client(NODES - 1);
        assert_eq!(
            writer.write(1, "known to all").await,
            WriteResult::Acknowledged
        );
        world.network.partition(there);
        writer.write(2, "known here").await;
        let version = |found: Option<Version>| found.map(|found| found.number);
        assert_eq!(version(reader.read().await.unwrap()), Some(2));
        assert_eq!(version(far.read().await.unwrap()), Some(1));
        // The reader changes sides.
        world
            .network
            .partition(there.iter().chain([&world.nodes[moving]]));
        world.rejoin(moving, NODES - 1).await;
        assert_eq!(version(reader.read().await.unwrap()), Some(2));
        // Read repair stores the newer version in the background.
        let brought = async { while version(far.read().await.unwrap()) < Some(2) {} };
        let brought = tokio::time::timeout(Duration::from_secs(30), brought).await;
        assert!(
            brought.is_ok(),
            "read repair did not store the newer version"
        );
        let history = world.history.operations();
        assert_eq!(check(&history, Guarantee::Always, u64::MAX), []);
    });
}
