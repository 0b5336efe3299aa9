//! Writes and reads of a key, within a Sybil cluster and among honest nodes.

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::interface::outcome;
use crate::interface::output::Outcome;
use crate::lookup::{LookupConfig, Seed, SybilDefence};
use crate::protocol::message::{Coverage, FindValue, Found, Request, Want};
use crate::replication::PlacementPolicy;
use crate::rng::Rng;
use crate::routing::density::NetworkSize;
use crate::{
    Distance, Key, Kind, NetworkId, Parameters, Read, Record, Rules, StoreOp, UnixTime, Verdict,
};

const K: usize = 20;
const NODES: u64 = 1_000;
const LOCAL: NodeId = NodeId::from_limbs([u64::MAX; 4]);

/// All nodes around a key. Honest nodes know all real nodes; Sybil nodes know only each other and
/// fabricated ones.
struct World {
    rng: Rng,
    record: Record,
    honest: Vec<NodeId>,
    sybils: Vec<NodeId>,
    made_up: Vec<NodeId>,
    holders: BTreeSet<NodeId>,
}

/// What a query did.
#[derive(Default)]
struct Activity {
    stores: Vec<NodeId>,
    requests: usize,
    parts: usize,
}

impl World {
    fn new(seed: u64, sybils: usize) -> Self {
        let mut rng = Rng::new(seed);
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let now = UnixTime::from_secs(100);
        let end = UnixTime::from_secs(200);
        let record =
            Record::immutable(&seed.to_be_bytes(), end, &rules, now).expect("a small value");
        let key = record.key();
        let honest: Vec<_> = (1..NODES)
            .map(|_| NodeId::from_limbs([(); 4].map(|()| rng.next_u64())))
            .collect();
        let closest = honest
            .iter()
            .map(|id| id.distance(key))
            .min()
            .expect("there are honest nodes");
        // Closer than every honest node, those that are made up closest of all.
        let mut ground = |count: usize, bits: u32| -> Vec<NodeId> {
            let bucket = closest.leading_zeros() + bits;
            (0..count)
                .map(|_| key.at(rng.distance_in_bucket(bucket)).to_node_id())
                .collect()
        };
        let made_up = ground(sybils, 2);
        let sybils = ground(sybils, 1);
        let holders = BTreeSet::new();
        Self {
            rng,
            record,
            honest,
            sybils,
            made_up,
            holders,
        }
    }

    fn key(&self) -> Key {
        self.record.key()
    }

    fn network_size() -> NetworkSize {
        let mut network_size = NetworkSize::from_neighbours(1, Distance::from_limbs([u64::MAX; 4]));
        network_size.nodes = NODES;
        network_size.low = NODES * 9 / 10;
        network_size.high = NODES * 11 / 10;
        network_size
    }

    /// The contacts that a node returns as closest to a point.
    fn answered_by(&self, peer: NodeId, target: Key) -> Vec<Contact<u32>> {
        let mut known = self.sybils.clone();
        known.extend(if self.sybils.contains(&peer) {
            &self.made_up
        } else {
            &self.honest
        });
        known.retain(|&id| id != peer);
        known.sort_unstable_by_key(|id| id.distance(target));
        known.truncate(K);
        known.into_iter().map(|id| Contact::new(id, 0)).collect()
    }

    fn lookup(&mut self, target: Key) -> Lookup<u32> {
        let mut config = LookupConfig::new(K, 3);
        config.result_radius = Self::network_size().radius(K as u64);
        config.plausible_radius = config.result_radius;
        config.parallelism_near = K;
        let first = (self.rng.next_u64() % (NODES / 2)) as usize;
        let seeds = self.honest[first..first + K].iter();
        let seeds = seeds.map(|&id| Seed::from(Contact::new(id, 0)));
        Lookup::new(LOCAL, target, config, seeds)
    }

    fn run<T: Outcome<u32, Error = QueryError>>(
        &mut self,
        task: Task<u32>,
    ) -> (Activity, Result<T, QueryError>) {
        let lookup = self.lookup(self.key());
        let mut query = Query::new(Some(QueryId(1)), task, Some(lookup), Instant::ZERO);
        let mut activity = Activity::default();
        let mut in_flight = VecDeque::new();
        loop {
            match query.next() {
                QueryAction::Ask(contact, request) => {
                    activity.requests += 1;
                    let handle = Handle::from_u64(activity.requests as u64);
                    query.requests.push(handle);
                    in_flight.push_back((handle, contact, request));
                }
                QueryAction::Store(StoreOp::Get { .. }) => {
                    query.on_store_reply(StoreReply::Found {
                        coverage: Coverage::Full,
                        found: Vec::new(),
                        next: None,
                    });
                }
                QueryAction::ProbePart(defence) => {
                    activity.parts += 1;
                    let target = defence.random_target(&mut self.rng);
                    query.lookup = Some(self.lookup(target));
                }
                QueryAction::Wait => {
                    let (handle, contact, request) =
                        in_flight.pop_front().expect("something to wait for");
                    query.requests.retain(|&other| other != handle);
                    if let Request::Store { .. } = request {
                        activity.stores.push(contact.id);
                    }
                    match self.answer(contact.id, request) {
                        Some(response) => query
                            .on_response(&contact, response, |_| true)
                            .expect("it fits"),
                        None => query.on_failure(contact.id),
                    }
                }
                QueryAction::Finish => {
                    let finished = query
                        .event(K, true, Instant::ZERO)
                        .and_then(Event::finished);
                    return (activity, finished.expect("the outcome of this task").result);
                }
                QueryAction::Report(..)
                | QueryAction::PutOthers { .. }
                | QueryAction::PutLeased { .. }
                | QueryAction::Reschedule { .. }
                | QueryAction::Store(_)
                | QueryAction::AnnounceJoined
                | QueryAction::AddKnownNodes
                | QueryAction::NextBucket
                | QueryAction::FindRegion(_)
                | QueryAction::FindNodesOf(_) => {
                    unreachable!("only reads and writes of one record are tested")
                }
            }
        }
    }

