//! Invalid records in STORE requests.

use std::time::Duration;

use bytes::Bytes;
use kad_core::protocol::{FindValue, Request, Response, StoreEntry, Want};
use kad_core::{
    Key, Keypair, NetworkId, Parameters, Record, RecordError, Rules, SignedVersion, UnixTime,
    Verdict,
};
use kad_net::quic::{NodeAddress, QuicTransport};
use kad_net::wire::{Codec, Scope};
use nix::sys::signal::Signal;

use super::attackers::{answer_to, frame, key, member, now, rules, target};
use crate::command::process::Daemon;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A version of a signed record.
fn record_at(
    owner: &Keypair,
    version: u64,
    issued: UnixTime,
    ttl: Duration,
    rules: &Rules,
) -> Record {
    let draft = SignedVersion {
        salt: b"salt",
        version,
        issued,
        expiry: issued + ttl,
        value: Some(b"value"),
    };
    Record::signed(owner, &draft, rules, issued).unwrap()
}

fn entry(record: Record) -> StoreEntry {
    StoreEntry {
        refused_key: None,
        refusal: None,
        record: Ok(record),
        expected: None,
    }
}

fn store(entries: Vec<StoreEntry>) -> Request {
    Request::Store {
        entries,
        is_passed_on: false,
        deployment: None,
    }
}

/// The frame with one changed byte of its record, counted from the end of the record.
fn damaged(frame: &Bytes, record: &Record, from_the_end: usize) -> Bytes {
    let mut bytes = frame.to_vec();
    let inside = record.as_bytes();
    let at = bytes
        .windows(inside.len())
        .position(|window| window == &inside[..])
        .unwrap();
    bytes[at + inside.len() - from_the_end] ^= 1;
    bytes.into()
}

