//! COMPARE and FETCH, and their answers.

use kad_core::Record;
use kad_core::protocol::{Request, Response};
use kad_core::replication::summary::{Fingerprint, Prefix};
use kad_net::wire::{DecodeError, EncodeError};

use super::super::messages::{LONGEST, NOW, Sockets, codec, rules};
use super::request;

#[test]
fn prefixes_must_be_canonical_and_each_part_needs_one_difference() {
    let compare = |bits: &[u8], length: u8| {
        let body = [&[1, 5, 0, 1], bits, &[length, 0, 0, 0]].concat();
        request(&body)
    };
    let unknown = DecodeError::UnknownValue("class of replicas");
    assert_eq!(request(&[1, 5, 0, 1, 0, 0, 4, 0, 0]), Err(unknown));
    assert!(compare(&[0], 0).is_ok() && compare(&[7], 3).is_ok());
    // One bit beyond the length, and more bits than there are.
    assert_eq!(compare(&[8], 3), Err(DecodeError::BadPrefix));
    assert_eq!(compare(&[1], 0), Err(DecodeError::BadPrefix));
    assert_eq!(compare(&[0], 129), Err(DecodeError::BadPrefix));
    let all_ones = [&[254][..], &[0xff; 16]].concat();
    assert!(compare(&all_ones, 128).is_ok());
    assert_eq!(compare(&all_ones, 127), Err(DecodeError::BadPrefix));
    let asked = Request::Compare {
        parts: vec![(Prefix::ALL.into(), Fingerprint::default()); 2],
    };
    let answer = |body: &[u8]| {
        let frame = [&[1, 0x85, 0], body].concat().into();
        codec().decode_response::<Sockets>(NOW, frame, &asked)
    };
    assert!(answer(&[2, 0, 0, 0]).is_ok());
    assert_eq!(answer(&[1, 0, 0]), Err(DecodeError::WrongDifferences));
    assert_eq!(
        answer(&[2, 0, 4, 0]),
        Err(DecodeError::UnknownValue("form of difference"))
    );
    // A list that claims more marks than a part may have, before they are looked for.
    assert_eq!(
        answer(&[2, 0, 2, 251, 1, 2, 0]),
        Err(DecodeError::TooManyElements("marks"))
    );
    let too_many = Request::Compare {
        parts: vec![(Prefix::ALL.into(), Fingerprint::default()); 65],
    };
    assert_eq!(
        codec().encode_request(NOW, false, &too_many),
        Err(EncodeError::TooManyElements("parts"))
    );
}

#[test]
fn unrequested_records_in_a_fetch_response_are_skipped() {
    let record = |value: &[u8]| Record::immutable(value, NOW + LONGEST, &rules(), NOW).unwrap();
    let wanted = record(b"wanted");
    let other = record(b"other");
    let asked = Request::Fetch {
        segment: Prefix::ALL.into(),
        marks: vec![wanted.as_raw().mark(), 0],
    };
    let response: Response<Sockets> = Response::Fetched {
        records: vec![other, wanted.clone()],
    };
    let frame = codec().encode_response(NOW, &response).unwrap();
    let read = codec().decode_response::<Sockets>(NOW, frame, &asked);
    let records = vec![wanted];
    assert_eq!(read, Ok(Response::Fetched { records }));
}
