//! Record types of applications, and validators, in a deterministic simulation.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use kad_core::record::MAX_TYPED_VALUE;
use kad_node::testing::{self};
use kad_node::{
    Builder, Bytes, Checked, Decision, Entry, Keypair, Kind, Listing, ModePolicy, Node, NodeError,
    RecordError, RecordOrigin, RecordType, RecordTypeId, SpawnError, Subkey, UnixTime, Validator,
    topic_key,
};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::support::{HOUR, MINUTE, eventually_within, leases, with_k};

/// Scores as `PLAYER=DIGIT`. The highest score of each player lasts for an hour.
struct Scores;

impl RecordType for Scores {
    const ID: RecordTypeId = RecordTypeId::new(20);

    fn check(&self, _: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        assert_ne!(value, b"panic", "the check has a bug");
        let [player @ .., b'=', score] = value else {
            return Err("a score is PLAYER=DIGIT");
        };
        Ok(Checked::until(now + HOUR)
            .subkey(Subkey::of(player))
            .version((*score).into()))
    }

    fn republish(&self, key: &[u8], value: &[u8], _: UnixTime) -> Option<Vec<u8>> {
        (key == b"renewed").then(|| value.to_vec())
    }
}

/// A type with the id of [`Scores`], which accepts anything.
struct Forgery;

impl RecordType for Forgery {
    const ID: RecordTypeId = Scores::ID;

    fn check(&self, _: &[u8], _: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(now + HOUR).version(u64::MAX))
    }
}

fn player() -> Builder {
    with_k(6).record_type(Scores)
}

fn values(entries: Listing<Entry>) -> Vec<Bytes> {
    let mut values = Vec::from_iter(entries.into_iter().map(|entry| entry.value));
    values.sort();
    values
}

async fn scores(node: &Node, key: &str) -> Vec<Bytes> {
    values(node.records::<Scores>().get(key).await.unwrap())
}

async fn score(node: &Node, key: &str, value: &str) -> Result<(), NodeError> {
    node.records::<Scores>().put(key, value).await.map(drop)
}

async fn held(node: &Node) -> usize {
    node.local_store().records(None).count().await
}

#[test]
fn the_greatest_version_of_each_subkey_wins_in_reads_and_watches_until_it_expires() {
    testing::run(1, async |network| {
        let nodes = network.start_many(12, player()).await.unwrap();
        let mut lists = nodes[11].records::<Scores>().watch("game").unwrap();
        let mut next = async || {
            values(
                timeout(2 * HOUR, lists.next())
                    .await
                    .unwrap()
                    .unwrap()
                    .unwrap(),
            )
        };
        assert!(next().await.is_empty());

        score(&nodes[0], "game", "ann=3").await.unwrap();
        assert_eq!(next().await, ["ann=3"]);
        network.sleep(MINUTE).await;
        score(&nodes[1], "game", "bob=5").await.unwrap();
        assert_eq!(next().await, ["ann=3", "bob=5"]);
        network.sleep(MINUTE).await;
        score(&nodes[2], "game", "ann=7").await.unwrap();
        assert_eq!(next().await, ["ann=7", "bob=5"]);

        let lower = score(&nodes[3], "game", "ann=4").await.unwrap_err();
        assert!(
            matches!(lower.reason(), NodeError::Conflict { .. }),
            "{lower:?}"
        );
        assert_eq!(scores(&nodes[4], "game").await, ["ann=7", "bob=5"]);
        assert_eq!(next().await, ["ann=7"]);
        assert!(next().await.is_empty());
    });
}

