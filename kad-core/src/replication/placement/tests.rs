//! Tests of which peer gets which record, and of the outcome.

use alloc::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::Key;
use crate::lookup::{LookupConfig, Step};
use crate::quorum::Voters;
use crate::rng::Rng;
use crate::{NetworkId, NetworkKind, Parameters, Record, Rules, UnixTime};

const K: usize = 4;

fn record(number: u64, bytes: usize) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
    let now = UnixTime::from_secs(100);
    let end = UnixTime::from_secs(200);
    let mut value = alloc::vec![0; bytes.max(8)];
    value[..8].copy_from_slice(&number.to_be_bytes());
    Record::immutable(&value, end, &rules, now).expect("a small value")
}

fn placement(seed: u64, nodes: usize, holder_id: bool) -> RegionPlacement<u32> {
    let mut rng = Rng::new(seed);
    let mut id = || NodeId::from_limbs([(); 4].map(|()| rng.next_u64()));
    let policy = PlacementPolicy {
        chunk_replicas: 5,
        k: K,
        network: NetworkKind::Open.policy(),
        holder_id: holder_id.then(&mut id),
        network_size: None,
        bytes_in_flight: usize::MAX,
        offer_threshold: usize::MAX,
    };
    let contacts: Vec<_> = (0..nodes as u32).map(|n| Contact::new(id(), n)).collect();
    let mut placement = RegionPlacement::new(policy);
    placement.nodes = contacts.into_iter().map(Recipient::new).collect();
    placement
}

/// Whether all nodes of all records have replied or failed.
fn is_settled(placement: &RegionPlacement<u32>) -> bool {
    placement.records.iter().all(PlacedRecord::is_settled)
}

/// The records of a STORE.
fn records(request: Request) -> Vec<Record> {
    let Request::Store { entries, .. } = request else {
        panic!("{request:?}");
    };
    entries
        .into_iter()
        .filter_map(|entry| entry.record.ok())
        .collect()
}

