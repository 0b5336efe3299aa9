//! The state machine of a get.
//!
//! A get runs a query and compares the result with the newest version that this node has seen
//! (`version_cache.rs`). The holders of a key change over time, so a quorum can return an older
//! version than an earlier quorum did. In that case the get returns the cached version, which keeps
//! reads monotonic, and has that version stored again.
//!
//! A quorum of a cluster has each acknowledged write, so there a confirmed result overrules the cache:
//! the cluster was restored from a backup, or has dropped a tombstone. If too few voters have the newest
//! version, the get first writes it back to a quorum, so that no later read returns an older version.

use alloc::boxed::Box;

use super::{Action, Context, Reply, Step};
use crate::clocks::Agreement;
use crate::interface::input::Approval;
use crate::interface::outcome::Found;
use crate::interface::output::Check;
use crate::quorum::{Reason, ReplicaCount, Wait, WriteGoal};
use crate::record::{Slot, breaks_condition, precedence};
use crate::replication::{Write, WriteOptions};
use crate::{Key, Kind, QueryError, Read, Record, StoreOp, StoreReply, UnixTime};

/// The query of a [`Command::Get`](crate::Command::Get).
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
    /// Whether the caller takes records that no quorum has confirmed.
    allow_stale: bool,
    /// The query result and a newer cached version, kept while the driver validates that version.
    checking: Option<(Found<A>, Record)>,
    /// A result whose version is being written back.
    spreading: Option<Box<Found<A>>>,
    /// A result whose pair has reached the end of its TTL according to the local clock, kept while
    /// the clocks of peers are read.
    ended: Option<Box<Found<A>>>,
}

type GetStep<A> = Step<Result<Found<A>, QueryError>>;

impl<A> Get<A> {
    pub(crate) const fn new(search: Search, allow_stale: bool) -> Self {
        Self {
            search,
            allow_stale,
            checking: None,
            spreading: None,
            ended: None,
        }
    }

    /// Advances the read with the reply to its previous action. A missed quorum is not an error
    /// here, even if nothing was found.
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

    /// Compares the result of the query with the version cache.
    fn on_found(&mut self, found: Found<A>, cx: &mut Context<'_>) -> GetStep<A> {
        let Search {
            key,
            kind,
            read,
            quorum,
        } = self.search;
        if !kind.has_one_version() || read == Read::CountReplicas {
            return Step::Done(Ok(found));
        }

        let slot = Slot::new(key, kind);
        let is_decisive = cx.config.policy().has_roster
            && found.is_confirmed()
            && quorum.is_none()
            && !matches!(read, Read::First | Read::Large);
        let held = found.records.first();
        let cached = cx.versions.newest(slot, None, cx.now.unix);
        let is_held = |record: &Record| held.is_some_and(|held| precedence(held, record).is_eq());
        let is_lost = is_decisive
            && !cached.as_ref().is_some_and(is_held)
            && !cx.versions.is_spreading(slot, cx.now.monotonic);
        let is_overruled = found.is_confirmed()
            && (held.zip(cached.as_ref())).is_some_and(|(held, swap)| breaks_condition(held, swap));
        if is_lost || is_overruled {
            cx.versions.forget(slot);
        }
        if let Some(held) = held {
            cx.versions.observe(held, found.is_spreading, cx.now);
        }

        match cx.versions.newest(slot, None, cx.now.unix) {
            // The holders have nothing. The pair may have been deleted and its tombstone dropped
            // since, so returning the cached version could resurrect it.
            Some(cached) if held.is_none() && may_be_dropped(&cached, cx) => {
                cx.versions.forget(slot);
                Step::Done(Ok(found))
            }
            // The cached version is newer. Validate it again before returning it, because the
            // driver may no longer accept it.
            Some(cached) if !is_held(&cached) => {
                self.checking = Some((found, cached.clone()));
                Step::Do(Action::Store(StoreOp::Check {
                    record: cached,
                    purpose: Check::Read,
                }))
            }
            _ => Step::Done(Ok(found)),
        }
    }

