//! Dials the addresses of a peer.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kad_core::NodeId;

use super::AddressHints;
use super::error::{DialError, rate_limited};
use crate::nat::candidates::{Candidate, CandidateKind, PeerPair, is_local};
use crate::peer::PeerNetwork;
use crate::peer::session::PeerSession;
use crate::peer::session::path::{PathInfo, PathKind};
use crate::quic::address::{NodeAddress, canonical, is_virtual};
use crate::quic::dial::{handshake, race, within_limits};
use crate::quic::error::QuicError;
use crate::wire::Scope;
use crate::wire::peer_record::PeerRecord;

/// Delay before the next address is dialled too. Shorter than for DHT requests (RFC 8305, section
/// 5, allows 100 ms), as a user waits and the addresses are few.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// Local addresses of a peer from mDNS: two interfaces with two address families. Further ones are
/// ignored.
const MAX_LOCAL_HINTS: usize = 4;

/// An address to dial.
#[derive(Clone, Copy)]
struct Target {
    address: SocketAddr,
    kind: PathKind,
    reason: &'static str,
}

/// Dials all suitable addresses. The first one that reaches the peer becomes a path.
pub(crate) async fn dial(
    network: &Arc<PeerNetwork>,
    session: &Arc<PeerSession>,
    peer_record: &PeerRecord<NodeAddress>,
    hints: &AddressHints,
) -> Result<(), DialError> {
    let targets = targets(network, session.peer, peer_record, hints);
    if targets.is_empty() {
        return Err(DialError::NoAddress);
    }
    let dialling = |target: Target| attempt(network, target.address, session.peer);
    let winner = race(targets, ATTEMPT_DELAY, dialling).await;
    let (target, connection) = winner.map_err(|failures| most_specific(&failures))?;
    let path = PathInfo::direct(target.kind, target.address, true, target.reason);
    let is_added = session.add_path(connection, path);
    if !is_added {
        return Err(DialError::TooMany);
    }
    Ok(())
}

/// The failure that says most about the peer.
fn most_specific(failures: &[(Target, QuicError)]) -> DialError {
    let mut tried = failures.len();
    let mut specific = None;
    for (target, error) in failures {
        match error {
            QuicError::Closed => return DialError::Closed,
            QuicError::Admission(error) => return DialError::Admission(*error),
            QuicError::WrongIdentity { .. } | QuicError::OtherNetwork => {
                specific = Some(DialError::OtherNode {
                    address: target.address,
                });
            }
            QuicError::SelfDial | QuicError::NoSocket => tried -= 1,
            _ => {}
        }
    }
    specific.unwrap_or(match tried {
        0 | 1 => DialError::NoAnswer,
        _ => DialError::NoAnswers { tried },
    })
}

/// Dials one address, within the rate limits.
pub(crate) async fn attempt(
    network: &PeerNetwork,
    address: SocketAddr,
    peer: NodeId,
) -> Result<quinn::Connection, QuicError> {
    if !network.connector.may_dial(network.now(), address.ip()) {
        return Err(rate_limited());
    }
    let endpoint = network.transport.endpoint_for(address.ip());
    open_path(network, endpoint, address, peer).await
}

/// Opens a path over this endpoint, within the handshake timeout.
pub(crate) async fn open_path(
    network: &PeerNetwork,
    endpoint: Option<quinn::Endpoint>,
    address: SocketAddr,
    peer: NodeId,
) -> Result<quinn::Connection, QuicError> {
    let dialling = handshake(
        &network.transport,
        endpoint,
        &network.path_config,
        address,
        Some(peer),
    );
    let (connection, _) = within_limits(&network.transport, false, dialling).await?;
    network
        .transport
        .counters
        .dialled
        .fetch_add(1, Ordering::Relaxed);
    Ok(connection)
}

