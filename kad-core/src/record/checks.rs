//! The checks of sizes, dates and types by which a record is verified.

use super::{
    Kind, MAX_CLOCK_SKEW, MAX_HORIZON, MAX_RECORD_OVERHEAD, RawRecord, RecordError, RecordTypeId,
    Rules,
};
use crate::{Duration, UnixTime};

/// Limits the expiry of a marker to the time for which a version that it has replaced can be valid.
/// Any node can claim a marker, which blocks all smaller versions.
pub(super) fn limit_marker(raw: RawRecord, rules: &Rules) -> RawRecord {
    let latest = raw.valid_until() + rules.max_ttl + 2 * MAX_CLOCK_SKEW;
    if rules.has_horizons(raw.kind()) || raw.expiry() <= latest {
        return raw;
    }
    raw.with_expiry(latest)
}

pub(super) fn check_size_and_expiry(
    raw: &RawRecord,
    rules: &Rules,
    now: UnixTime,
) -> Result<(), RecordError> {
    if raw.value().len() > rules.max_value
        || raw.limited_bytes() > rules.max_value + MAX_RECORD_OVERHEAD
    {
        return Err(RecordError::TooLarge);
    }
    if raw.expiry() <= now {
        return Err(RecordError::Expired);
    }
    Ok(())
}

pub(super) fn check_signed_dates(
    raw: &RawRecord,
    issued: UnixTime,
    rules: &Rules,
    now: UnixTime,
) -> Result<(), RecordError> {
    let latest = now + MAX_CLOCK_SKEW;
    if raw.date() > Some(latest) {
        return Err(RecordError::FromTheFuture);
    }

    // Pairs and tombstones have to outlive their predecessors. The predecessor of a pair may come
    // from a clock that is ahead.
    let longest = issued + rules.max_ttl;
    let is_valid = if raw.kind() == Kind::KeyValue {
        let is_within = |time, limit| time <= limit || time == UnixTime::NEVER;
        raw.end() <= raw.valid_until()
            && is_within(raw.end(), longest)
            && is_within(raw.valid_until(), latest + rules.max_ttl)
    } else if raw.has_horizon() {
        let earliest = if raw.is_tombstone() { longest } else { issued };
        // A record that never ends may have any `issued`, so that date would not limit its horizon.
        raw.end() != UnixTime::NEVER && (earliest..=issued + MAX_HORIZON).contains(&raw.end())
    } else if raw.kind() == Kind::Signed && raw.end() == UnixTime::NEVER {
        true
    } else if raw.is_tombstone() {
        raw.end() == longest
    } else {
        (issued..=longest).contains(&raw.end())
    };
    if is_valid {
        Ok(())
    } else {
        Err(RecordError::BadTtl)
    }
}

/// Fails unless the check of the type confirms the flags, subkey, version and expiry in the record's
/// header. The header lets a store order records without knowing their types.
pub(super) fn verify_typed(
    raw: &RawRecord,
    id: RecordTypeId,
    rules: &Rules,
    now: UnixTime,
) -> Result<(), RecordError> {
    let record_type = rules.types.get(id)?;
    let end = raw.end();
    let is_allowed = if raw.has_horizon() {
        record_type.has_horizon()
    } else {
        end <= now + MAX_CLOCK_SKEW + rules.max_ttl
    };
    if !is_allowed {
        return Err(RecordError::BadTtl);
    }

    // A marker has to be valid in its last second.
    let now = now.min(end - Duration::from_secs(1));
    let check = |time| {
        let checked = record_type.check(raw.name(), raw.value(), time);
        checked.map_err(RecordError::Invalid)
    };
    let checked = check(now)?;
    if checked.subkey != raw.subkey()
        || checked.version != raw.version()
        || checked.is_deletion != raw.is_tombstone()
    {
        return Err(RecordError::Malformed);
    }
    // The type may derive the expiry from the time, and the writer's clock may be ahead.
    if end > checked.expiry && end > check(now + MAX_CLOCK_SKEW)?.expiry {
        return Err(RecordError::BadTtl);
    }
    Ok(())
}
