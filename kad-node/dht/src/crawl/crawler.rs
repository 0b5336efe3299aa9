//! Chooses the next request of a crawl. It sends nothing itself, and is notified of each result.
//!
//! ```text
//!   initial contacts ──► queue ──► a table dump: several requests to a node ──► answer: new contacts for the queue
//!                          ▲             │ no answer: a second request after all others,
//!                          │             │   then another address, if one is known
//!                          └─────────────┘ not sent: after the end of another request
//! ```

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use kad_core::{Contact, NodeId, QueryError};

use super::CrawlProgress;
use super::bucket_counts::{BucketCounts, Mentions, add_mention};
use super::table_dump::TableDump;

/// Requests without an answer after which an address is given up, as for contacts of the routing
/// table.
const ATTEMPTS: u8 = 2;

/// Addresses that are tried for one node. Further ones are ignored, so that a malicious node cannot
/// make crawlers dial many addresses for one id.
const MAX_ADDRESSES: usize = 3;

/// A node that alone has named this many unresponsive contacts, and four times as many as
/// responsive ones, is considered malicious: its other contacts are not asked. This is a quarter of
/// the default number of parallel requests.
const MAX_UNRESPONSIVE: u32 = 8;

/// A known node. With its id and one socket address, it takes 80 bytes, as there may be a million
/// of them.
#[derive(Debug)]
pub(super) struct KnownNode<A> {
    pub(super) address: A,
    /// Needed only until its state is known.
    pending: Option<Box<Pending<A>>>,
    /// Its shortest round-trip time in microseconds; `u32::MAX` without an answer.
    min_rtt: u32,
    /// Number of its known addresses, at most [`MAX_ADDRESSES`].
    addresses: u8,
    pub(super) state: State,
}

/// Data about a node whose state is not known yet.
#[derive(Debug)]
struct Pending<A> {
    /// Further addresses, which have not been tried.
    others: Vec<A>,
    mentions: Mentions,
    referrer: Referrer,
}

/// Which nodes named a contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Referrer {
    /// The crawling node, or several nodes.
    Trusted,
    One(NodeId),
    /// A malicious node. The contact is not asked until another node names it.
    Malicious(NodeId),
}

/// Counters of the contacts that only one node has named.
#[derive(Debug, Clone, Copy, Default)]
struct Reputation {
    answered: u32,
    unresponsive: u32,
}

impl<A> KnownNode<A> {
    /// Its shortest round-trip time.
    pub(super) fn min_rtt(&self) -> Option<Duration> {
        (self.min_rtt != u32::MAX).then(|| Duration::from_micros(self.min_rtt.into()))
    }

    fn pending(&mut self) -> &mut Pending<A> {
        self.pending.get_or_insert_with(|| {
            Box::new(Pending {
                others: Vec::new(),
                mentions: Mentions::new(),
                referrer: Referrer::Trusted,
            })
        })
    }
}

/// The state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Not asked yet, or not answered.
    Unknown,
    /// It has answered.
    Answered,
    /// It has refused, or sent an invalid answer.
    Refused,
    /// It did not answer at any known address.
    Dead,
}

impl State {
    pub(super) const fn is_alive(self) -> bool {
        matches!(self, Self::Answered | Self::Refused)
    }
}

/// A running crawl. All queues contain known nodes, so [`max_nodes`](Self::new) limits them.
#[derive(Debug)]
pub(super) struct Crawler<A> {
    own: NodeId,
    max_nodes: usize,
    pub(super) nodes: HashMap<NodeId, KnownNode<A>>,
    /// Nodes that were not asked yet.
    queue: VecDeque<Contact<A>>,
    /// Dumps to continue, at most one for each parallel request.
    continued: VecDeque<TableDump<A>>,
    /// Dumps whose request is repeated after all others.
    retries: VecDeque<TableDump<A>>,
    /// Dumps whose request could not be sent.
    postponed: VecDeque<TableDump<A>>,
    /// By the node that was the first to name the contacts.
    reputations: HashMap<NodeId, Reputation>,
    in_flight: usize,
    pub(super) requests: u64,
    pub(super) unanswered: u64,
    pub(super) skipped: u64,
    /// Nodes whose state is known.
    resolved: usize,
    pub(super) bucket_counts: BucketCounts,
}

