//! A machine whose contacts answer after five milliseconds, or after longer, or not at all.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::*;
use crate::interface::outcome::{self, QueryStats};
use crate::interface::output::Outcome;
use crate::protocol::message::{Coverage, Found, Request, Response};
use crate::quorum::Wait;
use crate::{
    Command, Config, Duration, Event, Input, Instant, Key, Keypair, Kind, NetworkId, NodeId, Now,
    Outbox, Output, Parameters, QueryError, QueryId, Read, Record, Rules, SignedVersion,
    StoreReply, UnixTime, Verdict,
};

const CONTACTS: u64 = 40;
/// Results per lookup in these tests. A small number makes the holders obvious.
const K: usize = 8;
const ROUND_TRIP: Duration = Duration::from_millis(5);
const START: UnixTime = UnixTime::from_secs(1_000_000);

/// The machine and its driver.
struct Harness {
    machine: Kademlia<u32>,
    now: Now,
    out: Outbox<u32>,
    /// Answers under way, by the time at which they come.
    coming: BTreeMap<(Instant, u64), Input<u32>>,
    /// The peers that never answer, and the time that STOREs take at others.
    dead: BTreeSet<NodeId>,
    disks: BTreeMap<NodeId, Duration>,
    /// How long a STORE takes on the uplink of the machine, where they queue; `None` if they leave
    /// immediately.
    uplink: Option<Duration>,
    /// When the uplink is free again.
    free: Instant,
    /// Until then, the uplink reports every 10 s that the queue advances.
    shared_until: Instant,
    pings: Vec<NodeId>,
    /// How long an operation of the local store takes. It always fails.
    local_disk: Duration,
    ended: BTreeMap<QueryId, Event<u32>>,
}

impl Harness {
    /// Knows every peer and its round-trip time.
    fn new() -> Self {
        let config = Config {
            k: K,
            ..Config::default()
        };
        let now = Now {
            monotonic: Instant::ZERO,
            unix: START,
        };
        let mut harness = Self {
            machine: Kademlia::new(NodeId::default(), Arc::new(config), 1, now),
            now,
            out: Outbox::new(),
            coming: BTreeMap::new(),
            dead: BTreeSet::new(),
            disks: BTreeMap::new(),
            uplink: None,
            free: Instant::ZERO,
            shared_until: Instant::ZERO,
            pings: Vec::new(),
            local_disk: Duration::ZERO,
            ended: BTreeMap::new(),
        };
        for _ in 0..10 {
            for n in 1..=CONTACTS {
                let _ = harness.run::<outcome::Pong<_>>(Command::Ping {
                    contact: contact(n),
                });
            }
        }
        assert_eq!(harness.machine.table().len() as u64, CONTACTS);
        harness.pings.clear();
        harness
    }

    /// Runs a command to its end.
    fn run<T: Outcome<u32, Error = QueryError>>(
        &mut self,
        command: Command<u32>,
    ) -> (Result<T, QueryError>, QueryStats) {
        let query = self.machine.query(self.now, command, &mut self.out);
        self.carry_out();
        loop {
            if let Some(ended) = self.ended.remove(&query) {
                let ended = ended.finished().expect("the outcome of this command");
                return (ended.result, ended.stats);
            }
            let timer = self.machine.next_deadline();
            match self.coming.first_key_value() {
                Some((&(at, _), _)) if at <= timer => {
                    let (_, input) = self.coming.pop_first().expect("it was there");
                    self.now.monotonic = at.max(self.now.monotonic);
                    self.feed(input);
                }
                _ => {
                    self.now.monotonic = timer;
                    self.feed(Input::Timeout);
                }
            }
        }
    }

    fn feed(&mut self, input: Input<u32>) {
        self.machine.handle(self.now, input, &mut self.out);
        self.carry_out();
    }

