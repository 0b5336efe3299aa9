//! INTRODUCE and its answers: the exchange of metadata by which two nodes admit each other
//! (`docs/reference/protocol.md`, section 2).

use bytes::Bytes;

use super::body::{self, BodyReader, BodyWriter};
use super::{DecodeError, EncodeError, HEADER_BYTES, MAX_EXTENSION_BYTES};

const INTRODUCE: u8 = 0x11;
const INTRODUCTION: u8 = 0x91;
const NOT_ADMITTED: u8 = 0x92;

/// Most bytes of the metadata of a node: 4 KiB.
pub const MAX_METADATA: usize = 4096;

/// Most bytes of a proof, and of a notice. A notice fits into the packet that closes a connection.
pub const MAX_PROOF: usize = 512;

/// Most bytes of a frame of this exchange, with the extensions of later releases and their framing.
pub const MAX_FRAME: usize = HEADER_BYTES + MAX_METADATA + MAX_EXTENSION_BYTES + 256;

/// The request INTRODUCE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Introduce {
    /// The metadata of the caller; at most [`MAX_METADATA`] bytes.
    Metadata(Bytes),
    /// A proof in place of the metadata, which follows in a second request; at most [`MAX_PROOF`]
    /// bytes.
    Proof(Bytes),
}

/// The answer to INTRODUCE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Introduction {
    /// INTRODUCTION: the metadata of the callee; at most [`MAX_METADATA`] bytes.
    Metadata(Bytes),
    /// NOT_ADMITTED, which may also answer any other request. It has a notice for the caller's rule
    /// of at most [`MAX_PROOF`] bytes, which is usually empty.
    NotAdmitted(Bytes),
}

impl Introduce {
    /// Whether a frame claims to be this request. The frame may still be invalid.
    #[must_use]
    pub fn is_kind_of(frame: &[u8]) -> bool {
        frame.get(1) == Some(&INTRODUCE)
    }

    /// Encodes the request.
    ///
    /// # Errors
    /// If it has too many bytes.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let mut body = BodyWriter::new(INTRODUCE, 0, 0);
        let (variant, bytes, max): (u8, _, _) = match self {
            Self::Metadata(metadata) => (0, metadata, MAX_METADATA),
            Self::Proof(proof) => (1, proof, MAX_PROOF),
        };
        body.value(&variant)?;
        finish_with_bytes(body, bytes, max)
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// If the frame is not a valid INTRODUCE.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        let (header, mut body) = body::open(frame)?;
        if header.kind != INTRODUCE {
            return Err(DecodeError::UnknownKind(header.kind));
        }
        match body.value::<u8>()? {
            0 => read_last_bytes(body, MAX_METADATA).map(Self::Metadata),
            1 => read_last_bytes(body, MAX_PROOF).map(Self::Proof),
            _ => Err(DecodeError::UnknownValue("form of introduction")),
        }
    }
}

impl Introduction {
    /// Whether a frame claims to be NOT_ADMITTED. The frame may still be invalid.
    #[must_use]
    pub fn is_refusal(frame: &[u8]) -> bool {
        frame.get(1) == Some(&NOT_ADMITTED)
    }

    /// Encodes the answer.
    ///
    /// # Errors
    /// If it has too many bytes.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let (kind, bytes, max) = match self {
            Self::Metadata(metadata) => (INTRODUCTION, metadata, MAX_METADATA),
            Self::NotAdmitted(notice) => (NOT_ADMITTED, notice, MAX_PROOF),
        };
        finish_with_bytes(BodyWriter::new(kind, 0, bytes.len()), bytes, max)
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// If the frame is neither a valid INTRODUCTION nor a valid NOT_ADMITTED.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        let (header, body) = body::open(frame)?;
        match header.kind {
            INTRODUCTION => read_last_bytes(body, MAX_METADATA).map(Self::Metadata),
            NOT_ADMITTED => read_last_bytes(body, MAX_PROOF).map(Self::NotAdmitted),
            other => Err(DecodeError::UnknownKind(other)),
        }
    }
}

fn finish_with_bytes(mut body: BodyWriter, bytes: &[u8], max: usize) -> Result<Bytes, EncodeError> {
    if bytes.len() > max {
        return Err(EncodeError::TooManyElements("bytes"));
    }
    body.bytes(bytes)?;
    body.finish()
}

/// The bytes are copied, as metadata outlasts its frame.
fn read_last_bytes(mut body: BodyReader<'_>, max: usize) -> Result<Bytes, DecodeError> {
    let bytes = body.bytes()?;
    if bytes.len() > max {
        return Err(DecodeError::TooManyElements("bytes"));
    }
    body.finish()?;
    Ok(Bytes::copy_from_slice(bytes))
}
