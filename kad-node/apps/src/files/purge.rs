//! Finds the chunks of files whose keys are on the deny list.

use std::collections::BTreeSet;

use bytes::Bytes;
use kad_core::record::Slot;
use kad_core::{Key, Kind, Rules};
use kad_dht::local_store::DenyList;
use kad_store::{MAX_PAGE_RECORDS, Reader, Scan, StoreError};

use super::tree::{self, SizeLimits};

/// The records below denied index nodes that no other stored file has. Blocks, and takes about 50
/// bytes of memory for each index node and each returned record.
pub(super) fn parts_of_denied(
    reader: &Reader,
    denied: &DenyList,
    rules: &Rules,
) -> Result<Vec<Slot>, StoreError> {
    let limits = SizeLimits::of_network(rules.max_value);
    let indexes = index_nodes(reader)?;
    // Visits the keys below `roots`, and descends where `visit` returns true.
    let descend = |mut roots: Vec<Key>, visit: &mut dyn FnMut(Key) -> bool| {
        while let Some(index) = roots.pop() {
            let stored = match reader.get(&Slot::new(index, Kind::Immutable)) {
                Err(StoreError::Corrupt { .. }) => None,
                stored => stored?,
            };
            let keys = stored
                .and_then(|stored| tree::keys(&Bytes::copy_from_slice(stored.raw.value()), limits));
            roots.extend(
                keys.into_iter()
                    .flatten()
                    .filter(|key| visit(*key) && indexes.contains(key)),
            );
        }
        Ok::<(), StoreError>(())
    };

    let (denied, mut others): (Vec<Key>, Vec<Key>) =
        indexes.iter().partition(|key| denied.contains_key(**key));
    let mut unwanted = BTreeSet::new();
    descend(denied, &mut |key| {
        reader.may_hold(key) && unwanted.insert(key)
    })?;
    if !unwanted.is_empty() {
        others.retain(|key| !unwanted.contains(key));
        descend(others, &mut |key| unwanted.remove(&key))?;
    }
    let slots = unwanted
        .into_iter()
        .map(|key| Slot::new(key, Kind::Immutable));
    Ok(slots.collect())
}

fn index_nodes(reader: &Reader) -> Result<BTreeSet<Key>, StoreError> {
    let mut keys = BTreeSet::new();
    let mut scan = Scan::all(MAX_PAGE_RECORDS);
    loop {
        let (entries, next) = reader.entries(&scan)?;
        keys.extend(
            entries
                .iter()
                .filter(|(_, entry)| entry.is_index)
                .map(|(slot, _)| slot.key),
        );
        match next {
            Some(next) => scan = scan.after(next),
            None => return Ok(keys),
        }
    }
}
