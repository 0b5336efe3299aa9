//! Invalid answers: a node counts them and never forwards them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kad_core::protocol::{Coverage, Found, Request, Response, StoreEntry};
use kad_core::{
    Contact, NetworkId, NodeId, Parameters, Record, Rules, SignedVersion, UnixTime, Verdict,
};
use kad_net::quic::{NodeAddress, QuicTransport};
use kad_net::{Reply as _, Transport as _, WireAddress as _};
use kad_node::{Node, NodeError};
use kad_test_support::soon;

use super::attackers::{LOOPBACK, answer_to, codec, frame, honest_answer, key, member, now, rules};

const DAY: Duration = Duration::from_secs(24 * 3600);
const SALT: &[u8] = b"salt";
const TRUTH: &[u8] = b"the truth";
const LIE: &[u8] = b"a lie";

/// A version with a TTL of a day.
fn version(owner: u64, value: &[u8], issued: UnixTime, rules: &Rules) -> Record {
    let draft = SignedVersion {
        salt: SALT,
        version: 7,
        issued,
        expiry: issued + DAY,
        value: Some(value),
    };
    Record::signed(&key(owner), &draft, rules, issued).unwrap()
}

fn value(bytes: &[u8]) -> Record {
    Record::immutable(bytes, now() + DAY, &rules(), now()).unwrap()
}

/// The owner of the requested record.
const OWNER: u64 = 31;

fn values(found: Vec<Found>, closer: Vec<Contact<NodeAddress>>) -> Bytes {
    encoded(&Response::Values {
        coverage: Coverage::Full,
        found,
        next: None,
        closer,
        responder: None,
    })
}

fn encoded(response: &Response<NodeAddress>) -> Bytes {
    codec().encode_response(now(), response).unwrap()
}

/// An answer with a record in which one byte is changed, counted from its end.
fn damaged(record: &Record, from_the_end: usize) -> Bytes {
    let mut bytes = values(vec![Found::Record(record.clone())], Vec::new()).to_vec();
    let inside = record.as_bytes();
    let at = bytes
        .windows(inside.len())
        .position(|window| window == &inside[..])
        .unwrap();
    bytes[at + inside.len() - from_the_end] ^= 1;
    bytes.into()
}

/// Invalid answers to FIND_VALUE, by name.
fn lies() -> Vec<(&'static str, Bytes)> {
    let record = |record| values(vec![Found::Record(record)], Vec::new());
    let elsewhere = Rules::new(
        NetworkId::new("elsewhere", &Parameters::default()),
        &Parameters::default(),
    );
    vec![
        ("nothing", Bytes::new()),
        ("garbage", Bytes::from_static(&[0x5a; 500])),
        ("half an answer", record(value(TRUTH)).slice(..20)),
        (
            "an answer to another question",
            honest_answer(&frame(&Request::Ping)),
        ),
        (
            "an answer to a STORE",
            encoded(&Response::Stored {
                verdicts: vec![Verdict::Stored],
                closer: Vec::new(),
                responder: None,
            }),
        ),
        ("a question", frame(&Request::Ping)),
        ("another value", record(value(LIE))),
        ("the value with a byte changed", damaged(&value(TRUTH), 1)),
        (
            "a digest",
            values(
                vec![Found::Digest {
                    version: 9,
                    digest: [1; 32],
                }],
                Vec::new(),
            ),
        ),
        (
            "the record of another owner",
            record(version(32, LIE, now(), &rules())),
        ),
        (
            "a bad signature",
            damaged(&version(OWNER, LIE, now(), &rules()), 1),
        ),
        (
            "a changed version",
            damaged(&version(OWNER, TRUTH, now(), &rules()), 65),
        ),
        (
            "a record of another network",
            record(version(OWNER, LIE, now(), &elsewhere)),
        ),
        (
            "the same record many times",
            values(
                vec![Found::Record(version(OWNER, TRUTH, now(), &rules())); 64],
                Vec::new(),
            ),
        ),
    ]
}

/// A node that is honest except for its answers to FIND_VALUE.
fn liar(number: u64, lie: Bytes) -> Arc<QuicTransport> {
    let liar = Arc::new(member(number));
    let serving = liar.clone();
    tokio::spawn(async move {
        while let Some(inbound) = serving.accept().await {
            let asked = codec().decode_request(now(), inbound.frame.clone());
            let answer = match asked.map(|asked| asked.request) {
                Ok(Request::FindValue(_)) => lie.clone(),
                _ => honest_answer(&inbound.frame),
            };
            inbound.reply.send(answer).await;
        }
    });
    liar
}

fn entry_point(at: &Contact<NodeAddress>) -> SocketAddr {
    at.address.sockets()[0]
}

