//! A stream that was shut down is delivered over any slow path and to any slow reader, or the
//! writer gets an error.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kad_core::Contact;
use kad_net::nat::candidates::{Candidate, CandidateKind};
use kad_net::peer_record::PeerRecord;
use kad_net::quic::{
    AddressHints, Connection, ConnectionError, NodeAddress, Protocol, QuicLimits, QuicTransport,
    Stream,
};
use kad_net::{Transport, WireAddress};
use kad_test_support::quic::*;
use kad_test_support::{TIMEOUT, soon};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout};

use crate::quic::applications::connect_at;

/// Bytes of a stream that the peer buffers before its application has read any.
const WINDOW: usize = 2 * 1024 * 1024;

/// How long connections wait for progress where the test reads in pieces.
const SHORT: Duration = Duration::from_secs(4);

/// A window is read in this many pieces, one each [`PAUSE`]. The total exceeds [`SHORT`], but each
/// pause is a tenth of it.
const PIECES: usize = 16;
const PAUSE: Duration = Duration::from_millis(400);

fn with_path_timeout(n: u8, path_timeout: Duration) -> Arc<QuicTransport> {
    let mut limits = QuicLimits::default();
    limits.path_timeout = path_timeout;
    bind(config(n).with_limits(limits))
}

async fn connected(a: &QuicTransport, b: &QuicTransport) -> (Connection, Connection) {
    connected_at(a, b, b.local()).await
}

async fn connected_at(
    a: &QuicTransport,
    b: &QuicTransport,
    to: Contact<NodeAddress>,
) -> (Connection, Connection) {
    let protocol = Protocol::new("test/1").unwrap();
    let listener = b.listen(protocol.clone()).unwrap();
    let (ours, theirs) =
        soon(async { tokio::join!(connect_at(a, &to, protocol), listener.accept()) }).await;
    (ours.unwrap(), theirs.unwrap())
}

fn bytes(size: usize) -> Vec<u8> {
    (0..size)
        .map(|index| (index % 251) as u8 ^ (index >> 12) as u8)
        .collect()
}

/// Reads everything, a piece at a time with a pause before each.
async fn read_slowly(stream: &mut Stream) -> Vec<u8> {
    let mut all = Vec::new();
    let mut piece = vec![0; WINDOW / PIECES];
    loop {
        sleep(PAUSE).await;
        let mut filled = 0;
        while filled < piece.len() {
            match stream.read(&mut piece[filled..]).await.unwrap() {
                0 => {
                    all.extend_from_slice(&piece[..filled]);
                    return all;
                }
                count => filled += count,
            }
        }
        all.extend_from_slice(&piece);
    }
}

#[tokio::test]
async fn closing_waits_while_the_peer_reads_and_reports_delivery() {
    let a = with_path_timeout(1, SHORT);
    let b = with_path_timeout(2, SHORT);
    let (ours, theirs) = connected(&a, &b).await;
    let mut writing = ours.open().await.unwrap();
    writing.write_all(&bytes(WINDOW)).await.unwrap();
    writing.shutdown().await.unwrap();
    let began = Instant::now();
    let reading = tokio::spawn(async move {
        let mut stream = theirs.accept().await.unwrap();
        let all = read_slowly(&mut stream).await;
        (all, theirs.closed().await)
    });
    assert!(soon(ours.close()).await, "it was taken");
    let (all, ended) = soon(reading).await.unwrap();
    assert!(all == bytes(WINDOW), "{} bytes", all.len());
    assert_eq!(ended, ConnectionError::ClosedByPeer);
    assert!(
        began.elapsed() > SHORT,
        "the transfer was too short to test the timeout"
    );
}

#[tokio::test]
async fn a_dropped_stream_that_was_shut_down_is_delivered_while_the_peer_reads() {
    let a = with_path_timeout(1, SHORT);
    let b = with_path_timeout(2, SHORT);
    let (ours, theirs) = connected(&a, &b).await;
    let mut writing = ours.open().await.unwrap();
    writing.write_all(&bytes(WINDOW)).await.unwrap();
    writing.shutdown().await.unwrap();
    drop((writing, ours));
    let mut stream = soon(theirs.accept()).await.unwrap();
    let all = soon(read_slowly(&mut stream)).await;
    assert!(all == bytes(WINDOW), "{} bytes", all.len());
}