/// The addresses to dial, best first. Among addresses of one kind, that of an open DHT connection
/// comes first, as all NATs in between let packets through.
fn targets(
    network: &PeerNetwork,
    peer: NodeId,
    peer_record: &PeerRecord<NodeAddress>,
    hints: &AddressHints,
) -> Vec<Target> {
    let mut targets = Vec::new();
    if let Some(pooled) = network.transport.pool.get(&peer) {
        let address = pooled.address;
        targets.push(Target {
            address,
            kind: PathKind::of_address(address),
            reason: "dialled at the address of an open connection",
        });
    }
    let network_report = network.reachability.network_report();
    let own = network_report.borrow().candidates();
    let scope = network.connector.scope();
    for target in select_targets(peer_record, hints, scope, &own) {
        let ip = target.address.ip();
        let known = targets.iter().any(|known| known.address == target.address);
        if !(known || is_virtual(ip) || network.transport.is_unroutable(ip)) {
            targets.push(target);
        }
    }
    // The DHT connection may use either address family.
    targets.sort_by_key(|target| target.kind);
    targets
}

/// Selects the addresses to dial directly.
///
/// Local addresses from mDNS come first. They are followed by the candidates in the peer record:
/// verified addresses, forwarded ports and, if the peer is in server mode, observed addresses.
/// Private addresses in the record are used only if third parties see both nodes behind the same
/// NAT.
fn select_targets(
    peer_record: &PeerRecord<NodeAddress>,
    hints: &AddressHints,
    scope: Scope,
    own: &[Candidate],
) -> Vec<Target> {
    let pair = hosts_of_both(hints, scope, own);
    let ranked = pair.rank(&peer_record.candidates);
    // Skip the interface addresses of a peer in another network. Such an address can be public, as
    // is common with IPv6, but if it is reachable the record also lists it as a separate candidate.
    let is_usable = |candidate: &Candidate| {
        scope == Scope::Any || candidate.kind != CandidateKind::Lan || pair.is_same_network()
    };
    let ranked = ranked.into_iter().filter(is_usable);

    let target = |candidate: Candidate| {
        let address = candidate.address;
        let direct = if address.is_ipv4() {
            PathKind::DirectV4
        } else {
            PathKind::DirectV6
        };
        let (kind, reason) = match candidate.kind {
            CandidateKind::Lan => (PathKind::Lan, "dialled in the shared local network"),
            CandidateKind::Verified => (direct, "dialled at a verified address"),
            CandidateKind::Mapped => (
                PathKind::Mapped,
                "dialled at a port that the peer's router forwards",
            ),
            CandidateKind::Observed if peer_record.is_server => {
                (direct, "dialled at an observed address")
            }
            CandidateKind::Observed | CandidateKind::Relayed => return None,
        };
        Some(Target {
            address,
            kind,
            reason,
        })
    };

    let announced = hints
        .local
        .iter()
        .take(MAX_LOCAL_HINTS)
        .map(|address| canonical(*address))
        .filter(|address| is_local(address.ip()) && address.port() >= 1024)
        .map(|address| Target {
            address,
            kind: PathKind::Lan,
            reason: "dialled at an address announced in the local network",
        });

    announced.chain(ranked.filter_map(target)).collect()
}

