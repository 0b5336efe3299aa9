//! Prefixes: the parts of the key space.

use super::Key;

/// The number of bits that a [part](Prefix::parts) adds to its parent prefix.
pub const PART_BITS: u8 = 4;

/// Parts into which a prefix is split.
pub const PARTS: usize = 1 << PART_BITS;

/// The maximum length of a prefix in bits.
pub const MAX_PREFIX_BITS: u8 = 64;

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
    }
}
