//! The state machine of a put.
//!
//! [`Put::advance`] takes the reply to one action and returns the next action. This file has the order
//! of the steps, and the files in `put/` have their decisions:
//!
//! | step | purpose | file |
//! |---|---|---|
//! | `check_clock` | peers must accept the record's timestamps | `attempt.rs` |
//! | `begin`, `read` | read the current version if it is needed, and sign the next | `predecessor.rs`, `lifetime.rs` |
//! | `check` | the driver approves the record | |
//! | `send` | write the record to the holders | `replication/store.rs` |
//! | `on_sent`, `verify` | read a newer version that the holders report | `verdicts.rs` |
//! | `judge` | succeed, fail, or retry with a higher version (`outbid`) | `verdicts.rs` |
//! | `finish` | end the lease if this node should no longer republish the record | `lease.rs` |
//!
//! The kinds of record differ as follows:
//!
//! | draft | reads first | if holders have a newer version |
//! |---|---|---|
//! | immutable value | no | cannot happen |
//! | key-value pair | for a deletion | outbids it, or succeeds as the earlier of two concurrent writes |
//! | signed record | yes | conflict |
//! | provider | no | outbids it |
//! | finished record | for a compare-and-swap | conflict |
//!
//! The first attempt to write a pair is normally *blind*: it skips the read, uses the clock as the
//! version number, and leaves it to the holders to check that the version is newer than theirs. If
//! they object, the put reads their version and outbids it. A blind put cannot treat the higher
//! version as a concurrent write, because it may come from an earlier writer whose clock is ahead.
//! Only a version that appears after a confirmed read can count as concurrent.

mod attempt;
mod lease;
mod lifetime;
mod predecessor;
mod verdicts;

use alloc::boxed::Box;
use core::mem;

use self::attempt::Attempt;
use self::lease::LeaseChange;
use self::lifetime::Permanence;
use self::predecessor::AfterRead;
use self::verdicts::{Doubt, Judgement};
use super::{
    Action, Context, Draft, Get, PutError, PutErrorKind, PutOptions, Reply, Search, Step, Writer,
};
use crate::clocks::Agreement;
use crate::interface::input::Approval;
use crate::interface::outcome::{Stored, Written};
use crate::interface::output::Check;
use crate::limits::source::Source;
use crate::limits::write_limits::Charge;
use crate::record::{Slot, precedence};
use crate::{
    Address, Duration, Instant, Kind, Now, QueryError, Read, StoreOp, StoreReply, UnixTime,
};

/// The delay before a retry, when holders have refused a version because of their rate limit or
/// because it is too far ahead of their clocks.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A running put.
#[derive(Debug)]
pub(crate) struct Put<A> {
    attempt: Attempt,
    /// Whether the slot had a lease before this put.
    was_leased: bool,
    state: State<A>,
}

/// The step that a put is in.
#[derive(Debug)]
enum State<A> {
    /// Waiting for the node to join, or for earlier puts to the same slot.
    Queued,
    /// Reading the clocks of peers.
    ReadingClocks,
    /// Reading the current version, which the new version has to follow.
    Reading(Get<A>),
    /// Waiting for the driver to approve the record.
    Checking,
    /// Waiting for the verdicts of the holders.
    Sending,
    /// Reading the record after the write, to learn whether a newer version exists.
    Verifying(Get<A>, Box<Stored<A>>),
    /// Sleeping before the next attempt.
    Pausing,
    /// Sleeping until the rate of the holders allows the same version.
    Throttled,
    /// Waiting for the store to end a lease, after which the put returns this result.
    EndingLease(Result<Written<A>, PutErrorKind>),
}

/// The next step of a put that has not failed.
type Next<A> = Result<Step<Written<A>>, PutErrorKind>;

