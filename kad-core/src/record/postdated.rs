//! Stored records whose dates are in the future.
//!
//! A node accepts no such record, so it has one only if its clock has gone back. If the clock was
//! ahead, the record would block its slot until its date, and then erase all later writes. But the
//! clock may also be behind now, and the record be the newest version. So a record gives way to a
//! smaller version only if it is also postdated by the *latest clock*: the clock that is furthest
//! ahead among this node and its contacts.
//!
//! A record that never expires hides a permanent version, or is one. So the only smaller version that
//! replaces it is a copy of itself.

use super::{Kind, MAX_CLOCK_SKEW, RawRecord, Rules, verify_typed, version_order};
use crate::{Duration, UnixTime};

/// The version of a pair after [`redate`](super::redate). The time of its write is unknown, so it loses against
/// any other version.
pub const REDATED_VERSION: u64 = 1;

impl Rules {
    /// [`RawRecord::is_postdated`], for typed records too. A typed record has no date, so it counts
    /// as postdated if it is invalid `now`, but valid in its last second.
    #[must_use]
    pub fn is_postdated(&self, raw: &RawRecord, now: UnixTime) -> bool {
        let Kind::Application(id) = raw.kind() else {
            return raw.is_postdated(now);
        };
        let last_second = raw.end() - Duration::from_secs(1);
        last_second > now
            && verify_typed(raw, id, self, now).is_err()
            && verify_typed(raw, id, self, last_second).is_ok()
    }
}

/// Whether `new` replaces a postdated record although [`put_status`](super::put_status) refuses it.
/// `latest_clock` is from [`StoreOp::Put`](crate::StoreOp::Put).
#[must_use]
pub fn corrects_date(
    old: &RawRecord,
    new: &RawRecord,
    rules: &Rules,
    now: UnixTime,
    latest_clock: UnixTime,
) -> bool {
    if old.expiry() == UnixTime::NEVER && new.version() < old.version() {
        return is_same_write(old, new) && has_future_version(old, now);
    }
    if old.as_bytes() == new.as_bytes()
        || !rules.is_postdated(old, now)
        || rules.is_postdated(new, now)
    {
        return false;
    }
    if version_order(new, old).is_ge() {
        return true;
    }
    // A holder that is away would bring `old` back, and a record that never expires would be lost with it.
    if new.expiry() == UnixTime::NEVER || !rules.is_postdated(old, latest_clock.max(now)) {
        return false;
    }

    // A repair may bring the predecessor of the postdated version, so only a current write counts.
    let is_current = match new.kind() {
        Kind::Application(_) => return true,
        Kind::KeyValue if new.version() == REDATED_VERSION => {
            new.author() == old.author() && new.value() == old.value()
        }
        _ => UnixTime::from_micros(new.version()) + MAX_CLOCK_SKEW >= now,
    };
    is_current && has_future_version(old, now)
}

/// Whether two records of one slot differ at most in their versions.
fn is_same_write(one: &RawRecord, other: &RawRecord) -> bool {
    let dates = |record: &RawRecord| (record.issued(), record.end());
    (one.author(), dates(one), one.value()) == (other.author(), dates(other), other.value())
        && one.is_tombstone() == other.is_tombstone()
}

pub(super) fn has_future_version(record: &RawRecord, now: UnixTime) -> bool {
    UnixTime::from_micros(record.version()) > now + MAX_CLOCK_SKEW
}
