//! Requests that the application defines, and their answers.

use alloc::string::String;

use bytes::Bytes;

use crate::Key;

/// Most bytes of the payload of a [`Call`], and of its answer: 256 KiB.
pub const MAX_CALL_BYTES: usize = 256 * 1024;

/// Most bytes of the name of a protocol, enough for a host name and a version.
pub const MAX_PROTOCOL: usize = 64;

/// The fields of CALL.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Call {
    /// The name of the protocol, which selects the handler; at most [`MAX_PROTOCOL`] bytes.
    pub protocol: String,
    /// The key of a [query](crate::Command::Query), to which the response names close contacts.
    pub key: Option<Key>,
    /// The request for the handler; at most [`MAX_CALL_BYTES`].
    #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::bytes"))]
    pub payload: Bytes,
}

/// What the handler of a peer has made of a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum CallAnswer {
    /// The handler has answered with at most [`MAX_CALL_BYTES`].
    Payload(
        #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::bytes"))] Bytes,
    ),
    /// The handler has no answer, for instance because it lacks the requested item.
    Nothing,
    /// The peer has no handler for the protocol. The state machine always answers so; a driver with
    /// handlers replaces the answer before it sends the response.
    NoHandler,
    /// The handler has too many requests, and was not called.
    Busy,
    /// The handler has panicked, has missed its deadline, or has returned too many bytes.
    Failed,
}
