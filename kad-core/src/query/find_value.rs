//! Reading: FIND_VALUE at the nodes on the way to a key, until there are enough results.

mod versions;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use self::versions::{HolderSet, Versions};
use crate::limits::source::Source;
use crate::lookup::{Lookup, Step};
use crate::protocol::message::{FindValue, Found, MAX_RECORDS, Request, Response, Want};
use crate::query::outcome::{self, Holder};
use crate::query::task::{
    InvalidResponse, LocalOp, LookupUpdate, QueryAction, QueryEnd, QueryTask,
};
use crate::replication::holders;
use crate::routing::density::SybilDefence;
use crate::{
    Address, Contact, Event, Kind, NetworkKind, NodeId, Read, Record, StoreOp, StoreReply, Subkey,
};

/// The most holders that a read reports; enough for the k closest and those that were asked on the
/// way.
const MAX_HOLDERS: usize = HolderSet::CAPACITY;

/// The most further pages that one holder is asked for.
const MAX_PAGES: usize = 16;

/// Pages with this many bytes of records hold only a few subkeys, so they have a limit of their own,
/// with which a read gets 16 MiB.
const LARGE_PAGE_BYTES: usize = 64 * 1024;
const MAX_LARGE_PAGES: usize = 256;

/// Nodes that the Sybil defence asks for a record concurrently: the first is likely to have it.
const DEFENCE_PARALLELISM: usize = 3;

/// The most records that one read sends to holders of older versions.
const MAX_REPAIRS: usize = 8;

/// Subnets of holders that contribute to a list of providers, so that a single holder cannot
/// choose all of it.
const PROVIDER_SOURCES: usize = 3;

/// The node that reads for its application.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReadPolicy {
    /// This node's id, if this node stores for others: only then its own replica counts for a
    /// quorum.
    pub(crate) holder_id: Option<NodeId>,
    /// The number of nodes that are asked if the first k have no record, or have refused records.
    pub(crate) reach: usize,
    /// The holders of which at least one has each successful write.
    pub(crate) quorum: usize,
    pub(crate) k: usize,
    pub(crate) kind: NetworkKind,
}

/// The newest version of a record, and the holders that have sent an older version.
#[derive(Debug)]
pub(crate) struct ReadRepair<A> {
    pub(crate) record: Record,
    pub(crate) peers: Vec<Contact<A>>,
    /// Whether this node is one of these holders.
    pub(crate) is_local: bool,
}

#[derive(Debug)]
pub(crate) struct FindValueTask<A> {
    request: FindValue,
    read: Read,
    policy: ReadPolicy,
    for_application: bool,
    /// Whether the read has continued beyond the first k nodes, which were not a Sybil cluster.
    is_widened: bool,
    local: LocalOp,
    /// The next page of the local store; `None` for the first page.
    local_page: Option<Page>,
    versions: Versions,
    holders: Vec<Holder<A>>,
    /// Holders that have more subkeys, and the next page of each.
    pages: Vec<(Contact<A>, Page)>,
    /// Holders that were asked for a further page.
    reading: Vec<(NodeId, Page)>,
    /// Holders that have not sent their last page; `None` is this node.
    unfinished: BTreeSet<Option<NodeId>>,
    /// Peers whose requests have failed, at most [`MAX_HOLDERS`].
    failed: BTreeSet<NodeId>,
    /// Whether a response lacked records of the key.
    is_partial: bool,
    defence: SybilDefence,
    /// Nodes that were asked since the closest were found to be a Sybil cluster, including the
    /// cluster: at most k for the key and for each part of the result radius.
    asked: Vec<NodeId>,
}

/// A further page of a holder's records.
#[derive(Debug, Clone, Copy)]
struct Page {
    /// The subkey after which it begins.
    after: Subkey,
    /// The pages that the holder has sent before, by their size.
    small_pages: usize,
    large_pages: usize,
}

impl<A: Address> FindValueTask<A> {
    /// A read for the node itself.
    pub(crate) fn new(request: FindValue, read: Read, defence: SybilDefence) -> Self {
        Self {
            request,
            read,
            policy: ReadPolicy::default(),
            for_application: false,
            is_widened: false,
            local: LocalOp::NotStarted,
            local_page: None,
            versions: Versions::default(),
            holders: Vec::new(),
            pages: Vec::new(),
            reading: Vec::new(),
            unfinished: BTreeSet::new(),
            failed: BTreeSet::new(),
            is_partial: false,
            defence,
            asked: Vec::new(),
        }
    }

