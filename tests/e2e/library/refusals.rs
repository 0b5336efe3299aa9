//! Refused records, as seen by the applications of the sender and the receiver.

use std::time::Duration;

use kad_core::{Key, Kind, Record};
use kad_node::{
    Builder, DenyList, ModePolicy, MutableOptions, Node, NodeError, PutOptions, Refusal, Validator,
    testing,
};

use super::support::eventually;

/// Rejects "bad", and never replaces "final".
struct Strict;

impl Validator for Strict {
    fn admit(&self, record: &Record) -> Result<(), Refusal> {
        match &record.value()[..] {
            b"bad" => Err(Refusal::new("it is a bad word")),
            _ => Ok(()),
        }
    }

    fn may_replace(&self, held: &Record, _: &Record) -> bool {
        held.value() != "final"
    }
}

/// A node that compares its records ten times a second, so that nearly all its requests are for
/// repair.
fn with_fast_repair() -> Builder {
    Node::builder().tune(|config| config.repair_interval = Duration::from_millis(100))
}

#[test]
fn a_node_neither_stores_nor_reads_nor_publishes_what_its_application_refuses() {
    testing::run(1, async |network| {
        let strict = network
            .start(Node::builder().validator(Strict))
            .await
            .unwrap();
        let client = network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        let put = client.put("bad", PutOptions::default()).await;
        assert!(
            matches!(put, Err(NodeError::TooFewCopies { copies, .. }) if copies.copies == 0),
            "{put:?}"
        );
        client.put("good", PutOptions::default()).await.unwrap();
        assert_eq!(strict.stats().await.unwrap().core.refused.denied, 1);

        // A local put fails with the reason, before any peer is asked.
        let sent = strict.stats().await.unwrap().core.requests_sent;
        let put = strict.put("bad", PutOptions::default()).await.unwrap_err();
        assert_eq!(put.to_string(), "this node refuses it: it is a bad word");
        assert_eq!(strict.stats().await.unwrap().core.requests_sent, sent);

        // It does not read such a record from other holders, but a less strict node does.
        let permissive = network.start(Node::builder()).await.unwrap();
        let bad = permissive
            .put("bad", PutOptions::default())
            .await
            .unwrap()
            .key;
        assert_eq!(strict.get(bad).await.unwrap(), None);
        assert_eq!(client.get(bad).await.unwrap().unwrap().bytes, "bad");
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
        let options = MutableOptions::default();
        for value in ["draft", "final"] {
            client
                .put_mutable(owner, b"", value, options)
                .await
                .unwrap();
        }
        let newer = client.put_mutable(owner, b"", "more", options).await;
        assert!(
            matches!(newer, Err(NodeError::TooFewCopies { copies, .. }) if copies.copies == 0),
            "{newer:?}"
        );
        let read = client
            .get_mutable(&owner.public(), b"")
            .await
            .unwrap()
            .unwrap();
        assert_eq!((read.seq, &read.value[..]), (2, &b"final"[..]));
        strict.shutdown().await.unwrap();
    });
}

