//! IPv4 and IPv6: which one has a route, which one is dialled first, and the addresses at which
//! peers were reached in each.
//!
//! A machine may have a socket but no route for an address family, and packets are lost silently
//! then. So the operating system is asked for a route before each dial. Dual-stack peers are
//! dialled over either family, half of them each, as a node needs connections in both to learn its
//! addresses.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use kad_core::{Duration, Instant, NodeId};
use parking_lot::Mutex;

use super::address::NodeAddress;
use crate::nat::prefix::Family;

/// Peers whose addresses are remembered, several times the size of a routing table. Full: the one
/// reached longest ago is removed.
const MAX_PEERS: usize = 2048;

/// Claimed addresses in the other address family that wait to be dialled. Full: further ones are
/// ignored until they are claimed again.
const MAX_CLAIMS: usize = 64;

/// How long an address stays valid after a peer was reached there.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// Whether the operating system has a route. Connecting a UDP socket looks it up without sending
/// anything.
pub(crate) fn has_route(to: IpAddr) -> bool {
    let any: IpAddr = match Family::of(to) {
        Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
        Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    let looked_up =
        UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((to.to_canonical(), 9)));
    looked_up.is_ok()
}

/// Whether there is a route to the internet in this address family. The addresses are reserved for
/// documentation (RFC 5737, RFC 3849) and lie behind the default route.
pub(crate) fn has_default_route(family: Family) -> bool {
    has_route(match family {
        Family::V4 => Ipv4Addr::new(198, 51, 100, 1).into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    })
}

/// Whether there is no route to this address, while the other address family works. Without any
/// network, dials wait for one.
pub(crate) fn is_unroutable(to: IpAddr) -> bool {
    !has_route(to) && has_default_route(Family::of(to).other())
}

/// The address family in which a dual-stack peer is dialled first. Both ends choose the same one,
/// so that they share one connection.
pub(crate) fn preferred_family(local: NodeId, peer: NodeId) -> Family {
    match (local.to_bytes()[31] ^ peer.to_bytes()[31]) & 1 {
        0 => Family::V4,
        _ => Family::V6,
    }
}

/// The addresses at which this node has reached peers, in each address family. Only these are
/// passed on to others; an address that is merely claimed has to be dialled first.
#[derive(Default)]
pub(crate) struct AddressBook(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// For each [`Family`], the address and when the peer was reached there.
    peers: BTreeMap<NodeId, [Option<(SocketAddr, Instant)>; 2]>,
    claims: VecDeque<(NodeId, SocketAddr)>,
}

impl AddressBook {
    /// Records that a dial to this address reached the authenticated peer.
    pub(crate) fn insert(&self, now: Instant, peer: NodeId, address: SocketAddr) {
        let peers = &mut self.0.lock().peers;
        if peers.len() >= MAX_PEERS && !peers.contains_key(&peer) {
            let oldest = peers
                .iter()
                .min_by_key(|(_, entries)| entries.iter().flatten().map(|(_, time)| time).max());
            if let Some((&oldest, _)) = oldest {
                peers.remove(&oldest);
            }
        }
        peers.entry(peer).or_default()[Family::of(address.ip()) as usize] = Some((address, now));
    }

    /// Removes an address at which the peer no longer answers.
    pub(crate) fn remove(&self, peer: NodeId, address: SocketAddr) {
        if let Some(entries) = self.0.lock().peers.get_mut(&peer) {
            entries[Family::of(address.ip()) as usize].take_if(|(known, _)| *known == address);
        }
    }

    /// The address at which a peer was reached in this family.
    pub(crate) fn get(&self, now: Instant, peer: &NodeId, family: Family) -> Option<SocketAddr> {
        let (address, since) = self.0.lock().peers.get(peer)?[family as usize]?;
        (now.since(since) < ADDRESS_LIFETIME).then_some(address)
    }

    /// `known` together with the peer's address in the other family, if it was reached there.
    pub(crate) fn address(
        &self,
        now: Instant,
        peer: &NodeId,
        known: SocketAddr,
    ) -> Option<NodeAddress> {
        let other = self.get(now, peer, Family::of(known.ip()).other())?;
        NodeAddress::new(&[known, other])
    }

