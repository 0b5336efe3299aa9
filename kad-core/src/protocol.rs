//! The protocol: the requests and responses between nodes, independent of their encoding.
//!
//! | file | content |
//! |---|---|
//! | `message.rs` | PING, FIND_NODE, FIND_VALUE, STORE and the other messages |
//! | `call.rs` | requests that an application defines |
//! | `network.rs` | the parameters on which all nodes of a network agree |
//! | `serialization.rs`, `serde_bytes.rs` | the feature `serde` |

pub(crate) mod call;
pub(crate) mod message;
pub(crate) mod network;
#[cfg(feature = "serde")]
pub(crate) mod serde_bytes;
#[cfg(feature = "serde")]
pub(crate) mod serialization;
