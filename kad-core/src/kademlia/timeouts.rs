//! Late responses: the query asks another peer as well, then continues without the response, and
//! finally the peer counts as failed.
//!
//! A request that is queued for the uplink of this node has no deadline until it was sent: the
//! delay says nothing about its peer. A write, or a read that lacks its quorum, never continues
//! without a peer that no other can replace.
//!
//! ```text
//!   sent ──► hedged ──────────────────► abandoned ─────────► timed out: the peer is down
//!              STORE: a PING checks whether the peer is alive
//!                └─ late as well: the peer is unresponsive, and late requests to it are abandoned
//! ```

use super::Kademlia;
use super::timers::Timer;
use crate::lookup::Lookup;
use crate::query::requests::{Direction, PendingRequest, RequestEnd, RequestKind, RequestState};
use crate::routing::peers::Liveness;
use crate::slab::Handle;
use crate::{Address, Contact, Duration};

/// How long the uplink counts as busy after a large request was queued or got through, or bytes of
/// a response have arrived.
const UPLINK_BUSY_TIME: Duration = Duration::from_secs(2);

/// The shortest extension of a deadline while most peers of a query are late.
const MIN_EXTENSION: Duration = Duration::from_millis(10);

/// The next deadline of a request whose delay is likely not the fault of its peer.
fn extended(waited: Duration) -> Duration {
    waited + (waited / 2).max(MIN_EXTENSION)
}

impl<A: Address> Kademlia<A> {
    pub(super) fn set_request_timer(&mut self, handle: Handle) {
        let deadline = self.requests[handle].next_deadline();
        self.timers.set(Timer::Request(handle), deadline);
    }

    /// Extends the deadlines of a request when the transport reports progress.
    ///
    /// If `sent` is false, the request is queued for the uplink. If it is true, a queued request
    /// has now been sent or, for a request that was not queued, part of the response has arrived.
    pub(super) fn on_progress(&mut self, handle: Handle, sent: bool) {
        let now = self.now.monotonic;
        let Some(request) = self.requests.get_mut(handle) else {
            return;
        };

        let before = request.state;
        let is_response = sent && before != RequestState::Sending;
        if is_response && !request.kind.has_large_response() {
            return;
        }

        if !sent {
            request.state = RequestState::Sending;
        } else if before == RequestState::Sending {
            // The request has left the queue, so the peer's response time starts now.
            request.state = RequestState::Waiting;
            request.sent = now;
            self.uplink_progress = now;
        } else if now.since(request.sent) >= request.progress_limit() {
            // Stop extending the deadline once even the largest response should have arrived.
            // Otherwise a peer could keep the request open forever by trickling bytes.
            return;
        }

        request.last_progress = now;
        self.uplink_busy_until = now + UPLINK_BUSY_TIME;
        self.timers
            .set(Timer::Request(handle), request.next_deadline());

        if let Some(query) = request.query.and_then(|query| self.queries.get_mut(query)) {
            // Time that records spend queued for the local uplink is not the peers' fault, so it
            // restarts even a fixed query timeout.
            let is_own_delay = !is_response && request.kind.transfer() == Some(Direction::ToPeer);
            if is_own_delay || !query.has_fixed_deadline() {
                query.timeout_from = now;
            }

            if is_response && let Some(lookup) = &mut query.lookup {
                lookup.delays.on_answered(handle, &request.contact.address);
            }
            if query.is_large_read() {
                self.timeouts
                    .on_large_read_progress(now.since(request.sent));
            }

            if !sent && before == RequestState::Abandoned {
                // The uplink was slow and not the peer, so the query waits for the response again.
                query.requests.push(handle);
            }
        }

        let peer = request.contact.id;
        let was_unresponsive = request.was_unresponsive;
        let query = request.query;
        if is_response && request.kind == RequestKind::Call {
            self.requests.on_answer_progress(query, now);
        } else if is_response && request.kind.transfer() == Some(Direction::FromPeer) {
            self.requests
                .on_transfer_progress(peer, Direction::FromPeer, now);
        }

        if was_unresponsive && !sent && before != RequestState::Sending {
            // The peer was already unresponsive, so ask another peer now instead of waiting for the
            // request to leave the queue.
            self.hedge(handle);
        }
    }

