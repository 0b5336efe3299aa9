//! The exchange of candidate addresses and NAT behaviour over the authenticated connection through
//! a relay. Neither the relay nor others can change them.

use std::time::Duration;

use bytes::Bytes;
use quinn::{RecvStream, SendStream};

use crate::nat::candidates::{Candidate, CandidateKind, MAX_CANDIDATES};
use crate::nat::observation::{Family, NatMapping};
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::Circuit;
use crate::peer::session::accept::reset;
use crate::quic::error::code;
use crate::quic::rpc::STREAM_NAT;
use crate::wire::nat::{MAX_NAT_FRAME, NatRefusal, NatRequest, NatResponse};

/// Timeout of the exchange: a few round trips.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The mapping behaviour of a node's NAT, and its candidate addresses.
pub(crate) type Candidates = (NatMapping, Vec<Candidate>);

/// Sends the candidates of this node and returns those of the peer; `None` if the peer does not
/// punch holes.
pub(crate) async fn request(
    network: &PeerNetwork,
    circuit: &Circuit,
    relayed: &quinn::Connection,
) -> Option<Candidates> {
    let (mapping, candidates) = local(network, circuit);
    let request = NatRequest::Candidates {
        mapping,
        candidates,
    };
    let frame = request.encode().ok()?;
    let exchange = async {
        let (mut send, mut recv) = relayed.open_bi().await.ok()?;
        let mut chunks = [Bytes::from_static(&[STREAM_NAT]), frame];
        send.write_all_chunks(&mut chunks).await.ok()?;
        send.finish().ok()?;
        recv.read_to_end(MAX_NAT_FRAME).await.ok()
    };
    let answer = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange)
        .await
        .ok()??;
    match NatResponse::decode(&Bytes::from(answer), &request, network.connector.scope()) {
        Ok(NatResponse::Candidates {
            mapping,
            candidates,
        }) => Some((mapping, candidates)),
        _ => None,
    }
}

/// Reads the candidates of the peer and answers with those of this node.
pub(crate) async fn answer(
    network: &PeerNetwork,
    circuit: &Circuit,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Option<Candidates> {
    let Ok(frame) = recv.read_to_end(MAX_NAT_FRAME).await else {
        reset(send, recv, code::TOO_LARGE);
        return None;
    };
    let (frame, remote) = match &NatRequest::decode(&Bytes::from(frame), network.connector.scope())
    {
        Ok(
            request @ NatRequest::Candidates {
                mapping,
                candidates,
            },
        ) => {
            let remote = (*mapping, candidates.clone());
            let (mapping, candidates) = local(network, circuit);
            (
                NatResponse::Candidates {
                    mapping,
                    candidates,
                }
                .encode(request),
                Some(remote),
            )
        }
        Ok(_) => (NatResponse::refusal(NatRefusal::Unsupported), None),
        Err(error) => (NatResponse::refusal(NatRefusal::of_error(error)), None),
    };
    // If the peer is gone, its connection reports that.
    send.write_chunk(frame.ok()?).await.ok()?;
    send.finish().ok()?;
    remote
}

/// The candidates of this node. They include the address that the relay observed: a new node knows
/// no other, and behind a NAT with endpoint-dependent mapping it is still the right host.
pub(crate) fn local(network: &PeerNetwork, circuit: &Circuit) -> Candidates {
    let report = network.reachability.network_report();
    let address = circuit.info.observed;
    let report = report.borrow();
    let mut candidates = report.candidates();
    if candidates
        .iter()
        .all(|candidate| candidate.address != address)
    {
        candidates.truncate(MAX_CANDIDATES - 1);
        candidates.push(Candidate {
            address,
            kind: CandidateKind::Observed,
        });
    }
    // Hole punching uses the address family of the observed addresses.
    (report.mapping_of(Family::of(address.ip())), candidates)
}
