//! The messages between nodes. The feature `wire` has their encoding.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::protocol::call::{Call, CallAnswer};
use crate::protocol::stamp::{DeploymentId, Responder};
use crate::protocol::summary::{Difference, Fingerprint, Segment};
use crate::record::{Kind, RawRecord, Record, RecordError, Rules, Verdict};
use crate::{Contact, Key, NetworkKind, NodeId, Subkey, UnixTime};

/// Most contacts in a response. k is at most this.
pub const MAX_CLOSER: usize = 32;

/// Most records in a STORE or a response.
pub const MAX_RECORDS: usize = 64;

/// Most bytes of records in a STORE or a response: one record of the largest size always fits.
pub const MAX_RECORD_BYTES: usize = crate::record::MAX_RECORD;

/// Most bytes of a peer record in a response to FIND_NODE, signature included. A peer record is the
/// signed record of a node under its own id, and has its addresses. The largest that a node
/// creates has some 700 bytes; the rest is for later versions. The limit keeps large records out of
/// lookups.
pub const MAX_PEER_RECORD_BYTES: usize = 2048;

/// Most machines of a cluster, learners included.
pub const MAX_MACHINES: usize = 255;

/// Most bytes of a message about the roster, which may have two rosters. A roster of [`MAX_MACHINES`]
/// with ten record types each takes 36 KiB during a change of voters.
pub const MAX_ROSTER_BYTES: usize = 192 * 1024;

/// Most holders that an [`Offered`] value names. The receiver may not know the first, or find it
/// busy.
pub const MAX_OFFER_HOLDERS: usize = 4;

/// The longest software version in bytes, which fits into a column of a table.
#[cfg(any(feature = "wire", feature = "serde"))]
const MAX_SOFTWARE_VERSION: usize = 32;

/// Reads the software version of a peer; `None` unless it has 1 to 32 printable ASCII characters
/// without spaces, as it is shown in terminals.
#[cfg(any(feature = "wire", feature = "serde"))]
#[must_use]
pub fn parse_software_version(bytes: &[u8]) -> Option<&str> {
    let is_valid =
        (1..=MAX_SOFTWARE_VERSION).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic);
    str::from_utf8(bytes).ok().filter(|_| is_valid)
}

/// A request to a peer. `R` is [`RawRecord`] until its records are verified.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Request<R = Record> {
    /// Checks that the peer is alive (Kademlia paper, section 2.3).
    Ping,
    /// Asks for the closest known contacts to a key.
    FindNode {
        /// The key.
        target: Key,
        /// Whether to include the [peer record](MAX_PEER_RECORD_BYTES) of the node with exactly
        /// this id, if the peer has it.
        peer_record: bool,
    },
    /// Asks for records under a key, or else for closer contacts.
    FindValue(FindValue),
    /// Stores records. The response has one verdict for each, in order.
    Store {
        /// The records: at least one, at most [`MAX_RECORDS`] and [`MAX_RECORD_BYTES`].
        entries: Vec<StoreEntry<R>>,
        /// Whether the sender [passes on](crate::limits::Source::passed_on_by) the records of other
        /// nodes in a repair.
        is_passed_on: bool,
        /// The cluster of the sender. A node of another cluster refuses the request.
        deployment: Option<DeploymentId>,
    },
    /// Stores immutable values by key, without their bytes. The receiver extends the TTL of
    /// those that it has, and fetches the others from holders that it knows. It answers as to
    /// STORE, once the values are durable; [`Verdict::Wanted`] asks for the bytes. So a publisher
    /// uploads a value about once, whatever the number of replicas, and republishes an existing
    /// value without its bytes.
    Offer {
        /// The offered values; at most [`MAX_RECORDS`].
        entries: Vec<Offered>,
    },
    /// Asks how the records of the peer differ from those of the sender; see
    /// [`summary`](crate::replication::summary).
    Compare {
        /// Segments of the key space in ascending order, without overlaps, at most
        /// [`MAX_COMPARED`](crate::replication::summary::MAX_COMPARED), and what the sender holds
        /// there.
        parts: Vec<(Segment, Fingerprint)>,
    },
    /// Asks for records that the peer listed in a [`Difference::Listed`].
    Fetch {
        /// The segment that has them.
        segment: Segment,
        /// Their marks, ascending, at most [`MAX_RECORDS`].
        #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::marks"))]
        marks: Vec<u128>,
    },
    /// Asks whether the peer stores records, and how much it would accept from the sender.
    Space,
    /// Says that a storing node is gone for good: the sender itself, or a node that the operator
    /// has named. Only valid in a trusted network. The response is that of SPACE.
    Forget {
        /// The id of the node.
        id: NodeId,
    },
    /// A message by which the nodes of a [cluster](crate::cluster) keep their roster, of at most
    /// [`MAX_ROSTER_BYTES`]. Only the state machine reads it.
    Roster(
        #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::bytes"))] Bytes,
    ),
    /// A request of the application.
    Call(Call),
}

