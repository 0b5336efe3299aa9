//! A map of limited size.

use alloc::collections::{BTreeMap, VecDeque};

/// The `N` keys that were added last, with their values.
#[derive(Debug)]
pub(super) struct Recent<K, V, const N: usize> {
    values: BTreeMap<K, V>,
    order: VecDeque<K>,
}

impl<K: Ord + Clone, V, const N: usize> Recent<K, V, N> {
    pub(super) const fn new() -> Self {
        Self {
            values: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.values.get_mut(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        if self.values.insert(key.clone(), value).is_none() {
            self.order.push_back(key);
        }
        if self.order.len() > N
            && let Some(oldest) = self.order.pop_front()
        {
            self.values.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_key_replaces_the_oldest_key() {
        let mut recent = Recent::<_, _, 2>::new();
        for (key, value) in [(9, 'a'), (2, 'b'), (2, 'c'), (3, 'd')] {
            recent.insert(key, value);
        }
        assert_eq!(
            [9, 2, 3].map(|key| recent.get_mut(&key).copied()),
            [None, Some('c'), Some('d')]
        );
    }
}
