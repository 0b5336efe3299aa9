//! Messages between nodes. The codec of the DHT's requests and responses is [`kad_core::wire`],
//! re-exported here; this module adds the messages about admission, NAT traversal and watches, the
//! peer record, and the address in a provider record.

pub mod admission;
pub mod announcement;
pub mod nat;
pub mod peer_record;
pub mod watch;

pub use kad_core::wire::*;
