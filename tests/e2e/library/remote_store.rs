//! A node whose database hangs, loses commits, is far away, or is taken over by another node.

use std::time::{Duration, Instant};

use kad_node::diagnostics::HealthState;
use kad_node::files::PutFileOptions;
use kad_node::files::pins::PinState;
use kad_node::net::WireAddress as _;
use kad_node::{
    AppNode, Builder, Key, Keypair, ModePolicy, NetworkKind, Node, NodeError, SpawnError,
};
use kad_store::{Backend as _, Change, Commit, Limits, Store, StoreError, TAKEOVER_DELAY, Table};
use kad_test_support::remote::{Fault, Remote, rows};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};

use crate::support::apps::{SpawnApp as _, on_loopback, pins, read, with_apps};
use crate::support::{CHUNK, eventually, members, noise};

const SECOND: Duration = Duration::from_secs(1);

fn on(database: &Remote) -> Builder {
    on_loopback()
        .keypair(Keypair::from_secret(&[1; 32]))
        .peer_record(false)
        .store(database.clone())
}

/// A node in client mode, which has only what it pins.
async fn client_of(server: &AppNode, builder: Builder) -> AppNode {
    let node = builder
        .mode(ModePolicy::Client)
        .bootstrap(server.local().address.sockets()[0])
        .spawn_app()
        .await
        .unwrap();
    node.joined().await.unwrap();
    node
}

/// A node on the database, and a peer with a store in memory.
async fn pair(database: &Remote) -> (AppNode, AppNode) {
    let peer = on_loopback()
        .network_kind(NetworkKind::Cluster)
        .peer_record(false);
    let peer = peer.spawn_app().await.unwrap();
    let node = on(database)
        .network_kind(NetworkKind::Cluster)
        .bootstrap(peer.local().address.sockets()[0])
        .spawn_app()
        .await
        .unwrap();
    node.joined().await.unwrap();
    eventually("the peer knows the node", async || {
        !peer.peers().contacts().await.unwrap().is_empty()
    })
    .await;
    (node, peer)
}

async fn put(node: &AppNode, value: &str) -> Key {
    node.immutable()
        .put(value)
        .wait_for_all()
        .await
        .unwrap()
        .key
}

async fn put_many(node: &AppNode, values: usize, ttl: Duration) {
    let values = (0..values).map(|number| number.to_string());
    assert_eq!(
        node.immutable()
            .put_many(values)
            .ttl(ttl)
            .await
            .unwrap()
            .failed,
        0
    );
}

fn bodies(database: &Remote) -> Vec<Change> {
    let is_record =
        |row: &Change| row.table == Table::Bodies && row.value.as_ref().unwrap().len() < 2 * CHUNK;
    rows(&database.connect())
        .into_iter()
        .filter(is_record)
        .collect()
}

async fn within<T>(limit: Duration, what: &str, work: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let result = timeout(limit, work).await.expect(what);
    eprintln!("{what}: {:?}", began.elapsed());
    result
}

