//! Counts live and dead contacts in the routing tables of the network, by bucket.
//!
//! A contact is often named before its state is known. Until then, it has a counter for each bucket in which it was
//! named, and these are added to the totals afterwards.

/// Buckets of a routing table, one for each bit of an id.
const BUCKETS: usize = kad_core::ID_BITS as usize;

/// How often a contact was named before its state was known, by bucket.
pub(super) type Mentions = Vec<(u8, u32)>;

/// Counts a contact whose state is not known. There are at most 256 counters, one for each bucket.
pub(super) fn note(mentions: &mut Mentions, bucket: u8) {
    match mentions.iter_mut().find(|(at, _)| *at == bucket) {
        Some((_, count)) => *count = count.saturating_add(1),
        None => mentions.push((bucket, 1)),
    }
}

/// The counters of one bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counted {
    /// Contacts in answers.
    pub(super) named: u64,
    /// Live contacts.
    pub(super) alive: u64,
    /// Dead contacts.
    pub(super) dead: u64,
}

/// The sum over all routing tables.
#[derive(Debug)]
pub(super) struct Tally(Box<[Counted; BUCKETS]>);

impl Tally {
    pub(super) fn new() -> Self {
        Self(Box::new([Counted::default(); BUCKETS]))
    }

    /// Counts a contact in an answer.
    pub(super) fn named(&mut self, bucket: u8) {
        self.0[usize::from(bucket)].named += 1;
    }

    /// Counts a contact whose state is known, `many` times.
    pub(super) fn count(&mut self, bucket: u8, alive: bool, many: u32) {
        let counted = &mut self.0[usize::from(bucket)];
        match alive {
            true => counted.alive += u64::from(many),
            false => counted.dead += u64::from(many),
        }
    }

    /// Adds the counters of a contact whose state is now known.
    pub(super) fn settle(&mut self, mentions: Mentions, alive: bool) {
        for (bucket, many) in mentions {
            self.count(bucket, alive, many);
        }
    }

    /// The buckets with contacts, the most distant first.
    pub(super) fn buckets(&self) -> impl Iterator<Item = (u32, Counted)> {
        let all = (0..).zip(self.0.iter().copied());
        all.filter(|(_, counted)| counted.named > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contact_is_counted_once_its_state_is_known() {
        let (mut tally, mut mentions) = (Tally::new(), Mentions::new());
        for bucket in [3, 0, 3, 3] {
            tally.named(bucket);
            note(&mut mentions, bucket);
        }
        assert!(
            tally
                .buckets()
                .all(|(_, counted)| counted.alive + counted.dead == 0)
        );
        tally.settle(mentions, false);
        tally.named(3);
        tally.count(3, true, 1);
        let counted = |named, alive, dead| Counted { named, alive, dead };
        let buckets: Vec<_> = tally.buckets().collect();
        assert_eq!(buckets, [(0, counted(1, 0, 1)), (3, counted(4, 1, 3))]);
    }
}
