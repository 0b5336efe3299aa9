//! The steps of a read.
//!
//! Holders change, so a quorum may have an older version than an earlier quorum. A read therefore
//! compares its result with the newest version that this node has seen, and never goes back.

use alloc::boxed::Box;

use super::{Action, Context, Reply, Step};
use crate::clocks::Agreement;
use crate::driver::input::Approval;
use crate::driver::output::Check;
use crate::query::outcome::Found;
use crate::quorum::Reason;
use crate::record::Slot;
use crate::{Key, Kind, NetworkKind, QueryError, Read, Record, StoreOp, StoreReply, UnixTime};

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
    /// A pair that has ended by this node's clock, while the clocks of peers are read.
    ended: Option<Box<Found<A>>>,
}

type GetStep<A> = Step<Result<Found<A>, QueryError>>;

impl<A> Get<A> {
    pub(crate) const fn new(search: Search) -> Self {
        Self {
            search,
            checking: None,
            ended: None,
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
            // A cluster may have dropped the tombstone that has replaced the cached version.
            Some(cached) if held.is_none() && is_pair_of_cluster(&cached, cx) => {
                cx.versions.forget(cached.slot());
                Step::Done(Ok(found))
            }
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

    /// Like [`advance`](Self::advance), with the result for the application.
    pub(crate) fn advance_for_application(
        &mut self,
        reply: Reply<A>,
        cx: &mut Context<'_>,
    ) -> GetStep<A> {
        let has_asked = self.ended.is_some();
        let found = match self.ended.take() {
            Some(found) => *found,
            None => match self.advance(reply, cx) {
                Step::Done(Ok(found)) => found,
                step => return step,
            },
        };

        // Holders keep a pair after its end, so only their clocks confirm that it has ended.
        if let Some(pair) = found.records.first()
            && pair.kind() == Kind::KeyValue
            && !pair.is_tombstone()
            && !pair.is_live(cx.now.unix)
            && cx.contacts > 0
        {
            match cx.clocks.agreement(cx.now, |time| !pair.is_live(time)) {
                Agreement::Agreed => {}
                Agreement::Unknown if has_asked => {}
                Agreement::Disagreed if has_asked => {
                    return Step::Done(Err(QueryError::WrongClock));
                }
                _ => {
                    self.ended = Some(Box::new(found));
                    return Step::Do(Action::ReadClocks);
                }
            }
        }
        Step::Done(self.conclude(found, cx.now.unix))
    }

    /// Without a quorum, neither an empty result nor a deletion shows that the key has no value.
    /// If answers were discarded for their dates, the result is known to be outdated.
    fn conclude(&self, found: Found<A>, now: UnixTime) -> Result<Found<A>, QueryError> {
        let has_found = match (self.search.read, self.search.kind) {
            (Read::CountReplicas, _) => !found.holders.is_empty(),
            (_, Kind::Immutable) => !found.records.is_empty(),
            _ => found.records.iter().any(|record| record.is_live(now)),
        };
        match found.shortfall {
            Some(shortfall) if !has_found || shortfall.is_caused_by(Reason::Clock) => {
                Err(QueryError::QuorumNotMet(shortfall))
            }
            _ => Ok(found),
        }
    }
}

fn is_pair_of_cluster(record: &Record, cx: &Context<'_>) -> bool {
    let is_in_cluster = cx.config.network_kind == NetworkKind::Cluster;
    record.kind() == Kind::KeyValue && (is_in_cluster || record.expiry() == UnixTime::NEVER)
}
