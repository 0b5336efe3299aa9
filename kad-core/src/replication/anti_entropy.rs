//! Anti-entropy: compares this node's records with its peers' records, and fetches what is missing
//! locally. This is the first phase of a repair.
//!
//! `repair.rs` chooses the peers and groups them into rounds. The comparison with one peer is a
//! *session*. A session sends fingerprints of local segments (`summary.rs`), and descends into the
//! parts that differ until the peer lists the hashes, or *marks*, of individual records:
//!
//! ```text
//!   own store ─ fingerprints ─► COMPARE ─► same: done
//!       ▲                          ├─────► fingerprints of sixteen parts: compare those that differ
//!       │                          └─────► a list of record hashes:
//!       └── records ◄── FETCH ◄── missing here ◄┘
//! ```
//!
//! A few sessions run concurrently. Each has only one request in flight, because its peer may be
//! serving thousands of other nodes. Sessions never ask for the same record at the same time, so
//! peers that hold the same records share the load.
//!
//! A session ends early if its peer fails or sends an invalid response. In an open network it also
//! ends if the peer delivers no record for a while. This module sets no limit on a peer that keeps
//! sending records.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::mem;

use crate::id::prefix::{PARTS, Prefix};
use crate::interface::outcome::Synchronized;
use crate::limits::source::Source;
use crate::lookup::Lookup;
use crate::network::NetworkPolicy;
use crate::protocol::message::{MAX_RECORD_BYTES, MAX_RECORDS, Request, Response, StoreEntry};
use crate::protocol::summary::{Difference, Fingerprint, MAX_COMPARED, Segment, find_record};
use crate::record::MAX_RECORD;
use crate::task::{InvalidResponse, LookupUpdate, QueryAction, QueryEnd, QueryTask};
use crate::{
    Address, Contact, Duration, Event, Instant, NodeId, Record, StoreOp, StoreReply, Verdict,
};

/// Limit on the parts queued for comparison in a session. One response adds up to 1,024 parts, and
/// segments nest 32 levels deep. The traversal is depth-first, so no store needs a longer queue.
const MAX_UNCOMPARED: usize = 32 * MAX_COMPARED * PARTS;

/// Limit on consecutive requests that yield no record, in an open network. Without it, a peer could
/// prolong its session by claiming that all parts differ.
const MAX_IDLE_REQUESTS: usize = 4096;

/// The number of peers compared concurrently. With responses of up to 256 KiB and a round-trip time
/// of 50 ms, three sessions reach 120 Mbit/s.
const MAX_SESSIONS: usize = 3;

/// How long a session in an open network may go without delivering a record. This is three times
/// the timeout for an unresponsive peer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// A peer and the segments to compare with it.
pub(crate) type Assignment<A> = (Contact<A>, Vec<Segment>);

#[derive(Debug)]
pub(crate) struct AntiEntropy<A> {
    /// [`NetworkPolicy::trusts_peers`].
    trusts_peers: bool,
    /// The remaining rounds. Each round covers all segments, so a round that finds nothing to fetch
    /// makes the later rounds unnecessary.
    rounds: VecDeque<VecDeque<Assignment<A>>>,
    /// Whether to run all of `rounds`, even after a round that finds nothing to fetch.
    is_thorough: bool,
    /// Whether a peer that is much slower than the other peers is abandoned.
    abandons_slow_peers: bool,
    /// For each prefix, the peers to fall back on if a peer does not support a segment's kind.
    substitutes: BTreeMap<Prefix, Vec<Contact<A>>>,
    /// Pending assignments to `substitutes`. They start before any assignment in `rounds`.
    substitutions: VecDeque<Assignment<A>>,
    /// The segments of optional kinds that were assigned to each peer.
    assigned: BTreeSet<(NodeId, Segment)>,
    /// Records that were transferred before the latest round.
    transferred_before: u64,
    /// Whether a peer has the same records as this node in some part.
    confirmed: bool,
    /// Sessions under way, at most [`MAX_SESSIONS`].
    sessions: Vec<Session<A>>,
    /// The peer whose session has a store operation in progress. Store replies do not identify a
    /// session, so only one session uses the store at a time.
    storing: Option<NodeId>,
    /// Records that were transferred.
    transferred: u64,
    /// Whether the local store has accepted a fetched record, even if a census has sent it first.
    has_accepted: bool,
    /// Whether any fetched record did not fit.
    has_lacked_space: bool,
    /// For each segment, the largest amount by which a peer's record count exceeded the local
    /// count.
    surplus: BTreeMap<Segment, u32>,
    /// For each segment, the local record count at its first comparison.
    held: BTreeMap<Segment, u32>,
    /// The peers whose sessions have compared all of their parts.
    completed: Vec<NodeId>,
    /// Those of `completed` that have left no record to another session.
    exhausted: Vec<NodeId>,
    /// Those of `exhausted` that have delivered each record that they have listed.
    exact: Vec<NodeId>,
    /// Whether a session has ended early because its peer or the local store failed.
    has_failed: bool,
    /// Whether a session failed after delivering records, in which case its peer probably has more.
    was_interrupted: bool,
    /// Whether the local store refuses further records.
    is_full: bool,
}

