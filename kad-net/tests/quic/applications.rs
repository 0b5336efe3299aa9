//! Application connections through the public API.

use std::io::ErrorKind;

use kad_core::Contact;
use kad_net::nat::candidates::{Candidate, CandidateKind};
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{
    ConnectError, Connection, ConnectionError, DatagramError, ListenError, NodeAddress, PathKind,
    Protocol, QuicTransport, StreamError,
};
use kad_net::{Transport, WireAddress as _};
use kad_test_support::quic::*;
use kad_test_support::soon;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn protocol(name: &str) -> Protocol {
    Protocol::new(name).unwrap()
}

/// Connects to a peer by a record that lists its addresses.
pub(crate) async fn connect_at(
    from: &QuicTransport,
    to: &Contact<NodeAddress>,
    protocol: Protocol,
) -> Result<Connection, ConnectError> {
    let candidate = |&address| Candidate {
        address,
        kind: CandidateKind::Lan,
    };
    let peer_record = PeerRecord {
        candidates: to.address.sockets().iter().map(candidate).collect(),
        ..PeerRecord::default()
    };
    from.connect(to.id, &peer_record, protocol).await
}

async fn connected(a: &QuicTransport, b: &QuicTransport) -> (Connection, Connection) {
    let listener = b.listen(protocol("test/1")).unwrap();
    let to = b.local();
    let (ours, theirs) =
        soon(async { tokio::join!(connect_at(a, &to, protocol("test/1")), listener.accept()) })
            .await;
    (ours.unwrap(), theirs.unwrap())
}

fn reason(error: std::io::Error) -> StreamError {
    let inner = error.into_inner().expect("a reason");
    *inner.downcast::<StreamError>().expect("one of streams")
}

#[tokio::test]
async fn data_flows_both_ways_whichever_end_opened_the_stream() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    assert_eq!((ours.peer(), theirs.peer()), (b.local().id, a.local().id));
    assert_eq!(ours.protocol(), theirs.protocol());
    assert!(ours.is_dialled() && !theirs.is_dialled());
    for (one, other) in [(&ours, &theirs), (&theirs, &ours)] {
        let mut writing = one.open().await.unwrap();
        writing.write_all(b"question").await.unwrap();
        writing.shutdown().await.unwrap();
        let mut reading = soon(other.accept()).await.unwrap();
        let mut all = Vec::new();
        soon(reading.read_to_end(&mut all)).await.unwrap();
        assert_eq!(all, b"question");
        reading.write_all(b"answer").await.unwrap();
        reading.shutdown().await.unwrap();
        all.clear();
        soon(writing.read_to_end(&mut all)).await.unwrap();
        assert_eq!(all, b"answer");
    }
    let report = ours.path().borrow().clone();
    assert_eq!((report.kind, report.changes), (Some(PathKind::Lan), 1));
    assert_eq!(
        a.stats().connections,
        0,
        "nothing of it is in the pool of requests"
    );
}

#[tokio::test]
async fn a_finished_stream_is_delivered_after_it_and_its_connection_are_dropped() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let mut writing = ours.open().await.unwrap();
    writing.write_all(&vec![7; 500_000]).await.unwrap();
    writing.shutdown().await.unwrap();
    // This end does not read, and the peer is notified of that; the written data still arrives in
    // full.
    drop((writing, ours));
    let mut reading = soon(theirs.accept()).await.unwrap();
    let mut all = Vec::new();
    soon(reading.read_to_end(&mut all)).await.unwrap();
    assert_eq!(all.len(), 500_000);
    assert_eq!(soon(theirs.closed()).await, ConnectionError::ClosedByPeer);
}

#[tokio::test]
async fn closing_waits_until_the_peer_has_read_all_data() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let mut writing = ours.open().await.unwrap();
    writing.write_all(&vec![7; 300_000]).await.unwrap();
    writing.shutdown().await.unwrap();
    let reading = tokio::spawn(async move {
        let mut stream = theirs.accept().await.unwrap();
        let mut all = Vec::new();
        stream.read_to_end(&mut all).await.unwrap();
        (all.len(), theirs.closed().await)
    });
    soon(ours.close()).await;
    assert_eq!(
        soon(reading).await.unwrap(),
        (300_000, ConnectionError::ClosedByPeer)
    );
    assert_eq!(
        writing.write(b"x").await.unwrap_err().kind(),
        ErrorKind::BrokenPipe
    );
}

