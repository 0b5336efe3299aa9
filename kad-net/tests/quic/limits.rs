//! The limits of the transport, and its behaviour when they are reached.

use futures::future::join_all;
use kad_net::nat::reachability::ModePolicy;
use kad_net::quic::{QuicError, QuicLimits};
use kad_net::{MAX_FRAME, Reply, Transport};
use kad_test_support::quic::*;
use kad_test_support::{TIMEOUT, soon, wait_until};

fn limited(n: u8, limits: QuicLimits) -> std::sync::Arc<kad_net::quic::QuicTransport> {
    bind(config(n).with_limits(limits))
}

#[tokio::test]
async fn a_full_pool_closes_the_connection_that_was_idle_longest() {
    let mut limits = QuicLimits::default();
    limits.connections = 2;
    let a = limited(1, limits);
    let peers = [echo(2), echo(3), echo(4)];
    for peer in &peers[..2] {
        ask(&a, &peer.local(), b"x").await.unwrap();
    }
    assert!(ask(&a, &peers[0].local(), b"x").await.unwrap().reused);
    ask(&a, &peers[2].local(), b"x").await.unwrap();
    wait_until("the second one is closed", || {
        peers[1].stats().connections == 0
    })
    .await;
    wait_until("two are left", || a.stats().connections == 2).await;
    assert!(ask(&a, &peers[0].local(), b"x").await.unwrap().reused);
    assert!(ask(&a, &peers[2].local(), b"x").await.unwrap().reused);
}

#[tokio::test]
async fn callers_are_answered_while_every_connection_has_a_request_under_way() {
    let mut limits = QuicLimits::default();
    limits.connections = 4;
    let a = limited(1, limits);
    let mut asking = Vec::new();
    let mut unanswered = Vec::new();
    for n in 2..6 {
        let peer = node(n);
        let to = a.local();
        asking.push(tokio::spawn(async move { ask(&peer, &to, b"early").await }));
        unanswered.push(soon(a.accept()).await.unwrap());
    }
    serve_echo(&a);
    for n in 6..8 {
        assert_eq!(
            ask(&node(n), &a.local(), b"late").await.unwrap().frame,
            "late"
        );
    }
    for inbound in unanswered {
        inbound.reply.send(inbound.frame).await;
    }
    for answer in asking {
        assert_eq!(soon(answer).await.unwrap().unwrap().frame, "early");
    }
    assert_eq!(a.stats().refused, 0);
}

#[tokio::test]
async fn a_dial_fails_while_outbound_requests_use_every_connection() {
    let mut limits = QuicLimits::default();
    limits.connections = 1;
    let a = limited(1, limits);
    let b = node(2);
    let c = echo(3);
    let asking = {
        let a = a.clone();
        let to = b.local();
        tokio::spawn(async move { ask(&a, &to, b"x").await })
    };
    let inbound = soon(b.accept()).await.unwrap();
    assert_eq!(
        ask(&a, &c.local(), b"y").await.unwrap_err(),
        QuicError::PoolFull
    );
    inbound.reply.send("answer".into()).await;
    assert_eq!(asking.await.unwrap().unwrap().frame, "answer");
    ask(&a, &c.local(), b"y").await.unwrap();
}

#[tokio::test]
async fn a_client_has_a_smaller_pool_than_a_server() {
    let peers = [echo(2), echo(3), echo(4)];
    for (mode, is_first_kept) in [(ModePolicy::Server, true), (ModePolicy::Client, false)] {
        let mut config = config(1);
        config.limits.client_connections = 2;
        config.nat.reachability.mode = mode;
        config.nat.is_passive = true;
        let a = bind(config);
        for peer in &peers {
            ask(&a, &peer.local(), b"x").await.unwrap();
        }
        assert_eq!(
            ask(&a, &peers[0].local(), b"x").await.unwrap().reused,
            is_first_kept
        );
    }
}

#[tokio::test]
async fn a_large_pool_holds_more_peers_but_no_more_of_one_host() {
    let peers: Vec<_> = (2..142).map(node).collect();
    for (is_one_host, expected) in [(false, 140), (true, 128)] {
        let mut limits = QuicLimits::for_memory(2 << 30);
        limits.limit_loopback = is_one_host;
        let a = limited(u8::from(is_one_host), limits);
        serve_echo(&a);
        for peer in &peers {
            ask(peer, &a.local(), b"x").await.unwrap();
        }
        wait_until("the excess is closed", || a.stats().connections == expected).await;
    }
}

#[tokio::test]
async fn every_connection_of_a_large_pool_may_have_a_request() {
    let mut limits = QuicLimits::for_memory(2 << 30);
    limits.inbound_requests = 4;
    let a = limited(1, limits);
    let mut unanswered = Vec::new();
    for n in 2..10 {
        let peer = node(n);
        let to = a.local();
        tokio::spawn(async move { ask(&peer, &to, b"x").await });
        unanswered.push(soon(a.accept()).await.unwrap());
    }
    assert_eq!((unanswered.len(), a.stats().requests_refused), (8, 0));
}

const SMALL_POOL: usize = 16;

/// A node with a pool of [`SMALL_POOL`] connections, whose limits also apply to loopback.
fn small_pool() -> std::sync::Arc<kad_net::quic::QuicTransport> {
    let mut limits = QuicLimits::default();
    limits.connections = SMALL_POOL;
    limits.limit_loopback = true;
    limited(1, limits)
}

