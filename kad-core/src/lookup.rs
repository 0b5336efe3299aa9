//! The iterative lookup: which peer to ask next on the way to a key (Kademlia paper, section 2.3).
//!
//! It has no clock and sends nothing: the caller reports responses and failures, and
//! [`Lookup::next`] returns the next peer. So a lookup can be tested against a simulated network.
//!
//! A lookup for records ranks its candidates in the order of holders (`routing/holders.rs`),
//! which in an open network differs from that by distance. *Closest* then means first in that
//! order.
//!
//! A request without a response first becomes *late*: the lookup *hedges*, that is, asks another
//! peer as well. Then it is *abandoned*: the lookup no longer waits for it, but still uses its
//! *overdue* response. Finally it *fails*. `kademlia/timeouts.rs` has these deadlines. Each
//! subnet has a limited time as well (`lookup/delays.rs`).
//!
//! A lookup is done when the k closest candidates that have neither failed nor been abandoned have
//! answered, and with several disjoint paths also the closest of each path, unless
//! `lookup/paths.rs` opens further paths. Without any result, it still waits for overdue responses.
//!
//! Its query may end sooner: with enough records (`query/find_value.rs`), once a peer is located
//! (`query/find_node.rs`), or on a timeout (`kademlia/queries.rs`). It may also end later: a read
//! without a result and a search for the exact k closest wait for overdue responses, and a Sybil
//! cluster causes further lookups (`lookup/sybil_defence.rs`).
//!
//! ```text
//!             ┌────────────── on_response(id, closer) ◄────────────┐
//!             ▼                                                    │
//!   shortlist, closest first ── next() ──► Step::Ask(contact) ── a peer
//!             ▲                   └──► Step::Wait, Step::Done      │
//!             └───── on_late(id), on_abandoned(id), on_failure(id) ┘
//! ```

mod delays;
mod paths;
mod progress;
mod recent;
mod shortlist;
mod sybil_defence;

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

pub(crate) use self::delays::{CHECK_INTERVAL, Delays, MIN_ALLOWANCE, SlowSubnets};
use self::paths::PathCheck;
pub(crate) use self::recent::RecentHolders;
use self::shortlist::{Candidate, Hint, Shortlist, State};
pub(crate) use self::sybil_defence::SybilDefence;
use crate::config::MAX_SEEDS;
use crate::network::FaultDomain;
use crate::routing::referrers::Referrers;
use crate::{Address, Contact, Distance, Duration, Key, NodeId};

/// The parameters of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LookupConfig {
    /// The number of results, all of which must have answered: k.
    pub(crate) results: usize,
    /// Requests in flight while the lookup makes progress: alpha.
    pub(crate) parallelism: usize,
    /// The most disjoint paths (S/Kademlia, section 4.2), if the result is implausible.
    pub(crate) max_paths: usize,
    /// A node within this distance of the target is likely one of the results. [`Distance::ZERO`]
    /// if the size of the network is not known.
    pub(crate) result_radius: Distance,
    /// Results that are much farther than this are implausible: peers may hide closer nodes.
    /// [`Distance::ZERO`] if that is not known.
    pub(crate) plausible_radius: Distance,
    /// Requests in flight while the next one goes to a node within the radius.
    pub(crate) parallelism_near: usize,
    /// Requests in flight on the way there, at most alpha. One is enough if late requests are
    /// hedged and the number of requests matters more than the last milliseconds.
    pub(crate) parallelism_far: usize,
    /// The next request goes to the fastest of this many closest candidates that were not asked
    /// yet.
    pub(crate) choices: usize,
    /// The subnet whose nodes are the last of these choices.
    pub(crate) slow_source: Option<u64>,
    /// Whether one request is in flight throughout, besides at most alpha late or abandoned ones.
    /// Slow responses then slow down the lookup, which adds little to the queue of an overloaded
    /// peer, link or processor.
    pub(crate) is_sequential: bool,
    /// Whether replacements for peers that are likely dead are asked in advance, which saves time
    /// and costs requests.
    pub(crate) eager: bool,
    /// The median response time. It weighs a hop against a faster contact.
    pub(crate) median_rtt: Duration,
    /// Decides the order of holders: by distance alone, or spread across subnets.
    pub(crate) fault_domain: FaultDomain,
    /// The number of first nodes in that order that may become results if others refuse a record.
    pub(crate) reach: usize,
    /// Whether only nodes that store records are results.
    pub(crate) wants_holders: bool,
}

