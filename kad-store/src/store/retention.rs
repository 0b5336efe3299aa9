//! Values that a member of a network keeps without renewals: the shared set, and the chunks of the
//! network's pins.

use kad_core::raw::{ReplicaClass, Slot};
use kad_core::{Key, Kind, UnixTime};

use super::Store;
use crate::{Entry, StoreError};

impl Store {
    /// Lets the store accept entries of the [shared set](ReplicaClass::Shared), which it refuses by
    /// default. They are [retained](Self::retain) for good, and accepted beyond the
    /// [`Limits`](crate::Limits), so all peers must be trusted.
    #[must_use]
    pub fn with_shared_set(mut self) -> Self {
        self.has_shared_set = true;
        self
    }

    /// Whether the store accepts entries of the [shared set](Self::with_shared_set).
    #[must_use]
    pub const fn has_shared_set(&self) -> bool {
        self.has_shared_set
    }

    /// Keeps an immutable value until [`end_retention`](Self::end_retention), whatever its expiry.
    /// Unlike a pinned value, it is never due to be republished. Returns whether the store has the
    /// value. An expired value whose bytes are not deleted yet returns, even if the store is full.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn retain(&mut self, key: Key) -> Result<bool, StoreError> {
        self.update_value(key, |old| Entry {
            is_retained: true,
            is_held: true,
            ..old
        })
    }

    /// Lets a retained value expire, but not before `earliest`. Other values and entries of the
    /// shared set do not change.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn end_retention(&mut self, key: Key, earliest: UnixTime) -> Result<(), StoreError> {
        let end = |old: Entry| {
            if old.is_retained && old.replicas != ReplicaClass::Shared {
                Entry {
                    is_retained: false,
                    expiry: old.expiry.max(earliest),
                    ..old
                }
            } else {
                old
            }
        };
        self.update_value(key, end).map(drop)
    }

    /// While deletion is suspended, expired values count as absent, but neither
    /// [`expire`](Self::expire) nor a put deletes their bytes, so that they can still be
    /// [retained](Self::retain). Only the disk budget limits these bytes.
    pub const fn suspend_deletion(&mut self, is_suspended: bool) {
        self.is_deletion_suspended = is_suspended;
    }

    /// Returns whether the store has the value.
    fn update_value(
        &mut self,
        key: Key,
        update: impl FnOnce(Entry) -> Entry,
    ) -> Result<bool, StoreError> {
        let slot = Slot::new(key, Kind::Immutable);
        let Some(old) = self.entry_of(&slot)? else {
            return Ok(false);
        };
        let new = update(old);
        if new != old {
            self.check_batch([&slot], 0)?;
            self.change(slot, Some(old), Some(new), None);
        }
        Ok(true)
    }
}
