//! The peer record: the candidate addresses of a node, the mapping behaviour of its NAT and its
//! relays.
//!
//! ```text
//!   "kad-card"  version:1  flags:1  mapping:1  candidates…  relays…  extensions…
//! ```
//!
//! These bytes are the value of a signed record under the node's own id, whose signature prevents
//! other nodes from changing them. A peer record may be old or wrong, so only a handshake proves
//! that the node is there.

use std::net::SocketAddr;

use kad_core::protocol::MAX_PEER_RECORD_BYTES;
use kad_core::{Contact, Record};

use super::body::{BodyReader, BodyWriter};
use super::{
    DecodeError, EncodeAddress, EncodeError, MIN_CONTACT_BYTES, MIN_SOCKET_BYTES, Scope, VERSION,
    read_contact, read_known_socket, write_contact, write_socket,
};
use crate::nat::candidates::{Candidate, CandidateKind, MAX_CANDIDATES};
use crate::nat::observation::NatMapping;
use crate::nat::reservations::MAX_RESERVED;

/// Marks a peer record. An application may have stored another value under the key of the node.
const MARKER: &[u8; 8] = b"kad-card";

/// The node is in server mode and may enter routing tables.
const FLAG_SERVER: u8 = 1;

/// Mapping behaviours by their number on the wire. Other numbers mean an unknown one.
const MAPPINGS: [NatMapping; 3] = [
    NatMapping::Unknown,
    NatMapping::EndpointIndependent,
    NatMapping::EndpointDependent,
];

/// Kinds of candidates by their number on the wire. Candidates of other kinds are dropped.
const KINDS: [CandidateKind; 4] = [
    CandidateKind::Lan,
    CandidateKind::Verified,
    CandidateKind::Mapped,
    CandidateKind::Observed,
];

/// The peer record of a node.
///
/// The default has no addresses and means that the node cannot be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRecord<A> {
    /// Candidate addresses, best first; at most [`MAX_CANDIDATES`]. The kind
    /// [`Relayed`](CandidateKind::Relayed) does not occur, as `relays` lists the relays.
    pub candidates: Vec<Candidate>,
    /// Mapping behaviour of its NAT.
    pub mapping: NatMapping,
    /// Relays at which it has reservations, fastest first; at most [`MAX_RESERVED`].
    pub relays: Vec<Contact<A>>,
    /// Whether it is in server mode.
    pub is_server: bool,
}

impl<A> Default for PeerRecord<A> {
    fn default() -> Self {
        Self {
            candidates: Vec::new(),
            mapping: NatMapping::Unknown,
            relays: Vec::new(),
            is_server: false,
        }
    }
}

impl<A> PeerRecord<A> {
    /// Whether the record has no addresses. A node publishes such a record before it stops.
    #[must_use]
    pub const fn is_unreachable(&self) -> bool {
        self.candidates.is_empty() && self.relays.is_empty()
    }
}

impl<A: EncodeAddress> PeerRecord<A> {
    /// Encodes the value of the record. Candidates and relays beyond the limits are dropped.
    ///
    /// # Errors
    /// [`EncodeError::TooManyElements`] if the address of a relay has more sockets than the
    /// protocol allows.
    pub fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        let mut part = BodyWriter::part();
        part.value(MARKER)?;
        part.value(&VERSION)?;
        part.value(&(u8::from(self.is_server) * FLAG_SERVER))?;
        write_candidates(&mut part, self.mapping, &self.candidates)?;
        let relays = &self.relays[..self.relays.len().min(MAX_RESERVED)];
        part.count(relays.len())?;
        for relay in relays {
            write_contact(&mut part, relay)?;
        }
        Ok(part.finish()?.into())
    }

    /// Decodes the value of a record. Addresses outside of the scope and candidates of unknown
    /// kinds are dropped. Private addresses of the kind [`Lan`](CandidateKind::Lan) stay;
    /// [`PeerPair`](crate::nat::candidates::PeerPair) decides about them.
    ///
    /// # Errors
    /// If the bytes are not a peer record: [`DecodeError::NoPeerRecord`] without the marker, or
    /// else the reason.
    pub fn decode(value: &[u8], scope: Scope) -> Result<Self, DecodeError> {
        if value.len() > MAX_PEER_RECORD_BYTES {
            return Err(DecodeError::TooLarge);
        }
        let rest = value
            .strip_prefix(MARKER)
            .ok_or(DecodeError::NoPeerRecord)?;
        let mut body = BodyReader::new(rest);
        match body.value()? {
            VERSION => (),
            unknown => return Err(DecodeError::UnknownVersion(unknown)),
        }
        let flags: u8 = body.value()?;
        let (mapping, candidates) = read_candidates(&mut body, scope)?;
        let mut relays = Vec::new();
        for _ in 0..body.count("relays", MAX_RESERVED, MIN_CONTACT_BYTES)? {
            relays.extend(read_contact(&mut body, scope)?);
        }
        body.finish()?;
        Ok(Self {
            candidates,
            mapping,
            relays,
            is_server: flags & FLAG_SERVER != 0,
        })
    }

    /// Decodes the peer record of a node from the signed record under its id. `None` if the owner
    /// deleted it or stored something else.
    #[must_use]
    pub fn of(record: &Record, scope: Scope) -> Option<Self> {
        Self::decode(&record.value(), scope).ok()
    }
}

/// Writes a mapping behaviour and at most [`MAX_CANDIDATES`] candidates, without relayed ones.
pub(super) fn write_candidates(
    body: &mut BodyWriter,
    mapping: NatMapping,
    candidates: &[Candidate],
) -> Result<(), EncodeError> {
    body.value(&number_of(mapping, &MAPPINGS).unwrap_or(0))?;
    let direct = candidates
        .iter()
        .filter_map(|candidate| Some((number_of(candidate.kind, &KINDS)?, candidate.address)));
    let direct: Vec<(u8, SocketAddr)> = direct.take(MAX_CANDIDATES).collect();
    body.count(direct.len())?;
    for (kind, address) in direct {
        body.value(&kind)?;
        write_socket(body, address)?;
    }
    Ok(())
}

/// Reads what [`write_candidates`] wrote, and drops the same candidates as [`PeerRecord::decode`].
pub(super) fn read_candidates(
    body: &mut BodyReader<'_>,
    scope: Scope,
) -> Result<(NatMapping, Vec<Candidate>), DecodeError> {
    let mapping = MAPPINGS.get(usize::from(body.value::<u8>()?));
    let mut candidates = Vec::new();
    for _ in 0..body.count("candidates", MAX_CANDIDATES, 1 + MIN_SOCKET_BYTES)? {
        let number = body.value::<u8>()?;
        let address = read_known_socket(body)?;
        let (Some(&kind), Some(address)) = (KINDS.get(usize::from(number)), address) else {
            continue;
        };
        let scope = if kind == CandidateKind::Lan {
            Scope::Any
        } else {
            scope
        };
        if scope.admits(address) {
            candidates.push(Candidate { address, kind });
        }
    }
    Ok((mapping.copied().unwrap_or_default(), candidates))
}

fn number_of<T: PartialEq>(value: T, table: &[T]) -> Option<u8> {
    let index = table.iter().position(|entry| *entry == value)?;
    index.try_into().ok()
}

#[cfg(test)]
mod tests;
