//! A put: its options, its steps, and when it succeeds.
//!
//! A compare-and-swap reads before it writes, because holders accept a write that expects a later
//! version than they have. It also reads afterwards, because a concurrent writer may have reached
//! other holders.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::slice;

use crate::query::outcome::{self, Votes};
use crate::record::{MIN_PINNED_LIFETIME, Slot, is_renewable, precedence};
use crate::{
    Command, Contact, Keypair, Kind, QueryError, Read, Record, RecordError, Rules, UnixTime,
    Verdict,
};

/// Options of [`Endpoint::put`](super::Endpoint::put). By default a put has no condition, and its
/// record expires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct PutOptions {
    pin: bool,
    expected: Option<u64>,
}

impl PutOptions {
    /// Whether this node keeps a copy and republishes it, until the pin is
    /// [ended](super::Endpoint::store_mut). The record must live for at least 10 s.
    ///
    /// Immutable values, records signed with the key of this node, and records whose
    /// [type](crate::RecordType::renew) returns fresh values are renewed before they expire. A put
    /// of another record fails with [`PutError::NotRenewable`]. A tombstone is always pinned, so that it replaces a
    /// pinned version. A new version of a pinned record stays pinned, also without this option.
    pub const fn pin(self, pin: bool) -> Self {
        Self { pin, ..self }
    }

    /// Compare-and-swap: writes a mutable record only if `seq` is its newest version; 0 if there is
    /// no version.
    ///
    /// The put succeeds if three quarters of the holders that answer store it, and no holder has a
    /// newer version afterwards. That detects concurrent writers that reach the same holders, but
    /// elects no winner: all writers may get [`PutError::Conflict`], and the value of such a writer
    /// may prevail. Repeating a successful put is a conflict too.
    pub const fn expected(self, seq: u64) -> Self {
        Self {
            expected: Some(seq),
            ..self
        }
    }
}

/// A successful put: more than half of the wanted replicas exist, and at least one is on a peer.
/// Without a peer every put fails, although this node may keep the record.
///
/// A put wants k replicas, or a replica on each node that answers and has space if there are fewer
/// such nodes. Check [`holders`](Self::holders) if you need a certain number.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored<A> {
    /// The peers that have acknowledged the record.
    pub holders: Vec<Contact<A>>,
    /// Whether this node is among the closest nodes, and has a replica too.
    pub local: bool,
}

/// Why a put failed. After an error in [`Event::Put`](super::Event::Put), some nodes may have the
/// record, and it may still spread. A record that was not pinned before is not renewed then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PutError {
    /// The record breaks the rules of this network: for example, it is too large or has expired.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A pinned record would expire before it is renewed.
    #[error("a pinned record must live for at least {} s", MIN_PINNED_LIFETIME.as_secs())]
    LifetimeTooShort,
    /// This node could not renew the record, because another key has signed it, or its type returns
    /// no fresh value.
    #[error("this node cannot renew the record; put it without a pin")]
    NotRenewable,
    /// The record of a compare-and-swap cannot follow the expected version.
    #[error(
        "compare-and-swap needs a mutable record with a later version than the expected version"
    )]
    NotASuccessor,
    /// A lookup failed.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// There is a newer version, another version than expected, or another value with the same
    /// version.
    #[error("conflict with version {current}; read the record again")]
    Conflict {
        /// The version that holders report; 0 if they have no version.
        current: u64,
    },
    /// An endpoint writes 14 versions of a record at once, and then one version a second. As the
    /// error of an event, it means that holders have refused the version because of other writers.
    #[error("the record is written too often; try again in a second")]
    RateLimited,
    /// This endpoint is still writing the same key-value pair.
    #[error("an earlier write of this key has not ended; wait for its event")]
    InProgress,
    /// The store of this node has refused the pinned copy with this verdict.
    #[error("the local store did not pin the record: {0:?}")]
    NotPinned(Verdict),
    /// Too many nodes are full, failing or unreachable.
    #[error("quorum not met: {copies} of {needed} acknowledgements")]
    TooFewCopies {
        /// The replicas that count.
        copies: usize,
        /// The replicas that a success needs.
        needed: usize,
    },
}

/// A running put.
#[derive(Debug)]
pub(super) struct Put<A> {
    record: Record,
    options: PutOptions,
    /// The result of the write, while a compare-and-swap reads for the second time.
    written: Option<Stored<A>>,
}

