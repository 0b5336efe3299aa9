//! Crawls of synthetic networks, compared with their actual contents.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kad_core::table::{ClosestScratch, RoutingTable, TableConfig};
use kad_core::{Contact, Instant, NodeId, QueryError};
use proptest::prelude::*;

use super::crawler::{Crawler, State};
use super::table_dump::{MAX_QUESTIONS, TableDump};

/// A random number generator (SplitMix64) that depends only on its seed.
struct Dice(u64);

impl Dice {
    fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.roll() % bound as u64) as usize
    }

    fn id(&mut self) -> NodeId {
        NodeId::from_limbs([self.roll(), self.roll(), self.roll(), self.roll()])
    }
}

/// A network in which the address of a node is its index. The first node crawls.
struct World {
    k: usize,
    tables: Vec<RoutingTable<u32>>,
    dead: BTreeSet<u32>,
    dice: Dice,
}

impl World {
    /// Each node has met all others, in a different order. Then some have died.
    fn new(seed: u64, members: usize, k: usize, dead: usize) -> Self {
        let mut dice = Dice(seed);
        let ids: Vec<NodeId> = (0..members).map(|_| dice.id()).collect();
        let mut tables = Vec::new();
        for &id in &ids {
            let mut table = RoutingTable::new(id, TableConfig::new(k, 0));
            let first = dice.below(members);
            for step in 0..members {
                let place = (first + 7 * step) % members;
                let _ = table.answered(Instant::ZERO, &Contact::new(ids[place], place as u32), None);
            }
            tables.push(table);
        }
        let dead = (0..dead).map(|_| 1 + dice.below(members - 1) as u32).collect();
        Self {
            k,
            tables,
            dead,
            dice,
        }
    }

    fn walk(&self, max_nodes: usize) -> Crawler<u32> {
        let contacts = self.tables[0].contacts().map(|entry| *entry.contact);
        Crawler::new(self.tables[0].local(), max_nodes, contacts)
    }

    /// The answer of a node, without the crawling node.
    fn closer(&self, question: &TableDump<u32>) -> Vec<Contact<u32>> {
        let mut scratch = ClosestScratch::default();
        let table = &self.tables[question.contact.address as usize];
        let closest = table.closest(question.target(), self.k + 1, &mut scratch);
        let others = closest.filter(|entry| entry.contact.address != 0);
        others.take(self.k).map(|entry| *entry.contact).collect()
    }

    /// Completes a crawl. Requests are answered in a random order.
    fn run(&mut self, walk: &mut Crawler<u32>, parallel: usize) {
        let mut flying = Vec::new();
        loop {
            while flying.len() < parallel
                && let Some(question) = walk.next()
            {
                flying.push(question);
            }
            if flying.is_empty() {
                return;
            }
            let question: TableDump<u32> = flying.swap_remove(self.dice.below(flying.len()));
            match self.dead.contains(&question.contact.address) {
                true => walk.on_failed(question, QueryError::Unanswered),
                false => {
                    let closer = self.closer(&question);
                    walk.on_contacts(question, closer, Duration::from_millis(3));
                }
            }
        }
    }

    /// All nodes that the crawl can find.
    fn heard(&self) -> BTreeSet<u32> {
        let mut heard = BTreeSet::new();
        let mut todo = vec![0];
        while let Some(place) = todo.pop() {
            if self.dead.contains(&place) {
                continue;
            }
            let named = self.tables[place as usize].contacts();
            todo.extend(
                named
                    .map(|entry| entry.contact.address)
                    .filter(|&named| heard.insert(named)),
            );
        }
        heard.remove(&0);
        heard
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_crawl_finds_all_nodes_and_counts_all_routing_tables(
        seed in any::<u64>(),
        members in 2..120usize,
        k in 2..24usize,
        dead in 0..40usize,
        parallel in 1..40usize,
    ) {
        let mut world = World::new(seed, members, k, dead);
        let mut walk = world.walk(usize::MAX);
        world.run(&mut walk, parallel);
        let heard = world.heard();
        let state = |state| -> BTreeSet<u32> {
            walk.nodes.values().filter(|node| node.state == state).map(|node| node.address).collect()
        };
        prop_assert_eq!(state(State::Answered), heard.difference(&world.dead).copied().collect::<BTreeSet<_>>());
        prop_assert_eq!(state(State::Dead), heard.intersection(&world.dead).copied().collect::<BTreeSet<_>>());
        prop_assert_eq!(walk.nodes.len(), heard.len());

        let mut tables: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        for notifier in heard.difference(&world.dead) {
            let table = &world.tables[*notifier as usize];
            for entry in table.contacts().filter(|entry| entry.contact.address != 0) {
                let bucket = entry.contact.id.distance(table.local().to_key()).leading_zeros();
                let counted = tables.entry(bucket).or_default();
                match world.dead.contains(&entry.contact.address) {
                    true => counted.1 += 1,
                    false => counted.0 += 1,
                }
            }
        }
        let counted: BTreeMap<u32, (u64, u64)> =
            walk.tally.buckets().map(|(bucket, counted)| (bucket, (counted.alive, counted.dead))).collect();
        prop_assert!(walk.tally.buckets().all(|(_, counted)| counted.named == counted.alive + counted.dead));
        prop_assert_eq!(counted, tables);
        prop_assert_eq!(walk.unanswered, 2 * heard.intersection(&world.dead).count() as u64);
    }
}

#[test]
fn a_node_gets_about_one_request_for_each_bucket() {
    let mut world = World::new(1, 1000, 20, 0);
    let mut walk = world.walk(usize::MAX);
    world.run(&mut walk, 32);
    assert_eq!(walk.nodes.len(), 999);
    // log2(1000 / 20) + 2 = 7.6.
    let each = walk.requests as f64 / 999.0;
    assert!((5.0..8.0).contains(&each), "{each}");
}

#[test]
fn a_full_crawl_only_counts_further_nodes() {
    let mut world = World::new(2, 100, 8, 0);
    let mut walk = world.walk(30);
    world.run(&mut walk, 8);
    assert_eq!(walk.nodes.len(), 30);
    assert!(walk.left_out > 0);
    assert!(walk.nodes.values().all(|node| node.state == State::Answered));
}

/// A crawl that begins with these contacts.
fn walker(contacts: impl IntoIterator<Item = Contact<u32>>) -> Crawler<u32> {
    Crawler::new(NodeId::default(), usize::MAX, contacts)
}

fn contact(n: u64, address: u32) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([n, 0, 0, 1]), address)
}

