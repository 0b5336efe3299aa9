//! Comparison of two stores by prefixes of the key space (range-based set reconciliation, Meyer
//! 2023).
//!
//! A [`Prefix`] covers all keys that begin with the same bits. Two nodes compare a [`Fingerprint`]
//! of the records that each holds under a prefix. Equal fingerprints mean equal records, and a
//! fingerprint takes 36 bytes regardless of the number of records. If the fingerprints differ, the
//! prefix is split into 16 longer prefixes, called its *parts*. This repeats until a part has few
//! enough records to list them individually, by their marks.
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
//! key, then its mark. `H` is the hash of [`Domain::Fingerprint`], and `count` the number of
//! records as 4 bytes; all numbers are big-endian.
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

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::crypto::{Domain, hash};
use crate::record::{MARK_BYTES, MARK_MASK, Record, ReplicaClass};
use crate::{Duration, Key};

/// The number of bits that a [part](Prefix::parts) adds to its parent prefix.
pub const PART_BITS: u8 = 4;

/// Parts into which a prefix is split.
pub const PARTS: usize = 1 << PART_BITS;

/// The maximum length of a prefix in bits. Records whose keys share their first 64 bits are always
/// compared together; usually they have the same key.
pub const MAX_PREFIX_BITS: u8 = 64;

/// The maximum number of prefixes in one COMPARE, which is more than a node is responsible for.
pub const MAX_COMPARED: usize = 64;

/// A prefix with up to this many records is listed instead of split, provided that its marks still
/// fit in the response. 64 marks take 768 bytes, whereas splitting costs 528 bytes of fingerprints
/// and another request.
pub const LISTED: usize = 64;

/// The maximum number of marks listed for one prefix. This is twice the number of subkeys that a
/// store keeps per key by default.
pub const MAX_LISTED: usize = 512;

/// The maximum number of marks in one response (24 KiB). Segments whose marks no longer fit are
/// answered with fingerprints.
pub const MAX_MARKS: usize = 2048;

/// The maximum number of records in a leaf of a [`Fingerprint`]'s Merkle tree.
pub const LEAF: usize = 32;

/// The TTL with which the chunks of an object are uploaded: 1 h. They are extended once the
/// object is complete, so a put that fails gives its space back after this time.
pub const UPLOAD_TTL: Duration = Duration::from_secs(3600);

/// An immutable value is *expiring* if it has at most 70 min left: [`UPLOAD_TTL`] and the
/// tolerated clock skew.
pub const EXPIRING_TTL: Duration = UPLOAD_TTL.saturating_add(crate::record::MAX_CLOCK_SKEW);

/// The last bit of a mark.
const EXPIRING: u128 = 1 << (128 - 8 * MARK_BYTES);

/// A mark as it is indexed and listed. Only immutable values are ever expiring.
#[must_use]
pub const fn listed_mark(mark: u128, is_expiring: bool) -> u128 {
    if is_expiring {
        mark | EXPIRING
    } else {
        mark & !EXPIRING
    }
}

/// Whether two marks name the same record, whatever their expiring bits.
#[must_use]
pub const fn is_same_record(a: u128, b: u128) -> bool {
    listed_mark(a, false) == listed_mark(b, false)
}

/// Whether a node that lists `held` gains nothing by fetching `wanted`. This is true if both marks
/// name the same record, unless `held` is expiring and `wanted` is not.
#[must_use]
pub const fn covers(held: u128, wanted: u128) -> bool {
    is_same_record(held, wanted) && (held & EXPIRING == 0 || wanted & EXPIRING != 0)
}

/// The index of a record among ascending marks, whatever the expiring bits.
#[must_use]
pub fn find_record(marks: &[u128], mark: u128) -> Option<usize> {
    let index = marks.partition_point(|other| *other < listed_mark(mark, false));
    marks
        .get(index)
        .filter(|other| is_same_record(**other, mark))
        .map(|_| index)
}

/// All keys that begin with some bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix {
    /// The bits, from the top; the others are zero.
    bits: u64,
    length: u8,
}

impl Prefix {
    /// All keys.
    pub const ALL: Self = Self { bits: 0, length: 0 };

    /// The keys that have the first `length` bits in common with `bits`. `length` is capped at
    /// [`MAX_PREFIX_BITS`].
    #[must_use]
    pub const fn new(bits: u64, length: u8) -> Self {
        let length = if length > MAX_PREFIX_BITS {
            MAX_PREFIX_BITS
        } else {
            length
        };
        Self {
            bits: bits & Self::mask(length),
            length,
        }
    }

