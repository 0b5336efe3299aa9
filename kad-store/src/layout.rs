//! The encoding of keys and values. Integers are big-endian, so that encoded keys sort like slots
//! and times.

use bytes::{BufMut as _, Bytes};
use kad_core::limits::Source;
use kad_core::record::{ReplicaClass, Slot};
use kad_core::{Duration, Key, Kind, Subkey, UnixTime};

use crate::backend::SLOT_BYTES;
use crate::{Entry, StoreError, Table};

/// time:8 slot:65
pub(crate) const TIMED_KEY_BYTES: usize = 8 + SLOT_BYTES;

/// expiry:8 due:8 flags:1 class:1 ttl:4 length:4 mark:12 version:8 source:8 checksum:4
const ENTRY_BYTES: usize = 58;

/// is_kept:1 hides_until:8, before the checksum. Most entries have neither, and omit both.
const EXTENSION_BYTES: usize = 9;

/// A mark is the upper 96 bits of its `u128`.
const MARK_BYTES: usize = 12;

/// The bytes that a record without an expiry takes beside its body: its entry, and two keys.
pub(crate) const ROW_BYTES: u64 = (ENTRY_BYTES + 2 * SLOT_BYTES) as u64;

/// The flag of a leased record.
const IS_LEASED: u8 = 1;

/// The flag of a deletion or withdrawal.
const IS_TOMBSTONE: u8 = 2;

/// The flag of an index.
const IS_INDEX: u8 = 4;

/// The flag of a record whose body cannot be read.
const IS_DAMAGED: u8 = 8;

/// The flag of an unlisted value.
const IS_UNLISTED: u8 = 16;

/// The flag of a protected value.
const IS_PROTECTED: u8 = 32;

/// The flag of a retained value.
const IS_RETAINED: u8 = 64;

/// The flag of a record that only a lease keeps.
const IS_ONLY_LEASED: u8 = 128;

/// key:32 kind:1 subkey:32
pub(crate) fn slot_to_bytes(slot: &Slot) -> [u8; SLOT_BYTES] {
    let mut bytes = [0; SLOT_BYTES];
    bytes[..32].copy_from_slice(&slot.key.to_bytes());
    bytes[32] = slot.kind.to_u8();
    bytes[33..].copy_from_slice(&slot.subkey.to_bytes());
    bytes
}

pub(crate) fn slot_from_bytes(mut bytes: &[u8]) -> Result<Slot, StoreError> {
    let key = Key::from_bytes(take(&mut bytes)?);
    let [kind] = take(&mut bytes)?;
    let kind = Kind::from_u8(kind).ok_or_else(|| StoreError::Corrupt {
        what: format!("a slot has kind {kind}"),
    })?;
    let subkey = Subkey::from_bytes(take(&mut bytes)?);
    Ok(Slot { key, kind, subkey })
}

pub(crate) fn timed_to_bytes(time: UnixTime, slot: &[u8; SLOT_BYTES]) -> [u8; TIMED_KEY_BYTES] {
    let mut bytes = [0; TIMED_KEY_BYTES];
    bytes[..8].copy_from_slice(&time.as_secs().to_be_bytes());
    bytes[8..].copy_from_slice(slot);
    bytes
}

pub(crate) fn timed_from_bytes(mut bytes: &[u8]) -> Result<(UnixTime, Slot), StoreError> {
    let time = take_time(&mut bytes)?;
    Ok((time, slot_from_bytes(bytes)?))
}

