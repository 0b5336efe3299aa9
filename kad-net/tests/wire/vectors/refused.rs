//! The invalid records of `docs/reference/protocol.md`. The name of each begins with the reason.

use kad_core::record::RawRecord;
use kad_core::{Record, RecordError};

use super::{NOW, printed, rules, unhex};

#[test]
fn each_invalid_record_is_refused_for_its_documented_reason() {
    let vectors = printed("refused-vectors");
    assert!(!vectors.is_empty());

    for (name, digits) in vectors {
        let reason = match name.split_once(", ") {
            Some(("malformed", _)) => RecordError::Malformed,
            Some(("bad signature", _)) => RecordError::BadSignature,
            Some(("expired", _)) => RecordError::Expired,
            Some(("bad TTL", _)) => RecordError::BadTtl,
            _ => panic!("{name} does not begin with a reason"),
        };
        let raw = RawRecord::parse(unhex(&digits).into(), NOW);
        let verified = raw.and_then(|raw| Record::verify(raw, &rules(), NOW));
        assert_eq!(verified, Err(reason), "{name}");
    }
}
