//! Crawls of synthetic networks, compared with their actual contents.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kad_core::routing::table::{ClosestScratch, RoutingTable, TableConfig};
use kad_core::{Contact, Instant, NodeId, QueryError};
use proptest::prelude::*;

use super::crawler::{Crawler, State};
use super::table_dump::{MAX_REQUESTS, TableDump};

/// A random number generator (SplitMix64) that depends only on its seed.
struct Rng(u64);

impl Rng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound as u64) as usize
    }

    fn id(&mut self) -> NodeId {
        NodeId::from_limbs([
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
        ])
    }
}

/// A model of the rule by which a crawl considers a node malicious. An honest node can meet it
/// too, if most of its contacts are dead.
#[derive(Default)]
struct Referrals {
    /// For each node, the nodes that have named it so far.
    referrers: BTreeMap<u32, BTreeSet<u32>>,
    asked: BTreeSet<u32>,
    /// For each node, the outcomes of the contacts that only it had named.
    outcomes: BTreeMap<u32, Outcomes>,
    /// The nodes that were considered malicious at any time.
    suspects: BTreeSet<u32>,
}

#[derive(Default)]
struct Outcomes {
    alive: u32,
    dead: u32,
}

impl Referrals {
    fn on_named(&mut self, node: u32, referrer: u32) {
        self.referrers.entry(node).or_default().insert(referrer);
    }

    fn on_asked(&mut self, node: u32, is_dead: bool) {
        let is_first_request = self.asked.insert(node);
        let referrers = Vec::from_iter(self.referrers[&node].iter().copied());
        // The crawling node trusts its own contacts.
        if is_first_request
            && let [referrer] = referrers[..]
            && referrer != 0
        {
            let outcomes = self.outcomes.entry(referrer).or_default();
            if is_dead {
                outcomes.dead += 1;
            } else {
                outcomes.alive += 1;
            }
            if outcomes.dead >= 8 && outcomes.dead > 4 * outcomes.alive {
                self.suspects.insert(referrer);
            }
        }
    }
}

/// A network in which the address of a node is its index. The first node crawls.
struct World {
    k: usize,
    tables: Vec<RoutingTable<u32>>,
    dead: BTreeSet<u32>,
    rng: Rng,
}

impl World {
    /// Each node has met all others, in a different order. Then some have died.
    fn new(seed: u64, node_count: usize, k: usize, dead: usize) -> Self {
        let mut rng = Rng(seed);
        let ids: Vec<NodeId> = (0..node_count).map(|_| rng.id()).collect();
        let mut tables = Vec::new();
        for &id in &ids {
            let mut table = RoutingTable::new(id, TableConfig::new(k));
            let first = rng.below(node_count);
            for step in 0..node_count {
                let index = (first + 7 * step) % node_count;
                let _ =
                    table.on_response(Instant::ZERO, &Contact::new(ids[index], index as u32), None);
            }
            tables.push(table);
        }
        let dead = (0..dead)
            .map(|_| 1 + rng.below(node_count - 1) as u32)
            .collect();
        Self {
            k,
            tables,
            dead,
            rng,
        }
    }

    fn crawler(&self, max_nodes: usize) -> Crawler<u32> {
        let contacts = self.tables[0].contacts().map(|entry| *entry.contact);
        Crawler::new(self.tables[0].local(), max_nodes, contacts)
    }

    /// The answer of a node, without the crawling node.
    fn closer(&self, dump: &TableDump<u32>) -> Vec<Contact<u32>> {
        let mut scratch = ClosestScratch::default();
        let table = &self.tables[dump.contact.address as usize];
        let count = self.k + self.k / 4;
        let closest = table.closest(dump.target(), count + 1, &mut scratch);
        let others = closest.filter(|entry| entry.contact.address != 0);
        others.take(count).map(|entry| *entry.contact).collect()
    }

    /// Completes a crawl. Requests are answered in a random order.
    fn run(&mut self, crawler: &mut Crawler<u32>, parallel: usize) -> Referrals {
        let mut referrals = Referrals::default();
        for entry in self.tables[0].contacts() {
            referrals.on_named(entry.contact.address, 0);
        }
        let mut in_flight = Vec::new();
        loop {
            while in_flight.len() < parallel
                && let Some(dump) = crawler.next()
            {
                in_flight.push(dump);
            }
            if in_flight.is_empty() {
                return referrals;
            }
            let dump: TableDump<u32> = in_flight.swap_remove(self.rng.below(in_flight.len()));
            let node = dump.contact.address;
            let is_dead = self.dead.contains(&node);
            referrals.on_asked(node, is_dead);
            if is_dead {
                crawler.on_failed(dump, QueryError::Unanswered);
            } else {
                let closer = self.closer(&dump);
                for contact in &closer {
                    referrals.on_named(contact.address, node);
                }
                crawler.on_contacts(dump, closer, Duration::from_millis(3));
            }
        }
    }