impl LookupConfig {
    /// Parameters for a network of unknown size and round trips.
    pub(crate) const fn new(results: usize, parallelism: usize) -> Self {
        Self {
            results,
            parallelism,
            max_paths: 1,
            result_radius: Distance::ZERO,
            plausible_radius: Distance::ZERO,
            parallelism_near: parallelism,
            parallelism_far: parallelism,
            choices: usize::MAX,
            slow_source: None,
            is_sequential: false,
            eager: true,
            median_rtt: Duration::ZERO,
            fault_domain: FaultDomain::Node,
            reach: usize::MAX,
            wants_holders: false,
        }
    }
}

/// A contact from which a lookup starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seed<A> {
    /// The contact.
    pub(crate) contact: Contact<A>,
    /// Its round trip, if it was measured.
    pub(crate) rtt: Option<Duration>,
}

impl<A> From<Contact<A>> for Seed<A> {
    fn from(contact: Contact<A>) -> Self {
        Self { contact, rtt: None }
    }
}

/// The next step of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub(crate) enum Step<A> {
    /// Ask this contact, then report its response or failure.
    Ask(Contact<A>),
    /// Nothing until the next response or failure.
    Wait,
    /// The k closest that have neither failed nor been abandoned have answered.
    Done,
}

/// A lookup of the nodes closest to a key.
#[derive(Debug, Clone)]
pub(crate) struct Lookup<A> {
    config: LookupConfig,
    shortlist: Shortlist<A>,
    /// The only nodes that it asks, in a cluster.
    machines: Option<BTreeSet<NodeId>>,
    /// The progress of each path.
    paths: Vec<PathState>,
    check: PathCheck<A>,
    /// Whether only one request may be in flight, until that request has ended or is late.
    is_asking_one: bool,
    /// The number of closest candidates that are asked concurrently, although they may be more than
    /// the results.
    ahead: usize,
    /// The number of peers that were [skipped](Self::skip_non_storing).
    skipped: usize,
    /// The times of its requests, which the caller measures.
    pub(crate) delays: Delays,
    /// Whether slow subnets are asked too, because the other subnets are not a quorum.
    pub(crate) needs_all_subnets: bool,
}

/// The progress of one path.
#[derive(Debug, Clone, Copy, Default)]
struct PathState {
    /// Requests in flight that are not late; limits the parallelism.
    pending: usize,
    /// Consecutive responses that returned no closer node.
    idle: usize,
}

impl<A: Address> Lookup<A> {
    /// A lookup of `target` by `local`. The first path starts from the `seeds`, closest first.
    pub(crate) fn new(
        local: NodeId,
        target: Key,
        config: LookupConfig,
        seeds: impl Iterator<Item = Seed<A>>,
    ) -> Self {
        let capacity = config.results.saturating_mul(SHORTLIST_PER_RESULT);
        let mut lookup = Self {
            config,
            shortlist: Shortlist::new(
                local,
                target,
                capacity.max(MIN_SHORTLIST),
                config.fault_domain,
                config.reach,
            ),
            machines: None,
            paths: alloc::vec![PathState::default()],
            check: PathCheck::new(),
            is_asking_one: false,
            ahead: 0,
            skipped: 0,
            delays: Delays::default(),
            needs_all_subnets: false,
        };
        for seed in seeds {
            if config.max_paths > 1 {
                lookup.check.seeds.push(seed.clone());
            }
            lookup.add_seed(seed, 0);
        }
        lookup.shortlist.settle();
        lookup
    }

    /// A lookup that asks no other nodes than these `machines`. Referrals only add addresses.
    pub(crate) fn among(
        machines: BTreeSet<NodeId>,
        local: NodeId,
        target: Key,
        config: LookupConfig,
        seeds: impl Iterator<Item = Seed<A>>,
    ) -> Self {
        let mut lookup = Self::new(local, target, config, core::iter::empty());
        lookup.machines = Some(machines);
        lookup.add_seeds(seeds);
        lookup
    }

    /// The nodes of [`among`](Self::among).
    pub(crate) fn machines(&self) -> impl Iterator<Item = NodeId> {
        self.machines.iter().flatten().copied()
    }

