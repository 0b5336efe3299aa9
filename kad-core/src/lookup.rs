//! One iterative lookup: which peer to ask next on the way to a key (Kademlia paper, section 2.3).
//!
//! It has no clock and sends nothing: the caller reports responses and failures, and [`Lookup::next`] names the next
//! peer. So a lookup can be tested against a simulated network.
//!
//! A lookup ends when the k nearest candidates that have neither failed nor been abandoned have answered, unless
//! `lookup/paths.rs` opens another path. Without any result, it still waits for overdue responses. Its query can end it
//! sooner: with enough records (`query/find_value.rs`), or on a timeout (`kademlia/queries.rs`).
//!
//! ```text
//!             ┌────────────── on_response(id, closer) ◄───────────┐
//!             ▼                                                    │
//!   shortlist, nearest first ── next() ──► Step::Ask(contact) ── a peer
//!             ▲                                                    │
//!             └───── on_failure(id) / on_slow(id) ◄────────────────┘
//! ```

mod namers;
mod paths;
mod shortlist;

use alloc::vec::Vec;

pub(crate) use self::namers::Namers;
use self::paths::PathCheck;
use self::shortlist::{Candidate, Hint, Shortlist, State};
use crate::{Address, Contact, Distance, Duration, Key, NodeId};

/// The parameters of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LookupConfig {
    /// The number of results, all of which must have answered: k.
    pub results: usize,
    /// Requests in flight while the lookup makes progress: alpha.
    pub parallelism: usize,
    /// Disjoint paths from the start (S/Kademlia, section 4.2); 1 is plain Kademlia.
    pub paths: usize,
    /// The most paths, if the result is implausible.
    pub max_paths: usize,
    /// A node within this distance of the target is likely one of the results. [`Distance::ZERO`] if the size of the
    /// network is not known.
    pub result_radius: Distance,
    /// Results that are much farther than this are implausible: peers may hide nearer nodes. [`Distance::ZERO`] if
    /// that is not known.
    pub plausible_radius: Distance,
    /// Requests in flight while the next one goes to a node within the radius.
    pub parallelism_near: usize,
    /// Requests in flight on the way there, at most alpha. One is enough if late requests are hedged and the number of
    /// requests matters more than the last milliseconds.
    pub parallelism_far: usize,
    /// Whether replacements for peers that are likely dead are asked in advance, which saves time and costs requests.
    pub eager: bool,
    /// The median response time. It weighs a hop against a faster contact.
    pub median_rtt: Duration,
}

impl LookupConfig {
    /// Parameters for a network of unknown size and round trips.
    #[must_use]
    pub const fn new(results: usize, parallelism: usize, paths: usize) -> Self {
        Self {
            results,
            parallelism,
            paths,
            max_paths: paths,
            result_radius: Distance::ZERO,
            plausible_radius: Distance::ZERO,
            parallelism_near: parallelism,
            parallelism_far: parallelism,
            eager: true,
            median_rtt: Duration::ZERO,
        }
    }
}

/// A contact from which a lookup starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed<A> {
    /// The contact.
    pub contact: Contact<A>,
    /// Its round trip, if it was measured.
    pub rtt: Option<Duration>,
}

impl<A> From<Contact<A>> for Seed<A> {
    fn from(contact: Contact<A>) -> Self {
        Self { contact, rtt: None }
    }
}

/// The next step of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Step<A> {
    /// Ask this contact, then report its response or failure.
    Ask(Contact<A>),
    /// Nothing until the next response or failure.
    Wait,
    /// The k nearest that have not failed have answered.
    Done,
}

/// A lookup of the nodes nearest to a key.
#[derive(Debug, Clone)]
pub struct Lookup<A> {
    config: LookupConfig,
    shortlist: Shortlist<A>,
    /// The progress of each path.
    paths: Vec<PathState>,
    check: PathCheck<A>,
}

/// The progress of one path.
#[derive(Debug, Clone, Copy, Default)]
struct PathState {
    /// Requests in flight that are not late; limits the parallelism.
    pending: usize,
    /// Consecutive responses that named no nearer node.
    idle: usize,
}

