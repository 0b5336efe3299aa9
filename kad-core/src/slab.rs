//! A slab with generational handles, for queries, requests and store operations.
//!
//! An empty slab owns no memory, because most nodes are idle most of the time.

use alloc::vec::Vec;
use core::ops::{Index, IndexMut};

/// Values at stable indexes. Indexes are reused, but a late response never finds the value of a
/// later request.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    /// Each value with its generation.
    entries: Vec<Option<(u32, T)>>,
    free: Vec<u32>,
    /// One counter for all entries, so that it outlives them.
    next_generation: u32,
}

/// Names a value of a [`Slab`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Handle {
    index: u32,
    generation: u32,
}

impl Handle {
    pub(crate) const fn to_u64(self) -> u64 {
        (self.generation as u64) << 32 | self.index as u64
    }

    pub(crate) const fn from_u64(id: u64) -> Self {
        Self {
            index: id as u32,
            generation: (id >> 32) as u32,
        }
    }
}

impl<T> Slab<T> {
    pub(crate) const fn new() -> Self {
        Self {
            entries: Vec::new(),
            free: Vec::new(),
            next_generation: 0,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    pub(crate) fn insert(&mut self, value: T) -> Handle {
        let generation = self.next_generation;
        self.next_generation = generation.wrapping_add(1);
        let index = self.free.pop().unwrap_or_else(|| {
            if self.entries.len() == self.entries.capacity() {
                // A Vec begins with four entries. Most nodes have one query, which takes some
                // hundred bytes.
                self.entries.reserve_exact((self.entries.len() / 2).max(1));
            }
            self.entries.push(None);
            (self.entries.len() - 1) as u32
        });
        self.entries[index as usize] = Some((generation, value));
        Handle { index, generation }
    }

    pub(crate) fn get(&self, handle: Handle) -> Option<&T> {
        let (generation, value) = self.entries.get(handle.index as usize)?.as_ref()?;
        (*generation == handle.generation).then_some(value)
    }

    pub(crate) fn get_mut(&mut self, handle: Handle) -> Option<&mut T> {
        let (generation, value) = self.entries.get_mut(handle.index as usize)?.as_mut()?;
        (*generation == handle.generation).then_some(value)
    }

    pub(crate) fn remove(&mut self, handle: Handle) -> Option<T> {
        let entry = self.entries.get_mut(handle.index as usize)?;
        let (_, value) = entry.take_if(|(generation, _)| *generation == handle.generation)?;
        if self.len() == 1 {
            self.entries = Vec::new();
            self.free = Vec::new();
        } else {
            self.free.push(handle.index);
        }
        Some(value)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().flatten().map(|(_, value)| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().flatten().map(|(_, value)| value)
    }

    /// The handles of the values that match.
    pub(crate) fn handles(&self, matches: impl Fn(&T) -> bool) -> impl Iterator<Item = Handle> {
        (0..).zip(&self.entries).filter_map(move |(index, entry)| {
            let &(generation, ref value) = entry.as_ref()?;
            matches(value).then_some(Handle { index, generation })
        })
    }

    pub(crate) fn find(&self, matches: impl Fn(&T) -> bool) -> Option<Handle> {
        self.handles(matches).next()
    }
}

/// Only for a handle that the caller has just checked. Handles from inputs need [`Slab::get`].
impl<T> Index<Handle> for Slab<T> {
    type Output = T;

    fn index(&self, handle: Handle) -> &T {
        self.get(handle).expect("the caller has checked the handle")
    }
}

impl<T> IndexMut<Handle> for Slab<T> {
    fn index_mut(&mut self, handle: Handle) -> &mut T {
        self.get_mut(handle)
            .expect("the caller has checked the handle")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_does_not_outlive_its_value() {
        let mut slab = Slab::new();
        let first = slab.insert('a');
        assert_eq!(slab.remove(first), Some('a'));
        let second = slab.insert('b');
        assert_eq!(second.index, first.index);
        assert_eq!(slab.get_mut(first), None);
        assert_eq!(slab.remove(first), None);
        assert_eq!(Handle::from_u64(second.to_u64()), second);
        assert_eq!(slab.get_mut(second), Some(&mut 'b'));
        assert_eq!(slab.len(), 1);
    }

    #[test]
    fn an_empty_slab_owns_no_memory_and_still_rejects_stale_handles() {
        let mut slab = Slab::new();
        let old: Vec<_> = (0..40).map(|n| slab.insert(n)).collect();
        for (n, &handle) in old.iter().enumerate() {
            assert_eq!(slab.len(), 40 - n);
            assert_eq!(slab.remove(handle), Some(n));
        }
        assert_eq!(
            (slab.len(), slab.entries.capacity(), slab.free.capacity()),
            (0, 0, 0)
        );
        let new: Vec<_> = (0..40).map(|n| slab.insert(100 + n)).collect();
        for &handle in &old {
            assert_eq!(slab.get_mut(handle), None);
            assert_eq!(slab.get_mut(handle), None);
            assert_eq!(slab.remove(handle), None);
        }
        assert!(
            new.iter()
                .enumerate()
                .all(|(n, &handle)| slab.get_mut(handle) == Some(&mut (100 + n)))
        );
    }
}
