//! Limits the entries of each key, so that a stolen member cannot fill the other members for good.
//!
//! Each collection has its own count. So the order in which entries arrive never makes a member
//! refuse an entry that its author has accepted.

use kad_core::NodeId;
use kad_core::routing::ID_BYTES;
use kad_store::{Meta, StoreError};

use super::entry::Collection;
use crate::members::membership::MAX_MEMBERS;

/// The pins that one key of a member can add in its lifetime, each version of a name included.
pub const MAX_PINS_PER_KEY: u64 = 250_000;

/// The prefix of the rows with the counts. The id of the key and the collection follow.
pub(super) const PREFIX: &[u8] = b"shared/count/";

/// The most entries of one key in a collection, and the most bytes in the payload of each. `None`
/// stands for all collections of later releases together.
const fn limits(collection: Option<Collection>) -> (u64, usize) {
    match collection {
        Some(Collection::Certificates | Collection::Revocations) => (16, 512),
        Some(Collection::Services) => (10_000, 128),
        Some(Collection::Additions | Collection::Removals) => (MAX_PINS_PER_KEY, 2560),
        Some(Collection::Purges) => (MAX_MEMBERS as u64, ID_BYTES),
        None => (10_000, 2560),
    }
}

/// Whether a payload is short enough for its collection.
pub(super) const fn is_short_enough(collection: Option<Collection>, payload: &[u8]) -> bool {
    payload.len() <= limits(collection).1
}

/// Whether a key may have a further entry in a collection.
pub(crate) fn has_space(
    meta: &Meta<'_>,
    author: NodeId,
    collection: Option<Collection>,
) -> Result<bool, StoreError> {
    Ok(count(meta, &row(author, collection))? < limits(collection).0)
}

/// Like [`has_space`], for a revoked key. A thief may have filled its quota with different entries at
/// each of these members, whose sets can become equal only if each takes all entries.
pub(super) fn has_space_after_revocation(
    meta: &Meta<'_>,
    author: NodeId,
    collection: Option<Collection>,
    members: usize,
) -> Result<bool, StoreError> {
    let limit = limits(collection).0.saturating_mul(members as u64);
    Ok(count(meta, &row(author, collection))? < limit)
}

/// Counts a new entry.
pub(crate) fn add(
    meta: &mut Meta<'_>,
    author: NodeId,
    collection: Option<Collection>,
) -> Result<(), StoreError> {
    let row = row(author, collection);
    let count = count(meta, &row)?.saturating_add(1);
    meta.insert(row, count.to_be_bytes().to_vec());
    Ok(())
}

fn count(meta: &Meta<'_>, row: &[u8]) -> Result<u64, StoreError> {
    let Some(value) = meta.get(row)? else {
        return Ok(0);
    };
    let bytes = value[..].try_into().map_err(|_| StoreError::Corrupt {
        what: "a count of shared entries cannot be read".to_owned(),
    })?;
    Ok(u64::from_be_bytes(bytes))
}

fn row(author: NodeId, collection: Option<Collection>) -> Vec<u8> {
    let number = collection.map_or(u8::MAX, |collection| collection as u8);
    [PREFIX, &author.to_key().to_bytes(), &[number]].concat()
}