/// The comparison with one peer.
#[derive(Debug)]
struct Session<A> {
    peer: Contact<A>,
    /// Requests since the latest record.
    idle_requests: usize,
    has_transferred: bool,
    /// Whether it has left records to another session, which may then fail to deliver them.
    has_skipped: bool,
    /// Whether the peer has replaced or removed a record before it was fetched.
    has_missed: bool,
    /// Parts to compare, with the fingerprint of the peer if it is known.
    uncompared: Vec<(Segment, Option<Fingerprint>)>,
    /// Parts of which the peer has listed its record hashes, ascending.
    listed: Vec<(Segment, Vec<u128>)>,
    /// Records to ask for at a time: twice as many as fitted into the last response.
    fetch_size: usize,
    /// The time since which no record was transferred; `None` until the first check.
    idle_since: Option<Instant>,
    /// Whether [`IDLE_TIMEOUT`] has passed since `idle_since`.
    is_idle: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    /// No request or store operation is in progress.
    Idle,
    /// The local store computes the fingerprints of these parts.
    Summarizing(Vec<(Segment, Option<Fingerprint>)>),
    /// These fingerprints are sent next.
    Summarized(Vec<(Segment, Fingerprint)>),
    /// The peer compares these parts.
    Comparing(Vec<(Segment, Fingerprint)>),
    /// The local store looks for records that are missing in this part.
    Searching(Segment),
    /// The response contained none of the requested records, so the local store is asked again
    /// which are missing. The driver may have filtered out records that it does not accept, and it
    /// then stops reporting them as missing.
    Unanswered(Fetching),
    /// The local store is checking the unanswered records again. If all are still missing, the peer
    /// has replaced or removed them, and the fetch continues without them.
    SearchingAgain(Fetching),
    /// These records are fetched next.
    ReadyToFetch(Segment, Vec<u128>),
    /// A FETCH is in flight.
    Fetching(Fetching),
    /// The peer has sent these records.
    Fetched(Fetching, Vec<Record>),
    /// The local store is writing the fetched records.
    Writing(Fetching),
    Done,
    /// The session has ended early.
    Failed,
}

/// Records of a part that a peer is asked for.
#[derive(Debug)]
struct Fetching {
    segment: Segment,
    /// The hashes in the current request, ascending. No other peer is asked for them at the same
    /// time.
    asked: Vec<u128>,
    /// The hashes for later requests, unless other peers have sent the records.
    rest: Vec<u128>,
}

