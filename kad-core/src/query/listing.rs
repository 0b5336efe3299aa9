//! The result of a read of a key that may have many records.

use alloc::vec::{self, Vec};
use core::ops::Deref;
use core::slice;

/// The items under one key, and whether there may be more. It dereferences to a slice of the items.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing<T> {
    /// The items.
    pub items: Vec<T>,
    /// Whether the list has every item that was written successfully.
    ///
    /// False if the reader has asked for fewer items, if the key has more items than its holders
    /// keep or a read collects, if most holders have failed during the read, or if the reader could not
    /// validate an item yet.
    pub is_complete: bool,
    /// Whether a read quorum has answered. If not, items may be missing or outdated.
    pub is_confirmed: bool,
}

impl<T> Listing<T> {
    /// A list as a driver reports it. An unconfirmed list is never complete.
    #[must_use]
    pub const fn new(items: Vec<T>, is_complete: bool, is_confirmed: bool) -> Self {
        Self {
            items,
            is_complete: is_complete && is_confirmed,
            is_confirmed,
        }
    }
}

impl<T> Deref for Listing<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

impl<T> IntoIterator for Listing<T> {
    type Item = T;
    type IntoIter = vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.into_iter()
    }
}

impl<'a, T> IntoIterator for &'a Listing<T> {
    type Item = &'a T;
    type IntoIter = slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.iter()
    }
}
