//! Routing: the routing table of k-buckets, and which nodes are responsible for a key.
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `table.rs` | the k-buckets, and which contacts enter them |
//! | `maintenance.rs` | when buckets are refreshed and idle contacts are pinged |
//! | `peers.rs`, `referrers.rs` | which peers are alive, unresponsive or down; which peers have named an address |
//! | `holders.rs` | the order in which nodes hold the records of a key |
//! | `density.rs` | the estimate of the network size |

pub(crate) mod density;
pub(crate) mod holders;
pub(crate) mod maintenance;
pub(crate) mod peers;
pub(crate) mod referrers;
pub mod table;

pub use self::density::NetworkSize;
pub use crate::contact::{MAX_HOSTS, Subnets};
pub use crate::id::{ID_BITS, ID_BYTES};