/// How a put continues.
pub(super) enum Step<A> {
    Query(Box<Put<A>>, Command<A>),
    Done(Stored<A>),
}

impl<A> Put<A> {
    /// Validates a put, and returns it with its first query.
    pub(super) fn start(
        record: Record,
        options: PutOptions,
        signer: &Keypair,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<(Self, Command<A>), PutError> {
        // The record may have been created with other rules.
        Record::verify(record.as_raw().clone(), rules, now)?;
        if options.pin
            && record.end()
                < record.issued().map_or(now, |issued| issued.min(now)) + MIN_PINNED_LIFETIME
        {
            return Err(PutError::LifetimeTooShort);
        }
        if options.pin && !is_renewable(&record, slice::from_ref(signer), rules, now) {
            return Err(PutError::NotRenewable);
        }
        let put = Self {
            record,
            options,
            written: None,
        };
        let command = match options.expected {
            None => put.write(),
            Some(seq) if put.record.kind() == Kind::Mutable && put.record.seq() > seq => put.read(),
            Some(_) => return Err(PutError::NotASuccessor),
        };
        Ok((put, command))
    }

    pub(super) fn slot(&self) -> Slot {
        self.record.slot()
    }

    /// Whether the record is to be renewed.
    pub(super) fn renews(&self) -> bool {
        self.options.pin && !self.record.is_tombstone()
    }

    pub(super) fn on_read(
        mut self,
        result: Result<outcome::Found<A>, QueryError>,
    ) -> Result<Step<A>, PutError> {
        let newest = result?.records.pop();
        let current = newest.as_ref().map_or(0, |newest| newest.seq());
        let is_superseded = newest.is_some_and(|newest| precedence(&self.record, &newest).is_lt());
        match self.written.take() {
            None if self.options.expected == Some(current) => Ok(self.continue_with(Self::write)),
            Some(stored) if !is_superseded => Ok(Step::Done(stored)),
            _ => Err(PutError::Conflict { current }),
        }
    }

    pub(super) fn on_written(
        mut self,
        result: Result<outcome::Stored<A>, QueryError>,
    ) -> Result<Step<A>, PutError> {
        let stored = self.check(result?)?;
        if self.options.expected.is_none() {
            return Ok(Step::Done(stored));
        }
        self.written = Some(stored);
        Ok(self.continue_with(Self::read))
    }

    fn check(&self, outcome: outcome::Stored<A>) -> Result<Stored<A>, PutError> {
        let votes = Votes::of(&outcome);
        if let Some(current) = votes.outvoted_by() {
            return Err(PutError::Conflict { current });
        }
        if votes.is_rate_limited() {
            return Err(PutError::RateLimited);
        }
        match outcome.pinned {
            Some(Verdict::Stale { current } | Verdict::Conflict { current }) => {
                return Err(PutError::Conflict { current });
            }
            Some(verdict) if !verdict.is_acknowledgement() => {
                return Err(PutError::NotPinned(verdict));
            }
            _ => {}
        }
        let too_few = |copies, needed| match votes.reported_version {
            Some(current) => PutError::Conflict { current },
            None => PutError::TooFewCopies { copies, needed },
        };
        // A node that is cut off wants only its own replica, which no peer can read.
        if outcome.holders.is_empty() {
            return Err(too_few(0, 1));
        }
        if !outcome.is_success() {
            return Err(too_few(outcome.counted, outcome.wanted / 2 + 1));
        }
        if self.options.expected.is_some() && votes.acknowledged < votes.swap_quorum() {
            return Err(too_few(votes.acknowledged, votes.swap_quorum()));
        }
        Ok(Stored {
            holders: outcome.holders,
            local: outcome.local,
        })
    }

    fn continue_with(self, query: fn(&Self) -> Command<A>) -> Step<A> {
        let command = query(&self);
        Step::Query(Box::new(self), command)
    }

    /// Any holder may have a concurrent version, so the read asks all holders.
    const fn read(&self) -> Command<A> {
        Command::FindValue {
            key: self.record.key(),
            kind: Kind::Mutable,
            read: Read::Quorum(usize::MAX),
        }
    }

    fn write(&self) -> Command<A> {
        Command::Store {
            record: self.record.clone(),
            expected: self.options.expected,
            pin: self.options.pin || self.record.is_tombstone(),
            quorum: usize::MAX,
        }
    }
}
