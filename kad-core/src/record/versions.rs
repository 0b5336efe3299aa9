//! The choice of the next version of a record, and the republication of leased records.

use super::layout::SignedFields;
use super::postdated::{REDATED_VERSION, has_future_version};
use super::{
    KeyValueVersion, Kind, MAX_CLOCK_SKEW, MIN_REPUBLISH_TTL, RawRecord, Record, RecordError,
    Rules, SignedVersion, Terms, precedence,
};
use crate::{Duration, Keypair, UnixTime};

/// A leased record with less TTL left than this, and than it was signed for, needs its owner's
/// attention: it may end before its next republication (paper, section 2.5).
pub const REPUBLISHED_TTL: Duration = Duration::from_secs(24 * 3600);

/// The version that follows `previous`, which is 0 if no version is known: one more, or the `clock`
/// in microseconds if that is greater. `clock` is the time since the Unix epoch.
///
/// So versions do not start again after a record has expired.
#[must_use]
pub fn next_version_number(previous: u64, clock: Duration) -> u64 {
    let micros = u64::try_from(clock.as_micros()).unwrap_or(u64::MAX);
    previous.saturating_add(1).max(micros)
}

/// The version of a signed record that follows `previous`; a `value` of `None` deletes it.
///
/// The new version expires no earlier than `previous`, unless that is permanent or has a horizon. No TTL
/// can outlast such a predecessor, so holders keep the new version as a marker.
#[must_use]
pub fn next_version<'a>(
    previous: Option<&Record>,
    salt: &'a [u8],
    value: Option<&'a [u8]>,
    ttl: Duration,
    rules: &Rules,
    now: UnixTime,
) -> SignedVersion<'a> {
    let dated = previous
        .filter(|previous| !previous.is_postdated(now) && previous.end() != UnixTime::NEVER);
    let issued = next_issued(dated, now);
    let expiry = match value {
        None => issued + rules.max_ttl,
        Some(_) => dated
            .filter(|previous| !previous.has_horizon())
            .map_or(issued, |previous| previous.end())
            .max(now + ttl),
    };
    SignedVersion {
        salt,
        version: next_version_number(version_of(previous), now.since_epoch()),
        issued,
        expiry,
        value,
    }
}

/// The version of a key-value pair that follows `previous`, and ends after `ttl`. A `value` of
/// `None` deletes the pair. Its holders remember it for the maximum TTL, as any network allows.
#[must_use]
pub fn next_key_value<'a>(
    previous: Option<&Record>,
    key: &'a [u8],
    value: Option<&'a [u8]>,
    ttl: Duration,
    rules: &Rules,
    now: UnixTime,
) -> KeyValueVersion<'a> {
    let outlived = previous.map_or(now, |previous| previous.valid_until());
    KeyValueVersion {
        key,
        version: next_version_number(version_of(previous), now.since_epoch()),
        issued: now,
        expiry: outlived.max(now + rules.max_ttl),
        end: now + ttl,
        value,
    }
}

fn version_of(previous: Option<&Record>) -> u64 {
    previous.map_or(0, |previous| previous.version())
}

/// The previous version may be dated ahead of this clock, and its successor has to outlive it.
fn next_issued(previous: Option<&Record>, now: UnixTime) -> UnixTime {
    let issued = previous.and_then(|previous| previous.issued());
    issued.map_or(now, |issued| issued.max(now))
}

