//! Keeps one subnet of an open network from prolonging queries (`lookup/delays.rs`), and from
//! raising the timeouts of requests to other subnets.
//!
//! A subnet can delay a lookup by answering slowly, or by returning made-up contacts that never
//! answer. The lookup then suspends that subnet, and only returns to it if the query would
//! otherwise miss its quorum. The subnet's response times are also capped before they reach the
//! timeout estimator, which all peers share.
//!
//! Like voting by subnet, these rules only apply if there are at least three other subnets. With
//! fewer, the slow subnet may be the whole network.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Kademlia;
use super::delay_ledger::{DelayLedger, Estimate, Role};
use super::timers::Timer;
use crate::lookup::{CHECK_INTERVAL, Delays, Lookup, MIN_LATE_PEERS, SlowSubnets};
use crate::network::FaultDomain;
use crate::query::Query;
use crate::query::requests::{Deadlines, PendingRequest, RequestEnd, RequestState};
use crate::routing::holders::{self, MIN_VOTING_SUBNETS};
use crate::slab::Handle;
use crate::{Address, Contact, Duration};

impl<A: Address> Kademlia<A> {
    pub(super) fn delay_ledger(&mut self) -> &mut DelayLedger {
        self.delay_ledger.get_or_insert_default()
    }

    pub(super) fn charge(&mut self, subnet: u64, role: Role, time: Duration) {
        let now = self.now.monotonic;
        self.delay_ledger().charge(subnet, role, time, now);
    }

    /// The subnets that have spent their budget in a role. Only a straggler has any budget: the timeout
    /// for one unresponsive peer.
    pub(super) fn overdrawn_subnets(&self, role: Role) -> impl Iterator<Item = u64> {
        let budget = match role {
            Role::Referrer | Role::Source => Duration::ZERO,
            Role::Straggler => self.config.tuning.timeouts.store_floor,
        };
        let ledger = self.delay_ledger.iter();
        ledger.flat_map(move |ledger| ledger.overdrawn(role, budget, self.now.monotonic))
    }

    /// Begins to measure a request, unless it transfers large records after the lookup.
    pub(super) fn measure_delay(&mut self, handle: Handle) {
        let request = &self.requests[handle];
        let Some(query) = request.query.and_then(|query| self.queries.get_mut(query)) else {
            return;
        };

        let is_short = query.has_fixed_deadline();
        if !self.config.policy().trusts_peers
            && let Some(lookup) = &mut query.lookup
            && (is_short || !lookup.has_answered(request.contact.id))
        {
            let address = &request.contact.address;
            lookup
                .delays
                .on_sent(handle, address, request.referrers, request.sent);
        }
    }

    pub(super) fn delays_of(&mut self, request: &PendingRequest<A>) -> Option<&mut Delays> {
        let lookup = self.queries.get_mut(request.query?)?.lookup.as_mut()?;
        Some(&mut lookup.delays)
    }

    /// Lets the lookup of a query continue without its slow subnets.
    pub(super) fn suspend_slow_subnets(&mut self, handle: Handle) {
        self.update_referrers(handle);
        let query = self.queries.get(handle);
        let Some(lookup) = query.and_then(|query| query.lookup.as_ref()) else {
            return;
        };

        // Combine this lookup's measurements with what earlier queries have found.
        let mut slow = lookup.delays.slow_subnets(self.now.monotonic);
        self.overdrawn_subnets(Role::Referrer)
            .for_each(|subnet| slow.add_referrer(subnet));
        if query.is_some_and(Query::is_large_write) {
            self.overdrawn_subnets(Role::Straggler)
                .for_each(|subnet| slow.add_responder(subnet));
        }

        if !slow.is_empty() {
            let others = Vec::from_iter(lookup.independent_of(&slow));
            let subnets = holders::count(others.iter(), FaultDomain::Subnet);
            if lookup.needs_all_subnets
                || !self.can_do_without(others, |peer| slow.contains(&peer.address))
            {
                slow = SlowSubnets::NONE;
            } else {
                // The other subnets may have entered the routing table after the lookup began.
                if subnets < MIN_VOTING_SUBNETS {
                    self.add_known_nodes(handle);
                }
                self.cancel_made_up_contacts(handle, &slow);
            }
        }

        if let Some(lookup) = &mut self.queries[handle].lookup {
            lookup.set_slow_subnets(slow);
        }
    }

