//! One test for each rule of the lookup, and lookups in networks with complete tables or malicious
//! nodes.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::net::SocketAddr;

use proptest::prelude::*;

use super::shortlist::MAX_ADDRESSES;
use super::*;
use crate::config::MAX_PATHS;

const LOCAL: NodeId = NodeId::from_limbs([u64::MAX; 4]);
const TARGET: Key = Key::from_limbs([0; 4]);

/// The node at distance n from the target.
fn node(n: u64) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([0, 0, 0, n]), n as u32)
}

fn nodes(range: core::ops::Range<u64>) -> impl Iterator<Item = Contact<u32>> {
    range.map(node)
}

fn lookup(results: usize, seeds: impl Iterator<Item = Contact<u32>>) -> Lookup<u32> {
    Lookup::new(
        LOCAL,
        TARGET,
        LookupConfig::new(results, 3),
        seeds.map(Seed::from),
    )
}

/// All that the lookup wants to ask now, as distances.
fn asked(lookup: &mut Lookup<u32>) -> Vec<u64> {
    let mut asked = Vec::new();
    while let Step::Ask(contact) = lookup.next() {
        asked.push(contact.id.to_limbs()[3]);
    }
    asked
}

fn answer(lookup: &mut Lookup<u32>, from: u64, closer: core::ops::Range<u64>) {
    lookup.on_response(&node(from), nodes(closer));
}

#[test]
fn a_failed_peer_is_asked_again_at_a_new_address_only() {
    let mut lookup = lookup(4, nodes(1..4));
    assert_eq!(asked(&mut lookup), [1, 2, 3]);
    lookup.on_failure(node(1).id);
    answer(&mut lookup, 2, 1..2);
    assert_eq!(lookup.next(), Step::Wait);
    let moved = Contact::new(node(1).id, 1000);
    lookup.on_response(&node(3), [moved].into_iter());
    assert_eq!(lookup.next(), Step::Ask(moved));
}

#[test]
fn no_id_is_asked_at_more_than_three_addresses() {
    // Each host is in a subnet of its own, and so may name one address.
    let peer =
        |id: u64, host: u8| Contact::new(node(id).id, SocketAddr::from(([66, host, 0, 1], 2000)));
    let liars = Vec::from_iter((50..60).map(|host| peer(host.into(), host)));
    let seeds = liars.iter().copied().map(Seed::from);
    let mut lookup = Lookup::new(LOCAL, TARGET, LookupConfig::new(20, 10), seeds);
    while let Step::Ask(_) = lookup.next() {}

    // Each peer returns a different address for node 1, and none of the addresses answers.
    let mut tried = Vec::new();
    for (host, liar) in (100..).zip(&liars) {
        lookup.on_response(liar, [peer(1, host)].into_iter());
        while let Step::Ask(contact) = lookup.next() {
            tried.push(contact);
            lookup.on_failure(contact.id);
        }
    }
    assert_eq!(tried, [peer(1, 100), peer(1, 101), peer(1, 102)]);
}

#[test]
fn wrong_addresses_from_one_host_do_not_displace_the_right_one() {
    // Each host is in a subnet of its own.
    let peer = |id: u16, host: u8| {
        Contact::new(
            node(id.into()).id,
            SocketAddr::from(([66, host, 0, 1], 2000 + id)),
        )
    };
    let liars = [peer(11, 1), peer(12, 1), peer(13, 1)];
    let honest = peer(14, 2);
    let target = peer(1, 3);
    let seeds = liars.into_iter().chain([honest]).map(Seed::from);
    let mut lookup = Lookup::new(LOCAL, TARGET, LookupConfig::new(20, 4), seeds);
    while let Step::Ask(_) = lookup.next() {}
    for (host, liar) in (50..).zip(liars) {
        lookup.on_response(&liar, [peer(1, host)].into_iter());
    }
    lookup.on_response(&honest, [target].into_iter());
    assert_eq!(lookup.next(), Step::Ask(peer(1, 50)));
    lookup.on_failure(target.id);
    assert_eq!(lookup.next(), Step::Ask(target));
}

#[test]
fn a_lookup_with_a_small_k_finds_the_only_live_seed() {
    let mut lookup = lookup(2, nodes(1..65));
    loop {
        let waiting = asked(&mut lookup);
        if waiting.is_empty() {
            break;
        }
        for id in waiting {
            match id {
                64 => answer(&mut lookup, 64, 0..0),
                _ => lookup.on_failure(node(id).id),
            }
        }
    }
    assert_eq!(lookup.results().collect::<Vec<_>>(), [node(64)]);
}

