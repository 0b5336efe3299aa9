//! A cache of the permanent records that this node has recently verified. It saves a read of the embedded
//! store the change of thread and the check of the signature.
//!
//! Nothing invalidates the cache. A cached record is returned only while the store's index, which is in
//! memory, lists its mark. So the answer is that of the store, or else the store is read.

use kad_core::protocol::{FindValue, Found, StoreEntry, Want};
use kad_core::record::Slot;
use kad_core::replication::summary::{MAX_PREFIX_BITS, Prefix, Segment, listed_mark};
use kad_core::{Kind, Record, StoreReply, UnixTime};
use kad_store::Reader;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

const MAX_BYTES: u64 = 16 << 20;

/// The memory of a cached record beside its bytes.
const OVERHEAD_BYTES: u64 = 250;

/// The most bytes of the records of one write or read. Each record keeps the whole buffer in which it has
/// arrived, and an import would displace the records that are in use.
const MAX_BUFFER_BYTES: usize = 2100;

/// The records that the cache expects. It grows beyond that number.
const EXPECTED_RECORDS: usize = 4096;

pub(super) struct RecentRecords(Cache<Slot, Record, BySize>);

#[derive(Clone)]
struct BySize;

impl Weighter<Slot, Record> for BySize {
    fn weight(&self, _: &Slot, record: &Record) -> u64 {
        record.as_bytes().len() as u64 + OVERHEAD_BYTES
    }
}

impl RecentRecords {
    pub(super) fn new() -> Self {
        Self(Cache::with_weighter(EXPECTED_RECORDS, MAX_BYTES, BySize))
    }

    /// Takes the records that are about to be written, whatever their verdicts will be.
    pub(super) fn on_put(&mut self, entries: &[StoreEntry]) {
        self.insert(entries.iter().flat_map(|entry| &entry.record));
    }

    pub(super) fn on_read(&mut self, found: &[Found]) {
        self.insert(found.iter().filter_map(|found| match found {
            Found::Record(record) => Some(record),
            Found::Digest { .. } => None,
        }));
    }

    fn insert<'a>(&mut self, records: impl Iterator<Item = &'a Record> + Clone) {
        let bytes: usize = records.clone().map(|it| it.as_bytes().len()).sum();
        if bytes > MAX_BUFFER_BYTES {
            return;
        }

        // The store changes the expiry of any other record, or reissues it, without a new mark.
        let is_permanent = |record: &&Record| {
            matches!(record.kind(), Kind::KeyValue | Kind::Signed)
                && record.end().min(record.expiry()) == UnixTime::NEVER
        };
        for record in records.filter(is_permanent) {
            self.0.insert(record.slot(), record.clone());
        }
    }

    /// The reply of the store to a query; `None` if the store has to be read.
    pub(super) fn answer(
        &self,
        reader: &Reader,
        query: &FindValue,
        now: UnixTime,
    ) -> Option<StoreReply> {
        let record = self.0.get(&Slot::new(query.key, query.kind))?;
        let prefix = Prefix::new(query.key.to_limbs()[0], MAX_PREFIX_BITS);
        let segment = Segment::new(record.replicas(), prefix);
        let missing = reader.missing(segment, &[listed_mark(record.mark(), false)]);
        if !missing.ok()?.is_empty() || record.version() < query.min_version {
            return None;
        }

        let found = match query.want {
            Want::Record | Want::Replica => Found::Record(record.clone()),
            Want::Digest => Found::Digest {
                version: record.version(),
                digest: record.digest(),
            },
        };
        Some(StoreReply::Found {
            found: vec![found],
            next: None,
            coverage: reader.coverage(query.key, query.kind, now),
        })
    }
}

#[cfg(test)]
mod tests {
    use kad_core::record::KeyValueVersion;
    use kad_core::{Keypair, NetworkId, Parameters, Rules, StoreOp};
    use kad_store::{Limits, Put, Store, answer};
    use proptest::prelude::*;

    use super::*;

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    fn pair(rules: &Rules, version: u64, is_deletion: bool) -> Record {
        let version = KeyValueVersion {
            key: b"key",
            version,
            issued: NOW,
            expiry: UnixTime::NEVER,
            end: UnixTime::NEVER,
            value: (!is_deletion).then_some(b"value"),
        };
        Record::key_value(&Keypair::from_secret(&[1; 32]), &version, rules, NOW).unwrap()
    }

    proptest! {
        /// Versions arrive in any order, and are stored, dropped by a failed commit, or removed.
        #[test]
        fn an_answer_is_that_of_the_store(steps in prop::collection::vec((1..6_u64, any::<bool>(), 0..4_u8), 1..12)) {
            let parameters = Parameters::default();
            let rules = Rules::new(NetworkId::new("recent", &parameters), &parameters);
            let mut store = Store::in_memory(Limits::default());
            let mut recent = RecentRecords::new();
            for (version, is_deletion, fate) in steps {
                let record = pair(&rules, version, is_deletion);
                recent.on_put(&[record.clone().into()]);
                let is_stored = store.put(Put::new(&record))?.is_acknowledgement();
                match fate {
                    0 => store.roll_back(),
                    1 => drop(store.remove(&record.slot())?),
                    _ => {}
                }
                store.flush()?;

                for want in [Want::Record, Want::Digest] {
                    let query = FindValue { key: record.key(), kind: Kind::KeyValue, want, min_version: 0, after: None, until: None };
                    let op = StoreOp::Get { query, operation: None };
                    let read = answer::read(&store.reader(), &op, &[], &rules, NOW, |_, _| {})?;
                    match recent.answer(&store.reader(), &query, NOW) {
                        Some(cached) => prop_assert_eq!(format!("{cached:?}"), format!("{read:?}")),
                        None => prop_assert!(!is_stored || fate < 2),
                    }
                }
            }
        }
    }
}