    fn may_add(&self, id: NodeId) -> bool {
        (self.machines.as_ref()).is_none_or(|machines| machines.contains(&id))
    }

    /// Adds candidates to a running lookup.
    pub(crate) fn add_seeds(&mut self, seeds: impl Iterator<Item = Seed<A>>) {
        for seed in seeds {
            self.add_seed(seed, 0);
        }
        self.shortlist.settle();
    }

    fn add_seed(&mut self, seed: Seed<A>, path: u8) {
        if !self.may_add(seed.contact.id) {
            return;
        }
        let rtt = micros(seed.rtt.unwrap_or(self.config.median_rtt));
        let hint = Hint { rtt, depth: 1 };
        self.shortlist
            .insert(seed.contact, Referrers::default(), path, hint);
    }

    /// Sets [`LookupConfig::is_sequential`].
    pub(crate) const fn set_sequential(&mut self, is_sequential: bool) {
        self.config.is_sequential = is_sequential;
    }

    /// Sends the first request alone if the closest seed is within the result radius, and so likely
    /// holds the records of the target. The fastest of up to alpha such seeds gets the request.
    pub(crate) fn ask_one_first(&mut self) {
        let closest = self.closest().next();
        self.is_asking_one = closest.is_some_and(|closest| closest <= self.config.result_radius);
    }

    /// Asks up to `count` candidates near the target concurrently. Unlike with
    /// [`widen`](Self::widen), the results and their checks stay the same.
    pub(crate) const fn ask_ahead(&mut self, count: usize) {
        self.ahead = count;
    }

    /// Counts all nodes within this distance as likely results.
    pub(crate) fn extend_result_radius(&mut self, radius: Distance) {
        self.config.result_radius = self.config.result_radius.max(radius);
    }

    /// Whether the lookup sends no further request until its first has ended or is late.
    pub(crate) const fn is_asking_one(&self) -> bool {
        self.is_asking_one
    }

    /// The key that is looked up.
    pub(crate) const fn target(&self) -> Key {
        self.shortlist.target
    }

    /// Continues until it has this number of results, without opening further paths. False if it
    /// already does.
    pub(crate) fn widen(&mut self, results: usize) -> bool {
        self.config.max_paths = self.paths.len();
        let is_wider = results > self.config.results;
        self.config.results = self.config.results.max(results);
        is_wider
    }

    /// Continues until the closest nodes by distance alone have answered too. False if it already
    /// ranks by distance.
    pub(crate) fn rank_by_distance(&mut self) -> bool {
        let is_changed = self.config.fault_domain == FaultDomain::Subnet;
        if is_changed {
            self.config.fault_domain = FaultDomain::Node;
            self.shortlist.rank_by_distance();
        }
        is_changed
    }

    /// A candidate with the address in use.
    pub(crate) fn contact(&self, id: NodeId) -> Option<Contact<A>> {
        self.shortlist.contact(self.shortlist.get(id)?)
    }

    /// How many hops away a candidate is: 1 for a seed, one more than the peer that returned it for
    /// the others.
    pub(crate) fn depth(&self, id: NodeId) -> Option<u8> {
        Some(self.shortlist.get(id)?.hint.depth)
    }

    /// The next step. Call it again until it returns something other than [`Step::Ask`].
    pub(crate) fn next(&mut self) -> Step<A> {
        loop {
            match self.step() {
                // The new paths have candidates to ask.
                Step::Done if self.try_open_paths() => {}
                Step::Done if self.results().next().is_none() && self.is_response_overdue() => {
                    return Step::Wait;
                }
                step => return step,
            }
        }
    }

    fn step(&mut self) -> Step<A> {
        let mut are_paths_done = true;
        if self.paths.len() > 1 {
            // Each path confirms its share, all of them together the k closest.
            for path in 0..self.paths.len() {
                let share = self.share(path);
                match self.choose(share, share, |candidate| {
                    usize::from(candidate.path) == path
                }) {
                    Step::Ask(contact) => return self.ask(contact),
                    step => are_paths_done &= step == Step::Done,
                }
            }
        }
        let may_ask = self.may_ask().max(self.near_target(self.ahead));
        match self.choose(self.config.results, may_ask, |_| true) {
            Step::Ask(contact) => self.ask(contact),
            Step::Done if are_paths_done => Step::Done,
            Step::Done | Step::Wait => Step::Wait,
        }
    }

