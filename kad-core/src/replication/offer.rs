//! Answers an OFFER: extends the lifetime of the values that this node has, and fetches the others from their holders.
//!
//! ```text
//!   read this node's store ─► it is there: store it with its new expiry ─────────────► Stored, Unchanged
//!                     └─► it is not: FIND_VALUE at a named holder ─► store it
//!                                    └─► no holder has it, or answers ─────────────► Wanted
//! ```

use alloc::vec::Vec;

use crate::lookup::Lookup;
use crate::message::MAX_RECORD_BYTES;
use crate::task::{Hints, InvalidResponse, QueryAction, QueryTask};
use crate::{
    Address, Contact, Duration, FindValue, Found, Key, Kind, NodeId, Record, ReplyId, Response, StoreEntry,
    StoreReply, UnixTime, Verdict, Want,
};

/// Values that are fetched at a time.
const PARALLEL_FETCHES: usize = 3;

/// Bytes of values that wait in memory to be stored together. Exceeded by at most [`PARALLEL_FETCHES`] values.
const MAX_BUFFERED_BYTES: usize = 4 * MAX_RECORD_BYTES;

/// An OFFER that has yet to be answered.
#[derive(Debug)]
pub(crate) struct IncomingOffer<A> {
    /// The peer that offers.
    pub(crate) from: Contact<A>,
    pub(crate) reply_to: ReplyId,
    values: Vec<Value<A>>,
}

/// An offered value.
#[derive(Debug)]
pub(crate) struct Value<A> {
    pub(crate) key: Key,
    pub(crate) expiry: UnixTime,
    /// Holders that were not asked yet.
    pub(crate) holders: Vec<Contact<A>>,
    pub(crate) state: State,
}

/// The state of an offered value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum State {
    Offered,
    /// This node's store is reading it.
    Reading,
    /// This node's store does not have it.
    Missing,
    /// A holder is being asked for it.
    Fetching(NodeId),
    /// It was found, and has the new expiry.
    Found(Record),
    /// This node's store is writing it.
    Storing,
    Done(Verdict),
}

impl<A: Address> IncomingOffer<A> {
    pub(crate) const fn new(from: Contact<A>, reply_to: ReplyId, values: Vec<Value<A>>) -> Self {
        Self {
            from,
            reply_to,
            values,
        }
    }

    /// The key near which the response names contacts.
    pub(crate) fn target(&self) -> Key {
        self.values.first().map_or_else(Key::default, |value| value.key)
    }

    /// One verdict for each value, in order. Values that are not stored yet are wanted.
    pub(crate) fn verdicts(&self) -> Vec<Verdict> {
        let verdict = |value: &Value<A>| match value.state {
            State::Done(verdict) => verdict,
            _ => Verdict::Wanted,
        };
        self.values.iter().map(verdict).collect()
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
            from: Some(self.from.clone()),
        }
    }
}

impl<A: Address> QueryTask<A> for IncomingOffer<A> {
    fn next(&mut self, _: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        let is_at_store = |value: &Value<A>| matches!(value.state, State::Reading | State::Storing);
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
        if let Some(value) = self.values.iter_mut().find(|value| value.state == State::Offered) {
            value.state = State::Reading;
            return QueryAction::Get(question(value.key));
        }
        let fetching = |value: &Value<A>| match value.state {
            State::Fetching(id) => Some(id),
            _ => None,
        };
        // A response without the value does not name its key, so no holder is asked for two at a time.
        let asked: Vec<NodeId> = self.values.iter().filter_map(fetching).collect();
        for value in self
            .values
            .iter_mut()
            .filter(|value| value.state == State::Missing)
        {
            if value.holders.is_empty() {
                value.state = State::Done(Verdict::Wanted);
            } else if asked.len() < PARALLEL_FETCHES
                && let Some(free) = value
                    .holders
                    .iter()
                    .position(|holder| !asked.contains(&holder.id))
            {
                let holder = value.holders.remove(free);
                value.state = State::Fetching(holder.id);
                return QueryAction::Ask(holder, crate::Request::FindValue(question(value.key)));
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
        _: Duration,
    ) -> Result<Hints<A>, InvalidResponse> {
        let Response::Values { found, .. } = response else {
            return Err(InvalidResponse);
        };
        let fetched = State::Fetching(from.id);
        let value = self.values.iter_mut().find(|value| value.state == fetched);
        value.ok_or(InvalidResponse)?.on_found(found);
        Ok(Vec::new().into())
    }

    /// A holder has failed: the next one is asked.
    fn on_failure(&mut self, id: NodeId) -> bool {
        let asked = self
            .values
            .iter_mut()
            .filter(|value| value.state == State::Fetching(id));
        asked.for_each(|value| value.state = State::Missing);
        false
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        if let Some(value) = self.values.iter_mut().find(|value| value.state == State::Reading) {
            return value.on_found(match reply {
                StoreReply::Found { found, .. } => found,
                _ => Vec::new(),
            });
        }
        let mut verdicts = match reply {
            StoreReply::Put(verdicts) => verdicts.into_iter(),
            _ => Vec::new().into_iter(),
        };
        for value in self
            .values
            .iter_mut()
            .filter(|value| value.state == State::Storing)
        {
            value.state = State::Done(verdicts.next().unwrap_or(Verdict::Failed));
        }
    }
}

impl<A> Value<A> {
    fn on_found(&mut self, found: Vec<Found>) {
        self.state = match found.into_iter().next() {
            Some(Found::Record(record)) => State::Found(record.renewed(self.expiry)),
            _ => State::Missing,
        };
    }
}

const fn question(key: Key) -> FindValue {
    FindValue {
        key,
        kind: Kind::Immutable,
        min_seq: 0,
        after: None,
        want: Want::Record,
    }
}
