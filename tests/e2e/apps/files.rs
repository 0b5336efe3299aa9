//! Files that one node stores and other nodes read.
#![allow(clippy::print_stdout, reason = "figures are printed with --nocapture")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kad_core::Kind;
use kad_core::record::{Content, immutable_key};
use kad_net::WireAddress;
use kad_node::files::{ErasureCode, GetFileError, GetFileOptions, PutFileError, PutFileOptions};
use kad_node::{
    Builder, Decision, Entry, ModePolicy, NetworkKind, RecordOrigin, Validator, testing,
};

use crate::support::apps::{SpawnApp as _, StartApp as _, with_apps};
use crate::support::{eventually, noise, replicas, with_k};

/// Refuses all records while its flag is set.
struct Refuser(Arc<AtomicBool>);

impl Validator for Refuser {
    async fn validate(&self, _: &Entry, _: RecordOrigin) -> Decision {
        if self.0.load(Ordering::Relaxed) {
            Decision::refuse("not now")
        } else {
            Decision::Accept
        }
    }
}

/// A node of a network in which `k` nodes hold each record, and `replicas` nodes each chunk.
fn builder(k: u16, replicas: usize) -> Builder {
    with_apps(with_k(k))
        .chunk_replicas(replicas)
        .network_kind(NetworkKind::Cluster)
}

/// Over QUIC, whose flow control has to pass many chunks of the full size, and onto a disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_stored_through_one_node_is_read_through_another() {
    let on_loopback = builder(4, 4).listen(([127, 0, 0, 1], 0).into());
    let mut nodes = vec![on_loopback.clone().spawn_app().await.unwrap()];
    let joining = on_loopback.bootstrap(nodes[0].local().address.sockets()[0]);
    for _ in 1..8 {
        let node = joining.clone().spawn_app().await.unwrap();
        node.joined().await.unwrap();
        nodes.push(node);
    }
    let bytes = noise(0, 4_000_000);
    let options = PutFileOptions::default()
        .quorum(3)
        .parity(kad_node::files::Parity::None);
    let mut reported = 0;
    let began = std::time::Instant::now();
    let stored = nodes[1]
        .files()
        .put(&bytes[..], options, |at| reported = at.bytes)
        .await
        .unwrap();
    let storing = began.elapsed();
    assert_eq!(reported, 4_000_000);
    assert_eq!(
        (stored.bytes, stored.chunks, stored.indexes),
        (4_000_000, 16, 1)
    );
    assert!(
        stored.fewest_replicas >= 3 && stored.mean_replicas >= 3.0,
        "{stored:?}"
    );

    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().join("copy");
    let began = std::time::Instant::now();
    let fetched = nodes[6]
        .files()
        .get_to(stored.key, &target, GetFileOptions::default(), |_| ())
        .await
        .unwrap();
    eprintln!(
        "4 MB, 8 nodes: stored in {storing:?} ({} requests, {:.1} replicas), fetched in {:?} ({} \
         requests)",
        stored.requests,
        stored.mean_replicas,
        began.elapsed(),
        fetched.requests
    );
    assert_eq!(fetched.bytes, 4_000_000);
    assert!(std::fs::read(&target).unwrap() == bytes);

    let holders = nodes[3]
        .diagnostics()
        .holders(stored.key, Kind::Immutable)
        .await
        .unwrap();
    assert!(holders.len() >= 3, "{holders:?}");

    // The writer omits itself. Quorums are sloppy, so a named peer may lie beyond the k closest.
    assert!(stored.root_holders.len() >= 2, "{stored:?}");
    for peer in &stored.root_holders {
        let index = nodes.iter().position(|node| node.id() == peer.id).unwrap();
        assert_eq!(replicas(&nodes[index..=index], stored.key).await, 1);
    }

    for node in &nodes {
        node.shutdown().await.unwrap();
    }
}

