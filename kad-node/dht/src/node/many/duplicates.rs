//! Key-value pairs whose key occurs several times in the input of a bulk write.
//!
//! Only the last value of a key in the buffer is sent. Otherwise the earlier values could use up
//! the write rate of the key, or overtake the last value in another batch.

use std::collections::btree_map::{BTreeMap, Entry};

use kad_core::{Key, Kind};

use super::Item;

/// Keeps the last pair of each key, and returns the positions of the removed pairs by key.
pub(super) fn remove_replaced(items: &mut Vec<Item>) -> BTreeMap<Key, Vec<u64>> {
    let mut replaced = BTreeMap::new();
    for item in std::mem::take(items).into_iter().rev() {
        if item.draft.kind() != Kind::KeyValue {
            items.push(item);
            continue;
        }
        match replaced.entry(item.key) {
            Entry::Vacant(entry) => {
                entry.insert(Vec::new());
                items.push(item);
            }
            Entry::Occupied(entry) => entry.into_mut().push(item.position),
        }
    }

    items.reverse();
    replaced
}
