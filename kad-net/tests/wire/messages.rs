//! Arbitrary messages within the bounds of the core. The fuzzer includes this file.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use kad_core::protocol::{
    Call, CallAnswer, Coverage, FindValue, Found, MAX_CLOSER, MAX_OFFER_HOLDERS,
    MAX_PEER_RECORD_BYTES, MAX_RECORDS, Offered, Rejection, Request, Response, StoreEntry, Want,
};
use kad_core::record::{MARK_MASK, MAX_HORIZON, ReplicaClass, Terms};
use kad_core::replication::summary::{
    Difference, Fingerprint, MAX_COMPARED, MAX_MARKS, Prefix, Segment,
};
use kad_core::{
    Announcement, Contact, Duration, Key, KeyValueVersion, Keypair, Kind, NetworkKind, NodeId,
    Record, RecordError, RecordType as _, SignedVersion, Subkey, UnixTime, Verdict,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::{array, option};

pub(crate) use super::network::{NOW, Notes, Sockets, Tags, codec, rules};
use super::variants::any_variant;

/// The longest life of a record in the default network.
pub(crate) const LONGEST: Duration = Duration::from_secs(7 * 24 * 3600);

pub(crate) fn keypair(seed: u8) -> Keypair {
    Keypair::from_secret(&[seed; 32])
}

/// Which sockets messages name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
    Both,
}

pub(crate) fn id() -> impl Strategy<Value = NodeId> {
    any::<[u8; 32]>().prop_map(NodeId::from_bytes)
}

fn subkey() -> impl Strategy<Value = Subkey> {
    any::<[u8; 32]>().prop_map(Subkey::from_bytes)
}

pub(crate) fn key() -> impl Strategy<Value = Key> {
    any::<[u8; 32]>().prop_map(Key::from_bytes)
}

pub(crate) fn socket(family: Family) -> BoxedStrategy<SocketAddr> {
    let v4 =
        (any::<[u8; 4]>(), any::<u16>()).prop_map(|(ip, port)| (Ipv4Addr::from(ip), port).into());
    // A first byte of 0x20 keeps IPv4 in IPv6 clothes out, which comes back as IPv4.
    let v6 = (any::<[u8; 15]>(), any::<u16>()).prop_map(|(tail, port)| {
        let mut ip = [0x20; 16];
        ip[1..].copy_from_slice(&tail);
        (Ipv6Addr::from(ip), port).into()
    });
    match family {
        Family::V4 => v4.boxed(),
        Family::V6 => v6.boxed(),
        Family::Both => prop_oneof![v4, v6].boxed(),
    }
}

pub(crate) fn address(family: Family) -> impl Strategy<Value = Sockets> {
    vec(socket(family), 1..=4).prop_map(Sockets)
}

pub(crate) fn contacts(family: Family) -> impl Strategy<Value = Vec<Contact<Sockets>>> {
    let contact = (id(), address(family)).prop_map(|(id, address)| Contact::new(id, address));
    vec(contact, 0..=MAX_CLOSER)
}

fn seconds() -> impl Strategy<Value = Duration> {
    (1..=LONGEST.as_secs()).prop_map(Duration::from_secs)
}

fn payload() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![9 => vec(any::<u8>(), 0..300), 1 => vec(any::<u8>(), 600..1024)]
}

/// A record of a kind that a node holds at [`NOW`]. Its replica may have an expiry of its own, and may
/// be a marker.
pub(crate) fn record(kind: Kind) -> BoxedStrategy<Record> {
    let plain = record_issued_at(kind, NOW);
    if kind == Kind::Immutable {
        return plain;
    }

    let expiry = prop_oneof![
        3 => seconds().prop_map(|remaining| NOW + remaining),
        1 => Just(UnixTime::NEVER),
    ];
    let records = prop_oneof![plain.clone(), record_issued_at(kind, NOW - LONGEST)];
    let extended = (records, expiry)
        .prop_map(|(record, expiry)| record.as_raw().with_expiry(expiry))
        .prop_filter("a marker of a typed record needs a version", |raw| {
            raw.expiry() > NOW
        })
        .prop_map(|raw| Record::verify(raw, &rules(), NOW).expect("a valid replica"));
    prop_oneof![plain, extended].boxed()
}

