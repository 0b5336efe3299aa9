//! Records: new ones verify, altered ones do not, and all nodes agree on which of two wins.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use kad_core::record::{
    Content, MAX_PROVIDER_PAYLOAD, MAX_RECORD, MAX_SALT, MAX_SIGNED_VALUE, MAX_VALUE, RawRecord,
    precedence, put_status,
};
use kad_core::{
    Announcement, Duration, Key, Keypair, Kind, NetworkId, Parameters, Record, RecordError, Rules,
    SignedVersion, UnixTime, Verdict,
};
use proptest::prelude::*;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

fn rules_of(name: &str) -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new(name, &parameters), &parameters)
}

fn rules() -> Rules {
    rules_of("records")
}

fn owner(number: u8) -> Keypair {
    Keypair::from_secret(&[number; 32])
}

fn record_at(version: u64, value: Option<&[u8]>) -> SignedVersion<'_> {
    SignedVersion {
        salt: b"salt",
        version,
        issued: NOW,
        expiry: NOW + if value.is_some() { DAY } else { WEEK },
        value,
    }
}

fn signed_record(version: u64, value: Option<&[u8]>) -> Record {
    Record::signed(&owner(1), &record_at(version, value), &rules(), NOW).expect("a fair record")
}

fn announcement(payload: Option<&[u8]>) -> Announcement<'_> {
    Announcement {
        version: NOW.as_secs(),
        key: Key::from_limbs([1, 2, 3, 4]),
        issued: NOW,
        expiry: NOW + if payload.is_some() { DAY } else { WEEK },
        payload,
    }
}

fn provider(payload: Option<&[u8]>) -> Record {
    Record::provider(&owner(2), &announcement(payload), &rules(), NOW).expect("a fair record")
}

fn immutable(value: &[u8]) -> Record {
    Record::immutable(value, NOW + DAY, &rules(), NOW).expect("a fair record")
}

fn of_content(content: Content) -> Record {
    Record::with_content(content, b"value", NOW + DAY, &rules(), NOW).expect("a fair record")
}

fn one_of_each() -> [Record; 7] {
    [
        immutable(b"value"),
        of_content(Content::Index),
        of_content(Content::CHUNK),
        signed_record(3, Some(b"value")),
        signed_record(4, None),
        provider(Some(b"here")),
        provider(None),
    ]
}

/// As a peer gets it: the bytes, and for immutable records the remaining TTL.
fn received(record: &Record, rules: &Rules, now: UnixTime) -> Result<Record, RecordError> {
    Record::verify(
        RawRecord::parse(record.as_bytes().clone(), record.expiry())?,
        rules,
        now,
    )
}

#[test]
fn a_new_record_verifies_and_keeps_its_fields() {
    for record in one_of_each() {
        assert_eq!(
            received(&record, &rules(), NOW),
            Ok(record.clone()),
            "{record:?}"
        );
    }
}

#[test]
fn the_same_bytes_with_another_content_type_have_another_key() {
    let [all, index, chunk, ..] = one_of_each();
    let keys = BTreeSet::from([&all, &index, &chunk].map(Record::key));
    assert_eq!(keys.len(), 3);
    assert_eq!(
        [&all, &index, &chunk]
            .map(|record| kad_core::Config::default().replicas(record.replicas())),
        [20, 20, 5]
    );
}

#[test]
fn a_signature_is_bound_to_its_network() {
    for record in one_of_each()
        .iter()
        .filter(|record| record.author().is_some())
    {
        assert_eq!(
            received(record, &rules_of("another"), NOW),
            Err(RecordError::BadSignature)
        );
    }
}

#[test]
fn a_signature_is_bound_to_its_kind() {
    for record in one_of_each()
        .iter()
        .filter(|record| record.author().is_some())
    {
        for kind in [1, 2] {
            let mut bytes = record.as_bytes().to_vec();
            if bytes[1] == kind {
                continue;
            }
            bytes[1] = kind;
            let raw = RawRecord::parse(bytes.into(), record.expiry());
            assert!(
                raw.and_then(|raw| Record::verify(raw, &rules(), NOW))
                    .is_err()
            );
        }
    }
}

#[test]
fn a_signed_record_with_any_changed_byte_fails_verification() {
    for record in one_of_each()
        .iter()
        .filter(|record| record.author().is_some())
    {
        // Not the kind: any bytes are an immutable value, which has another key.
        for place in (0..record.as_bytes().len()).filter(|place| *place != 1) {
            let mut bytes = record.as_bytes().to_vec();
            bytes[place] ^= 1;
            let raw = RawRecord::parse(bytes.into(), record.expiry());
            assert!(
                raw.and_then(|raw| Record::verify(raw, &rules(), NOW))
                    .is_err(),
                "byte {place} of {record:?}"
            );
        }
    }
}

