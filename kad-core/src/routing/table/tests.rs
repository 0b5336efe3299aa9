//! One test for each rule of the table.

use alloc::vec::Vec;

use super::*;

mod gap_filling;
mod model;
mod neighbourhood;
mod proximity;
mod responsibility;

/// An address whose subnets are its upper bytes, or none if they are zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TestAddress(u32);

impl Address for TestAddress {
    fn subnets(&self) -> Option<Subnets> {
        (self.0 >= 1 << 16).then_some(Subnets {
            wide: u64::from(self.0 >> 24),
            narrow: u64::from(self.0 >> 16),
            host: u64::from(self.0),
        })
    }
}

const LOCAL: NodeId = NodeId::from_limbs([0; 4]);

/// The nth contact of bucket 0, at a private address.
fn far(n: u64) -> Contact<TestAddress> {
    Contact::new(
        NodeId::from_limbs([1 << 63, 0, 0, n]),
        TestAddress(n as u32),
    )
}

fn at(micros: u64) -> Instant {
    Instant::from_micros(micros)
}

fn table_of(k: usize) -> RoutingTable<TestAddress> {
    RoutingTable::new(LOCAL, TableConfig::new(k))
}

/// A table whose bucket 0 holds the contacts 0..k, seen in that order.
fn full(k: u64) -> RoutingTable<TestAddress> {
    let mut table = table_of(k as usize);
    for n in 0..k {
        assert_eq!(table.on_response(at(n), &far(n), None), InsertResult::Added);
    }
    table
}

fn ids(table: &RoutingTable<TestAddress>) -> Vec<u64> {
    table
        .contacts()
        .map(|entry| entry.contact.id.to_limbs()[3])
        .collect()
}

#[test]
fn a_failure_at_an_unverified_address_counts_against_no_contact() {
    let mut table = full(2);
    assert_eq!(
        table.on_response(at(9), &far(2), None),
        InsertResult::Waiting {
            probe: Some(far(0))
        }
    );
    for n in [0, 2] {
        let lie = Contact::new(far(n).id, TestAddress(99));
        assert_eq!(table.on_failure(Instant::ZERO, &lie), RemoveResult::Unknown);
        assert_eq!(table.on_failure(Instant::ZERO, &lie), RemoveResult::Unknown);
    }
    let promoted = Some(far(2));
    assert_eq!(
        table.remove(Instant::ZERO, far(0).id),
        RemoveResult::Removed { promoted }
    );
}

/// The nth contact of bucket 0 in a subnet of addresses.
fn in_subnet(n: u64, wide: u32, narrow: u32) -> Contact<TestAddress> {
    Contact::new(far(n).id, TestAddress(wide << 24 | narrow << 16 | n as u32))
}

#[test]
fn a_bucket_accepts_two_contacts_per_narrow_subnet_and_five_per_wide_subnet() {
    let mut table = table_of(20);
    for (n, wide, narrow, takes) in [
        (0, 1, 1, true),
        (1, 1, 1, true),
        (2, 1, 1, false),
        (3, 1, 2, true),
        (4, 1, 3, true),
        (5, 1, 4, true),
        (6, 1, 5, false),
        (7, 2, 1, true),
    ] {
        let contact = in_subnet(n, wide, narrow);
        assert!(table.would_accept(&contact), "contact {n}");
        let expected = if takes {
            InsertResult::Added
        } else {
            InsertResult::Surplus
        };
        assert_eq!(
            table.on_response(at(n), &contact, None),
            expected,
            "contact {n}"
        );
    }
}

#[test]
fn subnets_share_the_free_slots_and_give_them_up_to_any_other_contact() {
    let mut table = table_of(10);
    for n in 0..40 {
        let _ = table.on_response(at(n), &in_subnet(n, 1 + n as u32 / 20, 1), None);
    }
    let mut subnets = Vec::from_iter(table.surplus().map(|entry| entry.contact.address.0 >> 24));
    subnets.sort_unstable();
    assert_eq!(subnets, [1, 1, 1, 2, 2, 2]);
    assert!(!table.would_accept(&in_subnet(99, 2, 1)));

    for n in 40..46 {
        let contact = in_subnet(n, n as u32, 1);
        assert_eq!(
            table.on_response(at(n), &contact, None),
            InsertResult::Added
        );
        assert_eq!(table.len() + table.surplus().len(), 10);
    }
    assert_eq!(table.surplus().len(), 0);
}

