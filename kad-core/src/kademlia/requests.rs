//! Requests to peers, and what their responses and failures mean for the routing table.

use alloc::vec::Vec;

use super::Kademlia;
use crate::lookup::Namers;
use crate::peers::Liveness;
use crate::query::Query;
use crate::requests::{PendingRequest, RequestEnd, RequestKind, RequestState, TimeoutEstimator};
use crate::slab::Handle;
use crate::table::{Entry, InsertResult, RemoveResult, ReplaceReason};
use crate::task::InvalidResponse;
use crate::timers::Timer;
use crate::{
    Address, Contact, Duration, Event, Failure, Instant, NodeId, Now, Outbox, Output, Rejection, Request,
    RequestId, Response, Source, Verdict, has_share,
};

/// PINGs to unknown peers, which might enter the table, in flight. Peers beyond the share of their address
/// group are not PINGed this time.
const MAX_PROBES: usize = 32;

impl<A: Address> Kademlia<A> {
    /// Sends a request, of a query or to check whether a peer is alive, and sets its timer.
    pub(super) fn send(
        &mut self,
        now: Now,
        contact: Contact<A>,
        request: Request,
        query: Option<Handle>,
        out: &mut Outbox<A>,
    ) -> Handle {
        let kind = RequestKind::of(&request);
        let known = self.table.get(contact.id);
        let mut deadlines =
            self.timeouts
                .deadlines(&self.config.tuning.timeouts, kind, known.as_ref(), now.monotonic);
        if now.monotonic < self.uplink_busy_until {
            deadlines = deadlines.with_queue_delay();
        }
        let was_suspect = self.has_alternatives(query) && self.is_suspect(now, &contact);
        if was_suspect {
            deadlines = deadlines.for_suspect();
        }
        let namers = match self.has_proven(&contact) {
            true => Namers::default(),
            false => self
                .query_mut(query)
                .map_or_else(Namers::default, |query| query.namers(contact.id)),
        };
        let pending = PendingRequest {
            contact: contact.clone(),
            query,
            namers,
            kind,
            created: now.monotonic,
            sent: now.monotonic,
            last_progress: now.monotonic,
            deadlines,
            was_suspect,
            state: RequestState::Waiting,
            is_to_client: false,
        };
        let next = pending.next_deadline();
        let handle = self.requests.insert(pending);
        self.timers.set(Timer::Request(handle.index), next);
        self.stats.requests_sent += 1;
        out.push(Output::Request {
            id: RequestId(handle.to_u64()),
            to: contact,
            request,
        });
        handle
    }

    /// The query that a request belongs to, unless it has ended.
    pub(super) fn query_mut(&mut self, query: Option<Handle>) -> Option<&mut Query<A>> {
        self.queries.get_mut(query?)
    }

    /// PINGs a contact that may enter the table or may be gone, unless a PING to it is in flight. Unknown peers are
    /// limited to [`MAX_PROBES`] at a time. Contacts of the table are not, or
    /// unknown peers that delay their responses could keep dead contacts in the table.
    pub(super) fn probe(&mut self, now: Now, contact: Contact<A>, out: &mut Outbox<A>) {
        let may_probe = match self.has_proven(&contact) {
            true => !self.is_probed(&contact),
            false => {
                let probes = || {
                    let probes = self.requests.iter().filter(|(_, request)| request.is_probe());
                    probes.map(|(_, probe)| &probe.contact)
                };
                probes().all(|probed| probed.id != contact.id)
                    && has_share(probes().map(Source::of), Source::of(&contact), MAX_PROBES)
            }
        };
        if may_probe {
            self.send(now, contact, Request::Ping, None, out);
        }
    }

    /// Whether a PING to a contact is in flight at this address. One to another address, from which the peer has sent a
    /// request, says nothing about this one.
    pub(super) fn is_probed(&self, contact: &Contact<A>) -> bool {
        let mut requests = self.requests.iter();
        requests.any(|(_, request)| request.is_probe() && request.contact == *contact)
    }