impl<A: Address> Put<A> {
    /// Creates a put, unless its arguments are invalid.
    pub(crate) fn new(
        draft: Draft,
        options: PutOptions,
        writer: Writer,
        is_trusted: bool,
        now: Now,
    ) -> Result<Self, PutErrorKind> {
        Ok(Self {
            attempt: Attempt::new(draft, options, writer, is_trusted, now)?,
            was_leased: false,
            state: State::Queued,
        })
    }

    /// The slot to which this put needs exclusive access, if any. Concurrent puts could sign the
    /// same version number, and a failed put could end the lease of another put.
    pub(crate) fn exclusive_slot(&self) -> Option<Slot> {
        let Attempt {
            options, record, ..
        } = &self.attempt;
        // A client's put does neither, and replays must not queue up in front of the owner.
        if options.client.is_some() {
            return None;
        }

        let is_exclusive = record.kind() != Kind::Immutable || options.republish;
        is_exclusive.then(|| record.slot())
    }

    /// What this put takes from the rate of its record. Writers have a stricter limit than holders,
    /// to avoid sending a version that some holders accept and others refuse.
    pub(crate) fn charge(&self) -> Charge {
        let slot = self.attempt.record.slot();
        let client = self.attempt.options.client;
        let tokens = match (slot.kind, &self.attempt.draft) {
            (Kind::Immutable, _) => 0,
            _ if self.attempt.options.keep.is_some() => 0,
            // Any reader can replay a finished record, which must not use up the owner's rate.
            // Holders count only new versions, so leave the limit to them.
            (Kind::Signed | Kind::Provider, Draft::Record(_)) => 0,
            // A replay with a later expiry is a new version to the holders, for which all clients
            // of this node share one rate. A client gets half of that rate.
            (Kind::Application(_), _) if client.is_some() => 2,
            _ => 1,
        };
        Charge {
            slot,
            source: client.unwrap_or(Source::UNKNOWN),
            tokens,
        }
    }

    /// The time until which this put waits for the rate of its record.
    pub(crate) fn waits_until(&self) -> Instant {
        self.attempt.waits_until()
    }

    /// Whether this put would overwrite an `earlier` put of its slot, and differs from it only in
    /// its value.
    pub(crate) fn replaces(&self, earlier: &Self) -> bool {
        let own = &self.attempt;
        let other = &earlier.attempt;
        let overwrites = match (&own.draft, &other.draft) {
            (Draft::Pair { .. }, Draft::Pair { .. })
            | (Draft::Provider { .. }, Draft::Provider { .. })
            | (Draft::Signed { version: None, .. }, Draft::Signed { version: None, .. }) => {
                own.record.author() == other.record.author()
            }
            (Draft::Record(own), Draft::Record(other)) => precedence(own, other).is_ge(),
            _ => false,
        };
        overwrites
            && own.options == other.options
            && own.options.expected.is_none()
            && own.record.is_tombstone() == other.record.is_tombstone()
    }

    /// Advances the put with the reply to its previous action.
    pub(crate) fn advance(
        &mut self,
        reply: Reply<A>,
        cx: &mut Context<'_>,
    ) -> Step<Result<Written<A>, PutError>> {
        let next = match (mem::replace(&mut self.state, State::Queued), reply) {
            (State::Queued, _) => {
                let attempt = &mut self.attempt;
                let is_trusted = cx.config.policy().trusts_peers;
                attempt.lifetime.set_trusted(&attempt.draft, is_trusted);
                self.check_clock(false, cx)
            }
            (State::ReadingClocks, _) => self.check_clock(true, cx),
            (State::Reading(get), reply) => self.read(get, reply, cx),
            (State::Checking, Reply::Store(reply)) => self.on_checked(reply),
            (State::Sending, Reply::Sent(Ok(stored))) => self.on_sent(stored, cx),
            (State::Sending, Reply::Sent(Err(error))) => Err(error.into()),
            (State::Verifying(get, stored), reply) => self.verify(get, stored, reply, cx),
            (State::Pausing, _) => self.outbid(self.attempt.record.version(), cx.now),
            (State::Throttled, _) => Ok(self.send()),
            (State::EndingLease(result), Reply::Store(StoreReply::LeaseEnded)) => {
                return self.done(result);
            }
            (State::EndingLease(result), _) => {
                return self.done(result.and(Err(PutErrorKind::StoreFailed)));
            }
            (State::Checking | State::Sending, _) => unreachable!("each action has its own reply"),
        };

        match next {
            Ok(Step::Do(action)) => Step::Do(action),
            Ok(Step::Done(written)) => self.finish(Ok(written)),
            Err(error) => self.finish(Err(error)),
        }
    }

