//! The test vectors of `docs/reference/protocol.md`: what is printed there is what the codec writes
//! and reads.

mod refused;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use kad_core::protocol::{
    Call, CallAnswer, Coverage, FindValue, Found, Offered, Rejection, Request, Response, Space,
    StoreEntry, Want,
};
use kad_core::record::{Content, MAX_HORIZON, Terms, immutable_key, signed_key};
use kad_core::replication::summary::{Difference, Fingerprint, Prefix, Segment};
use kad_core::{
    Announcement, Contact, Duration, Key, KeyValueVersion, Kind, NetworkId, NodeId, Parameters,
    Record, RecordError, RecordType as _, SignedVersion, Subkey, UnixTime, Verdict,
};

use kad_net::nat::candidates::{Candidate, CandidateKind};
use kad_net::nat::observation::NatMapping;
use kad_net::peer_record::PeerRecord;
use kad_net::wire::admission::{Introduce, Introduction};

use super::messages::{LONGEST, NOW, Notes, Sockets, Tags, codec, keypair, rules};

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a string takes everything");
        text
    })
}

pub(crate) fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text
        .chars()
        .map(|digit| digit.to_digit(16).expect("hexadecimal") as u8)
        .collect();
    digits
        .chunks(2)
        .map(|pair| pair[0] << 4 | pair[1])
        .collect()
}

/// The lines `name = hex` of all blocks with this mark; a line that is indented continues the one
/// before.
pub(crate) fn printed(mark: &str) -> BTreeMap<String, String> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/protocol.md");
    let text = std::fs::read_to_string(path).expect("docs/reference/protocol.md");
    let mut vectors: Vec<(String, String)> = Vec::new();
    let mut inside = false;
    for line in text.lines() {
        if line.starts_with("```") {
            inside = line.strip_prefix("```") == Some(mark);
        } else if inside && let Some((name, value)) = line.split_once(" = ") {
            vectors.push((name.trim().into(), value.trim().into()));
        } else if inside && let Some((_, value)) = vectors.last_mut() {
            value.push_str(line.trim());
        }
    }
    let count = vectors.len();
    let vectors: BTreeMap<_, _> = vectors.into_iter().collect();
    assert_eq!(vectors.len(), count, "a name is there twice");
    vectors
}

/// The version that the clock gives at [`NOW`].
const MICROS: u64 = NOW.as_secs() * 1_000_000;

fn peer_record() -> Record {
    signed(b"", 3, Some(b"card"))
}

/// What a node behind a NAT says of itself.
fn peer_record_value() -> Vec<u8> {
    let candidate = |kind, address: &str| Candidate {
        address: address.parse().unwrap(),
        kind,
    };
    let peer_record = PeerRecord {
        candidates: vec![
            candidate(CandidateKind::Observed, "192.0.2.1:4000"),
            candidate(CandidateKind::Lan, "10.0.0.7:4001"),
        ],
        mapping: NatMapping::EndpointIndependent,
        relays: vec![contact(2, &["192.0.2.2:250", "[2001:db8::2]:251"])],
        is_server: false,
    };
    peer_record.encode().unwrap()
}

fn signed(salt: &[u8], version: u64, value: Option<&[u8]>) -> Record {
    let draft = SignedVersion {
        salt,
        version,
        issued: NOW,
        expiry: NOW + LONGEST,
        value,
    };
    Record::signed(&keypair(1), &draft, &rules(), NOW).unwrap()
}

/// A version of the record `blog`, with a horizon or a condition.
fn blog_with(
    version: u64,
    value: Option<&[u8]>,
    horizon: Option<Duration>,
    condition: Option<u64>,
) -> Record {
    let draft = SignedVersion {
        salt: b"blog",
        version,
        issued: NOW,
        expiry: NOW + horizon.unwrap_or(LONGEST),
        value,
    };
    let terms = Terms {
        has_horizon: horizon.is_some(),
        condition,
    };
    Record::signed_with(&keypair(1), &draft, terms, &rules(), NOW).unwrap()
}

fn with_horizon() -> Record {
    blog_with(7, Some(b"post"), Some(MAX_HORIZON), None)
}

fn with_condition() -> Record {
    blog_with(8, Some(b"edit"), None, Some(7))
}

