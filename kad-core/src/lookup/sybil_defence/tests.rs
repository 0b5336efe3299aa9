//! Honest networks modelled as order statistics, and Sybil clusters inserted into them.

extern crate std;

use alloc::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::Instant;
use crate::rng::Rng;
use crate::routing::density::Samples;

const K: usize = 20;

/// Between 0 and 1, neither of them.
fn uniform(rng: &mut Rng) -> f64 {
    ((rng.next_u64() >> 12) as f64 + 0.5) / (1u64 << 52) as f64
}

/// The distances of the closest nodes of a network from a random point, as fractions of the key
/// space, closest first. They are the smallest of uniform random numbers, each drawn given the
/// previous one.
fn closest(rng: &mut Rng, nodes: u64, count: usize) -> Vec<f64> {
    let mut share = 0.0;
    let left = (1..=nodes).rev().take(count);
    left.map(|left| {
        share += (1.0 - share) * -(uniform(rng).ln() / left as f64).exp_m1();
        share
    })
    .collect()
}

fn distance(share: f64) -> Distance {
    Distance::from_limbs([(share * (1u128 << 64) as f64) as u64, 0, 0, 0])
}

/// A node's estimate after the given number of lookups of random points.
fn estimate(rng: &mut Rng, nodes: u64, lookups: usize) -> NetworkSize {
    let mut samples = Samples::new();
    for _ in 0..lookups {
        let found = closest(rng, nodes - 1, K);
        let farthest = distance(found[K - 1]);
        samples.take(Instant::ZERO, found.len(), K, farthest, K);
    }
    samples.network_size(K).expect("it has looked")
}

/// For random keys in networks of this size: how often the k closest are classed as a Sybil
/// cluster, and how often one is detected among the 2 k closest. `sybils` of them are closer than
/// every other node.
fn clusters(
    rng: &mut Rng,
    nodes: u64,
    lookups: usize,
    keys: usize,
    sybils: usize,
) -> (usize, usize) {
    let mut clusters = 0;
    let mut suspects = 0;
    for _ in 0..keys {
        let network_size = estimate(rng, nodes, lookups);
        let defence = SybilDefence::new(Key::default(), K, Some(network_size));
        let mut found = closest(rng, nodes - 1, 2 * K);
        let first = found[0];
        found.extend((0..sybils).map(|_| first * uniform(rng)));
        found.sort_unstable_by(f64::total_cmp);
        let found: Vec<Distance> = found.into_iter().map(distance).collect();
        clusters += usize::from(defence.is_cluster(K as u64, found[K - 1]));
        suspects += usize::from(defence.is_clustered(found.into_iter()));
    }
    (clusters, suspects)
}

/// Sizes that lie evenly on a logarithmic scale.
fn sizes(from: f64, to: f64) -> impl Strategy<Value = u64> {
    (from.ln()..to.ln()).prop_map(|size| size.exp() as u64)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn honest_nodes_are_mistaken_for_a_sybil_cluster_at_most_once_in_a_hundred_keys(
        nodes in sizes(100.0, 1e6),
        lookups in 1usize..=32,
        seed: u64,
    ) {
        let (clusters, suspects) = clusters(&mut Rng::new(seed), nodes, lookups, 1_000, 0);
        prop_assert!(clusters <= 10, "{clusters} of 1,000 keys");
        // These cost some requests and no STORE: one in a hundred, of a node that has taken all of
        // its samples.
        prop_assert!(suspects <= 40, "{suspects} of 1,000 keys");
    }

    #[test]
    fn a_sybil_cluster_that_leaves_no_honest_node_among_the_closest_is_found(
        nodes in sizes(100.0, 1e6),
        lookups in 1usize..=32,
        sybils in K..=60,
        seed: u64,
    ) {
        let (clusters, suspects) = clusters(&mut Rng::new(seed), nodes, lookups, 200, sybils);
        prop_assert!(clusters >= 190, "{clusters} of 200 keys");
        prop_assert!(suspects >= clusters);
    }
}

#[test]
fn order_statistics_have_their_theoretical_means() {
    let mut rng = Rng::new(9);
    let nodes = 500;
    let draws = 2_000;
    let mut sums = [0.0; K];
    for _ in 0..draws {
        for (sum, share) in sums.iter_mut().zip(closest(&mut rng, nodes, K)) {
            *sum += share;
        }
    }
    for (nth, sum) in (1..).zip(sums) {
        let expected = f64::from(nth) / (nodes + 1) as f64;
        let mean = sum / f64::from(draws);
        assert!(
            (mean / expected - 1.0).abs() < 0.1,
            "{nth}: {mean}, expected {expected}"
        );
    }
}