#[test]
fn by_default_each_chunk_has_a_quarter_of_k_replicas_and_the_index_has_k() {
    testing::run(1, async |network| {
        let nodes = network.start_apps(12, builder(8, 2)).await.unwrap();
        let bytes = noise(0, 1_200_000);
        let options = PutFileOptions::default().wait_for_all(true);
        // A node in server mode may hold a replica of what it stores, besides those of the others.
        let client = network
            .start_app(
                with_apps(with_k(8))
                    .network_kind(NetworkKind::Cluster)
                    .mode(ModePolicy::Client),
            )
            .await
            .unwrap();
        let stored = client
            .files()
            .put(&bytes[..], options, |_| ())
            .await
            .unwrap();
        assert_eq!((stored.chunks, stored.parity, stored.indexes), (5, 5, 1));
        // A STORE may be on its way when a closer node is found, so a record may get more replicas
        // than its class has.
        assert_eq!(stored.fewest_replicas, 2);
        assert!(stored.root_holders.len() >= 8, "{stored:?}");
        let index = 14 + 10 * 32;
        let chunks = 1_200_000 + 5 * 262_144;
        assert_eq!(stored.record_bytes, chunks + index);
        let least = 2 * chunks + 8 * index;
        assert!(
            (least..least + chunks).contains(&stored.stored_bytes),
            "{stored:?}"
        );

        for chunk in bytes.chunks(262_144) {
            let key = immutable_key(Content::CHUNK, chunk);
            let holders = nodes[5]
                .diagnostics()
                .holders(key, Kind::Immutable)
                .await
                .unwrap();
            assert!((2..8).contains(&holders.len()), "{holders:?}");
        }
        let mut copy = Vec::new();
        let fetched =
            nodes[9]
                .files()
                .get(stored.key, &mut copy, GetFileOptions::default(), |_| ());
        assert_eq!(fetched.await.unwrap().restored, 0);
        assert!(copy == bytes);
        for node in &nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn small_values_can_be_read_as_files_and_unknown_keys_are_not_found() {
    testing::run(1, async |network| {
        let nodes = network.start_apps(3, builder(20, 5)).await.unwrap();
        let value = nodes[0]
            .immutable()
            .put(noise(0, 256 * 1024))
            .await
            .unwrap();
        let mut sink = Vec::new();
        let options = GetFileOptions::default();
        let fetched = nodes[2]
            .files()
            .get(value.key, &mut sink, options, |_| ())
            .await
            .unwrap();
        assert_eq!((fetched.bytes, sink), (256 * 1024, noise(0, 256 * 1024)));

        let empty = nodes[1]
            .files()
            .put(tokio::io::empty(), PutFileOptions::default(), |_| ())
            .await
            .unwrap();
        let fetched = nodes[0]
            .files()
            .get(empty.key, tokio::io::sink(), options, |_| ());
        assert_eq!(fetched.await.unwrap().bytes, 0);

        let unknown = kad_core::Key::from_limbs([1, 2, 3, 4]);
        let error = nodes[0]
            .files()
            .get(unknown, tokio::io::sink(), options, |_| ())
            .await;
        assert!(matches!(error, Err(GetFileError::NotFound { key }) if key == unknown));

        let demanding = PutFileOptions::default().quorum(4);
        let error = nodes[0]
            .files()
            .put(&b"four copies"[..], demanding, |_| ())
            .await;
        assert!(matches!(error, Err(PutFileError::Chunk { index: 0, .. })));
        for node in &nodes {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn an_encrypted_erasure_coded_file_is_read_and_repaired_by_any_node_with_its_reference() {
    testing::run(1, async |network| {
        let mut nodes = network.start_apps(3, builder(20, 5)).await.unwrap();
        // Two further nodes refuse the file at first, and then hold nothing until a repair runs.
        let is_refusing = Arc::new(AtomicBool::new(true));
        let refusing = builder(20, 5).validator(Refuser(is_refusing.clone()));
        nodes.extend(network.start_apps(2, refusing).await.unwrap());
        for node in nodes.iter().rev() {
            node.diagnostics().health().await.unwrap();
        }
        let bytes = noise(0, 2_200_000);
        let options = PutFileOptions::default()
            .encrypt(true)
            .parity(ErasureCode::new(8, 3).unwrap());
        let options = options.wait_for_all(true);
        let stored = nodes[0]
            .files()
            .put(&bytes[..], options, |_| ())
            .await
            .unwrap();
        assert_eq!(
            (stored.bytes, stored.chunks, stored.parity),
            (2_200_000, 9, 6)
        );
        assert_eq!((stored.indexes, stored.fewest_replicas), (1, 3));

        is_refusing.store(false, Ordering::Relaxed);
        let repaired = nodes[1].files().repair(stored.key, |_| ()).await.unwrap();
        assert_eq!(
            (repaired.checked, repaired.stored, repaired.failed),
            (16, 16, 0)
        );
        // A repair does not wait for the last replica of a record.
        for node in &nodes[3..] {
            eventually("the replicas arrive", async || {
                node.diagnostics().stats().await.unwrap().storage.bytes > stored.record_bytes
            })
            .await;
        }
        let again = nodes[4].files().repair(stored.key, |_| ()).await.unwrap();
        assert_eq!((again.checked, again.stored), (16, 0));

        let options = GetFileOptions::default();
        let mut copy = Vec::new();
        let fetched = nodes[4]
            .files()
            .get(stored.reference(), &mut copy, options, |_| ())
            .await;
        assert_eq!(fetched.unwrap().restored, 0);
        assert!(copy == bytes);

        let error = nodes[1]
            .files()
            .get(stored.key, tokio::io::sink(), options, |_| ())
            .await;
        assert!(matches!(error, Err(GetFileError::Encrypted)));
        for node in &nodes {
            node.shutdown().await.unwrap();
        }
    });
}
