//! Bodies of NAT traversal requests.

use std::net::SocketAddr;

use bytes::Bytes;
use kad_core::NodeId;

use super::{
    NatRequest, begin, kind, read_host, read_session, read_wait, write_host, write_session, write_wait,
};
use crate::nat::dial_back::{CHECK_BYTES, DIAL_BACK_BYTES};
use crate::wire::body::{BodyReader, BodyWriter};
use crate::wire::peer_record::{read_candidates, write_candidates};
use crate::wire::{DecodeError, EncodeError, Scope, read_socket, write_socket};

/// Enough for all requests; the padded ones are the largest.
const SIZE_HINT: usize = CHECK_BYTES;

pub(super) const fn kind(request: &NatRequest) -> u8 {
    match request {
        NatRequest::Hello => kind::HELLO,
        NatRequest::Check { .. } => kind::CHECK,
        NatRequest::DialBack { .. } => kind::DIAL_BACK,
        NatRequest::Reserve => kind::RESERVE,
        NatRequest::Refresh => kind::KEEP,
        NatRequest::Release => kind::RELEASE,
        NatRequest::Open { .. } => kind::OPEN,
        NatRequest::Incoming { .. } => kind::INCOMING,
        NatRequest::Close { .. } => kind::CLOSE,
        NatRequest::SyncRequest { .. } => kind::MEET,
        NatRequest::Sync { .. } => kind::GO,
        NatRequest::Candidates { .. } => kind::CANDIDATES,
    }
}

impl NatRequest {
    /// Encodes the request. CHECK and DIAL_BACK are padded to the size of the packets that they cause.
    ///
    /// # Errors
    /// Not for fields within their limits; see [`EncodeError`].
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let mut body = BodyWriter::new(kind(self), 0, SIZE_HINT);
        write(&mut body, self)?;
        body.finish()
    }

    /// Decodes a request. Candidates outside of the scope are dropped; the state machines in [`nat`](crate::nat)
    /// check all other addresses.
    ///
    /// # Errors
    /// If the frame is not a valid request; answer with [`NatRefusal::of_error`](super::NatRefusal::of_error).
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
        NatRequest::Hello | NatRequest::Reserve | NatRequest::Refresh | NatRequest::Release => Ok(()),
        NatRequest::Check { address, nonce } => write_padded(body, *address, nonce, CHECK_BYTES),
        NatRequest::DialBack { address, nonce } => write_padded(body, *address, nonce, DIAL_BACK_BYTES),
        NatRequest::Open { to } => body.value(&to.to_bytes()),
        NatRequest::Incoming {
            session,
            from,
            from_host,
            observed: seen,
            limits,
        } => {
            write_session(body, *session)?;
            body.value(&from.to_bytes())?;
            write_host(body, *from_host)?;
            write_socket(body, *seen)?;
            body.value(limits)
        }
        NatRequest::Close { session } | NatRequest::SyncRequest { session } => write_session(body, *session),
        NatRequest::Sync { session, wait } => {
            write_session(body, *session)?;
            write_wait(body, *wait)
        }
        NatRequest::Candidates { class, candidates } => write_candidates(body, *class, candidates),
    }
}

fn read(kind: u8, body: &mut BodyReader<'_>, scope: Scope) -> Result<NatRequest, DecodeError> {
    Ok(match kind {
        kind::HELLO => NatRequest::Hello,
        kind::CHECK | kind::DIAL_BACK => {
            let (address, nonce) = (read_socket(body)?, body.value()?);
            let _padding = body.bytes()?;
            match kind {
                kind::CHECK => NatRequest::Check { address, nonce },
                _ => NatRequest::DialBack { address, nonce },
            }
        }
        kind::RESERVE => NatRequest::Reserve,
        kind::KEEP => NatRequest::Refresh,
        kind::RELEASE => NatRequest::Release,
        kind::OPEN => NatRequest::Open {
            to: NodeId::from_bytes(body.value()?),
        },
        kind::INCOMING => NatRequest::Incoming {
            session: read_session(body)?,
            from: NodeId::from_bytes(body.value()?),
            from_host: read_host(body)?,
            observed: read_socket(body)?,
            limits: body.value()?,
        },
        kind::CLOSE => NatRequest::Close {
            session: read_session(body)?,
        },
        kind::MEET => NatRequest::SyncRequest {
            session: read_session(body)?,
        },
        kind::GO => NatRequest::Sync {
            session: read_session(body)?,
            wait: read_wait(body)?,
        },
        kind::CANDIDATES => {
            let (class, candidates) = read_candidates(body, scope)?;
            NatRequest::Candidates { class, candidates }
        }
        unknown => return Err(DecodeError::UnknownKind(unknown)),
    })
}