proptest! {
    #[test]
    fn a_large_value_is_uploaded_once_regardless_of_its_replica_count(
        seed: u64,
        nodes in 1_usize..12,
        // Of each node: whether it is alive, whether it can fetch from others, and whether it only
        // claims to store.
        abilities in prop::collection::vec(
            (prop::bool::weighted(0.8), prop::bool::weighted(0.8), prop::bool::weighted(0.1)),
            12,
        ),
        // Of each record: the nodes that have it already, as bits.
        placed in prop::collection::vec(prop_oneof![Just(0_u16), any::<u16>()], 1..40),
    ) {
        let mut placement = placement(seed, nodes, false);
        placement.policy.offer_threshold = 4096;
        let mut holders = BTreeMap::new();
        for (number, bits) in placed.iter().enumerate() {
            let record = record(number as u64, 5000);
            let has = |node: &u32| bits >> node & 1 == 1 && abilities[*node as usize].0;
            holders.insert(record.key(), (0..nodes as u32).filter(has).collect::<Vec<u32>>());
            placement.add(Payload::Record(record));
        }
        placement.assign_all();
        let before = holders.clone();
        let address_of: BTreeMap<NodeId, u32> =
            placement.nodes.iter().map(|node| (node.contact.id, node.contact.address)).collect();
        let mut rng = Rng::new(seed);
        let mut in_flight = Vec::new();
        let mut stores: BTreeMap<Key, usize> = BTreeMap::new();
        loop {
            while let Some(sent) = placement.next() {
                in_flight.push(sent);
            }
            if in_flight.is_empty() {
                break;
            }
            let (contact, request) = in_flight.swap_remove(rng.next_u64() as usize % in_flight.len());
            let (is_alive, fetches, lies) = abilities[contact.address as usize];
            if !is_alive {
                placement.on_failure(contact.id);
                continue;
            }
            let verdicts: Vec<Verdict> = match request {
                Request::Offer { entries } if lies => alloc::vec![Verdict::Unchanged; entries.len()],
                Request::Offer { entries } => entries.iter().map(|offered| {
                    let holders = holders.get_mut(&offered.key).expect("an offered record");
                    let mut named = offered.holders.iter().map(|id| address_of[id]);
                    let claims = |node: u32| holders.contains(&node) || abilities[node as usize].2;
                    assert!(named.clone().all(claims), "only nodes that say that they hold it are named");
                    if holders.contains(&contact.address) {
                        return Verdict::Unchanged;
                    }
                    if !fetches || !named.any(|node| holders.contains(&node)) {
                        return Verdict::Wanted;
                    }
                    holders.push(contact.address);
                    Verdict::Stored
                }).collect(),
                store => records(store).into_iter().map(|record| {
                    *stores.entry(record.key()).or_default() += 1;
                    if !lies {
                        holders.get_mut(&record.key()).expect("an offered record").push(contact.address);
                    }
                    Verdict::Stored
                }).collect(),
            };
            placement.on_verdicts(contact.id, &verdicts);
        }
        prop_assert!(is_settled(&placement));
        for placed in &placement.records {
            let mut asked = placed.replicas.outcome(&Voters::new(NetworkKind::Open.policy(), K), None, true).holders;
            let key = placed.payload.key();
            let living = (0..nodes).filter(|&node| abilities[node].0).count();
            prop_assert_eq!(asked.len(), living.min(K));
            let stores = stores.get(&key).copied().unwrap_or_default();
            let replicas = asked.len();
            asked.retain(|holder| !abilities[holder.address as usize].2);
            prop_assert!(asked.iter().all(|holder| holders[&key].contains(&holder.address)), "it is really there");
            let cannot_fetch = abilities[..nodes].iter().filter(|(is_alive, fetches, _)| *is_alive && !fetches);
            // Where nodes lie, those that ask them in vain are sent the value.
            prop_assert!(asked.len() < replicas || stores <= 1 + cannot_fetch.count(), "{stores}");
            let all_had_it = asked.iter().all(|holder| before[&key].contains(&holder.address));
            prop_assert!(!all_had_it || stores == 0, "extended without bytes");
        }
    }

    #[test]
    fn the_closest_live_nodes_get_each_record_once_in_size_limited_requests(
        seed: u64,
        nodes in 0_usize..12,
        holder_id: bool,
        dead in prop::collection::vec(any::<bool>(), 12),
        sizes in prop::collection::vec(prop_oneof![1_usize..100, 20_000_usize..60_000], 1..100),
    ) {
        let mut placement = placement(seed, nodes, holder_id);
        for (number, size) in sizes.iter().enumerate() {
            placement.add(Payload::Record(record(number as u64, *size)));
        }
        placement.assign_all();
        let mut got: BTreeMap<u32, Vec<Record>> = BTreeMap::new();
        let mut stores = 0;
        while let Some((contact, request)) = placement.next() {
            stores += 1;
            let records = records(request);
            let bytes: usize = records.iter().map(|record| record.as_bytes().len()).sum();
            prop_assert!(!records.is_empty() && records.len() <= MAX_RECORDS);
            prop_assert!(bytes <= MAX_RECORD_BYTES || records.len() == 1);
            if dead[contact.address as usize] {
                placement.on_failure(contact.id);
            } else {
                placement.on_verdicts(contact.id, &alloc::vec![Verdict::Stored; records.len()]);
                got.entry(contact.address).or_default().extend(records);
            }
        }
        prop_assert!(is_settled(&placement) && stores <= nodes * sizes.len());
        let living: Vec<(u32, NodeId)> = placement.nodes.iter()
            .map(|node| (node.contact.address, node.contact.id))
            .filter(|(address, _)| !dead[*address as usize])
            .collect();
        for placed in &placement.records {
            let asked = placed.replicas.outcome(&Voters::new(NetworkKind::Open.policy(), K), None, true).holders;
            let key = placed.payload.key();
            let mut closest = living.clone();
            closest.sort_by_key(|(_, id)| id.distance(key));
            let own = placement.policy.holder_id.map(|id| id.distance(key));
            let is_holder = own.is_some_and(|own| closest.get(K - 1).is_none_or(|(_, id)| own < id.distance(key)));
            prop_assert_eq!(placed.replicas.is_local_holder, is_holder);
            closest.truncate(K - usize::from(is_holder));
            let mut wanted: Vec<u32> = closest.iter().map(|(address, _)| *address).collect();
            wanted.sort_unstable();
            let mut holders: Vec<u32> = asked.iter().map(|holder| holder.address).collect();
            holders.sort_unstable();
            prop_assert_eq!(&holders, &wanted);
            for (address, records) in &got {
                let times = records.iter().filter(|record| record.key() == key).count();
                prop_assert_eq!(times, usize::from(wanted.contains(address)));
            }
        }
    }
}