    fn carry_out(&mut self) {
        while let Some(output) = self.out.pop() {
            match output {
                Output::Request { id, to, request } => {
                    if request == Request::Ping {
                        self.pings.push(to.id);
                    }
                    if self.dead.contains(&to.id) {
                        continue;
                    }
                    let disk = self.disks.get(&to.id).copied().unwrap_or_default();
                    let mut left = self.now.monotonic;
                    if let (Some(takes), Request::Store { .. }) = (self.uplink, &request) {
                        let queued = Input::Progress { id, sent: false };
                        self.machine.handle(self.now, queued, &mut self.out);
                        let reports = (1..).map(|n| left + n * Duration::from_secs(10));
                        for at in reports.take_while(|at| *at < self.shared_until) {
                            self.coming
                                .insert((at, id.0), Input::Progress { id, sent: false });
                        }
                        self.free = self.free.max(left) + takes;
                        left = self.free;
                        let sent = Input::Progress { id, sent: true };
                        self.coming.insert((left, id.0), sent);
                    }
                    let (elapsed, response) = match request {
                        Request::Ping => (
                            ROUND_TRIP,
                            Response::Pong {
                                unix: self.now.unix,
                                observed: 0,
                                version: None,
                                network_kind: crate::NetworkKind::Open,
                                is_kind_guessed: false,
                                stores: true,
                            },
                        ),
                        Request::Store { .. } => (
                            ROUND_TRIP + disk,
                            Response::Stored {
                                verdicts: [Verdict::Stored].into(),
                                closer: Vec::new(),
                                responder: None,
                            },
                        ),
                        Request::FindValue(ask) => (
                            ROUND_TRIP + disk,
                            Response::Values {
                                coverage: Coverage::Full,
                                found: [Found::Record(record(b"one"))]
                                    .into_iter()
                                    .filter(|_| ask.key == record(b"one").key() && !disk.is_zero())
                                    .collect(),
                                next: None,
                                closer: Vec::new(),
                                responder: None,
                            },
                        ),
                        _ => (
                            ROUND_TRIP,
                            Response::Nodes {
                                closer: Vec::new(),
                                peer_record: None,
                                stores: true,
                            },
                        ),
                    };
                    let rtt = Some(ROUND_TRIP);
                    let input = Input::Response { id, response, rtt };
                    self.coming.insert((left + elapsed, id.0), input);
                }
                Output::Event(event) => {
                    self.ended
                        .extend(event.ended().map(|ended| (ended.query, event)));
                }
                Output::Store { id, .. } => {
                    let reply = StoreReply::Failed;
                    let at = self.now.monotonic + self.local_disk;
                    self.coming.insert((at, id.0), Input::Store { id, reply });
                }
                _ => {}
            }
        }
    }

    /// Stores a value at all of the closest nodes. Returns the holders and the time taken.
    fn put(&mut self, value: &[u8]) -> (Vec<NodeId>, Duration) {
        self.store(record(value), Wait::All)
    }

    /// Stores a record until `quorum` of the closest nodes hold it. Returns the holders and the
    /// time taken.
    fn store(&mut self, record: Record, wait: Wait) -> (Vec<NodeId>, Duration) {
        let (outcome, stats) = self.run(Command::Store {
            record,
            expected: None,
            republish: false,
            wait,
        });
        let Ok(outcome::Stored { holders, .. }) = outcome else {
            panic!("{outcome:?}")
        };
        (
            holders.iter().map(|holder| holder.id).collect(),
            stats.elapsed,
        )
    }
}

fn contact(n: u64) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([n << 58, 0, 0, 1]), n as u32)
}

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("test", &parameters), &parameters)
}

const EXPIRY: UnixTime = UnixTime::from_secs(1_086_400);

/// A record among the contacts, of which there are none in the last quarter of the key space.
fn record(value: &[u8]) -> Record {
    let record = Record::immutable(value, EXPIRY, &rules(), START).expect("a small value");
    assert!(record.key().to_limbs()[0] >> 62 < 3, "take another value");
    record
}

fn version(value: &[u8]) -> Record {
    let draft = SignedVersion {
        salt: b"",
        version: 1,
        issued: START,
        expiry: EXPIRY,
        value: Some(value),
    };
    let owner = Keypair::from_secret(&[7; 32]);
    Record::signed(&owner, &draft, &rules(), START).expect("a small value")
}

