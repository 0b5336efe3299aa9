//! Signed records: TTLs, deletions, malicious holders and watches.

use std::sync::Arc;
use std::time::Duration;

use kad_core::record::{put_status, signed_key};
use kad_core::{Keypair, Kind, Verdict};
use kad_node::testing::{self, Network};
use kad_node::{Change, Node, NodeError, Stored};
use kad_store::store::PutRule;

use crate::support::{MINUTE, with_k};

/// Claims to hold a later version than was ever written.
fn malicious_rule() -> PutRule {
    Arc::new(|held, record, expected| match record.kind() {
        Kind::Signed => Verdict::Conflict { current: u64::MAX },
        _ => put_status(held, record, expected),
    })
}

/// `count` nodes with 8 replicas per record. The last `malicious` of them lie.
async fn nodes(network: &Network, count: u8, malicious: u8) -> Vec<Node> {
    nodes_with(network, count, malicious, &malicious_rule()).await
}

/// `count` nodes with 8 replicas per record. The last `faulty` nodes use `put_rule`.
async fn nodes_with(network: &Network, count: u8, faulty: u8, put_rule: &PutRule) -> Vec<Node> {
    let mut nodes = Vec::new();
    for number in 0..count {
        // With these keys, the faulty nodes are holders of the records that the tests write.
        let mut builder = with_k(8).keypair(Keypair::from_secret(&[number + 1; 32]));
        if number >= count - faulty {
            builder = builder.put_rule(put_rule.clone());
        }
        nodes.push(network.start(builder).await.unwrap());
    }
    nodes
}

fn refusals(stored: &Stored) -> u16 {
    let count = stored.replicas;
    count.full + count.key_full + count.failing + count.refusing
}

fn written(change: Option<Result<Change, NodeError>>) -> (u64, Vec<u8>) {
    match change {
        Some(Ok(Change::Written(record))) => (record.version, record.value.to_vec()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn one_lying_holder_blocks_no_writes() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 1).await;
        let owner = Keypair::from_secret(&[99; 32]);
        let mut version = 0;
        for _ in 0..4 {
            let stored = nodes[2]
                .signed()
                .put(b"a", "a value")
                .owner(&owner)
                .expected(version)
                .await
                .unwrap();
            assert!(
                stored.version > version && refusals(&stored) == 1,
                "{stored:?}"
            );
            version = stored.version;
        }
        let stored = nodes[3]
            .signed()
            .put(b"a", "another")
            .owner(&owner)
            .wait_for_all()
            .await
            .unwrap();
        assert!(
            stored.version > version && refusals(&stored) == 1,
            "{stored:?}"
        );
    });
}

#[test]
fn a_conditional_write_fails_only_if_most_holders_report_a_conflict() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 3).await;
        let stored = nodes[2]
            .signed()
            .put(b"a", "a value")
            .owner(&Keypair::from_secret(&[98; 32]))
            .expected(0)
            .await
            .unwrap();
        assert_eq!(refusals(&stored), 3);
    });

    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 5).await;
        let owner = Keypair::from_secret(&[98; 32]);
        let result = nodes[2]
            .signed()
            .put(b"a", "a value")
            .owner(&owner)
            .expected(0)
            .await;
        assert!(
            matches!(&result, Err(NodeError::Unconfirmed(reason)) if matches!(**reason, NodeError::Conflict { current: Some(u64::MAX) })),
            "{result:?}"
        );
    });
}

#[test]
fn holders_that_have_missed_a_version_cause_no_conflict() {
    testing::run(1, async |network| {
        let misses_the_second: PutRule =
            Arc::new(
                |held, record, expected| match (record.kind(), record.version()) {
                    (Kind::Signed, 2) => Verdict::Failed,
                    _ => put_status(held, record, expected),
                },
            );
        let nodes = nodes_with(&network, 9, 4, &misses_the_second).await;
        let owner = Keypair::from_secret(&[92; 32]);
        for (version, value) in [(1, "first"), (2, "second")] {
            nodes[1]
                .signed()
                .put(b"a", value)
                .owner(&owner)
                .wait_for_all()
                .version(version)
                .await
                .unwrap();
        }
        let third = nodes[2]
            .signed()
            .put(b"a", "third")
            .owner(&owner)
            .expected(2)
            .version(3)
            .await;
        let third = third.unwrap();
        assert_eq!((third.version, refusals(&third)), (3, 0), "{third:?}");
    });
}

