//! Reading: FIND_VALUE at the nodes on the way to a key, until there are enough results.

mod confirmation;
mod cursor;
mod digests;
mod result;
mod versions;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use self::cursor::Cursor;
use self::digests::{Answer, Digests};
use self::versions::{HolderSet, Versions};
use crate::interface::outcome::{self, Holder};
use crate::limits::source::Source;
use crate::lookup::{Lookup, Step, SybilDefence};
use crate::network::NetworkPolicy;
use crate::protocol::message::{Coverage, FindValue, Found, MAX_RECORDS, Request, Response, Want};
use crate::quorum::{Quorums, Voters};
use crate::routing::holders;
use crate::task::{InvalidResponse, LocalOp, LookupUpdate, QueryAction, QueryEnd, QueryTask};
use crate::{
    Address, Contact, Event, Kind, NodeId, QueryId, Read, StoreOp, StoreReply, Subkey, UnixTime,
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

/// While too few nodes near a key have finished their first repair, a read asks up to 8 k nodes.
/// Nodes beyond that rank refuse the records of the key.
const JOINING_REACH_FACTOR: usize = 8;

/// The most answers that a read remembers; further answers do not count for its quorum.
const MAX_ANSWERS: usize = 512;

/// The node that reads, and the purpose of the read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadPolicy {
    /// The operation of the application; `None` if the node reads for itself.
    pub(crate) operation: Option<QueryId>,
    /// This node's id, if this node stores for others: only then its own replica counts for a
    /// quorum.
    pub(crate) holder_id: Option<NodeId>,
    /// What an answer of the local store proves.
    pub(crate) coverage: Coverage,
    /// The number of answers that confirm the read, if it is not the default.
    pub(crate) quorum: Option<usize>,
    pub(crate) k: usize,
    pub(crate) chunk_replicas: usize,
    pub(crate) network: NetworkPolicy,
    /// The time at which the read has begun.
    pub(crate) now: UnixTime,
}

impl ReadPolicy {
    /// The quorums in a large network.
    fn quorums(&self) -> Quorums {
        Quorums::new(self.k)
    }
}

#[derive(Debug)]
pub(crate) struct FindValueTask<A> {
    request: FindValue,
    read: Read,
    policy: ReadPolicy,
    voters: Voters,
    /// Voters that are unlikely to delay the read. Emptied once any other peer is asked.
    prompt_voters: Vec<NodeId>,
    /// The peers that have answered.
    answers: BTreeMap<NodeId, (Contact<A>, Coverage)>,
    /// The answer of the local store; `None` if the store has failed.
    local_answer: Option<Coverage>,
    /// Whether all known nodes were added to the lookup.
    has_all_seeds: bool,
    /// Whether the read has continued beyond the first k nodes, which were not a Sybil cluster.
    is_widened: bool,
    local: LocalOp,
    /// The next page of the local store; `None` for the first page.
    local_page: Option<Page>,
    /// Set if the read takes only about one page from each holder.
    cursor: Option<Cursor>,
    versions: Versions,
    digests: Digests<A>,
    holders: Vec<Holder<A>>,
    /// Holders that have more subkeys, and the next page of each.
    pages: Vec<(Contact<A>, Page)>,
    /// Holders that were asked for a further page.
    reading: Vec<(NodeId, Page)>,
    /// The number of the furthest page whose records were requested. Other holders send its digests.
    furthest_page: usize,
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

impl Page {
    /// The first page has the number 0.
    const fn number(self) -> usize {
        self.small_pages + self.large_pages
    }
}

impl<A: Address> FindValueTask<A> {
    pub(crate) fn new(
        request: FindValue,
        read: Read,
        defence: SybilDefence,
        policy: ReadPolicy,
        voters: Voters,
    ) -> Self {
        let ends_at_first = matches!(read, Read::First | Read::Large) || policy.quorum == Some(1);
        let is_page = matches!(read, Read::Page(_));
        Self {
            request,
            read: if is_page { Read::Quorum } else { read },
            cursor: is_page.then(Cursor::default),
            policy,
            voters,
            prompt_voters: Vec::new(),
            answers: BTreeMap::new(),
            local_answer: None,
            has_all_seeds: false,
            is_widened: false,
            local: LocalOp::NotStarted,
            local_page: None,
            versions: Versions::default(),
            digests: Digests::new(!ends_at_first && request.kind != Kind::Immutable),
            holders: Vec::new(),
            pages: Vec::new(),
            reading: Vec::new(),
            furthest_page: 0,
            unfinished: BTreeSet::new(),
            failed: BTreeSet::new(),
            is_partial: false,
            defence,
            asked: Vec::new(),
        }
    }

