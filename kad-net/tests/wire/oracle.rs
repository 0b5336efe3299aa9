//! Another implementation of the same encoding writes and reads the same bytes.
//!
//! `wincode` with variable-length integers is byte-compatible with bincode's standard
//! configuration. Its tuples mirror each message here, from the words of
//! `docs/reference/protocol.md` and not from the codec's own types.

use bytes::Bytes;
use kad_core::protocol::{CallAnswer, FindValue, Found, Rejection, Request, Response, Want};
use kad_core::replication::summary::{Difference, Fingerprint, Segment};
use kad_core::{Contact, Kind, Record, RecordError, UnixTime, Verdict};
use proptest::prelude::*;
use wincode::config::Configuration;

use super::messages::{Family, NOW, Sockets, codec, exchange, request};

type Extensions = Vec<(u16, Vec<u8>)>;
type V4 = (u32, [u8; 4], u16);
type V6 = (u32, [u8; 16], u16);
type WireRecord = (u64, Vec<u8>);
type Id = [u8; 32];
type WireSegment = (u128, u8, u8);
type Contacts<S> = Vec<(Id, Vec<S>)>;
type Values<F> = (Vec<(u8, F)>, Option<Id>, Contacts<V4>, Extensions);
type FindValueBody = ([u8; 32], u8, u8, u64, Option<[u8; 32]>);

macro_rules! written {
    ($value:expr) => {
        wincode::config::serialize($value, Configuration::default().with_varint_encoding())
            .expect("wincode writes")
    };
}

macro_rules! oracle {
    ($frame:expr, $ty:ty, $value:expr) => {{
        let config = Configuration::default().with_varint_encoding();
        let frame: &Bytes = $frame;
        let value: $ty = $value;
        let written = wincode::config::serialize(&value, config).expect("wincode writes");
        prop_assert_eq!(&frame[3..], &written, "written");
        let read: $ty =
            wincode::config::deserialize_exact(&frame[3..], config).expect("wincode reads");
        prop_assert_eq!(read, value, "read");
    }};
}

/// The contacts of a message whose sockets are all of one family.
fn contacts<S>(
    closer: &[Contact<Sockets>],
    socket: impl Fn(&std::net::SocketAddr) -> S,
) -> Contacts<S> {
    let contact = |contact: &Contact<Sockets>| {
        (
            contact.id.to_bytes(),
            contact.address.0.iter().map(&socket).collect(),
        )
    };
    closer.iter().map(contact).collect()
}

fn v4(socket: &std::net::SocketAddr) -> V4 {
    match socket.ip() {
        std::net::IpAddr::V4(ip) => (0, ip.octets(), socket.port()),
        std::net::IpAddr::V6(ip) => panic!("{ip} is no IPv4 address"),
    }
}

fn v6(socket: &std::net::SocketAddr) -> V6 {
    match socket.ip() {
        std::net::IpAddr::V6(ip) => (1, ip.octets(), socket.port()),
        std::net::IpAddr::V4(ip) => panic!("{ip} is no IPv6 address"),
    }
}

fn record(record: &Record) -> WireRecord {
    let expiry = record.expiry();
    let remaining = if record.kind() != Kind::Immutable && expiry == record.valid_until() {
        0
    } else if expiry == UnixTime::NEVER {
        u64::MAX
    } else {
        expiry.as_secs() - NOW.as_secs()
    };
    (remaining, record.as_bytes().to_vec())
}

fn find_value(find: &FindValue) -> FindValueBody {
    let want = match find.want {
        Want::Record => 0,
        Want::Digest => 1,
        Want::Replica => 2,
    };
    (
        find.key.to_bytes(),
        find.kind.to_u8(),
        want,
        find.min_version,
        find.after.map(kad_core::Subkey::to_bytes),
    )
}

fn segment(segment: Segment) -> WireSegment {
    let bits = segment.bits().checked_shr(128 - u32::from(segment.depth()));
    (bits.unwrap_or(0), segment.depth(), segment.replicas.to_u8())
}

/// Its hash has no fixed length.
fn fingerprint(fingerprint: Fingerprint) -> Vec<u8> {
    let length = [0, 12, 32][fingerprint.count.min(2) as usize];
    [
        &written!(&fingerprint.count)[..],
        &fingerprint.hash[..length],
    ]
    .concat()
}

fn big_endian(marks: &[u128]) -> Vec<[u8; 12]> {
    marks
        .iter()
        .map(|mark| *mark.to_be_bytes().first_chunk().unwrap())
        .collect()
}