#[test]
fn a_write_that_expects_a_version_that_was_never_written_is_a_conflict() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 0).await;
        let owner = Keypair::from_secret(&[91; 32]);
        for version in 0..2 {
            let early = nodes[1]
                .signed()
                .put(b"a", "early")
                .owner(&owner)
                .expected(5)
                .await;
            let is_conflict = matches!(early, Err(NodeError::Conflict { current }) if current.unwrap_or(0) == version);
            assert!(is_conflict, "{early:?}");
            let next = nodes[2]
                .signed()
                .put(b"a", "next")
                .owner(&owner)
                .expected(version)
                .version(version + 1)
                .await;
            assert_eq!(next.unwrap().version, version + 1);
        }
    });
}

#[test]
fn a_write_that_expects_an_expired_version_is_a_conflict() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 0).await;
        let owner = Keypair::from_secret(&[90; 32]);
        let ttl = Duration::from_secs(3);
        nodes[1]
            .signed()
            .put(b"a", "brief")
            .owner(&owner)
            .ttl(ttl)
            .version(5)
            .await
            .unwrap();
        network.sleep(ttl).await;
        let expired = nodes[1].signed().get(owner.node_id(), b"a").await;
        assert_eq!(expired.unwrap(), None);
        let late = nodes[1]
            .signed()
            .put(b"a", "late")
            .owner(&owner)
            .expected(5)
            .await;
        assert!(
            matches!(late, Err(NodeError::Conflict { current: None })),
            "{late:?}"
        );
        // A node that has never seen version 5 takes its clock.
        let again = nodes[2].signed().put(b"a", "again").owner(&owner).await;
        assert_eq!(again.unwrap().version / 1_000_000, network.now().as_secs());
    });
}

#[test]
fn a_node_that_has_not_joined_does_not_claim_that_a_record_is_missing() {
    testing::run(1, async |network| {
        let absent = std::net::SocketAddr::from(([11, 99, 0, 1], 4000));
        let node = network.start(with_k(8).bootstrap(absent)).await.unwrap();
        let owner = Keypair::from_secret(&[89; 32]);
        let read = node.signed().get(owner.node_id(), b"a").await;
        assert!(
            matches!(read, Err(NodeError::QuorumNotMet { .. })),
            "{read:?}"
        );
        let alone = node
            .signed()
            .put(b"a", "a value")
            .owner(&owner)
            .expected(3)
            .await;
        assert!(
            matches!(alone, Err(NodeError::QuorumNotMet { .. })),
            "{alone:?}"
        );
    });
}

#[test]
fn a_version_lives_at_least_as_long_as_the_one_that_it_replaces() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 0).await;
        let owner = Keypair::from_secret(&[97; 32]);
        let hours = |hours: u64| Duration::from_secs(3600 * hours);
        let first = nodes[1]
            .signed()
            .put(b"a", "long")
            .owner(&owner)
            .ttl(hours(48))
            .await
            .unwrap();
        let second = nodes[2]
            .signed()
            .put(b"a", "short")
            .owner(&owner)
            .ttl(hours(1))
            .await
            .unwrap();
        assert_eq!(second.expires, first.expires);
        let third = nodes[3]
            .signed()
            .put(b"a", "longer")
            .owner(&owner)
            .ttl(hours(96))
            .await
            .unwrap();
        assert!(third.expires > second.expires);
        let deleted = nodes[4].signed().delete(b"a").owner(&owner).await.unwrap();
        assert_eq!(
            nodes[5].signed().get(owner.node_id(), b"a").await.unwrap(),
            None
        );
        let rewritten = nodes[6]
            .signed()
            .put(b"a", "anew")
            .owner(&owner)
            .ttl(hours(1))
            .await
            .unwrap();
        assert!(
            rewritten.version > deleted.version,
            "a deletion is a version"
        );
        assert!(
            rewritten.expires >= deleted.expires,
            "or what was deleted would come back after it"
        );
    });
}

