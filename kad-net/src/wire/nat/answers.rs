//! Bodies of NAT traversal answers.

use std::net::SocketAddr;

use bytes::Bytes;
use kad_core::Duration;

use super::{
    CircuitLimits, NatRefusal, NatRequest, NatResponse, begin, kind, read_circuit, read_host,
    read_wait, requests, write_circuit, write_host, write_wait,
};
use crate::wire::body::{BodyReader, BodyWriter};
use crate::wire::peer_record::{read_candidates, write_candidates};
use crate::wire::{DecodeError, EncodeError, Scope, read_known_socket, read_socket, write_socket};

/// The initial size of the buffer: enough for all answers except CANDIDATES.
const SIZE_HINT: usize = 64;

/// Number of the extension with the other address in the answer to HELLO.
const EXTENSION_OTHER_ADDRESS: u16 = 1;

impl NatResponse {
    /// Encodes the answer to `asked`.
    ///
    /// # Errors
    /// Not for fields within their limits; see [`EncodeError`].
    pub fn encode(&self, asked: &NatRequest) -> Result<Bytes, EncodeError> {
        encode(self, requests::kind(asked))
    }

    /// Encodes the refusal of any request.
    ///
    /// # Errors
    /// None; see [`EncodeError`].
    pub fn refusal(reason: NatRefusal) -> Result<Bytes, EncodeError> {
        encode(&Self::Refused(reason), 0)
    }

    /// Decodes the answer to `asked`.
    ///
    /// # Errors
    /// If the frame is not a valid answer to that request.
    pub fn decode(frame: &Bytes, asked: &NatRequest, scope: Scope) -> Result<Self, DecodeError> {
        let (kind, mut body) = begin(frame)?;
        let asked = requests::kind(asked);
        let answer = match asked {
            _ if kind == kind::REFUSED => Self::Refused(NatRefusal::of_number(body.value()?)),
            _ if kind != asked | kind::ANSWER => return Err(DecodeError::UnexpectedResponse(kind)),
            kind::HELLO => {
                return Ok(Self::Hello {
                    observed: read_socket(&mut body)?,
                    is_server: read_flag(&mut body)?,
                    relays: read_flag(&mut body)?,
                    other_address: body.finish_with([EXTENSION_OTHER_ADDRESS])?[0]
                        .map_or(Ok(None), read_other_address)?,
                });
            }
            kind::RESERVE => Self::Reserved {
                lifetime: Duration::from_secs(body.value()?),
                limits: CircuitLimits::read(&mut body)?,
            },
            kind::REFRESH => Self::Refreshed {
                observed: read_socket(&mut body)?,
            },
            kind::OPEN => Self::Opened {
                circuit: read_circuit(&mut body)?,
                peer_host: read_host(&mut body)?,
                observed: read_socket(&mut body)?,
                limits: CircuitLimits::read(&mut body)?,
            },
            kind::SYNC_REQUEST => Self::Sync {
                wait: read_wait(&mut body)?,
            },
            kind::CANDIDATES => {
                let (mapping, candidates) = read_candidates(&mut body, scope)?;
                Self::Candidates {
                    mapping,
                    candidates,
                }
            }
            // The other answers have no body.
            _ => Self::Done,
        };
        body.finish()?;
        Ok(answer)
    }
}

/// Encodes the response to a request of kind `asked`.
fn encode(answer: &NatResponse, asked: u8) -> Result<Bytes, EncodeError> {
    let kind = match answer {
        NatResponse::Refused(_) => kind::REFUSED,
        _ => asked | kind::ANSWER,
    };
    let mut body = BodyWriter::new(kind, 0, SIZE_HINT);

    match answer {
        NatResponse::Hello {
            observed,
            is_server,
            relays,
            other_address,
        } => {
            write_socket(&mut body, *observed)?;
            body.value(&[u8::from(*is_server), u8::from(*relays)])?;
            if let Some(other_address) = other_address {
                let mut extension = BodyWriter::part();
                write_socket(&mut extension, *other_address)?;
                return body
                    .finish_with(&[Some((EXTENSION_OTHER_ADDRESS, &extension.into_part()))]);
            }
        }
        NatResponse::Done => {}
        NatResponse::Reserved { lifetime, limits } => {
            body.value(&lifetime.as_secs())?;
            limits.write(&mut body)?;
        }
        NatResponse::Refreshed { observed } => write_socket(&mut body, *observed)?,
        NatResponse::Opened {
            circuit,
            peer_host,
            observed,
            limits,
        } => {
            write_circuit(&mut body, *circuit)?;
            write_host(&mut body, *peer_host)?;
            write_socket(&mut body, *observed)?;
            limits.write(&mut body)?;
        }
        NatResponse::Sync { wait } => write_wait(&mut body, *wait)?,
        NatResponse::Candidates {
            mapping,
            candidates,
        } => write_candidates(&mut body, *mapping, candidates)?,
        NatResponse::Refused(reason) => body.value(&(*reason as u8))?,
    }

    body.finish()
}

fn read_other_address(part: &[u8]) -> Result<Option<SocketAddr>, DecodeError> {
    let mut reader = BodyReader::new(part);
    let other_address = read_known_socket(&mut reader)?;
    match reader.rest() {
        [] => Ok(other_address),
        _ => Err(DecodeError::TrailingBytes),
    }
}

/// Reads 0 or 1; other values are errors.
fn read_flag(body: &mut BodyReader<'_>) -> Result<bool, DecodeError> {
    match body.value::<u8>()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError::Body),
    }
}