    /// The bits of the prefix, from the top; the others are zero.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.bits
    }

    /// The length in bits, at most [`MAX_PREFIX_BITS`].
    #[must_use]
    pub const fn len(self) -> u8 {
        self.length
    }

    /// Whether it is the prefix of all keys.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.length == 0
    }

    /// Whether a key begins with it.
    #[must_use]
    pub const fn contains(self, key: Key) -> bool {
        key.to_limbs()[0] & Self::mask(self.length) == self.bits
    }

    /// The first of its keys.
    #[must_use]
    pub const fn first(self) -> Key {
        Key::from_limbs([self.bits, 0, 0, 0])
    }

    /// The last of its keys.
    #[must_use]
    pub const fn last(self) -> Key {
        Key::from_limbs([
            self.bits | !Self::mask(self.length),
            u64::MAX,
            u64::MAX,
            u64::MAX,
        ])
    }

    /// Its two halves; `None` if it has the maximum length.
    #[must_use]
    pub const fn halves(self) -> Option<[Self; 2]> {
        if self.length == MAX_PREFIX_BITS {
            return None;
        }
        let length = self.length + 1;
        let one = self.bits | 1 << (MAX_PREFIX_BITS - length);
        Some([Self { length, ..self }, Self { bits: one, length }])
    }

    /// Its 16 parts in the order of their keys; `None` if it is too long to be split.
    #[must_use]
    pub fn parts(self) -> Option<[Self; PARTS]> {
        let length = self.length + PART_BITS;
        (length <= MAX_PREFIX_BITS).then(|| {
            core::array::from_fn(|part| Self {
                bits: self.bits | (part as u64) << (MAX_PREFIX_BITS - length),
                length,
            })
        })
    }

    const fn mask(length: u8) -> u64 {
        match length {
            0 => 0,
            length => u64::MAX << (MAX_PREFIX_BITS - length),
        }
    }
}

/// The records of one replica class under a prefix. Classes are compared separately, because the
/// replication factor determines which nodes are responsible for a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Segment {
    /// How many nodes hold the records.
    pub replicas: ReplicaClass,
    /// The prefix of their keys.
    pub prefix: Prefix,
}

/// The segment of the records with [k replicas](ReplicaClass::All).
impl From<Prefix> for Segment {
    fn from(prefix: Prefix) -> Self {
        Self {
            replicas: ReplicaClass::All,
            prefix,
        }
    }
}

impl Segment {
    /// The whole [shared set](ReplicaClass::Shared).
    pub const SHARED: Self = Self {
        replicas: ReplicaClass::Shared,
        prefix: Prefix::ALL,
    };

    /// Whether a record belongs to it.
    #[must_use]
    pub fn contains(&self, record: &Record) -> bool {
        self.replicas == record.replicas() && self.prefix.contains(record.key())
    }

    /// Its 16 [parts](Prefix::parts).
    #[must_use]
    pub fn parts(self) -> Option<[Self; PARTS]> {
        let parts = self.prefix.parts()?;
        Some(parts.map(|prefix| Self { prefix, ..self }))
    }
}

/// Whether a comparison covers only the shared set.
pub(crate) fn is_shared_set(parts: &[(Segment, Fingerprint)]) -> bool {
    parts
        .iter()
        .all(|(segment, _)| segment.replicas == ReplicaClass::Shared)
}

/// The position of a record in the tree of a [`Fingerprint`]: the first 64 bits of its key, then
/// its mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position([u64; 3]);

impl Position {
    /// Bits of a position.
    pub const BITS: u8 = 64 + 8 * MARK_BYTES as u8;

    /// The position of a record with a mark under a key that begins with `key`.
    #[must_use]
    pub const fn new(key: u64, mark: u128) -> Self {
        let mark = mark & MARK_MASK;
        Self([key, (mark >> 64) as u64, mark as u64])
    }

    /// The first 64 bits of the key.
    #[must_use]
    pub const fn key(self) -> u64 {
        self.0[0]
    }

    /// The mark of the record.
    #[must_use]
    pub const fn mark(self) -> u128 {
        (self.0[1] as u128) << 64 | self.0[2] as u128
    }

    /// A bit, counted from the top; `bit` must be less than [`BITS`](Self::BITS).
    #[must_use]
    pub const fn bit(self, bit: u8) -> bool {
        self.0[(bit / 64) as usize] >> (63 - bit % 64) & 1 == 1
    }

