//! Reading: FIND_VALUE at the nodes on the way to a key, until there are enough results.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::density::SybilDefence;
use crate::lookup::{Lookup, Step};
use crate::raw::{
    Event, FindValue, Found, Holder, MAX_RECORDS, Read, Request, Response, Source, StoreOp,
    StoreReply, Want,
};
use crate::record::{Record, precedence};
use crate::task::{InvalidResponse, LocalOp, LookupUpdate, QueryAction, QueryEnd, QueryTask};
use crate::{Address, Contact, Kind, NodeId, outcome};

/// The most holders that a read reports; enough for the k closest and those that were asked on the
/// way.
const MAX_HOLDERS: usize = 128;

/// The most further pages of providers that one holder is asked for.
const MAX_PAGES: usize = 16;

/// Nodes that the Sybil defence asks for a record at once: the first is likely to have it.
const DEFENCE_PARALLELISM: usize = 3;

/// The most providers that a read collects. The first pages of [`PROVIDER_SOURCES`] holders may
/// come on top.
const MAX_PROVIDERS: usize = MAX_PAGES * MAX_RECORDS;

/// Address groups of holders that contribute to a list of providers, so that a single holder cannot
/// choose all of it.
const PROVIDER_SOURCES: usize = 3;

#[derive(Debug)]
pub(crate) struct FindValueTask<A> {
    request: FindValue,
    read: Read,
    /// This node's id, if this node stores for others: only then its own copy counts for a quorum.
    holder_id: Option<NodeId>,
    /// The number of nodes that are asked if the first k have no record.
    reach: usize,
    /// Whether the read has continued beyond the first k nodes, which were not a Sybil cluster.
    is_widened: bool,
    local: LocalOp,
    records: Vec<Record>,
    holders: Vec<Holder<A>>,
    /// Holders that have more providers, and the next page of each.
    pages: Vec<(Contact<A>, Page)>,
    /// Holders that were asked for a further page.
    reading: Vec<(NodeId, Page)>,
    defence: SybilDefence,
    /// Nodes that were asked since the closest were found to be a Sybil cluster, including the
    /// cluster: at most k for the key and for each part of the result radius.
    asked: Vec<NodeId>,
}

/// A further page of a holder's providers.
#[derive(Debug, Clone, Copy)]
struct Page {
    /// The provider after which it begins.
    after: NodeId,
    /// 1 for the page after the first answer.
    number: usize,
}

impl<A: Address> FindValueTask<A> {
    pub(crate) const fn new(request: FindValue, read: Read, defence: SybilDefence) -> Self {
        Self {
            request,
            read,
            holder_id: None,
            reach: 0,
            is_widened: false,
            local: LocalOp::NotStarted,
            records: Vec::new(),
            holders: Vec::new(),
            pages: Vec::new(),
            reading: Vec::new(),
            defence,
            asked: Vec::new(),
        }
    }

    /// Sets the id of this node, if it stores records for peers and so may be a holder itself.
    pub(crate) fn with_holder_id(self, holder_id: Option<NodeId>) -> Self {
        Self { holder_id, ..self }
    }

