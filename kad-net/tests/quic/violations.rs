//! Peers that violate the protocol of application connections cost bounded resources and do not
//! affect others.

mod floods;

use std::sync::Arc;
use std::time::Duration;

use kad_net::Transport;
use kad_net::quic::{Connection, Listener, Protocol, QuicLimits, QuicTransport};
use kad_test_support::quic::*;
use kad_test_support::{soon, wait_until};
use quinn::{ReadError, ReadExactError, RecvStream, SendStream};
use tokio::io::AsyncReadExt;

const UNKNOWN_STREAM: u64 = 3;
const TOO_SLOW: u64 = 4;
const VIOLATION: u64 = 16;
const UNKNOWN_CONNECTION: u64 = 17;

/// The header that requests a connection.
fn connect(id: u8, protocol: &[u8]) -> Vec<u8> {
    let mut bytes = vec![3, 1];
    bytes.extend([id; 16]);
    bytes.push(protocol.len() as u8);
    bytes.extend(protocol);
    bytes
}

fn member(n: u8) -> Plain {
    Plain::new(Some(&key(n)), &format!("nkad-app/18/{}", network()))
}

async fn open_with(connection: &quinn::Connection, bytes: &[u8]) -> (SendStream, RecvStream) {
    let (mut send, recv) = soon(connection.open_bi()).await.unwrap();
    soon(send.write_all(bytes)).await.unwrap();
    (send, recv)
}

/// The code with which a stream is reset, after the given number of bytes.
async fn reset_code(recv: &mut RecvStream) -> u64 {
    let mut byte = [0];
    loop {
        match soon(recv.read_exact(&mut byte)).await {
            Ok(()) => {}
            Err(ReadExactError::ReadError(ReadError::Reset(code))) => return code.into_inner(),
            Err(other) => panic!("not reset: {other}"),
        }
    }
}

struct Victim {
    node: Arc<QuicTransport>,
    listener: Listener,
}

impl Victim {
    fn new() -> Self {
        let node = node(1);
        let listener = node.listen(Protocol::new("test").unwrap()).unwrap();
        Self { node, listener }
    }

    /// A connection that a plain peer has opened, and what carries it.
    async fn connected(
        &self,
        plain: &Plain,
        peer: &quinn::Connection,
        id: u8,
    ) -> (Connection, quinn::Connection) {
        let (mut send, mut recv) = open_with(peer, &connect(id, b"test")).await;
        let _ = send.finish();
        assert_eq!(soon(recv.read_to_end(10)).await.unwrap(), [0]);
        let carrier = self.carry(plain, id).await;
        (soon(self.listener.accept()).await.unwrap(), carrier)
    }

    async fn carry(&self, plain: &Plain, id: u8) -> quinn::Connection {
        let address = kad_net::WireAddress::sockets(&self.node.local().address)[0];
        let name = format!("c{}", format!("{id:02x}").repeat(16));
        soon(plain.0.connect(address, &name).unwrap())
            .await
            .unwrap()
    }
}

#[tokio::test]
async fn invalid_streams_are_reset_with_an_error_code() {
    let victim = Victim::new();
    let plain = member(2);
    let peer = plain.connect(&victim.node).await;
    let mut long = connect(7, &[b'x'; 64]);
    long[18] = 65;
    long.push(b'x');
    for (bytes, code) in [
        (vec![9], UNKNOWN_STREAM),
        (vec![3, 0], UNKNOWN_STREAM),
        (vec![3, 5], UNKNOWN_STREAM),
        (vec![3, 4, 6], VIOLATION),
        (connect(7, b""), VIOLATION),
        (connect(7, &[0xff, 0xfe]), VIOLATION),
        (long, VIOLATION),
    ] {
        let (_send, mut recv) = open_with(&peer, &bytes).await;
        assert_eq!(reset_code(&mut recv).await, code, "{bytes:?}");
    }
    // The only request that a path carries is INTRODUCE, and this is a PING.
    let (mut send, mut recv) = open_with(&peer, &[1, 1, 1, 0, 0]).await;
    send.finish().unwrap();
    assert_eq!(reset_code(&mut recv).await, UNKNOWN_STREAM);
    // A stream that ends within its header.
    let (mut send, mut recv) = open_with(&peer, &connect(7, b"test")[..9]).await;
    send.finish().unwrap();
    assert_eq!(reset_code(&mut recv).await, VIOLATION);
    let _connection = victim.connected(&plain, &peer, 7).await;
}

