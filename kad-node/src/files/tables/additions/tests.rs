use std::collections::{BTreeMap, BTreeSet};

use kad_store::{Limits, Store};
use proptest::prelude::*;

use super::*;

fn key(number: usize) -> Key {
    Key::from_limbs([0, 0, 0, number as u64])
}

/// Edits of a few pins, each of which removes some earlier edits.
fn history() -> impl Strategy<Value = Vec<Edit>> {
    let edit = (
        prop::option::weighted(0.7, (0..3_usize, "[ab]", 0..3_u64)),
        prop::collection::vec(0..16_usize, 0..4),
    );
    prop::collection::vec(edit, 16).prop_map(|edits| {
        let edit = |(number, (add, remove)): (usize, (Option<_>, Vec<usize>))| Edit {
            add: add.map(|(file, label, since)| Addition {
                nonce: key(number),
                file: key(file),
                pin: PinRow {
                    reason: Reason::Label(label),
                    since,
                    seq: None,
                },
                bytes: None,
            }),
            remove: remove
                .into_iter()
                .filter(|other| *other < number)
                .map(key)
                .map(AdditionId)
                .collect(),
        };
        edits.into_iter().enumerate().map(edit).collect()
    })
}

proptest! {
    #[test]
    fn the_pins_are_the_additions_without_a_removal_in_any_order_and_with_repeats(
        edits in history(),
        order in Just(Vec::from_iter((0..16).chain(0..16))).prop_shuffle(),
    ) {
        let mut expected = BTreeMap::new();
        for (number, edit) in edits.iter().enumerate() {
            let is_removed = edits.iter().any(|other| other.remove.contains(&AdditionId(key(number))));
            if let (Some(addition), false) = (&edit.add, is_removed) {
                let since = expected.entry([addition.pin.reason.tag(), addition.file]).or_insert(0);
                *since = addition.pin.since.max(*since);
            }
        }

        let mut store = Store::in_memory(Limits::default());
        for number in order {
            store.update_meta(|meta| apply(meta, key(number), edits[number].clone()))?;
        }

        let pins = store.update_meta(|meta| PINS.list(meta, &[], None, PAGE_SIZE))?;
        prop_assert_eq!(&BTreeMap::from_iter(pins.into_iter().map(|(row, pin)| (row, pin.since))), &expected);
        let waiting = store.update_meta(|meta| UNRETAINED.list(meta, &[], None, PAGE_SIZE))?;
        let waiting: BTreeSet<Key> = waiting.into_iter().map(|([file], ())| file).collect();
        prop_assert_eq!(waiting, expected.into_keys().map(|[_, file]| file).collect::<BTreeSet<_>>());
    }
}
