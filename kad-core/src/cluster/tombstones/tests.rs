use alloc::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::cluster::scan::Page;
use crate::cluster::scan::tests::{key, machines, page};

const BEFORE: UnixTime = UnixTime::from_secs(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replica {
    Value,
    Tombstone,
}

type Store = BTreeMap<Key, Replica>;

fn visit(store: &mut Store, round: &Round) -> Page {
    let named = |store: &Store, keys: &[Key], replica| {
        let keys = keys.iter().filter(|key| store.get(key) == Some(&replica));
        Page::of_keys(keys.copied(), None)
    };
    match &round.visit {
        Visit::Check { keys, .. } => named(store, keys, Replica::Value),
        Visit::Drop { keys, .. } => {
            let dropped = named(store, keys, Replica::Tombstone);
            store.retain(|key, _| dropped.pairs.iter().all(|(_, it)| it != key));
            dropped
        }
        Visit::Ended { .. } | Visit::List { .. } => {
            let ended = store.iter().filter(|(_, it)| **it == Replica::Tombstone);
            page(ended.map(|(&key, _)| key), &round.after, 16)
        }
    }
}

/// Runs a drop, in which the request with the number `failing` fails. Calls `meanwhile` after each round.
fn run(
    stores: &mut [Store],
    failing: usize,
    mut meanwhile: impl FnMut(&Round, &mut [Store]),
) -> Result<DroppedTombstones, Unanswered> {
    let (machines, ids) = machines(stores.len());
    let mut drop = TombstoneDrop::new(machines, Some(&RosterStatus::of_voters(ids.len())), BEFORE)?;
    let mut requests = 0..;
    loop {
        let round = match drop.advance()? {
            Step::Ask(round) => round,
            Step::Ready(dropped) => return Ok(dropped),
        };
        let answer = |&id| {
            let store = &mut stores[ids.binary_search(&id).unwrap()];
            let has_failed = requests.next() == Some(failing);
            (id, (!has_failed).then(|| visit(store, &round)))
        };
        drop.on_answers(round.machines.iter().map(answer).collect());
        meanwhile(&round, stores);
    }
}

fn any_store() -> impl Strategy<Value = Store> {
    let replica = prop_oneof![1 => Just(Replica::Value), 5 => Just(Replica::Tombstone)];
    prop::collection::btree_map((0..60u16).prop_map(key), replica, 0..60)
}

proptest! {
    #[test]
    fn a_drop_removes_exactly_the_tombstones_without_a_value_or_fails_and_revives_nothing(
        before in prop::collection::vec(any_store(), 1..6),
        failing in 0..100usize,
    ) {
        let has = |key: &Key, replica| before.iter().any(|store| store.get(key) == Some(&replica));
        let mut stores = before.clone();
        let result = run(&mut stores, failing, |_, _| ());

        let mut removed = 0;
        for (old, new) in before.iter().zip(&stores) {
            for key in old.keys() {
                let must_stay = has(key, Replica::Value);
                prop_assert!(new.contains_key(key) || !must_stay);
                prop_assert!(result.is_err() || must_stay || !new.contains_key(key));
            }
            removed += (old.len() - new.len()) as u64;
        }
        if let Ok(dropped) = result {
            let kept = (0..60).map(key).filter(|key| has(key, Replica::Value) && has(key, Replica::Tombstone));
            prop_assert_eq!((dropped.replicas, dropped.kept), (removed, kept.count() as u64));
        }
    }
}

#[test]
fn a_tombstone_that_a_repair_restores_is_dropped_in_at_most_three_passes() {
    for (repairs, replicas, is_left) in [(0, 1, false), (2, 3, false), (9, 3, true)] {
        let mut stores = [Store::from([(key(1), Replica::Tombstone)]), Store::new()];
        let mut left = 0..repairs;
        let repair = |round: &Round, stores: &mut [Store]| {
            if matches!(round.visit, Visit::Drop { .. }) && left.next().is_some() {
                stores[1].insert(key(1), Replica::Tombstone);
            }
        };
        let dropped = run(&mut stores, usize::MAX, repair).unwrap();
        assert_eq!(dropped.replicas, replicas);
        assert_eq!(stores.iter().any(|store| !store.is_empty()), is_left);
    }
}

#[test]
fn no_drop_begins_before_each_voter_has_saved_it() {
    let mut announced = RosterStatus::of_voters(3);
    announced.unaware_of_drop = 1;
    let refused = TombstoneDrop::new(machines(3).0, Some(&announced), BEFORE).unwrap_err();
    assert_eq!((refused.answering, refused.machines), (2, 3));
}
