//! Finding the nodes of a network through BitTorrent's Mainline DHT, without bootstrap nodes.
//!
//! ```text
//!   search ─► entries: which of the announced addresses to dial ─► QUIC handshake ─► a contact
//!      └────► dht: one client for each address family ─► the UDP port of the transport
//! ```
//!
//! Nodes announce their addresses under a daily info hash, and servers store their signed peer
//! records as items (BEP 44). An announcement proves nothing; only the handshake shows that a
//! node of this network is there. `docs/nat.md` has the design.

mod dht;
mod entries;
mod rendezvous;
mod search;

pub(crate) use self::dht::Dht;
pub(crate) use self::rendezvous::Rendezvous;
pub(crate) use self::search::Search;
