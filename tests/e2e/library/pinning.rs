//! A node either pins a record or reports to the caller that it could not.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kad_core::raw::Config;
use kad_core::{Key, Keypair, NetworkId, Parameters, Record, Rules, UnixTime};
use kad_net::memory::{Conditions, Network};
use kad_node::{DEFAULT_NETWORK, MutableOptions, Node, NodeError, PutOptions};
use kad_store::{Limits, MIN_COUNTED_BYTES, MemoryBackend, Put, Store};

const PIN: fn() -> PutOptions = || PutOptions::default().pin(true);

async fn node(network: &Network, n: u8, limits: Limits) -> Node<SocketAddr> {
    let keypair = Keypair::from_secret(&[n; 32]);
    let address = SocketAddr::from(([8, 8, n, 1], 4000));
    let transport = network.join(keypair.node_id(), address);
    let mut builder = Node::builder();
    if n > 1 {
        builder = builder.bootstrap(SocketAddr::from(([8, 8, 1, 1], 4000)));
    }
    let node = builder.limits(limits).spawn_with(keypair, transport);
    let node = node.await.unwrap();
    if n > 1 {
        node.joined().await.unwrap();
    }
    node
}

/// A node limited to the given number of its own records, and another that accepts all records.
async fn pair(own: u64) -> (Node<SocketAddr>, Node<SocketAddr>) {
    let network = Network::new(1, Conditions::default());
    let other = node(&network, 1, Limits::default()).await;
    let limits = Limits {
        max_bytes: own * MIN_COUNTED_BYTES + 100,
        ..Limits::default()
    };
    (node(&network, 2, limits).await, other)
}

#[tokio::test]
async fn a_put_fails_if_its_pin_exceeds_the_limit_even_though_others_stored_it() {
    let (node, other) = pair(1).await;
    let owner = Keypair::from_secret(&[9; 32]);
    let first = node.put("first", PIN()).await.unwrap();
    node.put("first", PIN()).await.unwrap();
    let full = |outcome: Result<Key, NodeError>| {
        assert!(matches!(outcome, Err(NodeError::StoreFull)), "{outcome:?}");
    };
    full(node.put("second", PIN()).await.map(|stored| stored.key));
    let mut version = MutableOptions::default();
    version.put = PIN();
    let written = node.put_mutable(&owner, b"a", "one", version).await;
    full(written.map(|stored| stored.key));
    let deleted = node
        .delete_mutable(&owner, b"b", MutableOptions::default())
        .await;
    full(deleted.map(|stored| stored.key));
    let withdrawn = node.stop_providing(&owner, first.key).await;
    full(withdrawn.map(|stored| stored.key));
    // The other nodes still store it, and a put without a local replica succeeds.
    let second = node.put("second", PutOptions::default()).await.unwrap();
    assert_eq!(second.holders.len(), 1);
    assert_eq!(
        other.get(second.key).await.unwrap().unwrap().bytes,
        "second"
    );
}

#[tokio::test]
async fn a_bulk_put_reports_the_records_that_did_not_fit_the_local_store() {
    let (node, _other) = pair(3).await;
    let mut pinned = 0;
    let mut full = 0;
    let values = (0..10).map(|number| format!("value {number}"));
    let result = node.put_many(values, PIN(), |one| match one.outcome {
        Ok(_) => pinned += 1,
        Err(NodeError::StoreFull) => full += 1,
        Err(error) => panic!("{error}"),
    });
    let report = result.await.unwrap();
    assert_eq!((pinned, full, report.failed), (3, 7, 7));
    let keys = (0..5).map(|number| Key::from_limbs([number, 0, 0, 0]));
    let mut failed = 0;
    let owner = Keypair::from_secret(&[9; 32]);
    let result = node.stop_providing_many(&owner, keys, |one| {
        failed += u32::from(matches!(one.outcome, Err(NodeError::StoreFull)));
    });
    result.await.unwrap();
    assert_eq!(failed, 5, "withdrawals are pinned too");
}

/// A backend with pinned values that expire at these times, each written an hour before.
fn backend_with_pins(values: &[(&str, UnixTime)]) -> Arc<MemoryBackend> {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new(DEFAULT_NETWORK, &parameters), &parameters);
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
    for &(value, expiry) in values {
        let written = UnixTime::from_secs(expiry.as_secs() - 3600);
        let record = Record::immutable(value.as_bytes(), expiry, &rules, written).unwrap();
        store.set_time(written);
        let put = Put::pinned(&record, written + Duration::from_secs(1800));
        assert!(store.put(put).unwrap().is_acknowledgement());
    }
    store.flush().unwrap();
    backend
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinned_records_are_republished_after_a_long_outage_or_a_wrong_clock() {
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let year = 365 * 24 * 3600;
    // Off for a day, and for a year; and written while the clock was eleven years ahead.
    let dates = [now - 3600, now - year, now + 11 * year].map(UnixTime::from_secs);
    let values = ["a day", "a year", "ahead"];
    let stored: Vec<_> = values.into_iter().zip(dates).collect();
    let network = Network::new(1, Conditions::default());
    let other = node(&network, 1, Limits::default()).await;
    let keypair = Keypair::from_secret(&[2; 32]);
    let transport = network.join(keypair.node_id(), SocketAddr::from(([8, 8, 2, 1], 4000)));
    let mut config = Config::default();
    // Expire and republish every second.
    config.repair_interval = Duration::from_secs(1);
    let pinner = Node::builder()
        .config(config)
        .bootstrap(SocketAddr::from(([8, 8, 1, 1], 4000)))
        .store(backend_with_pins(&stored))
        .spawn_with(keypair, transport)
        .await
        .unwrap();
    let published = async { while other.stats().await.unwrap().storage.records < 3 {} };
    tokio::time::timeout(Duration::from_secs(60), published)
        .await
        .expect("pinned records are republished");
    assert_eq!(
        pinner.stats().await.unwrap().storage.pinned_bytes,
        3 * MIN_COUNTED_BYTES
    );
    pinner.shutdown().await.unwrap();
    for value in values {
        let key =
            kad_core::record::immutable_key(kad_core::record::Content::PLAIN, value.as_bytes());
        assert_eq!(other.get(key).await.unwrap().unwrap().bytes, value);
    }
}