impl<A: Address> AntiEntropy<A> {
    /// Creates a task that works through `rounds` for as long as they transfer records. If
    /// `thorough` is set, all rounds run regardless.
    pub(crate) fn new(
        network: NetworkPolicy,
        rounds: Vec<Vec<Assignment<A>>>,
        thorough: bool,
    ) -> Self {
        let segments = rounds.iter().flatten().flat_map(|(_, segments)| segments);
        Self {
            trusts_peers: network.trusts_peers,
            surplus: segments.map(|&segment| (segment, 0)).collect(),
            held: BTreeMap::new(),
            completed: Vec::new(),
            exhausted: Vec::new(),
            exact: Vec::new(),
            has_failed: false,
            was_interrupted: false,
            is_full: false,
            rounds: rounds.into_iter().map(VecDeque::from).collect(),
            is_thorough: thorough,
            abandons_slow_peers: !network.trusts_peers,
            substitutes: BTreeMap::new(),
            substitutions: VecDeque::new(),
            assigned: BTreeSet::new(),
            transferred_before: 0,
            confirmed: false,
            sessions: Vec::new(),
            storing: None,
            transferred: 0,
            has_accepted: false,
            has_lacked_space: false,
        }
    }

    /// Compares the shared set with one peer, unless that is the `local` node.
    pub(crate) fn of_shared_set(network: NetworkPolicy, local: NodeId, peer: Contact<A>) -> Self {
        let round = (peer.id != local).then(|| (peer, vec![Segment::SHARED]));
        Self::new(network, vec![Vec::from_iter(round)], true)
    }

    /// Lets each peer take until [`IDLE_TIMEOUT`], however fast the other peers are.
    pub(crate) const fn wait_for_slow_peers(&mut self) {
        self.abandons_slow_peers = false;
    }

    /// Sets the peers that replace a peer which does not know the kind of a segment.
    pub(crate) fn with_substitutes(self, substitutes: BTreeMap<Prefix, Vec<Contact<A>>>) -> Self {
        Self {
            substitutes,
            ..self
        }
    }

    /// Reassigns a segment to the next substitute, after a peer has reported that it does not
    /// support the segment's kind.
    fn substitute(&mut self, segment: Segment) {
        let mut candidates = self.substitutes.get(&segment.prefix).into_iter().flatten();
        let Some(peer) = candidates.find(|peer| !self.assigned.contains(&(peer.id, segment)))
        else {
            return;
        };

        self.assigned.insert((peer.id, segment));
        match self
            .substitutions
            .iter_mut()
            .find(|(other, _)| other.id == peer.id)
        {
            Some((_, segments)) => segments.push(segment),
            None => self.substitutions.push_back((peer.clone(), vec![segment])),
        }
    }

    /// Starts a session with a peer, or adds the segments to the peer's running session.
    fn start_session(&mut self, (peer, segments): Assignment<A>) {
        match self
            .sessions
            .iter_mut()
            .find(|session| session.peer.id == peer.id)
        {
            Some(session) => {
                let segments = segments.into_iter().map(|segment| (segment, None));
                session.uncompared.extend(segments);
            }
            None => self.sessions.push(Session::new((peer, segments))),
        }
    }

    /// In an open network, ends the sessions that have delivered no record for [`IDLE_TIMEOUT`].
    /// Call this every second.
    pub(crate) fn drop_idle(&mut self, now: Instant) {
        if self.trusts_peers {
            return;
        }

        for session in &mut self.sessions {
            let idle_since = *session.idle_since.get_or_insert(now);
            session.is_idle = idle_since + IDLE_TIMEOUT <= now;
            if session.is_idle && matches!(session.state, State::Comparing(_)) {
                session.state = State::Failed;
            }
        }
    }

    /// Estimates how many records are left to fetch, based on the peers' record counts. The
    /// estimate includes records that the local store refuses because it is full or a quota is
    /// exhausted.
    pub(crate) fn left_to_fetch(&self) -> u64 {
        if self.is_complete() && !self.is_full {
            return 0;
        }

        let is_fetching = self
            .sessions
            .iter()
            .any(|session| session.incoming().is_some());
        sum(&self.surplus)
            .saturating_sub(self.transferred)
            .max((is_fetching || self.is_full).into())
    }

    /// Whether the task has ended and fetched everything it could. In an open network, one
    /// completed session makes up for failed sessions, unless they had been delivering records.
    pub(crate) fn is_complete(&self) -> bool {
        let is_covered = !self.trusts_peers && self.has_completed() && !self.was_interrupted;
        self.sessions.is_empty() && (!self.has_failed || is_covered)
    }

    /// The number of records that were transferred.
    pub(crate) const fn transferred(&self) -> u64 {
        self.transferred
    }

