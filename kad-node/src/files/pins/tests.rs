//! Listings of a node's own records.

use kad_core::{Keypair, MutableVersion, NetworkId, Parameters};
use kad_store::{Limits, MemoryBackend, Put, Store};

use super::*;
use crate::files::tree::Format;

const NOW: UnixTime = UnixTime::from_secs(1000);
const END: UnixTime = UnixTime::from_secs(5000);

fn rules(network: &str) -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new(network, &parameters), &parameters)
}

fn listing(store: &Store, network: &str) -> PinListing {
    let reader = store.reader();
    let own = OwnRecords::read(&reader, &rules(network), NOW);
    own.unwrap().list(&[]).unwrap()
}

fn put(store: &mut Store, record: &Record, own: bool) {
    let put = if own {
        Put::pinned(record, END)
    } else {
        Put::new(record)
    };
    assert!(store.put(put).unwrap().is_acknowledgement());
}

#[test]
fn pins_beyond_the_limit_of_a_listing_are_counted() {
    let mut store = Store::in_memory(Limits::default());
    for number in 0..MAX_LISTED as u64 + 7 {
        let record = Record::immutable(&number.to_be_bytes(), END, &rules("test"), NOW).unwrap();
        put(&mut store, &record, true);
    }
    let of_others = Record::immutable(b"of others", END, &rules("test"), NOW).unwrap();
    put(&mut store, &of_others, false);
    store.flush().unwrap();
    let listing = listing(&store, "test");
    assert_eq!((listing.pins.len(), listing.omitted), (MAX_LISTED, 7));
    assert!(listing.pins.is_sorted_by_key(|pin| pin.key));
}

#[test]
fn records_of_another_network_are_counted_as_damaged() {
    let mut store = Store::in_memory(Limits::default());
    let version = MutableVersion {
        salt: b"a",
        seq: 1,
        issued: NOW,
        expiry: END,
        value: Some(b"one"),
    };
    let record = Record::mutable(&Keypair::from_secret(&[1; 32]), &version, &rules("test"), NOW).unwrap();
    put(&mut store, &record, true);
    store.flush().unwrap();
    let damaged = |network: &str| listing(&store, network).damaged;
    assert_eq!((damaged("test"), damaged("other")), (0, 1));
}

#[test]
fn unreadable_index_nodes_are_counted_as_damaged() {
    let backend = std::sync::Arc::new(MemoryBackend::default());
    let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
    let mut keys = Vec::new();
    for number in 0..2 * PAGE_SIZE as u64 {
        let content = if number % 500 == 0 {
            Content::FileIndex
        } else {
            Content::PLAIN
        };
        let record = Record::with_content(content, &number.to_be_bytes(), END, &rules("test"), NOW).unwrap();
        put(&mut store, &record, true);
        keys.push(record.key());
    }
    store.flush().unwrap();
    let damaged = keys.iter().step_by(500);
    damaged.for_each(|key| crate::observed::damage(&backend, *key));
    let listing = listing(&store, "test");
    assert_eq!((listing.damaged, listing.pins.len()), (5, 2 * PAGE_SIZE - 5));
    assert!(listing.pins.iter().all(|pin| pin.bytes == 8));
}

#[test]
fn the_sample_of_a_file_is_limited_sorted_and_begins_with_its_root() {
    let root = Key::from_limbs([500, 0, 0, 0]);
    for count in [1_u64, 2, 31, 32, 33, 34, 64, 65, 1000, 100_000] {
        let keys: BTreeSet<Key> = (0..count).map(|n| Key::from_limbs([n * 7, 0, 0, 1])).collect();
        let tree = LocalTree {
            format: Format::default(),
            bytes: count,
            positions: count + 1,
            keys: keys.into_iter().chain([root]).collect(),
            is_complete: true,
        };
        let pin = PinInfo::file(root, &tree, |_| false);
        assert_eq!((pin.records, pin.missing), (count + 1, count + 1));
        assert_eq!(pin.sample[0], root);
        let (sample, most) = (pin.sample.len() as u64, MAX_SAMPLE + 1);
        assert!(
            sample <= most && sample >= (count + 1).min(most / 2),
            "{sample} of {count}"
        );
        assert!(pin.sample[1..].is_sorted());
    }
}