/// The response to SPACE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Space {
    /// Bytes of new records that the node would accept from the requester now.
    pub free: u64,
    /// The number of storing nodes that the node counts in a trusted network, including itself but
    /// not the requester; 1 in an open network.
    pub storing_nodes: u8,
}

/// The fields of FIND_VALUE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct FindValue {
    /// The key.
    pub key: Key,
    /// The kind of record.
    pub kind: Kind,
    /// The oldest acceptable version of a signed record.
    pub min_version: u64,
    /// The start of a page, for kinds [with subkeys](Kind::has_subkeys). Records are sorted by
    /// subkey. The first is the one after this subkey; the smallest follows the greatest, and this
    /// subkey itself comes last. `None` starts with the smallest.
    pub after: Option<Subkey>,
    /// Set in the request for a further page: the last subkey that the reader still needs. The holder may
    /// end the list there, and omit its contacts.
    pub until: Option<Subkey>,
    /// Whether to return records or their digests.
    pub want: Want,
}

impl FindValue {
    /// The position of a subkey in the order of the pages; smaller ones come first.
    #[must_use]
    pub fn page_position(&self, subkey: Subkey) -> (bool, Subkey) {
        (self.after.is_some_and(|after| subkey <= after), subkey)
    }

    /// Whether a subkey comes after [`until`](Self::until).
    #[must_use]
    pub fn is_past_end(&self, subkey: Subkey) -> bool {
        (self.until).is_some_and(|until| self.page_position(subkey) > self.page_position(until))
    }
}

/// The form in which a record is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Want {
    /// The whole record.
    Record,
    /// Its version and digest: enough to count replicas or to compare.
    Digest,
    /// The whole value, because an OFFER of a third node has named the holder. A holder answers
    /// without the value unless it was sent the value lately, so that a small OFFER cannot make it
    /// send much.
    Replica,
}

/// One record of a STORE.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct StoreEntry<R = Record> {
    /// The verified record, or the reason why it is invalid.
    pub record: Result<R, RecordError>,
    /// The key of a record that was refused, if its bytes have one. The response names contacts
    /// near it, so that a node also routes the writes of records that it does not accept.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub refused_key: Option<Key>,
    /// The verdict, if [`Kademlia::screen`](crate::Kademlia::screen) has refused the entry. It is not
    /// sent.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub refusal: Option<Verdict>,
    /// Store only if no later version is held; 0 for none. Each holder checks this independently.
    pub expected: Option<u64>,
}

impl StoreEntry {
    /// The entry for a record, with an [`expected`](Self::expected) version.
    #[must_use]
    pub const fn new(record: Record, expected: Option<u64>) -> Self {
        Self {
            record: Ok(record),
            refused_key: None,
            refusal: None,
            expected,
        }
    }

    /// The entry for a key-value pair whose writer has not read the previous version. A holder
    /// takes it only in place of a smaller version that expires no later.
    pub(crate) fn blind(record: Record) -> Self {
        let expected = record.version().saturating_sub(1);
        Self::new(record, Some(expected))
    }

    /// Verifies the record of a received entry.
    #[must_use]
    pub fn verify(
        raw: Result<RawRecord, RecordError>,
        expected: Option<u64>,
        rules: &Rules,
        now: UnixTime,
    ) -> Self {
        let record = raw.clone().and_then(|raw| Record::verify(raw, rules, now));
        let refused = raw.ok().filter(|_| record.is_err());
        Self {
            record,
            refused_key: refused.map(|raw| raw.derive_key()),
            refusal: None,
            expected,
        }
    }

