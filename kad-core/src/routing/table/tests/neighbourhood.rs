//! Tests that the closest contacts are kept, regardless of arrival order.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use proptest::prelude::*;

use super::model::{Action, actions, configs};
use super::{LOCAL, TestAddress, at, far, ids, in_subnet, table_of};
use crate::routing::table::*;

fn near(out: NodeId) -> InsertResult<TestAddress> {
    let reason = ReplaceReason::Closer;
    InsertResult::Replaced { out, reason }
}

/// A table with a full bucket 0 of these, seen in this order.
fn full_of<const K: usize>(contacts: [u64; K], neighbourhood: usize) -> RoutingTable<TestAddress> {
    let mut table = table_of(K);
    table.config.neighbourhood = neighbourhood;
    for (seen, n) in contacts.into_iter().enumerate() {
        assert_eq!(
            table.on_response(at(seen as u64), &far(n), None),
            InsertResult::Added
        );
    }
    table
}

#[test]
fn a_neighbour_replaces_the_farthest_other_contact_of_a_full_bucket() {
    let mut table = full_of([5, 6, 7], 3);
    // A neighbour stays, even one that failed lately.
    assert_eq!(table.on_failure(Instant::ZERO, &far(5)), RemoveResult::Kept);
    assert!(table.would_accept(&far(1)));
    let out = far(7).id;
    assert_eq!(table.on_response(at(8), &far(1), None), near(out));
    assert_eq!(ids(&table), [5, 6, 1]);
    // Three are closer.
    assert_eq!(
        table.on_response(at(9), &far(8), None),
        InsertResult::Waiting {
            probe: Some(far(5))
        }
    );
}

#[test]
fn a_neighbour_replaces_a_failed_contact_first() {
    let mut table = full_of([5, 6, 7], 1);
    assert_eq!(table.on_failure(Instant::ZERO, &far(6)), RemoveResult::Kept);
    let out = far(6).id;
    assert_eq!(table.on_response(at(9), &far(0), None), near(out));
    assert_eq!(ids(&table), [5, 7, 0]);
}

#[test]
fn a_contact_evicted_for_a_neighbour_waits_and_returns() {
    let mut table = full_of([1, 2, 3], 1);
    let out = far(3).id;
    assert_eq!(table.on_response(at(5), &far(0), None), near(out));
    let promoted = Some(far(3));
    assert_eq!(
        table.remove(Instant::ZERO, far(1).id),
        RemoveResult::Removed { promoted }
    );
    assert_eq!(ids(&table), [2, 3, 0]);
}

#[test]
fn a_bucket_of_neighbours_grows_only_to_the_neighbourhood_size() {
    let mut table = full_of([0, 1, 2], 5);
    for n in [4, 5] {
        assert!(table.would_accept(&far(n)));
        assert_eq!(table.on_response(at(n), &far(n), None), InsertResult::Added);
    }
    assert_eq!((table.bucket_len(0), table.has_capacity(0)), (5, false));
    assert!(matches!(
        table.on_response(at(6), &far(6), None),
        InsertResult::Waiting { .. }
    ));
    let out = far(5).id;
    assert_eq!(table.on_response(at(6), &far(3), None), near(out));
    // Two closer ones elsewhere, and two of the five are no longer neighbours. The bucket does not
    // refill beyond its size.
    for n in [1, 2] {
        let near = Contact::new(NodeId::from_limbs([0, 0, 0, n]), TestAddress(1));
        assert_eq!(table.on_response(at(7), &near, None), InsertResult::Added);
    }
    assert_eq!(
        table.remove(Instant::ZERO, far(4).id),
        RemoveResult::Removed { promoted: None }
    );
    assert_eq!(table.bucket_len(0), 4);
}

#[test]
fn subnet_limits_also_apply_to_neighbours() {
    let mut table = table_of(3);
    for n in [5, 6, 7] {
        let _ = table.on_response(at(n), &in_subnet(n, 1, n as u32 / 2), None);
    }
    let third = in_subnet(1, 1, 3);
    assert!(!table.would_accept(&third));
    let refused = InsertResult::Refused(RejectReason::Diversity);
    assert_eq!(table.on_response(at(8), &third, None), refused);
}

#[test]
fn a_neighbour_is_promoted_before_the_freshest_replacement() {
    let mut table = full_of([0, 1, 2], 3);
    for (seen, n) in [(5, 4), (6, 3), (7, 5)] {
        let _ = table.on_response(at(seen), &far(n), None);
    }
    let promoted = Some(far(3));
    assert_eq!(
        table.remove(Instant::ZERO, far(1).id),
        RemoveResult::Removed { promoted }
    );
}

/// Contacts of the table that are closer than this one.
fn closer(table: &RoutingTable<TestAddress>, id: NodeId) -> usize {
    let distance = |id: NodeId| LOCAL.distance(id.to_key());
    let closer = table
        .contacts()
        .filter(|entry| distance(entry.contact.id) < distance(id));
    closer.count()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    #[ignore = "slow: .ci/long slow"]
    fn a_neighbour_stays_in_the_table_until_it_leaves_or_closer_peers_displace_it(
        actions in actions(),
        config in configs(),
    ) {
        let mut table = RoutingTable::new(LOCAL, config.clone());
        // Those that must be there.
        let mut owed = BTreeSet::new();
        for (step, action) in actions.into_iter().enumerate() {
            let left = match action {
                Action::Answered(contact, rtt) => {
                    let rtt = rtt.map(|rtt| Duration::from_micros(rtt.into()));
                    let admission = table.on_response(at(step as u64), &contact, rtt);
                    if !matches!(admission, InsertResult::Refused(_) | InsertResult::Surplus) {
                        owed.insert(contact.id);
                    }
                    None
                }
                Action::Failed(contact) => {
                    matches!(table.on_failure(Instant::ZERO, &contact), RemoveResult::Removed { .. }).then_some(contact.id)
                }
                Action::Remove(id) => {
                    let _ = table.remove(Instant::ZERO, id);
                    Some(id)
                }
            };
            left.map(|id| owed.remove(&id));
            owed.retain(|&id| closer(&table, id) < config.neighbourhood);
            for &id in &owed {
                prop_assert!(table.get(id).is_some(), "{:?} is missing", id);
            }
            // A neighbour stays one until it leaves or others are closer.
            let ids = table.contacts().map(|entry| entry.contact.id);
            owed.extend(ids.filter(|&id| closer(&table, id) < config.neighbourhood));
        }
    }

    #[test]
    fn without_removals_the_table_contains_the_closest_peers_that_ever_answered(
        seed in any::<u64>(),
        nodes in 1..400usize,
        k in 1..9usize,
        neighbourhood in 0..30usize,
    ) {
        let mut config = TableConfig::new(k);
        config.neighbourhood = neighbourhood;
        let mut table = RoutingTable::new(LOCAL, config);
        let mut rng = crate::rng::Rng::new(seed);
        let mut ids: Vec<NodeId> = (0..nodes).map(|_| NodeId::from_limbs([rng.next_u64(), 0, 0, 0])).collect();
        for &id in &ids {
            let _ = table.on_response(at(1), &Contact::new(id, TestAddress(1)), None);
        }
        ids.sort_by_key(|id| LOCAL.distance(id.to_key()));
        ids.truncate(neighbourhood);
        let mut scratch = ClosestScratch::default();
        let closest = table.closest(LOCAL.to_key(), neighbourhood, &mut scratch);
        prop_assert_eq!(closest.map(|entry| entry.contact.id).collect::<Vec<_>>(), ids);
    }
}
