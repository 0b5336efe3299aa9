//! A successor lasts for as long as the versions that it has replaced, whatever its own TTL.

use kad_core::record::{KeyValueVersion, MAX_CLOCK_SKEW, SignedVersion, Terms};
use kad_core::{Announcement, Verdict};
use kad_node::testing;
use kad_node::unstable::gateway;
use kad_node::{Kind, NetworkKind, Node, Record, RecordType as _, topic_key};

use super::horizons::{
    HORIZON, Notes, SALT, Stranger, YEAR, note, notes, of_kind, open, owner, profile, signed,
};
use super::quorums::start;
use crate::support::{DAY, HOUR, MINUTE, keypair, pass, repair, replicas, value_of};

#[test]
fn no_version_returns_after_a_shorter_successor_even_if_all_holders_are_replaced() {
    for kind in [NetworkKind::Open, NetworkKind::Private] {
        testing::run(1, async |network| {
            let holders = start(&network, 4, of_kind(kind)).await;
            let writer = &holders[0];
            let topic = topic_key("service");
            let mut replaced = Vec::new();
            for (version, ttl) in [(1, 5 * DAY), (2, HOUR)] {
                let record = signed(writer, Some("me"), ttl, Terms::default());
                let key = writer.put_record(record).await.unwrap().key;
                writer.providers().announce(topic).ttl(ttl).await.unwrap();
                let value = note("ann", version, network.now() + ttl, "hello");
                writer
                    .records::<Notes<false>>()
                    .put("wall", value)
                    .await
                    .unwrap();

                let typed = Kind::Application(Notes::<false>::ID);
                for (key, kind) in [
                    (key, Kind::Signed),
                    (topic, Kind::Provider),
                    (topic_key("wall"), typed),
                ] {
                    replaced.extend(gateway::get(writer, key, kind).await.unwrap());
                }
                network.sleep(MINUTE).await;
            }
            replaced.truncate(3);

            pass(&network, DAY).await;
            let successors = start(&network, 4, of_kind(kind)).await;
            repair(&successors).await;
            for holder in &holders {
                holder.shutdown().await.unwrap();
            }
            pass(&network, 3 * DAY).await;

            for record in &replaced {
                let verdicts = Stranger::new(&network)
                    .store(&successors, record, false)
                    .await;
                assert!(
                    !verdicts.iter().any(Verdict::is_acknowledgement),
                    "{record:?}"
                );
            }
            assert_eq!(profile(&successors[0]).await, None);
            assert!(
                successors[0]
                    .providers()
                    .get(topic)
                    .await
                    .unwrap()
                    .is_empty()
            );
            assert!(notes::<false>(&successors[0]).await.is_empty());

            pass(&network, 2 * DAY).await;
            for record in &replaced {
                assert_eq!(replicas(&successors, record.key()).await, 0, "{record:?}");
            }
        });
    }
}

#[test]
fn the_winner_outlasts_a_concurrent_version_that_arrives_after_it() {
    testing::run(2, async |network| {
        let nodes = start(&network, 4, open()).await;
        let loser = signed(&nodes[0], Some("long"), 5 * DAY, Terms::default());
        network.sleep(MINUTE).await;
        let winner = signed(&nodes[0], Some("short"), HOUR, Terms::default());
        nodes[0].put_record(winner).await.unwrap();
        for _ in 0..2 {
            nodes[1]
                .put_record(loser.clone())
                .wait_for_all()
                .await
                .unwrap_err();
            pass(&network, DAY).await;
        }
        assert_eq!(profile(&nodes[2]).await, None);
    });
}