#[test]
fn a_surplus_contact_leaves_at_its_first_failure_and_moves_up_when_its_subnet_has_a_place() {
    let mut table = table_of(10);
    let contacts = [0, 1, 2, 3].map(|n| in_subnet(n, 1, 1));
    for contact in &contacts {
        let _ = table.on_response(at(1), contact, None);
    }
    let _ = table.on_failure(Instant::ZERO, &contacts[3]);
    let _ = table.remove(Instant::ZERO, contacts[0].id);
    assert_eq!(
        table.on_response(at(2), &contacts[2], None),
        InsertResult::Added
    );
    assert_eq!(table.surplus().len(), 0);
}

#[test]
fn a_contact_that_moves_into_a_full_subnet_keeps_its_old_address() {
    let mut table = table_of(20);
    for (n, narrow) in [(0, 1), (1, 1), (2, 2)] {
        assert_eq!(
            table.on_response(at(n), &in_subnet(n, 1, narrow), None),
            InsertResult::Added
        );
    }
    let moved = in_subnet(2, 1, 1);
    assert!(!table.would_accept(&moved));
    assert_eq!(
        table.on_response(at(9), &moved, None),
        InsertResult::Refused(RejectReason::Diversity)
    );
    assert_eq!(
        table.get(moved.id).map(|entry| *entry.contact),
        Some(in_subnet(2, 1, 2))
    );
    // Within its own subnet it may move.
    assert_eq!(
        table.on_response(at(9), &in_subnet(0, 1, 1), None),
        InsertResult::Updated
    );
    assert_eq!(
        table.on_response(at(9), &in_subnet(2, 1, 3), None),
        InsertResult::Updated
    );
}

#[test]
fn a_full_bucket_keeps_its_old_live_contacts() {
    let mut table = full(3);
    for newcomer in 3..50 {
        let probe = Some(far(0));
        assert_eq!(
            table.on_response(at(newcomer), &far(newcomer), None),
            InsertResult::Waiting { probe }
        );
    }
    assert_eq!(ids(&table), [0, 1, 2]);
}

#[test]
fn two_consecutive_failures_remove_a_contact_and_promote_the_freshest_replacement() {
    let mut table = full(3);
    // A table of three is all neighbourhood, where the closest counts more than the freshest.
    table.config.neighbourhood = 0;
    for waiting in 3..6 {
        let _ = table.on_response(at(waiting), &far(waiting), None);
    }
    assert_eq!(table.on_failure(Instant::ZERO, &far(1)), RemoveResult::Kept);
    let promoted = Some(far(5));
    assert_eq!(
        table.on_failure(Instant::ZERO, &far(1)),
        RemoveResult::Removed { promoted }
    );
    assert_eq!(ids(&table), [0, 2, 5]);
}

#[test]
fn any_configured_number_of_failures_is_counted() {
    let mut table = full(2);
    table.config.failures = u8::MAX;
    let failed = (1..200).find(|_| table.on_failure(Instant::ZERO, &far(0)) != RemoveResult::Kept);
    assert_eq!(failed, Some(63));
}

#[test]
fn an_answer_clears_the_failures() {
    let mut table = full(2);
    for _ in 0..5 {
        assert_eq!(table.on_failure(Instant::ZERO, &far(0)), RemoveResult::Kept);
        assert_eq!(
            table.on_response(at(9), &far(0), None),
            InsertResult::Updated
        );
    }
    assert_eq!(table.len(), 2);
}

#[test]
fn a_contact_that_answers_becomes_the_most_recently_seen() {
    let mut table = full(3);
    let _ = table.on_response(at(5), &far(0), None);
    assert_eq!(ids(&table), [1, 2, 0]);
    let probe = Some(far(1));
    assert_eq!(
        table.on_response(at(6), &far(7), None),
        InsertResult::Waiting { probe }
    );
}