    /// How many of the closest on a path must have answered, besides the closest of all. A further
    /// path only has to show whether it leads to other nodes.
    fn share(&self, path: usize) -> usize {
        let alpha = self.config.parallelism;
        match path {
            0 => self.config.results.max(alpha),
            _ => alpha,
        }
    }

    /// Chooses the candidate with the lowest estimated cost among the closest that have not failed.
    ///
    /// A peer cannot divert a lookup by being fast: only the `may_ask` closest are considered, all
    /// of which are asked in the end. Round trips decide in which order.
    fn choose(
        &self,
        must_answer: usize,
        may_ask: usize,
        among: impl Fn(&Candidate<A>) -> bool,
    ) -> Step<A> {
        let closest = || {
            self.shortlist
                .live()
                .filter(|candidate| among(candidate))
                .take(may_ask)
        };
        let ready = closest()
            .filter(|candidate| candidate.state == State::New && self.may_send_to(candidate));
        let choices = if self.is_asking_one {
            self.config.parallelism
        } else {
            self.config.choices
        };
        let ready = ready.take(choices);
        if let Some(best) = ready.min_by_key(|candidate| self.estimated_cost(candidate)) {
            return self.shortlist.contact(best).map_or(Step::Wait, Step::Ask);
        }
        if closest()
            .take(must_answer)
            .all(|candidate| candidate.state == State::Answered)
        {
            Step::Done
        } else {
            Step::Wait
        }
    }

    /// The time in microseconds to reach the results through this candidate: its own round trip
    /// and, outside of the radius, those of the remaining hops: one, and one more for every five
    /// bits.
    fn estimated_cost(&self, candidate: &Candidate<A>) -> u64 {
        if let Some(slow) = self.config.slow_source
            && self
                .shortlist
                .contact(candidate)
                .is_some_and(|peer| peer.subnet() == Some(slow))
        {
            return u64::MAX;
        }

        let rtt = u64::from(candidate.hint.rtt);
        if candidate.distance <= self.config.result_radius {
            return rtt;
        }
        let median_rtt = u64::from(micros(self.config.median_rtt));
        let radius_bits = self.config.result_radius.leading_zeros();
        let bits = radius_bits.saturating_sub(candidate.distance.leading_zeros());
        rtt + median_rtt + u64::from(bits) * median_rtt / BITS_PER_HOP
    }

    /// A peer has answered with contacts closer to the target. Unknown and repeated responses
    /// change nothing.
    pub(crate) fn on_response(
        &mut self,
        from: &Contact<A>,
        closer: impl Iterator<Item = Contact<A>>,
    ) {
        let Some((path, referrer_hint)) = self.end_request(from.id, State::Answered) else {
            return;
        };
        if self.config.fault_domain == FaultDomain::Subnet
            && let Some(candidate) = self.shortlist.get_mut(from.id)
        {
            candidate.set_verified(from.address.clone());
        }
        let referrer = Referrers::peer(&from.address);
        let before = self.shortlist.closest_on(path);
        let depth = referrer_hint.depth.saturating_add(1);
        // A peer lists the contacts that it reaches fastest first. The estimate from here is half
        // of its own round trip, and more for each later contact, up to twice the median for the
        // last.
        let mut rtt = referrer_hint.rtt / 2;
        let step = micros(self.config.median_rtt) / 10;
        for contact in closer {
            if self.may_add(contact.id) {
                self.shortlist
                    .insert(contact, referrer, path, Hint { rtt, depth });
            }
            rtt = rtt.saturating_add(step);
        }
        self.shortlist.limit_referrals(referrer);
        self.shortlist.settle();
        let after = self.shortlist.closest_on(path);
        let progress = after.is_some_and(|after| before.is_none_or(|before| after < before));
        let path_state = &mut self.paths[usize::from(path)];
        path_state.idle = if progress { 0 } else { path_state.idle + 1 };
    }

    /// A request has failed. If the shortlist has another address of the peer, that one is tried
    /// next.
    pub(crate) fn on_failure(&mut self, id: NodeId) {
        if self.end_request(id, State::Failed).is_some()
            && let Some(candidate) = self.shortlist.get_mut(id)
            && candidate.next_address()
        {
            candidate.state = State::New;
        }
        self.shortlist.settle();
    }

