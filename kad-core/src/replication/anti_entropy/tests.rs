//! Comparisons with peers and stores that refuse records or send none.

use alloc::vec;

use super::*;
use crate::NetworkKind;
use crate::id::prefix::Prefix;
use crate::{NetworkId, Parameters, Rules, UnixTime};

const LEFT: Contact<u32> = Contact::new(NodeId::from_limbs([1, 0, 0, 0]), 1);
const NEXT: Contact<u32> = Contact::new(NodeId::from_limbs([2, 0, 0, 0]), 2);

/// The responses of peers.
impl AntiEntropy<u32> {
    fn respond(&mut self, from: NodeId, response: Response<u32>) {
        self.on_response(&Contact::new(from, 0), response)
            .expect("a valid response");
    }

    fn on_compared(&mut self, from: NodeId, differences: Vec<Difference>) {
        self.respond(
            from,
            Response::Compared {
                differences,
                responder: None,
            },
        );
    }

    fn on_fetched(&mut self, from: NodeId, records: Vec<Record>) {
        self.respond(from, Response::Fetched { records });
    }
}

/// The given number of records, in the order of their keys.
fn records(count: u64) -> Vec<Record> {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
    let now = UnixTime::from_secs(100);
    let end = UnixTime::from_secs(200);
    let record =
        |n: u64| Record::immutable(&n.to_be_bytes(), end, &rules, now).expect("a small value");
    let mut records: Vec<_> = (0..count).map(record).collect();
    records.sort_unstable_by_key(Record::key);
    records
}

fn marks(records: &[Record]) -> Vec<u128> {
    let mut marks: Vec<_> = records
        .iter()
        .map(|record| record.as_raw().mark())
        .collect();
    marks.sort_unstable();
    marks
}

fn sum(records: &[Record]) -> Fingerprint {
    Fingerprint::of(
        records
            .iter()
            .map(|record| (record.key().to_limbs()[0], record.as_raw().mark())),
    )
}

