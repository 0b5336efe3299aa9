//! Answers to PING and FIND_NODE: where a node is, and its peer record.

use kad_core::protocol::{MAX_PEER_RECORD_BYTES, Request, Response};
use kad_core::{Record, RecordError, SignedVersion};
use kad_net::wire::{DecodeError, EncodeError};

use super::super::messages::{LONGEST, NOW, Sockets, codec, keypair, rules};
use super::answer;

#[test]
fn a_pong_without_an_observed_address_is_refused() {
    assert_eq!(
        answer(&[1, 0x81, 0, 0, 0, 0], &Request::Ping),
        Err(DecodeError::BadAddress)
    );
}

#[test]
fn an_invalid_or_mismatched_peer_record_is_refused() {
    let nodes = |peer_record: &Record| {
        let closer = Vec::new();
        let peer_record = Some(peer_record.clone());
        codec().encode_response::<Sockets>(
            NOW,
            &Response::Nodes {
                closer,
                peer_record,
                stores: true,
            },
        )
    };
    let read = |peer_record: &Record, target, wanted| {
        let asked = Request::FindNode {
            target,
            peer_record: wanted,
        };
        answer(&nodes(peer_record).unwrap(), &asked)
    };
    let peer_record = |seed: u8, salt: &[u8], value: &[u8]| {
        let draft = SignedVersion {
            salt,
            version: 1,
            issued: NOW,
            expiry: NOW + LONGEST,
            value: Some(value),
        };
        Record::signed(&keypair(seed), &draft, &rules(), NOW).unwrap()
    };
    let mine = peer_record(1, b"", b"here");
    let nodes_with = |peer_record| {
        let closer = Vec::new();
        Ok(Response::Nodes {
            closer,
            peer_record,
            stores: true,
        })
    };
    assert_eq!(
        read(&mine, mine.key(), true),
        nodes_with(Some(mine.clone()))
    );
    // Unrequested records need not be verified.
    assert_eq!(read(&mine, mine.key(), false), nodes_with(None));
    assert_eq!(
        read(&mine, keypair(2).node_id().to_key(), true),
        Err(DecodeError::Record(RecordError::WrongKey))
    );
    let value = Record::immutable(b"value", NOW + LONGEST, &rules(), NOW).unwrap();
    assert_eq!(
        read(&value, value.key(), true),
        Err(DecodeError::WrongRecordKind)
    );
    let large = peer_record(1, b"", &[0; MAX_PEER_RECORD_BYTES]);
    assert_eq!(nodes(&large), Err(EncodeError::TooManyRecordBytes));

    let asked = Request::FindNode {
        target: mine.key(),
        peer_record: true,
    };
    let frame = |extensions: &[(u16, &[u8])]| {
        let mut frame = vec![1, 0x82, 0, 0, extensions.len() as u8];
        for (number, bytes) in extensions {
            frame.push(*number as u8);
            frame.push(251);
            frame.extend((bytes.len() as u16).to_le_bytes());
            frame.extend(*bytes);
        }
        answer(&frame, &asked)
    };
    assert_eq!(
        frame(&[(1, mine.as_bytes())]),
        nodes_with(Some(mine.clone()))
    );
    assert_eq!(
        frame(&[(2, b"what"), (1, mine.as_bytes())]),
        nodes_with(Some(mine.clone()))
    );
    assert_eq!(frame(&[(2, mine.as_bytes())]), nodes_with(None));
    assert_eq!(
        frame(&[(1, mine.as_bytes()), (1, mine.as_bytes())]),
        Err(DecodeError::TooManyElements("extensions of one number"))
    );
    assert_eq!(
        frame(&[(1, large.as_bytes())]),
        Err(DecodeError::TooManyRecordBytes)
    );
    let mut forged = mine.as_bytes().to_vec();
    *forged.last_mut().unwrap() ^= 1;
    assert_eq!(
        frame(&[(1, &forged)]),
        Err(DecodeError::Record(RecordError::BadSignature))
    );
    assert_eq!(
        frame(&[(1, &mine.as_bytes()[..20])]),
        Err(DecodeError::Record(RecordError::Malformed))
    );
}

#[test]
fn an_expired_peer_record_is_left_out_of_an_answer() {
    let draft = SignedVersion {
        salt: b"",
        version: 1,
        issued: NOW,
        expiry: NOW + LONGEST,
        value: Some(b"here"),
    };
    let peer_record = Record::signed(&keypair(1), &draft, &rules(), NOW).unwrap();
    let asked = Request::FindNode {
        target: peer_record.key(),
        peer_record: true,
    };
    let closer = Vec::new();
    let peer_record = Some(peer_record);
    let response = Response::<Sockets>::Nodes {
        stores: true,
        closer,
        peer_record,
    };
    let frame = codec().encode_response(NOW + LONGEST, &response).unwrap();
    let closer = Vec::new();
    let peer_record = None;
    let without = Ok(Response::Nodes {
        closer,
        peer_record,
        stores: true,
    });
    assert_eq!(answer(&frame, &asked), without);
    // A reader whose clock is ahead or behind still gets the contacts.
    let frame = codec().encode_response(NOW, &response).unwrap();
    for now in [NOW + LONGEST, NOW - kad_core::Duration::from_secs(601)] {
        assert_eq!(codec().decode_response(now, frame.clone(), &asked), without);
    }
}
