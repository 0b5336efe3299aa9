//! The wire codec: encodes messages as frames, and decodes and verifies them.
//!
//! ```text
//!   version:1  kind:1  flags:1  body…  extensions…
//! ```
//!
//! `docs/reference/protocol.md` specifies every byte for other implementations, with test vectors
//! that the tests of this crate read. The body uses the standard configuration of bincode 2, which
//! only this module depends on.
//!
//! A request has the oldest version of frames, until a response of the peer has offered a newer version
//! ([`Codec::offered_version`]). A response has the version of its request, or an older version.
//!
//! The codec names each field that it writes, so that a change of the core's types cannot change
//! the protocol by accident. Truncated or oversized frames, unknown mandatory flags and excessive
//! element counts are refused with a specific error before anything is allocated. Decoding verifies
//! every record (about 50 µs for a signature), so decode on the task that received the frame.

mod address;
pub mod body;
mod calls;
mod contacts;
mod datagrams;
mod error;
mod records;
mod requests;
mod responses;
mod rosters;
mod summaries;

use alloc::sync::Arc;
use core::net::SocketAddr;
use core::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

pub use self::address::{
    EncodeAddress, FIRST_USER_PORT, MAX_ADDRESS_BYTES, MAX_LOCATOR_BYTES, MAX_SOCKETS,
    MIN_SOCKET_BYTES, Scope, read_known_socket, read_located, read_socket, read_sockets,
    write_located, write_socket, write_sockets,
};
use self::body::{BodyReader, BodyWriter};
pub use self::contacts::{MIN_CONTACT_BYTES, read_contact, write_contact};
pub(crate) use self::datagrams::Unsigned;
pub use self::datagrams::{DATAGRAM_OVERHEAD, Datagrams};
pub use self::error::{DecodeError, EncodeError};
use self::records::Context;
use crate::protocol::Coverage;
pub use crate::protocol::message::parse_software_version;
use crate::protocol::message::{MAX_RECORDS, Rejection, Request, Response};
use crate::{NetworkKind, Rules, Subkey, UnixTime};

/// Largest frame in bytes, header included: a record of maximum size, a full list of contacts, and
/// the other fields. A transport refuses larger ones in both directions before it allocates memory
/// for them.
pub const MAX_FRAME: usize = 272 * 1024;

/// The oldest version of frames that this release speaks. Each peer understands it.
pub const VERSION: u8 = 1;

/// The newest version of frames that this release speaks.
pub const NEWEST_VERSION: u8 = 1;

/// Size of the header: version, kind and flags.
pub const HEADER_BYTES: usize = 3;

/// Most extensions of a body, which leaves space for later versions.
pub const MAX_EXTENSIONS: usize = 16;

/// Most bytes of all extension payloads of one frame.
///
/// [`MAX_FRAME`] leaves 10 KiB beside the largest records and contacts.
pub const MAX_EXTENSION_BYTES: usize = 4096;

/// The capacity with which a body starts: a list of contacts fits. A record adds its own size.
const INITIAL_CAPACITY: usize = 2048;

/// The sender is in client mode: it answers no requests and must not enter routing tables.
const FLAG_CLIENT_MODE: u8 = 1;

/// The sender of a response speaks the next version too.
const FLAG_SPEAKS_NEXT: u8 = 1;

/// The flags of VALUES that hold its [`Coverage`].
const COVERAGE_FLAGS: u8 = 0x0e;

/// The values of these flags. Any other value means [`Coverage::Partial`].
const COVERAGES: [(u8, Coverage); 7] = [
    (0x00, Coverage::Full),
    (0x02, Coverage::Partial),
    (0x04, Coverage::Joining),
    (0x06, Coverage::UnknownKind),
    (0x08, Coverage::StoresNothing),
    (0x0a, Coverage::ClockAhead),
    (0x0c, Coverage::Damaged),
];

/// The flags of PONG that hold the kind of network of its sender.
const NETWORK_KIND_FLAGS: u8 = 0x06;

