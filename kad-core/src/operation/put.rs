//! The steps of a write. The kinds of record differ only in this table:
//!
//! | draft | reads first | if holders have a newer version |
//! |---|---|---|
//! | immutable value | no | cannot happen |
//! | key-value pair | for a deletion | outbids it, or succeeds as the earlier of two concurrent writes |
//! | signed record | yes | conflict |
//! | provider | no | outbids it |
//! | finished record | for a compare-and-swap | conflict |
//!
//! The first version of a pair is *blind*: its number is the clock, and its holders check that it
//! follows the version that they have. If they object, the put reads that version and outbids it.
//! Only after such a read can the put know that a greater version is of a concurrent write, and not
//! of an earlier writer whose clock is ahead.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;

use super::{
    Action, Context, DEFAULT_TTL, Draft, Get, PutError, PutErrorKind, PutOptions, Reply, Retention,
    Search, Step, Writer,
};
use crate::clocks::Agreement;
use crate::driver::input::Approval;
use crate::driver::output::Check;
use crate::limits::source::Source;
use crate::query::outcome::{Found, Stored, Written};
use crate::quorum::{Reason, Shortfall, Wait, majority};
use crate::record::{
    CLOCK_TOLERANCE, MAX_CLOCK_SKEW, MIN_REPUBLISH_TTL, Slot, is_republishable,
    next_version_number, precedence,
};
use crate::{
    Address, Duration, Instant, Kind, NetworkKind, Now, QueryError, Read, Record, RecordError,
    StoreOp, StoreReply, UnixTime, Verdict,
};

/// The most versions that one put sends.
const MAX_ATTEMPTS: usize = 4;

/// The shortest TTL, as records have their dates in whole seconds.
const MIN_TTL: Duration = Duration::from_secs(1);

/// The pause after another writer has used up the versions or the write rate of one second.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// One version on its way to the holders.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) record: Record,
    pub(crate) expected: Option<u64>,
    pub(crate) republish: bool,
    pub(crate) wait: Wait,
    /// The explicit quorum, which [`Wait::All`] does not show.
    pub(crate) quorum: Option<usize>,
    /// Whether the record is a key-value pair whose predecessor was not read.
    pub(crate) is_blind: bool,
    /// Whether the writer checks reports of newer versions by a read. A single report then ends
    /// the wait for a quorum of acknowledgements.
    pub(crate) verifies_conflicts: bool,
}

/// A running put.
#[derive(Debug)]
pub(crate) struct Put<A> {
    draft: Draft,
    options: PutOptions,
    /// The TTL, unless the record is permanent.
    ttl: Duration,
    /// Whether this is the put of a pair, and its holders are taken to accept permanent versions.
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
    /// The latest expiry of the earlier versions that this put has met.
    outlives: UnixTime,
    /// Whether this is the put of a pair, and no quorum has been read since it began.
    is_blind: bool,
    /// Whether a read has not found the newer version that holders have reported.
    has_false_report: bool,
    /// Whether the slot had a lease before this put.
    was_leased: bool,
    /// The number of versions that were sent.
    attempts: usize,
    state: State<A>,
}

/// What a put waits for.
#[derive(Debug)]
enum State<A> {
    /// Its turn.
    Queued,
    /// The clocks of peers.
    ReadingClocks,
    /// The newest version, which the new version has to follow.
    Reading(Get<A>),
    /// The driver's approval of the record.
    Checking,
    /// The verdicts of the holders.
    Sending,
    /// The newest version after the write, as the versions in verdicts are not signed.
    Verifying(Get<A>, Box<Stored<A>>),
    /// The end of the pause before the next attempt.
    Pausing,
    /// The end of a lease, before the put returns this result.
    EndingLease(Result<Written<A>, PutErrorKind>),
}

/// The next step of a put that has not failed.
type Next<A> = Result<Step<Written<A>>, PutErrorKind>;

impl<A: Address> Put<A> {
    /// Validates the arguments, so that a mistake is reported whatever the state of the network.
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

        // A tombstone takes over the lease of its slot. Otherwise this node would republish an
        // older version, which would outlive the tombstone.
        options.republish |= is_deletion || is_lasting_pair;
        let min = if options.republish && !is_deletion {
            MIN_REPUBLISH_TTL
        } else {
            MIN_TTL
        };

        // The TTL of a finished record is the remaining time, and a second may have just ended.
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

