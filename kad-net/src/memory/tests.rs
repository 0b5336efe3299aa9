use std::pin::pin;

use futures::future::join_all;
use futures::poll;
use tokio::time::Instant;

use super::*;
use crate::access_link::ROUTER_BUFFER;

fn id(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 32])
}

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 4000))
}

fn pair(network: &Network) -> (MemoryTransport, MemoryTransport) {
    (
        network.join(id(1), address(1)),
        network.join(id(2), address(2)),
    )
}

async fn echo(transport: &MemoryTransport) {
    while let Some(inbound) = transport.accept().await {
        inbound.reply.send(inbound.frame).await;
    }
}

/// Sends one request, while `answerer` echoes.
async fn ask(asker: &MemoryTransport, answerer: &MemoryTransport) -> Result<Answer, MemoryError> {
    let to = answerer.local();
    tokio::select! {
        biased;
        answer = asker.request(&to, Bytes::from_static(b"frame")) => answer,
        () = echo(answerer) => panic!("accept ended early"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_round_trip_takes_two_delays() {
    let delay = Duration::from_millis(30)..=Duration::from_millis(50);
    let network = Network::new(1, Conditions { delay, loss: 0.0 });
    let (alice, bob) = pair(&network);
    alice.identify(&address(2)).await.unwrap();
    for _ in 0..20 {
        let started = Instant::now();
        let answer = ask(&alice, &bob).await.unwrap();
        let taken = started.elapsed();
        assert!((60..=101).contains(&taken.as_millis()), "{taken:?}");
        assert_eq!(answer.rtt, taken);
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_handshake_is_not_part_of_the_round_trip_time() {
    let delay = Duration::from_millis(30)..=Duration::from_millis(30);
    let network = Network::new(1, Conditions { delay, loss: 0.0 });
    let (alice, bob) = pair(&network);
    for (reused, all) in [(false, 120), (true, 60)] {
        let started = Instant::now();
        let answer = ask(&alice, &bob).await.unwrap();
        // Timers are at most one millisecond late.
        assert!(
            started.elapsed().as_millis().abs_diff(all) <= 3,
            "{:?}",
            started.elapsed()
        );
        assert!(answer.rtt.as_millis().abs_diff(60) <= 2, "{answer:?}");
        assert_eq!(answer.reused, reused);
    }
    // The answering node is connected as well.
    let started = Instant::now();
    ask(&bob, &alice).await.unwrap();
    assert!(started.elapsed().as_millis() < 90);
}

#[tokio::test(start_paused = true)]
async fn the_same_seed_loses_the_same_requests() {
    async fn outcomes(seed: u64) -> Vec<bool> {
        let conditions = Conditions {
            loss: 0.2,
            ..Conditions::default()
        };
        let network = Network::new(seed, conditions);
        let (alice, bob) = pair(&network);
        let mut outcomes = Vec::new();
        for _ in 0..200 {
            outcomes.push(ask(&alice, &bob).await.is_ok());
        }
        outcomes
    }
    let first = outcomes(1).await;
    assert_eq!(first, outcomes(1).await);
    assert_ne!(first, outcomes(2).await);
    // Both directions must succeed: 64 % on average.
    let arrived = first.iter().filter(|&&arrived| arrived).count();
    assert!((100..156).contains(&arrived), "{arrived}");
}

#[tokio::test(start_paused = true)]
async fn a_lost_request_fails_after_the_timeout() {
    let network = Network::new(
        1,
        Conditions {
            loss: 1.0,
            ..Conditions::default()
        },
    );
    let (alice, bob) = pair(&network);
    let started = Instant::now();
    assert_eq!(ask(&alice, &bob).await, Err(MemoryError::Unreachable));
    assert_eq!(started.elapsed().as_secs(), REQUEST_TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_full_inbox_is_busy() {
    let network = Network::new(1, Conditions::default());
    let (alice, bob) = pair(&network);
    let to = bob.local();
    let mut waiting: Vec<_> = (0..INBOX_CAPACITY)
        .map(|_| Box::pin(alice.request(&to, Bytes::new())))
        .collect();
    for request in &mut waiting {
        assert!(poll!(request.as_mut()).is_pending());
    }
    assert_eq!(
        alice.request(&to, Bytes::new()).await,
        Err(MemoryError::Busy)
    );
    assert_eq!(bob.stats().requests_refused, 1);
    let answers = tokio::select! {
        biased;
        answers = join_all(waiting) => answers,
        () = echo(&bob) => panic!("accept ended early"),
    };
    assert!(
        answers.iter().all(Result::is_ok),
        "waiting requests are answered"
    );
}

#[tokio::test(start_paused = true)]
async fn a_disconnected_node_exchanges_nothing_until_it_reconnects() {
    let network = Network::new(1, Conditions::default());
    let (alice, bob) = pair(&network);
    assert!(ask(&alice, &bob).await.is_ok());
    assert!(network.disconnect(address(2)));
    assert!(!network.disconnect(address(2)), "already disconnected");
    assert_eq!(ask(&alice, &bob).await, Err(MemoryError::Unreachable));
    assert_eq!(ask(&bob, &alice).await, Err(MemoryError::Unreachable));
    assert!(network.reconnect(address(2)));
    assert!(ask(&alice, &bob).await.is_ok());
    assert!(!network.disconnect(address(9)), "no node has this address");
}

#[tokio::test(start_paused = true)]
async fn partitions_exchange_nothing_until_the_network_heals() {
    let network = Network::new(1, Conditions::default());
    let (alice, bob) = pair(&network);
    let carol = network.join(id(3), address(3));
    network.partition([address(2), address(3)]);
    assert_eq!(ask(&alice, &bob).await, Err(MemoryError::Unreachable));
    assert_eq!(ask(&bob, &alice).await, Err(MemoryError::Unreachable));
    assert!(
        ask(&carol, &bob).await.is_ok(),
        "both are in the same partition"
    );
    network.partition([address(3)]);
    assert!(
        ask(&alice, &bob).await.is_ok(),
        "the latest partition counts"
    );

    let to = bob.local();
    let mut request = pin!(alice.request(&to, Bytes::new()));
    assert!(poll!(request.as_mut()).is_pending());
    let inbound = bob.accept().await.unwrap();
    network.partition([address(1)]);
    inbound.reply.send(Bytes::new()).await;
    assert_eq!(
        request.await,
        Err(MemoryError::Unreachable),
        "the answer is lost"
    );
    network.heal();
    assert!(ask(&alice, &bob).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_disconnection_during_an_exchange_ends_in_a_timeout() {
    let network = Network::new(1, Conditions::default());
    let (alice, bob) = pair(&network);
    let to = bob.local();
    let mut request = pin!(alice.request(&to, Bytes::new()));
    assert!(poll!(request.as_mut()).is_pending());
    let inbound = bob.accept().await.unwrap();
    network.disconnect(address(2));
    inbound.reply.send(Bytes::new()).await;
    let started = Instant::now();
    assert_eq!(request.await, Err(MemoryError::Unreachable));
    assert_eq!(started.elapsed().as_secs(), REQUEST_TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_closing_peer_fails_pending_requests_immediately() {
    let network = Network::new(1, Conditions::default());
    let (alice, bob) = pair(&network);
    let to = bob.local();
    let started = Instant::now();
    let (answer, ()) = tokio::join!(alice.request(&to, Bytes::new()), async {
        let held = bob.accept().await;
        bob.close().await;
        drop(held);
    });
    assert_eq!(answer, Err(MemoryError::Unreachable));
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_needs_a_new_connection() {
    let network = Network::new(1, Conditions::default());
    let (alice, bob) = pair(&network);
    assert!(!ask(&alice, &bob).await.unwrap().reused);
    assert!(ask(&alice, &bob).await.unwrap().reused);
    let again = network.join(id(2), address(2));
    assert!(!ask(&alice, &again).await.unwrap().reused);
    drop(bob);
    assert!(
        ask(&alice, &again).await.is_ok(),
        "the old node does not remove the new one"
    );
    let other = network.join(id(3), address(2));
    assert_eq!(
        alice.request(&again.local(), Bytes::new()).await,
        Err(MemoryError::WrongIdentity)
    );
    assert_eq!(alice.identify(&address(2)).await, Ok(other.local()));
    assert_eq!(alice.stats().wrong_identity, 1);
}

#[tokio::test(start_paused = true)]
async fn bytes_and_connections_are_counted() {
    let network = Network::new(1, Conditions::default());
    let (alice, bob) = pair(&network);
    for _ in 0..3 {
        ask(&alice, &bob).await.unwrap();
    }
    let asker = alice.stats();
    let answerer = bob.stats();
    assert_eq!(
        (asker.dialled, asker.accepted, asker.connections),
        (1, 0, 1)
    );
    assert_eq!(
        (answerer.dialled, answerer.accepted, answerer.connections),
        (0, 1, 1)
    );
    for stats in [asker, answerer] {
        assert_eq!((stats.bytes_sent, stats.bytes_received), (15, 15));
    }
}

/// Sends several frames concurrently, and returns after how many milliseconds each was answered.
async fn answered_after(
    asker: &MemoryTransport,
    answerer: &MemoryTransport,
    frames: &[usize],
) -> Vec<u128> {
    let to = answerer.local();
    let started = Instant::now();
    let requests = frames.iter().map(async |&bytes| {
        asker.request(&to, vec![0; bytes].into()).await.unwrap();
        started.elapsed().as_millis()
    });
    let answer = async {
        while let Some(inbound) = answerer.accept().await {
            inbound.reply.send(Bytes::new()).await;
        }
    };
    tokio::select! {
        biased;
        answered = join_all(requests) => answered,
        () = answer => panic!("the transport was closed"),
    }
}

#[tokio::test(start_paused = true)]
async fn small_frames_wait_behind_large_ones_on_the_uplink_for_a_full_buffer() {
    let network = Network::new(1, Conditions::default());
    let alice = network.join_over(id(1), address(1), AccessLink::CABLE);
    let bob = network.join(id(2), address(2));
    alice.identify(&address(2)).await.unwrap();
    let idle = answered_after(&alice, &bob, &[100]).await[0];
    assert!((15..20).contains(&idle), "one round trip of cable: {idle}");

    let mut frames = vec![64 * 1024; 20];
    frames.push(100);
    let mut answered = answered_after(&alice, &bob, &frames).await;
    let small = answered.pop().unwrap();
    let full = ROUTER_BUFFER.as_millis() + 15;
    assert!((full..full + 5).contains(&small), "{small}");
    for (n, millis) in answered.iter().enumerate() {
        let due = 15 + 55 * (n as u128 + 1);
        assert!(millis.abs_diff(due) < 25, "frame {n} after {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_request_frees_the_uplink() {
    let network = Network::new(1, Conditions::default());
    let alice = network.join_over(id(1), address(1), AccessLink::ADSL);
    let bob = network.join(id(2), address(2));
    alice.identify(&address(2)).await.unwrap();
    let to = bob.local();
    let mut requests: Vec<_> = (0..10)
        .map(|_| Box::pin(alice.request(&to, vec![0; 64 * 1024].into())))
        .collect();
    for request in &mut requests {
        assert!(poll!(request.as_mut()).is_pending());
    }
    drop(requests);
    let alone = answered_after(&alice, &bob, &[64 * 1024]).await[0];
    assert!(
        (550..650).contains(&alone),
        "64 KiB at 1 Mbit/s: {alone} ms"
    );
}

#[tokio::test(start_paused = true)]
async fn answers_queue_on_the_uplink_of_the_answering_node() {
    let network = Network::new(1, Conditions::default());
    let alice = network.join(id(1), address(1));
    let bob = network.join_over(id(2), address(2), AccessLink::ADSL);
    alice.identify(&address(2)).await.unwrap();
    let to = bob.local();
    let started = Instant::now();
    let requests = (0..4).map(|_| alice.request(&to, vec![0; 64 * 1024].into()));
    tokio::select! {
        biased;
        answers = join_all(requests) => assert!(answers.iter().all(Result::is_ok)),
        () = echo(&bob) => panic!("the transport was closed"),
    }
    let elapsed = started.elapsed().as_millis();
    assert!(
        (2200..2450).contains(&elapsed),
        "256 KiB at 1 Mbit/s: {elapsed} ms"
    );
}
