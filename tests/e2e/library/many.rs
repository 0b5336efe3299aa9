//! Many keys in one call.

use std::collections::BTreeMap;

use kad_core::{Key, Keypair};
use kad_node::{Node, NodeError, testing};

#[test]
fn many_values_are_stored_and_read_and_one_that_is_too_large_stops_none() {
    testing::run(1, async |network| {
        let nodes = network.start_many(5, Node::builder()).await.unwrap();
        let mut values: Vec<Vec<u8>> = (0..700_u32).map(|n| n.to_be_bytes().repeat(5)).collect();
        values[300] = vec![0; 270_000];
        values[301] = values[299].clone();
        let mut keys = BTreeMap::new();
        let mut refused = Vec::new();
        let report = nodes[1]
            .immutable()
            .put_many(&values)
            .quorum(5)
            .on_outcome(|one| match one.outcome {
                Ok(stored) => {
                    assert_eq!((stored.replicas.replicas, stored.key), (5, one.key));
                    assert!(keys.insert(one.position, one.key).is_none());
                }
                Err(error) => refused.push((one.position, error)),
            })
            .await
            .unwrap();
        assert_eq!(
            (report.keys, report.failed),
            (700, 1),
            "{:?}",
            refused.last()
        );
        assert!(
            matches!(refused[..], [(300, NodeError::Record(_))]),
            "{refused:?}"
        );
        assert!(
            report.requests < 700,
            "{report:?}: four holders each, one by one"
        );

        let order: Vec<(u64, Key)> = keys.into_iter().collect();
        let missing = Key::default();
        let wanted = order.iter().map(|(_, key)| *key).chain([missing]);
        let mut found = 0;
        let report = nodes[4]
            .immutable()
            .get_many(wanted, |one| match one.outcome.unwrap() {
                Some(value) => {
                    let (position, key) = order[usize::try_from(one.position).unwrap()];
                    assert_eq!(key, one.key);
                    assert_eq!(value.bytes, values[usize::try_from(position).unwrap()]);
                    found += 1;
                }
                None => assert_eq!((one.key, one.position), (missing, 699)),
            })
            .await
            .unwrap();
        assert_eq!((report.keys, report.failed, found), (700, 0, 699));
    });
}

#[test]
fn many_announcements_are_made_and_withdrawn_and_too_few_replicas_are_reported_for_each() {
    testing::run(1, async |network| {
        let nodes = network.start_many(3, Node::builder()).await.unwrap();
        let provider = Keypair::from_secret(&[7; 32]);
        let keys: Vec<Key> = (0..200_u64)
            .map(|n| Key::from_limbs([n << 56, 0, 0, n]))
            .collect();
        let providers = async |key| nodes[2].providers().get(key).await.unwrap();

        let provided = nodes[0]
            .providers()
            .announce_many(keys.iter().copied())
            .owner(&provider)
            .payload(b"here")
            .quorum(3)
            .on_outcome(|one| {
                assert_eq!(one.outcome.unwrap().replicas.replicas, 3);
            });
        assert_eq!(provided.await.unwrap().failed, 0);
        let found = providers(keys[77]).await;
        assert_eq!(found.len(), 1);
        assert_eq!(
            (found[0].public_key, &found[0].payload[..]),
            (provider.public(), &b"here"[..])
        );

        let withdrawn = nodes[1]
            .providers()
            .withdraw_many(keys.iter().copied())
            .owner(&provider)
            .on_outcome(|one| {
                assert!(one.outcome.is_ok());
            });
        assert_eq!(withdrawn.await.unwrap().keys, 200);
        assert!(providers(keys[77]).await.is_empty());

        let mut failures = 0;
        let values = (0..10_u8).map(|n| [n; 3]);
        let report = nodes[0]
            .immutable()
            .put_many(values)
            .quorum(4)
            .on_outcome(|one| {
                let error = one.outcome.unwrap_err();
                assert!(
                    matches!(
                        error,
                        NodeError::QuorumNotMet { shortfall, .. } if (shortfall.received, shortfall.needed) == (3, 4)
                    ),
                    "{error}"
                );
                failures += 1;
            })
            .await
            .unwrap();
        assert_eq!((report.failed, failures), (10, 10));
    });
}

#[test]
fn a_bulk_put_stores_locally_without_contacts_and_fails_after_shutdown() {
    testing::run(1, async |network| {
        let isolated = network.start(Node::builder()).await.unwrap();
        let report = isolated.immutable().put_many(["a", "b"]).on_outcome(|one| {
            assert!(one.outcome.unwrap().local);
        });
        assert_eq!(report.await.unwrap().failed, 0);
        let none: [&str; 0] = [];
        assert_eq!(isolated.immutable().put_many(none).await.unwrap().keys, 0);
        isolated.shutdown().await.unwrap();
        let stopped = isolated.immutable().put_many(["a"]).await;
        assert!(matches!(stopped, Err(NodeError::Stopped)), "{stopped:?}");
    });
}
