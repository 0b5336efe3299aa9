//! The additions of later releases are skipped, and the rest of each message counts
//! (`docs/reference/protocol.md`, Compatibility).

use std::net::SocketAddr;

use bytes::Bytes;
use kad_core::protocol::{Coverage, FindValue, Rejection, Request, Response, Want};
use kad_core::wire::VERSION;
use kad_core::{Contact, Key, Kind, NodeId};
use kad_net::wire::announcement::split_address;
use kad_net::wire::nat::{NatRefusal, NatRequest, NatResponse};
use kad_net::wire::peer_record::PeerRecord;
use kad_net::wire::watch::{Filter, Watch};
use kad_net::wire::{Codec, Scope};

use super::messages::{NOW, codec};

const KNOWN: &[u8] = b"\x00\xc0\x00\x02\x07\xfb\xa0\x0f";
const UNKNOWN: &[u8] = b"\x02\x05onion";

fn join(parts: &[&[u8]]) -> Bytes {
    parts.concat().into()
}

fn socket() -> SocketAddr {
    "192.0.2.7:4000".parse().unwrap()
}

/// Two encoded contacts, and the one of them that has a known socket.
fn contacts() -> (Bytes, Vec<Contact<SocketAddr>>) {
    let bytes = join(&[
        &[2],
        &[8; 32],
        &[1],
        UNKNOWN,
        &[9; 32],
        &[2],
        UNKNOWN,
        KNOWN,
    ]);
    (
        bytes,
        vec![Contact::new(NodeId::from_bytes([9; 32]), socket())],
    )
}

#[test]
fn unknown_records_and_sockets_do_not_hide_the_contacts_of_a_response() {
    // An unknown version, kind and content.
    for record in [[2, 0, 0], [1, 9, 0], [1, 0, 99]] {
        let key = Key::default();
        let (bytes, closer) = contacts();
        for kind in [Kind::Immutable, Kind::Signed, Kind::Provider] {
            let asked = Request::FindValue(FindValue {
                key,
                kind,
                min_version: 0,
                after: None,
                until: None,
                want: Want::Record,
            });
            let frame = join(&[&[1, 0x83, 0, 1, 0, 60, 3], &record, &[0], &bytes, &[0]]);
            let found = Vec::new();
            let next = None;
            let closer = closer.clone();
            assert_eq!(
                codec().decode_response(NOW, frame, &asked),
                Ok(Response::Values {
                    coverage: Coverage::Full,
                    found,
                    next,
                    closer,
                    responder: None
                })
            );
        }
        let asked = Request::FindNode {
            target: key,
            peer_record: true,
        };
        let frame = join(&[&[1, 0x82, 0], &bytes, &[1, 1, 3], &record]);
        let peer_record = None;
        assert_eq!(
            codec().decode_response(NOW, frame, &asked),
            Ok(Response::Nodes {
                closer,
                peer_record,
                stores: true
            })
        );
    }
}

#[test]
fn unknown_sockets_are_skipped_in_peer_records_announcements_and_nat_messages() {
    let candidates = join(&[&[1, 2, 3], UNKNOWN, &[3], KNOWN]);
    let (bytes, relays) = contacts();
    let record = PeerRecord::decode(
        &join(&[b"kad-card\x01\x00", &candidates, &bytes, &[0]]),
        Scope::Any,
    )
    .unwrap();
    assert_eq!(
        (
            record.candidates.len(),
            record.candidates[0].address,
            record.relays
        ),
        (1, socket(), relays)
    );

    let announced = join(&[b"kad-addr\x02", UNKNOWN, KNOWN, b"here"]);
    assert_eq!(
        split_address(&announced, Scope::Any),
        (Some(socket()), "here".into())
    );

    let request = NatRequest::decode(&join(&[&[1, 0x2c, 0], &candidates, &[0]]), Scope::Any);
    assert!(
        matches!(request, Ok(NatRequest::Candidates { candidates, .. }) if candidates == record.candidates)
    );
    let hello = join(&[&[1, 0xa1, 0], KNOWN, &[1, 1, 1, 1, 7], UNKNOWN]);
    let hello = NatResponse::decode(&hello, &NatRequest::Hello, Scope::Any);
    assert!(matches!(
        hello,
        Ok(NatResponse::Hello {
            other_address: None,
            ..
        })
    ));
    let check = NatRequest::decode(&join(&[&[1, 0x22, 0], UNKNOWN, &[0; 18]]), Scope::Any);
    assert_eq!(
        NatRefusal::of_error(&check.unwrap_err()),
        NatRefusal::Unsupported
    );
}

#[test]
fn a_filter_of_an_unknown_kind_does_not_end_the_other_watches() {
    let watch = Watch::decode(&join(&[&[1, 0x10, 0, 0, 2], &[9; 9], &[1], &[0; 8], &[0]])).unwrap();
    assert_eq!(watch.filters, [Filter::new(Kind::Signed, Key::default())]);
}

#[test]
fn a_software_version_is_ignored_unless_it_is_short_and_printable() {
    for (sent, is_valid) in [
        ("0.5.0-rc.1", true),
        ("", false),
        ("\x1b[2J", false),
        (&"9".repeat(33), false),
    ] {
        let frame = join(&[
            &[1, 0x81, 0, 0, 1],
            KNOWN,
            &[1, 3, sent.len() as u8],
            sent.as_bytes(),
        ]);
        let pong = codec().decode_response::<SocketAddr>(NOW, frame, &Request::Ping);
        assert!(
            matches!(pong, Ok(Response::Pong { version, .. }) if version.as_deref() == is_valid.then_some(sent))
        );
    }
}

#[test]
fn two_releases_use_the_newest_version_that_both_speak() {
    let busy = Response::<SocketAddr>::Rejected(Rejection::Busy);
    let release = |newest| codec().with_newest_version(newest);

    // Returns the version of the next request.
    let exchange = |client: &Codec, server: &Codec, version| {
        let encoder = client.clone().in_version(version);
        let frame = encoder.encode_request(NOW, false, &Request::Ping).unwrap();
        assert_eq!(Codec::version_of(&frame), version);
        let encoder = server.clone().in_version(version);
        let response = match server.decode_request(NOW, frame) {
            Ok(_) => busy.clone(),
            Err(error) => Response::Rejected(error.rejection()),
        };

        let frame = encoder.encode_response(NOW, &response).unwrap();
        let decoded = client.decode_response(NOW, frame.clone(), &Request::Ping);
        (decoded.unwrap() == busy, client.offered_version(&frame))
    };

    for (client, server) in [(1, 1), (1, 2), (2, 1), (2, 2), (3, 2), (3, 3)] {
        let mut version = VERSION;
        for _ in 0..3 {
            let is_understood;
            (is_understood, version) = exchange(&release(client), &release(server), version);
            assert!(is_understood);
        }
        assert_eq!(version, client.min(server));
    }

    // The server has returned to the earlier release.
    assert_eq!(exchange(&release(2), &release(1), 2), (false, 1));
}
