//! Answers requests of peers, and takes the replies of the store.
//!
//! A STORE is rejected as a whole ([`Rejection`]) if this node is in client mode or busy, or if there are too many
//! records. Single records are refused ([`Verdict`]) in this order: by verification and the policy of the driver
//! (`kad-node/src/storage/policy.rs`), by `admission.rs`, and by the rules for versions and quotas in `kad-store`.

use alloc::vec::Vec;

use super::Kademlia;
use crate::query::{Task, peer_record_query};
use crate::replication::{IncomingOffer, OfferState, OfferedValue};
use crate::slab::Handle;
use crate::summary::{MAX_COMPARED, MAX_PREFIX_BITS};
use crate::table::Entry;
use crate::{
    Address, Contact, Difference, Duration, FindValue, Fingerprint, Found, Instant, Key, Kind, MAX_CLOSER,
    MAX_OFFER_HOLDERS, MAX_PEER_RECORD_BYTES, MAX_RECORDS, Now, Offered, Outbox, Output, QUERY_TIMEOUT,
    Record, Rejection, ReplyId, Request, Response, Segment, Slot, Source, StoreEntry, StoreId, StoreOp,
    StoreReply, UnixTime, Verdict, has_share,
};

/// Contacts that are looked up beyond those that are named, to replace the caller and failed ones.
const SPARE_CONTACTS: usize = 5;

/// Store operations that fail at once for lack of a reply; further ones fail a minute later.
const MAX_LOST_OPERATIONS: usize = 256;

/// OFFERs that are carried out at a time. Each may have half a MiB of values in memory.
const MAX_OFFERS: usize = 64;

/// OFFERs of one peer that are carried out at a time. A publisher sends one for each region.
const MAX_OFFERS_PER_PEER: usize = 8;

/// An operation that the store has not answered yet.
#[derive(Debug)]
pub(super) struct Operation<A> {
    pending: Pending<A>,
    since: Instant,
}

/// A node of a small network PINGs contacts that were idle for this time when a client asks for contacts.
const SMALL_NETWORK_IDLE_TIME: Duration = Duration::from_secs(60);

/// The node that keeps a record alive by republishing it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Publisher<'a, A> {
    /// This node.
    This,
    /// Another node. The peer that sent the record has a quota in the store; there is none if this node chose the
    /// record.
    Other(Option<&'a Contact<A>>),
}

/// What a store operation is for.
#[derive(Debug)]
pub(super) enum Pending<A> {
    /// A query of this node.
    Query(Handle),
    /// A FIND_VALUE of a peer.
    Get {
        from: Contact<A>,
        reply_to: ReplyId,
        ask: FindValue,
    },
    /// A FIND_NODE of a peer that wants the peer record of the target.
    PeerRecord {
        from: Contact<A>,
        reply_to: ReplyId,
        target: Key,
    },
    /// A STORE of a peer. `verdicts` has those that are known before the store answers.
    Put {
        from: Contact<A>,
        reply_to: ReplyId,
        verdicts: Vec<Option<Verdict>>,
        /// The records that the store decides about.
        slots: Vec<Slot>,
        target: Key,
    },
    /// A COMPARE of a peer, and which of its parts the store was asked about.
    Compare { reply_to: ReplyId, shown: Vec<bool> },
    /// A FETCH of a peer, or its question whether this node can store records.
    Fetch { reply_to: ReplyId },
    /// Reading due records.
    Due,
    /// Noting when records are due next.
    Note,
    /// Removing expired records.
    Expire,
}

impl<A: Address> Kademlia<A> {
    /// Updates the routing table for the sender of a request. An unknown server enters it after it has answered a PING.
    pub(super) fn on_sender(
        &mut self,
        now: Now,
        from: &Contact<A>,
        authenticated: bool,
        client_mode: bool,
        out: &mut Outbox<A>,
    ) {
        self.stats.requests_received += 1;
        if !authenticated {
            if !client_mode && self.is_unverified(from) {
                self.probe(now, from.clone(), out);
            }
            return;
        }
        self.mark_alive(now, from);
        if client_mode {
            self.on_client_request(now, from, out);
        } else if self.table.wants(from) && !self.is_duplicate(now, from) {
            self.set_mode_of(from.id, false);
            self.probe(now, from.clone(), out);
        }
    }