    /// Whether the task has ended, has had a peer, and has fetched what each of its peers holds.
    pub(crate) const fn has_compared_with_all(&self) -> bool {
        self.sessions.is_empty() && self.has_completed() && !self.has_failed
    }

    /// The number of peers whose records have all been fetched, whatever became of other sessions.
    pub(crate) const fn exhausted_peers(&self) -> usize {
        self.exhausted.len()
    }

    /// Whether any session has compared all of its parts.
    pub(crate) const fn has_completed(&self) -> bool {
        !self.completed.is_empty()
    }

    /// The peers of which each listed record has arrived.
    pub(crate) fn exact_peers(&self) -> &[NodeId] {
        &self.exact
    }

    /// The peers of which each listed record has arrived, or is gone at the peer that was asked for it.
    pub(crate) fn complete_peers(&self) -> &[NodeId] {
        if self.has_failed {
            &self.exhausted
        } else {
            &self.completed
        }
    }

    /// Whether a peer has delivered only a part of its records. A stranger does not count, as it can
    /// make up records without end.
    pub(crate) fn has_left_records_at_trusted_peer(&self) -> bool {
        let is_delivering = self.sessions.iter().any(|session| session.has_transferred);
        self.trusts_peers && (self.was_interrupted || is_delivering)
    }

    pub(crate) const fn has_lacked_space(&self) -> bool {
        self.has_lacked_space
    }

    /// Whether a peer had more additional records than this task has stored.
    pub(crate) fn has_left_surplus(&self) -> bool {
        sum(&self.surplus) > self.transferred
    }

    /// Whether a trusted peer had more than twice the records of this node, and they are arriving.
    /// Writes that are in flight do not explain such a difference.
    pub(crate) fn was_far_behind(&self) -> bool {
        self.trusts_peers && self.has_accepted && sum(&self.surplus) > sum(&self.held)
    }

    /// Returns the next peer to compare with and its segments, or `None` if no session should start
    /// now.
    fn next_assignment(&mut self) -> Option<Assignment<A>> {
        if let Some(assignment) = self.substitutions.pop_front() {
            return Some(assignment);
        }

        loop {
            if let Some((peer, mut segments)) = self.rounds.front_mut()?.pop_front() {
                // The peer may have been a substitute for some of these segments.
                segments.retain(|&segment| {
                    segment.replicas.optional_kind().is_none()
                        || self.assigned.insert((peer.id, segment))
                });
                return Some((peer, segments));
            }

            // Every session of this round has been started. If the round has transferred nothing,
            // the next round is needed only once all sessions have ended without confirming a
            // segment.
            let is_settled = self.confirmed || !self.sessions.is_empty();
            if !self.is_thorough && self.transferred == self.transferred_before && is_settled {
                return None;
            }
            self.transferred_before = self.transferred;
            self.rounds.pop_front();
        }
    }

    /// Advances a session and returns its next action, or `None` if it is waiting or has ended.
    fn advance(&mut self, index: usize) -> Option<QueryAction<A>> {
        let is_stranger = !self.trusts_peers;
        let is_free = self.storing.is_none();

        loop {
            let session = &mut self.sessions[index];
            match mem::replace(&mut session.state, State::Idle) {
                State::Idle
                    if session.is_idle
                        || is_stranger && session.idle_requests >= MAX_IDLE_REQUESTS =>
                {
                    session.state = State::Failed;
                }
                State::Idle if !is_free => return None,
                State::Idle => match session.begin() {
                    Some(op) => {
                        self.storing = Some(session.peer.id);
                        return Some(QueryAction::Store(op));
                    }
                    None => session.state = State::Done,
                },
                State::Summarized(parts) => {
                    return Some(
                        session.ask(State::Comparing(parts.clone()), Request::Compare { parts }),
                    );
                }
                State::ReadyToFetch(segment, marks) => {
                    let (asked, rest) = self.choose(index, marks);
                    // `asked` is empty if other sessions are already fetching all of these records.
                    if !asked.is_empty() {
                        let marks = asked.clone();
                        let state = State::Fetching(Fetching {
                            segment,
                            asked,
                            rest,
                        });
                        return Some(
                            self.sessions[index].ask(state, Request::Fetch { segment, marks }),
                        );
                    }
                    self.sessions[index].has_skipped = true;
                }
                State::Unanswered(fetching) if is_free => {
                    let segment = fetching.segment;
                    let mut marks = [&fetching.asked[..], &fetching.rest].concat();
                    marks.sort_unstable();
                    session.state = State::SearchingAgain(fetching);
                    self.storing = Some(session.peer.id);
                    return Some(QueryAction::Store(StoreOp::Missing { segment, marks }));
                }
                State::Fetched(fetching, records) if is_free => {
                    session.state = State::Writing(fetching);
                    self.storing = Some(session.peer.id);
                    let entries = records.into_iter().map(StoreEntry::from).collect();
                    let source = Source::passed_on_by(&session.peer);
                    return Some(QueryAction::PutOthers { entries, source });
                }
                waiting => {
                    session.state = waiting;
                    return None;
                }
            }
        }
    }

