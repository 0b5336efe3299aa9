//! Keeps one subnet of an open network from stalling *uploads*: writes of large values, and bulk
//! writes.
//!
//! An upload has no fixed deadline, because its duration depends on its size. A subnet could delay
//! it in two roles:
//!
//! - As a *source*: a holder that receives the bytes of a value, and from which other holders fetch
//!   them (`replication/replicas.rs`). If a source stalls, this node sends the value again itself.
//!   Uploads and large reads then avoid the slowest recent source. Avoiding a source does not cost
//!   a replica, so it needs no proof that the source was at fault.
//! - As a *straggler*: the only subnet that an upload is still waiting for after reaching a
//!   majority. A straggler has one time budget across all uploads, equal to the timeout for one
//!   unresponsive peer. Once the budget is spent, its replicas go to the next closest nodes for up
//!   to a minute, unless the subnet is needed for a quorum.

use alloc::vec::Vec;

use super::Kademlia;
use super::delay_ledger::{Estimate, Role};
use crate::lookup::{CHECK_INTERVAL, MIN_ALLOWANCE};
use crate::protocol::message::{Request, Response};
use crate::query::requests::{PendingRequest, RequestEnd, RequestKind, RequestState};
use crate::query::{Query, Upload};
use crate::replication::OFFER_THRESHOLD;
use crate::replication::replicas::FETCHES_PER_SOURCE;
use crate::slab::Handle;
use crate::{Address, Contact, Duration, Kind, Verdict};

/// How long an upload waits for a source or a straggler before suspecting it. Concurrent uploads
/// can queue for 1 s even at an honest holder.
const UPLOAD_ALLOWANCE: Duration = Duration::from_millis(1200);

/// The minimum rate at which a holder is expected to fetch, in bytes per second (200 kbit/s).
const MIN_FETCH_RATE: u64 = 25_000;

impl<A: Address> Kademlia<A> {
    pub(super) fn slowest_source(&self) -> Option<u64> {
        self.overdrawn_subnets(Role::Source).next()
    }

    /// Whether the duration of a large read should feed into the deadlines of later large reads.
    ///
    /// If one subnet serves several slow reads in a row, only the first counts. Otherwise the
    /// subnet could keep raising the deadline by answering a little later each time.
    pub(super) fn is_large_read_sample(&mut self, request: &PendingRequest<A>) -> bool {
        let is_slow = self.now.monotonic.since(request.sent) > MIN_ALLOWANCE;
        let Some(subnet) = request.source.filter(|_| is_slow) else {
            return true;
        };

        let previous = self
            .delay_ledger()
            .note_slow_sample(Estimate::LargeRead, subnet);
        previous != request.source || !self.can_do_without([], |peer| peer.subnet() == previous)
    }

    /// Begins to measure a new query, if it is an upload in an open network.
    pub(super) fn begin_upload(&mut self, query: &mut Query<A>) {
        let now = self.now.monotonic;
        if !self.config.policy().trusts_peers && query.is_upload() {
            query.upload = Some(Upload::new(now));
            if let Some(slowest) = self.slowest_source() {
                query.avoid_source(slowest);
            }
        }
    }

    /// The subnet of the source on which a request depends.
    pub(super) fn source_of(
        &self,
        query: Handle,
        to: &Contact<A>,
        request: &Request,
    ) -> Option<u64> {
        let query = self.queries.get(query)?;
        if query.is_large_read() && !self.config.policy().trusts_peers {
            return to.subnet();
        }
        if query.upload.is_none() || query.is_extension() {
            return None;
        }

        match request {
            Request::Store { entries, .. } => {
                let mut records = entries.iter().flat_map(|entry| &entry.record);
                let is_offered = records.any(|record| {
                    record.kind() == Kind::Immutable && record.as_bytes().len() >= OFFER_THRESHOLD
                });
                to.subnet().filter(|_| is_offered)
            }
            Request::Offer { entries } => {
                let source = entries.iter().find_map(|offered| offered.holders.first())?;
                query.lookup.as_ref()?.contact(*source)?.subnet()
            }
            _ => None,
        }
    }

    /// Records the duration of a request to a source, when the request ends or becomes late.
    pub(super) fn measure_source(&mut self, handle: Handle) {
        let Some(request) = self.requests.get(handle) else {
            return;
        };

        // Don't blame a subnet for a contact that another peer may have made up, or for a fetch,
        // where the fetching holder may be the slow side.
        let may_be_made_up = !request.referrers.is_empty() && !request.is_connected();
        let Some(subnet) = request
            .source
            .filter(|_| !may_be_made_up && !request.is_fetch())
        else {
            return;
        };

        let now = self.now.monotonic;
        let elapsed = now.since(request.created);
        let send_time = request.sent.since(request.created);
        if let Some(upload) = request.query.and_then(|query| self.upload_of(query)) {
            upload.send_time = upload.send_time.max(send_time);
        }

        if elapsed > MIN_ALLOWANCE {
            self.charge(subnet, Role::Source, elapsed);
        }
    }

    fn upload_of(&mut self, handle: Handle) -> Option<&mut Upload> {
        self.queries.get_mut(handle)?.upload.as_mut()
    }

