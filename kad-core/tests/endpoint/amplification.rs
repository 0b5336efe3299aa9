//! An unproven address gets at most three times the bytes that it sent. All datagrams to it count,
//! from every node.

use kad_core::Duration;
use kad_core::endpoint::PutOptions;

use super::medium::{Datagram, MINUTE, Medium, config, contact};

const READER: u8 = 3;
const VICTIM: u8 = 99;

/// Three nodes with large records, and all datagrams of a fourth node that has fetched the records
/// and stopped.
fn eavesdrop() -> (Medium, Vec<Datagram>) {
    let mut medium = Medium::new(config(), 1).with_nodes(3);
    let record = medium.signed(0, 1, &[0; 829]);
    medium.put(0, &record, PutOptions::default()).unwrap();
    medium.start(READER);
    medium.get(READER, &record);
    medium.run(MINUTE);
    medium.kill(READER);
    let captured = medium
        .sent
        .drain(..)
        .filter(|datagram| datagram.from == READER)
        .collect();
    (medium, captured)
}

/// Delivers a datagram, and returns the bytes that its source address gets before any request to it
/// would time out.
fn reflect(medium: &mut Medium, datagram: &Datagram) -> usize {
    medium.sent.clear();
    medium.deliver(datagram);
    medium.run(Duration::from_secs(5));
    bytes_to(medium, datagram.from)
}

fn bytes_to(medium: &Medium, node: u8) -> usize {
    let datagrams = medium.sent.iter().filter(|datagram| datagram.to == node);
    datagrams.map(|datagram| datagram.bytes.len()).sum()
}

fn is_amplified(medium: &mut Medium, datagram: &Datagram) -> bool {
    reflect(medium, datagram) > 3 * datagram.bytes.len()
}

#[test]
fn datagrams_with_a_spoofed_source_are_not_amplified() {
    let (mut medium, captured) = eavesdrop();
    for datagram in &captured {
        assert!(!is_amplified(
            &mut medium,
            &Datagram {
                from: VICTIM,
                ..datagram.clone()
            }
        ));
    }
    let is_effective = captured
        .iter()
        .any(|datagram| is_amplified(&mut medium, datagram));
    assert!(
        is_effective,
        "the same datagrams get large responses at the proven address"
    );
    medium.sent.clear();
    medium.run(120 * MINUTE);
    assert_eq!(bytes_to(&medium, VICTIM), 0);
}

#[test]
fn truncated_and_relabelled_datagrams_are_not_amplified() {
    let (mut medium, captured) = eavesdrop();
    for Datagram { to, bytes, .. } in captured {
        let truncated = (0..bytes.len()).map(|length| bytes.slice(..length));
        let relabelled = (0..4).map(|kind| [&[kind], &bytes[1..]].concat().into());
        for bytes in truncated.chain(relabelled) {
            let limit = 3 * bytes.len();
            medium.sent.clear();
            medium.deliver(&Datagram {
                from: VICTIM,
                to,
                bytes,
            });
            assert!(bytes_to(&medium, VICTIM) <= limit);
        }
    }
}

#[test]
fn a_request_disguised_as_an_awaited_response_is_ignored() {
    let (mut medium, captured) = eavesdrop();
    medium.call(0, |node, now| node.bootstrap(now, &[contact(READER)]));
    let id = medium.sent[0].bytes.slice(1..9);
    for datagram in captured {
        let bytes = [&[2], &id[..], &datagram.bytes[17..]].concat().into();
        medium.deliver(&Datagram {
            from: VICTIM,
            to: 0,
            bytes,
        });
    }
    medium.run(MINUTE);
    assert_eq!(bytes_to(&medium, VICTIM), 0);
}

#[test]
fn replays_from_a_proven_address_are_answered_a_limited_number_of_times() {
    let (mut medium, captured) = eavesdrop();
    for datagram in captured.iter().filter(|datagram| datagram.bytes.len() > 17) {
        medium.sent.clear();
        (0..100).for_each(|_| medium.deliver(datagram));
        assert!(medium.sent.len() < 8);
    }
}

#[test]
fn the_proof_of_an_address_expires() {
    let (mut medium, captured) = eavesdrop();
    medium.run(20 * MINUTE);
    assert!(
        !captured
            .iter()
            .any(|datagram| is_amplified(&mut medium, datagram))
    );
}

#[test]
fn a_contact_that_never_answers_gets_no_message() {
    let mut medium = Medium::new(config(), 1).with_nodes(1);
    medium.call(0, |node, now| node.bootstrap(now, &[contact(VICTIM)]));
    medium.run(120 * MINUTE);
    assert!(
        (1..=16).contains(&medium.sent.len()),
        "a FIND_NODE and a PING"
    );
    assert!(
        medium
            .sent
            .iter()
            .all(|datagram| datagram.bytes.len() == 17)
    );
}
