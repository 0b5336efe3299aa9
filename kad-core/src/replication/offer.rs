//! Answers an OFFER, in which a publisher sends the keys of immutable values instead of their
//! bytes.
//!
//! This node extends the TTL of the values that it already has, and fetches the rest from the
//! holders that the offer names. It answers `Wanted` for any value that it could not get, so that
//! the publisher can name a holder or send the bytes (`replicas.rs`).
//!
//! ```text
//!   extend all locally stored values ──────► it is there ───────────────────────────────────► Stored, Unchanged
//!                                       └─► it is not: FIND_VALUE at a named holder ─► store it
//!                                                      └─► no holder sends it ──────────────► Wanted
//! ```

use alloc::vec::Vec;

use crate::limits::source::Source;
use crate::lookup::Lookup;
use crate::protocol::message::{Found, MAX_RECORD_BYTES, Request, Response, StoreEntry, Want};
use crate::task::{InvalidResponse, LookupUpdate, QueryAction, QueryTask, record_query};
use crate::{
    Address, Contact, Key, Kind, NodeId, Record, ReplyId, StoreOp, StoreReply, UnixTime, Verdict,
};

/// Values that are fetched at a time.
const PARALLEL_FETCHES: usize = 3;

/// Bytes of values that wait in memory to be stored together. Exceeded by at most
/// [`PARALLEL_FETCHES`] values.
const MAX_BUFFERED_BYTES: usize = MAX_RECORD_BYTES;

/// An OFFER that has yet to be answered.
#[derive(Debug)]
pub(crate) struct IncomingOffer<A> {
    /// The peer that offers.
    pub(crate) from: Contact<A>,
    pub(crate) reply_to: ReplyId,
    pub(crate) values: Vec<OfferedValue<A>>,
}

#[derive(Debug)]
pub(crate) struct OfferedValue<A> {
    pub(crate) key: Key,
    expiry: UnixTime,
    /// Holders that were not asked yet.
    holders: Vec<Contact<A>>,
    state: State,
}

/// The state of an offered value.
#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Offered,
    /// The local store is extending its TTL.
    Extending,
    /// The local store does not have it.
    Missing,
    /// A holder is being asked for it.
    Fetching(NodeId),
    /// It was found, and has the new expiry.
    Found(Record),
    /// The local store is writing it.
    Storing,
    Done(Verdict),
}

impl<A: Address> IncomingOffer<A> {
    /// One verdict for each value, in order. Values that are not stored yet are wanted.
    pub(crate) fn verdicts(&self) -> Vec<Verdict> {
        let verdict = |value: &OfferedValue<A>| match value.state {
            State::Done(verdict) => verdict,
            _ => Verdict::Wanted,
        };
        self.values.iter().map(verdict).collect()
    }

    fn in_state(&mut self, state: State) -> impl Iterator<Item = &mut OfferedValue<A>> {
        self.values
            .iter_mut()
            .filter(move |value| value.state == state)
    }

    fn store_found(&mut self) -> QueryAction<A> {
        let mut entries = Vec::new();
        for value in &mut self.values {
            match core::mem::replace(&mut value.state, State::Storing) {
                State::Found(record) => entries.push(StoreEntry::from(record)),
                other => value.state = other,
            }
        }
        QueryAction::PutOthers {
            entries,
            source: Source::of(&self.from),
        }
    }
}

