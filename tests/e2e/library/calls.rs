//! Requests of the application: calls to one peer, and queries on the way to a key.

#![allow(clippy::print_stdout)] // The example prints, and so does a measurement.

#[path = "../../../kad-node/examples/pieces.rs"]
mod pieces;

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use kad_node::testing::{self, AccessLink};
use kad_node::{Builder, CallError, Key, MAX_CALL_BYTES, ModePolicy, Node, Protocol};
use tokio::sync::watch;

use self::pieces::Cache;
use crate::support::{MINUTE, Messages, eventually, join, keypair, noise, on_loopback};

const CALL: u8 = 0x0a;

fn protocol(name: &str) -> Protocol {
    Protocol::new(name).unwrap()
}

fn with_echo(builder: Builder) -> Builder {
    builder.handler(protocol("echo"), |call| ready(Some(call.payload)))
}

/// Finds 50 pieces, and compares the requests with the requests of plain lookups.
fn find_pieces_among(count: usize) {
    testing::run(1, async |network| {
        // With latency, the joins would take so long that bucket refreshes dominate the test.
        network.set_latency(Duration::ZERO..=Duration::ZERO);
        let mut farmers = Vec::new();
        for _ in 0..count {
            let cache = Cache::default();
            let node = network.start(pieces::builder(&cache)).await.unwrap();
            farmers.push((node, cache));
        }
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        let messages = Messages::of(&network);
        let reader = Node::builder().mode(ModePolicy::Client);
        let reader = network.start(reader).await.unwrap();
        network.sleep(MINUTE).await;

        let mut query_requests = 0;
        let mut lookup_requests = 0;
        for number in 0..50 {
            let piece = noise(number, 4096);
            let key = pieces::distribute(&farmers, piece.clone().into());
            // A liar answers from the first hop on.
            farmers[0].1.insert(key, "forged".into());
            messages.take_requests(&reader);
            let answer = pieces::find(&reader, key).await.unwrap().unwrap();
            assert_eq!(answer.payload, piece);
            network.sleep(Duration::from_secs(1)).await;
            query_requests += messages.take_requests(&reader)[&CALL];
            lookup_requests += reader.closest(key).await.unwrap().stats.requests as usize;
        }
        println!(
            "{count} nodes, 50 pieces: {query_requests} requests; lookups need {lookup_requests}"
        );
        assert!(query_requests <= lookup_requests);
        assert!(
            pieces::find(&reader, Key::default())
                .await
                .unwrap()
                .is_none()
        );
        for (node, _) in &farmers {
            assert_eq!(node.local_store().records(None).count().await, 0);
        }
    });
}

