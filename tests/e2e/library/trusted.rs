//! Among trusted nodes, pairs and signed records without a TTL are permanent, whatever becomes of their
//! writers and of the clocks.

use std::time::Duration;

use futures::TryStreamExt as _;
use kad_core::record::KeyValueVersion;
use kad_node::pairs::PairsError;
use kad_node::{
    Builder, ModePolicy, NetworkKind, Node, NodeId, Record, Retention, UnixTime, testing,
};
use kad_store::{Limits, MemoryBackend, Put, Store};

use super::quorums::start;
use crate::support::{DAY, HOUR, MINUTE, keypair, leases, pass, repair, value_of, with_k};

const TRUSTED: [NetworkKind; 2] = [NetworkKind::Private, NetworkKind::Cluster];
const YEAR: i64 = 365 * 86_400;

fn of(kind: NetworkKind) -> Builder {
    Node::builder().network_kind(kind)
}

async fn signed(node: &Node, owner: NodeId, name: &str) -> Option<String> {
    let record = node.signed().get(owner, name).await.expect(name)?;
    Some(String::from_utf8(record.value.to_vec()).unwrap())
}

#[test]
fn records_without_a_ttl_outlast_their_writer() {
    for kind in TRUSTED {
        testing::run(1, async |network| {
            let servers = start(&network, 3, of(kind)).await;
            let client = Node::builder().mode(ModePolicy::Client);
            let client = network.start(client).await.unwrap();
            let puts = [
                client.put("key", "value").await,
                client.signed().put("name", "value").await,
                client.signed().put("leased", "value").republish().await,
            ];
            for stored in puts.map(Result::unwrap) {
                assert_eq!(stored.retention, Retention::Permanent);
                assert_eq!(stored.expires, UnixTime::NEVER);
            }
            assert_eq!(leases(&client).await, []);
            network.crash(&client).await;

            network.suspend(1000 * DAY);
            let successor = start(&network, 1, of(kind)).await;
            repair(&successor).await;
            assert_eq!(value_of(&servers[0], "key").await.unwrap(), "value");
            for name in ["name", "leased"] {
                assert_eq!(
                    signed(&servers[1], client.id(), name).await.unwrap(),
                    "value"
                );
            }
        });
    }
}

#[test]
fn no_deleted_record_returns_with_a_republisher_that_was_away_for_a_year() {
    for kind in TRUSTED {
        testing::run(2, async |network| {
            let owner = keypair(9);
            let mut nodes = start(&network, 3, of(kind).signer(owner.clone())).await;
            let put = |node: &Node, name| node.signed().put(name, "value").owner(&owner);
            nodes[0].put("key", "value").wait_for_all().await.unwrap();
            put(&nodes[0], "deleted").wait_for_all().await.unwrap();
            put(&nodes[0], "ended").wait_for_all().await.unwrap();
            put(&nodes[0], "leased")
                .ttl(HOUR)
                .republish()
                .await
                .unwrap();
            network.crash(&nodes[0]).await;

            nodes[1].delete("key").await.unwrap();
            for name in ["deleted", "leased"] {
                nodes[1].signed().delete(name).owner(&owner).await.unwrap();
            }
            let ending = put(&nodes[1], "ended").ttl(MINUTE).await.unwrap();
            assert!(ending.expires <= network.now() + MINUTE);
            assert!(signed(&nodes[2], owner.node_id(), "ended").await.is_some());
            network.suspend(365 * DAY);
            network.sleep(3 * MINUTE).await;

            nodes[0] = network.restart(&nodes[0]).await.unwrap();
            network.sleep(3 * MINUTE).await;
            assert_eq!(value_of(&nodes[0], "key").await, None, "{kind}");
            for name in ["deleted", "ended", "leased"] {
                assert_eq!(
                    signed(&nodes[0], owner.node_id(), name).await,
                    None,
                    "{kind}: {name}"
                );
            }
        });
    }
}

#[test]
fn a_signed_record_with_a_ttl_is_republished_after_a_deletion_and_ends_with_its_writer() {
    testing::run(3, async |network| {
        let nodes = start(&network, 3, of(NetworkKind::Private)).await;
        let records = nodes[0].signed();
        records.delete("state").await.unwrap();
        records
            .put("state", "up")
            .ttl(MINUTE)
            .republish()
            .await
            .unwrap();

        network.sleep(10 * MINUTE).await;
        assert_eq!(
            signed(&nodes[1], nodes[0].id(), "state").await.unwrap(),
            "up"
        );
        network.crash(&nodes[0]).await;
        network.sleep(2 * MINUTE).await;
        assert_eq!(signed(&nodes[1], nodes[0].id(), "state").await, None);
    });
}

