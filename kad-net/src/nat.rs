//! NAT traversal as sans-IO state machines.
//!
//! # How a node behind a NAT is reached
//!
//! Node B is behind a NAT, and node A knows only its id. R is any node in server mode. Words in
//! capitals are [messages](crate::wire::nat). These steps serve connections of applications; DHT
//! requests are relayed only over links between trusted peers. `peer.rs` describes the QUIC
//! connections that result.
//!
//! **B prepares**, from its start on. Its `agent` takes these steps:
//!
//! 1. B asks some servers for the source address of its packets (HELLO). The answers give its
//!    public address and the mapping behaviour of its NAT ([`observation`]).
//! 2. B has that address probed (CHECK) by hosts to which it has sent nothing (`contacted`);
//!    servers do that in `dial_back`. If the probes arrive, B enters server mode and is dialled
//!    directly. Otherwise it stays in client mode ([`reachability`], as in AutoNAT).
//! 3. In client mode, B holds `reservations` at up to three relays (RESERVE), and keeps its NAT
//!    open for them (REFRESH). `kad-node` publishes the relays and addresses in the DHT, as the
//!    [peer record](crate::peer_record) of B.
//!
//! **A connects**, after `kad-node/dht/src/node/connect.rs` has read the peer record.
//! `peer/connect/` takes these steps:
//!
//! 4. A dials the addresses of B, and at the same time opens a circuit at R (OPEN), which notifies
//!    B (INCOMING). R forwards the packets of a QUIC connection between them, within limits
//!    ([`relay`], as in Circuit Relay v2).
//! 5. A and B exchange their addresses over that connection (CANDIDATES), and each selects those
//!    that it may send to ([`candidates`], as in ICE).
//! 6. A asks R for a common start (SYNC_REQUEST), and R sends it to B (SYNC; `coordinator`, as in
//!    DCUtR).
//! 7. Both send packets to each other at that moment, so that each NAT takes the other's for
//!    replies (`punch`). If one arrives, they open a direct connection. Otherwise the relayed one
//!    stays in use.
//!
//! # Design
//!
//! Drivers pass events and the time to `Agent` and `HolePunch`, carry out their actions, and pass
//! `Timeout` when `poll_timeout` says so. The driver is `peer/`, over QUIC. The same seed and events
//! give the same actions, so tests run the state machines behind simulated NATs. The modules that
//! this page does not list below are internal, and may change in any release.
//!
//! No state machine trusts a single peer. Probes are no larger than the requests that cause them,
//! and punches are rate-limited for each host.

#[doc(hidden)]
pub mod agent;
pub mod candidates;
mod config;
#[doc(hidden)]
pub mod contacted;
#[doc(hidden)]
pub mod coordinator;
#[doc(hidden)]
pub mod dial_back;
mod keyed_rng;
#[cfg(test)]
mod model;
pub mod observation;
pub(crate) mod prefix;
#[doc(hidden)]
pub mod punch;
pub(crate) mod rate_limit;
pub mod reachability;
pub mod relay;
#[doc(hidden)]
pub mod reservations;

pub use self::config::NatConfig;

#[cfg(test)]
mod tests;