/// The values of these flags. Any other value means an open network.
const FLAG_PRIVATE_NETWORK: u8 = 0x02;
const FLAG_CLUSTER: u8 = 0x04;

/// The sender of a PONG or of NODES stores nothing for others.
const FLAG_STORES_NOTHING: u8 = 0x08;

/// The sender of a STORE passes on the records of other nodes.
const FLAG_PASSED_ON: u8 = 2;

/// Flags that a receiver must know or else refuse the frame. It ignores the others.
const FLAGS_MUST_UNDERSTAND: u8 = 0xf0;

/// Number of the extension that requests the target's peer record in FIND_NODE and carries it in
/// NODES.
const EXTENSION_PEER_RECORD: u16 = 1;

/// Number of the extension of any request that carries the external address of its sender.
const EXTENSION_EXTERNAL_ADDRESS: u16 = 2;

/// Number of the extension of PONG that carries the software version of its sender.
const EXTENSION_SOFTWARE_VERSION: u16 = 3;

/// Number of the extension that names the cluster in STORE, and the responder in VALUES, STORED and
/// COMPARED.
const EXTENSION_CLUSTER: u16 = 4;

/// Number of the extension of PONG which says that its sender has only guessed its kind of network.
const EXTENSION_GUESSED_KIND: u16 = 5;

/// Number of the extension of FIND_VALUE that marks a further page, and says where the list may end.
const EXTENSION_UNTIL: u16 = 6;

/// Kinds of frames. The kind of a response is that of its request with the top bit set; OFFER is
/// answered with STORED, and FORGET like SPACE.
mod kind {
    pub(super) const PING: u8 = 0x01;
    pub(super) const FIND_NODE: u8 = 0x02;
    pub(super) const FIND_VALUE: u8 = 0x03;
    pub(super) const STORE: u8 = 0x04;
    pub(super) const COMPARE: u8 = 0x05;
    pub(super) const FETCH: u8 = 0x06;
    pub(super) const OFFER: u8 = 0x07;
    pub(super) const SPACE: u8 = 0x08;
    pub(super) const FORGET: u8 = 0x09;
    pub(super) const CALL: u8 = 0x0a;
    pub(super) const ROSTER: u8 = 0x0b;
    pub(super) const RESPONSE: u8 = 0x80;
    pub(super) const PONG: u8 = 0x81;
    pub(super) const NODES: u8 = 0x82;
    pub(super) const VALUES: u8 = 0x83;
    pub(super) const STORED: u8 = 0x84;
    pub(super) const COMPARED: u8 = 0x85;
    pub(super) const FETCHED: u8 = 0x86;
    pub(super) const FREE_SPACE: u8 = 0x88;
    pub(super) const CALLED: u8 = 0x8a;
    pub(super) const ROSTER_ANSWER: u8 = 0x8b;
    pub(super) const REJECTED: u8 = 0xff;
}

/// A decoded request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncomingRequest {
    /// Whether the sender is in client mode and must not enter routing tables.
    pub client_mode: bool,
    /// The address at which the sender claims to be reachable, in place of the source address of
    /// its packets. It is not verified, and may be out of scope.
    pub external_address: Option<SocketAddr>,
    /// The request. The records of a STORE are verified, each with its own result.
    pub request: Request,
}

/// Encodes and decodes the messages of one network. Clones are cheap and share the counter.
#[derive(Debug, Clone)]
pub struct Codec {
    rules: Rules,
    scope: Scope,
    external_address: Option<SocketAddr>,
    software_version: Option<&'static str>,
    reads_locators: bool,
    /// The version of the frames that it encodes.
    version: u8,
    newest_version: u8,
    dropped: Arc<AtomicUsize>,
}

impl Codec {
    /// A codec that verifies records by these rules.
    #[must_use]
    pub fn new(rules: Rules, scope: Scope) -> Self {
        Self {
            rules,
            scope,
            external_address: None,
            software_version: None,
            reads_locators: false,
            version: VERSION,
            newest_version: NEWEST_VERSION,
            dropped: Arc::default(),
        }
    }

