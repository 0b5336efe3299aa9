//! Grouping of records that are stored with one lookup.

use kad_core::replication::summary::Prefix;

use super::Item;

/// The maximum size of a batch. Outcomes are reported per batch, so the caller sees progress every
/// 1.4 seconds on a 6 Mbit/s uplink.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Sorts records by key, and starts a new batch at each region boundary and where the limits of a
/// query are reached. A query has one TTL, so records with different expiries share no batch.
pub(super) fn batches(mut records: Vec<Item>, bits: u8, max_records: usize) -> Vec<Vec<Item>> {
    records.sort_by_key(|record| (record.expires, record.key));
    let group = |record: &Item| (record.expires, Prefix::new(record.key.to_limbs()[0], bits));

    let mut batches: Vec<Vec<Item>> = Vec::new();
    let mut current = None;
    let mut bytes = 0;
    for record in records {
        bytes += record.bytes();
        match batches.last_mut() {
            Some(batch)
                if current == Some(group(&record))
                    && batch.len() < max_records
                    && bytes <= MAX_BATCH_BYTES =>
            {
                batch.push(record);
            }
            _ => {
                current = Some(group(&record));
                bytes = record.bytes();
                batches.push(vec![record]);
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use kad_core::driver::MAX_BULK;
    use kad_core::operation::Draft;
    use proptest::prelude::*;

    use super::*;

    fn record(number: u64, bytes: usize) -> Item {
        let value = [&number.to_be_bytes()[..], &vec![0; bytes]].concat();
        let draft = Draft::Immutable(value.into());
        Item {
            position: number,
            key: draft.slot().key,
            draft,
            expires: None,
            may_spread: false,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn every_record_is_in_exactly_one_batch_and_batches_are_as_long_as_allowed(
            sizes in prop::collection::vec(prop_oneof![0_usize..50, 30_000_usize..65_000], 0..600),
            bits in 0_u8..7,
        ) {
            let records: Vec<_> = sizes.iter().zip(0..).map(|(size, number)| record(number, *size)).collect();
            let cut = batches(records, bits, MAX_BULK);
            let mut seen: Vec<u64> = cut.iter().flatten().map(|record| record.position).collect();
            seen.sort_unstable();
            prop_assert_eq!(seen, (0..sizes.len() as u64).collect::<Vec<_>>());
            let region = |record: &Item| Prefix::new(record.key.to_limbs()[0], bits);
            let bytes = |batch: &[Item]| -> usize { batch.iter().map(Item::bytes).sum() };
            for batch in &cut {
                prop_assert!(!batch.is_empty() && batch.len() <= MAX_BULK);
                prop_assert!(bytes(batch) <= MAX_BATCH_BYTES);
                prop_assert!(batch.iter().all(|record| region(record) == region(&batch[0])));
            }
            for pair in cut.windows(2) {
                let next = &pair[1][0];
                let is_full = pair[0].len() == MAX_BULK || bytes(&pair[0]) + next.bytes() > MAX_BATCH_BYTES;
                prop_assert!(is_full || region(&pair[0][0]) != region(next), "the batch could have been longer");
            }
        }
    }
}