    /// Begins the put once peers are known to accept the record's timestamps. `has_asked` is true
    /// if this put has already tried to read their clocks.
    ///
    /// A version dated in the future must not reach any store, because once that date arrives it
    /// would replace everything written in the meantime. A permanent record is valid at any time, but a
    /// version far ahead would cost each later write a retry, so it takes its date from the peers.
    fn check_clock(&mut self, has_asked: bool, cx: &mut Context<'_>) -> Next<A> {
        if self.attempt.record.kind() == Kind::Immutable || cx.contacts == 0 {
            return self.begin(cx);
        }

        let now = cx.now.unix;
        let accepts = |peers_time| self.attempt.is_valid_at(peers_time, now);
        match cx.clocks.agreement(cx.now, accepts) {
            Agreement::Agreed => self.begin(cx),
            Agreement::Disagreed if has_asked && self.attempt.lifetime.is_permanent() => {
                let time = cx.clocks.time_of_contacts(cx.now);
                self.attempt.use_clock_of_peers(time, cx.now);
                self.begin(cx)
            }
            Agreement::Disagreed if has_asked => Err(QueryError::WrongClock.into()),
            // No peer has reported its clock. Go ahead, and let the quorum decide.
            Agreement::Unknown if has_asked => {
                cx.lacks_peers = true;
                self.begin(cx)
            }
            _ => Ok(self.wait(State::ReadingClocks, Action::ReadClocks)),
        }
    }

    /// Either reads the current version, or proceeds to the check.
    fn begin(&mut self, cx: &mut Context<'_>) -> Next<A> {
        let attempt = &mut self.attempt;
        let network = cx.config.policy();

        // If too few peers are reachable, read first instead of writing blindly. The put then fails
        // before it has changed anything.
        attempt.is_blind = attempt.sets_pair() && !cx.lacks_peers;
        if attempt.is_blind {
            attempt.previous = cx.versions.newest(attempt.record.slot(), None, cx.now.unix);
        } else if predecessor::needs_read(attempt, network) {
            return self.read(self.get(Read::Quorum), Reply::Ready, cx);
        }

        attempt.refresh(cx.now)?;
        Ok(self.check())
    }

    fn get(&self, read: Read) -> Get<A> {
        let search = Search {
            key: self.attempt.record.key(),
            kind: self.attempt.record.kind(),
            read,
            quorum: None,
        };
        Get::new(search, true)
    }

    /// Advances the read of the current version, and signs its successor when the read is done.
    fn read(&mut self, mut get: Get<A>, reply: Reply<A>, cx: &mut Context<'_>) -> Next<A> {
        let result = match get.advance(reply, cx) {
            Step::Do(action) => return Ok(self.wait(State::Reading(get), action)),
            Step::Done(result) => result,
        };

        let attempt = &mut self.attempt;
        let is_behind = cx.clocks.may_be_behind(cx.now, cx.config.policy());
        attempt.previous = predecessor::current_version(attempt, result, is_behind, cx.now.unix)?;
        match predecessor::follow(attempt, get.search.read, cx.now)? {
            AfterRead::Send => Ok(self.check()),
            AfterRead::ReadAll => self.read(self.get(Read::All), Reply::Ready, cx),
        }
    }

