//! The order of holders: where a record belongs. Writes, reads, repair and the count of replicas
//! all use it.
//!
//! A record belongs at the first nodes of its order that accept it. In a cluster these
//! are the nodes closest to its key. In an open network ids cost nothing, so replicas are spread
//! across subnets: first comes the closest node of each subnet, then the second closest of each
//! subnet, and so on.
//!
//! ```text
//!   by distance   a1 a2 a3 b1 a4 c1 b2
//!   in order      a1 b1 c1 a2 b2 a3 a4
//! ```
//!
//! So one subnet gets a second replica only when every other subnet has one, and a network in a
//! single subnet still uses all of its nodes. The order does not depend on the number of replicas.
//!
//! Within each of these turns, the *wide* subnets (IPv4 /16, IPv6 /32) take turns in the same way.
//! So an operator with 256 subnets in one /16 gets one replica while there are enough other
//! operators.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::routing::contact::{NARROW, WIDE, Width};
use crate::{Address, Contact, Distance, Key, NetworkKind, NodeId};

/// Subnets vote from this number on: three honest subnets are a majority beside a hostile subnet.
pub(crate) const MIN_VOTING_SUBNETS: usize = 4;

/// Sorts nodes into the order in which they hold the records under a key: by distance in a
/// cluster, and spread across subnets (IPv4 /24, IPv6 /48) in an open network. Subnets of
/// different IPv4 /16 and IPv6 /32 networks come before further subnets of the same network. A
/// node without a public address is a subnet of its own.
pub fn sort_holders<A: Address>(nodes: &mut Vec<Contact<A>>, key: Key, kind: NetworkKind) {
    sort(nodes, kind, |node| {
        (node.id.distance(key), Some(&node.address))
    });
}

/// The number of first nodes in the order that may hold a record if others refuse it. A read that
/// finds nothing at the first k nodes continues this far.
pub(crate) const fn reach(k: usize) -> usize {
    k.saturating_mul(2)
}

/// [`sort_holders`] for any list of nodes, each with its distance from the key and its address. A
/// node without an address belongs to no subnet. Returns whether the order differs from that by
/// distance.
pub(crate) fn sort<T, A: Address>(
    nodes: &mut Vec<T>,
    kind: NetworkKind,
    locate: impl Fn(&T) -> (Distance, Option<&A>),
) -> bool {
    nodes.sort_by_key(|node| locate(node).0);
    if kind.is_trusted() {
        return false;
    }

    let addresses = Vec::from_iter(nodes.iter().map(|node| locate(node).1));
    let turns = turns_of(&addresses);
    if turns.is_sorted() {
        return false;
    }
    let mut with_turns: Vec<_> = turns.into_iter().zip(nodes.drain(..)).collect();
    with_turns.sort_by_key(|&(turn, _)| turn);
    nodes.extend(with_turns.into_iter().map(|(_, node)| node));
    true
}

/// The turn of each node in its subnet, and then in its wide subnet. The nodes are sorted by distance.
fn turns_of<A: Address>(addresses: &[Option<&A>]) -> Vec<(u32, u32)> {
    let mut narrow = Turns::default();
    let mut wide = BTreeMap::<u32, Turns>::new();
    let mut turns = Vec::with_capacity(addresses.len());
    for &address in addresses {
        let turn = narrow.take(address, NARROW);
        turns.push((turn, wide.entry(turn).or_default().take(address, WIDE)));
    }

    // A node without an address takes the latest wide turn in which it precedes all farther nodes.
    // In the first turn, it would overtake the closer nodes of a network within one wide subnet.
    let mut earliest = u32::MAX;
    for (address, (turn, wide_turn)) in addresses.iter().zip(&mut turns).rev() {
        if address.is_none() {
            *wide_turn = earliest;
        } else if *turn == 0 {
            earliest = earliest.min(*wide_turn);
        }
    }
    turns
}

/// The number of replicas that these nodes count as: one for each node in a cluster,
/// and one for each subnet in an open network.
pub(crate) fn count<'a, A: Address + 'a>(
    nodes: impl Iterator<Item = &'a Contact<A>>,
    kind: NetworkKind,
) -> usize {
    count_by(nodes, kind, NARROW)
}

/// Whether `others` can hold this number of replicas without a peer. In an open network, the ids of
/// one subnet replace no node of another subnet.
pub(crate) fn can_replace<'a, A: Address + 'a>(
    peer: &Contact<A>,
    mut others: impl Iterator<Item = &'a Contact<A>> + Clone,
    replicas: usize,
    kind: NetworkKind,
) -> bool {
    others.clone().count() >= replicas
        && (count(others.clone(), kind) >= replicas
            || others.any(|other| other.subnet() == peer.subnet()))
}

/// Like [`count`], with one replica for each wide subnet.
pub(crate) fn count_wide<'a, A: Address + 'a>(
    nodes: impl Iterator<Item = &'a Contact<A>>,
    kind: NetworkKind,
) -> usize {
    count_by(nodes, kind, WIDE)
}

fn count_by<'a, A: Address + 'a>(
    nodes: impl Iterator<Item = &'a Contact<A>>,
    kind: NetworkKind,
    width: Width,
) -> usize {
    let mut turns = Turns::default();
    let counts =
        |node: &&Contact<A>| kind.is_trusted() || turns.take(Some(&node.address), width) == 0;
    nodes.filter(counts).count()
}