#[test]
fn a_check_that_fails_or_panics_returns_an_error_and_the_nodes_keep_running() {
    testing::run(2, async |network| {
        let nodes = network.start_many(3, player()).await.unwrap();
        let large = "x".repeat(MAX_TYPED_VALUE) + "=1";
        for (value, message) in [
            ("ann", "invalid record: a score is PLAYER=DIGIT"),
            (
                "panic",
                "invalid record: the check of its type has panicked",
            ),
            (&large, "the value is larger than the network allows"),
        ] {
            assert_eq!(
                score(&nodes[0], "game", value)
                    .await
                    .unwrap_err()
                    .to_string(),
                message
            );
        }

        // The header of a forged record claims another subkey and version than the check returns.
        let forger = with_k(6).record_type(Forgery).mode(ModePolicy::Client);
        let forger = network.start(forger).await.unwrap();
        for value in ["ann", "panic", "ann=1"] {
            let put = forger.records::<Forgery>().put("game", value).await;
            assert!(put.is_err(), "{value}");
        }
        score(&nodes[0], "game", "ann=2").await.unwrap();
        assert_eq!(scores(&nodes[1], "game").await, ["ann=2"]);

        let both = network.start(player().record_type(Forgery)).await;
        assert!(matches!(both, Err(SpawnError::DuplicateType(Scores::ID))));
        let plain = network.start(with_k(6)).await.unwrap();
        let put = score(&plain, "game", "ann=3").await;
        assert!(
            matches!(put, Err(NodeError::Record(RecordError::UnknownKind))),
            "{put:?}"
        );
    });
}

#[test]
fn a_lease_is_republished_by_the_type_or_by_a_signer_or_else_fails() {
    testing::run(3, async |network| {
        let signer = Keypair::from_secret(&[8; 32]);
        let stranger = Keypair::from_secret(&[9; 32]);
        let nodes = network.start_many(4, player()).await.unwrap();
        let writer = network
            .start(player().signer(signer.clone()))
            .await
            .unwrap();

        let failures = [
            writer
                .records::<Scores>()
                .put("other", "ann=1")
                .republish()
                .await,
            writer
                .signed()
                .put(b"salt", "value")
                .owner(&stranger)
                .ttl(HOUR)
                .republish()
                .await,
            writer
                .providers()
                .announce(topic_key("topic"))
                .owner(&stranger)
                .ttl(HOUR)
                .republish()
                .await,
        ];
        for failure in failures {
            assert!(
                matches!(failure, Err(NodeError::NotRepublishable)),
                "{failure:?}"
            );
        }
        assert_eq!(held(&nodes[0]).await, 0);

        writer
            .records::<Scores>()
            .put("renewed", "ann=1")
            .republish()
            .await
            .unwrap();
        writer
            .signed()
            .put(b"salt", "value")
            .owner(&signer)
            .ttl(HOUR)
            .republish()
            .await
            .unwrap();
        writer
            .providers()
            .announce(topic_key("topic"))
            .owner(&signer)
            .ttl(HOUR)
            .republish()
            .await
            .unwrap();
        let writer = network.restart(&writer).await.unwrap();
        network.sleep(5 * HOUR).await;
        assert_eq!(held(&nodes[0]).await, 3);

        assert!(
            writer
                .records::<Scores>()
                .stop_republishing("renewed", Subkey::of(b"ann"))
                .await
                .unwrap()
        );
        assert_eq!(leases(&writer).await.len(), 2);
        network.sleep(2 * HOUR).await;
        assert!(scores(&nodes[0], "renewed").await.is_empty());
    });
}

#[test]
fn a_failed_write_of_a_batch_does_not_end_the_lease_of_a_successful_write() {
    testing::run(9, async |network| {
        let nodes = network.start_many(4, player()).await.unwrap();
        let records = [("renewed", "ann=2"), ("renewed", "ann=1")];
        let mut successes = 0;
        nodes[0]
            .records::<Scores>()
            .put_many(records)
            .republish()
            .on_outcome(|written| {
                successes += usize::from(written.outcome.is_ok());
            })
            .await
            .unwrap();
        assert_eq!(successes, 1);
        network.sleep(5 * HOUR).await;
        assert_eq!(scores(&nodes[1], "renewed").await, ["ann=2"]);
    });
}

