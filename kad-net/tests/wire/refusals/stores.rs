//! STORE and its answer, and what later versions may say.

use kad_core::protocol::{Rejection, Request, Response, StoreEntry};
use kad_core::{RecordError, Verdict};

use super::super::messages::{LONGEST, NOW, codec, rules};
use super::{answer, request, signed_at};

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
