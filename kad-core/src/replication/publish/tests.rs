//! Bulk writes whose holders are late or missing.

use alloc::vec;

use super::*;
use crate::lookup::LookupConfig;
use crate::protocol::message::Request;
use crate::{NetworkId, Parameters, Rules, Verdict};

const K: usize = 4;

/// A record whose key begins with this bit.
fn record(first_bit: u64) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
    let now = UnixTime::from_secs(100);
    let end = UnixTime::from_secs(200);
    let any = (0_u64..)
        .map(|n| Record::immutable(&n.to_be_bytes(), end, &rules, now).expect("a small value"));
    let mut fits = any.filter(|record| record.key().to_limbs()[0] >> 63 == first_bit);
    fits.next().expect("half of all do")
}

fn region(record: &Record) -> Prefix {
    Prefix::new(record.key().to_limbs()[0], 1)
}

fn task(records: Vec<Record>, republish: bool) -> Publish<u32> {
    let policy = PlacementPolicy {
        chunk_replicas: 5,
        k: K,
        network: crate::NetworkKind::Open.policy(),
        holder_id: None,
        network_size: None,
        bytes_in_flight: usize::MAX,
        offer_threshold: usize::MAX,
    };
    let first = region(&records[0]);
    Publish::for_application(
        first,
        records.into_iter().map(Payload::Record),
        WriteOptions::to_all(republish),
        policy,
    )
}

fn node(n: u32) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([u64::from(n), 0, 0, 0]), n)
}

/// A lookup in which these nodes answer.
fn lookup_among(target: Key, nodes: u32) -> Lookup<u32> {
    let seeds = (1..=nodes).map(|n| node(n).into());
    let mut lookup = Lookup::new(
        NodeId::default(),
        target,
        LookupConfig::new(2 * K, 3),
        seeds,
    );
    while let Step::Ask(contact) = lookup.next() {
        lookup.on_response(&contact, core::iter::empty());
    }
    lookup
}

/// The peers that are sent a STORE, until nothing is left to send.
fn sent(task: &mut Publish<u32>, mut lookup: Lookup<u32>) -> Vec<u32> {
    let mut sent = Vec::new();
    while let QueryAction::Ask(contact, Request::Store { .. }) = task.next(Some(&mut lookup), false)
    {
        sent.push(contact.address);
    }
    sent.sort_unstable();
    sent
}

/// A node has stored one record.
fn stored(task: &mut Publish<u32>, n: u32) {
    let verdicts = vec![Verdict::Stored];
    let closer = Vec::new();
    let response = Response::Stored {
        verdicts,
        closer,
        responder: None,
    };
    task.on_response(&node(n), response).expect("it fits");
}

fn placements(task: &Publish<u32>) -> Vec<Placement<u32>> {
    let end = QueryEnd {
        query: crate::QueryId(0),
        stats: crate::outcome::QueryStats::default(),
        contacts: 0,
        has_ended: true,
        rtt: Duration::ZERO,
        error: crate::QueryError::Unanswered,
    };
    let Some(Event::StoredMany(finished)) = task.event(None, &end) else {
        panic!("no event")
    };
    finished.result.expect("some node has answered").placements
}

#[test]
fn a_late_response_to_one_lookup_is_not_mistaken_for_a_store_response_of_the_next() {
    let records = vec![record(0), record(1)];
    let mut task = task(records.clone(), false);
    assert_eq!(sent(&mut task, lookup_among(records[0].key(), 2)), [1, 2]);
    stored(&mut task, 1);
    task.on_failure(node(2).id);
    let QueryAction::FindRegion(key) = task.next(None, true) else {
        panic!("the other region is left");
    };
    assert_eq!(key, records[1].key());
    task.begin(region(&records[1]));
    assert_eq!(
        sent(&mut task, lookup_among(key, 2)),
        [1],
        "the other one has failed"
    );
    stored(&mut task, 2);
    stored(&mut task, 1);
    for placement in placements(&task) {
        assert_eq!(placement.stored.holders, [node(1)]);
    }
}

/// Without this, the record would stay due, and such records would keep all later ones from being
/// republished.
#[test]
fn a_due_record_whose_key_has_a_sybil_cluster_gets_a_lookup_of_its_own() {
    let record = record(0);
    let now = UnixTime::from_secs(100);
    let key = record.key();
    let due = Due {
        within: Prefix::ALL,
        after: None,
        due_by: now,
        or_due_from: UnixTime::from_secs(u64::MAX),
        limit: MAX_RECORDS,
    };
    let policy = task(vec![record.clone()], false).placement.policy;
    let mut task = Publish::for_due_records(due, Leased::Record(record.clone()), now, policy);
    // The lookup goes to a point near the key, and finds only ids next to the key.
    let target = key.at(crate::Distance::from_limbs([1 << 50, 0, 0, 0]));
    let sybil = |n: u32| {
        Contact::new(
            key.at(crate::Distance::from_limbs([0, n.into(), 0, 0]))
                .to_node_id(),
            n,
        )
        .into()
    };
    let mut lookup = Lookup::new(
        NodeId::default(),
        target,
        LookupConfig::new(2 * K, 3),
        (1..=8).map(sybil),
    );
    while let Step::Ask(contact) = lookup.next() {
        lookup.on_response(&contact, core::iter::empty());
    }
    let QueryAction::Store(StoreOp::Due(page)) = task.next(Some(&mut lookup), true) else {
        panic!("a page is read");
    };
    assert!(!page.within.contains(key));
    assert_eq!(task.republished().expect("due records").unplaced, [record]);
}
