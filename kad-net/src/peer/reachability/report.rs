//! What a node knows about its reachability, and its peer record.

use std::net::SocketAddr;

use kad_core::Contact;

use crate::nat::candidates::{Candidate, CandidateKind, MAX_CANDIDATES};
use crate::nat::observation::{Family, NatMapping};
use crate::nat::reachability::{Mode, ProbeProgress};
use crate::quic::address::NodeAddress;
use crate::wire::Scope;
use crate::wire::peer_record::PeerRecord;

/// Interface addresses in a peer record, one of each address family; others are left out.
const MAX_LAN: usize = 2;

/// What a node knows about its reachability.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkReport {
    /// Server or client mode.
    pub mode: Mode,
    /// [`Scope::Global`] once the node has dialled a public address, or was started with that
    /// scope.
    pub scope: Scope,
    /// Mapping behaviour of its IPv4 NAT.
    pub mapping: NatMapping,
    /// Mapping behaviour for IPv6, which rarely has a NAT.
    pub mapping_v6: NatMapping,
    /// Addresses that several peers observed, the most frequent first.
    pub observed: Vec<SocketAddr>,
    /// Addresses at which unsolicited packets arrived.
    pub reachable: Vec<SocketAddr>,
    /// The progress of the checks while `reachable` is empty.
    pub probe_progress: ProbeProgress,
    /// Addresses that a router forwards.
    pub mapped: Vec<SocketAddr>,
    /// Addresses of its interfaces and sockets.
    pub lan: Vec<SocketAddr>,
    /// The relays with a reservation, fastest first; at most 3.
    pub relays: Vec<Contact<NodeAddress>>,
}

impl NetworkReport {
    pub(crate) const fn new(mode: Mode, scope: Scope) -> Self {
        Self {
            mode,
            scope,
            mapping: NatMapping::Unknown,
            mapping_v6: NatMapping::Unknown,
            observed: Vec::new(),
            reachable: Vec::new(),
            probe_progress: ProbeProgress::NoHelpers,
            mapped: Vec::new(),
            lan: Vec::new(),
            relays: Vec::new(),
        }
    }

    /// Mapping behaviour of the NAT in this address family.
    pub(crate) const fn mapping_of(&self, family: Family) -> NatMapping {
        match family {
            Family::V4 => self.mapping,
            Family::V6 => self.mapping_v6,
        }
    }

    /// Its candidate addresses, each once and with its best kind. At most [`MAX_CANDIDATES`], best
    /// first.
    #[must_use]
    pub fn candidates(&self) -> Vec<Candidate> {
        let public = [
            (&self.reachable, CandidateKind::Verified),
            (&self.mapped, CandidateKind::Mapped),
            (&self.observed, CandidateKind::Observed),
        ];
        let public = public
            .iter()
            .flat_map(|&(list, kind)| list.iter().map(move |&address| Candidate { address, kind }));
        let lan = self
            .lan
            .iter()
            .filter(|address| public.clone().all(|other| other.address != **address));
        let lan = lan.take(MAX_LAN).map(|&address| Candidate {
            address,
            kind: CandidateKind::Lan,
        });
        let mut all: Vec<Candidate> = Vec::new();
        for candidate in lan.chain(public.clone()) {
            if all.len() < MAX_CANDIDATES && all.iter().all(|one| one.address != candidate.address)
            {
                all.push(candidate);
            }
        }
        all
    }

    /// The peer record of the node.
    #[must_use]
    pub fn peer_record(&self) -> PeerRecord<NodeAddress> {
        PeerRecord {
            candidates: self.candidates(),
            // IPv4 counts, as IPv6 rarely has a NAT.
            mapping: match self.mapping {
                NatMapping::Unknown => self.mapping_v6,
                known => known,
            },
            relays: self.relays.clone(),
            is_server: self.mode == Mode::Server,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_record_lists_each_address_once_with_its_best_candidate_kind() {
        let socket = |text: &str| text.parse::<SocketAddr>().unwrap();
        let network_report = NetworkReport {
            observed: vec![socket("8.8.8.8:4001"), socket("8.8.8.8:4002")],
            reachable: vec![socket("8.8.8.8:4002")],
            mapped: vec![socket("8.8.8.8:4002"), socket("8.8.8.8:4003")],
            lan: vec![
                socket("8.8.8.8:4001"),
                socket("192.168.0.7:4001"),
                socket("10.0.0.1:4001"),
                socket("10.0.0.2:4001"),
            ],
            ..NetworkReport::new(Mode::Client, Scope::Global)
        };
        let peer_record = network_report.peer_record();
        let described: Vec<_> = peer_record
            .candidates
            .iter()
            .map(|candidate| (candidate.kind, candidate.address.to_string()))
            .collect();
        let expected = [
            (CandidateKind::Lan, "192.168.0.7:4001"),
            (CandidateKind::Lan, "10.0.0.1:4001"),
            (CandidateKind::Verified, "8.8.8.8:4002"),
            (CandidateKind::Mapped, "8.8.8.8:4003"),
            (CandidateKind::Observed, "8.8.8.8:4001"),
        ];
        assert_eq!(
            described,
            expected.map(|(kind, text)| (kind, text.to_owned()))
        );
        assert!(!peer_record.is_server);
        assert!(
            PeerRecord::decode(&peer_record.encode().unwrap(), Scope::Any).unwrap() == peer_record
        );
    }
}
