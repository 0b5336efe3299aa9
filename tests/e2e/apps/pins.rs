//! A pinned file stays until its last pin is removed, and nothing else stays pinned.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use futures::StreamExt as _;
use kad_core::Key;
use kad_core::record::Content;
use kad_node::files::pins::{PinError, PinFilter, PinKind, PinProblem, PinState};
use kad_node::files::{DEFAULT_UNDO_PERIOD, GetFileError, PutFileOptions};
use kad_node::testing::{self};
use kad_node::{AppNode, Kind};
use kad_store::{Backend, Change, Commit, MemoryBackend, Pair, StoreError, Table};
use tokio::io::AsyncWriteExt as _;

use crate::support::apps::{StartApp as _, client, pins, read, server};
use crate::support::{CHUNK, HOUR, eventually, leases, noise};

pub(super) async fn put_expiring(node: &AppNode, bytes: &[u8]) -> Key {
    node.files()
        .put(bytes, PutFileOptions::default(), |_| ())
        .await
        .unwrap()
        .key
}

async fn put_pinned(node: &AppNode, label: &str, bytes: &[u8]) -> Key {
    node.pins()
        .put(label, bytes, PutFileOptions::default(), |_| ())
        .await
        .unwrap()
        .key
}

async fn pinned_bytes(node: &AppNode) -> u64 {
    node.diagnostics()
        .stats()
        .await
        .unwrap()
        .storage
        .leased_bytes
}

/// A backend that counts its work.
#[derive(Default)]
pub(super) struct Counting {
    backend: MemoryBackend,
    pub(super) bodies_read: AtomicUsize,
    /// Rows of the tables of pins that were read or written.
    rows: AtomicUsize,
}

impl Counting {
    /// Loses the body of a chunk, as a failing disk does.
    pub(super) fn lose(&self, chunk: &[u8]) {
        let key = kad_core::record::immutable_key(Content::CHUNK, chunk).to_bytes();
        let (key, _) = self
            .backend
            .range(Table::Entries, &key[..]..&[u8::MAX; 66], 1)
            .unwrap()
            .remove(0);
        let changes = &[Change {
            table: Table::Bodies,
            key,
            value: None,
        }];
        let next = self.version().unwrap();
        self.backend
            .commit(Commit {
                expected: next,
                next,
                changes,
            })
            .unwrap();
    }

    fn count(&self, table: Table, items: usize) {
        match table {
            Table::Bodies => self.bodies_read.fetch_add(items, Relaxed),
            Table::Meta => self.rows.fetch_add(items, Relaxed),
            _ => 0,
        };
    }
}

impl Backend for Counting {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.count(table, keys.len());
        self.backend.get(table, keys)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.backend
            .range(table, range, limit)
            .inspect(|pairs| self.count(table, pairs.len()))
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.backend.version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        self.count(
            Table::Meta,
            commit
                .changes
                .iter()
                .filter(|change| change.table == Table::Meta)
                .count(),
        );
        self.backend.commit(commit)
    }
}

#[test]
fn files_that_share_chunks_stay_readable_through_random_puts_removals_and_restarts() {
    testing::run(1, async |network| {
        let backend = Arc::new(MemoryBackend::default());
        let bytes = noise(0, 45 * CHUNK);
        let mut node = network
            .start_app(server().store(backend.clone()))
            .await
            .unwrap();
        let mut expected: BTreeSet<(&str, Key, usize)> = BTreeSet::new();
        for &[action, file, label] in noise(1, 3 * 80).as_chunks().0 {
            let length = [0, 9, 3 * CHUNK, 21 * CHUNK, 45 * CHUNK][file as usize % 5];
            let label = ["", "a", "b"][label as usize % 3];
            let old = expected.iter().find(|pin| pin.2 != length).copied();
            match (action % 8, old) {
                (0, _) => {
                    node.shutdown().await.unwrap();
                    node = network.restart_app(&node).await.unwrap();
                }
                (1, Some((_, key, length))) => {
                    node.pins().add(key, Some(label), |_| ()).await.unwrap();
                    expected.insert((label, key, length));
                }
                (2, Some((_, key, _))) => {
                    node.pins().remove(key, None).await.unwrap();
                    expected.retain(|pin| pin.1 != key);
                }
                (3..=5, Some(old)) => {
                    let (key, removed) = tokio::join!(
                        put_pinned(&node, label, &bytes[..length]),
                        node.pins().remove(old.1, Some(old.0))
                    );
                    assert_eq!(removed.unwrap().pins, 1);
                    expected.remove(&old);
                    expected.insert((label, key, length));
                }
                _ => drop(expected.insert((
                    label,
                    put_pinned(&node, label, &bytes[..length]).await,
                    length,
                ))),
            }
            let listed = pins(&node).await;
            let listed = listed
                .iter()
                .map(|pin| (&*pin.label, pin.key, pin.bytes.unwrap() as usize));
            assert_eq!(Vec::from_iter(listed), Vec::from_iter(expected.clone()));
            for &(_, key, length) in &expected {
                assert!(read(&node, key).await.unwrap() == bytes[..length]);
            }
        }
        for (label, key, _) in expected {
            node.pins().remove(key, Some(label)).await.unwrap();
        }
        network.suspend(DEFAULT_UNDO_PERIOD);
        network.sleep(2 * HOUR).await;
        let rows = || backend.range(Table::Meta, &b"a"[..]..b"z", 99).unwrap();
        eventually("no row is left", async || {
            let is_of_node = |key: &Bytes| {
                ["scrub", "identity/", "state/", "lease-count"]
                    .iter()
                    .any(|name| key.starts_with(name.as_bytes()))
            };
            rows().iter().all(|(key, _)| is_of_node(key))
        })
        .await;
        eventually("no chunk is left", async || {
            node.diagnostics().stats().await.unwrap().storage.records == 0
        })
        .await;
    });
}

