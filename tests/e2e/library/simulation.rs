//! The promises of `kad_node::testing`.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use kad_node::files::PutFileOptions;
use kad_node::testing::{self, Network};
use kad_node::{AppNode, Key, Keypair, Node, NodeError, Parameters};

use crate::support::apps::{StartApp as _, with_apps};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

async fn is_found(node: &Node, key: Key) -> bool {
    node.immutable().get(key).await.unwrap().is_some()
}

/// Runs `count` nodes through loss, a partition and crashes while they write and read. Returns the
/// number of messages, and a hash of their times, addresses and bytes.
fn trace(seed: u64, count: usize) -> (u64, blake3::Hash) {
    let trace = Arc::new(Mutex::new((0, blake3::Hasher::new())));
    testing::run(seed, async |network| {
        let trace = trace.clone();
        network.observe(move |time, message| {
            let (messages, hasher) = &mut *trace.lock().unwrap();
            *messages += 1;
            hasher.update(format!("{time:?} {} {}", message.from, message.to).as_bytes());
            hasher.update(message.frame);
        });
        network.set_latency(Duration::from_millis(10)..=Duration::from_millis(150));
        let mut nodes = network
            .start_apps(count, with_apps(Node::builder()))
            .await
            .unwrap();
        network.set_loss(0.05);
        write_and_read(&nodes, 0).await;
        network.partition(&nodes[..count / 3]);
        write_and_read(&nodes, 1).await;
        for node in nodes.iter().step_by(5) {
            network.crash(node).await;
        }
        network.sleep(5 * MINUTE).await;
        network.heal();
        for node in nodes.iter_mut().step_by(10) {
            *node = network.restart_app(node).await.unwrap();
        }
        network.set_clock_offset(&nodes[1], 90);
        write_and_read(&nodes, 2).await;
        network.sleep(HOUR).await;
    });
    let (messages, hasher) = &*trace.lock().unwrap();
    (*messages, hasher.finalize())
}

/// Uses each kind of record on some nodes at the same time. Operations may fail.
async fn write_and_read(nodes: &[AppNode], round: u8) {
    let work = nodes.iter().zip(nodes.iter().rev()).skip(1).step_by(11);
    let work = work.map(async |(writer, reader)| {
        let value = format!("round {round} of {}", writer.id());
        let owner = writer.keypair();
        let topic = kad_node::topic_key("topic");
        let mut watch = reader.signed().watch(writer.id(), b"state");
        let _ = writer
            .signed()
            .put(b"state", value.clone())
            .owner(owner)
            .await;
        let _ = tokio::time::timeout(MINUTE, watch.next()).await;
        let _ = writer
            .providers()
            .announce(topic)
            .owner(owner)
            .republish()
            .await;
        let _ = reader.providers().get(topic).await;
        let options = PutFileOptions::default().encrypt(true);
        if let Ok(file) = writer
            .pins()
            .put("file", value.as_bytes(), options, |_| ())
            .await
        {
            let _ = reader.pins().add(file.key, None, |_| ()).await;
        }
    });
    join_all(work).await;
}

