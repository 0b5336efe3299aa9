//! The datagrams of an endpoint: signed messages behind a header that validates addresses.
//!
//! ```text
//! request   0  id:8  token:8  message…     without a message, it only asks for a token
//! retry     1  id:8  token:8               the reply to a request without a valid token
//! response  2  id:8           message…
//! ```
//!
//! A message is a signed frame of [`Datagrams`](crate::wire::Datagrams). Ids and tokens are
//! unpredictable, so repeating an id or a token proves an address. Both are checked before any
//! signature.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

use crate::crypto::{Domain, hash};
use crate::wire::body::BodyWriter;
use crate::wire::{Codec, DATAGRAM_OVERHEAD, EncodeAddress};
use crate::{Duration, Keypair};

/// Most bytes of a datagram before the frame of the codec.
pub(super) const OVERHEAD: usize = 1 + 8 + 8 + DATAGRAM_OVERHEAD;

/// Tokens change at this interval, and the previous token stays valid (as in BEP 5).
pub(super) const TOKEN_PERIOD: Duration = Duration::from_secs(600);

/// How often a request is sent, and answered, at most. With backoff, the core times out at about
/// the same time.
pub(super) const MAX_TRANSMISSIONS: u8 = 8;

const REQUEST: u8 = 0;
const RETRY: u8 = 1;
const RESPONSE: u8 = 2;

#[derive(Debug, Clone, Copy)]
pub(super) enum Packet<'a> {
    Request {
        id: u64,
        token: u64,
        message: &'a [u8],
    },
    Retry {
        id: u64,
        token: u64,
    },
    Response {
        id: u64,
        message: &'a [u8],
    },
}

impl<'a> Packet<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&kind, rest) = bytes.split_first()?;
        let (id, rest) = split_number(rest)?;
        match (kind, split_number(rest)?) {
            (REQUEST, (token, message)) => Some(Self::Request { id, token, message }),
            (RETRY, (token, [])) => Some(Self::Retry { id, token }),
            // A request behind this header would leave state for a response that is never sent.
            (RESPONSE, _) if Codec::is_response(rest.get(DATAGRAM_OVERHEAD..)?) => {
                Some(Self::Response { id, message: rest })
            }
            _ => None,
        }
    }

    pub(super) fn encode(self) -> Bytes {
        Bytes::from(match self {
            Self::Request { id, token, message } => [
                &[REQUEST][..],
                &id.to_be_bytes(),
                &token.to_be_bytes(),
                message,
            ]
            .concat(),
            Self::Retry { id, token } => {
                [&[RETRY][..], &id.to_be_bytes(), &token.to_be_bytes()].concat()
            }
            Self::Response { id, message } => {
                [&[RESPONSE][..], &id.to_be_bytes(), message].concat()
            }
        })
    }
}

fn split_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u64::from_be_bytes(*number), rest))
}

/// The encoding of an address, by which it can be hashed and sorted; `None` if it has no encoding.
pub(super) fn address_bytes(address: &impl EncodeAddress) -> Option<Vec<u8>> {
    let mut part = BodyWriter::part();
    address.encode(&mut part).ok()?;
    Some(part.into_part())
}

/// The key from which one run of an endpoint derives its ids and tokens.
#[derive(Clone)]
pub(super) struct Secret([u8; 32]);

impl Secret {
    pub(super) fn new(keypair: &Keypair, seed: u64) -> Self {
        Self(hash(
            Domain::EndpointSecret,
            &[&keypair.secret()[..], &seed.to_be_bytes()],
        ))
    }

    /// The id of the request with this serial number.
    pub(super) fn id(&self, serial: u64) -> u64 {
        self.derive(REQUEST, serial, &[])
    }

    /// The token of an address in the [`TOKEN_PERIOD`] with this number.
    pub(super) fn token(&self, period: u64, address: &[u8]) -> u64 {
        self.derive(RETRY, period, address)
    }

    fn derive(&self, purpose: u8, number: u64, bytes: &[u8]) -> u64 {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        let mut output = [0; 8];
        hasher
            .update(&[purpose])
            .update(&number.to_be_bytes())
            .update(bytes);
        hasher.finalize_xof().fill(&mut output);
        u64::from_be_bytes(output)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Secret").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_packet_that_contains_a_request_is_invalid() {
        let ping = 0x01;
        let pong = 0x81;
        let is_valid = |kind: u8| {
            let message = &[&[0; DATAGRAM_OVERHEAD][..], &[1, kind, 0]].concat();
            Packet::parse(&Packet::Response { id: 7, message }.encode()).is_some()
        };
        assert_eq!([ping, pong].map(is_valid), [false, true]);
    }
}
