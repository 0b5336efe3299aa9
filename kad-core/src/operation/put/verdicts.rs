//! What follows from the verdicts of the holders: success, failure, a read, or another attempt.
//!
//! These functions only decide. The put carries out their decisions.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::attempt::Attempt;
use super::lease::LeaseChange;
use super::lifetime::Permanence;
use crate::interface::draft::Draft;
use crate::interface::outcome::Stored;
use crate::interface::put_error::PutErrorKind;
use crate::limits::source::Source;
use crate::quorum::{Reason, majority};
use crate::record::{CLOCK_TOLERANCE, MAX_CLOCK_SKEW, next_version_number};
use crate::{Address, Kind, Now, QueryError, Read, Record, RecordError, UnixTime, Verdict};

/// The maximum number of versions that one put sends.
const MAX_ATTEMPTS: usize = 4;

/// What has to happen before the verdicts can be [judged](judge).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Doubt {
    /// No peer has answered a blind write, so nothing was stored. The local replica alone is a
    /// quorum, so a normal write can succeed.
    Unanswered,
    /// The holders accept no version that never expires.
    PermanenceRefused,
    /// A newer version may exist. The version numbers in verdicts are not signed, so only this read of
    /// the record itself can prove that.
    NewerVersion(Read),
}

/// The end of an attempt that has not failed for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Judgement {
    Succeed,
    /// Send the same version again, and wait for the write quorum this time.
    Resend,
    /// Retry with a version above this version.
    Outbid(u64),
    /// Retry with a version that holders keep at least until this time.
    Outlive(UnixTime),
    /// Retry with a higher version after a pause.
    Pause,
    /// Send the same version again after a pause, as the holders limit the rate of the record.
    Throttle,
}

/// Examines the verdicts. `is_joining` says whether the local store may lack records.
pub(super) fn doubt<A: Address>(
    attempt: &Attempt,
    stored: &Stored<A>,
    is_joining: bool,
) -> Option<Doubt> {
    // A blind write only reaches the local store after a peer has answered.
    let is_unanswered = stored.holders.is_empty()
        && stored.refused.is_empty()
        && !stored.local
        && stored.leased.is_none();
    let needed = attempt
        .options
        .quorum
        .unwrap_or(stored.count.replication_factor);
    if attempt.is_blind && is_unanswered && needed <= 1 {
        return Some(Doubt::Unanswered);
    }
    if is_permanence_refused(attempt, stored) {
        return Some(Doubt::PermanenceRefused);
    }

    // Once a report of a newer version has proved false, a single subnet cannot trigger another read.
    let is_disproved =
        attempt.has_false_report && stored.count.subnets.is_some() && stored.count.newer == 1;
    let next = attempt.record.version().saturating_add(1);
    let read = match reported_version(stored) {
        _ if !attempt.record.kind().has_one_version() => return None,
        _ if attempt.options.expected.is_some() => Read::All,
        Some(_) if is_disproved => return None,
        Some(reported) => Read::AtLeast(reported.max(next)),
        // Joining nodes may not have received the newest version yet, so their acknowledgements don't
        // prove that the blind write is newer.
        None if attempt.is_blind && relies_on_joining_nodes(stored, is_joining) => {
            Read::AtLeast(next)
        }
        None => return None,
    };
    Some(Doubt::NewerVersion(read))
}

/// Whether a pair has to fall back to the maximum TTL, because at least half of the holders are set up
/// for an open network. With fewer refusals the majority may be trusted nodes, whose absent peers could
/// bring back an older, permanent version after the new version has expired.
fn is_permanence_refused<A>(attempt: &Attempt, stored: &Stored<A>) -> bool {
    let refusal = Verdict::Refused(RecordError::NotACluster);
    let refusals = stored
        .refusals()
        .filter(|&verdict| verdict == refusal)
        .count();
    let needs_trust =
        attempt.lifetime.permanence == Permanence::Expected || attempt.record.never_expires();

    attempt.is_pair()
        && needs_trust
        && 2 * refusals >= stored.count.replication_factor.max(1)
        && !stored.is_contested
        && check_quorum(attempt, stored).is_err()
}

/// Whether a pair succeeds although a read after its write has found the newer version `winner`. The
/// last write wins, so it counts as overwritten immediately by a concurrent write.
///
/// The winner was not concurrent if it is ahead of both the local clock and the put's version. A blind
/// put cannot tell, because the winner may have been acknowledged before the put began.
pub(super) fn is_superseded(attempt: &Attempt, winner: &Record, now: Now) -> bool {
    let clock = next_version_number(0, attempt.clock(now));
    let is_concurrent = winner.version() <= clock.max(attempt.record.version());
    attempt.is_pair() && !attempt.is_blind && is_concurrent
}

/// Decides whether a write succeeds, fails or is retried, given that no read has found a newer version.
/// Refusals by peers generally matter only if the write misses its quorum.
pub(super) fn judge<A: Address>(
    attempt: &Attempt,
    stored: &Stored<A>,
    now: Now,
) -> Result<Judgement, PutErrorKind> {
    if let Some(retry) = judge_lease(attempt, stored.leased, now.unix)? {
        return Ok(retry);
    }

    // Among trusted nodes, retry with a later expiry if even one holder has an older version that would
    // outlive this version.
    if attempt.lifetime.permanence == Permanence::Expected
        && let Some(expiry) = stored.refusals().filter_map(later_expiry).max()
    {
        return Ok(Judgement::Outlive(expiry));
    }

    // The query returned early because a newer version was reported, but the read did not find that
    // version.
    if stored.is_contested && !attempt.has_false_report && attempt.record.kind().has_one_version() {
        return Ok(Judgement::Resend);
    }

    match check_quorum(attempt, stored) {
        Ok(()) => Ok(Judgement::Succeed),
        Err(error) if attempt.record.kind() == Kind::Immutable => Err(error),
        Err(error) => judge_shortfall(attempt, stored, error, now),
    }
}