    /// Queues an unconfirmed address for a dial, unless the peer was already reached in that
    /// family.
    pub(crate) fn claim(&self, now: Instant, peer: NodeId, address: SocketAddr) {
        if self.get(now, &peer, Family::of(address.ip())).is_some() {
            return;
        }
        let claims = &mut self.0.lock().claims;
        if let Some(claim) = claims.iter_mut().find(|claim| claim.0 == peer) {
            claim.1 = address;
        } else if claims.len() < MAX_CLAIMS {
            claims.push_back((peer, address));
        }
    }

    /// Removes up to `limit` claims, the oldest first.
    pub(crate) fn take_claims(&self, limit: usize) -> Vec<(NodeId, SocketAddr)> {
        let claims = &mut self.0.lock().claims;
        claims.drain(..limit.min(claims.len())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u64) -> NodeId {
        NodeId::from_limbs([n, 0, 0, n])
    }

    fn at(secs: u64) -> Instant {
        Instant::from_micros(secs * 1_000_000)
    }

    #[test]
    fn the_addresses_at_which_a_peer_was_reached_are_kept_until_they_expire() {
        let reached = AddressBook::default();
        let v4: SocketAddr = "8.8.8.8:4001".parse().unwrap();
        let v6: SocketAddr = "[2001:db8::1]:4001".parse().unwrap();
        let address = |secs, known: SocketAddr| {
            let both = reached.address(at(secs), &peer(1), known);
            both.unwrap_or_else(|| known.into()).to_string()
        };
        assert_eq!(address(0, v4), "8.8.8.8:4001");
        reached.insert(at(0), peer(1), v6);
        assert_eq!(address(1, v4), "8.8.8.8:4001,[2001:db8::1]:4001");
        assert_eq!(
            address(1, v6),
            "[2001:db8::1]:4001",
            "it was not reached over IPv4"
        );
        reached.insert(at(10), peer(1), v4);
        assert_eq!(address(11, v6), "8.8.8.8:4001,[2001:db8::1]:4001");
        assert_eq!(address(3_600, v4), "8.8.8.8:4001", "too long ago");
        let elsewhere = "[2001:db8::2]:4001".parse().unwrap();
        reached.insert(at(20), peer(1), v6);
        reached.remove(peer(1), elsewhere);
        assert_eq!(address(21, v4), "8.8.8.8:4001,[2001:db8::1]:4001");
        reached.remove(peer(1), v6);
        assert_eq!(address(21, v4), "8.8.8.8:4001");
    }

    #[test]
    fn the_address_book_is_bounded_and_evicts_the_oldest_peer() {
        let reached = AddressBook::default();
        let v6: SocketAddr = "[2001:db8::1]:4001".parse().unwrap();
        for n in 0..2 * MAX_PEERS as u64 {
            reached.insert(at(n), peer(n), v6);
        }
        assert_eq!(reached.0.lock().peers.len(), MAX_PEERS);
        let newest = 2 * MAX_PEERS as u64 - 1;
        assert_eq!(reached.get(at(newest), &peer(newest), Family::V6), Some(v6));
        assert_eq!(reached.get(at(newest), &peer(0), Family::V6), None);
    }

    #[test]
    fn claims_are_bounded_and_taken_once() {
        let reached = AddressBook::default();
        let v6: SocketAddr = "[2001:db8::1]:4001".parse().unwrap();
        reached.insert(at(0), peer(0), v6);
        let last = 2 * MAX_CLAIMS as u64;
        // The address of the first peer is already confirmed.
        for n in std::iter::once(0).chain((1..=last).rev()) {
            reached.claim(at(1), peer(n), v6);
        }
        assert_eq!(
            reached.take_claims(1),
            [(peer(last), v6)],
            "the oldest claim"
        );
        assert_eq!(reached.take_claims(usize::MAX / 2).len(), MAX_CLAIMS - 1);
        assert!(reached.take_claims(1).is_empty());
    }

    #[test]
    fn both_ends_prefer_the_same_family_and_peers_split_evenly_between_families() {
        let id = |n: u8| kad_core::Keypair::from_secret(&[n; 32]).node_id();
        let first: Vec<Family> = (2..130).map(|n| preferred_family(id(1), id(n))).collect();
        assert!((2..130).all(|n| preferred_family(id(n), id(1)) == first[usize::from(n) - 2]));
        let v6 = first.iter().filter(|family| **family == Family::V6).count();
        assert!((32..=96).contains(&v6), "{v6} of 128");
    }

    #[test]
    fn localhost_has_a_route() {
        assert!(has_route(Ipv4Addr::LOCALHOST.into()));
        assert!(!is_unroutable(Ipv4Addr::LOCALHOST.into()));
    }
}
