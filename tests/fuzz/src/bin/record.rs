//! Records: the encoder produces exactly the bytes of each valid record, and any change of a signed
//! record is detected.
//!
//! An input is an expiry and a record. The target signs the record, so that the fuzzer gets past
//! the signature.
#![no_main]

use kad_core::crypto::{Domain, SIGNATURE_BYTES, hash};
use kad_core::record::{MAX_CLOCK_SKEW, MAX_VALUE, RawRecord, signed_key};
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
    let _ = Record::verify(raw.clone(), &rules(), NOW);

    let author = Keypair::from_secret(&[9; 32]);
    let issued = raw.issued().unwrap_or(NOW);
    let expiry = raw.expiry();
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
            let signed = sign(bytes, &author, signed_key(author.node_id(), salt));
            (signed, Record::signed(&author, &draft, &rules(), NOW))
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
                Record::provider(&author, &announcement, &rules(), NOW),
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
    assert_eq!(Record::verify(signed, &rules(), NOW), encoded);
    let Ok(record) = encoded else { return false };
    assert!(NOW < expiry && expiry <= NOW + MAX_CLOCK_SKEW + rules().max_ttl);
    let is_permanent = record.kind() == Kind::KeyValue && record.end() == UnixTime::NEVER;
    assert!(is_permanent || record.end().secs_since(issued) <= rules().max_ttl.as_secs());

    let mut changed = record.as_bytes().to_vec();
    let bit = (record.mark() >> 96) as usize % (8 * changed.len());
    changed[bit / 8] ^= 1 << (bit % 8);
    let changed =
        RawRecord::parse(changed.into(), expiry).and_then(|raw| Record::verify(raw, &rules(), NOW));
    assert!(!changed.is_ok_and(|changed| changed.slot() == record.slot()));
    true
}

/// A valid typed record has the slot and the version that its type returns, and no later expiry than a
/// writer with the greatest clock offset could give it.
fn check_typed(raw: RawRecord, id: RecordTypeId) -> bool {
    let Ok(record) = Record::verify(raw.clone(), &rules(), NOW) else {
        return false;
    };
    let written =
        Record::typed(id, raw.name(), raw.value(), &rules(), NOW + MAX_CLOCK_SKEW).unwrap();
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