fn verdict(verdict: &Verdict) -> (u8, u64) {
    match *verdict {
        Verdict::Stored => (0, 0),
        Verdict::Unchanged => (1, 0),
        Verdict::Stale { current } => (2, current),
        Verdict::Conflict { current } => (3, current),
        Verdict::Full => (4, 0),
        Verdict::Refused(RecordError::Malformed) => (5, 0),
        Verdict::Refused(RecordError::UnknownVersion) => (5, 1),
        Verdict::Refused(RecordError::UnknownKind) => (5, 2),
        Verdict::Refused(RecordError::TooLarge) => (5, 3),
        Verdict::Refused(RecordError::WrongKey) => (5, 4),
        Verdict::Refused(RecordError::BadSignature) => (5, 5),
        Verdict::Refused(RecordError::Expired) => (5, 6),
        Verdict::Refused(RecordError::BadTtl) => (5, 7),
        Verdict::Refused(RecordError::FromTheFuture) => (5, 8),
        Verdict::Refused(RecordError::Denied) => (5, 9),
        Verdict::Refused(RecordError::Postponed) => (5, 10),
        Verdict::Refused(RecordError::NotACluster) => (5, 12),
        Verdict::Refused(RecordError::Invalid(_)) => (5, 11),
        Verdict::NotNear => (7, 0),
        Verdict::RateLimited => (8, 0),
        Verdict::StoresNothing => (9, 0),
        Verdict::Wanted => (10, 0),
        Verdict::KeyFull => (11, 0),
        Verdict::Outlived { expiry } => (12, expiry.as_secs()),
        Verdict::Unchecked => (13, 0),
        _ => (6, 0),
    }
}

fn rejection(rejection: Rejection) -> u8 {
    match rejection {
        Rejection::Busy => 1,
        Rejection::Malformed => 2,
        Rejection::ClientMode => 3,
        Rejection::StoresNothing => 4,
        Rejection::OtherCluster => 5,
        _ => 0,
    }
}

fn call_answer(answer: &CallAnswer) -> (u8, Vec<u8>) {
    match answer {
        CallAnswer::Payload(payload) => (0, payload.to_vec()),
        CallAnswer::Nothing => (1, Vec::new()),
        CallAnswer::NoHandler => (2, Vec::new()),
        CallAnswer::Busy => (3, Vec::new()),
        CallAnswer::Failed => (4, Vec::new()),
    }
}

fn none() -> Extensions {
    Vec::new()
}

