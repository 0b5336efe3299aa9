//! Nodes whose stores have one fault each, which the checker must detect.

use std::sync::Arc;

use futures::future::join_all;
use kad_core::record::put_status;
use kad_core::{Kind, Verdict};
use kad_node::testing;
use kad_store::store::PutRule;

use crate::history::check::{Guarantee, Violation, check};
use crate::history::network::World;

/// How a faulty store treats the versions that it acknowledges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Keeps the first version.
    KeepsFirst,
    /// Keeps the last write, and ignores expected versions.
    KeepsLast,
    /// Stores no version.
    KeepsNothing,
    /// Stores all versions except deletions.
    IgnoresDeletions,
}

fn broken(fault: Fault) -> PutRule {
    Arc::new(move |held, record, expected| match fault {
        _ if record.kind() != Kind::Signed => put_status(held, record, expected),
        Fault::KeepsFirst if held.is_none() => Verdict::Stored,
        Fault::KeepsLast => Verdict::Stored,
        // Acknowledged, and not stored. To a compare-and-swap, `Unchanged` would be a conflict.
        Fault::KeepsFirst | Fault::KeepsNothing => Verdict::Unchecked,
        Fault::IgnoresDeletions if record.is_tombstone() => Verdict::Unchanged,
        Fault::IgnoresDeletions => put_status(held, record, expected),
    })
}

/// Enough races to trigger a fault that depends on timing.
const MAX_ROUNDS: u64 = 300;

/// Runs racing compare-and-swap writers and one reader on stores with a fault, until the fault
/// shows.
fn violations_with(fault: Fault) -> Vec<Violation> {
    testing::run(41, async |network| {
        let world = World::new(network, 16, || Some(broken(fault))).await;
        let writers = [2, 8].map(|node| world.client(node));
        for round in 1..=MAX_ROUNDS {
            let racing = writers.iter().enumerate();
            join_all(racing.map(|(number, writer)| async move {
                writer.swap(round, &format!("of {number}")).await
            }))
            .await;
            world.client(12).read().await.unwrap();
            let found = check(&world.history.operations(), Guarantee::Unchanged, u64::MAX);
            if !found.is_empty() {
                break;
            }
        }
        let quiescent_from = world.converge([5, 11, 14].into_iter()).await;
        check(
            &world.history.operations(),
            Guarantee::Unchanged,
            quiescent_from,
        )
    })
}

#[test]
fn a_store_that_keeps_the_first_version_is_detected() {
    let found = violations_with(Fault::KeepsFirst);
    let stale = |violation: &Violation| matches!(violation, Violation::Stale { .. });
    assert!(found.iter().any(stale), "{found:?}");
}

#[test]
fn a_store_that_keeps_the_last_write_is_detected() {
    let found = violations_with(Fault::KeepsLast);
    let two = |violation: &Violation| {
        matches!(
            violation,
            Violation::TwoWinners(..) | Violation::Stale { .. }
        )
    };
    assert!(found.iter().any(two), "{found:?}");
}

#[test]
fn a_store_that_keeps_nothing_is_detected() {
    let found = violations_with(Fault::KeepsNothing);
    let lost = |violation: &Violation| matches!(violation, Violation::Lost(_));
    assert!(found.iter().any(lost), "{found:?}");
}

#[test]
fn a_store_that_ignores_deletions_is_detected() {
    testing::run(42, async |network| {
        let world = World::new(network, 16, || Some(broken(Fault::IgnoresDeletions))).await;
        let writer = world.client(3);
        writer.write(1, "to be deleted").await;
        writer.delete(2).await;
        let quiescent_from = world.converge([5, 11, 14].into_iter()).await;
        let found = check(
            &world.history.operations(),
            Guarantee::Unchanged,
            quiescent_from,
        );
        let lost = |violation: &Violation| matches!(violation, Violation::Lost(_));
        assert!(found.iter().any(lost), "{found:?}");
    });
}
