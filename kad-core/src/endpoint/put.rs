//! A put: its options, its steps, and when it succeeds.
//!
//! A compare-and-swap reads before it writes, because holders accept a write that expects a later
//! version than they have. It also reads afterwards, because a concurrent writer may have reached
//! other holders.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::slice;

use crate::query::outcome::{self, Votes};
use crate::record::{MIN_REPUBLISH_TTL, Slot, is_republishable, precedence};
use crate::{
    Command, Contact, Keypair, Kind, QueryError, Read, Record, RecordError, Rules, UnixTime,
    Verdict,
};

/// Options of [`Endpoint::put`](super::Endpoint::put). By default a put has no condition, and its
/// record expires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[must_use]
pub struct PutOptions {
    republish: bool,
    expected: Option<u64>,
}

impl PutOptions {
    /// Whether this node keeps a replica and republishes it, until the lease is
    /// [ended](super::Endpoint::store_mut). The record must live for at least 10 s.
    ///
    /// Immutable values, records signed with the key of this node, and records whose
    /// [type](crate::RecordType::republish) returns fresh values are republished before they
    /// expire. A put of another record fails with [`PutError::NotRepublishable`]. A tombstone is
    /// always leased, so that it replaces a leased version. A new version of a leased record stays
    /// leased, also without this option.
    pub const fn republish(self, republish: bool) -> Self {
        Self { republish, ..self }
    }

    /// Compare-and-swap: writes a signed record only if `version` is its newest version; 0 if there
    /// is no version.
    ///
    /// The put succeeds if three quarters of the holders that answer store it, and no holder has a
    /// newer version afterwards. That detects concurrent writers that reach the same holders, but
    /// elects no winner: all writers may get [`PutError::Conflict`], and the value of such a writer
    /// may prevail. Repeating a successful put is a conflict too.
    pub const fn expected(self, version: u64) -> Self {
        Self {
            expected: Some(version),
            ..self
        }
    }
}

/// A successful put: a majority of the replica set has the record, and at least one is on a peer.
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
/// record, and it may still spread. A record that was not leased before is not republished then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PutError {
    /// The record breaks the rules of this network: for example, it is too large or has expired.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A leased record would expire before it is republished.
    #[error("a republished record needs a TTL of at least {} s", MIN_REPUBLISH_TTL.as_secs())]
    TtlTooShort,
    /// This node could not republish the record, because another key has signed it, or its type
    /// returns no fresh value.
    #[error("this node cannot republish the record; put it without a lease")]
    NotRepublishable,
    /// The record of a compare-and-swap cannot follow the expected version.
    #[error(
        "compare-and-swap needs a signed record with a later version than the expected version"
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
    /// An endpoint is limited to 1 write/s per key, with a burst of 14. As the
    /// error of an event, it means that holders have refused the version because of other writers.
    #[error("rate limit exceeded: 1 write/s per key")]
    RateLimited,
    /// This endpoint is still writing the same key-value pair.
    #[error("an earlier write of this key has not ended; wait for its event")]
    InProgress,
    /// The store of this node has refused the leased replica with this verdict.
    #[error("the local store did not lease the record: {0:?}")]
    NotLeased(Verdict),
    /// Too many nodes are full, failing or unreachable.
    #[error("quorum not met: {replicas} of {needed} acknowledgements")]
    TooFewReplicas {
        /// The replicas that count.
        replicas: usize,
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
        if options.republish
            && record.end()
                < record.issued().map_or(now, |issued| issued.min(now)) + MIN_REPUBLISH_TTL
        {
            return Err(PutError::TtlTooShort);
        }
        if options.republish && !is_republishable(&record, slice::from_ref(signer), rules, now) {
            return Err(PutError::NotRepublishable);
        }
        let put = Self {
            record,
            options,
            written: None,
        };
        let command = match options.expected {
            None => put.write(),
            Some(version)
                if put.record.kind() == Kind::Signed && put.record.version() > version =>
            {
                put.read()
            }
            Some(_) => return Err(PutError::NotASuccessor),
        };
        Ok((put, command))
    }

    pub(super) fn slot(&self) -> Slot {
        self.record.slot()
    }

    /// Whether the record is to be republished.
    pub(super) fn republishes(&self) -> bool {
        self.options.republish && !self.record.is_tombstone()
    }

    pub(super) fn on_read(
        mut self,
        result: Result<outcome::Found<A>, QueryError>,
    ) -> Result<Step<A>, PutError> {
        let newest = result?.records.pop();
        let current = newest.as_ref().map_or(0, |newest| newest.version());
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
        match outcome.leased {
            Some(Verdict::Stale { current } | Verdict::Conflict { current }) => {
                return Err(PutError::Conflict { current });
            }
            Some(verdict) if !verdict.is_acknowledgement() => {
                return Err(PutError::NotLeased(verdict));
            }
            _ => {}
        }
        let too_few = |replicas, needed| match votes.reported_version {
            Some(current) => PutError::Conflict { current },
            None => PutError::TooFewReplicas { replicas, needed },
        };
        // A node that is cut off wants only its own replica, which no peer can read.
        if outcome.holders.is_empty() {
            return Err(too_few(0, 1));
        }
        if !outcome.is_success() {
            return Err(too_few(outcome.counted, outcome.replication_factor / 2 + 1));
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
            kind: Kind::Signed,
            read: Read::Quorum(usize::MAX),
        }
    }

    fn write(&self) -> Command<A> {
        Command::Store {
            record: self.record.clone(),
            expected: self.options.expected,
            republish: self.options.republish || self.record.is_tombstone(),
            quorum: usize::MAX,
        }
    }
}