        let clock = writer.clock.unwrap_or_else(|| now.unix.since_epoch());
        let record = draft.sign(
            None,
            next_version_number(0, clock),
            now.unix + rules.max_ttl,
            ttl,
            rules,
            now.unix,
        )?;
        if options.republish && !is_republishable(&record, &writer.signers, rules, now.unix) {
            return Err(PutErrorKind::NotRepublishable);
        }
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

    /// The slot in which no other put may run meanwhile. Concurrent puts could sign the same
    /// version, and a failed put could end the lease of another put.
    pub(crate) fn exclusive_slot(&self) -> Option<Slot> {
        let is_exclusive = self.record.kind() != Kind::Immutable || self.options.republish;
        is_exclusive.then(|| self.record.slot())
    }

    /// Takes the reply to the previous step.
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

    /// Begins once the peers are known to accept the dates of the record. A version from the future
    /// must not reach any store: when its time comes, it would replace all writes since.
    fn check_clock(&mut self, has_asked: bool, cx: &mut Context<'_>) -> Next<A> {
        if self.record.kind() == Kind::Immutable || cx.contacts == 0 {
            return self.begin(cx);
        }

        let now = cx.now.unix;
        let accepts = |peers_time| self.is_valid_at(peers_time, now);
        match cx.clocks.agreement(cx.now, accepts) {
            Agreement::Agreed => self.begin(cx),
            Agreement::Disagreed if has_asked => Err(QueryError::WrongClock.into()),
            // No peer answers, so the quorum decides.
            Agreement::Unknown if has_asked => {
                cx.lacks_peers = true;
                self.begin(cx)
            }
            _ => Ok(self.wait(State::ReadingClocks, Action::ReadClocks)),
        }
    }

    /// Whether a peer with this clock would accept and serve a record that is written `now`.
    fn is_valid_at(&self, peers_time: UnixTime, now: UnixTime) -> bool {
        let (issued, end) = match &self.draft {
            Draft::Record(record) => (record.issued().unwrap_or(now), record.end()),
            // A writer that is further behind cannot read the version that it has to outbid.
            Draft::Pair { .. } => (now, now + self.ttl.min(MAX_CLOCK_SKEW)),
            _ => (now, now + self.ttl),
        };
        (issued - MAX_CLOCK_SKEW..end).contains(&peers_time)
    }

    fn begin(&mut self, cx: &mut Context<'_>) -> Next<A> {
        // The writer's limit is below the limit of the holders, so it sends no version that only
        // some holders accept.
        let slot = self.record.slot();
        if slot.kind != Kind::Immutable {
            if cx
                .limits
                .available(&slot, Source::UNKNOWN, cx.now.monotonic)
                == 0
            {
                return Err(PutErrorKind::RateLimited);
            }
            cx.limits.record(slot, Source::UNKNOWN, cx.now.monotonic);
        }

        self.is_in_cluster = matches!(self.draft, Draft::Pair { .. })
            && cx.config.network_kind == NetworkKind::Cluster;

        // A put that is likely to fail reads first, so that it fails while it has changed nothing.
        self.is_blind = self.sets_pair() && !cx.lacks_peers;
        let has_predecessor = matches!(self.draft, Draft::Pair { .. } | Draft::Signed { .. });
        if self.is_blind {
            self.previous = cx.versions.newest(slot, None, cx.now.unix);
        } else if has_predecessor || self.options.expected.is_some() {
            return self.read(self.get(Read::Quorum), Reply::Ready, cx);
        }

        // The wait for the join, or for an earlier put, must not shorten the TTL.
        let cached = self.previous.as_ref().map(|previous| previous.version());
        if cached.is_some() || self.is_in_cluster || cx.now.monotonic > self.started.1 {
            self.sign(cached.unwrap_or(0), cx.now)?;
        }
        Ok(self.check())
    }

    const fn sets_pair(&self) -> bool {
        matches!(self.draft, Draft::Pair { value: Some(_), .. })
    }

    /// Whether the holders keep this pair or its deletion for good.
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