    /// Passes the peers that have named the contacts of overdue requests to the measurement of delays.
    fn update_referrers(&mut self, handle: Handle) {
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        let Some(lookup) = query.lookup.as_mut() else {
            return;
        };
        if lookup
            .delays
            .first_deadline()
            .is_none_or(|at| at > self.now.monotonic)
        {
            return;
        }

        for &request in &query.requests {
            let referrers = lookup.referrers(self.requests[request].contact.id);
            if !referrers.is_empty() {
                lookup.delays.on_named(request, referrers);
            }
        }
    }

    /// Lets a query that would end without its quorum ask the slow subnets after all. Returns whether
    /// the query goes on.
    pub(super) fn resume_slow_subnets(&mut self, handle: Handle) -> bool {
        let query = &mut self.queries[handle];
        let is_needed = query.is_awaited()
            && query
                .lookup
                .as_ref()
                .is_some_and(Lookup::has_suspended_candidates)
            && query.lacks_votes();
        if is_needed && let Some(lookup) = &mut query.lookup {
            lookup.needs_all_subnets = true;
            lookup.set_slow_subnets(SlowSubnets::NONE);
        }
        is_needed
    }

    /// Cancels the requests to unresponsive contacts that only slow subnets have returned. A
    /// contact is asked again if another subnet returns it. If there are only a few such contacts,
    /// they may be real, so their requests keep running.
    fn cancel_made_up_contacts(&mut self, handle: Handle, slow: &SlowSubnets) {
        let made_up = Vec::from_iter(self.requests.handles(|request| {
            request.query == Some(handle)
                && request.state != RequestState::Sending
                && request.last_progress == request.created
                && slow.contains_all(request.referrers)
        }));
        if made_up.len() < MIN_LATE_PEERS {
            return;
        }

        let first = &self.requests[made_up[0]];
        if let Some(subnet) = first.referrers.sole() {
            let waited = self.now.monotonic.since(first.sent);
            self.charge(subnet, Role::Referrer, waited);
        }

        for request in made_up {
            let id = self.requests[request].contact.id;
            if self.queries[handle].defer(id) {
                self.end_request(request, RequestEnd::Cancelled);
            }
        }

        // The lookup may know another address for some of these ids.
        if let Some(lookup) = &mut self.queries[handle].lookup {
            lookup.resume();
        }
    }

    /// Wakes a waiting upload, or a query of the application, as soon as a subnet may be slow.
    pub(super) fn schedule_slow_subnet_check(&mut self, handle: Handle) {
        let now = self.now.monotonic;
        let query = &self.queries[handle];
        let is_to_subnet = |&request| self.requests[request].contact.subnet().is_some();
        if query.upload.is_some() && query.requests.iter().any(is_to_subnet) {
            return self
                .timers
                .set_by(Timer::Query(handle), now + CHECK_INTERVAL);
        }

        let lookup = query.lookup.as_ref().filter(|_| query.id.is_some());
        if let Some(first) = lookup.and_then(|lookup| lookup.delays.first_deadline()) {
            self.timers
                .set_by(Timer::Query(handle), first.max(now + CHECK_INTERVAL));
        }
    }

    /// Ends the requests of a query that is only waiting for one slow subnet. All nodes in that
    /// subnet together get no more time than a single unresponsive peer.
    pub(super) fn end_requests_of_slow_subnet(&mut self, handle: Handle) {
        let now = self.now.monotonic;
        let Some(query) = self.queries.get(handle) else {
            return;
        };
        let Some(lookup) = &query.lookup else {
            return;
        };

        let stragglers = lookup.delays.stragglers(now);
        let pending = || {
            stragglers
                .iter()
                .filter_map(|&request| self.requests.get(request))
        };
        if stragglers.is_empty() || pending().any(|request| request.state == RequestState::Sending)
        {
            return;
        }

        let timeout = query.timeout_for_slow_subnet(&self.config.tuning.timeouts);
        let is_pending = |peer: &Contact<A>| pending().any(|request| request.contact == *peer);
        if timeout.is_none_or(|timeout| now < query.timeout_from + timeout)
            || !self.can_do_without(lookup.results(), |peer| {
                lookup.is_slow(peer) || is_pending(peer)
            })
        {
            return;
        }

        self.end_late_requests(stragglers);
    }