#[test]
fn removing_a_pin_does_not_delete_what_was_acknowledged_with_a_ttl() {
    testing::run(1, async |network| {
        let node = network.start_app(server()).await.unwrap();
        let peer = network.start_app(client()).await.unwrap();
        for (seed, writer, is_pinned_first) in [
            (0, &node, true),
            (1, &node, false),
            (2, &peer, true),
            (3, &peer, false),
        ] {
            let bytes = noise(seed, 5 * CHUNK);
            if is_pinned_first {
                put_pinned(&node, "", &bytes).await;
            }
            let key = put_expiring(writer, &bytes).await;
            node.pins().add(key, None, |_| ()).await.unwrap();
            node.pins().remove(key, None).await.unwrap();
            assert_eq!(
                node.pins()
                    .collect_garbage(false)
                    .await
                    .unwrap()
                    .freed_bytes,
                0
            );
            assert!(read(&node, key).await.unwrap() == bytes);
        }
        assert_eq!(pinned_bytes(&node).await, 0);
    });
}

#[test]
fn an_upload_that_is_cancelled_or_cut_off_by_a_stop_leaves_nothing_pinned() {
    testing::run(1, async |network| {
        let mut node = network.start_app(server()).await.unwrap();
        for stops in [false, true] {
            let (mut input, reader) = tokio::io::duplex(99 * CHUNK);
            input.write_all(&noise(0, 30 * CHUNK)).await.unwrap();
            let interruption = async {
                eventually("chunks are pinned", async || {
                    pinned_bytes(&node).await > 30 * CHUNK as u64
                })
                .await;
                if stops {
                    node.shutdown().await.unwrap();
                }
            };
            let upload = async {
                node.pins()
                    .put("", reader, PutFileOptions::default(), |_| ())
                    .await
                    .unwrap_err();
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = upload => {}
                () = interruption => {}
            }
            if stops {
                node = network.restart_app(&node).await.unwrap();
            }
            eventually("the chunks are released", async || {
                pinned_bytes(&node).await == 0
            })
            .await;
            assert_eq!(pins(&node).await, []);
            node.shutdown().await.unwrap();
            node = network.restart_app(&node).await.unwrap();
        }
    });
}

#[test]
fn a_pin_that_cannot_be_completed_fails_or_in_the_background_degrades_the_health() {
    testing::run(1, async |network| {
        let server = network.start_app(server()).await.unwrap();
        let node = network
            .start_app(client().max_storage(44 * CHUNK as u64))
            .await
            .unwrap();
        // It is too large only with its parity.
        let large = put_expiring(&server, &noise(0, 40 * CHUNK)).await;
        let error = node.pins().add(large, None, |_| ()).await.unwrap_err();
        assert!(
            matches!(error, PinError::Get(GetFileError::PinLimit { .. })),
            "{error}"
        );
        let absent = kad_node::topic_key("later");
        let error = node.pins().add(absent, None, |_| ()).await.unwrap_err();
        assert!(
            matches!(error, PinError::Get(GetFileError::NotFound { .. })),
            "{error}"
        );
        assert_eq!(
            (pins(&node).await, pinned_bytes(&node).await),
            (Vec::new(), 0)
        );

        node.pins().add_in_background(large, None).await.unwrap();
        eventually("it is refused", async || {
            matches!(pins(&node).await[0].state, PinState::Failed(_))
        })
        .await;
        node.pins().remove(large, None).await.unwrap();
        assert_eq!(
            node.pins()
                .collect_garbage(false)
                .await
                .unwrap()
                .freed_bytes,
            0,
            "it has taken no space"
        );

        node.pins().add_in_background(absent, None).await.unwrap();
        eventually("it fails", async || {
            matches!(pins(&node).await[0].state, PinState::Failed(_))
        })
        .await;
        let problems = node.diagnostics().health().await.unwrap().problems;
        let [problem] = &problems[..] else {
            panic!("{problems:?}")
        };
        assert!(
            matches!(
                problem.downcast_ref(),
                Some(PinProblem::Incomplete {
                    files,
                    error: Some(_)
                }) if files.count == 1 && files.first[0].key == absent
            ),
            "{problem:?}"
        );
        put_expiring(&server, b"later").await;
        eventually("it is retried", async || {
            pins(&node).await[0].state == PinState::Pinned
        })
        .await;
    });
}