    /// The transport has proven the address of a peer, which replaces the one that other peers have named.
    pub(super) fn on_proven(&mut self, handle: Handle, address: A) {
        if let Some(request) = self.requests.get_mut(handle) {
            request.contact.address = address;
        }
    }

    pub(super) fn on_response(
        &mut self,
        now: Now,
        handle: Handle,
        response: Response<A>,
        rtt: Option<Duration>,
        out: &mut Outbox<A>,
    ) {
        let Some(request) = self.take_request(handle) else {
            self.stats.unexpected_responses += 1;
            return;
        };
        if !request.kind.fits(&response) {
            return self.fail_request(now, &request, RequestEnd::Invalid, out);
        }
        self.stats.responses_received += 1;
        self.mark_alive(now, &request.contact);
        if !request.kind.waits_for_disk() {
            let known = self.table.get(request.contact.id);
            let expected = TimeoutEstimator::expected(known.as_ref(), request.sent);
            self.timeouts.sample(now.monotonic.since(request.sent), expected);
        }
        let response = match (response, request.kind) {
            // A peer that does not know OFFER gets a STORE.
            (Response::Rejected(Rejection::Unsupported), RequestKind::Offer { entries, .. }) => {
                Response::Stored {
                    verdicts: alloc::vec![Verdict::Wanted; entries],
                    closer: Vec::new(),
                }
            }
            (Response::Rejected(Rejection::ClientMode), _) => {
                return self.fail_request(now, &request, RequestEnd::ClientMode, out);
            }
            (Response::Rejected(_), _) => {
                return self.fail_request(now, &request, RequestEnd::Refused, out);
            }
            (response, _) => response,
        };
        if !request.is_to_client {
            self.admit(now, &request.contact, rtt, out);
        }
        let took = rtt.unwrap_or_else(|| now.monotonic.since(request.sent));
        if let Response::Pong { unix, .. } = response
            && self.table.get(request.contact.id).is_some()
        {
            // The peer read its clock half a round trip ago.
            let at = Instant::ZERO + now.monotonic.since(Instant::ZERO + took / 2);
            let site = request.contact.address.groups().map(|groups| groups.narrow);
            self.clocks.read(request.contact.id, site, unix, at);
        }
        if let Response::Nodes { closer, .. } = &response
            && let Some(own) = closer.iter().find(|one| one.id == self.local_id())
        {
            out.push(Output::Event(Event::OwnIdSeen(own.clone())));
        }
        let Some(handle) = request.query else { return };
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        let (liveness, table) = (&self.liveness, &self.table);
        let is_down = |contact: &Contact<A>| {
            let entry = table.get(contact.id).filter(|entry| entry.failures > 0);
            entry.is_some_and(|entry| entry.contact.address == contact.address)
                || matches!(liveness.get(contact, now.monotonic), Some(Liveness::Down { .. }))
        };
        match query.on_response(&request.contact, response, took, |contact| !is_down(contact)) {
            Ok(()) => {
                if request.kind.waits_for_disk() {
                    query.note_progress(request.created, now.monotonic, request.kind.is_transfer());
                }
                query.note_nearest(request.contact.id, now.monotonic);
                self.advance(now, handle, out);
            }
            Err(InvalidResponse) => self.fail_request(now, &request, RequestEnd::Invalid, out),
        }
    }

    /// The transport could not get a response.
    pub(super) fn on_failure(&mut self, now: Now, handle: Handle, failure: Failure, out: &mut Outbox<A>) {
        let end = match failure {
            Failure::Unreachable | Failure::WrongIdentity => RequestEnd::Unreachable,
            Failure::Busy => RequestEnd::Refused,
            Failure::Malformed => RequestEnd::Invalid,
            Failure::Local => RequestEnd::NotSent,
        };
        self.end_request(now, handle, end, out);
    }

    /// Ends a request without a response.
    pub(super) fn end_request(&mut self, now: Now, handle: Handle, end: RequestEnd, out: &mut Outbox<A>) {
        let Some(request) = self.take_request(handle) else {
            return;
        };
        if end.is_timeout() || end == RequestEnd::Cancelled {
            self.stats.timeouts += u64::from(end.is_timeout());
            out.push(Output::Cancel {
                id: RequestId(handle.to_u64()),
            });
        }
        self.fail_request(now, &request, end, out);
    }

