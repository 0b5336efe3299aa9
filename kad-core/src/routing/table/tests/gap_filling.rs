//! Tests of when a contact from another subrange replaces an existing one, and of what an attacker
//! gains from that.

use proptest::prelude::*;

use super::proximity::{K, honest, moves, ms, of_bucket, play, settled, waits};
use super::{LOCAL, TestAddress, at};
use crate::routing::table::*;

/// The nth contact of a subrange of a bucket; buckets of 4 have four subranges.
fn from(subrange: u64, bucket: u32, n: u64) -> Contact<TestAddress> {
    let [top, _, _, low] = of_bucket(bucket, n).id.to_limbs();
    let id = NodeId::from_limbs([top | subrange << (61 - bucket), 0, 0, low]);
    Contact::new(id, TestAddress(n as u32))
}

fn apart(out: &Contact<TestAddress>) -> InsertResult<TestAddress> {
    let out = out.id;
    let reason = ReplaceReason::FillsGap;
    InsertResult::Replaced { out, reason }
}

/// How many contacts each subrange of a bucket has.
fn subrange_sizes(table: &RoutingTable<TestAddress>, bucket: u32) -> [usize; 4] {
    let mut counts = [0; 4];
    for known in table.live.bucket(bucket) {
        counts[(known.contact.id.to_limbs()[0] << (bucket + 1) >> 62) as usize] += 1;
    }
    counts
}

#[test]
fn a_contact_from_an_empty_subrange_replaces_one_from_a_dense_subrange() {
    let mut table = settled();
    assert_eq!(subrange_sizes(&table, 0), [4, 0, 0, 0]);
    // Once the replacement cache is full, an unknown peer of an occupied subrange is not worth a
    // PING.
    for n in 20..24 {
        assert!(waits(&table.on_response(at(n), &from(0, 0, n), None)));
    }
    assert!(!table.would_accept(&from(0, 0, 30)) && table.would_accept(&from(2, 0, 31)));
    assert_eq!(
        table.on_response(at(31), &from(2, 0, 31), None),
        apart(&from(0, 0, 3))
    );
    assert_eq!(subrange_sizes(&table, 0), [3, 0, 1, 0]);
    // Of 100, 110 and 120 ms.
    assert_eq!(
        table.on_response(at(33), &from(3, 0, 33), None),
        apart(&from(0, 0, 2))
    );
}

#[test]
fn a_contact_evicted_for_another_subrange_waits_and_returns() {
    let mut table = settled();
    assert_eq!(
        table.on_response(at(31), &from(2, 0, 31), None),
        apart(&from(0, 0, 3))
    );
    let promoted = Some(from(0, 0, 3));
    assert_eq!(
        table.remove(Instant::ZERO, from(0, 0, 0).id),
        RemoveResult::Removed { promoted }
    );
}

#[test]
fn frequent_activity_does_not_protect_a_contact() {
    let mut table = RoutingTable::new(LOCAL, TableConfig::new(K as usize));
    for (bucket, n) in (0..4).flat_map(|bucket| (0..K).map(move |n| (bucket, n))) {
        let _ = table.on_response(at(n), &of_bucket(bucket, n), None);
    }
    let _ = table.on_response(at(32), &from(0, 0, 1), None);
    assert_eq!(
        table.on_response(at(33), &from(3, 0, 33), None),
        apart(&from(0, 0, 1))
    );
}

#[test]
fn eviction_prefers_a_failed_contact_and_then_the_densest_subrange() {
    let mut table = RoutingTable::new(LOCAL, TableConfig::new(8));
    let subrange = |subrange: u64, n: u64| from(subrange, 0, n);
    for bucket in 1..4 {
        for n in 0..8 {
            let _ = table.on_response(at(n), &of_bucket(bucket, n), None);
        }
    }
    // Buckets of eight have eight subranges; these are 0, 2 and 4.
    for (n, of) in [0, 0, 0, 0, 1, 1, 1, 2].into_iter().enumerate() {
        assert_eq!(
            table.on_response(at(n as u64), &subrange(of, n as u64), None),
            InsertResult::Added
        );
    }
    assert_eq!(
        table.on_failure(Instant::ZERO, &subrange(1, 5)),
        RemoveResult::Kept
    );
    assert_eq!(
        table.on_failure(Instant::ZERO, &subrange(2, 7)),
        RemoveResult::Kept
    );
    assert_eq!(
        table.on_response(at(20), &subrange(3, 20), None),
        apart(&subrange(1, 5))
    );
    let odd = |n| Contact::new(NodeId::from_limbs([0b1001 << 60, 0, 0, n]), TestAddress(1));
    assert_eq!(
        table.on_response(at(21), &odd(21), None),
        apart(&subrange(0, 3))
    );
    assert!(waits(&table.on_response(at(22), &odd(22), None)));
}

