//! What attackers gain with many subnets, with a flood of expensive records, and through repair.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kad_core::Verdict;
use kad_core::protocol::Request;
use kad_node::testing::{self, AccessLink, Network};
use kad_node::{
    Contact, Decision, Entry, Kind, ModePolicy, Node, NodeId, RecordOrigin, Validator, topic_key,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::Semaphore;

use super::swarm::Swarm;
use super::tactics::{Contacts, Pace, Tactics};
use super::{SUBNET, start_at};
use crate::library::operations::drivers::{address, builder};
use crate::library::quorums::put_and_get;
use crate::support::{HOUR, contact, replicas};

/// The host of the id or the node with a number.
type Hosts = fn(u16) -> [u8; 4];

const OWN_WIDE_SUBNETS: Hosts = |node| [21, node as u8, 0, 1];
const ONE_WIDE_SUBNET: Hosts = |node| [21, 0, node as u8, 1];

/// Starts ids that share `bits` bits with the key of the pair `target`.
pub(super) fn start_ids(
    network: &Network,
    nodes: &[Node],
    count: u16,
    bits: u32,
    hosts: Hosts,
) -> Arc<Swarm> {
    let mut rng = StdRng::seed_from_u64(1);
    let ids = (0..count).map(|number| {
        let mut limbs: [u64; 4] = rng.random();
        limbs[0] = (limbs[0] >> bits) ^ topic_key("target").to_limbs()[0];
        Contact::new(
            NodeId::from_limbs(limbs),
            SocketAddr::from((hosts(number), 4000 + number)),
        )
    });
    Swarm::start(network, nodes, ids.collect(), 1)
}

fn one_id(network: &Network, nodes: &[Node]) -> Arc<Swarm> {
    start_ids(network, nodes, 1, 0, |_| [66, 0, 0, 1])
}

/// Lets 1,000 ids acknowledge a pair and drop it, among 100 honest nodes. The ids are in the quarter
/// of the key space around the key. Returns the number of honest
/// replicas, and how many of 30 readers find the pair.
fn hide(honest: Hosts, hostile: Hosts) -> (usize, usize) {
    testing::run(1, async |network| {
        let addresses = (0..100).map(|node| SocketAddr::from((honest(node), 4000)));
        let nodes = start_at(&network, addresses, builder).await;
        start_ids(&network, &nodes, 1000, 2, hostile).join(40).await;

        let stored = nodes[0]
            .put("target", "x")
            .ttl(HOUR)
            .wait_for_all()
            .await
            .unwrap();
        let mut found = 0;
        for reader in &nodes[1..=30] {
            found += usize::from(matches!(reader.get("target").await, Ok(Some(_))));
        }
        (replicas(&nodes, stored.key).await, found)
    })
}

#[test]
fn a_thousand_ids_in_one_wide_subnet_hide_no_record() {
    let (replicas, found) = hide(OWN_WIDE_SUBNETS, |id| [66, 0, id as u8, 1]);
    assert!(
        replicas >= 19 && found == 30,
        "{replicas} replicas, {found} reads"
    );
}

#[test]
fn ten_hosts_in_ten_wide_subnets_get_one_replica_each_beside_a_single_wide_subnet() {
    let (replicas, found) = hide(ONE_WIDE_SUBNET, |id| [66, (id % 10) as u8, 0, 1]);
    assert!(
        replicas >= 10 && found == 30,
        "{replicas} replicas, {found} reads"
    );
}

/// Prints the table of `docs/reference/security.md`.
#[test]
#[ignore = "slow: .ci/long histories"]
fn fewer_than_twenty_wide_subnets_hide_no_record() {
    let attackers: [(u16, u16, Hosts); 5] = [
        (1, 1, |_| [66, 0, 0, 1]),
        (20, 1, |id| [66, 0, (id % 20) as u8, 1]),
        (20, 20, |id| [66, (id % 20) as u8, 0, 1]),
        (1000, 4, |id| [66, (id / 250) as u8, (id % 250) as u8, 1]),
        (1000, 1000, |id| {
            [66 + (id / 250) as u8, (id % 250) as u8, 0, 1]
        }),
    ];
    for (subnets, wide, hosts) in attackers {
        let (replicas, found) = hide(OWN_WIDE_SUBNETS, hosts);
        println!("{subnets} /24 in {wide} /16: {replicas} honest replicas, {found} of 30 reads");
        assert!(wide >= 20 || found == 30);
    }
}

#[test]
fn readers_and_writers_agree_if_most_nodes_share_a_wide_subnet() {
    testing::run(2, async |network| {
        let host = |node| {
            if node % 6 == 0 {
                OWN_WIDE_SUBNETS(node)
            } else {
                ONE_WIDE_SUBNET(node)
            }
        };
        let addresses = (0..90).map(|node| SocketAddr::from((host(node), 4000)));
        let nodes = start_at(&network, addresses, builder).await;

        for (number, pair) in nodes.windows(2).enumerate().step_by(3) {
            let key = (number % 5).to_string();
            let stored = pair[0].put(&key, "x").await.unwrap();
            let read = pair[1].get(&key).await.unwrap().unwrap();
            assert_eq!((read.version, read.is_confirmed), (stored.version, true));
        }
    });
}

/// Asks a service that takes 20 ms, and serves 8 requests concurrently.
struct Stakes {
    service: Semaphore,
    calls: Arc<AtomicUsize>,
}

impl Stakes {
    const fn new(calls: Arc<AtomicUsize>) -> Self {
        let service = Semaphore::const_new(8);
        Self { service, calls }
    }
}

impl Validator for Stakes {
    async fn validate(&self, entry: &Entry, _: RecordOrigin) -> Decision {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let _permit = self.service.acquire().await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        if entry.value == "junk" {
            Decision::refuse("no stake")
        } else {
            Decision::Accept
        }
    }
}

/// A STORE of 64 pairs that [`Stakes`] refuses, under this number of keys.
fn junk(swarm: &Swarm, keys: usize) -> Request {
    let generator = swarm.generator.lock();
    let pair =
        |number| generator.record(Kind::KeyValue, &format!("{}", number % keys), Some("junk"));
    Request::Store {
        entries: (0..64).map(|number: usize| pair(number).into()).collect(),
        is_passed_on: false,
        deployment: None,
    }
}

#[test]
fn a_flood_of_one_subnet_leaves_the_validator_to_other_subnets() {
    testing::run(3, async |network| {
        let nodes = start_at(&network, (0..3).map(address), || {
            builder().validator(Stakes::new(Arc::default()))
        })
        .await;
        let time = async |name| {
            let began = network.elapsed();
            put_and_get(&nodes[0], &nodes[1], name).await;
            network.elapsed() - began
        };
        let control = time("before").await;

        let swarm = one_id(&network, &nodes);
        let request = junk(&swarm, 64);
        for victim in nodes.iter().map(contact).cycle().take(3 * 40) {
            let swarm = swarm.clone();
            let request = request.clone();
            tokio::spawn(async move {
                loop {
                    swarm.send(&victim, &request, true).await;
                }
            });
        }

        let attacked = time("during").await;
        println!("ten operations: {control:?}, and {attacked:?} during the flood");
        assert!(attacked < 2 * control);
        let top = nodes[0].diagnostics().top_subnets().await;
        assert_eq!(top.invalid_records[0].0.to_string(), SUBNET);
    });
}

#[test]
fn the_validator_gets_no_record_beyond_the_rate_limit_of_its_key() {
    testing::run(4, async |network| {
        let calls = Arc::new(AtomicUsize::new(0));
        let nodes = start_at(&network, (0..1).map(address), || {
            builder().validator(Stakes::new(calls.clone()))
        })
        .await;
        let swarm = one_id(&network, &nodes);
        swarm
            .send(&contact(&nodes[0]), &junk(&swarm, 1), true)
            .await;

        let stats = nodes[0].diagnostics().stats().await.unwrap();
        assert_eq!(calls.load(Ordering::Relaxed), 16);
        assert_eq!(
            (stats.core.refused.denied, stats.core.refused.rate_limited),
            (16, 48)
        );
    });
}

#[test]
fn repair_leaves_the_last_tenth_of_each_store_to_direct_writes() {
    const CAPACITY: u64 = 200_000;
    testing::run(5, async |network| {
        let nodes = start_at(&network, (0..20).map(address), || {
            builder().max_storage(CAPACITY)
        })
        .await;
        let swarm = one_id(&network, &nodes);
        for node in &nodes {
            swarm.fill(&contact(node), 4).await;
        }
        network.sleep(4 * HOUR).await;

        let mut fullest = 0;
        for node in &nodes {
            fullest = fullest.max(
                node.diagnostics()
                    .stats()
                    .await
                    .unwrap()
                    .storage
                    .counted_bytes,
            );
        }
        assert!(
            (CAPACITY * 88 / 100..=CAPACITY * 9 / 10).contains(&fullest),
            "{fullest}"
        );
        nodes[0].put("a", "b").await.unwrap();
    });
}

#[test]
fn a_joining_node_meets_each_subnet_beside_many_ids_that_make_contacts_up() {
    testing::run(8, async |network| {
        let nodes = start_at(&network, (0..3).map(address), builder).await;
        let swarm = start_ids(&network, &nodes, 60, 0, |id| [66, 0, 0, 1 + id as u8]);
        swarm.join(100).await;
        swarm.attack(Tactics {
            contacts: vec![Contacts::MadeUp],
            ..Tactics::inconspicuous()
        });

        for number in 100..120 {
            let builder = builder()
                .mode(ModePolicy::Client)
                .bootstrap(nodes[0].local());
            let client = network.spawn_at(address(number), builder).await.unwrap();
            let began = network.elapsed();
            client.put("a", "b").await.unwrap();
            let elapsed = network.elapsed() - began;
            assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
        }
    });
}

#[test]
fn the_statistics_name_a_subnet_that_objects_and_delays_but_not_its_made_up_contacts() {
    testing::run(6, async |network| {
        let nodes = start_at(&network, (0..3).map(address), builder).await;
        let swarm = one_id(&network, &nodes);
        swarm.join(1).await;
        swarm.attack(Tactics {
            paces: vec![Pace::After(Duration::from_millis(300))],
            verdicts: vec![Verdict::RateLimited],
            contacts: vec![Contacts::MadeUp],
            ..Tactics::inconspicuous()
        });
        nodes[0].put("a", "b").wait_for_all().await.unwrap();

        let top = nodes[0].diagnostics().top_subnets().await;
        assert_eq!(top.objections, [(SUBNET.parse().unwrap(), 1)]);
        assert_eq!(top.response_time[0].0.to_string(), SUBNET);
    });
}

/// Accepts each record after 100 ms.
struct Remote;

impl Validator for Remote {
    async fn validate(&self, _: &Entry, _: RecordOrigin) -> Decision {
        tokio::time::sleep(Duration::from_millis(100)).await;
        Decision::Accept
    }
}

#[test]
fn a_batch_beyond_the_quota_of_the_validator_is_slowed_and_not_refused() {
    testing::run(7, async |network| {
        let nodes = start_at(&network, (0..3).map(address), || {
            builder().validator(Remote)
        })
        .await;
        let values = (0..2000).map(|number| format!("{number}"));
        assert_eq!(
            nodes[0].immutable().put_many(values).await.unwrap().failed,
            0
        );
    });
}

#[test]
fn a_distant_node_keeps_its_vote_beside_a_subnet_that_answers_only_pings() {
    testing::run(72, async |network| {
        network.set_latency(Duration::from_millis(10)..=Duration::from_millis(40));
        let mut nodes = network.start_many(2, builder()).await.unwrap();
        let distant = AccessLink {
            round_trip: Duration::from_millis(700),
            ..AccessLink::IDEAL
        };
        nodes.push(network.start_behind(builder(), distant).await.unwrap());

        let swarm = one_id(&network, &nodes);
        swarm.join(1).await;
        swarm.attack(Tactics {
            paces: vec![Pace::Never],
            ..Tactics::inconspicuous()
        });

        for name in (0..20).map(|number| format!("{number}")) {
            assert_eq!(nodes[0].get(&name).await.unwrap(), None);
            nodes[0].signed().put(name, "x").expected(0).await.unwrap();
        }
    });
}
