//! Limits on peers: bans, quotas and rate limits.
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `access.rs` | which peers a node admits, and bans of ids and subnets |
//! | `source.rs`, `quotas.rs` | the subnet that a record is charged to; the quota of each subnet |
//! | `token_bucket.rs`, `write_limits.rs` | rate limits in general, and for the versions of a record |

pub(crate) mod access;
pub(crate) mod quotas;
pub(crate) mod source;
pub(crate) mod token_bucket;
pub(crate) mod write_limits;

pub use self::access::Bans;
pub use self::quotas::{Quotas, eviction_victim, is_within_quota};
pub use self::source::Source;
pub use self::token_bucket::TokenBucket;
pub use self::write_limits::{REWRITE_BURST, WRITER_BURST, WriteLimits};
