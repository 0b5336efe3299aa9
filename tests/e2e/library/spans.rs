//! The spans and events of whole nodes, as an application's subscriber prints them.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use kad_core::record::chosen_key;
use kad_node::testing::{self, Network};
use kad_node::{Builder, Decision, NetworkKind, Node, Protocol};
use kad_test_support::remote::Remote;
use tracing::subscriber::{DefaultGuard, NoSubscriber};
use tracing::{Dispatch, Instrument as _, Level, info_span};

use super::operations::drivers::{KINDS, Write, builder, get, put};
use super::quorums::{LARGE_BATCH, Rule, start};
use crate::support::{HOUR, MINUTE, eventually, join, on_loopback};

/// The log of the current thread, without timestamps.
struct Log {
    text: Buffer,
    _subscriber: DefaultGuard,
}

#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn capture(level: Level) -> Self {
        // With only one subscriber in the process, `tracing` disables a call site for good if another
        // test's thread reaches it first.
        static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
        LazyLock::force(&SECOND);

        let text = Buffer::default();
        let writer = text.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(level)
            .with_writer(move || writer.clone())
            .with_ansi(false)
            .without_time();
        let _subscriber = tracing::subscriber::set_default(subscriber.finish());
        Self { text, _subscriber }
    }

    fn peek(&self) -> String {
        String::from_utf8(self.text.0.lock().unwrap().clone()).unwrap()
    }

    /// The lines since the last call.
    fn take(&self) -> Lines {
        let bytes = std::mem::take(&mut *self.text.0.lock().unwrap());
        Lines(String::from_utf8(bytes).unwrap())
    }
}

struct Lines(String);

impl Lines {
    fn with(&self, parts: &[&str]) -> Vec<&str> {
        let lines = self.0.lines();
        let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
        lines.filter(has_all).collect()
    }

    #[track_caller]
    fn assert_any(&self, parts: &[&str]) {
        assert!(!self.with(parts).is_empty(), "no {parts:?} in:\n{}", self.0);
    }

    /// The only line with these parts.
    #[track_caller]
    fn one(&self, parts: &[&str]) -> &str {
        let [line] = self.with(parts)[..] else {
            panic!("not one {parts:?} in:\n{}", self.0);
        };
        line
    }
}

fn cluster() -> Builder {
    builder().network_kind(NetworkKind::Cluster)
}

fn span_of(node: &Node) -> String {
    format!("node{{id={:?}}}", node.id())
}

fn peer(node: &Node) -> String {
    format!("peer={:?}", node.id())
}