#[test]
fn a_lookup_starts_with_the_alpha_closest_contacts() {
    let mut lookup = lookup(20, nodes(1..30));
    assert_eq!(asked(&mut lookup), [1, 2, 3]);
    assert_eq!(lookup.next(), Step::Wait);
}

#[test]
fn alpha_responses_without_progress_raise_parallelism_to_k() {
    let mut lookup = lookup(8, nodes(1..30));
    assert_eq!(asked(&mut lookup), [1, 2, 3]);
    answer(&mut lookup, 1, 0..0);
    answer(&mut lookup, 2, 0..0);
    assert_eq!(asked(&mut lookup), [4, 5]);
    assert!(!lookup.has_converged());
    answer(&mut lookup, 3, 0..0);
    assert!(lookup.has_converged());
    assert_eq!(asked(&mut lookup), [6, 7, 8]);
}

#[test]
fn progress_lowers_parallelism_to_alpha_again() {
    let mut lookup = lookup(8, nodes(10..30));
    for id in asked(&mut lookup) {
        answer(&mut lookup, id, 0..0);
    }
    assert_eq!(asked(&mut lookup).len(), 5);
    answer(&mut lookup, 13, 1..4);
    assert!(asked(&mut lookup).is_empty());
    assert_eq!(lookup.next(), Step::Wait);
}

#[test]
fn a_slow_request_is_hedged_and_its_response_still_counts() {
    let mut lookup = lookup(3, nodes(1..30));
    assert_eq!(asked(&mut lookup), [1, 2, 3]);
    lookup.on_late(node(2).id);
    lookup.on_late(node(2).id);
    // The slow peer frees its in-flight slot, and another peer is asked in case it is dead.
    assert_eq!(asked(&mut lookup), [4]);
    lookup.on_failure(node(1).id);
    assert_eq!(asked(&mut lookup), [5]);
    for id in [2, 3, 4, 5] {
        answer(&mut lookup, id, 0..0);
    }
    assert_eq!(lookup.next(), Step::Done);
    assert_eq!(
        lookup.results().collect::<Vec<_>>(),
        [node(2), node(3), node(4)]
    );
}

#[test]
fn a_late_peer_counts_among_the_closest_but_not_among_the_closest_in_time() {
    let mut lookup = lookup(3, nodes(1..30));
    assert_eq!(asked(&mut lookup), [1, 2, 3]);
    lookup.on_late(node(2).id);
    let closest = |lookup: &Lookup<u32>, n| {
        let id = node(n).id;
        (
            lookup.is_among_closest(id),
            lookup.is_among_closest_in_time(id),
        )
    };
    assert_eq!(closest(&lookup, 3), (true, true));
    assert_eq!(closest(&lookup, 4), (false, true));
    assert_eq!(closest(&lookup, 5), (false, false));
    lookup.on_abandoned(node(2).id);
    assert_eq!(closest(&lookup, 4), (true, true));
    answer(&mut lookup, 2, 0..0);
    assert_eq!(closest(&lookup, 4), (false, false));
}

#[test]
fn the_fastest_of_the_closest_contacts_are_asked_first() {
    let rtt = |n: u64| Some(Duration::from_millis(if n < 6 { 10 * (10 - n) } else { 1 }));
    let seeds = nodes(1..9).map(|contact| Seed {
        rtt: rtt(contact.id.to_limbs()[3]),
        contact,
    });
    let mut lookup = Lookup::new(LOCAL, TARGET, LookupConfig::new(5, 3), seeds);
    // Of the five closest; 6 to 8 are faster still, but not among the closest.
    assert_eq!(asked(&mut lookup), [5, 4, 3]);
}

#[test]
fn a_closer_contact_is_preferred_unless_its_rtt_outweighs_the_saved_hops() {
    let seed = |n, millis| Seed {
        contact: node(n),
        rtt: Some(Duration::from_millis(millis)),
    };
    let config = LookupConfig {
        median_rtt: Duration::from_millis(100),
        ..LookupConfig::new(4, 1)
    };
    // Ten bits are two hops of 100 ms.
    let mut lookup = Lookup::new(
        LOCAL,
        TARGET,
        config,
        [seed(2, 150), seed(2 << 10, 10)].into_iter(),
    );
    assert_eq!(asked(&mut lookup), [2]);
    let mut lookup = Lookup::new(
        LOCAL,
        TARGET,
        config,
        [seed(2, 250), seed(2 << 10, 10)].into_iter(),
    );
    assert_eq!(asked(&mut lookup), [2 << 10]);
}