/// The observed hosts of both nodes, if third parties see them in one network.
fn hosts_of_both(hints: &AddressHints, scope: Scope, own: &[Candidate]) -> PeerPair {
    let own_hosts = own
        .iter()
        .filter(|candidate| {
            matches!(
                candidate.kind,
                CandidateKind::Observed | CandidateKind::Verified
            )
        })
        .map(|candidate| candidate.address.ip());
    let mut pairs = own_hosts.flat_map(|own_host| {
        let hosts = hints.hosts.iter();
        hosts.map(move |peer_host| PeerPair {
            scope,
            own_host,
            peer_host: *peer_host,
        })
    });

    // Two different hosts: without observations they are not in one network.
    let own_host = IpAddr::from([192, 0, 2, 1]);
    let peer_host = IpAddr::from([192, 0, 2, 2]);
    pairs.find(PeerPair::is_same_network).unwrap_or(PeerPair {
        scope,
        own_host,
        peer_host,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(kind: CandidateKind, address: &str) -> Candidate {
        Candidate {
            address: address.parse().unwrap(),
            kind,
        }
    }

    fn selected(
        peer_record: &PeerRecord<NodeAddress>,
        hints: &AddressHints,
        own: &[Candidate],
    ) -> Vec<(PathKind, String)> {
        select_targets(peer_record, hints, Scope::Global, own)
            .iter()
            .map(|target| (target.kind, target.address.to_string()))
            .collect()
    }

    #[test]
    fn only_reachable_addresses_are_dialled() {
        let candidates = vec![
            candidate(CandidateKind::Observed, "8.8.8.8:4001"),
            candidate(CandidateKind::Mapped, "8.8.8.8:4002"),
            candidate(CandidateKind::Verified, "8.8.8.8:4003"),
            candidate(CandidateKind::Verified, "[2001:db8::1]:4003"),
            candidate(CandidateKind::Lan, "192.168.0.7:4001"),
        ];
        let mut peer_record = PeerRecord {
            candidates,
            ..PeerRecord::default()
        };
        let elsewhere = [candidate(CandidateKind::Observed, "9.9.9.9:1")];
        let same_nat = [candidate(CandidateKind::Observed, "8.8.8.8:5001")];
        let hints_v4 = AddressHints {
            hosts: vec!["8.8.8.8".parse().unwrap()],
            ..AddressHints::default()
        };
        let expected = [
            (PathKind::DirectV6, "[2001:db8::1]:4003".to_owned()),
            (PathKind::DirectV4, "8.8.8.8:4003".to_owned()),
            (PathKind::Mapped, "8.8.8.8:4002".to_owned()),
        ];
        assert_eq!(selected(&peer_record, &hints_v4, &elsewhere), expected);
        assert_eq!(
            selected(&peer_record, &hints_v4, &[]),
            expected,
            "a node without an observed address shares a NAT with no peer"
        );
        let lan = (PathKind::Lan, "192.168.0.7:4001".to_owned());
        assert_eq!(selected(&peer_record, &hints_v4, &same_nat)[0], lan);
        // Two nodes in one IPv6 /64, one of them without IPv4.
        let mut neighbour = PeerRecord {
            candidates: vec![
                candidate(CandidateKind::Observed, "[2001:db8::7]:4001"),
                candidate(CandidateKind::Lan, "[fd00::7]:4001"),
                candidate(CandidateKind::Lan, "[2001:db8::8]:4001"),
            ],
            ..PeerRecord::default()
        };
        let dual = [
            same_nat[0],
            candidate(CandidateKind::Observed, "[2001:db8::1]:5001"),
        ];
        let hints_v6 = AddressHints {
            hosts: vec!["2001:db8::7".parse().unwrap()],
            ..AddressHints::default()
        };
        assert_eq!(selected(&neighbour, &hints_v6, &dual).len(), 2);
        assert_eq!(
            selected(&neighbour, &hints_v6, &elsewhere),
            [],
            "an address of an interface means nothing elsewhere"
        );
        neighbour.is_server = true;
        assert_eq!(
            selected(&neighbour, &hints_v6, &elsewhere)[0].0,
            PathKind::DirectV6
        );
        peer_record.is_server = true;
        assert_eq!(
            selected(&peer_record, &hints_v4, &elsewhere)
                .last()
                .unwrap()
                .1,
            "8.8.8.8:4001"
        );
    }

    /// The public address of a victim is no secret, so any record can claim to be behind the same
    /// router.
    #[test]
    fn a_peer_record_alone_causes_no_dial_in_the_local_network() {
        let lan = |n: u8| candidate(CandidateKind::Lan, &format!("192.168.0.{n}:4001"));
        let mut peer_record = PeerRecord {
            candidates: (1..8).map(lan).collect(),
            ..PeerRecord::default()
        };
        let own = [candidate(CandidateKind::Observed, "8.8.8.8:5001")];
        for kind in [CandidateKind::Observed, CandidateKind::Verified] {
            peer_record.candidates.push(candidate(kind, "8.8.8.8:4001"));
        }
        let dialled = selected(&peer_record, &AddressHints::default(), &own);
        assert_eq!(dialled, [(PathKind::DirectV4, "8.8.8.8:4001".to_owned())]);
    }

    #[test]
    fn a_peer_discovered_in_the_local_network_is_dialled_only_at_private_addresses() {
        let heard = [
            "192.168.0.9:4001",
            "8.8.8.8:4001",
            "192.168.0.1:53",
            "10.0.0.9:4001",
            "10.0.0.8:4001",
        ];
        let hints = AddressHints {
            local: heard.map(|address| address.parse().unwrap()).to_vec(),
            ..AddressHints::default()
        };
        let dialled = selected(&PeerRecord::default(), &hints, &[]);
        let lan = |address: &str| (PathKind::Lan, address.to_owned());
        assert_eq!(dialled, [lan("192.168.0.9:4001"), lan("10.0.0.9:4001")]);
    }
}