    /// Whether a peer is missing in the routing table only because it has not answered yet.
    fn is_unverified(&self, peer: &Contact<A>) -> bool {
        self.table.get(peer.id).is_none() && self.table.wants(peer)
    }

    pub(super) fn on_request(
        &mut self,
        now: Now,
        from: &Contact<A>,
        client_mode: bool,
        reply_to: ReplyId,
        request: Request,
        out: &mut Outbox<A>,
    ) {
        if client_mode && matches!(request, Request::FindNode { .. } | Request::FindValue(_)) {
            self.verify_contacts(now, out);
        }
        let response = match request {
            // A PONG would be taken for a sign of server mode. The peer removes this node from its table.
            _ if self.client_mode => self.reject(Rejection::ClientMode),
            Request::Ping => Response::Pong {
                unix: now.unix,
                observed: from.address.clone(),
            },
            // If too many operations wait for the store, contacts alone are better than nothing.
            Request::FindNode {
                target,
                peer_record: true,
            } if self.pending.len() < self.config.tuning.max_pending_requests => {
                let (from, query) = (from.clone(), peer_record_query(target));
                let pending = Pending::PeerRecord {
                    from,
                    reply_to,
                    target,
                };
                return self.ask_store(pending, StoreOp::Get { query }, out);
            }
            Request::FindNode { target, .. } => Response::Nodes {
                closer: self.closer(target, from),
                peer_record: None,
            },
            Request::FindValue(_)
            | Request::Store { .. }
            | Request::Offer { .. }
            | Request::Compare { .. }
            | Request::Fetch { .. }
                if self.pending.len() >= self.config.tuning.max_pending_requests =>
            {
                self.reject(Rejection::Busy)
            }
            Request::FindValue(ask) => {
                let from = from.clone();
                let pending = Pending::Get { from, reply_to, ask };
                return self.ask_store(pending, StoreOp::Get { query: ask }, out);
            }
            Request::Compare { .. } | Request::Fetch { .. } if !self.config.stores => {
                self.reject(Rejection::StoresNothing)
            }
            Request::Store { entries } if entries.is_empty() && !self.config.stores => {
                self.reject(Rejection::StoresNothing)
            }
            // An empty STORE asks whether this node can store records. The store answers.
            Request::Store { entries } if entries.is_empty() => {
                let pending = Pending::Fetch { reply_to };
                return self.put(pending, entries, now.unix, Publisher::Other(None), out);
            }
            Request::Store { entries } if entries.len() > MAX_RECORDS => self.reject(Rejection::Malformed),
            Request::Store { entries } => return self.on_store_request(now, from, reply_to, entries, out),
            Request::Offer { entries } if entries.is_empty() || entries.len() > MAX_RECORDS => {
                self.reject(Rejection::Malformed)
            }
            Request::Offer { entries } => match self.has_room_for_offer(from) {
                true => return self.on_offer(now, from, reply_to, entries, out),
                // After a rejection, the publisher would choose a node that is not one of the closest.
                false => Response::Stored {
                    verdicts: alloc::vec![Verdict::Wanted; entries.len()],
                    closer: self.closer(entries[0].key, from),
                },
            },
            Request::Compare { parts } if !is_in_order(&parts) => self.reject(Rejection::Malformed),
            Request::Compare { mut parts } => {
                // A peer that knows the first 64 bits of a key may ask whether its record is missing here.
                let is_shown = |&(segment, _): &(Segment, _)| {
                    segment.prefix.len() == MAX_PREFIX_BITS || !client_mode && self.is_holder(from, segment)
                };
                let shown: Vec<bool> = parts.iter().map(is_shown).collect();
                let mut pin = shown.iter().copied();
                parts.retain(|_| pin.next().unwrap_or_default());
                let pending = Pending::Compare { reply_to, shown };
                return self.ask_store(pending, StoreOp::Compare { parts }, out);
            }
            Request::Fetch { marks, .. } if marks.is_empty() || marks.len() > MAX_RECORDS => {
                self.reject(Rejection::Malformed)
            }
            Request::Fetch { segment, .. } if client_mode || !self.is_holder(from, segment) => {
                Response::Fetched { records: Vec::new() }
            }
            Request::Fetch { segment, mut marks } => {
                marks.sort_unstable();
                let listed = true;
                let op = StoreOp::Fetch {
                    segment,
                    marks,
                    listed,
                };
                return self.ask_store(Pending::Fetch { reply_to }, op, out);
            }
        };
        out.push(Output::Response { reply_to, response });
    }