#[test]
fn a_region_with_more_nodes_than_the_lookup_found_is_narrowed_to_its_target() {
    let policy = PlacementPolicy {
        chunk_replicas: 5,
        k: K,
        network: NetworkKind::Open.policy(),
        holder_id: None,
        network_size: None,
        bytes_in_flight: usize::MAX,
        offer_threshold: usize::MAX,
    };
    let id = |top: u64| NodeId::from_limbs([top << 56, 0, 0, 1]);
    let known = |tops: &[u64], length| {
        let seeds = tops
            .iter()
            .map(|&top| Contact::new(id(top), top as u32).into());
        let config = LookupConfig::new(2 * K, 3);
        let mut lookup = Lookup::new(
            NodeId::default(),
            Key::from_limbs([0, 0, 0, 2]),
            config,
            seeds,
        );
        while let Step::Ask(contact) = lookup.next() {
            lookup.on_response(&contact, core::iter::empty());
        }
        let mut placement = RegionPlacement::new(policy);
        placement.begin(&lookup, Prefix::new(0, length));
        placement.known.len()
    };
    let eight = [1, 2, 3, 4, 5, 6, 7, 8];
    assert_eq!(
        known(&eight, 3),
        5,
        "all eight begin with 0000, and some with 00001"
    );
    assert_eq!(known(&eight, 4), 5);
    assert_eq!(
        known(&eight, 5),
        5,
        "one lies outside, so those inside are all known"
    );
    assert_eq!(
        known(&eight[..7], 3),
        3,
        "fewer than were looked for are all that there are"
    );
}

#[test]
fn each_node_has_one_store_in_flight_and_its_late_response_counts() {
    let mut placement = placement(1, 2, false);
    (0..100).for_each(|number| placement.add(Payload::Record(record(number, 8))));
    placement.assign_all();
    let (first, request) = placement.next().expect("two nodes");
    let (second, _) = placement.next().expect("two nodes");
    assert!(first.id != second.id && records(request).len() == MAX_RECORDS);
    assert!(placement.next().is_none() && !is_settled(&placement));
    placement.on_failure(first.id);
    placement.on_verdicts(first.id, &[Verdict::Stored, Verdict::Full]);
    let replies = |index: usize| {
        placement.records[index].replicas.outcome(
            &Voters::new(NetworkKind::Open.policy(), K),
            None,
            true,
        )
    };
    assert_eq!(replies(0).holders, [first]);
    assert_eq!(replies(1).refused, [(first, Verdict::Full)]);
    placement.on_verdicts(second.id, &[Verdict::Stored; MAX_RECORDS]);
    let (next, rest) = placement.next().expect("36 records are left");
    assert_eq!(
        (next.id, records(rest).len()),
        (second.id, 100 - MAX_RECORDS)
    );
}

#[test]
fn unknown_nodes_and_too_many_verdicts_change_nothing() {
    let mut placement = placement(2, 1, false);
    placement.add(Payload::Record(record(1, 8)));
    placement.assign_all();
    placement.on_failure(NodeId::default());
    placement.on_verdicts(NodeId::default(), &[Verdict::Stored]);
    let (node, _) = placement.next().expect("one node");
    placement.on_verdicts(node.id, &[Verdict::Stored; 9]);
    placement.on_verdicts(node.id, &[Verdict::Full]);
    assert_eq!(placement.records[0].replicas.holders().count(), 1);
}

#[test]
fn a_bounded_list_of_failed_nodes_is_excluded_from_later_regions() {
    let mut placement = placement(3, 0, false);
    let lookup = |ids: core::ops::Range<u64>| {
        let seeds = ids.map(|id| Contact::new(NodeId::from_limbs([id, 0, 0, 0]), 0).into());
        let mut lookup = Lookup::new(
            NodeId::default(),
            Key::default(),
            LookupConfig::new(2 * K, 8),
            seeds,
        );
        while let Step::Ask(contact) = lookup.next() {
            lookup.on_response(&contact, core::iter::empty());
        }
        lookup
    };
    for first in (1..400).step_by(8) {
        placement.begin(&lookup(first..first + 8), Prefix::ALL);
        assert_eq!(
            placement
                .nodes
                .iter()
                .filter(|node| !node.has_failed)
                .count(),
            8
        );
        (first..first + 8).for_each(|id| placement.on_failure(NodeId::from_limbs([id, 0, 0, 0])));
        assert!(placement.nodes.len() <= MAX_FAILED_NODES + 8);
    }
    placement.begin(&lookup(385..401), Prefix::ALL);
    assert!(placement.has_no_nodes(), "they failed lately");
    placement.begin(&lookup(1..9), Prefix::ALL);
    assert!(!placement.has_no_nodes(), "they are forgotten");
}
