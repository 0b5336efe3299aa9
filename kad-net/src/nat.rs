//! NAT traversal as state machines without I/O: observed addresses, reachability, relay reservations, hole punching.
//!
//! `agent` joins those that a node needs all the time; `peer/reachability/service.rs` and the simulator in `tests/sim`
//! drive it. `peer/connect/` drives the rest. The tests run against simulated NATs.
//!
//! ```text
//!   HELLO ─► observation ─► candidates ─┐
//!                 │                     ▼
//!                 └─► reachability ─► role        dial_back (for others)
//!                         │
//!            a client ────┴─► reservations ─► at their relays: relay
//!                                   │
//!   two peers that connect: candidates ─► coordinator ─► punch ─► a direct path, or the relay stays
//! ```
//!
//! - [`agent`]: which peers to ask, which addresses to check, and the answers to other nodes.
//! - [`observation`]: the addresses at which peers see this node, and the mapping behaviour of its NAT.
//! - [`reachability`]: which of these addresses accept unsolicited packets, and so server or client mode (AutoNAT).
//! - [`contacted`]: hosts that this node has sent packets to, whose dial-backs therefore prove nothing.
//! - [`dial_back`]: reachability checks for other nodes, without reflection or amplification.
//! - [`candidates`]: the order in which the addresses of a peer are dialled, and which of them may be punched.
//! - [`coordinator`]: makes two peers begin hole punching at the same moment (DCUtR).
//! - [`punch`]: one hole-punching attempt between two peers.
//! - [`reservations`]: the relays at which a node in client mode holds reservations (Circuit Relay v2).
//! - [`relay`]: limits on the traffic that this node forwards for others.
//! - `model` (feature `nat-model`): simulated NATs, for tests and simulators.
//!
//! Like `kad_core::Kademlia`, each machine changes only in `handle(now, event, out)`, which never fails and appends
//! actions to `out`; `poll_timeout` returns when `Event::Timeout` is due. None has a clock, a socket or a thread. The
//! same seed and events give the same actions. Nonces and session ids come from a keyed hash of the seed: the seed
//! must be secret, and one value does not reveal the next.
//!
//! Exceptions: [`candidates`] and [`coordinator`] are functions without a timer, and [`relay`] also decides on every
//! datagram.
//!
//! No machine trusts a single peer, sends more than it has received, or exceeds the limits in `docs/bounds.md`.

pub mod agent;
pub mod candidates;
pub mod contacted;
pub mod coordinator;
pub mod dial_back;
mod keyed_rng;
#[cfg(any(test, feature = "nat-model"))]
pub mod model;
pub mod observation;
pub(crate) mod prefix;
pub mod punch;
pub(crate) mod rate_limit;
pub mod reachability;
pub mod relay;
pub mod reservations;

#[cfg(test)]
mod tests;
