//! Anti-entropy: compares the records of this node with those of peers, part by part, and transfers only the
//! differences.
//!
//! ```text
//!   own store ─ fingerprints ─► COMPARE ─► same: done
//!       ▲                          ├─────► fingerprints of sixteen parts: compare those that differ
//!       │                          └─────► a list of record hashes:
//!       └── records ◄── FETCH ◄── missing here ◄┤ pull (records for which this node is responsible)
//!                       STORE ◄── missing there ◄┘ push (records for which the peers are responsible)
//! ```
//!
//! A few peers are compared at a time, each with one request in flight, because a peer may have to answer thousands of
//! others. Comparisons with peers that hold the same records share the work. A peer is dropped if it fails, sends
//! invalid responses, or transfers no record for a while; the others have the same records.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem;

use crate::lookup::Lookup;
use crate::message::{MAX_RECORD_BYTES, MAX_RECORDS};
use crate::summary::{MAX_COMPARED, MAX_LISTED, find_record, listed_mark};
use crate::task::{InvalidResponse, LookupUpdate, QueryAction, QueryEnd, QueryTask};
use crate::{
    Address, Contact, Difference, Duration, Event, Fingerprint, Instant, MAX_RECORD, NodeId, Record, Request,
    Response, Segment, StoreEntry, StoreOp, StoreReply, Verdict, outcome,
};

/// Parts that wait to be compared; further ones are compared next time. A peer may claim that all parts differ.
const MAX_UNCOMPARED: usize = 4096;

/// Requests to one peer: with 64 records each, they transfer a quarter of a million.
const MAX_SESSION_REQUESTS: usize = 4096;

/// Peers that are compared at once. Their responses of up to 64 KiB make 30 Mbit/s with round trips of 50 ms.
const MAX_SESSIONS: usize = 3;

/// A peer that transfers no record for this time is dropped: three times the timeout of an unresponsive peer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// The direction in which records are transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the peers to this node.
    Pull,
    /// From this node to the peers.
    Push,
}

/// A peer, and the parts of which it should have the same records.
pub(crate) type Assignment<A> = (Contact<A>, Vec<Segment>);

#[derive(Debug)]
pub(crate) struct AntiEntropy<A> {
    direction: Direction,
    /// Remaining rounds of sessions. Each round compares all parts; after one without differences, no further one is
    /// needed.
    rounds: VecDeque<VecDeque<Assignment<A>>>,
    /// Whether all rounds are needed in any case.
    is_thorough: bool,
    /// Further rounds, until a record was transferred.
    spare: VecDeque<VecDeque<Assignment<A>>>,
    /// Records that were transferred before the latest round.
    transferred_before: u64,
    /// Whether a peer has the same records as this node in some part.
    confirmed: bool,
    /// Sessions under way, at most [`MAX_SESSIONS`].
    sessions: Vec<Session<A>>,
    /// The session that the local store is working for.
    storing: Option<NodeId>,
    /// Records that were transferred.
    transferred: u64,
}

/// The comparison with one peer.
#[derive(Debug)]
struct Session<A> {
    peer: Contact<A>,
    requests: usize,
    /// Parts to compare, with the fingerprint of the peer if it is known.
    uncompared: Vec<(Segment, Option<Fingerprint>)>,
    listed: Vec<Listed>,
    /// Records to ask for at once: twice as many as fitted into the last response.
    fetch_size: usize,
    /// Since when no record was transferred; `None` until the first check.
    idle_since: Option<Instant>,
    /// Whether that is longer than [`IDLE_TIMEOUT`].
    is_idle: bool,
    state: State,
}

/// A part of which the peer has listed its record hashes.
#[derive(Debug)]
struct Listed {
    segment: Segment,
    /// Ascending: the hashes that the peer has listed, at most [`MAX_LISTED`], and those of records that it was sent
    /// since.
    marks: Vec<u128>,
    /// Records that it was sent since, less than [`MAX_LISTED`] and one STORE.
    offered: usize,
    /// How many of these it has stored.
    accepted: usize,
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
    Comparing(Vec<Segment>),
    /// The local store looks for records that are missing here, or at the peer.
    Searching(Listed),
    /// These records are fetched next.
    ReadyToFetch(Segment, Vec<u128>),
    /// The peer was asked for the first of these records.
    Fetching(Fetching),
    /// The peer has sent these records.
    Fetched(Fetching, Vec<Record>),
    /// The local store writes them.
    Writing(Fetching),
    /// These records are sent to the peer next; whether there are more in this part.
    ReadyToSend(Listed, Vec<Record>, bool),
    /// The peer was sent records.
    Sending(Listed, bool),
    Done,
}

