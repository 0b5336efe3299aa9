//! Which peers a node talks to: the secret of the network, the rule of the application, and bans.
//!
//! ```text
//!   caller                                callee
//!     │ ── INTRODUCE: metadata ─────────► │   the callee's rule decides
//!     │ ◄──────── INTRODUCTION: metadata  │   the caller's rule decides
//!
//!     │ ── INTRODUCE: proof ────────────► │   with a proof, a stranger that is called learns nothing
//!     │ ◄──────── INTRODUCTION: metadata  │
//!     │ ── INTRODUCE: metadata ─────────► │
//! ```
//!
//! The exchange consists of ordinary requests, so it works on each [`Transport`](crate::Transport)
//! that proves ids. A [`Gate`] keeps the verdicts and the bans of one node, and [`Gated`] applies
//! them to a transport. The QUIC transport takes the same gate, and runs the exchange as the first
//! request of each connection, so that the verdict also covers its relays and streams.
//!
//! With a [`Secret`], each of these frames also proves it, and is checked before the rule decides.
//!
//! A node without a rule or a secret does not wait for the exchange. If it has no metadata either, it
//! introduces itself only after a peer has refused it.

mod exchange;
mod gate;
mod gated;
mod known_peers;
mod metadata;
mod rule;
mod secret;
mod strangers;

use kad_core::protocol::Failure;

#[cfg(feature = "quic")]
pub(crate) use self::exchange::PeerAddress;
pub use self::gate::{Gate, GateConfig, InvalidGateConfig, Rechecked};
pub use self::gated::{Gated, GatedError};
pub use self::known_peers::PeerGuard;
pub use self::rule::{Applicant, PeerRule, RULE_DEADLINE};
pub use self::secret::{InvalidSecret, Secret};
pub use self::strangers::PublicPeers;
pub use crate::wire::admission::{MAX_METADATA, MAX_PROOF};

/// Why two nodes have not admitted each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdmissionError {
    /// The rule or a ban of the peer refuses this node.
    #[error("the peer does not admit this node")]
    Refused,
    /// The rule or a ban of this node refuses the peer, or the request needs a peer with full
    /// access.
    #[error("this node does not admit the peer")]
    Excluded,
    /// One end has a secret, and the other has not proven it.
    #[error("the two nodes do not have the same secret")]
    OtherSecret,
    /// One end is in a trusted network without a secret, and the other has a public or unknown address.
    #[error("a trusted network without a secret admits no peer at a public address")]
    PublicAddress,
    /// The rule of this node has panicked, or has missed its deadline.
    #[error("the rule of this node has not decided about the peer")]
    Undecided,
    /// The peer has sent an invalid frame.
    #[error("the introduction of the peer is invalid")]
    Malformed,
}

impl AdmissionError {
    /// What the error says about the contact that was asked.
    #[must_use]
    pub const fn failure(self) -> Failure {
        match self {
            // Either end may be set up wrongly, so the peer must keep counting in quorums.
            Self::Refused | Self::OtherSecret | Self::PublicAddress => Failure::Refused,
            Self::Excluded => Failure::Excluded,
            Self::Undecided => Failure::Local,
            Self::Malformed => Failure::Malformed,
        }
    }
}