impl<A: Address> Lookup<A> {
    /// A lookup of `target` by `local`. The `seeds`, nearest first, are assigned to the paths in turn.
    pub fn new(
        local: NodeId,
        target: Key,
        config: LookupConfig,
        seeds: impl Iterator<Item = Seed<A>>,
    ) -> Self {
        let paths = config.paths.clamp(1, MAX_PATHS);
        let capacity = config.results.saturating_mul(SHORTLIST_PER_RESULT);
        let mut shortlist = Shortlist::new(local, target, capacity.max(SHORTLIST_FLOOR));
        let mut kept = Vec::new();
        for (i, seed) in seeds.enumerate() {
            if config.max_paths > paths {
                kept.push(seed.clone());
            }
            let cost = micros(seed.rtt.unwrap_or(config.median_rtt));
            let hint = Hint { cost, depth: 1 };
            shortlist.insert(seed.contact, Namers::default(), (i % paths) as u8, hint);
        }
        Self {
            config: LookupConfig { paths, ..config },
            shortlist,
            paths: alloc::vec![PathState::default(); paths],
            check: PathCheck::new(kept),
        }
    }

    /// The key that is looked up.
    #[must_use]
    pub const fn target(&self) -> Key {
        self.shortlist.target()
    }

    /// Whether responses name no nearer nodes any more, so that the nearest known ones are likely the nearest of all.
    #[must_use]
    pub fn has_converged(&self) -> bool {
        self.paths
            .iter()
            .all(|path_state| path_state.idle >= self.config.parallelism)
    }

    /// Whether a node with this id is likely one of the results, by the estimated size of the network.
    #[must_use]
    pub fn is_in_region(&self, id: NodeId) -> bool {
        id.distance(self.target()) <= self.config.result_radius
    }

    /// Whether a peer is one of the k nearest that are known and have not failed.
    #[must_use]
    pub fn is_among_nearest(&self, id: NodeId) -> bool {
        self.nearer(id).filter(|state| !state.is_out()).count() < self.config.results
    }

    /// The same, not counting peers whose responses are late.
    #[must_use]
    pub fn is_among_nearest_in_time(&self, id: NodeId) -> bool {
        let in_time = |state: &State| !state.is_out() && *state != State::Late;
        self.nearer(id).filter(in_time).count() < self.config.results
    }

