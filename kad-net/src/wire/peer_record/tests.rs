use kad_core::NodeId;
use kad_core::routing::ID_BYTES;
use proptest::prelude::*;

use super::CandidateKind::{Lan, Mapped, Observed, Relayed, Verified};
use super::*;

fn candidate(kind: CandidateKind, address: &str) -> Candidate {
    Candidate {
        address: address.parse().unwrap(),
        kind,
    }
}

fn relay(first: u8, address: &str) -> Contact<SocketAddr> {
    Contact::new(
        NodeId::from_bytes([first; ID_BYTES]),
        address.parse().unwrap(),
    )
}

/// A peer record with all fields set.
fn full() -> PeerRecord<SocketAddr> {
    PeerRecord {
        candidates: vec![
            candidate(Verified, "[2001:db8::1]:4001"),
            candidate(Mapped, "203.0.113.7:4001"),
            candidate(Observed, "203.0.113.7:5000"),
            candidate(Lan, "192.168.0.7:4001"),
        ],
        mapping: NatMapping::EndpointIndependent,
        relays: vec![relay(7, "198.51.100.1:4001"), relay(8, "198.51.100.2:4001")],
        is_server: false,
    }
}

#[test]
fn relayed_and_excess_candidates_are_dropped() {
    let mut peer_record = full();
    peer_record
        .candidates
        .insert(0, candidate(Relayed, "198.51.100.1:4001"));
    let value = peer_record.encode().unwrap();
    assert_eq!(PeerRecord::decode(&value, Scope::Global), Ok(full()));

    let many = PeerRecord {
        candidates: (0..20)
            .map(|port| candidate(Observed, &format!("203.0.113.7:{}", 4000 + port)))
            .collect(),
        relays: (0..9)
            .map(|first| relay(first, "198.51.100.1:4001"))
            .collect(),
        ..PeerRecord::default()
    };
    let read = PeerRecord::<SocketAddr>::decode(&many.encode().unwrap(), Scope::Global).unwrap();
    assert_eq!(read.candidates, many.candidates[..MAX_CANDIDATES]);
    assert_eq!(read.relays, many.relays[..MAX_RESERVED]);
}

#[test]
fn addresses_outside_of_the_scope_are_dropped() {
    let peer_record = PeerRecord {
        candidates: vec![
            candidate(Verified, "192.168.0.1:4001"),
            candidate(Observed, "8.8.8.8:53"),
            candidate(Lan, "224.0.0.1:4001"),
            candidate(Lan, "10.0.0.1:4001"),
        ],
        relays: vec![relay(1, "127.0.0.1:4001")],
        ..PeerRecord::default()
    };
    let value = peer_record.encode().unwrap();
    let read = PeerRecord::<SocketAddr>::decode(&value, Scope::Global).unwrap();
    assert_eq!(read.candidates, [candidate(Lan, "10.0.0.1:4001")]);
    assert_eq!(read.relays, []);
    let read = PeerRecord::<SocketAddr>::decode(&value, Scope::Any).unwrap();
    assert_eq!((read.candidates.len(), read.relays.len()), (3, 1));
}

#[test]
fn invalid_peer_records_are_refused_with_a_reason() {
    let value = full().encode().unwrap();
    let read = |value: &[u8]| PeerRecord::<SocketAddr>::decode(value, Scope::Any);
    assert_eq!(read(b"card"), Err(DecodeError::NoPeerRecord));
    assert_eq!(read(b""), Err(DecodeError::NoPeerRecord));
    for end in MARKER.len()..value.len() {
        assert!(read(&value[..end]).is_err(), "cut at {end}");
    }
    let changed = |at: usize, byte: u8| {
        let mut value = value.clone();
        value[at] = byte;
        read(&value)
    };
    assert_eq!(changed(8, 2), Err(DecodeError::UnknownVersion(2)));
    let candidates = Err(DecodeError::TooManyElements("candidates"));
    assert_eq!(changed(11, MAX_CANDIDATES as u8 + 1), candidates);
    assert_eq!(
        read(&[&value[..], b"x"].concat()),
        Err(DecodeError::TrailingBytes)
    );
    assert_eq!(
        read(&[&value[..], &[0; MAX_PEER_RECORD_BYTES]].concat()),
        Err(DecodeError::TooLarge)
    );

    let no_candidates = [&MARKER[..], &[VERSION, 0, 0, 0]].concat();
    let many_relays = [&no_candidates[..], &[MAX_RESERVED as u8 + 1], &[0; 400]].concat();
    assert_eq!(
        read(&many_relays),
        Err(DecodeError::TooManyElements("relays"))
    );
}

