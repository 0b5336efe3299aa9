//! A node keeps its records when its key, its network or its kind of network changes, and does not
//! start without its store.

use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::TryStreamExt as _;
use kad_core::record::KeyValueVersion;
use kad_node::local_store::SetAsideRecord;
use kad_node::{
    Builder, Bytes, Checked, Kind, NetworkId, NetworkKind, Node, Parameters, Record, RecordType,
    RecordTypeId, Rules, SpawnError, UnixTime, testing, topic_key,
};
use kad_store::{
    Backend, Commit, Identity, Limits, MemoryBackend, Pair, Put, Store, StoreError, Table,
};

use super::permanence::cluster;
use super::quorums::start;
use crate::support::{DAY, HOUR, MINUTE, keypair, leases, on_loopback, pass, repair, value_of};

/// A type whose records last as long as the network allows.
struct Note;

impl RecordType for Note {
    const ID: RecordTypeId = RecordTypeId::new(30);

    fn check(&self, _: &[u8], _: &[u8], _: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(UnixTime::NEVER))
    }
}

/// A backend whose process is killed after a number of commits.
struct Killed {
    backend: Arc<MemoryBackend>,
    commits_left: AtomicUsize,
}

impl Backend for Killed {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.backend.get(table, keys)
    }

    fn range(&self, table: Table, range: Range<&[u8]>, n: usize) -> Result<Vec<Pair>, StoreError> {
        self.backend.range(table, range, n)
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.backend.version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let order = Ordering::Relaxed;
        let counted = self
            .commits_left
            .fetch_update(order, order, |left| left.checked_sub(1));
        counted.map_err(|_| StoreError::Closed)?;
        self.backend.commit(commit)
    }
}

/// Stops all nodes, and starts them with changed settings and their stores.
async fn move_all(
    network: &testing::Network,
    nodes: &mut [Node],
    change: impl Fn(Builder) -> Builder,
) {
    for node in &*nodes {
        network.crash(node).await;
    }
    for node in &mut *nodes {
        let change = |builder| change(builder).reassign_store(true);
        *node = network.restart_with(node, change).await.unwrap();
    }
    network.sleep(MINUTE).await;
}

/// The name, version, value and end of each stored pair, and whether it is a tombstone or a lease.
async fn pairs(node: &Node) -> Vec<(Bytes, u64, Bytes, UnixTime, bool, bool)> {
    let records = node.local_store().records(Some(Kind::KeyValue));
    let rows = records.map_ok(|record| {
        let pair = record.entry;
        (
            pair.name,
            pair.version,
            pair.value,
            pair.expires,
            pair.is_deletion,
            record.is_leased,
        )
    });
    rows.try_collect().await.unwrap()
}

async fn set_aside(node: &Node) -> Vec<SetAsideRecord> {
    let records: Vec<_> = node.set_aside().records().try_collect().await.unwrap();
    assert_eq!(
        node.set_aside().count().await.unwrap(),
        records.len() as u64
    );
    records
}

async fn signed_value(node: &Node, owner: kad_node::NodeId, name: &str) -> Option<Bytes> {
    let found = node.signed().get(owner, name).await.unwrap();
    found.map(|record| record.value)
}

