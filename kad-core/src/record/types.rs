//! Record types that an application defines.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use super::{Kind, RecordError, ReplicaClass};
use crate::{Subkey, UnixTime};

/// A type of record whose rules the application defines.
///
/// A record of such a type is a key and a value, both of which are bytes. [`check`](Self::check)
/// decides whether the record is valid, with any signature scheme or none, and returns its subkey,
/// version and expiry. A key has one record for each subkey: the greatest version wins, then the
/// greatest value, then the latest expiry. So a set has one subkey for each element.
///
/// A node without the type routes lookups for such records, and holds none. A record is stored at
/// the first k nodes that know its type among the 2 k closest nodes, so at least half of the
/// storing nodes should know it.
///
/// ```
/// use kad_core::{Checked, Duration, RecordType, RecordTypeId, Subkey, UnixTime};
///
/// /// The tags of a document. Any node may add a tag, which lasts for a day.
/// struct Tags;
///
/// impl RecordType for Tags {
///     const ID: RecordTypeId = RecordTypeId::new(16);
///
///     fn check(&self, _document: &[u8], tag: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
///         if tag.is_empty() || tag.len() > 32 {
///             return Err("a tag has 1 to 32 bytes");
///         }
///         Ok(Checked::until(now + Duration::from_secs(86_400)).subkey(Subkey::of(tag)))
///     }
///
///     fn republish(&self, _document: &[u8], tag: &[u8], _now: UnixTime) -> Option<Vec<u8>> {
///         Some(tag.to_vec())
///     }
/// }
/// ```
pub trait RecordType: Send + Sync + 'static {
    /// The number of the type. It must have the same meaning on all nodes of a network.
    const ID: RecordTypeId;

    /// Whether the [expiry](Checked::expiry) of a record is a *horizon*, which the maximum TTL does not
    /// limit. The value should then carry that time under its signature. Default false.
    ///
    /// Trusted nodes store the record until its horizon. The holders of an open network store it for
    /// the maximum TTL at a time, and any node can keep it alive.
    const HAS_HORIZON: bool = false;

    /// Checks a record at the time `now`. The key has 1 to [`MAX_KEY`](super::MAX_KEY) bytes, and
    /// the value at most [`MAX_TYPED_VALUE`](super::MAX_TYPED_VALUE).
    ///
    /// The function must be pure: all nodes must get the same result from the same arguments, and
    /// the subkey and the version must not depend on `now`. A signature should cover the key and the
    /// name of the network. The function runs for each record that is written, received or read
    /// from the store, so it should take less than a millisecond. Rules that depend on changing
    /// state belong in the validator of `kad-node`.
    ///
    /// # Errors
    /// Why the record is invalid. The writer gets this text in [`RecordError::Invalid`].
    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str>;

    /// Returns a fresh value for a record that this node has leased. `value` is the newest value of
    /// its subkey, which another node may have written.
    ///
    /// The node calls it after half of the record's TTL, and at least once a day,
    /// possibly several times. The result must have the same subkey, and a greater
    /// version or a later expiry. With `None`, which is the default, the record expires, and a put
    /// that should lease it fails.
    fn republish(&self, key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>> {
        let _ = (key, value, now);
        None
    }
}

/// What the [check](RecordType::check) of a type returns for a valid record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct Checked {
    /// The subkey. [`Subkey::NONE`] if a key has only one record.
    pub subkey: Subkey,
    /// The version, which should only grow. If it expires before a version that it replaces, its holders keep
    /// it for that long, to refuse smaller versions. Version 0 is never kept beyond its expiry.
    pub version: u64,
    /// The time at which the record expires, but no later than the maximum TTL of the network
    /// after it was written, unless the type [has horizons](RecordType::HAS_HORIZON). If this time is derived from `now`, the TTL counts from the
    /// write: holders do not extend it, but any peer may write the record again.
    pub expiry: UnixTime,
    /// Whether the value is the proof of a [deletion](Self::deletion).
    pub is_deletion: bool,
}

impl Checked {
    /// A record without a subkey, with version 0, that expires at this time.
    pub const fn until(expiry: UnixTime) -> Self {
        Self {
            subkey: Subkey::NONE,
            version: 0,
            expiry,
            is_deletion: false,
        }
    }