    pub(super) fn end_late_requests(&mut self, requests: Vec<Handle>) {
        for request in requests {
            // A request that is ended early cannot reveal that its contact is dead, so send a PING.
            let contact = self
                .requests
                .get(request)
                .map(|request| request.contact.clone());
            if let Some(contact) = contact.filter(|contact| self.is_in_table(contact)) {
                self.probe(contact);
            }
            self.end_request(request, RequestEnd::Late);
        }
    }

    /// Caps a response time before it is used to estimate the timeouts that all peers share.
    ///
    /// The cap is 250 ms by default. It is lifted if the previous slow response came from a
    /// different subnet, because the delay is then not specific to one subnet.
    pub(super) fn limit_sample(&mut self, from: &Contact<A>, elapsed: Duration) -> Duration {
        let Some((limit, subnet)) = self.exceeded_sample_limit(from, elapsed).zip(from.subnet())
        else {
            return elapsed;
        };

        let previous = self
            .delay_ledger()
            .note_slow_sample(Estimate::Response, subnet);
        let is_alone = previous.is_none_or(|previous| previous == subnet);
        if is_alone && self.can_do_without([], |peer| peer.subnet() == Some(subnet)) {
            limit
        } else {
            elapsed
        }
    }

    /// Extends the deadlines for a peer with a long round-trip time (RTT). The shared timeouts
    /// could declare it dead, because they only see its [capped samples](Self::limit_sample), and
    /// nearly all other samples may come from one fast subnet.
    ///
    /// A contact gets twice its own RTT, and an unknown peer gets three times the median RTT of all
    /// subnets. The extension can only exceed the initial timeout (2 s) if that median is high.
    pub(super) fn allow_for_distance(
        &self,
        peer: &Contact<A>,
        rtt: Option<Duration>,
        deadlines: &mut Deadlines,
    ) {
        let is_distant = |rtt| self.exceeded_sample_limit(peer, rtt).is_some();
        if !is_distant(rtt.unwrap_or(Duration::MAX)) {
            return;
        }

        let timeouts = &self.config.tuning.timeouts;
        let median = self
            .median_rtt_of_subnets()
            .filter(|&median| is_distant(median));
        let usual = median
            .unwrap_or_default()
            .saturating_mul(3)
            .min(timeouts.cap);
        let needed = rtt.map_or(usual, |rtt| {
            rtt.saturating_mul(2).min(timeouts.initial.max(usual))
        });

        deadlines.abandon = deadlines.abandon.max(needed);
        deadlines.fail = deadlines.fail.max(needed);
    }

    /// The median RTT, with one sample per subnet. Returns `None` if the routing table is large
    /// enough that no single subnet dominates the samples.
    fn median_rtt_of_subnets(&self) -> Option<Duration> {
        if self.table.len() > holders::reach(self.config.k) {
            return None;
        }

        let contacts = self.table.contacts();
        let subnets =
            BTreeMap::from_iter(contacts.filter_map(|entry| entry.contact.subnet().zip(entry.rtt)));
        let mut rtts = Vec::from_iter(subnets.into_values());
        rtts.sort_unstable();
        rtts.get(rtts.len() / 2).copied()
    }

    /// Returns the cap on this peer's response time samples, if a cap applies and `time` exceeds
    /// it.
    fn exceeded_sample_limit(&self, peer: &Contact<A>, time: Duration) -> Option<Duration> {
        let limit = self.config.tuning.timeouts.initial / 8;
        let is_exceeded =
            time > limit && !self.config.policy().trusts_peers && peer.address.subnets().is_some();
        is_exceeded.then_some(limit)
    }

    /// Whether at least three subnets remain without the peers that match `is_left_out`. This
    /// counts the local node, its live storing contacts and `candidates`. Lookup candidates are
    /// included because a joining node has few contacts.
    pub(super) fn can_do_without(
        &self,
        candidates: impl IntoIterator<Item = Contact<A>>,
        is_left_out: impl Fn(&Contact<A>) -> bool,
    ) -> bool {
        let candidates = Vec::from_iter(candidates);
        let others = self
            .table
            .contacts()
            .filter(|entry| entry.stores && entry.failures == 0)
            .map(|entry| entry.contact)
            .chain(&candidates)
            .filter(|peer| !is_left_out(peer));

        let local = usize::from(self.holder_id().is_some());
        holders::count(others, FaultDomain::Subnet) + local + 1 >= MIN_VOTING_SUBNETS
    }
}
