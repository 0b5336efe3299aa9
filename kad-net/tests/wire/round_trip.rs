//! What is encoded is decoded again, and stays within a frame.

use kad_core::protocol::{Coverage, Found, MAX_CLOSER, MAX_RECORDS, Request, Response, StoreEntry};
use kad_core::record::{MAX_RECORD, MAX_VALUE};
use kad_core::{Contact, Kind, NodeId, Record, Subkey, Verdict};
use kad_net::MAX_FRAME;
use kad_net::wire::{Codec, EncodeError, IncomingRequest, Scope};
use proptest::prelude::*;

use super::messages::{Family, LONGEST, NOW, Sockets, codec, exchange, request, rules};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn every_request_round_trips(request in request(), client_mode: bool) {
        let frame = codec().encode_request(NOW, client_mode, &request).unwrap();
        prop_assert!(frame.len() <= MAX_FRAME);
        let expected = IncomingRequest { client_mode, external_address: None, request };
        prop_assert_eq!(codec().decode_request(NOW, frame), Ok(expected));
    }

    #[test]
    fn every_response_round_trips((asked, response) in exchange(Family::Both)) {
        let frame = codec().encode_response(NOW, &response).unwrap();
        prop_assert!(frame.len() <= MAX_FRAME);
        prop_assert_eq!(codec().decode_response(NOW, frame, &asked), Ok(response));
    }
}

fn largest_record() -> Record {
    Record::immutable(&vec![2; MAX_VALUE], NOW + LONGEST, &rules(), NOW).unwrap()
}

fn widest_contacts(count: usize) -> Vec<Contact<Sockets>> {
    let socket = "[2fff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535"
        .parse()
        .unwrap();
    let contact = Contact::new(NodeId::from_bytes([0xff; 32]), Sockets(vec![socket; 4]));
    vec![contact; count]
}

#[test]
fn the_largest_messages_fit_into_a_frame() {
    let record = largest_record();
    assert_eq!(record.as_bytes().len(), MAX_RECORD);
    let asked = Request::FindValue(kad_core::protocol::FindValue {
        key: record.key(),
        kind: Kind::Immutable,
        min_version: 0,
        after: None,
        until: None,
        want: kad_core::protocol::Want::Record,
    });
    let values = Response::Values {
        coverage: Coverage::Full,
        found: vec![Found::Record(record.clone())],
        next: Some(Subkey::from_bytes([0xff; 32])),
        closer: widest_contacts(MAX_CLOSER),
        responder: None,
    };
    let frame = codec().encode_response(NOW, &values).unwrap();
    assert_eq!(codec().decode_response(NOW, frame, &asked), Ok(values));

    let store = Request::Store {
        entries: vec![StoreEntry {
            refused_key: None,
            refusal: None,
            record: Ok(record),
            expected: Some(u64::MAX),
        }],
        is_passed_on: false,
        deployment: None,
    };
    let frame = codec().encode_request(NOW, true, &store).unwrap();
    assert_eq!(codec().decode_request(NOW, frame).unwrap().request, store);
}

#[test]
fn messages_that_exceed_the_limits_of_the_core_are_not_encoded() {
    let encode = |response: &Response<Sockets>| codec().encode_response(NOW, response).unwrap_err();
    let closer = widest_contacts(MAX_CLOSER + 1);
    assert_eq!(
        encode(&Response::Nodes {
            closer,
            peer_record: None,
            stores: true
        }),
        EncodeError::TooManyElements("contacts")
    );
    let mut closer = widest_contacts(1);
    closer[0].address.0.push("8.8.8.8:4000".parse().unwrap());
    assert_eq!(
        encode(&Response::Nodes {
            closer,
            peer_record: None,
            stores: true
        }),
        EncodeError::TooManyElements("sockets")
    );
    let verdicts = vec![Verdict::Stored; MAX_RECORDS + 1];
    let closer = Vec::new();
    assert_eq!(
        encode(&Response::Stored {
            verdicts,
            closer,
            responder: None
        }),
        EncodeError::TooManyElements("verdicts")
    );

    let store = |entries| {
        codec().encode_request(
            NOW,
            false,
            &Request::Store {
                entries,
                is_passed_on: false,
                deployment: None,
            },
        )
    };
    let entry = StoreEntry {
        refused_key: None,
        refusal: None,
        record: Ok(largest_record()),
        expected: None,
    };
    assert_eq!(
        store(vec![entry.clone(), entry]),
        Err(EncodeError::TooManyRecordBytes)
    );
    let error = kad_core::RecordError::Expired;
    let entry = StoreEntry {
        refused_key: None,
        refusal: None,
        record: Err(error),
        expected: None,
    };
    assert_eq!(store(vec![entry]), Err(EncodeError::NoRecord(error)));
}