#[tokio::test]
async fn a_stream_with_an_incomplete_header_times_out() {
    let mut limits = QuicLimits::default();
    limits.stream_deadline = Duration::from_millis(100);
    let node = bind(config(1).with_limits(limits));
    let peer = member(2).connect(&node).await;
    let mut open = Vec::new();
    for _ in 0..64 {
        open.push(open_with(&peer, &[3, 2, 0, 0]).await);
    }
    for (_, recv) in &mut open {
        assert_eq!(reset_code(recv).await, TOO_SLOW);
    }
}

#[tokio::test]
async fn a_connection_id_is_bound_to_the_key_that_opened_it_and_has_one_carrier() {
    let victim = Victim::new();
    let plain = member(2);
    let peer = plain.connect(&victim.node).await;
    let (connection, carrier) = victim.connected(&plain, &peer, 7).await;
    let (mut send, _recv) = open_with(&carrier, b"\0mine").await;
    let mut stream = soon(connection.accept()).await.unwrap();
    let mut buffer = [0; 4];
    soon(stream.read_exact(&mut buffer)).await.unwrap();
    assert_eq!(&buffer, b"mine");

    let second = victim.carry(&plain, 7).await;
    assert!(matches!(
        soon(second.closed()).await,
        quinn::ConnectionError::ApplicationClosed(close) if close.error_code.into_inner() == VIOLATION
    ));
    // A connection id that another key reuses names another connection.
    let thief = member(3);
    let path = thief.connect(&victim.node).await;
    let (other, _carrier) = victim.connected(&thief, &path, 7).await;
    assert_ne!(other.peer(), connection.peer());

    soon(send.write_all(b"more")).await.unwrap();
    soon(stream.read_exact(&mut buffer)).await.unwrap();
    assert_eq!(&buffer, b"more");
}

#[tokio::test]
async fn the_carrier_of_an_unsolicited_connection_is_closed() {
    let mut limits = QuicLimits::default();
    limits.stream_deadline = Duration::from_millis(200);
    let node = bind(config(1).with_limits(limits));
    let listener = node.listen(Protocol::new("test").unwrap()).unwrap();
    let victim = Victim { node, listener };
    let carrier = victim.carry(&member(2), 7).await;
    assert!(matches!(
        soon(carrier.closed()).await,
        quinn::ConnectionError::ApplicationClosed(close) if close.error_code.into_inner() == UNKNOWN_CONNECTION
    ));
}

#[tokio::test]
async fn connecting_fails_if_the_peer_does_not_answer_the_connect_request() {
    let mut limits = QuicLimits::default();
    limits.stream_deadline = Duration::from_millis(200);
    let node = bind(config(1).with_limits(limits));
    let listener = node.listen(Protocol::new("test").unwrap()).unwrap();
    let victim = Victim { node, listener };
    let plain = member(2);
    let peer = plain.connect(&victim.node).await;
    // So the path is known to be in use.
    let _connection = victim.connected(&plain, &peer, 7).await;
    let protocol = Protocol::new("test").unwrap();
    let peer_record = kad_net::peer_record::PeerRecord::default();
    let id = key(2).node_id();
    let refused = soon(victim.node.connect(id, &peer_record, protocol))
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("did not answer"), "{refused}");
    assert!(
        peer.close_reason().is_none(),
        "the path is as good as before"
    );
}
