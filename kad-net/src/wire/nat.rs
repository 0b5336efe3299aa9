//! NAT traversal messages: observed addresses, reachability checks, relay reservations and hole
//! punching.
//!
//! The frames have the common header and kinds of their own, and use streams of type 0x02. A peer
//! that does not support them resets the stream. They are small and carry no records, so they are
//! decoded on the receiving task.
//!
//! CHECK and DIAL_BACK, which cause packets to others, are padded to the size of those packets. The
//! recipient checks the length of the frame.

mod answers;
mod refusals;
mod requests;

use std::net::{IpAddr, SocketAddr};

use bincode::{Decode, Encode};
use bytes::Bytes;
use kad_core::{Duration, NodeId};

pub use self::refusals::NatRefusal;
use super::body::{BodyReader, BodyWriter, open};
use super::{DecodeError, EncodeError, MAX_EXTENSION_BYTES};
use crate::nat::candidates::Candidate;
use crate::nat::observation::NatMapping;

/// Largest frame in bytes: all permitted extensions, and as much again for the other fields, which
/// take some hundred.
pub const MAX_NAT_FRAME: usize = 2 * MAX_EXTENSION_BYTES;

/// Kinds of frames. The kind of an answer is that of its request with the top bit set.
mod kind {
    pub(super) const HELLO: u8 = 0x21;
    pub(super) const CHECK: u8 = 0x22;
    pub(super) const DIAL_BACK: u8 = 0x23;
    pub(super) const RESERVE: u8 = 0x24;
    pub(super) const REFRESH: u8 = 0x25;
    pub(super) const RELEASE: u8 = 0x26;
    pub(super) const OPEN: u8 = 0x27;
    pub(super) const INCOMING: u8 = 0x28;
    pub(super) const CLOSE: u8 = 0x29;
    pub(super) const SYNC_REQUEST: u8 = 0x2a;
    pub(super) const SYNC: u8 = 0x2b;
    pub(super) const CANDIDATES: u8 = 0x2c;
    pub(super) const ANSWER: u8 = 0x80;
    pub(super) const REFUSED: u8 = 0xff;
}

/// A request about NAT traversal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NatRequest {
    /// Asks for the observed address of the sender, and for the services of the recipient.
    Hello,
    /// Asks a helper to have an address of the sender probed by an uncontacted node. Answered once
    /// that node accepts.
    Check {
        /// The address to probe, on the observed host of the sender.
        address: SocketAddr,
        /// The nonce for the probe.
        nonce: [u8; 16],
    },
    /// Asks a target to probe an address on behalf of a client.
    DialBack {
        /// The address to probe.
        address: SocketAddr,
        /// The nonce for the probe.
        nonce: [u8; 16],
    },
    /// Requests or renews a relay reservation.
    Reserve,
    /// Keeps a reservation alive; sent every 15 s.
    Refresh,
    /// Gives up a reservation.
    Release,
    /// Opens a circuit with a peer that has a reservation here.
    Open {
        /// The peer.
        to: NodeId,
    },
    /// Announces a circuit to the node with the reservation.
    Incoming {
        /// The circuit.
        circuit: CircuitId,
        /// The initiator, as the relay claims; the end-to-end handshake proves it.
        from: NodeId,
        /// The observed host of the initiator.
        from_host: IpAddr,
        /// The observed address of the recipient.
        observed: SocketAddr,
        /// The limits of the circuit.
        limits: CircuitLimits,
    },
    /// Ends a circuit; sent by either peer or by the relay.
    Close {
        /// The circuit.
        circuit: CircuitId,
    },
    /// Asks the relay to coordinate hole punching.
    SyncRequest {
        /// The circuit of the two peers.
        circuit: CircuitId,
    },
    /// From the relay: start hole punching.
    Sync {
        /// The circuit of the two peers.
        circuit: CircuitId,
        /// Delay before the first punch in whole milliseconds, at most [`LONGEST_WAIT`].
        wait: Duration,
    },
    /// Exchanges candidate addresses. Sent end to end, so that the relay cannot change them.
    Candidates {
        /// Mapping behaviour of the sender's NAT.
        mapping: NatMapping,
        /// Candidate addresses of the sender; at most
        /// [`MAX_CANDIDATES`](crate::nat::candidates::MAX_CANDIDATES).
        candidates: Vec<Candidate>,
    },
}