#[test]
fn a_trusted_holder_keeps_a_marker_until_the_horizon_or_for_good() {
    for horizon in [Some(YEAR), None] {
        testing::run(3, async |network| {
            let nodes = start(&network, 3, of_kind(NetworkKind::Cluster)).await;
            let put = nodes[0].signed().put(SALT, "first").owner(&owner());
            let key = put.horizon(horizon).await.unwrap().key;
            let [first] = gateway::get(&nodes[0], key, Kind::Signed)
                .await
                .unwrap()
                .items
                .try_into()
                .unwrap();
            network.sleep(MINUTE).await;
            let successor = signed(&nodes[0], Some("brief"), HOUR, Terms::default());
            nodes[1].put_record(successor).await.unwrap();

            network.suspend(YEAR - DAY);
            nodes[2].put_record(first).await.unwrap_err();
            assert_eq!(profile(&nodes[2]).await, None);

            // The record counts as absent for a swap too.
            pass(&network, 2 * DAY).await;
            assert_eq!(
                replicas(&nodes, key).await,
                if horizon.is_some() { 0 } else { 3 }
            );
            let put = nodes[0].signed().put(SALT, "again").owner(&owner());
            put.expected(0).await.unwrap();
        });
    }
}

#[test]
fn a_replayed_marker_hides_nothing_that_was_written_after_its_end() {
    testing::run(6, async |network| {
        let nodes = start(&network, 5, open()).await;
        let ended = signed(&nodes[0], Some("old"), HOUR, Terms::default());
        let value = note("ann", 0, network.now() + HOUR, "online");
        let status = Record::typed(
            Notes::<false>::ID,
            b"wall",
            value.as_bytes(),
            nodes[0].rules(),
            network.now(),
        );
        pass(&network, DAY).await;

        // The versions start again, or the type has none. This value sorts before the old value.
        let put = nodes[0].signed().put(SALT, "new").owner(&owner());
        put.version(1).ttl(DAY).await.unwrap();
        let value = format!("ann 0 0{} away", (network.now() + DAY).as_secs());
        nodes[0]
            .records::<Notes<false>>()
            .put("wall", value)
            .await
            .unwrap();

        let newcomers = start(&network, 1, open()).await;
        for record in [ended, status.unwrap()] {
            let marker = record.with_expiry(network.now() + DAY);
            let stranger = Stranger::new(&network);
            stranger.store(&newcomers, &marker, false).await;
            let verdicts = stranger.store(&nodes, &marker, false).await;
            assert!(
                !verdicts.iter().any(Verdict::is_acknowledgement),
                "{verdicts:?}"
            );
        }
        assert_eq!(profile(&newcomers[0]).await.unwrap(), "new");
        assert_eq!(notes::<false>(&newcomers[0]).await, ["away"]);
    });
}

/// The marker beats the long version, that beats the restarted version, and that beats the marker.
#[test]
fn holders_agree_again_after_an_owner_has_restarted_its_versions_below_a_valid_version() {
    for seed in 0..5 {
        testing::run(seed, async |network| {
            let nodes = start(&network, 9, open()).await;
            let long = signed(&nodes[0], Some("long"), 6 * DAY, Terms::default());
            network.sleep(MINUTE).await;
            let short = signed(&nodes[0], Some("short"), HOUR, Terms::default());
            pass(&network, DAY).await;

            let now = network.now();
            let version = SignedVersion {
                salt: SALT.as_bytes(),
                version: 1,
                issued: now,
                expiry: now + 5 * DAY,
                value: Some(b"restarted"),
            };
            let restarted = Record::signed(&owner(), &version, nodes[0].rules(), now).unwrap();
            let rivals = [short.with_expiry(long.end()), long, restarted];
            for (third, rival) in nodes.chunks(3).zip(&rivals) {
                let verdicts = Stranger::new(&network).store(third, rival, false).await;
                assert_eq!(verdicts, [Verdict::Stored; 3]);
            }

            for _ in 0..3 {
                repair(&nodes).await;
                network.sleep(MINUTE).await;
            }
            let is_held_by_all = async |rival: &Record| {
                let verdicts = Stranger::new(&network).store(&nodes, rival, false).await;
                verdicts == [Verdict::Unchanged; 9]
            };
            let held = gateway::get(&nodes[0], rivals[0].key(), Kind::Signed).await;
            let held = held.unwrap().first().cloned();
            assert!(is_held_by_all(held.as_ref().unwrap_or(&rivals[0])).await);
        });
    }
}