#[test]
fn all_contacts_within_the_result_radius_are_asked_concurrently() {
    let radius = Distance::from_limbs([0, 0, 0, 7]);
    let config = LookupConfig {
        result_radius: radius,
        parallelism_near: 8,
        ..LookupConfig::new(8, 3)
    };
    let mut lookup = Lookup::new(LOCAL, TARGET, config, nodes(5..30).map(Seed::from));
    assert_eq!(asked(&mut lookup), [5, 6, 7]);
    answer(&mut lookup, 5, 1..5);
    assert_eq!(asked(&mut lookup), [1, 2, 3, 4]);
    assert_eq!(lookup.depth(node(4).id), Some(2));
}

#[test]
fn another_peer_is_asked_when_one_is_slow() {
    let mut lookup = lookup(20, nodes(1..30));
    assert_eq!(asked(&mut lookup), [1, 2, 3]);
    lookup.on_late(node(1).id);
    assert_eq!(asked(&mut lookup), [4]);
}

#[test]
fn a_failed_contact_is_asked_at_the_next_address_it_has() {
    let other = Contact::new(node(1).id, 99);
    let mut lookup = lookup(2, [node(1), other, node(2)].into_iter());
    assert_eq!(asked(&mut lookup), [1, 2]);
    lookup.on_failure(node(1).id);
    assert_eq!(lookup.next(), Step::Ask(other));
    lookup.on_response(&other, nodes(0..0));
    answer(&mut lookup, 2, 0..0);
    assert_eq!(lookup.next(), Step::Done);
    assert_eq!(lookup.results().collect::<Vec<_>>(), [other, node(2)]);
}

/// The node at distance n from the target in units of which the result radius has 64.
fn far(n: u64) -> Contact<u32> {
    Contact::new(NodeId::from_limbs([n << 32, 0, 0, n]), n as u32)
}

/// A lookup of 4 nodes that are likely within 64, from ten contacts at 1000 to 1009.
fn with_path_check(max_paths: usize) -> Lookup<u32> {
    let mut config = LookupConfig::new(4, 3);
    config.max_paths = max_paths;
    config.result_radius = Distance::from_limbs([64 << 32, 0, 0, 0]);
    config.plausible_radius = config.result_radius;
    Lookup::new(LOCAL, TARGET, config, (1000..1010).map(far).map(Seed::from))
}

/// Runs the lookup to its end, with malicious nodes that name only four of their own. Returns the
/// peers asked.
fn run_among_liars(lookup: &mut Lookup<u32>, honest: impl Fn(u64) -> bool) -> Vec<u64> {
    let mut all = Vec::new();
    loop {
        let now = asked(lookup);
        if now.is_empty() {
            assert_eq!(lookup.next(), Step::Done);
            return all;
        }
        for id in now {
            let closer = if honest(id) {
                [10, 20, 30, 40]
            } else {
                [200, 202, 204, 206]
            };
            lookup.on_response(&far(id), closer.map(far).into_iter());
            all.push(id);
        }
    }
}

#[test]
fn a_lookup_with_sparse_results_opens_paths_until_one_finds_closer_nodes() {
    // All are malicious, except one that only the third of the further paths asks.
    let honest = |id: u64| id == 1005 || id < 100;
    let mut captured = with_path_check(1);
    run_among_liars(&mut captured, honest);
    assert_eq!(
        captured.results().collect::<Vec<_>>(),
        [200, 202, 204, 206].map(far)
    );
    let mut lookup = with_path_check(MAX_PATHS);
    let all = run_among_liars(&mut lookup, honest);
    assert_eq!(
        lookup.results().collect::<Vec<_>>(),
        [10, 20, 30, 40].map(far)
    );
    assert!(all.contains(&1005));
    let once: BTreeSet<u64> = all.iter().copied().collect();
    assert_eq!(once.len(), all.len(), "no peer is asked twice");
}

#[test]
fn a_lookup_with_plausible_results_opens_no_further_path() {
    let mut lookup = with_path_check(MAX_PATHS);
    let all = run_among_liars(&mut lookup, |_| true);
    assert_eq!(lookup.paths.len(), 1);
    assert_eq!(all.len(), 7, "three seeds and the four closest: {all:?}");
}

#[test]
fn a_result_that_is_n_times_too_sparse_needs_n_agreeing_paths() {
    // The four closest reach to 206 where 64 were expected: 3.2 times as far.
    let mut lookup = with_path_check(MAX_PATHS);
    run_among_liars(&mut lookup, |_| false);
    assert_eq!(lookup.paths.len(), 1 + 4);
    let mut bounded = with_path_check(3);
    run_among_liars(&mut bounded, |_| false);
    assert_eq!(bounded.paths.len(), 3);
}