#[test]
fn a_record_is_valid_until_the_second_before_its_expiry() {
    for record in one_of_each() {
        let last = record.expiry() - Duration::from_secs(1);
        assert!(received(&record, &rules(), last).is_ok());
        assert_eq!(
            received(&record, &rules(), record.expiry()),
            Err(RecordError::Expired)
        );
    }
}

#[test]
fn a_record_from_the_future_is_refused() {
    for record in one_of_each()
        .iter()
        .filter(|record| record.author().is_some())
    {
        assert!(received(record, &rules(), NOW - Duration::from_secs(600)).is_ok());
        let early = NOW - Duration::from_secs(601);
        assert_eq!(
            received(record, &rules(), early),
            Err(RecordError::FromTheFuture)
        );
    }
}

#[test]
fn a_ttl_above_the_network_maximum_is_refused() {
    let long = NOW + WEEK + Duration::from_secs(1);
    let err = Err(RecordError::BadTtl);
    assert_eq!(Record::immutable(b"v", long, &rules(), NOW), err);
    let mut greedy = record_at(1, Some(b"v"));
    greedy.expiry = long;
    assert_eq!(Record::signed(&owner(1), &greedy, &rules(), NOW), err);
    let mut greedy = announcement(Some(b"v"));
    greedy.expiry = long;
    assert_eq!(Record::provider(&owner(1), &greedy, &rules(), NOW), err);
}

#[test]
fn no_record_expires_before_it_was_issued() {
    let mut backwards = record_at(1, Some(b"v"));
    backwards.issued = NOW + Duration::from_secs(300);
    backwards.expiry = NOW + Duration::from_secs(200);
    let err = Err(RecordError::BadTtl);
    assert_eq!(Record::signed(&owner(1), &backwards, &rules(), NOW), err);
}

#[test]
fn a_tombstone_must_have_the_maximum_ttl() {
    let mut short = record_at(1, None);
    short.expiry = NOW + WEEK - Duration::from_secs(1);
    let err = Err(RecordError::BadTtl);
    assert_eq!(Record::signed(&owner(1), &short, &rules(), NOW), err);
    let mut short = announcement(None);
    short.expiry = NOW + DAY;
    assert_eq!(Record::provider(&owner(1), &short, &rules(), NOW), err);
}

#[test]
fn oversized_records_are_refused() {
    let largest = vec![7; MAX_VALUE];
    let large = vec![7; MAX_VALUE + 1];
    let err = Err(RecordError::TooLarge);
    let record = Record::immutable(&largest, NOW + DAY, &rules(), NOW).expect("the largest record");
    assert_eq!(record.as_bytes().len(), MAX_RECORD);
    assert_eq!(Record::immutable(&large, NOW + DAY, &rules(), NOW), err);
    let largest = vec![7; MAX_SIGNED_VALUE];
    let large = vec![7; MAX_SIGNED_VALUE + 1];
    assert!(Record::signed(&owner(1), &record_at(1, Some(&largest)), &rules(), NOW).is_ok());
    assert_eq!(
        Record::signed(&owner(1), &record_at(1, Some(&large)), &rules(), NOW),
        err
    );
    let salt = [1; MAX_SALT + 1];
    let mut salted = record_at(1, Some(&largest));
    salted.salt = &salt[1..];
    assert!(Record::signed(&owner(1), &salted, &rules(), NOW).is_ok());
    salted.salt = &salt;
    assert_eq!(
        Record::signed(&owner(1), &salted, &rules(), NOW),
        Err(RecordError::SaltTooLong)
    );
    let payload = [7; MAX_PROVIDER_PAYLOAD + 1];
    assert!(Record::provider(&owner(1), &announcement(Some(&payload[1..])), &rules(), NOW).is_ok());
    assert_eq!(
        Record::provider(&owner(1), &announcement(Some(&payload)), &rules(), NOW),
        err
    );
    assert_eq!(
        RawRecord::parse(vec![1; MAX_RECORD + 1].into(), NOW),
        Err(RecordError::TooLarge)
    );
    let parameters = Parameters::default().with_max_value(10);
    let strict = Rules::new(rules().network, &parameters);
    assert_eq!(Record::immutable(&[7; 11], NOW + DAY, &strict, NOW), err);
}

