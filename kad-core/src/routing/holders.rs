//! Defines the replica set of a key by ranking nodes in *holder order*. Writes, reads, repairs and
//! replica counts all use this order.
//!
//! A record belongs on the first nodes in holder order that accept it. In a trusted network, nodes
//! are simply ranked by their distance to the key. In an open network an attacker can create any
//! number of ids close to a key, so replicas are spread across subnets, round-robin. The first
//! round, or *turn*, has the closest node of each subnet, the second turn has the second closest,
//! and so on. With subnets a, b and c:
//!
//! ```text
//!   by distance   a1 a2 a3 b1 a4 c1 b2
//!   in order      a1 b1 c1 a2 b2 a3 a4
//! ```
//!
//! So one subnet gets a second replica only when every other subnet has one, and a network in a
//! single subnet still uses all of its nodes. The order does not depend on the number of replicas.
//!
//! Within each turn, nodes are spread across *wide* subnets (IPv4 /16, IPv6 /32) in the same way.
//! An operator with 256 subnets in one /16 therefore gets only one replica, as long as there are
//! enough other operators.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::contact::{NARROW, WIDE, Width};
use crate::network::FaultDomain;
use crate::{Address, Contact, Distance, Key, NetworkKind, NodeId};

/// The minimum number of subnets at which quorums count subnets instead of nodes. With four
/// subnets, three honest subnets still form a majority if the fourth is hostile.
pub(crate) const MIN_VOTING_SUBNETS: usize = 4;

/// Sorts nodes into the order in which they hold the records under a key: by distance in a
/// trusted network, and spread across subnets (IPv4 /24, IPv6 /48) in an open network. Subnets of
/// different IPv4 /16 and IPv6 /32 networks come before further subnets of the same network. A
/// node without a public address is a subnet of its own.
pub fn sort_holders<A: Address>(nodes: &mut Vec<Contact<A>>, key: Key, kind: NetworkKind) {
    sort_contacts(nodes, key, kind.policy().fault_domain);
}

/// [`sort_holders`] for a fault domain.
pub(crate) fn sort_contacts<A: Address>(
    nodes: &mut Vec<Contact<A>>,
    key: Key,
    domain: FaultDomain,
) {
    sort(nodes, domain, |node| {
        (node.id.distance(key), Some(&node.address))
    });
}

/// How far down the holder order a record can end up if earlier nodes refuse it. A read that finds
/// nothing on the first k nodes continues this far.
pub(crate) const fn reach(k: usize) -> usize {
    k.saturating_mul(2)
}

/// Like [`sort_holders`], but for any node type. `locate` returns a node's distance to the key and
/// its address; a node without an address belongs to no subnet. Returns whether the result differs
/// from a plain sort by distance.
pub(crate) fn sort<T, A: Address>(
    nodes: &mut Vec<T>,
    domain: FaultDomain,
    locate: impl Fn(&T) -> (Distance, Option<&A>),
) -> bool {
    nodes.sort_by_key(|node| locate(node).0);
    if domain == FaultDomain::Node {
        return false;
    }

    let addresses = Vec::from_iter(nodes.iter().map(|node| locate(node).1));
    let turns = turns_of(&addresses);
    if turns.is_sorted() {
        return false;
    }

    // The sort is stable, so nodes with the same sort key stay ordered by distance.
    let mut with_turns: Vec<_> = turns.into_iter().zip(nodes.drain(..)).collect();
    with_turns.sort_by_key(|&(turn, _)| turn);
    nodes.extend(with_turns.into_iter().map(|(_, node)| node));
    true
}

/// Returns the sort key of each node: its turn, then its wide turn. For nodes with a single host,
/// the turn is the number of closer nodes in the same subnet, and the wide turn is the number of
/// closer nodes in the same wide subnet that have the same turn. `addresses` must be sorted by
/// distance.
fn turns_of<A: Address>(addresses: &[Option<&A>]) -> Vec<(u32, u32)> {
    let mut narrow = Turns::default();
    let mut wide = BTreeMap::<u32, Turns>::new();
    let mut turns = Vec::with_capacity(addresses.len());
    for &address in addresses {
        let turn = narrow.take(address, NARROW);
        turns.push((turn, wide.entry(turn).or_default().take(address, WIDE)));
    }

    // A node without an address, such as the local node, has so far been given wide turn 0. If the
    // whole network is in one wide subnet, that would rank it ahead of closer nodes. Move it to the
    // latest wide turn in which it still precedes all farther nodes.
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

/// The number of replicas that these nodes count as: one for each fault domain.
pub(crate) fn count<'a, A: Address + 'a>(
    nodes: impl Iterator<Item = &'a Contact<A>>,
    domain: FaultDomain,
) -> usize {
    count_by(nodes, domain, NARROW)
}

/// Whether `others` can hold `replicas` replicas without `peer`. In an open network, extra nodes in
/// one subnet cannot replace the only node of another subnet.
pub(crate) fn can_replace<'a, A: Address + 'a>(
    peer: &Contact<A>,
    mut others: impl Iterator<Item = &'a Contact<A>> + Clone,
    replicas: usize,
    domain: FaultDomain,
) -> bool {
    others.clone().count() >= replicas
        && (count(others.clone(), domain) >= replicas
            || others.any(|other| other.subnet() == peer.subnet()))
}

/// Like [`count`], with one replica for each wide subnet.
pub(crate) fn count_wide<'a, A: Address + 'a>(
    nodes: impl Iterator<Item = &'a Contact<A>>,
    domain: FaultDomain,
) -> usize {
    count_by(nodes, domain, WIDE)
}

fn count_by<'a, A: Address + 'a>(
    nodes: impl Iterator<Item = &'a Contact<A>>,
    domain: FaultDomain,
    width: Width,
) -> usize {
    let mut turns = Turns::default();
    let counts = |node: &&Contact<A>| {
        domain == FaultDomain::Node || turns.take(Some(&node.address), width) == 0
    };
    nodes.filter(counts).count()
}

/// Returns how many of `peers` rank ahead of this node as holders of `key`.
///
/// If there are enough subnets for quorums to count subnets, each subnet counts once, so that many
/// ids in one subnet cannot displace this node. `known_subnets` is the number of subnets that count
/// towards the quorum, including failed subnets.
pub(crate) fn local_rank<A: Address>(
    local: NodeId,
    key: Key,
    peers: impl Iterator<Item = Contact<A>>,
    domain: FaultDomain,
    known_subnets: usize,
) -> usize {
    let peers: Vec<_> = peers.collect();
    let own = local.distance(key);
    let closer = peers.iter().filter(|peer| peer.id.distance(key) < own);

    if count(peers.iter(), domain).max(known_subnets) + 1 >= MIN_VOTING_SUBNETS {
        count(closer, domain)
    } else {
        closer.count()
    }
}

/// A bit set for each subnet of the turns that it has used. All nodes after the 64th of a subnet
/// share the last turn.
#[derive(Default)]
struct Turns(BTreeMap<u64, u64>);

impl Turns {
    /// Takes the first turn that is free in all subnets of `address`.
    ///
    /// An address can list several hosts, and a peer can make some of them up. Using the same turn
    /// for all of them ensures that a fake host neither hides the node's real subnet nor blocks an
    /// earlier turn of another subnet.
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
            prop_assert_eq!(count(sorted.iter(), FaultDomain::Subnet), distinct);
            prop_assert_eq!(count(sorted.iter(), FaultDomain::Node), subnets.len());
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
        assert_eq!(count(sorted[..5].iter(), FaultDomain::Subnet), 5);
    }
}