/// Records of a part that a peer is asked for.
#[derive(Debug)]
struct Fetching {
    segment: Segment,
    /// The hashes in the current request, ascending. No other peer is asked for them at the same time.
    asked: Vec<u128>,
    /// The hashes for later requests, unless other peers have sent the records.
    rest: Vec<u128>,
}

impl<A: Clone> AntiEntropy<A> {
    /// Compares with these peers, round after round while records are transferred; all rounds if it is `thorough`.
    pub(crate) fn new(direction: Direction, rounds: Vec<Vec<Assignment<A>>>, thorough: bool) -> Self {
        Self {
            direction,
            rounds: rounds.into_iter().map(VecDeque::from).collect(),
            is_thorough: thorough,
            spare: VecDeque::new(),
            transferred_before: 0,
            confirmed: false,
            sessions: Vec::new(),
            storing: None,
            transferred: 0,
        }
    }

    /// Adds rounds that run only if the earlier rounds transfer no record: their peers may all lie, or have no records.
    pub(crate) fn or_else(self, rounds: Vec<Vec<Assignment<A>>>) -> Self {
        let spare = rounds.into_iter().map(VecDeque::from).collect();
        Self { spare, ..self }
    }

    /// Drops the peers that have transferred no record for [`IDLE_TIMEOUT`]. Call this every second.
    pub(crate) fn drop_idle(&mut self, now: Instant) {
        for session in &mut self.sessions {
            let idle_since = *session.idle_since.get_or_insert(now);
            session.is_idle = idle_since + IDLE_TIMEOUT <= now;
            if session.is_idle && matches!(session.state, State::Comparing(_)) {
                session.state = State::Done;
            }
        }
    }

    pub(crate) const fn direction(&self) -> Direction {
        self.direction
    }

    /// The number of records that were transferred.
    pub(crate) const fn transferred(&self) -> u64 {
        self.transferred
    }

    /// Whether a peer has sent records, or has the same ones.
    pub(crate) const fn is_useful(&self) -> bool {
        self.transferred > 0 || self.confirmed
    }

    /// The next peer. A round begins if the one before has transferred records, or if none of its peers was of use.
    fn next_assignment(&mut self) -> Option<Assignment<A>> {
        loop {
            if self.rounds.is_empty() && self.transferred == 0 {
                self.rounds.extend(self.spare.pop_front());
            }
            if let Some(assignment) = self.rounds.front_mut()?.pop_front() {
                return Some(assignment);
            }
            let is_settled = self.confirmed || !self.sessions.is_empty();
            if !self.is_thorough && self.transferred == self.transferred_before && is_settled {
                return None;
            }
            self.transferred_before = self.transferred;
            self.rounds.pop_front();
        }
    }

    /// The next action of a session; `None` if it waits or has ended.
    fn advance(&mut self, index: usize) -> Option<QueryAction<A>> {
        let (direction, is_free) = (self.direction, self.storing.is_none());
        loop {
            let session = &mut self.sessions[index];
            match mem::replace(&mut session.state, State::Idle) {
                State::Idle if session.is_idle => session.state = State::Done,
                State::Idle if !is_free => return None,
                State::Idle => match session.begin(direction) {
                    Some(op) => {
                        self.storing = Some(session.peer.id);
                        return Some(QueryAction::Store(op));
                    }
                    None => session.state = State::Done,
                },
                State::Summarized(parts) => {
                    let segments = parts.iter().map(|&(segment, _)| segment).collect();
                    return Some(session.ask(State::Comparing(segments), Request::Compare { parts }));
                }
                State::ReadyToFetch(segment, marks) => {
                    let (asked, rest) = self.choose(index, marks);
                    // Other peers may be sending all of them.
                    if !asked.is_empty() {
                        let marks = asked.clone();
                        let state = State::Fetching(Fetching { segment, asked, rest });
                        return Some(self.sessions[index].ask(state, Request::Fetch { segment, marks }));
                    }
                }
                State::Fetched(fetching, records) if is_free => {
                    session.state = State::Writing(fetching);
                    self.storing = Some(session.peer.id);
                    let entries = records.into_iter().map(StoreEntry::from).collect();
                    let from = Some(session.peer.clone());
                    return Some(QueryAction::PutOthers { entries, from });
                }
                State::ReadyToSend(mut part, records, more) => {
                    part.offer(&records);
                    let entries = records.into_iter().map(StoreEntry::from).collect();
                    return Some(session.ask(State::Sending(part, more), Request::Store { entries }));
                }
                waiting => {
                    session.state = waiting;
                    return None;
                }
            }
        }
    }

