//! Digest reads, as in Cassandra: one holder sends its records, and the other holders of the quorum
//! send only digests. So a read transfers and verifies each distinct record once.
//!
//! A digest is an unproven claim. An answer with digests counts only once this node has verified
//! the records that have these digests. If no request in flight is likely to bring them, the read
//! *fetches* them from the holder that has made the claim.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::lookup::Lookup;
use crate::protocol::message::{Coverage, Found, Want};
use crate::task::InvalidResponse;
use crate::{Address, Contact, NodeId, Record, Subkey};

/// The most bytes of records that are kept for comparison: those of a whole list. Further records are
/// fetched from each holder.
const MAX_KNOWN_BYTES: usize = super::versions::MAX_BYTES;

type Digest = [u8; 32];

/// The answer of a peer to FIND_VALUE.
#[derive(Debug)]
pub(super) struct Answer<A> {
    pub(super) from: Contact<A>,
    pub(super) found: Vec<Found>,
    pub(super) next: Option<Subkey>,
    pub(super) coverage: Coverage,
}

/// A request for records that is in flight.
#[derive(Debug)]
struct Fetch {
    /// The digest that the peer has claimed; `None` if it was not asked for the digests of this page.
    claim: Option<Digest>,
    is_late: bool,
}

/// The digests of one read. Its collections have at most one entry for each request.
#[derive(Debug)]
pub(super) struct Digests<A> {
    /// False if each holder is asked for its records. A read falls back to that after a claim has
    /// proved empty, so that faulty holders cannot delay it one after another.
    is_enabled: bool,
    known: BTreeMap<Digest, Record>,
    known_bytes: usize,
    /// The greatest verified version, if the key has one record. Older versions are not fetched,
    /// unless they break its condition.
    newest: u64,
    /// Peers that were asked for digests, and have not answered.
    asked: BTreeSet<NodeId>,
    fetches: BTreeMap<NodeId, Fetch>,
    /// Answers that have not been counted yet.
    answers: Vec<Answer<A>>,
}