/// A record that expires when its bytes say.
pub(crate) fn record_issued_at(kind: Kind, issued: UnixTime) -> BoxedStrategy<Record> {
    let horizon = (LONGEST.as_secs()..=MAX_HORIZON.as_secs()).prop_map(Duration::from_secs);
    let parts = (
        payload(),
        seconds(),
        prop_oneof![1 => Just(Vec::new()), 3 => vec(any::<u8>(), 0..=64)],
        any::<u64>(),
        1..4u8,
        any::<bool>(),
        key(),
        option::of(horizon),
        option::of(any::<u64>()),
    );
    parts
        .prop_map(
            move |(payload, life, salt, version, owner, alive, key, horizon, expected)| {
                let value = alive.then_some(payload.as_slice());
                let expiry = issued + if alive { life } else { LONGEST };
                let valid_until = horizon.map_or(expiry, |horizon| issued + horizon);
                let author = keypair(owner);
                let made = match kind {
                    Kind::Immutable => Record::immutable(&payload, issued + life, &rules(), issued),
                    Kind::Signed => {
                        let draft = SignedVersion {
                            salt: &salt,
                            version,
                            issued,
                            expiry: valid_until,
                            value,
                        };
                        let terms = Terms {
                            has_horizon: horizon.is_some(),
                            condition: expected.and_then(|expected| expected.checked_rem(version)),
                        };
                        Record::signed_with(&author, &draft, terms, &rules(), issued)
                    }
                    Kind::Provider => {
                        let announcement = Announcement {
                            version,
                            key,
                            issued,
                            expiry,
                            payload: value,
                        };
                        Record::provider_instance(&author, &salt, &announcement, &rules(), issued)
                    }
                    Kind::KeyValue => {
                        let draft = KeyValueVersion {
                            key: &[b"key/", &salt[..]].concat(),
                            version: version % (issued.as_secs() * 1_000_000),
                            issued,
                            expiry: issued + LONGEST,
                            end: issued + life,
                            value,
                        };
                        Record::key_value(&author, &draft, &rules(), issued)
                    }
                    Kind::Application(Notes::ID) => {
                        let note = Notes::value(version, valid_until, value.unwrap_or_default());
                        Record::typed(Notes::ID, &key.to_bytes(), &note, &rules(), issued)
                    }
                    Kind::Application(id) => {
                        Record::typed(id, &key.to_bytes(), &payload, &rules(), issued)
                    }
                };
                made.expect("a record within the rules")
            },
        )
        .boxed()
}

fn kind() -> impl Strategy<Value = Kind> {
    prop_oneof![
        Just(Kind::Immutable),
        Just(Kind::Signed),
        Just(Kind::Provider),
        Just(Kind::KeyValue),
        Just(Kind::Application(Tags::ID)),
        Just(Kind::Application(Notes::ID)),
    ]
}

fn want() -> impl Strategy<Value = Want> {
    prop_oneof![Just(Want::Record), Just(Want::Digest), Just(Want::Replica)]
}

fn entries() -> impl Strategy<Value = Vec<StoreEntry>> {
    let entry =
        (kind().prop_flat_map(record), option::of(any::<u64>())).prop_map(|(record, expected)| {
            StoreEntry {
                refused_key: None,
                refusal: None,
                record: Ok(record),
                expected,
            }
        });
    let entry = entry.boxed();
    prop_oneof![9 => vec(entry.clone(), 0..5), 1 => vec(entry, MAX_RECORDS - 4..=MAX_RECORDS)]
}

fn find_value() -> impl Strategy<Value = FindValue> {
    let page = (option::of(subkey()), option::of(subkey()));
    (key(), kind(), want(), any::<u64>(), page).prop_map(
        |(key, kind, want, min_version, (after, until))| FindValue {
            key,
            kind,
            min_version,
            after,
            until,
            want,
        },
    )
}

fn segment() -> impl Strategy<Value = Segment> {
    let class = prop_oneof![0..4u8, 16..240u8];
    (any::<u128>(), 0..=Segment::MAX_BITS, class).prop_map(|(bits, length, class)| {
        let class = ReplicaClass::from_u8(class).expect("the number of a class");
        Segment::of_positions(class, bits, length)
    })
}

fn fingerprint() -> impl Strategy<Value = Fingerprint> {
    (prop_oneof![0..4u32, any::<u32>()], any::<[u8; 32]>()).prop_map(|(count, mut hash)| {
        // The hash of a single record is its mark.
        hash[[0, 12, 32][count.min(2) as usize]..].fill(0);
        Fingerprint { count, hash }
    })
}