#[test]
fn further_paths_run_concurrently_from_different_contacts() {
    let mut lookup = with_path_check(MAX_PATHS);
    let mut waiting = asked(&mut lookup);
    while lookup.paths.len() == 1 {
        for id in waiting {
            lookup.on_response(&far(id), [200, 202, 204, 206].map(far).into_iter());
        }
        waiting = asked(&mut lookup);
    }
    let path_of = |id: &u64| lookup.shortlist.get(far(*id).id).unwrap().path;
    let paths: BTreeSet<u8> = waiting.iter().map(path_of).collect();
    assert_eq!(paths, BTreeSet::from([1, 2, 3, 4]));
}

/// A lookup that asks one seed first, with a result radius of 10.
fn asking_one(seeds: core::ops::Range<u64>) -> Lookup<u32> {
    let mut lookup = lookup(20, nodes(seeds));
    lookup.config.result_radius = Distance::from_limbs([0, 0, 0, 10]);
    lookup.ask_one_first();
    lookup
}

#[test]
fn a_likely_holder_is_asked_alone_until_it_answers_fails_or_is_late() {
    let ends: [fn(&mut Lookup<u32>); 3] = [
        |lookup| answer(lookup, 1, 0..0),
        |lookup| lookup.on_failure(node(1).id),
        |lookup| lookup.on_late(node(1).id),
    ];
    for end in ends {
        let mut lookup = asking_one(1..30);
        assert_eq!(asked(&mut lookup), [1]);
        end(&mut lookup);
        assert_eq!(asked(&mut lookup), [2, 3, 4]);
    }
}

#[test]
fn without_a_likely_holder_alpha_contacts_are_asked_concurrently() {
    assert_eq!(asked(&mut asking_one(11..30)), [11, 12, 13]);
}

#[test]
fn dead_nodes_explain_a_sparse_result_only_up_to_half_of_k() {
    let mut lookup = with_path_check(MAX_PATHS);
    for id in asked(&mut lookup) {
        // The malicious nodes also return ids that do not exist.
        let closer = (50..80).chain([200, 202, 204, 206]).map(far);
        lookup.on_response(&far(id), closer);
    }
    loop {
        let now = asked(&mut lookup);
        if now.is_empty() {
            break;
        }
        for id in now {
            match id {
                50..80 => lookup.on_failure(far(id).id),
                _ => lookup.on_response(&far(id), [200, 202, 204, 206].map(far).into_iter()),
            }
        }
    }
    // 206 of 64 and a half: more than twice.
    assert_eq!(lookup.paths.len(), 1 + 3);
}

#[test]
fn an_excluded_peer_is_not_a_result() {
    let mut lookup = lookup(2, nodes(1..4));
    for id in asked(&mut lookup) {
        answer(&mut lookup, id, 0..0);
    }
    lookup.exclude(node(1).id);
    for id in asked(&mut lookup) {
        answer(&mut lookup, id, 0..0);
    }
    assert_eq!(lookup.results().collect::<Vec<_>>(), [node(2), node(3)]);
}

#[test]
fn unsolicited_responses_change_nothing() {
    let mut lookup = lookup(2, nodes(1..4));
    answer(&mut lookup, 3, 0..50);
    lookup.on_failure(node(2).id);
    lookup.on_late(node(1).id);
    assert_eq!(lookup.shortlist.iter().len(), 3);
    assert_eq!(asked(&mut lookup), [1, 2]);
}

/// A network in which all nodes know each other, as seen by one lookup.
#[derive(Debug, Clone)]
struct World {
    ids: Vec<NodeId>,
    /// 0: alive, 1: dead, 2: malicious.
    fates: Vec<u8>,
    target: Key,
    k: usize,
    seeds: usize,
    rolls: Vec<u16>,
}

fn worlds(fates: core::ops::Range<u8>) -> impl Strategy<Value = World> {
    let small = (0..64u64).prop_map(|low| NodeId::from_limbs([0, 0, 0, low]));
    let wide = any::<[u8; 32]>().prop_map(NodeId::from_bytes);
    let ids = prop_oneof![
        prop::collection::vec(small, 1..50),
        prop::collection::vec(wide, 1..50)
    ];
    let target = prop_oneof![
        (0..64u64).prop_map(|low| Key::from_limbs([0, 0, 0, low])),
        any::<[u8; 32]>().prop_map(Key::from_bytes)
    ];
    let rolls = prop::collection::vec(any::<u16>(), 40);
    (
        ids,
        prop::collection::vec(fates, 50),
        target,
        1..8usize,
        1..6usize,
        rolls,
    )
        .prop_map(|(mut ids, fates, target, k, seeds, rolls)| {
            ids.sort();
            ids.dedup();
            World {
                ids,
                fates,
                target,
                k,
                seeds,
                rolls,
            }
        })
}