#[test]
fn the_only_contact_of_a_subrange_is_not_replaced_by_a_faster_one() {
    let mut table = settled();
    assert_eq!(
        table.on_response(at(10), &from(1, 0, 10), ms(500)),
        apart(&from(0, 0, 3))
    );
    // The slowest one is safe from others, but not from one of its own subrange.
    let reason = ReplaceReason::Faster;
    let out = from(0, 0, 2).id;
    assert_eq!(
        table.on_response(at(11), &from(0, 0, 11), ms(1)),
        InsertResult::Replaced { out, reason }
    );
    // Contacts that entered for either reason can be replaced; the other two are protected.
    assert_eq!(
        table.on_response(at(12), &from(2, 0, 12), None),
        apart(&from(0, 0, 11))
    );
    assert!(waits(&table.on_response(at(12), &from(3, 0, 14), ms(1))));
    let out = from(1, 0, 10).id;
    assert_eq!(
        table.on_response(at(13), &from(1, 0, 13), ms(1)),
        InsertResult::Replaced { out, reason }
    );
}

#[test]
fn buckets_in_and_near_the_neighbourhood_do_not_fill_gaps() {
    let mut table = settled();
    for bucket in [2, 3] {
        assert!(waits(&table.on_response(
            at(10),
            &from(1, bucket, 10),
            None
        )));
    }
    assert_eq!(
        table.on_response(at(10), &from(1, 1, 10), None),
        apart(&of_bucket(1, 3))
    );
    table.config.fill_gaps = false;
    assert!(waits(&table.on_response(at(11), &from(2, 1, 11), None)));
}

#[test]
fn a_bucket_of_size_one_has_one_subrange() {
    let mut table = RoutingTable::new(LOCAL, TableConfig::new(1));
    for bucket in 0..4 {
        assert_eq!(
            table.on_response(at(1), &of_bucket(bucket, 0), None),
            InsertResult::Added
        );
    }
    assert!(waits(&table.on_response(at(2), &from(1, 0, 1), None)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    #[ignore = "slow: .ci/long slow"]
    fn a_fast_attacker_with_chosen_ids_gets_at_most_its_share_of_a_far_bucket(
        moves in moves((0..4u64, 0..2u32, 100..160u64).prop_map(|(subrange, bucket, n)| from(subrange, bucket, n))),
        share in 0..=100u8,
    ) {
        let mut table = settled();
        table.config.proximity_share = share;
        play(&mut table, moves);
        for bucket in 0..2 {
            let open = K as usize * usize::from(share) / 100;
            let honest = honest(&table, bucket);
            prop_assert!(honest + open >= K as usize, "{} were left in bucket {}", honest, bucket);
        }
    }

    #[test]
    fn an_occupied_subrange_stays_occupied_while_no_contact_leaves(
        answers in prop::collection::vec((0..4u64, 0..2u32, 0..40u64, 1..50_000u64), 0..200),
    ) {
        let mut table = settled();
        let mut before = [[0; 4]; 2];
        for (step, (subrange, bucket, n, rtt)) in answers.into_iter().enumerate() {
            let rtt = Duration::from_micros(rtt);
            let _ = table.on_response(at(100 + step as u64), &from(subrange, bucket, n), Some(rtt));
            let now = [0, 1].map(|bucket| subrange_sizes(&table, bucket));
            for (before, now) in before.iter().flatten().zip(now.iter().flatten()) {
                prop_assert!(*before == 0 || *now > 0);
            }
            before = now;
        }
    }
}
