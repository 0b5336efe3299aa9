//! Refused records, as seen by the applications of the sender and the receiver.

use std::time::Duration;

use kad_core::{Key, Kind};
use kad_node::local_store::DenyList;
use kad_node::{
    Builder, Decision, Entry, ModePolicy, Node, NodeError, RecordOrigin, Validator, testing,
};

use crate::support::eventually;

/// Rejects "bad".
struct Strict;

impl Validator for Strict {
    async fn validate(&self, entry: &Entry, _: RecordOrigin) -> Decision {
        match &entry.value[..] {
            b"bad" => Decision::refuse("it is a bad word"),
            _ => Decision::Accept,
        }
    }
}

/// A node that compares its records ten times a second, so that nearly all its requests are for
/// repair.
fn with_fast_repair() -> Builder {
    Node::builder().tune(|config| config.repair_interval = Duration::from_millis(100))
}

#[test]
fn a_node_does_not_store_read_or_publish_records_that_its_validator_refuses() {
    testing::run(1, async |network| {
        let strict = network
            .start(Node::builder().validator(Strict))
            .await
            .unwrap();
        let client = network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        let put = client.immutable().put("bad").await;
        assert!(
            matches!(put, Err(NodeError::QuorumNotMet { shortfall, .. }) if shortfall.received == 0),
            "{put:?}"
        );
        client.immutable().put("good").await.unwrap();
        assert_eq!(
            strict
                .diagnostics()
                .stats()
                .await
                .unwrap()
                .core
                .refused
                .denied,
            1
        );

        // A local put fails with the reason, before any peer is asked.
        let sent = strict
            .diagnostics()
            .stats()
            .await
            .unwrap()
            .core
            .requests_sent;
        let put = strict.immutable().put("bad").await.unwrap_err();
        assert_eq!(
            put.to_string(),
            "this node refuses the record: it is a bad word"
        );
        assert_eq!(
            strict
                .diagnostics()
                .stats()
                .await
                .unwrap()
                .core
                .requests_sent,
            sent
        );

        // It does not read such a record from other holders, but a less strict node does.
        let permissive = network.start(Node::builder()).await.unwrap();
        let bad = permissive
            .immutable()
            .put("bad")
            .quorum(1)
            .wait_for_all()
            .await
            .unwrap()
            .key;
        assert_eq!(strict.immutable().get(bad).await.unwrap(), None);
        assert_eq!(
            client.immutable().get(bad).await.unwrap().unwrap().bytes,
            "bad"
        );
        for node in [strict, client, permissive] {
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn a_version_that_the_validator_refuses_does_not_replace_the_stored_one() {
    testing::run(2, async |network| {
        let strict = network
            .start(Node::builder().validator(Strict))
            .await
            .unwrap();
        let client = network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        let owner = client.keypair();
        for value in ["draft", "final"] {
            client
                .signed()
                .put("name", value)
                .owner(owner)
                .await
                .unwrap();
        }
        let newer = client.signed().put("name", "bad").owner(owner).await;
        assert!(
            matches!(newer.as_ref().map_err(NodeError::reason), Err(NodeError::QuorumNotMet { shortfall, .. }) if shortfall.received == 0),
            "{newer:?}"
        );
        let read = client
            .signed()
            .get(owner.node_id(), "name")
            .await
            .unwrap()
            .unwrap();
        assert_eq!(read.value, "final");
        strict.shutdown().await.unwrap();
    });
}

#[test]
fn repair_skips_refused_records_and_requests_them_only_once() {
    testing::run(3, async |network| {
        let permissive = network.start(with_fast_repair()).await.unwrap();
        let mut keys: Vec<Key> = Vec::new();
        for value in ["bad", "listed", "good"] {
            keys.push(permissive.immutable().put(value).await.unwrap().key);
        }
        let mut list = DenyList::default();
        list.deny_key(keys[1]);
        list.deny_publisher(permissive.id());
        let strict = network
            .start(with_fast_repair().validator(Strict).deny_list(list))
            .await
            .unwrap();
        let rounds = async |more| {
            let begun = strict.diagnostics().stats().await.unwrap().core.repairs;
            eventually("repair runs", async || {
                strict.diagnostics().stats().await.unwrap().core.repairs > begun + more
            })
            .await;
        };
        eventually("a record is fetched", async || {
            strict
                .diagnostics()
                .stats()
                .await
                .unwrap()
                .core
                .records_pulled
                > 0
        })
        .await;
        rounds(2).await;
        let stats = strict.diagnostics().stats().await.unwrap();
        assert_eq!((stats.storage.records, stats.core.records_pulled), (1, 1));
        // From now on a round compares the records, but sends no FETCH.
        let sent = stats.core.requests_sent;
        rounds(10).await;
        let stats = (strict.diagnostics().stats().await.unwrap().core, stats.core);
        let rounds = stats.0.repairs - stats.1.repairs;
        let requests = stats.0.requests_sent - sent;
        assert!(
            requests <= 3 * rounds / 2 + 2,
            "{requests} requests in {rounds} rounds"
        );
        assert!(
            permissive
                .diagnostics()
                .holders(keys[0], Kind::Immutable)
                .await
                .unwrap()
                .len()
                == 1
        );
        let denied = strict.immutable().get(keys[1]).await;
        assert!(matches!(denied, Err(NodeError::Denied(_))), "{denied:?}");
        let denied = strict.signed().get(permissive.id(), b"").await;
        assert!(matches!(denied, Err(NodeError::Denied(_))), "{denied:?}");
        // A new deny list allows it.
        assert_eq!(
            strict
                .local_store()
                .set_deny_list(DenyList::default())
                .await
                .unwrap(),
            0
        );
        eventually("the allowed record is fetched", async || {
            strict.diagnostics().stats().await.unwrap().storage.records == 2
        })
        .await;
        strict.shutdown().await.unwrap();
    });
}

#[test]
fn repair_fetches_a_refused_newer_version_only_once() {
    testing::run(5, async |network| {
        let permissive = network.start(Node::builder()).await.unwrap();
        let strict = network
            .start(with_fast_repair().validator(Strict))
            .await
            .unwrap();
        let owner = permissive.keypair();
        for value in ["final", "bad"] {
            permissive
                .signed()
                .put("name", value)
                .owner(owner)
                .quorum(1)
                .wait_for_all()
                .await
                .unwrap();
        }
        let rounds = async |more| {
            let begun = strict.diagnostics().stats().await.unwrap().core.repairs;
            eventually("repair runs", async || {
                strict.diagnostics().stats().await.unwrap().core.repairs > begun + more
            })
            .await;
            strict.diagnostics().stats().await.unwrap()
        };
        let before = rounds(3).await;
        let after = rounds(10).await;
        assert_eq!((after.storage.records, after.core.records_pulled), (1, 0));
        let rounds = after.core.repairs - before.core.repairs;
        let requests = after.core.requests_sent - before.core.requests_sent;
        // A comparison, but no FETCH.
        assert!(
            requests <= 3 * rounds / 2 + 2,
            "{requests} requests in {rounds} rounds"
        );
        strict.shutdown().await.unwrap();
    });
}

#[test]
fn a_signed_record_cannot_take_the_name_of_the_peer_record() {
    testing::run(1, async |network| {
        let node = network.start(Node::builder()).await.unwrap();
        let put = node.signed().put("", "value").await;
        assert!(matches!(put, Err(NodeError::Denied(_))), "{put:?}");
        let deletion = node.signed().delete("").await;
        assert!(
            matches!(deletion, Err(NodeError::Denied(_))),
            "{deletion:?}"
        );
    });
}