/// The contacts closest to a point.
fn closest(key: Key) -> Vec<NodeId> {
    let mut ids: Vec<_> = (1..=CONTACTS).map(|n| contact(n).id).collect();
    ids.sort_by_key(|id| id.distance(key));
    ids
}

/// A little more than a contact with a known round trip has until it is late.
fn late() -> Duration {
    ROUND_TRIP + Config::default().tuning.timeouts.hedge_floor + Duration::from_millis(1)
}

#[test]
fn a_put_waits_for_dead_peers_only_until_a_store_and_a_ping_are_late() {
    let mut harness = Harness::new();
    let ids = closest(record(b"one").key());
    harness.dead.extend([ids[0], ids[5]]);
    let (mut holders, elapsed) = harness.put(b"one");
    holders.sort_by_key(|id| id.distance(record(b"one").key()));
    let living: Vec<_> = ids
        .iter()
        .copied()
        .filter(|id| !harness.dead.contains(id))
        .collect();
    assert_eq!(holders[..K], living[..K]);
    assert!(elapsed <= 2 * late() + 4 * ROUND_TRIP, "{elapsed:?}");
    // It is not marked as dead yet: a slow peer has half a second to answer a PING.
    for id in &ids[..K] {
        let entry = harness
            .machine
            .table()
            .get(*id)
            .expect("no contact is removed so soon");
        assert_eq!(entry.failures, 0);
    }
}

/// Stores at three quarters of the closest, three of which are dead; how long that took.
fn early_end(record: Record) -> Duration {
    let mut harness = Harness::new();
    let ids = closest(record.key());
    harness.dead.extend(&ids[4..7]);
    let (holders, elapsed) = harness.store(record, Wait::Quorum);
    let acknowledged = holders
        .iter()
        .filter(|id| ids[..K + 3].contains(id))
        .count();
    assert!(acknowledged >= 3 * K / 4, "{holders:?}");
    elapsed
}

#[test]
fn an_early_ending_put_waits_for_dead_peers_only_until_they_are_late() {
    let elapsed = early_end(record(b"one"));
    assert!(elapsed <= late() + 5 * ROUND_TRIP, "{elapsed:?}");
}

#[test]
fn an_early_ending_versioned_put_waits_until_dead_peers_are_unresponsive() {
    let elapsed = early_end(version(b"one"));
    let pinged = ROUND_TRIP + Config::default().tuning.timeouts.hedge_floor / 2;
    assert!(elapsed > late() + pinged - ROUND_TRIP, "{elapsed:?}");
    assert!(elapsed <= late() + pinged + 5 * ROUND_TRIP, "{elapsed:?}");
}

#[test]
fn the_next_put_does_not_wait_for_a_peer_that_was_late_once() {
    let mut harness = Harness::new();
    let ids = closest(record(b"one").key());
    harness.dead.extend([ids[1], ids[2], ids[3]]);
    let (_, first) = harness.put(b"one");
    let (holders, second) = harness.put(b"one");
    assert_eq!(holders.len(), K);
    assert!(
        second <= late() + ROUND_TRIP && second < first,
        "{second:?} {first:?}"
    );
}

#[test]
fn an_unresponsive_peer_that_recovers_becomes_a_holder_again() {
    let mut harness = Harness::new();
    let ids = closest(record(b"one").key());
    harness.dead.insert(ids[1]);
    harness.put(b"one");
    let unresponsive = harness.machine.table().get(ids[1]).expect("kept").contact;
    assert!(
        harness
            .machine
            .liveness
            .is_unresponsive(unresponsive, harness.now.monotonic)
    );
    harness.dead.clear();
    let (mut holders, elapsed) = harness.put(b"one");
    holders.sort_by_key(|id| id.distance(record(b"one").key()));
    assert_eq!(holders[..K], ids[..K]);
    assert!(elapsed <= 2 * ROUND_TRIP, "{elapsed:?}");
    assert_eq!(
        harness.machine.liveness.iter(harness.now.monotonic).count(),
        0
    );
}