#[test]
fn the_first_node_of_a_network_writes_and_reads_versions_alone() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 1, 0).await;
        let owner = Keypair::from_secret(&[94; 32]);
        for version in 0..3 {
            let stored = nodes[0]
                .signed()
                .put(b"a", "a value")
                .owner(&owner)
                .expected(version)
                .version(version + 1)
                .await
                .unwrap();
            assert_eq!((stored.version, stored.replicas.replicas), (version + 1, 1));
        }
        let conflict = nodes[0]
            .signed()
            .put(b"a", "late")
            .owner(&owner)
            .expected(1)
            .await;
        assert!(
            matches!(conflict, Err(NodeError::Conflict { current: Some(3) })),
            "{conflict:?}"
        );
        assert_eq!(
            nodes[0]
                .signed()
                .get(owner.node_id(), b"a")
                .await
                .unwrap()
                .unwrap()
                .version,
            3
        );
    });
}

#[test]
fn records_of_a_denied_publisher_are_not_read_from_the_cache() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 0).await;
        let owner = Keypair::from_secret(&[93; 32]);
        let key = signed_key(owner.node_id(), b"a");
        nodes[1]
            .signed()
            .put(b"a", "a value")
            .owner(&owner)
            .await
            .unwrap();
        let mut watch = nodes[2].signed().watch_by_key(key);
        assert_eq!(written(watch.next().await).1, b"a value");
        let list = format!("publisher {}", owner.public()).parse().unwrap();
        nodes[2].local_store().set_deny_list(list).await.unwrap();
        let denied = nodes[2].signed().get(owner.node_id(), b"a").await;
        assert!(matches!(denied, Err(NodeError::Denied(_))), "{denied:?}");
        let mut watch = nodes[2].signed().watch_by_key(key);
        let nothing = tokio::time::timeout(MINUTE, watch.next()).await;
        assert!(nothing.is_err(), "{nothing:?}");
    });
}

#[test]
fn a_watch_reports_the_current_version_and_then_each_change_in_order() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 0).await;
        let owner = Keypair::from_secret(&[96; 32]);
        let key = signed_key(owner.node_id(), b"a");
        let mut watch = nodes[7].signed().watch_by_key(key);
        let put = |version, value: &'static str| {
            nodes[1]
                .signed()
                .put(b"a", value)
                .owner(&owner)
                .version(version)
        };
        put(1, "one").await.unwrap();
        assert_eq!(written(watch.next().await), (1, b"one".to_vec()));
        put(2, "two").await.unwrap();
        assert_eq!(written(watch.next().await), (2, b"two".to_vec()));
        nodes[2]
            .signed()
            .delete(b"a")
            .owner(&owner)
            .version(3)
            .await
            .unwrap();
        assert_eq!(
            watch.next().await.unwrap().unwrap(),
            Change::Deleted { version: 3 }
        );
        put(4, "four").await.unwrap();
        assert_eq!(written(watch.next().await), (4, b"four".to_vec()));

        let mut late = nodes[5].signed().watch_by_key(key).after(4);
        let mut slow = nodes[6].signed().watch_by_key(key);
        put(5, "five").await.unwrap();
        put(6, "six").await.unwrap();
        let (version, _) = written(late.next().await);
        assert!(version > 4, "versions that the caller has are not reported");
        assert_eq!(
            written(slow.next().await),
            (6, b"six".to_vec()),
            "the newest, not all in between"
        );

        nodes[7].shutdown().await.unwrap();
        assert!(watch.next().await.is_none(), "the node has stopped");
    });
}

#[test]
fn a_worker_that_returns_after_its_record_has_expired_is_seen_by_readers_and_watches() {
    testing::run(1, async |network| {
        let nodes = nodes(&network, 9, 0).await;
        let key = signed_key(nodes[1].id(), b"a");
        let mut watch = nodes[7].signed().watch_by_key(key);
        let mut next = async || {
            tokio::time::timeout(2 * MINUTE, watch.next())
                .await
                .unwrap()
        };
        let mut worker = nodes[1].clone();
        // A caller's own number may be lower than that of the expired version.
        for version in [None, None, Some(1)] {
            let version = worker
                .signed()
                .put(b"a", "up")
                .ttl(MINUTE)
                .version(version)
                .await
                .unwrap()
                .version;
            assert_eq!(written(next().await).0, version);
            let read = nodes[2].signed().get(worker.id(), b"a").await;
            assert_eq!(read.unwrap().unwrap().version, version);

            network.crash(&worker).await;
            assert_eq!(next().await.unwrap().unwrap(), Change::Expired { version });
            worker = network.restart(&worker).await.unwrap();
        }
    });
}