    /// Splits the marks of missing records into a batch to request now and the remainder. Records
    /// that another session is fetching go into the remainder.
    fn choose(&self, index: usize, marks: Vec<u128>) -> (Vec<u128>, Vec<u128>) {
        // This session has no request in flight, so all incoming records belong to other sessions.
        let incoming: Vec<&[u128]> = self.sessions.iter().filter_map(Session::incoming).collect();
        let is_incoming = |mark: &u128| {
            incoming
                .iter()
                .any(|marks| find_record(marks, *mark).is_some())
        };

        let mut capacity = self.sessions[index].fetch_size;
        marks.into_iter().partition(|mark| {
            let is_asked = capacity > 0 && !is_incoming(mark);
            capacity -= usize::from(is_asked);
            is_asked
        })
    }
}

impl<A: Address> QueryTask<A> for AntiEntropy<A> {
    fn next(&mut self, _: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        loop {
            for index in 0..self.sessions.len() {
                if let Some(action) = self.advance(index) {
                    return action;
                }
            }

            let has_ended =
                |session: &mut Session<A>| matches!(session.state, State::Done | State::Failed);
            for session in self.sessions.extract_if(.., has_ended) {
                let has_failed = matches!(session.state, State::Failed);
                let id = (!has_failed).then_some(session.peer.id);
                let exhausted = id.filter(|_| !session.has_skipped);
                self.completed.extend(id);
                self.exhausted.extend(exhausted);
                self.exact.extend(exhausted.filter(|_| !session.has_missed));
                self.has_failed |= has_failed;
                self.was_interrupted |= has_failed && session.has_transferred;
            }

            let may_start = self.sessions.len() < MAX_SESSIONS;
            match may_start.then(|| self.next_assignment()).flatten() {
                Some(assignment) => self.start_session(assignment),
                None => return QueryAction::finish_if(self.sessions.is_empty()),
            }
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        let mut unknown = Vec::new();
        if let Some(session) = Session::awaiting(&mut self.sessions, from.id) {
            match (mem::replace(&mut session.state, State::Idle), response) {
                (State::Comparing(parts), Response::Compared { differences, .. }) => {
                    for ((segment, own), difference) in parts.iter().zip(&differences) {
                        if let Some(surplus) = self.surplus.get_mut(segment) {
                            *surplus =
                                (*surplus).max(count_of(difference).saturating_sub(own.count));
                            self.held.entry(*segment).or_insert(own.count);
                            if *difference == Difference::UnknownKind
                                && segment.replicas.optional_kind().is_some()
                            {
                                unknown.push(*segment);
                            }
                        }
                    }

                    self.confirmed |= differences.contains(&Difference::Same);
                    session.on_compared(parts, differences);
                }
                (State::Fetching(fetching), Response::Fetched { records }) => {
                    session.on_fetched(fetching, records);
                }
                // The response is from an earlier session with the same peer.
                _ => session.state = State::Failed,
            }
        }

        for segment in unknown {
            self.substitute(segment);
        }
        Ok(Vec::new().into())
    }

    /// Ends the session that is waiting for this peer. There may be no such session, because a
    /// request can outlive the session that sent it.
    fn on_failure(&mut self, id: NodeId) -> bool {
        if let Some(session) = Session::awaiting(&mut self.sessions, id) {
            session.state = State::Failed;
        }
        false
    }

    /// Peers are replaceable only in an open network. In a trusted network, any peer may be the
    /// only holder of a record.
    fn can_replace_peer(&self, _: NodeId, _: Option<&Lookup<A>>) -> bool {
        self.abandons_slow_peers
    }

    fn event(&self, _: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let was_same = self.confirmed && end.stats.requests == 1;
        Some(Event::Synchronized(end.with(
            self.has_completed().then_some(Synchronized { was_same }),
        )))
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        let id = self.storing.take();
        let mut sessions = self.sessions.iter_mut();
        let Some(session) = sessions.find(|session| Some(session.peer.id) == id) else {
            return;
        };

        session.state = match (mem::replace(&mut session.state, State::Idle), reply) {
            (State::Summarizing(parts), StoreReply::Summaries(own)) => {
                // A part is compared unless it is known to be the same, or empty at the peer.
                let differs = |theirs: Option<Fingerprint>, own: Fingerprint| {
                    theirs.is_none_or(|theirs| theirs != own && theirs.count > 0)
                };
                let mut parts: Vec<_> = (parts.into_iter().zip(own))
                    .filter_map(|((segment, theirs), own)| {
                        differs(theirs, own).then_some((segment, own))
                    })
                    .collect();
                parts.sort_unstable_by_key(|&(segment, _)| segment);

                if parts.is_empty() {
                    State::Idle
                } else {
                    State::Summarized(parts)
                }
            }
            (State::Searching(segment), StoreReply::Missing(marks)) if !marks.is_empty() => {
                State::ReadyToFetch(segment, marks)
            }
            (State::SearchingAgain(fetching), StoreReply::Missing(mut marks))
                if !session.is_idle =>
            {
                // Each FETCH must leave fewer records, so that the session ends.
                if marks.len() >= fetching.asked.len() + fetching.rest.len() {
                    marks = fetching.rest;
                    session.has_missed = true;
                }
                if marks.is_empty() {
                    State::Idle
                } else {
                    State::ReadyToFetch(fetching.segment, marks)
                }
            }
            (State::Searching(_) | State::SearchingAgain(..), StoreReply::Missing(_)) => {
                State::Idle
            }
            (State::Writing(fetching), StoreReply::Put(verdicts)) => {
                let stored = count(&verdicts, Verdict::Stored);
                self.transferred += stored as u64;
                self.has_accepted |= verdicts.iter().any(Verdict::is_acknowledgement);
                self.has_lacked_space |= verdicts.contains(&Verdict::Full);
                session.count_transferred(stored);

                if !fetching.rest.is_empty() {
                    // Other sessions may have fetched some of the remaining records by now, so
                    // check them against the local store again.
                    session.listed.push((fetching.segment, fetching.rest));
                }

                // If the store refused more records for lack of space than it stored, it would
                // likely refuse most of the peer's other records too, so the session ends.
                self.is_full = count(&verdicts, Verdict::Full) > stored;
                match count(&verdicts, Verdict::Failed) {
                    0 if self.is_full => State::Done,
                    0 => State::Idle,
                    _ => State::Failed,
                }
            }
            _ => State::Failed,
        };
    }
}

impl<A: Clone> Session<A> {
    fn new((peer, segments): Assignment<A>) -> Self {
        Self {
            peer,
            idle_requests: 0,
            has_transferred: false,
            has_skipped: false,
            has_missed: false,
            uncompared: segments
                .into_iter()
                .map(|segment| (segment, None))
                .collect(),
            listed: Vec::new(),
            fetch_size: MAX_RECORDS,
            idle_since: None,
            is_idle: false,
            state: State::Idle,
        }
    }

