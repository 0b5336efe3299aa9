//! Which records a full store evicts, and the cost of finding them.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::AtomicUsize;

use kad_core::{Announcement, Contact, Key, Keypair, NodeId};

use super::*;

const ALICE: Source = Source::new(1);
const BOB: Source = Source::new(2);

/// A provider record, which can be placed at any key.
fn provider_at(key: Key) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("batch", &parameters), &parameters);
    let announcement = Announcement {
        key,
        issued: NOW,
        expiry: NOW + parameters.max_lifetime,
        payload: Some(b"here"),
    };
    Record::provider(&Keypair::from_secret(&[1; 32]), &announcement, &rules, NOW).unwrap()
}

/// One of the keys that are farthest from a node.
fn far_from(node: NodeId, nth: u64) -> Key {
    let [first, second, third, last] = node.to_key().to_limbs();
    Key::from_limbs([!first, !second, !third, !last ^ nth])
}

const fn from(record: &Record, source: Source) -> Put<'_> {
    Put {
        source,
        ..Put::new(record, NOW)
    }
}

/// A backend that holds these.
fn holding(records: &[(Record, Source)]) -> Arc<MemoryBackend> {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = opened(Limits::default(), &backend);
    for (record, source) in records {
        assert_eq!(store.put(from(record, *source)).unwrap(), Verdict::Stored);
    }
    store.flush().unwrap();
    backend
}

fn opened(limits: Limits, backend: &Arc<MemoryBackend>) -> Store {
    Store::open(backend.clone(), limits).unwrap()
}

fn bytes<'a>(records: impl IntoIterator<Item = &'a (Record, Source)>) -> u64 {
    let lengths = records
        .into_iter()
        .map(|(record, _)| record.as_bytes().len() as u64);
    lengths.sum()
}

#[test]
fn records_removed_since_the_last_flush_cost_at_most_one_flush() {
    let node = NodeId::default();
    let held: Vec<_> = (0..1500)
        .map(|nth| (provider_at(far_from(node, nth)), ALICE))
        .collect();
    let limits = Limits {
        max_records: 300,
        local_id: Some(node),
        ..Limits::default()
    };
    let mut store = opened(limits, &holding(&held));
    let mut slots: Vec<_> = held.iter().map(|(record, _)| record.slot()).collect();
    slots.sort_unstable();
    for slot in &slots[..1200] {
        assert!(store.remove(slot).unwrap());
    }
    let newcomer = provider_at(node.to_key());
    assert!(matches!(
        store.put(from(&newcomer, BOB)),
        Err(StoreError::BatchFull)
    ));
    store.flush().unwrap();
    assert_eq!(store.put(from(&newcomer, BOB)).unwrap(), Verdict::Stored);
    assert_eq!(store.usage().records, 300);
}

#[test]
fn a_large_record_fits_although_the_farthest_records_are_small() {
    let newcomer = record(1000, 60_000);
    let node = newcomer.key().to_node_id();
    let large = (0..10).map(|number| (record(number, 60_000), ALICE));
    let small = (0..100).map(|nth| (provider_at(far_from(node, nth)), BOB));
    let records: Vec<_> = large.chain(small).collect();
    let base = holding(&records);
    let capacity = bytes(&records);
    let limits = Limits {
        max_bytes: capacity,
        local_id: Some(node),
        ..Limits::default()
    };
    let mut store = opened(limits, &base);
    assert_eq!(store.put(put(&newcomer)).unwrap(), Verdict::Stored);
    assert_eq!(store.usage().records, 110, "one large record has gone");
    // Evicting a small record frees a slot, and evicting the large one the bytes.
    let limits = Limits {
        max_records: 110,
        ..limits
    };
    let mut store = opened(limits, &base);
    assert_eq!(store.put(put(&newcomer)).unwrap(), Verdict::Stored);
    assert_eq!(
        store.usage().records,
        109,
        "the farthest and a large record have gone"
    );
}

#[test]
fn a_put_evicts_the_maximum_number_of_records_if_that_suffices() {
    let small = record(0, 8);
    // The largest value that fits into their bytes.
    let header = small.as_bytes().len() - 8;
    let most = MAX_EVICTED * small.as_bytes().len() - header;
    let held = MAX_EVICTED as u64 + 16;
    let records: Vec<_> = (0..held).map(|number| (record(number, 8), ALICE)).collect();
    let base = holding(&records);
    for (size, verdict, left) in [(most, Verdict::Stored, 17), (most + 1, Verdict::Full, held)] {
        let newcomer = record(10_000, size);
        let limits = Limits {
            max_bytes: bytes(&records),
            local_id: Some(newcomer.key().to_node_id()),
            ..Limits::default()
        };
        let mut store = opened(limits, &base);
        assert_eq!(store.put(from(&newcomer, ALICE)).unwrap(), verdict);
        assert_eq!(store.usage().records, left);
    }
}

