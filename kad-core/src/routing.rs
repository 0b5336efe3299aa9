//! Routing: ids, the XOR distance, and the routing table of k-buckets.
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `id.rs`, `contact.rs` | node ids, keys and their distance; peers with their addresses |
//! | `table.rs` | the k-buckets, and which contacts enter them |
//! | `maintenance.rs` | when buckets are refreshed and idle contacts are pinged |
//! | `peers.rs` | which peers are alive, unresponsive or down |
//! | `density.rs` | the estimate of the network size, and the Sybil defence that builds on it |

pub(crate) mod contact;
pub(crate) mod density;
pub(crate) mod id;
pub(crate) mod maintenance;
pub(crate) mod peers;
pub mod table;

pub use self::contact::{MAX_HOSTS, Subnets};
pub use self::density::NetworkSize;
pub use self::id::{ID_BITS, ID_BYTES};