#[test]
fn a_pin_restores_chunks_that_its_own_disk_or_the_only_server_has_lost_and_is_read_without_peers() {
    testing::run(1, async |network| {
        let disks = [(); 2].map(|()| Arc::new(Counting::default()));
        let bytes = noise(0, 5 * CHUNK);
        let server = network
            .start_app(server().store(disks[0].clone()))
            .await
            .unwrap();
        let node = network
            .start_app(client().store(disks[1].clone()))
            .await
            .unwrap();
        let key = put_pinned(&node, "", &bytes).await;
        let chunk = kad_core::record::immutable_key(Content::CHUNK, &bytes[..CHUNK]);
        for disk in &disks {
            disk.lose(&bytes[..CHUNK]);
            let holders = async || {
                node.diagnostics()
                    .holders(chunk, kad_core::Kind::Immutable)
                    .await
                    .unwrap()
                    .len()
            };
            assert_eq!(holders().await, 1);
            eventually("the replica returns", async || holders().await == 2).await;
        }
        server.shutdown().await.unwrap();
        assert!(read(&node, key).await.unwrap() == bytes);
    });
}

#[test]
fn a_leased_value_is_a_pin_and_other_leased_records_are_not() {
    testing::run(1, async |network| {
        let node = network.start_app(server()).await.unwrap();
        let owner = node.keypair();
        let value = node.immutable().put("value").republish().await.unwrap().key;
        node.providers()
            .announce(value)
            .owner(owner)
            .republish()
            .await
            .unwrap();
        let record = node
            .signed()
            .put(b"kept", "")
            .owner(owner)
            .ttl(std::time::Duration::from_secs(3600))
            .republish()
            .await
            .unwrap()
            .key;
        node.signed()
            .put(b"deleted", "")
            .owner(owner)
            .republish()
            .await
            .unwrap();
        node.signed().delete(b"deleted").owner(owner).await.unwrap();

        let listed = Vec::from_iter(pins(&node).await.into_iter().map(|pin| (pin.kind, pin.key)));
        assert_eq!(listed, [(PinKind::File, value)]);
        let leased = leases(&node).await;
        let mut expected = [(value, Kind::Provider), (record, Kind::Signed)];
        expected.sort();
        assert_eq!(
            Vec::from_iter(leased.iter().map(|lease| (lease.key, lease.kind))),
            expected
        );

        // The announcement has the key of the value, and keeps its lease.
        assert_eq!(node.pins().remove(value, None).await.unwrap().pins, 1);
        for lease in leased {
            assert!(node.local_store().end_lease(lease.slot()).await.unwrap());
        }
        assert!(matches!(
            node.pins().remove(record, None).await,
            Err(PinError::NotPinned)
        ));
        assert_eq!(
            pinned_bytes(&node).await,
            0,
            "a permanent deletion has no lease"
        );
    });
}

#[test]
fn adding_listing_and_removing_cost_the_same_among_5000_pins_as_among_100_and_read_no_body() {
    testing::run(1, async |network| {
        let disk = Arc::new(Counting::default());
        let node = &network
            .start_app(server().store(disk.clone()))
            .await
            .unwrap();
        let mut costs = Vec::new();
        for numbers in [0..100_u32, 100..5000] {
            let put = |number: u32| async move {
                put_pinned(node, &number.to_string(), &number.to_be_bytes()).await
            };
            futures::stream::iter(numbers)
                .map(put)
                .buffer_unordered(32)
                .count()
                .await;
            disk.rows.store(0, Relaxed);
            let key = put_pinned(node, "one more", &[costs.len() as u8]).await;
            node.pins().list(PinFilter::All, None, 50).await.unwrap();
            node.pins().remove(key, None).await.unwrap();
            costs.push(disk.rows.load(Relaxed));
        }
        assert!(costs[1] < 2 * costs[0], "{costs:?}");
        assert_eq!(disk.bodies_read.load(Relaxed), 0);
    });
}

#[test]
fn denying_a_file_removes_its_chunks_but_not_those_of_another_file() {
    testing::run(1, async |network| {
        let node = network.start_app(server()).await.unwrap();
        let bytes = noise(0, 90 * CHUNK);
        let other = put_expiring(&node, &bytes[..50 * CHUNK]).await;
        let before = node.diagnostics().stats().await.unwrap().storage.records;
        let denied = put_expiring(&node, &bytes).await;
        node.local_store()
            .set_deny_list(format!("key {denied}").parse().unwrap())
            .await
            .unwrap();
        assert_eq!(
            node.diagnostics().stats().await.unwrap().storage.records,
            before
        );
        assert!(read(&node, other).await.unwrap() == bytes[..50 * CHUNK]);
    });
}