    pub(super) fn on_request_timer(&mut self, handle: Handle) {
        let now = self.now.monotonic;
        let stall = self.download_stall();
        let Some(request) = self.requests.get_mut(handle) else {
            return;
        };
        let idle = now.since(request.last_progress);
        let limit = match request.state {
            RequestState::Abandoned => request.deadlines.fail,
            _ => request.deadlines.abandon,
        };
        if request.state == RequestState::Sending {
            request.last_progress = request.last_progress.max(self.uplink_progress);
            if request.next_deadline() > now {
                self.set_request_timer(handle);
            } else {
                self.end_request(handle, RequestEnd::UplinkStalled);
            }
        } else if request.next_deadline() > now {
            // Other responses of the peer have made progress.
            self.set_request_timer(handle);
        } else if (limit..limit + stall).contains(&idle) {
            let deadline = request.last_progress + limit + stall;
            self.timers.set(Timer::Request(handle), deadline);
        } else if idle >= request.deadlines.fail + stall {
            self.end_request(handle, RequestEnd::TimedOut);
        } else if idle < request.deadlines.abandon {
            self.on_late(handle);
        } else if self.may_abandon(handle) {
            let contact = self.requests[handle].contact.clone();
            self.abandon(handle);
            self.mark_unresponsive(&contact);
        } else {
            let deadlines = &mut self.requests[handle].deadlines;
            deadlines.abandon = extended(idle).min(deadlines.fail);
            self.set_request_timer(handle);
        }
    }

    /// The silence of a peer that this node's own downloads explain.
    fn download_stall(&self) -> Duration {
        if self.now.monotonic < self.uplink_busy_until {
            self.timeouts.download_stall(&self.config.tuning.timeouts)
        } else {
            Duration::ZERO
        }
    }

    /// The first deadline of a request has passed.
    fn on_late(&mut self, handle: Handle) {
        let now = self.now.monotonic;
        let request = &self.requests[handle];
        let contact = request.contact.clone();
        let kind = request.kind;
        let was_unresponsive = request.was_unresponsive;
        let is_excused =
            kind.waits_for_disk() && self.is_delay_local(request) || self.is_arriving(request);
        if is_excused && !was_unresponsive {
            self.requests[handle].deadlines.hedge = extended(now.since(request.sent));
            return self.set_request_timer(handle);
        }
        self.requests[handle].state = RequestState::Hedged;
        self.set_request_timer(handle);
        if kind == RequestKind::Ping {
            // A late PING alone says little, but it is the second late response.
            if !self
                .requests
                .to(&contact, PendingRequest::is_hedged)
                .is_empty()
            {
                self.mark_unresponsive(&contact);
            }
        } else if !was_unresponsive
            && self.liveness.is_unresponsive(&contact, now)
            && self.may_abandon(handle)
        {
            // The peer became unresponsive after this was sent.
            self.abandon(handle);
        } else {
            if kind.waits_for_disk() || self.is_only_peer_asked(&contact) {
                // A PING distinguishes a slow disk from a dead peer.
                self.probe(contact);
            }
            self.hedge(handle);
        }
    }

    /// Whether the request is for a large value, its peer has sent records in the later half of the
    /// wait or is stalled by other downloads, and the wait is not unusually long. Another peer
    /// would then only send the value a second time.
    fn is_arriving(&self, request: &PendingRequest<A>) -> bool {
        let now = self.now.monotonic;
        let waited = now.since(request.sent);
        let idle = now.since(request.last_progress);

        if request.is_large_read {
            return (2 * idle < waited || idle < self.download_stall())
                && !self.timeouts.is_large_read_slow(waited);
        }

        let query = request.query.and_then(|query| self.queries.get(query));
        query.is_some_and(|query| query.is_fetching_from(request.contact.id))
            && 2 * idle < waited
            && waited < request.deadlines.abandon
    }

    /// Whether most peers of the request's query are late, so that the connection or the processor
    /// of this node is the likely cause. That explains a delay of up to half a second by default.
    fn is_delay_local(&self, request: &PendingRequest<A>) -> bool {
        let query = request.query.and_then(|query| self.queries.get(query));
        self.now.monotonic.since(request.sent) < self.config.tuning.timeouts.store_floor / 8
            && query.is_some_and(|query| !query.is_mostly_answered())
    }

    /// Whether a node that has yet to learn how long responses take waits for this unknown peer
    /// alone. Then neither its uplink nor its processor causes the delay, and a PING decides sooner
    /// than the deadline for unknown peers.
    fn is_only_peer_asked(&self, contact: &Contact<A>) -> bool {
        self.timeouts.is_warming_up()
            && self.table.get(contact.id).is_none()
            && self
                .requests
                .values()
                .all(|request| request.contact.id == contact.id)
    }