#[test]
fn pieces_are_found_with_the_requests_of_one_lookup_among_100_nodes() {
    find_pieces_among(100);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn pieces_are_found_with_the_requests_of_one_lookup_among_1000_nodes() {
    find_pieces_among(1000);
}

#[test]
fn the_example_of_pieces_runs_over_quic() {
    pieces::main().unwrap();
}

#[test]
fn calls_to_the_20_closest_nodes_take_20_requests() {
    testing::run(2, async |network| {
        let messages = Messages::of(&network);
        let nodes = network
            .start_many(30, with_echo(Node::builder()))
            .await
            .unwrap();
        network.sleep(MINUTE).await;
        let closest = nodes[0].closest(Key::default()).await.unwrap().contacts;
        messages.take_requests(&nodes[0]);
        let echo = protocol("echo");
        for answer in join_all(closest.iter().map(|peer| nodes[0].call(peer, &echo, "x"))).await {
            assert_eq!(answer.unwrap(), "x");
        }
        assert_eq!(
            messages.take_requests(&nodes[0]),
            BTreeMap::from([(CALL, 20)])
        );

        // A query that is read to its end has the answers of these nodes.
        let mut query = nodes[0].query(Key::default(), &echo, "x");
        let answers: Vec<_> = query.by_ref().try_collect().await.unwrap();
        assert!(
            closest
                .iter()
                .all(|peer| answers.iter().any(|answer| answer.from == *peer))
        );
        assert_eq!(query.stats().unwrap().requests as usize, answers.len());
    });
}

#[test]
fn each_failure_of_a_call_has_its_own_error() {
    testing::run(3, async |network| {
        let builder = with_echo(Node::builder())
            .handler(protocol("none"), |_| ready(None))
            .handler(protocol("hang"), |_| pending())
            .handler(protocol("large"), |_| {
                ready(Some(vec![0; MAX_CALL_BYTES + 1].into()))
            })
            .handler(protocol("panic"), |_| async {
                std::panic::resume_unwind(Box::new("a fault of the handler"))
            });
        let nodes = network.start_many(3, builder).await.unwrap();
        let call = async |name, bytes| {
            let payload = vec![7; bytes];
            nodes[0].call(nodes[1].id(), &protocol(name), payload).await
        };
        assert!(matches!(call("none", 1).await, Err(CallError::NoAnswer)));
        assert!(matches!(call("other", 1).await, Err(CallError::NoHandler)));
        for name in ["hang", "large", "panic"] {
            let called = call(name, 1).await;
            assert!(
                matches!(called, Err(CallError::HandlerFailed)),
                "{name}: {called:?}"
            );
            let mut query = nodes[0].query(Key::default(), &protocol(name), "");
            assert!(matches!(
                query.next().await,
                Some(Err(CallError::HandlerFailed))
            ));
            assert!(query.next().await.is_none());
            assert_eq!(query.failed_handlers(), 2);
        }
        assert!(matches!(
            call("echo", MAX_CALL_BYTES + 1).await,
            Err(CallError::TooLarge(_))
        ));
        assert_eq!(
            call("echo", MAX_CALL_BYTES).await.unwrap().len(),
            MAX_CALL_BYTES
        );

        let echo = protocol("echo");
        assert_eq!(
            nodes[0].call(nodes[0].id(), &echo, "own").await.unwrap(),
            "own"
        );
        let absent = nodes[0].call(keypair(1).node_id(), &echo, "").await;
        assert!(matches!(absent, Err(CallError::NotFound(_))), "{absent:?}");
        network.crash(&nodes[1]).await;
        assert!(matches!(
            call("echo", 1).await,
            Err(CallError::Transport(_))
        ));
    });
}

#[test]
fn hanging_calls_from_one_subnet_block_neither_the_handler_nor_the_dht() {
    testing::run(4, async |network| {
        let slow = protocol("slow");
        let builder = Node::builder().handler(slow.clone(), |call| async move {
            if call.payload == "hang" {
                pending::<()>().await;
            }
            Some(call.payload)
        });
        let nodes = network.start_many(3, builder).await.unwrap();
        let server = nodes[0].local();
        let mut hostile = Vec::new();
        for host in 1..=10 {
            let address = ([44, 1, 1, host], 4000).into();
            let client = Node::builder().mode(ModePolicy::Client);
            hostile.push(network.spawn_at(address, client).await.unwrap());
        }
        let callers = hostile.iter().cycle().take(300);
        let flood = join_all(callers.map(|caller| caller.call(server, &slow, "hang")));
        let honest = async {
            network.sleep(Duration::from_secs(1)).await;
            let began = network.elapsed();
            assert_eq!(nodes[2].call(server, &slow, "hi").await.unwrap(), "hi");
            nodes[2].ping(server.clone()).await.unwrap();
            assert!(network.elapsed() - began < Duration::from_secs(1));
        };
        let (results, ()) = tokio::join!(flood, honest);
        let busy = results
            .iter()
            .filter(|result| matches!(result, Err(CallError::Busy)));
        assert!(busy.count() >= 300 - 64);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_leave_streams_for_the_requests_of_the_dht() {
    let (release, released) = watch::channel(false);
    let running = watch::Sender::new(0);
    let mut counted = running.subscribe();
    let slow = protocol("slow");
    let server = on_loopback().handler(slow.clone(), move |call| {
        running.send_modify(|count| *count += 1);
        let mut released = released.clone();
        async move {
            released.changed().await.ok()?;
            Some(call.payload)
        }
    });
    let server = server.spawn().await.unwrap();
    let caller = join(on_loopback(), &server).await;
    let calls = join_all((0..200).map(|_| caller.call(server.local(), &slow, "x")));
    let ping = async {
        counted.wait_for(|count| *count >= 32).await.unwrap();
        caller.ping(server.local().clone()).await.unwrap();
        release.send_replace(true);
    };
    let (answers, ()) = tokio::join!(calls, ping);
    for answer in answers {
        assert_eq!(answer.unwrap(), "x");
    }
}

#[test]
fn a_query_on_a_slow_link_gets_large_answers_and_ends_within_a_minute() {
    testing::run(5, async |network| {
        network.set_latency(Duration::from_millis(50)..=Duration::from_millis(50));
        let large = protocol("large");
        let builder = Node::builder().handler(large.clone(), |_| {
            ready(Some(vec![0; MAX_CALL_BYTES / 4].into()))
        });
        network.start_many(30, builder).await.unwrap();
        let link = AccessLink {
            up: 256_000,
            down: 1_000_000,
            ..AccessLink::ADSL
        };
        let client = Node::builder().mode(ModePolicy::Client);
        let client = network.start_behind(client, link).await.unwrap();
        network.sleep(MINUTE).await;

        let mut query = client.query(Key::default(), &large, "");
        let answers: Vec<_> = query.by_ref().try_collect().await.unwrap();
        let stats = query.stats().unwrap();
        assert!(answers.len() >= 20, "{} answers, {stats:?}", answers.len());
        assert_eq!(stats.failures, 0);

        let mut query = client.query(Key::default(), &large, vec![0; MAX_CALL_BYTES]);
        query.by_ref().count().await;
        let stats = query.stats().unwrap();
        assert!(stats.timed_out);
        assert!(stats.elapsed < MINUTE + Duration::from_secs(1), "{stats:?}");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_called_by_its_id() {
    let first = on_loopback().spawn().await.unwrap();
    let client = || with_echo(on_loopback()).mode(ModePolicy::Client);
    let caller = join(client(), &first).await;
    let callee = join(client(), &first).await;
    callee.published().await;
    let payload = noise(1, MAX_CALL_BYTES);
    let echo = protocol("echo");
    for node in [&caller, &first] {
        let answer = node.call(callee.id(), &echo, payload.clone()).await;
        assert_eq!(answer.unwrap(), payload);
    }
    let called = caller.call(callee.id(), &protocol("other"), "").await;
    assert!(matches!(called, Err(CallError::NoHandler)), "{called:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connecting_to_a_contact_that_has_just_answered_needs_no_lookup() {
    let first = on_loopback().spawn().await.unwrap();
    let mut nodes = vec![first.clone()];
    for _ in 0..4 {
        nodes.push(join(on_loopback(), &first).await);
    }
    let chat = protocol("chat");
    for node in &nodes {
        let listener = node.listen(chat.clone()).unwrap();
        tokio::spawn(async move {
            let mut accepted = Vec::new();
            while let Some(connection) = listener.accept().await {
                // The latest connection stays open.
                accepted.clear();
                accepted.push(connection);
            }
        });
    }
    let caller = join(on_loopback().mode(ModePolicy::Client), &first).await;
    let sent = async || {
        caller
            .diagnostics()
            .stats()
            .await
            .unwrap()
            .core
            .requests_sent
    };
    // The node's own lookups, and a slow handshake on a busy machine, can disturb an attempt.
    eventually("five connections with at most a PING each", async || {
        let closest = caller.closest(Key::default()).await.unwrap().contacts;
        let before = sent().await;
        for contact in &closest {
            caller.connect(contact, chat.clone()).await.unwrap();
        }
        closest.len() == 5 && sent().await <= before + 5
    })
    .await;
}