#[test]
fn an_unknown_layout_is_refused_with_its_reason() {
    let parse = |bytes: &[u8]| RawRecord::parse(Bytes::copy_from_slice(bytes), NOW + DAY);
    assert_eq!(parse(&[]), Err(RecordError::Malformed));
    assert_eq!(parse(&[1]), Err(RecordError::Malformed));
    assert_eq!(parse(&[2, 0, 0]), Err(RecordError::UnknownVersion));
    assert_eq!(parse(&[1, 4, 0]), Err(RecordError::UnknownKind));
    assert_eq!(parse(&[1, 0]), Err(RecordError::Malformed));
    assert_eq!(parse(&[1, 0, 4]), Err(RecordError::UnknownKind));
    for record in [signed_record(1, Some(b"")), provider(Some(b""))] {
        let bytes = record.as_bytes();
        assert_eq!(
            parse(&bytes[..bytes.len() - 5]),
            Err(RecordError::Malformed)
        );
        let mut flagged = bytes.to_vec();
        flagged[2] = 4;
        assert_eq!(parse(&flagged), Err(RecordError::Malformed));
    }
    let mut valued = signed_record(1, Some(b"a tombstone has none"))
        .as_bytes()
        .to_vec();
    valued[2] = 1;
    assert_eq!(parse(&valued), Err(RecordError::Malformed));
}

#[test]
fn every_error_has_a_distinct_message() {
    let all = [
        RecordError::Malformed,
        RecordError::UnknownVersion,
        RecordError::UnknownKind,
        RecordError::TooLarge,
        RecordError::WrongKey,
        RecordError::BadSignature,
        RecordError::Expired,
        RecordError::BadTtl,
        RecordError::FromTheFuture,
    ];
    let texts: std::collections::BTreeSet<String> = all.iter().map(ToString::to_string).collect();
    assert_eq!(texts.len(), all.len());
}

#[test]
fn a_republished_record_differs_in_its_expiry_only() {
    let record = immutable(b"value");
    let republished = record.with_expiry(NOW + WEEK);
    assert_eq!(
        (republished.key(), republished.as_bytes()),
        (record.key(), record.as_bytes())
    );
    assert_eq!(republished.expiry(), NOW + WEEK);
    let signed = signed_record(1, Some(b"value"));
    let marker = signed.with_expiry(NOW + 2 * WEEK);
    assert_eq!(
        (marker.as_bytes(), marker.end()),
        (signed.as_bytes(), signed.end())
    );
    assert_eq!(marker.expiry(), NOW + 2 * WEEK);
    assert_eq!(signed.with_expiry(NOW), signed);
}

#[test]
fn put_status_returns_the_expected_verdict_for_each_case() {
    let old = signed_record(1, Some(b"a"));
    let new = signed_record(2, Some(b"a"));
    let gone = signed_record(2, None);
    let short = immutable(b"v");
    let long = immutable(b"v").with_expiry(NOW + WEEK);
    let stale = |current| Verdict::Stale { current };
    let conflict = |current| Verdict::Conflict { current };
    for (held, incoming, expected, verdict) in [
        (None, &old, None, Verdict::Stored),
        (None, &old, Some(0), Verdict::Stored),
        (None, &new, Some(1), Verdict::Stored),
        (Some(&old), &old, None, Verdict::Unchanged),
        (Some(&old), &new, None, Verdict::Stored),
        (Some(&old), &new, Some(1), Verdict::Stored),
        (Some(&old), &new, Some(0), conflict(1)),
        (
            Some(&old),
            &signed_record(3, Some(b"a")),
            Some(2),
            Verdict::Stored,
        ),
        (Some(&new), &old, None, stale(2)),
        (Some(&new), &old, Some(1), conflict(2)),
        (Some(&new), &gone, None, Verdict::Stored),
        (Some(&gone), &new, None, stale(2)),
        (Some(&short), &long, None, Verdict::Stored),
        (Some(&long), &short, None, Verdict::Unchanged),
        (Some(&long), &long, None, Verdict::Unchanged),
    ] {
        assert_eq!(
            put_status(held.map(Record::as_raw), incoming, expected),
            verdict,
            "{held:?} {incoming:?} {expected:?}"
        );
    }
    assert!(Verdict::Unchanged.is_acknowledgement() && !stale(2).is_acknowledgement());
}

