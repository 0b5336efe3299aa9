//! The state machine of a put.
//!
//! [`Put::advance`] takes the reply to one action and returns the next action. The steps are:
//!
//! 1. `check_clock` makes sure that peers would accept the record's timestamps.
//! 2. `begin` applies the rate limit, and `read` fetches the current version if it is needed.
//! 3. `sign` builds the record, and `check` asks the driver to approve it.
//! 4. `send` writes the record to the holders (`replication/store.rs`).
//! 5. `on_sent` examines their verdicts. If they report a newer version, `verify` reads it.
//! 6. `judge` decides between success, failure and a retry with a higher version (`outbid`).
//! 7. `finish` ends the lease if this node should no longer republish the record.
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

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;

use super::{
    Action, Context, DEFAULT_TTL, Draft, Get, PutError, PutErrorKind, PutOptions, Reply, Retention,
    Search, Step, Writer,
};
use crate::clocks::Agreement;
use crate::interface::input::Approval;
use crate::interface::outcome::{Found, Stored, Written};
use crate::interface::output::Check;
use crate::limits::source::Source;
use crate::quorum::{Objections, Reason, Shortfall, Wait, WriteGoal, majority};
use crate::record::{
    CLOCK_TOLERANCE, MAX_CLOCK_SKEW, MIN_REPUBLISH_TTL, Slot, is_republishable,
    next_version_number, precedence,
};
use crate::replication::Write;
use crate::{
    Address, Duration, Instant, Kind, Now, QueryError, Read, Record, RecordError, StoreOp,
    StoreReply, UnixTime, Verdict,
};

/// The maximum number of versions that one put sends.
const MAX_ATTEMPTS: usize = 4;

/// The minimum TTL. Record timestamps have a resolution of one second.
const MIN_TTL: Duration = Duration::from_secs(1);

/// The delay before a retry, when holders have refused a version because of their rate limit or
/// because it is too far ahead of their clocks.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A running put.
#[derive(Debug)]
pub(crate) struct Put<A> {
    draft: Draft,
    options: PutOptions,
    /// The TTL, unless the record is permanent.
    ttl: Duration,
    /// Whether the draft is a pair and its holders are assumed to be a cluster, which accepts
    /// versions that never expire.
    is_in_cluster: bool,
    /// Whether holders have refused a version that never expires.
    is_permanence_refused: bool,
    writer: Writer,
    /// The readings of the wall clock and of the monotonic clock at the start.
    started: (Duration, Instant),
    /// The latest version that this put has signed.
    record: Record,
    /// The newest known version before this put.
    previous: Option<Record>,
    /// The latest expiry of any earlier version that this put has seen. The new version must not
    /// expire sooner, or the earlier version could reappear.
    outlives: UnixTime,
    /// Whether this put writes a pair without having read the current version from a quorum.
    is_blind: bool,
    /// Whether holders reported a newer version that the verifying read then failed to find.
    has_false_report: bool,
    /// Whether the slot had a lease before this put.
    was_leased: bool,
    /// The number of versions that were sent.
    attempts: usize,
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
    /// Reading the record after the write. The version numbers in verdicts are not signed, so only
    /// the record itself proves that a newer version exists.
    Verifying(Get<A>, Box<Stored<A>>),
    /// Sleeping before the next attempt.
    Pausing,
    /// Waiting for the store to end a lease, after which the put returns this result.
    EndingLease(Result<Written<A>, PutErrorKind>),
}

/// The next step of a put that has not failed.
type Next<A> = Result<Step<Written<A>>, PutErrorKind>;

