//! The protocol: the requests and responses between nodes, independent of their encoding.
//!
//! The feature `wire` adds the codec of the messages, which verifies records and matches responses
//! to requests. It carries [addresses of any kind](crate::wire::EncodeAddress).
//! [`wire::Datagrams`](crate::wire::Datagrams) signs messages for transports that do not
//! authenticate peers.
//!
//! With the feature `serde`, a transport can use any serde format instead. It serializes a
//! [`Request`] or a [`Response`]. The receiver deserializes a `Request<RawRecord>` or a
//! `Response<A, RawRecord>`, and calls its method `verify`. The transport limits the size of a
//! message, and filters the addresses in responses.
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `message.rs` | PING, FIND_NODE, FIND_VALUE, STORE and the other messages |
//! | `call.rs` | requests that an application defines |
//! | `stamp.rs` | how messages name the roster of a cluster |
//! | `summary.rs` | the fingerprints by which two holders compare their stores |
//! | `serialization.rs`, `serde_bytes.rs` | the feature `serde` |

pub(crate) mod call;
pub(crate) mod message;
#[cfg(feature = "serde")]
pub(crate) mod serde_bytes;
#[cfg(feature = "serde")]
pub(crate) mod serialization;
pub(crate) mod stamp;
pub(crate) mod summary;

pub use self::call::{Call, CallAnswer, MAX_CALL_BYTES, MAX_PROTOCOL};
pub use self::message::{
    Coverage, Failure, FindValue, Found, MAX_CLOSER, MAX_MACHINES, MAX_OFFER_HOLDERS,
    MAX_PEER_RECORD_BYTES, MAX_RECORD_BYTES, MAX_RECORDS, MAX_ROSTER_BYTES, Offered, Rejection,
    Request, Response, Space, StoreEntry, Want,
};
#[cfg(feature = "serde")]
pub use self::serialization::InvalidMessage;
pub use self::stamp::{DeploymentId, Responder, RosterVersion, Stamp};
