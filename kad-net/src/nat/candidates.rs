//! Candidate addresses of a peer (RFC 8445): their order, and which of them may be punched.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::prefix::{canonical, host};
use crate::wire::Scope;

/// Candidates of one peer: three of each family and two in its local network. The rest is dropped.
pub const MAX_CANDIDATES: usize = 8;

/// Addresses punched in one round, each of which receives about two dozen packets.
pub const MAX_TARGETS: usize = 4;

/// Type of a candidate address, in the order in which they are tried within one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CandidateKind {
    /// An interface address, reachable only from the same local network (host candidate).
    Lan,
    /// Dial-backs from uncontacted hosts have reached it.
    Verified,
    /// A router forwards it (port mapping).
    Mapped,
    /// Several peers see the node there (server-reflexive candidate).
    Observed,
    /// A relay forwards to it. It always works, at the relay's cost.
    Relayed,
}

/// An address of a peer. The peer itself claims the type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The address.
    pub address: SocketAddr,
    /// Its type.
    pub kind: CandidateKind,
}

/// This node and a peer, as the relay between them sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerPair {
    /// The address scope of the network.
    pub scope: Scope,
    /// Observed address of this node.
    pub own_host: IpAddr,
    /// Observed address of the peer.
    pub peer_host: IpAddr,
}

impl PeerPair {
    /// Sorts the candidates of a peer: LAN, verified IPv6, verified IPv4, mapped, observed,
    /// relayed. Returns at most [`MAX_CANDIDATES`], without duplicates.
    ///
    /// Private addresses count only if both peers have the same observed address. Otherwise a peer
    /// could make this node dial any host of its local network.
    #[must_use]
    pub fn rank(&self, candidates: &[Candidate]) -> Vec<Candidate> {
        // Bounds the cost of sorting; honest peers never send this many.
        let mut ranked: Vec<_> = (candidates.iter().take(4 * MAX_CANDIDATES))
            .map(|&Candidate { address, kind }| Candidate {
                address: canonical(address),
                kind,
            })
            .filter(|candidate| self.admits(candidate))
            .collect();
        ranked.sort_by_key(|candidate| {
            let late = candidate.kind == CandidateKind::Verified && candidate.address.is_ipv4();
            (candidate.kind, late, candidate.address)
        });
        let mut seen = BTreeSet::new();
        ranked.retain(|candidate| seen.insert(candidate.address));
        ranked.truncate(MAX_CANDIDATES);
        ranked
    }

    /// Addresses to punch, in the given order: those on the observed host of the peer, and those in
    /// the shared local network. A peer can therefore not direct packets at a third party. At most
    /// [`MAX_TARGETS`].
    #[must_use]
    pub fn targets(&self, ranked: &[Candidate]) -> Vec<SocketAddr> {
        let may_be_punched = |candidate: &&Candidate| {
            candidate.kind != CandidateKind::Relayed
                && self.admits(candidate)
                && self.may_be_peer(candidate.address)
        };
        let fit = ranked.iter().filter(may_be_punched);
        fit.map(|candidate| candidate.address)
            .take(MAX_TARGETS)
            .collect()
    }

    /// Whether both peers share a local network: one IPv4 address or one IPv6 /64.
    #[must_use]
    pub fn is_same_network(&self) -> bool {
        host(self.own_host) == host(self.peer_host)
    }

    fn may_be_peer(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        self.scope == Scope::Any || ip == self.peer_host.to_canonical() || is_local(ip)
    }

    fn admits(&self, candidate: &Candidate) -> bool {
        let address = candidate.address;
        if self.scope == Scope::Global && is_local(address.ip()) {
            // Ports below 1024 are refused, so that no peer can make this node dial the services of
            // its router.
            return candidate.kind == CandidateKind::Lan
                && self.is_same_network()
                && address.port() >= 1024;
        }
        self.scope.admits(address)
    }
}

