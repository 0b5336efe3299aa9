//! Bodies of NAT traversal requests.

use std::net::SocketAddr;

use bytes::Bytes;
use kad_core::NodeId;

use super::{
    ReachRequest, begin, kind, read_host, read_session, read_wait, write_host, write_session, write_wait,
};
use crate::nat::dial_back::{CHECK_BYTES, DIAL_BACK_BYTES};
use crate::wire::body::{BodyReader, BodyWriter};
use crate::wire::peer_record::{read_candidates, write_candidates};
use crate::wire::{DecodeError, EncodeError, Scope, read_socket, write_socket};

/// Enough for all requests; the padded ones are the largest.
const SIZE_HINT: usize = CHECK_BYTES;

pub(super) const fn kind(request: &ReachRequest) -> u8 {
    match request {
        ReachRequest::Hello => kind::HELLO,
        ReachRequest::Check { .. } => kind::CHECK,
        ReachRequest::DialBack { .. } => kind::DIAL_BACK,
        ReachRequest::Reserve => kind::RESERVE,
        ReachRequest::Keep => kind::KEEP,
        ReachRequest::Release => kind::RELEASE,
        ReachRequest::Open { .. } => kind::OPEN,
        ReachRequest::Incoming { .. } => kind::INCOMING,
        ReachRequest::Close { .. } => kind::CLOSE,
        ReachRequest::Meet { .. } => kind::MEET,
        ReachRequest::Go { .. } => kind::GO,
        ReachRequest::Candidates { .. } => kind::CANDIDATES,
    }
}

impl ReachRequest {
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
    /// If the frame is not a valid request; answer with [`ReachRefusal::of_error`](super::ReachRefusal::of_error).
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

fn write(body: &mut BodyWriter, request: &ReachRequest) -> Result<(), EncodeError> {
    match request {
        ReachRequest::Hello | ReachRequest::Reserve | ReachRequest::Keep | ReachRequest::Release => Ok(()),
        ReachRequest::Check { address, nonce } => write_padded(body, *address, nonce, CHECK_BYTES),
        ReachRequest::DialBack { address, nonce } => write_padded(body, *address, nonce, DIAL_BACK_BYTES),
        ReachRequest::Open { to } => body.value(&to.to_bytes()),
        ReachRequest::Incoming {
            session,
            from,
            from_host,
            seen,
            limits,
        } => {
            write_session(body, *session)?;
            body.value(&from.to_bytes())?;
            write_host(body, *from_host)?;
            write_socket(body, *seen)?;
            body.value(limits)
        }
        ReachRequest::Close { session } | ReachRequest::Meet { session } => write_session(body, *session),
        ReachRequest::Go { session, wait } => {
            write_session(body, *session)?;
            write_wait(body, *wait)
        }
        ReachRequest::Candidates { class, candidates } => write_candidates(body, *class, candidates),
    }
}

fn read(kind: u8, body: &mut BodyReader<'_>, scope: Scope) -> Result<ReachRequest, DecodeError> {
    Ok(match kind {
        kind::HELLO => ReachRequest::Hello,
        kind::CHECK | kind::DIAL_BACK => {
            let (address, nonce) = (read_socket(body)?, body.value()?);
            let _padding = body.bytes()?;
            match kind {
                kind::CHECK => ReachRequest::Check { address, nonce },
                _ => ReachRequest::DialBack { address, nonce },
            }
        }
        kind::RESERVE => ReachRequest::Reserve,
        kind::KEEP => ReachRequest::Keep,
        kind::RELEASE => ReachRequest::Release,
        kind::OPEN => ReachRequest::Open {
            to: NodeId::from_bytes(body.value()?),
        },
        kind::INCOMING => ReachRequest::Incoming {
            session: read_session(body)?,
            from: NodeId::from_bytes(body.value()?),
            from_host: read_host(body)?,
            seen: read_socket(body)?,
            limits: body.value()?,
        },
        kind::CLOSE => ReachRequest::Close {
            session: read_session(body)?,
        },
        kind::MEET => ReachRequest::Meet {
            session: read_session(body)?,
        },
        kind::GO => ReachRequest::Go {
            session: read_session(body)?,
            wait: read_wait(body)?,
        },
        kind::CANDIDATES => {
            let (class, candidates) = read_candidates(body, scope)?;
            ReachRequest::Candidates { class, candidates }
        }
        unknown => return Err(DecodeError::UnknownKind(unknown)),
    })
}