fn parts() -> impl Strategy<Value = Vec<(Segment, Fingerprint)>> {
    vec((segment(), fingerprint()), 0..=MAX_COMPARED)
}

fn mark() -> impl Strategy<Value = u128> {
    any::<u128>().prop_map(|bits| bits & MARK_MASK)
}

fn difference() -> impl Strategy<Value = Difference> {
    prop_oneof![
        Just(Difference::Same),
        Just(Difference::UnknownKind),
        array::uniform16(fingerprint()).prop_map(|parts| Difference::Parts(Box::new(parts))),
        vec(mark(), 0..=MAX_MARKS / MAX_COMPARED).prop_map(Difference::Listed),
    ]
}

fn offered() -> impl Strategy<Value = Offered> {
    (
        key(),
        0..=LONGEST.as_secs(),
        vec(id(), 0..=MAX_OFFER_HOLDERS),
    )
        .prop_map(|(key, seconds, holders)| Offered {
            key,
            expiry: NOW + Duration::from_secs(seconds),
            holders,
        })
}

pub(crate) fn request() -> impl Strategy<Value = Request> {
    any_variant! {
        Request::Ping => Just(Request::Ping),
        Request::FindNode { .. } => {
            (key(), any::<bool>()).prop_map(|(target, peer_record)| Request::FindNode { target, peer_record })
        },
        Request::FindValue(_) => find_value().prop_map(Request::FindValue),
        Request::Store { .. } => {
            (entries(), any::<bool>()).prop_map(|(entries, is_passed_on)| Request::Store { entries, is_passed_on, deployment: None })
        },
        Request::Offer { .. } => vec(offered(), 0..=MAX_RECORDS).prop_map(|entries| Request::Offer { entries }),
        Request::Compare { .. } => parts().prop_map(|parts| Request::Compare { parts }),
        Request::Fetch { .. } => {
            (segment(), vec(mark(), 0..=MAX_RECORDS)).prop_map(|(segment, marks)| Request::Fetch { segment, marks })
        },
        Request::Space => Just(Request::Space),
        Request::Forget { .. } => id().prop_map(|id| Request::Forget { id }),
        Request::Roster(_) => payload().prop_map(|message| Request::Roster(roster_message(message))),
        Request::Call(_) => call().prop_map(Request::Call),
    }
}

fn roster_message(mut bytes: Vec<u8>) -> bytes::Bytes {
    bytes.truncate(kad_core::protocol::MAX_ROSTER_BYTES);
    bytes.into()
}

fn call() -> impl Strategy<Value = Call> {
    (0..=64usize, option::of(key()), payload()).prop_map(|(length, key, payload)| Call {
        protocol: "p".repeat(length),
        key,
        payload: payload.into(),
    })
}

fn call_answer() -> impl Strategy<Value = CallAnswer> {
    prop_oneof![
        payload().prop_map(|payload| CallAnswer::Payload(payload.into())),
        Just(CallAnswer::Nothing),
        Just(CallAnswer::NoHandler),
        Just(CallAnswer::Busy),
        Just(CallAnswer::Failed),
    ]
}

fn record_error() -> impl Strategy<Value = RecordError> {
    prop_oneof![
        Just(RecordError::Malformed),
        Just(RecordError::UnknownVersion),
        Just(RecordError::UnknownKind),
        Just(RecordError::TooLarge),
        Just(RecordError::WrongKey),
        Just(RecordError::BadSignature),
        Just(RecordError::Expired),
        Just(RecordError::BadTtl),
        Just(RecordError::FromTheFuture),
        Just(RecordError::Denied),
        Just(RecordError::Postponed),
        Just(RecordError::NotACluster),
        Just(RecordError::Invalid("")),
    ]
}

fn verdict() -> impl Strategy<Value = Verdict> {
    prop_oneof![
        Just(Verdict::Stored),
        Just(Verdict::Unchanged),
        any::<u64>().prop_map(|current| Verdict::Stale { current }),
        any::<u64>().prop_map(|current| Verdict::Conflict { current }),
        any::<u64>().prop_map(|expiry| Verdict::Outlived {
            expiry: kad_core::UnixTime::from_secs(expiry)
        }),
        Just(Verdict::Unchecked),
        Just(Verdict::Full),
        Just(Verdict::KeyFull),
        Just(Verdict::Wanted),
        record_error().prop_map(Verdict::Refused),
        Just(Verdict::Failed),
        Just(Verdict::NotNear),
        Just(Verdict::RateLimited),
        Just(Verdict::StoresNothing),
    ]
}