fn state(walk: &Crawler<u32>, n: u64) -> State {
    walk.nodes[&contact(n, 0).id].state
}

#[test]
fn a_node_is_dead_after_two_lost_requests_but_not_after_a_refusal() {
    let mut walk = walker([contact(1, 1), contact(2, 2)]);
    let (one, two) = (walk.next().unwrap(), walk.next().unwrap());
    walk.on_failed(one, QueryError::Unanswered);
    assert_eq!(state(&walk, 1), State::Unknown);
    walk.on_failed(two, QueryError::Refused);
    assert_eq!(state(&walk, 2), State::Refused);
    let again = walk.next().unwrap();
    assert_eq!(again.contact, contact(1, 1));
    walk.on_contacts(again, Vec::new(), Duration::from_millis(1));
    assert_eq!(state(&walk, 1), State::Answered);
    assert!(walk.next().is_none());
}

#[test]
fn a_node_that_stops_answering_during_the_crawl_counts_as_alive() {
    let mut walk = walker([contact(1, 1)]);
    let question = walk.next().unwrap();
    walk.on_contacts(question, vec![contact(1 << 63, 1)], Duration::from_millis(1));
    let (next, new) = (walk.next().unwrap(), walk.next().unwrap());
    assert_eq!(
        (next.contact.address, new.contact.id),
        (1, contact(1 << 63, 1).id)
    );
    walk.on_contacts(new, Vec::new(), Duration::from_millis(1));
    walk.on_failed(next, QueryError::Unanswered);
    let again = walk.next().unwrap();
    walk.on_failed(again, QueryError::Unanswered);
    assert!(walk.next().is_none());
    assert_eq!(state(&walk, 1), State::Answered);
}

#[test]
fn a_node_that_has_moved_is_found_at_one_of_its_first_three_addresses() {
    let mut walk = walker([contact(1, 1), contact(2, 20)]);
    let (notifier, moved) = (walk.next().unwrap(), walk.next().unwrap());
    let places = (20..30).map(|place| contact(2, place));
    // Only the first answer of a node with a contact counts, so ten nodes name it.
    walk.on_contacts(notifier, Vec::new(), Duration::from_millis(1));
    let mut tellers: Vec<_> = (0..10).map(|n| contact(10 + n, 10 + n as u32)).collect();
    let mut tell = |walk: &mut Crawler<u32>, places: Vec<Contact<u32>>| {
        for place in places {
            let notifier = tellers.pop().expect("one for each address");
            let question = TableDump::new(notifier);
            walk.on_contacts(question, vec![place], Duration::from_millis(1));
        }
    };
    let mut places: Vec<_> = places.collect();
    tell(&mut walk, places.split_off(1));
    walk.on_failed(moved, QueryError::Unanswered);
    let mut tried = BTreeSet::new();
    while let Some(question) = walk.next() {
        let address = question.contact.address;
        if question.contact.id == contact(2, 0).id {
            tried.insert(address);
        }
        walk.on_failed(question, QueryError::Unanswered);
    }
    assert_eq!(tried, BTreeSet::from([20, 21, 22]));
    assert_eq!(state(&walk, 2), State::Dead);

    let mut walk = walker([contact(1, 1), contact(2, 20)]);
    let (notifier, moved) = (walk.next().unwrap(), walk.next().unwrap());
    walk.on_failed(moved, QueryError::Unanswered);
    let again = walk.next().unwrap();
    walk.on_failed(again, QueryError::Unanswered);
    assert_eq!(state(&walk, 2), State::Dead);
    walk.on_contacts(notifier, vec![contact(2, 21)], Duration::from_millis(1));
    while let Some(question) = walk.next() {
        walk.on_contacts(question, Vec::new(), Duration::from_millis(1));
    }
    assert_eq!(state(&walk, 2), State::Answered);
    assert_eq!(walk.nodes[&contact(2, 0).id].address, 21);
}