#[test]
fn a_private_network_frees_the_space_of_ended_ttls_and_drops_tombstones_on_request() {
    testing::run(4, async |network| {
        let nodes = start(&network, 30, with_k(3).network_kind(NetworkKind::Private)).await;
        for number in 0..10 {
            let key = number.to_string();
            nodes[0].put(&key, "value").wait_for_all().await.unwrap();
            nodes[1].delete(&key).wait_for_all().await.unwrap();
            nodes[2]
                .put(key + "/ttl", "value")
                .ttl(MINUTE)
                .await
                .unwrap();
        }
        repair(&nodes).await;
        pass(&network, 9 * DAY).await;

        let dropped = nodes[3].pairs().drop_tombstones(DAY).await.unwrap();
        assert_eq!(dropped.nodes, 30);
        assert!(dropped.replicas >= 30, "{dropped:?}");

        // After a jump of its clock, a node waits for an hour before it deletes expired records.
        network.sleep(HOUR + 5 * MINUTE).await;
        for node in &nodes {
            let records: Vec<_> = node
                .local_store()
                .records(None)
                .try_collect()
                .await
                .unwrap();
            let storage = node.diagnostics().stats().await.unwrap().storage;
            assert_eq!(storage.counted_bytes, 0, "{records:?} {storage:?}");
        }
    });

    testing::run(4, async |network| {
        let node = start(&network, 1, Node::builder()).await.remove(0);
        let refused = node.pairs().drop_tombstones(DAY).await;
        assert!(
            matches!(refused, Err(PairsError::NotACluster)),
            "{refused:?}"
        );
    });
}

/// The oracle is the last write. Each step sets all clocks, or a random part of them.
#[test]
fn no_clock_blocks_hides_or_revives_a_permanent_pair() {
    const OFFSETS: [i64; 6] = [0, 3600, -3600, YEAR, 20 * YEAR, -YEAR];
    for (seed, kind) in (0..6).zip(TRUSTED.into_iter().cycle()) {
        testing::run(seed, async |network| {
            let mut nodes = start(&network, 3, of(kind)).await;
            let mut expected = None;
            for step in 0..20_u64 {
                let dice = blake3::hash(&(seed * 100 + step).to_be_bytes());
                let dice = dice.as_bytes().map(usize::from);
                for (index, node) in nodes.iter().enumerate() {
                    let die = if dice[0] % 2 == 0 {
                        dice[1]
                    } else {
                        dice[2 + index]
                    };
                    network.set_clock_offset(node, OFFSETS[die % OFFSETS.len()]);
                }
                network.sleep(Duration::from_secs(dice[5] as u64)).await;
                let context = format!("{kind}, seed {seed}, step {step}");
                for node in &nodes {
                    assert_eq!(value_of(node, "key").await, expected, "{context}");
                }

                // One node misses the write.
                let absent = dice[6] % 3;
                network.crash(&nodes[absent]).await;
                let writer = &nodes[(absent + 1 + dice[7] % 2) % 3];
                expected = (dice[8] % 3 != 0).then(|| step.to_string());
                match &expected {
                    Some(value) => writer.put("key", value).await.expect(&context),
                    None => writer.delete("key").await.expect(&context),
                };
                nodes[absent] = network.restart(&nodes[absent]).await.unwrap();
                network.sleep(MINUTE).await;
            }
        });
    }
}

#[test]
fn a_writer_with_a_wrong_clock_dates_a_permanent_pair_by_its_peers() {
    for offset in [YEAR, -YEAR] {
        testing::run(5, async |network| {
            let nodes = start(&network, 3, of(NetworkKind::Cluster)).await;
            network.set_clock_offset(&nodes[0], offset);
            let stored = nodes[0].put("key", "value").await.unwrap();
            let written = UnixTime::from_micros(stored.version);
            let now = network.now();
            assert!((now - MINUTE..now + MINUTE).contains(&written), "{offset}");
        });
    }
}