#[test]
fn a_bulk_read_returns_all_entries_of_many_keys() {
    testing::run(9, async |network| {
        let nodes = network.start_many(4, player()).await.unwrap();
        let records = [("chess", "ann=2"), ("chess", "bob=1"), ("go", "ann=7")];
        nodes[0]
            .records::<Scores>()
            .put_many(records)
            .await
            .unwrap();

        let mut found = vec![Vec::new(); 3];
        let keys = ["chess", "unknown", "go"];
        let read = nodes[1].records::<Scores>().get_many(keys, |one| {
            found[one.position as usize] = values(one.outcome.unwrap());
        });
        assert_eq!(read.quorum(4).await.unwrap().keys, 3);
        assert_eq!(found, [vec!["ann=2", "bob=1"], vec![], vec!["ann=7"]]);
    });
}

/// Writes a typed record and an announcement for each writer under one key, and reads them.
fn read_popular_key(writers: usize, is_complete: bool) {
    testing::run(4, async |network| {
        let nodes = network.start_many(25, player()).await.unwrap();
        let key = topic_key("popular");
        let mut typed = 0;
        let mut announced = 0;
        for number in 0..writers {
            let node = &nodes[number % nodes.len()];
            let provider = Keypair::from_secret(blake3::hash(&number.to_be_bytes()).as_bytes());
            typed += usize::from(score(node, "popular", &format!("{number}=1")).await.is_ok());
            announced += usize::from(
                node.providers()
                    .announce(key)
                    .owner(&provider)
                    .await
                    .is_ok(),
            );
        }
        assert!(typed.min(announced) >= 200, "{typed} and {announced}");
        for node in nodes.iter().step_by(4) {
            let entries = node.records::<Scores>().get("popular").await.unwrap();
            let providers = node.providers().get(key).limit(2000).await.unwrap();
            let watched = node
                .providers()
                .watch(key)
                .limit(2000)
                .next()
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                [
                    entries.is_complete,
                    providers.is_complete,
                    watched.is_complete
                ],
                [is_complete; 3]
            );
            if is_complete {
                assert_eq!(
                    [entries.len(), providers.len(), watched.len()],
                    [writers; 3]
                );
            }
            assert!(
                !node
                    .providers()
                    .get(key)
                    .limit(20)
                    .await
                    .unwrap()
                    .is_complete
            );
        }
    });
}

#[test]
fn lists_of_200_writers_are_complete_and_say_so() {
    read_popular_key(200, true);
}

#[test]
#[ignore = "slow: .ci/run"]
fn no_partial_list_of_1000_writers_is_called_complete() {
    read_popular_key(1000, false);
}

#[test]
fn a_list_of_two_pages_is_complete_in_a_small_network() {
    testing::run(8, async |network| {
        network.set_latency(Duration::from_millis(10)..=Duration::from_millis(90));
        let nodes = network.start_many(5, player()).await.unwrap();
        let reader = network.start(player().mode(ModePolicy::Client));
        let reader = reader.await.unwrap();
        network.sleep(MINUTE).await;
        for (number, node) in (0..70).zip(nodes.iter().cycle()) {
            score(node, "game", &format!("{number}=1")).await.unwrap();
        }

        for _ in 0..5 {
            let list = reader.records::<Scores>().get("game").await.unwrap();
            assert_eq!((list.len(), list.is_complete), (70, true));
        }
    });
}

#[test]
fn a_list_of_large_values_is_complete_and_a_list_without_its_holders_is_not() {
    testing::run(8, async |network| {
        let nodes = network
            .start_many(3, player().network_kind(kad_node::NetworkKind::Private))
            .await
            .unwrap();
        let reader = network
            .start(player().mode(ModePolicy::Client))
            .await
            .unwrap();
        for number in 0..30 {
            score(
                &nodes[0],
                "large",
                &format!("{number:0>50000}{:0>50000}=1", ""),
            )
            .await
            .unwrap();
        }
        let list = reader.records::<Scores>().get("large").await.unwrap();
        assert_eq!((list.len(), list.is_complete), (30, true));

        network.partition(&nodes[1..]);
        let list = reader.records::<Scores>().get("unknown").await;
        assert!(
            matches!(list, Err(NodeError::QuorumNotMet { .. })),
            "{list:?}"
        );
    });
}

