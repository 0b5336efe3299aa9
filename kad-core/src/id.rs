//! Node ids, keys, subkeys, and the XOR distance between keys.
//!
//! All four have 256 bits, in four `u64` limbs with the most significant one first, so that they
//! compare as big-endian numbers and an XOR takes four instructions.

pub(crate) mod prefix;

use core::fmt;
use core::str::FromStr;

use crate::crypto::{self, Keypair, PublicKey};

/// Bytes of an id, a key or a distance.
pub const ID_BYTES: usize = 32;

/// Bits of an id, a key or a distance, and the maximum number of buckets.
pub const ID_BITS: u32 = 256;

/// The text was not 64 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ParseIdError;

impl fmt::Display for ParseIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("expected 64 hexadecimal digits")
    }
}

impl core::error::Error for ParseIdError {}

macro_rules! u256 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name([u64; 4]);

        impl $name {
            /// From 32 bytes, the most significant first.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; ID_BYTES]) -> Self {
                let mut limbs = [0u64; 4];
                let mut i = 0;
                while i < ID_BYTES {
                    limbs[i / 8] = limbs[i / 8] << 8 | bytes[i] as u64;
                    i += 1;
                }
                Self(limbs)
            }

            /// The 32 bytes, the most significant first.
            #[must_use]
            pub const fn to_bytes(self) -> [u8; ID_BYTES] {
                let mut bytes = [0u8; ID_BYTES];
                let mut i = 0;
                while i < ID_BYTES {
                    bytes[i] = (self.0[i / 8] >> (56 - 8 * (i % 8))) as u8;
                    i += 1;
                }
                bytes
            }

            /// From four limbs, the most significant first.
            #[must_use]
            pub const fn from_limbs(limbs: [u64; 4]) -> Self {
                Self(limbs)
            }

            /// The four limbs, the most significant first.
            #[must_use]
            pub const fn to_limbs(self) -> [u64; 4] {
                self.0
            }
        }

        /// All 64 hexadecimal digits.
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                for limb in self.0 {
                    write!(f, "{limb:016x}")?;
                }
                Ok(())
            }
        }

        /// The first eight hexadecimal digits: enough to follow a node through a log.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:08x}", self.0[0] >> 32)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let digits = text.as_bytes();
                if digits.len() != 2 * ID_BYTES {
                    return Err(ParseIdError);
                }
                let mut limbs = [0u64; 4];
                for (i, digit) in digits.iter().enumerate() {
                    let value = (*digit as char).to_digit(16).ok_or(ParseIdError)?;
                    limbs[i / 16] = limbs[i / 16] << 4 | u64::from(value);
                }
                Ok(Self(limbs))
            }
        }
    };
}

u256! {
    /// The id of a node: a hash of its Ed25519 public key, so that the node can prove it and cannot
    /// choose it.
    NodeId
}
u256! {
    /// A key of the DHT, in the same space as the ids: the target of lookups.
    Key
}
u256! {
    /// Distinguishes the records under one key: the providers of a key, or the entries of an
    /// application's [type](crate::RecordType).
    Subkey
}
u256! {
    /// The distance between two keys or ids: their XOR as a number (Kademlia paper, section 2.1).
    Distance
}

impl NodeId {
    /// The id of the node with this public key. The transport checks that a peer has the key.
    #[must_use]
    pub fn from_public_key(key: &PublicKey) -> Self {
        Self::from_bytes(crypto::hash(crypto::Domain::NodeId, &[key.as_bytes()]))
    }

    /// The key with the same bits, as a target of lookups.
    #[must_use]
    pub const fn to_key(self) -> Key {
        Key(self.0)
    }

    /// The distance to a key.
    #[must_use]
    pub const fn distance(self, to: Key) -> Distance {
        self.to_key().distance(to)
    }
}

impl Subkey {
    /// The subkey of a record that is the only one of its kind under its key: 32 zero bytes.
    pub const NONE: Self = Self([0; 4]);

    /// The greatest subkey.
    pub const MAX: Self = Self([u64::MAX; 4]);

