use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use kad_core::{Keypair, Record, UnixTime};
use kad_store::{Limits, Store};
use proptest::prelude::*;

use super::*;
use crate::files::tables::UNRETAINED;
use crate::members::JoinFile;
use crate::members::shared_set::entry::Author;

const OWNERS: [&str; 2] = ["home", "thief"];

static AUTHORS: LazyLock<[Author; 2]> = LazyLock::new(|| {
    let [authority, keypair] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
    OWNERS.map(|name| {
        let [network, name] = ["family", name].map(|name| name.parse().unwrap());
        Author::of_member(&JoinFile::new(
            &authority,
            network,
            name,
            keypair.clone(),
            true,
        ))
    })
});

fn key(number: usize) -> Key {
    Key::from_limbs([0, 0, 0, number as u64])
}

/// An entry whose id is its position in the history.
#[derive(Debug, Clone)]
struct Edit {
    owner: usize,
    /// The file, the label and the date.
    add: Option<(usize, String, u64)>,
    /// Any entries, also later entries and entries of the other owner.
    remove: Vec<usize>,
}

impl Edit {
    fn sign(&self) -> Record {
        let ids = Vec::from_iter(self.remove.iter().map(|id| AdditionId(key(*id))));
        let (collection, payload) = match self.add.clone() {
            Some((file, label, since)) => {
                let addition = AdditionPayload {
                    arrived: None,
                    nonce: Key::default(),
                    file: key(file),
                    reason: Reason::Label(label),
                    since,
                    version: None,
                    bytes: None,
                    replaces: ids,
                };
                (Collection::Additions, serde_json::to_vec(&addition))
            }
            None => {
                let removal = RemovalPayload { remove: ids };
                (Collection::Removals, serde_json::to_vec(&removal))
            }
        };
        let signed = AUTHORS[self.owner].sign(collection, &payload.unwrap(), UnixTime::default());
        signed.unwrap()
    }
}

fn history() -> impl Strategy<Value = Vec<Edit>> {
    let edit = (
        0..2_usize,
        prop::option::weighted(0.7, (0..3_usize, "[ab]", 0..3_u64)),
        prop::collection::vec(0..16_usize, 0..4),
    );
    let edit = edit.prop_map(|(owner, add, remove)| Edit { owner, add, remove });
    prop::collection::vec(edit, 16)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn pins_equal_additions_minus_removals_regardless_of_order_and_duplicates(
        edits in history(),
        order in Just(Vec::from_iter((0..16).chain(0..16))).prop_shuffle(),
    ) {
        let mut expected = BTreeMap::new();
        let mut removed = BTreeSet::new();
        for (number, edit) in edits.iter().enumerate() {
            let Some((file, label, since)) = edit.add.clone() else { continue };
            let owner = OWNERS[edit.owner].parse().unwrap();
            let row = [Reason::Label(label).tag(Some(&owner)), key(file)];
            if edits.iter().any(|other| other.owner == edit.owner && other.remove.contains(&number)) {
                removed.insert(row);
            } else {
                let latest = expected.entry(row).or_insert(0);
                *latest = since.max(*latest);
            }
        }

        let entries = Vec::from_iter(edits.iter().map(|edit| edit.sign().value()));
        let mut store = Store::in_memory(Limits::default());
        for number in order {
            let entry = SignedEntry::parse(&entries[number]).unwrap();
            prop_assert!(store.update_meta(|meta| apply(meta, key(number), &entry))?.is_some());
        }

        let pins = store.update_meta(|meta| PINS.list_all(meta, &[]))?;
        prop_assert_eq!(&BTreeMap::from_iter(pins.into_iter().map(|(row, pin)| (row, pin.since))), &expected);
        let waiting = store.update_meta(|meta| UNRETAINED.list_all(meta, &[]))?;
        let waiting: BTreeSet<Key> = waiting.into_iter().map(|([file], ())| file).collect();
        prop_assert_eq!(waiting, expected.keys().map(|[_, file]| *file).collect::<BTreeSet<_>>());

        let mut restorable = BTreeSet::new();
        for file in (0..3).map(key) {
            let found = store.update_meta(|meta| removals::of_file(meta, file))?;
            restorable.extend(found.iter().map(|removal| [removal.addition.pin.tag(), file]));
        }
        removed.retain(|row| !expected.contains_key(row));
        prop_assert_eq!(restorable, removed);
    }
}