impl World {
    fn alive(&self) -> Vec<NodeId> {
        let mut alive: Vec<NodeId> = self
            .ids
            .iter()
            .zip(&self.fates)
            .filter(|(_, fate)| **fate != 1)
            .map(|(id, _)| *id)
            .collect();
        alive.sort_by_key(|id| id.distance(self.target));
        alive
    }

    fn liars_answer(&self, roll: usize, asked: NodeId) -> Vec<Contact<u32>> {
        let mut lies = Vec::new();
        for lie in 0..32 {
            let id = match (roll + lie) % 5 {
                0 => LOCAL,
                1 => asked,
                2 => self.target.to_node_id(),
                3 => self.ids[(roll + lie) % self.ids.len()],
                _ => NodeId::from_limbs([0, 0, roll as u64, lie as u64]),
            };
            lies.push(Contact::new(id, (roll * lie) as u32));
        }
        lies
    }

    /// Runs the lookup to its end, answering in any order. The bound on requests depends only on
    /// the shortlist.
    fn run(&self) -> Result<Vec<NodeId>, TestCaseError> {
        let mut config = LookupConfig::new(self.k, 3);
        // In most networks the result is implausible, in some far too sparse.
        config.max_paths = MAX_PATHS;
        config.result_radius = Distance::from_limbs([u64::from(self.rolls[0]) << 47, 0, 0, 0]);
        config.plausible_radius = config.result_radius;
        let contact = |id: &NodeId| Contact::new(*id, 1);
        let seeds = self.ids.iter().rev().take(self.seeds).map(contact);
        let mut lookup = Lookup::new(LOCAL, self.target, config, seeds.map(Seed::from));
        // Each path may refill the whole shortlist, except for the peers already asked.
        let bound = MAX_ADDRESSES * MIN_SHORTLIST.max(SHORTLIST_PER_RESULT * self.k);
        let mut in_flight = Vec::new();
        let mut questions = 0;
        let mut asked = BTreeSet::new();
        let alive = self.alive();
        for step in 0.. {
            prop_assert!(step <= 3 * bound, "does not end");
            match lookup.next() {
                Step::Ask(contact) => {
                    prop_assert_ne!(contact.id, LOCAL);
                    prop_assert!(
                        asked.insert((contact.id, contact.address)),
                        "asked twice: {:?}",
                        contact
                    );
                    questions += 1;
                    prop_assert!(questions <= bound, "{} questions", questions);
                    in_flight.push(contact.id);
                    continue;
                }
                Step::Wait => {
                    prop_assert!(!in_flight.is_empty(), "waits without a request in flight");
                }
                Step::Done => break,
            }
            let roll = usize::from(self.rolls[step % self.rolls.len()]);
            if roll % 7 == 0 {
                lookup.on_late(in_flight[roll % in_flight.len()]);
            }
            let id = in_flight.swap_remove(roll % in_flight.len());
            match self
                .ids
                .iter()
                .position(|known| *known == id)
                .map(|place| self.fates[place])
            {
                Some(0) => {
                    lookup.on_response(&contact(&id), alive.iter().take(self.k).map(contact));
                }
                Some(2) => {
                    lookup.on_response(&contact(&id), self.liars_answer(roll, id).into_iter());
                }
                _ => lookup.on_failure(id),
            }
        }
        Ok(lookup.results().map(|contact| contact.id).collect())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn a_lookup_in_an_honest_network_returns_the_k_closest_nodes(world in worlds(0..1)) {
        let mut closest = world.alive();
        closest.truncate(world.k);
        prop_assert_eq!(world.run()?, closest);
    }

    #[test]
    fn dead_seeds_do_not_change_the_result_if_one_seed_is_alive(world in worlds(0..2)) {
        let found = world.run()?;
        let mut closest = world.alive();
        let one_lives = world.ids.iter().rev().take(world.seeds).any(|seed| closest.contains(seed));
        closest.truncate(world.k);
        let expected = if one_lives { closest } else { Vec::new() };
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn liars_cost_a_bounded_number_of_requests(world in worlds(0..3)) {
        let found = world.run()?;
        prop_assert!(found.is_sorted_by_key(|id| id.distance(world.target)));
        prop_assert!(found.len() <= world.k);
        let alive = world.alive();
        prop_assert!(found.iter().all(|id| alive.contains(id)), "a peer that never answered is a result");
    }
}