/// The answer to a [`NatRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NatResponse {
    /// To HELLO.
    Hello {
        /// Observed address of the sender of the request.
        observed: SocketAddr,
        /// Whether the node is in server mode.
        is_server: bool,
        /// Whether it grants relay reservations.
        relays: bool,
        /// Its claimed address in the other IP family. To be dialled before it is passed on to
        /// others.
        other_address: Option<SocketAddr>,
    },
    /// The request is done or in progress: for CHECK, DIAL_BACK, RELEASE, INCOMING, CLOSE and SYNC.
    Done,
    /// To RESERVE.
    Reserved {
        /// Lifetime of the reservation in whole seconds.
        lifetime: Duration,
        /// The limits of each circuit.
        limits: CircuitLimits,
    },
    /// To REFRESH.
    Refreshed {
        /// Observed address of the sender of the request.
        observed: SocketAddr,
    },
    /// To OPEN.
    Opened {
        /// The circuit.
        circuit: CircuitId,
        /// Observed host of the peer.
        peer_host: IpAddr,
        /// Observed address of the sender of the request.
        observed: SocketAddr,
        /// The limits of the circuit.
        limits: CircuitLimits,
    },
    /// To SYNC_REQUEST.
    Sync {
        /// Delay before the first punch of the sender of the request in whole milliseconds, at most
        /// [`LONGEST_WAIT`].
        wait: Duration,
    },
    /// To CANDIDATES.
    Candidates {
        /// Mapping behaviour of the answering node's NAT.
        mapping: NatMapping,
        /// Its candidate addresses; at most
        /// [`MAX_CANDIDATES`](crate::nat::candidates::MAX_CANDIDATES).
        candidates: Vec<Candidate>,
    },
    /// To any request.
    Refused(NatRefusal),
}

/// The longest delay that a frame can express; longer ones are written as this.
pub const LONGEST_WAIT: Duration = Duration::from_millis(65_535);

/// Identifies a circuit on the wire. Random, so that others cannot guess it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CircuitId(pub u64);

/// Limits of one circuit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CircuitLimits {
    /// Bytes in each direction.
    pub bytes: u64,
    /// Duration in seconds.
    pub seconds: u64,
    /// Bytes per second, in both directions together.
    pub rate: u64,
}

impl CircuitLimits {
    fn read(body: &mut BodyReader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            bytes: body.value()?,
            seconds: body.value()?,
            rate: body.value()?,
        })
    }

    fn write(&self, body: &mut BodyWriter) -> Result<(), EncodeError> {
        body.value(&(self.bytes, self.seconds, self.rate))
    }
}

impl NatRequest {
    /// Whether the recipient has to know the current address of the sender.
    #[must_use]
    pub const fn depends_on_address(&self) -> bool {
        !matches!(self, Self::Release | Self::Close { .. })
    }
}

/// Reads the header of a frame, and returns its kind and body.
fn begin(frame: &Bytes) -> Result<(u8, BodyReader<'_>), DecodeError> {
    if frame.len() > MAX_NAT_FRAME {
        return Err(DecodeError::TooLarge);
    }
    let (header, body) = open(frame)?;
    Ok((header.kind, body))
}

/// An encoded IP address: a socket without the port.
#[derive(Clone, Copy, Encode, Decode)]
enum Host {
    V4([u8; 4]),
    V6([u8; 16]),
}

fn write_host(body: &mut BodyWriter, host: IpAddr) -> Result<(), EncodeError> {
    body.value(&match host.to_canonical() {
        IpAddr::V4(ip) => Host::V4(ip.octets()),
        IpAddr::V6(ip) => Host::V6(ip.octets()),
    })
}

fn read_host(body: &mut BodyReader<'_>) -> Result<IpAddr, DecodeError> {
    Ok(match body.value()? {
        Host::V4(ip) => IpAddr::from(ip),
        Host::V6(ip) => IpAddr::from(ip).to_canonical(),
    })
}

fn write_circuit(body: &mut BodyWriter, circuit: CircuitId) -> Result<(), EncodeError> {
    // Eight bytes in big-endian order, as in relayed packets.
    body.value(&circuit.0.to_be_bytes())
}

fn read_circuit(body: &mut BodyReader<'_>) -> Result<CircuitId, DecodeError> {
    body.value()
        .map(|bytes| CircuitId(u64::from_be_bytes(bytes)))
}

fn write_wait(body: &mut BodyWriter, wait: Duration) -> Result<(), EncodeError> {
    body.value(&u16::try_from(wait.as_millis()).unwrap_or(u16::MAX))
}

fn read_wait(body: &mut BodyReader<'_>) -> Result<Duration, DecodeError> {
    body.value::<u16>()
        .map(|millis| Duration::from_millis(millis.into()))
}