    /// The session that awaits a response of this peer.
    fn awaiting(sessions: &mut [Self], id: NodeId) -> Option<&mut Self> {
        let awaits = |state: &State| matches!(state, State::Comparing(_) | State::Fetching(_));
        let mut sessions = sessions.iter_mut();
        sessions.find(|session| session.peer.id == id && awaits(&session.state))
    }

    fn on_compared(&mut self, parts: Vec<(Segment, Fingerprint)>, differences: Vec<Difference>) {
        for ((segment, _), difference) in parts.into_iter().zip(differences) {
            match difference {
                Difference::Same | Difference::UnknownKind => {}
                Difference::Listed(marks) if marks.is_empty() => {}
                Difference::Listed(marks) => self.listed.push((segment, marks)),
                Difference::Parts(theirs) => {
                    let parts = segment.parts().into_iter().flatten().zip(theirs.map(Some));
                    let capacity = MAX_UNCOMPARED.saturating_sub(self.uncompared.len());
                    self.uncompared.extend(parts.take(capacity));
                }
            }
        }
    }

    /// Handles the response to a FETCH. Records that were not requested are discarded. Records that
    /// the response left out are requested again, as long as each attempt makes progress.
    fn on_fetched(&mut self, mut fetching: Fetching, mut records: Vec<Record>) {
        let mut missing = fetching.asked.clone();
        records.retain(
            |record| match find_record(&missing, record.as_raw().mark()) {
                Some(index) if fetching.segment.contains(record) => {
                    missing.remove(index);
                    true
                }
                _ => false,
            },
        );

        if records.is_empty() {
            self.state = State::Unanswered(fetching);
            return;
        }

        // Adapt the size of the next request to the number of records that fit into a response.
        let fitted = if missing.is_empty() {
            self.fetch_size
        } else {
            records.len()
        };
        self.fetch_size = (2 * fitted).min(MAX_RECORDS);

        fetching
            .asked
            .retain(|mark| missing.binary_search(mark).is_err());
        fetching.rest.extend(missing);
        fetching.rest.sort_unstable();
        self.state = State::Fetched(fetching, records);
    }

