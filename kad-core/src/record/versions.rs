//! Renewal of signed records, and the choice of their next version.

use super::{Announcement, Kind, MutableVersion, Record, Rules};
use crate::{Duration, Keypair, RENEWED_LIFETIME, UnixTime};

/// Signs a pinned record of `owner` again, for its original lifetime, even if it has expired.
///
/// Returns `None` for immutable values, tombstones and records of other keys, and for a record that still has its whole
/// lifetime or [`RENEWED_LIFETIME`] left.
#[must_use]
pub fn renew(record: &Record, owner: &Keypair, rules: &Rules, now: UnixTime) -> Option<Record> {
    if record.author() != Some(owner.public()) || record.is_tombstone() {
        return None;
    }
    let lifetime = Duration::from_secs(record.expiry().secs_since(record.issued()?));
    let (issued, expiry, value) = (now, now + lifetime, record.value());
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

    /// The remaining lifetime of an announcement that is renewed with a key `age` seconds after it was signed.
    fn renewed(lifetime: u64, age: u64, secret: u8) -> u64 {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let (keypair, made) = (Keypair::from_secret(&[1; 32]), UnixTime::from_secs(1_000_000));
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
    fn only_its_owner_renews_an_expired_record() {
        assert_eq!(renewed(DAY, 30 * DAY, 1), DAY);
        assert_eq!(renewed(DAY, 30 * DAY, 2), 0);
    }
}