#[tokio::test]
async fn a_stream_that_is_dropped_before_its_end_is_reset() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let mut writing = ours.open().await.unwrap();
    writing.write_all(b"half of it").await.unwrap();
    let mut reading = soon(theirs.accept()).await.unwrap();
    drop(writing);
    let mut all = Vec::new();
    let error = soon(reading.read_to_end(&mut all)).await.unwrap_err();
    assert_eq!(reason(error), StreamError::Reset);
    let error = soon(async {
        loop {
            if let Err(error) = reading.write_all(&[0; 1000]).await {
                break error;
            }
        }
    })
    .await;
    assert_eq!(reason(error), StreamError::Stopped);
    reading.shutdown().await.unwrap();
}

#[tokio::test]
async fn connecting_to_a_peer_that_does_not_listen_fails() {
    let a = node(1);
    let b = node(2);
    let error = soon(connect_at(&a, &b.local(), protocol("test/1")))
        .await
        .unwrap_err();
    let expected = ConnectError::NotListening {
        protocol: protocol("test/1"),
    };
    assert_eq!(error, expected);
    assert_eq!(
        error.to_string(),
        "the peer was reached, but nothing there listens for test/1"
    );
    let listener = b.listen(protocol("test/1")).unwrap();
    assert_eq!(
        b.listen(protocol("test/1")).unwrap_err(),
        ListenError::Taken {
            protocol: protocol("test/1")
        }
    );
    let ours = soon(connect_at(&a, &b.local(), protocol("test/1")))
        .await
        .unwrap();
    drop(listener);
    assert_eq!(
        soon(ours.closed()).await,
        ConnectionError::ClosedByPeer,
        "its listener is gone"
    );
    assert_eq!(
        soon(connect_at(&a, &b.local(), protocol("test/1")))
            .await
            .unwrap_err(),
        expected
    );
    assert!(
        b.listen(protocol("test/1")).is_ok(),
        "and the name is free again"
    );
    assert_eq!(
        soon(connect_at(&a, &a.local(), protocol("test/1")))
            .await
            .unwrap_err(),
        ConnectError::SelfDial
    );
    let impostor = Contact::new(key(9).node_id(), b.local().address);
    let error = soon(connect_at(&a, &impostor, protocol("test/1")))
        .await
        .unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
}

#[tokio::test]
async fn unaccepted_connections_are_refused_beyond_their_bound() {
    let a = node(1);
    let b = node(2);
    let _listener = b.listen(protocol("test/1")).unwrap();
    let mut held = Vec::new();
    let error = loop {
        match soon(connect_at(&a, &b.local(), protocol("test/1"))).await {
            Ok(connection) => held.push(connection),
            Err(error) => break error,
        }
        assert!(held.len() < 1000, "there is no bound");
    };
    assert!(
        matches!(error, ConnectError::Busy | ConnectError::TooMany),
        "{error}"
    );
    assert_eq!(held.len(), 32);
}

#[tokio::test]
async fn datagrams_go_both_ways_and_their_size_is_bounded() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let most = ours.max_datagram_size().unwrap();
    assert!(most > 1100, "{most}");
    ours.send_datagram(&vec![1; most]).unwrap();
    theirs.send_datagram(b"").unwrap();
    assert_eq!(soon(theirs.read_datagram()).await.unwrap(), vec![1; most]);
    assert_eq!(soon(ours.read_datagram()).await.unwrap(), b""[..]);
    let size = 70_000;
    let error = ours.send_datagram(&vec![0; size]).unwrap_err();
    assert!(
        matches!(error, DatagramError::TooLarge { size: 70_000, .. }),
        "{error}"
    );
    ours.close().await;
    soon(theirs.closed()).await;
    assert!(soon(theirs.read_datagram()).await.is_err());
    assert!(theirs.send_datagram(b"late").is_err());
}

#[tokio::test]
async fn several_connections_share_a_path_without_mixing_their_data() {
    let a = node(1);
    let b = node(2);
    let mut pairs = Vec::new();
    for n in 0..5 {
        let name = protocol(&format!("test/{n}"));
        let listener = b.listen(name.clone()).unwrap();
        let to = b.local();
        let (ours, theirs) =
            soon(async { tokio::join!(connect_at(&a, &to, name), listener.accept()) }).await;
        pairs.push((ours.unwrap(), theirs.unwrap(), listener));
    }
    for (n, (ours, _, _)) in pairs.iter().enumerate() {
        let mut stream = ours.open().await.unwrap();
        stream.write_all(&[n as u8; 10]).await.unwrap();
        stream.shutdown().await.unwrap();
        ours.send_datagram(&[n as u8]).unwrap();
        std::mem::forget(stream);
    }
    for (n, (_, theirs, _)) in pairs.iter().enumerate() {
        let mut all = Vec::new();
        soon(soon(theirs.accept()).await.unwrap().read_to_end(&mut all))
            .await
            .unwrap();
        assert_eq!(all, [n as u8; 10]);
        assert_eq!(soon(theirs.read_datagram()).await.unwrap(), [n as u8][..]);
    }
    assert_eq!((a.stats().dialled, b.stats().accepted), (1, 1));
}

