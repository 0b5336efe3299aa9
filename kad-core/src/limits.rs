//! Limits on peers: bans, quotas and rate limits.
//!
//! | file | content |
//! |---|---|
//! | `access.rs` | which peers a node admits, and bans of ids and subnets |
//! | `source.rs`, `shares.rs` | the subnet that a record is charged to; the quota of each subnet |
//! | `token_bucket.rs`, `write_limits.rs` | rate limits in general, and for the versions of a record |

pub(crate) mod access;
pub(crate) mod shares;
pub(crate) mod source;
pub(crate) mod token_bucket;
pub(crate) mod write_limits;