#[test]
fn a_stranger_blocks_no_key_with_a_permanent_pair_of_the_greatest_version() {
    testing::run(6, async |network| {
        let nodes = start(&network, 5, Node::builder()).await;
        nodes[0].put("key", "old").await.unwrap();

        // The stranger is set up as a trusted node, so its own store takes the pair.
        let pair = KeyValueVersion {
            key: b"key",
            version: u64::MAX,
            issued: network.now(),
            expiry: UnixTime::NEVER,
            end: UnixTime::NEVER,
            value: Some(b"forged"),
        };
        let pair = Record::key_value(&keypair(1), &pair, nodes[0].rules(), network.now()).unwrap();
        let disk = std::sync::Arc::new(MemoryBackend::default());
        let mut store = Store::open(disk.clone(), Limits::default()).unwrap();
        store.put(Put::new(&pair)).unwrap();
        store.flush().unwrap();
        drop(store);
        let stranger = start(&network, 1, of(NetworkKind::Private).store(disk)).await;
        assert_eq!(
            stranger[0].get("key").await.unwrap().unwrap().value,
            "forged"
        );

        let mut changes = nodes[1].watch("key").unwrap();
        changes.next().await.unwrap().unwrap();
        let stored = nodes[2].put("key", "new").await.unwrap();
        for node in &nodes {
            assert_eq!(value_of(node, "key").await.unwrap(), "new");
        }
        let change = changes.next().await.unwrap().unwrap();
        assert_eq!(change.version(), Some(stored.version));
    });
}

/// The records of an open network are those that a private network of release 0.6 has.
#[test]
fn leases_without_a_ttl_and_tombstones_become_permanent_with_their_versions() {
    for kind in TRUSTED {
        testing::run(7, async |network| {
            let open = of(NetworkKind::Open);
            let mut nodes = start(&network, 3, open.clone()).await;
            let mut writer = start(&network, 1, open.mode(ModePolicy::Client))
                .await
                .remove(0);
            let owner = writer.id();
            let pair = writer.put("lease", "value").await.unwrap();
            let record = writer.signed().put("lease", "value").ttl(7 * DAY);
            let record = record.republish().await.unwrap();
            writer
                .put("short", "value")
                .ttl(DAY)
                .republish()
                .await
                .unwrap();
            writer.put("week", "value").ttl(7 * DAY).await.unwrap();
            nodes[2]
                .put("deleted", "value")
                .wait_for_all()
                .await
                .unwrap();
            pass(&network, 5 * DAY).await;
            network.crash(&nodes[2]).await;
            nodes[0].delete("deleted").await.unwrap();

            network.crash(&writer).await;
            for node in &nodes {
                network.crash(node).await;
            }
            let upgrade = |builder: Builder| builder.network_kind(kind);
            nodes[0] = network.restart_with(&nodes[0], upgrade).await.unwrap();
            nodes[1] = network.restart_with(&nodes[1], upgrade).await.unwrap();
            writer = network.restart_with(&writer, upgrade).await.unwrap();
            network.sleep(10 * MINUTE).await;
            let [short] = leases(&writer)
                .await
                .try_into()
                .expect("the other leases end");
            assert_eq!(short.name, "short");

            network.crash(&writer).await;
            pass(&network, 30 * DAY).await;
            nodes[2] = network.restart_with(&nodes[2], upgrade).await.unwrap();
            network.sleep(10 * MINUTE).await;

            let kept = nodes[1].get("lease").await.unwrap().unwrap();
            assert_eq!((kept.version, kept.writer), (pair.version, owner));
            let kept = nodes[1]
                .signed()
                .get(owner, "lease")
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                (kept.version, kept.expires),
                (record.version, UnixTime::NEVER)
            );
            for key in ["short", "week", "deleted"] {
                assert_eq!(value_of(&nodes[2], key).await, None, "{kind}: {key}");
            }
        });
    }
}

#[test]
fn a_permanent_signed_record_becomes_a_lease_of_its_owner_in_an_open_network() {
    testing::run(8, async |network| {
        let mut nodes = start(&network, 3, of(NetworkKind::Private)).await;
        for name in ["kept", "replaced"] {
            nodes[0]
                .signed()
                .put(name, "old")
                .wait_for_all()
                .await
                .unwrap();
        }
        for node in &mut nodes {
            let open = |builder: Builder| builder.network_kind(NetworkKind::Open);
            *node = network.restart_with(node, open).await.unwrap();
        }
        nodes[0].signed().put("replaced", "new").await.unwrap();

        let successors = start(&network, 3, Node::builder()).await;
        network.crash(&nodes[1]).await;
        network.crash(&nodes[2]).await;
        pass(&network, 9 * DAY).await;
        network.crash(&nodes[0]).await;
        for (name, value) in [("kept", "old"), ("replaced", "new")] {
            assert_eq!(
                signed(&successors[0], nodes[0].id(), name).await.unwrap(),
                value
            );
        }
    });
}