    /// How many bits, from the top, two positions have in common; [`BITS`](Self::BITS) if they are
    /// equal.
    #[must_use]
    pub const fn common_bits(self, other: Self) -> u8 {
        let mut limb = 0;
        while limb < self.0.len() && self.0[limb] == other.0[limb] {
            limb += 1;
        }
        if limb < self.0.len() {
            limb as u8 * 64 + (self.0[limb] ^ other.0[limb]).leading_zeros() as u8
        } else {
            Self::BITS
        }
    }
}

/// The number of records in a set, and the root of their Merkle tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Fingerprint {
    /// The number of records, at most [`u32::MAX`].
    pub count: u32,
    /// The root of the tree.
    #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::array"))]
    pub hash: [u8; 32],
}

impl Fingerprint {
    /// The fingerprint of records in any order, each given by the first 64 bits of its key and its
    /// mark. It takes linear time; an index that keeps the hashes of its nodes is faster.
    #[must_use]
    pub fn of(records: impl IntoIterator<Item = (u64, u128)>) -> Self {
        let positions = records
            .into_iter()
            .map(|(key, mark)| Position::new(key, mark));
        let mut positions: Vec<_> = positions.collect();
        positions.sort_unstable();
        positions.dedup();
        Self::of_sorted(&positions)
    }

    fn of_sorted(positions: &[Position]) -> Self {
        match positions {
            [first, .., last] if positions.len() > LEAF => {
                let bit = first.common_bits(*last);
                let (zeros, ones) =
                    positions.split_at(positions.partition_point(|position| !position.bit(bit)));
                Self::inner(Self::of_sorted(zeros), Self::of_sorted(ones))
            }
            _ => Self::leaf(positions),
        }
    }

    /// The fingerprint of at most [`LEAF`] records, whose positions are ascending.
    #[must_use]
    pub fn leaf(positions: &[Position]) -> Self {
        let mut marks = [[0; MARK_BYTES]; LEAF];
        for (bytes, position) in marks.iter_mut().zip(positions) {
            bytes.copy_from_slice(&position.mark().to_be_bytes()[..MARK_BYTES]);
        }

        let count = positions.len() as u32;
        let marks = marks.as_flattened();
        let hash = match positions.len() {
            0 | 1 => core::array::from_fn(|byte| marks[byte]),
            length => hash(
                Domain::Fingerprint,
                &[
                    &count.to_be_bytes(),
                    &marks[..MARK_BYTES * length.min(LEAF)],
                ],
            ),
        };
        Self { count, hash }
    }

    /// Computes an inner node of the Merkle tree, for a set of more than [`LEAF`] records. `zeros`
    /// and `ones` are the fingerprints of the two subsets, split at the first bit in which the
    /// positions differ.
    #[must_use]
    pub fn inner(zeros: Self, ones: Self) -> Self {
        let count = zeros.count.saturating_add(ones.count);
        let hash = hash(
            Domain::Fingerprint,
            &[&count.to_be_bytes(), &zeros.hash, &ones.hash],
        );
        Self { count, hash }
    }
}