#[test]
fn unknown_fields_of_later_versions_are_skipped() {
    // With an unknown mapping, kind of candidate, flag and extension.
    let value = b"kad-card\x01\x83\x09\x02\x09\x00\xcb\x00\x71\x07\xfb\xa1\x0f\x03\x00\xcb\x00\x71\x07\xfb\xa1\x0f\x00\
        \x01\x05\x02hi";
    let peer_record = PeerRecord::<SocketAddr>::decode(value, Scope::Global).unwrap();
    assert_eq!(
        peer_record.candidates,
        [candidate(Observed, "203.0.113.7:4001")]
    );
    assert_eq!(
        (peer_record.mapping, peer_record.is_server),
        (NatMapping::Unknown, true)
    );
}

#[test]
fn the_largest_peer_record_is_well_below_the_limit() {
    let socket: SocketAddr = "[2001:db8:1:2:3:4:5:6]:65535".parse().unwrap();
    let address = [socket; 4];
    let one = Candidate {
        address: socket,
        kind: Mapped,
    };
    let value = PeerRecord {
        candidates: vec![one; MAX_CANDIDATES],
        mapping: NatMapping::EndpointDependent,
        relays: (0..MAX_RESERVED)
            .map(|_| relay(1, "1.1.1.1:4001"))
            .collect(),
        is_server: true,
    };
    // The protocol allows three more sockets per relay than `SocketAddr` has.
    let missing = MAX_RESERVED * (address.len() * 20 - 8);
    assert!(value.encode().unwrap().len() + missing < MAX_PEER_RECORD_BYTES / 3);
}

proptest! {
    #[test]
    fn peer_records_round_trip(
        candidates in prop::collection::vec((0usize..4, any::<SocketAddr>()), 0..=MAX_CANDIDATES),
        relays in prop::collection::vec((any::<[u8; ID_BYTES]>(), any::<SocketAddr>()), 0..=MAX_RESERVED),
        mapping in 0usize..3,
        is_server: bool,
    ) {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let candidates: Vec<_> = candidates
            .into_iter()
            .map(|(kind, address)| Candidate { address: canonical(address), kind: [Lan, Verified, Mapped, Observed][kind] })
            .filter(|candidate| Scope::Any.admits(candidate.address))
            .collect();
        let relays = relays.into_iter().map(|(id, address)| Contact::new(NodeId::from_bytes(id), canonical(address)));
        let peer_record = PeerRecord { candidates, mapping: MAPPINGS[mapping], relays: relays.collect(), is_server };
        prop_assert_eq!(PeerRecord::decode(&peer_record.encode().unwrap(), Scope::Any), Ok(peer_record));
    }

    #[test]
    fn arbitrary_bytes_never_panic_or_exceed_limits(bytes in prop::collection::vec(any::<u8>(), 0..200), as_peer_record: bool) {
        let value = if as_peer_record { [&MARKER[..], &[VERSION], &bytes].concat() } else { bytes };
        if let Ok(peer_record) = PeerRecord::<SocketAddr>::decode(&value, Scope::Global) {
            prop_assert!(peer_record.candidates.len() <= MAX_CANDIDATES && peer_record.relays.len() <= MAX_RESERVED);
            let again = PeerRecord::decode(&peer_record.encode().unwrap(), Scope::Global);
            prop_assert_eq!(again, Ok(peer_record));
        }
    }
}
