//! Bodies of NAT traversal requests.

use std::net::SocketAddr;

use bytes::Bytes;
use kad_core::NodeId;

use super::{
    CircuitLimits, NatRequest, begin, kind, read_circuit, read_host, read_wait, write_circuit,
    write_host, write_wait,
};
use crate::nat::dial_back::{CHECK_BYTES, DIAL_BACK_BYTES};
use crate::wire::body::{BodyReader, BodyWriter};
use crate::wire::peer_record::{read_candidates, write_candidates};
use crate::wire::{DecodeError, EncodeError, Scope, read_socket, write_socket};

/// The initial size of the buffer: enough for all requests, of which the padded requests are the
/// largest.
const SIZE_HINT: usize = CHECK_BYTES;

pub(super) const fn kind(request: &NatRequest) -> u8 {
    match request {
        NatRequest::Hello => kind::HELLO,
        NatRequest::Check { .. } => kind::CHECK,
        NatRequest::DialBack { .. } => kind::DIAL_BACK,
        NatRequest::Reserve => kind::RESERVE,
        NatRequest::Refresh => kind::REFRESH,
        NatRequest::Release => kind::RELEASE,
        NatRequest::Open { .. } => kind::OPEN,
        NatRequest::Incoming { .. } => kind::INCOMING,
        NatRequest::Close { .. } => kind::CLOSE,
        NatRequest::SyncRequest { .. } => kind::SYNC_REQUEST,
        NatRequest::Sync { .. } => kind::SYNC,
        NatRequest::Candidates { .. } => kind::CANDIDATES,
    }
}

impl NatRequest {
    /// Encodes the request. CHECK and DIAL_BACK are padded to the size of the packets that they
    /// cause.
    ///
    /// # Errors
    /// Not for fields within their limits; see [`EncodeError`].
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let mut body = BodyWriter::new(kind(self), 0, SIZE_HINT);
        write(&mut body, self)?;
        body.finish()
    }

    /// Decodes a request. Candidates outside of the scope are dropped; the state machines in
    /// [`nat`](crate::nat) check all other addresses.
    ///
    /// # Errors
    /// If the frame is not a valid request; answer with
    /// [`NatRefusal::of_error`](super::NatRefusal::of_error).
    pub fn decode(frame: &Bytes, scope: Scope) -> Result<Self, DecodeError> {
        let (kind, mut body) = begin(frame)?;
        let request = read(kind, &mut body, scope)?;
        body.finish()?;
        Ok(request)
    }
}

/// Writes a request that has to be as large as the packets that it causes: `size` bytes.
fn write_padded(
    body: &mut BodyWriter,
    address: SocketAddr,
    nonce: &[u8; 16],
    size: usize,
) -> Result<(), EncodeError> {
    write_socket(body, address)?;
    body.value(nonce)?;
    // The length of the padding and the empty list of extensions take one byte each.
    let padding = size.saturating_sub(body.written() + 2);
    body.bytes(&vec![0; padding])
}

fn write(body: &mut BodyWriter, request: &NatRequest) -> Result<(), EncodeError> {
    match request {
        NatRequest::Hello | NatRequest::Reserve | NatRequest::Refresh | NatRequest::Release => {
            Ok(())
        }
        NatRequest::Check { address, nonce } => write_padded(body, *address, nonce, CHECK_BYTES),
        NatRequest::DialBack { address, nonce } => {
            write_padded(body, *address, nonce, DIAL_BACK_BYTES)
        }
        NatRequest::Open { to } => body.value(&to.to_bytes()),
        NatRequest::Incoming {
            circuit,
            from,
            from_host,
            observed,
            limits,
        } => {
            write_circuit(body, *circuit)?;
            body.value(&from.to_bytes())?;
            write_host(body, *from_host)?;
            write_socket(body, *observed)?;
            limits.write(body)
        }
        NatRequest::Close { circuit } | NatRequest::SyncRequest { circuit } => {
            write_circuit(body, *circuit)
        }
        NatRequest::Sync { circuit, wait } => {
            write_circuit(body, *circuit)?;
            write_wait(body, *wait)
        }
        NatRequest::Candidates {
            mapping,
            candidates,
        } => write_candidates(body, *mapping, candidates),
    }
}

/// Decodes the body of a request. Fields are read in the order in which they are written here, so
/// that order is part of the wire format.
fn read(kind: u8, body: &mut BodyReader<'_>, scope: Scope) -> Result<NatRequest, DecodeError> {
    Ok(match kind {
        kind::HELLO => NatRequest::Hello,
        kind::CHECK | kind::DIAL_BACK => {
            let address = read_socket(body)?;
            let nonce = body.value()?;
            let _padding = body.bytes()?;
            match kind {
                kind::CHECK => NatRequest::Check { address, nonce },
                _ => NatRequest::DialBack { address, nonce },
            }
        }
        kind::RESERVE => NatRequest::Reserve,
        kind::REFRESH => NatRequest::Refresh,
        kind::RELEASE => NatRequest::Release,
        kind::OPEN => NatRequest::Open {
            to: NodeId::from_bytes(body.value()?),
        },
        kind::INCOMING => NatRequest::Incoming {
            circuit: read_circuit(body)?,
            from: NodeId::from_bytes(body.value()?),
            from_host: read_host(body)?,
            observed: read_socket(body)?,
            limits: CircuitLimits::read(body)?,
        },
        kind::CLOSE => NatRequest::Close {
            circuit: read_circuit(body)?,
        },
        kind::SYNC_REQUEST => NatRequest::SyncRequest {
            circuit: read_circuit(body)?,
        },
        kind::SYNC => NatRequest::Sync {
            circuit: read_circuit(body)?,
            wait: read_wait(body)?,
        },
        kind::CANDIDATES => {
            let (mapping, candidates) = read_candidates(body, scope)?;
            NatRequest::Candidates {
                mapping,
                candidates,
            }
        }
        unknown => return Err(DecodeError::UnknownKind(unknown)),
    })
}