    /// Replaces the record with the reason for its refusal.
    pub fn refuse(&mut self, reason: RecordError) {
        self.refused_key = self.key();
        self.record = Err(reason);
    }

    /// The key of the record, also if it was refused.
    #[must_use]
    pub fn key(&self) -> Option<Key> {
        self.record
            .as_ref()
            .ok()
            .map(Record::key)
            .or(self.refused_key)
    }
}

/// An entry without an expected version.
impl From<Record> for StoreEntry {
    fn from(record: Record) -> Self {
        Self::new(record, None)
    }
}

/// An immutable value that a node should hold.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Offered {
    /// Its key, which is the hash of its content.
    pub key: Key,
    /// When the replica may be deleted.
    pub expiry: UnixTime,
    /// The ids of holders, at most [`MAX_OFFER_HOLDERS`]. There are no addresses, as a receiver
    /// asks only contacts of its own routing table: an offer must not direct it to a host of the
    /// sender's choice.
    pub holders: Vec<NodeId>,
}

/// A response to a peer. `R` is [`RawRecord`] until its records are verified.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Response<A, R = Record> {
    /// To PING.
    Pong {
        /// The wall clock of the responder.
        unix: UnixTime,
        /// The observed address of the requester.
        observed: A,
        /// The software version of the responder. The core leaves it to the codec.
        version: Option<String>,
        /// The kind of network for which the responder is set up.
        network_kind: NetworkKind,
        /// Whether the responder has only guessed that kind, and would adopt another kind.
        is_kind_guessed: bool,
        /// Whether the responder stores records for others.
        stores: bool,
    },
    /// To FIND_NODE: the closest known contacts to the target, 1.25 k and at most [`MAX_CLOSER`],
    /// sorted by round-trip time.
    Nodes {
        /// The contacts.
        closer: Vec<Contact<A>>,
        /// The requested peer record, if the responder has it, of at most
        /// [`MAX_PEER_RECORD_BYTES`].
        peer_record: Option<R>,
        /// Whether the responder stores records for others.
        stores: bool,
    },
    /// To FIND_VALUE: records and closer contacts.
    Values {
        /// The records found, within [`MAX_RECORDS`] and [`MAX_RECORD_BYTES`]. Only kinds
        /// [with subkeys](Kind::has_subkeys) can have more than one.
        found: Vec<Found<R>>,
        /// The subkey after which the next page starts; `None` if this is the last one.
        next: Option<Subkey>,
        /// What the response proves about records that it lacks.
        coverage: Coverage,
        /// Contacts closer to the key. May be empty if there are records.
        closer: Vec<Contact<A>>,
        /// The responder, if it has the roster of a cluster.
        responder: Option<Responder>,
    },
    /// To STORE and OFFER.
    Stored {
        /// One for each entry, in order.
        verdicts: Vec<Verdict>,
        /// The contacts closest to the key of the first entry.
        closer: Vec<Contact<A>>,
        /// The responder, if it has the roster of a cluster.
        responder: Option<Responder>,
    },
    /// To COMPARE.
    Compared {
        /// One for each part, in order.
        differences: Vec<Difference>,
        /// The responder, if it has the roster of a cluster.
        responder: Option<Responder>,
    },
    /// To FETCH.
    Fetched {
        /// The requested records that exist and fit into the response, at most [`MAX_RECORDS`] and
        /// [`MAX_RECORD_BYTES`]. The first always fits, so repeated requests for the remaining ones
        /// come to an end.
        records: Vec<R>,
    },
    /// To SPACE and FORGET.
    Space(Space),
    /// To ROSTER.
    Roster {
        /// At most [`MAX_ROSTER_BYTES`], which only the state machine reads.
        #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::bytes"))]
        message: Bytes,
        /// The addresses of machines, if the requester lacks any; at most [`MAX_MACHINES`].
        machines: Vec<Contact<A>>,
    },
    /// To CALL.
    Called {
        /// The answer of the handler.
        answer: CallAnswer,
        /// The contacts closest to the key; none if the request has no key.
        closer: Vec<Contact<A>>,
    },
    /// The request was refused.
    Rejected(Rejection),
}