#[test]
fn dial_limits_delay_a_crawl_but_do_not_change_its_result() {
    // There are three address groups, with two parallel requests each.
    let mut world = World::new(3, 150, 8, 0);
    let mut walk = world.walk(usize::MAX);
    let host = |question: &TableDump<u32>| question.contact.address % 3;
    let (mut flying, mut refused) = (Vec::new(), 0);
    loop {
        while flying.len() < 16
            && let Some(question) = walk.next()
        {
            let here = flying.iter().filter(|other| host(other) == host(&question));
            if here.count() < 2 {
                flying.push(question);
            } else {
                refused += 1;
                walk.on_failed(question, QueryError::NotAsked);
            }
            assert!(refused < 100_000, "it asks again and again");
        }
        if flying.is_empty() {
            break;
        }
        let question: TableDump<u32> = flying.swap_remove(world.dice.below(flying.len()));
        let closer = world.closer(&question);
        walk.on_contacts(question, closer, Duration::from_millis(3));
    }
    assert!(refused > 0);
    assert_eq!(walk.nodes.len(), 149);
    assert!(walk.nodes.values().all(|node| node.state == State::Answered));
}

#[test]
fn nodes_beyond_the_dial_limits_stay_unknown() {
    let mut walk = walker((1..=20).map(|n| contact(n, n as u32)));
    // All are in one address group, which is not dialled any more after six dead nodes.
    let (mut dead, mut steps) = (0, 0);
    while let Some(question) = walk.next() {
        steps += 1;
        assert!(steps < 200, "it does not end");
        if dead < 6 {
            dead += 1;
            walk.on_failed(question, QueryError::Unanswered);
        } else {
            walk.on_failed(question, QueryError::NotAsked);
        }
    }
    let count = |state| walk.nodes.values().filter(|node| node.state == state).count();
    assert_eq!((count(State::Dead), count(State::Unknown)), (6, 14));
}

#[test]
fn invented_nodes_cost_a_limited_number_of_requests() {
    let mut walk = Crawler::new(NodeId::default(), 500, [contact(1, 1)]);
    let mut dice = Dice(4);
    let mut questions = 0;
    while let Some(question) = walk.next() {
        questions += 1;
        let near = question.contact.id.to_limbs();
        // Invent the nearest ids, so that each dump reaches its limit.
        let lie = |dice: &mut Dice| {
            let id = NodeId::from_limbs([near[0], near[1], dice.roll(), dice.roll()]);
            Contact::new(id, dice.roll() as u32)
        };
        let lies = (0..kad_core::MAX_CLOSER).map(|_| lie(&mut dice)).collect();
        walk.on_contacts(question, lies, Duration::ZERO);
    }
    assert_eq!(walk.nodes.len(), 500);
    assert_eq!(questions, 500 * MAX_QUESTIONS);
}

#[test]
fn a_known_node_takes_at_most_64_bytes() {
    let entry = size_of::<(NodeId, super::crawler::Heard<kad_net::quic::QuicAddress>)>();
    assert!(entry <= 64, "{entry} bytes");
}

#[test]
fn a_malicious_node_causes_few_lost_requests_and_hides_no_other_node() {
    const LIAR: u32 = 2;
    let mut walk = walker([contact(1, 1), contact(2, LIAR)]);
    // Each answer reaches another bucket, so the dump continues.
    let made_up = |answer: u64| (0..32).map(move |n| contact((1 << 40) + 64 * answer + n, 1000));
    let real = contact((1 << 40) + 64 + 5, 3);
    let (mut flying, mut answers, mut silent) = (Vec::new(), 0, 0);
    loop {
        while flying.len() < 32
            && let Some(question) = walk.next()
        {
            flying.push(question);
        }
        let Some(question) = flying.pop() else { break };
        let took = Duration::from_millis(1);
        match question.contact.address {
            LIAR => {
                answers += 1;
                walk.on_contacts(question, made_up(answers).collect(), took);
            }
            // The honest node answers last, with the correct address of a node that the malicious one has named too.
            1 if !flying.is_empty() => flying.insert(0, question),
            1 => walk.on_contacts(question, vec![real], took),
            3 => walk.on_contacts(question, Vec::new(), took),
            _ => {
                silent += 1;
                walk.on_failed(question, QueryError::Unanswered);
            }
        }
    }
    assert!(answers > 10, "{answers}");
    assert!(silent <= 64, "{silent} requests");
    assert_eq!(walk.nodes[&real.id].state, State::Answered);
}
