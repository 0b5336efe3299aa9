//! The feature `serde`: the types that cannot derive their implementations, and the verification of
//! deserialized messages.
//!
//! Ids, keys, hashes and the bytes of records are hexadecimal text in human-readable formats, and
//! bytes in the other formats.

mod verify;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

pub use self::verify::InvalidMessage;
use crate::id::prefix::Prefix;
use crate::protocol::serde_bytes::{Hex, HexBuf, array};
use crate::protocol::summary::Segment;
use crate::record::{RawRecord, ReplicaClass};
use crate::{Key, NodeId, PublicKey, Record, RecordTypeId, Subkey, UnixTime};

macro_rules! as_array {
    ($($name:ident: $bytes:expr),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                array::serialize(&$bytes(*self), serializer)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                array::deserialize(deserializer).map(Self::from_bytes)
            }
        }
    )*};
}

as_array! {
    NodeId: NodeId::to_bytes,
    Key: Key::to_bytes,
    Subkey: Subkey::to_bytes,
    PublicKey: |key: PublicKey| *key.as_bytes()
}

impl Serialize for RecordTypeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_u8().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RecordTypeId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let id = Self::from_u8(u8::deserialize(deserializer)?);
        id.ok_or_else(|| de::Error::custom("the id of a record type must be from 16 to 239"))
    }
}

/// The fields of a [`Prefix`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Prefix")]
struct PrefixFields<B> {
    bits: B,
    length: u8,
}

impl Serialize for Prefix {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = PrefixFields {
            bits: Hex(&self.bits().to_be_bytes()),
            length: self.len(),
        };
        fields.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Prefix {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let PrefixFields { bits, length } = PrefixFields::<HexBuf>::deserialize(deserializer)?;
        Ok(Self::new(u64::from_be_bytes(bits.into_array()?), length))
    }
}

/// The fields of a [`Segment`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Segment")]
struct SegmentFields<B> {
    replicas: ReplicaClass,
    bits: B,
    length: u8,
}

impl Serialize for Segment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = SegmentFields {
            replicas: self.replicas,
            bits: Hex(&self.bits().to_be_bytes()),
            length: self.depth(),
        };
        fields.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Segment {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = SegmentFields::<HexBuf>::deserialize(deserializer)?;
        let bits = u128::from_be_bytes(fields.bits.into_array()?);
        Ok(Self::of_positions(fields.replicas, bits, fields.length))
    }
}

/// The fields of a [`RawRecord`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Record")]
struct RecordFields<B> {
    bytes: B,
    expiry: UnixTime,
}

/// A record has the fields `bytes` and `expiry`.
impl Serialize for RawRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = RecordFields {
            bytes: Hex(self.as_bytes()),
            expiry: self.expiry(),
        };
        fields.serialize(serializer)
    }
}

/// Checks the layout. [`Record::verify`] checks the rest.
impl<'de> Deserialize<'de> for RawRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let RecordFields { bytes, expiry } = RecordFields::<HexBuf>::deserialize(deserializer)?;
        let raw = Self::parse(bytes.0.into(), expiry).map_err(de::Error::custom)?;
        Ok(raw.with_expiry(expiry))
    }
}

/// A record is deserialized as a [`RawRecord`], because its verification needs the rules and the
/// time.
impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_raw().serialize(serializer)
    }
}
