//! A damaged database: the store opens or reports an error, serves only valid records under their
//! own keys, and keeps each record that it acknowledges afterwards.
//!
//! An input has the rows of all tables, each as `table:1  key-length:1  key…  value…`.
#![no_main]

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use kad_core::driver::{Due, Leased};
use kad_core::limits::Source;
use kad_core::protocol::{FindValue, Found, Want};
use kad_core::record::version_order;
use kad_core::replication::summary::Prefix;
use kad_core::{Kind, Record, StoreOp, StoreReply, UnixTime, Verdict};
use kad_fuzz::frames::{self, NOW, rules};
use kad_store::answer::execute;
use kad_store::backend::SLOT_BYTES;
use kad_store::{Backend as _, Change, Commit, Limits, MemoryBackend, Put, Store, Table};

/// A time and a slot.
const MAX_KEY_BYTES: usize = 8 + SLOT_BYTES;

static RECORDS: LazyLock<Vec<Record>> =
    LazyLock::new(|| frames::records().into_iter().step_by(2).collect());

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let seed = |records: &[Record]| {
        let backend = Arc::new(MemoryBackend::default());
        let mut store = Store::open(Arc::clone(&backend), Limits::default()).unwrap();
        store.set_time(NOW);
        for put in [Put::new(&records[0]), Put::leased(&records[1], NOW)] {
            assert_eq!(store.put(put).unwrap(), Verdict::Stored);
        }
        store.flush().unwrap();
        let mut rows = Vec::new();
        for table in Table::ALL {
            for (key, value) in backend
                .range(table, &[][..]..&[0xff; MAX_KEY_BYTES], usize::MAX)
                .unwrap()
            {
                rows.push([&[table as u8, key.len() as u8], &key[..], &value].concat());
            }
        }
        kad_fuzz::join(&Vec::from_iter(rows.iter().map(Vec::as_slice)))
    };
    RECORDS.windows(2).map(seed).collect()
}

fn check(mut input: &[u8]) -> bool {
    let backend = MemoryBackend::default();
    while let ([table, length, row @ ..], rest) = kad_fuzz::split(input)
        && let Some((key, value)) = row.split_at_checked(MAX_KEY_BYTES.min((*length).into()))
    {
        let change = Change {
            table: Table::ALL[usize::from(*table) % Table::ALL.len()],
            key: Bytes::copy_from_slice(key),
            value: Some(Bytes::copy_from_slice(value)),
        };
        let commit = Commit {
            expected: 0,
            next: 0,
            changes: &[change],
        };
        backend.commit(commit).unwrap();
        input = rest;
    }
    let Ok(mut store) = Store::open(backend, Limits::default()) else {
        return false;
    };
    let served = RECORDS
        .iter()
        .filter(|record| is_served(&mut store, record))
        .count();

    let end = UnixTime::from_secs(u64::MAX);
    let due = Due {
        within: Prefix::ALL,
        after: None,
        due_by: NOW,
        or_due_from: end,
        limit: 8,
    };
    let segment = Prefix::ALL.into();
    let marks = RECORDS.iter().map(|record| record.mark()).collect();
    for op in [
        StoreOp::Due(due),
        StoreOp::List {
            segment,
            leased_only: true,
        },
        StoreOp::Summarize {
            segments: vec![segment],
        },
        StoreOp::Fetch { segment, marks },
        StoreOp::ExtendTtl {
            values: RECORDS
                .iter()
                .map(|record| (record.key(), record.expiry()))
                .collect(),
            source: Source::new(1),
        },
        StoreOp::Space {
            source: Source::new(1),
        },
        StoreOp::Expire { now: NOW, limit: 8 },
    ] {
        match execute(&mut store, op, &rules(), NOW) {
            Ok(StoreReply::Due(due)) => {
                for due in &due {
                    if let Leased::Record(record) = &due.record {
                        assert_valid(record);
                    }
                }
            }
            Ok(StoreReply::Fetched { records, .. }) => records.iter().for_each(assert_valid),
            _ => {}
        }
    }
    for record in RECORDS.iter() {
        if matches!(store.put(Put::new(record)), Ok(Verdict::Stored)) {
            store.flush().unwrap();
            let stored = store.reader().get(&record.slot()).unwrap().unwrap();
            assert_eq!(stored.raw.as_bytes(), record.as_bytes());
        }
    }
    served > 0
}

fn is_served(store: &mut Store, record: &Record) -> bool {
    let key = record.key();
    let kind = record.kind();
    let query = FindValue {
        key,
        kind,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    };
    let Ok(StoreReply::Found { found, .. }) = execute(
        store,
        StoreOp::Get {
            query,
            operation: None,
        },
        &rules(),
        NOW,
    ) else {
        return false;
    };
    for found in &found {
        let Found::Record(found) = found else {
            panic!("{found:?}")
        };
        assert_eq!((found.key(), found.kind()), (key, kind));
        assert_valid(found);
    }
    !found.is_empty()
}

/// The fuzzer can neither sign nor hash, so only the records of the seeds can be valid. But no
/// signature covers the expiry of a typed record, and the store rebuilds a damaged entry from the body.
fn assert_valid(record: &Record) {
    let is_same = |known: &Record| match record.kind() {
        // The type of the horizons has no key either, so the fuzzer can make any of its records.
        Kind::Application(_) if known.has_horizon() => known.slot() == record.slot(),
        Kind::Application(_) => {
            known.slot() == record.slot() && version_order(known, record).is_eq()
        }
        _ => known.as_bytes() == record.as_bytes(),
    };
    assert!(RECORDS.iter().any(is_same), "{record:?}");
    assert!(record.expiry() > NOW);
}
