//! Operations on whole records, for clients that sign and verify for themselves.

use std::net::SocketAddr;

use futures::stream::BoxStream;
use kad_core::limits::Source;
use kad_core::operation::{Draft, Keeper, PutOptions};
use kad_core::record::Slot;
use kad_core::{Contact, Key, Kind, Listing, Read, Record};

use crate::node::ReadOptions;
use crate::{Kept, Node, NodeError, Stored};

/// Reads the records under a key from a quorum, in the order of their subkeys. Tombstones are
/// included, and the list is empty only if it is confirmed.
///
/// # Errors
/// As for [`Get`](crate::Get).
pub async fn get(node: &Node, key: Key, kind: Kind) -> Result<Listing<Record>, NodeError> {
    // The client combines the answers of several gateways, and decides about a stale value.
    let options = ReadOptions::ALLOW_STALE;
    let (found, _) = node.find(key, kind, Read::of(kind), options).await?;

    let is_confirmed = found.is_confirmed();
    let is_complete = found.is_complete || !kind.has_subkeys();
    let mut records = found.records;
    records.extend(found.withdrawals);
    records.sort_by_cached_key(|record| record.subkey());
    Ok(Listing::new(records, is_complete, is_confirmed))
}

/// Writes the record of a [client](PutOptions::client).
///
/// # Errors
/// As for [`Put`](crate::Put).
pub async fn put(
    node: &Node,
    record: Record,
    expected: Option<u64>,
    client: Source,
) -> Result<Stored, NodeError> {
    let mut options = PutOptions::default();
    options.expected = expected;
    options.client = Some(client);
    node.put_draft(Draft::Record(record), options).await
}

/// Keeps a signed or typed record alive for a client, if the node keeps fewer than `limit` records for clients, and the
/// client's subnet is within its quota of them.
///
/// # Errors
/// [`NodeError::StoreFull`] at the limit, and as for [`keep`](crate::operations::SignedRecords::keep).
pub async fn keep(node: &Node, slot: Slot, source: Source, limit: u32) -> Result<Kept, NodeError> {
    node.keep(slot, Keeper::Client { source, limit }).await
}

/// Yields up to 256 KiB of the records under a key whenever they may have changed. The lookups of
/// the watch queue behind the other watches of the same client.
#[must_use]
pub fn watch(
    node: &Node,
    key: Key,
    kind: Kind,
    client: Source,
) -> BoxStream<'static, Result<Listing<Record>, NodeError>> {
    node.watch_records(key, kind, client)
}

/// Whether the network admits only members, the peers with its secret, or those that a rule accepts.
#[must_use]
pub fn is_network_closed(node: &Node) -> bool {
    let gate = &node.inner.gate;
    (gate.has_rule() || gate.has_secret()) && !node.inner.is_standalone
}

/// Whether a ban or the deny list covers the address of a client.
#[must_use]
pub fn is_banned(node: &Node, address: SocketAddr) -> bool {
    // A client has no id, and acts under the id of this node.
    let id = node.id();
    node.inner.gate.is_banned(&Contact { id, address })
}