#[test]
fn a_store_beyond_lowered_limits_takes_closer_records_without_growing() {
    let newcomer = record(1000, 400);
    let records: Vec<_> = (0..200).map(|number| (record(number, 100), ALICE)).collect();
    let base = holding(&records);
    for (max_records, max_bytes) in [(10, u64::MAX), (u64::MAX, 1000), (10, 1000)] {
        let limits = Limits {
            max_records,
            max_bytes,
            local_id: Some(newcomer.key().to_node_id()),
            ..Limits::default()
        };
        let mut store = opened(limits, &base);
        let before = store.usage();
        let verdict = store.put(put(&newcomer)).unwrap();
        assert_eq!(
            verdict,
            Verdict::Stored,
            "{max_records} records, {max_bytes} bytes"
        );
        let after = store.usage();
        assert!(max_records > 200 || after.records <= before.records, "{after:?}");
        assert!(
            max_bytes > before.bytes || after.bytes <= before.bytes,
            "{after:?}"
        );
    }
}

#[test]
fn a_record_to_evict_is_found_in_two_reads() {
    let newcomer = record(1000, 8);
    let node = newcomer.key().to_node_id();
    let mut records: Vec<_> = (0..500).map(|number| (record(number, 8), BOB)).collect();
    records.sort_by_key(|(record, _)| std::cmp::Reverse(node.distance(record.key())));
    // What is farthest is not of the sender that holds most.
    for (_, source) in &mut records[..200] {
        *source = ALICE;
    }
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let before = move |_: &MemoryBackend, call: Call<'_>| {
        if let Call::Range(_) = call {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };
    let limits = Limits {
        max_records: 500,
        local_id: Some(node),
        ..Limits::default()
    };
    let backend = holding(&records);
    let mut store = Store::open(Observed { backend, before }, limits).unwrap();
    for (record, source) in [(record(2000, 8), ALICE), (newcomer, BOB)] {
        calls.store(0, Ordering::Relaxed);
        assert_eq!(store.put(from(&record, source)).unwrap(), Verdict::Stored);
        assert!(calls.load(Ordering::Relaxed) <= 2);
    }
    let farthest_of_bob = records[200].0.slot();
    assert!(store.changes[&farthest_of_bob].after.is_none());
}

/// Thirty honest sites send twenty records each, then others as many as they like, all closer to the node. What is left
/// of each honest site.
fn left_of_honest(hostile: impl Fn(u8) -> IpAddr) -> Vec<u64> {
    let node = NodeId::default();
    let at = |ip: IpAddr| Source::of(&Contact::new(node, SocketAddr::new(ip, 1)));
    let honest = |n: u8| at([45, n, 0, 1].into());
    let mut store = Store::in_memory(Limits {
        max_records: 1000,
        local_id: Some(node),
        ..Limits::default()
    });
    let mut number = 0;
    let mut send = |source: Source, distance: u64| {
        number += 1;
        let key = Key::from_limbs([distance + number, 0, 0, 0]);
        store.put(from(&provider_at(key), source)).unwrap();
    };
    for n in 0..600u16 {
        send(honest((n % 30) as u8), 1 << 60);
    }
    for n in 0..2400u16 {
        send(at(hostile((n % 60) as u8)), 0);
    }
    // Repair brings more junk.
    for _ in 0..1000 {
        send(Source::UNKNOWN, 0);
    }
    (0..30).map(|n| store.totals.of(honest(n)).records).collect()
}

#[test]
fn records_from_sixty_hostile_address_groups_leave_honest_ones_their_even_share() {
    let left = left_of_honest(|n| [66, n, 0, 1].into());
    assert!(left.iter().all(|left| *left >= 1000 / 91), "{left:?}");
    let one_provider = left_of_honest(|n| Ipv6Addr::new(0x2a00, 1, n.into(), 0, 0, 0, 0, 1).into());
    assert_eq!(
        one_provider, [20; 30],
        "sixty /48 of one /32 have the share of one"
    );
}
