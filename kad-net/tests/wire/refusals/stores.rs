//! STORE and its answer, and what later versions may say.

use kad_core::protocol::{Rejection, Request, Response, StoreEntry};
use kad_core::{Duration, Record, RecordError, UnixTime, Verdict};

use super::super::messages::{LONGEST, NOW, codec, rules};
use super::{answer, provider, request, signed_at};

/// The expiry that the receiver of a STORE gives to a record with this `remaining`.
fn expiry_after_store(record: &Record, remaining: u64) -> Result<UnixTime, RecordError> {
    let length = u8::try_from(record.as_bytes().len()).unwrap();
    let header = [1, 4, 0, 1, 253];
    let frame = [
        &header[..],
        &remaining.to_le_bytes(),
        &[length],
        record.as_bytes(),
        &[0, 0],
    ]
    .concat();
    let Ok(Request::Store { mut entries, .. }) = request(&frame) else {
        panic!("the frame is not a STORE");
    };
    entries.remove(0).record.map(|record| record.expiry())
}

#[test]
fn a_sender_cannot_shorten_a_record_without_a_horizon() {
    let record = signed_at(NOW, NOW + LONGEST, &rules());
    assert_eq!(expiry_after_store(&record, 1), Ok(NOW + LONGEST));
}

#[test]
fn an_ended_record_is_accepted_only_as_a_marker() {
    let ended = signed_at(NOW - LONGEST, NOW, &rules());
    assert_eq!(expiry_after_store(&ended, 0), Err(RecordError::Expired));
    assert_eq!(
        expiry_after_store(&ended, 1),
        Ok(NOW + Duration::from_secs(1))
    );
    assert_eq!(expiry_after_store(&ended, u64::MAX), Ok(UnixTime::NEVER));
}

#[test]
fn the_marker_of_an_announcement_is_limited() {
    let limit = NOW + 2 * LONGEST + Duration::from_secs(1200);
    assert_eq!(expiry_after_store(&provider(1), u64::MAX), Ok(limit));
}

#[test]
fn a_bad_record_in_a_store_request_invalidates_only_its_own_entry() {
    let good = signed_at(NOW, NOW + LONGEST, &rules());
    let good = StoreEntry::from(good);
    let entries = vec![good.clone(), good.clone()];
    let mut frame = codec()
        .encode_request(
            NOW,
            false,
            &Request::Store {
                entries,
                is_passed_on: false,
                deployment: None,
            },
        )
        .unwrap()
        .to_vec();
    let last = frame.len() - 3;
    frame[last] ^= 1;
    let mut bad = good.clone();
    bad.refuse(RecordError::BadSignature);
    let entries = vec![good, bad];
    assert_eq!(
        request(&frame),
        Ok(Request::Store {
            entries,
            is_passed_on: false,
            deployment: None
        })
    );
}

#[test]
fn verdicts_and_rejections_of_later_versions_can_be_read() {
    let entry = StoreEntry {
        refused_key: None,
        refusal: None,
        record: Err(RecordError::Malformed),
        expected: None,
    };
    let asked = Request::Store {
        entries: vec![entry; 2],
        is_passed_on: false,
        deployment: None,
    };
    // Verdict 99 with a detail, and a refusal for reason 99.
    let read = answer(&[1, 0x84, 0, 2, 99, 251, 0, 1, 5, 99, 0, 0], &asked);
    let verdicts = vec![Verdict::Failed, Verdict::Refused(RecordError::Malformed)];
    let closer = Vec::new();
    assert_eq!(
        read,
        Ok(Response::Stored {
            verdicts,
            closer,
            responder: None
        })
    );
    assert_eq!(
        answer(&[1, 0xff, 0, 99, 0], &asked),
        Ok(Response::Rejected(Rejection::Unsupported))
    );
}
