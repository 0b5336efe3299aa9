//! What a batch bounds, and what it does not write.

use kad_core::limits::Source;
use kad_core::{Duration, NetworkId, Parameters, Rules};

use super::*;
use crate::Put;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn record(number: u64, size: usize) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("batch", &parameters), &parameters);
    let mut value = vec![0; size];
    value[..8].copy_from_slice(&number.to_be_bytes());
    Record::immutable(&value, NOW + Duration::from_secs(60), &rules, NOW).unwrap()
}

fn put(record: &Record) -> Put<'_> {
    Put::new(record)
}

#[test]
fn a_batch_of_too_many_bytes_asks_for_a_flush() {
    let mut store = Store::in_memory(Limits::default());
    let mut accepted = 0;
    let full = loop {
        match store.put(put(&record(accepted, 65_000))) {
            Ok(_) => accepted += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(full, StoreError::BatchFull));
    assert_eq!(accepted as usize, MAX_BATCH_BYTES / 65_002);
    assert_eq!(
        store.usage().records,
        accepted,
        "what was refused is not counted"
    );
    store.flush().unwrap();
    assert_eq!(
        store.put(put(&record(accepted, 65_000))).unwrap(),
        Verdict::Stored
    );
}

#[test]
fn a_batch_of_too_many_slots_asks_for_a_flush() {
    let mut store = Store::in_memory(Limits::default());
    for number in 0..=MAX_BATCH_SLOTS as u64 {
        if number == MAX_BATCH_SLOTS as u64 {
            assert!(matches!(
                store.put(put(&record(number, 8))),
                Err(StoreError::BatchFull)
            ));
            assert!(
                store.remove(&record(0, 8).slot()).unwrap(),
                "what is in the batch can change"
            );
            assert!(matches!(store.expire(NOW, 1), Err(StoreError::BatchFull)));
            store.flush().unwrap();
        }
        store.put(put(&record(number, 8))).unwrap();
    }
    store.flush().unwrap();
    assert_eq!(store.usage().records, MAX_BATCH_SLOTS as u64);
    // More than a batch can remove at a time ends in two flushes.
    let end = NOW + Duration::from_secs(60);
    assert_eq!(store.expire(end, usize::MAX).unwrap(), MAX_BATCH_SLOTS);
    store.flush().unwrap();
    assert_eq!(store.usage(), Usage::default());
}

#[test]
fn a_stored_record_does_not_keep_its_received_frame_in_memory() {
    let frame = Bytes::from([[1, 0, 0].as_slice(), &[7; 100], &[0; 60_000]].concat());
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("batch", &parameters), &parameters);
    let raw = RawRecord::parse(frame.slice(..103), NOW + Duration::from_secs(60)).unwrap();
    let record = Record::verify(raw, &rules, NOW).unwrap();
    let mut store = Store::in_memory(Limits::default());
    store.put(put(&record)).unwrap();
    store.flush().unwrap();
    let stored = store.reader().get(&record.slot()).unwrap().unwrap();
    drop(record);
    assert_eq!(stored.raw.as_bytes()[..], frame[..103]);
    assert!(frame.is_unique(), "the store has no reference to the frame");
}

#[test]
fn unchanged_records_are_not_written() {
    let mut store = Store::in_memory(Limits::default());
    let record = record(1, 8);
    store.put(put(&record)).unwrap();
    store.flush().unwrap();
    assert_eq!(store.put(put(&record)).unwrap(), Verdict::Unchanged);
    assert!(store.to_commit().unwrap().is_empty());
    let own = Put::leased(&record, NOW);
    store.put(own).unwrap();
    let tables: Vec<Table> = store
        .to_commit()
        .unwrap()
        .iter()
        .map(|change| change.table)
        .collect();
    assert_eq!(
        tables,
        [Table::ByExpiry, Table::ByDue, Table::Entries],
        "the record itself is as it was"
    );
}

#[test]
fn a_value_whose_ttl_is_extended_before_its_first_flush_is_written() {
    let mut store = Store::in_memory(Limits::default());
    let record = record(1, 5000);
    let later = NOW + Duration::from_secs(600);
    store.put(put(&record)).unwrap();
    store
        .extend_ttl(record.key(), later, Source::UNKNOWN)
        .unwrap();
    store.flush().unwrap();
    let stored = store.reader().get(&record.slot()).unwrap().unwrap();
    assert_eq!(stored.raw, record.as_raw().with_expiry(later));
}

#[test]
fn a_second_writer_is_refused_from_its_first_commit_on() {
    let backend = Arc::new(MemoryBackend::default());
    let [mut first, mut second] =
        [(); 2].map(|()| Store::open(backend.clone(), Limits::default()).unwrap());
    first.put(put(&record(1, 8))).unwrap();
    first.flush().unwrap();
    second.put(put(&record(2, 8))).unwrap();
    assert!(matches!(second.flush(), Err(StoreError::Fenced)));
    assert!(matches!(second.check(), Err(StoreError::Fenced)));
    first.check().unwrap();
    assert_eq!(
        Store::open(backend, Limits::default())
            .unwrap()
            .usage()
            .records,
        1
    );
}