impl<A: Address> QueryTask<A> for IncomingOffer<A> {
    fn next(&mut self, _: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        let is_at_store =
            |value: &OfferedValue<A>| matches!(value.state, State::Extending | State::Storing);
        if self.values.iter().any(is_at_store) {
            return QueryAction::Wait;
        }

        let ready = self.values.iter().filter_map(|value| match &value.state {
            State::Found(record) => Some(record.as_bytes().len()),
            _ => None,
        });
        let ready: usize = ready.sum();
        if ready >= MAX_BUFFERED_BYTES {
            return self.store_found();
        }

        // Try to extend the TTL of all values first. The store's reply shows which are missing.
        let mut values = Vec::new();
        for value in self.in_state(State::Offered) {
            value.state = State::Extending;
            values.push((value.key, value.expiry));
        }
        if !values.is_empty() {
            let source = Source::of(&self.from);
            return QueryAction::Store(StoreOp::ExtendTtl { values, source });
        }

        let fetching = |value: &OfferedValue<A>| match value.state {
            State::Fetching(id) => Some(id),
            _ => None,
        };
        // Fetch the missing values, one per holder at a time. A "not found" response does not name
        // its key, so concurrent requests to one holder could not be told apart.
        let asked: Vec<NodeId> = self.values.iter().filter_map(fetching).collect();
        let publisher = self.from.id;
        let is_free = |holder: &Contact<A>| !asked.contains(&holder.id);
        for value in self.in_state(State::Missing) {
            if value.holders.is_empty() {
                value.state = State::Done(Verdict::Wanted);
            } else if asked.len() < PARALLEL_FETCHES
                && let Some(free) = value.holders.iter().position(is_free)
            {
                let holder = value.holders.remove(free);
                value.state = State::Fetching(holder.id);
                let mut query = record_query(value.key, Kind::Immutable);
                // A fetch from a third party is subject to that holder's forwarding limit. A
                // publisher that names itself as the holder has asked for the traffic, so no limit
                // is needed.
                if holder.id != publisher {
                    query.want = Want::Replica;
                }
                return QueryAction::Ask(holder, Request::FindValue(query));
            }
        }

        match (asked.is_empty(), ready) {
            (false, _) => QueryAction::Wait,
            (true, 0) => QueryAction::Finish,
            (true, _) => self.store_found(),
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        let Response::Values { found, .. } = response else {
            return Err(InvalidResponse);
        };
        let record = match found.into_iter().next() {
            Some(Found::Record(record)) => Some(record),
            _ => None,
        };

        let value = self.in_state(State::Fetching(from.id)).next();
        let value = value.ok_or(InvalidResponse)?;
        // Reject any record other than the offered value, because only the offered key has passed
        // admission.
        let is_other =
            |record: &Record| record.key() != value.key || record.kind() != Kind::Immutable;
        if record.as_ref().is_some_and(is_other) {
            return Err(InvalidResponse);
        }

        value.on_result(record);
        Ok(Vec::new().into())
    }

    /// Marks the value that the failed holder was asked for as missing, so that the next holder is
    /// tried.
    fn on_failure(&mut self, id: NodeId) -> bool {
        for value in self.in_state(State::Fetching(id)) {
            value.state = State::Missing;
        }
        false
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        for (value, verdict) in self.in_state(State::Extending).zip(reply.verdicts()) {
            value.state = match verdict {
                Verdict::Wanted => State::Missing,
                verdict => State::Done(verdict),
            };
        }

        for (value, verdict) in self.in_state(State::Storing).zip(reply.verdicts()) {
            value.state = State::Done(verdict);
        }
    }
}

impl<A> OfferedValue<A> {
    /// With a `refusal`, the value is neither read nor fetched.
    pub(crate) fn new(
        key: Key,
        expiry: UnixTime,
        holders: Vec<Contact<A>>,
        refusal: Option<Verdict>,
    ) -> Self {
        let state = refusal.map_or(State::Offered, State::Done);
        Self {
            key,
            expiry,
            holders,
            state,
        }
    }

    fn on_result(&mut self, record: Option<Record>) {
        self.state = record.map_or(State::Missing, |record| {
            State::Found(record.with_expiry(self.expiry))
        });
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::protocol::Coverage;
    use crate::{NetworkId, Parameters, Rules};

    #[test]
    fn a_holder_cannot_substitute_another_record_for_the_offered_one() {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let now = UnixTime::from_secs(100);
        let expiry = UnixTime::from_secs(200);
        let other = Record::immutable(b"other", expiry, &rules, now).expect("a small value");
        let holder = Contact::new(NodeId::default(), 1_u32);
        let mut task = IncomingOffer {
            from: holder,
            reply_to: ReplyId(0),
            values: vec![OfferedValue::new(
                Key::default(),
                expiry,
                vec![holder],
                None,
            )],
        };
        assert!(matches!(task.next(None, true), QueryAction::Store(_)));
        task.on_store_reply(StoreReply::Put(vec![Verdict::Wanted]));
        assert!(matches!(task.next(None, true), QueryAction::Ask(..)));
        let response = Response::Values {
            coverage: Coverage::Full,
            found: vec![Found::Record(other)],
            next: None,
            closer: Vec::new(),
            responder: None,
        };
        assert!(task.on_response(&holder, response).is_err());
        task.on_failure(holder.id);
        assert!(matches!(task.next(None, true), QueryAction::Finish));
        assert_eq!(task.verdicts(), [Verdict::Wanted]);
    }
}
