//! Responses to the requests of peers. `admission.rs` decides which requests and records are
//! refused.

use alloc::vec::Vec;

use super::Kademlia;
use super::store::{Deferred, Purpose};
use crate::cluster::Cluster;
use crate::limits::source::Source;
use crate::protocol::call::CallAnswer;
use crate::protocol::message::{
    Found, MAX_CLOSER, MAX_PEER_RECORD_BYTES, MAX_RECORDS, Rejection, Request, Response, Space,
    Want,
};
use crate::protocol::stamp::Responder;
use crate::protocol::summary::Segment;
use crate::routing::table::Entry;
use crate::task::record_query;
use crate::{Address, Contact, Duration, Event, Key, Kind, Output, ReplyId, StoreOp, StoreReply};

/// Contacts that are looked up beyond those of a response, to replace the requester and failed
/// ones.
const SPARE_CONTACTS: usize = 5;

impl<A: Address> Kademlia<A> {
    /// Handles a request from a peer. If the response depends on the store, `deferred_response`
    /// builds it once the store has replied.
    pub(super) fn on_request(
        &mut self,
        from: Contact<A>,
        client_mode: bool,
        reply_to: ReplyId,
        request: Request,
    ) {
        self.stats.requests_received += 1;
        if client_mode && matches!(request, Request::FindNode { .. } | Request::FindValue(_)) {
            self.verify_small_table();
        }
        if let Request::Forget { id } = request {
            self.on_forget_request(from.id, id);
        }

        if let Some(reason) = self.rejection(&from, &request) {
            let response = self.reject(reason);
            return self.respond(reply_to, response);
        }

        let (deferred, op) = match request {
            Request::Ping => {
                let unix = self.now.unix;
                let observed = from.address;
                return self.respond(
                    reply_to,
                    Response::Pong {
                        unix,
                        observed,
                        version: None,
                        network_kind: self.config.network_kind,
                        is_kind_guessed: self.config.adopts_network_kind,
                        stores: self.takes_records(),
                    },
                );
            }
            Request::Roster(message) => {
                self.report_join(true);
                return self.with_cluster(|cluster| cluster.on_request(from, reply_to, message));
            }
            Request::Call(call) => {
                let closer = call.key.map(|key| self.closer(key, &from));
                let response = Response::Called {
                    answer: CallAnswer::NoHandler,
                    closer: closer.unwrap_or_default(),
                };
                return self.respond(reply_to, response);
            }
            // Answer without the store if no peer record is wanted. Do the same if the store is
            // busy, because the contacts are useful even without the peer record.
            Request::FindNode {
                target,
                peer_record,
            } if !peer_record || self.is_store_busy(&from) => {
                let closer = self.closer(target, &from);
                let peer_record = None;
                return self.respond(
                    reply_to,
                    Response::Nodes {
                        closer,
                        peer_record,
                        stores: self.takes_records(),
                    },
                );
            }
            Request::FindNode { target, .. } => {
                let query = record_query(target, Kind::Signed);
                (Deferred::FindNode(target), StoreOp::get(query))
            }
            // Fetching an offered value uses up forwarding credit. Without credit, answer as if
            // this node did not have the value.
            Request::FindValue(query)
                if query.want == Want::Replica && !self.may_forward(query.key, &from) =>
            {
                let response = Response::Values {
                    found: Vec::new(),
                    next: None,
                    coverage: self.coverage(query.kind),
                    closer: Vec::new(),
                    responder: self.responder(),
                };
                return self.respond(reply_to, response);
            }
            Request::FindValue(query) => (Deferred::FindValue(query), StoreOp::get(query)),
            Request::Space | Request::Forget { .. } => {
                let source = Source::of(&from);
                let count = self.count_to_report(&from);
                let storing_nodes = u8::try_from(count).unwrap_or(u8::MAX);
                (Deferred::Space { storing_nodes }, StoreOp::Space { source })
            }
            Request::Store {
                entries,
                is_passed_on,
                ..
            } => {
                return self.on_store_request(&from, reply_to, entries, is_passed_on);
            }
            Request::Offer { entries } => return self.on_offer(from, reply_to, entries),
            Request::Compare { parts } => {
                if let [(Segment::SHARED, fingerprint)] = parts[..] {
                    self.emit(Event::SharedSetSeen(from.id, fingerprint));
                }
                let responder = self
                    .cluster
                    .as_deref()
                    .and_then(Cluster::responder_as_source);
                (Deferred::Compare(responder), StoreOp::Compare { parts })
            }
            Request::Fetch { segment, mut marks } => {
                marks.sort_unstable();
                (Deferred::Fetch, StoreOp::Fetch { segment, marks })
            }
        };

        self.ask_store(Purpose::Serve(from, reply_to, deferred), op);
    }

    /// Whether a value may be sent to a node that was offered it, which uses up credit.
    fn may_forward(&mut self, key: Key, to: &Contact<A>) -> bool {
        let has_quotas = self.config.policy().has_quotas;
        let subnet = Source::of_subnet(&to.address).filter(|_| has_quotas);
        self.forwarding
            .as_mut()
            .is_some_and(|credit| credit.take(key, subnet.unwrap_or(Source::UNKNOWN)))
    }