    /// Lets the read of a holder in a cluster send no spare requests while it asks only these voters.
    pub(crate) fn relying_on(mut self, prompt_voters: Vec<NodeId>) -> Self {
        self.prompt_voters = prompt_voters;
        self
    }

    /// Limits the read to the first subkeys after the start of its request.
    pub(crate) fn one_page(mut self) -> Self {
        self.cursor = Some(Cursor::default());
        self
    }

    pub(crate) fn is_large(&self) -> bool {
        self.read == Read::Large
    }

    pub(crate) fn is_fetching_from(&self, peer: NodeId) -> bool {
        self.digests.is_fetching_from(peer)
    }

    /// The first request to a peer.
    fn ask(&mut self, peer: Contact<A>, lookup: &Lookup<A>) -> QueryAction<A> {
        if !self.prompt_voters.contains(&peer.id) {
            self.prompt_voters.clear();
        }

        let mut request = self.request;
        if request.want == Want::Record {
            request.want = self.digests.ask(peer.id, lookup);
        }
        QueryAction::Ask(peer, Request::FindValue(request))
    }

    /// The request for a further page. The first holder to reach a page sends its records.
    fn ask_for_page(&mut self, holder: Contact<A>, page: Page) -> QueryAction<A> {
        let is_first = page.number() > self.furthest_page;
        self.furthest_page = self.furthest_page.max(page.number());
        self.reading.push((holder.id, page));

        let mut request = self.request_for(Some(page));
        if request.want == Want::Record {
            request.want = self.digests.ask_for_page(holder.id, is_first);
        }
        QueryAction::Ask(holder, Request::FindValue(request))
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
        lookup.is_response_overdue() || !self.reading.is_empty() || self.digests.claims() > 0
    }

    /// Whether a late response may change the outcome.
    fn wants_late_answers(&self, lookup: &Lookup<A>) -> bool {
        let wants_records = match self.read {
            Read::First
            | Read::Large
            | Read::Quorum
            | Read::Page(_)
            | Read::AtLeast(_)
            | Read::All => self.versions.is_empty() || !self.reading.is_empty(),
            Read::Providers(_) | Read::CountReplicas => !self.has_enough_subkeys(),
        };
        wants_records || self.shortfall(lookup).is_some()
    }

    /// Whether further pages are of no use.
    fn has_enough_subkeys(&self) -> bool {
        self.has_reached_limit() && !self.needs_pages_of_other_subnets()
    }

    /// Whether a limit was reached with subkeys from a single subnet, while holders in other subnets
    /// have further pages. That subnet may have made its subkeys up, or may replay announcements
    /// whose withdrawals are on these pages.
    fn needs_pages_of_other_subnets(&self) -> bool {
        if self.policy.network.trusts_peers {
            return false;
        }
        let dominant = self.versions.dominant_source();
        let wanted = match self.read {
            Read::Providers(wanted) if !self.versions.is_full() => wanted,
            _ => 0,
        };

        let waiting = self.pages.iter().map(|(holder, _)| holder);
        let reading = self
            .reading
            .iter()
            .filter_map(|(id, _)| self.answers.get(id));
        let holders = waiting.chain(reading.map(|(holder, _)| holder));
        holders.map(Source::of).any(|source| {
            dominant.is_some_and(|dominant| dominant != source)
                || self
                    .versions
                    .live_with(source, self.policy.now)
                    .take(wanted)
                    .count()
                    < wanted
        })
    }

    fn has_reached_limit(&self) -> bool {
        let live = self.versions.records();
        let live = live.filter(|record| record.is_live(self.policy.now));
        self.versions.is_full()
            || matches!(self.read, Read::Providers(wanted) if live.count() >= wanted)
    }

