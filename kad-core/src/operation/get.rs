//! The steps of a read.
//!
//! Holders change, so a quorum may have an older version than an earlier quorum. A read therefore
//! compares its result with the newest version that this node has seen, and never goes back.

use super::{Action, Context, Reply, Step};
use crate::driver::input::Approval;
use crate::driver::output::Check;
use crate::query::outcome::Found;
use crate::record::Slot;
use crate::{Key, Kind, QueryError, Read, Record, StoreOp, StoreReply};

/// The fields of [`Command::Get`](crate::Command::Get).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Search {
    pub(crate) key: Key,
    pub(crate) kind: Kind,
    pub(crate) read: Read,
    pub(crate) quorum: Option<usize>,
}

/// A running read.
#[derive(Debug)]
pub(crate) struct Get<A> {
    pub(crate) search: Search,
    /// The result of the query and a newer cached version, while the driver checks that version.
    checking: Option<(Found<A>, Record)>,
}

type GetStep<A> = Step<Result<Found<A>, QueryError>>;

impl<A> Get<A> {
    pub(crate) const fn new(search: Search) -> Self {
        Self {
            search,
            checking: None,
        }
    }

    /// Takes the reply to the previous step. The result may be unconfirmed and empty.
    pub(crate) fn advance(&mut self, reply: Reply<A>, cx: &mut Context<'_>) -> GetStep<A> {
        match (reply, self.checking.take()) {
            (Reply::Ready, _) => Step::Do(Action::Find(self.search)),
            (Reply::Found(Ok(found)), _) => self.on_found(found, cx),
            (Reply::Found(Err(error)), _) => Step::Done(Err(error)),
            (Reply::Store(reply), Some((found, cached))) => {
                Step::Done(Self::on_checked(&reply, found, cached, cx))
            }
            (Reply::Store(_) | Reply::Sent(_), _) => unreachable!("each action has its own reply"),
        }
    }

    fn on_found(&mut self, found: Found<A>, cx: &mut Context<'_>) -> GetStep<A> {
        let Search {
            key, kind, read, ..
        } = self.search;
        if !kind.has_one_version() || read == Read::CountReplicas {
            return Step::Done(Ok(found));
        }

        let held = found.records.first();
        match cx
            .versions
            .newest(Slot::new(key, kind), held.cloned(), cx.now.unix)
        {
            // The driver may no longer accept a version that it has accepted before.
            Some(cached) if Some(&cached) != held => {
                self.checking = Some((found, cached.clone()));
                Step::Do(Action::Store(StoreOp::Check {
                    record: cached,
                    purpose: Check::Read,
                }))
            }
            _ => Step::Done(Ok(found)),
        }
    }

    fn on_checked(
        reply: &StoreReply,
        mut found: Found<A>,
        cached: Record,
        cx: &mut Context<'_>,
    ) -> Result<Found<A>, QueryError> {
        let slot = cached.slot();
        match reply {
            StoreReply::Checked(Approval::Postponed) => return Err(QueryError::Undecided),
            StoreReply::Checked(Approval::Refused(_)) => {
                cx.versions.forget(slot);
                cx.versions
                    .newest(slot, found.records.first().cloned(), cx.now.unix);
            }
            _ => {
                if cx.versions.try_start_repair(slot, cx.now.monotonic) {
                    cx.restore = Some(cached.clone());
                }
                found.records = alloc::vec![cached];
            }
        }
        Ok(found)
    }

    /// The result for the application. Without a quorum, neither an empty result nor a deletion
    /// shows that the key has no value.
    pub(crate) fn conclude(
        &self,
        found: Found<A>,
        cx: &Context<'_>,
    ) -> Result<Found<A>, QueryError> {
        // Holders keep a pair after its end, so only their clocks show that it has not ended yet.
        let now = cx.now.unix;
        let ends_only_here = |record: &Record| {
            let peers_time = || cx.clocks.time_of_peers(cx.now, cx.contacts);
            record.kind() == Kind::KeyValue && !record.is_live(now) && record.is_live(peers_time())
        };
        if found.records.iter().any(ends_only_here) {
            return Err(QueryError::WrongClock);
        }

        let has_found = match (self.search.read, self.search.kind) {
            (Read::CountReplicas, _) => !found.holders.is_empty(),
            (_, Kind::Immutable) => !found.records.is_empty(),
            _ => found.records.iter().any(|record| record.is_live(now)),
        };
        match found.shortfall {
            Some(shortfall) if !has_found => Err(QueryError::QuorumNotMet(shortfall)),
            _ => Ok(found),
        }
    }
}
