//! `admin crawl`.

use std::net::{SocketAddr, UdpSocket};
use std::process::Child;

use kad_core::protocol::{Request, Response};
use kad_core::{Contact, Key};
use kad_net::quic::{NodeAddress, QuicTransport};
use kad_net::{Reply as _, Transport as _};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::command::hostile::attackers::{LOOPBACK, codec, honest_answer, key, member, now};
use crate::command::process::{Daemon, kad_node, outcome, run};

/// Attempts to find a killed node. On a busy machine, the other nodes may remove it before the
/// crawl asks about it.
const VICTIMS: usize = 4;

fn number(value: &Value) -> u64 {
    value
        .as_u64()
        .unwrap_or_else(|| panic!("{value} is no number"))
}

#[test]
fn a_crawl_finds_live_nodes_and_counts_dead_ones() {
    let mut alive = Daemon::network(5);
    for attempt in 1..=VICTIMS {
        let entry_point = alive[0].address.clone();
        let mut victim = Daemon::start(&["--bootstrap", entry_point.as_str()]);
        victim.wait_for_log("joined the network");
        alive
            .iter_mut()
            .for_each(|daemon| daemon.wait_for_contact(&victim.id));
        victim.kill();
        let crawl = run(&["admin", "crawl", "--json", "--bootstrap", &entry_point]).json();

        assert_eq!(number(&crawl["reachable"]), 5, "{crawl}");
        // The command is a client, which does not count.
        assert_eq!(number(&crawl["size"]), 5, "{crawl}");
        if crawl["dead"] == 0 && attempt < VICTIMS {
            continue;
        }
        assert_eq!(
            (number(&crawl["dead"]), number(&crawl["discovered"])),
            (1, 6),
            "{crawl}"
        );
        assert_eq!(
            (number(&crawl["unknown"]), number(&crawl["skipped"])),
            (0, 0)
        );
        assert_eq!(
            (&crawl["complete"], &crawl["stopped"]),
            (&true.into(), &false.into())
        );
        check_figures(&crawl);
        break;
    }

    let table = run(&["admin", "crawl", "--bootstrap", &alive[1].address]).text();
    assert!(
        table.contains("size of the network") && table.contains("round trips"),
        "{table}"
    );
    assert!(!table.contains('\u{1b}'), "{table}");

    let few = run(&[
        "admin",
        "crawl",
        "--json",
        "--max-nodes=2",
        "--bootstrap",
        &alive[1].address,
    ])
    .json();
    assert_eq!(
        (number(&few["discovered"]), &few["complete"]),
        (2, &false.into()),
        "{few}"
    );
    assert!(number(&few["skipped"]) > 0, "{few}");
}

fn check_figures(crawl: &Value) {
    assert!(number(&crawl["requests"]) >= 6 && crawl["elapsed_ms"].as_f64().unwrap() > 0.0);
    assert_eq!(
        number(&crawl["unanswered"]),
        2,
        "the dead one was asked twice: {crawl}"
    );
    let latency = &crawl["latency_ms"];
    assert_eq!(number(&latency["nodes"]), 5);
    let quantiles = ["p10", "p50", "p90", "p99"].map(|name| latency[name].as_f64().unwrap());
    assert!(quantiles[0] > 0.0 && quantiles.is_sorted(), "{latency}");
    let histogram = crawl["latency_histogram"].as_array().unwrap();
    assert_eq!(
        histogram
            .iter()
            .map(|bar| number(&bar["nodes"]))
            .sum::<u64>(),
        5
    );
    assert_eq!(number(&crawl["subnets"]["private"]), 5);
    assert_eq!(number(&crawl["subnets"]["wide"]["distinct"]), 0);

    // Each of the five may know the four others and the dead one.
    let buckets = crawl["buckets"].as_array().unwrap();
    let sum = |name: &str| {
        buckets
            .iter()
            .map(|bucket| number(&bucket[name]))
            .sum::<u64>()
    };
    let known = sum("known");
    let dead = sum("dead");
    assert!(
        (1..=5).contains(&dead) && (dead..=25).contains(&known),
        "{crawl}"
    );
    for bucket in buckets {
        let share = number(&bucket["dead"]) as f64 / number(&bucket["known"]) as f64;
        assert!(
            (bucket["dead_share"].as_f64().unwrap() - share).abs() < 1e-3,
            "{bucket}"
        );
    }
    let contacts: f64 = buckets
        .iter()
        .map(|bucket| bucket["contacts_mean"].as_f64().unwrap())
        .sum();
    assert!((contacts - known as f64 / 5.0).abs() < 0.01, "{crawl}");
}

