//! Comparison of two stores by prefixes of the key space (range-based set reconciliation, Meyer
//! 2023).
//!
//! A [`Prefix`] covers all keys that begin with the same bits. Two nodes compare a [`Fingerprint`]
//! of the records that each holds under a prefix. Equal fingerprints mean equal records, and a
//! fingerprint takes 36 bytes regardless of the number of records. If the fingerprints differ, the
//! prefix is split into 16 longer prefixes, called its *parts*. This repeats until a part has few
//! enough records to list them individually, by their marks. The records of one key are split by the
//! first bits of their marks.
//!
//! A *mark* names one version of one record: the first 96 bits of the hash of its bytes
//! ([`RawRecord::mark`](crate::record::RawRecord::mark)). Immutable records that differ in their
//! expiry alone have the same mark.
//!
//! In an index and in a list, the last of the 96 bits is replaced by the *expiring* bit
//! ([`listed_mark`]): 1 for an immutable value that has at most [`EXPIRING_TTL`] left,
//! otherwise 0. So a replica that has missed its republication differs from the other replicas
//! before it expires. Expired records are not listed.
//!
//! # The fingerprint of a set of records
//!
//! It is the root of a Merkle tree whose shape depends on the records alone, not on the order in
//! which they came. The [`Position`] of a record is a string of 160 bits: the first 64 bits of its
//! key, then its mark. `H` is the hash of [`Domain::Fingerprint`](crate::crypto::Domain::Fingerprint),
//! and `count` the number of records as 4 bytes; all numbers are big-endian.
//!
//! ```text
//! 0 or 1 records   the mark, if there is one, and zeros up to 32 bytes
//! 2 to 32 records  H(count ‖ their marks in the order of their positions)
//! more             H(count ‖ hash of those with a 0 ‖ hash of those with a 1)
//!                    at the first bit in which not all positions agree
//! ```
//!
//! # What an attacker can do
//!
//! To hide a record of another publisher from a node that lacks it, an attacker needs two different
//! sets with one fingerprint (2^128 hashes), or a record with the same mark (2^95 hashes for a
//! given record, some 2^75 for any one of a million). Two records of the attacker's own with one
//! mark take 2^48 hashes and hide only each other. Marks of 64 bits would not do: a few graphics
//! cards find one of a million in days.

pub use crate::id::prefix::{MAX_PREFIX_BITS, PART_BITS, PARTS, Prefix};
pub use crate::protocol::summary::{
    Difference, EXPIRING_TTL, Fingerprint, LEAF, LISTED, MAX_COMPARED, MAX_LISTED, MAX_MARKS,
    Position, Segment, UPLOAD_TTL, covers, find_record, is_same_record, listed_mark,
};