#[tokio::test]
async fn closing_reports_undelivered_data() {
    let a = with_path_timeout(1, SHORT);
    let b = with_path_timeout(2, SHORT);
    let (ours, theirs) = connected(&a, &b).await;
    // One stream that the peer reads, and one that it drops midway.
    for is_read in [true, false] {
        let mut writing = ours.open().await.unwrap();
        let mut reading = {
            writing.write_all(&bytes(1000)).await.unwrap();
            soon(theirs.accept()).await.unwrap()
        };
        let mut some = vec![0; 1000];
        soon(reading.read_exact(&mut some)).await.unwrap();
        if is_read {
            writing.shutdown().await.unwrap();
            assert_eq!(soon(reading.read(&mut some)).await.unwrap(), 0);
        } else {
            // More than the peer buffers.
            let written = soon(async {
                drop(reading);
                loop {
                    if writing.write_all(&bytes(WINDOW)).await.is_err() {
                        break;
                    }
                }
            });
            written.await;
        }
    }
    // What was not shut down does not count.
    assert!(soon(ours.close()).await);

    let (ours, theirs) = connected(&a, &b).await;
    let mut writing = ours.open().await.unwrap();
    writing.write_all(&bytes(WINDOW)).await.unwrap();
    writing.shutdown().await.unwrap();
    let _unread = soon(theirs.accept()).await.unwrap();
    b.blackhole();
    assert!(!soon(ours.close()).await, "the peer was lost");
}

#[tokio::test]
async fn the_writer_learns_that_everything_was_read_although_the_reader_closes_first() {
    let a = node(1);
    let b = node(2);
    // Whether the reader shuts down its own direction too.
    for answers in [true, false].repeat(20) {
        let (ours, theirs) = connected(&a, &b).await;
        let mut writing = ours.open().await.unwrap();
        writing.write_all(&bytes(100_000)).await.unwrap();
        writing.shutdown().await.unwrap();
        let reading = async {
            let mut stream = theirs.accept().await.unwrap();
            let mut all = Vec::new();
            stream.read_to_end(&mut all).await.unwrap();
            if answers {
                stream.shutdown().await.unwrap();
            }
            assert!(theirs.close().await);
        };
        let (taken, ()) = soon(async { tokio::join!(ours.close(), reading) }).await;
        assert!(taken, "answers: {answers}");
    }
}

#[tokio::test]
async fn a_peer_that_shuts_down_closes_its_connections_implicitly() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let mut stream = ours.open().await.unwrap();
    stream.write_all(b"half of it").await.unwrap();
    let mut other = soon(theirs.accept()).await.unwrap();
    drop((stream, ours));
    soon(a.close()).await;
    let closed_at = Instant::now();
    assert_eq!(soon(theirs.closed()).await, ConnectionError::ClosedByPeer);
    assert!(
        closed_at.elapsed() < Duration::from_secs(10),
        "{:?}",
        closed_at.elapsed()
    );
    assert!(
        soon(other.read_to_end(&mut Vec::new())).await.is_err(),
        "half of it looks whole"
    );
}

#[tokio::test]
async fn unread_streams_do_not_block_other_streams_of_the_connection() {
    let a = node(1);
    let b = node(2);
    let (ours, theirs) = connected(&a, &b).await;
    let mut unread = Vec::new();
    for _ in 0..8 {
        let mut filled = ours.open().await.unwrap();
        let reader = soon(theirs.accept()).await.unwrap();
        let too_much = bytes(2 * WINDOW);
        let writing = timeout(Duration::from_millis(100), filled.write_all(&too_much));
        assert!(
            writing.await.is_err(),
            "the peer takes more than the window"
        );
        unread.push((filled, reader));
    }
    let mut asking = ours.open().await.unwrap();
    let mut answering = soon(theirs.accept()).await.unwrap();
    for _ in 0..3 {
        let mut asked = [0; 4];
        let mut answered = [0; 4];
        soon(asking.write_all(b"ping")).await.unwrap();
        soon(answering.read_exact(&mut asked)).await.unwrap();
        soon(answering.write_all(&asked)).await.unwrap();
        soon(asking.read_exact(&mut answered)).await.unwrap();
        assert_eq!(&answered, b"ping");
    }
}

