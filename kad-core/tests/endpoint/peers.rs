//! Bans, the rule for peers, and replayed requests.

use std::net::{IpAddr, Ipv6Addr};

use bytes::Bytes;
use kad_core::endpoint::PutOptions;
use kad_core::{Access, Duration};

use super::medium::{Datagram, MINUTE, Medium, config, contact};

const REQUEST: u8 = 0;
const RETRY: u8 = 1;
const RESPONSE: u8 = 2;

/// The range of the token in a request and in a retry.
const TOKEN: std::ops::Range<usize> = 9..17;

fn has_response_to(medium: &Medium, node: u8) -> bool {
    let mut sent = medium.sent.iter();
    sent.any(|datagram| datagram.to == node && datagram.bytes[0] == RESPONSE)
}

/// Whether a node gets any response while it joins through node 0.
fn is_served(medium: &mut Medium, node: u8) -> bool {
    medium.sent.clear();
    medium.call(node, |node, now| node.bootstrap(now, &[contact(0)]));
    medium.next_event(node);
    has_response_to(medium, node)
}

#[test]
fn a_banned_peer_gets_neither_responses_nor_replicas_until_its_ban_ends() {
    let mut medium = Medium::new(config(), 1).with_nodes(4);
    for node in 0..3 {
        medium
            .call(node, |node, now| node.ban(now, contact(3).id, 30 * MINUTE))
            .unwrap();
    }
    let record = medium.immutable(b"value");
    medium.put(0, &record, PutOptions::default()).unwrap();
    medium.run(10 * MINUTE);
    assert_eq!(medium.replicas(&record), 3);
    assert!(!is_served(&mut medium, 3));
    medium.run(20 * MINUTE);
    assert!(is_served(&mut medium, 3));
}

#[test]
fn a_response_that_arrives_after_the_ban_of_its_sender_adds_no_contact() {
    let mut medium = Medium::new(config(), 5).with_nodes(2);
    medium.call(0, |node, now| {
        node.bootstrap(now, &[contact(1)]);
        node.ban(now, contact(1).id, 30 * MINUTE).unwrap();
    });
    medium.sent.clear();
    medium.next_event(0);
    medium.run(Duration::from_secs(1));
    assert!(has_response_to(&medium, 0));
    let contacts = medium.call(0, |node, _| node.raw().table().contacts().count());
    assert_eq!(contacts, 0);
}

#[test]
fn a_banned_subnet_gets_no_datagram_until_its_ban_is_lifted() {
    let mut medium = Medium::new(config(), 2).with_nodes(2);
    let host = IpAddr::from(Ipv6Addr::LOCALHOST);
    medium
        .call(0, |node, now| node.ban(now, host, 30 * MINUTE))
        .unwrap();
    assert!(!is_served(&mut medium, 1));
    assert!(medium.sent.iter().all(|datagram| datagram.from == 1));
    assert!(medium.call(0, |node, now| node.unban(now, host)));
    assert!(is_served(&mut medium, 1));
}

#[test]
fn client_access_allows_reads_without_replicas_and_refused_peers_are_not_served() {
    let mut medium = Medium::new(config(), 3).with_nodes(5);
    let rule = |peer: &kad_core::Contact<_>| match peer.id {
        id if id == contact(3).id => Access::Client,
        id if id == contact(4).id => Access::Refused,
        _ => Access::Full,
    };
    for node in 0..3 {
        medium.call(node, |node, now| node.admit_peers(now, rule));
    }
    medium.kill(4);
    assert!(is_served(&mut medium, 3));
    // The node does not know that it is a client, and fetches records in the repair after its join.
    medium.run(MINUTE);
    let record = medium.immutable(b"value");
    medium.put(0, &record, PutOptions::default()).unwrap();
    medium.run(MINUTE);
    assert_eq!(medium.replicas(&record), 3);
    assert_eq!(medium.get(3, &record), [Bytes::from("value")]);

    let mut medium = Medium::new(config(), 3).with_nodes(5);
    for node in 0..4 {
        medium.call(node, |node, now| node.admit_peers(now, rule));
    }
    assert!(!is_served(&mut medium, 4));
}

#[test]
fn a_captured_request_is_not_executed_with_a_fresh_token_at_any_address() {
    let mut medium = Medium::new(config(), 4).with_nodes(2);
    medium.sent.clear();
    let record = medium.immutable(b"value");
    medium.put(1, &record, PutOptions::default()).unwrap();
    medium.kill(1);
    let is_signed_request = |datagram: &Datagram| {
        datagram.from == 1 && datagram.bytes[0] == REQUEST && datagram.bytes.len() > TOKEN.end
    };
    let earlier = medium.sent.clone();
    let captured = Vec::from_iter(medium.sent.drain(..).filter(is_signed_request));
    assert!(!captured.is_empty());
    medium.run(25 * MINUTE);

    for (from, request) in [1, 99]
        .into_iter()
        .flat_map(|from| captured.iter().map(move |request| (from, request)))
    {
        medium.sent.clear();
        medium.deliver(&Datagram {
            from,
            ..request.clone()
        });
        let retry = &medium.sent[0].bytes;
        assert_eq!(retry[0], RETRY);
        let mut bytes = request.bytes.to_vec();
        bytes[TOKEN].copy_from_slice(&retry[TOKEN]);
        medium.deliver(&Datagram {
            from,
            to: 0,
            bytes: bytes.into(),
        });
        // At the original address, the replay counts as a retransmission.
        let mut responses = medium.sent.iter().filter(|sent| sent.bytes[0] == RESPONSE);
        assert!(responses.all(|response| earlier.contains(response)));
    }
}