    /// The hash of any bytes, such as a public key or an element of a set.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self::from_bytes(crypto::hash(crypto::Domain::Subkey, &[bytes]))
    }

    /// The next smaller subkey, if there is one.
    #[must_use]
    pub fn predecessor(self) -> Option<Self> {
        let mut limbs = self.0;
        let last = limbs.iter().rposition(|limb| *limb != 0)?;
        limbs[last] -= 1;
        limbs[last + 1..].fill(u64::MAX);
        Some(Self(limbs))
    }

    /// The node id with the same bits, such as that of a provider.
    #[must_use]
    pub const fn to_node_id(self) -> NodeId {
        NodeId(self.0)
    }
}

/// The subkey with the same bits.
impl From<NodeId> for Subkey {
    fn from(id: NodeId) -> Self {
        Self(id.0)
    }
}

impl Key {
    /// The distance between two keys.
    #[must_use]
    pub const fn distance(self, other: Self) -> Distance {
        let a = self.0;
        let b = other.0;
        Distance([a[0] ^ b[0], a[1] ^ b[1], a[2] ^ b[2], a[3] ^ b[3]])
    }

    /// The key at this distance.
    #[must_use]
    pub const fn at(self, distance: Distance) -> Self {
        Self(self.distance(Self(distance.0)).0)
    }

    /// The node id with the same bits.
    #[must_use]
    pub const fn to_node_id(self) -> NodeId {
        NodeId(self.0)
    }
}

impl Distance {
    /// The distance of a key to itself.
    pub const ZERO: Self = Self([0; 4]);

    /// Number of leading bits that both keys have in common, 256 for equal keys. For the distance
    /// to the local id, this is the index of the bucket.
    #[must_use]
    pub const fn leading_zeros(self) -> u32 {
        let mut i = 0;
        while i < 4 {
            if self.0[i] != 0 {
                return 64 * i as u32 + self.0[i].leading_zeros();
            }
            i += 1;
        }
        ID_BITS
    }

    /// Whether the bit at `index` is set, counting from the most significant one.
    #[must_use]
    pub const fn bit(self, index: u32) -> bool {
        self.0[(index / 64) as usize] >> (63 - index % 64) & 1 == 1
    }
}

impl From<NodeId> for Key {
    fn from(id: NodeId) -> Self {
        id.to_key()
    }
}

impl Keypair {
    /// The id of the node that has this key.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        NodeId::from_public_key(&self.public())
    }
}

/// All 64 hexadecimal digits.
impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&Key::from_bytes(*self.as_bytes()), f)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&Key::from_bytes(*self.as_bytes()), f)
    }
}

impl FromStr for PublicKey {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self::from_bytes(text.parse::<Key>()?.to_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Key> {
        any::<[u8; 32]>().prop_map(Key::from_bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(10_000))]

        #[test]
        fn distance_is_a_metric_and_unidirectional(a in key(), b in key(), c in key()) {
            prop_assert_eq!(a.distance(a), Distance::ZERO);
            prop_assert_eq!(a.distance(b), b.distance(a));
            prop_assert_eq!(a.at(a.distance(b)), b);
            // Triangle: XOR never carries, so d(a,c) <= d(a,b) + d(b,c); compared in the top limb
            // without overflow.
            let sum = u128::from(a.distance(b).0[0]) + u128::from(b.distance(c).0[0]) + 1;
            prop_assert!(u128::from(a.distance(c).0[0]) <= sum);
        }

        #[test]
        fn distances_are_ordered_like_their_bytes(a in any::<[u8; 32]>(), b in any::<[u8; 32]>()) {
            prop_assert_eq!(Distance::from_bytes(a).cmp(&Distance::from_bytes(b)), a.cmp(&b));
        }

        #[test]
        fn keys_round_trip_through_bytes_and_text(bytes in any::<[u8; 32]>()) {
            let key = Key::from_bytes(bytes);
            prop_assert_eq!(key.to_bytes(), bytes);
            prop_assert_eq!(key.to_string().parse::<Key>(), Ok(key));
        }

        #[test]
        fn leading_zeros_finds_the_first_set_bit(key in key()) {
            let distance = key.distance(Key::default());
            let first = (0..ID_BITS).find(|&bit| distance.bit(bit)).unwrap_or(ID_BITS);
            prop_assert_eq!(distance.leading_zeros(), first);
        }
    }

    #[test]
    fn text_that_is_not_an_id_is_refused() {
        for text in [
            "",
            "00",
            &"0".repeat(63),
            &"0".repeat(65),
            &"g".repeat(64),
            &"é".repeat(32),
        ] {
            assert_eq!(text.parse::<NodeId>(), Err(ParseIdError), "{text}");
        }
    }
}
