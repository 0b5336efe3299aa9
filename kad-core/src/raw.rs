//! The former paths of items that are now at the root or in the modules of their subject.

pub use crate::driver::{
    Due, DueRecord, MAX_BULK, MAX_REPUBLISHED_REGIONS, MAX_SEEDS, Origin, Outcome, Pinned,
    QUERY_TIMEOUT, Refused, RequestTimeouts, Tuning, UnreadValue,
};
pub use crate::limits::{
    Bans, REWRITE_BURST, Shares, Source, TokenBucket, WRITER_BURST, WriteLimits, eviction_victim,
    is_within_share,
};
pub use crate::outcome::{Finished, Holder, Placement, QueryStats};
#[cfg(feature = "serde")]
pub use crate::protocol::InvalidMessage;
pub use crate::protocol::{
    Call, CallAnswer, Failure, FindValue, Found, MAX_CALL_BYTES, MAX_CLOSER, MAX_OFFER_HOLDERS,
    MAX_PEER_RECORD_BYTES, MAX_PROTOCOL, MAX_RECORD_BYTES, MAX_RECORDS, Offered, Rejection,
    Request, Response, Space, StoreEntry, Want,
};
pub use crate::record::{
    Content, MAX_MUTABLE_VALUE, MAX_RECORD, MAX_SALT, MAX_VALUE, RENEWED_LIFETIME, RawRecord,
    ReplicaClass, Slot,
};
pub use crate::replication::summary::{Difference, Fingerprint, Prefix, Segment};
pub use crate::replication::{MAX_STORING_NODES, StoringNode, sort_holders};
pub use crate::routing::{AddressGroups, ID_BITS, ID_BYTES, MAX_HOSTS, NetworkSize};
pub use crate::{
    Command, Config, Event, Input, Kademlia, NetworkKind, Outbox, Output, Read, ReplyId, RequestId,
    Stats, StoreId, StoreOp, StoreReply,
};
