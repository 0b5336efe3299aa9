//! Counts live and dead contacts in the routing tables of the network, by bucket.
//!
//! A contact is often named before its state is known. Until then, it has a counter for each bucket
//! in which it was named, and these are added to the totals afterwards.

/// Buckets of a routing table, one for each bit of an id.
const BUCKETS: usize = kad_core::routing::ID_BITS as usize;

/// How often a contact was named before its state was known, by bucket.
pub(super) type Mentions = Vec<(u8, u32)>;

/// Counts a contact whose state is not known. There are at most 256 counters, one for each bucket.
pub(super) fn add_mention(mentions: &mut Mentions, bucket: u8) {
    match mentions.iter_mut().find(|(at, _)| *at == bucket) {
        Some((_, count)) => *count = count.saturating_add(1),
        None => mentions.push((bucket, 1)),
    }
}

/// The counters of one bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BucketCount {
    /// Contacts in answers.
    pub(super) named: u64,
    /// Live contacts.
    pub(super) alive: u64,
    /// Dead contacts.
    pub(super) dead: u64,
}

/// The sum over all routing tables.
#[derive(Debug)]
pub(super) struct BucketCounts(Box<[BucketCount; BUCKETS]>);

impl BucketCounts {
    pub(super) fn new() -> Self {
        Self(Box::new([BucketCount::default(); BUCKETS]))
    }

    /// Counts a contact in an answer.
    pub(super) fn named(&mut self, bucket: u8) {
        self.0[usize::from(bucket)].named += 1;
    }

    /// Counts a contact whose state is known, `times` times.
    pub(super) fn count(&mut self, bucket: u8, alive: bool, times: u32) {
        let counts = &mut self.0[usize::from(bucket)];
        if alive {
            counts.alive += u64::from(times);
        } else {
            counts.dead += u64::from(times);
        }
    }

    /// Adds the counters of a contact whose state is now known.
    pub(super) fn resolve(&mut self, mentions: Mentions, alive: bool) {
        for (bucket, times) in mentions {
            self.count(bucket, alive, times);
        }
    }

    /// The buckets with contacts, the most distant first.
    pub(super) fn buckets(&self) -> impl Iterator<Item = (u32, BucketCount)> {
        let all = (0..).zip(self.0.iter().copied());
        all.filter(|(_, counts)| counts.named > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contact_is_counted_once_its_state_is_known() {
        let mut bucket_counts = BucketCounts::new();
        let mut mentions = Mentions::new();
        for bucket in [3, 0, 3, 3] {
            bucket_counts.named(bucket);
            add_mention(&mut mentions, bucket);
        }
        assert!(
            bucket_counts
                .buckets()
                .all(|(_, counts)| counts.alive + counts.dead == 0)
        );
        bucket_counts.resolve(mentions, false);
        bucket_counts.named(3);
        bucket_counts.count(3, true, 1);
        let counts = |named, alive, dead| BucketCount { named, alive, dead };
        let buckets: Vec<_> = bucket_counts.buckets().collect();
        assert_eq!(buckets, [(0, counts(1, 0, 1)), (3, counts(4, 1, 3))]);
    }
}