#[tokio::test]
async fn any_number_of_nodes_behind_one_address_are_answered() {
    let a = small_pool();
    serve_echo(&a);
    let peers: Vec<_> = (2..62).map(node).collect();
    let to = a.local();
    // Each group fills half of the pool, so the pool can always evict connections of earlier
    // groups.
    for group in peers.chunks(SMALL_POOL / 2) {
        let answers = join_all(group.iter().map(|peer| ask(peer, &to, b"x"))).await;
        for answer in answers {
            answer.unwrap();
        }
    }
}

#[tokio::test]
async fn a_burst_beyond_the_pool_fills_it_and_the_other_nodes_are_answered_afterwards() {
    let a = small_pool();
    serve_echo(&a);
    let peers: Vec<_> = (2..62).map(node).collect();
    let to = a.local();
    let answers = join_all(peers.iter().map(|peer| ask(peer, &to, b"x"))).await;
    // A connection may be evicted before its request arrives, but the last 16 stay in the pool.
    let answered = answers.iter().filter(|answer| answer.is_ok()).count();
    assert!(answered >= SMALL_POOL, "{answers:?}");
    for (peer, answer) in peers.iter().zip(answers) {
        if answer.is_err() {
            ask(peer, &to, b"x").await.unwrap();
        }
    }
}

#[tokio::test]
async fn incomplete_requests_block_neither_other_callers_nor_dials() {
    let a = small_pool();
    serve_echo(&a);
    let mut attackers = Vec::new();
    let mut streams = Vec::new();
    for n in 100..120 {
        let member = Plain::member(n);
        let connection = member.connect(&a).await;
        if let Ok((mut send, recv)) = connection.open_bi().await {
            // Only the first byte of a request.
            let _ = send.write_all(&[1]).await;
            streams.push((send, recv));
        }
        attackers.push((member, connection));
    }
    let peers = [echo(2), echo(3), echo(4)];
    for peer in &peers {
        assert_eq!(ask(peer, &a.local(), b"x").await.unwrap().frame, "x");
    }
    for n in 5..9 {
        assert_eq!(ask(&a, &echo(n).local(), b"y").await.unwrap().frame, "y");
    }
}

/// A reader that ends in the middle of an answer acknowledges nothing more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing: .ci/long slow"]
async fn a_closed_reader_does_not_delay_answers_to_others() {
    let a = small_pool();
    let serving = a.clone();
    tokio::spawn(async move {
        while let Some(inbound) = serving.accept().await {
            tokio::spawn(inbound.reply.send(vec![0; MAX_FRAME].into()));
        }
    });
    let reader = Plain::member(2);
    let other = node(3);
    let to = a.local();
    for _ in 0..10 {
        let connection = reader.connect(&a).await;
        let mut answers = Vec::new();
        for _ in 0..8 {
            let (mut send, answer) = connection.open_bi().await.unwrap();
            send.write_all(b"\x01more").await.unwrap();
            send.finish().unwrap();
            answers.push(answer);
        }
        soon(answers[0].read_chunk(1, true)).await.unwrap();
        connection.close(0u32.into(), b"");
        let begun = std::time::Instant::now();
        let answer = ask(&other, &to, b"x").await.unwrap();
        assert_eq!(answer.frame.len(), MAX_FRAME);
        assert!(begun.elapsed().as_millis() < 1500, "{:?}", begun.elapsed());
    }
}

#[tokio::test]
async fn under_load_addresses_are_validated_first() {
    let mut limits = QuicLimits::default();
    limits.retry_above = 0;
    let a = limited(1, limits);
    serve_echo(&a);
    assert_eq!(ask(&node(2), &a.local(), b"x").await.unwrap().frame, "x");
    assert_eq!(a.quic_stats().retries, 1);
}

#[tokio::test]
async fn further_concurrent_handshakes_from_one_address_need_address_validation() {
    let a = small_pool();
    serve_echo(&a);
    let peers: Vec<_> = (2..8).map(node).collect();
    let to = a.local();
    for answer in futures::future::join_all(peers.iter().map(|peer| ask(peer, &to, b"x"))).await {
        assert_eq!(answer.unwrap().frame, "x");
    }
    let stats = a.quic_stats();
    assert!(
        (1..=4).contains(&stats.retries),
        "{} retries",
        stats.retries
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_connections_is_bounded() {
    let mut limits = QuicLimits::default();
    limits.connections = 20;
    limits.pending_handshakes = 16;
    limits.retry_above = 4;
    let a = limited(1, limits);
    serve_echo(&a);
    let flood = Plain::member(2);
    let address = kad_net::WireAddress::sockets(&a.local().address)[0];
    let attempts: Vec<_> = (0..500)
        .map(|_| {
            let connecting = flood.0.connect(address, "nkad").unwrap();
            tokio::spawn(tokio::time::timeout(TIMEOUT / 2, connecting))
        })
        .collect();
    let mut most = 0;
    let mut open = Vec::new();
    let mut failed = 0;
    for attempt in attempts {
        match attempt.await.unwrap() {
            Ok(Ok(connection)) => open.push(connection),
            _ => failed += 1,
        }
        most = most.max(a.stats().connections);
    }
    assert!(most <= 40, "{most} concurrent connections");
    assert!(failed > 0 && a.stats().refused > 0);
    // All have the same id, so only one stays in the pool.
    wait_until("one connection is left", || a.stats().connections == 1).await;
    assert_eq!(
        ask(&node(3), &a.local(), b"still there")
            .await
            .unwrap()
            .frame,
        "still there"
    );
}