/// Providers of one key, as a page of an answer holds them.
fn providers(key: Key) -> impl Strategy<Value = Vec<Found>> {
    let instance = vec(any::<u8>(), 0..2);
    vec((1..=8u8, instance, payload(), seconds()), 0..20).prop_map(move |announced| {
        let record = |(seed, instance, payload, life): (u8, Vec<u8>, Vec<u8>, Duration)| {
            let announcement = Announcement {
                version: NOW.as_secs(),
                key,
                issued: NOW,
                expiry: NOW + life,
                payload: Some(&payload),
            };
            Record::provider_instance(&keypair(seed), &instance, &announcement, &rules(), NOW)
                .expect("within the rules")
        };
        announced
            .into_iter()
            .map(|parts| Found::Record(record(parts)))
            .collect()
    })
}

fn found(kind: Kind) -> BoxedStrategy<(FindValue, Vec<Found>)> {
    let asked = move |key, want, min_version| FindValue {
        key,
        kind,
        min_version,
        after: None,
        until: None,
        want,
    };
    let digest = (any::<u64>(), any::<[u8; 32]>())
        .prop_map(|(version, digest)| Found::Digest { version, digest });
    let most = if kind.has_subkeys() { MAX_RECORDS } else { 1 };
    let digests = (key(), vec(digest, 0..=most))
        .prop_map(move |(key, found)| (asked(key, Want::Digest, 0), found));
    let records = match kind {
        Kind::Provider => (key(), option::of(subkey()))
            .prop_flat_map(|(key, after)| (Just(key), Just(after), providers(key)))
            .prop_map(move |(key, after, mut found)| {
                let asked = FindValue {
                    after,
                    ..asked(key, Want::Record, 0)
                };
                // A page is sorted and has no duplicates.
                found.sort_by_key(|found| page_key(&asked, found));
                found.dedup_by_key(|found| page_key(&asked, found));
                (asked, found)
            })
            .boxed(),
        Kind::Immutable | Kind::Signed | Kind::KeyValue | Kind::Application(_) => record(kind)
            .prop_map(move |record| {
                (
                    asked(record.key(), Want::Record, record.version()),
                    vec![Found::Record(record)],
                )
            })
            .boxed(),
    };
    prop_oneof![digests, records].boxed()
}

/// Where a record comes in a page.
fn page_key(asked: &FindValue, found: &Found) -> Option<(bool, Subkey)> {
    match found {
        Found::Record(record) => Some(asked.page_position(record.slot().subkey)),
        Found::Digest { .. } => None,
    }
}