    /// Splits the records that this node lacks into those to ask a peer for now, and the rest.
    fn choose(&self, index: usize, marks: Vec<u128>) -> (Vec<u128>, Vec<u128>) {
        // The session itself has no request in flight.
        let incoming: Vec<&[u128]> = self.sessions.iter().filter_map(Session::incoming).collect();
        let is_incoming = |mark: &u128| incoming.iter().any(|marks| find_record(marks, *mark).is_some());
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
            self.sessions
                .retain(|session| !matches!(session.state, State::Done));
            let may_start = self.sessions.len() < MAX_SESSIONS;
            match may_start.then(|| self.next_assignment()).flatten() {
                Some(assignment) => self.sessions.push(Session::new(assignment)),
                None => return QueryAction::finish_if(self.sessions.is_empty()),
            }
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        if let Some(session) = Session::awaiting(&mut self.sessions, from.id) {
            match (mem::replace(&mut session.state, State::Idle), response) {
                (State::Comparing(segments), Response::Compared { differences }) => {
                    self.confirmed |= differences.contains(&Difference::Same);
                    session.on_compared(segments, differences);
                }
                (State::Fetching(fetching), Response::Fetched { records }) => {
                    session.on_fetched(fetching, records);
                }
                (State::Sending(part, more), Response::Stored { verdicts, .. }) => {
                    let accepted = count(&verdicts, Verdict::Stored);
                    self.transferred += accepted as u64;
                    session.on_accepted(part, more, accepted);
                }
                // The response is from an earlier session with the same peer.
                _ => session.state = State::Done,
            }
        }
        Ok(Vec::new().into())
    }

    /// The session ends. The request may be from one that has ended before.
    fn on_failure(&mut self, id: NodeId) -> bool {
        if let Some(session) = Session::awaiting(&mut self.sessions, id) {
            session.state = State::Done;
        }
        false
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        let (direction, id) = (self.direction, self.storing.take());
        let mut sessions = self.sessions.iter_mut();
        let Some(session) = sessions.find(|session| Some(session.peer.id) == id) else {
            return;
        };
        session.state = match (mem::replace(&mut session.state, State::Idle), reply) {
            (State::Summarizing(parts), StoreReply::Summaries(own)) => {
                // A part is compared unless it is known to be the same, or empty at the sender.
                let differs = |theirs: Option<Fingerprint>, own: Fingerprint| {
                    theirs != Some(own)
                        && match direction {
                            Direction::Pull => theirs.is_none_or(|theirs| theirs.count > 0),
                            Direction::Push => own.count > 0,
                        }
                };
                let mut parts: Vec<_> = (parts.into_iter().zip(own))
                    .filter_map(|((segment, theirs), own)| differs(theirs, own).then_some((segment, own)))
                    .collect();
                parts.sort_unstable_by_key(|&(segment, _)| segment);
                match parts.is_empty() {
                    true => State::Idle,
                    false => State::Summarized(parts),
                }
            }
            (State::Searching(part), StoreReply::Missing(marks)) if !marks.is_empty() => {
                State::ReadyToFetch(part.segment, marks)
            }
            (State::Searching(part), StoreReply::Fetched { records, more }) if !records.is_empty() => {
                State::ReadyToSend(part, records, more)
            }
            (State::Writing(fetching), StoreReply::Put(verdicts)) => {
                let stored = count(&verdicts, Verdict::Stored);
                self.transferred += stored as u64;
                session.count_transferred(stored);
                if !fetching.rest.is_empty() {
                    // Other peers may have sent some of them, so the local store checks again.
                    session.listed.push(Listed::new(fetching.segment, fetching.rest));
                }
                match count(&verdicts, Verdict::Full) > stored {
                    // The store would refuse most other records of this peer as well.
                    true => State::Done,
                    false => State::Idle,
                }
            }
            _ => State::Idle,
        };
    }

    fn event(&self, _: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let outcome = outcome::HandedOff {
            records: self.transferred,
        };
        Some(Event::HandedOff(end.with(Some(outcome))))
    }
}

impl<A: Clone> Session<A> {
    fn new((peer, segments): Assignment<A>) -> Self {
        Self {
            peer,
            requests: 0,
            uncompared: segments.into_iter().map(|segment| (segment, None)).collect(),
            listed: Vec::new(),
            fetch_size: MAX_RECORDS,
            idle_since: None,
            is_idle: false,
            state: State::Idle,
        }
    }

    /// The session that awaits a response of this peer.
    fn awaiting(sessions: &mut [Self], id: NodeId) -> Option<&mut Self> {
        let awaits = |state: &State| {
            matches!(
                state,
                State::Comparing(_) | State::Fetching(_) | State::Sending(..)
            )
        };
        let mut sessions = sessions.iter_mut();
        sessions.find(|session| session.peer.id == id && awaits(&session.state))
    }

