//! Limits how often a holder forwards a value, so that OFFERs cannot be used for traffic
//! amplification.
//!
//! A 70-byte OFFER makes its recipient fetch up to 256 KiB from the holder that it names. A holder
//! therefore forwards only values that it received in a STORE, and each value only once per
//! replica. A publisher can then cause at most k times the traffic that it sent itself, no matter
//! how many ids and addresses it has.
//!
//! In an open network, one subnet must not be able to use up a value's credit. When a peer asks for
//! the value, all fetches by the most active subnet other than its own count as a single fetch.
//! This raises the bound to 2k.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::Key;
use crate::limits::source::Source;

/// The maximum number of values with credit: enough for 1 GiB of chunks, in 1 MB of memory. At the
/// limit the oldest value loses its credit, and its publisher has to send it to the next node
/// itself.
const MAX_VALUES: usize = 4096;

/// How often each value that was sent to this node may still be passed on.
#[derive(Debug, Default)]
pub(crate) struct ForwardingCredit {
    values: BTreeMap<Key, Credit>,
    /// The keys of `values`, oldest first.
    order: VecDeque<Key>,
}

#[derive(Debug)]
struct Credit {
    replicas: usize,
    /// The subnet of each fetch, in ascending order. Fewer than twice `replicas`.
    fetches: Vec<Source>,
}

impl ForwardingCredit {
    /// Allows a value that arrived in a STORE to be forwarded `replicas` times. That is enough for
    /// each of the other holders and one replacement.
    pub(crate) fn grant(&mut self, key: Key, replicas: usize) {
        let credit = Credit {
            replicas,
            fetches: Vec::new(),
        };
        if self.values.insert(key, credit).is_none() {
            self.order.push_back(key);
        }

        if self.order.len() > MAX_VALUES
            && let Some(oldest) = self.order.pop_front()
        {
            self.values.remove(&oldest);
        }
    }

    /// Uses one credit to forward the value to `subnet`. Returns false if no credit is left.
    pub(crate) fn take(&mut self, key: Key, subnet: Source) -> bool {
        let Some(Credit { replicas, fetches }) = self.values.get_mut(&key) else {
            return false;
        };

        let other_subnets = fetches.chunk_by(Source::eq).filter(|run| run[0] != subnet);
        let uncounted = other_subnets.map(|run| run.len() - 1).max().unwrap_or(0);
        let has_credit = fetches.len() - uncounted < *replicas;
        if has_credit {
            fetches.push(subnet);
            fetches.sort_unstable();
        }
        has_credit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Key {
        Key::from_limbs([0, 0, 0, number as u64])
    }

    #[test]
    fn one_subnet_cannot_use_up_the_credit_of_the_others() {
        let mut credit = ForwardingCredit::default();
        credit.grant(key(0), 5);

        let mut take = |subnet| credit.take(key(0), Source::new(subnet));
        assert_eq!((0..100).filter(|_| take(66)).count(), 5);
        assert_eq!([1, 2, 2, 3].map(&mut take), [true; 4]);
        assert!(!(0..100).any(take));
    }

    #[test]
    fn each_store_grants_forwarding_credit_and_only_recent_values_keep_it() {
        let mut credit = ForwardingCredit::default();
        assert!(!credit.take(key(0), Source::UNKNOWN));
        for _ in 0..2 {
            credit.grant(key(0), 5);
            assert_eq!(
                (0..100)
                    .filter(|_| credit.take(key(0), Source::UNKNOWN))
                    .count(),
                5
            );
        }
        (1..=MAX_VALUES + 1).for_each(|number| credit.grant(key(number), 5));
        assert!(!credit.take(key(1), Source::UNKNOWN) && credit.take(key(2), Source::UNKNOWN));
        assert_eq!(
            (credit.values.len(), credit.order.len()),
            (MAX_VALUES, MAX_VALUES)
        );
    }
}