    /// The states of the nearer candidates.
    fn nearer(&self, id: NodeId) -> impl Iterator<Item = State> + '_ {
        let distance = id.distance(self.target());
        let nearer = self
            .shortlist
            .iter()
            .take_while(move |candidate| candidate.distance() < distance);
        nearer.map(|candidate| candidate.state)
    }

    /// How many hops away a candidate is: 1 for a seed, one more than the peer that named it for the others.
    #[must_use]
    pub fn depth(&self, id: NodeId) -> Option<u8> {
        self.shortlist
            .position(id)
            .map(|index| self.shortlist[index].depth())
    }

    /// The next step. Call it again until it returns something else than [`Step::Ask`].
    #[expect(
        clippy::should_implement_trait,
        reason = "not an iterator: the next step depends on the responses"
    )]
    pub fn next(&mut self) -> Step<A> {
        loop {
            match self.step() {
                Step::Done if self.open_path() => {}
                Step::Done if self.results().next().is_none() && self.is_answer_overdue() => {
                    return Step::Wait;
                }
                step => return step,
            }
        }
    }

    fn step(&mut self) -> Step<A> {
        let (must_answer, may_ask) = (self.config.results, self.may_ask());
        if self.paths.len() > 1 {
            // Each path confirms its share, all of them together the k nearest.
            let mut all_answered = true;
            for path in 0..self.paths.len() {
                let share = self.share(path);
                let on_path = |candidate: &Candidate<A>| usize::from(candidate.path) == path;
                match self.choose(share, share, on_path) {
                    Choice::Ask(index) => return self.ask(index),
                    Choice::Wait => all_answered = false,
                    Choice::Done => {}
                }
            }
            return match self.choose(must_answer, may_ask, |_| true) {
                Choice::Ask(index) => self.ask(index),
                Choice::Done if all_answered => Step::Done,
                Choice::Done | Choice::Wait => Step::Wait,
            };
        }
        match self.choose(must_answer, may_ask, |_| true) {
            Choice::Ask(index) => self.ask(index),
            Choice::Done => Step::Done,
            Choice::Wait => Step::Wait,
        }
    }

    /// How many of the nearest on a path must have answered, besides the nearest of all. A further path only has to
    /// show whether it leads to other nodes.
    fn share(&self, path: usize) -> usize {
        let alpha = self.config.parallelism;
        if path < self.config.paths {
            self.config.results.div_ceil(self.config.paths).max(alpha)
        } else {
            alpha
        }
    }

    /// Chooses the candidate with the lowest estimated cost among the nearest that have not failed.
    ///
    /// A peer cannot divert a lookup by being fast: only the `may_ask` nearest are considered, all of which are asked
    /// in the end. Round trips decide in which order.
    fn choose(&self, must_answer: usize, may_ask: usize, among: impl Fn(&Candidate<A>) -> bool) -> Choice {
        let (mut seen, mut all_answered) = (0, true);
        let mut best: Option<(u64, usize)> = None;
        for (index, candidate) in self.shortlist.iter().enumerate() {
            if seen == may_ask {
                break;
            }
            if candidate.state.is_out() || !among(candidate) {
                continue;
            }
            seen += 1;
            all_answered &= candidate.state == State::Answered || seen > must_answer;
            if candidate.state == State::New && self.has_room(candidate) {
                let cost = self.estimated_cost(candidate);
                if best.is_none_or(|(lowest, _)| cost < lowest) {
                    best = Some((cost, index));
                }
            }
        }
        match best {
            Some((_, index)) => Choice::Ask(index),
            None if all_answered => Choice::Done,
            None => Choice::Wait,
        }
    }

    /// The time in microseconds to reach the results through this candidate: its own round trip and, outside of the
    /// radius, those of the remaining hops: one, and one more for every five bits.
    fn estimated_cost(&self, candidate: &Candidate<A>) -> u64 {
        let (cost, median_rtt) = (
            u64::from(candidate.cost()),
            u64::from(micros(self.config.median_rtt)),
        );
        if candidate.distance() <= self.config.result_radius {
            return cost;
        }
        let region = self.config.result_radius.leading_zeros();
        let bits = region.saturating_sub(candidate.distance().leading_zeros());
        cost + median_rtt + u64::from(bits) * median_rtt / BITS_PER_HOP
    }

    /// A peer has answered with contacts nearer to the target. Unknown and repeated responses change nothing.
    pub fn on_response(&mut self, from: &Contact<A>, closer: impl Iterator<Item = Contact<A>>) {
        let Some((path, namer_hint)) = self.settle(from.id, State::Answered) else {
            return;
        };
        let namer = Namers::peer(&from.address);
        let before = self.shortlist.nearest_on(path);
        let depth = namer_hint.depth.saturating_add(1);
        // A peer names the contacts that it reaches fastest first. The estimate from here is half of its own round
        // trip, and more for each later contact, up to twice the median for the last.
        let (mut cost, step) = (namer_hint.cost / 2, micros(self.config.median_rtt) / 10);
        for contact in closer {
            self.shortlist.insert(contact, namer, path, Hint { cost, depth });
            cost = cost.saturating_add(step);
        }
        let progress = match (before, self.shortlist.nearest_on(path)) {
            (Some(before), Some(after)) => after < before,
            (None, after) => after.is_some(),
            (Some(_), None) => false,
        };
        let path_state = &mut self.paths[usize::from(path)];
        path_state.idle = if progress { 0 } else { path_state.idle + 1 };
    }

    /// A request has failed. If the shortlist has another address of the peer, that one is tried next.
    pub fn on_failure(&mut self, id: NodeId) {
        let Some(index) = self.shortlist.position(id) else {
            return;
        };
        if matches!(
            self.shortlist[index].state,
            State::Waiting | State::Late | State::Abandoned
        ) {
            let next = if self.shortlist[index].drop_address() {
                State::New
            } else {
                State::Failed
            };
            self.settle(id, next);
        }
    }

    /// The peer cannot be dialled yet. [`next`](Self::next) names it again once another request of this lookup has
    /// ended, or after [`resume`](Self::resume). False if it was not about to be asked.
    pub(crate) fn defer(&mut self, id: NodeId) -> bool {
        self.settle(id, State::Deferred).is_some()
    }

    /// Deferred peers may be asked.
    pub(crate) fn resume(&mut self) {
        self.shortlist.resume();
    }

    /// The peers that named the address at which a peer is asked; none of those that have answered there.
    pub(crate) fn namers(&self, id: NodeId) -> Namers {
        let index = self.shortlist.position(id);
        let unproven = index
            .map(|index| &self.shortlist[index])
            .filter(|candidate| candidate.state != State::Answered);
        let named = unproven.and_then(Candidate::address);
        named.map_or_else(Namers::default, |&(_, namers)| namers)
    }

    /// The peer must not be dialled at the address that others named. It is asked once further peers name it.
    pub(crate) fn discard_address(&mut self, id: NodeId) {
        if self.settle(id, State::New).is_some()
            && let Some(index) = self.shortlist.position(id)
        {
            self.shortlist.forget_address(index);
        }
    }

    /// The peer must not be among the results, even if it answered before: it refused the record.
    pub fn exclude(&mut self, id: NodeId) {
        self.settle(id, State::Failed);
        if let Some(index) = self.shortlist.position(id) {
            self.shortlist[index].state = State::Failed;
        }
    }

    /// Whether the peer has answered.
    #[must_use]
    pub fn has_answered(&self, id: NodeId) -> bool {
        self.shortlist
            .position(id)
            .is_some_and(|index| self.shortlist[index].state == State::Answered)
    }

    /// Whether the response of one of the nearest is overdue and may still come.
    #[must_use]
    pub fn is_answer_overdue(&self) -> bool {
        let alive = |candidate: &&Candidate<A>| candidate.state != State::Failed;
        let mut nearest = self.shortlist.iter().filter(alive).take(self.config.results);
        nearest.any(|candidate| candidate.state == State::Abandoned)
    }

    /// Whether at least as many peers have answered as are late. Fewer than four late peers do not count.
    pub(crate) fn is_mostly_answered(&self) -> bool {
        let (mut answered, mut late) = (0, 0);
        for candidate in self.shortlist.iter() {
            match candidate.state {
                State::Answered => answered += 1,
                State::Late | State::Abandoned => late += 1,
                State::New | State::Deferred | State::Waiting | State::Failed => {}
            }
        }
        late < A_FEW || late <= answered
    }

    /// The response is late: another peer is asked as well, but the response still counts.
    pub fn on_slow(&mut self, id: NodeId) {
        if let Some(index) = self.shortlist.position(id)
            && self.shortlist[index].state == State::Waiting
        {
            self.shortlist[index].state = State::Late;
            let path_state = &mut self.paths[usize::from(self.shortlist[index].path)];
            path_state.pending = path_state.pending.saturating_sub(1);
        }
    }

    /// Whether a peer has answered and all missing responses are late: further results could only come from peers that
    /// are slow or dead.
    #[must_use]
    pub fn waits_for_slow_peers_only(&self) -> bool {
        self.paths.iter().all(|path_state| path_state.pending == 0) && self.results().next().is_some()
    }

    /// The lookup continues as if the peer were dead. A response still counts.
    pub fn on_overdue(&mut self, id: NodeId) {
        self.settle(id, State::Abandoned);
    }

    /// The nearest peers that have answered, nearest first, at most [`LookupConfig::results`].
    pub fn results(&self) -> impl Iterator<Item = Contact<A>> + '_ {
        self.shortlist
            .iter()
            .filter(|candidate| candidate.state == State::Answered)
            .take(self.config.results)
            .filter_map(|candidate| self.shortlist.contact(candidate))
    }

    /// The distances of all known peers that have not failed, nearest first, whether they were asked or not.
    pub(crate) fn nearest(&self) -> impl Iterator<Item = Distance> + '_ {
        let left = self
            .shortlist
            .iter()
            .filter(|candidate| !candidate.state.is_out());
        left.map(Candidate::distance)
    }

    /// The number of peers that were asked or may be.
    #[must_use]
    pub fn known(&self) -> usize {
        self.shortlist.len()
    }

    fn ask(&mut self, index: usize) -> Step<A> {
        self.shortlist[index].state = State::Waiting;
        self.paths[usize::from(self.shortlist[index].path)].pending += 1;
        self.shortlist
            .contact(&self.shortlist[index])
            .map_or(Step::Wait, Step::Ask)
    }

    /// Whether a candidate may be asked now: alpha requests at once while responses bring progress, k after alpha
    /// consecutive responses without progress, and `near` within the radius.
    fn has_room(&self, candidate: &Candidate<A>) -> bool {
        let path_state = self.paths[usize::from(candidate.path)];
        let stalled = path_state.idle >= self.config.parallelism;
        let room = if stalled {
            self.config.results
        } else {
            self.config.parallelism_far
        };
        path_state.pending < room
            || (candidate.distance() <= self.config.result_radius
                && path_state.pending < self.config.parallelism_near)
    }

    /// How many of the nearest may be asked: k, and replacements for peers that are likely dead, so that these have
    /// answered by the time the others fail. An eager lookup counts all late peers and expects as many failures among
    /// the others as so far; one that is not counts half of the late peers.
    fn may_ask(&self) -> usize {
        let (mut slow, mut out, mut answered) = (0, 0, 0);
        for candidate in self.shortlist.iter() {
            match candidate.state {
                State::Late | State::Deferred => slow += 1,
                State::Abandoned | State::Failed => out += 1,
                State::Answered => answered += 1,
                State::New | State::Waiting => {}
            }
        }
        let k = self.config.results;
        if !self.config.eager {
            return k + usize::div_ceil(slow, 2);
        }
        // As if half of k had answered already: the first few responses say little.
        let expected = k * out / (answered + slow + out + k / 2).max(1);
        k + slow + expected.min(k / 2)
    }

    /// Ends a request in flight; `None` if there was none.
    fn settle(&mut self, id: NodeId, state: State) -> Option<(u8, Hint)> {
        let index = self.shortlist.position(id)?;
        let candidate = &mut self.shortlist[index];
        let path = candidate.path;
        let path_state = &mut self.paths[usize::from(path)];
        match candidate.state {
            State::Waiting => path_state.pending = path_state.pending.saturating_sub(1),
            State::Late | State::Abandoned => {}
            State::New | State::Deferred | State::Answered | State::Failed => return None,
        }
        let hint = candidate.hint;
        if state != State::Deferred {
            self.shortlist.resume();
        }
        self.shortlist[index].state = state;
        Some((path, hint))
    }
}

/// What to do on a path.
enum Choice {
    Ask(usize),
    /// A response is missing.
    Wait,
    /// All that must have answered.
    Done,
}

fn micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}

/// Bits by which a hop comes nearer, rounded down: 1 + m_k is 5.69 for k = 20 (`docs/simulation-results.md`, hop law).
const BITS_PER_HOP: u64 = 5;

/// With fewer late peers, half of them is no evidence about the others.
pub(crate) const A_FEW: usize = 4;

/// The most disjoint paths: d = 8 is the largest number that S/Kademlia measured.
pub const MAX_PATHS: usize = 8;

/// Shortlist entries per result. With five, liars that name made-up ids next to the target push honest candidates out:
/// where they are 30 % of the nodes, 2.6 % of the lookups miss their target, and none with ten
/// (`kad-sim run adversaries --small`).
const SHORTLIST_PER_RESULT: usize = 10;

/// The least number of candidates, so that with a small k all seeds of a bootstrap fit, most of them dead.
const SHORTLIST_FLOOR: usize = crate::MAX_SEEDS;

#[cfg(test)]
mod tests;