#[test]
fn a_peer_with_a_slow_disk_is_not_dead_and_another_peer_also_gets_the_record() {
    let mut harness = Harness::new();
    let ids = closest(record(b"one").key());
    harness.disks.insert(ids[2], Duration::from_millis(900));
    harness.disks.insert(ids[3], Duration::from_millis(900));
    let (mut holders, elapsed) = harness.put(b"one");
    holders.sort_by_key(|id| id.distance(record(b"one").key()));
    assert_eq!(holders[..K], ids[..K], "they are waited for");
    assert!(holders.contains(&ids[K]), "as if one of two were dead");
    assert!(elapsed > Duration::from_millis(900), "{elapsed:?}");
    assert_eq!(harness.machine.stats().failures, 0);
}

#[test]
fn no_peer_is_marked_unresponsive_while_all_disks_are_slow() {
    let mut harness = Harness::new();
    let ids = closest(record(b"one").key());
    for id in &ids {
        harness.disks.insert(*id, Duration::from_millis(150));
    }
    let (holders, _) = harness.put(b"one");
    assert_eq!(holders.len(), K);
    assert_eq!(harness.pings, []);
    assert_eq!(harness.machine.stats().hedges, 0);
}

#[test]
fn a_single_request_to_an_unresponsive_peer_has_the_usual_timeout() {
    let mut harness = Harness::new();
    let key = record(b"one").key();
    let ids = closest(key);
    harness.dead.insert(ids[0]);
    harness.put(b"one");
    let contact = *harness.machine.table().get(ids[0]).expect("kept").contact;
    let (outcome, stats) = harness.run::<outcome::Contacts<_>>(Command::QueryPeer {
        contact,
        target: key,
    });
    assert!(outcome.is_err(), "{outcome:?}");
    assert!(stats.elapsed > 2 * late(), "{stats:?}");
}

#[test]
fn requests_queued_on_the_local_uplink_are_not_hedged_or_timed_out() {
    let mut harness = Harness::new();
    let before = harness.machine.stats();
    // Ten times as long as a query may take without progress.
    let takes = 10 * crate::config::QUERY_TIMEOUT / K as u32;
    harness.uplink = Some(takes.min(Duration::from_secs(29)));
    for _ in 0..3 {
        let (mut holders, _) = harness.put(b"one");
        holders.sort_by_key(|id| id.distance(record(b"one").key()));
        assert_eq!(holders, closest(record(b"one").key())[..K]);
    }
    let after = harness.machine.stats();
    assert_eq!(
        (
            after.hedges,
            after.failures,
            after.timeouts,
            after.contacts_removed
        ),
        (
            before.hedges,
            before.failures,
            before.timeouts,
            before.contacts_removed
        )
    );
}

#[test]
fn a_stalled_uplink_does_not_count_against_peers() {
    let mut harness = Harness::new();
    harness.uplink = Some(Duration::from_secs(100_000));
    let (outcome, stats) = harness.run::<outcome::Stored<_>>(Command::Store {
        record: record(b"one"),
        expected: None,
        republish: false,
        wait: Wait::All,
    });
    assert!(outcome.is_err(), "{outcome:?}");
    assert!(stats.elapsed < Duration::from_secs(400), "{stats:?}");
    assert_eq!(harness.machine.table().len() as u64, CONTACTS);
    assert!(
        harness
            .machine
            .table()
            .contacts()
            .all(|entry| entry.failures == 0)
    );
}

#[test]
fn a_read_with_no_peer_left_to_ask_waits_for_late_answers() {
    let mut harness = Harness::new();
    let key = record(b"one").key();
    for n in 1..=CONTACTS {
        harness.dead.insert(contact(n).id);
    }
    // The only live peer holds the value, and is slower than anything that was seen before.
    let holder = closest(key)[K / 2];
    harness.dead.remove(&holder);
    harness.disks.insert(holder, Duration::from_millis(1_500));
    let kind = Kind::Immutable;
    let read = Read::First;
    let (outcome, stats) = harness.run(Command::Get {
        key,
        kind,
        read,
        quorum: None,
        allow_stale: false,
    });
    assert!(
        matches!(&outcome, Ok(outcome::Found { records, .. }) if records.len() == 1),
        "{outcome:?} {stats:?}"
    );
}

