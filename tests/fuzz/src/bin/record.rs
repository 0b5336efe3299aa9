//! Records: the encoder produces exactly the bytes of each valid record, and any change of a signed
//! record is detected.
//!
//! An input is an expiry and a record. The target signs the record, so that the fuzzer gets past
//! the signature.
#![no_main]

use kad_core::crypto::{Domain, SIGNATURE_BYTES, hash};
use kad_core::record::{MAX_CLOCK_SKEW, MAX_HORIZON, MAX_VALUE, RawRecord, Terms, signed_key};
use kad_core::{
    Announcement, Key, KeyValueVersion, Keypair, Kind, Record, RecordTypeId, SignedVersion,
    UnixTime,
};
use kad_fuzz::frames::{self, NOW, rules};

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let seed = |record: &Record| {
        [
            &record.expiry().as_secs().to_be_bytes()[..],
            record.as_bytes(),
        ]
        .concat()
    };
    frames::records().iter().map(seed).collect()
}

fn check(input: &[u8]) -> bool {
    let Some((expiry, bytes)) = input.split_first_chunk() else {
        return false;
    };
    let expiry = UnixTime::from_secs(u64::from_be_bytes(*expiry));
    let Ok(raw) = RawRecord::parse(bytes.to_vec().into(), expiry) else {
        return false;
    };
    assert_eq!(raw.as_bytes(), bytes);
    assert!(raw.value().len() <= MAX_VALUE);
    check_replica(&raw, expiry);

    let author = Keypair::from_secret(&[9; 32]);
    let issued = raw.issued().unwrap_or(NOW);
    let requested = expiry;
    let expiry = raw.valid_until();
    let value = (!raw.is_tombstone()).then(|| raw.value());
    let (signed, encoded) = match raw.kind() {
        Kind::Immutable => (
            raw.clone(),
            Record::with_content(raw.content(), raw.value(), expiry, &rules(), NOW),
        ),
        Kind::Signed => {
            let salt = raw.salt();
            let version = raw.version();
            let draft = SignedVersion {
                salt,
                version,
                issued,
                expiry,
                value,
            };
            let terms = Terms {
                has_horizon: raw.has_horizon(),
                condition: raw.condition(),
            };
            let signed = sign(bytes, &author, signed_key(author.node_id(), salt));
            (
                signed,
                Record::signed_with(&author, &draft, terms, &rules(), NOW),
            )
        }
        Kind::Provider => {
            let key = raw.derive_key();
            let announcement = Announcement {
                key,
                version: raw.version(),
                issued,
                expiry,
                payload: value,
            };
            (
                sign(bytes, &author, key),
                Record::provider_instance(&author, raw.instance(), &announcement, &rules(), NOW),
            )
        }
        Kind::KeyValue => {
            let draft = KeyValueVersion {
                key: raw.name(),
                version: raw.version(),
                issued,
                expiry,
                end: raw.end(),
                value,
            };
            let signed = sign(bytes, &author, raw.derive_key());
            (signed, Record::key_value(&author, &draft, &rules(), NOW))
        }
        Kind::Application(id) => return check_typed(raw, id),
    };
    check_replica(&signed, requested);
    assert_eq!(Record::verify(signed, &rules(), NOW), encoded);
    let Ok(record) = encoded else { return false };

    let longest = if record.has_horizon() {
        MAX_HORIZON
    } else {
        rules().max_ttl
    };
    let may_be_permanent =
        matches!(record.kind(), Kind::Signed | Kind::KeyValue) && !record.has_horizon();
    let is_permanent = |time| may_be_permanent && time == UnixTime::NEVER;
    assert!(NOW < expiry);
    assert!(is_permanent(expiry) || expiry <= NOW + MAX_CLOCK_SKEW + longest);
    assert!(is_permanent(record.end()) || record.end().secs_since(issued) <= longest.as_secs());

    let mut changed = record.as_bytes().to_vec();
    let bit = (record.mark() >> 96) as usize % (8 * changed.len());
    changed[bit / 8] ^= 1 << (bit % 8);
    let changed =
        RawRecord::parse(changed.into(), expiry).and_then(|raw| Record::verify(raw, &rules(), NOW));
    assert!(!changed.is_ok_and(|changed| changed.slot() == record.slot()));
    true
}

/// The expiry that a sender asks for neither revives a value, nor shortens a record without a horizon.
fn check_replica(raw: &RawRecord, expiry: UnixTime) {
    let Ok(replica) = Record::verify(raw.with_expiry(expiry), &rules(), NOW) else {
        return;
    };
    assert!(replica.expiry() > NOW);
    assert!(replica.has_horizon() || replica.expiry() >= raw.valid_until());
    assert!(!replica.is_live(NOW) || Record::verify(raw.clone(), &rules(), NOW).is_ok());
}

/// A valid typed record has the slot and the version that its type returns, and no later expiry than a
/// writer with the greatest clock offset could give it.
fn check_typed(raw: RawRecord, id: RecordTypeId) -> bool {
    let Ok(record) = Record::verify(raw.clone(), &rules(), NOW) else {
        return false;
    };
    let write = |time| Record::typed(id, raw.name(), raw.value(), &rules(), time);
    let written = write(NOW + MAX_CLOCK_SKEW).or_else(|_| write(NOW)).unwrap();
    assert_eq!(record.is_tombstone(), written.is_tombstone());
    assert_eq!(record.slot(), written.slot());
    assert_eq!(record.version(), written.version());
    assert!(NOW < record.expiry() && record.expiry() <= written.expiry());
    true
}

/// Replaces the author and the signature, as `docs/reference/protocol.md` defines them.
fn sign(bytes: &[u8], author: &Keypair, key: Key) -> RawRecord {
    let mut bytes = bytes[..bytes.len() - SIGNATURE_BYTES].to_vec();
    bytes[3..35].copy_from_slice(author.public().as_bytes());
    let digest = hash(
        Domain::RecordSignature,
        &[rules().network.as_bytes(), &key.to_bytes(), &bytes],
    );
    bytes.extend(author.sign(&digest));
    RawRecord::parse(bytes.into(), NOW).unwrap()
}
