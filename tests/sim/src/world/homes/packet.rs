//! Packets between nodes behind NATs.

use kad_net::nat::relay::CircuitId;
use kad_net::wire::nat::{NatRequest, NatResponse};

/// One message over a connection, or one raw packet.
#[derive(Debug)]
pub(in crate::world) enum Packet {
    /// A request about NAT traversal.
    Request { id: u64, request: Box<NatRequest> },
    /// The answer to the request with this id.
    Response { id: u64, answer: Box<NatResponse> },
    /// A reachability probe.
    Probe { nonce: [u8; 16] },
    /// A datagram for the other end of a circuit.
    Relay {
        meeting: u32,
        circuit: CircuitId,
        bytes: u16,
        flight: Flight,
    },
    /// A hole-punching packet with a valid MAC.
    Punch { meeting: u32 },
    /// The first packet of a handshake.
    Initial { meeting: u32 },
    /// The answer to it.
    Answer { meeting: u32 },
    /// The last one.
    Finished { meeting: u32 },
}

/// What a relayed datagram carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::world) enum Flight {
    /// The first packet of a handshake.
    Initial,
    /// The answer to it.
    Answer,
    /// The last packet, with the first request and the candidates of the initiator.
    Request,
    /// The first answer, with the candidates of the other end.
    Reply,
    /// Datagrams of applications.
    Data,
}

impl Packet {
    /// The number of its kind, for the trace hash.
    pub(in crate::world) const fn number(&self) -> u64 {
        match self {
            Self::Request { .. } => 100,
            Self::Response { .. } => 101,
            Self::Probe { .. } => 102,
            Self::Relay { .. } => 103,
            Self::Punch { .. } => 104,
            Self::Initial { .. } => 105,
            Self::Answer { .. } => 106,
            Self::Finished { .. } => 107,
        }
    }
}
