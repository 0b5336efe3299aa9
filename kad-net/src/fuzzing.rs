//! Checks of the private parsers, for the target `transport` of `tests/fuzz`.

use futures::FutureExt as _;
use kad_core::Keypair;

use crate::nat::relay::CircuitId;
use crate::peer::session::connection::protocol::Protocol;
use crate::peer::session::header::{ConnectionId, Header};
use crate::peer::session::path::PathKind;
use crate::peer::sideband::packet::{FIXED_BIT, MAX_PACKET, Packet};
use crate::quic::tls;

/// Passes the bytes to each parser, and returns whether any of them accepts the bytes.
///
/// # Panics
/// If a parser accepts bytes that it should not.
#[must_use]
pub fn check(bytes: &[u8]) -> bool {
    check_packet(bytes) | check_header(bytes) | check_server_name(bytes) | check_certificate(bytes)
}

fn check_packet(bytes: &[u8]) -> bool {
    let Some(packet) = Packet::parse(bytes) else {
        return false;
    };
    assert_eq!(bytes[0] & FIXED_BIT, 0, "a QUIC packet was taken");
    let mut buffer = [0; MAX_PACKET];
    let written = packet.write(&mut buffer).map(|length| &buffer[..length]);
    assert_eq!(written, (bytes.len() <= MAX_PACKET).then_some(bytes));
    true
}

fn check_header(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    let Ok(header) = Header::read(&mut rest)
        .now_or_never()
        .expect("a slice is always ready")
    else {
        return false;
    };
    // The caller of `read` consumes the type of the stream.
    assert_eq!([&header.bytes()[1..], rest].concat(), bytes);
    true
}

fn check_server_name(bytes: &[u8]) -> bool {
    let Some(id) = str::from_utf8(bytes).ok().and_then(ConnectionId::from_name) else {
        return false;
    };
    assert_eq!(id.name().as_bytes(), bytes.to_ascii_lowercase());
    true
}

fn check_certificate(bytes: &[u8]) -> bool {
    /// The object identifier of Ed25519 and the header of a string of 256 bits (RFC 8410).
    const ED25519: [u8; 8] = [0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
    let Ok(key) = tls::public_key(&bytes.into()) else {
        return false;
    };
    let field = [&ED25519[..], key.as_bytes()].concat();
    assert!(bytes.windows(field.len()).any(|window| window == field));
    true
}

/// Valid inputs of each parser.
///
/// # Panics
/// If an encoder fails.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let circuit = CircuitId(7);
    let id = ConnectionId(7);
    let mac = [1; 8];
    let datagram = &[FIXED_BIT; 20];
    let nonce = [2; 16];
    let packets = [
        Packet::Punch { circuit, mac },
        Packet::Relay { circuit, datagram },
        Packet::Probe { nonce },
    ];
    let packets = packets.map(|packet| {
        let mut buffer = [0; MAX_PACKET];
        let length = packet.write(&mut buffer).expect("a short packet");
        buffer[..length].to_vec()
    });
    let protocol = Protocol::new("chat/1").expect("a short name");
    let kind = PathKind::Punched;
    let headers = [
        Header::Connect { id, protocol },
        Header::Known { id },
        Header::Path { kind },
    ];
    let headers = headers.map(|header| header.bytes()[1..].to_vec());
    let certificate =
        tls::certificate(&tls::pkcs8(&Keypair::from_secret(&[1; 32]))).expect("a valid key");
    [
        &packets[..],
        &headers,
        &[id.name().into_bytes(), certificate.to_vec()],
    ]
    .concat()
}
