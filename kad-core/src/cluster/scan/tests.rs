use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::UnixTime;
use crate::record::chosen_key;

pub(in crate::cluster) fn key(number: u16) -> Key {
    Key::from_limbs([u64::from(number) + 1; 4])
}

/// A cluster of voters that have all answered a first request.
pub(in crate::cluster) fn machines(voters: usize) -> (Machines<()>, Vec<NodeId>) {
    let roster = RosterStatus::of_voters(voters);
    let ids = Vec::from_iter(roster.machines.iter().map(|machine| machine.id));
    let probed = Vec::from_iter(ids.iter().map(|&id| (id, true)));
    (Machines::new(Some(roster), &probed), ids)
}

/// The page of these ascending keys that follows `after`.
pub(in crate::cluster) fn page(
    keys: impl Iterator<Item = Key>,
    after: &Position,
    size: usize,
) -> Page {
    let keys = Vec::from_iter(
        keys.filter(|&key| Position::of_key(key) > *after)
            .take(size),
    );
    let last = keys.get(size - 1).copied();
    Page::of_keys(keys, last)
}

fn list() -> Visit {
    let prefix = Bytes::new();
    Visit::List { prefix }
}

proptest! {
    /// Each machine fails after its own number of pages.
    #[test]
    fn a_scan_names_each_key_of_a_majority_once_and_in_order_or_fails(
        stores in prop::collection::vec((prop::collection::btree_set(0..400u16, 0..300), 0..40usize), 1..6),
        page_size in 1..=PAGE_SIZE,
    ) {
        let (machines, ids) = machines(stores.len());
        let stores = stores.iter().map(|(keys, pages)| (BTreeSet::from_iter(keys.iter().copied().map(key)), *pages));
        let mut stores = BTreeMap::from_iter(ids.iter().copied().zip(stores));
        let mut scan = KeyScan::new(machines, list());
        let mut failed = 0;
        let mut named = Vec::new();

        let result = loop {
            match scan.advance() {
                Ok(Step::Ask(round)) => {
                    let answer = |id| {
                        let (keys, pages) = stores.get_mut(&id).unwrap();
                        let left = pages.checked_sub(1);
                        *pages = left.unwrap_or(0);
                        failed += usize::from(left.is_none());
                        (id, left.map(|_| page(keys.iter().copied(), &round.after, page_size)))
                    };
                    scan.on_answers(round.machines.iter().copied().map(answer).collect());
                    prop_assert!(scan.pending.len() <= ids.len() * page_size);
                }
                Ok(Step::Ready(keys)) if !keys.is_empty() => named.extend(keys),
                end => break end,
            }
        };

        prop_assert!(named.is_sorted_by(|one, next| one < next));
        prop_assert_eq!(result.is_ok(), 2 * failed < ids.len());
        for key in (0..400).map(key) {
            let holders = stores.values().filter(|(keys, _)| keys.contains(&key)).count();
            let is_named = named.binary_search(&key).is_ok();
            prop_assert!(holders > 0 || !is_named);
            prop_assert!(result.is_err() || holders <= failed || is_named);
        }
    }
}

#[test]
fn absent_voters_and_failed_probes_count_as_machines() {
    let mut roster = RosterStatus::of_voters(5);
    roster.machines[0].is_answering = false;
    let running = roster.machines[1..].iter().enumerate();
    let probed = Vec::from_iter(running.map(|(index, machine)| (machine.id, index > 0)));
    let machines = Machines::new(Some(roster), &probed);

    assert_eq!(machines.check_coverage(), Ok(()));
    let unanswered = Unanswered {
        answering: 3,
        machines: 5,
    };
    assert_eq!(machines.check_all_answer(), Err(unanswered));
}

#[test]
fn requests_survive_their_encoding_and_pages_must_follow_their_request() {
    let before = UnixTime::from_secs(7);
    let keys = Vec::from_iter((0..3).map(key));
    let check = Visit::Check {
        before,
        keys: keys.clone(),
    };
    for visit in [
        list(),
        Visit::Ended { before },
        check,
        Visit::Drop { before, keys },
    ] {
        let after = Position::of_name(b"after");
        assert_eq!(Visit::decode(visit.encode(&after)), Some((visit, after)));
    }

    let page = page([key(1)].into_iter(), &Position::START, 2);
    assert_eq!(Page::decode(page.encode(), &Position::of_key(key(1))), None);
    assert_eq!(Page::decode(page.encode(), &Position::START), Some(page));
}

#[test]
fn a_pair_whose_name_one_machine_has_lost_is_listed_once() {
    let (machines, ids) = machines(2);
    let mut scan = KeyScan::new(machines, list());
    let named = Page {
        last: Position::END,
        pairs: Vec::from([b"a", b"b"].map(|name| (Position::of_name(name), chosen_key(name)))),
    };
    let damaged = Page::of_keys([chosen_key(b"b")], None);
    scan.on_answers(Vec::from([(ids[0], Some(named)), (ids[1], Some(damaged))]));

    let keys = Vec::from([b"b", b"a"].map(|name| chosen_key(name)));
    assert_eq!(scan.advance(), Ok(Step::Ready(keys)));
    assert_eq!(scan.advance(), Ok(Step::Ready(Vec::new())));
}
