//! Requests to peers, from sending to the response or failure.

use alloc::vec::Vec;

use super::Kademlia;
use super::timers::Timer;
use crate::interface::outcome::RequestOutcome;
use crate::lookup::Lookup;
use crate::protocol::message::{Failure, Found, Rejection, Request, Response};
use crate::protocol::summary::Difference;
use crate::query::requests::{
    Direction, PendingRequest, RequestEnd, RequestKind, RequestState, TimeoutEstimator,
};
use crate::query::{Query, Task};
use crate::routing::referrers::Referrers;
use crate::slab::Handle;
use crate::task::InvalidResponse;
use crate::{Address, Contact, Duration, Event, Output, QueryError, RequestId, UnixTime, Verdict};

/// The size of the first record in a response to FIND_VALUE.
fn value_bytes<A>(response: &Response<A>) -> usize {
    match response {
        Response::Values { found, .. } if let [Found::Record(record), ..] = &found[..] => {
            record.as_bytes().len()
        }
        _ => 0,
    }
}

fn has_pair_out_of_reach<A>(response: &Response<A>, now: UnixTime) -> bool {
    let Response::Values { found, .. } = response else {
        return false;
    };
    found
        .iter()
        .any(|found| matches!(found, Found::Record(record) if record.is_out_of_reach(now)))
}

impl<A: Address> Kademlia<A> {
    /// Sends a request and sets its timer. Without a query, it is a PING that checks whether a peer
    /// is alive, or a request of the cluster.
    pub(super) fn send(
        &mut self,
        contact: Contact<A>,
        mut request: Request,
        query: Option<Handle>,
    ) {
        if let (Request::Store { deployment, .. }, Some(cluster)) = (&mut request, &self.cluster) {
            *deployment = cluster.deployment();
        }

        let now = self.now.monotonic;
        let kind = RequestKind::of(&request);
        let known = self.table.get(contact.id);
        let config = &self.config.tuning.timeouts;
        let mut deadlines = self.timeouts.deadlines(config, kind, known.as_ref(), now);
        self.allow_for_distance(
            &contact,
            known.as_ref().and_then(|entry| entry.rtt),
            &mut deadlines,
        );

        // Give a liveness PING more time if no lookup is using or waiting for the contact. A short
        // timeout would not speed anything up, and could evict a peer that is merely busy.
        let is_in_use = || match known.as_ref().filter(|entry| *entry.contact == contact) {
            Some(entry) => entry.failures == 0,
            None => self
                .requests
                .values()
                .any(|request| request.contact == contact),
        };
        if query.is_none() && kind == RequestKind::Ping && !is_in_use() {
            // An unknown peer gets the longest timeout. It occupies no routing table entry while
            // this node waits, and after a timeout its next request would just trigger another
            // PING.
            let timeout = match known {
                Some(_) => self.timeouts.failure_timeout(config),
                None => config.cap.max(config.initial),
            };
            deadlines = deadlines.failing_after(timeout);
        }

        // Hedging only applies to lookups, because other queries have no alternative peer to ask.
        let lookup = query.and_then(|query| self.queries.get(query)?.lookup.as_ref());
        if lookup.is_some_and(Lookup::is_asking_one) {
            // With only one request in flight, a dead peer stalls the whole query, whereas a
            // needless hedge only costs a few requests. So hedge after about one round trip,
            // without allowing for a handshake or a lost packet.
            let rtt = known.as_ref().and_then(|entry| entry.rtt);
            let rtt = rtt.unwrap_or_else(|| self.timeouts.median_rtt(config));
            deadlines.hedge = deadlines.hedge.min(rtt + config.hedge_floor);
        }

        let is_large_read = query
            .and_then(|query| self.queries.get(query))
            .is_some_and(Query::is_large_read);
        if now < self.uplink_busy_until || is_large_read {
            deadlines = deadlines.with_queue_delay();
        }
        let was_unresponsive = lookup.is_some() && self.liveness.is_unresponsive(&contact, now);
        if was_unresponsive {
            deadlines = deadlines.for_unresponsive();
        }

        // Remember which subnets referred this node to an unverified contact, so that a failure can
        // be attributed to them.
        let referrers = match lookup {
            Some(lookup) if !self.is_in_table(&contact) => lookup.referrers(contact.id),
            _ => Referrers::default(),
        };
        let source = query.and_then(|query| self.source_of(query, &contact, &request));
        let handle = self.requests.insert(PendingRequest {
            contact: contact.clone(),
            query,
            referrers,
            source,
            kind,
            created: now,
            sent: now,
            last_progress: now,
            deadlines,
            was_unresponsive,
            is_large_read,
            state: RequestState::Waiting,
            is_to_client: false,
        });
        self.set_request_timer(handle);
        self.measure_delay(handle);
        self.add_dial(&contact, handle);

        if let Some(query) = query.and_then(|query| self.queries.get_mut(query)) {
            query.requests.push(handle);
            query.stats.requests += 1;
            if let Some(trace) = query.trace() {
                trace.on_sent(&contact, now);
            }
        }

        self.stats.requests_sent += 1;
        let id = RequestId(handle.to_u64());
        let to = contact;
        self.out.push(Output::Request { id, to, request });
    }