impl<A: Address> Put<A> {
    /// Creates a put. The arguments are validated here, so that a caller's mistake is reported
    /// regardless of the state of the network.
    pub(crate) fn new(
        draft: Draft,
        mut options: PutOptions,
        writer: Writer,
        now: Now,
    ) -> Result<Self, PutErrorKind> {
        let rules = &writer.rules;
        let is_deletion = draft.value().is_none();
        let is_lasting_pair = matches!(draft, Draft::Pair { .. }) && options.ttl.is_none();
        let ttl = match &draft {
            _ if is_deletion || is_lasting_pair => rules.max_ttl,
            Draft::Record(record) => {
                let start = record.issued().unwrap_or(now.unix).min(now.unix);
                Duration::from_secs(record.end().secs_since(start))
            }
            _ => options
                .ttl
                .unwrap_or_else(|| DEFAULT_TTL.min(rules.max_ttl)),
        };

        // A pair without a TTL is kept alive by republishing. A tombstone takes over the lease of
        // its slot, or this node would keep republishing an older version beyond the tombstone's
        // expiry.
        options.republish |= is_deletion || is_lasting_pair;
        options.republish &= options.client.is_none();
        let min = if options.republish && !is_deletion {
            MIN_REPUBLISH_TTL
        } else {
            MIN_TTL
        };

        // If a finished record has no issue time, `ttl` is its remaining time. Allow for the clock
        // having ticked to the next second since the record was made.
        let tolerance = match &draft {
            Draft::Record(record) if record.issued().is_none() => MIN_TTL,
            _ => Duration::ZERO,
        };
        if ttl.saturating_add(tolerance) < min {
            return Err(PutErrorKind::TtlTooShort { min });
        }
        if matches!(draft, Draft::Pair { .. }) && ttl.as_secs() > rules.max_ttl.as_secs() {
            return Err(RecordError::BadTtl.into());
        }

        // Signing checks the draft against the network's rules. The record is signed again later if
        // the put has to wait or finds a predecessor.
        let clock = writer.clock.unwrap_or_else(|| now.unix.since_epoch());
        let record = draft.sign(
            None,
            next_version_number(0, clock),
            now.unix + rules.max_ttl,
            ttl,
            rules,
            now.unix,
        )?;

        if options.client.is_some() && record.expiry() == UnixTime::NEVER {
            return Err(RecordError::NotACluster.into());
        }
        if options.republish && !is_republishable(&record, &writer.signers, rules, now.unix) {
            return Err(PutErrorKind::NotRepublishable);
        }

        // Compare-and-swap only works on signed records. A finished record cannot be renumbered, so
        // its version must already be higher than the expected version.
        let may_follow = |expected| match &draft {
            Draft::Signed { .. } => true,
            _ => record.kind() == Kind::Signed && record.version() > expected,
        };
        if !options.expected.is_none_or(may_follow) {
            return Err(PutErrorKind::NotASuccessor);
        }

        Ok(Self {
            draft,
            options,
            ttl,
            writer,
            is_in_cluster: false,
            is_permanence_refused: false,
            started: (clock, now.monotonic),
            record,
            previous: None,
            outlives: UnixTime::default(),
            is_blind: false,
            has_false_report: false,
            was_leased: false,
            attempts: 0,
            state: State::Queued,
        })
    }

    /// The slot to which this put needs exclusive access, if any. Concurrent puts could sign the
    /// same version number, and a failed put could end the lease of another put.
    pub(crate) fn exclusive_slot(&self) -> Option<Slot> {
        // A client's put does neither, and replays must not queue up in front of the owner.
        if self.options.client.is_some() {
            return None;
        }

        let is_exclusive = self.record.kind() != Kind::Immutable || self.options.republish;
        is_exclusive.then(|| self.record.slot())
    }

