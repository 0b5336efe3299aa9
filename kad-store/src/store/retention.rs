//! Retention: lets an application decide how long the store keeps an immutable value, whatever its
//! expiry. A retained value is not republished.

use kad_core::record::{ReplicaClass, Slot};
use kad_core::{Key, Kind, UnixTime};

use super::Store;
use crate::{Entry, StoreError};

impl Store {
    /// Lets the store accept entries of the [shared set](ReplicaClass::Shared), which it refuses by
    /// default. They are [retained](Self::retain) for good, and accepted beyond the
    /// [`Limits`](crate::Limits), so the caller must verify and limit them.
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

    /// Keeps an immutable value until [`end_retention`](Self::end_retention), regardless of its
    /// expiry. Unlike a leased value, a retained value is not republished.
    ///
    /// Returns whether the store has the value. An expired value that has not been deleted yet
    /// becomes available again, even if the store is full.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn retain(&mut self, key: Key) -> Result<bool, StoreError> {
        self.update_value(key, |old| Entry {
            is_retained: true,
            is_held: true,
            is_protected: false,
            is_unlisted: false,
            ..old
        })
    }

    /// Stops retaining a value, so that its expiry applies again. The expiry may already have
    /// passed. Has no effect on entries of the shared set, or on values that are not retained.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn end_retention(&mut self, key: Key) -> Result<(), StoreError> {
        let end = |old: Entry| Entry {
            is_retained: old.is_retained && old.replicas == ReplicaClass::Shared,
            ..old
        };
        self.update_value(key, end).map(drop)
    }

    /// Sets whether the bytes of an immutable value outlast its expiry. An expired value is absent
    /// for readers and peers in any case, but a protected value can still be
    /// [retained](Self::retain) or [extended](Self::extend). Leasing or retaining a value ends its
    /// protection.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn protect(&mut self, key: Key, is_protected: bool) -> Result<(), StoreError> {
        let protect = |old: Entry| Entry {
            is_protected,
            ..old
        };
        self.update_value(key, protect).map(drop)
    }

    /// Hides an immutable value from fingerprints and listings, so that repairs do not spread it.
    /// Readers still get the value until it expires.
    ///
    /// This applies only if the value expires by `latest` and is neither leased nor retained. The
    /// next put, republication or retention lists it again.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn unlist(&mut self, key: Key, latest: UnixTime) -> Result<(), StoreError> {
        let unlist = |old: Entry| Entry {
            is_unlisted: !old.is_permanent() && old.expiry <= latest,
            ..old
        };
        self.update_value(key, unlist).map(drop)
    }

    /// Extends the expiry of an immutable value to at least `expiry`. An expired value that has not
    /// been deleted yet becomes available again.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn extend(&mut self, key: Key, expiry: UnixTime) -> Result<(), StoreError> {
        let extend = |old: Entry| Entry {
            expiry: old.expiry.max(expiry),
            ..old
        };
        self.update_value(key, extend).map(drop)
    }

    /// Removes an immutable value that expires by `latest`, unless it is leased, retained or
    /// protected.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn remove_early(&mut self, key: Key, latest: UnixTime) -> Result<(), StoreError> {
        let slot = Slot::new(key, Kind::Immutable);
        let entry = self.entry_of(&slot)?;
        if entry.is_some_and(|entry| entry.is_deletable() && entry.expiry <= latest) {
            self.remove(&slot)?;
        }
        Ok(())
    }

    /// Applies `update` to the entry of an immutable value. Returns whether the store has the
    /// value.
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
