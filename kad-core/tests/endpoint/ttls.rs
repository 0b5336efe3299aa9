//! Repair, republication and expiry need nothing but a driven endpoint.

use kad_core::endpoint::PutOptions;

use super::medium::{MINUTE, Medium, config};

/// Kills one of 30 nodes each minute and starts a new node, with 5 % loss. No record is leased, so
/// only repair keeps it.
fn replace_all_nodes(seed: u64, records_per_kind: u8) {
    let mut medium = Medium::new(config().max_frame(1200), seed).with_nodes(30);
    medium.loss = 0.05;
    let mut records = Vec::new();
    for number in 0..records_per_kind {
        let value = vec![number; medium.config.rules().max_value >> (number % 4)];
        records.extend([
            medium.immutable(&value),
            medium.signed(number, 1, &value),
            medium.provider(number, &value),
        ]);
    }
    for (record, node) in records.iter().zip((0..30).cycle()) {
        medium.put(node, record, PutOptions::default()).unwrap();
    }
    for node in 0..30 {
        medium.kill(node);
        medium.start(30 + node);
        medium.run(MINUTE);
    }
    let fewest = records
        .iter()
        .map(|record| medium.replicas(record))
        .min()
        .unwrap();
    eprintln!(
        "seed {seed}: each of {} records has at least {fewest} replicas",
        records.len()
    );
    assert!(fewest > 10, "a majority of 20 replicas is left");
    for (record, node) in records.iter().zip((30..60).cycle()) {
        assert!(
            medium.get(node, record).contains(&record.value()),
            "{record:?}"
        );
    }
}

#[test]
fn thirty_nodes_keep_their_records_while_all_are_replaced() {
    replace_all_nodes(0, 4);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn thirty_nodes_keep_more_records_with_other_seeds() {
    (1..=4).for_each(|seed| replace_all_nodes(seed, 20));
}

#[test]
fn leased_records_are_republished_until_their_publisher_stops() {
    let mut medium = Medium::new(config().max_ttl(10 * MINUTE), 1).with_nodes(4);
    medium.ttl = 10 * MINUTE;
    // Enough records that their OFFERs and STOREs have several pages.
    let mut leased: Vec<_> = (0..60)
        .map(|number| medium.immutable(&vec![number; 120 + usize::from(number) / 2]))
        .collect();
    leased.extend([
        medium.signed(0, 1, b"mutable"),
        medium.provider(0, b"provider"),
    ]);
    for record in &leased {
        medium
            .put(0, record, PutOptions::default().republish(true))
            .unwrap();
    }
    let unleased = medium.immutable(b"unpinned");
    medium.put(0, &unleased, PutOptions::default()).unwrap();
    medium.run(35 * MINUTE);
    medium.kill(0);
    for record in &leased {
        assert_eq!(medium.get(1, record), [record.value()]);
    }
    assert!(medium.get(1, &unleased).is_empty());
    medium.run(120 * MINUTE);
    assert_eq!(medium.call(1, |node, _| node.store().stored_bytes()), 0);
}

#[test]
fn the_same_seed_gives_the_same_datagrams() {
    let run = |seed| Medium::new(config(), seed).with_nodes(3).sent;
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}