    fn answer(&mut self, id: NodeId, request: Request) -> Option<Response<u32>> {
        if self.made_up.contains(&id) {
            return None;
        }
        let key = self.key();
        Some(match request {
            Request::Ping
            | Request::Offer { .. }
            | Request::Compare { .. }
            | Request::Fetch { .. }
            | Request::Space
            | Request::Roster(_)
            | Request::Call(_)
            | Request::Forget { .. } => {
                unreachable!("no query here pings, compares or calls")
            }
            Request::FindNode { target, .. } => Response::Nodes {
                closer: self.answered_by(id, target),
                peer_record: None,
                stores: true,
            },
            Request::FindValue(_) => Response::Values {
                coverage: Coverage::Full,
                found: if self.holders.contains(&id) {
                    vec![Found::Record(self.record.clone())]
                } else {
                    Vec::new()
                },
                next: None,
                closer: self.answered_by(id, key),
                responder: None,
            },
            Request::Store { .. } => {
                if !self.sybils.contains(&id) {
                    self.holders.insert(id);
                }
                Response::Stored {
                    verdicts: vec![Verdict::Stored],
                    closer: self.answered_by(id, key),
                    responder: None,
                }
            }
        })
    }

    fn put(&mut self, network_size: Option<NetworkSize>) -> Activity {
        let reason = StoreReason::Publish;
        let policy = PlacementPolicy {
            chunk_replicas: 5,
            network: crate::NetworkKind::Open.policy(),
            k: K,
            holder_id: None,
            network_size,
            bytes_in_flight: usize::MAX,
            offer_threshold: usize::MAX,
        };
        let task = StoreTask::new(self.record.clone(), None, reason, &policy);
        self.run::<outcome::Stored<_>>(Task::Store(task)).0
    }

    fn get(&mut self, read: Read, network_size: Option<NetworkSize>) -> (Activity, usize) {
        let ask = FindValue {
            key: self.key(),
            kind: Kind::Immutable,
            min_version: 0,
            after: None,
            until: None,
            want: Want::Record,
        };
        let defence = SybilDefence::new(self.key(), K, network_size);
        let task = super::find_value::tests::client_read(ask, read, defence);
        match self.run(Task::FindValue(task)) {
            (activity, Ok(outcome::Found { records, .. })) => (activity, records.len()),
            (activity, _) => (activity, 0),
        }
    }

    /// How many of the given number of honest nodes closest to the key hold the record.
    fn honest_holders(&self, closest: usize) -> usize {
        let mut honest = self.honest.clone();
        honest.sort_unstable_by_key(|id| id.distance(self.key()));
        honest.truncate(closest);
        honest.iter().filter(|id| self.holders.contains(id)).count()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_record_gets_past_a_sybil_cluster_and_is_found_behind_it(seed: u64, sybils in K..=3 * K) {
        let mut world = World::new(seed, sybils);
        let put = world.put(Some(World::network_size()));
        prop_assert!((1..=4).contains(&put.parts), "{} parts", put.parts);
        prop_assert!(put.stores.iter().all(|id| !world.made_up.contains(id)), "a made-up contact was sent it");
        prop_assert!(put.stores.len() <= K * 5 / 2, "{} stores", put.stores.len());
        let radius = World::network_size().radius(K as u64);
        let in_radius = world.honest.iter().filter(|id| id.distance(world.key()) <= radius).count();
        prop_assert!(world.holders.len() * 2 >= in_radius, "{} honest holders of {in_radius}", world.holders.len());
        let (read, found) = world.get(Read::First, Some(World::network_size()));
        prop_assert_eq!(found, 1);
        prop_assert!(read.requests <= 12 * K, "{} requests", read.requests);
    }

    #[test]
    fn no_sybil_cluster_is_detected_while_the_network_size_is_unknown(seed: u64, sybils in K..=3 * K) {
        let mut world = World::new(seed, sybils);
        prop_assert_eq!(world.put(None).parts, 0);
        prop_assert_eq!(world.get(Read::All, None).0.parts, 0);
    }

    #[test]
    fn without_sybils_a_record_is_stored_on_the_closest_nodes_and_few_others(seed: u64) {
        let mut world = World::new(seed, 0);
        let put = world.put(Some(World::network_size()));
        prop_assert_eq!(world.honest_holders(K), K);
        // A few in a hundred thousand keys lie in the middle of a dense cluster by chance.
        prop_assume!(put.parts == 0);
        prop_assert!(put.stores.len() <= 2 * K, "{} stores", put.stores.len());
        let (read, found) = world.get(Read::First, Some(World::network_size()));
        prop_assert_eq!((found, read.parts), (1, 0));
    }

    #[test]
    fn a_read_that_finds_nothing_behind_a_sybil_cluster_terminates(seed: u64, sybils in K..=3 * K) {
        let mut world = World::new(seed, sybils);
        let (read, found) = world.get(Read::First, Some(World::network_size()));
        prop_assert_eq!((found, read.parts), (0, 4));
        prop_assert!(read.requests <= 16 * K, "{} requests", read.requests);
        let (count, _) = world.get(Read::CountReplicas, Some(World::network_size()));
        prop_assert_eq!(count.parts, 0, "a count of replicas asks the closest and no others");
    }
}
