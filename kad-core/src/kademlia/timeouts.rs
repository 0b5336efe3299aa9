//! What happens while a response does not come: the query asks another peer as well, then continues without it, and in
//! the end the peer has failed.
//!
//! A request that waits for the uplink of this node has no deadline until it was sent: the delay says nothing about its
//! peer.
//!
//! ```text
//!   sent ──► hedged ──────────────────► abandoned ─────────► timed out: the peer is down
//!              STORE: a PING checks whether the peer is alive
//!                └─ late as well: the peer is suspect, and late requests to it are abandoned
//! ```

use alloc::vec::Vec;

use super::Kademlia;
use crate::peers::Liveness;
use crate::requests::{PendingRequest, RequestEnd, RequestKind, RequestState, UPLINK_TIMEOUT};
use crate::slab::Handle;
use crate::timers::Timer;
use crate::{Address, Contact, Duration, Now, Outbox};

/// Requests to one contact that end or are abandoned with its PING; those beyond reach their own deadlines.
const MAX_ENDED_AT_ONCE: usize = 16;

/// Abandoned requests in flight. Further ones are cancelled, and their peers do not count as failed.
const MAX_ABANDONED: usize = 128;

/// How long the uplink counts as busy after a large request began to wait for it or got through: a value of the largest
/// size takes a second at 500 kbit/s.
const UPLINK_BUSY_TIME: Duration = Duration::from_secs(2);

/// The shortest extension of a deadline while most peers of a query are late.
const MIN_EXTENSION: Duration = Duration::from_millis(10);

/// The next deadline of a request whose delay is likely not the fault of its peer.
fn extended(waited: Duration) -> Duration {
    waited + (waited / 2).max(MIN_EXTENSION)
}

impl<A: Address> Kademlia<A> {
    /// Bytes of a request or of its response got through (`sent`), or the request has to wait for the uplink.
    pub(super) fn on_progress(&mut self, now: Now, handle: Handle, sent: bool, out: &mut Outbox<A>) {
        let Some(request) = self.requests.get_mut(handle) else {
            return;
        };
        let was_queued = request.state == RequestState::Sending;
        match (request.state, sent) {
            (RequestState::Sending, true) => {
                (request.state, request.sent) = (RequestState::Waiting, now.monotonic);
                self.uplink_progress = now.monotonic;
            }
            (state, false) => {
                request.state = RequestState::Sending;
                // The query waits for it again: not the peer was slow, but the way to it.
                if state == RequestState::Abandoned
                    && let Some(query) = request.query.and_then(|query| self.queries.get_mut(query))
                {
                    query.requests.push(handle);
                }
            }
            // A response of the largest size takes a while; one that never ends must not take longer.
            (_, true) if now.monotonic.since(request.sent) < UPLINK_TIMEOUT => {}
            (_, true) => return,
        }
        request.last_progress = now.monotonic;
        self.uplink_busy_until = now.monotonic + UPLINK_BUSY_TIME;
        self.timers
            .set(Timer::Request(handle.index), request.next_deadline());
        // Large amounts of data do not end a query, but a lack of progress does.
        if let Some(query) = request.query.and_then(|query| self.queries.get_mut(query)) {
            query.progress = now.monotonic;
        }
        if request.was_suspect && !sent && !was_queued {
            // Another peer is asked at once, as if the request had left at once.
            self.hedge(now, handle, out);
        }
    }

    /// A deadline of a request has passed.
    pub(super) fn on_request_timer(&mut self, now: Now, index: u32, out: &mut Outbox<A>) {
        let Some(handle) = self.requests.handle_at(index) else {
            return;
        };
        let Some(request) = self.requests.get_mut(handle) else {
            return;
        };
        let timer = Timer::Request(index);
        if request.state == RequestState::Sending {
            request.last_progress = request.last_progress.max(self.uplink_progress);
            let next = request.next_deadline();
            return match next > now.monotonic {
                true => self.timers.set(timer, next),
                false => self.end_request(now, handle, RequestEnd::UplinkStalled, out),
            };
        }
        let (contact, kind, was_suspect) = (request.contact.clone(), request.kind, request.was_suspect);
        let waited = now.monotonic.since(request.sent);
        let silent = now.monotonic.since(request.last_progress);
        if silent >= request.deadlines.fail {
            return self.end_request(now, handle, RequestEnd::TimedOut, out);
        }
        if silent >= request.deadlines.abandon {
            if self.may_abandon(now, handle) {
                self.abandon(now, handle, out);
                self.suspect(now, &contact, out);
            } else if let Some(request) = self.requests.get_mut(handle) {
                request.deadlines.abandon = extended(silent).min(request.deadlines.fail);
                self.timers.set(timer, request.next_deadline());
            }
            return;
        }
        if kind.waits_for_disk()
            && !was_suspect
            && waited < self.config.tuning.timeouts.store_floor / 8
            && let Some(query) = request.query.and_then(|query| self.queries.get_mut(query))
            && !query.is_mostly_answered()
        {
            // Most peers are late: their disks are slow, or this node is busy.
            request.deadlines.hedge = extended(waited);
            return self.timers.set(timer, request.next_deadline());
        }
        request.state = RequestState::Hedged;
        self.timers.set(timer, request.next_deadline());
        if kind == RequestKind::Ping {
            // A late PING alone says little, but it is the second late response.
            if !self.late_requests_to(&contact).is_empty() {
                self.suspect(now, &contact, out);
            }
            return;
        }
        if !was_suspect && self.is_suspect(now, &contact) && self.may_abandon(now, handle) {
            // The peer became suspect after this was sent.
            return self.abandon(now, handle, out);
        }
        if kind.waits_for_disk() || self.is_only_request_of_young_node(&contact) {
            // A PING tells a slow disk from a dead peer.
            self.probe(now, contact, out);
        }
        self.hedge(now, handle, out);
    }

