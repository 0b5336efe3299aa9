//! INTRODUCE and its answers: the exchange of metadata by which two nodes admit each other
//! (`docs/reference/protocol.md`, section 2).

use bytes::Bytes;

use super::body::{self, BodyReader, BodyWriter};
use super::{DecodeError, EncodeError, HEADER_BYTES, MAX_EXTENSION_BYTES};

const INTRODUCE: u8 = 0x11;
const INTRODUCTION: u8 = 0x91;
const NOT_ADMITTED: u8 = 0x92;

const EXTENSION_TAGS: u16 = 1;

/// The extension for tags in a NOT_ADMITTED whose cause is the secret.
pub(crate) const NO_VALID_TAG: &[u8] = &[0];

/// Bytes of a tag, which proves one line of the secret of a network.
pub const TAG_BYTES: usize = 32;

/// Most tags in a frame.
pub const MAX_TAGS: usize = 4;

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

/// A message, and the tags with which its sender proves a secret; none if it has no secret.
pub(crate) struct Tagged<T> {
    pub(crate) message: T,
    pub(crate) tags: Bytes,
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
        self.encode_with(&[])
    }

    /// Encodes the request with the tags of a secret.
    pub(crate) fn encode_with(&self, tags: &[u8]) -> Result<Bytes, EncodeError> {
        let mut body = BodyWriter::new(INTRODUCE, 0, 0);
        let (variant, bytes, max): (u8, _, _) = match self {
            Self::Metadata(metadata) => (0, metadata, MAX_METADATA),
            Self::Proof(proof) => (1, proof, MAX_PROOF),
        };
        body.value(&variant)?;
        finish_with_bytes(body, bytes, max, tags)
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// If the frame is not a valid INTRODUCE.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        Ok(Self::decode_tagged(frame)?.message)
    }

    pub(crate) fn decode_tagged(frame: &Bytes) -> Result<Tagged<Self>, DecodeError> {
        let (header, mut body) = body::open(frame)?;
        if header.kind != INTRODUCE {
            return Err(DecodeError::UnknownKind(header.kind));
        }
        match body.value::<u8>()? {
            0 => read_last_bytes(body, MAX_METADATA, Self::Metadata),
            1 => read_last_bytes(body, MAX_PROOF, Self::Proof),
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
        self.encode_with(&[])
    }

    /// Encodes the answer with the tags of a secret.
    pub(crate) fn encode_with(&self, tags: &[u8]) -> Result<Bytes, EncodeError> {
        let (kind, bytes, max) = match self {
            Self::Metadata(metadata) => (INTRODUCTION, metadata, MAX_METADATA),
            Self::NotAdmitted(notice) => (NOT_ADMITTED, notice, MAX_PROOF),
        };
        finish_with_bytes(BodyWriter::new(kind, 0, bytes.len()), bytes, max, tags)
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// If the frame is neither a valid INTRODUCTION nor a valid NOT_ADMITTED.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        Ok(Self::decode_tagged(frame)?.message)
    }

    pub(crate) fn decode_tagged(frame: &Bytes) -> Result<Tagged<Self>, DecodeError> {
        let (header, body) = body::open(frame)?;
        match header.kind {
            INTRODUCTION => read_last_bytes(body, MAX_METADATA, Self::Metadata),
            NOT_ADMITTED => read_last_bytes(body, MAX_PROOF, Self::NotAdmitted),
            other => Err(DecodeError::UnknownKind(other)),
        }
    }
}

fn finish_with_bytes(
    mut body: BodyWriter,
    bytes: &[u8],
    max: usize,
    tags: &[u8],
) -> Result<Bytes, EncodeError> {
    if bytes.len() > max {
        return Err(EncodeError::TooManyElements("bytes"));
    }
    body.bytes(bytes)?;
    body.finish_with(&[(!tags.is_empty()).then_some((EXTENSION_TAGS, tags))])
}

/// The bytes are copied, as metadata and tags outlast their frame. Tags beyond the limit are ignored.
fn read_last_bytes<T>(
    mut body: BodyReader<'_>,
    max: usize,
    message: fn(Bytes) -> T,
) -> Result<Tagged<T>, DecodeError> {
    let bytes = body.bytes()?;
    if bytes.len() > max {
        return Err(DecodeError::TooManyElements("bytes"));
    }

    let [tags] = body.finish_with([EXTENSION_TAGS])?;
    let tags = tags.unwrap_or_default().iter().take(MAX_TAGS * TAG_BYTES);
    Ok(Tagged {
        message: message(Bytes::copy_from_slice(bytes)),
        tags: tags.copied().collect(),
    })
}