#[test]
fn repair_leaves_out_what_is_refused_and_asks_for_it_once() {
    testing::run(3, async |network| {
        let permissive = network.start(with_fast_repair()).await.unwrap();
        let mut keys: Vec<Key> = Vec::new();
        for value in ["bad", "listed", "good"] {
            keys.push(
                permissive
                    .put(value, PutOptions::default())
                    .await
                    .unwrap()
                    .key,
            );
        }
        let mut list = DenyList::default();
        list.deny_key(keys[1]);
        list.deny_publisher(permissive.id());
        let strict = network
            .start(with_fast_repair().validator(Strict).deny_list(list))
            .await
            .unwrap();
        let rounds = async |more| {
            let begun = strict.stats().await.unwrap().core.repairs;
            eventually("repair runs", async || {
                strict.stats().await.unwrap().core.repairs > begun + more
            })
            .await;
        };
        eventually("a record is fetched", async || {
            strict.stats().await.unwrap().core.records_pulled > 0
        })
        .await;
        rounds(2).await;
        let stats = strict.stats().await.unwrap();
        assert_eq!((stats.storage.records, stats.core.records_pulled), (1, 1));
        // From now on a round compares the records, but sends no FETCH.
        let sent = stats.core.requests_sent;
        rounds(10).await;
        let stats = (strict.stats().await.unwrap().core, stats.core);
        let rounds = stats.0.repairs - stats.1.repairs;
        let requests = stats.0.requests_sent - sent;
        assert!(
            requests <= 3 * rounds / 2 + 2,
            "{requests} requests in {rounds} rounds"
        );
        assert!(
            permissive
                .holders(keys[0], Kind::Immutable)
                .await
                .unwrap()
                .len()
                == 1
        );
        let denied = strict.get(keys[1]).await;
        assert!(matches!(denied, Err(NodeError::Denied(_))), "{denied:?}");
        let denied = strict
            .get_mutable(&permissive.keypair().public(), b"")
            .await;
        assert!(matches!(denied, Err(NodeError::Denied(_))), "{denied:?}");
        // A new deny list allows it.
        assert_eq!(strict.set_deny_list(DenyList::default()).await.unwrap(), 0);
        eventually("the allowed record is fetched", async || {
            strict.stats().await.unwrap().storage.records == 2
        })
        .await;
        strict.shutdown().await.unwrap();
    });
}

#[test]
fn repair_fetches_once_what_the_application_does_not_choose() {
    testing::run(5, async |network| {
        let permissive = network.start(Node::builder()).await.unwrap();
        let strict = network
            .start(with_fast_repair().validator(Strict))
            .await
            .unwrap();
        let owner = permissive.keypair();
        for value in ["final", "more"] {
            permissive
                .put_mutable(owner, b"", value, MutableOptions::default())
                .await
                .unwrap();
        }
        let rounds = async |more| {
            let begun = strict.stats().await.unwrap().core.repairs;
            eventually("repair runs", async || {
                strict.stats().await.unwrap().core.repairs > begun + more
            })
            .await;
            strict.stats().await.unwrap()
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
fn a_writer_that_exceeds_the_rate_limit_of_its_holders_is_notified() {
    testing::run(4, async |network| {
        let holders = network.start_many(3, Node::builder()).await.unwrap();
        let client = network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        let version = |seq| {
            let mut options = MutableOptions::default();
            options.put = options.put.wait_for_all(true);
            options.seq = Some(seq);
            options
        };
        let write = async |seq: u64| {
            client
                .put_mutable(client.keypair(), b"", seq.to_string(), version(seq))
                .await
        };
        for seq in 1..=16 {
            assert_eq!(write(seq).await.unwrap().replicas(), 3, "version {seq}");
        }
        let rate_limited = write(17).await.unwrap_err();
        assert!(
            matches!(
                rate_limited,
                NodeError::RateLimited {
                    acknowledged: 0,
                    refused: 3
                }
            ),
            "{rate_limited:?}"
        );
        assert!(rate_limited.to_string().contains("write it again"));
        let read = client
            .get_mutable(&client.keypair().public(), b"")
            .await
            .unwrap()
            .unwrap();
        assert_eq!(read.seq, 16);
        for holder in &holders {
            assert_eq!(holder.stats().await.unwrap().core.refused.rate_limited, 1);
        }
        // The rate limit does not apply to the writer's own store.
        let own = &holders[0];
        for seq in 1..=16 {
            own.put_mutable(own.keypair(), b"", "x", version(seq))
                .await
                .unwrap();
        }
        let rate_limited = own.put_mutable(own.keypair(), b"", "x", version(17)).await;
        assert!(
            matches!(
                rate_limited,
                Err(NodeError::RateLimited {
                    acknowledged: 1,
                    refused: 2
                })
            ),
            "{rate_limited:?}"
        );
    });
}