impl<A: Address> Digests<A> {
    pub(super) const fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            known: BTreeMap::new(),
            known_bytes: 0,
            newest: 0,
            asked: BTreeSet::new(),
            fetches: BTreeMap::new(),
            answers: Vec::new(),
        }
    }

    /// Chooses the form of the first request to a peer.
    pub(super) fn ask(&mut self, peer: NodeId, lookup: &Lookup<A>) -> Want {
        let is_first = self.known.is_empty() && self.promising_fetches(lookup).next().is_none();
        self.ask_for_page(peer, is_first)
    }

    /// Chooses the form of the request for a page. The peer that `is_first` sends the records.
    pub(super) fn ask_for_page(&mut self, peer: NodeId, is_first: bool) -> Want {
        if !self.is_enabled {
            return Want::Record;
        }
        if is_first {
            self.add_fetch(peer, None);
            return Want::Record;
        }

        self.asked.insert(peer);
        Want::Digest
    }

    /// The next holder that has to be asked for the records that it has claimed.
    pub(super) fn next_fetch(&mut self, lookup: &Lookup<A>) -> Option<Contact<A>> {
        let is_expected = |digest| {
            let mut fetches = self.promising_fetches(lookup);
            self.is_enabled && fetches.any(|fetch| fetch.claim.is_none_or(|claim| claim == digest))
        };
        let (index, digest) = self
            .answers
            .iter()
            .enumerate()
            .find_map(|(index, answer)| {
                let digest = self.missing_digest(answer)?;
                (!is_expected(digest)).then_some((index, digest))
            })?;

        let holder = self.answers.remove(index).from;
        self.add_fetch(holder.id, Some(digest));
        Some(holder)
    }

    fn add_fetch(&mut self, peer: NodeId, claim: Option<Digest>) {
        let is_late = false;
        self.fetches.insert(peer, Fetch { claim, is_late });
    }

    /// The fetches that are likely to bring records soon.
    fn promising_fetches(&self, lookup: &Lookup<A>) -> impl Iterator<Item = &Fetch> {
        self.fetches.iter().filter_map(|(&peer, fetch)| {
            let is_holder = fetch.claim.is_some() || lookup.is_among_closest(peer);
            (is_holder && !fetch.is_late).then_some(fetch)
        })
    }

    /// Takes an answer whose records belong to the key. [`pop`](Self::pop) returns the answer when
    /// it counts.
    pub(super) fn push(&mut self, answer: Answer<A>) -> Result<(), InvalidResponse> {
        let is_digest = |found: &Found| matches!(found, Found::Digest { .. });
        let may_send_digests = self.asked.remove(&answer.from.id);
        if !may_send_digests && answer.found.iter().any(is_digest) {
            return Err(InvalidResponse);
        }

        self.remember(&answer.found);
        self.on_ended(answer.from.id);
        self.answers.push(answer);
        Ok(())
    }

    /// Keeps verified records for comparison with digests.
    pub(super) fn remember(&mut self, found: &[Found]) {
        if !self.is_enabled && self.asked.is_empty() {
            return;
        }

        for found in found {
            let Found::Record(record) = found else {
                continue;
            };
            // A smaller version can win against a marker.
            if record.kind().has_one_version() && record.expiry() <= record.valid_until() {
                let needed = record
                    .condition()
                    .map_or_else(|| record.version(), |expected| expected + 1);
                self.newest = self.newest.max(needed);
            }
            if self.known_bytes < MAX_KNOWN_BYTES {
                self.known.entry(record.digest()).or_insert_with(|| {
                    self.known_bytes += record.as_bytes().len();
                    record.clone()
                });
            }
        }
    }

    /// The next answer that counts, with records in place of its digests. Only the digest of an
    /// outdated version remains.
    pub(super) fn pop(&mut self) -> Option<Answer<A>> {
        let mut answers = self.answers.iter();
        let index = answers.position(|answer| self.missing_digest(answer).is_none())?;

        let mut answer = self.answers.remove(index);
        for found in &mut answer.found {
            if let Found::Digest { digest, .. } = found
                && let Some(record) = self.known.get(digest)
            {
                *found = Found::Record(record.clone());
            }
        }
        Some(answer)
    }

    /// The first digest in an answer whose record the read needs, and lacks.
    fn missing_digest(&self, answer: &Answer<A>) -> Option<Digest> {
        answer.found.iter().find_map(|found| match *found {
            Found::Digest { version, digest }
                if version >= self.newest && !self.known.contains_key(&digest) =>
            {
                Some(digest)
            }
            Found::Digest { .. } | Found::Record(_) => None,
        })
    }

    pub(super) fn on_late(&mut self, peer: NodeId) {
        if let Some(fetch) = self.fetches.get_mut(&peer) {
            fetch.is_late = true;
            self.is_enabled &= fetch.claim.is_none();
        }
    }

    /// The request to a peer has ended, or was not sent.
    pub(super) fn on_ended(&mut self, peer: NodeId) {
        self.asked.remove(&peer);
        if let Some(claim) = self.fetches.remove(&peer).and_then(|fetch| fetch.claim) {
            self.is_enabled &= self.known.contains_key(&claim);
        }
    }

    pub(super) fn is_fetching_from(&self, peer: NodeId) -> bool {
        self.fetches.contains_key(&peer)
    }

    /// The peers whose claims are likely to be proven soon.
    pub(super) fn timely_claims(&self) -> impl Iterator<Item = NodeId> {
        let fetches = self.fetches.iter();
        let timely = fetches.filter(|(_, fetch)| fetch.claim.is_some() && !fetch.is_late);
        let waiting = self.answers.iter().map(|answer| answer.from.id);
        timely.map(|(&peer, _)| peer).chain(waiting)
    }

    /// The number of peers that have claimed records which the read lacks.
    pub(super) fn claims(&self) -> usize {
        let fetches = self.fetches.values().filter(|fetch| fetch.claim.is_some());
        self.answers.len() + fetches.count()
    }
}

#[cfg(test)]
mod tests;