#[test]
fn each_operation_ends_with_one_event_under_the_span_of_its_caller() {
    testing::run(1, async |network| {
        let log = Log::capture(Level::DEBUG);
        let echo = Protocol::new("echo").unwrap();
        let builder = cluster().handler(echo.clone(), async |call| Some(call.payload));
        let nodes = start(&network, 3, builder).await;
        let node = &nodes[1];
        let caller = || info_span!("caller");
        let assert_ends = |span: &str, fields: &[&str]| {
            let lines = log.take();
            let line = lines.one(&["caller:", "the operation"]);
            let spans = format!("caller:{}:{span}{{", span_of(node));
            for part in [spans.as_str(), "has ended", " elapsed="]
                .iter()
                .chain(fields)
            {
                assert!(line.contains(part), "no {part:?} in {line}");
            }
        };

        for kind in KINDS {
            let of_kind = format!("kind={kind:?}");
            let writing = put(node, Write::new(kind, "name"));
            writing.instrument(caller()).await.unwrap();
            assert_ends("put", &[&of_kind, "n=3 w=2 votes=2 requests="]);
            get(node, kind, "name").instrument(caller()).await.unwrap();
            assert_ends("get", &[&of_kind, "records=1 n=3 r=2 votes="]);
        }

        let key = chosen_key(b"name");
        let writing = node.put("name", "all").quorum(3);
        let stored = writing.instrument(caller()).await.unwrap();
        let cost = format!(
            "requests={} failures=0 elapsed={:?}",
            stored.stats.requests, stored.stats.elapsed
        );
        assert_ends(
            "put",
            &[&format!("key={key:?}}}"), "n=3 w=3 votes=3", &cost],
        );
        node.delete("name").instrument(caller()).await.unwrap();
        assert_ends("delete", &["n=3 w=2 votes=2"]);
        node.closest(key).instrument(caller()).await.unwrap();
        assert_ends("lookup", &["requests=2"]);
        node.call(nodes[0].id(), &echo, "")
            .instrument(caller())
            .await
            .unwrap();
        assert_ends("call", &[&peer(&nodes[0]), "protocol=\"echo\""]);
        node.query(key, &echo, "")
            .count()
            .instrument(caller())
            .await;
        assert_ends("query", &["requests=2"]);
        node.get_many(["name"], drop)
            .instrument(caller())
            .await
            .unwrap();
        assert_ends("get", &["r=2"]);

        let pairs = (0..LARGE_BATCH).map(|number| (number.to_string(), "value"));
        node.put_many(pairs).instrument(caller()).await.unwrap();
        let lines = log.take();
        let batches = lines.with(&["caller:", ":put_many{", "has ended", "failed=0 n=3 w=2"]);
        let records = batches.iter().map(|line| {
            let (_, rest) = line.split_once("records=").unwrap();
            rest.split(' ').next().unwrap().parse::<u64>().unwrap()
        });
        assert_eq!(records.sum::<u64>(), LARGE_BATCH, "{}", lines.0);

        assert!(
            node.get("other")
                .instrument(caller())
                .now_or_never()
                .is_none()
        );
        network.sleep(MINUTE).await;
        log.take()
            .one(&["caller:", ":get{", "the operation was cancelled"]);
    });
}

#[test]
fn a_failed_put_shows_which_holders_have_failed_and_why() {
    testing::run(2, async |network| {
        let log = Log::capture(Level::DEBUG);
        let nodes = start(&network, 3, cluster()).await;
        let [writer, _, dead] = &nodes[..] else {
            unreachable!()
        };
        let full = network.start(cluster().max_storage(1000)).await.unwrap();
        let strict = cluster().validator(Rule(|_, _| Decision::refuse("no")));
        let strict = network.start(strict).await.unwrap();
        network.sleep(MINUTE).await;
        network.crash(dead).await;

        let in_put = format!("{}:put{{", span_of(writer));
        let missing = [
            format!("{:?}: Unreachable", dead.id()),
            format!("{:?}: Full", full.id()),
            format!("{:?}: Denied", strict.id()),
        ];
        let assert_names_holders = |lines: &Lines, span: &str| {
            let line = lines.one(&[span, "the operation has failed"]);
            assert!(line.contains("n=5 w=3 votes=2"), "{line}");
            assert!(missing.iter().all(|node| line.contains(node)), "{line}");
        };

        writer.put("first", vec![0; 2000]).await.unwrap_err();
        let lines = log.take();
        assert_names_holders(&lines, &in_put);
        lines.assert_any(&[&in_put, &peer(dead), "a request has"]);
        let key = format!("key={:?}", chosen_key(b"first"));
        for (holder, reason) in [(&full, "reason=Full"), (&strict, "reason=Refused(Denied)")] {
            lines.assert_any(&[&in_put, "a peer has refused", &peer(holder), reason]);
            let of_holder = span_of(holder);
            lines.assert_any(&[
                &of_holder,
                "this node has refused",
                &peer(writer),
                &key,
                reason,
            ]);
        }

        // The dead node has left the routing table, so later puts do not ask it.
        network.sleep(5 * MINUTE).await;
        writer.put("second", vec![0; 2000]).await.unwrap_err();
        assert_names_holders(&log.take(), &in_put);
        writer
            .put_many([("third", vec![0; 2000])])
            .await
            .unwrap_err();
        assert_names_holders(&log.take(), ":put_many{");
    });
}