/// Key, seconds that are left, holders.
type WireOffered = ([u8; 32], u64, Vec<[u8; 32]>);

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn requests_have_the_same_bytes(request in request()) {
        let frame = codec().encode_request(NOW, false, &request).unwrap();
        match &request {
            Request::Ping => oracle!(&frame, (Extensions,), (none(),)),
            Request::FindNode { target, peer_record } => {
                let extensions = if *peer_record { vec![(1, Vec::new())] } else { none() };
                oracle!(&frame, ([u8; 32], Extensions), (target.to_bytes(), extensions));
            }
            Request::FindValue(find) => {
                let extensions = find.until.iter().map(|until| (6, until.to_bytes().to_vec())).collect();
                oracle!(&frame, (FindValueBody, Extensions), (find_value(find), extensions));
            }
            Request::Store { entries, is_passed_on, .. } => {
                prop_assert_eq!(frame[2], u8::from(*is_passed_on) * 2);
                let entries = entries
                    .iter()
                    .map(|entry| (record(entry.record.as_ref().unwrap()), entry.expected))
                    .collect();
                oracle!(&frame, (Vec<(WireRecord, Option<u64>)>, Extensions), (entries, none()));
            }
            Request::Offer { entries } => {
                let entries = entries.iter().map(|offered| {
                    let holders = offered.holders.iter().map(|id| id.to_bytes()).collect();
                    (offered.key.to_bytes(), offered.expiry.secs_since(NOW), holders)
                });
                let entries = entries.collect();
                oracle!(&frame, (Vec<WireOffered>, Extensions), (entries, none()));
            }
            Request::Compare { parts } => {
                let mut bytes = written!(&(parts.len() as u64));
                for &(at, sum) in parts {
                    bytes.extend([written!(&segment(at)), fingerprint(sum)].concat());
                }
                bytes.push(0);
                prop_assert_eq!(&frame[3..], &bytes);
            }
            Request::Fetch { segment: at, marks } => {
                oracle!(&frame, (WireSegment, Vec<[u8; 12]>, Extensions), (segment(*at), big_endian(marks), none()));
            }
            Request::Space => oracle!(&frame, Extensions, none()),
            Request::Forget { id } => oracle!(&frame, ([u8; 32], Extensions), (id.to_bytes(), none())),
            Request::Roster(message) => oracle!(&frame, (Vec<u8>, Extensions), (message.to_vec(), none())),
            Request::Call(call) => {
                let key = call.key.map(kad_core::Key::to_bytes);
                let protocol = call.protocol.clone().into_bytes();
                oracle!(&frame, (Option<Id>, Vec<u8>, Vec<u8>, Extensions), (key, protocol, call.payload.to_vec(), none()));
            }
        }
    }

    #[test]
    fn answers_have_the_same_bytes((_, response) in exchange(Family::V4)) {
        let frame = codec().encode_response(NOW, &response).unwrap();
        match &response {
            Response::Pong { unix, observed, version, is_kind_guessed, .. } => {
                let version = version.iter().map(|version| (3, version.as_bytes().to_vec()));
                let extensions = version.chain(is_kind_guessed.then(|| (5, Vec::new()))).collect();
                let observed = observed.0.iter().map(v4).collect();
                oracle!(&frame, (u64, Vec<V4>, Extensions), (unix.as_secs(), observed, extensions));
            }
            Response::Nodes { closer, peer_record, .. } => {
                let extensions = peer_record.iter().map(|peer_record| (1, peer_record.as_bytes().to_vec())).collect();
                oracle!(&frame, (Contacts<V4>, Extensions), (contacts(closer, v4), extensions));
            }
            Response::Values { found, next, closer, coverage, .. } => {
                prop_assert_eq!(super::messages::COVERAGES[usize::from(frame[2] / 2)], *coverage);
                let next = next.map(kad_core::Subkey::to_bytes);
                let closer = contacts(closer, v4);
                // Records or digests, never both.
                if found.iter().all(|found| matches!(found, Found::Record(_))) {
                    let found = found.iter().filter_map(|found| match found {
                        Found::Record(found) => Some((0, record(found))),
                        Found::Digest { .. } => None,
                    });
                    oracle!(
                        &frame,
                        Values<WireRecord>,
                        (found.collect(), next, closer, none())
                    );
                } else {
                    let found = found.iter().filter_map(|found| match found {
                        Found::Digest { version, digest } => Some((1, (*version, *digest))),
                        Found::Record(_) => None,
                    });
                    oracle!(
                        &frame,
                        Values<(u64, Id)>,
                        (found.collect(), next, closer, none())
                    );
                }
            }
            Response::Compared { differences, .. } => {
                // Their forms differ in shape, so they are written one by one.
                let mut bytes = written!(&(differences.len() as u64));
                for difference in differences {
                    bytes.extend(match difference {
                        Difference::Same => vec![0],
                        Difference::UnknownKind => vec![3],
                        Difference::Parts(parts) => [vec![1], parts.map(fingerprint).concat()].concat(),
                        Difference::Listed(marks) => written!(&(2u8, big_endian(marks))),
                    });
                }
                bytes.push(0);
                prop_assert_eq!(&frame[3..], &bytes);
            }
            Response::Fetched { records } => {
                let records = records.iter().map(record).collect();
                oracle!(&frame, (Vec<WireRecord>, Extensions), (records, none()));
            }
            Response::Stored { verdicts, closer, .. } => {
                let verdicts = verdicts.iter().map(verdict).collect();
                oracle!(
                    &frame,
                    (Vec<(u8, u64)>, Contacts<V4>, Extensions),
                    (verdicts, contacts(closer, v4), none())
                );
            }
            Response::Roster { message, machines } => {
                oracle!(&frame, (Vec<u8>, Contacts<V4>, Extensions), (message.to_vec(), contacts(machines, v4), none()));
            }
            Response::Called { answer, closer } => {
                let (status, payload) = call_answer(answer);
                oracle!(&frame, (u8, Vec<u8>, Contacts<V4>, Extensions), (status, payload, contacts(closer, v4), none()));
            }
            Response::Space(space) => oracle!(&frame, (u64, u8, Extensions), (space.free, space.storing_nodes, none())),
            Response::Rejected(reason) => oracle!(&frame, (u8, Extensions), (rejection(*reason), none())),
        }
    }

    #[test]
    fn contacts_of_the_other_family_have_the_same_bytes(closer in super::messages::contacts(Family::V6)) {
        let mirrored = contacts(&closer, v6);
        let frame = codec().encode_response(NOW, &Response::Nodes { closer, peer_record: None, stores: true }).unwrap();
        oracle!(&frame, (Contacts<V6>, Extensions), (mirrored, none()));
    }
}