#[test]
fn records_share_the_memory_of_their_frame() {
    let store = Request::Store {
        entries: vec![StoreEntry {
            refused_key: None,
            refusal: None,
            record: Ok(largest_record()),
            expected: None,
        }],
        is_passed_on: false,
        deployment: None,
    };
    let frame = codec().encode_request(NOW, false, &store).unwrap();
    let memory = frame.as_ptr_range();
    let Request::Store { entries, .. } = codec().decode_request(NOW, frame).unwrap().request else {
        panic!("a STORE");
    };
    let record = entries[0].record.as_ref().unwrap();
    assert!(memory.contains(&record.as_bytes().as_ptr()));
}

#[test]
fn an_immutable_record_is_sent_with_its_remaining_ttl() {
    let record = Record::immutable(b"value", NOW + LONGEST, &rules(), NOW).unwrap();
    let store = Request::Store {
        entries: vec![StoreEntry {
            refused_key: None,
            refusal: None,
            record: Ok(record),
            expected: None,
        }],
        is_passed_on: false,
        deployment: None,
    };
    let later = NOW + std::time::Duration::from_secs(3600);
    // It is passed on an hour later, to a node whose clock is a year ahead.
    let ahead = later + std::time::Duration::from_secs(365 * 24 * 3600);
    let frame = codec().encode_request(later, false, &store).unwrap();
    let Request::Store { entries, .. } = codec().decode_request(ahead, frame).unwrap().request
    else {
        panic!("a STORE");
    };
    let left = entries[0]
        .record
        .as_ref()
        .unwrap()
        .expiry()
        .secs_since(ahead);
    assert_eq!(left, LONGEST.as_secs() - 3600);
}

#[test]
fn a_record_that_has_just_expired_is_left_out_of_a_response() {
    let record = Record::immutable(b"value", NOW + LONGEST, &rules(), NOW).unwrap();
    let asked = Request::FindValue(kad_core::protocol::FindValue {
        key: record.key(),
        kind: Kind::Immutable,
        min_version: 0,
        after: None,
        until: None,
        want: kad_core::protocol::Want::Record,
    });
    let values = Response::<Sockets>::Values {
        coverage: Coverage::Full,
        found: vec![Found::Record(record)],
        next: None,
        closer: Vec::new(),
        responder: None,
    };
    let ended = NOW + LONGEST;
    let frame = codec().encode_response(ended, &values).unwrap();
    let Ok(Response::<Sockets>::Values { found, .. }) =
        codec().decode_response(ended, frame, &asked)
    else {
        panic!("values");
    };
    assert_eq!(found, []);
}

#[test]
fn contacts_outside_of_the_scope_are_dropped_and_counted() {
    let address =
        |sockets: &[&str]| Sockets(sockets.iter().map(|text| text.parse().unwrap()).collect());
    let contact =
        |byte: u8, sockets: &[&str]| Contact::new(NodeId::from_bytes([byte; 32]), address(sockets));
    let closer = vec![
        contact(1, &["192.168.0.1:4000", "8.8.8.8:4000"]),
        contact(2, &["10.0.0.1:4000", "[::1]:4000"]),
        contact(3, &["8.8.4.4:53"]),
        contact(4, &["[2001:db8::1]:4000"]),
    ];
    let frame = codec()
        .encode_response(
            NOW,
            &Response::Nodes {
                closer,
                peer_record: None,
                stores: true,
            },
        )
        .unwrap();
    let asked = Request::FindNode {
        target: kad_core::Key::default(),
        peer_record: false,
    };
    let global = Codec::new(rules(), Scope::Global);
    let expected = Response::Nodes {
        closer: vec![
            contact(1, &["8.8.8.8:4000"]),
            contact(4, &["[2001:db8::1]:4000"]),
        ],
        peer_record: None,
        stores: true,
    };
    let clone = global.clone();
    assert_eq!(clone.decode_response(NOW, frame, &asked), Ok(expected));
    assert_eq!(clone.contacts_dropped(), 2);
    assert_eq!(global.contacts_dropped(), 2, "clones share the counter");
}

#[test]
fn a_request_carries_the_external_address_of_its_sender_beside_other_extensions() {
    let address = "192.0.2.7:14000".parse().ok();
    let codec = Codec::new(rules(), Scope::Global).with_external_address(address);
    let ping = codec.encode_request(NOW, false, &Request::Ping).unwrap();
    assert_eq!(ping[3..], [1, 2, 8, 0, 192, 0, 2, 7, 0xfb, 0xb0, 0x36]);
    let request = Request::FindNode {
        target: kad_core::Key::default(),
        peer_record: true,
    };
    let frame = codec.encode_request(NOW, false, &request).unwrap();
    let decoded = codec.decode_request(NOW, frame).unwrap();
    assert_eq!(
        (decoded.external_address, decoded.request),
        (address, request)
    );
}

#[test]
fn a_response_says_whether_its_sender_stores_records() {
    let asked = Request::FindNode {
        target: kad_core::Key::default(),
        peer_record: false,
    };
    for stores in [true, false] {
        let response = Response::Nodes {
            closer: widest_contacts(1),
            peer_record: None,
            stores,
        };
        let frame = codec().encode_response(NOW, &response).unwrap();
        assert_eq!(codec().decode_response(NOW, frame, &asked), Ok(response));
    }
}