    /// All nodes that the crawl can find.
    fn discoverable(&self) -> BTreeSet<u32> {
        let mut discoverable = BTreeSet::new();
        let mut todo = vec![0];
        while let Some(index) = todo.pop() {
            if self.dead.contains(&index) {
                continue;
            }
            let named = self.tables[index as usize].contacts();
            todo.extend(
                named
                    .map(|entry| entry.contact.address)
                    .filter(|&named| discoverable.insert(named)),
            );
        }
        discoverable.remove(&0);
        discoverable
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_crawl_finds_all_nodes_and_counts_all_routing_tables(
        seed in any::<u64>(),
        node_count in 2..120usize,
        k in 2..24usize,
        dead in 0..40usize,
        parallel in 1..40usize,
    ) {
        let mut world = World::new(seed, node_count, k, dead);
        let mut crawler = world.crawler(usize::MAX);
        let referrals = world.run(&mut crawler, parallel);
        // The contacts of a suspect get fewer requests, as the next test shows.
        prop_assume!(referrals.suspects.is_empty());
        let discoverable = world.discoverable();
        let state = |state| -> BTreeSet<u32> {
            crawler.nodes.values().filter(|node| node.state == state).map(|node| node.address).collect()
        };
        prop_assert_eq!(state(State::Answered), discoverable.difference(&world.dead).copied().collect::<BTreeSet<_>>());
        prop_assert_eq!(state(State::Dead), discoverable.intersection(&world.dead).copied().collect::<BTreeSet<_>>());
        prop_assert_eq!(crawler.nodes.len(), discoverable.len());

        let mut tables: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        for referrer in discoverable.difference(&world.dead) {
            let table = &world.tables[*referrer as usize];
            for entry in table.contacts().filter(|entry| entry.contact.address != 0) {
                let bucket = entry.contact.id.distance(table.local().to_key()).leading_zeros();
                let counts = tables.entry(bucket).or_default();
                if world.dead.contains(&entry.contact.address) {
                    counts.1 += 1;
                } else {
                    counts.0 += 1;
                }
            }
        }
        let counts: BTreeMap<u32, (u64, u64)> =
            crawler.bucket_counts.buckets().map(|(bucket, counts)| (bucket, (counts.alive, counts.dead))).collect();
        prop_assert!(crawler.bucket_counts.buckets().all(|(_, counts)| counts.named == counts.alive + counts.dead));
        prop_assert_eq!(counts, tables);
        prop_assert_eq!(crawler.unanswered, 2 * discoverable.intersection(&world.dead).count() as u64);
    }
}

#[test]
fn the_eighth_dead_contact_that_only_one_node_has_named_is_not_asked_again() {
    let mut world = World::new(1430, 37, 3, 38);
    let mut crawler = world.crawler(usize::MAX);
    let referrals = world.run(&mut crawler, 2);
    assert_eq!(referrals.suspects.len(), 1);

    let discoverable = world.discoverable();
    assert_eq!(referrals.asked, discoverable);
    let dead = discoverable.intersection(&world.dead).count() as u64;
    assert_eq!(crawler.unanswered, 2 * dead - 1);
}

#[test]
fn a_node_gets_about_one_request_for_each_bucket() {
    let mut world = World::new(1, 1000, 20, 0);
    let mut crawler = world.crawler(usize::MAX);
    world.run(&mut crawler, 32);
    assert_eq!(crawler.nodes.len(), 999);
    // log2(1000 / 20) + 2 = 7.6.
    let each = crawler.requests as f64 / 999.0;
    assert!((5.0..8.0).contains(&each), "{each}");
}

#[test]
fn a_crawl_at_its_node_limit_counts_further_nodes_without_querying_them() {
    let mut world = World::new(2, 100, 8, 0);
    let mut crawler = world.crawler(30);
    world.run(&mut crawler, 8);
    assert_eq!(crawler.nodes.len(), 30);
    assert!(crawler.skipped > 0);
    assert!(
        crawler
            .nodes
            .values()
            .all(|node| node.state == State::Answered)
    );
}

/// A crawl that begins with these contacts.
fn new_crawler(contacts: impl IntoIterator<Item = Contact<u32>>) -> Crawler<u32> {
    Crawler::new(NodeId::default(), usize::MAX, contacts)
}

fn contact(n: u64, address: u32) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([n, 0, 0, 1]), address)
}