    /// Whether a peer with an [unknown host](crate::routing::Subnets::UNKNOWN_HOST) counts as unreachable,
    /// as for a server of an open network. A driver should then fail a request to it without sending it.
    #[must_use]
    pub fn needs_hosts(&self) -> bool {
        self.config.knows_network_kind && self.config.policy().counts_subnets() && !self.client_mode
    }

    /// The transport has proven the address of a peer, which replaces the one that other peers have
    /// named.
    pub(super) fn on_address_verified(&mut self, handle: Handle, address: A) {
        // The failure counts against the address that the routing table has.
        if self.needs_hosts() && !self.config.policy().may_serve_at(&address) {
            return self.on_failure(handle, Failure::Unreachable);
        }
        let Some(request) = self.requests.get_mut(handle) else {
            return;
        };
        let named = request.contact.clone();
        request.contact.address = address;
        let verified = request.contact.clone();

        // The dial limits group requests by their address.
        self.remove_dial(&named, handle);
        self.add_dial(&verified, handle);
    }

    pub(super) fn on_response(
        &mut self,
        handle: Handle,
        response: Response<A>,
        rtt: Option<Duration>,
    ) {
        let Some(request) = self.take_request(handle) else {
            self.stats.unexpected_responses += 1;
            return;
        };
        if let Some(delays) = self.delays_of(&request) {
            delays.on_answered(handle, &request.contact.address);
        }
        if let Err(end) = self.accept_response(&request, response, rtt) {
            self.fail_request(&request, end);
        }
    }