    /// Sets the number of nodes that are asked if the first k have no record.
    pub(crate) fn with_reach(self, reach: usize) -> Self {
        Self { reach, ..self }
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
            Read::First | Read::Large | Read::Quorum(_) => self.records.is_empty(),
            Read::Providers(_) | Read::CountReplicas => !self.has_enough_providers(),
        }
    }

    fn has_enough_providers(&self) -> bool {
        // Providers that withdrew do not count.
        let live = self.records.iter().filter(|record| !record.is_tombstone());
        matches!(self.read, Read::Providers(wanted) if live.count() >= wanted || self.records.len() >= MAX_PROVIDERS)
    }

    fn has_enough_holders(&self, lookup: &Lookup<A>) -> bool {
        match self.read {
            Read::First | Read::Large => !self.records.is_empty(),
            // Writes reach the k closest, so only these reliably have the newest version.
            Read::Quorum(holders) => {
                let closest = self
                    .holders
                    .iter()
                    .filter_map(|holder| peer_id(holder).or(self.holder_id));
                closest.filter(|id| lookup.is_among_closest(*id)).count() >= holders
            }
            Read::Providers(_) => {
                let source = |holder: &Holder<A>| holder.contact.as_ref().map(Source::of);
                self.has_enough_providers()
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
        next: Option<NodeId>,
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
        let limit = if kind == Kind::Provider {
            MAX_RECORDS
        } else {
            1
        };
        if found.len() > limit || !found.iter().all(matches) {
            return Err(InvalidResponse);
        }
        let is_empty = found.is_empty();
        let last = found.last().and_then(|found| match found {
            Found::Record(record) => Some(record.slot().provider),
            Found::Digest { .. } => None,
        });
        for found in found {
            let (seq, digest) = match &found {
                Found::Record(record) => (record.seq(), record.digest()),
                Found::Digest { seq, digest } => (*seq, *digest),
            };
            self.add_holder(Holder {
                contact: from.cloned(),
                seq,
                digest,
            });
            if let Found::Record(record) = found {
                self.add_record(record);
            }
        }
        let Some(from) = from else { return Ok(()) };
        let index = self
            .reading
            .iter()
            .position(|(holder, _)| *holder == from.id);
        let page = index.map(|index| self.reading.swap_remove(index).1);
        let number = page.map_or(0, |page| page.number) + 1;
        // A page may be empty because all of its records have expired.
        if let Some(next) = next
            && (is_empty || last.is_some())
            && self.has_next_page(page, last, next)
            && kind == Kind::Provider
            && number <= MAX_PAGES
        {
            self.pages.push((
                from.clone(),
                Page {
                    after: next,
                    number,
                },
            ));
        }
        Ok(())
    }

    /// Whether another page follows. The pages of a holder end where the first one began, and each
    /// must make progress, or they would never end.
    fn has_next_page(&self, page: Option<Page>, last: Option<NodeId>, next: NodeId) -> bool {
        let after = page.map(|page| page.after);
        let asked = FindValue {
            after: after.or(self.request.after),
            ..self.request
        };
        let is_behind_last =
            last.is_none_or(|last| asked.page_position(next) >= asked.page_position(last));
        let position = |provider| self.request.page_position(provider);
        let is_further = after.is_none_or(|after| position(next) > position(after));
        is_behind_last && is_further && self.request.after != Some(next)
    }

    fn add_holder(&mut self, holder: Holder<A>) {
        let known = self
            .holders
            .iter()
            .any(|other| peer_id(other) == peer_id(&holder));
        if !known && self.holders.len() < MAX_HOLDERS {
            self.holders.push(holder);
        }
    }

    fn add_record(&mut self, record: Record) {
        let slot = record.slot();
        let has_capacity = self.records.len() < MAX_PROVIDERS + PROVIDER_SOURCES * MAX_RECORDS;
        match self.records.iter_mut().find(|held| held.slot() == slot) {
            Some(held) if precedence(record.as_raw(), held.as_raw()).is_gt() => *held = record,
            Some(_) => {}
            None if has_capacity => self.records.push(record),
            None => {}
        }
    }

    /// The newest version, and the holders that answered with an older one.
    pub(crate) fn repair(&self) -> Option<(Record, Vec<Contact<A>>)> {
        if !matches!(self.read, Read::Quorum(_)) || self.request.kind != Kind::Mutable {
            return None;
        }
        let newest = self.newest()?;
        let digest = newest.digest();
        let stale = self.holders.iter().filter(|holder| holder.digest != digest);
        let stale: Vec<_> = stale.filter_map(|holder| holder.contact.clone()).collect();
        (!stale.is_empty()).then(|| (newest.clone(), stale))
    }

    /// The newest version that was found.
    pub(crate) fn newest(&self) -> Option<&Record> {
        self.records.first()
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
                    query: self.request,
                });
            }
            LocalOp::Pending => return QueryAction::Wait,
            LocalOp::Done => {}
        }
        if self.has_enough_holders(lookup) {
            return QueryAction::Finish;
        }
        if !self.has_enough_providers()
            && let Some((holder, page)) = self.pages.pop()
        {
            self.reading.push((holder.id, page));
            let mut request = self.request;
            request.after = Some(page.after);
            return QueryAction::Ask(holder, Request::FindValue(request));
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
            Step::Done if idle && self.holders.is_empty() && lookup.widen(self.reach) => {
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
                closer,
            } => {
                self.on_values(Some(from), found, next)?;
                Ok(closer.into())
            }
            // The lookup of a part of the result radius sends FIND_NODE.
            other => LookupUpdate::from_nodes(other),
        }
    }

    /// A peer that has failed sends no further page.
    fn on_failure(&mut self, id: NodeId) -> bool {
        self.reading.retain(|(holder, _)| *holder != id);
        false
    }

    /// A page may still come.
    fn on_abandoned(&mut self, _: NodeId) -> bool {
        false
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        self.local = LocalOp::Done;
        if let StoreReply::Found { found, .. } = reply {
            // Records that do not match would be a bug of the driver, and are ignored.
            let _ = self.on_values(None, found, None);
        }
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let is_withdrawn =
            |record: &Record| self.request.kind == Kind::Provider && record.is_tombstone();
        let has_answer = !self.holders.is_empty()
            || lookup.is_some_and(|lookup| lookup.results().next().is_some());
        let (withdrawals, records) = self.records.iter().cloned().partition(is_withdrawn);
        let outcome = has_answer.then(|| outcome::Found {
            records,
            withdrawals,
            holders: self.holders.clone(),
        });
        Some(Event::Found(end.with(outcome)))
    }
}

#[cfg(test)]
mod tests;