    /// Whether a peer may be a holder of a segment as well. For other peers the segment looks empty, because only those
    /// that know a key may read its value.
    fn is_holder(&self, peer: &Contact<A>, segment: Segment) -> bool {
        let replicas = segment.replicas.of(self.config.k);
        !self.is_unverified(peer) && self.table.may_be_responsible(peer.id, segment.prefix, replicas)
    }

    /// Asks the store to write records.
    pub(super) fn put(
        &mut self,
        pending: Pending<A>,
        entries: Vec<StoreEntry>,
        due: UnixTime,
        publisher: Publisher<'_, A>,
        out: &mut Outbox<A>,
    ) {
        let (own, from) = match publisher {
            Publisher::This => (true, None),
            Publisher::Other(from) => (false, from),
        };
        let op = StoreOp::Put {
            entries,
            due,
            own,
            source: from.map_or(Source::UNKNOWN, Source::of),
            sender: from.map(|from| from.id),
        };
        self.ask_store(pending, op, out);
    }

    /// Starts a store operation.
    pub(super) fn ask_store(&mut self, pending: Pending<A>, op: StoreOp, out: &mut Outbox<A>) {
        let since = self.now.monotonic;
        let id = StoreId(self.pending.insert(Operation { pending, since }).to_u64());
        out.push(Output::Store { id, op });
    }

    /// Ends operations that the store has not answered within [`QUERY_TIMEOUT`] as failed. A
    /// lost reply must neither stop republishing nor use up [`Tuning::max_pending_requests`](crate::Tuning).
    pub(super) fn fail_lost_operations(&mut self, now: Now, out: &mut Outbox<A>) {
        let is_lost = |operation: &Operation<A>| operation.since + QUERY_TIMEOUT <= now.monotonic;
        let lost = self.pending.iter().filter(|(_, operation)| is_lost(operation));
        let lost: Vec<Handle> = lost.map(|(handle, _)| handle).take(MAX_LOST_OPERATIONS).collect();
        for handle in lost {
            self.on_store_reply(now, handle, StoreReply::Failed, out);
        }
    }