/// The number of these peers that come before this node as holders of a key. Where subnets vote,
/// the ids of one subnet count once, and so cannot displace this node. `known_subnets` is the
/// number of subnets that count for the quorum, including those that have failed.
pub(crate) fn local_rank<A: Address>(
    local: NodeId,
    key: Key,
    peers: impl Iterator<Item = Contact<A>>,
    kind: NetworkKind,
    known_subnets: usize,
) -> usize {
    let peers: Vec<_> = peers.collect();
    let own = local.distance(key);
    let closer = peers.iter().filter(|peer| peer.id.distance(key) < own);

    if count(peers.iter(), kind).max(known_subnets) + 1 >= MIN_VOTING_SUBNETS {
        count(closer, kind)
    } else {
        closer.count()
    }
}

/// The turns that each subnet has taken, as bits. All nodes after the 64th of a subnet share
/// the last turn.
#[derive(Default)]
struct Turns(BTreeMap<u64, u64>);

impl Turns {
    /// Takes the first turn that is free in all subnets of an address. An address may name several
    /// hosts, so made-up hosts neither hide the real subnet of a node nor block an earlier turn of
    /// another subnet.
    fn take<A: Address>(&mut self, address: Option<&A>, width: Width) -> u32 {
        let hosts = address.map(Address::all_subnets).unwrap_or_default();
        let subnets = || hosts.iter().flatten().map(width);
        let taken = subnets().filter_map(|subnet| self.0.get(&subnet));
        let turn = taken.fold(0, |all, taken| all | taken).trailing_ones();
        for subnet in subnets() {
            *self.0.entry(subnet).or_default() |= 1_u64.checked_shl(turn).unwrap_or_default();
        }
        turn
    }
}

#[cfg(test)]
mod tests {
    use core::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;

    /// Nodes with these subnets, at growing distances from the key zero.
    fn nodes(subnets: &[u8]) -> Vec<Contact<SocketAddr>> {
        let node = |(index, &subnet): (u8, &u8)| {
            let address = SocketAddr::from(([11, 0, subnet, index], 4000));
            Contact::new(NodeId::from_limbs([index.into(), 0, 0, 0]), address)
        };
        (1..).zip(subnets).map(node).collect()
    }

    proptest! {
        #[test]
        fn holders_are_ordered_round_robin_by_subnet_only_in_an_open_network(
            subnets in prop::collection::vec(0_u8..6, 0..60),
        ) {
            let by_distance = nodes(&subnets);
            let turn = |index: usize| subnets[..index].iter().filter(|&&other| other == subnets[index]).count();
            let mut expected: Vec<usize> = (0..subnets.len()).collect();
            expected.sort_by_key(|&index| turn(index));
            let expected: Vec<_> = expected.into_iter().map(|index| by_distance[index]).collect();

            let mut sorted: Vec<_> = by_distance.iter().rev().copied().collect();
            sort_holders(&mut sorted, Key::default(), NetworkKind::Open);
            prop_assert_eq!(&sorted, &expected);
            sort_holders(&mut sorted, Key::default(), NetworkKind::Cluster);
            prop_assert_eq!(&sorted, &by_distance);

            let distinct = (0..6).filter(|subnet| subnets.contains(subnet)).count();
            prop_assert_eq!(count(sorted.iter(), NetworkKind::Open), distinct);
            prop_assert_eq!(count(sorted.iter(), NetworkKind::Cluster), subnets.len());
        }
    }

    /// The second byte of the address of each of the first 20 holders. The hosts are sorted by distance.
    fn wide_subnets_of_holders(hosts: impl Iterator<Item = [u8; 4]>) -> Vec<u8> {
        let hosts = Vec::from_iter(hosts);
        let mut nodes = Vec::from_iter((0..).zip(&hosts).map(|(rank, &host)| {
            Contact::new(
                NodeId::from_limbs([rank, 0, 0, 0]),
                SocketAddr::from((host, 4000)),
            )
        }));
        sort_holders(&mut nodes, Key::default(), NetworkKind::Open);
        let rank = |node: &Contact<_>| node.id.to_key().to_limbs()[0] as usize;
        nodes[..20]
            .iter()
            .map(|node| hosts[rank(node)][1])
            .collect()
    }

    #[test]
    fn the_closer_subnets_of_one_wide_subnet_get_one_replica() {
        let hostile = (0..=255).map(|subnet| [66, 0, subnet, 1]);
        let honest = (1..=100).map(|wide| [11, wide, 0, 1]);
        assert_eq!(
            wide_subnets_of_holders(hostile.chain(honest)),
            Vec::from_iter(0..20)
        );
    }

    #[test]
    fn a_host_with_a_wide_subnet_of_its_own_gets_no_second_replica_before_other_subnets() {
        let hostile = (0..200).map(|id| [66, 1 + id % 10, 0, 1]);
        let honest = (0..100).map(|subnet| [11, 0, subnet, 1]);
        let holders = wide_subnets_of_holders(hostile.chain(honest));
        assert_eq!(holders, Vec::from_iter((1..=10).chain([0; 10])));
    }

    #[test]
    fn two_hundred_closer_ids_of_one_subnet_get_one_of_five_replicas() {
        let subnets: Vec<u8> = [0; 200].into_iter().chain(1..=4).collect();
        let mut sorted = nodes(&subnets);
        sort_holders(&mut sorted, Key::default(), NetworkKind::Open);
        assert_eq!(count(sorted[..5].iter(), NetworkKind::Open), 5);
    }
}