/// Records what it sees, and decides by its mode.
#[derive(Clone, Default)]
struct Recorder {
    seen: Arc<Mutex<Vec<(Entry, RecordOrigin)>>>,
    mode: Arc<Mutex<&'static str>>,
}

impl Validator for Recorder {
    async fn validate(&self, entry: &Entry, origin: RecordOrigin) -> Decision {
        self.seen.lock().push((entry.clone(), origin));
        let mode = *self.mode.lock();
        match mode {
            "refuse" => Decision::refuse("the mode says so"),
            "later" => Decision::Later,
            "only wanted" if !entry.name.starts_with(b"wanted") => Decision::Later,
            "panic" => panic!("the validator has a bug"),
            "hang" => std::future::pending().await,
            _ => Decision::Accept,
        }
    }
}

#[test]
fn the_validator_sees_what_the_application_writes_and_reads_with_its_origin() {
    testing::run(5, async |network| {
        let recorders = [(); 3].map(|()| Recorder::default());
        let holder = network
            .start(player().validator(recorders[0].clone()))
            .await
            .unwrap();
        let writer = network
            .start(player().validator(recorders[1].clone()))
            .await
            .unwrap();
        let reader = player()
            .mode(ModePolicy::Client)
            .validator(recorders[2].clone());
        let reader = network.start(reader).await.unwrap();

        let value = writer.immutable().put("a=1").await.unwrap().key;
        writer.put("key", "a=1").await.unwrap();
        writer.signed().put(b"salt", "a=1").await.unwrap();
        writer
            .providers()
            .announce(value)
            .payload(b"a=1")
            .await
            .unwrap();
        score(&writer, "game", "a=1").await.unwrap();
        for node in [&holder, &reader] {
            node.immutable().get(value).await.unwrap().unwrap();
            node.get("key").await.unwrap().unwrap();
            node.signed()
                .get(writer.id(), b"salt")
                .await
                .unwrap()
                .unwrap();
            assert_eq!(node.providers().get(value).await.unwrap().len(), 1);
            assert_eq!(scores(node, "game").await, ["a=1"]);
        }

        let kinds = [
            Kind::Immutable,
            Kind::Signed,
            Kind::Provider,
            Kind::KeyValue,
            Kind::Application(Scores::ID),
        ];
        let has_seen_all = |recorder: &Recorder, matches: &dyn Fn(RecordOrigin) -> bool| {
            let seen = recorder.seen.lock();
            assert!(
                seen.iter().all(|(entry, _)| entry.value == "a=1"),
                "{seen:?}"
            );
            kinds.map(|kind| {
                seen.iter()
                    .any(|(entry, origin)| entry.kind == kind && matches(*origin))
            }) == [true; 5]
        };
        assert!(has_seen_all(&recorders[1], &|origin| origin == RecordOrigin::Application));
        assert!(has_seen_all(&recorders[0], &|origin| origin
            == RecordOrigin::Writer(writer.id())));
        assert!(has_seen_all(&recorders[0], &|origin| origin == RecordOrigin::Local));
        assert!(has_seen_all(&recorders[2], &|origin| matches!(
            origin,
            RecordOrigin::Holder(_)
        )));
    });
}

