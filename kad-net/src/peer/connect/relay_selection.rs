//! Selects the relays of a peer and their addresses.
//!
//! Both ends punch the address at which the relay sees the other one. So this node should connect
//! to the relay in the address family that the peer uses there; over IPv6 there is usually no NAT.
//! A peer record has the relay address that the peer uses. A peer with one address family alone
//! adds the other address for nodes that have only that one.

use std::net::IpAddr;

use kad_core::Contact;

use crate::nat::candidates::Candidate;
use crate::nat::prefix::Family;
use crate::quic::address::NodeAddress;
use crate::transport::WireAddress as _;
use crate::wire::peer_record::PeerRecord;

/// The relays of a peer record, each in one address family. IPv6 comes first, as it is easiest to
/// punch, and the families alternate, as one of them may be broken. Relays without a route from
/// this machine are left out.
pub(crate) fn usable_relays(
    peer_record: &PeerRecord<NodeAddress>,
    has_route: impl Fn(IpAddr) -> bool,
) -> Vec<Contact<NodeAddress>> {
    let candidates = &peer_record.candidates;
    let is_v6 = |candidate: &Candidate| Family::of(candidate.address.ip()) == Family::V6;
    // An IPv6 address may be without a route, but IPv4 addresses usually have one.
    let peer_family = if !candidates.is_empty() && candidates.iter().all(is_v6) {
        Family::V6
    } else {
        Family::V4
    };
    let mut v6 = Vec::new();
    let mut v4 = Vec::new();
    for relay in &peer_record.relays {
        let contact_in = |family| {
            let mut sockets = relay.address.sockets().to_vec();
            sockets.retain(|socket| Family::of(socket.ip()) == family && has_route(socket.ip()));
            Some((family, Contact::new(relay.id, NodeAddress::new(&sockets)?)))
        };
        match contact_in(peer_family).or_else(|| contact_in(peer_family.other())) {
            Some((Family::V6, contact)) => v6.push(contact),
            Some((Family::V4, contact)) => v4.push(contact),
            None => {}
        }
    }
    let alternating = (0..v6.len().max(v4.len())).flat_map(|n| [v6.get(n), v4.get(n)]);
    alternating.flatten().cloned().collect()
}

#[cfg(test)]
mod tests {
    use kad_core::NodeId;

    use super::*;
    use crate::nat::candidates::CandidateKind;

    fn peer_record(candidates: &[&str], relays: &[&str]) -> PeerRecord<NodeAddress> {
        let observed = |address: &&str| Candidate {
            address: address.parse().unwrap(),
            kind: CandidateKind::Observed,
        };
        let relay = |(n, address): (usize, &&str)| {
            let id = NodeId::from_limbs([n as u64 + 1, 0, 0, 0]);
            Contact::new(id, address.parse().unwrap())
        };
        PeerRecord {
            candidates: candidates.iter().map(observed).collect(),
            relays: relays.iter().enumerate().map(relay).collect(),
            ..PeerRecord::default()
        }
    }

    fn selected(
        peer_record: &PeerRecord<NodeAddress>,
        has_route: impl Fn(IpAddr) -> bool,
    ) -> Vec<String> {
        let usable_relays = usable_relays(peer_record, has_route);
        usable_relays
            .iter()
            .map(|contact| contact.address.to_string())
            .collect()
    }

    const V4: [&str; 3] = ["9.0.0.1:1", "9.0.0.2:1", "9.0.0.3:1"];

    #[test]
    fn relays_of_a_dual_stack_peer_begin_with_ipv6_and_alternate_the_families() {
        let both = peer_record(
            &["8.8.8.8:4001", "[2001:db8::1]:4001"],
            &[V4[0], "[2001:db8:a::1]:1", V4[1], "[2001:db8:b::1]:1"],
        );
        let expected = ["[2001:db8:a::1]:1", V4[0], "[2001:db8:b::1]:1", V4[1]];
        assert_eq!(selected(&both, |_| true), expected);
        assert_eq!(selected(&both, |ip| ip.is_ipv4()), V4[..2]);
        assert_eq!(
            selected(&both, |ip| ip.is_ipv6()),
            [expected[0], expected[2]]
        );
    }

    #[test]
    fn relays_are_dialled_in_the_address_family_of_the_peer_if_possible() {
        let relays = ["9.0.0.1:1,[2001:db8:a::1]:1", "9.0.0.2:1,[2001:db8:b::1]:1"];
        let v6 = ["[2001:db8:a::1]:1", "[2001:db8:b::1]:1"];
        let only_v4 = peer_record(&["8.8.8.8:4001", "[fd00::7]:4001"], &relays);
        let only_v6 = peer_record(&["[2001:db8::1]:4001"], &relays);
        let unknown = peer_record(&[], &relays);
        assert_eq!(selected(&only_v4, |_| true), V4[..2]);
        assert_eq!(selected(&unknown, |_| true), V4[..2]);
        assert_eq!(selected(&only_v6, |_| true), v6);
        assert_eq!(selected(&only_v4, |ip| ip.is_ipv6()), v6);
        assert_eq!(selected(&only_v6, |ip| ip.is_ipv4()), V4[..2]);
        assert!(selected(&peer_record(&[], &V4), |ip| ip.is_ipv6()).is_empty());
    }
}
