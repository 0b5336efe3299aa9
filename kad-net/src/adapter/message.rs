//! The messages of a channel.
//!
//! ```text
//!   kind:1  id:4  length:4  body
//! ```
//!
//! Each end numbers its own requests. Unknown kinds are skipped, so a later release can add some.

use bytes::Bytes;

use crate::MAX_FRAME;

pub(super) const HEADER_BYTES: usize = 9;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The routes of the sender. It is the first message, and is repeated when they change.
    Hello = 0,
    Request = 1,
    Answer = 2,
    /// The request was not carried out.
    Busy = 3,
    /// The body is the number of bytes of the request that have arrived. Without a body, the message
    /// only shows that its sender is alive.
    Received = 4,
}

impl Kind {
    const ALL: [Self; 5] = [
        Self::Hello,
        Self::Request,
        Self::Answer,
        Self::Busy,
        Self::Received,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// `None` for a kind of a later release.
    pub(super) kind: Option<Kind>,
    pub(super) id: u32,
    pub(super) length: usize,
}

impl Header {
    /// `None` if the body is larger than a frame.
    pub(super) fn decode(bytes: [u8; HEADER_BYTES]) -> Option<Self> {
        let [kind, a, b, c, d, length @ ..] = bytes;
        let header = Self {
            kind: Kind::ALL.get(usize::from(kind)).copied(),
            id: u32::from_be_bytes([a, b, c, d]),
            length: u32::from_be_bytes(length).try_into().ok()?,
        };
        (header.length <= MAX_FRAME).then_some(header)
    }
}

#[derive(Debug)]
pub(super) struct Message {
    pub(super) kind: Kind,
    pub(super) id: u32,
    /// At most [`MAX_FRAME`] bytes.
    pub(super) body: Bytes,
}

impl Message {
    pub(super) const fn empty(kind: Kind, id: u32) -> Self {
        Self {
            kind,
            id,
            body: Bytes::new(),
        }
    }

    pub(super) fn encode(&self, buffer: &mut Vec<u8>) {
        buffer.reserve(HEADER_BYTES + self.body.len());
        buffer.push(self.kind as u8);
        buffer.extend_from_slice(&self.id.to_be_bytes());
        buffer.extend_from_slice(&(self.body.len() as u32).to_be_bytes());
        buffer.extend_from_slice(&self.body);
    }
}