/// Fetches from two peers in turn that both hold `all`. The local store is empty and takes its
/// verdicts from `verdict_of`. Returns the number of records requested from each peer.
fn pulled(all: &[Record], verdict_of: impl Fn(usize) -> Verdict) -> [usize; 2] {
    let sessions = [LEFT, NEXT].map(|peer| (peer, vec![Prefix::ALL.into()]));
    let mut task = AntiEntropy::new(NetworkKind::Open.policy(), vec![sessions.to_vec()], true);
    let mut fetched = [0, 0];
    let mut put = 0;
    loop {
        match task.next(None, true) {
            QueryAction::Store(StoreOp::Summarize { .. }) => {
                task.on_store_reply(StoreReply::Summaries(vec![Fingerprint::default()]));
            }
            QueryAction::Store(StoreOp::Missing { marks, .. }) => {
                task.on_store_reply(StoreReply::Missing(marks));
            }
            QueryAction::Ask(peer, Request::Compare { .. }) => {
                task.on_compared(peer.id, vec![Difference::Listed(marks(all))]);
            }
            QueryAction::Ask(peer, Request::Fetch { marks, .. }) => {
                fetched[peer.address as usize - 1] += marks.len();
                let given = all
                    .iter()
                    .filter(|record| marks.contains(&record.as_raw().mark()));
                put = marks.len();
                task.on_fetched(peer.id, given.cloned().collect());
            }
            QueryAction::PutOthers { .. } => {
                task.on_store_reply(StoreReply::Put((0..put).map(&verdict_of).collect()));
            }
            QueryAction::Finish => return fetched,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_full_store_fetches_only_one_page_from_each_peer() {
    let all = records(300);
    assert_eq!(pulled(&all, |_| Verdict::Full), [MAX_RECORDS; 2]);
    // A store that accepts most of them, or has them already, continues.
    let mostly = |index| match index % 3 {
        0 => Verdict::Full,
        _ => Verdict::Stored,
    };
    assert_eq!(pulled(&all, mostly), [300; 2]);
    assert_eq!(pulled(&all, |_| Verdict::Unchanged), [300; 2]);
}

#[test]
fn fetching_continues_for_as_long_as_a_peer_sends_records() {
    // Large records take one request each.
    let all = records(MAX_IDLE_REQUESTS as u64 + 500);
    let segment = Segment::from(Prefix::ALL);
    let mut task = AntiEntropy::new(
        NetworkKind::Open.policy(),
        vec![vec![(LEFT, vec![segment])]],
        true,
    );
    let by_mark: BTreeMap<u128, &Record> =
        all.iter().map(|record| (record.mark(), record)).collect();
    let mut unlisted = marks(&all);
    loop {
        match task.next(None, true) {
            QueryAction::Store(StoreOp::Summarize { segments }) => {
                task.on_store_reply(StoreReply::Summaries(vec![
                    Fingerprint::default();
                    segments.len()
                ]));
            }
            QueryAction::Store(StoreOp::Missing { marks, .. }) => {
                task.on_store_reply(StoreReply::Missing(marks));
            }
            QueryAction::Ask(peer, Request::Compare { .. }) => {
                task.on_compared(peer.id, vec![Difference::Listed(mem::take(&mut unlisted))]);
                assert_eq!(task.left_to_fetch(), all.len() as u64);
            }
            QueryAction::Ask(peer, Request::Fetch { marks, .. }) => {
                task.on_fetched(peer.id, vec![by_mark[&marks[0]].clone()]);
            }
            QueryAction::PutOthers { .. } => {
                task.on_store_reply(StoreReply::Put(vec![Verdict::Stored]));
            }
            QueryAction::Finish => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(
        (task.transferred(), task.left_to_fetch()),
        (all.len() as u64, 0)
    );
    assert!(task.is_complete());
}

#[test]
fn records_that_the_peer_has_replaced_since_its_listing_hide_no_other_records() {
    let mut all = records(30);
    all.sort_unstable_by_key(|record| record.mark());
    let (replaced, held) = all.split_at(10);
    let round = vec![(LEFT, vec![Prefix::ALL.into()])];
    let mut task = AntiEntropy::new(NetworkKind::Cluster.policy(), vec![round], true);
    loop {
        match task.next(None, true) {
            QueryAction::Store(StoreOp::Summarize { .. }) => {
                task.on_store_reply(StoreReply::Summaries(vec![Fingerprint::default()]));
            }
            QueryAction::Store(StoreOp::Missing { marks, .. }) => {
                task.on_store_reply(StoreReply::Missing(marks));
            }
            QueryAction::Ask(peer, Request::Compare { .. }) => {
                task.on_compared(peer.id, vec![Difference::Listed(marks(&all))]);
            }
            // The records are so large that a response has one.
            QueryAction::Ask(peer, Request::Fetch { marks, .. }) => {
                let first = held.iter().find(|record| marks.contains(&record.mark()));
                task.on_fetched(peer.id, Vec::from_iter(first.cloned()));
            }
            QueryAction::PutOthers { .. } => {
                task.on_store_reply(StoreReply::Put(vec![Verdict::Stored]));
            }
            QueryAction::Finish => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(task.transferred(), (all.len() - replaced.len()) as u64);
    assert!(task.has_compared_with_all());
}

#[test]
fn peers_that_report_differences_but_send_no_records_are_replaced() {
    /// An honest peer behind six that say for ever that all parts differ, a second after each
    /// request.
    const HONEST: u32 = 7;
    let all = records(30);
    let round = |n: u32| {
        let peer = Contact::new(NodeId::from_limbs([u64::from(n), 0, 0, 0]), n);
        vec![(peer, vec![Prefix::ALL.into()])]
    };
    let mut task = AntiEntropy::new(
        NetworkKind::Open.policy(),
        (1..=HONEST).map(round).collect(),
        true,
    );
    let different = Fingerprint {
        count: 100,
        ..sum(&all)
    };
    for second in 0..30 {
        task.drop_idle(Instant::ZERO + Duration::from_secs(second));
        let mut asked = Vec::new();
        loop {
            match task.next(None, true) {
                QueryAction::Store(StoreOp::Summarize { segments }) => {
                    let nothing = vec![Fingerprint::default(); segments.len()];
                    task.on_store_reply(StoreReply::Summaries(nothing));
                }
                QueryAction::Store(StoreOp::Missing { marks, .. }) => {
                    task.on_store_reply(StoreReply::Missing(marks));
                }
                QueryAction::Ask(peer, Request::Compare { .. }) if peer.address == HONEST => {
                    task.on_compared(peer.id, vec![Difference::Listed(marks(&all))]);
                }
                QueryAction::Ask(peer, Request::Fetch { .. }) => {
                    task.on_fetched(peer.id, all.clone());
                }
                QueryAction::PutOthers { entries, .. } => {
                    task.on_store_reply(StoreReply::Put(vec![Verdict::Stored; entries.len()]));
                }
                QueryAction::Ask(peer, Request::Compare { parts }) => {
                    asked.push((peer.id, parts.len()));
                }
                QueryAction::Wait => break,
                QueryAction::Finish => {
                    assert_eq!(task.transferred(), 30);
                    return;
                }
                other => panic!("{other:?}"),
            }
        }
        for (id, parts) in asked {
            let differences = [different; crate::id::prefix::PARTS];
            task.on_compared(id, vec![Difference::Parts(differences.into()); parts]);
        }
    }
    panic!("{} records after 30 s", task.transferred());
}

#[test]
fn a_repair_asks_the_next_peer_until_one_has_the_same_records() {
    let own = sum(&records(30));
    let round = |n: u32| {
        let peer = Contact::new(NodeId::from_limbs([u64::from(n), 0, 0, 0]), n);
        vec![(peer, vec![Prefix::ALL.into()])]
    };
    // The first of three peers that has the same records, if any.
    for (same, expected) in [(1, vec![1]), (2, vec![1, 2]), (4, vec![1, 2, 3])] {
        let mut task = AntiEntropy::new(
            NetworkKind::Open.policy(),
            (1..4).map(round).collect(),
            false,
        );
        let mut asked = Vec::new();
        loop {
            match task.next(None, true) {
                QueryAction::Store(StoreOp::Summarize { .. }) => {
                    task.on_store_reply(StoreReply::Summaries(vec![own]));
                }
                QueryAction::Ask(peer, Request::Compare { .. }) => {
                    // It waits for the answer before it asks another one.
                    assert!(matches!(task.next(None, true), QueryAction::Wait));
                    asked.push(peer.address);
                    if peer.address == same {
                        task.on_compared(peer.id, vec![Difference::Same]);
                    } else {
                        task.on_failure(peer.id);
                    }
                }
                QueryAction::Finish => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(asked, expected);
        assert_eq!(task.is_complete(), same < 4);
    }
}
