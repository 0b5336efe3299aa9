//! Limits the values that a holder sends because of OFFERs to other nodes.
//!
//! An OFFER of 70 bytes makes its recipient fetch up to 256 KiB from the holder that it names. So a
//! holder passes on only values that it was sent in a STORE, and each of them once for each
//! replica. The bytes that a publisher causes are then at most k times the bytes that it has sent,
//! whatever the number of its ids and addresses.

use alloc::collections::{BTreeMap, VecDeque};

use crate::Key;

/// Values that can be passed on: 1 GiB of chunks, in 300 kB of memory. Full: the oldest value is no
/// longer passed on, and its publisher sends it to the next node itself.
const MAX_VALUES: usize = 4096;

/// How often each value that was sent to this node may still be passed on.
#[derive(Debug, Default)]
pub(crate) struct ForwardingCredit {
    remaining: BTreeMap<Key, usize>,
    /// The keys of `remaining`, oldest first.
    order: VecDeque<Key>,
}

impl ForwardingCredit {
    /// A peer has sent a value with this number of replicas. That covers the other holders, and one
    /// replacement.
    pub(crate) fn grant(&mut self, key: Key, replicas: usize) {
        if self.remaining.insert(key, replicas).is_none() {
            self.order.push_back(key);
        }
        if self.order.len() > MAX_VALUES
            && let Some(oldest) = self.order.pop_front()
        {
            self.remaining.remove(&oldest);
        }
    }

    /// Whether the value may be passed on once more, which uses up that credit.
    pub(crate) fn take(&mut self, key: Key) -> bool {
        let remaining = self
            .remaining
            .get_mut(&key)
            .filter(|remaining| **remaining > 0);
        remaining.map(|remaining| *remaining -= 1).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Key {
        Key::from_limbs([0, 0, 0, number as u64])
    }

    #[test]
    fn each_store_grants_forwarding_credit_and_only_recent_values_keep_it() {
        let mut credit = ForwardingCredit::default();
        assert!(!credit.take(key(0)));
        for _ in 0..2 {
            credit.grant(key(0), 5);
            assert_eq!((0..100).filter(|_| credit.take(key(0))).count(), 5);
        }
        (1..=MAX_VALUES + 1).for_each(|number| credit.grant(key(number), 5));
        assert!(!credit.take(key(1)) && credit.take(key(2)));
        assert_eq!(
            (credit.remaining.len(), credit.order.len()),
            (MAX_VALUES, MAX_VALUES)
        );
    }
}