    /// A peer has rejected a request, or sent an invalid response. In an open network it has used a
    /// turn of its subnet, or the ids of one subnet could come first one after another, and
    /// fill the shortlist.
    pub(crate) fn on_rejection(&mut self, from: &Contact<A>) {
        if self.config.fault_domain == FaultDomain::Subnet
            && self.end_request(from.id, State::Refused).is_some()
            && let Some(candidate) = self.shortlist.get_mut(from.id)
        {
            candidate.set_verified(from.address.clone());
            self.shortlist.settle();
        }
    }

    /// The peer cannot be dialled yet. [`next`](Self::next) returns it again once another request
    /// of this lookup has ended, or after [`resume`](Self::resume). False if it was not about to be
    /// asked.
    pub(crate) fn defer(&mut self, id: NodeId) -> bool {
        self.end_request(id, State::Deferred).is_some()
    }

    /// Suspends the candidates that depend on these subnets, and resumes all other candidates.
    pub(crate) fn set_slow_subnets(&mut self, slow: SlowSubnets) {
        if !slow.is_empty() || !self.shortlist.slow.is_empty() {
            self.shortlist.slow = slow;
            self.shortlist.settle();
        }
    }

    /// The candidates that have not failed, and that not only these subnets have named.
    pub(crate) fn independent_of(&self, slow: &SlowSubnets) -> impl Iterator<Item = Contact<A>> {
        let is_independent = |candidate: &&Candidate<A>| {
            let address = candidate.address();
            candidate.state != State::Failed
                && address.is_some_and(|&(_, referrers)| !slow.contains_all(referrers))
        };
        self.shortlist
            .iter()
            .filter(is_independent)
            .filter_map(|candidate| self.shortlist.contact(candidate))
    }

    /// Whether any candidate is suspended.
    pub(crate) fn has_suspended_candidates(&self) -> bool {
        self.shortlist.count(&[State::Suspended]) > 0
    }

    /// Whether the subnet of a peer has used up its time.
    pub(crate) fn is_slow(&self, peer: &Contact<A>) -> bool {
        self.shortlist.slow.contains(&peer.address)
    }

    /// Deferred peers may be asked.
    pub(crate) fn resume(&mut self) {
        self.shortlist.resume();
    }

    /// The peers that returned the address at which a peer is asked; empty once it has answered
    /// there.
    pub(crate) fn referrers(&self, id: NodeId) -> Referrers {
        let unproven = self
            .shortlist
            .get(id)
            .filter(|candidate| candidate.state != State::Answered);
        let address = unproven.and_then(Candidate::address);
        address.map_or_else(Referrers::default, |&(_, referrers)| referrers)
    }

    /// The peer must not be dialled at the address that others returned. It is asked once further
    /// peers return it.
    pub(crate) fn discard_address(&mut self, id: NodeId) {
        if self.end_request(id, State::New).is_some() {
            self.shortlist.remove_address(id);
            self.shortlist.settle();
        }
    }

    /// The peer must not be among the results, even if it answered before: it refused the record.
    pub(crate) fn exclude(&mut self, id: NodeId) {
        self.end_request(id, State::Refused);
        if let Some(candidate) = self.shortlist.get_mut(id) {
            candidate.state = State::Refused;
        }
        self.shortlist.settle();
    }

    /// A peer has answered that it stores nothing, so it takes no place among the holders. A node
    /// that is looked up by its id stays a result.
    pub(crate) fn skip_non_storing(&mut self, id: NodeId) {
        let is_skipped = self.config.wants_holders
            && self.skipped < MAX_SKIPPED
            && self.has_answered(id)
            && id.to_key() != self.target();
        if is_skipped {
            self.skipped += 1;
            self.shortlist.extend_reach();
            self.exclude(id);
        }
    }

    /// Whether any peer has answered, also if it stores nothing.
    pub(crate) fn has_responses(&self) -> bool {
        self.skipped > 0 || self.results().next().is_some()
    }

    /// The response is late: another peer is asked as well, but the response still counts.
    pub(crate) fn on_late(&mut self, id: NodeId) {
        if let Some(candidate) = self.shortlist.get_mut(id)
            && candidate.state == State::Waiting
        {
            candidate.state = State::Late;
            self.is_asking_one = false;
            let path = &mut self.paths[usize::from(candidate.path)];
            path.pending = path.pending.saturating_sub(1);
        }
    }

