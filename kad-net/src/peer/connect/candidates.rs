//! The exchange of candidate addresses and NAT behaviour over the authenticated connection through a relay. Neither the
//! relay nor others can change them.

use std::time::Duration;

use bytes::Bytes;

use super::circuit::Circuit;
use crate::nat::candidates::{Candidate, CandidateKind, MAX_CANDIDATES};
use crate::nat::observation::{Family, NatClass};
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::Opened;
use crate::peer::session::accept::STREAM_REACH;
use crate::wire::reach::{MAX_REACH_FRAME, ReachAnswer, ReachRequest};

/// Timeout of the exchange: a few round trips.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the candidates of this node and returns those of the peer.
pub(crate) async fn ask(
    network: &PeerNetwork,
    circuit: &Circuit,
    relayed: &quinn::Connection,
) -> Option<(NatClass, Vec<Candidate>)> {
    let (own, candidates) = own(network, &circuit.opened);
    let request = ReachRequest::Candidates {
        class: own,
        candidates,
    };
    let frame = request.encode().ok()?;
    let asking = async {
        let (mut send, mut recv) = relayed.open_bi().await.ok()?;
        let mut chunks = [Bytes::from_static(&[STREAM_REACH]), frame];
        send.write_all_chunks(&mut chunks).await.ok()?;
        send.finish().ok()?;
        recv.read_to_end(MAX_REACH_FRAME).await.ok()
    };
    let answer = tokio::time::timeout(EXCHANGE_TIMEOUT, asking).await.ok()??;
    match ReachAnswer::decode(&Bytes::from(answer), &request, network.connector.scope()) {
        Ok(ReachAnswer::Candidates { class, candidates }) => Some((class, candidates)),
        // The peer does not punch, so the relayed path stays.
        _ => None,
    }
}

/// The NAT behaviour and candidates of this node. They include the address that the relay observed: a new node knows no
/// other, and behind a NAT with endpoint-dependent mapping it is still the right host.
pub(crate) fn own(network: &PeerNetwork, opened: &Opened) -> (NatClass, Vec<Candidate>) {
    let network_report = network.reach.network_report();
    let network_report = network_report.borrow();
    let mut candidates = network_report.candidates();
    if candidates
        .iter()
        .all(|candidate| candidate.address != opened.seen)
    {
        candidates.truncate(MAX_CANDIDATES - 1);
        candidates.push(Candidate {
            address: opened.seen,
            kind: CandidateKind::Observed,
        });
    }
    #[cfg(test)]
    if let Some(class) = *network.connector.class.lock() {
        return (class, candidates);
    }
    // Hole punching uses the address family of the observed addresses.
    (network_report.class_of(Family::of(opened.seen.ip())), candidates)
}