    /// Makes it a read for the application.
    pub(crate) fn for_application(self, policy: ReadPolicy) -> Self {
        Self {
            policy,
            for_application: true,
            ..self
        }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.read == Read::Large
    }

    /// A part of the result radius is known: the nodes in it are asked too, a few at a time.
    fn ask_part(&mut self, lookup: &Lookup<A>, idle: bool) -> QueryAction<A> {
        let wanted = |contact: &Contact<A>| {
            self.defence.is_extra_holder(contact.id) && !self.asked.contains(&contact.id)
        };
        match lookup.results().find(wanted) {
            Some(contact) if idle || !self.asked.len().is_multiple_of(DEFENCE_PARALLELISM) => {
                self.asked.push(contact.id);
                QueryAction::Ask(contact, Request::FindValue(self.request))
            }
            None if idle => QueryAction::probe_next_part(&mut self.defence),
            Some(_) | None => QueryAction::Wait,
        }
    }

    /// Whether an abandoned response may still come, to the first request or to one for a further
    /// page.
    fn is_response_overdue(&self, lookup: &Lookup<A>) -> bool {
        lookup.is_response_overdue() || !self.reading.is_empty()
    }

    /// Whether a late response may change the outcome. If a quorum was not reached, the records
    /// found are enough: in a network of fewer nodes, each read would otherwise wait for dead ones.
    fn wants_late_answers(&self) -> bool {
        match self.read {
            Read::First | Read::Large | Read::Quorum(_) => {
                self.versions.is_empty() || !self.reading.is_empty()
            }
            Read::Providers(_) | Read::CountReplicas => !self.has_enough_subkeys(),
        }
    }

    fn has_enough_subkeys(&self) -> bool {
        // Providers that withdrew do not count.
        let live = self
            .versions
            .records()
            .filter(|record| !record.is_tombstone());
        self.versions.is_full()
            || matches!(self.read, Read::Providers(wanted) if live.count() >= wanted)
    }

    /// Whether nodes beyond the first k may hold subkeys that these have refused.
    fn has_overflow(&self) -> bool {
        self.is_partial && self.request.kind.has_subkeys()
    }

    /// Whether records may be at nodes beyond the first k.
    fn may_be_elsewhere(&self) -> bool {
        if self.is_partial {
            self.has_overflow()
        } else {
            self.holders.is_empty()
        }
    }

    /// The holders that have sent all their pages.
    fn finished_holders(&self) -> impl Iterator<Item = &Holder<A>> {
        let holders = self.holders.iter();
        holders.filter(|holder| !self.unfinished.contains(&peer_id(holder)))
    }

    /// Whether each subkey of a successful write was found, if the query has ended by itself.
    fn is_complete(&self) -> bool {
        let needed = self
            .policy
            .quorum
            .min(self.holders.len())
            .max(self.unfinished.len().min(1));
        !self.is_partial && !self.has_enough_subkeys() && self.finished_holders().count() >= needed
    }

