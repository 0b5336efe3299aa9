//! Addresses in the values of records: peer records, and the prefix of an announcement. What is
//! valid survives a round trip, and names only addresses within the scope.
#![no_main]

use std::net::SocketAddr;

use bytes::Bytes;
use kad_core::{Contact, NodeId};
use kad_net::WireAddress as _;
use kad_net::nat::candidates::{Candidate, CandidateKind, MAX_CANDIDATES};
use kad_net::nat::observation::NatMapping;
use kad_net::peer_record::PeerRecord;
use kad_net::quic::NodeAddress;
use kad_net::wire::Scope;
use kad_net::wire::announcement::{split_address, with_address, without_address};

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let address: NodeAddress = "1.2.3.4:4000,[2a00::1]:4000".parse().unwrap();
    let candidate = |address: &str, kind| Candidate {
        address: address.parse().unwrap(),
        kind,
    };
    let record = PeerRecord {
        candidates: vec![
            candidate("10.0.0.1:4000", CandidateKind::Lan),
            candidate("[2a00::2]:4000", CandidateKind::Verified),
        ],
        mapping: NatMapping::EndpointIndependent,
        relays: vec![Contact::new(NodeId::from_bytes([1; 32]), address.clone())],
        is_server: true,
    };
    vec![
        record.encode().unwrap(),
        with_address(&address, b"payload").unwrap(),
    ]
}

fn check(input: &[u8]) -> bool {
    let is_valid = |scope| check_peer_record(input, scope) | check_announcement(input, scope);
    is_valid(Scope::Any) & is_valid(Scope::Global)
}

fn check_peer_record(value: &[u8], scope: Scope) -> bool {
    let Ok(record) = PeerRecord::<NodeAddress>::decode(value, scope) else {
        return false;
    };
    assert!(record.candidates.len() <= MAX_CANDIDATES);
    for candidate in &record.candidates {
        let scope = if candidate.kind == CandidateKind::Lan {
            Scope::Any
        } else {
            scope
        };
        assert_within(scope, &[candidate.address]);
    }
    for relay in &record.relays {
        assert_within(scope, relay.address.sockets());
    }
    assert_eq!(
        PeerRecord::decode(&record.encode().unwrap(), scope),
        Ok(record)
    );
    true
}

fn check_announcement(signed: &[u8], scope: Scope) -> bool {
    let split = |bytes: Vec<u8>| split_address::<NodeAddress>(&bytes.into(), scope);
    // No payload of an application is taken for an address.
    assert_eq!(
        split(without_address(signed)),
        (None, Bytes::copy_from_slice(signed))
    );
    let (address, payload) = split(signed.to_vec());
    assert!(signed.ends_with(&payload));
    let Some(address) = address else { return false };
    assert_within(scope, address.sockets());
    assert_eq!(
        split(with_address(&address, &payload).unwrap()),
        (Some(address), payload)
    );
    true
}

fn assert_within(scope: Scope, sockets: &[SocketAddr]) {
    assert!(
        sockets.iter().all(|socket| scope.admits(*socket)),
        "{sockets:?}"
    );
}
