//! Frames of streams of kind 0x02: round trips, refusals, hostile bytes, and what the document
//! prints of them.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use kad_core::NodeId;
use kad_net::nat::candidates::{Candidate, CandidateKind, MAX_CANDIDATES};
use kad_net::nat::dial_back::{CHECK_BYTES, DIAL_BACK_BYTES};
use kad_net::nat::observation::NatMapping;
use kad_net::nat::relay::{CircuitId, RelayConfig};
use kad_net::wire::nat::{
    CircuitLimits, LONGEST_WAIT, MAX_NAT_FRAME, NatRefusal, NatRequest, NatResponse,
};
use kad_net::wire::{DecodeError, MAX_EXTENSION_BYTES, Scope};
use proptest::prelude::*;

use super::messages::keypair;
use super::nat_messages::{exchange, request};
use super::reading::{try_nat_answer, try_nat_request};
use super::variants::sample;
use super::vectors::{hex, printed, unhex};

#[test]
fn every_kind_of_message_is_generated() {
    let exchange = exchange();
    let mut requests = HashSet::new();
    let mut answers = [false; 8];
    for (asked, answer) in (0..300).map(|seed| sample(&exchange, seed)) {
        requests.insert(std::mem::discriminant(&asked));
        answers[match answer {
            NatResponse::Hello { .. } => 0,
            NatResponse::Done => 1,
            NatResponse::Reserved { .. } => 2,
            NatResponse::Refreshed { .. } => 3,
            NatResponse::Opened { .. } => 4,
            NatResponse::Sync { .. } => 5,
            NatResponse::Candidates { .. } => 6,
            NatResponse::Refused(_) => 7,
        }] = true;
    }
    assert_eq!((requests.len(), answers), (12, [true; 8]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn every_request_round_trips(request in request()) {
        let frame = request.encode().unwrap();
        prop_assert!(frame.len() <= MAX_NAT_FRAME - MAX_EXTENSION_BYTES);
        match request {
            NatRequest::Check { .. } => prop_assert_eq!(frame.len(), CHECK_BYTES),
            NatRequest::DialBack { .. } => prop_assert_eq!(frame.len(), DIAL_BACK_BYTES),
            _ => {}
        }
        prop_assert_eq!(NatRequest::decode(&frame, Scope::Any), Ok(request));
    }

    #[test]
    fn every_response_round_trips((asked, answer) in exchange()) {
        let frame = answer.encode(&asked).unwrap();
        prop_assert!(frame.len() <= MAX_NAT_FRAME - MAX_EXTENSION_BYTES);
        prop_assert_eq!(NatResponse::decode(&frame, &asked, Scope::Any), Ok(answer));
    }

    #[test]
    fn a_response_to_another_kind_of_request_is_refused((asked, answer) in exchange(), other in request()) {
        let frame = answer.encode(&asked).unwrap();
        let fits = std::mem::discriminant(&asked) == std::mem::discriminant(&other);
        let is_refusal = matches!(answer, NatResponse::Refused(_));
        let read = NatResponse::decode(&frame, &other, Scope::Any);
        if fits || is_refusal {
prop_assert_eq!(read, Ok(answer));
} else {
prop_assert_eq!(read, Err(DecodeError::UnexpectedResponse(frame[1])));
}
    }
}

#[test]
fn arbitrary_bytes_are_read_or_refused() {
    bolero::check!()
        .with_iterations(20_000)
        .with_max_len(512)
        .for_each(|bytes: &[u8]| {
            // As they are, and behind a header that is right.
            let kind = bytes.first().copied().unwrap_or_default();
            let framed = [&[1, 0x20 | kind & 0x8f, 0], bytes].concat();
            for frame in [Bytes::copy_from_slice(bytes), framed.into()] {
                try_nat_request(&frame);
                for (_, asked) in requests() {
                    try_nat_answer(&frame, &asked);
                }
            }
        });
}

#[test]
fn frames_that_are_cut_or_lengthened_are_refused() {
    let whole = requests()
        .into_iter()
        .map(|(_, request)| (request.encode().unwrap(), request));
    for (frame, request) in whole {
        for end in 0..frame.len() {
            let cut = frame.slice(..end);
            assert!(
                NatRequest::decode(&cut, Scope::Any).is_err(),
                "{request:?} cut at {end}"
            );
        }
        let longer = Bytes::from([&frame[..], &[0]].concat());
        let refused = NatRequest::decode(&longer, Scope::Any);
        assert_eq!(refused, Err(DecodeError::TrailingBytes), "{request:?}");
    }
}

#[test]
fn every_reason_to_refuse_a_frame_has_a_name() {
    let read = |frame: &[u8]| NatRequest::decode(&Bytes::copy_from_slice(frame), Scope::Any);
    assert_eq!(read(&[1, 0x21]), Err(DecodeError::Truncated));
    assert_eq!(read(&[2, 0x21, 0, 0]), Err(DecodeError::UnknownVersion(2)));
    assert_eq!(
        read(&[1, 0x21, 0x10, 0]),
        Err(DecodeError::UnknownFlags(0x10))
    );
    // Kinds of other streams are none here, and the other way round.
    for kind in [0x00, 0x01, 0x06, 0x20, 0x2d, 0x81, 0xa1, 0xff] {
        assert_eq!(read(&[1, kind, 0, 0]), Err(DecodeError::UnknownKind(kind)));
    }
    let large = vec![0; MAX_NAT_FRAME + 1];
    assert_eq!(read(&large), Err(DecodeError::TooLarge));
    let many = [&[1, 0x2c, 0, 0, MAX_CANDIDATES as u8 + 1][..], &[0; 200]].concat();
    assert_eq!(read(&many), Err(DecodeError::TooManyElements("candidates")));
    let padding = [
        &[1, 0x22, 0, 0, 1, 2, 3, 4, 9][..],
        &[7; 16],
        &[252, 0, 0, 0, 64, 0],
    ]
    .concat();
    assert_eq!(read(&padding), Err(DecodeError::Truncated));

    let answer = |frame: &[u8]| {
        NatResponse::decode(
            &Bytes::copy_from_slice(frame),
            &NatRequest::Hello,
            Scope::Any,
        )
    };
    let hello = |is_server, relays| [1, 0xa1, 0, 0, 1, 2, 3, 4, 9, is_server, relays, 0];
    assert!(answer(&hello(1, 0)).is_ok());
    assert_eq!(answer(&hello(2, 0)), Err(DecodeError::Body));
    assert_eq!(answer(&hello(0, 7)), Err(DecodeError::Body));
    // A reason that only a later version knows.
    assert_eq!(
        answer(&[1, 0xff, 0, 99, 0]),
        Ok(NatResponse::Refused(NatRefusal::Unsupported))
    );
}

#[test]
fn decode_errors_map_to_the_matching_refusal() {
    let of = |error| NatRefusal::of_error(&error);
    assert_eq!(of(DecodeError::UnknownKind(9)), NatRefusal::Unsupported);
    assert_eq!(of(DecodeError::Truncated), NatRefusal::Malformed);
}

#[test]
fn a_wait_is_clamped_to_the_longest_encodable_value() {
    let sync = NatRequest::Sync {
        circuit: CircuitId(1),
        wait: Duration::from_secs(3600),
    };
    let read = NatRequest::decode(&sync.encode().unwrap(), Scope::Any).unwrap();
    let expected = NatRequest::Sync {
        circuit: CircuitId(1),
        wait: LONGEST_WAIT,
    };
    assert_eq!(read, expected);
}

#[test]
fn candidates_outside_of_the_scope_are_left_out() {
    let candidate = |address: &str, kind| Candidate {
        address: address.parse().unwrap(),
        kind,
    };
    let lan = candidate("192.168.0.7:4000", CandidateKind::Lan);
    let far = candidate("8.8.8.8:4000", CandidateKind::Observed);
    let asked = NatRequest::Candidates {
        mapping: NatMapping::Unknown,
        candidates: vec![
            lan,
            candidate("10.0.0.1:4000", CandidateKind::Observed),
            far,
        ],
    };
    let read = NatRequest::decode(&asked.encode().unwrap(), Scope::Global);
    let NatRequest::Candidates { candidates, .. } = read.unwrap() else {
        panic!("candidates");
    };
    assert_eq!(candidates, [lan, far]);
}

fn circuit_of_document() -> CircuitId {
    CircuitId(0x0102_0304_0506_0708)
}

fn observed() -> SocketAddr {
    "192.0.2.1:4000".parse().unwrap()
}

fn id_of(seed: u8) -> NodeId {
    keypair(seed).node_id()
}

#[test]
fn the_codec_encodes_and_decodes_the_documented_vectors() {
    let mut written = Vec::new();
    for (name, request) in requests() {
        written.push((name.to_owned(), hex(&request.encode().unwrap())));
    }
    for (name, asked, answer) in answers() {
        written.push((name.to_owned(), hex(&answer.encode(&asked).unwrap())));
    }
    let block: Vec<String> = written
        .iter()
        .map(|(name, value)| format!("{name} = {value}"))
        .collect();
    let printed = printed("nat-vectors");
    let written: BTreeMap<_, _> = written.into_iter().collect();
    assert_eq!(
        printed,
        written,
        "the vectors should be:\n{}",
        block.join("\n")
    );

    let frame = |name: &str| Bytes::from(unhex(&printed[name]));
    for (name, request) in requests() {
        let read = NatRequest::decode(&frame(name), Scope::Any);
        assert_eq!(read, Ok(request), "{name}");
    }
    for (name, asked, answer) in answers() {
        let read = NatResponse::decode(&frame(name), &asked, Scope::Any);
        assert_eq!(read, Ok(answer), "{name}");
    }
}

/// Each request of the document.
fn requests() -> Vec<(&'static str, NatRequest)> {
    let circuit = circuit_of_document();
    vec![
        ("hello", NatRequest::Hello),
        (
            "check",
            NatRequest::Check {
                address: observed(),
                nonce: [9; 16],
            },
        ),
        (
            "dial_back",
            NatRequest::DialBack {
                address: "[2001:db8::2]:251".parse().unwrap(),
                nonce: [9; 16],
            },
        ),
        ("reserve", NatRequest::Reserve),
        ("refresh", NatRequest::Refresh),
        ("release", NatRequest::Release),
        ("open", NatRequest::Open { to: id_of(2) }),
        (
            "incoming",
            NatRequest::Incoming {
                circuit,
                from: id_of(1),
                from_host: observed().ip(),
                observed: "[2001:db8::2]:4001".parse().unwrap(),
                limits: CircuitLimits::of(&RelayConfig::default()),
            },
        ),
        ("close", NatRequest::Close { circuit }),
        ("sync_request", NatRequest::SyncRequest { circuit }),
        (
            "sync",
            NatRequest::Sync {
                circuit,
                wait: Duration::from_millis(300),
            },
        ),
        (
            "candidates",
            NatRequest::Candidates {
                mapping: NatMapping::EndpointIndependent,
                candidates: vec![
                    Candidate {
                        address: "192.168.0.7:4000".parse().unwrap(),
                        kind: CandidateKind::Lan,
                    },
                    Candidate {
                        address: observed(),
                        kind: CandidateKind::Observed,
                    },
                ],
            },
        ),
    ]
}

/// Each answer of the document, and the request that it answers.
fn answers() -> Vec<(&'static str, NatRequest, NatResponse)> {
    let circuit = circuit_of_document();
    let limits = CircuitLimits::of(&RelayConfig::default());
    let hello = NatResponse::Hello {
        observed: observed(),
        is_server: true,
        relays: false,
        other_address: None,
    };
    let check = NatRequest::Check {
        address: observed(),
        nonce: [9; 16],
    };
    let opened = NatResponse::Opened {
        circuit,
        peer_host: "2001:db8::2".parse().unwrap(),
        observed: observed(),
        limits,
    };
    let reserved = NatResponse::Reserved {
        lifetime: Duration::from_secs(3600),
        limits,
    };
    let sync_request = NatResponse::Sync {
        wait: Duration::ZERO,
    };
    let candidates = NatResponse::Candidates {
        mapping: NatMapping::EndpointDependent,
        candidates: Vec::new(),
    };
    let hello_of_both = NatResponse::Hello {
        observed: observed(),
        is_server: true,
        relays: false,
        other_address: Some("[2001:db8::2]:4000".parse().unwrap()),
    };
    vec![
        ("hello, answered", NatRequest::Hello, hello),
        (
            "hello, answered by a node of both families",
            NatRequest::Hello,
            hello_of_both,
        ),
        ("check, passed on", check, NatResponse::Done),
        ("reserve, granted", NatRequest::Reserve, reserved),
        (
            "refresh, answered",
            NatRequest::Refresh,
            NatResponse::Refreshed {
                observed: observed(),
            },
        ),
        ("open, granted", NatRequest::Open { to: id_of(2) }, opened),
        (
            "sync_request, answered",
            NatRequest::SyncRequest { circuit },
            sync_request,
        ),
        (
            "candidates, answered",
            NatRequest::Candidates {
                mapping: NatMapping::Unknown,
                candidates: Vec::new(),
            },
            candidates,
        ),
        (
            "refused, no reservation",
            NatRequest::Open { to: id_of(2) },
            NatResponse::Refused(NatRefusal::NoReservation),
        ),
    ]
}