/// A request, and an answer that may be given to it.
pub(crate) fn exchange(family: Family) -> BoxedStrategy<(Request, Response<Sockets>)> {
    let version = option::of(any::<u8>().prop_map(|minor| format!("0.{minor}.0")));
    let networks = proptest::sample::select(
        &[
            NetworkKind::Cluster,
            NetworkKind::Private,
            NetworkKind::Open,
        ][..],
    );
    let pong = (any::<u64>(), address(family), version, networks).prop_map(
        |(unix, observed, version, network_kind)| {
            let unix = UnixTime::from_secs(unix);
            (
                Request::Ping,
                Response::Pong {
                    unix,
                    observed,
                    version,
                    network_kind,
                    is_kind_guessed: unix.as_secs().is_multiple_of(2),
                    stores: true,
                },
            )
        },
    );
    // The extension has only the bytes of the record.
    let peer_record = option::of(record_issued_at(Kind::Signed, NOW));
    let nodes = (key(), peer_record, contacts(family)).prop_map(|(target, peer_record, closer)| {
        let peer_record =
            peer_record.filter(|peer_record| peer_record.as_bytes().len() <= MAX_PEER_RECORD_BYTES);
        let target = peer_record.as_ref().map_or(target, Record::key);
        let asked = Request::FindNode {
            target,
            peer_record: peer_record.is_some(),
        };
        (
            asked,
            Response::Nodes {
                closer,
                peer_record,
                stores: true,
            },
        )
    });
    let values = (
        kind().prop_flat_map(found),
        option::of(subkey()),
        contacts(family),
        prop::sample::select(&COVERAGES[..]),
    )
        .prop_map(|((asked, found), next, closer, coverage)| {
            // The next page comes after this one.
            let last = found.last().and_then(|found| page_key(&asked, found));
            let next = next.filter(|&next| {
                asked.after != Some(next) && Some(asked.page_position(next)) >= last
            });
            (
                Request::FindValue(asked),
                Response::Values {
                    coverage,
                    found,
                    next,
                    closer,
                    responder: None,
                },
            )
        });
    // What was stored does not matter to the answer, only how much.
    let stored =
        (vec(verdict(), 0..=MAX_RECORDS), contacts(family)).prop_map(|(verdicts, closer)| {
            let record = Record::immutable(b"", NOW + LONGEST, &rules(), NOW);
            let entry = StoreEntry {
                refused_key: None,
                refusal: None,
                record,
                expected: None,
            };
            let entries = vec![entry; verdicts.len()];
            let offered = Offered {
                key: Key::default(),
                expiry: NOW,
                holders: Vec::new(),
            };
            // Both are answered alike.
            let asked = match verdicts.len() % 2 {
                0 => Request::Store {
                    entries,
                    is_passed_on: false,
                    deployment: None,
                },
                _ => Request::Offer {
                    entries: vec![offered; verdicts.len()],
                },
            };
            (
                asked,
                Response::Stored {
                    verdicts,
                    closer,
                    responder: None,
                },
            )
        });
    let compared =
        vec((segment(), fingerprint(), difference()), 0..=MAX_COMPARED).prop_map(|parts| {
            let asked = parts
                .iter()
                .map(|&(segment, sum, _)| (segment, sum))
                .collect();
            let differences = parts
                .into_iter()
                .map(|(.., difference)| difference)
                .collect();
            (
                Request::Compare { parts: asked },
                Response::Compared {
                    differences,
                    responder: None,
                },
            )
        });
    let fetched = vec(vec(any::<u8>(), 0..200), 0..=MAX_RECORDS).prop_map(|values| {
        let record =
            |value: &Vec<u8>| Record::immutable(value, NOW + LONGEST, &rules(), NOW).unwrap();
        let records: Vec<_> = values.iter().map(record).collect();
        let marks = records
            .iter()
            .map(|record| record.as_raw().mark())
            .collect();
        let segment = Prefix::ALL.into();
        (
            Request::Fetch { segment, marks },
            Response::Fetched { records },
        )
    });
    let space = (proptest::option::of(id()), any::<u64>(), any::<u8>()).prop_map(
        |(id, free, storing_nodes)| {
            let asked = id.map_or(Request::Space, |id| Request::Forget { id });
            (
                asked,
                Response::Space(kad_core::protocol::Space {
                    free,
                    storing_nodes,
                }),
            )
        },
    );
    let called = (call(), call_answer(), contacts(family)).prop_map(|(call, answer, closer)| {
        (Request::Call(call), Response::Called { answer, closer })
    });
    let roster = (payload(), contacts(family)).prop_map(|(message, machines)| {
        let message = roster_message(message);
        (
            Request::Roster(message.clone()),
            Response::Roster { message, machines },
        )
    });
    let rejection = prop_oneof![
        Just(Rejection::Unsupported),
        Just(Rejection::Busy),
        Just(Rejection::Malformed),
        Just(Rejection::ClientMode),
        Just(Rejection::StoresNothing),
        Just(Rejection::OtherCluster),
    ];
    let rejected =
        (request(), rejection).prop_map(|(asked, reason)| (asked, Response::Rejected(reason)));
    let exchange = any_variant! {
        (_, Response::Pong { .. }) => pong,
        (_, Response::Nodes { .. }) => nodes,
        (_, Response::Values { .. }) => values,
        (_, Response::Stored { .. }) => stored,
        (_, Response::Compared { .. }) => compared,
        (_, Response::Fetched { .. }) => fetched,
        (_, Response::Space(_)) => space,
        (_, Response::Roster { .. }) => roster,
        (_, Response::Called { .. }) => called,
        (_, Response::Rejected(_)) => rejected,
    };
    exchange.boxed()
}

/// The coverages in the order of their codes in the specification.
pub(crate) const COVERAGES: [Coverage; 7] = [
    Coverage::Full,
    Coverage::Partial,
    Coverage::Joining,
    Coverage::UnknownKind,
    Coverage::StoresNothing,
    Coverage::ClockAhead,
    Coverage::Damaged,
];
