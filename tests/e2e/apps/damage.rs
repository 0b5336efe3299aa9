//! Slow, damaged and failing databases below a node. A damaged record is detected, served to no
//! peer, and fetched again from the others.
//!
//! Tests of disks and of the threads that call a database run in real time.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kad_core::{Key, Keypair, Kind, UnixTime};
use kad_net::memory::{Conditions, Network};
use kad_node::files::PutFileOptions;
use kad_node::local_store::DenyList;
use kad_node::{AppNode, testing};
use kad_store::{
    Backend, Limits, MemoryBackend, RedbBackend, RedbConfig, SCRUB_PERIOD, Store, StoreError, Table,
};
use kad_test_support::files::flip_below;
use kad_test_support::observed::{self, Call, Observed};

use crate::support::apps::{StartApp as _, app, with_apps};
use crate::support::{HOUR, eventually, with_k};

/// Also the number of nodes, so that each holds every record.
const K: u16 = 4;

/// Requests of peers that wait for the store of a node concurrently.
const MAX_PENDING: usize = 16;

/// Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Repair intervals: one for tests that wait for a repair, and one that never elapses during a
/// test.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);
const LONG_INTERVAL: Duration = Duration::from_secs(3600);

fn keypair(n: u8) -> Keypair {
    Keypair::from_secret(&[n; 32])
}

const fn address(n: u8) -> SocketAddr {
    SocketAddr::new(
        std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, n)),
        4000,
    )
}

/// The nth node in real time, with a database.
async fn node(network: &Network, n: u8, backend: impl Backend, repair: Duration) -> AppNode {
    let transport = network.join(keypair(n).node_id(), address(n));
    let mut builder = with_apps(with_k(K)).tune(move |config| {
        config.repair_interval = repair;
        config.tuning.max_pending_requests = MAX_PENDING;
    });
    if n > 1 {
        builder = builder.bootstrap(address(1));
    }
    let node = builder
        .store(backend)
        .spawn_with(keypair(n), transport)
        .await
        .unwrap();
    if n > 1 {
        node.joined().await.unwrap();
    }
    app(node)
}

/// Three nodes with working stores.
async fn healthy(network: &Network) -> Vec<AppNode> {
    let mut nodes = Vec::new();
    for n in 1..=3 {
        nodes.push(node(network, n, MemoryBackend::default(), SHORT_INTERVAL).await);
    }
    nodes
}

/// Puts a value and waits until a node holds it.
async fn put(nodes: &[AppNode], last: &AppNode, value: &[u8]) -> Key {
    let key = nodes[0]
        .immutable()
        .put(value)
        .wait_for_all()
        .await
        .unwrap()
        .key;
    until_held(&nodes[0], last, key).await;
    key
}

/// Polls until a node reports a replica of the key.
async fn until_held(client: &AppNode, node: &AppNode, key: Key) {
    eventually("the node holds the record", async || {
        holds(client, node, key).await
    })
    .await;
}

/// Polls until a node has found the given number of damaged records.
async fn until_found_damaged(node: &AppNode, records: u64) {
    eventually("the node finds the damage", async || {
        node.diagnostics()
            .stats()
            .await
            .unwrap()
            .storage
            .damage_found
            >= records
    })
    .await;
}