    /// Sets `subkey`.
    pub const fn subkey(self, subkey: Subkey) -> Self {
        Self { subkey, ..self }
    }

    /// Sets `version`.
    pub const fn version(self, version: u64) -> Self {
        Self { version, ..self }
    }

    /// Declares that the value authorises the deletion of its subkey. The record is then a tombstone:
    /// readers do not get it, and it replaces the values with its version or a smaller version.
    pub const fn deletion(self) -> Self {
        Self {
            is_deletion: true,
            ..self
        }
    }
}

/// The number of a [`RecordType`], from 16 to 239. The other numbers are for built-in kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordTypeId(u8);

impl RecordTypeId {
    /// The smallest number, 16.
    pub const MIN: Self = Self(16);

    /// The greatest number, 239.
    pub const MAX: Self = Self(239);

    /// The id with this number, for [`RecordType::ID`].
    ///
    /// # Panics
    /// If the number is out of range. In a constant, that is an error of the compiler.
    #[must_use]
    pub const fn new(number: u8) -> Self {
        Self::from_u8(number).expect("the id of a record type must be from 16 to 239")
    }

    /// The id with this number; `None` if the number is out of range.
    #[must_use]
    pub const fn from_u8(number: u8) -> Option<Self> {
        if number >= Self::MIN.0 && number <= Self::MAX.0 {
            Some(Self(number))
        } else {
            None
        }
    }

    /// The number.
    #[must_use]
    pub const fn to_u8(self) -> u8 {
        self.0
    }
}

/// The methods of a [`RecordType`], for a trait object.
pub(super) trait DynRecordType: Send + Sync {
    fn has_horizon(&self) -> bool;
    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str>;
    fn republish(&self, key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>>;
}

impl<T: RecordType> DynRecordType for T {
    fn has_horizon(&self) -> bool {
        T::HAS_HORIZON
    }

    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        RecordType::check(self, key, value, now)
    }

    fn republish(&self, key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>> {
        RecordType::republish(self, key, value, now)
    }
}

/// The optional kinds of record that a node knows: the types of its application, and by default
/// key-value pairs. Clones are cheap.
#[derive(Clone)]
pub struct RecordTypes {
    has_key_value: bool,
    types: Arc<BTreeMap<RecordTypeId, Arc<dyn DynRecordType>>>,
}

impl Default for RecordTypes {
    fn default() -> Self {
        Self {
            has_key_value: true,
            types: Arc::default(),
        }
    }
}

impl RecordTypes {
    /// Adds a type. Returns false, and changes nothing, if its id is in use.
    #[must_use]
    pub fn insert<T: RecordType>(&mut self, record_type: T) -> bool {
        if self.types.contains_key(&T::ID) {
            return false;
        }
        Arc::make_mut(&mut self.types).insert(T::ID, Arc::new(record_type));
        true
    }

    /// Sets whether the node knows key-value pairs.
    pub const fn set_key_value(&mut self, is_known: bool) {
        self.has_key_value = is_known;
    }

    /// Whether the node knows a kind of record.
    #[must_use]
    pub fn contains(&self, kind: Kind) -> bool {
        match kind {
            Kind::Immutable | Kind::Signed | Kind::Provider => true,
            Kind::KeyValue => self.has_key_value,
            Kind::Application(id) => self.types.contains_key(&id),
        }
    }

    /// The replica classes of the optional kinds, ascending, for
    /// [`Config::optional_classes`](crate::Config::optional_classes).
    #[must_use]
    pub fn classes(&self) -> Vec<ReplicaClass> {
        let key_value = self.has_key_value.then_some(ReplicaClass::KeyValue);
        let types = self.types.keys().copied().map(ReplicaClass::Application);
        key_value.into_iter().chain(types).collect()
    }

    pub(super) fn get(&self, id: RecordTypeId) -> Result<&dyn DynRecordType, RecordError> {
        let record_type = self.types.get(&id).ok_or(RecordError::UnknownKind)?;
        Ok(&**record_type)
    }
}

impl fmt::Debug for RecordTypes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.classes()).finish()
    }
}
