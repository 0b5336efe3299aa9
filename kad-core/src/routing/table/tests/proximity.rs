//! Tests of when a faster contact replaces a slower one, and of what an attacker gains from that.

use alloc::vec::Vec;

use proptest::prelude::*;

use super::{LOCAL, TestAddress, at, far, in_subnet};
use crate::routing::table::*;

pub(super) const K: u64 = 4;

pub(super) fn ms(millis: u64) -> Option<Duration> {
    Some(Duration::from_millis(millis))
}

/// The nth contact of a bucket.
pub(super) fn of_bucket(bucket: u32, n: u64) -> Contact<TestAddress> {
    Contact::new(
        NodeId::from_limbs([1 << (63 - bucket), 0, 0, n]),
        TestAddress(n as u32),
    )
}

/// A table whose buckets 0 to 3 are full; those of bucket 0 took 100 ms, 110 ms, 120 ms and 130 ms
/// to answer.
pub(super) fn settled() -> RoutingTable<TestAddress> {
    let mut table = RoutingTable::new(LOCAL, TableConfig::new(K as usize));
    for bucket in 0..4 {
        for n in 0..K {
            let admission = table.on_response(at(n), &of_bucket(bucket, n), ms(100 + 10 * n));
            assert_eq!(admission, InsertResult::Added);
        }
    }
    table
}

fn fast(out: NodeId) -> InsertResult<TestAddress> {
    let reason = ReplaceReason::Faster;
    InsertResult::Replaced { out, reason }
}

pub(super) fn waits(admission: &InsertResult<TestAddress>) -> bool {
    matches!(admission, InsertResult::Waiting { .. })
}

pub(super) fn held(table: &RoutingTable<TestAddress>, bucket: u32) -> Vec<u64> {
    let contacts = table.live.bucket(bucket).iter();
    contacts
        .map(|known| known.contact.id.to_limbs()[3])
        .collect()
}

#[test]
fn a_clearly_faster_contact_replaces_the_slowest_which_becomes_a_replacement() {
    let mut table = settled();
    assert!(waits(&table.on_response(at(10), &far(20), ms(98))));
    assert_eq!(table.on_response(at(11), &far(21), ms(97)), fast(far(3).id));
    assert_eq!(held(&table, 0), [0, 1, 2, 21]);
    let promoted = Some(far(3));
    let _ = table.on_failure(Instant::ZERO, &far(20));
    assert_eq!(
        table.remove(Instant::ZERO, far(0).id),
        RemoveResult::Removed { promoted }
    );
}

#[test]
fn an_unmeasured_contact_neither_replaces_nor_is_replaced() {
    let mut table = settled();
    assert!(waits(&table.on_response(at(10), &far(20), None)));
    let mut table = RoutingTable::new(LOCAL, table.config.clone());
    for bucket in 0..4 {
        for n in 0..K {
            let _ = table.on_response(at(n), &of_bucket(bucket, n), None);
        }
    }
    assert!(waits(&table.on_response(at(10), &far(20), ms(1))));
    // A contact that has moved is measured again.
    let moved = Contact::new(far(1).id, TestAddress(77));
    let _ = table.on_response(at(11), &far(1), ms(500));
    let _ = table.on_response(at(11), &moved, None);
    assert!(waits(&table.on_response(at(12), &far(20), ms(1))));
}

#[test]
fn buckets_in_and_near_the_neighbourhood_ignore_round_trip_times() {
    let mut table = settled();
    // Four are closer than bucket 2, eight closer than bucket 1.
    for bucket in [2, 3] {
        assert!(waits(&table.on_response(
            at(10),
            &of_bucket(bucket, 20),
            ms(1)
        )));
    }
    assert_eq!(
        table.on_response(at(10), &of_bucket(1, 20), ms(1)),
        fast(of_bucket(1, 3).id)
    );
    // Nor does bucket 1 once there are seven.
    let _ = table.remove(Instant::ZERO, of_bucket(3, 0).id);
    let _ = table.on_failure(Instant::ZERO, &of_bucket(3, 20));
    let _ = table.remove(Instant::ZERO, of_bucket(3, 20).id);
    assert!(waits(&table.on_response(at(10), &of_bucket(1, 21), ms(1))));
}

#[test]
fn half_of_a_bucket_is_protected_however_fast_others_are() {
    let mut table = settled();
    for n in 20..30 {
        let _ = table.on_response(at(n), &far(n), ms(50 - n));
    }
    // 0 and 1 are the fastest two of the original contacts. The other two slots go to ever faster
    // ones.
    assert_eq!(held(&table, 0), [0, 1, 28, 29]);
    assert_eq!(table.on_response(at(40), &far(40), ms(1)), fast(far(28).id));
}