    /// Whether nodes beyond the first k may hold subkeys that these have refused.
    fn has_overflow(&self) -> bool {
        self.is_partial && self.request.kind.has_subkeys()
    }

    /// The lookup is done. Continues with further nodes if the answers so far do not settle the
    /// read.
    fn look_further(&mut self, lookup: &mut Lookup<A>) -> QueryAction<A> {
        if self.policy.operation.is_none() {
            return QueryAction::Finish;
        }

        // If the first k nodes have refused a record, later nodes hold it.
        let is_settled = self.has_reliable_quorum(lookup);
        let may_be_elsewhere = !is_settled || self.holders.is_empty() || self.has_overflow();
        let mut is_wider = may_be_elsewhere && lookup.widen(holders::reach(self.policy.k));

        if !is_wider && !is_settled {
            if !self.has_all_seeds {
                self.has_all_seeds = true;
                return QueryAction::AddKnownNodes;
            }
            // After many nodes have joined, the records are still at the earlier nodes.
            is_wider =
                self.are_most_joining() && lookup.widen(JOINING_REACH_FACTOR * self.policy.k);
        }

        if !is_wider {
            return QueryAction::Finish;
        }
        self.is_widened = true;
        self.next(Some(lookup), true)
    }

    /// Whether the key has a list, and no timely holder has sent all of its pages.
    pub(crate) fn relies_on_slow_holders(&self, lookup: &Lookup<A>) -> bool {
        let is_slow = |holder: &Holder<A>| {
            holder
                .contact
                .as_ref()
                .is_some_and(|peer| lookup.is_slow(peer))
        };
        !self.unfinished.is_empty()
            && !self.holders.is_empty()
            && self.finished_holders().all(is_slow)
    }

    /// Whether the read needs a quorum, and has none yet.
    pub(crate) fn lacks_votes(&self, lookup: &Lookup<A>) -> bool {
        !self.has_enough_holders(lookup) && self.shortfall(lookup).is_some()
    }

    /// Whether the answers so far are a confirmed result. An immutable value or an announcement may
    /// be at a single node, so its absence is not such a result.
    pub(crate) fn has_result(&self, lookup: &Lookup<A>) -> bool {
        let may_be_anywhere = matches!(self.request.kind, Kind::Immutable | Kind::Provider);
        (!may_be_anywhere || !self.holders.is_empty()) && self.has_reliable_quorum(lookup)
    }

    /// The holders that have sent all their pages.
    fn finished_holders(&self) -> impl Iterator<Item = &Holder<A>> {
        let holders = self.holders.iter();
        holders.filter(|holder| !self.unfinished.contains(&peer_id(holder)))
    }

    fn has_enough_holders(&self, lookup: &Lookup<A>) -> bool {
        match self.read {
            _ if self.is_disputed() || self.is_page_cut_short(lookup) => false,
            Read::First | Read::Large => !self.versions.is_empty(),
            Read::Quorum | Read::Page(_) => {
                !self.has_overflow() && self.has_quorum_of_holders(lookup)
            }
            Read::AtLeast(version) => {
                self.versions
                    .records()
                    .any(|record| record.version() >= version)
                    && self.has_quorum_of_holders(lookup)
            }
            Read::Providers(_) => self.has_enough_subkeys() && self.has_quorum_of_holders(lookup),
            Read::All | Read::CountReplicas => false,
        }
    }

    /// Checks that records are of the requested key and kind, and not too many.
    fn check(&self, found: &[Found]) -> Result<(), InvalidResponse> {
        let FindValue {
            key, kind, want, ..
        } = self.request;
        // An endpoint asks for the records of a list in place of their digests.
        let takes_records = want == Want::Record || kind.has_subkeys();
        let matches = |found: &Found| match found {
            Found::Record(record) => takes_records && record.key() == key && record.kind() == kind,
            Found::Digest { .. } => true,
        };
        let limit = if kind.has_subkeys() { MAX_RECORDS } else { 1 };
        if found.len() > limit || !found.iter().all(matches) {
            return Err(InvalidResponse);
        }
        Ok(())
    }