    /// Asks the driver to approve the record and, if it matters, whether the slot has a lease.
    fn check(&mut self) -> Step<Written<A>> {
        let purpose = match self.attempt.options.client {
            Some(client) => Check::Client(client),
            None if LeaseChange::of(&self.attempt) == LeaseChange::None => Check::Write,
            None => Check::Lease,
        };
        let record = self.attempt.record.clone();
        self.wait(
            State::Checking,
            Action::Store(StoreOp::Check { record, purpose }),
        )
    }

    fn on_checked(&mut self, reply: StoreReply) -> Next<A> {
        self.was_leased = match reply {
            StoreReply::Checked(Approval::Accepted { is_leased }) => {
                let inherits = LeaseChange::of(&self.attempt) == LeaseChange::Inherit;
                self.attempt.options.republish |= is_leased && inherits;
                is_leased
            }
            StoreReply::Checked(Approval::Refused(reason)) => {
                return Err(PutErrorKind::Denied(reason));
            }
            StoreReply::Checked(Approval::Postponed) => return Err(QueryError::Undecided.into()),
            // The store has failed. Assume that a lease exists, so that a failed put won't end it.
            _ => true,
        };

        self.attempt.sent += 1;
        Ok(self.send())
    }

    fn send(&mut self) -> Step<Written<A>> {
        self.wait(State::Sending, Action::Send(self.attempt.write()))
    }

    /// Examines the verdicts of the holders, and retries, verifies or judges the write.
    fn on_sent(&mut self, mut stored: Stored<A>, cx: &mut Context<'_>) -> Next<A> {
        let limit = cx.config.replicas(self.attempt.options.replication_factor);
        stored.count = stored.count.limited_to(limit);

        match verdicts::doubt(&self.attempt, &stored, cx.is_joining) {
            None => self.judge(stored, cx),
            Some(Doubt::Unanswered) => self.read_and_retry(cx),
            Some(Doubt::PermanenceRefused) => {
                self.attempt.lifetime.permanence = Permanence::Refused;
                self.read_and_retry(cx)
            }
            Some(Doubt::NewerVersion(read)) => {
                self.verify(self.get(read), Box::new(stored), Reply::Ready, cx)
            }
        }
    }

    /// Reads the current version and retries with a normal write. Unlike a blind write, a normal
    /// write is accepted even if it expires before the version that it replaces.
    fn read_and_retry(&mut self, cx: &mut Context<'_>) -> Next<A> {
        self.attempt.is_blind = false;
        self.read(self.get(Read::Quorum), Reply::Ready, cx)
    }

    /// Advances the read that follows a write, and handles any newer version that it finds.
    fn verify(
        &mut self,
        mut get: Get<A>,
        mut stored: Box<Stored<A>>,
        reply: Reply<A>,
        cx: &mut Context<'_>,
    ) -> Next<A> {
        let is_swap = self.attempt.options.expected.is_some();
        let (newest, is_confirmed) = match get.advance(reply, cx) {
            Step::Do(action) => return Ok(self.wait(State::Verifying(get, stored), action)),
            Step::Done(Ok(mut found)) => (found.records.pop(), found.is_confirmed()),
            Step::Done(Err(error)) if is_swap => return Err(error.into()),
            Step::Done(Err(_)) => (None, false),
        };
        let Some(winner) = newest.filter(|newest| self.attempt.loses_to(newest)) else {
            return self.judge(*stored, cx);
        };

        if !verdicts::is_superseded(&self.attempt, &winner, cx.now) {
            self.attempt.lifetime.outlive(winner.valid_until());
            self.attempt.is_blind &= !is_confirmed;
            return self.outbid(winner.version(), cx.now);
        }

        // The holders of the winner count towards the quorum of this put.
        stored.count.add_newer_versions();
        verdicts::check_quorum(&self.attempt, &stored)?;
        Ok(Step::Done(Written {
            is_superseded: true,
            ..self.written(*stored, cx)
        }))
    }