#[test]
fn too_many_parallel_requests_are_refused() {
    let sentence = run(&["admin", "crawl", "--parallel", "129", "--json"]).failure(2);
    assert!(sentence.contains("1 to 128"), "{sentence}");
}

/// A node without contacts, which answers a crawl with 20 nodes that do not exist.
async fn answer_with_dead_nodes(
    liar: &QuicTransport,
    silent: SocketAddr,
    started: tokio::sync::oneshot::Sender<()>,
) -> Option<()> {
    let asks = |bit: u32| {
        let mut limbs = liar.local().id.to_limbs();
        limbs[0] ^= 1 << (63 - bit);
        Request::FindNode {
            target: Key::from_limbs(limbs),
            peer_record: false,
        }
    };
    let made_up = |n: u64| Contact::new(key(n).node_id(), NodeAddress::from(silent));
    let lies = Response::Nodes {
        closer: (500..520).map(made_up).collect(),
        peer_record: None,
        stores: true,
    };
    let mut started = Some(started);
    loop {
        let inbound = liar.accept().await?;
        let asked = codec()
            .decode_request(now(), inbound.frame.clone())
            .unwrap()
            .request;
        let answer = if asked == asks(0) {
            codec().encode_response(now(), &lies).unwrap()
        } else {
            honest_answer(&inbound.frame)
        };
        inbound.reply.send(answer).await;
        // The second request of a crawl shows that it has the answer to the first.
        if asked == asks(1) {
            started.take()?.send(()).ok()?;
        }
    }
}

fn send(signal: Signal, child: &Child) {
    kill(Pid::from_raw(child.id().try_into().unwrap()), signal).unwrap();
}

#[tokio::test]
async fn a_signal_ends_a_crawl_with_the_results_so_far() {
    for (signal, code) in [
        (Signal::SIGINT, 130),
        (Signal::SIGTERM, 143),
        (Signal::SIGHUP, 129),
    ] {
        a_crawl_ends_after(signal, code).await;
    }
}

async fn a_crawl_ends_after(signal: Signal, code: i32) {
    let liar = member(41);
    let silent = UdpSocket::bind(LOOPBACK).unwrap();
    let entry_point = format!("--bootstrap={}", liar.local().address);
    let (started, has_started) = tokio::sync::oneshot::channel();
    // With one request at a time, two attempts for each of 20 dead nodes take many seconds.
    let child = kad_node()
        .args(["admin", "crawl", "--json", "--parallel=1", &entry_point])
        .spawn()
        .unwrap();
    let ended = tokio::select! {
        _ = answer_with_dead_nodes(&liar, silent.local_addr().unwrap(), started) => panic!("the liar stopped"),
        _ = has_started => {
            send(signal, &child);
            tokio::task::spawn_blocking(move || outcome(child)).await.unwrap()
        }
    };
    assert_eq!(
        (ended.status.code(), ended.stderr.as_str()),
        (Some(code), ""),
        "{ended:?}"
    );
    let crawl: Value = serde_json::from_slice(&ended.stdout).unwrap();
    assert_eq!(
        (&crawl["stopped"], &crawl["complete"]),
        (&true.into(), &false.into())
    );
    assert_eq!(
        (number(&crawl["discovered"]), number(&crawl["reachable"])),
        (21, 1),
        "{crawl}"
    );
    assert!(number(&crawl["unknown"]) > 0, "{crawl}");
}

#[test]
fn an_interrupt_before_the_crawl_begins_prints_nothing() {
    let silent = UdpSocket::bind(LOOPBACK).unwrap();
    let entry_point = format!("--bootstrap={}", silent.local_addr().unwrap());
    let child = kad_node()
        .args(["admin", "crawl", "--json", &entry_point])
        .spawn()
        .unwrap();
    // Its first datagram shows that it catches signals.
    silent.recv_from(&mut [0; 2048]).unwrap();
    send(Signal::SIGINT, &child);
    let ended = outcome(child);
    assert_eq!(ended.status.code(), Some(130), "{ended:?}");
    assert!(
        ended.stdout.is_empty() && ended.stderr.is_empty(),
        "{ended:?}"
    );
}