#[test]
fn each_kind_of_record_moves_to_another_network_or_is_set_aside_and_returns() {
    testing::run(1, async |network| {
        let builder = cluster().record_type(Note).network("old");
        let mut nodes = start(&network, 2, builder.clone()).await;
        let (node, stranger) = (&nodes[0], &nodes[1]);
        let topic = topic_key("topic");
        for (writer, prefix) in [(node, "own"), (stranger, "other")] {
            let key = |name| format!("{prefix}/{name}");
            writer.put(key("permanent"), "1").await.unwrap();
            writer.put(key("ttl"), "2").ttl(HOUR).await.unwrap();
            writer.put(key("deleted"), "3").await.unwrap();
            writer.delete(key("deleted")).await.unwrap();
            writer.signed().put("profile", prefix).await.unwrap();
            writer.providers().announce(topic).await.unwrap();
        }
        node.signed().put("deleted", "4").await.unwrap();
        node.signed().delete("deleted").await.unwrap();
        let value = stranger.immutable().put("value").await.unwrap().key;
        stranger.records::<Note>().put("note", "5").await.unwrap();
        let before = pairs(node).await;
        assert_eq!(before.len(), 6);

        let stranger = nodes.pop().unwrap();
        network.crash(&stranger).await;
        move_all(&network, &mut nodes, |builder| builder.network("new")).await;
        assert_eq!(pairs(&nodes[0]).await, before);

        // A new node accepts only what is valid in the new network.
        let joiner = start(&network, 1, builder.network("new")).await.remove(0);
        repair(std::slice::from_ref(&joiner)).await;
        assert_eq!(pairs(&joiner).await, before);
        let id = nodes[0].id();
        assert_eq!(signed_value(&joiner, id, "profile").await.unwrap(), "own");
        let deleted = kad_node::signed_key(id, b"deleted");
        let deleted = joiner.signed().get_by_key(deleted).await.unwrap();
        assert!(deleted.unwrap().version().is_some(), "a tombstone");
        assert_eq!(signed_value(&joiner, id, "deleted").await, None);
        assert_eq!(joiner.providers().get(topic).await.unwrap().len(), 1);
        assert!(joiner.immutable().get(value).await.unwrap().is_some());
        assert_eq!(joiner.records::<Note>().get("note").await.unwrap().len(), 1);

        let mut aside = set_aside(&nodes[0]).await;
        aside.sort_by_key(|record| record.kind);
        let kinds = Vec::from_iter(aside.iter().map(|record| record.kind));
        assert_eq!(kinds, [Kind::Signed, Kind::Provider]);
        assert_eq!(aside[0].value.as_deref(), Some(&b"other"[..]));

        network.crash(&joiner).await;
        move_all(&network, &mut nodes, |builder| builder.network("old")).await;
        assert_eq!(set_aside(&nodes[0]).await, []);
        let profile = nodes[0].signed().get(stranger.id(), "profile").quorum(1);
        assert_eq!(profile.await.unwrap().unwrap().value, "other");
    });
}

#[test]
fn the_lease_of_each_writer_outlasts_the_copies_that_other_holders_have_signed() {
    testing::run(2, async |network| {
        let builder = Node::builder().network_kind(NetworkKind::Open);
        let mut nodes = start(&network, 3, builder).await;
        let mut versions = Vec::new();
        for (number, node) in nodes.iter().enumerate() {
            let put = node.put(number.to_string(), "value").wait_for_all();
            versions.push(put.await.unwrap().version);
        }

        move_all(&network, &mut nodes, |builder| builder.network("new")).await;
        repair(&nodes).await;
        pass(&network, 8 * DAY).await;
        for (number, node) in nodes.iter().enumerate() {
            let pair = nodes[0].get(number.to_string()).await.unwrap().unwrap();
            assert_eq!((pair.version, pair.writer), (versions[number], node.id()));
            assert_eq!(leases(node).await.len(), 1);
        }
    });
}

#[test]
fn a_new_key_takes_over_the_leases_whether_it_is_smaller_or_greater_than_the_old_key() {
    for (old, new) in [(1, 2), (2, 1)] {
        testing::run(3, async |network| {
            let builder = Node::builder().network_kind(NetworkKind::Open);
            let holders = start(&network, 2, builder.clone()).await;
            let node = network.start(builder.keypair(keypair(old))).await.unwrap();
            node.put("key", "value").wait_for_all().await.unwrap();
            node.signed().put("name", "mine").republish().await.unwrap();

            let change = |builder: Builder| builder.keypair(keypair(new)).reassign_store(true);
            let node = network.restart_with(&node, change).await.unwrap();
            repair(&holders).await;
            pass(&network, 8 * DAY).await;
            assert_eq!(value_of(&holders[0], "key").await.unwrap(), "value");
            let name = signed_value(&holders[0], node.id(), "name").await;
            assert_eq!(name.unwrap(), "mine");
            assert_eq!(set_aside(&node).await, []);
        });
    }
}