    /// Takes a request out of everything that refers to it.
    fn take_request(&mut self, handle: Handle) -> Option<PendingRequest<A>> {
        let request = self.requests.remove(handle)?;
        self.timers.clear(Timer::Request(handle.index));
        if let Some(query) = self.query_mut(request.query) {
            query.requests.retain(|&other| other != handle);
        }
        Some(request)
    }

    /// What the failure of a request means for its peer, and then for its query.
    fn fail_request(&mut self, now: Now, request: &PendingRequest<A>, end: RequestEnd, out: &mut Outbox<A>) {
        let id = request.contact.id;
        match end {
            RequestEnd::Unreachable | RequestEnd::TimedOut => self.peer_failed(now, request, out),
            RequestEnd::Refused => self.peer_refused(now, id, out),
            RequestEnd::Invalid => {
                self.stats.invalid_responses += 1;
                self.peer_refused(now, id, out);
            }
            // Clients do not belong in a routing table. If two nodes use one key, the other one may have answered.
            RequestEnd::ClientMode if self.duplicates.of(id, now.monotonic).is_none() => {
                self.drop_contact(now, id, out);
            }
            RequestEnd::ClientMode | RequestEnd::Late | RequestEnd::NotSent | RequestEnd::UplinkStalled => {}
            RequestEnd::Cancelled => return,
        }
        // Abandoned requests were counted when they were abandoned.
        let is_first = request.state != RequestState::Abandoned;
        self.stats.failures += u64::from(is_first);
        if let Some(handle) = request.query
            && let Some(query) = self.queries.get_mut(handle)
        {
            query.explain(end.error());
            query.stats.failures += u32::from(is_first);
            query.on_failure(id);
            self.advance(now, handle, out);
        }
        if end == RequestEnd::TimedOut && request.query.is_none() {
            self.end_requests_to(now, &request.contact, out);
        }
    }

    /// A peer is there but refused a request or sent an invalid response. If it has given no valid response for a
    /// refresh interval it leaves the table: it is of no use, and other peers should not learn of it. The next contact
    /// is probed in its place.
    fn peer_refused(&mut self, now: Now, id: NodeId, out: &mut Outbox<A>) {
        let stale_before = self.stale_before(now);
        if self
            .table
            .get(id)
            .is_some_and(|entry| entry.last_seen < stale_before)
        {
            self.drop_contact(now, id, out);
            self.retry_pings(now, 1, out);
        }
    }

    /// A peer could not be reached. The second such failure in a row removes it from the table. The second attempt
    /// follows at once, so that dead contacts do not wait for the next lookup that passes.
    fn peer_failed(&mut self, now: Now, request: &PendingRequest<A>, out: &mut Outbox<A>) {
        let (contact, named_by) = (&request.contact, request.namers);
        let until = now.monotonic + self.config.tuning.failed_peer_timeout;
        self.liveness.insert(contact, Liveness::Down { named_by }, until);
        match self.table.failed(self.stale_before(now), contact) {
            RemoveResult::Kept => self.probe(now, contact.clone(), out),
            RemoveResult::Removed { promoted } => self.removed(now, contact.id, promoted, out),
            RemoveResult::Unknown => self.fill(now, contact.id, out),
        }
    }

    /// A message of a peer has arrived. A failure at another host still counts against the peers that named that host,
    /// or a liar could clear its record with the keys of the ids that it made up.
    pub(super) fn mark_alive(&mut self, now: Now, peer: &Contact<A>) {
        if let Some((failed, Liveness::Down { named_by })) = self.liveness.of(peer.id, now.monotonic)
            && !named_by.is_empty()
            && !failed.all_groups().contains(&peer.address.groups())
        {
            return;
        }
        self.liveness.remove(peer.id);
    }

