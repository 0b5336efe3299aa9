//! The time and the memory that a large store needs to open. `KAD_STORE_ENTRIES` sets its size; the
//! default is a million.
#![allow(clippy::print_stdout, reason = "it reports its measurements")]

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes};
use kad_core::replication::summary::{Fingerprint, Prefix};
use kad_core::{NetworkId, Parameters, Rules, StoreOp, UnixTime};
use kad_store::{Backend, Commit, Limits, Pair, Store, StoreError, Table, answer};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

/// A database that computes this number of entries, and takes 1 ms for a range.
struct Computed(u64);

impl Backend for Computed {
    fn get(&self, _: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let value = |key: &&[u8]| (*key == b"identity/format").then(|| Bytes::from("15"));
        Ok(keys.iter().map(value).collect())
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        if table != Table::Entries {
            return Ok(Vec::new());
        }
        std::thread::sleep(Duration::from_millis(1));
        let step = u64::MAX / self.0;
        let first = u64::from_be_bytes(*range.start.first_chunk().unwrap_or(&[0; 8])) / step + 1;
        let pair = |number: u64| {
            let mut slot = vec![0; 65];
            let mut entry = Vec::with_capacity(58);
            slot[..8].copy_from_slice(&(number * step).to_be_bytes());
            slot[32] = kad_core::Kind::Immutable.to_u8();
            // The layout of `layout.rs`. The expiries are spread over a day.
            entry.put_u64(NOW.as_secs() + 1 + number * 7919 % 86_400);
            entry.put_bytes(0, 14);
            entry.put_u32(65_536);
            entry.put_u64(number);
            entry.put_bytes(0, 20);
            let checksum = blake3::hash(&[&slot[..], &entry].concat());
            entry.put_slice(&checksum.as_bytes()[..4]);
            (slot.into(), entry.into())
        };
        Ok((first..=self.0).take(limit).map(pair).collect())
    }

    fn version(&self) -> Result<u64, StoreError> {
        Ok(0)
    }

    fn commit(&self, _: Commit<'_>) -> Result<(), StoreError> {
        Err(StoreError::backend("the entries are computed"))
    }
}

fn print_peak_memory(moment: &str) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    println!(
        "{moment}: {}",
        status
            .lines()
            .find(|line| line.starts_with("VmHWM"))
            .unwrap_or("unknown")
    );
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_large_store_opens_and_is_compared_with_an_empty_peer() {
    let entries =
        std::env::var("KAD_STORE_ENTRIES").map_or(1_000_000, |text| text.parse().unwrap());
    print_peak_memory("before");
    let began = Instant::now();
    let mut store = Store::open(Computed(entries), Limits::default()).unwrap();
    print_peak_memory(&format!(
        "{entries} entries opened in {:?}",
        began.elapsed()
    ));
    let parameters = Parameters::default();
    let segment = Prefix::ALL.into();
    let rules = Rules::new(NetworkId::new("scale", &parameters), &parameters);
    let parts = vec![(segment, Fingerprint::default())];
    let marks = Vec::new();
    for op in [
        StoreOp::Compare { parts },
        StoreOp::Missing { segment, marks },
    ] {
        answer::execute(&mut store, op, &rules, NOW).unwrap();
    }
    print_peak_memory("compared");
    assert_eq!(store.usage().records, entries);
    assert_eq!(store.reader().count_damaged(), 0);
}