    /// Lets the holders that wait for a stalled source get the value from this node.
    pub(super) fn bypass_stalled_sources(&mut self, handle: Handle) {
        let Some(send_time) = self.upload_of(handle).map(|upload| upload.send_time) else {
            return;
        };

        // A source has stalled once this node could have sent the value to each fetching holder
        // itself.
        let rtt = self.timeouts.median_rtt(&self.config.tuning.timeouts);
        let timeout = UPLOAD_ALLOWANCE.max(FETCHES_PER_SOURCE as u32 * (send_time + rtt));

        let now = self.now.monotonic;
        let mut stalled = self.queries[handle].requests.clone();
        stalled.retain(|&request| {
            let request = &self.requests[request];
            request.state != RequestState::Sending && now.since(request.sent) >= timeout
        });

        let blamed = stalled
            .iter()
            .filter_map(|&request| Some((request, self.blamed_source(request, &stalled)?)));

        for (pending, subnet) in Vec::from_iter(blamed) {
            let waited = now.since(self.requests[pending].sent);
            self.charge(subnet, Role::Source, waited);

            let request = &self.requests[pending];
            if let RequestKind::Offer { entries, .. } = request.kind {
                if waited < self.fetch_time(&request.contact) {
                    continue;
                }
                self.cancel_fetch(handle, pending, entries);
            }
            self.queries[handle].avoid_source(subnet);
        }
    }

    /// The source subnet to blame for a stalled request. A stalled fetch may be the fault of the
    /// fetching holder, so it only counts if a request to another subnet has stalled on the same
    /// source.
    fn blamed_source(&self, request: Handle, stalled: &[Handle]) -> Option<u64> {
        let request = &self.requests[request];
        let is_confirmation = |&other: &Handle| {
            let other = &self.requests[other];
            other.source == request.source && other.contact.subnet() != request.contact.subnet()
        };
        request
            .source
            .filter(|_| !request.is_fetch() || stalled.iter().any(is_confirmation))
    }

    /// How long a holder on a slow link needs to fetch all values that it was offered. Sending it a
    /// value before then would only add to the load on that link.
    fn fetch_time(&self, holder: &Contact<A>) -> Duration {
        let offers = self
            .requests
            .values()
            .filter(|request| request.is_fetch() && request.contact == *holder);
        let bytes: usize = offers
            .filter_map(|offer| Some(self.queries.get(offer.query?)?.bytes_per_offer()))
            .sum();
        Duration::from_millis(1000 * bytes as u64 / MIN_FETCH_RATE)
    }

    /// Ends an OFFER as if its recipient had been unable to fetch the values.
    fn cancel_fetch(&mut self, query: Handle, offer: Handle, entries: usize) {
        let holder = self.requests[offer].contact.clone();
        self.end_request(offer, RequestEnd::Cancelled);

        let wanted = Response::Stored {
            verdicts: alloc::vec![Verdict::Wanted; entries],
            closer: Vec::new(),
            responder: None,
        };
        let result = self.queries[query].on_response(&holder, wanted, |_| true);
        debug_assert!(result.is_ok(), "the verdicts match the OFFER");
    }

    /// Lets an upload continue without a straggler that has spent its time budget.
    pub(super) fn drop_straggler(&mut self, handle: Handle) {
        let now = self.now.monotonic;
        let straggler = self.straggler_of(handle);
        let Some(upload) = self.upload_of(handle) else {
            return;
        };
        let waited = upload.count_wait(straggler, now, CHECK_INTERVAL);

        let Some(subnet) = straggler else {
            return;
        };

        // Only charge the subnet once it has exceeded the allowance and has also taken twice as
        // long as the other subnets.
        let elapsed = now.since(self.queries[handle].started);
        if waited > UPLOAD_ALLOWANCE.max(elapsed / 2) {
            self.charge(subnet, Role::Straggler, UPLOAD_ALLOWANCE);
        }

        if self
            .overdrawn_subnets(Role::Straggler)
            .all(|dropped| dropped != subnet)
            || !self.can_do_without([], |peer| peer.subnet() == straggler)
        {
            return;
        }

        if let Some(upload) = self.upload_of(handle) {
            upload.dropped = straggler;
        }
        self.end_late_requests(self.queries[handle].requests.clone());
    }

    /// The only subnet that an upload is still waiting for, provided that the upload has a
    /// majority. An upload that has already reported its result delays no caller, so it has no
    /// straggler.
    fn straggler_of(&self, handle: Handle) -> Option<u64> {
        let query = self
            .queries
            .get(handle)
            .filter(|query| query.upload.is_some() && !query.is_reported)?;

        let pending = || {
            query
                .requests
                .iter()
                .map(|&request| &self.requests[request])
        };
        let subnet = pending().next()?.contact.subnet()?;

        let is_to_other = |request: &PendingRequest<A>| request.contact.subnet() != Some(subnet);
        if pending().any(is_to_other) {
            return None;
        }

        // The subnet is not to blame if its requests are competing with requests to other subnets
        // for this node's uplink.
        let is_queued = |request: &PendingRequest<A>| request.state == RequestState::Sending;
        let shares_uplink = pending().any(is_queued)
            && self
                .requests
                .values()
                .any(|other| is_queued(other) && is_to_other(other));
        (!shares_uplink && query.has_majority()).then_some(subnet)
    }
}