    /// The next operation of the local store for this session; `None` if nothing is left.
    fn begin(&mut self) -> Option<StoreOp> {
        if let Some((segment, marks)) = self.listed.pop() {
            self.state = State::Searching(segment);
            return Some(StoreOp::Missing { segment, marks });
        }

        // Taking the most recently added parts makes the traversal depth-first.
        let from = self.uncompared.len().saturating_sub(MAX_COMPARED);
        let some = self.uncompared.split_off(from);
        if some.is_empty() {
            return None;
        }

        let segments = some.iter().map(|&(segment, _)| segment).collect();
        self.state = State::Summarizing(some);
        Some(StoreOp::Summarize { segments })
    }

    fn ask(&mut self, state: State, request: Request) -> QueryAction<A> {
        self.idle_requests += 1;
        self.state = state;
        QueryAction::Ask(self.peer.clone(), request)
    }

    /// Restarts the idle timeout if any record was transferred.
    const fn count_transferred(&mut self, records: usize) {
        if records > 0 {
            self.idle_since = None;
            self.is_idle = false;
            self.idle_requests = 0;
            self.has_transferred = true;
        }
    }

    /// The marks of the records that this session has requested and not yet stored.
    fn incoming(&self) -> Option<&[u128]> {
        match &self.state {
            State::Fetching(fetching) | State::Fetched(fetching, _) | State::Writing(fetching) => {
                Some(&fetching.asked)
            }
            _ => None,
        }
    }
}

/// The number of records that a peer has in a part that differs.
fn count_of(difference: &Difference) -> u32 {
    match difference {
        Difference::Same | Difference::UnknownKind => 0,
        Difference::Listed(marks) => marks.len() as u32,
        Difference::Parts(parts) => parts
            .iter()
            .fold(0, |sum, part| sum.saturating_add(part.count)),
    }
}

fn sum(counts: &BTreeMap<Segment, u32>) -> u64 {
    counts.values().copied().map(u64::from).sum()
}

fn count(verdicts: &[Verdict], wanted: Verdict) -> usize {
    verdicts
        .iter()
        .filter(|&&verdict| verdict == wanted)
        .count()
}

const _: () = assert!(
    MAX_RECORD_BYTES >= MAX_RECORD,
    "a FETCH brings at least one"
);

#[cfg(test)]
mod tests;