    fn read(&mut self, mut get: Get<A>, reply: Reply<A>, cx: &mut Context<'_>) -> Next<A> {
        let result = match get.advance(reply, cx) {
            Step::Do(action) => return Ok(self.wait(State::Reading(get), action)),
            Step::Done(result) => result,
        };
        self.previous = self.predecessor(result, cx)?;

        // No valid version can outbid a postdated pair, so its holders give it up for the new version.
        self.previous.take_if(|previous| {
            previous.kind() == Kind::KeyValue && previous.is_postdated(cx.now.unix)
        });
        let current = self.previous.as_ref().map(|previous| previous.version());
        let newest = current.unwrap_or(0);

        match self.options.expected {
            // The expected version may have reached only a few holders.
            Some(expected) if expected > newest && get.search.read != Read::All => {
                return self.read(self.get(Read::All), Reply::Ready, cx);
            }
            Some(expected) if expected != newest => return Err(PutErrorKind::Conflict { current }),
            _ => {}
        }

        let sent = if self.attempts > 0 {
            self.record.version()
        } else {
            0
        };
        self.sign(newest.max(sent), cx.now)?;
        if self
            .previous
            .as_ref()
            .is_some_and(|previous| self.loses_to(previous))
        {
            return Err(PutErrorKind::Conflict { current });
        }
        Ok(self.check())
    }