#[test]
fn repair_and_republishing_are_logged_and_each_event_names_its_node() {
    testing::run(3, async |network| {
        let log = Log::capture(Level::TRACE);
        let nodes = start(&network, 2, builder()).await;
        let leased = nodes[0].immutable().put("leased");
        leased.ttl(10 * MINUTE).republish().await.unwrap();
        nodes[0].put("key", "old").await.unwrap();
        let late = network.start(builder()).await.unwrap();
        network.sleep(10 * MINUTE).await;

        network.disconnect(&late);
        nodes[0].put("key", "new").await.unwrap();
        network.sleep(Duration::from_secs(20)).await;
        network.reconnect(&late);
        late.closest(chosen_key(b"key")).await.unwrap();
        nodes[0].get("key").quorum(3).await.unwrap();
        network.sleep(MINUTE).await;
        late.shutdown().await.unwrap();

        let lines = log.take();
        let writer = span_of(&nodes[0]);
        let fetch = format!("{}:repair{{phase=fetch}}", span_of(&late));
        lines.assert_any(&[&fetch, "has ended records=2"]);
        lines.assert_any(&[&span_of(&late), "a repair has ended", "is_complete=true"]);
        lines.assert_any(&[&format!("{writer}:republish"), "has ended records=1"]);
        lines.assert_any(&[&format!("{writer}:read_repair{{"), "has ended"]);

        let spans = [writer, span_of(&nodes[1]), span_of(&late)];
        for line in lines.0.lines() {
            let nodes = spans.iter().map(|span| line.matches(span).count());
            assert_eq!(nodes.sum::<usize>(), 1, "{line}");
        }
    });
}

#[tokio::test]
async fn dials_accepts_and_evictions_name_their_node() {
    let log = Log::capture(Level::DEBUG);
    let mut limits = Builder::default_quic_limits();
    limits.connections = 1;
    let small = on_loopback().quic_limits(limits).spawn().await.unwrap();
    let first = join(on_loopback(), &small).await;
    let second = join(on_loopback(), &small).await;
    let stranger = on_loopback().network("other").spawn().await.unwrap();
    stranger.ping(small.local().clone()).await.unwrap_err();

    let is_logged = async || log.peek().contains("was not accepted");
    eventually("the refusal is logged", is_logged).await;
    let lines = log.take();
    let at_small = span_of(&small);
    for node in [&first, &second] {
        lines.assert_any(&[&span_of(node), "a dial has succeeded", &peer(&small)]);
        lines.assert_any(&[&at_small, "a connection was accepted", &peer(node)]);
    }
    lines.assert_any(&[&at_small, "was evicted", &peer(&first)]);
    lines.assert_any(&[&at_small, "was not accepted", "another network"]);
    lines.assert_any(&[&span_of(&stranger), "a dial has failed", "another network"]);
    lines.assert_any(&[":ping{", "a request has failed", "another network"]);
    assert_eq!(lines.with(&[" kad_"]), lines.with(&[" kad_", "node{id="]));
}

#[tokio::test]
async fn a_slow_commit_is_a_warning_of_its_node() {
    let log = Log::capture(Level::WARN);
    let database = Remote::default();
    let builder = cluster().store(database.clone());
    let node = Network::new(4).start(builder).await.unwrap();
    database.state().slow_commit = Some(Duration::from_secs(1));
    node.immutable().put(vec![0; 50_000]).await.unwrap();
    log.take()
        .assert_any(&["WARN", &span_of(&node), "a commit was slow", "elapsed="]);
}