#[test]
fn a_seed_gives_the_same_trace_of_12_nodes_in_two_processes() {
    compare_traces(12);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_seed_gives_the_same_trace_of_100_nodes_in_two_processes() {
    compare_traces(100);
}

/// Starts the calling test in three processes, as a process has its own keys for its hash maps.
fn compare_traces(count: usize) {
    const VARIABLE: &str = "KAD_TRACE_SEED";
    if let Ok(seed) = std::env::var(VARIABLE) {
        let (messages, hash) = trace(seed.parse().unwrap(), count);
        assert!(messages > 1000, "{messages} messages");
        eprintln!("{messages} messages with the hash {hash}");
        return;
    }
    let start = |seed| {
        Command::new(std::env::current_exe().unwrap())
            .args([
                &format!("trace_of_{count}_nodes"),
                "--include-ignored",
                "--nocapture",
            ])
            .env(VARIABLE, seed)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let [first, second, other] = ["1", "1", "2"].map(start).map(|process| {
        let output = process.wait_with_output().unwrap();
        let printed = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{printed}");
        eprint!("{printed}");
        printed
    });
    assert!(first.contains("messages"), "{first}");
    assert_ne!(first, other);
    // `RUSTFLAGS` in the environment replaces the flag of `.cargo/config.toml`.
    if cfg!(tokio_unstable) {
        assert_eq!(first, second);
    }
}

/// A value of five minutes, and a leased value.
fn only_leased_records_are_left_after(duration: Duration, count: usize) {
    testing::run(3, async |network| {
        let messages = count_messages(&network);
        let nodes = network.start_many(count, Node::builder()).await.unwrap();
        let short = nodes[0]
            .immutable()
            .put("short")
            .ttl(5 * MINUTE)
            .await
            .unwrap();
        let leased = nodes[0]
            .immutable()
            .put("leased")
            .ttl(5 * MINUTE)
            .republish()
            .await
            .unwrap();
        network.sleep(4 * MINUTE).await;
        assert!(is_found(&nodes[count - 1], short.key).await);
        network.sleep(2 * MINUTE).await;
        assert!(!is_found(&nodes[count - 1], short.key).await);

        network.sleep(duration).await;
        network.crash(&nodes[0]).await;
        assert!(!is_found(&nodes[count - 1], short.key).await);
        assert!(is_found(&nodes[count - 1], leased.key).await);
        eprintln!("{} messages", messages.load(Ordering::Relaxed));
    });
}

#[test]
fn a_leased_record_outlasts_its_first_ttl() {
    only_leased_records_are_left_after(DAY + HOUR, 3);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn after_30_days_a_record_of_5_minutes_has_expired_and_a_leased_record_is_readable() {
    only_leased_records_are_left_after(30 * DAY, 20);
}

fn count_messages(network: &Network) -> Arc<AtomicU64> {
    let messages = Arc::new(AtomicU64::new(0));
    let counter = messages.clone();
    network.observe(move |_, _| {
        counter.fetch_add(1, Ordering::Relaxed);
    });
    messages
}

#[test]
fn a_record_is_no_longer_republished_after_its_lease_has_ended() {
    testing::run(4, async |network| {
        let parameters = Parameters::default().with_max_ttl(10 * MINUTE);
        let builder = with_apps(Node::builder()).parameters(parameters);
        let nodes = network.start_apps(3, builder).await.unwrap();
        let [node, _, reader] = &nodes[..] else {
            unreachable!()
        };
        let value = node
            .immutable()
            .put("value")
            .ttl(10 * MINUTE)
            .republish()
            .await
            .unwrap()
            .key;
        node.providers()
            .announce(value)
            .ttl(10 * MINUTE)
            .republish()
            .await
            .unwrap();
        let signed = node
            .signed()
            .put(b"a", "b")
            .ttl(10 * MINUTE)
            .republish()
            .await
            .unwrap()
            .key;
        let options = PutFileOptions::default().ttl(10 * MINUTE).pin(true);
        let file = node
            .pins()
            .put("label", &b"file"[..], options, |_| ())
            .await
            .unwrap()
            .key;

        assert_eq!(
            node.local_store().stop_republishing(value).await.unwrap(),
            2
        );
        assert_eq!(
            node.local_store().stop_republishing(signed).await.unwrap(),
            1
        );
        assert_eq!(
            node.local_store().stop_republishing(signed).await.unwrap(),
            0
        );
        assert_eq!(
            node.local_store().stop_republishing(file).await.unwrap(),
            0,
            "it has a label"
        );
        let listed = node
            .pins()
            .list(kad_node::files::pins::PinFilter::All, None, 10)
            .await
            .unwrap();
        assert_eq!(
            Vec::from_iter(listed.pins.iter().map(|pin| pin.key)),
            [file]
        );
        assert!(is_found(reader, value).await);

        network.sleep(HOUR / 2).await;
        assert!(!is_found(reader, value).await);
        assert!(reader.signed().get_by_key(signed).await.unwrap().is_none());
        assert!(reader.providers().get(value).await.unwrap().is_empty());
        assert!(is_found(reader, file).await);
    });
}

#[test]
fn a_crashed_node_notifies_no_peer_and_returns_with_its_id_records_and_contacts() {
    testing::run(5, async |network| {
        let nodes = network.start_many(2, Node::builder()).await.unwrap();
        let stored = nodes[0].immutable().put("value").await.unwrap();
        network.sleep(MINUTE).await;
        let messages = count_messages(&network);
        network.crash(&nodes[0]).await;
        assert_eq!(messages.load(Ordering::Relaxed), 0);
        assert_eq!(nodes[1].peers().contacts().await.unwrap().len(), 1);
        assert!(matches!(
            nodes[0].immutable().get(stored.key).await,
            Err(NodeError::Stopped)
        ));

        network.crash(&nodes[1]).await;
        let first = network.restart(&nodes[0]).await.unwrap();
        assert_eq!(first.local(), nodes[0].local());
        assert!(is_found(&first, stored.key).await);
        // Only a node with saved contacts tries to join, as no other node runs.
        assert!(matches!(
            first.diagnostics().join_state(),
            kad_node::diagnostics::JoinState::Failed(_)
        ));
    });
}

#[test]
fn a_record_crosses_a_partition_only_after_it_has_healed() {
    testing::run(6, async |network| {
        let nodes = network.start_many(6, Node::builder()).await.unwrap();
        network.partition(&nodes[..3]);
        let stored = nodes[0].immutable().put("value").quorum(1).await.unwrap();
        assert!(is_found(&nodes[2], stored.key).await);
        nodes[3].immutable().get(stored.key).await.unwrap_err();
        network.heal();
        network.sleep(2 * HOUR).await;
        network.partition(&nodes[..3]);
        assert!(is_found(&nodes[3], stored.key).await);
    });
}

#[test]
fn latency_and_loss_apply_from_the_next_request() {
    testing::run(7, async |network| {
        let nodes = network.start_many(2, Node::builder()).await.unwrap();
        let ping = async || nodes[0].ping(nodes[1].local().clone()).await;
        network.set_latency(Duration::from_millis(40)..=Duration::from_millis(40));
        assert_eq!(ping().await.unwrap().rtt, Duration::from_millis(80));
        network.set_loss(1.0);
        ping().await.unwrap_err();
    });
}

#[test]
fn a_clock_offset_applies_to_one_node_and_survives_a_restart() {
    testing::run(8, async |network| {
        let nodes = network.start_many(2, Node::builder()).await.unwrap();
        let stored = nodes[0].signed().put(b"a", "b").ttl(HOUR).await.unwrap();
        network.set_clock_offset(&nodes[1], 7200);
        assert!(
            nodes[0]
                .signed()
                .get_by_key(stored.key)
                .await
                .unwrap()
                .is_some()
        );
        let error = nodes[1].signed().get_by_key(stored.key).await.unwrap_err();
        assert!(error.to_string().contains("clock"), "{error}");
        let restarted = network.restart(&nodes[1]).await.unwrap();
        assert_eq!(restarted.now(), network.now() + 2 * HOUR);
        assert_eq!(nodes[0].now(), network.now());
    });
}

#[tokio::test(start_paused = true)]
async fn a_network_runs_on_the_runtime_of_a_test_with_the_given_key() {
    let keypair = Keypair::from_secret(&[1; 32]);
    let network = Network::new(9);
    let node = network
        .start(Node::builder().keypair(keypair.clone()))
        .await
        .unwrap();
    assert_eq!(node.id(), keypair.node_id());
}

#[test]
fn nodes_that_start_concurrently_form_one_network() {
    testing::run(10, async |network| {
        let starts = (0..5).map(|_| network.start(Node::builder()));
        let nodes = futures::future::try_join_all(starts).await.unwrap();
        network.sleep(MINUTE).await;
        for node in &nodes {
            assert_eq!(node.peers().contacts().await.unwrap().len(), 4);
        }
    });
}

#[test]
#[should_panic(expected = "the node must belong to this network")]
fn a_node_of_another_network_is_refused_although_its_address_exists() {
    testing::run(11, async |network| {
        network.start(Node::builder()).await.unwrap();
        let stranger = Network::new(12).start(Node::builder()).await.unwrap();
        network.disconnect(&stranger);
    });
}
