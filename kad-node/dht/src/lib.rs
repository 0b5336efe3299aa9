//! The DHT node. It imports no application, and its modules are private: applications use the
//! items that this file exports, and attach through [`hooks`].
//!
//! ```text
//!   Node ──commands──► driver ──► kad_core::raw::Kademlia
//!                        │  ▲
//!          a task for each  completions
//!               request  │  │
//!                        ▼  │
//!        kad_net::Transport   the store's writer: one flush for all waiting writes
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `builder` | configures a node, starts its tasks, and supervises them |
//! | `node` | the handle [`Node`] |
//! | `connectivity` | joining, server or client mode, peer record, port mapping, mDNS |
//! | `engine` | the driver of the state machine in `kad-core`, and its handle |
//! | `storage` | the writer of the store, the [`Validator`], the [`DenyList`], the data directory |
//! | `environment`, `tasks` | clocks, random numbers and threads; lasting tasks |

mod builder;
mod connectivity;
mod disk;
mod engine;
pub(crate) mod environment;
mod error;

pub mod identity;
mod memory;
mod node;
mod peer;
mod storage;
pub(crate) mod tasks;

#[cfg(feature = "members")]
pub(crate) use self::builder::ClosedNetwork;
pub use self::builder::{Builder, DEFAULT_NETWORK, Mdns};
#[cfg(all(fuzzing, feature = "mdns"))]
pub use self::connectivity::mdns::fuzzing as mdns_fuzzing;
pub use self::connectivity::mode::{Mode, ModePolicy};
pub use self::disk::DiskSpace;
pub use self::engine::address_filter::IgnoredAddress;
pub use self::engine::handlers::Call;
#[cfg(feature = "files")]
pub(crate) use self::engine::holdings::Check;
pub use self::engine::join_state::JoinState;
pub use self::error::{JoinError, NodeError, NodeFailure, SpawnError};
#[cfg(feature = "files")]
pub(crate) use self::node::Renewed;
#[cfg(feature = "files")]
pub(crate) use self::node::holders::{HolderCount, HolderCounter};
pub use self::node::{
    Answers, ApplicationProblem, Ban, BatchReport, CallError, Change, Closest, ConnectError,
    CopyCount, DEFAULT_LIFETIME, Destination, ForgetError, Health, HealthState, KeyOutcome,
    KeyValueStore, KvOptions, LeaveError, LeaveProgress, LocalRecord, MutableOptions, MutableValue,
    Node, NodeAddresses, NodeStats, Pair, PeerAnswer, PeerContacts, PeerInfo, Pong, Problem,
    Provider, PutOptions, Records, Revalidated, ShutdownReport, Stored, Value, Watch, WatchOptions,
    topic_key,
};
pub use self::peer::{Peer, PeerError, PeerErrorKind};
pub use self::storage::StorageStats;
pub use self::storage::deny::{DenyFileError, DenyList, DenyListError, MAX_DENIED};
pub use self::storage::validator::{
    Decision, Entry, RecordOrigin, Refusal, VALIDATION_DEADLINE, Validator,
};

/// The traits through which the node calls an application. `docs/design/architecture.md` lists the
/// hooks with their users.
pub(crate) mod hooks {
    pub(crate) use super::node::application::Applications;
    #[cfg(feature = "members")]
    pub(crate) use super::node::application::{Application, HookFuture};
    #[cfg(feature = "members")]
    pub(crate) use super::storage::hooks::StoreHooks;
}