    /// Passes a response to the timeout estimator, the routing table and the query.
    fn accept_response(
        &mut self,
        request: &PendingRequest<A>,
        mut response: Response<A>,
        rtt: Option<Duration>,
    ) -> Result<(), RequestEnd> {
        let now = self.now.monotonic;
        let from = &request.contact;
        let is_stranger = !self.config.policy().trusts_peers;
        if !request.kind.fits(&response)
            || is_stranger && has_pair_out_of_reach(&response, self.now.unix)
        {
            return Err(RequestEnd::Invalid);
        }

        self.stats.responses_received += 1;
        self.liveness.mark_alive(from, now);
        let clock = self.check_with_cluster(request, &response)?;

        let has_records = match &response {
            Response::Values { found, .. } => !found.is_empty(),
            _ => request.kind == RequestKind::Fetch,
        };
        if let Some(direction) = request.kind.transfer()
            && (has_records || direction == Direction::ToPeer)
        {
            self.requests.on_transfer_progress(from.id, direction, now);
        }

        // Update the timeout estimates. Large reads have their own estimate, and requests that may
        // wait for the peer's disk say little about network latency.
        let query = request.query.and_then(|query| self.queries.get(query));
        if has_records && query.is_some_and(Query::is_large_read) {
            if self.is_large_read_sample(request) {
                self.timeouts
                    .sample_large_read(now.since(request.sent), value_bytes(&response));
            }
        } else if !request.kind.waits_for_disk() {
            let expected =
                TimeoutEstimator::expected(self.table.get(from.id).as_ref(), request.sent);
            let elapsed = self.limit_sample(from, now.since(request.sent));
            self.timeouts.sample(elapsed, expected);
            if !request.is_probe() {
                self.timeouts.sample_smoothed(elapsed);
            }
            if let Some(expected) = expected {
                self.timeouts
                    .sample_peak(elapsed.saturating_sub(expected), now);
            }
        }

        // Learn whether the peer stores records. Comparing the shared set reveals nothing about
        // that, because every node has the shared set.
        if !request.is_to_client
            && !matches!(
                request.kind,
                RequestKind::Compare {
                    is_shared: true,
                    ..
                }
            )
        {
            self.track_storing_node(from, &response);
        }

        // Two rejections are translated into ordinary responses. Any other rejection fails the
        // request.
        let stores = response.sender_stores();
        if let Response::Rejected(reason) = response {
            response = match (reason, request.kind) {
                // A peer that does not support OFFER gets a STORE.
                (Rejection::Unsupported, RequestKind::Offer { entries, .. }) => Response::Stored {
                    verdicts: alloc::vec![Verdict::Wanted; entries],
                    closer: Vec::new(),
                    responder: None,
                },
                // A peer that stores nothing is equivalent to a peer with an empty store.
                (
                    Rejection::StoresNothing,
                    RequestKind::Compare {
                        parts,
                        is_shared: false,
                    },
                ) => Response::Compared {
                    differences: alloc::vec![Difference::Listed(Vec::new()); parts],
                    responder: None,
                },
                (Rejection::ClientMode, _) => return Err(RequestEnd::NotAServer),
                (Rejection::OtherCluster, _) => return Err(RequestEnd::Excluded),
                _ => return Err(RequestEnd::Refused),
            };
        }

        let mut clock = clock;
        if let Response::Pong {
            unix,
            network_kind,
            is_kind_guessed,
            ref observed,
            ..
        } = response
        {
            clock = Some(unix);
            self.on_kind_of_peer(from, network_kind, is_kind_guessed);
            self.with_cluster(|cluster| cluster.on_observed(observed));
        }
        // A client may have no direct path at all, so it counts all relayed servers as one subnet. It
        // passes on no contacts. A PONG may just have changed the policy.
        let policy = self.config.policy();
        let is_client = self.client_mode;
        let may_serve = |peer: &Contact<A>| is_client || policy.may_serve_at(&peer.address);
        if !may_serve(from) {
            return Err(RequestEnd::Unreachable);
        }
        if !request.is_to_client && self.check_network_kind().is_ok() {
            self.add_contact(from, rtt, stores);
        }

        let rtt = rtt.unwrap_or_else(|| now.since(request.sent));
        if let Some(unix) = clock {
            // The peer read its clock half a round trip ago.
            self.on_clock_of_peer(from, unix, now.before(rtt / 2));
        }

        if let Response::Nodes { closer, .. } = &response
            && let Some(own) = closer.iter().find(|contact| contact.id == self.local_id())
        {
            self.emit(Event::OwnIdSeen(own.clone()));
        }

        // Pass the response to its query. `is_alive` keeps the lookup from following referrals to
        // contacts that have recently failed at the same address.
        let early_retry = self.early_retry_of_former_contacts();
        if let Some(handle) = request.query
            && let Some(query) = self.queries.get_mut(handle)
        {
            let is_alive = |contact: &Contact<A>| {
                let failed = self
                    .table
                    .get(contact.id)
                    .filter(|entry| entry.failures > 0);
                let early_retry = early_retry.filter(|_| self.membership.expects(contact.id));
                may_serve(contact)
                    && failed.is_none_or(|entry| entry.contact != contact)
                    && !self
                        .liveness
                        .is_down(contact, now + early_retry.unwrap_or_default())
            };

            let contacts = match &response {
                Response::Nodes { closer, .. } => closer.len(),
                _ => 0,
            };
            query
                .on_response(from, response, is_alive)
                .map_err(|InvalidResponse| RequestEnd::Invalid)?;
            query.record_timing(request, rtt, now);
            if let Some(trace) = query.trace() {
                trace.on_ended(request, RequestOutcome::Answered { contacts }, now);
            }
            self.advance(handle);
        }

        Ok(())
    }

    pub(super) fn on_failure(&mut self, handle: Handle, failure: Failure) {
        let Some(request) = self.requests.get(handle) else {
            return;
        };
        // `RequestEnd` does not distinguish all failures, and a trace keeps the first outcome.
        if let Some(trace) = request
            .query
            .and_then(|query| self.queries.get_mut(query)?.trace())
        {
            trace.on_ended(request, RequestOutcome::Failed(failure), self.now.monotonic);
        }
        let known = self.table.get(request.contact.id);
        let has_other_address = known.is_some_and(|entry| *entry.contact != request.contact);
        match failure {
            Failure::WrongIdentity if self.is_to_remembered_address(request) => {
                self.emit(Event::AddressReassigned(request.contact.clone()));
            }
            // A peer that names a contact with a banned address must not remove that contact.
            Failure::Refused | Failure::Excluded if has_other_address => {
                return self.end_request(handle, RequestEnd::NotSent);
            }
            Failure::Excluded => self.exclude(request.contact.id),
            _ => {}
        }
        self.end_request(handle, failure.into());
    }