    /// Whether a node that has yet to learn how long responses take waits for this unknown peer alone. Then neither its
    /// uplink nor its processor causes the delay, and a PING decides sooner than the deadline for unknown peers.
    fn is_only_request_of_young_node(&self, contact: &Contact<A>) -> bool {
        let mut requests = self.requests.iter();
        self.timeouts.is_warming_up()
            && self.table.get(contact.id).is_none()
            && requests.all(|(_, request)| request.contact.id == contact.id)
    }

    /// The query of a late request asks another peer as well.
    fn hedge(&mut self, now: Now, late: Handle, out: &mut Outbox<A>) {
        if let Some(request) = self.requests.get_mut(late)
            && let Some(handle) = request.query
            && let Some(query) = self.queries.get_mut(handle)
        {
            self.stats.hedges += 1;
            query.on_slow(request.contact.id);
            self.advance(now, handle, out);
        }
    }

    /// A contact has not answered a PING in time, or anything else for much longer. Until it answers or counts as down,
    /// queries do not wait for it.
    fn suspect(&mut self, now: Now, contact: &Contact<A>, out: &mut Outbox<A>) {
        let known = self.liveness.get(contact, now.monotonic);
        if !matches!(known, Some(Liveness::Down { .. })) {
            let until = now.monotonic + self.config.tuning.timeouts.initial;
            self.liveness.insert(contact, Liveness::Suspect, until);
        }
        for handle in self.late_requests_to(contact) {
            if self.may_abandon(now, handle) {
                self.abandon(now, handle, out);
            }
        }
    }

    pub(super) fn is_suspect(&self, now: Now, contact: &Contact<A>) -> bool {
        self.liveness.get(contact, now.monotonic) == Some(&Liveness::Suspect)
    }

    /// Whether a query can ask another peer in place of one that does not answer.
    pub(super) fn has_alternatives(&mut self, query: Option<Handle>) -> bool {
        self.query_mut(query).is_some_and(|query| query.lookup.is_some())
    }

    /// Whether a query may continue without a response: another peer can take its place, and the delay is likely the
    /// peer's. While most peers of the query are late, the connection of this node is likely slow, and they have half a
    /// second.
    fn may_abandon(&mut self, now: Now, handle: Handle) -> bool {
        let Some(request) = self.requests.get_mut(handle) else {
            return false;
        };
        let waited = now.monotonic.since(request.sent);
        let query = request.query.and_then(|query| self.queries.get_mut(query));
        query.is_some_and(|query| {
            let is_long = waited >= self.config.tuning.timeouts.store_floor / 8;
            query.lookup.is_some() && (is_long || query.is_mostly_answered())
        })
    }

    /// Late requests of queries to a contact.
    fn late_requests_to(&self, contact: &Contact<A>) -> Vec<Handle> {
        self.requests_to(contact, |request| {
            request.state == RequestState::Hedged && request.kind != RequestKind::Ping
        })
    }

    fn requests_to(&self, contact: &Contact<A>, wanted: impl Fn(&PendingRequest<A>) -> bool) -> Vec<Handle> {
        let requests = self.requests.iter();
        let wanted = requests.filter(|(_, request)| request.contact == *contact && wanted(request));
        wanted.map(|(handle, _)| handle).take(MAX_ENDED_AT_ONCE).collect()
    }

    /// A query continues without a response. One that still comes is used; if none comes, the peer has failed.
    pub(super) fn abandon(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) {
        let has_room = self.may_abandon_more();
        let Some(request) = self.requests.get_mut(handle) else {
            return;
        };
        let Some(query) = request.query else { return };
        if !has_room {
            return self.end_request(now, handle, RequestEnd::Late, out);
        }
        request.state = RequestState::Abandoned;
        self.timers
            .set(Timer::Request(handle.index), request.next_deadline());
        let contact = request.contact.clone();
        let id = contact.id;
        // A lookup of the k closest waits for this peer until it counts as down: a PING decides that in half a second
        // instead of two.
        self.probe(now, contact, out);
        self.stats.failures += 1;
        if let Some(asking) = self.queries.get_mut(query) {
            asking.requests.retain(|&other| other != handle);
            asking.stats.failures += 1;
            asking.on_overdue(id);
            self.advance(now, query, out);
        }
    }

    fn may_abandon_more(&self) -> bool {
        let requests = self.requests.iter();
        let abandoned = requests.filter(|(_, request)| request.state == RequestState::Abandoned);
        abandoned.count() < MAX_ABANDONED
    }

    /// The query of a request has ended. The request is cancelled unless it is late: its outcome shows whether the peer
    /// is down, or every query that ends early would ask the same dead peers again.
    pub(super) fn release_request(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) {
        let has_room = self.may_abandon_more();
        let Some(request) = self.requests.get_mut(handle) else {
            return;
        };
        if request.state == RequestState::Hedged && has_room {
            request.state = RequestState::Abandoned;
            let next = request.next_deadline();
            let next = next.max(now.monotonic + Duration::from_micros(1));
            self.timers.set(Timer::Request(handle.index), next);
        } else {
            self.end_request(now, handle, RequestEnd::Cancelled, out);
        }
    }

    /// A contact did not answer a PING, so it will not answer the requests of queries either. The second PING, which
    /// decides whether it stays in the table, continues.
    pub(super) fn end_requests_to(&mut self, now: Now, contact: &Contact<A>, out: &mut Outbox<A>) {
        for handle in self.requests_to(contact, |request| request.query.is_some()) {
            self.end_request(now, handle, RequestEnd::Late, out);
        }
    }
}

#[cfg(test)]
mod tests;