/// Forwards datagrams between a client and a node, unless the returned flag is set.
async fn udp_proxy(to: SocketAddr) -> (SocketAddr, Arc<AtomicBool>) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let cut = Arc::new(AtomicBool::new(false));
    let is_cut = cut.clone();
    tokio::spawn(async move {
        let mut datagram = vec![0; 70_000];
        let mut client = None;
        while let Ok((size, from)) = socket.recv_from(&mut datagram).await {
            let next = if from == to { client } else { Some(to) };
            if from != to {
                client = Some(from);
            }
            if let (Some(next), false) = (next, is_cut.load(Ordering::Relaxed)) {
                // Lost, as datagrams may be.
                let _ = socket.send_to(&datagram[..size], next).await;
            }
        }
    });
    (address, cut)
}

/// A path times out after 15 seconds of silence, so the connection has none for a while.
#[tokio::test]
#[ignore = "slow: .ci/run"]
async fn an_outage_longer_than_the_path_timeout_loses_no_data() {
    let a = node(1);
    let b = node(2);
    let (address, cut) = udp_proxy(b.local().address.sockets()[0]).await;
    let to = Contact::new(b.local().id, address.into());
    let (ours, theirs) = connected_at(&a, &b, to.clone()).await;
    let mut writing = ours.open().await.unwrap();
    let sending = tokio::spawn(async move {
        writing.write_all(&bytes(3 * WINDOW)).await.unwrap();
        writing.shutdown().await.unwrap();
    });
    let mut reading = soon(theirs.accept()).await.unwrap();
    let mut all = vec![0; WINDOW];
    soon(reading.read_exact(&mut all)).await.unwrap();
    cut.store(true, Ordering::Relaxed);
    let mut path = ours.path();
    let lost = path.wait_for(|path| path.kind.is_none());
    timeout(TIMEOUT, lost).await.unwrap().unwrap();
    cut.store(false, Ordering::Relaxed);
    // Nothing searches for a path here; a second connection provides one.
    let _again = soon(connect_at(&a, &to, Protocol::new("test/2").unwrap())).await;
    soon(reading.read_to_end(&mut all)).await.unwrap();
    assert!(all == bytes(3 * WINDOW), "{} bytes", all.len());
    soon(sending).await.unwrap();
    assert!(soon(ours.close()).await);
}

#[tokio::test]
#[ignore = "slow: .ci/long slow"]
async fn a_peer_that_moves_during_an_outage_is_found_by_its_new_peer_record() {
    let a = node(1);
    let b = node(2);
    let new_address = b.local().address.sockets()[0];
    let (address, cut) = udp_proxy(new_address).await;
    let peer_record = |address| PeerRecord {
        candidates: vec![Candidate {
            address,
            kind: CandidateKind::Verified,
        }],
        ..PeerRecord::default()
    };
    let protocol = Protocol::new("test/1").unwrap();
    let listener = b.listen(protocol.clone()).unwrap();
    let id = b.local().id;
    let before = peer_record(address);
    let connecting = a.connect(id, &before, protocol);
    let (ours, theirs) = soon(async { tokio::join!(connecting, listener.accept()) }).await;
    let ours = ours.unwrap();
    let theirs = theirs.unwrap();
    let mut writing = ours.open().await.unwrap();
    writing.write_all(b"before").await.unwrap();
    let mut reading = soon(theirs.accept()).await.unwrap();
    cut.store(true, Ordering::Relaxed);
    writing.write_all(b", after").await.unwrap();
    writing.shutdown().await.unwrap();
    let mut path = ours.path();
    let lost = path.wait_for(|path| path.kind.is_none());
    timeout(TIMEOUT, lost).await.unwrap().unwrap();
    a.update_peer_record(id, &peer_record(new_address), &AddressHints::default());
    let mut all = String::new();
    soon(reading.read_to_string(&mut all)).await.unwrap();
    assert_eq!(all, "before, after");
}