    /// Returns the cached version if the driver still accepts it, and the holders' version if the
    /// driver refuses it.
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
                // The voters of a cluster repair each other, and a reader must not undo a restore.
                if !cx.config.policy().has_roster
                    && cx.versions.try_start_repair(slot, cx.now.monotonic)
                {
                    cx.restore = Some(cached.clone());
                }
                found.records = alloc::vec![cached];
            }
        }
        Ok(found)
    }

    /// Like [`advance`](Self::advance), but for a get that the application started. Also fails if a
    /// wrong clock or a missed quorum would make the result misleading.
    pub(crate) fn advance_for_application(
        &mut self,
        reply: Reply<A>,
        cx: &mut Context<'_>,
    ) -> GetStep<A> {
        let has_asked = self.ended.is_some();
        let found = match (self.ended.take(), self.spreading.take(), reply) {
            (Some(found), ..) => *found,
            (_, Some(found), Reply::Sent(result)) => match result {
                Ok(stored) => after_write_back(*found, &stored.count),
                Err(error) => return Step::Done(Err(error)),
            },
            (_, _, reply) => match self.advance(reply, cx) {
                Step::Done(Ok(found)) if let Some(write) = self.write_back(&found) => {
                    self.spreading = Some(Box::new(found));
                    return Step::Do(Action::Send(write));
                }
                Step::Done(Ok(found)) => found,
                step => return step,
            },
        };

        // Holders keep serving a version after its TTL has ended, so a local clock that is ahead would
        // make a live pair look absent. Check with the clocks of peers first.
        if let Some(pair) = found.records.first()
            && pair.kind().has_one_version()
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

    /// The write that brings the version of a confirmed read to a quorum, if it may not be there yet.
    fn write_back(&self, found: &Found<A>) -> Option<Write> {
        let is_default = self.search.read == Read::Quorum && self.search.quorum.is_none();
        let is_needed = is_default && found.is_spreading && found.is_confirmed();
        let record = found.records.first();
        let record = record.filter(|record| is_needed && record.kind().has_one_version())?;

        Some(Write {
            record: record.clone(),
            expected: None,
            options: WriteOptions {
                republish: false,
                goal: WriteGoal::new(Wait::Quorum),
                quorum: None,
            },
            client: None,
            keep: None,
            hidden: None,
        })
    }

    /// Turns a missed quorum into an error, unless the caller allows a stale value and there is one.
    ///
    /// Without a quorum, neither an empty result nor a tombstone proves that the key has no value.
    /// Answers that were discarded for their timestamps may have had a newer version.
    fn conclude(&self, found: Found<A>, now: UnixTime) -> Result<Found<A>, QueryError> {
        let has_found = match (self.search.read, self.search.kind) {
            (Read::CountReplicas, _) => !found.holders.is_empty(),
            (_, Kind::Immutable) => !found.records.is_empty(),
            _ => found.records.iter().any(|record| record.is_live(now)),
        };
        let is_usable = has_found && self.allow_stale;
        match found.shortfall {
            Some(shortfall) if !is_usable || shortfall.is_caused_by(Reason::Clock) => {
                Err(QueryError::QuorumNotMet(shortfall))
            }
            _ => Ok(found),
        }
    }
}

/// A read is not confirmed if its write-back could not reach a quorum. Holders that refuse the version, as
/// full holders do, must not make it unreadable.
fn after_write_back<A>(mut found: Found<A>, count: &ReplicaCount) -> Found<A> {
    if count.unreachable > 0 && count.newer == 0 && count.full == 0 {
        found.shortfall = count.check(None).err();
    }
    found
}

/// Whether the holders may have forgotten the deletion of a record before the record would expire.
fn may_be_dropped(record: &Record, cx: &Context<'_>) -> bool {
    let is_trusted = cx.config.policy().trusts_peers;
    record.kind() == Kind::KeyValue && (is_trusted || record.expiry() == UnixTime::NEVER)
}
