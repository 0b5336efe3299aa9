//! Frames from anywhere, and what must hold for each that can be read. The fuzzer includes this
//! file.

use bytes::Bytes;
use kad_core::protocol::{Call, Coverage, FindValue, Found, Request, Response, StoreEntry, Want};
use kad_core::replication::summary::{Difference, Fingerprint, Prefix};
use kad_core::{Contact, Key, Kind, Record, Verdict};
use kad_net::wire::Scope;
use kad_net::wire::nat::{NatRequest, NatResponse};

use super::network::{NOW, Sockets, codec};

/// Bytes of memory for each byte of a frame: a verdict takes 2 on the wire and 16 in memory, a
/// contact 33 and 56.
const MEMORY_PER_BYTE: usize = 48;

/// Decodes a frame as a request, and checks that a valid one is unchanged by a round trip through
/// the encoder.
pub(crate) fn try_request(frame: &Bytes) -> Option<Request> {
    let incoming = codec().decode_request(NOW, frame.clone()).ok()?;
    if let Request::Store { entries, .. } = &incoming.request {
        let memory = entries.capacity() * size_of::<StoreEntry>();
        assert!(
            memory <= MEMORY_PER_BYTE * frame.len(),
            "{memory} for {}",
            frame.len()
        );
        if entries.iter().any(|entry| entry.record.is_err()) {
            return Some(incoming.request);
        }
    }
    let again = codec()
        .with_external_address(incoming.external_address)
        .encode_request(NOW, incoming.client_mode, &incoming.request)
        .unwrap();
    assert_eq!(codec().decode_request(NOW, again).as_ref(), Ok(&incoming));
    Some(incoming.request)
}

/// Reads a frame as the answer to a request, in the same way.
pub(crate) fn try_answer(frame: &Bytes, asked: &Request) -> Option<Response<Sockets>> {
    let response = codec().decode_response(NOW, frame.clone(), asked).ok()?;
    let memory = match &response {
        Response::Pong { .. } | Response::Space(_) | Response::Rejected(_) => 0,
        Response::Nodes { closer, .. }
        | Response::Called { closer, .. }
        | Response::Roster {
            machines: closer, ..
        } => closer.capacity() * size_of::<Contact<Sockets>>(),
        Response::Values { found, closer, .. } => {
            found.capacity() * size_of::<Found>()
                + closer.capacity() * size_of::<Contact<Sockets>>()
        }
        Response::Compared { differences, .. } => {
            let marks = differences.iter().map(|difference| match difference {
                Difference::Listed(marks) => marks.capacity() * size_of::<u128>(),
                Difference::Same | Difference::UnknownKind | Difference::Parts(_) => 0,
            });
            marks.sum::<usize>()
        }
        Response::Fetched { records } => records.capacity() * size_of::<Record>(),
        Response::Stored {
            verdicts, closer, ..
        } => {
            verdicts.capacity() * size_of::<Verdict>()
                + closer.capacity() * size_of::<Contact<Sockets>>()
        }
    };
    assert!(
        memory <= MEMORY_PER_BYTE * frame.len(),
        "{memory} for {}",
        frame.len()
    );
    let again = codec().encode_response(NOW, &response).unwrap();

    // A wrong clock is the finding of a reader, and has no flag.
    let mut expected = response.clone();
    if let Response::Values {
        coverage: coverage @ Coverage::WrongClock,
        ..
    } = &mut expected
    {
        *coverage = Coverage::Partial;
    }
    assert_eq!(codec().decode_response(NOW, again, asked), Ok(expected));
    Some(response)
}

/// Decodes a frame as a NAT traversal request, and checks that a valid request is unchanged by a
/// round trip.
pub(crate) fn try_nat_request(frame: &Bytes) -> Option<NatRequest> {
    let request = NatRequest::decode(frame, Scope::Any).ok()?;
    let again = request.encode().unwrap();
    assert_eq!(
        NatRequest::decode(&again, Scope::Any).as_ref(),
        Ok(&request)
    );
    Some(request)
}

/// Decodes a frame as the response to a NAT traversal request, and checks its round trip.
pub(crate) fn try_nat_answer(frame: &Bytes, asked: &NatRequest) -> Option<NatResponse> {
    let answer = NatResponse::decode(frame, asked, Scope::Any).ok()?;
    let again = answer.encode(asked).unwrap();
    assert_eq!(
        NatResponse::decode(&again, asked, Scope::Any).as_ref(),
        Ok(&answer)
    );
    Some(answer)
}

/// One request of each kind, as what was asked.
pub(crate) fn questions() -> [Request; 12] {
    let find = FindValue {
        key: Key::default(),
        kind: Kind::Provider,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    };
    let digests = FindValue {
        want: Want::Digest,
        ..find
    };
    [
        Request::Ping,
        Request::FindNode {
            target: Key::default(),
            peer_record: true,
        },
        Request::FindValue(find),
        Request::FindValue(digests),
        Request::Store {
            entries: Vec::new(),
            is_passed_on: false,
            deployment: None,
        },
        Request::Offer {
            entries: Vec::new(),
        },
        Request::Compare {
            parts: vec![(Prefix::ALL.into(), Fingerprint::default())],
        },
        Request::Fetch {
            segment: Prefix::ALL.into(),
            marks: vec![0],
        },
        Request::Space,
        Request::Roster(Bytes::new()),
        Request::Forget {
            id: Key::default().to_node_id(),
        },
        Request::Call(Call {
            protocol: "any".into(),
            key: Some(Key::default()),
            payload: Bytes::new(),
        }),
    ]
}
