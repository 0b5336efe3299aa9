//! What a finished read returns, and which holders it repairs.

use alloc::vec::Vec;

use super::{FindValueTask, peer_id};
use crate::interface::outcome;
use crate::limits::source::Source;
use crate::lookup::Lookup;
use crate::task::QueryEnd;
use crate::{Address, Contact, Kind, QueryError, Read, Record};

/// The most records that one read sends to holders of older versions.
const MAX_REPAIRS: usize = 8;

/// The newest version of a record, and the holders that have sent an older version.
#[derive(Debug)]
pub(crate) struct ReadRepair<A> {
    pub(crate) record: Record,
    pub(crate) peers: Vec<Contact<A>>,
    /// Whether this node is one of these holders.
    pub(crate) is_local: bool,
    /// The subnet whose quota the local replica uses: the first that has sent the newest version.
    pub(crate) source: Source,
    /// The version of the local store, if it is a swap that the record has overruled.
    pub(crate) overruled: Option<u64>,
}

impl<A: Address> FindValueTask<A> {
    /// The newest versions of which holders have sent older versions.
    pub(crate) fn repairs(&self) -> impl Iterator<Item = ReadRepair<A>> {
        let has_versions = matches!(self.read, Read::Quorum | Read::AtLeast(_) | Read::All)
            && self.request.kind != Kind::Immutable;
        let limit = if has_versions { MAX_REPAIRS } else { 0 };
        self.versions
            .outdated()
            .take(limit)
            .map(|(record, sender, stale)| {
                let sender = self.holders.get(sender).or_else(|| self.holders.last());
                let sender = sender.and_then(|holder| holder.contact.as_ref());
                let holders = self.holders.iter().enumerate();
                let mut stale = holders.filter(|(index, _)| stale.contains(*index));
                let peers = stale
                    .clone()
                    .filter_map(|(_, holder)| holder.contact.clone());
                let local = self.holders.iter().find(|holder| holder.contact.is_none());
                let overruled = local.filter(|_| self.versions.is_overruled());
                ReadRepair {
                    overruled: overruled.map(|local| local.version.max(record.version())),
                    record: record.clone(),
                    peers: peers.collect(),
                    source: sender.map_or(Source::UNKNOWN, Source::passed_on_by),
                    is_local: stale.any(|(_, holder)| holder.contact.is_none()),
                }
            })
    }

    pub(super) fn result(
        &self,
        lookup: &Lookup<A>,
        end: &QueryEnd,
    ) -> Result<outcome::Found<A>, QueryError> {
        if self.versions.is_empty() && self.is_undecided(lookup) {
            return Err(QueryError::Undecided);
        }
        if self.holders.is_empty() && self.is_damaged() && self.read != Read::CountReplicas {
            return Err(QueryError::Damaged);
        }
        if self.holders.is_empty() && self.answers.is_empty() && self.policy.holder_id.is_none() {
            return Err(end.error);
        }

        let kind = self.request.kind;
        let shortfall = if kind == Kind::Immutable && !self.versions.is_empty() {
            None
        } else {
            self.shortfall(lookup)
        };
        let is_complete = shortfall.is_none()
            && self.is_complete(lookup)
            && !self.may_have_missed_a_write(lookup)
            && !end.stats.timed_out;

        let closest = lookup.known_peers().take(self.policy.k).collect();
        if shortfall.is_none() && self.has_found_dropped_pair() {
            return Ok(outcome::Found {
                records: Vec::new(),
                withdrawals: Vec::new(),
                holders: Vec::new(),
                closest,
                is_complete,
                next: None,
                is_spreading: false,
                shortfall,
            });
        }

        // The caller keeps only the first providers, which one subnet must not be able to choose.
        let records = match self.read {
            Read::Providers(wanted) if wanted < usize::MAX => self.versions.records_by_trust(),
            _ => self.versions.records().collect(),
        };
        let next = self.end_of_page(lookup);
        let is_covered = |record: &&Record| next.is_none_or(|next| record.subkey() <= next);
        let is_withdrawn = |record: &Record| kind.has_subkeys() && !record.is_live(self.policy.now);
        let records = records.into_iter().filter(is_covered).cloned();
        let (withdrawals, records) = records.partition(is_withdrawn);
        Ok(outcome::Found {
            records,
            withdrawals,
            holders: self.holders.clone(),
            closest,
            is_complete,
            next,
            is_spreading: self.policy.network.has_roster && self.is_spreading(lookup),
            shortfall,
        })
    }

    /// Whether only nodes without a vote have the pair, and its tombstone may have been dropped.
    fn has_found_dropped_pair(&self) -> bool {
        let Some(named) = &self.voters.named else {
            return false;
        };
        let has_vote = |holder| named.has_vote(peer_id(holder));
        let mut records = self.versions.records();
        records.any(|record| record.kind() == Kind::KeyValue && named.predates_drop(record))
            && !self.holders.iter().any(has_vote)
    }

    /// Whether each subkey of a successful write was found, if the query has ended by itself.
    fn is_complete(&self, lookup: &Lookup<A>) -> bool {
        // Such a quorum has sent all its pages, so the read need not have waited for other holders.
        let has_quorum = self.read == Read::Quorum
            && self.policy.quorum.is_none()
            && self.has_quorum_of_holders(lookup);

        let needed = self
            .policy
            .quorums()
            .read
            .min(self.holders.len())
            .max(self.unfinished.len().min(1));
        !self.has_overflow()
            && !self.has_reached_limit()
            && (has_quorum || self.finished_holders().count() >= needed)
    }

    /// Whether a write may have succeeded at nodes that have all failed during this read: these are
    /// more than half of the k closest nodes, and too few holders have answered.
    fn may_have_missed_a_write(&self, lookup: &Lookup<A>) -> bool {
        if !self.request.kind.has_subkeys()
            || self.finished_holders().count() >= self.policy.quorums().read
        {
            return false;
        }
        let answered = lookup.results().map(|contact| contact.id);
        let mut closest = Vec::from_iter(
            answered
                .chain(self.policy.holder_id)
                .chain(self.failed.iter().copied()),
        );
        closest.sort_unstable_by_key(|id| id.distance(self.request.key));
        closest.dedup();
        closest.truncate(self.policy.k);
        let failed = closest.iter().filter(|id| self.failed.contains(id));
        2 * failed.count() > closest.len()
    }
}