#[test]
fn a_contact_that_was_just_seen_is_not_probed() {
    let mut table = table_of(1);
    let _ = table.on_response(at(5), &far(0), None);
    assert_eq!(
        table.on_response(at(5), &far(1), None),
        InsertResult::Waiting { probe: None }
    );
}

#[test]
fn the_own_id_is_refused() {
    let mut table = table_of(3);
    let own = Contact::new(LOCAL, TestAddress(1));
    assert!(!table.would_accept(&own));
    assert_eq!(
        table.on_response(at(1), &own, None),
        InsertResult::Refused(RejectReason::Own)
    );
    assert_eq!(table.on_failure(Instant::ZERO, &own), RemoveResult::Unknown);
}

#[test]
fn a_table_holds_at_most_65535_contacts_regardless_of_bucket_size() {
    let mut table = RoutingTable::new(LOCAL, TableConfig::new(300));
    let mut full = None;
    for n in 0..230 * 300 {
        let bucket = n / 300;
        let low = n % 300;
        let mut limbs = [0, 0, 0, u64::from(low)];
        limbs[bucket as usize / 64] |= 1 << (63 - bucket % 64);
        let contact = Contact::new(NodeId::from_limbs(limbs), TestAddress(1));
        if full.is_none() && !table.has_capacity(bucket) {
            full = Some(table.len());
        }
        let _ = table.on_response(at(n.into()), &contact, None);
    }
    assert_eq!((full, table.len()), (Some(65_535), 65_535));
    // Not even a neighbour enters: its bucket has no contact that can be evicted.
    let near = Contact::new(NodeId::from_limbs([0, 0, 0, 1 << 34]), TestAddress(1));
    assert!(matches!(
        table.on_response(at(1 << 20), &near, None),
        InsertResult::Waiting { .. }
    ));
    let _ = table.remove(Instant::ZERO, far(0).id);
    assert_eq!(
        table.on_response(at(1 << 20), &near, None),
        InsertResult::Added
    );
}

#[test]
fn round_trips_are_smoothed_and_forgotten_with_the_address() {
    let mut table = table_of(2);
    let ms = Duration::from_millis;
    let _ = table.on_response(at(1), &far(0), Some(ms(80)));
    let entry = table.get(far(0).id).unwrap();
    assert_eq!((entry.rtt, entry.deviation), (Some(ms(80)), ms(40)));
    let _ = table.on_response(at(2), &far(0), Some(ms(160)));
    let entry = table.get(far(0).id).unwrap();
    assert_eq!((entry.rtt, entry.deviation), (Some(ms(90)), ms(50)));
    let _ = table.on_response(at(3), &far(0), Some(Duration::MAX));
    assert!(table.get(far(0).id).unwrap().deviation < Duration::from_secs(17));
    let _ = table.on_response(at(4), &Contact::new(far(0).id, TestAddress(77)), None);
    assert_eq!(table.get(far(0).id).unwrap().rtt, None);
}

#[test]
fn a_stale_replacement_must_answer_before_it_is_promoted() {
    let mut table = full(3);
    table.config.neighbourhood = 0;
    for waiting in 3..6 {
        let _ = table.on_response(at(waiting), &far(waiting), None);
    }
    // The freshest replacement was seen at 5.
    let promoted = None;
    assert_eq!(
        table.remove(at(6), far(0).id),
        RemoveResult::Removed { promoted }
    );
    assert_eq!(ids(&table), [1, 2]);
    assert_eq!(table.next_replacement(far(0).id), Some(&far(5)));
    // It does not answer, so the next one is asked, and does.
    assert_eq!(table.on_failure(at(6), &far(5)), RemoveResult::Unknown);
    assert_eq!(table.next_replacement(far(0).id), Some(&far(4)));
    assert_eq!(table.on_response(at(7), &far(4), None), InsertResult::Added);
    assert_eq!(table.next_replacement(far(0).id), None);
    // A recently seen replacement needs no check.
    let promoted = Some(far(3));
    assert_eq!(
        table.remove(at(3), far(1).id),
        RemoveResult::Removed { promoted }
    );
}