impl<A, R> Response<A, R> {
    /// Whether the responder stores records for others; `None` if the response does not say.
    pub(crate) fn sender_stores(&self) -> Option<bool> {
        match self {
            Self::Pong { stores, .. } | Self::Nodes { stores, .. } => Some(*stores),
            Self::Values { coverage, .. } => match coverage {
                Coverage::StoresNothing => Some(false),
                Coverage::Postponed | Coverage::WrongClock => None,
                _ => Some(true),
            },
            Self::Stored { verdicts, .. } if verdicts.contains(&Verdict::StoresNothing) => {
                Some(false)
            }
            Self::Stored { verdicts, .. } if verdicts.iter().any(Verdict::is_acknowledgement) => {
                Some(true)
            }
            Self::Space(_) => Some(true),
            Self::Rejected(Rejection::StoresNothing) => Some(false),
            _ => None,
        }
    }

    /// What the response says about its sender in a cluster.
    pub(crate) const fn responder(&self) -> Option<Responder> {
        match self {
            Self::Values { responder, .. }
            | Self::Stored { responder, .. }
            | Self::Compared { responder, .. } => *responder,
            _ => None,
        }
    }

    /// The contacts in the response.
    pub fn contacts_mut(&mut self) -> Option<&mut Vec<Contact<A>>> {
        match self {
            Self::Nodes { closer, .. }
            | Self::Values { closer, .. }
            | Self::Stored { closer, .. }
            | Self::Called { closer, .. } => Some(closer),
            Self::Roster { machines, .. } => Some(machines),
            Self::Pong { .. }
            | Self::Compared { .. }
            | Self::Fetched { .. }
            | Self::Space(_)
            | Self::Rejected(_) => None,
        }
    }
}

/// What a response to FIND_VALUE proves about the records that it lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Coverage {
    /// The node knows of no further record under the key.
    Full,
    /// The node had no space for a record, a subkey or a newer version, which the next nodes may hold.
    Partial,
    /// The node has not finished its first repair, so it may lack earlier records.
    Joining,
    /// The node does not store this kind of record.
    UnknownKind,
    /// The node stores nothing for others.
    StoresNothing,
    /// The clock of the node is more than ten minutes ahead of its contacts, so it may omit records
    /// that have not expired.
    ClockAhead,
    /// The node has a version of the record that it cannot read.
    Damaged,
    /// The driver of the requester has removed a record that it cannot validate yet. Peers do not
    /// send this value.
    #[cfg_attr(feature = "serde", serde(skip))]
    Postponed,
    /// The requester has removed a record that has expired or is from the future by its own clock.
    /// Peers do not send this value.
    #[cfg_attr(feature = "serde", serde(skip))]
    WrongClock,
}

impl Coverage {
    /// Combines the coverage of a node with the coverage of its store for one key.
    pub(crate) const fn and(self, of_key: Self) -> Self {
        match (self, of_key) {
            (_, Self::Postponed | Self::Damaged) | (Self::Full | Self::Joining, Self::Partial) => {
                of_key
            }
            _ => self,
        }
    }
}

/// One result of FIND_VALUE.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Found<R = Record> {
    /// A record.
    Record(R),
    /// The digest of a record, as the holder claims.
    Digest {
        /// The version.
        version: u64,
        /// See [`Record::digest`](crate::record::RawRecord::digest).
        #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::array"))]
        digest: [u8; 32],
    },
}

/// Why a request was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Rejection {
    /// A kind of request that the node does not support. The connection stays open.
    Unsupported,
    /// The node is overloaded; try again later.
    Busy,
    /// The request is malformed.
    Malformed,
    /// The node is in client mode.
    ClientMode,
    /// The node answers lookups, but stores nothing for others.
    StoresNothing,
    /// The node belongs to another cluster than the requester.
    OtherCluster,
}

/// What a failed request says about the contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Failure {
    /// No node answered at the address.
    Unreachable,
    /// Another node answered at the address.
    WrongIdentity,
    /// The peer is alive, but refused the request for now.
    Busy,
    /// The response is invalid.
    Malformed,
    /// The peer does not admit this node. It leaves the routing table.
    Refused,
    /// This node does not fully admit the peer. It has the effect of
    /// [`Input::Exclude`](crate::Input::Exclude).
    Excluded,
    /// The transport of this node failed or is closed. It says nothing about the peer.
    Local,
}
