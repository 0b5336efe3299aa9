//! Arbitrary NAT traversal messages. The fuzzer includes this file.

use std::net::IpAddr;
use std::time::Duration;

use kad_net::nat::candidates::{Candidate, CandidateKind, MAX_CANDIDATES};
use kad_net::nat::observation::NatMapping;
use kad_net::nat::relay::CircuitId;
use kad_net::wire::Scope;
use kad_net::wire::nat::{CircuitLimits, NatRefusal, NatRequest, NatResponse};
use proptest::collection::vec;
use proptest::prelude::*;

use super::messages::{Family, id, socket};
use super::variants::any_variant;

fn host() -> impl Strategy<Value = IpAddr> {
    socket(Family::Both).prop_map(|socket| socket.ip())
}

fn circuit() -> impl Strategy<Value = CircuitId> {
    any::<u64>().prop_map(CircuitId)
}

fn limits() -> impl Strategy<Value = CircuitLimits> {
    (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(bytes, seconds, rate)| CircuitLimits {
        bytes,
        seconds,
        rate,
    })
}

fn wait() -> impl Strategy<Value = Duration> {
    any::<u16>().prop_map(|millis| Duration::from_millis(millis.into()))
}

pub(crate) fn mapping() -> impl Strategy<Value = NatMapping> {
    prop_oneof![
        Just(NatMapping::Unknown),
        Just(NatMapping::EndpointIndependent),
        Just(NatMapping::EndpointDependent)
    ]
}

pub(crate) fn candidates() -> impl Strategy<Value = Vec<Candidate>> {
    let kind = prop_oneof![
        Just(CandidateKind::Lan),
        Just(CandidateKind::Verified),
        Just(CandidateKind::Mapped),
        Just(CandidateKind::Observed)
    ];
    let sane = socket(Family::Both).prop_filter("one that can be sent to", |socket| {
        Scope::Any.admits(*socket)
    });
    let candidate = (kind, sane).prop_map(|(kind, address)| Candidate { address, kind });
    vec(candidate, 0..=MAX_CANDIDATES)
}

pub(crate) fn request() -> impl Strategy<Value = NatRequest> {
    let probe = || (socket(Family::Both), any::<[u8; 16]>());
    let incoming = (circuit(), id(), host(), socket(Family::Both), limits()).prop_map(
        |(circuit, from, from_host, observed, limits)| NatRequest::Incoming {
            circuit,
            from,
            from_host,
            observed,
            limits,
        },
    );
    any_variant! {
        NatRequest::Hello => Just(NatRequest::Hello),
        NatRequest::Check { .. } => probe().prop_map(|(address, nonce)| NatRequest::Check { address, nonce }),
        NatRequest::DialBack { .. } => probe().prop_map(|(address, nonce)| NatRequest::DialBack { address, nonce }),
        NatRequest::Reserve => Just(NatRequest::Reserve),
        NatRequest::Refresh => Just(NatRequest::Refresh),
        NatRequest::Release => Just(NatRequest::Release),
        NatRequest::Open { .. } => id().prop_map(|to| NatRequest::Open { to }),
        NatRequest::Incoming { .. } => incoming,
        NatRequest::Close { .. } => circuit().prop_map(|circuit| NatRequest::Close { circuit }),
        NatRequest::SyncRequest { .. } => circuit().prop_map(|circuit| NatRequest::SyncRequest { circuit }),
        NatRequest::Sync { .. } => (circuit(), wait()).prop_map(|(circuit, wait)| NatRequest::Sync { circuit, wait }),
        NatRequest::Candidates { .. } => {
            (mapping(), candidates()).prop_map(|(mapping, candidates)| NatRequest::Candidates { mapping, candidates })
        },
    }
}

const REFUSALS: [NatRefusal; 12] = [
    NatRefusal::Unsupported,
    NatRefusal::Malformed,
    NatRefusal::Busy,
    NatRefusal::TooSmall,
    NatRefusal::BadAddress,
    NatRefusal::NoTarget,
    NatRefusal::Full,
    NatRefusal::Relayed,
    NatRefusal::NoReservation,
    NatRefusal::Same,
    NatRefusal::NoCircuit,
    NatRefusal::AddressChanged,
];

/// A request, and an answer that may be given to it.
pub(crate) fn exchange() -> impl Strategy<Value = (NatRequest, NatResponse)> {
    let parts = (
        socket(Family::Both),
        any::<[bool; 4]>(),
        circuit(),
        (host(), host()),
        limits(),
        (any::<u64>(), wait()),
        (mapping(), candidates()),
        0..REFUSALS.len(),
    );
    (request(), parts).prop_map(
        |(
            asked,
            (
                observed,
                flags,
                circuit,
                hosts,
                limits,
                (seconds, wait),
                (mapping, candidates),
                refusal,
            ),
        )| {
            let answer = match asked {
                _ if flags[2] => NatResponse::Refused(REFUSALS[refusal]),
                NatRequest::Hello => NatResponse::Hello {
                    observed,
                    is_server: flags[0],
                    relays: flags[1],
                    other_address: flags[3].then_some(observed),
                },
                NatRequest::Reserve => NatResponse::Reserved {
                    lifetime: Duration::from_secs(seconds),
                    limits,
                },
                NatRequest::Refresh => NatResponse::Refreshed { observed },
                NatRequest::Open { .. } => NatResponse::Opened {
                    circuit,
                    peer_host: hosts.0,
                    observed,
                    limits,
                },
                NatRequest::SyncRequest { .. } => NatResponse::Sync { wait },
                NatRequest::Candidates { .. } => NatResponse::Candidates {
                    mapping,
                    candidates,
                },
                NatRequest::Check { .. }
                | NatRequest::DialBack { .. }
                | NatRequest::Release
                | NatRequest::Incoming { .. }
                | NatRequest::Close { .. }
                | NatRequest::Sync { .. } => NatResponse::Done,
            };
            (asked, answer)
        },
    )
}