#[test]
fn a_stranger_cannot_shorten_a_tombstone() {
    testing::run(4, async |network| {
        let nodes = start(&network, 4, open()).await;
        let stranger = Stranger::new(&network);
        let first = signed(&nodes[0], Some("first"), YEAR, HORIZON);
        nodes[0]
            .put_record(first.clone())
            .wait_for_all()
            .await
            .unwrap();
        nodes[0].put("key", "value").await.unwrap();
        let [pair] = gateway::get(&nodes[1], topic_key("key"), Kind::KeyValue)
            .await
            .unwrap()
            .items
            .try_into()
            .unwrap();
        network.sleep(MINUTE).await;

        // The stranger delivers the tombstone first, with a second to live.
        let tombstone = signed(&nodes[0], None, YEAR, HORIZON);
        let brief = tombstone.with_expiry(network.now() + MINUTE / 30);
        assert_eq!(
            stranger.store(&nodes, &brief, false).await,
            [Verdict::Stored; 4]
        );

        // It replaces the tombstone of the pair with a version that expires as early as holders allow.
        let version = nodes[0].delete("key").wait_for_all().await.unwrap().version + 1;
        let early = early_pair(&nodes[0], version);
        assert_eq!(
            stranger.store(&nodes, &early, false).await,
            [Verdict::Stored; 4]
        );

        network.suspend(7 * DAY - 10 * MINUTE);
        for old in [first, pair] {
            let verdicts = stranger.store(&nodes, &old, false).await;
            assert!(
                verdicts
                    .iter()
                    .all(|verdict| matches!(verdict, Verdict::Stale { .. })),
                "{verdicts:?}"
            );
        }
        assert_eq!(value_of(&nodes[2], "key").await, None);
    });
}

fn early_pair(node: &Node, version: u64) -> Record {
    let now = node.now();
    let pair = KeyValueVersion {
        key: b"key",
        version,
        issued: now,
        expiry: now + 7 * DAY - (2 * MAX_CLOCK_SKEW - MINUTE),
        end: now,
        value: Some(b""),
    };
    Record::key_value(&keypair(666), &pair, node.rules(), now).unwrap()
}

#[test]
fn a_flood_of_announcements_displaces_no_withdrawal_whose_announcement_could_return() {
    testing::run(5, async |network| {
        let nodes = start(&network, 3, of_kind(NetworkKind::Private).max_subkeys(4)).await;
        let topic = topic_key("service");
        let providers = nodes[0].providers();
        providers
            .announce(topic)
            .owner(&owner())
            .wait_for_all()
            .await
            .unwrap();
        let [announcement] = gateway::get(&nodes[0], topic, Kind::Provider)
            .await
            .unwrap()
            .items
            .try_into()
            .unwrap();
        providers
            .withdraw(topic)
            .owner(&owner())
            .wait_for_all()
            .await
            .unwrap();

        let stranger = Stranger::new(&network);
        let now = network.now();
        let mut stored = 0;
        for number in 0..8 {
            let flood = Announcement {
                key: topic,
                version: 1,
                issued: now,
                expiry: now + DAY,
                payload: Some(b""),
            };
            let flood = Record::provider(&keypair(number), &flood, nodes[0].rules(), now).unwrap();
            stored += usize::from(
                stranger.store(&nodes[1..], &flood, false).await == [Verdict::Stored; 2],
            );
        }
        assert_eq!(stored, 4);

        let verdicts = stranger.store(&nodes[1..], &announcement, false).await;
        assert!(
            verdicts
                .iter()
                .all(|verdict| matches!(verdict, Verdict::Stale { .. })),
            "{verdicts:?}"
        );
    });
}