    fn on_answer(&mut self, answer: Answer<A>) -> Result<(), InvalidResponse> {
        self.check(&answer.found)?;
        if self.request.want == Want::Digest {
            self.count(answer);
            return Ok(());
        }

        // The records of this answer may prove the digests of earlier answers.
        self.digests.push(answer)?;
        while let Some(answer) = self.digests.pop() {
            self.count(answer);
        }
        Ok(())
    }

    fn count(&mut self, answer: Answer<A>) {
        self.on_values(Some(&answer.from), answer.found, answer.next);
        self.is_partial |= lacks_records(answer.coverage);
        if self.answers.len() < MAX_ANSWERS {
            self.answers
                .insert(answer.from.id, (answer.from, answer.coverage));
        }
    }

    /// Processes one page of records from a holder, and queues a request for the next page if there
    /// is one. `from` is `None` for the local store.
    fn on_values(&mut self, from: Option<&Contact<A>>, found: Vec<Found>, next: Option<Subkey>) {
        let is_empty = found.is_empty();
        let last = found.last().and_then(|found| match found {
            Found::Record(record) => Some(record.subkey()),
            Found::Digest { .. } => None,
        });

        let source = from.map_or(Source::UNKNOWN, Source::of);
        let id = from.map(|from| from.id);
        let mut bytes = 0;
        for found in found {
            let holder = self.add_holder(from, &found);
            let Found::Record(mut record) = found else {
                self.versions.add_outdated(holder);
                continue;
            };
            bytes += record.as_bytes().len();
            let position @ (has_wrapped, subkey) = self.request.page_position(record.subkey());
            match &mut self.cursor {
                Some(_) if has_wrapped => continue,
                Some(cursor) => cursor.count(id, subkey, record.as_bytes().len()),
                None => {}
            }
            if !self.policy.network.trusts_peers {
                record = record.within_max_ttl();
            }
            self.versions.add(position, record, holder, source);
        }

        // Find the page request that this response answers. A holder's first page has no entry.
        let page = match id {
            Some(id) => {
                let index = self.reading.iter().position(|(holder, _)| *holder == id);
                index.map(|index| self.reading.swap_remove(index).1)
            }
            None => self.local_page.take(),
        };
        self.unfinished.remove(&id);

        // Only kinds with subkeys are paged. An empty page is not necessarily the last, because all
        // of its records may have expired.
        let has_records = self.request.kind.has_subkeys() && (is_empty || last.is_some());
        let mut next = next.filter(|next| has_records && self.has_next_page(page, last, *next));
        if let Some(cursor) = &mut self.cursor {
            next.take_if(|next| self.request.page_position(*next).0);
            next = cursor.advance(id, next);
        }
        let Some(after) = next else {
            return;
        };

        // Limit the number of pages, so that a holder cannot keep the query running forever. A
        // holder that exceeds the limit stays marked as unfinished.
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
                None => {
                    self.furthest_page = page.number();
                    self.local_page = Some(page);
                }
            }
        }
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

    /// The request for a page; `None` for the first page.
    fn request_for(&self, page: Option<Page>) -> FindValue {
        let greatest = Subkey::from_limbs([u64::MAX; 4]);
        FindValue {
            after: page.map(|page| page.after).or(self.request.after),
            until: page.map(|_| self.request.after.unwrap_or(greatest)),
            ..self.request
        }
    }

    /// The peer that reported the latest replica.
    pub(super) fn last_holder(&self) -> Option<NodeId> {
        peer_id(self.holders.last()?)
    }
}

