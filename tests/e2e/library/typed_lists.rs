//! Typed records can be deleted, overwritten at a full key, and read beyond one answer.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _};
use kad_node::testing;
use kad_node::{Entry, NetworkKind, Node, NodeError, Record, RecordError, RecordType as _, Subkey};

use super::horizons::{Notes, Stranger, note, notes, of_kind, open};
use super::quorums::start;
use crate::support::{DAY, HOUR, MINUTE, pass, repair};

type Wall = Notes<false>;

#[test]
fn a_deletion_needs_the_proof_of_its_type_and_hides_its_entry_from_reads_and_watches() {
    testing::run(1, async |network| {
        let nodes = start(&network, 5, open()).await;
        let wall = nodes[0].records::<Wall>();
        let first = note("ann", 1, network.now() + 5 * DAY, "hello");
        wall.put("wall", &first).await.unwrap();
        let mut watch = nodes[1].records::<Wall>().watch("wall").unwrap();
        assert_eq!(watch.next().await.unwrap().unwrap().len(), 1);

        let deletion = note("ann", 2, network.now() + HOUR, "deleted");
        for result in [
            wall.delete("wall", &first).await,
            wall.put("wall", &deletion).await,
        ] {
            assert!(
                matches!(result, Err(NodeError::Record(RecordError::Invalid(_)))),
                "{result:?}"
            );
        }
        wall.delete("wall", &deletion).await.unwrap();
        assert!(watch.next().await.unwrap().unwrap().is_empty());

        pass(&network, 4 * DAY).await;
        nodes[2]
            .records::<Wall>()
            .put("wall", &first)
            .await
            .unwrap_err();
        assert!(notes::<false>(&nodes[3]).await.is_empty());
        wall.put("wall", note("ann", 3, network.now() + DAY, "again"))
            .await
            .unwrap();
        assert_eq!(notes::<false>(&nodes[3]).await, ["again"]);
    });
}

#[test]
fn a_subnet_above_its_equal_quota_can_overwrite_its_entries_for_good() {
    testing::run(2, async |network| {
        let nodes = start(&network, 5, open()).await;
        let write = async |node: &Node, authors: std::ops::Range<u32>, version| {
            for author in authors {
                let value = note(&author.to_string(), version, network.now() + DAY, "hello");
                node.records::<Wall>().put("wall", value).await.unwrap();
            }
        };
        for version in 1..6 {
            write(&nodes[0], 0..97, version).await;
            write(&nodes[1], 100..120, version).await;
            write(&nodes[2], 200..201, version).await;
            pass(&network, 16 * HOUR).await;
            assert_eq!(notes::<false>(&nodes[3]).await.len(), 118);
        }
    });
}

async fn subkeys(node: &Node) -> Vec<Subkey> {
    let entries = node.records::<Wall>().entries("wall");
    entries
        .map_ok(|entry: Entry| entry.subkey)
        .try_collect()
        .await
        .unwrap()
}

/// Reads a long list, also after all of its holders were replaced.
fn read_all(kind: NetworkKind, count: u32) {
    testing::run(3, async |network| {
        let builder = || of_kind(kind).max_subkeys(4 * count);
        let holders = start(&network, 3, builder()).await;
        let expiry = network.now() + DAY;
        let records =
            (0..count).map(|author| ("wall", note(&author.to_string(), 1, expiry, "hello")));
        let report = holders[0]
            .records::<Wall>()
            .put_many(records)
            .wait_for_all()
            .await;
        assert_eq!(report.unwrap().failed, 0);
        let deletion = note("7", 2, expiry, "deleted");
        holders[1]
            .records::<Wall>()
            .delete("wall", deletion)
            .await
            .unwrap();

        let live = (0..count).filter(|author| *author != 7);
        let expected =
            BTreeSet::from_iter(live.map(|author| Subkey::of(author.to_string().as_bytes())));
        assert!(subkeys(&holders[2]).await.iter().eq(&expected));
        let page = holders[2]
            .records::<Wall>()
            .page("wall", None)
            .await
            .unwrap();
        assert!(page.entries.len() <= 64 && page.next.is_some());

        let successors = start(&network, 3, builder()).await;
        repair(&successors).await;
        for holder in &holders {
            holder.shutdown().await.unwrap();
        }
        network.sleep(5 * MINUTE).await;
        assert!(subkeys(&successors[0]).await.iter().eq(&expected));
    });
}

#[test]
fn each_of_1200_entries_is_read_once_and_repaired() {
    read_all(NetworkKind::Private, 1200);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn cursors_read_each_of_10_000_entries_once() {
    read_all(NetworkKind::Private, 10_000);
    read_all(NetworkKind::Open, 10_000);
}

#[test]
fn pages_end_where_a_quorum_has_seen_all_entries() {
    testing::run(4, async |network| {
        let nodes = start(&network, 3, of_kind(NetworkKind::Private)).await;
        let expiry = network.now() + DAY;

        // Each holder misses a third of the entries.
        for (third, absent) in nodes.iter().enumerate() {
            network.disconnect(absent);
            let wall = nodes[(third + 1) % 3].records::<Wall>();
            let records = (0..70).map(|author| {
                (
                    "wall",
                    note(&format!("{third}-{author}"), 1, expiry, "hello"),
                )
            });
            assert_eq!(wall.put_many(records).await.unwrap().failed, 0);
            network.reconnect(absent);
        }

        let found = subkeys(&nodes[0]).await;
        assert_eq!(found.len(), 210);
        assert!(found.is_sorted_by(|a, b| a < b));
    });
}

#[test]
fn the_entries_of_a_key_that_has_refused_some_end_with_an_error() {
    testing::run(5, async |network| {
        let nodes = start(&network, 3, of_kind(NetworkKind::Private).max_subkeys(100)).await;
        let wall = nodes[0].records::<Wall>();
        let expiry = network.now() + DAY;
        for author in 0..101 {
            let put = wall.put("wall", note(&author.to_string(), 1, expiry, "hello"));
            assert_eq!(put.await.is_ok(), author < 100);
        }

        let items: Vec<_> = wall.entries("wall").collect().await;
        assert_eq!(items.iter().flatten().count(), 100);
        assert!(matches!(items[100..], [Err(NodeError::IncompleteList)]));
    });
}

#[test]
fn one_holder_with_made_up_entries_does_not_stall_a_cursor() {
    testing::run(6, async |network| {
        let nodes = start(&network, 5, open().max_subkeys(1000)).await;
        let expiry = network.now() + DAY;
        let records = (0..90).map(|author| ("wall", note(&author.to_string(), 1, expiry, "hello")));
        let wall = nodes[0].records::<Wall>();
        wall.put_many(records).wait_for_all().await.unwrap();

        // One large entry fills a page, so this holder would end each page after one entry.
        let stranger = Stranger::new(&network);
        let large = "x".repeat(66_000);
        for author in 100..200 {
            let value = note(&author.to_string(), 1, expiry, &large);
            let record = Record::typed(
                Wall::ID,
                b"wall",
                value.as_bytes(),
                nodes[4].rules(),
                network.now(),
            );
            stranger.store(&nodes[4..], &record.unwrap(), false).await;
        }

        for reader in [&nodes[1], &nodes[4]] {
            let wall = reader.records::<Wall>();
            let first = wall.page("wall", None).await.unwrap();
            let second = wall.page("wall", first.next).await.unwrap();
            let entries = first.entries.iter().chain(&second.entries);
            assert_eq!(entries.filter(|entry| entry.value.len() < 100).count(), 90);
            assert_eq!(second.next, None);
        }
    });
}