impl Entry {
    /// The value of the row with this key.
    pub(crate) fn to_bytes(self, key: &[u8]) -> Bytes {
        let flags = (u8::from(self.lease_ttl.is_some()) * IS_LEASED)
            | (u8::from(!self.is_held) * IS_ONLY_LEASED)
            | (u8::from(self.is_retained) * IS_RETAINED)
            | (u8::from(self.is_protected) * IS_PROTECTED)
            | (u8::from(self.is_unlisted) * IS_UNLISTED)
            | (u8::from(self.is_damaged) * IS_DAMAGED)
            | (u8::from(self.is_tombstone) * IS_TOMBSTONE)
            | (u8::from(self.is_index) * IS_INDEX);
        let mut bytes = Vec::with_capacity(ENTRY_BYTES + EXTENSION_BYTES);
        bytes.put_u64(self.expiry.as_secs());
        bytes.put_u64(self.due.as_secs());
        bytes.put_u8(flags);
        bytes.put_u8(self.replicas.to_u8());
        bytes.put_u32(
            u32::try_from(self.lease_ttl.unwrap_or_default().as_secs()).unwrap_or(u32::MAX),
        );
        bytes.put_u32(self.length as u32); // MAX_RECORD is below 2^32.
        bytes.put_slice(&self.mark.to_be_bytes()[..MARK_BYTES]);
        bytes.put_u64(self.version);
        bytes.put_u64(self.source.to_u64());
        if self.is_kept || self.has_replaced() {
            bytes.put_u8(self.is_kept.into());
            bytes.put_u64(self.hides_until.as_secs());
        }
        bytes.extend(checksum(key, &bytes));
        bytes.into()
    }

    /// Parses the value of the row with this key. Fails if either is damaged.
    pub(crate) fn from_bytes(key: &[u8], value: &[u8]) -> Result<Self, StoreError> {
        let checked = value
            .split_last_chunk()
            .filter(|(fields, sum)| checksum(key, fields) == **sum);
        let Some((mut bytes, _)) = checked else {
            return Err(StoreError::Corrupt {
                what: "the metadata of a record differs from what was written".to_owned(),
            });
        };

        let expiry = take_time(&mut bytes)?;
        let due = take_time(&mut bytes)?;
        let [flags, class] = take(&mut bytes)?;
        let ttl = Duration::from_secs(u32::from_be_bytes(take(&mut bytes)?).into());
        let mut entry = Self {
            expiry,
            due,
            is_kept: false,
            hides_until: UnixTime::default(),
            lease_ttl: (flags & IS_LEASED != 0).then_some(ttl),
            is_held: flags & IS_ONLY_LEASED == 0,
            is_retained: flags & IS_RETAINED != 0,
            is_protected: flags & IS_PROTECTED != 0,
            is_unlisted: flags & IS_UNLISTED != 0,
            is_damaged: flags & IS_DAMAGED != 0,
            is_tombstone: flags & IS_TOMBSTONE != 0,
            is_index: flags & IS_INDEX != 0,
            replicas: ReplicaClass::from_u8(class).ok_or_else(|| StoreError::Corrupt {
                what: format!("an entry has the replica class {class}"),
            })?,
            length: u32::from_be_bytes(take(&mut bytes)?).into(),
            mark: mark_from_bytes(take(&mut bytes)?),
            version: u64::from_be_bytes(take(&mut bytes)?),
            source: Source::new(u64::from_be_bytes(take(&mut bytes)?)),
        };
        if !bytes.is_empty() {
            entry.is_kept = take(&mut bytes)? != [0];
            entry.hides_until = take_time(&mut bytes)?;
        }
        Ok(entry)
    }

    /// The time under which each index by time lists the record; `None` if it does not.
    pub(crate) fn indexed_times(self) -> [(Table, Option<UnixTime>); 2] {
        let is_scheduled = self.lease_ttl.is_some() || self.due != UnixTime::default();
        [
            (Table::ByExpiry, self.is_deletable().then_some(self.expiry)),
            (Table::ByDue, is_scheduled.then_some(self.due)),
        ]
    }
}

/// The checksum of a row of [`Table::Entries`]. It covers the key, so that a damaged key does not
/// move the entry to another slot.
pub(crate) fn checksum(key: &[u8], fields: &[u8]) -> [u8; 4] {
    let hash = blake3::Hasher::new().update(key).update(fields).finalize();
    std::array::from_fn(|index| hash.as_bytes()[index])
}

