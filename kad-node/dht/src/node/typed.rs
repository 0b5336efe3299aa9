//! Records of the application's own types.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kad_core::record::{MAX_KEY, chosen_key};
use kad_core::{Checked, Key, Kind, RecordError, RecordType, RecordTypeId, UnixTime};

use super::Node;

impl Node {
    /// Hashes an application's key into a DHT key. Fails if this node does not support `kind`, or
    /// if the key is empty or too long.
    pub(super) fn checked_key(&self, kind: Kind, key: &[u8]) -> Result<Key, RecordError> {
        if !self.inner.rules.types.contains(kind) {
            return Err(RecordError::UnknownKind);
        }
        if !(1..=MAX_KEY).contains(&key.len()) {
            return Err(RecordError::BadKeyLength);
        }
        Ok(chosen_key(key))
    }
}

/// Wraps a record type so that a panic fails only the record at hand, not a task of the node. The
/// panic hook still reports the message.
pub(crate) struct CatchPanics<T>(pub(crate) T);

impl<T: RecordType> RecordType for CatchPanics<T> {
    const ID: RecordTypeId = T::ID;
    const HAS_HORIZON: bool = T::HAS_HORIZON;

    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        // The methods of a record type are pure functions, so a panic leaves no broken state.
        catch_unwind(AssertUnwindSafe(|| self.0.check(key, value, now)))
            .unwrap_or(Err("the check of its type has panicked"))
    }

    fn republish(&self, key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>> {
        catch_unwind(AssertUnwindSafe(|| self.0.republish(key, value, now))).ok()?
    }
}
