//! Renewal of signed records, and the choice of their next version.

use super::{Announcement, Kind, MAX_CLOCK_SKEW, MutableVersion, Record, Rules};
use crate::raw::RENEWED_LIFETIME;
use crate::{Duration, Keypair, UnixTime};

/// The version of a mutable record that follows `previous`; a `value` of `None` deletes it.
///
/// The new version expires no earlier than `previous`, or holders that missed it would bring the
/// old version back.
#[must_use]
pub fn next_version<'a>(
    previous: Option<&Record>,
    salt: &'a [u8],
    value: Option<&'a [u8]>,
    lifetime: Duration,
    rules: &Rules,
    now: UnixTime,
) -> MutableVersion<'a> {
    // The previous version may be dated ahead of this clock.
    let issued = previous
        .and_then(|previous| previous.issued())
        .map_or(now, |issued| issued.max(now));
    let expiry = match value {
        None => issued + rules.max_lifetime,
        Some(_) => previous
            .map_or(now, |previous| previous.expiry())
            .max(now + lifetime),
    };
    let seq = previous
        .map_or(0, |previous| previous.seq())
        .saturating_add(1);
    MutableVersion {
        salt,
        seq,
        issued,
        expiry,
        value,
    }
}

/// The next version of a record whose versions follow a clock, such as a peer record: the reading
/// of the clock, or one more than `previous` if the clock has not passed that.
#[must_use]
pub fn next_clock_version(previous: u64, clock: u64) -> u64 {
    previous.saturating_add(1).max(clock)
}

/// The time of issue with which an announcement or withdrawal replaces the version that holders
/// report. `None` if that is so far ahead that they would refuse the record.
#[must_use]
pub fn next_issued(reported: u64, now: UnixTime) -> Option<UnixTime> {
    let issued = UnixTime::from_secs(next_clock_version(reported, now.as_secs()));
    (issued <= now + MAX_CLOCK_SKEW).then_some(issued)
}

/// Signs a pinned record of `owner` again, for its original lifetime, even if it has expired.
///
/// Returns `None` for immutable values, tombstones and records of other keys, and for a record that
/// still has its whole lifetime or [`RENEWED_LIFETIME`] left.
#[must_use]
pub fn renew(record: &Record, owner: &Keypair, rules: &Rules, now: UnixTime) -> Option<Record> {
    if record.author() != Some(owner.public()) || record.is_tombstone() {
        return None;
    }
    let lifetime = Duration::from_secs(record.expiry().secs_since(record.issued()?));
    let issued = now;
    let expiry = now + lifetime;
    let value = record.value();
    if record.expiry() >= expiry.min(now + RENEWED_LIFETIME) {
        return None;
    }
    let renewed = match record.kind() {
        Kind::Immutable => return None,
        Kind::Mutable => {
            let version = MutableVersion {
                salt: record.salt(),
                seq: record.seq(),
                issued,
                expiry,
                value: Some(&value),
            };
            Record::mutable(owner, &version, rules, now)
        }
        Kind::Provider => {
            let announcement = Announcement {
                key: record.key(),
                issued,
                expiry,
                payload: Some(&value),
            };
            Record::provider(owner, &announcement, rules, now)
        }
    };
    // The sizes and the lifetime are those of a verified record.
    renewed.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, NetworkId, Parameters};

    const DAY: u64 = 24 * 3600;

    /// The remaining lifetime of an announcement that is renewed with a key `age` seconds after it
    /// was signed.
    fn renewed(lifetime: u64, age: u64, secret: u8) -> u64 {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let keypair = Keypair::from_secret(&[1; 32]);
        let made = UnixTime::from_secs(1_000_000);
        let announcement = Announcement {
            key: Key::default(),
            issued: made,
            expiry: made + Duration::from_secs(lifetime),
            payload: Some(b"here"),
        };
        let record = Record::provider(&keypair, &announcement, &rules, made).unwrap();
        let now = made + Duration::from_secs(age);
        let renewed = renew(&record, &Keypair::from_secret(&[secret; 32]), &rules, now);
        renewed.unwrap_or(record).expiry().secs_since(now)
    }

    #[test]
    fn a_record_is_renewed_for_its_original_lifetime() {
        for lifetime in [10, 120, 3600, DAY, 2 * DAY] {
            assert_eq!(renewed(lifetime, lifetime / 2 + 1, 1), lifetime);
        }
        assert_eq!(renewed(7 * DAY, DAY, 1), 6 * DAY, "it lives long enough");
        assert_eq!(renewed(7 * DAY, 6 * DAY + 1, 1), 7 * DAY);
    }

    #[test]
    fn an_announcement_follows_the_reported_version_whatever_the_clock() {
        let next =
            |reported| next_issued(reported, UnixTime::from_secs(1000)).map(UnixTime::as_secs);
        assert_eq!(
            [0, 999, 1000, 1599].map(next),
            [1000, 1000, 1001, 1600].map(Some)
        );
        assert_eq!([1600, u64::MAX].map(next), [None; 2]);
    }

    #[test]
    fn only_its_owner_renews_an_expired_record() {
        assert_eq!(renewed(DAY, 30 * DAY, 1), DAY);
        assert_eq!(renewed(DAY, 30 * DAY, 2), 0);
    }
}