#[test]
fn no_value_and_no_key_is_logged_and_text_cannot_forge_a_line() {
    const TEXT: &str = "MARKER\nforged";
    testing::run(5, async |network| {
        let log = Log::capture(Level::TRACE);
        let protocol = Protocol::new("echo\nforged").unwrap();
        let quoting = Rule(|entry, _| match &entry.value[..] {
            [.., b'!'] => Decision::refuse(format!("{:?} is bad", entry.value)),
            _ => Decision::Accept,
        });
        let mut nodes = start(&network, 2, cluster().validator(quoting)).await;
        let serving = cluster().handler(protocol.clone(), async |call| Some(call.payload));
        nodes.push(network.start(serving).await.unwrap());

        for kind in KINDS {
            put(&nodes[0], Write::new(kind, TEXT)).await.unwrap();
            get(&nodes[1], kind, TEXT).await.unwrap();
        }
        let refused = nodes[0].put(TEXT, "MARKER!").await.unwrap_err();
        assert!(refused.to_string().contains("MARKER"), "{refused}");
        nodes[2].put(TEXT, "MARKER!").await.unwrap_err();
        let batch = nodes[0].put_many([(TEXT, TEXT), ("other", "MARKER!")]);
        batch.await.unwrap_err();
        nodes[0].call(nodes[2].id(), &protocol, TEXT).await.unwrap();
        nodes[0]
            .call(nodes[1].id(), &protocol, TEXT)
            .await
            .unwrap_err();
        nodes[0]
            .query(chosen_key(b""), &protocol, TEXT)
            .count()
            .await;

        let lines = log.take();
        lines.assert_any(&[":put{", "error=this node refuses the record"]);
        lines.assert_any(&["this node has refused a call", r"echo\nforged"]);
        let whole_key = chosen_key(TEXT.as_bytes()).to_string();
        // The marker as text, in hexadecimal, and as a list of bytes.
        for secret in ["MARKER", "4d41524b4552", "77, 65, 82, 75", &whole_key] {
            assert_eq!(lines.with(&[secret]), [""; 0]);
        }
        assert!(!lines.0.contains("\nforged"), "{}", lines.0);
    });
}

#[test]
fn refused_requests_of_a_peer_add_no_lines_at_the_default_level() {
    testing::run(6, async |network| {
        let log = Log::capture(Level::INFO);
        let strict = cluster().validator(Rule(|_, _| Decision::refuse("no")));
        let strict = network.start(strict).await.unwrap();
        let writer = network.start(cluster()).await.unwrap();
        network.sleep(MINUTE).await;
        log.take().one(&[&span_of(&writer), "joined the network"]);

        let unknown = Protocol::new("unknown").unwrap();
        for number in 0..20 {
            writer.put(number.to_string(), "").await.unwrap_err();
            writer.call(strict.id(), &unknown, "").await.unwrap_err();
        }
        assert_eq!(log.take().0, "");
    });
}

#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs a seed for tokio")]
fn a_subscriber_changes_no_message_of_a_simulation() {
    let messages = |level| {
        testing::run(7, async |network| {
            let log = Option::map(level, Log::capture);
            let messages = Arc::new(Mutex::new(BTreeSet::new()));
            let observed = messages.clone();
            network.observe(move |time, delivery| {
                let message = (time, delivery.from, delivery.frame.to_vec());
                observed.lock().unwrap().insert(message);
            });
            let nodes = start(&network, 4, builder()).await;
            network.set_loss(0.2);
            for kind in KINDS {
                let write = Write {
                    ttl: Some(HOUR),
                    ..Write::new(kind, "name")
                };
                // With losses, an operation may fail.
                let _ = put(&nodes[0], write).await;
                let _ = get(&nodes[1], kind, "name").await;
            }
            let messages = messages.lock().unwrap().clone();
            (messages, log.map(|log| log.take().0))
        })
    };

    let (traced, log) = messages(Some(Level::TRACE));
    assert!(traced.len() > 50 && messages(None).0 == traced);
    assert_eq!(messages(Some(Level::TRACE)).1, log);
}
