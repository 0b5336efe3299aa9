//! Results of queries.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kad_core::operation::Retention;
pub use kad_core::outcome::Pong;
use kad_core::outcome::{self, QueryStats};
use kad_core::quorum::ReplicaCount;
use kad_core::record::Content;
use kad_core::{Contact, Key, Listing, NodeId, PublicKey, QueryId, Record, Subkey, UnixTime};
use kad_net::quic::NodeAddress;

use crate::Entry;

/// The nodes closest to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Closest {
    /// At most k contacts, closest first.
    pub contacts: Vec<Contact<NodeAddress>>,
    /// The [metadata](crate::Builder::metadata) of the contacts that have introduced themselves.
    pub metadata: BTreeMap<NodeId, Bytes>,
    /// Requests and time that the query took.
    pub stats: QueryStats,
}

/// A contact of the routing table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerInfo {
    /// Its id and address.
    pub contact: Contact<NodeAddress>,
    /// Its smoothed round-trip time, if one was measured.
    pub rtt: Option<Duration>,
    /// The requests that have failed since its last answer.
    pub failures: u8,
    /// Whether the peer stores records for others.
    pub stores: bool,
    /// Its [metadata](crate::Builder::metadata), if it has introduced itself.
    pub metadata: Option<Bytes>,
}

/// A node's answer to FIND_NODE.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerContacts {
    /// The contacts that it knows closest to the target, at most
    /// [`MAX_CLOSER`](kad_core::protocol::MAX_CLOSER); closest first, if it follows the protocol.
    pub contacts: Vec<Contact<NodeAddress>>,
    /// The round-trip time, without dialling.
    pub rtt: Duration,
}

impl PeerContacts {
    /// Converts the outcome of a [`Command::QueryPeer`](kad_core::Command::QueryPeer).
    pub(crate) fn of(outcome::Contacts { closer, rtt }: outcome::Contacts<NodeAddress>) -> Self {
        Self {
            contacts: closer,
            rtt,
        }
    }
}

/// An immutable value, verified against its key, which is its hash.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Value {
    /// The bytes.
    pub bytes: Bytes,
    /// What the bytes are: a plain value, or a part of a large object, such as its index.
    pub content: Content,
    /// When the replica that was read expires.
    pub expires: UnixTime,
    /// Requests and time that the query took.
    pub stats: QueryStats,
}

impl Value {
    /// The value that a lookup has found, if any.
    pub(super) fn of(records: &[Record], stats: QueryStats) -> Option<Self> {
        records.first().map(|record| Self {
            bytes: record.value(),
            content: record.content(),
            expires: record.expiry(),
            stats,
        })
    }
}

/// The result of a write or a deletion, for all kinds of record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    /// The key.
    pub key: Key,
    /// The replicas that were made, the replication factor, and why some are missing.
    pub replicas: ReplicaCount,
    /// The nodes that have written the record to disk.
    pub holders: Vec<Contact<NodeAddress>>,
    /// Whether this node is one of the closest and holds a replica too.
    pub local: bool,
    /// The version; 0 for an immutable value.
    pub version: u64,
    /// The version of the value that the write of a signed record or the deletion of a key-value
    /// pair has replaced; `None` if there was no value. Other writes do not read first, and always
    /// have `None`.
    pub previous: Option<u64>,
    /// Whether a concurrent write has replaced this value already. If that write was sent in place of
    /// this write, the other fields describe it.
    pub is_superseded: bool,
    /// When it expires, unless it is republished; [`UnixTime::NEVER`] if it is permanent.
    pub expires: UnixTime,
    /// The time until which any node can [keep](crate::operations::SignedRecords::keep) it alive, if it has a
    /// [horizon](crate::Put::horizon).
    pub horizon: Option<UnixTime>,
    /// What keeps it in the network: its holders for good, a lease of this node, or only its TTL.
    pub retention: Retention,
    /// Requests and time until the put succeeded.
    pub stats: QueryStats,
    /// The id of the write in [`Node::events`](super::Node::events). If the put succeeded before
    /// all of the closest nodes had answered, an [`Event::Placed`](kad_core::Event::Placed)
    /// with this id reports the final result.
    pub query: QueryId,
}

impl Stored {
    pub(super) fn new(
        written: outcome::Written<NodeAddress>,
        query: QueryId,
        stats: QueryStats,
    ) -> Self {
        Self {
            key: written.key,
            replicas: written.replicas,
            holders: written.holders,
            local: written.local,
            version: written.version,
            previous: written.previous,
            is_superseded: written.is_superseded,
            expires: written.expires,
            horizon: written.horizon,
            retention: written.retention,
            stats,
            query,
        }
    }
}

/// The newest version of a signed record that a quorum or this node has.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SignedValue {
    /// The bytes.
    pub value: Bytes,
    /// The version.
    pub version: u64,
    /// Its owner.
    pub owner: PublicKey,
    /// When the value ends; [`UnixTime::NEVER`] if it is [permanent](Retention::Permanent).
    pub expires: UnixTime,
    /// Whether `expires` is a [horizon](crate::Put::horizon). In an open network, the value then lasts that long
    /// only if a node [keeps](crate::operations::SignedRecords::keep) it.
    pub has_horizon: bool,
    /// Whether a read quorum has answered. Only a [stale](crate::Get::allow_stale) value lacks that.
    pub is_confirmed: bool,
    /// Number of holders that answered. Some may have had an older version.
    pub holders: usize,
    /// Requests and time that the query took.
    pub stats: QueryStats,
}

/// The value of a key, as returned by [`Node::get`](super::Node::get).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pair {
    /// The bytes.
    pub value: Bytes,
    /// The version.
    pub version: u64,
    /// The id of the node that has written and signed this version.
    pub writer: NodeId,
    /// The public key of that node.
    pub public_key: PublicKey,
    /// When the value ends, unless its writer republishes it; [`UnixTime::NEVER`] if the pair is
    /// [permanent](Retention::Permanent).
    pub expires: UnixTime,
    /// Whether a read quorum has answered. Only a [stale](crate::Get::allow_stale) value lacks that.
    pub is_confirmed: bool,
}

impl Pair {
    pub(super) fn new(signed: SignedValue) -> Self {
        Self {
            value: signed.value,
            version: signed.version,
            writer: NodeId::from_public_key(&signed.owner),
            public_key: signed.owner,
            expires: signed.expires,
            is_confirmed: signed.is_confirmed,
        }
    }
}

/// A part of the entries of a key, as returned by [`Records::page`](crate::operations::Records::page).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The entries in the order of their subkeys. The list is complete if it lacks no entry between the two
    /// cursors. It may be empty although further pages follow.
    pub entries: Listing<Entry>,
    /// The cursor for the next page; `None` if this is the last page.
    pub next: Option<Subkey>,
}

/// A provider of the content that a key names.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Provider {
    /// The node id of the provider.
    pub id: NodeId,
    /// The address that the provider has signed. `None` if the announcement has none, or only
    /// addresses outside of this node's scope.
    pub address: Option<NodeAddress>,
    /// The public key of the provider.
    pub public_key: PublicKey,
    /// The name of the [instance](crate::Put::instance); empty if the provider has given none.
    pub instance: Bytes,
    /// The payload that the provider's application added.
    pub payload: Bytes,
    /// When the announcement expires.
    pub expires: UnixTime,
}

impl Provider {
    /// The provider as a contact, if it has announced an address. The transport verifies its id.
    #[must_use]
    pub fn contact(&self) -> Option<Contact<NodeAddress>> {
        let address = self.address.clone()?;
        Some(Contact::new(self.id, address))
    }
}
