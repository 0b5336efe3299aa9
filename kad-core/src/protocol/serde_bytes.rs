//! Serializes bytes as hexadecimal text in human-readable formats, and as they are in the others.

use alloc::vec::Vec;
use core::fmt;

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::record::MAX_RECORD;

/// Bytes to serialize.
pub(crate) struct Hex<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl Serialize for Hex<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            serializer.serialize_bytes(self.0)
        }
    }
}

/// Deserialized bytes, at most as many as the largest record has.
pub(crate) struct HexBuf(pub(crate) Vec<u8>);

impl HexBuf {
    pub(crate) fn into_array<const N: usize, E: de::Error>(self) -> Result<[u8; N], E> {
        let length = self.0.len();
        let wrong_length = |_| E::custom(format_args!("expected {N} bytes, found {length}"));
        self.0.try_into().map_err(wrong_length)
    }
}

impl<'de> Deserialize<'de> for HexBuf {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_str(HexVisitor)
        } else {
            deserializer.deserialize_byte_buf(HexVisitor)
        }
    }
}

struct HexVisitor;

impl HexVisitor {
    fn check_length<E: de::Error>(&self, length: usize) -> Result<(), E> {
        if length > MAX_RECORD {
            return Err(E::invalid_length(length, self));
        }
        Ok(())
    }
}

impl<'de> Visitor<'de> for HexVisitor {
    type Value = HexBuf;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {MAX_RECORD} bytes, or their hexadecimal digits")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<HexBuf, E> {
        self.check_length(text.len() / 2)?;
        let digit = |digit: u8| char::from(digit).to_digit(16);
        let byte = |pair: &[u8]| match *pair {
            [high, low] => Some((digit(high)? << 4 | digit(low)?) as u8),
            _ => None,
        };
        let bytes: Option<_> = text.as_bytes().chunks(2).map(byte).collect();
        bytes
            .map(HexBuf)
            .ok_or_else(|| E::custom("expected pairs of hexadecimal digits"))
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<HexBuf, E> {
        self.check_length(bytes.len())?;
        Ok(HexBuf(bytes.to_vec()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<HexBuf, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = sequence.next_element()? {
            bytes.push(byte);
            self.check_length(bytes.len())?;
        }
        Ok(HexBuf(bytes))
    }
}

/// For payloads.
pub(crate) mod bytes {
    use bytes::Bytes;

    use super::{Deserialize as _, Deserializer, Hex, HexBuf, Serialize as _, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        bytes: &Bytes,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        Hex(bytes).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Bytes, D::Error> {
        Ok(HexBuf::deserialize(deserializer)?.0.into())
    }
}

/// For fields that are hashes.
pub(crate) mod array {
    use super::{Deserialize as _, Deserializer, Hex, HexBuf, Serialize as _, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        bytes: &[u8; 32],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        Hex(bytes).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<[u8; 32], D::Error> {
        HexBuf::deserialize(deserializer)?.into_array()
    }
}

/// For lists of marks, as many formats have no 128-bit integers. A list is one string of bytes.
pub(crate) mod marks {
    use alloc::vec::Vec;

    use super::{Deserialize as _, Deserializer, Hex, HexBuf, Serialize as _, Serializer, de};
    use crate::record::MARK_BYTES;

    pub(crate) fn serialize<S: Serializer>(
        marks: &[u128],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let bytes = marks
            .iter()
            .flat_map(|mark| mark.to_be_bytes().into_iter().take(MARK_BYTES));
        Hex(&Vec::from_iter(bytes)).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<u128>, D::Error> {
        let HexBuf(bytes) = HexBuf::deserialize(deserializer)?;
        let (marks, []) = bytes.as_chunks::<MARK_BYTES>() else {
            return Err(de::Error::custom("a mark must have 12 bytes"));
        };
        let to_number = |mark: &[u8; MARK_BYTES]| {
            let mut padded = [0; 16];
            padded[..MARK_BYTES].copy_from_slice(mark);
            u128::from_be_bytes(padded)
        };
        Ok(marks.iter().map(to_number).collect())
    }
}