#[test]
fn a_share_that_is_zero_or_rounds_to_zero_replaces_no_contact() {
    for share in [0, 24] {
        let mut table = settled();
        table.config.proximity_share = share;
        assert!(waits(&table.on_response(at(10), &far(20), ms(1))));
    }
    let mut table = settled();
    table.config.proximity_share = 25;
    assert_eq!(table.on_response(at(10), &far(20), ms(1)), fast(far(3).id));
    assert!(waits(&table.on_response(at(10), &far(21), ms(1))));
    assert_eq!(
        table.on_response(at(10), &far(22), Some(Duration::from_micros(1))),
        fast(far(20).id)
    );
}

#[test]
fn a_replaced_contact_does_not_return_after_one_fast_response() {
    let mut table = settled();
    assert_eq!(table.on_response(at(10), &far(20), ms(60)), fast(far(3).id));
    // Of 130 ms and 30 ms that makes 117, 106, 97 and 88 ms. The slowest in the bucket takes 120.
    let mut answers = 1;
    while waits(&table.on_response(at(10 + answers), &far(3), ms(30))) {
        answers += 1;
    }
    assert_eq!(answers, 4);
}

#[test]
fn a_fast_contact_that_leaves_and_returns_is_not_protected() {
    let mut table = settled();
    // One attacker node joins and leaves repeatedly; the waiting replacements also belong to the
    // attacker.
    for n in 0..100 {
        let comes = far(100 + 2 * n);
        let best_replacement = far(101 + 2 * n);
        let _ = table.on_response(at(100 + n), &comes, ms(1));
        let _ = table.on_response(at(100 + n), &best_replacement, None);
        let _ = table.remove(Instant::ZERO, comes.id);
    }
    let honest = held(&table, 0).into_iter().filter(|&n| n < K);
    assert_eq!(honest.count(), 2);
}

/// What an attacker does, and what others do meanwhile.
#[derive(Debug, Clone)]
pub(super) enum Move {
    /// One of the attacker's nodes answers.
    Answers(Contact<TestAddress>, Option<u64>),
    /// One of them is silent.
    Fails(Contact<TestAddress>),
    /// One of them announces that it must not be used for routing.
    Leaves(NodeId),
    /// One of the nodes that were there first answers as ever.
    Honest(u32, u64),
}

pub(super) fn moves(
    attacker: impl Strategy<Value = Contact<TestAddress>> + Clone,
) -> impl Strategy<Value = Vec<Move>> {
    let rtt = prop_oneof![1 => Just(None), 9 => (1..50_000u64).prop_map(Some)];
    let one = prop_oneof![
        8 => (attacker.clone(), rtt).prop_map(|(contact, rtt)| Move::Answers(contact, rtt)),
        2 => attacker.clone().prop_map(Move::Fails),
        2 => attacker.prop_map(|contact| Move::Leaves(contact.id)),
        1 => (0..4u32, 0..K).prop_map(|(bucket, n)| Move::Honest(bucket, n)),
    ];
    prop::collection::vec(one, 0..300)
}

pub(super) fn play(table: &mut RoutingTable<TestAddress>, moves: Vec<Move>) {
    for (step, next) in moves.into_iter().enumerate() {
        let now = at(100 + step as u64);
        match next {
            Move::Answers(contact, rtt) => {
                let _ = table.on_response(now, &contact, rtt.map(Duration::from_micros));
            }
            Move::Fails(contact) => {
                let _ = table.on_failure(Instant::ZERO, &contact);
            }
            Move::Leaves(id) => {
                let _ = table.remove(Instant::ZERO, id);
            }
            Move::Honest(bucket, n) => {
                let _ = table.on_response(now, &of_bucket(bucket, n), ms(100));
            }
        }
    }
}

/// The original contacts of a bucket.
pub(super) fn honest(table: &RoutingTable<TestAddress>, bucket: u32) -> usize {
    held(table, bucket).into_iter().filter(|&n| n < K).count()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    #[ignore = "slow: .ci/long slow"]
    fn an_attacker_with_many_fast_nodes_gets_at_most_its_share_of_a_far_bucket(
        moves in moves((0..2u32, 100..160u64).prop_map(|(bucket, n)| of_bucket(bucket, n))),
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
        prop_assert_eq!((honest(&table, 2), honest(&table, 3)), (4, 4));
    }

    #[test]
    #[ignore = "slow: .ci/long slow"]
    fn subnet_limits_also_apply_to_fast_attackers(
        moves in moves((100..160u64, 1..3u32, 0..3u32).prop_map(|(n, wide, narrow)| in_subnet(n, wide, narrow))),
    ) {
        let mut table = settled();
        table.config.proximity_share = 100;
        table.config.subnets = SubnetLimits { narrow_per_bucket: 1, narrow_per_table: 1, wide_per_bucket: 1, ..SubnetLimits::NONE };
        play(&mut table, moves);
        prop_assert!(honest(&table, 0) >= 2, "two wide subnets hold more than two places");
    }
}