    /// The lookup continues as if the peer were dead. A response still counts.
    pub(crate) fn on_abandoned(&mut self, id: NodeId) {
        self.end_request(id, State::Abandoned);
        self.shortlist.settle();
    }

    fn ask(&mut self, contact: Contact<A>) -> Step<A> {
        if let Some(candidate) = self.shortlist.get_mut(contact.id) {
            candidate.state = State::Waiting;
            self.paths[usize::from(candidate.path)].pending += 1;
        }
        Step::Ask(contact)
    }

    /// Whether the parallelism allows a request to a candidate: alpha concurrent requests while
    /// responses bring progress, k after alpha consecutive responses without progress, and
    /// [`LookupConfig::parallelism_near`] within the radius.
    fn may_send_to(&self, candidate: &Candidate<A>) -> bool {
        let path = self.paths[usize::from(candidate.path)];
        let is_near = candidate.distance <= self.config.result_radius;
        if self.is_asking_one {
            return path.pending == 0 && is_near;
        }
        if self.config.is_sequential {
            return path.pending == 0
                && self.shortlist.count(&[State::Late, State::Abandoned])
                    < self.config.parallelism;
        }
        let limit = if path.idle >= self.config.parallelism {
            self.config.results
        } else {
            self.config.parallelism_far
        };
        path.pending < limit.max(self.ahead)
            || (is_near && path.pending < self.config.parallelism_near)
    }

    /// How many of the closest may be asked: k, and replacements for peers that are likely dead, so
    /// that these have answered by the time the others fail. An eager lookup counts all late peers
    /// and expects as many failures among the others as so far; one that is not counts half of the
    /// late peers.
    fn may_ask(&self) -> usize {
        let slow = self.shortlist.count(&[State::Late, State::Deferred]);
        let k = self.config.results;
        if !self.config.eager {
            return k + slow.div_ceil(2);
        }
        let out = self
            .shortlist
            .count(&[State::Abandoned, State::Refused, State::Failed]);
        let answered = self.shortlist.count(&[State::Answered]);
        // As if half of k had answered already: the first few responses say little.
        let expected = k * out / (answered + slow + out + k / 2).max(1);
        k + slow + expected.min(k / 2)
    }

    /// Ends a request in flight, and returns the path and the hint of its peer; `None` if there was
    /// none.
    fn end_request(&mut self, id: NodeId, state: State) -> Option<(u8, Hint)> {
        let candidate = self.shortlist.get_mut(id)?;
        let path = &mut self.paths[usize::from(candidate.path)];
        match candidate.state {
            State::Waiting => path.pending = path.pending.saturating_sub(1),
            State::Late | State::Abandoned => {}
            State::New
            | State::Deferred
            | State::Suspended
            | State::Answered
            | State::Refused
            | State::Failed => {
                return None;
            }
        }
        candidate.state = state;
        let ended = (candidate.path, candidate.hint);
        self.is_asking_one = false;
        if state != State::Deferred {
            self.shortlist.resume();
        }
        Some(ended)
    }
}

fn micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}

/// Bits by which a hop comes closer, rounded down: 1 + m_k is 5.69 for k = 20
/// (experiment `hop-law` of `kad-sim`).
const BITS_PER_HOP: u64 = 5;

/// The fewest peers among which late responses are compared with timely responses. A smaller sample
/// is not evidence.
pub(crate) const MIN_LATE_PEERS: usize = 4;

/// The most peers that a lookup skips because they store nothing. Its seeds and the responses of
/// honest peers name fewer such peers. Further peers take places, so made-up ids cannot prolong it.
const MAX_SKIPPED: usize = 96;

/// Shortlist entries per result. With five, malicious peers that return made-up ids next to the
/// target push honest candidates out: where they are 30 % of the nodes, 2.6 % of the lookups miss
/// their target, and none with ten (`kad-sim run adversaries --small`).
const SHORTLIST_PER_RESULT: usize = 10;

/// The minimum capacity of the shortlist, so that with a small k all seeds of a bootstrap fit, most
/// of them dead.
const MIN_SHORTLIST: usize = MAX_SEEDS;

#[cfg(test)]
mod tests;
