//! Which records a node refuses before its store is asked.
//!
//! A peer can send any valid record to any node. This node refuses a record if
//!
//! - it stores nothing for others ([`Config::stores`](crate::Config::stores));
//! - it is **not near** the key. Otherwise a peer could fill the disks of all nodes with records of one part of the key
//!   space, which no lookup would find;
//! - the record has **too many new versions** (`write_limits.rs`).
//!
//! # Not near
//!
//! Lookups of writers differ a little, and a record may be for a node that becomes a holder because another one left.
//! So a node refuses a record only if eight times k nodes are expected to be nearer, in the smallest network that is
//! likely, and if it also knows k live contacts that are nearer. By the first rule no network of fewer than 8 k nodes
//! refuses anything, and neither does a node that has not measured the network; an estimate from this node's
//! neighbourhood does not count, because Sybil nodes could distort it. By the second rule a network that has shrunk
//! since it was measured keeps its holders.
//!
//! Writers that defend a key against Sybil nodes store at nodes up to the distance at which *they* expect k nodes
//! (`density/region.rs`). Such a record is refused only if the smallest likely network of this node is eight times the
//! likely one of the writer.
//!
//! A node that is not near any more and holds an older version does not get the newer one. No lookup of the record asks
//! this node.

use alloc::vec::Vec;

use super::Kademlia;
use crate::{Address, Instant, Key, Kind, NetworkSize, NodeId, Now, Slot, StoreEntry, Verdict};

/// A node is not near a key if 8 times k nodes are expected to be nearer.
const NOT_NEAR_FACTOR: u64 = 8;

/// And at least 64, because with a small k chance alone explains holders that far away.
const NOT_NEAR_MIN_RANK: u64 = 64;

/// New versions of one signed record that peers may store here in a burst: enough for a few concurrent writers with
/// retries.
const REWRITE_BURST: usize = 16;

impl<A: Address> Kademlia<A> {
    /// Why each entry is refused before the store is asked, and the slots of the other ones in their order.
    pub(super) fn check_admission(
        &mut self,
        now: Now,
        entries: &[StoreEntry],
    ) -> (Vec<Option<Verdict>>, Vec<Slot>) {
        let least = self.least_network_size();
        let mut admitted: Vec<Slot> = Vec::with_capacity(entries.len());
        let mut verdicts = Vec::with_capacity(entries.len());
        for entry in entries {
            let verdict = match &entry.record {
                Err(error) => Some(Verdict::Refused(*error)),
                Ok(_) if !self.config.stores => Some(Verdict::StoresNothing),
                Ok(record) if self.is_nowhere_near(record.key(), least) => Some(Verdict::NotNear),
                Ok(record) => {
                    let slot = record.slot();
                    // All records of one message are stored together.
                    let before = admitted.iter().filter(|other| **other == slot).count();
                    if self.room_for(&slot, now.monotonic) <= before {
                        Some(Verdict::RateLimited)
                    } else {
                        admitted.push(slot);
                        None
                    }
                }
            };
            verdicts.push(verdict);
        }
        (verdicts, admitted)
    }

    /// Why an offered value is refused before the store is asked.
    pub(super) fn refuse_offer(&mut self, key: Key) -> Option<Verdict> {
        let least = self.least_network_size();
        match self.config.stores {
            false => Some(Verdict::StoresNothing),
            true => self.is_nowhere_near(key, least).then_some(Verdict::NotNear),
        }
    }

    /// The fewest nodes that the network is likely to have; `None` before it was measured.
    fn least_network_size(&self) -> Option<NetworkSize> {
        let measured = self
            .network_size()
            .filter(|network_size| network_size.samples > 0);
        measured.map(|network_size| NetworkSize {
            nodes: network_size.low,
            ..network_size
        })
    }

    /// This node's id, if this node stores for others.
    pub(super) fn holder(&self) -> Option<NodeId> {
        (self.config.stores && !self.client_mode).then(|| self.local_id())
    }

    fn is_nowhere_near(&mut self, key: Key, least: Option<NetworkSize>) -> bool {
        let own = self.local_id().distance(key);
        let k = self.config.k;
        let far = NOT_NEAR_FACTOR.saturating_mul(k as u64).max(NOT_NEAR_MIN_RANK);
        if least.is_none_or(|network_size| network_size.rank(own) <= far) {
            return false;
        }
        let nearest = self.table.closest(key, k.saturating_mul(2), &mut self.scratch);
        let nearer = nearest.take_while(|entry| entry.contact.id.distance(key) < own);
        nearer.filter(|entry| entry.failures == 0).take(k).count() == k
    }

    fn room_for(&self, slot: &Slot, now: Instant) -> usize {
        let (burst, every) = (REWRITE_BURST, self.config.tuning.rewrite_every);
        self.write_limits.available(slot, now, burst, every)
    }

    /// Counts the new versions that the store has accepted, in the order of the slots. Immutable values have one
    /// version, and any number of peers may extend their lifetime.
    pub(super) fn note_versions(&mut self, now: Now, slots: &[Slot], judged: &[Verdict]) {
        let (burst, every) = (REWRITE_BURST, self.config.tuning.rewrite_every);
        for (slot, verdict) in slots.iter().zip(judged) {
            if *verdict == Verdict::Stored && slot.kind != Kind::Immutable {
                self.write_limits.record(*slot, now.monotonic, burst, every);
            }
        }
    }

    /// Counts the results of one STORE.
    pub(super) fn count_verdicts(&mut self, verdicts: &[Verdict]) {
        for verdict in verdicts {
            if verdict.is_acknowledgement() {
                self.stats.records_stored += 1;
            } else if *verdict != Verdict::Wanted {
                self.stats.records_refused += 1;
                self.stats.refused.count(*verdict);
            }
        }
    }
}
