//! Records of the application's own types.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kad_core::record::{MAX_KEY, chosen_key};
use kad_core::{Checked, Key, Kind, RecordError, RecordType, RecordTypeId, UnixTime};

use super::Node;

impl Node {
    /// The key in the DHT for a chosen key of a kind that this node has to know.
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

/// A type whose panics fail one record, and end no task of the node. The panic hook has the message.
pub(crate) struct CatchPanics<T>(pub(crate) T);

impl<T: RecordType> RecordType for CatchPanics<T> {
    const ID: RecordTypeId = T::ID;

    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        // A type is a pure function, so a panic leaves no broken state.
        catch_unwind(AssertUnwindSafe(|| self.0.check(key, value, now)))
            .unwrap_or(Err("the check of its type has panicked"))
    }

    fn republish(&self, key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>> {
        catch_unwind(AssertUnwindSafe(|| self.0.republish(key, value, now))).ok()?
    }
}
