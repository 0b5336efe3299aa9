//! The headers of control streams on paths, after the type byte.
//!
//! ```text
//! CONNECT 01 [id 16] [length 1] [protocol]
//! KNOWN   02 [id 16]
//! PATH    04 [kind 1]
//! ```
//!
//! The answer to each is one byte, followed by the end of the stream.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use quinn::VarInt;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::connection::protocol::{MAX_PROTOCOL, Protocol};
use super::path::PathKind;
use crate::quic::error::code;

/// The first byte of such a stream.
pub(crate) const STREAM_APPLICATION: u8 = 0x03;

/// The id of an application connection, the same at both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionId(pub(crate) u128);

impl ConnectionId {
    const BYTES: usize = size_of::<u128>();

    /// The server name in the handshake of its QUIC connection.
    pub(crate) fn name(&self) -> String {
        format!("{NAME_PREFIX}{:032x}", self.0)
    }

    /// The id in such a server name.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let digits = name.strip_prefix(NAME_PREFIX)?;
        let number = u128::from_str_radix(digits, 16).ok()?;
        let is_plain = digits.len() == 2 * Self::BYTES && !digits.starts_with('+');
        is_plain.then_some(Self(number))
    }
}

/// A control message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Header {
    /// Requests a connection.
    Connect {
        id: ConnectionId,
        protocol: Protocol,
    },
    /// Asks whether a connection still exists, as the peer may have restarted.
    Known { id: ConnectionId },
    /// Reports the kind of this path.
    Path { kind: PathKind },
}

impl Header {
    /// The encoded header with the type byte of the stream.
    pub(crate) fn bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(LONGEST_HEADER);
        out.put_u8(STREAM_APPLICATION);
        match self {
            Self::Connect { id, protocol } => {
                out.put_u8(CONNECT);
                out.put_u128(id.0);
                // A protocol name has at most 64 bytes.
                out.put_u8(protocol.as_str().len() as u8);
                out.put_slice(protocol.as_str().as_bytes());
            }
            Self::Known { id } => {
                out.put_u8(KNOWN);
                out.put_u128(id.0);
            }
            Self::Path { kind } => {
                out.put_u8(PATH);
                out.put_u8(*kind as u8);
            }
        }
        out.freeze()
    }

    /// Reads a header after the type byte, and nothing beyond.
    ///
    /// # Errors
    /// The code with which the stream has to be reset.
    pub(crate) async fn read(recv: &mut (impl AsyncRead + Unpin)) -> Result<Self, VarInt> {
        match read_array(recv).await? {
            [CONNECT] => {
                let id = read_id(recv).await?;
                let [length] = read_array(recv).await?;
                let mut name = [0; MAX_PROTOCOL];
                let name = name.get_mut(..length.into()).ok_or(code::VIOLATION)?;
                recv.read_exact(name).await.map_err(reset_code)?;
                let name = str::from_utf8(name).map_err(|_| code::VIOLATION)?;
                let protocol = Protocol::new(name).map_err(|_| code::VIOLATION)?;
                Ok(Self::Connect { id, protocol })
            }
            [KNOWN] => read_id(recv).await.map(|id| Self::Known { id }),
            [PATH] => {
                let [kind] = read_array(recv).await?;
                let kind = PathKind::from_number(kind).ok_or(code::VIOLATION)?;
                Ok(Self::Path { kind })
            }
            _ => Err(code::UNKNOWN_STREAM),
        }
    }
}

/// The answer to a header, with its number in the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Accepted = 0,
    /// There is no listener for this protocol, or no such connection.
    NotListening = 1,
    /// Too many connections, or the id is in use.
    Busy = 2,
    /// The listener does not admit the peer.
    NotAdmitted = 3,
}

impl Answer {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        let all = [
            Self::Accepted,
            Self::NotListening,
            Self::Busy,
            Self::NotAdmitted,
        ];
        all.into_iter().find(|answer| *answer as u8 == number)
    }
}

/// Reads `N` bytes. The error is the code with which the stream has to be reset.
pub(crate) async fn read_array<const N: usize>(
    recv: &mut (impl AsyncRead + Unpin),
) -> Result<[u8; N], VarInt> {
    let mut bytes = [0; N];
    recv.read_exact(&mut bytes).await.map_err(reset_code)?;
    Ok(bytes)
}

async fn read_id(recv: &mut (impl AsyncRead + Unpin)) -> Result<ConnectionId, VarInt> {
    Ok(ConnectionId(u128::from_be_bytes(read_array(recv).await?)))
}

fn reset_code(error: io::Error) -> VarInt {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => code::VIOLATION,
        // The peer has cancelled the stream or is gone.
        _ => code::CANCELLED,
    }
}

/// Prefix of the server names.
const NAME_PREFIX: &str = "c";

const CONNECT: u8 = 1;
const KNOWN: u8 = 2;
const PATH: u8 = 4;

/// Bytes of a CONNECT with the longest protocol.
const LONGEST_HEADER: usize = 2 + ConnectionId::BYTES + 1 + MAX_PROTOCOL;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The test vectors in the protocol document.
    fn described() -> BTreeMap<String, String> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/protocol.md");
        let text = std::fs::read_to_string(path).unwrap();
        let (_, block) = text.split_once("```application-vectors\n").unwrap();
        let (block, _) = block.split_once("```").unwrap();
        let lines = block.lines().filter_map(|line| line.split_once(" = "));
        lines
            .map(|(name, bytes)| (name.to_owned(), bytes.to_owned()))
            .collect()
    }

    #[test]
    fn headers_have_the_documented_bytes() {
        let id = ConnectionId(u128::from_be_bytes([7; 16]));
        let protocol = Protocol::new("example/c1/1").unwrap();
        let headers = [
            ("CONNECT", Header::Connect { id, protocol }),
            ("KNOWN", Header::Known { id }),
            (
                "PATH, punched",
                Header::Path {
                    kind: PathKind::Punched,
                },
            ),
        ];
        let headers = headers.map(|(name, header)| (name, header.bytes()));
        let actual: BTreeMap<String, String> = headers
            .into_iter()
            .map(|(name, bytes)| {
                (
                    name.to_owned(),
                    bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
                )
            })
            .collect();
        assert_eq!(described(), actual);
    }

    #[test]
    fn a_server_name_contains_the_connection_id() {
        let id = ConnectionId(u128::from_be_bytes(std::array::from_fn(|n| n as u8)));
        assert_eq!(id.name(), "c000102030405060708090a0b0c0d0e0f");
        assert_eq!(ConnectionId::from_name(&id.name()), Some(id));
        for other in ["nkad", "c", "c0f", "c+00102030405060708090a0b0c0d0e0f", ""] {
            assert_eq!(ConnectionId::from_name(other), None, "{other}");
        }
    }
}