/// Whether the address is private. Loopback and link-local addresses are never candidates.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::CandidateKind::{Lan, Mapped, Observed, Relayed, Verified};
    use super::*;

    fn pair(own: &str, peer: &str) -> PeerPair {
        PeerPair {
            scope: Scope::Global,
            own_host: own.parse().unwrap(),
            peer_host: peer.parse().unwrap(),
        }
    }

    fn candidate(kind: CandidateKind, address: &str) -> Candidate {
        Candidate {
            address: address.parse().unwrap(),
            kind,
        }
    }

    fn addresses(candidates: &[Candidate]) -> Vec<String> {
        candidates
            .iter()
            .map(|candidate| candidate.address.to_string())
            .collect()
    }

    #[test]
    fn candidates_are_ranked_by_cost() {
        let all = [
            candidate(Relayed, "9.9.9.9:4000"),
            candidate(Observed, "8.8.8.8:4001"),
            candidate(Observed, "8.8.8.8:4002"),
            candidate(Mapped, "8.8.8.8:4002"),
            candidate(Verified, "8.8.8.8:4003"),
            candidate(Verified, "[2001:db8::1]:4001"),
            candidate(Lan, "192.168.0.7:4001"),
            candidate(
                Observed,
                "::ffff:8.8.8.8:4001".trim_start_matches("::ffff:"),
            ),
        ];
        let order = [
            "[2001:db8::1]:4001",
            "8.8.8.8:4003",
            "8.8.8.8:4002",
            "8.8.8.8:4001",
            "9.9.9.9:4000",
        ];
        assert_eq!(addresses(&pair("7.7.7.7", "8.8.8.8").rank(&all)), order);
        let together = pair("8.8.8.8", "::ffff:8.8.8.8").rank(&all);
        assert_eq!(addresses(&together)[0], "192.168.0.7:4001");
        assert_eq!(together.len(), 6);
    }

    #[test]
    fn a_peer_cannot_direct_punches_at_third_parties_or_foreign_local_networks() {
        let all = [
            candidate(Verified, "6.6.6.6:4001"),
            candidate(Lan, "6.6.6.6:4001"),
            candidate(Observed, "8.8.8.8:4001"),
            candidate(Observed, "8.8.8.8:53"),
            candidate(Lan, "192.168.0.1:4001"),
            candidate(Observed, "192.168.0.1:4001"),
            candidate(Lan, "192.168.0.1:53"),
            candidate(Lan, "127.0.0.1:4001"),
            candidate(Lan, "169.254.0.1:4001"),
            candidate(Relayed, "8.8.8.8:4000"),
        ];
        let apart = pair("7.7.7.7", "8.8.8.8");
        assert_eq!(
            apart.targets(&apart.rank(&all)),
            ["8.8.8.8:4001".parse().unwrap()]
        );
        let together = pair("8.8.8.8", "8.8.8.8");
        let targets = together.targets(&together.rank(&all));
        assert_eq!(
            targets,
            [
                "192.168.0.1:4001".parse().unwrap(),
                "8.8.8.8:4001".parse().unwrap()
            ]
        );
    }

    proptest! {
        #[test]
        fn targets_are_bounded_and_on_the_host_of_the_peer(
            list in prop::collection::vec((0usize..5, 0u8..4, any::<u16>()), 0..100),
        ) {
            let kinds = [Lan, Verified, Mapped, Observed, Relayed];
            let all: Vec<_> = list
                .into_iter()
                .map(|(kind, last, port)| Candidate { address: ([8, 8, 8, last], port).into(), kind: kinds[kind] })
                .collect();
            let pair = pair("7.7.7.7", "8.8.8.1");
            let ranked = pair.rank(&all);
            prop_assert!(ranked.len() <= MAX_CANDIDATES);
            prop_assert!(ranked.windows(2).all(|two| two[0].kind <= two[1].kind));
            let targets = pair.targets(&ranked);
            prop_assert!(targets.len() <= MAX_TARGETS);
            // Also for candidates that were not ranked first.
            for target in targets.into_iter().chain(pair.targets(&all)) {
                prop_assert!(target.ip() == pair.peer_host && target.port() >= 1024);
            }
        }
    }
}
