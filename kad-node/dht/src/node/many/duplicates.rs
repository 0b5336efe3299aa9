//! Key-value pairs whose key occurs several times in the input of a bulk write.
//!
//! Only the last value of a key is sent. Otherwise the earlier values could use up the write rate
//! of the key, or overtake the last value in another batch.

use std::collections::btree_map::{BTreeMap, Entry};

use kad_core::{Key, Kind};

use super::{Item, KeyOutcome, Reporter};
use crate::NodeError;
use crate::node::{Node, PutOptions, Stored};

impl Node {
    /// Writes records, except for pairs that a later pair replaces. A replaced pair gets the
    /// outcome of the last pair with its key, marked as superseded.
    pub(super) async fn put_distinct(
        &self,
        mut items: Vec<Item>,
        options: PutOptions,
        reporter: &mut Reporter<impl FnMut(KeyOutcome<Stored>) + Send>,
    ) -> Result<(), NodeError> {
        let mut replaced = remove_replaced(&mut items);
        let mut distinct = Reporter::new(|last: KeyOutcome<Stored>| {
            for position in replaced.remove(&last.key).unwrap_or_default() {
                let mut earlier = last.clone();
                earlier.position = position;
                if let Ok(stored) = &mut earlier.outcome {
                    stored.is_superseded = true;
                }
                reporter.pass_on(earlier);
            }
            reporter.pass_on(last);
        });
        self.put_by_region(items, options, &mut distinct).await?;

        let cost = distinct.report;
        reporter.report.queries += cost.queries;
        reporter.report.requests += cost.requests;
        Ok(())
    }
}

/// Keeps the last pair of each key, and returns the positions of the removed pairs by key.
fn remove_replaced(items: &mut Vec<Item>) -> BTreeMap<Key, Vec<u64>> {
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