/// Returns a fresh version of a leased record, even if the record has expired. A signed record is
/// signed again by one of the `signers`, for its original TTL; a key-value pair is extended to at
/// most half of the maximum TTL. For a typed record, the [type](super::RecordType::republish)
/// returns a value.
///
/// Returns `None` for immutable values, tombstones, signed records with a horizon and records of other
/// keys, and for a record that still has its whole TTL left.
#[must_use]
pub fn reissue(
    record: &Record,
    signers: &[Keypair],
    rules: &Rules,
    now: UnixTime,
) -> Option<Record> {
    if record.is_tombstone() {
        return None;
    }
    if let Kind::Application(id) = record.kind() {
        let record_type = rules.types.get(id).ok()?;
        let value = record_type.republish(record.name(), record.as_raw().value(), now)?;
        let republished = Record::typed(id, record.name(), &value, rules, now).ok()?;
        let is_newer = precedence(&republished, record).is_gt() || rules.is_postdated(record, now);
        return (is_newer && republished.subkey() == record.subkey()).then_some(republished);
    }
    let author = record.author().filter(|_| !record.has_horizon())?;
    let signer = signers.iter().find(|signer| signer.public() == author)?;
    // A record that is dated ahead, to follow its predecessor, may seem to have no TTL.
    let ttl = Duration::from_secs(record.end().secs_since(record.issued()?));
    let mut ttl = ttl.max(MIN_REPUBLISH_TTL).min(rules.max_ttl);
    if record.end() >= now + ttl && !record.is_postdated(now) {
        return None;
    }
    if record.kind() == Kind::KeyValue {
        // Another writer may have overwritten the pair since it was last published, and a holder
        // that has missed that write accepts the republication. The newer version hides the
        // republication only for the maximum TTL, so the republication has to end earlier.
        let remaining = Duration::from_secs(record.end().secs_since(now));
        let longest = (rules.max_ttl / 2).max(MIN_REPUBLISH_TTL);
        ttl = ttl.min(longest.max(remaining));
    }
    // The sizes and the TTL are those of a verified record.
    sign_again(record, signer, ttl, rules, now).ok()
}

/// Whether a lease can keep a record alive: it is an immutable value or a tombstone, it has a horizon, one
/// of the `signers` has signed it, or its type returns a fresh value.
#[must_use]
pub fn is_republishable(
    record: &Record,
    signers: &[Keypair],
    rules: &Rules,
    now: UnixTime,
) -> bool {
    if record.is_tombstone() || record.has_horizon() {
        return true;
    }
    if let Kind::Application(id) = record.kind() {
        let fresh = rules
            .types
            .get(id)
            .map(|record_type| record_type.republish(record.name(), record.as_raw().value(), now));
        return matches!(fresh, Ok(Some(_)));
    }
    let author = record.author();
    author.is_none_or(|author| signers.iter().any(|signer| signer.public() == author))
}

/// Signs the name, version and value of a signed record, a provider record or a key-value pair
/// with this key and these rules, to last for `ttl` from `now` on. With [`Duration::MAX`], a pair
/// or a signed record is permanent.
///
/// # Errors
/// [`RecordError::UnknownKind`] for the other kinds, and the errors of [`Record::signed`].
pub fn sign_again(
    record: &RawRecord,
    signer: &Keypair,
    ttl: Duration,
    rules: &Rules,
    now: UnixTime,
) -> Result<Record, RecordError> {
    sign_as(
        record,
        version_when_signed_again(record, now),
        signer,
        ttl,
        rules,
        now,
    )
}

/// Signs a postdated record again with the present time and its original TTL, so that peers accept
/// it. Returns `None` if the record is not postdated, or if none of the `signers` is its author.
#[must_use]
pub fn redate(
    record: &RawRecord,
    signers: &[Keypair],
    rules: &Rules,
    now: UnixTime,
) -> Option<Record> {
    let author = record.author().filter(|_| record.is_postdated(now))?;
    let signer = signers.iter().find(|signer| signer.public() == author)?;
    let ttl = match record.end() {
        UnixTime::NEVER => Duration::MAX,
        end => Duration::from_secs(end.secs_since(record.issued()?)),
    };
    let version = match record.kind() {
        // Trusted nodes take any version of a pair that never expires.
        Kind::KeyValue if record.valid_until() == UnixTime::NEVER => record.version(),
        Kind::KeyValue if has_future_version(record, now) => REDATED_VERSION,
        _ => version_when_signed_again(record, now),
    };
    sign_as(record, version, signer, ttl, rules, now).ok()
}

/// The version of a record, unless it is a postdated announcement, which the next announcement of
/// its provider could not outbid.
fn version_when_signed_again(record: &RawRecord, now: UnixTime) -> u64 {
    if record.kind() == Kind::Provider
        && record.is_postdated(now)
        && has_future_version(record, now)
    {
        return next_version_number(0, now.since_epoch());
    }
    record.version()
}

