//! The lifecycle of connections: sharing, simultaneous opens, restarts and closing.

use std::time::Duration;

use bytes::Bytes;
use kad_core::protocol::Failure;
use kad_net::quic::{QuicError, QuicLimits};
use kad_net::{Reply, Transport, TransportError, WireAddress};
use kad_test_support::quic::*;
use kad_test_support::{soon, wait_until};

#[tokio::test]
async fn both_sides_ask_over_one_connection() {
    let a = echo(1);
    let b = echo(2);
    assert!(!ask(&a, &b.local(), b"x").await.unwrap().reused);
    assert!(ask(&b, &a.local(), b"y").await.unwrap().reused);
    assert_eq!((a.stats().connections, b.stats().connections), (1, 1));
    assert_eq!((b.stats().dialled, a.stats().accepted), (0, 0));
}

#[tokio::test]
async fn concurrent_requests_share_one_dial() {
    let a = node(1);
    let b = echo(2);
    let to = b.local();
    let asked = futures::future::join_all((0..50u8).map(|i| {
        let a = a.clone();
        let to = to.clone();
        async move { ask(&a, &to, &[i]).await.unwrap().frame == [i][..] }
    }));
    assert!(asked.await.into_iter().all(|same| same));
    assert_eq!((a.stats().dialled, b.stats().accepted), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_opens_converge_to_one_connection() {
    for round in 0..10u8 {
        let a = echo(2 * round + 1);
        let b = echo(2 * round + 2);
        let to_a = a.local();
        let to_b = b.local();
        let (one, other) = tokio::join!(ask(&a, &to_b, b"x"), ask(&b, &to_a, b"y"));
        assert_eq!(
            (one.unwrap().frame, other.unwrap().frame),
            ("x".into(), "y".into())
        );
        wait_until("one is left", || {
            a.stats().connections == 1 && b.stats().connections == 1
        })
        .await;
        assert!(ask(&a, &to_b, b"x").await.unwrap().reused);
        assert!(ask(&b, &to_a, b"y").await.unwrap().reused);
        assert!(a.stats().dialled + b.stats().dialled <= 2);
        tokio::join!(a.close(), b.close());
    }
}

#[tokio::test]
async fn a_restarted_peer_is_dialled_again() {
    let a = node(1);
    let b = echo(2);
    let to = b.local();
    ask(&a, &to, b"x").await.unwrap();
    // The peer crashes without closing its connections, and restarts with the same key on the same
    // port.
    b.blackhole();
    b.close().await;
    let listen = to.address.sockets().to_vec();
    let again = bind(config(2).with_listen(listen));
    serve_echo(&again);
    let answer = ask(&a, &to, b"y").await.unwrap();
    assert_eq!((answer.frame, answer.reused), ("y".into(), false));
    assert_eq!((a.stats().dialled, again.stats().accepted), (2, 1));
}

#[tokio::test]
async fn a_peer_that_left_is_unreachable() {
    let mut limits = QuicLimits::default();
    limits.handshake_timeout = Duration::from_millis(200);
    let a = bind(config(1).with_limits(limits));
    let b = echo(2);
    let to = b.local();
    ask(&a, &to, b"x").await.unwrap();
    b.close().await;
    assert_eq!(
        ask(&a, &to, b"y").await.unwrap_err().failure(),
        Failure::Unreachable
    );
    wait_until("the dead connection is gone", || a.stats().connections == 0).await;
}

#[tokio::test]
async fn addresses_are_raced() {
    // A dial that waited for the dead address would outlast the deadline of the test.
    let mut limits = QuicLimits::default();
    limits.handshake_timeout = Duration::from_secs(3600);
    let a = bind(config(1).with_limits(limits));
    let b = echo(2);
    let dead = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut sockets = b.local().address.sockets().to_vec();
    sockets.push(dead.local_addr().unwrap());
    sockets.push("[::1]:9".parse().unwrap());
    let address = kad_net::quic::NodeAddress::new(&sockets).unwrap();
    assert_eq!(soon(a.identify(&address)).await.unwrap(), b.local());
}

#[tokio::test]
async fn a_blackholed_node_sends_no_further_datagrams() {
    let a = node(1);
    let b = echo(2);
    // A proxy in between, which sees every datagram of the blackholed node.
    let proxy = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let to = kad_core::Contact::new(b.local().id, proxy.local_addr().unwrap().into());
    let a_socket = a.local().address.sockets()[0];
    let b_socket = b.local().address.sockets()[0];
    let seen = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let counting = seen.clone();
    let relay = tokio::spawn(async move {
        let mut buffer = vec![0; 65_536];
        loop {
            let (size, from) = proxy.recv_from(&mut buffer).await.unwrap();
            let to = if from == a_socket { b_socket } else { a_socket };
            if from == a_socket {
                counting.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            }
            proxy.send_to(&buffer[..size], to).await.unwrap();
        }
    });
    ask(&a, &to, b"x").await.unwrap();
    wait_until("the last acknowledgement is out", || {
        seen.load(std::sync::atomic::Ordering::SeqCst) == a.quic_stats().socket.sent
    })
    .await;
    a.blackhole();
    let before = a.quic_stats().socket;
    let hanging = tokio::time::timeout(
        Duration::from_millis(100),
        a.request(&to, Bytes::from_static(b"y")),
    )
    .await;
    assert!(hanging.is_err());
    a.close().await;
    let after = a.quic_stats().socket;
    assert_eq!((after.sent, after.received), (before.sent, before.received));
    assert!(after.blackholed > before.blackholed);
    // The proxy has seen only the datagrams from before the silence.
    assert_eq!(seen.load(std::sync::atomic::Ordering::SeqCst), before.sent);
    assert_eq!(b.stats().connections, 1, "the peer was not notified");
    relay.abort();
}

#[tokio::test]
async fn closing_ends_all_requests_dials_and_connections() {
    let a = node(1);
    let b = node(2);
    let to = b.local();
    let asking = {
        let a = a.clone();
        let to = to.clone();
        tokio::spawn(async move { a.request(&to, Bytes::from_static(b"x")).await })
    };
    let inbound = soon(b.accept()).await.unwrap();
    let accepting = {
        let a = a.clone();
        tokio::spawn(async move { a.accept().await.is_none() })
    };
    let dead = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let dialling = {
        let a = a.clone();
        let dead = dead.local_addr().unwrap().into();
        tokio::spawn(async move { a.identify(&dead).await })
    };
    soon(async { tokio::join!(a.close(), a.close()) }).await;
    assert_eq!(soon(asking).await.unwrap().unwrap_err(), QuicError::Closed);
    assert_eq!(
        soon(dialling).await.unwrap().unwrap_err(),
        QuicError::Closed
    );
    assert!(soon(accepting).await.unwrap());
    assert!(soon(a.accept()).await.is_none());
    assert_eq!(ask(&a, &to, b"x").await.unwrap_err(), QuicError::Closed);
    assert_eq!(
        soon(a.identify(&to.address)).await.unwrap_err(),
        QuicError::Closed
    );
    assert_eq!(a.stats().connections, 0);
    soon(a.close()).await;
    // The port is free, and the peer was notified.
    drop(bind(
        config(1).with_listen(a.local().address.sockets().to_vec()),
    ));
    wait_until("the peer knows", || b.stats().connections == 0).await;
    soon(inbound.reply.send("too late".into())).await;
}

#[tokio::test]
async fn idle_connections_close() {
    let mut limits = QuicLimits::default();
    limits.idle_timeout = Duration::from_millis(100);
    let a = bind(config(1).with_limits(limits));
    let b = echo(2);
    ask(&a, &b.local(), b"x").await.unwrap();
    wait_until("both have closed it", || {
        a.stats().connections + b.stats().connections == 0
    })
    .await;
    assert!(!ask(&a, &b.local(), b"y").await.unwrap().reused);
}

#[tokio::test]
async fn a_closed_transport_frees_its_port_although_requests_were_never_accepted() {
    let a = node(1);
    let b = node(2);
    let asker = a.clone();
    let to = b.local();
    let asked = tokio::spawn(async move { ask(&asker, &to, b"x").await });
    wait_until("the request has arrived", || b.stats().bytes_received > 0).await;
    b.close().await;
    asked.await.unwrap().unwrap_err();
    let port = b.local().address.sockets()[0];
    wait_until("the port is free", || {
        std::net::UdpSocket::bind(port).is_ok()
    })
    .await;
}