#[test]
fn a_conversion_that_is_killed_after_any_commit_continues_for_any_identity() {
    let identity = |key, name| cluster().keypair(keypair(key)).network(name);
    testing::run(4, async |network| {
        let original = Arc::new(MemoryBackend::default());
        let builder = identity(1, "old").store(original.clone());
        let node = network.start(builder).await.unwrap();
        // The records need two commits, and so do the leases.
        for number in 0..70 {
            let name = number.to_string();
            node.put(&name, "value").await.unwrap();
            let lease = node.signed().put(&name, "mine").ttl(DAY);
            lease.republish().await.unwrap();
        }
        node.delete("0").await.unwrap();
        let foreign = node.signed().put("name", "other").owner(&keypair(9));
        foreign.await.unwrap();
        let before = pairs(&node).await;
        network.crash(&node).await;

        let address = network.address(&node);
        for commits in 0.. {
            let mut has_finished = false;
            for (key, name) in [(2, "new"), (1, "old"), (3, "third")] {
                let backend = Arc::new(MemoryBackend::default());
                for table in Table::ALL {
                    let rows = original.range(table, &[][..]..&[u8::MAX; 80][..], 1025);
                    let row = |(key, value)| kad_store::Change {
                        table,
                        key,
                        value: Some(value),
                    };
                    let changes = &Vec::from_iter(rows.unwrap().into_iter().map(row));
                    let commit = Commit {
                        expected: 0,
                        next: 0,
                        changes,
                    };
                    backend.commit(commit).unwrap();
                }

                let killed = Killed {
                    backend: backend.clone(),
                    commits_left: commits.into(),
                };
                let first = identity(2, "new").store(killed).reassign_store(true);
                match network.spawn_at(address, first).await {
                    Ok(_) => has_finished = true,
                    Err(error) => assert!(matches!(error, SpawnError::Conversion(_)), "{error}"),
                }

                // The old identity needs no flag, as the store has recorded no other.
                let second = identity(key, name).store(backend);
                let second = second.reassign_store(name != "old");
                let node = network.spawn_at(address, second).await.unwrap();
                assert_eq!(pairs(&node).await, before, "{commits} {name}");
                let leases = leases(&node).await;
                let owner = Some(keypair(key).public());
                assert_eq!(leases.len(), 70, "{commits} {name}");
                assert!(leases.iter().all(|lease| lease.author == owner));
                assert_eq!(set_aside(&node).await.len(), usize::from(name != "old"));
            }
            if has_finished {
                assert!(commits >= 3, "{commits}");
                break;
            }
        }
    });
}

#[test]
fn smaller_limits_shorten_ttls_and_set_large_values_aside() {
    testing::run(5, async |network| {
        let mut nodes = start(&network, 1, cluster().record_type(Note)).await;
        let node = &nodes[0];
        node.put("permanent", "1").await.unwrap();
        node.put("week", "2").ttl(7 * DAY).await.unwrap();
        let lease = node.put("lease", "3").ttl(7 * DAY).republish();
        lease.await.unwrap();
        node.signed().put("name", "4").ttl(7 * DAY).await.unwrap();
        node.records::<Note>().put("note", "5").await.unwrap();
        node.put("large", [6; 2000]).await.unwrap();
        let large = node.immutable().put([7; 2000]).ttl(7 * DAY).await.unwrap();

        let small = Parameters::default().with_max_ttl(DAY).with_max_value(1000);
        move_all(&network, &mut nodes, |builder| builder.parameters(small)).await;
        let node = &nodes[0];
        assert_eq!(value_of(node, "week").await.unwrap(), "2");
        assert_eq!(signed_value(node, node.id(), "name").await.unwrap(), "4");
        assert_eq!(node.records::<Note>().get("note").await.unwrap().len(), 1);
        assert_eq!(set_aside(node).await.len(), 2);

        pass(&network, 2 * DAY).await;
        assert_eq!(value_of(node, "week").await, None);
        assert_eq!(value_of(node, "lease").await.unwrap(), "3");
        assert_eq!(value_of(node, "permanent").await.unwrap(), "1");

        let reset = |builder: Builder| builder.parameters(Parameters::default());
        move_all(&network, &mut nodes, reset).await;
        assert_eq!(value_of(&nodes[0], "large").await.unwrap().len(), 2000);
        assert!(nodes[0].immutable().get(large.key).await.unwrap().is_some());
    });
}

#[test]
fn each_holder_leases_the_permanent_pairs_of_a_cluster_that_becomes_open() {
    testing::run(6, async |network| {
        let mut nodes = start(&network, 2, cluster()).await;
        let version = nodes[0].put("permanent", "1").await.unwrap().version;
        nodes[0].put("ttl", "2").ttl(HOUR).await.unwrap();

        let open = |builder: Builder| builder.network_kind(NetworkKind::Open);
        for node in &nodes {
            network.crash(node).await;
        }
        for node in &mut nodes {
            *node = network.restart_with(node, open).await.unwrap();
        }
        let strangers = start(&network, 2, Node::builder()).await;
        repair(&strangers).await;
        assert_eq!(pairs(&strangers[0]).await.len(), 2);
        for node in &nodes {
            assert_eq!(leases(node).await.len(), 1);
        }

        network.crash(&nodes[0]).await;
        pass(&network, 8 * DAY).await;
        network.crash(&nodes[1]).await;
        let pair = strangers[0].get("permanent").quorum(1).await.unwrap();
        assert_eq!(pair.unwrap().version, version);
    });
}