/// Whether the key is known to have records that an answer lacks.
const fn lacks_records(coverage: Coverage) -> bool {
    matches!(
        coverage,
        Coverage::Partial | Coverage::Damaged | Coverage::Postponed | Coverage::WrongClock
    )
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

        // Read the local store before asking any peer.
        match self.local {
            LocalOp::NotStarted => {
                self.local = LocalOp::Pending;
                return QueryAction::Store(StoreOp::Get {
                    query: self.request_for(self.local_page),
                    operation: self.policy.operation,
                });
            }
            LocalOp::Pending => return QueryAction::Wait,
            LocalOp::Done => {}
        }

        // Fetch records for which holders have only sent a digest so far.
        if let Some(holder) = self.digests.next_fetch(lookup) {
            let page = self.reading.iter().find(|(id, _)| *id == holder.id);
            let request = self.request_for(page.map(|&(_, page)| page));
            return QueryAction::Ask(holder, Request::FindValue(request));
        }

        self.settle_dispute(lookup);
        if self.has_enough_holders(lookup) {
            // Wait for outstanding digests to be resolved, because a holder may have announced a
            // newer version than the quorum returned.
            return QueryAction::finish_if(self.digests.timely_claims().next().is_none());
        }
        if self.can_do_without_late_peers(lookup) {
            return QueryAction::Finish;
        }

        // Request the remaining pages, skipping slow holders unless the result depends on them.
        if !self.relies_on_slow_holders(lookup) {
            self.pages.retain(|(holder, _)| !lookup.is_slow(holder));
        }
        if !self.has_enough_subkeys()
            && let Some((holder, page)) = self.pages.pop()
        {
            return self.ask_for_page(holder, page);
        }

        if self.seems_absent(lookup) {
            // Look beyond the k closest nodes: if they refused the record, the next nodes hold it.
            lookup.ask_ahead(holders::reach(self.policy.k));
        } else {
            lookup.ask_ahead(0);
            if self.has_asked_enough(lookup) {
                return QueryAction::Wait;
            }
        }

        match lookup.next() {
            Step::Ask(contact) if self.defence.is_probing() => {
                QueryAction::find_node(contact, lookup)
            }
            Step::Ask(contact) => self.ask(contact, lookup),
            // There are no more peers to ask, so late answers are worth waiting for.
            Step::Done if self.is_response_overdue(lookup) && self.wants_late_answers(lookup) => {
                QueryAction::Wait
            }
            Step::Done if self.defence.is_probing() => self.ask_part(lookup, idle),
            // The closest nodes look like a Sybil cluster, so search the key space around them too.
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
            Step::Done if idle => self.look_further(lookup),
            Step::Done | Step::Wait => QueryAction::Wait,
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
                coverage,
                closer,
                ..
            } => {
                self.on_answer(Answer {
                    from: from.clone(),
                    found,
                    next,
                    coverage,
                })?;
                Ok(closer.into())
            }
            // The lookup of a part of the result radius sends FIND_NODE.
            other => LookupUpdate::from_nodes(other),
        }
    }

    /// A peer that has failed sends no further page.
    fn on_failure(&mut self, id: NodeId) -> bool {
        self.reading.retain(|(holder, _)| *holder != id);
        self.digests.on_ended(id);
        if self.failed.len() < MAX_HOLDERS {
            self.failed.insert(id);
        }
        false
    }

    fn on_deferred(&mut self, id: NodeId) {
        self.digests.on_ended(id);
    }

    fn on_late(&mut self, id: NodeId) {
        self.digests.on_late(id);
    }

    /// A page may still come.
    fn on_abandoned(&mut self, id: NodeId) -> bool {
        self.digests.on_late(id);
        false
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        self.local = LocalOp::Done;
        if let StoreReply::Found {
            found,
            next,
            coverage,
        } = reply
        {
            self.is_partial |= lacks_records(coverage);
            self.local_answer = Some(self.policy.coverage.and(coverage));
            // Records that do not match would be a bug of the driver, and are ignored.
            if self.check(&found).is_err() {
                return;
            }

            self.digests.remember(&found);
            self.on_values(None, found, next);
            if self.local_page.is_some() && !self.has_enough_subkeys() {
                self.local = LocalOp::NotStarted;
            }
        }
    }

    /// A read of the application waits for a late peer as a write does, until it has a quorum of
    /// reliable answers. The empty answers of full and of joining nodes must not outrun a holder.
    fn can_replace_peer(&self, peer: NodeId, lookup: Option<&Lookup<A>>) -> bool {
        let Some(lookup) = lookup else {
            return true;
        };
        self.policy.operation.is_none()
            || lookup.can_replace(peer, self.policy.k)
            || self.has_enough_holders(lookup)
            || self.has_reliable_quorum(lookup)
    }

    fn voters(&mut self) -> Option<&mut Voters> {
        Some(&mut self.voters)
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        Some(Event::Found(outcome::Finished {
            query: end.query,
            result: self.result(lookup?, end),
            stats: end.stats,
        }))
    }
}

#[cfg(test)]
pub(super) mod tests;