impl<A: Clone + PartialEq> Crawler<A> {
    /// A crawl by the node `own` that begins with these contacts. Nodes beyond `max_nodes` are only
    /// counted.
    pub(super) fn new(
        own: NodeId,
        max_nodes: usize,
        contacts: impl IntoIterator<Item = Contact<A>>,
    ) -> Self {
        let mut crawler = Self {
            own,
            max_nodes,
            nodes: HashMap::new(),
            queue: VecDeque::new(),
            continued: VecDeque::new(),
            retries: VecDeque::new(),
            postponed: VecDeque::new(),
            reputations: HashMap::new(),
            in_flight: 0,
            requests: 0,
            unanswered: 0,
            skipped: 0,
            resolved: 0,
            bucket_counts: BucketCounts::new(),
        };
        for contact in contacts {
            crawler.add_contact(contact);
        }
        crawler
    }

    /// The table dump whose request is next, to be passed back with the result. `None` if there is
    /// none until another request ends. The crawl is complete if none is in flight.
    pub(super) fn next(&mut self) -> Option<TableDump<A>> {
        let mut next = self.continued.pop_front();
        next = next.or_else(|| self.next_unasked().map(TableDump::new));
        next = next.or_else(|| self.retries.pop_front());
        if next.is_none() && self.in_flight == 0 {
            next = self.postponed.pop_front();
            if let Some(dump) = &mut next {
                dump.is_last = true;
            }
        }
        self.in_flight += usize::from(next.is_some());
        next
    }

    /// The next node that was not asked yet, without those that only a malicious node has named.
    fn next_unasked(&mut self) -> Option<Contact<A>> {
        while let Some(contact) = self.queue.pop_front() {
            if !self.has_malicious_referrer(contact.id) {
                return Some(contact);
            }
            if let Some(node) = self.nodes.get_mut(&contact.id)
                && let Some(pending) = &mut node.pending
                && let Referrer::One(referrer) = pending.referrer
            {
                pending.referrer = Referrer::Malicious(referrer);
            }
        }
        None
    }

    fn referrer(&self, id: NodeId) -> Option<NodeId> {
        match self.nodes.get(&id)?.pending.as_ref()?.referrer {
            Referrer::One(referrer) | Referrer::Malicious(referrer) => Some(referrer),
            Referrer::Trusted => None,
        }
    }

    fn has_malicious_referrer(&self, id: NodeId) -> bool {
        let reputation = self
            .referrer(id)
            .and_then(|referrer| self.reputations.get(&referrer));
        reputation.is_some_and(|reputation| {
            reputation.unresponsive >= MAX_UNRESPONSIVE
                && reputation.unresponsive > 4 * reputation.answered
        })
    }