    /// Whether a request went to a contact, to a storing node, or to a node through which this node
    /// joins. An address that nodes may share says nothing about them.
    fn is_to_remembered_address(&self, request: &PendingRequest<A>) -> bool {
        let query = request.query.and_then(|query| self.queries.get(query));
        let is_remembered = self.is_in_table(&request.contact)
            || self
                .storing_nodes()
                .iter()
                .any(|node| node.contact == request.contact)
            || query.is_some_and(|query| matches!(query.task, Task::Bootstrap(_)));
        is_remembered && !self.storing_nodes.share_addresses
    }

    /// Ends a request without a response.
    pub(super) fn end_request(&mut self, handle: Handle, end: RequestEnd) {
        let Some(request) = self.take_request(handle) else {
            return;
        };
        if end.is_timeout() || end == RequestEnd::Cancelled {
            self.stats.timeouts += u64::from(end.is_timeout());
            let id = RequestId(handle.to_u64());
            self.out.push(Output::Cancel { id });
        }
        self.fail_request(&request, end);
    }

    /// Removes a request from everything that refers to it.
    fn take_request(&mut self, handle: Handle) -> Option<PendingRequest<A>> {
        self.measure_source(handle);
        let request = self.requests.remove(handle)?;
        self.remove_dial(&request.contact, handle);
        self.timers.clear(Timer::Request(handle));
        if let Some(query) = request.query.and_then(|query| self.queries.get_mut(query)) {
            query.requests.retain(|&other| other != handle);
        }

        let now = self.now.monotonic;
        if let Some(delays) = self.delays_of(&request) {
            delays.on_ended(handle, now);
        }
        Some(request)
    }

    /// Applies the failure of a request to its peer, and then to its query.
    fn fail_request(&mut self, request: &PendingRequest<A>, end: RequestEnd) {
        let id = request.contact.id;
        if end == RequestEnd::TimedOut && !request.is_probe() && self.table.is_empty() {
            // With an empty routing table, timeouts are the only sign that peers are slow. Back off
            // so that the next attempt waits longer, as in RFC 6298, section 5.5.
            let waited = self.now.monotonic.since(request.sent);
            self.timeouts.sample_smoothed(waited);
        }

        self.report_failure(request, end);
        match end {
            RequestEnd::Unreachable | RequestEnd::TimedOut => {
                self.peer_failed(&request.contact, request.referrers);
            }
            RequestEnd::Refused | RequestEnd::Invalid => self.peer_refused(id),
            RequestEnd::NotAServer => {
                self.on_peer_stopped(id);
                self.remove_contact(id);
            }
            RequestEnd::NotAdmitted | RequestEnd::Excluded => {
                self.remove_contact(id);
            }
            // None of these outcomes proves that the peer has failed.
            RequestEnd::Late | RequestEnd::NotSent | RequestEnd::UplinkStalled => {}
            RequestEnd::Cancelled => return,
        }

        self.stats.invalid_responses += u64::from(end == RequestEnd::Invalid);
        // Abandoned requests were counted when they were abandoned.
        let is_first = request.state != RequestState::Abandoned;
        self.stats.failures += u64::from(is_first);

        if let Some(handle) = request.query
            && let Some(query) = self.queries.get_mut(handle)
        {
            // Don't overwrite `NotAdmitted`, which is more useful to the caller than another peer's
            // timeout.
            if query.last_error != QueryError::NotAdmitted {
                query.last_error = end.error();
            }
            if let Some(trace) = query.trace() {
                trace.on_ended(
                    request,
                    RequestOutcome::Failed(end.failure()),
                    self.now.monotonic,
                );
            }
            query.stats.failures += u32::from(is_first);

            if matches!(
                end,
                RequestEnd::Refused
                    | RequestEnd::Invalid
                    | RequestEnd::NotAServer
                    | RequestEnd::NotAdmitted
                    | RequestEnd::Excluded
            ) && let Some(lookup) = &mut query.lookup
            {
                lookup.on_rejection(&request.contact);
            }
            query.on_failure(id);
            self.on_voter_failed(handle, &request.contact, end);
            self.advance(handle);
        }

        if end == RequestEnd::TimedOut && request.is_probe() {
            // A peer that misses a PING is unlikely to answer other requests, so end them wherever
            // the query can use another peer. The second PING keeps running, because it decides
            // whether the peer stays in the routing table.
            for handle in self
                .requests
                .to(&request.contact, |other| !other.is_probe())
            {
                if self.is_replaceable(handle) {
                    self.end_request(handle, RequestEnd::Late);
                }
            }
        }
    }
}
