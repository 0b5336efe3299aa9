//! The encoding of the packets beside QUIC, and the authentication of hole-punching packets.

use crate::nat::relay::{CircuitId, MAX_DATAGRAM};

const PUNCH: u8 = 0x01;
const RELAY: u8 = 0x02;
const PROBE: u8 = 0x03;

/// The fixed bit, set in every QUIC packet and clear in these.
pub(crate) const FIXED_BIT: u8 = 0x40;

/// Size of the type and the circuit id before a relayed datagram.
const RELAY_HEADER: usize = 9;

/// Size of the largest packet: a relayed datagram with its header.
pub(crate) const MAX_PACKET: usize = RELAY_HEADER + MAX_DATAGRAM;

/// A packet that is not QUIC. Numbers are in network byte order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packet<'a> {
    /// `01 circuit(8) mac(8)`: opens the NAT of the sender and reveals its address to the receiver.
    Punch { circuit: CircuitId, mac: [u8; 8] },
    /// `02 circuit(8) datagram`: the same to and from a relay, which forwards it unchanged.
    Relay {
        circuit: CircuitId,
        datagram: &'a [u8],
    },
    /// `03 nonce(16)`: proves that the destination address is reachable.
    Probe { nonce: [u8; 16] },
}

impl<'a> Packet<'a> {
    /// `None` unless the bytes are exactly one packet.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&kind, body) = bytes.split_first()?;
        match kind {
            PUNCH => {
                let (circuit, mac) = body.split_first_chunk()?;
                Some(Self::Punch {
                    circuit: CircuitId(u64::from_be_bytes(*circuit)),
                    mac: mac.try_into().ok()?,
                })
            }
            RELAY => {
                let (circuit, datagram) = body.split_first_chunk()?;
                Some(Self::Relay {
                    circuit: CircuitId(u64::from_be_bytes(*circuit)),
                    datagram,
                })
            }
            PROBE => Some(Self::Probe {
                nonce: body.try_into().ok()?,
            }),
            _ => None,
        }
    }

    /// Returns the size; `None` if the datagram is too large to be relayed.
    pub(crate) fn write(&self, to: &mut [u8; MAX_PACKET]) -> Option<usize> {
        let (kind, first, rest): (u8, &[u8], &[u8]) = match self {
            Self::Punch { circuit, mac } => (PUNCH, &circuit.0.to_be_bytes(), mac),
            Self::Relay { circuit, datagram } => (RELAY, &circuit.0.to_be_bytes(), datagram),
            Self::Probe { nonce } => (PROBE, nonce, &[]),
        };
        let first_end = 1 + first.len();
        let end = 1 + first.len() + rest.len();
        to[0] = kind;
        to[1..first_end].copy_from_slice(first);
        to.get_mut(first_end..end)?.copy_from_slice(rest);
        Some(end)
    }
}

/// The end of a circuit that sends, so that a reflected packet does not count as one of the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// The end that opened the circuit.
    Initiator,
    /// The other end.
    Responder,
}

impl Side {
    pub(crate) const fn other(self) -> Self {
        match self {
            Self::Initiator => Self::Responder,
            Self::Responder => Self::Initiator,
        }
    }
}

/// A secret of both ends, exported from their relayed connection, so that neither the relay nor
/// others can forge hole-punching packets.
#[derive(Clone)]
pub(crate) struct PunchKey(pub(crate) [u8; 32]);

impl PunchKey {
    pub(crate) fn mac(&self, circuit: CircuitId, from: Side) -> [u8; 8] {
        let mut message = [0; 9];
        message[..8].copy_from_slice(&circuit.0.to_be_bytes());
        message[8] = match from {
            Side::Initiator => 0,
            Side::Responder => 1,
        };
        let hash = blake3::keyed_hash(&self.0, &message);
        let mut mac = [0; 8];
        mac.copy_from_slice(&hash.as_bytes()[..8]);
        mac
    }

    /// Compares the MAC in constant time.
    pub(crate) fn verify(&self, circuit: CircuitId, from: Side, mac: [u8; 8]) -> bool {
        let differ = self
            .mac(circuit, from)
            .iter()
            .zip(mac)
            .fold(0, |acc, (one, other)| acc | (one ^ other));
        differ == 0
    }
}

/// Hides the key.
impl std::fmt::Debug for PunchKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PunchKey")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes(packet: &Packet<'_>) -> Vec<u8> {
        let mut buffer = [0xff; MAX_PACKET];
        let size = packet.write(&mut buffer).unwrap();
        buffer[..size].to_vec()
    }

    #[test]
    fn packets_have_the_documented_bytes() {
        let circuit = CircuitId(0x0102_0304_0506_0708);
        let punch = Packet::Punch {
            circuit,
            mac: [9; 8],
        };
        assert_eq!(
            bytes(&punch),
            [1, 1, 2, 3, 4, 5, 6, 7, 8, 9, 9, 9, 9, 9, 9, 9, 9]
        );
        let relay = Packet::Relay {
            circuit,
            datagram: b"\xc0quic",
        };
        assert_eq!(
            bytes(&relay),
            *b"\x02\x01\x02\x03\x04\x05\x06\x07\x08\xc0quic"
        );
        let mut probe = vec![3];
        probe.extend([7; 16]);
        assert_eq!(bytes(&Packet::Probe { nonce: [7; 16] }), probe);
    }

    #[test]
    fn a_datagram_that_is_too_large_is_not_written() {
        let circuit = CircuitId(1);
        let largest = [0; MAX_DATAGRAM];
        let larger = [0; MAX_DATAGRAM + 1];
        let mut to = [0; MAX_PACKET];
        assert_eq!(
            Packet::Relay {
                circuit,
                datagram: &largest
            }
            .write(&mut to),
            Some(MAX_PACKET)
        );
        assert_eq!(
            Packet::Relay {
                circuit,
                datagram: &larger
            }
            .write(&mut to),
            None
        );
    }

    proptest! {
        #[test]
        fn parsed_packets_are_written_unchanged_and_are_not_quic(data in prop::collection::vec(any::<u8>(), 0..40), kind in 0u8..6) {
            let mut data = data;
            if let Some(first) = data.first_mut() {
                *first = if kind < 5 { kind } else { *first };
            }
            if let Some(packet) = Packet::parse(&data) {
                prop_assert_eq!(bytes(&packet), data.clone());
                prop_assert_eq!(data[0] & FIXED_BIT, 0);
            }
        }
    }

    #[test]
    fn a_mac_is_bound_to_its_circuit_side_and_key() {
        let key = PunchKey([1; 32]);
        let mac = key.mac(CircuitId(5), Side::Initiator);
        assert!(key.verify(CircuitId(5), Side::Initiator, mac));
        assert!(!key.verify(CircuitId(5), Side::Responder, mac));
        assert!(!key.verify(CircuitId(6), Side::Initiator, mac));
        assert!(!PunchKey([2; 32]).verify(CircuitId(5), Side::Initiator, mac));
        for bit in 0..64 {
            let mut other = mac;
            other[bit / 8] ^= 1 << (bit % 8);
            assert!(!key.verify(CircuitId(5), Side::Initiator, other));
        }
        assert_eq!(format!("{key:?}"), "PunchKey");
    }
}