/// The verdicts on a STORE frame.
async fn verdicts(
    attacker: &QuicTransport,
    to: &kad_core::Contact<NodeAddress>,
    sent: Bytes,
    asked: &Request,
) -> Vec<Verdict> {
    match answer_to(attacker, to, sent, asked).await {
        Response::Stored { verdicts, .. } => verdicts,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn invalid_records_are_refused_with_a_reason_and_never_served() {
    let daemon = Daemon::start::<&str>(&[]);
    let attacker = member(1);
    let to = target(&daemon);
    let refused = Verdict::Refused;
    let other_network = Rules::new(
        NetworkId::new("elsewhere", &Parameters::default()),
        &Parameters::default(),
    );
    let longer = Parameters::default().with_max_ttl(30 * DAY);
    let lenient = Rules::new(super::attackers::network(), &longer);
    let now = now();
    let rules = rules();
    let ago = UnixTime::from_secs(now.as_secs() - 2 * DAY.as_secs());
    let cases = [
        (
            "expired",
            record_at(&key(11), 1, ago, DAY, &rules),
            RecordError::Expired,
        ),
        (
            "of the future",
            record_at(&key(12), 1, now + DAY / 24, DAY, &rules),
            RecordError::FromTheFuture,
        ),
        (
            "of another network",
            record_at(&key(13), 1, now, DAY, &other_network),
            RecordError::BadSignature,
        ),
        (
            "too long a TTL",
            record_at(&key(14), 1, now, 8 * DAY, &lenient),
            RecordError::BadTtl,
        ),
    ];
    let mut keys: Vec<Key> = Vec::new();
    for (what, record, error) in cases {
        keys.push(record.key());
        let asked = store(vec![entry(record)]);
        let sent = Codec::new(rules.clone(), Scope::Any)
            .encode_request(now, false, &asked)
            .unwrap();
        assert_eq!(
            verdicts(&attacker, &to, sent, &asked).await,
            [refused(error)],
            "{what}"
        );
    }

    // A changed signature, and a changed value.
    for from_the_end in [1, 64, 65] {
        let record = record_at(&key(15), 1, now, DAY, &rules);
        keys.push(record.key());
        let asked = store(vec![entry(record.clone())]);
        let sent = damaged(&frame(&asked), &record, from_the_end);
        let verdicts = verdicts(&attacker, &to, sent, &asked).await;
        assert_eq!(
            verdicts,
            [refused(RecordError::BadSignature)],
            "{from_the_end}"
        );
    }

    // An invalid entry does not affect others.
    let good = record_at(&key(16), 1, now, DAY, &rules);
    let bad = record_at(&key(17), 1, now, DAY, &rules);
    let asked = store(vec![
        entry(good.clone()),
        entry(bad.clone()),
        entry(good.clone()),
    ]);
    let sent = damaged(&frame(&asked), &bad, 1);
    let results = verdicts(&attacker, &to, sent, &asked).await;
    assert_eq!(results.len(), 3);
    assert_eq!(
        (results[0], results[1]),
        (Verdict::Stored, refused(RecordError::BadSignature))
    );
    assert!(results[2].is_acknowledgement(), "{results:?}");
    keys.push(bad.key());

    for key in keys {
        assert_eq!(
            held(&attacker, &to, key).await,
            None,
            "an invalid record is served"
        );
    }
    assert_eq!(held(&attacker, &to, good.key()).await, Some(1));

    let last = daemon.stop(Signal::SIGTERM).1;
    for (reason, count) in [
        ("expired", 1),
        ("future", 1),
        ("bad_ttl", 1),
        // From another network, three changed ones, and one among valid ones.
        ("forged", 5),
        ("malformed", 0),
    ] {
        assert_eq!(last["refused"][reason], count, "{reason} in {last}");
    }
    assert_eq!(last["stored"], 2);
}

/// A STORE of one record with any bytes.
fn store_of(record: &[u8]) -> Bytes {
    let length = u16::try_from(record.len()).unwrap().to_le_bytes();
    let header = [1, 4, 0, 1, 0, 251, length[0], length[1]];
    [&header, record, &[0, 0]].concat().into()
}

#[tokio::test]
async fn oversized_and_malformed_records_are_refused_with_a_reason_and_counted() {
    let daemon = Daemon::start::<&str>(&[]);
    let attacker = member(1);
    let to = target(&daemon);
    let announced = |payload: usize| {
        let now = now().as_secs();
        let provider = key(31);
        let issued = now.to_be_bytes();
        let expiry = (now + 60).to_be_bytes();
        let public = provider.public();
        let parts = [
            &[1, 2, 0][..],
            public.as_bytes(),
            &1_u64.to_be_bytes(),
            &issued,
            &expiry,
            &[32],
            &[7; 32],
            &vec![9; payload],
            &[0; 64],
        ];
        parts.concat()
    };
    for (what, record, error) in [
        (
            "a payload of 1,025 bytes",
            announced(1_025),
            RecordError::TooLarge,
        ),
        (
            "one of 1,024 that is not signed",
            announced(1_024),
            RecordError::BadSignature,
        ),
        (
            "a later layout",
            vec![9, 0, 0, 1],
            RecordError::UnknownVersion,
        ),
        (
            "an unknown kind",
            vec![1, 9, 0, 1],
            RecordError::UnknownKind,
        ),
        ("nothing", vec![], RecordError::Malformed),
    ] {
        let asked = store(vec![entry(record_at(&key(32), 1, now(), DAY, &rules()))]);
        let verdicts = verdicts(&attacker, &to, store_of(&record), &asked).await;
        assert_eq!(verdicts, [Verdict::Refused(error)], "{what}");
    }
    let last = daemon.stop(Signal::SIGTERM).1;
    for (reason, count) in [("too_large", 1), ("forged", 1), ("malformed", 3)] {
        assert_eq!(last["refused"][reason], count, "{reason} in {last}");
    }
}

#[tokio::test]
async fn too_frequent_versions_are_refused_with_a_reason_and_counted() {
    let daemon = Daemon::start(&["--network-kind=open"]);
    let attacker = member(1);
    let to = target(&daemon);
    let owner = key(41);
    let entries = (1..=40).map(|version| entry(record_at(&owner, version, now(), DAY, &rules())));
    let asked = store(entries.collect());
    let results = verdicts(&attacker, &to, frame(&asked), &asked).await;
    assert_eq!(results[..16], [Verdict::Stored; 16]);
    assert_eq!(results[16..], [Verdict::RateLimited; 24]);
    assert_eq!(
        held(
            &attacker,
            &to,
            kad_core::record::signed_key(owner.node_id(), b"salt")
        )
        .await,
        Some(16)
    );
    // Other records are not affected.
    let asked = store(vec![entry(record_at(&key(42), 1, now(), DAY, &rules()))]);
    assert_eq!(
        verdicts(&attacker, &to, frame(&asked), &asked).await,
        [Verdict::Stored]
    );
    let last = daemon.stop(Signal::SIGTERM).1;
    assert_eq!(last["refused"]["rate_limited"], 24, "{last}");
}

#[tokio::test]
async fn older_versions_are_refused() {
    let daemon = Daemon::start::<&str>(&[]);
    let attacker = member(1);
    let to = target(&daemon);
    let owner = key(21);
    let now = now();
    let rules = rules();
    for (version, expected, verdict) in [
        (5, None, Verdict::Stored),
        (5, None, Verdict::Unchanged),
        (4, None, Verdict::Stale { current: 5 }),
        (6, Some(4), Verdict::Conflict { current: 5 }),
        (u64::MAX, None, Verdict::Stored),
        (6, None, Verdict::Stale { current: u64::MAX }),
    ] {
        let record = record_at(&owner, version, now, DAY, &rules);
        let asked = store(vec![StoreEntry {
            refused_key: None,
            refusal: None,
            record: Ok(record),
            expected,
        }]);
        assert_eq!(
            verdicts(&attacker, &to, frame(&asked), &asked).await,
            [verdict],
            "{version}"
        );
    }
    let last = daemon.stop(Signal::SIGTERM).1;
    assert_eq!(
        (&last["refused"]["stale"], &last["refused"]["conflict"]),
        (&2.into(), &1.into()),
        "{last}"
    );
}

/// The version that the daemon serves of a signed record.
async fn held(
    attacker: &QuicTransport,
    to: &kad_core::Contact<NodeAddress>,
    key: Key,
) -> Option<u64> {
    let kind = kad_core::Kind::Signed;
    let asked = Request::FindValue(FindValue {
        key,
        kind,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    });
    match answer_to(attacker, to, frame(&asked), &asked).await {
        Response::Values { found, .. } => found.first().map(|found| match found {
            kad_core::protocol::Found::Record(record) => record.version(),
            kad_core::protocol::Found::Digest { version, .. } => *version,
        }),
        other => panic!("{other:?}"),
    }
}