    /// The query of a late request asks another peer as well.
    fn hedge(&mut self, late: Handle) {
        self.measure_source(late);
        let request = &self.requests[late];
        if let Some(handle) = request.query
            && let Some(query) = self.queries.get_mut(handle)
        {
            self.stats.hedges += 1;
            query.on_late(request.contact.id);
            self.advance(handle);
        }
    }

    /// A contact has not answered a PING in time, or another request for much longer. Until it
    /// answers or counts as down, queries do not wait for it.
    fn mark_unresponsive(&mut self, contact: &Contact<A>) {
        if !self.liveness.is_down(contact, self.now.monotonic) {
            let timeout = self.timeouts.failure_timeout(&self.config.tuning.timeouts);
            let until = self.now.monotonic + timeout;
            self.liveness.insert(contact, Liveness::Unresponsive, until);
        }
        for handle in self.requests.to(contact, PendingRequest::is_hedged) {
            if self.may_abandon(handle) {
                self.abandon(handle);
            }
        }
    }

    /// Whether a query may continue without a response: its lookup can ask another peer, and the
    /// delay is likely the peer's.
    fn may_abandon(&self, handle: Handle) -> bool {
        self.requests.get(handle).is_some_and(|request| {
            let query = request.query.and_then(|query| self.queries.get(query));
            query.is_some_and(|query| {
                query.lookup.is_some() && query.can_replace_peer(request.contact.id)
            }) && !self.is_delay_local(request)
        })
    }

    /// Whether the query of a request, if it still runs, can do without its peer.
    pub(super) fn is_replaceable(&self, handle: Handle) -> bool {
        self.requests.get(handle).is_none_or(|request| {
            let query = request.query.and_then(|query| self.queries.get(query));
            query.is_none_or(|query| query.can_replace_peer(request.contact.id))
        })
    }

    /// Lets a query continue without a response. One that still comes is used; if none comes, the
    /// peer has failed.
    pub(super) fn abandon(&mut self, handle: Handle) {
        let Some(query_handle) = self.requests.get(handle).and_then(|request| request.query) else {
            return;
        };
        if !self.requests.may_abandon_more() {
            return self.end_request(handle, RequestEnd::Late);
        }
        self.requests[handle].state = RequestState::Abandoned;
        self.set_request_timer(handle);
        // A lookup of the k closest waits for this peer until it counts as down: a PING decides
        // that in half a second instead of two. Background work has the time, and a PING would add
        // to the load of a peer that is merely busy.
        let contact = self.requests[handle].contact.clone();
        let id = contact.id;
        if self
            .queries
            .get(query_handle)
            .is_some_and(|query| query.id.is_some())
        {
            self.probe(contact.clone());
        }
        self.on_voter_failed(query_handle, &contact, RequestEnd::Late);
        self.stats.failures += 1;

        // On a slow path, the peer has already had as much time as a PING allows for a busy peer.
        let waited = self.now.monotonic.since(self.requests[handle].sent);
        let longest_pause = self
            .timeouts
            .longest_pause(&self.config.tuning.timeouts, self.now.monotonic);
        if let Some(query) = self.queries.get_mut(query_handle) {
            query.requests.retain(|&other| other != handle);
            query.stats.failures += 1;
            query.on_abandoned(id);
            let is_minority = query
                .lookup
                .as_ref()
                .is_some_and(Lookup::has_mostly_answers);
            if query.is_exact() && waited >= longest_pause && is_minority {
                query.on_failure(id);
            }
            self.advance(query_handle);
        }
    }

    /// The query of a request has ended. The request is cancelled unless it is late: its outcome
    /// shows whether the peer is down, or every query that ends early would ask the same dead peers
    /// again.
    pub(super) fn release_request(&mut self, handle: Handle) {
        let is_late = |request: &PendingRequest<A>| request.state == RequestState::Hedged;
        if self.requests.get(handle).is_some_and(is_late) && self.requests.may_abandon_more() {
            let request = &mut self.requests[handle];
            request.state = RequestState::Abandoned;
            let earliest = self.now.monotonic.after(Duration::ZERO);
            self.timers.set(
                Timer::Request(handle),
                request.next_deadline().max(earliest),
            );
        } else {
            self.end_request(handle, RequestEnd::Cancelled);
        }
    }
}

#[cfg(test)]
mod tests;