#[test]
fn a_lookup_waits_for_dead_peers_no_longer_than_a_ping_takes() {
    let mut harness = Harness::new();
    let target = record(b"one").key();
    let ids = closest(target);
    harness.dead.extend([ids[0], ids[5]]);
    let (outcome, stats) = harness.run(Command::FindNode { target });
    let Ok(outcome::Closest(closest)) = outcome else {
        panic!("{outcome:?}")
    };
    let living = ids.iter().filter(|id| !harness.dead.contains(id)).take(K);
    assert!(
        living.eq(closest.iter().map(|contact| &contact.id)),
        "{closest:?}"
    );
    let timeouts = Config::default().tuning.timeouts;
    assert!(stats.elapsed < timeouts.initial / 2, "{:?}", stats.elapsed);
}

#[test]
fn a_store_waits_for_a_shared_uplink_only_while_its_queue_advances() {
    for advances in [true, false] {
        let mut harness = Harness::new();
        harness.uplink = Some(Duration::from_millis(100));
        harness.free = harness.now.monotonic + Duration::from_secs(95);
        if advances {
            harness.shared_until = harness.free;
        }
        let began = harness.now.monotonic;
        let (stored, _) = harness.run::<outcome::Stored<_>>(Command::Store {
            record: record(b"one"),
            expected: None,
            republish: false,
            wait: Wait::All,
        });
        assert_eq!(stored.is_ok(), advances);
        assert_eq!(
            harness.now.monotonic.since(began) > Duration::from_secs(95),
            advances
        );
    }
}

/// A harness in which every peer returns `record(b"one")` after 1 ms at its disk.
fn with_holders() -> Harness {
    let mut harness = Harness::new();
    let disk = Duration::from_millis(1);
    harness.disks = (1..=CONTACTS).map(|n| (contact(n).id, disk)).collect();
    harness
}

fn get(harness: &mut Harness) -> QueryStats {
    let (found, stats) = harness.run::<outcome::Found<_>>(Command::Get {
        key: record(b"one").key(),
        kind: Kind::Immutable,
        read: Read::First,
        quorum: None,
        allow_stale: false,
    });
    assert_eq!(found.unwrap().records, [record(b"one")]);
    stats
}

#[test]
fn a_get_sends_one_request_if_the_table_has_a_holder() {
    assert_eq!(get(&mut with_holders()).requests, 1);
}

#[test]
fn a_get_hedges_its_only_request_early_although_the_connection_may_be_closed() {
    let mut harness = with_holders();
    // After a slow start, requests to contacts without a recent round trip are hedged late.
    for _ in 0..100 {
        harness.machine.timeouts.sample(80 * ROUND_TRIP, None);
    }
    harness.now.monotonic = harness.now.monotonic + Duration::from_secs(61);
    harness.feed(Input::Timeout);
    harness.dead.insert(closest(record(b"one").key())[0]);
    let stats = get(&mut harness);
    assert!(stats.requests > 1, "{stats:?}");
    assert!(stats.elapsed <= late() + 2 * ROUND_TRIP, "{stats:?}");
}

#[test]
fn a_holder_writes_its_own_replica_while_its_peers_write() {
    let disk = Duration::from_millis(40);
    let mut harness = Harness::new();
    harness.disks = (1..=CONTACTS).map(|n| (contact(n).id, disk)).collect();
    harness.local_disk = disk;
    // The id of the machine is 0, so it is among the closest to a key that begins with zeros.
    let records =
        (0..u16::MAX).map(|n| Record::immutable(&n.to_be_bytes(), EXPIRY, &rules(), START));
    let mut records = records.map(Result::unwrap);
    let near = records.find(|record| record.key().to_limbs()[0] >> 58 == 0);
    let (_, elapsed) = harness.store(near.unwrap(), Wait::All);
    assert!((disk..2 * disk).contains(&elapsed), "{elapsed:?}");
}