#[tokio::test]
async fn opening_a_stream_beyond_the_limit_waits_for_another_to_end() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let mut open = Vec::new();
    for _ in 0..64 {
        open.push(ours.open().await.unwrap());
    }
    let waiting = tokio::spawn({
        let ours = ours.clone();
        async move { ours.open().await.map(|_| ()) }
    });
    let echo = tokio::spawn(async move {
        while let Ok(mut stream) = theirs.accept().await {
            tokio::spawn(async move {
                let mut all = Vec::new();
                if stream.read_to_end(&mut all).await.is_ok() {
                    let _ = stream.shutdown().await;
                }
            });
        }
    });
    assert!(!waiting.is_finished());
    let mut first = open.remove(0);
    first.shutdown().await.unwrap();
    let mut all = Vec::new();
    soon(first.read_to_end(&mut all)).await.unwrap();
    soon(waiting).await.unwrap().unwrap();
    drop((open, first, ours));
    soon(echo).await.unwrap();
}

#[tokio::test]
#[ignore = "slow: .ci/long slow"]
async fn a_peer_that_was_restarted_does_not_know_the_connection() {
    let a = node(1);
    let b = node(2);
    let (ours, _theirs) = connected(&a, &b).await;
    let mut stream = ours.open().await.unwrap();
    // It loses power, so its peer is not notified.
    b.blackhole();
    let mut path = ours.path();
    soon(path.wait_for(|path| path.kind.is_none()))
        .await
        .unwrap();
    let b = node(2);
    let _listener = b.listen(protocol("test/1")).unwrap();
    // The search for paths finds the new one.
    let _again = soon(connect_at(&a, &b.local(), protocol("test/1")))
        .await
        .unwrap();
    // The stream has reported it already, or this does.
    let _ = stream.write_all(b"are you there?").await;
    assert_eq!(soon(ours.closed()).await, ConnectionError::Reset);
    assert!(stream.write(b"x").await.is_err());
}

#[tokio::test]
async fn a_transport_that_closes_ends_its_connections() {
    close_a_transport_with_a_connection().await;
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn a_transport_that_closes_does_not_wait_for_its_connections() {
    let took = close_a_transport_with_a_connection().await;
    assert!(took.as_millis() < 1900, "tasks were left: {took:?}");
}

/// Checks the errors at both ends, and returns the duration of `close`.
async fn close_a_transport_with_a_connection() -> std::time::Duration {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let mut one = ours.open().await.unwrap();
    one.write_all(b"x").await.unwrap();
    let mut other = soon(theirs.accept()).await.unwrap();
    let before = tokio::time::Instant::now();
    soon(a.close()).await;
    let took = before.elapsed();
    assert_eq!(ours.closed().await, ConnectionError::TransportClosed);
    assert_eq!(
        one.write(b"x").await.unwrap_err().kind(),
        ErrorKind::ConnectionAborted
    );
    assert_eq!(
        ours.open().await.unwrap_err(),
        ConnectionError::TransportClosed
    );
    let error = soon(connect_at(&a, &b.local(), protocol("test/1")))
        .await
        .unwrap_err();
    assert_eq!(error, ConnectError::Closed);
    assert!(matches!(
        a.listen(protocol("test/2")),
        Err(ListenError::Closed)
    ));
    let error = soon(other.read_to_end(&mut Vec::new())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    took
}

#[test]
fn protocol_names_are_1_to_64_bytes_long() {
    for good in ["a", "example.org/chat/1", &"é".repeat(32)] {
        assert_eq!(good.parse::<Protocol>().unwrap().as_str(), good);
    }
    for (bad, bytes) in [(String::new(), 0), ("é".repeat(33), 66)] {
        let error = Protocol::new(&bad).unwrap_err();
        assert_eq!(error.bytes, bytes);
        assert!(error.to_string().contains("1 to 64 bytes"), "{error}");
    }
}
