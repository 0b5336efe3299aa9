//! Stored records whose dates are in the future.
//!
//! A node accepts no such record, so it has one only if its clock has gone back. If the clock was
//! ahead, the record would block its slot until its date, and then erase all later writes. But the
//! clock may also be behind now, and the record be the newest version. So a record gives way to a
//! smaller version only if it is also postdated by the *latest clock*: the clock that is furthest
//! ahead among this node and its contacts.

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
        let last_second = raw.expiry() - Duration::from_secs(1);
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
    if old == new || !rules.is_postdated(old, now) || rules.is_postdated(new, now) {
        return false;
    }
    if version_order(new, old).is_ge() {
        return true;
    }
    if !rules.is_postdated(old, latest_clock.max(now)) {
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

pub(super) fn has_future_version(record: &RawRecord, now: UnixTime) -> bool {
    UnixTime::from_micros(record.version()) > now + MAX_CLOCK_SKEW
}
