//! A node either leases a record or reports to the caller that it could not.

use std::sync::Arc;
use std::time::Duration;

use kad_core::{Key, Keypair, NetworkId, Parameters, Record, Rules, UnixTime};
use kad_node::testing::{self, Network};
use kad_node::{DEFAULT_NETWORK, ModePolicy, Node, NodeError, topic_key};
use kad_store::{Limits, MIN_COUNTED_BYTES, MemoryBackend, Put, Store};

use crate::support::{DAY, HOUR, eventually_within, pass};

/// A node limited to the given number of its leased records, and another that accepts all records.
async fn pair(network: &Network, own: u64) -> (Node, Node) {
    let other = network.start(Node::builder()).await.unwrap();
    let limited = Node::builder().max_storage(own * MIN_COUNTED_BYTES + 100);
    (network.start(limited).await.unwrap(), other)
}

#[test]
fn a_put_fails_if_its_lease_exceeds_the_limit_even_though_others_stored_it() {
    testing::run(1, async |network| {
        let (node, other) = pair(&network, 1).await;
        let owner = node.keypair().clone();
        let first = node.immutable().put("first").republish().await.unwrap();
        node.immutable().put("first").republish().await.unwrap();
        let full = |outcome: Result<Key, NodeError>| {
            let reason = outcome.as_ref().map_err(NodeError::reason);
            assert!(matches!(reason, Err(NodeError::StoreFull)), "{outcome:?}");
        };
        full(
            node.immutable()
                .put("second")
                .republish()
                .await
                .map(|stored| stored.key),
        );
        let written = node
            .signed()
            .put(b"a", "one")
            .owner(&owner)
            .republish()
            .await;
        full(written.map(|stored| stored.key));
        let deleted = node.signed().delete(b"b").owner(&owner).await;
        full(deleted.map(|stored| stored.key));
        let withdrawn = node.providers().withdraw(first.key).owner(&owner).await;
        full(withdrawn.map(|stored| stored.key));
        // The other nodes still store it, and a put without a local replica succeeds.
        let second = node.immutable().put("second").quorum(1).await.unwrap();
        assert_eq!(second.holders.len(), 1);
        assert_eq!(
            other
                .immutable()
                .get(second.key)
                .await
                .unwrap()
                .unwrap()
                .bytes,
            "second"
        );
    });
}

#[test]
fn a_bulk_put_reports_the_records_that_did_not_fit_the_local_store() {
    testing::run(1, async |network| {
        let (node, _other) = pair(&network, 3).await;
        let mut leased = 0;
        let mut full = 0;
        let values = (0..10).map(|number| format!("value {number}"));
        let result = node
            .immutable()
            .put_many(values)
            .republish()
            .on_outcome(|one| match one.outcome {
                Ok(_) => leased += 1,
                Err(NodeError::StoreFull) => full += 1,
                Err(error) => panic!("{error}"),
            });
        let report = result.await.unwrap();
        assert_eq!((leased, full, report.failed), (3, 7, 7));
        let keys = (0..5).map(|number| Key::from_limbs([number, 0, 0, 0]));
        let mut failed = 0;
        let owner = Keypair::from_secret(&[9; 32]);
        let result = node
            .providers()
            .withdraw_many(keys)
            .owner(&owner)
            .on_outcome(|one| {
                failed += u32::from(matches!(
                    one.outcome.unwrap_err().reason(),
                    NodeError::StoreFull
                ));
            });
        result.await.unwrap();
        assert_eq!(failed, 5, "withdrawals are leased too");
    });
}

/// A backend with leased values that expire at these times, each written an hour before.
fn backend_with_leases(values: &[(&str, UnixTime)]) -> Arc<MemoryBackend> {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new(DEFAULT_NETWORK, &parameters), &parameters);
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
    for &(value, expiry) in values {
        let written = UnixTime::from_secs(expiry.as_secs() - 3600);
        let record = Record::immutable(value.as_bytes(), expiry, &rules, written).unwrap();
        store.set_time(written);
        let put = Put::leased(&record, written + Duration::from_secs(1800));
        assert!(store.put(put).unwrap().is_acknowledgement());
    }
    store.flush().unwrap();
    backend
}

#[test]
fn leased_records_are_republished_after_a_long_outage_or_a_wrong_clock() {
    testing::run(1, async |network| {
        let now = network.now().as_secs();
        let year = 365 * 24 * 3600;
        // Off for a day, and for a year; and written while the clock was eleven years ahead.
        let dates = [now - 3600, now - year, now + 11 * year].map(UnixTime::from_secs);
        let values = ["a day", "a year", "ahead"];
        let stored: Vec<_> = values.into_iter().zip(dates).collect();
        let other = network.start(Node::builder()).await.unwrap();
        let pinner = network
            .start(Node::builder().store(backend_with_leases(&stored)))
            .await
            .unwrap();
        eventually_within(2 * HOUR, "leased records are republished", async || {
            other.diagnostics().stats().await.unwrap().storage.records >= 3
        })
        .await;
        assert_eq!(
            pinner
                .diagnostics()
                .stats()
                .await
                .unwrap()
                .storage
                .leased_bytes,
            3 * MIN_COUNTED_BYTES
        );
        pinner.shutdown().await.unwrap();
        for value in values {
            let key =
                kad_core::record::immutable_key(kad_core::record::Content::PLAIN, value.as_bytes());
            assert_eq!(
                other.immutable().get(key).await.unwrap().unwrap().bytes,
                value
            );
        }
    });
}

/// Returns a reader among three servers, and a further node in this mode.
async fn reader_and_writer(network: &Network, mode: ModePolicy) -> (Node, Node) {
    let mut servers = network.start_many(3, Node::builder()).await.unwrap();
    let writer = network.start(Node::builder().mode(mode)).await.unwrap();
    (servers.remove(0), writer)
}

#[test]
fn a_new_announcement_takes_over_the_lease_whether_or_not_its_writer_is_a_holder() {
    for mode in [ModePolicy::Server, ModePolicy::Client] {
        testing::run(1, async |network| {
            let (reader, writer) = reader_and_writer(&network, mode).await;
            let topic = topic_key("topic");
            let announce = |payload| writer.providers().announce(topic).payload(payload);
            announce("old").ttl(DAY).republish().await.unwrap();
            announce("new").ttl(HOUR).await.unwrap();

            pass(&network, 2 * DAY).await;
            let providers = reader.providers().get(topic).await.unwrap();
            assert_eq!(providers[0].payload, "new", "{mode:?}");
        });
    }
}

#[test]
fn a_record_that_follows_a_deletion_is_not_republished() {
    for mode in [ModePolicy::Server, ModePolicy::Client] {
        testing::run(1, async |network| {
            let (reader, writer) = reader_and_writer(&network, mode).await;
            let topic = topic_key("topic");
            let signed = || writer.signed();
            let providers = || writer.providers();

            signed().put("name", "first").republish().await.unwrap();
            signed().delete("name").await.unwrap();
            signed().put("name", "second").ttl(HOUR).await.unwrap();
            providers().announce(topic).republish().await.unwrap();
            providers().withdraw(topic).await.unwrap();
            providers().announce(topic).ttl(HOUR).await.unwrap();

            // The second version of the signed record lasts as long as the tombstone would have.
            pass(&network, 9 * DAY).await;
            let record = reader.signed().get(writer.id(), "name").await.unwrap();
            assert!(record.is_none(), "{mode:?}: {record:?}");
            let listed = reader.providers().get(topic).await.unwrap();
            assert!(listed.is_empty(), "{mode:?}: {listed:?}");
        });
    }
}
