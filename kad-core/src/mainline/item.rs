//! Immutable and signed items (BEP 44).

use alloc::format;
use alloc::vec::Vec;

use bendy::decoding::Decoder;

use super::id::Id;
use crate::crypto::SIGNATURE_BYTES;
use crate::{Keypair, PublicKey};

/// Most bytes of the bencoded value of an item. A string of 996 bytes has this size.
pub const MAX_ITEM_BYTES: usize = 1000;

/// Most bytes of the salt of a signed item.
pub const MAX_ITEM_SALT: usize = 64;

/// A value that Mainline nodes store for about two hours. An item exists only verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The bencoded value.
    pub(super) encoded: Vec<u8>,
    pub(super) signed: Option<Signed>,
}

/// The fields of a signed item besides its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Signed {
    pub(super) key: PublicKey,
    pub(super) salt: Vec<u8>,
    pub(super) seq: i64,
    pub(super) signature: [u8; SIGNATURE_BYTES],
}

/// Why an item cannot be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ItemError {
    /// The bencoded value has more than [`MAX_ITEM_BYTES`].
    #[error("the value of an item may have 996 bytes at most")]
    ValueTooLarge,
    /// The salt has more than [`MAX_ITEM_SALT`] bytes.
    #[error("the salt of an item may have 64 bytes at most")]
    SaltTooLarge,
}

impl Item {
    /// An item that is found by the hash of its value.
    ///
    /// # Errors
    /// [`ItemError::ValueTooLarge`].
    pub fn immutable(value: &[u8]) -> Result<Self, ItemError> {
        let encoded = string(value);
        if encoded.len() <= MAX_ITEM_BYTES {
            Ok(Self {
                encoded,
                signed: None,
            })
        } else {
            Err(ItemError::ValueTooLarge)
        }
    }

    /// An item that is found by the public key of its owner and the salt. A greater `seq` replaces
    /// a smaller one.
    ///
    /// # Errors
    /// If the value or the salt is too large.
    pub fn signed(owner: &Keypair, salt: &[u8], seq: i64, value: &[u8]) -> Result<Self, ItemError> {
        if salt.len() > MAX_ITEM_SALT {
            return Err(ItemError::SaltTooLarge);
        }
        let mut item = Self::immutable(value)?;
        item.signed = Some(Signed {
            key: owner.public(),
            salt: salt.to_vec(),
            seq,
            signature: owner.sign(&message(salt, seq, &item.encoded)),
        });
        Ok(item)
    }

    /// A received item, if it belongs to the target and its signature is valid.
    pub(super) fn verify(target: Id, encoded: Vec<u8>, signed: Option<Signed>) -> Option<Self> {
        let item = Self { encoded, signed };
        let is_authentic = |signed: &Signed| {
            let message = message(&signed.salt, signed.seq, &item.encoded);
            signed.key.verifies(&message, &signed.signature)
        };
        let fits = item.encoded.len() <= MAX_ITEM_BYTES && item.target() == target;
        (fits && item.signed.as_ref().is_none_or(is_authentic)).then_some(item)
    }

    /// The target of the signed item with this key and salt.
    #[must_use]
    pub fn target_of(owner: &PublicKey, salt: &[u8]) -> Id {
        Id::sha1(&[owner.as_bytes(), salt])
    }

    /// The id under which the item is stored.
    #[must_use]
    pub fn target(&self) -> Id {
        match &self.signed {
            Some(signed) => Self::target_of(&signed.key, &signed.salt),
            None => Id::sha1(&[&self.encoded]),
        }
    }

    /// The value, if it is a string. Other clients also store numbers, lists and dictionaries; see
    /// [`encoded`](Self::encoded).
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        let mut decoder = Decoder::new(&self.encoded);
        decoder.next_object().ok()??.try_into_bytes().ok()
    }

    /// The bencoded value, of any type.
    #[must_use]
    pub fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// The version of a signed item; `None` for an immutable one.
    #[must_use]
    pub fn seq(&self) -> Option<i64> {
        self.signed.as_ref().map(|signed| signed.seq)
    }
}

/// A bencoded string.
pub(super) fn string(bytes: &[u8]) -> Vec<u8> {
    [format!("{}:", bytes.len()).as_bytes(), bytes].concat()
}

/// What the signature covers. It has text at its start, so it cannot be mistaken for the hash that
/// a record signs.
fn message(salt: &[u8], seq: i64, encoded: &[u8]) -> Vec<u8> {
    let salt = if salt.is_empty() {
        Vec::new()
    } else {
        [b"4:salt", &string(salt)[..]].concat()
    };
    [&salt[..], format!("3:seqi{seq}e1:v").as_bytes(), encoded].concat()
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;

    use super::*;

    const KEY: &str = "77ff84905a91936367c01360803104f92432fcd904a43511876df5cdf3e7e548";

    fn signature(hex: &str) -> [u8; SIGNATURE_BYTES] {
        core::array::from_fn(|index| u8::from_str_radix(&hex[2 * index..][..2], 16).unwrap())
    }

    #[test]
    fn the_bep_44_vectors_verify_and_altered_vectors_do_not() {
        let immutable = Item::immutable(b"Hello World!").unwrap();
        assert_eq!(
            immutable.target().to_string(),
            "e5f96f6f38320f0f33959cb4d3d656452117aadb"
        );
        assert_eq!(immutable.value(), Some(&b"Hello World!"[..]));
        assert_eq!(
            Item::verify(immutable.target(), string(b"Hello World?"), None),
            None
        );
        for (salt, target, hex) in [
            (
                &b""[..],
                "4a533d47ec9c7d95b1ad75f576cffc641853b750",
                "305ac8aeb6c9c151fa120f120ea2cfb923564e11552d06a5d856091e5e853cff\
                 1260d3f39e4999684aa92eb73ffd136e6f4f3ecbfda0ce53a1608ecd7ae21f01",
            ),
            (
                b"foobar",
                "411eba73b6f087ca51a3795d9c8c938d365e32c1",
                "6834284b6b24c3204eb2fea824d82f88883a3d95e8b4a21b8c0ded553d17d17d\
                 df9a8a7104b1258f30bed3787e6cb896fca78c58f8e03b5f18f14951a87d9a08",
            ),
        ] {
            let key = KEY.parse().unwrap();
            let signed = |seq| Signed {
                key,
                salt: salt.to_vec(),
                seq,
                signature: signature(hex),
            };
            let expected = Item::target_of(&key, salt);
            assert_eq!(expected.to_string(), target);
            let verify = |target, value, seq| {
                Item::verify(target, string(value), Some(signed(seq))).is_some()
            };
            assert!(verify(expected, b"Hello World!", 1));
            assert!(!verify(expected, b"Hello World!", 2));
            assert!(!verify(expected, b"Hello World?", 1));
            assert!(!verify(immutable.target(), b"Hello World!", 1));
        }
    }

    #[test]
    fn items_beyond_the_limits_are_refused() {
        let owner = Keypair::from_secret(&[1; 32]);
        assert!(Item::signed(&owner, &[0; 64], 1, &[0; 996]).is_ok());
        assert_eq!(Item::immutable(&[0; 997]), Err(ItemError::ValueTooLarge));
        assert_eq!(
            Item::signed(&owner, &[0; 65], 1, b""),
            Err(ItemError::SaltTooLarge)
        );
    }
}