    /// Whether a write may have succeeded at nodes that have all failed during this read: these are
    /// more than half of the k closest nodes, and too few holders have answered.
    fn may_have_missed_a_write(&self, lookup: Option<&Lookup<A>>) -> bool {
        if !self.request.kind.has_subkeys() || self.finished_holders().count() >= self.policy.quorum
        {
            return false;
        }
        let answered = lookup
            .into_iter()
            .flat_map(Lookup::results)
            .map(|contact| contact.id);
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

    fn has_enough_holders(&self, lookup: &Lookup<A>) -> bool {
        match self.read {
            Read::First | Read::Large => !self.versions.is_empty(),
            Read::Quorum(quorum) if self.holders.len() < quorum || self.has_overflow() => false,
            // Writes reach the k closest, so only these reliably have the newest version.
            Read::Quorum(quorum) => {
                let is_among_closest = |holder: &&Holder<A>| {
                    let id = peer_id(holder).or(self.policy.holder_id);
                    id.is_some_and(|id| lookup.is_among_closest(id))
                };
                let closest = || self.finished_holders().filter(is_among_closest);
                let peers = closest().filter_map(|holder| holder.contact.as_ref());
                let local = closest().filter(|holder| holder.contact.is_none());
                holders::count(peers, self.policy.kind) + local.count() >= quorum
            }
            Read::Providers(_) => {
                let source = |holder: &Holder<A>| holder.contact.as_ref().map(Source::of);
                self.has_enough_subkeys()
                    && self
                        .holders
                        .iter()
                        .map(source)
                        .collect::<BTreeSet<_>>()
                        .len()
                        >= PROVIDER_SOURCES
            }
            Read::CountReplicas => false,
        }
    }

    /// Takes the records of a holder; `None` is the local store.
    pub(super) fn on_values(
        &mut self,
        from: Option<&Contact<A>>,
        found: Vec<Found>,
        next: Option<Subkey>,
    ) -> Result<(), InvalidResponse> {
        let FindValue {
            key, kind, want, ..
        } = self.request;
        let matches = |found: &Found| match found {
            Found::Record(record) => {
                want == Want::Record && record.key() == key && record.kind() == kind
            }
            Found::Digest { .. } => want == Want::Digest,
        };
        let limit = if kind.has_subkeys() { MAX_RECORDS } else { 1 };
        if found.len() > limit || !found.iter().all(matches) {
            return Err(InvalidResponse);
        }
        let is_empty = found.is_empty();
        let last = found.last().and_then(|found| match found {
            Found::Record(record) => Some(record.subkey()),
            Found::Digest { .. } => None,
        });
        let mut bytes = 0;
        for found in found {
            let holder = self.add_holder(from, &found);
            if let Found::Record(record) = found {
                bytes += record.as_bytes().len();
                let position = self.request.page_position(record.subkey());
                self.versions.add(position, record, holder);
            }
        }
        let id = from.map(|from| from.id);
        let page = match id {
            Some(id) => {
                let index = self.reading.iter().position(|(holder, _)| *holder == id);
                index.map(|index| self.reading.swap_remove(index).1)
            }
            None => self.local_page.take(),
        };
        self.unfinished.remove(&id);
        // A page may be empty because all of its records have expired.
        let has_records = kind.has_subkeys() && (is_empty || last.is_some());
        let Some(after) = next.filter(|next| has_records && self.has_next_page(page, last, *next))
        else {
            return Ok(());
        };
        self.unfinished.insert(id);
        let is_large = bytes >= LARGE_PAGE_BYTES;
        let page = Page {
            after,
            small_pages: page.map_or(0, |page| page.small_pages) + usize::from(!is_large),
            large_pages: page.map_or(0, |page| page.large_pages) + usize::from(is_large),
        };
        if page.small_pages <= MAX_PAGES && page.large_pages <= MAX_LARGE_PAGES {
            match from {
                Some(from) => self.pages.push((from.clone(), page)),
                None => self.local_page = Some(page),
            }
        }
        Ok(())
    }

    /// Whether another page follows. The pages of a holder end where the first one began, and each
    /// must make progress, or they would never end.
    fn has_next_page(&self, page: Option<Page>, last: Option<Subkey>, next: Subkey) -> bool {
        let after = page.map(|page| page.after);
        let asked = self.request_for(page);
        let is_behind_last =
            last.is_none_or(|last| asked.page_position(next) >= asked.page_position(last));
        let position = |subkey| self.request.page_position(subkey);
        let is_further = after.is_none_or(|after| position(next) > position(after));
        is_behind_last && is_further && self.request.after != Some(next)
    }

    /// Returns the index of a holder; `None` if the list is full.
    fn add_holder(&mut self, from: Option<&Contact<A>>, found: &Found) -> Option<usize> {
        let id = from.map(|from| from.id);
        let known = self.holders.iter().position(|holder| peer_id(holder) == id);
        if known.is_some() || self.holders.len() == MAX_HOLDERS {
            return known;
        }
        let (version, digest) = match found {
            Found::Record(record) => (record.version(), record.digest()),
            Found::Digest { version, digest } => (*version, *digest),
        };
        let contact = from.cloned();
        self.holders.push(Holder {
            contact,
            version,
            digest,
        });
        Some(self.holders.len() - 1)
    }

    /// The newest versions of which holders have sent older versions.
    pub(crate) fn repairs(&self) -> impl Iterator<Item = ReadRepair<A>> {
        let has_versions =
            matches!(self.read, Read::Quorum(_)) && self.request.kind != Kind::Immutable;
        let limit = if has_versions { MAX_REPAIRS } else { 0 };
        self.versions.outdated().take(limit).map(|(record, stale)| {
            let holders = self.holders.iter().enumerate();
            let mut stale = holders.filter(|(index, _)| stale.contains(*index));
            let peers = stale
                .clone()
                .filter_map(|(_, holder)| holder.contact.clone());
            ReadRepair {
                record: record.clone(),
                peers: peers.collect(),
                is_local: stale.any(|(_, holder)| holder.contact.is_none()),
            }
        })
    }

    /// The request for a page; `None` for the first page.
    fn request_for(&self, page: Option<Page>) -> FindValue {
        FindValue {
            after: page.map(|page| page.after).or(self.request.after),
            ..self.request
        }
    }

    /// The peer that reported the latest replica.
    pub(super) fn last_holder(&self) -> Option<NodeId> {
        peer_id(self.holders.last()?)
    }
}

/// The id of a holder; `None` for this node.
fn peer_id<A>(holder: &Holder<A>) -> Option<NodeId> {
    holder.contact.as_ref().map(|contact| contact.id)
}

impl<A: Address> QueryTask<A> for FindValueTask<A> {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A> {
        let Some(lookup) = lookup else {
            return QueryAction::Finish;
        };
        match self.local {
            LocalOp::NotStarted => {
                self.local = LocalOp::Pending;
                return QueryAction::Store(StoreOp::Get {
                    query: self.request_for(self.local_page),
                    for_application: self.for_application,
                });
            }
            LocalOp::Pending => return QueryAction::Wait,
            LocalOp::Done => {}
        }
        if self.has_enough_holders(lookup) {
            return QueryAction::Finish;
        }
        if !self.has_enough_subkeys()
            && let Some((holder, page)) = self.pages.pop()
        {
            self.reading.push((holder.id, page));
            return QueryAction::Ask(holder, Request::FindValue(self.request_for(Some(page))));
        }
        match lookup.next() {
            Step::Ask(contact) if self.defence.is_probing() => {
                QueryAction::find_node(contact, lookup)
            }
            Step::Ask(contact) => QueryAction::Ask(contact, Request::FindValue(self.request)),
            // No other peer is left to ask, so that late answers are worth waiting for.
            Step::Done if self.wants_late_answers() && self.is_response_overdue(lookup) => {
                QueryAction::Wait
            }
            Step::Done if self.defence.is_probing() => self.ask_part(lookup, idle),
            Step::Done
                if idle
                    && !self.is_widened
                    && self.read != Read::CountReplicas
                    && self.defence.has_clustered_results(lookup) =>
            {
                self.asked
                    .extend(lookup.results().map(|contact| contact.id));
                QueryAction::probe_next_part(&mut self.defence)
            }
            // If the first k nodes have refused a record, later ones hold it.
            Step::Done if idle && self.may_be_elsewhere() && lookup.widen(self.policy.reach) => {
                self.is_widened = true;
                self.next(Some(lookup), idle)
            }
            Step::Done => QueryAction::finish_if(idle),
            Step::Wait => QueryAction::Wait,
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        match response {
            Response::Values {
                found,
                next,
                is_partial,
                closer,
            } => {
                self.on_values(Some(from), found, next)?;
                self.is_partial |= is_partial;
                Ok(closer.into())
            }
            // The lookup of a part of the result radius sends FIND_NODE.
            other => LookupUpdate::from_nodes(other),
        }
    }