/// Whether a node reports a replica of the key to another.
async fn holds(client: &AppNode, node: &AppNode, key: Key) -> bool {
    let holders = client
        .diagnostics()
        .holders(key, Kind::Immutable)
        .await
        .unwrap();
    holders
        .iter()
        .filter_map(|holder| holder.contact.as_ref())
        .any(|contact| contact.id == node.id())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_damaged_on_disk_is_never_served_and_is_fetched_again() {
    let network = Network::new(1, Conditions::default());
    let nodes = healthy(&network).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("records.redb");
    let open = || RedbBackend::open(&file, &RedbConfig::default()).unwrap();
    let last = node(&network, 4, open(), LONG_INTERVAL).await;
    let value = b"as it was written";
    let key = put(&nodes, &last, value).await;
    last.shutdown().await.unwrap();
    assert_eq!(flip_below(&file, value), 1);

    // This network has no replica that a repair could fetch.
    let empty = Network::new(1, Conditions::default());
    let reader = node(&empty, 1, MemoryBackend::default(), LONG_INTERVAL).await;
    let last = node(&empty, 4, open(), LONG_INTERVAL).await;
    assert!(
        !holds(&reader, &last, key).await,
        "the record is not served"
    );
    until_found_damaged(&last, 1).await;
    let storage = last.diagnostics().stats().await.unwrap().storage;
    assert_eq!((storage.damaged, storage.failures), (1, 0), "{storage:?}");
    last.shutdown().await.unwrap();

    let last = node(&network, 4, open(), SHORT_INTERVAL).await;
    until_held(&nodes[0], &last, key).await;
    last.shutdown().await.unwrap();
    assert_eq!(flip_below(&file, value), 1, "it is on disk as it was");
}

#[test]
fn a_record_damaged_while_the_node_runs_is_fetched_again_when_requested() {
    testing::run(2, async |network| {
        let nodes = network.start_apps(3, with_apps(with_k(K))).await.unwrap();
        let backend = Arc::new(MemoryBackend::default());
        let last = network
            .start_app(with_apps(with_k(K)).store(backend.clone()))
            .await
            .unwrap();
        let key = put(&nodes, &last, b"as it was put").await;
        observed::damage(&backend, key);
        assert!(
            !holds(&nodes[0], &last, key).await,
            "the record is not served"
        );
        until_found_damaged(&last, 1).await;
        network.sleep(2 * HOUR).await;
        assert!(holds(&nodes[0], &last, key).await, "repair restores it");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_finds_a_damaged_chunk_that_is_never_requested_and_repair_restores_it() {
    let network = Network::new(9, Conditions::default());
    let nodes = healthy(&network).await;
    let folder = tempfile::tempdir().unwrap();
    let open =
        || RedbBackend::open(folder.path().join("records.redb"), &RedbConfig::default()).unwrap();
    let last = node(&network, 4, open(), LONG_INTERVAL).await;
    let value = [&b"as it was written"[..], &[0; 20_000]].concat();
    let key = put(&nodes, &last, &value).await;
    last.shutdown().await.unwrap();
    assert_eq!(flip_below(folder.path(), &value), 1);
    let mut store = Store::open(open(), Limits::default()).unwrap();
    store.set_time(UnixTime::system() - SCRUB_PERIOD);
    assert_eq!(
        store.scrub().unwrap().bytes,
        0,
        "the scrub began a month ago"
    );
    drop(store);

    let last = node(&network, 4, open(), SHORT_INTERVAL).await;
    until_found_damaged(&last, 1).await;
    assert!(
        last.diagnostics()
            .stats()
            .await
            .unwrap()
            .storage
            .scrubbed_bytes
            > 20_000
    );
    until_held(&nodes[0], &last, key).await;
}

#[test]
fn republishing_repairing_checking_listing_and_removing_a_pin_touch_no_chunk() {
    testing::run(10, async |network| {
        network.start_apps(3, with_apps(with_k(K))).await.unwrap();
        let touched = Arc::new(AtomicUsize::new(0));
        let counter = touched.clone();
        let before = move |backend: &MemoryBackend, call: Call<'_>| {
            let bodies = match call {
                Call::Get(Table::Bodies, keys) => backend.get(Table::Bodies, keys)?,
                Call::Commit(commit) => commit
                    .changes
                    .iter()
                    .map(|change| change.value.clone())
                    .collect(),
                _ => Vec::new(),
            };
            let chunks = bodies.iter().flatten().filter(|body| body.len() > 10_000);
            counter.fetch_add(chunks.count(), Ordering::Relaxed);
            Ok(())
        };
        let backend = Arc::default();
        let builder = with_apps(with_k(K))
            .store(Observed { backend, before })
            .tune(|config| {
                config.repair_interval = SHORT_INTERVAL;
                config.republish_interval = SHORT_INTERVAL;
            });
        let last = network.start_app(builder).await.unwrap();
        let content = Vec::from_iter((0..150_000_u32).flat_map(u32::to_be_bytes));
        let file = last
            .files()
            .put(&content[..], PutFileOptions::default(), |_| ())
            .await
            .unwrap();
        let pin = async || {
            last.pins().add(file.key, None, |_| ()).await.unwrap();
        };
        pin().await;
        assert!(touched.swap(0, Ordering::Relaxed) > 0);
        let records = last.diagnostics().stats().await.unwrap().storage.records;
        eventually("all records are republished", async || {
            last.diagnostics()
                .stats()
                .await
                .unwrap()
                .core
                .records_republished
                >= records
        })
        .await;
        pin().await;
        last.pins().remove(file.key, None).await.unwrap();
        let pinned = last
            .diagnostics()
            .stats()
            .await
            .unwrap()
            .storage
            .leased_bytes;
        assert_eq!((pinned, touched.load(Ordering::Relaxed)), (0, 0));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_panics_fails_by_itself_and_not_the_node() {
    let network = Network::new(3, Conditions::default());
    let nodes = healthy(&network).await;
    let panicking = Arc::new(Mutex::new(None::<Key>));
    let before = {
        let panicking = panicking.clone();
        move |_: &MemoryBackend, call: Call<'_>| {
            let key = *panicking.lock().unwrap();
            if let (Call::Get(_, keys), Some(key)) = (call, key) {
                let panics = keys.iter().any(|slot| slot.starts_with(&key.to_bytes()));
                assert!(!panics, "a database of others panics");
            }
            Ok(())
        }
    };
    let backend = Arc::default();
    let last = node(&network, 4, Observed { backend, before }, LONG_INTERVAL).await;
    let key = put(&nodes, &last, b"panics").await;
    let other = put(&nodes, &last, b"does not").await;
    *panicking.lock().unwrap() = Some(key);
    // If they were never answered, they would use up the limit of requests that wait for the store.
    for _ in 0..2 * MAX_PENDING {
        assert!(!holds(&nodes[0], &last, key).await, "it cannot be read");
    }
    assert!(
        holds(&nodes[0], &last, other).await,
        "the others are served"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_store_panics() {
    let network = Network::new(4, Conditions::default());
    let nodes = healthy(&network).await;
    let before = |_: &MemoryBackend, call: Call<'_>| {
        if let Call::Commit(commit) = call {
            let has_record = commit
                .changes
                .iter()
                .any(|change| change.table == Table::Bodies);
            assert!(!has_record, "a database of others panics");
        }
        Ok(())
    };
    let backend = Arc::default();
    let last = node(&network, 4, Observed { backend, before }, LONG_INTERVAL).await;
    nodes[0].immutable().put(b"value").quorum(1).await.unwrap();
    tokio::time::timeout(TIMEOUT, last.stopped())
        .await
        .expect("the application learns that the node has stopped");
}

#[test]
fn a_node_starts_without_reading_a_record() {
    testing::run(7, async |network| {
        let backend = Arc::new(MemoryBackend::default());
        let first = network
            .start_app(with_apps(with_k(K)).store(backend.clone()))
            .await
            .unwrap();
        for number in 0..20 {
            first
                .immutable()
                .put(format!("value {number}"))
                .republish()
                .await
                .unwrap();
        }
        first.shutdown().await.unwrap();
        let reads = Arc::new(AtomicUsize::new(0));
        let counter = reads.clone();
        let before = move |_: &MemoryBackend, call: Call<'_>| {
            if matches!(
                call,
                Call::Get(Table::Bodies, _) | Call::Range(Table::Bodies)
            ) {
                counter.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        };
        let observed = Observed { backend, before };
        let again = network
            .restart_with(&first, |builder| builder.store(observed))
            .await
            .unwrap();
        assert_eq!(
            again.diagnostics().stats().await.unwrap().storage.records,
            20
        );
        assert_eq!(reads.load(Ordering::Relaxed), 0);
    });
}

#[tokio::test]
async fn the_database_is_never_called_on_a_thread_of_the_runtime() {
    let network = Network::new(5, Conditions::default());
    let nodes = healthy(&network).await;
    let runtime = std::thread::current().id();
    let before = move |_: &MemoryBackend, _: Call<'_>| {
        assert_ne!(
            std::thread::current().id(),
            runtime,
            "called on the thread of the runtime"
        );
        Ok(())
    };
    let backend = Arc::default();
    let last = node(&network, 4, Observed { backend, before }, LONG_INTERVAL).await;
    last.local_store()
        .set_deny_list(DenyList::default())
        .await
        .unwrap();
    let key = put(&nodes, &last, b"value").await;
    assert!(holds(&nodes[0], &last, key).await);
    let options = PutFileOptions::default();
    let content = vec![7; 400_000];
    let file = last
        .files()
        .put(&content[..], options, |_| ())
        .await
        .unwrap();
    last.pins().add(file.key, None, |_| ()).await.unwrap();
    last.pins().remove(file.key, None).await.unwrap();
    last.shutdown().await.unwrap();
}

/// A slow disk delays requests that need it, but no answer to a PING: here 40 reads have not ended
/// when it comes.
#[tokio::test]
async fn a_ping_is_answered_while_forty_reads_wait_for_the_disk() {
    const READS: usize = 40;
    let network = Network::new(6, Conditions::default());
    let nodes = healthy(&network).await;
    let is_slow = Arc::new(AtomicBool::new(false));
    let (reading, reads) = sync_channel(2 * READS);
    let (end, ended) = sync_channel::<()>(0);
    let slow = is_slow.clone();
    let ended = Mutex::new(ended);
    let before = move |_: &MemoryBackend, call: Call<'_>| {
        if matches!(call, Call::Get(Table::Entries, _)) && slow.load(Ordering::Relaxed) {
            reading.send(()).unwrap();
            // Until the other end is dropped.
            let _ = ended.lock().unwrap().recv();
        }
        Ok::<(), StoreError>(())
    };
    let backend = Arc::default();
    let last = node(&network, 4, Observed { backend, before }, LONG_INTERVAL).await;
    let mut keys = Vec::new();
    for number in 0..READS {
        keys.push(put(&nodes, &last, format!("value {number}").as_bytes()).await);
    }
    is_slow.store(true, Ordering::Relaxed);
    let gets: Vec<_> = keys
        .into_iter()
        .map(|key| {
            tokio::spawn({
                let last = last.clone();
                async move { last.immutable().get(key).await }
            })
        })
        .collect();
    let waiting = tokio::task::spawn_blocking(move || reads.iter().take(READS).count());
    assert_eq!(waiting.await.unwrap(), READS);
    let pinged = nodes[0].ping(last.local().clone()).await;
    pinged.expect("a PING is answered while all reads wait");
    drop(end);
    for get in gets {
        assert!(get.await.unwrap().unwrap().is_some());
    }
}