#[test]
fn a_pair_that_has_become_a_lease_is_permanent_again_in_a_cluster() {
    testing::run(6, async |network| {
        let mut node = network.start(cluster()).await.unwrap();
        let version = node.put("permanent", "1").await.unwrap().version;
        for kind in [NetworkKind::Open, NetworkKind::Cluster] {
            let of_kind = |builder: Builder| builder.network_kind(kind);
            node = network.restart_with(&node, of_kind).await.unwrap();
            network.sleep(DAY).await;
            let [lease] = leases(&node).await.try_into().unwrap();
            assert_eq!(lease.expires == UnixTime::NEVER, kind.is_trusted());
        }

        let others = start(&network, 2, cluster()).await;
        repair(&others).await;
        network.sleep(HOUR).await;
        assert_eq!(leases(&node).await, []);
        network.crash(&node).await;
        pass(&network, 9 * DAY).await;
        let pair = others[0].get("permanent").await.unwrap();
        assert_eq!(pair.unwrap().version, version);
    });
}

/// Release 0.6 recorded the new network of a standalone node, and left its records as they were.
#[test]
fn pairs_that_are_signed_for_another_network_than_the_recorded_one_are_carried_over() {
    testing::run(7, async |network| {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("nautilus", &parameters), &parameters);
        let now = network.now();
        let pair = KeyValueVersion {
            key: b"key",
            version: 77,
            issued: now,
            expiry: UnixTime::NEVER,
            end: UnixTime::NEVER,
            value: Some(b"value"),
        };
        let record = Record::key_value(&keypair(2), &pair, &rules, now).unwrap();
        let identity = Identity {
            node: Some(keypair(1).node_id()),
            network: Some(NetworkId::new("shop", &parameters)),
        };

        let backend = Arc::new(MemoryBackend::default());
        let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
        store.put(Put::new(&record)).unwrap();
        store.update_meta(|meta| identity.record(meta)).unwrap();
        store.flush().unwrap();

        // The store is over its limit, and still converts.
        let builder = cluster().keypair(keypair(1)).network("shop").max_storage(1);
        let node = network.start(builder.store(backend)).await.unwrap();
        let found = node.get("key").await.unwrap().unwrap();
        assert_eq!((found.version, found.expires), (77, UnixTime::NEVER));
    });
}

#[tokio::test]
async fn a_used_directory_refuses_an_empty_database_until_the_user_allows_it_once() {
    let directory = tempfile::tempdir().unwrap();
    let run = async |backend: &Arc<MemoryBackend>| {
        // Unlike its memory, this backend is durable.
        let database = Killed {
            backend: backend.clone(),
            commits_left: usize::MAX.into(),
        };
        let builder = on_loopback().data(directory.path()).store(database);
        builder.spawn().await?.shutdown().await.unwrap();
        Ok(())
    };
    let [first, second, third] = [(); 3].map(|()| Arc::new(MemoryBackend::default()));
    run(&first).await.unwrap();
    run(&first).await.unwrap();

    let Err(SpawnError::MissingStore { start_empty, .. }) = run(&second).await else {
        panic!("the node has started without its store");
    };
    assert_eq!(second.version().unwrap(), 0);

    fs::write(start_empty, "").unwrap();
    run(&second).await.unwrap();
    let refused = run(&third).await;
    assert!(matches!(refused, Err(SpawnError::MissingStore { .. })));
}

#[tokio::test]
async fn a_used_directory_keeps_its_key_beside_a_backend_that_is_not_durable() {
    let directory = tempfile::tempdir().unwrap();
    let run = async || {
        let builder = on_loopback().data(directory.path());
        let node = builder.store(MemoryBackend::default()).spawn().await;
        let node = node.unwrap();
        node.shutdown().await.unwrap();
        node.id()
    };
    assert_eq!(run().await, run().await);
}
