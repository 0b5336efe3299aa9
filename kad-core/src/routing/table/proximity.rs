//! Proximity: in far buckets, faster contacts replace slower ones.
//!
//! All contacts of a far bucket serve a lookup equally well, but one that answers in 10 ms serves
//! it sooner than one that takes 200. Round trips come from requests that are sent anyway. A
//! contact that answers in at most three quarters of the time of another one, whose full bucket it
//! belongs to, replaces it immediately; the slower one becomes a replacement.
//!
//! # Limits
//!
//! An attacker with fast machines near this node could fill its far buckets, so:
//!
//! - **Protected contacts.** Only a share of a bucket is open to proximity
//!   ([`TableConfig::proximity_share`](super::TableConfig::proximity_share), half by default). When
//!   proximity replaces the first contact of a bucket, all others there are protected. Protected
//!   contacts are replaced, the slowest first, only while there are more of them than the rest of
//!   the bucket holds. After that, they leave only by failing. Contacts that entered by proximity
//!   are not protected, and later ones are only while there are fewer protected contacts than that.
//!   So in a bucket that was full of honest contacts that stay, an attacker cannot replace this
//!   share.
//! - **Subnets.** Their limits apply before this rule.
//! - **The neighbourhood**, and as many contacts beyond it, are not changed: there the closest
//!   nodes count, and the result must not depend on the position of this node in the network.
//! - **Gaps.** The only contact of a subrange of the bucket is not replaced by one of another
//!   subrange (`gap_filling.rs`), and that rule uses the same share.
//! - **Measurements.** Contacts without a round trip neither replace nor are replaced, and
//!   replacements keep their smoothed round trip, so that one fast response does not swap the same
//!   two contacts again and again.

use super::{RoutingTable, TableEntry};
use crate::Address;

/// A contact is faster if its round trip is at most three quarters of the other one: smoothed round
/// trips of one path vary by less than a quarter.
const FASTER_RATIO: (u64, u64) = (3, 4);

/// Twice the neighbourhood must be closer than a bucket that chooses by proximity, because
/// estimates of where the neighbourhood ends vary from node to node.
const EXEMPT_NEIGHBOURHOODS: usize = 2;

impl<A: Address> RoutingTable<A> {
    /// The position in its full bucket of the slowest contact that a faster new one may replace.
    pub(super) fn replaced_by_faster(&self, index: u32, newcomer: &TableEntry<A>) -> Option<usize> {
        let rtt = newcomer.rtt()?;
        if !self.is_open(index) {
            return None;
        }
        let is_replaceable = self.is_replaceable(index);
        let (numerator, denominator) = FASTER_RATIO;
        let bucket = self.live.bucket(index).iter().enumerate();
        let slower = bucket.filter_map(|(position, entry)| {
            let other = entry.rtt().filter(|_| is_replaceable(entry))?;
            let slower = u64::from(rtt) * denominator <= u64::from(other) * numerator;
            (slower && !self.leaves_a_gap(index, entry, newcomer.contact.id))
                .then_some((other, position))
        });
        slower.max().map(|(_, position)| position)
    }

    /// Whether a contact of this bucket may be replaced by a faster one, or by one of another
    /// subrange.
    pub(super) fn is_replaceable(&self, index: u32) -> impl Fn(&TableEntry<A>) -> bool {
        let protected = self.protected(index);
        // A bucket has no protected contacts until its first replacement, which marks all of its
        // contacts as protected.
        let begun = protected > 0;
        let would_have = if begun {
            protected
        } else {
            self.bucket_len(index)
        };
        let spare = would_have > self.config.min_protected();
        move |entry| spare || begun && !entry.is_protected()
    }

    /// A contact of this bucket is replaced by one that is faster or of another subrange. At the
    /// first time all contacts there become protected.
    pub(super) fn begin_protection(&mut self, index: u32) {
        if self.protected(index) == 0 {
            let bucket = self.live.bucket_mut(index);
            bucket
                .iter_mut()
                .for_each(|entry| entry.set_protected(true));
        }
    }

    /// Whether a contact that enters a bucket is protected.
    pub(super) fn protects_newcomers(&self, index: u32) -> bool {
        (1..self.config.min_protected()).contains(&self.protected(index))
    }

    fn protected(&self, index: u32) -> usize {
        let bucket = self.live.bucket(index).iter();
        bucket.filter(|entry| entry.is_protected()).count()
    }

    /// Whether a bucket has a share that is open to proximity. It must be far enough from the
    /// neighbourhood.
    pub(super) fn is_open(&self, index: u32) -> bool {
        let kept = self.config.bucket_size.max(self.config.neighbourhood);
        self.config.proximity_share > 0
            && self.in_closer_buckets(index) >= kept.saturating_mul(EXEMPT_NEIGHBOURHOODS)
    }
}