    /// The version that the first read has found. If that read has no quorum, the write would have
    /// none either, so the put fails while it has changed nothing.
    fn predecessor(
        &self,
        read: Result<Found<A>, QueryError>,
        cx: &Context<'_>,
    ) -> Result<Option<Record>, QueryError> {
        // If the clocks agree, then the holders have a postdated version, which a write replaces.
        let may_replace = |shortfall: Shortfall| {
            shortfall.is_caused_by(Reason::Clock)
                && self.options.expected.is_none()
                && !cx.clocks.may_be_behind(cx.now, cx.config.network_kind)
        };
        match read {
            Ok(Found {
                shortfall: Some(shortfall),
                ..
            }) if self.options.quorum.is_none() && !may_replace(shortfall) => {
                Err(QueryError::QuorumNotMet(shortfall))
            }
            Ok(mut found) => Ok(found.records.pop()),
            // Holders report the postponed version if it is newer.
            Err(QueryError::Undecided) if self.options.expected.is_none() => Ok(None),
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

    /// The earliest expiry of a pair; `retention.rs` has the table.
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

    fn check(&mut self) -> Step<Written<A>> {
        let purpose = if self.takes_lease() || self.replaces_lease() {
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
            StoreReply::Checked(Approval::Accepted { is_leased }) => is_leased,
            StoreReply::Checked(Approval::Refused(reason)) => {
                return Err(PutErrorKind::Denied(reason));
            }
            StoreReply::Checked(Approval::Postponed) => return Err(QueryError::Undecided.into()),
            // The store has failed. The safe assumption is a lease: a failed put then keeps it.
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
        let write = Write {
            record: self.record.clone(),
            expected: options.expected,
            republish: self.republishes(),
            wait,
            quorum: options.quorum,
            is_blind: self.is_blind,
            verifies_conflicts: self.record.kind().has_one_version() && !self.has_false_report,
        };
        self.wait(State::Sending, Action::Send(write))
    }

    fn on_sent(&mut self, mut stored: Stored<A>, cx: &mut Context<'_>) -> Next<A> {
        let limit = cx.config.replicas(self.options.replication_factor);
        stored.count = stored.count.limited_to(limit);

        // Without the verdict of a peer, a blind write has skipped the local store too.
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

        // If a majority may be a cluster, then its absent nodes would outlast a version that expires.
        let refusal = Verdict::Refused(RecordError::NotACluster);
        let refusals = stored
            .refusals()
            .filter(|&verdict| verdict == refusal)
            .count();
        let is_permanence_refused = 2 * refusals >= stored.count.replication_factor.max(1);
        if self.record.expiry() == UnixTime::NEVER
            && matches!(self.draft, Draft::Pair { .. })
            && is_permanence_refused
            && !stored.is_contested
            && self.check_quorum(&stored).is_err()
        {
            self.is_in_cluster = false;
            self.is_permanence_refused = true;
            return self.read_and_retry(cx);
        }

        // A read has disproved the report of one subnet, which must not cause a further read.
        let is_disproved =
            self.has_false_report && stored.count.subnets.is_some() && stored.count.newer == 1;
        let next = self.record.version().saturating_add(1);
        let read = match reported_version(&stored) {
            _ if !self.record.kind().has_one_version() => return self.judge(stored, cx),
            _ if self.options.expected.is_some() => Read::All,
            Some(_) if is_disproved => return self.judge(stored, cx),
            Some(reported) => Read::AtLeast(reported.max(next)),
            None if self.is_blind && relies_on_joining_nodes(&stored, cx) => Read::AtLeast(next),
            None => return self.judge(stored, cx),
        };
        self.verify(self.get(read), Box::new(stored), Reply::Ready, cx)
    }

    /// Continues with a version that is not blind, which holders take whatever its expiry.
    fn read_and_retry(&mut self, cx: &mut Context<'_>) -> Next<A> {
        self.is_blind = false;
        self.read(self.get(Read::Quorum), Reply::Ready, cx)
    }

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

        // The winner may have been acknowledged before this put began.
        self.outlives = self.outlives.max(winner.expiry());
        if self.is_blind {
            self.is_blind = !is_confirmed;
            return self.outbid(winner.version(), cx.now);
        }

        // Only a write that began after this write has a greater version that is not ahead of the
        // clock.
        let clock = next_version_number(0, self.clock(cx.now));
        let is_concurrent = winner.version() <= clock.max(self.record.version());
        if !is_concurrent || !matches!(self.draft, Draft::Pair { .. }) {
            return self.outbid(winner.version(), cx.now);
        }

        stored.count.add_newer_versions();
        self.check_quorum(&stored)?;
        Ok(Step::Done(Written {
            is_superseded: true,
            ..self.written(*stored, cx)
        }))
    }

    /// Decides about a version that has not lost against a verified version. Objections matter only
    /// if they leave the write without a quorum.
    fn judge(&mut self, stored: Stored<A>, cx: &mut Context<'_>) -> Next<A> {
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
                // A pair is sent only after its lease is stored.
                self.attempts -= usize::from(self.sets_pair());
                return Err(PutErrorKind::StoreFull);
            }
            // The store has judged the expiry by the clock of a contact.
            Some(Verdict::Refused(RecordError::Expired)) if self.record.expiry() > cx.now.unix => {
                return Err(QueryError::WrongClock.into());
            }
            Some(Verdict::Refused(error)) => return Err(error.into()),
            Some(_) => return Err(PutErrorKind::StoreFailed),
        }

        // In a cluster, even one holder would keep its older version beyond this version.
        if self.is_in_cluster
            && let Some(expiry) = stored.refusals().filter_map(later_expiry).max()
        {
            return self.outlive(expiry, cx.now);
        }

        // A report has ended the wait for W acknowledgements, so the put has to wait for them now.
        if stored.is_contested && !self.has_false_report && self.record.kind().has_one_version() {
            self.has_false_report = true;
            return Ok(self.send());
        }

        let Err(error) = self.check_quorum(&stored) else {
            cx.versions.observe(self.record.clone(), cx.now.unix);
            return Ok(Step::Done(self.written(stored, cx)));
        };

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
            (Some(Reason::Clock), _) if may_retry && is_ahead => Ok(self.pause()),
            // A short TTL has ended on the way, and the version still has to replace its predecessor.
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

    /// Sends a version that lasts as long as an earlier version.
    fn outlive(&mut self, expiry: UnixTime, now: Now) -> Next<A> {
        self.outlives = self.outlives.max(expiry);
        self.outbid(self.record.version(), now)
    }

    /// Sends a version after `current`, if the last write wins for this kind of record.
    fn outbid(&mut self, current: u64, now: Now) -> Next<A> {
        let may_outbid = matches!(self.draft, Draft::Pair { .. } | Draft::Provider { .. });
        // A clock within the tolerance of the holders may have produced the version.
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

    /// Whether a success ends the lease of an earlier version. If this node is not a holder, its
    /// store would still republish that version.
    fn replaces_lease(&self) -> bool {
        !self.republishes() && self.record.kind() == Kind::KeyValue
    }

    fn finish(
        &mut self,
        result: Result<Written<A>, PutErrorKind>,
    ) -> Step<Result<Written<A>, PutError>> {
        let ends_lease = match &result {
            Ok(_) => self.replaces_lease() && self.was_leased,
            // A pair that spreads ends the lease of its predecessor on another node. Without a new
            // lease, the key would lose both values.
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

/// Whether a blind write lacks a read quorum of acknowledgements from nodes that would know a newer
/// version.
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

/// The median of what the subnets report, which one subnet cannot raise.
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