/// A version that has ended an hour ago, and that its holder keeps for the maximum TTL.
fn marker() -> Record {
    let hour = Duration::from_secs(3600);
    let issued = NOW - 2 * hour;
    let draft = SignedVersion {
        salt: b"blog",
        version: 8,
        issued,
        expiry: NOW - hour,
        value: Some(b"edit"),
    };
    let ended = Record::signed(&keypair(1), &draft, &rules(), issued).unwrap();
    Record::verify(ended.as_raw().with_expiry(NOW + LONGEST), &rules(), NOW).unwrap()
}

fn immutable() -> Record {
    let day = std::time::Duration::from_secs(86_400);
    Record::immutable(b"hello", NOW + day, &rules(), NOW).unwrap()
}

/// The root of a file of 262145 zero bytes: version, level, total, no code, no seal, the class, and
/// the keys of its two chunks.
fn file_index() -> Record {
    let mut node = vec![3, 1];
    node.extend(262_145_u64.to_be_bytes());
    node.extend([0, 0, 0, 1]);
    for length in [262_144, 1] {
        node.extend(immutable_key(Content::CHUNK, &vec![0; length]).to_bytes());
    }
    let day = std::time::Duration::from_secs(86_400);
    Record::with_content(Content::Index, &node, NOW + day, &rules(), NOW).unwrap()
}

fn provider(payload: Option<&[u8]>) -> Record {
    provider_instance(b"", payload)
}

fn provider_instance(instance: &[u8], payload: Option<&[u8]>) -> Record {
    let announcement = Announcement {
        version: MICROS,
        key: immutable_key(Content::PLAIN, b"hello"),
        issued: NOW,
        expiry: NOW + LONGEST,
        payload,
    };
    Record::provider_instance(&keypair(2), instance, &announcement, &rules(), NOW).unwrap()
}

fn key_value(version: u64, value: Option<&[u8]>) -> Record {
    let draft = KeyValueVersion {
        key: b"city",
        version,
        issued: NOW,
        expiry: NOW + LONGEST,
        end: NOW + Duration::from_secs(3600),
        value,
    };
    Record::key_value(&keypair(1), &draft, &rules(), NOW).unwrap()
}

fn typed() -> Record {
    Record::typed(Tags::ID, b"report", b"draft", &rules(), NOW).unwrap()
}

fn note(version: u64, text: &[u8]) -> Record {
    let value = Notes::value(version, NOW + MAX_HORIZON, text);
    Record::typed(Notes::ID, b"report", &value, &rules(), NOW).unwrap()
}

fn contact(seed: u8, sockets: &[&str]) -> Contact<Sockets> {
    let sockets = sockets.iter().map(|text| text.parse().unwrap()).collect();
    Contact::new(keypair(seed).node_id(), Sockets(sockets))
}

fn closer() -> Vec<Contact<Sockets>> {
    vec![
        contact(1, &["192.0.2.1:4000"]),
        contact(2, &["192.0.2.2:250", "[2001:db8::2]:251"]),
    ]
}

fn find(record: &Record) -> FindValue {
    FindValue {
        key: record.key(),
        kind: record.kind(),
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    }
}

fn entry(record: Record, expected: Option<u64>) -> StoreEntry {
    StoreEntry {
        refused_key: None,
        refusal: None,
        record: Ok(record),
        expected,
    }
}

/// Immutable records with the one-byte values from 0 to 99, so that their tree has inner nodes.
fn numbers() -> Vec<Record> {
    let record = |n: u8| Record::immutable(&[n], NOW + LONGEST, &rules(), NOW).unwrap();
    (0..100).map(record).collect()
}

fn fingerprint(records: &[Record]) -> Fingerprint {
    Fingerprint::of(
        records
            .iter()
            .map(|record| (record.key().to_limbs()[0], record.as_raw().mark())),
    )
}

/// Asks about the first half of all keys, of which nothing is held, and a sixteenth of the other
/// one.
fn compare() -> Request {
    let parts = vec![
        (Prefix::new(0, 1).into(), Fingerprint::default()),
        (
            Prefix::new(0x9 << 60, 4).into(),
            fingerprint(&[immutable(), signed(b"blog", 7, Some(b"post"))]),
        ),
    ];
    Request::Compare { parts }
}