    fn on_compared(&mut self, segments: Vec<Segment>, differences: Vec<Difference>) {
        for (segment, difference) in segments.into_iter().zip(differences) {
            match difference {
                Difference::Same => {}
                Difference::Listed(marks) => self.listed.push(Listed::new(segment, marks)),
                Difference::Parts(theirs) => {
                    let parts = segment.parts().into_iter().flatten().zip(theirs.map(Some));
                    let capacity = MAX_UNCOMPARED.saturating_sub(self.uncompared.len());
                    self.uncompared.extend(parts.take(capacity));
                }
            }
        }
    }

    /// Only records that the peer was asked for count. Missing ones are requested again, unless all are missing.
    fn on_fetched(&mut self, mut fetching: Fetching, mut records: Vec<Record>) {
        let mut missing = fetching.asked.clone();
        records.retain(|record| match find_record(&missing, record.as_raw().mark()) {
            Some(index) if fetching.segment.contains(record) => {
                missing.remove(index);
                true
            }
            _ => false,
        });
        if records.is_empty() {
            return;
        }
        let fitted = if missing.is_empty() {
            self.fetch_size
        } else {
            records.len()
        };
        self.fetch_size = (2 * fitted).min(MAX_RECORDS);
        fetching.asked.retain(|mark| missing.binary_search(mark).is_err());
        fetching.rest.extend(missing);
        fetching.rest.sort_unstable();
        self.state = State::Fetched(fetching, records);
    }

    /// The peer has answered a STORE. It is sent further records even if it refused some. Records beyond the length of
    /// a list are found when the part is compared once more, if the peer has stored any.
    fn on_accepted(&mut self, mut part: Listed, more: bool, accepted: usize) {
        part.accepted += accepted;
        self.count_transferred(accepted);
        if more && part.offered < MAX_LISTED {
            self.listed.push(part);
        } else if part.accepted > 0 && part.marks.len() >= MAX_LISTED {
            self.uncompared.push((part.segment, None));
        }
    }

    /// The next operation of the local store for this session; `None` if nothing is left.
    fn begin(&mut self, direction: Direction) -> Option<StoreOp> {
        if let Some(part) = self.listed.pop() {
            let (segment, marks) = (part.segment, part.marks.clone());
            self.state = State::Searching(part);
            return Some(match direction {
                Direction::Pull => StoreOp::Missing { segment, marks },
                Direction::Push => StoreOp::Fetch {
                    segment,
                    marks,
                    listed: false,
                },
            });
        }
        let from = self.uncompared.len().saturating_sub(MAX_COMPARED);
        let some = self.uncompared.split_off(from);
        if some.is_empty() {
            return None;
        }
        let segments = some.iter().map(|&(segment, _)| segment).collect();
        self.state = State::Summarizing(some);
        Some(StoreOp::Summarize { segments })
    }

    /// Sends a request. After too many the session ends, and the last response is ignored.
    fn ask(&mut self, state: State, request: Request) -> QueryAction<A> {
        self.requests += 1;
        self.state = match self.requests < MAX_SESSION_REQUESTS {
            true => state,
            false => State::Done,
        };
        QueryAction::Ask(self.peer.clone(), request)
    }

    /// Restarts the idle timeout if any record was transferred.
    const fn count_transferred(&mut self, records: usize) {
        if records > 0 {
            (self.idle_since, self.is_idle) = (None, false);
        }
    }

    /// The records that come from the peer, until they are stored.
    fn incoming(&self) -> Option<&[u128]> {
        match &self.state {
            State::Fetching(fetching) | State::Fetched(fetching, _) | State::Writing(fetching) => {
                Some(&fetching.asked)
            }
            _ => None,
        }
    }
}

impl Listed {
    const fn new(segment: Segment, marks: Vec<u128>) -> Self {
        Self {
            segment,
            marks,
            offered: 0,
            accepted: 0,
        }
    }

    /// The peer is offered these: they need not be offered again.
    fn offer(&mut self, records: &[Record]) {
        self.offered += records.len();
        let marks = records.iter().map(|record| listed_mark(record.mark(), false));
        self.marks.extend(marks);
        self.marks.sort_unstable();
    }
}

fn count(verdicts: &[Verdict], wanted: Verdict) -> usize {
    verdicts.iter().filter(|&&verdict| verdict == wanted).count()
}

const _: () = assert!(MAX_RECORD_BYTES >= MAX_RECORD, "a FETCH brings at least one");

#[cfg(test)]
mod tests;