/// A node with these contacts.
async fn node(entry_points: &[SocketAddr]) -> Node {
    let builder = entry_points
        .iter()
        .fold(Node::builder().listen(LOOPBACK), |builder, entry_point| {
            builder.bootstrap(*entry_point)
        });
    let node = builder.spawn().await.unwrap();
    if !entry_points.is_empty() {
        soon(node.joined()).await.unwrap();
        // Joining ends with the first answer; wait for all.
        soon(async {
            while node.peers().contacts().await.unwrap().len() < entry_points.len() {
                tokio::task::yield_now().await;
            }
        })
        .await;
    }
    node
}

/// A node that stores both valid records.
async fn holder() -> Node {
    let holder = node(&[]).await;
    let from = member(40);
    let records = [value(TRUTH), version(OWNER, TRUTH, now(), &rules())];
    let entries = records
        .map(|record| StoreEntry {
            refused_key: None,
            refusal: None,
            record: Ok(record),
            expected: None,
        })
        .to_vec();
    let asked = Request::Store {
        entries,
        is_passed_on: false,
        deployment: None,
    };
    match answer_to(&from, holder.local(), frame(&asked), &asked).await {
        Response::Stored { verdicts, .. } => assert_eq!(verdicts, [Verdict::Stored; 2]),
        other => panic!("{other:?}"),
    }
    from.close().await;
    holder
}

#[tokio::test]
async fn invalid_answers_are_never_forwarded_and_are_counted() {
    for (number, (name, lie)) in (0..).zip(lies()) {
        let liar = liar(100 + number, lie);
        let node = node(&[entry_point(&liar.local())]).await;
        let before = node.diagnostics().stats().await.unwrap().core;
        match soon(node.immutable().get(value(TRUTH).key())).await {
            Err(NodeError::QuorumNotMet { .. }) => {}
            other => panic!("{name}: {other:?}"),
        }
        let after = node.diagnostics().stats().await.unwrap().core;
        assert_eq!(
            after.invalid_responses,
            before.invalid_responses + 1,
            "{name}"
        );
        soon(node.shutdown()).await.unwrap();
    }
}

#[tokio::test]
async fn invalid_answers_about_a_signed_record_are_never_forwarded() {
    for (number, (name, lie)) in (0..).zip(lies()) {
        let liar = liar(200 + number, lie);
        let node = node(&[entry_point(&liar.local())]).await;
        let before = node.diagnostics().stats().await.unwrap().core;
        match soon(node.signed().get(key(OWNER).node_id(), SALT)).await {
            Err(NodeError::QuorumNotMet { .. }) => {}
            other => panic!("{name}: {other:?}"),
        }
        let after = node.diagnostics().stats().await.unwrap().core;
        assert_eq!(
            after.invalid_responses,
            before.invalid_responses + 1,
            "{name}"
        );
        soon(node.shutdown()).await.unwrap();
    }
}

#[tokio::test]
async fn lookups_succeed_despite_malicious_nodes() {
    let holder = holder().await;
    for (number, (name, lie)) in (0..).step_by(3).zip(lies()) {
        let liars = [0, 1, 2].map(|more| liar(300 + number + more, lie.clone()));
        let mut entry_points = liars
            .each_ref()
            .map(|liar| entry_point(&liar.local()))
            .to_vec();
        entry_points.push(entry_point(holder.local()));
        let node = node(&entry_points).await;
        let found = soon(node.immutable().get(value(TRUTH).key()))
            .await
            .unwrap();
        assert_eq!(found.expect(name).bytes, TRUTH, "{name}");
        // The liars are a majority, so they can withhold the quorum.
        let get = node.signed().get(key(OWNER).node_id(), SALT);
        let found = soon(get.allow_stale(true)).await.unwrap();
        assert_eq!(found.expect(name).value, TRUTH, "{name}");
        soon(node.shutdown()).await.unwrap();
    }
}

#[tokio::test]
async fn contacts_with_another_identity_are_counted_and_removed() {
    let address = Arc::new(member(400)).local().address;
    let unknown = |n| Contact::new(NodeId::from_limbs([n, n, n, n]), address.clone());
    let liar = liar(401, values(Vec::new(), (1..=20).map(unknown).collect()));
    let node = node(&[entry_point(&liar.local())]).await;
    assert!(
        soon(node.immutable().get(value(TRUTH).key()))
            .await
            .unwrap()
            .is_none()
    );
    let core = node.diagnostics().stats().await.unwrap().core;
    assert!(core.failures >= 1, "{core:?}");
    assert_eq!((core.contacts, core.in_flight), (1, 0), "{core:?}");
    soon(node.ping(liar.local())).await.unwrap();
}
