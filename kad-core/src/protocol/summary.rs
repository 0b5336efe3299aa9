//! The segments, marks and fingerprints in COMPARE and its response. [`crate::replication::summary`]
//! explains how two stores are compared with them.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::RangeInclusive;

use crate::Duration;
use crate::crypto::{Domain, hash};
use crate::id::prefix::{MAX_PREFIX_BITS, PART_BITS, PARTS, Prefix};
use crate::record::{MARK_BYTES, MARK_MASK, Record, ReplicaClass};

/// The maximum number of prefixes in one COMPARE, which is more than a node is responsible for.
pub const MAX_COMPARED: usize = 64;

/// A prefix with up to this many records is listed instead of split, provided that its marks still
/// fit in the response. 64 marks take 768 bytes, whereas splitting costs 528 bytes of fingerprints
/// and another request.
pub const LISTED: usize = 64;

/// The maximum number of marks listed for one segment.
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

/// The records of one replica class under a prefix. Classes are compared separately, because the
/// replication factor determines which nodes are responsible for a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Segment {
    /// How many nodes hold the records.
    pub replicas: ReplicaClass,
    /// The prefix of their keys.
    pub prefix: Prefix,
    /// The prefix of their marks, which divides the subkeys of one key. It is empty unless `prefix` has
    /// its maximum length.
    marks: Prefix,
}

/// The segment of the records with [k replicas](ReplicaClass::All).
impl From<Prefix> for Segment {
    fn from(prefix: Prefix) -> Self {
        Self::new(ReplicaClass::All, prefix)
    }
}

impl Segment {
    /// The whole [shared set](ReplicaClass::Shared).
    pub const SHARED: Self = Self::new(ReplicaClass::Shared, Prefix::ALL);

    /// The most bits of a [`Position`] by which a segment selects its records.
    pub const MAX_BITS: u8 = 2 * MAX_PREFIX_BITS;

    /// The records of a class under a prefix.
    #[must_use]
    pub const fn new(replicas: ReplicaClass, prefix: Prefix) -> Self {
        Self {
            replicas,
            prefix,
            marks: Prefix::ALL,
        }
    }

    /// The records of a class whose positions begin with the first `length` of these `bits`. `length` is
    /// capped at [`MAX_BITS`](Self::MAX_BITS).
    #[must_use]
    pub const fn of_positions(replicas: ReplicaClass, bits: u128, length: u8) -> Self {
        Self {
            replicas,
            prefix: Prefix::new((bits >> 64) as u64, length),
            marks: Prefix::new(bits as u64, length.saturating_sub(MAX_PREFIX_BITS)),
        }
    }

    /// The first bits of the positions of its records, from the top; the others are zero.
    #[must_use]
    pub const fn bits(self) -> u128 {
        (self.prefix.bits() as u128) << 64 | self.marks.bits() as u128
    }

    /// The number of its [`bits`](Self::bits).
    #[must_use]
    pub const fn depth(self) -> u8 {
        self.prefix.len() + self.marks.len()
    }

    /// The positions that belong to it.
    #[must_use]
    pub fn positions(self) -> RangeInclusive<Position> {
        let position = |bits: u128, rest| Position::new((bits >> 64) as u64, bits << 64 | rest);
        let free_bits = u128::MAX.checked_shr(self.depth().into()).unwrap_or(0);
        position(self.bits(), 0)..=position(self.bits() | free_bits, u64::MAX.into())
    }

    /// Whether a record belongs to it.
    #[must_use]
    pub fn contains(&self, record: &Record) -> bool {
        let has_mark = || {
            let position = Position::new(record.key().to_limbs()[0], record.mark());
            self.positions().contains(&position)
        };
        self.replicas == record.replicas()
            && self.prefix.contains(record.key())
            && (self.marks.is_empty() || has_mark())
    }

    /// Its 16 parts in the order of their positions; `None` if it is too deep to be split.
    #[must_use]
    pub fn parts(self) -> Option<[Self; PARTS]> {
        let depth = self.depth() + PART_BITS;
        let shift = Self::MAX_BITS.checked_sub(depth)?;
        Some(core::array::from_fn(|part| {
            Self::of_positions(self.replicas, self.bits() | (part as u128) << shift, depth)
        }))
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
    /// [`parts`](Segment::parts).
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