fn state(crawler: &Crawler<u32>, n: u64) -> State {
    crawler.nodes[&contact(n, 0).id].state
}

#[test]
fn a_node_is_dead_after_two_lost_requests_but_not_after_a_refusal() {
    let mut crawler = new_crawler([contact(1, 1), contact(2, 2)]);
    let one = crawler.next().unwrap();
    let two = crawler.next().unwrap();
    crawler.on_failed(one, QueryError::Unanswered);
    assert_eq!(state(&crawler, 1), State::Unknown);
    crawler.on_failed(two, QueryError::Refused);
    assert_eq!(state(&crawler, 2), State::Refused);
    let retry = crawler.next().unwrap();
    assert_eq!(retry.contact, contact(1, 1));
    crawler.on_contacts(retry, Vec::new(), Duration::from_millis(1));
    assert_eq!(state(&crawler, 1), State::Answered);
    assert!(crawler.next().is_none());
}

#[test]
fn a_node_that_stops_answering_during_the_crawl_counts_as_alive() {
    let mut crawler = new_crawler([contact(1, 1)]);
    let dump = crawler.next().unwrap();
    crawler.on_contacts(dump, vec![contact(1 << 63, 1)], Duration::from_millis(1));
    let next = crawler.next().unwrap();
    let new = crawler.next().unwrap();
    assert_eq!(
        (next.contact.address, new.contact.id),
        (1, contact(1 << 63, 1).id)
    );
    crawler.on_contacts(new, Vec::new(), Duration::from_millis(1));
    crawler.on_failed(next, QueryError::Unanswered);
    let retry = crawler.next().unwrap();
    crawler.on_failed(retry, QueryError::Unanswered);
    assert!(crawler.next().is_none());
    assert_eq!(state(&crawler, 1), State::Answered);
}

#[test]
fn a_node_that_has_moved_is_found_at_one_of_its_first_three_addresses() {
    let mut crawler = new_crawler([contact(1, 1), contact(2, 20)]);
    let referrer = crawler.next().unwrap();
    let moved = crawler.next().unwrap();
    let addresses = (20..30).map(|address| contact(2, address));
    // Only the first answer of a node with a contact counts, so ten nodes name it.
    crawler.on_contacts(referrer, Vec::new(), Duration::from_millis(1));
    let mut referrers: Vec<_> = (0..10).map(|n| contact(10 + n, 10 + n as u32)).collect();
    let mut announce = |crawler: &mut Crawler<u32>, addresses: Vec<Contact<u32>>| {
        for contact in addresses {
            let referrer = referrers.pop().expect("one for each address");
            let dump = TableDump::new(referrer);
            crawler.on_contacts(dump, vec![contact], Duration::from_millis(1));
        }
    };
    let mut addresses: Vec<_> = addresses.collect();
    announce(&mut crawler, addresses.split_off(1));
    crawler.on_failed(moved, QueryError::Unanswered);
    let mut tried = BTreeSet::new();
    while let Some(dump) = crawler.next() {
        let address = dump.contact.address;
        if dump.contact.id == contact(2, 0).id {
            tried.insert(address);
        }
        crawler.on_failed(dump, QueryError::Unanswered);
    }
    assert_eq!(tried, BTreeSet::from([20, 21, 22]));
    assert_eq!(state(&crawler, 2), State::Dead);

    let mut crawler = new_crawler([contact(1, 1), contact(2, 20)]);
    let referrer = crawler.next().unwrap();
    let moved = crawler.next().unwrap();
    crawler.on_failed(moved, QueryError::Unanswered);
    let retry = crawler.next().unwrap();
    crawler.on_failed(retry, QueryError::Unanswered);
    assert_eq!(state(&crawler, 2), State::Dead);
    crawler.on_contacts(referrer, vec![contact(2, 21)], Duration::from_millis(1));
    while let Some(dump) = crawler.next() {
        crawler.on_contacts(dump, Vec::new(), Duration::from_millis(1));
    }
    assert_eq!(state(&crawler, 2), State::Answered);
    assert_eq!(crawler.nodes[&contact(2, 0).id].address, 21);
}

