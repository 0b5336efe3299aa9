//! The read before a write: whether a put needs it, and what follows from its result.

use super::attempt::Attempt;
use crate::interface::draft::Draft;
use crate::interface::outcome::Found;
use crate::interface::put_error::PutErrorKind;
use crate::network::NetworkPolicy;
use crate::quorum::{Reason, Shortfall};
use crate::{Kind, Now, QueryError, Read, Record, RecordError, UnixTime};

/// What follows a read of the current version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterRead {
    /// The record of the attempt follows the current version.
    Send,
    /// The expected version may have reached only a few holders, so all holders are asked before a
    /// conflict is reported.
    ReadAll,
}

/// Whether a put that is not blind has to read the current version.
pub(super) fn needs_read(attempt: &Attempt, network: NetworkPolicy) -> bool {
    let has_predecessor = matches!(attempt.draft, Draft::Pair { .. } | Draft::Signed { .. });
    let may_meet_permanent_pair = attempt.options.client.is_some()
        && attempt.record.kind() == Kind::KeyValue
        && network.trusts_peers;
    has_predecessor || may_meet_permanent_pair || attempt.options.expected.is_some()
}

/// Extracts the current version from a read. If the read missed its quorum, the write probably would
/// too, so by default the put fails before it changes anything.
pub(super) fn current_version<A>(
    attempt: &Attempt,
    result: Result<Found<A>, QueryError>,
    is_clock_behind: bool,
    now: UnixTime,
) -> Result<Option<Record>, QueryError> {
    let options = attempt.options;
    // The read may have missed its quorum because answers had invalid timestamps. Unless the local
    // clock is behind, the holders have a postdated version, which the write can replace. The holder
    // of a damaged replica still knows its version, and refuses an older version.
    let may_replace = |shortfall: Shortfall| {
        let is_postdated = shortfall.is_caused_by(Reason::Clock) && !is_clock_behind;
        options.expected.is_none() && (is_postdated || shortfall.is_caused_by(Reason::Damaged))
    };
    // No valid version can outbid a pair that is dated in the future, so its holders let the new
    // version replace it anyway.
    let counts = |record: &Record| record.kind() != Kind::KeyValue || !record.is_postdated(now);

    match result {
        Ok(Found {
            shortfall: Some(shortfall),
            ..
        }) if options.quorum.is_none() && !may_replace(shortfall) => {
            Err(QueryError::QuorumNotMet(shortfall))
        }
        Ok(mut found) => Ok(found.records.pop().filter(counts)),
        // The current version cannot be validated or read. Write anyway, because the holders will
        // report that version if it is newer.
        Err(QueryError::Undecided | QueryError::Damaged) if options.expected.is_none() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Checks the condition of the put against [`Attempt::previous`], which `read` has found, and signs
/// the successor.
pub(super) fn follow(
    attempt: &mut Attempt,
    read: Read,
    now: Now,
) -> Result<AfterRead, PutErrorKind> {
    let previous = attempt.previous.as_ref();
    // Another gateway has delivered the same record first, or a keeper stores it again.
    let is_repeated =
        previous.is_some_and(|previous| previous.as_bytes() == attempt.record.as_bytes());
    if is_repeated && (attempt.options.client.is_some() || attempt.is_restoring) {
        attempt.options.expected.take_if(|_| attempt.is_restoring);
        attempt.refresh(now)?;
        return Ok(AfterRead::Send);
    }

    // A client's pair expires, and the permanent version could then return.
    let is_permanent_pair =
        |record: &Record| record.kind() == Kind::KeyValue && record.never_expires();
    if attempt.options.client.is_some() && previous.is_some_and(is_permanent_pair) {
        return Err(RecordError::NotACluster.into());
    }

    let current = attempt.previous_version();
    let newest = current.unwrap_or(0);
    let has_expired = previous.is_some_and(|previous| previous.valid_until() <= now.unix);
    match attempt.options.expected {
        Some(0) if has_expired => {}
        // A signed condition only rules out later versions, so a lost record can be stored again.
        Some(expected) if expected > newest && attempt.is_restoring => {}
        Some(expected) if expected > newest && read != Read::All => return Ok(AfterRead::ReadAll),
        Some(expected) if expected != newest => return Err(PutErrorKind::Conflict { current }),
        _ => {}
    }

    // A retry must also exceed the version that this put has already sent.
    let sent = if attempt.sent > 0 {
        attempt.record.version()
    } else {
        0
    };
    attempt.sign(newest.max(sent), now)?;

    // If the caller chose the version number, the record can still lose to its predecessor.
    let previous = attempt.previous.as_ref();
    if previous.is_some_and(|previous| attempt.loses_to(previous)) {
        return Err(PutErrorKind::Conflict { current });
    }
    Ok(AfterRead::Send)
}
