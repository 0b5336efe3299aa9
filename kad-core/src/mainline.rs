//! A sans-IO client of BitTorrent's Mainline DHT (feature `mainline`).
//!
//! [`Client`] translates between KRPC datagrams and an unchanged
//! [`Kademlia`](crate::Kademlia), which has the routing table, runs the lookups and decides
//! how long to wait. The 160 bits of a Mainline id are the upper bits of a
//! [`NodeId`](crate::NodeId), and the rest is zero.
//!
//! | specification | what the client does |
//! |---|---|
//! | BEP 5 | `find_node`, `get_peers`, `announce_peer` |
//! | BEP 32 | IPv6 is a DHT of its own, and needs a client of its own |
//! | BEP 42 | it derives its id from its external address, and writes to nodes with valid ids as well as to the closest |
//! | BEP 43 | it is read-only: it answers no queries and stays out of routing tables |
//! | BEP 44 | `get` and `put` of immutable and signed [`Item`]s |
//!
//! The driver has a UDP socket and a clock. It starts operations, passes datagrams to
//! [`Client::handle_datagram`], calls [`Client::handle_timeout`] at [`Client::poll_timeout`], and
//! drains [`Client::poll_output`] after each call. `examples/mainline.rs` is such a driver.
//!
//! # Bounds
//!
//! | what | limit | when reached |
//! |---|---|---|
//! | concurrent operations | 32 | the new one finishes without answers |
//! | datagrams sent | 50 per second, with a burst of 500 | they are not sent, and operations finish with what they have |
//! | queries of one lookup | 200 | it finishes with what it has |
//! | answers of one operation | 32, one of each host | the farthest is dropped |
//! | bytes of a received datagram | 2,048 | it is ignored |
//! | nodes in a response | 16, one of each host | the others are ignored |
//! | peers in a response | 128 | the others are ignored |

mod client;
mod id;
mod item;
mod krpc;
#[cfg(test)]
mod tests;

pub use self::client::{Answer, Client, OperationId, Output};
pub use self::id::Id;
pub use self::item::{Item, ItemError, MAX_ITEM_BYTES, MAX_ITEM_SALT};