    /// A contact has answered: it may enter the table, or its entry is refreshed.
    fn admit(&mut self, now: Now, contact: &Contact<A>, rtt: Option<Duration>, out: &mut Outbox<A>) {
        if self.is_duplicate(now, contact) {
            return;
        }
        self.mark_alive(now, contact);
        let was_empty = self.table.is_empty();
        let known = self.table.get(contact.id).map(|entry| entry.contact.clone());
        let moved_from = known.filter(|known| known.address != contact.address);
        match self.table.answered(now.monotonic, contact, rtt) {
            InsertResult::Updated => {
                if let Some(from) = moved_from {
                    let to = contact.clone();
                    out.push(Output::Event(Event::ContactMoved { from, to }));
                }
            }
            InsertResult::Added => {
                self.stats.contacts_added += 1;
                self.stats.isolated &= !was_empty;
                out.push(Output::Event(Event::ContactAdded(contact.clone())));
            }
            InsertResult::Replaced {
                out: displaced,
                reason,
            } => {
                self.stats.contacts_added += 1;
                self.stats.contacts_removed += 1;
                self.stats.proximity_swaps += u64::from(reason == ReplaceReason::Faster);
                self.stats.spread_swaps += u64::from(reason == ReplaceReason::FillsGap);
                out.push(Output::Event(Event::ContactRemoved(displaced)));
                out.push(Output::Event(Event::ContactAdded(contact.clone())));
            }
            InsertResult::Waiting { probe: Some(old) } => self.probe(now, old, out),
            InsertResult::Waiting { probe: None } | InsertResult::Refused(_) => {}
        }
    }

    /// The driver has found that a contact still answers at its former address, so another node uses the same key.
    pub(super) fn on_stays(&mut self, now: Now, contact: &Contact<A>, not_at: A, out: &mut Outbox<A>) {
        let seen = Contact::new(contact.id, not_at);
        match self.table.get(contact.id).map(|entry| *entry.contact == seen) {
            Some(true) => {
                // It was there before, so there is room for it.
                let _ = self.table.answered(now.monotonic, contact, None);
            }
            Some(false) => {}
            // The other node was asked in its place, and is in client mode.
            None => self.admit(now, contact, None, out),
        }
        self.duplicates
            .insert(&seen, (), now.monotonic + self.config.tuning.failed_peer_timeout);
    }

    /// The driver has found that a contact no longer answers at its former address.
    pub(super) fn on_gone(&mut self, now: Now, contact: &Contact<A>, out: &mut Outbox<A>) {
        let known = self.table.get(contact.id);
        if known.is_some_and(|entry| entry.contact == contact) {
            self.drop_contact(now, contact.id, out);
        }
    }

    /// Whether another node with the same key is the contact, so that this one must not take its place.
    pub(super) fn is_duplicate(&self, now: Now, contact: &Contact<A>) -> bool {
        let known = self.table.get(contact.id);
        let stays = |entry: Entry<'_, A>| entry.failures == 0 && entry.contact.address != contact.address;
        self.duplicates.get(contact, now.monotonic).is_some() && known.is_some_and(stays)
    }

    pub(super) fn drop_contact(&mut self, now: Now, id: NodeId, out: &mut Outbox<A>) {
        if let RemoveResult::Removed { promoted } = self.table.remove(self.stale_before(now), id) {
            self.removed(now, id, promoted, out);
        }
    }

    fn removed(&mut self, now: Now, id: NodeId, promoted: Option<Contact<A>>, out: &mut Outbox<A>) {
        self.stats.contacts_removed += 1;
        out.push(Output::Event(Event::ContactRemoved(id)));
        if let Some(promoted) = promoted {
            self.stats.contacts_added += 1;
            out.push(Output::Event(Event::ContactAdded(promoted.clone())));
            self.probe(now, promoted, out);
        } else {
            self.fill(now, id, out);
        }
        if self.table.is_empty() {
            self.stats.isolated = true;
            out.push(Output::Event(Event::Isolated));
        }
    }

    /// PINGs the best replacement for the bucket of an id if the bucket has room: it answered too long ago to be added
    /// without that.
    fn fill(&mut self, now: Now, id: NodeId, out: &mut Outbox<A>) {
        if let Some(candidate) = self.table.candidate(id).cloned() {
            self.probe(now, candidate, out);
        }
    }
}