    /// Adds this address to each request, as the one under which peers should list the sender.
    /// Default none.
    #[must_use]
    pub const fn with_external_address(mut self, address: Option<SocketAddr>) -> Self {
        self.external_address = address;
        self
    }

    /// Adds this [software version](parse_software_version) to each PONG that has none. Default
    /// none.
    #[must_use]
    pub const fn with_software_version(mut self, version: &'static str) -> Self {
        self.software_version = Some(version);
        self
    }

    /// Whether the addresses in responses keep their [locators](BodyReader::with_locators). Default false.
    #[must_use]
    pub const fn with_locators(mut self, reads_locators: bool) -> Self {
        self.reads_locators = reads_locators;
        self
    }

    /// Encodes frames in this version, or in the closest version that this release speaks. Default
    /// [`VERSION`]. Use [`offered_version`](Self::offered_version) for requests, and
    /// [`version_of`](Self::version_of) the request for a response.
    #[must_use]
    pub fn in_version(mut self, version: u8) -> Self {
        self.version = version.clamp(VERSION, self.newest_version);
        self
    }

    /// Makes this the codec of a later release, for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn with_newest_version(mut self, version: u8) -> Self {
        self.newest_version = version.max(VERSION);
        self
    }

    /// The version that a frame claims to have.
    #[must_use]
    pub fn version_of(frame: &[u8]) -> u8 {
        frame.first().copied().unwrap_or(VERSION)
    }

    /// The version for the next request to the sender of this response: the newest version that the
    /// response offers and this release speaks.
    #[must_use]
    pub fn offered_version(&self, response: &[u8]) -> u8 {
        let flags = response.get(HEADER_BYTES - 1);
        let speaks_next = flags.is_some_and(|flags| flags & FLAG_SPEAKS_NEXT != 0);
        let offered = Self::version_of(response).saturating_add(speaks_next.into());
        offered.clamp(VERSION, self.newest_version)
    }

    /// The rules by which records are verified.
    #[must_use]
    pub const fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Contacts dropped from responses because none of their addresses was in scope.
    #[must_use]
    pub fn contacts_dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed) as u64
    }

    /// Encodes a request. `now` determines the remaining TTL of immutable records.
    ///
    /// # Errors
    /// If the request exceeds the limits of the core, or a STORE entry is not a record; see
    /// [`EncodeError`].
    pub fn encode_request(
        &self,
        now: UnixTime,
        client_mode: bool,
        request: &Request,
    ) -> Result<Bytes, EncodeError> {
        let is_passed_on = matches!(request, Request::Store { is_passed_on, .. } if *is_passed_on);
        let flags =
            (u8::from(client_mode) * FLAG_CLIENT_MODE) | (u8::from(is_passed_on) * FLAG_PASSED_ON);
        let mut body = BodyWriter::in_version(
            self.version,
            requests::kind(request),
            flags,
            INITIAL_CAPACITY,
        );
        requests::write(&mut body, now, request)?;
        let wants_peer_record =
            matches!(request, Request::FindNode { peer_record, .. } if *peer_record);
        let external_address = self.external_address.map(|address| {
            let mut part = BodyWriter::part();
            write_socket(&mut part, address).map(|()| part.into_part())
        });
        let external_address = external_address.transpose()?;
        let deployment = match request {
            Request::Store { deployment, .. } => deployment.map(|id| id.0.to_be_bytes()),
            _ => None,
        };
        let until = match request {
            Request::FindValue(query) => query.until.map(Subkey::to_bytes),
            _ => None,
        };
        body.finish_with(&[
            wants_peer_record.then_some((EXTENSION_PEER_RECORD, &[])),
            (external_address.as_deref()).map(|address| (EXTENSION_EXTERNAL_ADDRESS, address)),
            deployment.as_ref().map(|id| (EXTENSION_CLUSTER, &id[..])),
            until.as_ref().map(|until| (EXTENSION_UNTIL, &until[..])),
        ])
    }

    /// Whether a frame claims to be a response, not a request.
    #[must_use]
    pub fn is_response(frame: &[u8]) -> bool {
        frame.get(1).is_some_and(|kind| kind & kind::RESPONSE != 0)
    }

    /// Whether a frame claims to be a STORE, whose records take long to verify. The frame may still
    /// be invalid.
    #[must_use]
    pub fn is_store(frame: &[u8]) -> bool {
        frame.get(1) == Some(&kind::STORE)
    }

    /// The number of records that decoding a STORE verifies at most; 0 for other frames.
    #[must_use]
    pub fn store_length(frame: &Bytes) -> usize {
        match body::open_up_to(frame, NEWEST_VERSION) {
            Ok((header, mut body)) if header.kind == kind::STORE => {
                body.count("records", MAX_RECORDS, 1).unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Whether a frame claims to be a CALL without a key, which is for its recipient alone and no
    /// part of a lookup. The frame may still be invalid.
    #[must_use]
    pub fn is_direct_call(frame: &[u8]) -> bool {
        frame.get(1) == Some(&kind::CALL) && frame.get(HEADER_BYTES) == Some(&0)
    }

    /// The reason in a frame, if the frame is a valid REJECTED.
    #[must_use]
    pub fn rejection_in(frame: &Bytes) -> Option<Rejection> {
        let (header, mut body) = body::open_up_to(frame, NEWEST_VERSION).ok()?;
        if header.kind != kind::REJECTED {
            return None;
        }
        let rejection = responses::read_rejection(&mut body).ok()?;
        body.finish().ok().map(|()| rejection)
    }

    /// Decodes and verifies a request. Records share the memory of the frame.
    ///
    /// # Errors
    /// If the frame is not a valid request; answer with [`DecodeError::rejection`]. An invalid
    /// record in a STORE fails only its own entry.
    pub fn decode_request(
        &self,
        now: UnixTime,
        frame: Bytes,
    ) -> Result<IncomingRequest, DecodeError> {
        let (header, mut body) = body::open_up_to(&frame, self.newest_version)?;
        let mut request =
            requests::read(&mut Context::new(self, now, &frame), header.kind, &mut body)?;
        let [extension, address, cluster, until] = body.finish_with([
            EXTENSION_PEER_RECORD,
            EXTENSION_EXTERNAL_ADDRESS,
            EXTENSION_CLUSTER,
            EXTENSION_UNTIL,
        ])?;
        match &mut request {
            Request::FindValue(query) => {
                let until = until.and_then(|bytes| bytes.try_into().ok());
                query.until = until.map(Subkey::from_bytes);
            }
            Request::FindNode { peer_record, .. } => *peer_record = extension.is_some(),
            Request::Store {
                is_passed_on,
                deployment,
                ..
            } => {
                *deployment = cluster.map(rosters::read_deployment).transpose()?;
                *is_passed_on = header.flags & FLAG_PASSED_ON != 0;
            }
            _ => {}
        }
        let client_mode = header.flags & FLAG_CLIENT_MODE != 0;
        let external_address =
            address.and_then(|address| read_socket(&mut BodyReader::new(address)).ok());
        Ok(IncomingRequest {
            client_mode,
            external_address,
            request,
        })
    }

    /// Encodes a response without the records that have expired by `now`.
    ///
    /// # Errors
    /// If the response exceeds the limits of the core; see [`EncodeError`].
    pub fn encode_response<A: EncodeAddress>(
        &self,
        now: UnixTime,
        response: &Response<A>,
    ) -> Result<Bytes, EncodeError> {
        let mut flags = match response {
            Response::Values { coverage, .. } => COVERAGES
                .iter()
                .find(|(_, known)| known == coverage)
                .map_or(COVERAGE_FLAGS, |&(flags, _)| flags),
            Response::Pong { network_kind, .. } => match network_kind {
                NetworkKind::Open => 0,
                NetworkKind::Private => FLAG_PRIVATE_NETWORK,
                NetworkKind::Cluster => FLAG_CLUSTER,
            },
            _ => 0,
        };
        if let Response::Pong { stores: false, .. } | Response::Nodes { stores: false, .. } =
            response
        {
            flags |= FLAG_STORES_NOTHING;
        }
        if self.version < self.newest_version {
            flags |= FLAG_SPEAKS_NEXT;
        }
        let mut body = BodyWriter::in_version(
            self.version,
            responses::kind(response),
            flags,
            INITIAL_CAPACITY,
        );
        responses::write(&mut body, now, response)?;
        let peer_record = responses::peer_record(now, response)?;
        let version = match response {
            Response::Pong { version, .. } => version.as_deref().or(self.software_version),
            _ => None,
        };
        let responder = response
            .responder()
            .map(rosters::write_responder)
            .transpose()?;
        let is_kind_guessed =
            matches!(response, Response::Pong { is_kind_guessed, .. } if *is_kind_guessed);
        body.finish_with(&[
            peer_record.map(|peer_record| (EXTENSION_PEER_RECORD, peer_record)),
            version.map(|version| (EXTENSION_SOFTWARE_VERSION, version.as_bytes())),
            (responder.as_deref()).map(|responder| (EXTENSION_CLUSTER, responder)),
            is_kind_guessed.then_some((EXTENSION_GUESSED_KIND, &[])),
        ])
    }

    /// Decodes and verifies the response to `request`. Records share the memory of the frame.
    ///
    /// # Errors
    /// If the frame is malformed, does not answer the request, or has a record that is invalid or
    /// was not requested.
    pub fn decode_response<A: EncodeAddress>(
        &self,
        now: UnixTime,
        frame: Bytes,
        request: &Request,
    ) -> Result<Response<A>, DecodeError> {
        let (header, mut body) = body::open_up_to(&frame, self.newest_version)?;
        body.reads_locators = self.reads_locators;
        let mut cx = Context::new(self, now, &frame);
        let mut response = responses::read(&mut cx, header.kind, &mut body, request)?;
        if let Response::Pong { stores, .. } | Response::Nodes { stores, .. } = &mut response {
            *stores = header.flags & FLAG_STORES_NOTHING == 0;
        }
        let [extension, software, cluster, guess] = body.finish_with([
            EXTENSION_PEER_RECORD,
            EXTENSION_SOFTWARE_VERSION,
            EXTENSION_CLUSTER,
            EXTENSION_GUESSED_KIND,
        ])?;
        if let Response::Values { responder, .. }
        | Response::Stored { responder, .. }
        | Response::Compared { responder, .. } = &mut response
        {
            *responder = cluster.map(rosters::read_responder).transpose()?;
        }
        if let Response::Values { coverage, .. } = &mut response
            && *coverage != Coverage::WrongClock
        {
            *coverage = COVERAGES
                .iter()
                .find(|&&(flags, _)| flags == header.flags & COVERAGE_FLAGS)
                .map_or(Coverage::Partial, |&(_, coverage)| coverage);
        }
        if let Response::Pong {
            version,
            network_kind,
            is_kind_guessed,
            ..
        } = &mut response
        {
            *is_kind_guessed = guess.is_some();
            *network_kind = match header.flags & NETWORK_KIND_FLAGS {
                FLAG_PRIVATE_NETWORK => NetworkKind::Private,
                FLAG_CLUSTER => NetworkKind::Cluster,
                _ => NetworkKind::Open,
            };
            *version = software.and_then(parse_software_version).map(Into::into);
        }
        if let (Response::Nodes { peer_record, .. }, Some(bytes)) = (&mut response, extension) {
            *peer_record = responses::read_peer_record(&cx, bytes, request)?;
        }
        Ok(response)
    }
}
