//! Authenticated datagrams: a signed frame means what the codec reads, and forged or replayed
//! datagrams are ignored.
//!
//! An input is a request and a response. The target signs both, so that the fuzzer gets past the
//! signature.
#![no_main]

use std::sync::LazyLock;

use bytes::Bytes;
use kad_core::crypto::{Domain, hash};
use kad_core::protocol::Failure;
use kad_core::wire::{Codec, Datagrams};
use kad_core::{Contact, Input, Instant, Keypair, Now, Output, RequestId};
use kad_fuzz::frames::{self, NOW, codec, rules};
use kad_net::quic::NodeAddress;

static LOCAL: LazyLock<Keypair> = LazyLock::new(|| Keypair::from_secret(&[1; 32]));
static PEER: LazyLock<Keypair> = LazyLock::new(|| Keypair::from_secret(&[2; 32]));

const SESSION: u64 = 3;
const ID: RequestId = RequestId(4);

kad_fuzz::target!(frames::seeds, check);

fn check(input: &[u8]) -> bool {
    let now = Now {
        monotonic: Instant::ZERO,
        unix: NOW,
    };
    let peer = Contact::new(
        PEER.node_id(),
        "1.2.3.4:4000".parse::<NodeAddress>().unwrap(),
    );
    let receive =
        |node: &mut Datagrams<_>, datagram: &[u8]| node.decode(now, datagram, peer.address.clone());
    let mut node = Datagrams::new(LOCAL.clone(), codec(), SESSION);
    assert!(matches!(receive(&mut node, input), Err(None)), "a forgery");

    let (request, response) = kad_fuzz::split(input);
    let expected = codec().decode_request(NOW, Bytes::copy_from_slice(request));
    let request = match (receive(&mut node, &sign(request)), expected) {
        (
            Ok(Input::Request {
                from,
                client_mode,
                request,
                ..
            }),
            Ok(expected),
        ) => {
            assert_eq!(
                (&from, client_mode, &request),
                (&peer, expected.client_mode, &expected.request)
            );
            request
        }
        // Invalid requests get a rejection. Unsolicited responses do not, or two nodes would never
        // stop.
        (Err(rejection), Err(_)) => {
            assert_eq!(rejection.is_none(), Codec::is_response(request));
            return false;
        }
        other => panic!("{other:?}"),
    };
    if !Codec::is_response(response) {
        return false;
    }

    // The node sends the same request to the peer, which answers it.
    let expected = codec().decode_response(NOW, Bytes::copy_from_slice(response), &request);
    node.encode(
        now,
        Output::Request {
            id: ID,
            to: peer.clone(),
            request,
        },
    );
    let datagram = sign(response);
    let mut changed = datagram.clone();
    changed[input.len() % datagram.len()] ^= 1;
    assert!(
        matches!(receive(&mut node, &changed), Err(None)),
        "a changed datagram"
    );
    let received = receive(&mut node, &datagram);
    assert!(
        matches!(receive(&mut node, &datagram), Err(None)),
        "a replay"
    );
    match (received, &expected) {
        (
            Ok(Input::Response {
                id: ID, response, ..
            }),
            Ok(expected),
        ) => assert_eq!(&response, expected),
        (Ok(Input::Failure { id: ID, failure }), Err(_)) => assert_eq!(failure, Failure::Malformed),
        other => panic!("{other:?}"),
    }
    expected.is_ok()
}

/// A datagram from the peer, with the nonce of the request [`ID`].
fn sign(frame: &[u8]) -> Vec<u8> {
    let nonce = [SESSION.to_be_bytes(), ID.0.to_be_bytes()].concat();
    let signed = hash(
        Domain::Datagram,
        &[
            rules().network.as_bytes(),
            &LOCAL.node_id().to_bytes(),
            &nonce,
            frame,
        ],
    );
    [
        PEER.public().as_bytes(),
        &PEER.sign(&signed)[..],
        &nonce,
        frame,
    ]
    .concat()
}