    /// Advances the put with the reply to its previous action.
    pub(crate) fn advance(
        &mut self,
        reply: Reply<A>,
        cx: &mut Context<'_>,
    ) -> Step<Result<Written<A>, PutError>> {
        let next = match (mem::replace(&mut self.state, State::Queued), reply) {
            (State::Queued, _) => self.check_clock(false, cx),
            (State::ReadingClocks, _) => self.check_clock(true, cx),
            (State::Reading(get), reply) => self.read(get, reply, cx),
            (State::Checking, Reply::Store(reply)) => self.on_checked(reply),
            (State::Sending, Reply::Sent(Ok(stored))) => self.on_sent(stored, cx),
            (State::Sending, Reply::Sent(Err(error))) => Err(error.into()),
            (State::Verifying(get, stored), reply) => self.verify(get, stored, reply, cx),
            (State::Pausing, _) => self.outbid(self.record.version(), cx.now),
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
    /// would replace everything written in the meantime.
    fn check_clock(&mut self, has_asked: bool, cx: &mut Context<'_>) -> Next<A> {
        if self.record.kind() == Kind::Immutable || cx.contacts == 0 {
            return self.begin(cx);
        }

        let now = cx.now.unix;
        let accepts = |peers_time| self.is_valid_at(peers_time, now);
        match cx.clocks.agreement(cx.now, accepts) {
            Agreement::Agreed => self.begin(cx),
            Agreement::Disagreed if has_asked => Err(QueryError::WrongClock.into()),
            // No peer has reported its clock. Go ahead, and let the quorum decide.
            Agreement::Unknown if has_asked => {
                cx.lacks_peers = true;
                self.begin(cx)
            }
            _ => Ok(self.wait(State::ReadingClocks, Action::ReadClocks)),
        }
    }

    /// Whether a peer whose clock reads `peers_time` would accept and serve a record written `now`.
    fn is_valid_at(&self, peers_time: UnixTime, now: UnixTime) -> bool {
        let (issued, end) = match &self.draft {
            Draft::Record(record) => (record.issued().unwrap_or(now), record.end()),
            // A writer whose clock is more than `MAX_CLOCK_SKEW` behind would reject the current
            // version as postdated, and so could not outbid it.
            Draft::Pair { .. } => (now, now + self.ttl.min(MAX_CLOCK_SKEW)),
            // The tombstone of a writer that is far behind would expire before the deleted version.
            _ if self.record.is_tombstone() => (now, now + self.ttl.min(MAX_CLOCK_SKEW)),
            _ => (now, now + self.ttl),
        };
        (issued - MAX_CLOCK_SKEW..end).contains(&peers_time)
    }

    /// Applies the rate limit, then either reads the current version or proceeds to the check.
    fn begin(&mut self, cx: &mut Context<'_>) -> Next<A> {
        self.limit_rate(cx)?;

        let slot = self.record.slot();
        self.is_in_cluster =
            matches!(self.draft, Draft::Pair { .. }) && cx.config.policy().keeps_pairs;

        // If too few peers are reachable, read first instead of writing blindly. The put then fails
        // before it has changed anything.
        self.is_blind = self.sets_pair() && !cx.lacks_peers;
        let has_predecessor = matches!(self.draft, Draft::Pair { .. } | Draft::Signed { .. });
        let may_meet_permanent_pair = self.options.client.is_some()
            && slot.kind == Kind::KeyValue
            && cx.config.policy().trusts_peers;
        if self.is_blind {
            self.previous = cx.versions.newest(slot, None, cx.now.unix);
        } else if has_predecessor || may_meet_permanent_pair || self.options.expected.is_some() {
            return self.read(self.get(Read::Quorum), Reply::Ready, cx);
        }

        // The record from `new` must be signed again if it has to follow a cached version, needs a
        // cluster's expiry, or has lost part of its TTL while the put was waiting.
        let cached = self.previous.as_ref().map(|previous| previous.version());
        if cached.is_some() || self.is_in_cluster || cx.now.monotonic > self.started.1 {
            self.sign(cached.unwrap_or(0), cx.now)?;
        }
        Ok(self.check())
    }

    /// Counts this put towards the rate limit of its slot. Writers have a stricter limit than
    /// holders, to avoid sending a version that some holders accept and others refuse.
    fn limit_rate(&self, cx: &mut Context<'_>) -> Result<(), PutErrorKind> {
        let slot = self.record.slot();
        let tokens = match (slot.kind, &self.draft) {
            (Kind::Immutable, _) => 0,
            // Any reader can replay a finished record, which must not use up the owner's rate.
            // Holders count only new versions, so leave the limit to them.
            (Kind::Signed | Kind::Provider, Draft::Record(_)) => 0,
            // A replay with a later expiry is a new version to the holders, for which all clients
            // of this node share one rate. A client gets half of that rate.
            (Kind::Application(_), _) if self.options.client.is_some() => 2,
            _ => 1,
        };

        let source = self.options.client.unwrap_or(Source::UNKNOWN);
        if cx.limits.available(&slot, source, cx.now.monotonic) < tokens {
            return Err(PutErrorKind::RateLimited);
        }
        for _ in 0..tokens {
            cx.limits.record(slot, source, cx.now.monotonic);
        }
        Ok(())
    }

    const fn sets_pair(&self) -> bool {
        matches!(self.draft, Draft::Pair { value: Some(_), .. })
    }

    /// Whether the holders keep this pair or its tombstone indefinitely.
    fn is_permanent(&self) -> bool {
        self.is_in_cluster && (self.options.ttl.is_none() || !self.sets_pair())
    }

    /// Whether the local store keeps the record for republishing.
    fn republishes(&self) -> bool {
        self.options.republish && !self.is_permanent()
    }

    fn get(&self, read: Read) -> Get<A> {
        Get::new(Search {
            key: self.record.key(),
            kind: self.record.kind(),
            read,
            quorum: None,
        })
    }

    /// Advances the read of the current version, and signs its successor when the read is done.
    fn read(&mut self, mut get: Get<A>, reply: Reply<A>, cx: &mut Context<'_>) -> Next<A> {
        let result = match get.advance(reply, cx) {
            Step::Do(action) => return Ok(self.wait(State::Reading(get), action)),
            Step::Done(result) => result,
        };
        self.previous = self.predecessor(result, cx)?;

        // Ignore a pair that is dated in the future. No valid version can outbid it, so its holders
        // let the new version replace it anyway.
        self.previous.take_if(|previous| {
            previous.kind() == Kind::KeyValue && previous.is_postdated(cx.now.unix)
        });
        let current = self.previous.as_ref().map(|previous| previous.version());
        let newest = current.unwrap_or(0);

        if self.options.client.is_some()
            && let Some(previous) = &self.previous
        {
            // Another gateway has delivered the same record first.
            if *previous == self.record {
                return Ok(self.check());
            }
            // A client's record expires, and the permanent version could then return.
            if previous.expiry() == UnixTime::NEVER {
                return Err(RecordError::NotACluster.into());
            }
        }

        match self.options.expected {
            // The expected version may have reached only a few holders, so ask all holders before
            // reporting a conflict.
            Some(expected) if expected > newest && get.search.read != Read::All => {
                return self.read(self.get(Read::All), Reply::Ready, cx);
            }
            Some(expected) if expected != newest => return Err(PutErrorKind::Conflict { current }),
            _ => {}
        }

        // A retry must also exceed the version that this put has already sent.
        let sent = if self.attempts > 0 {
            self.record.version()
        } else {
            0
        };
        self.sign(newest.max(sent), cx.now)?;

        // If the caller chose the version number, the record can still lose to its predecessor.
        if self
            .previous
            .as_ref()
            .is_some_and(|previous| self.loses_to(previous))
        {
            return Err(PutErrorKind::Conflict { current });
        }

        Ok(self.check())
    }

    /// Extracts the current version from the read that precedes the write. If the read missed its
    /// quorum, the write probably would too, so by default the put fails before it changes
    /// anything.
    fn predecessor(
        &self,
        read: Result<Found<A>, QueryError>,
        cx: &Context<'_>,
    ) -> Result<Option<Record>, QueryError> {
        // The read may have missed its quorum because answers had invalid timestamps. Unless the
        // local clock is behind, the holders have a postdated version, which the write can replace.
        // The holder of a damaged replica still knows its version, and refuses an older version.
        let may_replace = |shortfall: Shortfall| {
            let is_postdated = shortfall.is_caused_by(Reason::Clock)
                && !cx.clocks.may_be_behind(cx.now, cx.config.policy());
            self.options.expected.is_none()
                && (is_postdated || shortfall.is_caused_by(Reason::Damaged))
        };

        match read {
            Ok(Found {
                shortfall: Some(shortfall),
                ..
            }) if self.options.quorum.is_none() && !may_replace(shortfall) => {
                Err(QueryError::QuorumNotMet(shortfall))
            }
            Ok(mut found) => Ok(found.records.pop()),
            // The current version cannot be validated or read. Write anyway, because the holders will
            // report that version if it is newer.
            Err(QueryError::Undecided | QueryError::Damaged) if self.options.expected.is_none() => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Signs a version that is greater than `after`.
    fn sign(&mut self, after: u64, now: Now) -> Result<(), PutErrorKind> {
        let version = next_version_number(after, self.clock(now));
        let ttl = if self.is_permanent() {
            Duration::MAX
        } else {
            self.ttl
        };
        self.record = self.draft.sign(
            self.previous.as_ref(),
            version,
            self.remembered_until(now.unix),
            ttl,
            &self.writer.rules,
            now.unix,
        )?;
        Ok(())
    }

    /// The time until which holders must keep a new version of a pair so that it hides older
    /// versions. `retention.rs` lists the cases.
    fn remembered_until(&self, now: UnixTime) -> UnixTime {
        let previous = self.previous.as_ref().map(|previous| previous.expiry());
        let met = self.outlives.max(previous.unwrap_or_default());
        let longest = now + self.writer.rules.max_ttl;

        if self.is_in_cluster && self.options.republish {
            UnixTime::NEVER
        } else if self.is_in_cluster {
            met
        } else if met == UnixTime::NEVER && self.is_permanence_refused {
            longest
        } else {
            met.max(longest)
        }
    }

    /// The wall clock, with the precision of the monotonic clock.
    fn clock(&self, now: Now) -> Duration {
        let (clock, started) = self.started;
        clock.saturating_add(now.monotonic.since(started))
    }

    fn loses_to(&self, other: &Record) -> bool {
        precedence(&self.record, other).is_lt()
    }

    /// Asks the driver to approve the record and, if it matters, whether the slot has a lease.
    fn check(&mut self) -> Step<Written<A>> {
        let purpose = if let Some(client) = self.options.client {
            Check::Client(client)
        } else if self.takes_lease() || self.replaces_lease() || self.inherits_lease() {
            Check::Lease
        } else {
            Check::Write
        };
        let record = self.record.clone();
        self.wait(
            State::Checking,
            Action::Store(StoreOp::Check { record, purpose }),
        )
    }

    fn on_checked(&mut self, reply: StoreReply) -> Next<A> {
        self.was_leased = match reply {
            StoreReply::Checked(Approval::Accepted { is_leased }) => {
                self.options.republish |= is_leased && self.inherits_lease();
                is_leased
            }
            StoreReply::Checked(Approval::Refused(reason)) => {
                return Err(PutErrorKind::Denied(reason));
            }
            StoreReply::Checked(Approval::Postponed) => return Err(QueryError::Undecided.into()),
            // The store has failed. Assume that a lease exists, so that a failed put won't end it.
            _ => true,
        };

        self.attempts += 1;
        Ok(self.send())
    }

    fn send(&mut self) -> Step<Written<A>> {
        let options = self.options;
        // Any holder may have a concurrent version, so a compare-and-swap needs all answers.
        let wait = if options.wait_for_all || options.expected.is_some() {
            Wait::All
        } else {
            options.quorum.map_or(Wait::Quorum, Wait::Replicas)
        };

        let objections = if self.record.kind().has_one_version() && !self.has_false_report {
            Objections::One
        } else {
            Objections::Majority
        };

        let write = Write {
            record: self.record.clone(),
            expected: options.expected,
            republish: self.republishes(),
            goal: WriteGoal {
                wait,
                is_blind: self.is_blind,
                objections,
            },
            quorum: options.quorum,
            client: options.client,
        };
        self.wait(State::Sending, Action::Send(write))
    }

    /// Examines the verdicts of the holders, and retries, verifies or judges the write.
    fn on_sent(&mut self, mut stored: Stored<A>, cx: &mut Context<'_>) -> Next<A> {
        let limit = cx.config.replicas(self.options.replication_factor);
        stored.count = stored.count.limited_to(limit);

        // A blind write only reaches the local store after a peer has answered, so without any
        // answer nothing was stored. If the local replica alone is a quorum, retry as a normal
        // write.
        let is_unanswered = stored.holders.is_empty()
            && stored.refused.is_empty()
            && !stored.local
            && stored.leased.is_none();
        let needs_no_peer = self
            .options
            .quorum
            .unwrap_or(stored.count.replication_factor)
            <= 1;
        if self.is_blind && is_unanswered && needs_no_peer {
            return self.read_and_retry(cx);
        }

        // Only a cluster accepts pairs with any expiry. Fall back to the maximum TTL if at least
        // half of the holders say that they are not a cluster. With fewer refusals the majority may
        // be a cluster, whose absent nodes could bring back an older, permanent version after the
        // new version has expired.
        let refusal = Verdict::Refused(RecordError::NotACluster);
        let refusals = stored
            .refusals()
            .filter(|&verdict| verdict == refusal)
            .count();
        let is_permanence_refused = 2 * refusals >= stored.count.replication_factor.max(1);
        if (self.is_in_cluster || self.record.expiry() == UnixTime::NEVER)
            && matches!(self.draft, Draft::Pair { .. })
            && is_permanence_refused
            && !stored.is_contested
            && self.check_quorum(&stored).is_err()
        {
            self.is_in_cluster = false;
            self.is_permanence_refused = true;
            return self.read_and_retry(cx);
        }

        // Decide whether the write needs a verifying read. Once a report of a newer version has
        // proved false, a single subnet cannot trigger another read.
        let is_disproved =
            self.has_false_report && stored.count.subnets.is_some() && stored.count.newer == 1;
        let next = self.record.version().saturating_add(1);
        let read = match reported_version(&stored) {
            _ if !self.record.kind().has_one_version() => return self.judge(stored, cx),
            _ if self.options.expected.is_some() => Read::All,
            Some(_) if is_disproved => return self.judge(stored, cx),
            Some(reported) => Read::AtLeast(reported.max(next)),
            // Joining nodes may not have received the newest version yet, so their acknowledgements
            // don't prove that the blind write is newer.
            None if self.is_blind && relies_on_joining_nodes(&stored, cx) => Read::AtLeast(next),
            None => return self.judge(stored, cx),
        };
        self.verify(self.get(read), Box::new(stored), Reply::Ready, cx)
    }

    /// Reads the current version and retries with a normal write. Unlike a blind write, a normal
    /// write is accepted even if it expires before the version that it replaces.
    fn read_and_retry(&mut self, cx: &mut Context<'_>) -> Next<A> {
        self.is_blind = false;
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
        let (newest, is_confirmed) = match get.advance(reply, cx) {
            Step::Do(action) => return Ok(self.wait(State::Verifying(get, stored), action)),
            Step::Done(Ok(mut found)) => (found.records.pop(), found.is_confirmed()),
            Step::Done(Err(error)) if self.options.expected.is_some() => return Err(error.into()),
            Step::Done(Err(_)) => (None, false),
        };

        let Some(winner) = newest.filter(|newest| self.loses_to(newest)) else {
            return self.judge(*stored, cx);
        };

        // A blind put has to outbid the winner, because the winner may have been acknowledged
        // before this put began.
        self.outlives = self.outlives.max(winner.expiry());
        if self.is_blind {
            self.is_blind = !is_confirmed;
            return self.outbid(winner.version(), cx.now);
        }

        // The read before the write did not see the winner. It counts as a concurrent write, unless
        // its version is ahead of both the local clock and this put's version.
        let clock = next_version_number(0, self.clock(cx.now));
        let is_concurrent = winner.version() <= clock.max(self.record.version());
        if !is_concurrent || !matches!(self.draft, Draft::Pair { .. }) {
            return self.outbid(winner.version(), cx.now);
        }

        // The last write wins: this put succeeds as if it had been overwritten immediately, so the
        // holders of the winner count towards its quorum.
        stored.count.add_newer_versions();
        self.check_quorum(&stored)?;
        Ok(Step::Done(Written {
            is_superseded: true,
            ..self.written(*stored, cx)
        }))
    }

    /// Decides whether a write succeeds, fails or is retried, given that no read has found a newer
    /// version. Refusals by peers generally matter only if the write misses its quorum.
    fn judge(&mut self, stored: Stored<A>, cx: &mut Context<'_>) -> Next<A> {
        // If the record is to be republished, the local store must have accepted the lease.
        match stored.leased {
            // The deadline has passed while the local store was still writing the lease.
            None if self.sets_pair() && self.takes_lease() => {
                return Err(PutErrorKind::StoreFailed);
            }
            None | Some(Verdict::Stored | Verdict::Unchanged) => {}
            Some(Verdict::Stale { current } | Verdict::Conflict { current }) => {
                return self.outbid(current, cx.now);
            }
            Some(Verdict::Outlived { expiry }) => return self.outlive(expiry, cx.now),
            Some(Verdict::Full | Verdict::KeyFull) => {
                // A pair is only sent after its lease is stored, so nothing was sent and this
                // attempt must not count towards `may_spread`.
                self.attempts -= usize::from(self.sets_pair());
                return Err(PutErrorKind::StoreFull);
            }
            // The record is live by the local clock, but the store found it expired by the clock of
            // a contact.
            Some(Verdict::Refused(RecordError::Expired)) if self.record.expiry() > cx.now.unix => {
                return Err(QueryError::WrongClock.into());
            }
            Some(Verdict::Refused(error)) => return Err(error.into()),
            Some(_) => return Err(PutErrorKind::StoreFailed),
        }

        // In a cluster, retry with a later expiry if even one holder has an older version that
        // would outlive this version.
        if self.is_in_cluster
            && let Some(expiry) = stored.refusals().filter_map(later_expiry).max()
        {
            return self.outlive(expiry, cx.now);
        }

        // The query returned early because a newer version was reported, but the read did not find
        // that version. Send the record again, and wait for the write quorum this time.
        if stored.is_contested && !self.has_false_report && self.record.kind().has_one_version() {
            self.has_false_report = true;
            return Ok(self.send());
        }

        let Err(error) = self.check_quorum(&stored) else {
            cx.versions.observe(self.record.clone(), cx.now.unix);
            return Ok(Step::Done(self.written(stored, cx)));
        };

        // The write has missed its quorum. The most frequent cause decides whether a retry can
        // help.
        let has_versions = self.record.kind() != Kind::Immutable;
        let is_ahead = UnixTime::from_micros(self.record.version()) > cx.now.unix;
        let may_retry = matches!(self.draft, Draft::Pair { .. }) && self.attempts < MAX_ATTEMPTS;
        let soon = cx.now.unix + 2 * CLOCK_TOLERANCE;
        let reason = stored.count.cause.map(|cause| cause.reason);
        match (reason.filter(|_| has_versions), reported_version(&stored)) {
            (Some(Reason::NewerVersion), Some(current)) => self.outbid(current, cx.now),
            (Some(Reason::NewerVersion), None) if let Some(expiry) = reported_expiry(&stored) => {
                self.outlive(expiry, cx.now)
            }
            // Outbidding has pushed the version ahead of the clock. Let the holders' clocks catch
            // up.
            (Some(Reason::Clock), _) if may_retry && is_ahead => Ok(self.pause()),
            // A record with a short TTL has expired in transit. It still has to replace its
            // predecessor, so retry with a later expiry.
            (Some(Reason::Clock), _) if may_retry && self.record.expiry() < soon => {
                self.outlive(soon, cx.now)
            }
            (Some(Reason::RateLimited), _) if may_retry => Ok(self.pause()),
            (Some(Reason::RateLimited), _) => Err(PutErrorKind::RateLimited),
            _ => Err(error),
        }
    }

    fn check_quorum(&self, stored: &Stored<A>) -> Result<(), PutErrorKind> {
        let checked = stored.count.check(self.options.quorum);
        checked.map_err(|shortfall| PutErrorKind::QuorumNotMet {
            shortfall,
            replicas: Box::new(stored.count),
        })
    }

    fn pause(&mut self) -> Step<Written<A>> {
        self.wait(State::Pausing, Action::Sleep(RETRY_PAUSE))
    }

    /// Retries with a version that holders keep at least until `expiry`.
    fn outlive(&mut self, expiry: UnixTime, now: Now) -> Next<A> {
        self.outlives = self.outlives.max(expiry);
        self.outbid(self.record.version(), now)
    }

    /// Retries with a version higher than `current`. Only pairs and provider records are
    /// last-write-wins; other kinds fail with a conflict.
    fn outbid(&mut self, current: u64, now: Now) -> Next<A> {
        let may_outbid = matches!(self.draft, Draft::Pair { .. } | Draft::Provider { .. });
        // A holder's clock can be `MAX_CLOCK_SKEW` ahead of the local clock, and the other writer's
        // clock can be as far ahead of the holder's.
        let is_plausible = UnixTime::from_micros(current) <= now.unix + 2 * MAX_CLOCK_SKEW;
        if !is_plausible && matches!(self.draft, Draft::Pair { .. }) {
            return Err(QueryError::WrongClock.into());
        }
        if !may_outbid || !is_plausible || self.attempts >= MAX_ATTEMPTS {
            return Err(PutErrorKind::Conflict {
                current: Some(current),
            });
        }

        self.sign(current.max(self.record.version()), now)?;
        self.attempts += 1;
        Ok(self.send())
    }

    fn written(&self, stored: Stored<A>, cx: &Context<'_>) -> Written<A> {
        let retention = if self.record.end() == UnixTime::NEVER {
            Retention::Permanent
        } else if self.takes_lease() {
            let max_ttl = self.writer.rules.max_ttl;
            Retention::lease(
                self.record.kind(),
                self.ttl,
                max_ttl,
                cx.config.republish_interval,
            )
        } else {
            Retention::Expiring
        };

        let previous = self
            .previous
            .as_ref()
            .filter(|previous| previous.is_live(cx.now.unix) && !self.sets_pair());
        Written {
            key: self.record.key(),
            version: self.record.version(),
            expires: self.record.end(),
            retention,
            previous: previous.map(|previous| previous.version()),
            is_superseded: false,
            replicas: stored.count,
            holders: stored.holders,
            local: stored.local,
        }
    }

    fn takes_lease(&self) -> bool {
        self.republishes() && !self.record.is_tombstone()
    }

    /// Whether a successful put must end the lease on an earlier version. If this node is not a
    /// holder, its store never sees the new version and would keep republishing the old version.
    fn replaces_lease(&self) -> bool {
        // A client may have replayed the leased version itself.
        self.options.client.is_none() && !self.republishes() && self.record.kind() == Kind::KeyValue
    }

    /// Whether the new version must take over the lease of its slot, if there is one. If this node is
    /// not a holder, its store would otherwise republish the old announcement once the new
    /// announcement has expired. A signed record outlives its predecessor, so its lease finds it.
    const fn inherits_lease(&self) -> bool {
        matches!(self.draft, Draft::Provider { .. })
    }

    /// Returns the result, after ending a lease that the put has replaced or has taken in vain.
    fn finish(
        &mut self,
        result: Result<Written<A>, PutErrorKind>,
    ) -> Step<Result<Written<A>, PutError>> {
        let ends_lease = match &result {
            Ok(_) => self.replaces_lease() && self.was_leased,
            // Keep the new lease, because the pair may spread despite the error and end the
            // previous writer's lease. Without a lease on either version, the key would be lost.
            Err(error) if self.sets_pair() && !is_refused_for_good(error) => false,
            Err(_) => self.takes_lease() && self.attempts > 0 && !self.was_leased,
        };
        if !ends_lease {
            return self.done(result);
        }

        let slot = self.record.slot();
        self.wait(
            State::EndingLease(result),
            Action::Store(StoreOp::EndLease { slot }),
        )
    }

    fn done(&self, result: Result<Written<A>, PutErrorKind>) -> Step<Result<Written<A>, PutError>> {
        let may_spread = self.attempts > 0;
        Step::Done(result.map_err(|kind| PutError { kind, may_spread }))
    }

    fn wait<T>(&mut self, state: State<A>, action: Action) -> Step<T> {
        self.state = state;
        Step::Do(action)
    }
}

/// Whether all peers have refused a record, and will refuse it again.
fn is_refused_for_good(error: &PutErrorKind) -> bool {
    let PutErrorKind::QuorumNotMet { shortfall, .. } = error else {
        return false;
    };
    shortfall.cause.is_some_and(|cause| {
        cause.is_unanimous
            && matches!(
                cause.reason,
                Reason::Denied | Reason::Invalid | Reason::UnknownKind
            )
    })
}

/// Whether a blind write falls short of a majority without the acknowledgements of joining nodes,
/// which may not know about a newer version yet.
fn relies_on_joining_nodes<A>(stored: &Stored<A>, cx: &Context<'_>) -> bool {
    let joining = stored.unchecked + usize::from(stored.local && cx.is_joining);
    let holders = stored.count.replication_factor;
    joining > 0 && stored.count.counted() < joining + majority(holders)
}

/// The newer version that verdicts report.
fn reported_version<A: Address>(stored: &Stored<A>) -> Option<u64> {
    median_report(stored, |verdict| match verdict {
        Verdict::Stale { current } | Verdict::Conflict { current } => Some(current),
        _ => None,
    })
}

/// The later expiry that verdicts report.
fn reported_expiry<A: Address>(stored: &Stored<A>) -> Option<UnixTime> {
    median_report(stored, later_expiry)
}

const fn later_expiry(verdict: Verdict) -> Option<UnixTime> {
    match verdict {
        Verdict::Outlived { expiry } => Some(expiry),
        _ => None,
    }
}

/// The lower median of the values reported in verdicts. Each subnet counts once, so a single subnet
/// cannot inflate the result by running many nodes.
fn median_report<A: Address, T: Copy + Ord>(
    stored: &Stored<A>,
    report: fn(Verdict) -> Option<T>,
) -> Option<T> {
    let peers = stored
        .refused
        .iter()
        .map(|(peer, verdict)| (Source::of(peer), *verdict));
    let local = stored.leased.or(stored.local_refusal);
    let mut reports = BTreeMap::new();
    for (source, verdict) in peers.chain(local.map(|verdict| (Source::UNKNOWN, verdict))) {
        if let Some(reported) = report(verdict) {
            reports.insert(source, reported);
        }
    }

    let mut reports: Vec<T> = reports.into_values().collect();
    reports.sort_unstable();
    reports.get(reports.len().checked_sub(1)? / 2).copied()
}