    /// Ends an attempt for which no read has found a newer version.
    fn judge(&mut self, stored: Stored<A>, cx: &mut Context<'_>) -> Next<A> {
        let attempt = &mut self.attempt;
        let judgement = verdicts::judge(attempt, &stored, cx.now);
        // A pair or a kept record is only sent after its lease is stored, so this attempt has sent nothing.
        if (attempt.sets_pair() || attempt.options.keep.is_some())
            && matches!(judgement, Err(PutErrorKind::StoreFull))
        {
            attempt.sent -= 1;
        }

        match judgement? {
            Judgement::Succeed => {
                let is_spreading = stored.count.check(None).is_err();
                let is_lone = is_spreading && stored.holders.is_empty() && !attempt.is_blind;
                let version = cx.versions.fallback_version(attempt.previous.as_ref());
                cx.versions.observe(&attempt.record, is_spreading, cx.now);
                if is_lone && attempt.record.expiry() == UnixTime::NEVER && !attempt.republishes() {
                    cx.versions.set_fallback(attempt.fallback(version)?);
                }
                Ok(Step::Done(self.written(stored, cx)))
            }
            Judgement::Resend => {
                attempt.has_false_report = true;
                Ok(self.send())
            }
            Judgement::Outbid(current) => self.outbid(current, cx.now),
            Judgement::Outlive(expiry) => {
                attempt.lifetime.outlive(expiry);
                self.outbid(self.attempt.record.version(), cx.now)
            }
            Judgement::Pause => Ok(self.wait(State::Pausing, Action::Sleep(RETRY_PAUSE))),
            Judgement::Throttle => Ok(self.wait(State::Throttled, Action::Sleep(RETRY_PAUSE))),
        }
    }

    /// Retries with a version higher than `current`.
    fn outbid(&mut self, current: u64, now: Now) -> Next<A> {
        let attempt = &mut self.attempt;
        verdicts::check_outbid(attempt, current, now.unix)?;
        attempt.sign(current.max(attempt.record.version()), now)?;
        attempt.sent += 1;
        Ok(self.send())
    }

    fn written(&self, stored: Stored<A>, cx: &Context<'_>) -> Written<A> {
        let attempt = &self.attempt;
        let record = &attempt.record;
        let is_leased = LeaseChange::of(attempt) == LeaseChange::Take;
        let previous = attempt.previous.as_ref();
        let replaced =
            previous.filter(|previous| previous.is_live(cx.now.unix) && !attempt.sets_pair());

        Written {
            key: record.key(),
            version: record.version(),
            expires: record.end().min(record.expiry()),
            horizon: record.has_horizon().then(|| record.end()),
            retention: attempt.lifetime.retention(record, is_leased, cx.config),
            previous: replaced.map(|previous| previous.version()),
            is_superseded: false,
            replicas: stored.count,
            holders: stored.holders,
            local: stored.local,
        }
    }

    /// Returns the result, after ending a lease that the put has replaced or has taken in vain.
    fn finish(
        &mut self,
        result: Result<Written<A>, PutErrorKind>,
    ) -> Step<Result<Written<A>, PutError>> {
        if !lease::ends_lease(&self.attempt, result.as_ref().err(), self.was_leased) {
            return self.done(result);
        }

        let slot = self.attempt.record.slot();
        self.wait(
            State::EndingLease(result),
            Action::Store(StoreOp::EndLease { slot }),
        )
    }

    fn done(&self, result: Result<Written<A>, PutErrorKind>) -> Step<Result<Written<A>, PutError>> {
        let may_spread = self.attempt.sent > 0;
        Step::Done(result.map_err(|kind| PutError { kind, may_spread }))
    }

    fn wait<T>(&mut self, state: State<A>, action: Action) -> Step<T> {
        self.state = state;
        Step::Do(action)
    }
}