    /// A peer that has failed sends no further page.
    fn on_failure(&mut self, id: NodeId) -> bool {
        self.reading.retain(|(holder, _)| *holder != id);
        if self.failed.len() < MAX_HOLDERS {
            self.failed.insert(id);
        }
        false
    }

    /// A page may still come.
    fn on_abandoned(&mut self, _: NodeId) -> bool {
        false
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        self.local = LocalOp::Done;
        if let StoreReply::Found {
            found,
            next,
            is_partial,
        } = reply
        {
            self.is_partial |= is_partial;
            // Records that do not match would be a bug of the driver, and are ignored.
            let is_valid = self.on_values(None, found, next).is_ok();
            if is_valid && self.local_page.is_some() && !self.has_enough_subkeys() {
                self.local = LocalOp::NotStarted;
            }
        }
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let is_withdrawn =
            |record: &Record| self.request.kind == Kind::Provider && record.is_tombstone();
        let has_answer = !self.holders.is_empty()
            || self.is_partial
            || lookup.is_some_and(|lookup| lookup.results().next().is_some());
        let (withdrawals, records) = self.versions.records().cloned().partition(is_withdrawn);
        let outcome = has_answer.then(|| outcome::Found {
            records,
            withdrawals,
            holders: self.holders.clone(),
            is_complete: self.is_complete()
                && !self.may_have_missed_a_write(lookup)
                && !end.stats.timed_out,
        });
        Some(Event::Found(end.with(outcome)))
    }
}

#[cfg(test)]
mod tests;