#[test]
fn an_undecided_validator_neither_acknowledges_nor_deletes_and_repair_catches_up() {
    for mode in ["later", "panic", "hang"] {
        testing::run(6, async |network| {
            let recorder = Recorder::default();
            let nodes = network.start_many(3, player()).await.unwrap();
            let node = network
                .start(player().validator(recorder.clone()))
                .await
                .unwrap();
            nodes[0].put("before", "1").wait_for_all().await.unwrap();

            *recorder.mode.lock() = mode;
            let stored = nodes[0].put("during", "2").wait_for_all().await.unwrap();
            assert_eq!(
                (stored.replicas.replicas, stored.replicas.failing),
                (3, 1),
                "{mode}"
            );
            let put = node.put("own", "3").wait_for_all().await;
            assert!(matches!(put, Err(NodeError::Undecided)), "{mode}: {put:?}");
            let read = node.get("before").await;
            assert!(
                matches!(read, Err(NodeError::Undecided)),
                "{mode}: {read:?}"
            );
            assert_eq!(node.local_store().revalidate().await.unwrap().undecided, 1);

            recorder.seen.lock().clear();
            network.sleep(HOUR / 2).await;
            let attempts = recorder.seen.lock().len();
            assert!((4..=40).contains(&attempts), "{mode}: {attempts} attempts");
            assert_eq!(held(&node).await, 1);

            *recorder.mode.lock() = "accept";
            eventually_within(11 * MINUTE, "repair fetches the record", async || {
                held(&node).await == 2
            })
            .await;
        });
    }
}

#[test]
fn postponed_records_do_not_keep_repair_from_other_records() {
    testing::run(10, async |network| {
        let holder = network.start(player()).await.unwrap();
        // Three of these values fill a response.
        let value = [0; 64 << 10];
        for (prefix, count) in [("other", 20), ("wanted", 10)] {
            for number in 0..count {
                let key = format!("{prefix} {number}");
                holder.put(key, value).await.unwrap();
            }
        }
        let recorder = Recorder::default();
        *recorder.mode.lock() = "only wanted";
        let node = network.start(player().validator(recorder)).await.unwrap();
        eventually_within(MINUTE, "repair fetches the accepted records", async || {
            held(&node).await == 10
        })
        .await;
    });
}

#[test]
fn a_watch_drops_a_record_that_is_refused_after_a_revalidation_has_postponed_it() {
    testing::run(11, async |network| {
        let holder = network.start(player()).await.unwrap();
        score(&holder, "game", "ann=1").await.unwrap();
        let recorder = Recorder::default();
        let watcher = player()
            .mode(ModePolicy::Client)
            .validator(recorder.clone());
        let watcher = network.start(watcher).await.unwrap();
        let mut lists = watcher.records::<Scores>().watch("game").unwrap();
        assert_eq!(lists.next().await.unwrap().unwrap().len(), 1);

        *recorder.mode.lock() = "later";
        watcher.local_store().revalidate().await.unwrap();
        network.sleep(MINUTE).await;
        *recorder.mode.lock() = "refuse";
        let mut empty = lists.filter(|list| ready(list.as_ref().is_ok_and(|list| list.is_empty())));
        assert!(timeout(5 * MINUTE, empty.next()).await.unwrap().is_some());
    });
}

#[test]
fn only_a_revalidation_deletes_a_refused_record_and_never_a_lease() {
    testing::run(7, async |network| {
        let recorder = Recorder::default();
        let other = network.start(player()).await.unwrap();
        let node = network
            .start(player().validator(recorder.clone()))
            .await
            .unwrap();
        other.put("held", "1").await.unwrap();
        node.put("leased", "2").await.unwrap();

        *recorder.mode.lock() = "refuse";
        for key in ["held", "leased"] {
            assert_eq!(node.get(key).await.unwrap(), None);
        }
        network.sleep(2 * HOUR).await;
        assert_eq!(held(&node).await, 2);

        let report = node.local_store().revalidate().await.unwrap();
        assert_eq!((report.deleted, report.leased), (1, 1));
        let left: Vec<_> = node
            .local_store()
            .records(Some(Kind::KeyValue))
            .try_collect()
            .await
            .unwrap();
        assert!(matches!(&left[..], [record] if record.is_leased && record.entry.name == "leased"));

        *recorder.mode.lock() = "accept";
        node.local_store().revalidate().await.unwrap();
        let limit = Duration::from_secs(30);
        eventually_within(limit, "repair fetches the record", async || {
            held(&node).await == 2
        })
        .await;
    });
}