#[tokio::test]
async fn a_node_with_a_hanging_database_reads_from_peers_is_unhealthy_and_stops() {
    let database = Remote::default();
    let (node, _peer) = pair(&database).await;
    let key = put(&node, "value").await;
    database.set_fault(Some(Fault::Hangs));
    assert_eq!(
        node.immutable().get(key).await.unwrap().unwrap().bytes,
        "value"
    );
    eventually("the hang is reported", async || {
        node.local_store().error().is_some()
    })
    .await;
    assert_eq!(
        node.diagnostics().health().await.unwrap().state(),
        HealthState::Unhealthy
    );
    within(60 * SECOND, "shutdown", node.shutdown())
        .await
        .unwrap();
    database.set_fault(None);
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_hang_of_a_minute_and_its_end_are_noticed_within_5_s() {
    let database = Remote::default();
    let (node, peer) = pair(&database).await;
    let key = put(&node, "value").await;
    database.set_fault(Some(Fault::Hangs));
    let end = sleep(60 * SECOND);
    let fails = async || node.local_store().error().is_some();
    within(5 * SECOND, "unhealthy", eventually("unhealthy", fails)).await;
    within(SECOND, "get", node.immutable().get(key))
        .await
        .unwrap()
        .unwrap();
    end.await;
    peer.ping(node.local().clone())
        .await
        .expect_err("another node may have the id by now");
    database.set_fault(None);
    within(
        5 * SECOND,
        "healthy",
        eventually("healthy", async || !fails().await),
    )
    .await;
    peer.ping(node.local().clone()).await.unwrap();
    database.set_fault(Some(Fault::Hangs));
    within(SECOND, "first get", node.immutable().get(key))
        .await
        .unwrap()
        .unwrap();
    within(10 * SECOND, "shutdown", node.shutdown())
        .await
        .unwrap();
    database.set_fault(None);
}

#[tokio::test]
async fn a_slow_disk_fails_no_put_and_does_not_hide_the_only_replica() {
    let disk = Remote::default();
    disk.state().is_exclusive = true;
    let node = on(&disk).spawn_app().await.unwrap();
    let key = put(&node, "old").await;
    disk.take_calls();
    disk.set_fault(Some(Fault::Hangs));
    let stall = async {
        sleep(4 * SECOND).await;
        let error = node.local_store().error();
        disk.set_fault(None);
        error
    };
    let (error, found, _) = tokio::join!(stall, node.immutable().get(key), put(&node, "new"));
    assert!(error.is_none(), "{error:?}");
    assert_eq!(found.unwrap().unwrap().bytes, "old");
    assert_eq!(
        disk.take_calls()
            .iter()
            .filter(|call| **call == Some(Table::Bodies))
            .count(),
        1
    );
}

#[tokio::test]
async fn a_slow_database_delays_the_read_of_the_only_replica() {
    let database = Remote::default();
    let node = on(&database).spawn_app().await.unwrap();
    let key = put(&node, "value").await;
    database.set_fault(Some(Fault::Hangs));
    let stall = async {
        eventually("a call is overdue", async || {
            node.local_store().error().is_some()
        })
        .await;
        sleep(SECOND).await;
        database.set_fault(None);
    };
    let ((), found) = tokio::join!(stall, node.immutable().get(key));
    assert_eq!(found.unwrap().unwrap().bytes, "value");
}

#[tokio::test]
async fn a_failing_database_is_not_reported_as_a_missing_record_or_a_missing_peer() {
    let database = Remote::default();
    let node = on(&database).spawn_app().await.unwrap();
    let value = put(&node, "value").await;
    let owner = Keypair::from_secret(&[2; 32]);
    let record = node.signed().put(b"name", "value").owner(&owner);
    record.await.unwrap();
    database.set_fault(Some(Fault::Refuses));
    let check = async || {
        let found = node.immutable().get(value).await;
        assert!(matches!(found, Err(NodeError::Store(_))), "{found:?}");
        let found = node.signed().get(owner.node_id(), b"name").await;
        assert!(matches!(found, Err(NodeError::Store(_))), "{found:?}");
    };
    check().await;
    let stored = node.immutable().put("other").await;
    assert!(matches!(stored, Err(NodeError::Store(_))), "{stored:?}");

    let peer = on_loopback().peer_record(false).spawn_app().await.unwrap();
    node.ping(peer.local().clone()).await.unwrap();
    check().await;
    assert!(
        node.immutable()
            .get(Key::from_bytes([7; 32]))
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn one_commit_beyond_its_time_limit_delays_a_put_with_or_without_a_peer() {
    let databases = [Remote::default(), Remote::default()];
    let sole = on(&databases[0]).spawn_app().await.unwrap();
    let (paired, _peer) = pair(&databases[1]).await;
    let bytes = noise(0, 30 * CHUNK);
    let put = async |node: &AppNode, database: &Remote| {
        database.state().slow_commit = Some(14 * SECOND);
        let put = node
            .pins()
            .put("", &bytes[..], PutFileOptions::default(), drop);
        let key = put.await.unwrap().key;
        assert!(read(node, key).await.unwrap() == bytes);
    };
    tokio::join!(put(&sole, &databases[0]), put(&paired, &databases[1]));
}

#[tokio::test]
async fn a_second_node_is_refused_and_a_node_that_has_lost_its_store_stops() {
    let database = Remote::default();
    let node = on(&database).spawn_app().await.unwrap();
    let second = on(&database.connect()).spawn_app().await;
    assert!(
        matches!(second, Err(SpawnError::Store(StoreError::InUse))),
        "{second:?}"
    );
    let take_over =
        async || Store::claim(database.connect(), Limits::default(), Duration::ZERO).is_ok();
    eventually("the store is taken over", take_over).await;
    within(60 * SECOND, "stopped", node.stopped()).await;
    let error = node.local_store().error();
    assert!(
        matches!(error.as_deref(), Some(StoreError::Fenced)),
        "{error:?}"
    );
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_partitioned_node_is_replaced_within_20_s_and_stops_within_5_s_of_its_return() {
    let database = Remote::default();
    let old = on(&database).spawn_app().await.unwrap();
    let key = put(&old, "value").await;
    database.set_fault(Some(Fault::Hangs));
    let began = Instant::now();
    let new = within(20 * SECOND, "takeover", on(&database.connect()).spawn_app())
        .await
        .unwrap();
    assert!(began.elapsed() >= TAKEOVER_DELAY);
    database.set_fault(None);
    within(5 * SECOND, "the loser stops", old.stopped()).await;
    new.shutdown().await.unwrap();
    let third = within(2 * SECOND, "restart", on(&database).spawn_app())
        .await
        .unwrap();
    assert!(third.immutable().get(key).await.unwrap().is_some());
}

#[tokio::test]
async fn repair_restores_200_records_that_a_failover_has_lost() {
    let database = Remote::default();
    let (node, _peer) = pair(&database).await;
    let standby = database.standby();
    put_many(&node, 200, 3600 * SECOND).await;
    eventually("the records are stored", async || {
        bodies(&database).len() == 200
    })
    .await;
    database.state().database = standby;
    let rebuilt = eventually("rebuilt", async || {
        node.diagnostics().stats().await.unwrap().storage.rebuilds == 1
    });
    within(60 * SECOND, "rebuilt", rebuilt).await;
    eventually("the records are back", async || {
        bodies(&database).len() == 200
    })
    .await;
}

#[tokio::test]
async fn pinned_files_are_checked_and_completed_after_lost_commits() {
    let database = Remote::default();
    let server = on_loopback().spawn_app().await.unwrap();
    // A client fetches nothing by repair.
    let node = client_of(&server, on(&database)).await;
    let bytes = noise(1, 9 * CHUNK);
    node.pins()
        .put("", &bytes[..], PutFileOptions::default(), drop)
        .await
        .unwrap();
    let standby = database.standby();
    let before = bodies(&database);
    let next = standby.version().unwrap();
    let changes = &[Table::Entries, Table::Bodies].map(|table| Change {
        table,
        key: before[0].key.clone(),
        value: None,
    });
    standby
        .commit(Commit {
            expected: next,
            next,
            changes,
        })
        .unwrap();
    eventually("the standby is behind", async || {
        database.version().unwrap() != next
    })
    .await;
    database.state().database = standby;
    let is_complete = async || {
        bodies(&database) == before && matches!(pins(&node).await[0].state, PinState::Pinned)
    };
    eventually("the chunk is back", is_complete).await;
}

#[tokio::test]
async fn an_upload_fails_if_the_database_has_lost_its_first_chunks() {
    let database = Remote::default();
    let node = on(&database).spawn_app().await.unwrap();
    let standby = database.standby();
    let (mut input, reader) = tokio::io::duplex(99 * CHUNK);
    let failover = async {
        input.write_all(&noise(0, 30 * CHUNK)).await.unwrap();
        eventually("chunks are pinned", async || bodies(&database).len() >= 30).await;
        // A heartbeat should notice the loss, and not a write of the upload.
        sleep(SECOND).await;
        database.state().database = standby;
        let has_recovered = async || {
            node.diagnostics().stats().await.unwrap().storage.rebuilds == 1
                && node.local_store().error().is_none()
        };
        eventually("the store recovers", has_recovered).await;
        drop(input);
    };
    let (stored, ()) = tokio::join!(
        node.pins().put("", reader, PutFileOptions::default(), drop),
        failover
    );
    assert!(stored.is_err() && pins(&node).await.is_empty());
}

/// 1,000 values arrive in 16 requests, each of which takes at most three calls. Up to 512 values
/// would be sent one by one, and the size of the batches would then depend on the scheduler.
#[tokio::test]
async fn storing_1000_values_again_takes_at_most_60_calls() {
    let database = Remote::default();
    let node = on(&database).spawn_app().await.unwrap();
    let client = client_of(&node, on_loopback().peer_record(false)).await;
    database.set_fault(Some(Fault::Slow(Duration::from_millis(20))));
    put_many(&client, 1000, 3600 * SECOND).await;
    database.take_calls();
    put_many(&client, 1000, 7200 * SECOND).await;
    let mut calls = database.take_calls();
    // The node looks for incomplete pins meanwhile.
    calls.retain(|call| *call != Some(Table::Meta));
    eprintln!("calls for 1000 values: {}", calls.len());
    assert!(calls.len() <= 60, "{calls:?}");
}

#[tokio::test]
async fn a_pinned_put_reads_no_chunk_few_rows_and_its_entries_in_batches() {
    let database = Remote::default();
    let node = on(&database).spawn_app().await.unwrap();
    database.set_fault(Some(Fault::Slow(Duration::from_millis(20))));
    database.take_calls();
    let file = node
        .pins()
        .put(
            "",
            &noise(0, 400 * CHUNK)[..],
            PutFileOptions::default(),
            drop,
        )
        .await
        .unwrap();
    let calls = database.take_calls();
    let count = |kind| calls.iter().filter(|call| **call == kind).count();
    let [bodies, rows, entries] = [Table::Bodies, Table::Meta, Table::Entries]
        .map(Some)
        .map(count);
    eprintln!(
        "400 chunks: {} commits; reads: {bodies} of bodies, {rows} of rows, {entries} of entries",
        count(None)
    );
    // The last step of an upload reads the index nodes, to republish their chunks by key.
    assert!(bodies as u64 <= file.indexes);
    // Entries are read once for each commit, and once for each of these index nodes.
    assert!(rows < 50 && entries <= count(None) + bodies);
}

#[tokio::test]
async fn a_node_without_a_data_directory_finds_its_peers_pins_and_kind_of_network_in_its_store() {
    let database = Remote::default();
    let (node, peer) = pair(&database).await;
    let file = node
        .pins()
        .put("", &b"pinned"[..], PutFileOptions::default(), drop)
        .await
        .unwrap();
    node.shutdown().await.unwrap();

    let node = on(&database).spawn_app().await.unwrap();
    node.joined().await.unwrap();
    node.shutdown().await.unwrap();
    assert!(kad_node::unstable::Internals::of(&peer).blackhole());

    // Without the recorded kind, a public address would make the network open.
    let node = on(&database)
        .network(kad_node::DEFAULT_NETWORK)
        .external_address("8.8.8.8:4000".parse::<kad_node::Peer>().unwrap())
        .spawn_app()
        .await
        .unwrap();
    assert_eq!(node.diagnostics().network_kind(), NetworkKind::Cluster);
    assert_eq!(pins(&node).await[0].key, file.key);
    assert_eq!(read(&node, file.key).await.unwrap(), b"pinned");
    let is_missed = |problem: &_| {
        matches!(
            problem,
            kad_node::diagnostics::HealthProblem::Unreachable(_)
        )
    };
    eventually("the peer still counts", async || {
        node.diagnostics()
            .health()
            .await
            .unwrap()
            .problems
            .iter()
            .any(is_missed)
    })
    .await;
}

#[tokio::test]
async fn a_store_belongs_to_its_first_node_and_network_until_it_is_reassigned() {
    let folder = tempfile::tempdir().unwrap();
    for base in [
        with_apps(Node::builder()).store(Remote::default()),
        with_apps(Node::builder()).data(folder.path()),
    ] {
        let node = |key| base.clone().keypair(Keypair::from_secret(&[key; 32]));
        let member = |key, network| {
            node(key)
                .network(network)
                .listen("127.0.0.1:0".parse().unwrap())
        };
        let run = async |builder: Builder| {
            Ok::<_, SpawnError>(builder.spawn_app().await?.shutdown().await.unwrap())
        };
        run(node(1).standalone_by_default(Keypair::from_secret(&[9; 32])))
            .await
            .unwrap();
        run(member(1, "first")).await.unwrap();
        assert!(matches!(
            run(member(2, "first")).await,
            Err(SpawnError::Store(StoreError::OtherNode { .. }))
        ));
        assert!(matches!(
            run(member(1, "second")).await,
            Err(SpawnError::Store(StoreError::OtherNetwork { .. }))
        ));
        run(member(2, "second").reassign_store(true)).await.unwrap();
        run(member(2, "second")).await.unwrap();
    }
}

#[tokio::test]
async fn a_member_without_a_data_directory_starts_with_the_members_and_revocations_of_its_store() {
    let builder =
        members::builder(members::join_file("server", true), &[]).store(Remote::default());
    let node = builder.clone().spawn_app().await.unwrap();
    let authority = members::authority();
    let mut ids = Vec::new();
    for name in ["home", "stolen"] {
        let file = node
            .members()
            .add(&authority, name.parse().unwrap(), Default::default())
            .await
            .unwrap();
        ids.push(file.certificate().id());
    }
    node.members()
        .revoke(&authority, &ids[1].into())
        .await
        .unwrap();
    node.shutdown().await.unwrap();
    let node = builder.spawn_app().await.unwrap();
    assert_eq!(node.members().id_of(&"home".parse().unwrap()), Some(ids[0]));
    assert!(node.members().is_revoked(ids[1]));
}

#[tokio::test]
async fn a_member_whose_store_fails_applies_a_revocation() {
    let database = Remote::default();
    let others = members::network(["server", "stolen"]).await;
    let home = members::builder(members::join_file("home", true), &others).store(database.clone());
    let home = home.spawn_app().await.unwrap();
    let [server, stolen] = others;
    eventually("home counts", async || {
        server.cluster().storing_nodes().await.unwrap().len() == 2
    })
    .await;
    // A thief's node would not pass on its revocation.
    assert!(kad_node::unstable::Internals::of(&stolen).blackhole());
    database.set_fault(Some(Fault::Refuses));
    eventually("home answers no peer", async || {
        server.ping(home.local().clone()).await.is_err()
    })
    .await;
    server
        .members()
        .revoke(&members::authority(), &stolen.id().into())
        .await
        .unwrap();
    eventually("home has the revocation", async || {
        home.members().is_revoked(stolen.id())
    })
    .await;
}