    /// Handles an answer.
    pub(super) fn on_contacts(
        &mut self,
        mut dump: TableDump<A>,
        closer: Vec<Contact<A>>,
        rtt: Duration,
    ) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.requests += 1;
        let id = dump.contact.id;
        self.resolve(id, State::Answered);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.address = dump.contact.address.clone();
            let micros = u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX - 1);
            node.min_rtt = node.min_rtt.min(micros);
        }
        for (bucket, contact) in dump.on_contacts(closer) {
            // Honest nodes leave out the requesting node, so do not count it for the others.
            if contact.id != self.own {
                self.on_returned_contact(bucket, contact, id);
            }
        }
        dump.is_last = false;
        if !dump.is_complete {
            self.continued.push_back(dump);
        }
        self.resume_postponed();
    }

    /// Handles a failed request.
    pub(super) fn on_failed(&mut self, mut dump: TableDump<A>, error: QueryError) {
        self.in_flight = self.in_flight.saturating_sub(1);
        let id = dump.contact.id;
        match error {
            QueryError::Refused | QueryError::NotAdmitted | QueryError::Excluded => {
                self.requests += 1;
                // An earlier answer takes precedence.
                self.resolve(id, State::Refused);
                self.resume_postponed();
            }
            QueryError::Unanswered => {
                self.requests += 1;
                self.unanswered += 1;
                dump.unanswered += 1;
                dump.is_last = false;
                if dump.unanswered == 1
                    && let Some(referrer) = self.referrer(id)
                {
                    self.reputations.entry(referrer).or_default().unresponsive += 1;
                }
                if dump.unanswered < ATTEMPTS && !self.has_malicious_referrer(id) {
                    self.retries.push_back(dump);
                } else {
                    self.give_up(dump.contact);
                }
                self.resume_postponed();
            }
            // The request was not sent. Retry it after another one, or drop it if there is none.
            _ if !dump.is_last => self.postponed.push_back(dump),
            // It has not answered before, and its subnet has reached its dial limit.
            _ if dump.unanswered > 0 => self.give_up(dump.contact),
            _ => {}
        }
    }

    /// The progress so far.
    pub(super) fn progress(&self) -> CrawlProgress {
        CrawlProgress {
            discovered: self.nodes.len(),
            resolved: self.resolved,
            requests: self.requests,
        }
    }

    /// Retries one request that could not be sent.
    fn resume_postponed(&mut self) {
        self.continued.extend(self.postponed.pop_front());
    }

    /// Handles a contact that a node has in this bucket.
    fn on_returned_contact(&mut self, bucket: u8, contact: Contact<A>, referrer: NodeId) {
        let id = contact.id;
        self.bucket_counts.named(bucket);
        let is_new = !self.nodes.contains_key(&id);
        self.add_contact(contact.clone());
        let Some(node) = self.nodes.get_mut(&id) else {
            return; // Beyond `max_nodes`.
        };
        match node.state {
            State::Unknown => {
                let pending = node.pending();
                add_mention(&mut pending.mentions, bucket);
                match pending.referrer {
                    _ if is_new => pending.referrer = Referrer::One(referrer),
                    Referrer::One(first) if first != referrer => {
                        pending.referrer = Referrer::Trusted;
                    }
                    Referrer::Malicious(first) if first != referrer => {
                        pending.referrer = Referrer::Trusted;
                        self.queue.push_back(contact);
                    }
                    _ => {}
                }
            }
            state => self.bucket_counts.count(bucket, state.is_alive(), 1),
        }
    }

    /// Adds a node, or another address of a known one.
    fn add_contact(&mut self, contact: Contact<A>) {
        if contact.id == self.own {
            return;
        }
        let full = self.nodes.len() >= self.max_nodes;
        let Some(node) = self.nodes.get_mut(&contact.id) else {
            if full {
                self.skipped += 1;
                return;
            }
            let node = KnownNode {
                address: contact.address.clone(),
                pending: None,
                min_rtt: u32::MAX,
                addresses: 1,
                state: State::Unknown,
            };
            self.nodes.insert(contact.id, node);
            self.queue.push_back(contact);
            return;
        };
        let others = node
            .pending
            .as_ref()
            .map_or(&[][..], |pending| &pending.others);
        let known = node.address == contact.address || others.contains(&contact.address);
        if node.state.is_alive() || known || usize::from(node.addresses) >= MAX_ADDRESSES {
            return;
        }
        node.addresses += 1;
        match node.state {
            State::Dead => {
                // It may have moved to this address.
                node.address = contact.address.clone();
                self.queue.push_back(contact);
            }
            _ => node.pending().others.push(contact.address),
        }
    }

    /// Tries another address of a node that does not answer, or marks it as dead.
    fn give_up(&mut self, contact: Contact<A>) {
        let Some(node) = self.unconfirmed(contact.id) else {
            return;
        };
        match node
            .pending
            .as_mut()
            .and_then(|pending| pending.others.pop())
        {
            Some(address) => {
                node.address = address.clone();
                self.queue.push_back(Contact::new(contact.id, address));
            }
            None => self.resolve(contact.id, State::Dead),
        }
    }

    /// Sets the state of a node, unless it has answered before. A dead node may answer at another
    /// address.
    fn resolve(&mut self, id: NodeId, state: State) {
        let Some(node) = self.unconfirmed(id) else {
            return;
        };
        let before = std::mem::replace(&mut node.state, state);
        let pending = node.pending.take();
        self.resolved += usize::from(before == State::Unknown);
        if let Some(pending) = pending {
            if let (Referrer::One(referrer), true) = (pending.referrer, state.is_alive()) {
                self.reputations.entry(referrer).or_default().answered += 1;
            }
            self.bucket_counts
                .resolve(pending.mentions, state.is_alive());
        }
    }

    /// A known node that has not answered any request.
    fn unconfirmed(&mut self, id: NodeId) -> Option<&mut KnownNode<A>> {
        self.nodes
            .get_mut(&id)
            .filter(|node| !node.state.is_alive())
    }
}
