//! Too many requests, streams and connections.

use std::sync::Arc;
use std::time::Instant;

use futures::{FutureExt as _, StreamExt as _};
use kad_core::protocol::{Request, Response};
use kad_core::{Contact, NodeId};
use kad_net::Transport as _;
use kad_net::quic::{NodeAddress, QuicError, QuicTransport};
use kad_test_support::{soon, wait_until};

use super::Measurement;
use super::attackers::{
    Clients, answer_honestly, answer_to, find_node, frame, member, ping, target,
};

/// Sends requests concurrently. Returns how many were answered, and how many were refused as Busy.
async fn flood(
    attacker: &QuicTransport,
    to: &Contact<NodeAddress>,
    questions: u64,
) -> (usize, usize) {
    let asked = (0..questions).map(|number| attacker.request(to, find_node(number)));
    let all = soon(futures::future::join_all(asked)).await;
    let answered = all.iter().filter(|answer| answer.is_ok()).count();
    let refused = all
        .iter()
        .filter(|answer| matches!(answer, Err(QuicError::Busy)))
        .count();
    assert_eq!(
        answered + refused,
        all.len(),
        "{:?}",
        all.iter().find(|a| a.is_err())
    );
    (answered, refused)
}

/// Limit on a handshake beside two thousand others.
const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_node_withstands_10000_concurrent_requests_from_one_peer() {
    let mut measurement = Measurement::begin().await;
    let attacker = member(1);
    let to = target(&measurement.daemon);
    flood(&attacker, &to, 1_000).await;
    measurement.measure().await;

    while !measurement.has_enough_samples() {
        let started = Instant::now();
        let (answered, refused) = flood(&attacker, &to, 10_000).await;
        println!(
            "10,000 concurrent requests: {answered} answered, {refused} refused, in {:?}",
            started.elapsed()
        );
        assert!(answered > 0);
    }
    measurement.verify("requests").await;
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_node_withstands_100_peers_at_their_request_limit() {
    let mut measurement = Measurement::begin().await;
    let clients = Clients::new(quinn::TransportConfig::default());
    let to = target(&measurement.daemon);
    measurement.measure().await;

    let ask = |connection: quinn::Connection, number| async move {
        let (mut send, mut recv) = connection.open_bi().await?;
        // The stream may be reset before all data is written.
        let _ = send
            .write_all(&[&[1], &find_node(number)[..]].concat())
            .await;
        let _ = send.finish();
        Ok::<_, quinn::ConnectionError>(recv.read_to_end(kad_net::MAX_FRAME).await.is_ok())
    };
    let peer = |number: u64| {
        let clients = &clients;
        let to = &to;
        async move {
            let connection = clients.connect(1_000 + number, to).await.unwrap();
            let all = (0..400).map(|n| ask(connection.clone(), 400 * number + n));
            let all = futures::future::join_all(all).await;
            all.into_iter()
                .filter(|answer| matches!(answer, Ok(true)))
                .count()
        }
    };
    while !measurement.has_enough_samples() {
        let answered: Vec<usize> = soon(
            futures::stream::iter((0..100).map(peer))
                .buffer_unordered(20)
                .collect(),
        )
        .await;
        let answered: usize = answered.iter().sum();
        println!("100 peers with 400 requests each: {answered} answered");
        assert!(answered > 0);
    }
    // The honest peer has its quota. After a pause of the machine, it may exceed it.
    measurement
        .verify_allowing_busy("requests of many", 5)
        .await;
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_node_withstands_connections_from_2000_identities() {
    const IDENTITIES: u64 = 2_000;
    /// The size of the pool, and as many connections that are closing.
    const OPEN_LIMIT: usize = 2 * 128;
    const POLLS_PER_PACKET: usize = 50;
    let mut measurement = Measurement::begin().await;
    let clients = Clients::new(quinn::TransportConfig::default());
    let to = target(&measurement.daemon);
    let warm: Vec<_> = (0..200).map(|n| clients.connect(10_000 + n, &to)).collect();
    soon(
        futures::stream::iter(warm)
            .buffer_unordered(16)
            .collect::<Vec<_>>(),
    )
    .await;
    measurement.measure().await;

    let started = Instant::now();
    let all = (0..IDENTITIES).map(|n| clients.connect(20_000 + n, &to));
    let all: Vec<_> = soon(
        futures::stream::iter(all.map(|c| async {
            tokio::time::timeout(HANDSHAKE_TIMEOUT, c)
                .await
                .unwrap_or(Err(quinn::ConnectionError::TimedOut))
        }))
        .buffer_unordered(256)
        .collect(),
    )
    .await;
    let mut open: Vec<_> = all.into_iter().filter_map(Result::ok).collect();
    let opened = open.len();
    println!(
        "{opened} of {IDENTITIES} handshakes in {:?}",
        started.elapsed()
    );
    assert!(opened >= 500, "only {opened} connections were opened");
    let asked = [&[1], &ping()[..]].concat();
    let mut polls = 0;
    wait_until("the rest is closed", || {
        open.retain(|connection| connection.close_reason().is_none());
        // A closing packet may be lost. Another packet of the client causes a new one, but not at
        // every check.
        polls += 1;
        let silent = if polls % POLLS_PER_PACKET == 0 {
            OPEN_LIMIT
        } else {
            open.len()
        };
        for connection in open.iter().skip(silent) {
            if let Some(Ok((mut send, _))) = connection.open_bi().now_or_never() {
                let _ = send.write_all(&asked).now_or_never();
            }
        }
        open.len() <= OPEN_LIMIT
    })
    .await;
    // New connections are accepted now; the first handshake may still collide with the flood.
    let mut answers = Vec::new();
    for newcomer in 2..5 {
        let asking = member(newcomer);
        let started = Instant::now();
        let answer = tokio::time::timeout(HANDSHAKE_TIMEOUT, asking.request(&to, ping())).await;
        answers.push((answer.map(|a| a.map(|a| a.frame.len())), started.elapsed()));
        if matches!(answers.last(), Some((Ok(Ok(_)), _))) {
            break;
        }
    }
    println!("newcomers: {answers:?}, {} still open", open.len());
    assert!(
        matches!(answers.last(), Some((Ok(Ok(_)), _))),
        "none of three newcomers was let in: {answers:?}"
    );
    measurement.verify("connections").await;
}

/// The contacts of the daemon near an id.
async fn knows(stranger: &QuicTransport, daemon: &Contact<NodeAddress>, id: NodeId) -> bool {
    let asked = Request::FindNode {
        target: id.to_key(),
        peer_record: false,
    };
    match answer_to(stranger, daemon, frame(&asked), &asked).await {
        Response::Nodes { closer, .. } => closer.iter().any(|contact| contact.id == id),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_thousand_identities_do_not_displace_live_contacts() {
    let mut measurement = Measurement::begin().await;
    let to = target(&measurement.daemon);
    let friend = Arc::new(member(3));
    let stranger = member(4);
    let id = friend.local().id;
    answer_honestly(&friend);
    soon(friend.request(&to, ping())).await.unwrap();
    soon(async { while !knows(&stranger, &to, id).await {} }).await;
    measurement.measure().await;

    let clients = Clients::new(quinn::TransportConfig::default());
    let ask = |number: u64| {
        let clients = &clients;
        let to = &to;
        async move {
            let connection = clients.connect(30_000 + number, to).await.ok()?;
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            send.write_all(&[&[1], &ping()[..]].concat()).await.ok()?;
            send.finish().ok()?;
            recv.read_to_end(kad_net::MAX_FRAME).await.ok()
        }
    };
    let answers = futures::stream::iter((0..1_000_u64).map(ask)).buffer_unordered(64);
    let answers: Vec<_> = soon(answers.collect()).await;
    println!(
        "{} of 1,000 identities were answered",
        answers.iter().flatten().count()
    );
    assert!(knows(&stranger, &to, id).await);
    measurement.verify("identities").await;
}