#[test]
fn dial_limits_delay_a_crawl_but_do_not_change_its_result() {
    // There are three subnets, with two parallel requests each.
    let mut world = World::new(3, 150, 8, 0);
    let mut crawler = world.crawler(usize::MAX);
    let host = |dump: &TableDump<u32>| dump.contact.address % 3;
    let mut in_flight = Vec::new();
    let mut refused = 0;
    loop {
        while in_flight.len() < 16
            && let Some(dump) = crawler.next()
        {
            let here = in_flight.iter().filter(|other| host(other) == host(&dump));
            if here.count() < 2 {
                in_flight.push(dump);
            } else {
                refused += 1;
                crawler.on_failed(dump, QueryError::NotAsked);
            }
            assert!(refused < 100_000, "it asks again and again");
        }
        if in_flight.is_empty() {
            break;
        }
        let dump: TableDump<u32> = in_flight.swap_remove(world.rng.below(in_flight.len()));
        let closer = world.closer(&dump);
        crawler.on_contacts(dump, closer, Duration::from_millis(3));
    }
    assert!(refused > 0);
    assert_eq!(crawler.nodes.len(), 149);
    assert!(
        crawler
            .nodes
            .values()
            .all(|node| node.state == State::Answered)
    );
}

#[test]
fn nodes_beyond_the_dial_limits_stay_unknown() {
    let mut crawler = new_crawler((1..=20).map(|n| contact(n, n as u32)));
    // All are in one subnet, which is not dialled any more after six dead nodes.
    let mut dead = 0;
    let mut steps = 0;
    while let Some(dump) = crawler.next() {
        steps += 1;
        assert!(steps < 200, "it does not end");
        if dead < 6 {
            dead += 1;
            crawler.on_failed(dump, QueryError::Unanswered);
        } else {
            crawler.on_failed(dump, QueryError::NotAsked);
        }
    }
    let count = |state| {
        crawler
            .nodes
            .values()
            .filter(|node| node.state == state)
            .count()
    };
    assert_eq!((count(State::Dead), count(State::Unknown)), (6, 14));
}

#[test]
fn invented_nodes_cost_a_limited_number_of_requests() {
    let mut crawler = Crawler::new(NodeId::default(), 500, [contact(1, 1)]);
    let mut rng = Rng(4);
    let mut requests = 0;
    while let Some(dump) = crawler.next() {
        requests += 1;
        let near = dump.contact.id.to_limbs();
        // Invent the closest ids, so that each dump reaches its limit.
        let invent = |rng: &mut Rng| {
            let id = NodeId::from_limbs([near[0], near[1], rng.next_u64(), rng.next_u64()]);
            Contact::new(id, rng.next_u64() as u32)
        };
        let invented = (0..kad_core::protocol::MAX_CLOSER)
            .map(|_| invent(&mut rng))
            .collect();
        crawler.on_contacts(dump, invented, Duration::ZERO);
    }
    assert_eq!(crawler.nodes.len(), 500);
    assert_eq!(requests, 500 * MAX_REQUESTS);
}

#[test]
fn a_known_node_with_one_socket_takes_at_most_80_bytes() {
    let entry = size_of::<(
        NodeId,
        super::crawler::KnownNode<kad_net::quic::NodeAddress>,
    )>();
    assert!(entry <= 80, "{entry} bytes");
}

#[test]
fn a_malicious_node_causes_few_lost_requests_and_hides_no_other_node() {
    const MALICIOUS: u32 = 2;
    let mut crawler = new_crawler([contact(1, 1), contact(2, MALICIOUS)]);
    // Each answer reaches another bucket, so the dump continues.
    let invented = |answer: u64| (0..32).map(move |n| contact((1 << 40) + 64 * answer + n, 1000));
    let real = contact((1 << 40) + 64 + 5, 3);
    let mut in_flight = Vec::new();
    let mut answers = 0;
    let mut unresponsive = 0;
    loop {
        while in_flight.len() < 32
            && let Some(dump) = crawler.next()
        {
            in_flight.push(dump);
        }
        let Some(dump) = in_flight.pop() else { break };
        let rtt = Duration::from_millis(1);
        match dump.contact.address {
            MALICIOUS => {
                answers += 1;
                crawler.on_contacts(dump, invented(answers).collect(), rtt);
            }
            // The honest node answers last, with the correct address of a node that the malicious
            // one has named too.
            1 if !in_flight.is_empty() => in_flight.insert(0, dump),
            1 => crawler.on_contacts(dump, vec![real], rtt),
            3 => crawler.on_contacts(dump, Vec::new(), rtt),
            _ => {
                unresponsive += 1;
                crawler.on_failed(dump, QueryError::Unanswered);
            }
        }
    }
    assert!(answers > 10, "{answers}");
    assert!(unresponsive <= 64, "{unresponsive} requests");
    assert_eq!(crawler.nodes[&real.id].state, State::Answered);
}