fn mark_from_bytes(bytes: [u8; MARK_BYTES]) -> u128 {
    let mut padded = [0; 16];
    padded[..MARK_BYTES].copy_from_slice(&bytes);
    u128::from_be_bytes(padded)
}

fn take_time(bytes: &mut &[u8]) -> Result<UnixTime, StoreError> {
    take(bytes).map(|secs| UnixTime::from_secs(u64::from_be_bytes(secs)))
}

/// The next `N` bytes.
fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], StoreError> {
    let (taken, rest) = bytes
        .split_first_chunk()
        .ok_or_else(|| StoreError::Corrupt {
            what: "a key or an entry is too short".to_owned(),
        })?;
    *bytes = rest;
    Ok(*taken)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn slot() -> impl Strategy<Value = Slot> {
        (
            any::<[u8; 32]>(),
            prop_oneof![0..4u8, 16..240u8],
            any::<[u8; 32]>(),
        )
            .prop_map(|(key, kind, subkey)| Slot {
                key: Key::from_bytes(key),
                kind: Kind::from_u8(kind).unwrap(),
                subkey: Subkey::from_bytes(subkey),
            })
    }

    proptest! {
        #[test]
        fn encodings_round_trip_and_preserve_order(
            a in slot(), b in slot(), s in any::<u64>(), t in any::<u64>(), lease_ttl: Option<u32>, is_tombstone: bool,
            class in prop_oneof![0..4u8, 16..240u8], length: u32, mark: u128, source: u64, is_index: bool,
            version: u64, is_damaged: bool, bit in 0..8 * (SLOT_BYTES + ENTRY_BYTES),
        ) {
            let s = UnixTime::from_secs(s);
            let t = UnixTime::from_secs(t);
            let x = slot_to_bytes(&a);
            let y = slot_to_bytes(&b);
            prop_assert_eq!(slot_from_bytes(&x).unwrap(), a);
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
            let p = timed_to_bytes(s, &x);
            let q = timed_to_bytes(t, &y);
            prop_assert_eq!(timed_from_bytes(&p).unwrap(), (s, a));
            prop_assert_eq!(p.cmp(&q), (s, a).cmp(&(t, b)));
            let source = Source::new(source);
            let length = length.into();
            let lease_ttl = lease_ttl.map(|secs| Duration::from_secs(secs.into()));
            let replicas = ReplicaClass::from_u8(class).unwrap();
            let is_held = mark % 2 == 0;
            let is_retained = mark % 3 == 0;
            let is_protected = mark % 5 == 0;
            let is_unlisted = mark % 7 == 0;
            let mark = mark << 32;
            let is_kept = version % 3 == 0;
            let hides_until = if version % 2 == 0 { t } else { UnixTime::default() };
            let entry = Entry { expiry: s, due: t, is_kept, hides_until, lease_ttl, is_held, is_retained, is_protected, is_unlisted, is_damaged, is_tombstone, is_index, replicas, length, mark, version, source };
            prop_assert_eq!(Entry::from_bytes(&x, &entry.to_bytes(&x)).unwrap(), entry);

            let mut row = [&x[..], &entry.to_bytes(&x)].concat();
            row[bit / 8] ^= 1 << (bit % 8);
            let (key, value) = row.split_at(SLOT_BYTES);
            prop_assert!(Entry::from_bytes(key, value).is_err());
        }
    }

    #[test]
    fn an_unknown_kind_or_a_missing_byte_is_reported_as_corruption() {
        let mut bytes = [0; SLOT_BYTES];
        assert!(matches!(
            slot_from_bytes(&bytes[1..]),
            Err(StoreError::Corrupt { .. })
        ));
        bytes[32] = 4;
        assert!(matches!(
            slot_from_bytes(&bytes),
            Err(StoreError::Corrupt { .. })
        ));
    }
}