fn fetch() -> Request {
    Request::Fetch {
        segment: Prefix::ALL.into(),
        marks: vec![immutable().as_raw().mark()],
    }
}

/// Asks for `hello` by the first 64 bits of its key and the first 8 bits of its mark.
fn fetch_in_long_segment() -> Request {
    let record = immutable();
    let bits = u128::from(record.key().to_limbs()[0]) << 64 | record.mark() >> 64;
    Request::Fetch {
        segment: Segment::of_positions(record.replicas(), bits, 72),
        marks: vec![record.mark()],
    }
}

fn store(record: Record) -> Request {
    Request::Store {
        entries: vec![entry(record, None)],
        is_passed_on: false,
        deployment: None,
    }
}

fn call(key: Option<Key>) -> Request {
    Request::Call(Call {
        protocol: "echo/1".into(),
        key,
        payload: "hello".into(),
    })
}

fn introduces() -> [(&'static str, Introduce); 2] {
    [
        ("introduce, metadata", Introduce::Metadata("v2".into())),
        ("introduce, proof", Introduce::Proof("proof".into())),
    ]
}

fn introductions() -> [(&'static str, Introduction); 2] {
    [
        ("introduction", Introduction::Metadata("v3".into())),
        ("not_admitted", Introduction::NotAdmitted(Bytes::new())),
    ]
}

/// Each request of the document.
fn requests() -> Vec<(&'static str, bool, Request)> {
    let page = FindValue {
        after: Some(Subkey::from(keypair(1).node_id())),
        ..find(&provider(Some(b"here")))
    };
    let newer = FindValue {
        min_version: 300,
        want: Want::Digest,
        ..find(&signed(b"blog", 7, None))
    };
    let entries = vec![
        entry(immutable(), None),
        entry(signed(b"blog", 7, Some(b"post")), Some(6)),
    ];
    vec![
        ("ping", false, Request::Ping),
        ("ping, client mode", true, Request::Ping),
        (
            "find_node",
            false,
            Request::FindNode {
                target: immutable_key(Content::PLAIN, b"hello"),
                peer_record: false,
            },
        ),
        (
            "find_node with peer record",
            false,
            Request::FindNode {
                target: peer_record().key(),
                peer_record: true,
            },
        ),
        (
            "find_value, immutable",
            false,
            Request::FindValue(find(&immutable())),
        ),
        (
            "find_value, signed digest",
            false,
            Request::FindValue(newer),
        ),
        ("find_value, providers", false, Request::FindValue(page)),
        (
            "store",
            false,
            Request::Store {
                entries,
                is_passed_on: false,
                deployment: None,
            },
        ),
        (
            "store, passed on",
            false,
            Request::Store {
                entries: vec![entry(immutable(), None)],
                is_passed_on: true,
                deployment: None,
            },
        ),
        ("call", false, call(None)),
        ("call with key", false, call(Some(immutable().key()))),
        ("offer", false, offer()),
        ("compare", false, compare()),
        ("fetch", false, fetch()),
        ("fetch, long segment", false, fetch_in_long_segment()),
        (
            "store, horizon",
            false,
            store(with_horizon().with_expiry(NOW + LONGEST)),
        ),
        (
            "store, never expires",
            false,
            store(signed(b"blog", 8, None).with_expiry(UnixTime::NEVER)),
        ),
        ("space", false, Request::Space),
        (
            "forget",
            false,
            Request::Forget {
                id: keypair(2).node_id(),
            },
        ),
    ]
}

/// A value that two nodes have, and one that none is known to have.
fn offer() -> Request {
    let offered = |value, holders: &[u8]| Offered {
        key: immutable_key(Content::PLAIN, value),
        expiry: NOW + Duration::from_secs(86_400),
        holders: holders
            .iter()
            .map(|&byte| NodeId::from_bytes([byte; 32]))
            .collect(),
    };
    Request::Offer {
        entries: vec![offered(b"hello", &[1, 2]), offered(b"world", &[])],
    }
}

/// Each answer of the document, and what was asked.
fn answers() -> Vec<(&'static str, Request, Response<Sockets>)> {
    let pong = |unix, socket: &str, version: Option<&str>| Response::Pong {
        unix: UnixTime::from_secs(unix),
        observed: contact(1, &[socket]).address,
        version: version.map(Into::into),
        network_kind: kad_core::NetworkKind::Open,
        is_kind_guessed: false,
        stores: true,
    };
    let values = |found, next, closer| Response::Values {
        coverage: Coverage::Full,
        found,
        next,
        closer,
        responder: None,
    };
    let target = immutable_key(Content::PLAIN, b"hello");
    let store = |count| Request::Store {
        entries: vec![entry(immutable(), None); count],
        is_passed_on: false,
        deployment: None,
    };
    let verdicts = vec![
        Verdict::Stored,
        Verdict::Unchanged,
        Verdict::Stale { current: 9 },
        Verdict::Conflict { current: 70_000 },
        Verdict::Full,
        Verdict::Refused(RecordError::BadSignature),
        Verdict::Failed,
        Verdict::NotNear,
        Verdict::RateLimited,
        Verdict::StoresNothing,
        Verdict::Refused(RecordError::Denied),
        Verdict::Wanted,
        Verdict::KeyFull,
        Verdict::Refused(RecordError::Postponed),
        Verdict::Outlived {
            expiry: UnixTime::from_secs(70_000),
        },
        Verdict::Unchecked,
    ];
    let blog = signed(b"blog", 7, Some(b"post"));
    let digest = Found::Digest {
        version: 7,
        digest: blog.digest(),
    };
    let digests = FindValue {
        want: Want::Digest,
        ..find(&blog)
    };
    let here = provider(Some(b"here"));
    let next = Some(here.slot().subkey);
    vec![
        (
            "pong, IPv4",
            Request::Ping,
            pong(1_800_000_000, "192.0.2.1:4000", None),
        ),
        (
            "pong, IPv6",
            Request::Ping,
            pong(250, "[2001:db8::1]:65535", Some("0.5.0")),
        ),
        (
            "nodes",
            Request::FindNode {
                target,
                peer_record: false,
            },
            Response::Nodes {
                closer: closer(),
                peer_record: None,
                stores: true,
            },
        ),
        (
            "nodes with peer record",
            Request::FindNode {
                target: peer_record().key(),
                peer_record: true,
            },
            Response::Nodes {
                closer: closer(),
                peer_record: Some(peer_record()),
                stores: true,
            },
        ),
        (
            "values, immutable",
            Request::FindValue(find(&immutable())),
            values(vec![Found::Record(immutable())], None, Vec::new()),
        ),
        (
            "values, digest",
            Request::FindValue(digests),
            values(vec![digest], None, closer()),
        ),
        (
            "values, providers",
            Request::FindValue(find(&here)),
            values(vec![Found::Record(here)], next, Vec::new()),
        ),
        (
            "values, partial",
            Request::FindValue(find(&typed())),
            Response::Values {
                found: vec![Found::Record(typed())],
                next: None,
                coverage: Coverage::Partial,
                closer: Vec::new(),
                responder: None,
            },
        ),
        (
            "values, marker",
            Request::FindValue(find(&blog)),
            values(vec![Found::Record(marker())], None, Vec::new()),
        ),
        (
            "values, none",
            Request::FindValue(find(&blog)),
            values(Vec::new(), None, closer()),
        ),
        (
            "stored",
            store(16),
            Response::Stored {
                verdicts,
                closer: closer(),
                responder: None,
            },
        ),
        (
            "compared, same and listed",
            compare(),
            Response::Compared {
                differences: vec![
                    Difference::Same,
                    Difference::Listed(vec![immutable().as_raw().mark()]),
                ],
                responder: None,
            },
        ),
        (
            "compared, parts",
            Request::Compare {
                parts: vec![(Prefix::ALL.into(), Fingerprint::default())],
            },
            Response::Compared {
                differences: vec![Difference::Parts({
                    let mut parts = [Fingerprint::default(); 16];
                    parts[9] = fingerprint(&[immutable()]);
                    Box::new(parts)
                })],
                responder: None,
            },
        ),
        (
            "compared, unknown kind",
            Request::Compare {
                parts: vec![(
                    Segment::new(typed().replicas(), Prefix::ALL),
                    Fingerprint::default(),
                )],
            },
            Response::Compared {
                differences: vec![Difference::UnknownKind],
                responder: None,
            },
        ),
        (
            "fetched",
            fetch(),
            Response::Fetched {
                records: vec![immutable()],
            },
        ),
        (
            "free_space",
            Request::Space,
            Response::Space(Space {
                free: 5_000_000_000,
                storing_nodes: 3,
            }),
        ),
        (
            "called, payload",
            call(None),
            Response::Called {
                answer: CallAnswer::Payload("hello".into()),
                closer: Vec::new(),
            },
        ),
        (
            "called, no handler",
            call(Some(target)),
            Response::Called {
                answer: CallAnswer::NoHandler,
                closer: closer(),
            },
        ),
        (
            "rejected, unsupported",
            Request::Ping,
            Response::Rejected(Rejection::Unsupported),
        ),
        (
            "rejected, busy",
            Request::Ping,
            Response::Rejected(Rejection::Busy),
        ),
        (
            "rejected, malformed",
            Request::Ping,
            Response::Rejected(Rejection::Malformed),
        ),
        (
            "rejected, client mode",
            Request::Ping,
            Response::Rejected(Rejection::ClientMode),
        ),
        (
            "rejected, stores nothing",
            Request::Ping,
            Response::Rejected(Rejection::StoresNothing),
        ),
    ]
}

fn names() -> Vec<(String, String)> {
    let network = NetworkId::new("nautilus", &Parameters::default());
    let mut vectors = vec![("network digest".to_owned(), hex(network.as_bytes()))];
    for seed in [1, 2] {
        let keys = keypair(seed);
        vectors.push((format!("secret {seed}"), hex(keys.secret())));
        vectors.push((format!("public key {seed}"), hex(keys.public().as_bytes())));
        vectors.push((format!("node id {seed}"), hex(&keys.node_id().to_bytes())));
    }
    let key = |name: &str, key: Key| (name.to_owned(), hex(&key.to_bytes()));
    vectors.extend([
        key(
            "key of the immutable value hello",
            immutable_key(Content::PLAIN, b"hello"),
        ),
        key("key of the file of zeros", file_index().key()),
        key(
            "key of node id 1 and salt blog",
            signed_key(keypair(1).node_id(), b"blog"),
        ),
        key("key of the chosen key city", key_value(MICROS, None).key()),
        (
            "subkey of draft".to_owned(),
            hex(&Subkey::of(b"draft").to_bytes()),
        ),
        (
            "subkey of node id 2 and instance eu".to_owned(),
            hex(&provider_instance(b"eu", None).subkey().to_bytes()),
        ),
        (
            "value of a peer record".to_owned(),
            hex(&peer_record_value()),
        ),
        (
            "fingerprint of 100 values".to_owned(),
            hex(&fingerprint(&numbers()).hash),
        ),
    ]);
    vectors
}

fn records() -> Vec<(&'static str, Record)> {
    vec![
        ("record, immutable hello", immutable()),
        ("record, file index", file_index()),
        ("record, signed blog", signed(b"blog", 7, Some(b"post"))),
        ("record, signed tombstone", signed(b"blog", 8, None)),
        ("record, peer record", peer_record()),
        ("record, provider", provider(Some(b"here"))),
        ("record, provider withdrawal", provider(None)),
        ("record, key-value pair", key_value(MICROS, Some(b"Paris"))),
        ("record, key-value tombstone", key_value(MICROS + 1, None)),
        ("record, typed", typed()),
        ("record, signed horizon", with_horizon()),
        (
            "record, signed tombstone with horizon",
            blog_with(8, None, Some(MAX_HORIZON), None),
        ),
        ("record, signed condition", with_condition()),
        (
            "record, signed with all flags",
            blog_with(8, None, Some(LONGEST), Some(7)),
        ),
        (
            "record, provider instance",
            provider_instance(b"eu", Some(b"here")),
        ),
        ("record, typed horizon", note(1, b"draft")),
        ("record, typed tombstone", note(2, b"")),
    ]
}

#[test]
fn the_codec_encodes_the_documented_vectors() {
    let mut written = names();
    for (name, record) in records() {
        written.push((name.into(), hex(record.as_bytes())));
    }
    let digest = signed(b"blog", 7, Some(b"post")).digest();
    written.push(("digest of record, signed blog".into(), hex(&digest)));
    for (name, client_mode, request) in requests() {
        let frame = codec().encode_request(NOW, client_mode, &request).unwrap();
        written.push((name.into(), hex(&frame)));
    }
    for (name, _, response) in answers() {
        written.push((
            name.into(),
            hex(&codec().encode_response(NOW, &response).unwrap()),
        ));
    }
    for (name, request) in introduces() {
        written.push((name.into(), hex(&request.encode().unwrap())));
    }
    for (name, answer) in introductions() {
        written.push((name.into(), hex(&answer.encode().unwrap())));
    }
    let mut block = String::new();
    for (name, value) in &written {
        writeln!(block, "{name} = {value}").expect("a string takes everything");
    }
    let written: BTreeMap<_, _> = written.into_iter().collect();
    assert_eq!(
        printed("vectors"),
        written,
        "the vectors should be:\n{block}"
    );
}

#[test]
fn the_codec_decodes_the_documented_vectors() {
    let printed = printed("vectors");
    let frame = |name: &str| Bytes::from(unhex(&printed[name]));
    for (name, client_mode, request) in requests() {
        let incoming = codec().decode_request(NOW, frame(name)).unwrap();
        assert_eq!(
            (incoming.client_mode, incoming.request),
            (client_mode, request),
            "{name}"
        );
    }
    for (name, request) in introduces() {
        assert_eq!(Introduce::decode(&frame(name)), Ok(request));
    }
    for (name, answer) in introductions() {
        assert_eq!(Introduction::decode(&frame(name)), Ok(answer));
    }
    for (name, asked, response) in answers() {
        assert_eq!(
            codec().decode_response(NOW, frame(name), &asked),
            Ok(response),
            "{name}"
        );
    }
}

#[test]
fn the_documented_limits_match_the_code() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/protocol.md");
    let text = std::fs::read_to_string(path).expect("docs/reference/protocol.md");
    for (limit, value) in [
        ("frame", format!("{} bytes", kad_net::MAX_FRAME)),
        (
            "contacts in a message",
            kad_core::protocol::MAX_CLOSER.to_string(),
        ),
        (
            "sockets in an address",
            kad_net::wire::MAX_SOCKETS.to_string(),
        ),
        (
            "records or verdicts in a message",
            kad_core::protocol::MAX_RECORDS.to_string(),
        ),
        (
            "bytes of records in a message",
            kad_core::protocol::MAX_RECORD_BYTES.to_string(),
        ),
        (
            "immutable value; signed value; provider's payload; salt",
            format!(
                "{}; {}; {}; {} bytes",
                kad_core::record::MAX_VALUE,
                kad_core::record::MAX_SIGNED_VALUE,
                kad_core::record::MAX_PROVIDER_PAYLOAD,
                kad_core::record::MAX_SALT
            ),
        ),
        (
            "chosen key; value of a pair; typed value",
            format!(
                "{}; {}; {} bytes",
                kad_core::record::MAX_KEY,
                kad_core::record::MAX_SIGNED_VALUE,
                kad_core::record::MAX_TYPED_VALUE
            ),
        ),
        (
            "instance of a provider",
            format!("{} bytes", kad_core::record::MAX_INSTANCE),
        ),
        (
            "horizon of a signed record",
            format!("{} s after `issued`", MAX_HORIZON.as_secs()),
        ),
        ("prefix of a segment", format!("{} bits", Segment::MAX_BITS)),
        (
            "extensions; their bytes",
            format!(
                "{}; {}",
                kad_net::wire::MAX_EXTENSIONS,
                kad_net::wire::MAX_EXTENSION_BYTES
            ),
        ),
        (
            "clocks",
            format!("{} s ahead", kad_core::record::MAX_CLOCK_SKEW.as_secs()),
        ),
    ] {
        let row = format!("| {limit} | {value} |");
        assert!(text.contains(&row), "{row}");
    }
}

#[test]
fn record_kinds_have_their_documented_numbers() {
    let kinds = [
        Kind::Immutable,
        Kind::Signed,
        Kind::Provider,
        Kind::KeyValue,
        typed().kind(),
    ];
    assert_eq!(kinds.map(Kind::to_u8), [0, 1, 2, 3, 16]);
}