    /// In a network of at most k nodes every response names all contacts, so a dead one would delay each client until
    /// the refresh interval is over. So a request of a client causes PINGs to contacts that were idle for a minute.
    fn verify_contacts(&mut self, now: Now, out: &mut Outbox<A>) {
        if self.table.len() > self.config.k || self.client_mode {
            return;
        }
        let silent = |entry: &Entry<'_, A>| {
            entry.failures == 0 && now.monotonic.since(entry.last_seen) >= SMALL_NETWORK_IDLE_TIME
        };
        let silent = self.table.contacts().filter(silent);
        let silent: Vec<_> = silent.map(|entry| entry.contact.clone()).collect();
        for contact in silent {
            self.probe(now, contact, out);
        }
    }

    fn on_store_request(
        &mut self,
        now: Now,
        from: &Contact<A>,
        reply_to: ReplyId,
        mut entries: Vec<StoreEntry>,
        out: &mut Outbox<A>,
    ) {
        let target = entries
            .iter()
            .find_map(|entry| entry.record.as_ref().ok())
            .map(crate::Record::key);
        let (verdicts, slots) = self.check_admission(now, &entries);
        let target = match target {
            Some(target) if !slots.is_empty() => target,
            _ => {
                let verdicts: Vec<_> = verdicts.into_iter().flatten().collect();
                self.count_verdicts(&verdicts);
                // The sender learns of nearer nodes.
                let closer = target.map_or_else(Vec::new, |target| self.closer(target, from));
                let response = Response::Stored { verdicts, closer };
                return out.push(Output::Response { reply_to, response });
            }
        };
        let mut admitted = verdicts.iter().map(Option::is_none);
        entries.retain(|_| admitted.next().unwrap_or_default());
        let due = self.due_of_others(now.unix);
        let pending = Pending::Put {
            from: from.clone(),
            reply_to,
            verdicts,
            slots,
            target,
        };
        self.put(pending, entries, due, Publisher::Other(Some(from)), out);
    }

    /// Whether another OFFER of a peer may start.
    fn has_room_for_offer(&self, from: &Contact<A>) -> bool {
        let senders = || {
            self.queries.iter().filter_map(|(_, query)| match &query.task {
                Task::IncomingOffer(task) => Some(&task.from),
                _ => None,
            })
        };
        senders().filter(|sender| sender.id == from.id).count() < MAX_OFFERS_PER_PEER
            && has_share(senders().map(Source::of), Source::of(from), MAX_OFFERS)
    }

    /// Stores the offered values of which this node is a holder, and answers then.
    fn on_offer(
        &mut self,
        now: Now,
        from: &Contact<A>,
        reply_to: ReplyId,
        entries: Vec<Offered>,
        out: &mut Outbox<A>,
    ) {
        let mut values = Vec::with_capacity(entries.len());
        for Offered { key, expiry, holders } in entries {
            let state = self
                .refuse_offer(key)
                .map_or(OfferState::Offered, OfferState::Done);
            let known = holders
                .into_iter()
                .take(MAX_OFFER_HOLDERS)
                .filter_map(|id| self.table.get(id));
            let known = known.filter(|entry| entry.failures == 0);
            values.push(OfferedValue {
                key,
                expiry,
                holders: known.map(|entry| entry.contact.clone()).collect(),
                state,
            });
        }
        let task = Task::IncomingOffer(IncomingOffer::new(from.clone(), reply_to, values));
        self.start(now, None, task, None, out);
    }

    /// Answers an OFFER with the verdicts known by now.
    pub(super) fn answer_offer(&mut self, task: &IncomingOffer<A>, out: &mut Outbox<A>) {
        let verdicts = task.verdicts();
        self.count_verdicts(&verdicts);
        let closer = self.closer(task.target(), &task.from);
        let reply_to = task.reply_to;
        let response = Response::Stored { verdicts, closer };
        out.push(Output::Response { reply_to, response });
    }

    pub(super) fn on_store_reply(
        &mut self,
        now: Now,
        handle: Handle,
        reply: StoreReply,
        out: &mut Outbox<A>,
    ) {
        let Some(operation) = self.pending.remove(handle) else {
            return;
        };
        match operation.pending {
            Pending::Query(query) => {
                if let Some(asking) = self.queries.get_mut(query) {
                    asking.on_store_reply(reply);
                    self.advance(now, query, out);
                }
            }
            Pending::Get { from, reply_to, ask } => {
                let response = self.values(&from, &ask, reply);
                out.push(Output::Response { reply_to, response });
            }
            Pending::PeerRecord {
                from,
                reply_to,
                target,
            } => {
                let response = Response::Nodes {
                    closer: self.closer(target, &from),
                    peer_record: peer_record_in(target, reply),
                };
                out.push(Output::Response { reply_to, response });
            }
            Pending::Put {
                from,
                reply_to,
                verdicts,
                slots,
                target,
            } => {
                if let StoreReply::Put(judged) = &reply {
                    self.note_versions(now, &slots, judged);
                }
                let response = self.stored(&from, verdicts, target, reply);
                out.push(Output::Response { reply_to, response });
            }
            Pending::Compare { reply_to, shown } => {
                let response = match reply {
                    StoreReply::Compared(differences) => {
                        let mut differences = differences.into_iter();
                        let hidden = || Difference::Listed(Vec::new());
                        let next_if = |shown| if shown { differences.next() } else { None };
                        let differences = shown.into_iter().map(next_if);
                        let differences = differences.map(|shown| shown.unwrap_or_else(hidden)).collect();
                        Response::Compared { differences }
                    }
                    _ => self.reject(Rejection::Busy),
                };
                out.push(Output::Response { reply_to, response });
            }
            Pending::Fetch { reply_to } => {
                let response = match reply {
                    StoreReply::Fetched { records, .. } => Response::Fetched { records },
                    StoreReply::Put(_) => Response::Stored {
                        verdicts: Vec::new(),
                        closer: Vec::new(),
                    },
                    _ => self.reject(Rejection::Busy),
                };
                out.push(Output::Response { reply_to, response });
            }
            Pending::Note => {
                // Records that could not be noted are still due, and wait for the next scan.
                self.maintenance.more_due &= reply.has_stored();
                self.scan_due(now, out);
            }
            Pending::Due => self.on_due(now, reply, out),
            Pending::Expire => self.on_expired(now, &reply, out),
        }
    }

    fn values(&mut self, from: &Contact<A>, ask: &FindValue, reply: StoreReply) -> Response<A> {
        let StoreReply::Found { mut found, next } = reply else {
            return self.reject(Rejection::Busy);
        };
        found.truncate(MAX_RECORDS);
        self.stats.records_sent += found
            .iter()
            .filter(|found| matches!(found, Found::Record(_)))
            .count() as u64;
        // An immutable value proves itself, so the peer needs no nearer nodes. Other records are read from several
        // holders.
        let proven = ask.kind == Kind::Immutable && matches!(found.first(), Some(Found::Record(_)));
        let closer = if proven {
            Vec::new()
        } else {
            self.closer(ask.key, from)
        };
        Response::Values { found, next, closer }
    }

    fn stored(
        &mut self,
        from: &Contact<A>,
        verdicts: Vec<Option<Verdict>>,
        target: Key,
        reply: StoreReply,
    ) -> Response<A> {
        let judged = match reply {
            StoreReply::Put(judged) => judged,
            _ => Vec::new(),
        };
        let mut judged = judged.into_iter();
        let fill = |known: Option<Verdict>| known.unwrap_or_else(|| judged.next().unwrap_or(Verdict::Failed));
        let verdicts: Vec<_> = verdicts.into_iter().map(fill).collect();
        self.count_verdicts(&verdicts);
        Response::Stored {
            verdicts,
            closer: self.closer(target, from),
        }
    }

    /// The nearest contacts to name in a response, without the caller: k and a quarter more, because after many
    /// failures all peers name the same dead contacts. The fastest from here come first, which is a hint for callers
    /// nearby.
    ///
    /// A node that looks up its own id learns of another node with its key: the contact with this id at another
    /// address.
    fn closer(&mut self, target: Key, requester: &Contact<A>) -> Vec<Contact<A>> {
        let count = (self.config.k + self.config.k / 4).min(MAX_CLOSER);
        let mut closer = Vec::with_capacity(count);
        let is_new = |contact: &Contact<A>| {
            contact.id != requester.id
                || target == requester.id.to_key() && contact.address != requester.address
        };
        let alive = |entry: &Entry<'_, A>| is_new(entry.contact) && entry.failures == 0;
        let near = self
            .table
            .closest(target, count + SPARE_CONTACTS, &mut self.scratch);
        let mut near = near.filter(alive).take(count);
        let mut near: [Option<Entry<'_, A>>; MAX_CLOSER] = core::array::from_fn(|_| near.next());
        // Stable: contacts without a round trip stay in the order of distance.
        near.sort_by_key(|entry| {
            entry
                .as_ref()
                .and_then(|entry| entry.rtt)
                .unwrap_or(Duration::MAX)
        });
        closer.extend(near.iter().flatten().map(|entry| entry.contact.clone()));
        closer
    }

    pub(super) fn reject(&mut self, reason: Rejection) -> Response<A> {
        self.stats.rejected += 1;
        Response::Rejected(reason)
    }
}

/// The peer record of a node from the store. One that is too large has to be read with FIND_VALUE.
fn peer_record_in(target: Key, reply: StoreReply) -> Option<Record> {
    let StoreReply::Found { found, .. } = reply else {
        return None;
    };
    let found = found.into_iter().find_map(|found| match found {
        Found::Record(record) => Some(record),
        Found::Digest { .. } => None,
    });
    found.filter(|peer_record| {
        peer_record.key() == target && peer_record.as_bytes().len() <= MAX_PEER_RECORD_BYTES
    })
}

/// Whether the parts of a COMPARE are few enough, in ascending order, and disjoint.
fn is_in_order(parts: &[(Segment, Fingerprint)]) -> bool {
    let follows = |pair: &[(Segment, Fingerprint)]| match pair {
        [(before, _), (after, _)] => {
            (before.replicas, before.prefix.last()) < (after.replicas, after.prefix.first())
        }
        _ => true,
    };
    (1..=MAX_COMPARED).contains(&parts.len()) && parts.windows(2).all(follows)
}
