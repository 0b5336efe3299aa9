//! What the embedded backend costs on a disk: bytes written, space, processor time and memory,
//! while a store is filled with chunks, republished, read and emptied. Needs Linux.
//!
//! `cargo bench -p kad-benches --bench disk -- [MEGABYTES [CHUNK_BYTES [CHUNKS_PER_FLUSH]]]`; the
//! defaults are 1,000 MB, the largest value, and 1 MiB per flush. The store lies where temporary
//! files do: set `TMPDIR` to measure another disk.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::path::Path;
use std::time::Instant;

use kad_core::limits::Source;
use kad_core::protocol::{FindValue, MAX_RECORDS, Want};
use kad_core::record::{MAX_VALUE, Slot};
use kad_core::{
    Duration, Key, Kind, NetworkId, NodeId, Parameters, Record, Rules, StoreOp, StoreReply, Subkey,
    UnixTime, Verdict,
};
use kad_store::{Limits, Put, RedbBackend, RedbConfig, Store, answer};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const HOUR: Duration = Duration::from_secs(3600);

/// The number after a label in a file of `/proc/self`.
fn counter(file: &str, label: &str) -> f64 {
    let text = std::fs::read_to_string(Path::new("/proc/self").join(file)).unwrap_or_default();
    let after = text.split_once(label).map_or("", |(_, after)| after);
    let number = after
        .split_whitespace()
        .next()
        .and_then(|number| number.parse().ok());
    number.unwrap_or(f64::NAN)
}

/// Runs a phase, and prints its cost for a store of `bytes`.
fn phase(name: &str, bytes: f64, store: &mut Store, work: impl FnOnce(&mut Store)) {
    let counters = || {
        [
            counter("io", "\nwrite_bytes:"),
            counter("io", "rchar:"),
            counter("schedstat", ""),
        ]
    };
    let started = Instant::now();
    let before = counters();
    work(store);
    let seconds = started.elapsed().as_secs_f64();
    let after = counters();
    let [written, read, nanoseconds] =
        [0, 1, 2].map(|index| (after[index] - before[index]) / bytes);
    let on_disk = store.disk_bytes() as f64 / bytes;
    println!("{name:<14}{seconds:>9.1}{nanoseconds:>14.2}{written:>9.3}{read:>9.3}{on_disk:>9.3}");
}

fn main() {
    let mut numbers = std::env::args().filter_map(|argument| argument.parse::<usize>().ok());
    let megabytes = numbers.next().unwrap_or(1000);
    let chunk = numbers.next().unwrap_or(MAX_VALUE);
    let per_flush = numbers
        .next()
        .unwrap_or_else(|| (1_usize << 20).div_ceil(chunk));
    let count = megabytes * 1_000_000 / chunk;
    let bytes = (count * chunk) as f64;

    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("bench", &parameters), &parameters);
    let folder = tempfile::tempdir().unwrap();
    let limits = Limits::default().with_max_bytes(u64::MAX / 4);
    let open = || {
        let backend = RedbBackend::open(folder.path().join("records.redb"), &RedbConfig::default());
        Store::open(backend.unwrap(), limits).unwrap()
    };
    let mut store = open();
    let mut keys = Vec::new();
    store.set_time(NOW);

    println!(
        "{count} chunks of {chunk} bytes, {per_flush} per flush; the last three columns are per \
         stored byte"
    );
    println!("phase           seconds  CPU-s per GB  written     read  on disk");
    phase("verify, store", bytes, &mut store, |store| {
        let mut value = vec![7; chunk];
        for number in 0..count {
            value[..8].copy_from_slice(&(number as u64).to_be_bytes());
            let record = Record::immutable(&value, NOW + HOUR, &rules, NOW).unwrap();
            assert_eq!(store.put(Put::new(&record)).unwrap(), Verdict::Stored);
            keys.push(record.key());
            if keys.len() % per_flush == 0 {
                store.flush().unwrap();
            }
        }
        store.flush().unwrap();
    });
    // A node republishes and removes the chunks of a file in the order of their keys.
    let in_order = |keys: &[Key]| {
        let mut keys = keys.to_vec();
        keys.sort_unstable();
        keys
    };
    phase("extend_ttl", bytes, &mut store, |store| {
        for batch in in_order(&keys).chunks(MAX_RECORDS) {
            for &key in batch {
                assert_eq!(
                    store
                        .extend_ttl(key, NOW + 2 * HOUR, Source::UNKNOWN)
                        .unwrap(),
                    Verdict::Stored
                );
            }
            store.flush().unwrap();
        }
    });
    drop(store);
    let started = Instant::now();
    let mut store = open();
    println!("{:<14}{:>9.1}", "open", started.elapsed().as_secs_f64());
    phase("read, verify", bytes, &mut store, |store| {
        for &key in &keys {
            let query = FindValue {
                key,
                kind: Kind::Immutable,
                min_version: 0,
                after: None,
                until: None,
                want: Want::Record,
            };
            let reply = answer::execute(
                store,
                StoreOp::Get {
                    operation: None,
                    query,
                },
                &rules,
                NOW,
            );
            assert!(matches!(reply, Ok(StoreReply::Found { found, .. }) if found.len() == 1));
        }
    });
    let (few, most): (Vec<Key>, Vec<Key>) =
        keys.iter().partition(|key| key.to_limbs()[3] % 20 == 0);
    for (name, keys) in [("remove 95 %", most), ("remove all", few)] {
        phase(name, bytes, &mut store, |store| {
            for batch in in_order(&keys).chunks(1024) {
                for &key in batch {
                    let kind = Kind::Immutable;
                    let provider = NodeId::default();
                    assert!(
                        store
                            .remove(&Slot {
                                key,
                                kind,
                                subkey: Subkey::from(provider)
                            })
                            .unwrap()
                    );
                }
                store.flush().unwrap();
            }
            // A node does this once a second.
            let mut before = u64::MAX;
            while store.disk_bytes() < before {
                before = store.disk_bytes();
                store.maintain().unwrap();
            }
        });
    }
    println!(
        "peak memory: {:.0} MiB",
        counter("status", "VmHWM:") / 1024.0
    );
}
