//! The limits of a node's store for records of others, and their counters.

use std::sync::Arc;

use kad_core::limits::Source;
use kad_core::{Key, Keypair};
use kad_node::testing::{self};
use kad_node::{Builder, NetworkKind, Node, NodeError};
use kad_store::{Limits, MIN_COUNTED_BYTES, MemoryBackend, Scan, Store, StoredRecord};

use crate::support::HOUR;
use crate::support::apps::{StartApp as _, with_apps};

/// A node whose peers may use its whole store.
fn trusting() -> Builder {
    Node::builder().network_kind(NetworkKind::Cluster)
}

fn held(backend: &Arc<MemoryBackend>) -> Vec<StoredRecord> {
    let store = Store::open(backend.clone(), Limits::default()).unwrap();
    store.reader().scan(&Scan::all(1000)).unwrap().records
}

#[test]
fn a_full_store_keeps_acknowledged_records_and_counts_its_refusals() {
    testing::run(1, async |network| {
        let first = network.start(trusting()).await.unwrap();
        let backend = Arc::new(MemoryBackend::default());
        let small = trusting().max_storage(5 * MIN_COUNTED_BYTES + 200);
        let second = network.start(small.store(backend.clone())).await.unwrap();
        let mut keys: Vec<Key> = Vec::new();
        for n in 0..20 {
            let stored = first
                .immutable()
                .put(format!("value {n}"))
                .wait_for_all()
                .quorum(1)
                .await
                .unwrap();
            assert_eq!(stored.replicas.full, u16::from(n >= 5));
            keys.push(stored.key);
        }
        let mut earliest = keys[..5].to_vec();
        earliest.sort_unstable();
        let records = held(&backend);
        assert_eq!(
            records
                .iter()
                .map(|record| record.slot.key)
                .collect::<Vec<_>>(),
            earliest
        );
        let sender = Source::of(first.local());
        assert!(
            records
                .iter()
                .all(|record| record.source == sender && record.lease_ttl.is_none())
        );
        let storage = second.diagnostics().stats().await.unwrap().storage;
        assert_eq!(storage.records, 5);
        assert_eq!(
            (storage.full_store, storage.free_bytes),
            (15, 0),
            "{storage:?}"
        );

        // Leases count against the limit, but leasing a stored record takes no space.
        let refused = second.immutable().put("its own").republish().await;
        assert!(matches!(refused, Err(NodeError::StoreFull)), "{refused:?}");
        second.immutable().put("value 0").republish().await.unwrap();
        let storage = second.diagnostics().stats().await.unwrap().storage;
        assert_eq!(
            (storage.records, storage.leased_bytes),
            (5, MIN_COUNTED_BYTES)
        );
    });
}

#[test]
fn a_subnet_at_its_limit_is_refused_and_others_are_not() {
    testing::run(2, async |network| {
        let private = || Node::builder().network_kind(NetworkKind::Private);
        let first = network.start(private()).await.unwrap();
        let backend = Arc::new(MemoryBackend::default());
        let with_quotas = Node::builder()
            .network_kind(NetworkKind::Open)
            .max_storage(10 * MIN_COUNTED_BYTES);
        let second = network
            .start(with_quotas.store(backend.clone()))
            .await
            .unwrap();
        let third = network.start(private()).await.unwrap();
        for n in 0..8 {
            first
                .immutable()
                .put(format!("of one {n}"))
                .wait_for_all()
                .await
                .unwrap();
        }
        third
            .immutable()
            .put("of another")
            .wait_for_all()
            .await
            .unwrap();
        let sent_by = |node: &Node| {
            let source = Source::of(node.local());
            held(&backend)
                .iter()
                .filter(|record| record.source == source)
                .count()
        };
        assert_eq!((sent_by(&first), sent_by(&third)), (3, 1));
        let storage = second.diagnostics().stats().await.unwrap().storage;
        assert_eq!(storage.full_source, 5, "{storage:?}");
    });
}

#[test]
fn fetched_records_count_towards_the_quota_of_the_peer_that_served_them() {
    testing::run(3, async |network| {
        let first = network.start(trusting()).await.unwrap();
        let second = network.start(trusting()).await.unwrap();
        for n in 0..5 {
            first
                .immutable()
                .put(format!("value {n}"))
                .wait_for_all()
                .await
                .unwrap();
        }
        let backend = Arc::new(MemoryBackend::default());
        let third = network
            .start(trusting().store(backend.clone()))
            .await
            .unwrap();
        network.sleep(2 * HOUR).await;
        let stats = third.diagnostics().stats().await.unwrap();
        assert_eq!((stats.storage.records, stats.core.records_pulled), (5, 5));
        let peers = [&first, &second].map(|node| Source::passed_on_by(node.local()));
        assert!(
            held(&backend)
                .iter()
                .all(|record| peers.contains(&record.source))
        );
    });
}

#[test]
fn the_writer_takes_the_replica_of_a_chunk_that_a_full_holder_refuses() {
    testing::run(1, async |network| {
        let mut nodes = Vec::new();
        for (n, max_storage) in [(1, 100_000_000), (2, 100_000), (3, 100_000_000)] {
            let builder = trusting()
                .keypair(Keypair::from_secret(&[n; 32]))
                .chunk_replicas(2)
                .max_storage(max_storage);
            nodes.push(network.start_app(with_apps(builder)).await.unwrap());
        }
        // With these keys, the writer is the last node in the order of some of these chunks.
        let file: Vec<u8> = (0..16)
            .flat_map(|chunk| vec![chunk; kad_core::record::MAX_VALUE])
            .collect();
        let stored = nodes[2]
            .files()
            .put(&file[..], Default::default(), |_| ())
            .await
            .unwrap();
        assert_eq!(stored.replicas.replicas, 2);
    });
}