fn sign_as(
    record: &RawRecord,
    version: u64,
    signer: &Keypair,
    ttl: Duration,
    rules: &Rules,
    now: UnixTime,
) -> Result<Record, RecordError> {
    let end = now + ttl;
    let expiry = match record.kind() {
        Kind::Immutable | Kind::Application(_) => return Err(RecordError::UnknownKind),
        Kind::Signed | Kind::Provider => end,
        Kind::KeyValue if record.valid_until().max(end) == UnixTime::NEVER => UnixTime::NEVER,
        Kind::KeyValue => {
            // The pair may be from a network with longer TTLs.
            let longest = now + rules.max_ttl;
            record
                .valid_until()
                .clamp(longest, longest + MAX_CLOCK_SKEW)
        }
    };
    let key = match record.kind() {
        Kind::Signed => super::signed_key(signer.node_id(), record.name()),
        _ => record.derive_key(),
    };
    let fields = SignedFields {
        kind: record.kind(),
        name: record.name(),
        version,
        issued: now,
        expiry,
        end,
        value: Some(record.value()).filter(|_| !record.is_tombstone()),
        terms: Terms {
            has_horizon: record.has_horizon() && end != UnixTime::NEVER,
            condition: None,
        },
    };
    let signed = Record::sign(signer, key, &fields, rules, now)?;

    // The record may hide a permanent version.
    if record.expiry() == UnixTime::NEVER {
        return Ok(signed.with_expiry(UnixTime::NEVER));
    }
    Ok(signed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Announcement, Key, NetworkId, Parameters};

    const DAY: u64 = 24 * 3600;

    /// The remaining TTL of an announcement that is republished with a key `age` seconds after it
    /// was signed.
    fn republished(ttl: u64, age: u64, secret: u8) -> u64 {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let keypair = Keypair::from_secret(&[1; 32]);
        let made = UnixTime::from_secs(1_000_000);
        let announcement = Announcement {
            key: Key::default(),
            version: 1,
            issued: made,
            expiry: made + Duration::from_secs(ttl),
            payload: Some(b"here"),
        };
        let record = Record::provider(&keypair, &announcement, &rules, made).unwrap();
        let now = made + Duration::from_secs(age);
        let republished = reissue(&record, &[Keypair::from_secret(&[secret; 32])], &rules, now);
        republished.unwrap_or(record).expiry().secs_since(now)
    }

    #[test]
    fn a_record_is_republished_for_its_original_ttl() {
        for ttl in [10, 120, 3600, DAY, 2 * DAY] {
            assert_eq!(republished(ttl, ttl / 2 + 1, 1), ttl);
        }
        assert_eq!(republished(7 * DAY, DAY, 1), 7 * DAY);
        assert_eq!(republished(7 * DAY, 6 * DAY + 1, 1), 7 * DAY);
    }

    #[test]
    fn the_republication_of_an_overwritten_pair_ends_before_its_successor_expires() {
        let keypair = Keypair::from_secret(&[1; 32]);
        let made = UnixTime::from_secs(1_000_000);
        for longest in [1200, DAY, 7 * DAY] {
            let max_ttl = Duration::from_secs(longest);
            let parameters = Parameters {
                max_ttl,
                ..Parameters::default()
            };
            let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
            let write = |value: &[u8], now| {
                let draft = next_key_value(None, b"key", Some(value), max_ttl, &rules, now);
                Record::key_value(&keypair, &draft, &rules, now).unwrap()
            };
            let mut record = write(b"old", made);
            let mut published = made;
            for _ in 0..30 {
                // The successor is written right after a publication, and noticed at the next.
                let successor = write(b"new", published);
                let wait = (record.end().secs_since(published) / 2).min(DAY);
                published = published + Duration::from_secs(wait);
                let signers = core::slice::from_ref(&keypair);
                if let Some(republished) = reissue(&record, signers, &rules, published) {
                    assert!(precedence(&republished, &record).is_gt());
                    assert!(republished.end() >= record.end());
                    record = republished;
                }
                assert!(record.is_live(published));
                assert!(record.end() <= successor.expiry(), "{longest} s");
            }
        }
    }

    #[test]
    fn only_its_owner_republishes_an_expired_record() {
        assert_eq!(republished(DAY, 30 * DAY, 1), DAY);
        assert_eq!(republished(DAY, 30 * DAY, 2), 0);
    }

    #[test]
    fn a_version_is_the_clock_in_microseconds_unless_its_predecessor_is_ahead() {
        let clock = Duration::from_millis(1500);
        assert_eq!(next_version_number(0, clock), 1_500_000);
        assert_eq!(next_version_number(1_499_999, clock), 1_500_000);
        assert_eq!(next_version_number(1_500_000, clock), 1_500_001);
        assert_eq!(next_version_number(u64::MAX, clock), u64::MAX);
    }
}