/// Records of one slot that differ in everything that precedence compares. They are not signed, as
/// it does not verify them.
fn raws() -> impl Strategy<Value = RawRecord> {
    let fields = (
        0..3u64,
        prop::option::of(prop::collection::vec(0..2u8, 0..3)),
        0..3u64,
    );
    (fields, any::<bool>()).prop_map(|((version, value, ttl), signed)| {
        let tombstone = value.is_none();
        let value = value.unwrap_or_default();
        let mut bytes = vec![1, u8::from(signed), u8::from(signed && tombstone)];
        if signed {
            bytes.extend([9; 32]);
            bytes.extend(version.to_be_bytes());
            bytes.extend(NOW.as_secs().to_be_bytes());
            bytes.extend((NOW.as_secs() + ttl).to_be_bytes());
            bytes.push(0);
        }
        bytes.extend(&value);
        bytes.extend(if signed { &[0; 64][..] } else { &[] });
        RawRecord::parse(bytes.into(), UnixTime::from_secs(NOW.as_secs() + ttl)).expect("a layout")
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn precedence_is_a_total_order(a in raws(), b in raws(), c in raws()) {
        prop_assert_eq!(precedence(&a, &b), precedence(&b, &a).reverse());
        prop_assert_eq!(precedence(&a, &a), Ordering::Equal);
        if precedence(&a, &b) != Ordering::Greater && precedence(&b, &c) != Ordering::Greater {
            prop_assert_ne!(precedence(&a, &c), Ordering::Greater);
        }
        if a.kind() == b.kind() && precedence(&a, &b) == Ordering::Equal {
            prop_assert_eq!(a, b, "two records of which none wins");
        }
    }

    #[test]
    fn immutable_records_round_trip(value in prop::collection::vec(any::<u8>(), 0..200), ttl in 1..604_800u64) {
        let record = Record::immutable(&value, NOW + Duration::from_secs(ttl), &rules(), NOW).unwrap();
        prop_assert_eq!(&record.value()[..], &value[..]);
        prop_assert_eq!(received(&record, &rules(), NOW), Ok(record));
    }
}

proptest! {
    // A signature and its check take 50 to 100 µs.
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn signed_records_round_trip(
        secret in any::<[u8; 32]>(),
        salt in prop::collection::vec(any::<u8>(), 0..=MAX_SALT),
        version in any::<u64>(),
        value in prop::option::of(prop::collection::vec(any::<u8>(), 0..100)),
        back in 0..600_000u64,
    ) {
        let owner = Keypair::from_secret(&secret);
        let issued = NOW - Duration::from_secs(back);
        let expiry = issued + WEEK;
        let value = value.as_deref();
        let draft = SignedVersion { salt: &salt, version, issued, expiry, value };
        let record = Record::signed(&owner, &draft, &rules(), NOW).unwrap();
        prop_assert_eq!((record.salt(), record.version(), record.kind()), (&salt[..], version, Kind::Signed));
        prop_assert_eq!(record.author(), Some(owner.public()));
        prop_assert_eq!(record.is_tombstone(), value.is_none());
        prop_assert_eq!(record.expiry(), expiry);
        prop_assert_eq!(received(&record, &rules(), NOW), Ok(record));
        let payload = value;
        let announcement = Announcement { version: issued.as_secs(), key: Key::from_bytes(secret), issued, expiry, payload };
        let record = Record::provider(&owner, &announcement, &rules(), NOW).unwrap();
        prop_assert_eq!(record.slot().subkey, owner.node_id().into());
        prop_assert_eq!(record.key(), announcement.key);
        prop_assert_eq!(received(&record, &rules(), NOW), Ok(record));
    }
}

#[test]
fn arbitrary_bytes_are_a_record_or_an_error() {
    bolero::check!()
        .with_iterations(20_000)
        .for_each(|bytes: &[u8]| {
            // Half of them get far enough to be a signed layout.
            let mut shaped = vec![1, bytes.first().map_or(0, |first| first % 4), 0];
            shaped.extend(bytes);
            shaped.extend([0; 100]);
            for bytes in [Bytes::copy_from_slice(bytes), shaped.into()] {
                let Ok(raw) = RawRecord::parse(bytes.clone(), NOW + DAY) else {
                    continue;
                };
                assert_eq!(raw.as_bytes(), &bytes);
                assert!(raw.value().len() <= MAX_VALUE);
                if let Ok(record) = Record::verify(raw, &rules(), NOW) {
                    assert_eq!(received(&record, &rules(), NOW), Ok(record));
                }
            }
        });
}