/// A record that is to be republished needs its lease in the local store. Returns the retry that the
/// verdict of the store calls for.
fn judge_lease(
    attempt: &Attempt,
    verdict: Option<Verdict>,
    now: UnixTime,
) -> Result<Option<Judgement>, PutErrorKind> {
    match verdict {
        // The deadline has passed while the local store was still writing the lease.
        None if attempt.options.keep.is_some()
            || attempt.sets_pair() && LeaseChange::of(attempt) == LeaseChange::Take =>
        {
            Err(PutErrorKind::StoreFailed)
        }
        None | Some(Verdict::Stored | Verdict::Unchanged) => Ok(None),
        Some(Verdict::Stale { current } | Verdict::Conflict { current }) => {
            Ok(Some(Judgement::Outbid(current)))
        }
        Some(Verdict::Outlived { expiry }) => Ok(Some(Judgement::Outlive(expiry))),
        Some(Verdict::Full | Verdict::KeyFull) => Err(PutErrorKind::StoreFull),
        // The record is live by the local clock, but the store found it expired by the clock of a
        // contact.
        Some(Verdict::Refused(RecordError::Expired)) if attempt.record.expiry() > now => {
            Err(QueryError::WrongClock.into())
        }
        Some(Verdict::Refused(error)) => Err(error.into()),
        Some(_) => Err(PutErrorKind::StoreFailed),
    }
}

/// The write has missed its quorum with `error`. The most frequent cause decides whether a retry can
/// help.
fn judge_shortfall<A: Address>(
    attempt: &Attempt,
    stored: &Stored<A>,
    error: PutErrorKind,
    now: Now,
) -> Result<Judgement, PutErrorKind> {
    let record = &attempt.record;
    let is_ahead = UnixTime::from_micros(record.version()) > now.unix;
    let may_retry = attempt.is_pair() && attempt.sent < MAX_ATTEMPTS;
    let soon = now.unix + 2 * CLOCK_TOLERANCE;

    match stored.count.cause.map(|cause| cause.reason) {
        Some(Reason::NewerVersion) if let Some(current) = reported_version(stored) => {
            Ok(Judgement::Outbid(current))
        }
        Some(Reason::NewerVersion) if let Some(expiry) = median_report(stored, later_expiry) => {
            Ok(Judgement::Outlive(expiry))
        }
        // Outbidding has pushed the version ahead of the clock. Let the holders' clocks catch up.
        Some(Reason::Clock) if may_retry && is_ahead => Ok(Judgement::Pause),
        // A record with a short TTL has expired in transit. It still has to replace its predecessor,
        // so retry with a later expiry.
        Some(Reason::Clock) if may_retry && record.expiry() < soon => Ok(Judgement::Outlive(soon)),
        Some(Reason::RateLimited) if now.monotonic < attempt.waits_until() => {
            Ok(Judgement::Throttle)
        }
        Some(Reason::RateLimited) => Err(PutErrorKind::RateLimited),
        _ => Err(error),
    }
}

/// Checks that a put may retry with a version above `current`. Only pairs and announcements are
/// last-write-wins; other kinds fail with a conflict.
pub(super) fn check_outbid(
    attempt: &Attempt,
    current: u64,
    now: UnixTime,
) -> Result<(), PutErrorKind> {
    let may_outbid = matches!(attempt.draft, Draft::Pair { .. } | Draft::Provider { .. });
    // A holder's clock can be `MAX_CLOCK_SKEW` ahead of the local clock, and the other writer's clock
    // can be as far ahead of the holder's.
    // Trusted nodes take any version of a record that never expires.
    let is_plausible = UnixTime::from_micros(current) <= now + 2 * MAX_CLOCK_SKEW
        || attempt.lifetime.permanence == Permanence::Expected
            && attempt.kept_until(now) == UnixTime::NEVER;
    if !is_plausible && attempt.is_pair() {
        return Err(QueryError::WrongClock.into());
    }
    if !may_outbid || !is_plausible || attempt.sent >= MAX_ATTEMPTS {
        return Err(PutErrorKind::Conflict {
            current: Some(current),
        });
    }
    Ok(())
}

pub(super) fn check_quorum<A>(attempt: &Attempt, stored: &Stored<A>) -> Result<(), PutErrorKind> {
    let checked = stored.count.check(attempt.options.quorum);
    checked.map_err(|shortfall| PutErrorKind::QuorumNotMet {
        shortfall,
        replicas: Box::new(stored.count),
    })
}

/// Whether a blind write falls short of a majority without the acknowledgements of joining nodes,
/// which may not know about a newer version yet.
fn relies_on_joining_nodes<A>(stored: &Stored<A>, is_joining: bool) -> bool {
    let joining = stored.unchecked + usize::from(stored.local && is_joining);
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