    /// The response to a request for which the store has replied.
    pub(super) fn deferred_response(
        &mut self,
        from: &Contact<A>,
        deferred: Deferred,
        reply: StoreReply,
    ) -> Response<A> {
        match (deferred, reply) {
            (Deferred::FindNode(target), reply) => Response::Nodes {
                closer: self.closer(target, from),
                // Leave out an oversized peer record. The peer can read it with FIND_VALUE.
                peer_record: reply.into_records().next().filter(|record| {
                    record.key() == target && record.as_bytes().len() <= MAX_PEER_RECORD_BYTES
                }),
                stores: self.takes_records(),
            },
            (
                Deferred::FindValue(query),
                StoreReply::Found {
                    mut found,
                    next,
                    coverage,
                },
            ) => {
                found.truncate(MAX_RECORDS);
                let is_record = |found: &&Found| matches!(found, Found::Record(_));
                self.stats.records_sent += found.iter().filter(is_record).count() as u64;

                // An immutable value is verified by its key, so the peer needs no closer nodes.
                // Other records are read from several holders, whose first page has the contacts.
                let closer = match (query.kind, found.first()) {
                    (Kind::Immutable, Some(Found::Record(_))) => Vec::new(),
                    _ if query.until.is_some() => Vec::new(),
                    _ => self.closer(query.key, from),
                };
                Response::Values {
                    found,
                    next,
                    coverage: self.coverage(query.kind).and(coverage),
                    closer,
                    responder: self.responder(),
                }
            }
            (Deferred::Store(pending), reply) => self.on_stored(from, pending, &reply),
            (Deferred::Compare(responder), StoreReply::Compared(differences)) => {
                Response::Compared {
                    differences,
                    responder,
                }
            }
            (Deferred::Fetch, StoreReply::Fetched { records, .. }) => Response::Fetched { records },
            (Deferred::Space { storing_nodes }, StoreReply::Space(free)) => {
                Response::Space(Space {
                    free,
                    storing_nodes,
                })
            }
            // The store has failed, or its reply does not match the operation.
            (
                Deferred::FindValue(_)
                | Deferred::Compare(_)
                | Deferred::Fetch
                | Deferred::Space { .. },
                _,
            ) => self.reject(Rejection::Busy),
        }
    }

    /// The closest contacts for a response, without the requester: k and a quarter more, because
    /// after many failures all peers name the same dead contacts. The fastest from here come first,
    /// which is a hint for requesters nearby.
    ///
    /// A node that looks up its own id learns of another node with its key: the contact with this
    /// id at another address.
    pub(super) fn closer(&mut self, target: Key, requester: &Contact<A>) -> Vec<Contact<A>> {
        let count = (self.config.k + self.config.k / 4).min(MAX_CLOSER);
        let is_new = |contact: &Contact<A>| {
            contact.id != requester.id
                || target == requester.id.to_key() && contact.address != requester.address
        };
        let is_useful = |entry: &Entry<'_, A>| is_new(entry.contact) && entry.failures == 0;
        let table = &self.table;

        // The list is on the stack, so that a response takes one allocation.
        let mut listed: [Option<Entry<'_, A>>; MAX_CLOSER] = [const { None }; MAX_CLOSER];
        let closest = table.closest(target, count + SPARE_CONTACTS, &mut self.scratch);
        let mut length = fill(&mut listed, closest.filter(is_useful).take(count));

        // Contacts that store nothing must not hide the holders of the target.
        let k = self.config.k;
        if length == count && listed.iter().flatten().any(|entry| !entry.stores) {
            let among_first = listed
                .iter()
                .flatten()
                .take(k)
                .filter(|entry| entry.stores)
                .count();
            let storing = table.closest_storing(target, count + SPARE_CONTACTS, &mut self.scratch);
            let next = storing.filter(is_useful).take(count).skip(among_first);
            let rest = listed.clone().into_iter().flatten().skip(k);
            let first = k.min(length);
            length = first
                + fill(
                    &mut listed[first..],
                    next.chain(rest.filter(|entry| !entry.stores)),
                );
        }

        // Surplus contacts get the unused places, and a few places more if they are closer.
        let distance = |entry: &Entry<'_, A>| entry.contact.id.distance(target);
        let farthest = listed.iter().flatten().map(distance).max();
        let unused = count.saturating_sub(length);
        let wanted = unused.max(self.config.alpha);
        let surplus = table.closest_surplus(target, wanted + 1, &mut self.scratch);
        let surplus = surplus
            .filter(|entry| is_useful(entry) && (unused > 0 || Some(distance(entry)) < farthest));
        length += fill(&mut listed[length..], surplus.take(wanted));

        // The sort is stable: contacts without a round-trip time stay in the order of distance.
        let rtt = |entry: &Option<Entry<'_, A>>| entry.as_ref()?.rtt;
        listed.sort_by_key(|entry| rtt(entry).unwrap_or(Duration::MAX));
        let mut closer = Vec::with_capacity(length);
        closer.extend(listed.iter().flatten().map(|entry| entry.contact.clone()));
        closer
    }

    /// What a vote says about this node. A write takes it after its commit, so no copy under a later
    /// roster can have missed a write that counts.
    pub(super) fn responder(&self) -> Option<Responder> {
        self.cluster.as_deref().and_then(Cluster::responder)
    }

    pub(super) fn respond(&mut self, reply_to: ReplyId, response: Response<A>) {
        self.out.push(Output::Response { reply_to, response });
    }

    const fn reject(&mut self, reason: Rejection) -> Response<A> {
        self.stats.rejected += 1;
        Response::Rejected(reason)
    }
}

/// Puts items into the first places, and returns the number of items that fit.
fn fill<T>(places: &mut [Option<T>], items: impl Iterator<Item = T>) -> usize {
    let mut filled = 0;
    for (place, item) in places.iter_mut().zip(items) {
        *place = Some(item);
        filled += 1;
    }
    filled
}