/// How the records of a node under a prefix differ from those of the requester.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Difference {
    /// Both hold the same records.
    Same,
    /// The responder holds too many records to list, so it sends a fingerprint for each of the 16
    /// [`parts`](Prefix::parts).
    Parts(Box<[Fingerprint; PARTS]>),
    /// The marks of the responder's records in ascending order, up to [`MAX_LISTED`].
    Listed(
        #[cfg_attr(feature = "serde", serde(with = "crate::protocol::serde_bytes::marks"))]
        Vec<u128>,
    ),
    /// The responder does not support this kind of record, so it holds none.
    UnknownKind,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_empty_prefix_contains_all_keys_and_a_64_bit_prefix_cannot_be_split() {
        assert!(Prefix::ALL.contains(Key::from_limbs([u64::MAX; 4])));
        assert_eq!(Prefix::ALL.last(), Key::from_limbs([u64::MAX; 4]));
        let one = Prefix::new(7, 200);
        assert_eq!((one.len(), one.halves(), one.parts()), (64, None, None));
        assert!(
            one.contains(Key::from_limbs([7, 9, 9, 9]))
                && !one.contains(Key::from_limbs([6, 9, 9, 9]))
        );
        assert_eq!(Prefix::new(0, 61).parts(), None);
    }

    #[test]
    fn a_lasting_replica_covers_an_expiring_replica_but_not_the_reverse() {
        let [lasting, expiring] =
            [false, true].map(|is_expiring| listed_mark(7 << 32, is_expiring));
        assert_eq!((lasting, expiring), (6 << 32, 7 << 32));
        assert!(is_same_record(lasting, expiring) && !is_same_record(lasting, 5 << 32));
        assert!(
            covers(lasting, lasting) && covers(lasting, expiring) && covers(expiring, expiring)
        );
        assert!(!covers(expiring, lasting) && !covers(lasting, 4 << 32));
        assert_eq!(find_record(&[5 << 32, expiring, 8 << 32], lasting), Some(1));
        assert_eq!(find_record(&[5 << 32, 8 << 32], expiring), None);
    }

    fn mark() -> impl Strategy<Value = u128> {
        any::<u128>().prop_map(|bits| bits & MARK_MASK)
    }

    proptest! {
        #[test]
        fn a_key_lies_in_exactly_one_half_and_one_part_of_its_prefix(bits: u64, length in 0u8..=60, key: u64) {
            let prefix = Prefix::new(bits, length);
            let key = Key::from_limbs([prefix.bits() | key & !Prefix::mask(length), 1, 2, 3]);
            prop_assert!(prefix.contains(key) && prefix.first() <= key && key <= prefix.last());
            let halves = prefix.halves().expect("it can be halved");
            prop_assert_eq!(halves.iter().filter(|half| half.contains(key)).count(), 1);
            let parts = prefix.parts().expect("it can be cut");
            prop_assert_eq!(parts.iter().filter(|part| part.contains(key)).count(), 1);
            prop_assert!(parts.is_sorted());
        }

        #[test]
        fn a_fingerprint_depends_on_the_set_and_on_nothing_else(
            keys in prop::collection::vec((0u64..4, mark()), 0..200),
            turn in any::<prop::sample::Index>(),
        ) {
            let mut records: Vec<(u64, u128)> = keys;
            let before = Fingerprint::of(records.iter().copied());
            records.extend_from_within(..records.len() / 2);
            let middle = turn.index(records.len() + 1);
            records.rotate_left(middle);
            prop_assert_eq!(Fingerprint::of(records.iter().copied()), before);
            let Some(other) = records.pop() else { return Ok(()) };
            records.retain(|&record| record != other);
            prop_assert_ne!(Fingerprint::of(records), before);
        }

        #[test]
        fn positions_sort_by_key_and_mark_and_split_at_their_first_different_bit(
            a in (any::<u64>(), mark()), b in (any::<u64>(), mark()), bit in 0u8..160,
        ) {
            let left = Position::new(a.0, a.1);
            let right = Position::new(b.0, b.1);
            prop_assert_eq!((left.key(), left.mark()), a);
            prop_assert_eq!(left.cmp(&right), a.cmp(&b));
            let mut near = left;
            near.0[usize::from(bit / 64)] ^= 1 << (63 - bit % 64);
            prop_assert_eq!(left.common_bits(near), bit);
            prop_assert_ne!(left.bit(bit), near.bit(bit));
            prop_assert_eq!(left.common_bits(left), 160);
        }
    }

    /// Wagner's attack on sums needs sets whose marks add up to the same number. Here those are
    /// given: a node lacks the record with mark 5, and has one of the attacker's in its place.
    #[test]
    fn sets_whose_marks_have_the_same_sum_have_different_fingerprints() {
        let of = |marks: [u128; 3]| Fingerprint::of(marks.map(|mark| (7, mark << 32)));
        let holder = [5, 9, 20];
        let newcomer = [1, 13, 20];
        assert_eq!(holder.iter().sum::<u128>(), newcomer.iter().sum::<u128>());
        assert_ne!(of(holder), of(newcomer));
    }

    /// 64 bytes of marks could be two hashes, if the number of records were not hashed as well.
    #[test]
    fn an_inner_fingerprint_cannot_collide_with_a_leaf_fingerprint() {
        let halves = [0, 1 << 63].map(|key| Fingerprint::of((0..33).map(|mark| (key, mark << 32))));
        let whole = Fingerprint::inner(halves[0], halves[1]);
        for count in 0..=LEAF as u32 {
            let bytes = [&count.to_be_bytes()[..], &halves[0].hash, &halves[1].hash].concat();
            assert_ne!(hash(Domain::Fingerprint, &[&bytes]), whole.hash);
        }
    }
}
