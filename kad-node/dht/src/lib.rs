//! The DHT node of Nautilus KAD: [`Node`], its [`Builder`], and deterministic simulation testing.
//!
//! Depend on `kad-node`, which re-exports this crate at its root and has the introduction. The
//! examples here use its paths.
//!
//! # Structure
//! ```text
//!   Node ──commands──► driver ──► kad_core::Kademlia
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
//! | `storage` | the writer of the store, the [`Validator`], the deny list, the data directory |
//! | `transport` | any transport as a trait object |
//! | `environment`, `tasks` | clocks, random numbers and threads; lasting tasks |
#![forbid(unsafe_code)]

mod builder;
mod connectivity;
pub mod crawl;
mod disk;
mod engine;
mod environment;
mod error;
mod fair_queue;
pub mod identity;
mod memory;
mod node;
mod peer;
mod storage;
mod subnet_stats;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
pub mod unstable;

pub use self::builder::{Builder, DEFAULT_NETWORK};
pub use self::connectivity::mode::{Mode, ModePolicy};
pub use self::engine::handlers::Call;
pub use self::error::{JoinError, NodeError, NodeFailure, SpawnError};
pub use self::node::operations::{Get, Put, Watch};
pub use self::node::{
    Answers, CallError, Change, Closest, DEFAULT_TTL, Handover, Node, NodeLocation, Pair,
    PeerAnswer, Pong, Provider, ReplicaCount, ShutdownReport, SignedValue, Stored, Value,
    topic_key,
};
pub use self::peer::Peer;
pub use self::storage::validator::{
    Decision, Entry, RecordOrigin, Refusal, VALIDATION_DEADLINE, Validator,
};

// Types of the other crates in signatures of this one.
pub use bytes::Bytes;
pub use kad_core::operation::Retention;
pub use kad_core::protocol::MAX_CALL_BYTES;
pub use kad_core::record::{Content, signed_key};
pub use kad_core::{
    Checked, Config, Contact, ErrorChain, Event, Key, Keypair, Kind, Listing, NetworkId,
    NetworkKind, NodeId, Parameters, PublicKey, QueryError, Record, RecordError, RecordType,
    RecordTypeId, Rules, Subkey, UnixTime,
};
pub use kad_net::quic::{NodeAddress, Protocol};

/// The storing nodes of a network, and how a node leaves: the types of [`Node::cluster`].
pub mod cluster {
    pub use kad_core::replication::StoringNode;

    pub use crate::node::{Cluster, ForgetError, LeaveError, LeaveProgress};
}

/// Counters, health and traces: the types of [`Node::diagnostics`].
pub mod diagnostics {
    pub use kad_core::outcome::{
        Finished, Holder, QueryStats, ReplicaCensus, RequestOutcome, Traced, TracedRequest,
    };
    pub use kad_core::protocol::{Failure, Rejection, Space};
    pub use kad_core::{QueryId, Stats};
    pub use kad_net::TransportStats;

    pub use crate::engine::address_filter::IgnoredAddress;
    pub use crate::engine::join_state::JoinState;
    pub use crate::node::{
        ApplicationProblem, Diagnostics, Health, HealthProblem, HealthState, NodeStats, NotReady,
        PeerContacts,
    };
    pub use crate::storage::StorageStats;
    pub use crate::subnet_stats::TopSubnets;
}

/// The store of one node, its limits and its deny list: the types of [`Node::local_store`].
pub mod local_store {
    pub use kad_core::record::{ReplicaClass, Slot};
    pub use kad_store::{Backend, Limits, StoreError};

    pub use crate::disk::DiskSpace;
    pub use crate::node::{LocalRecord, LocalStore, Revalidated};
    pub use crate::storage::deny::{DenyFileError, DenyList, DenyListError, MAX_DENIED};
}

/// Connections between peers, NAT traversal, and custom transports.
pub mod net {
    pub use kad_net::nat::candidates::{Candidate, CandidateKind};
    pub use kad_net::nat::observation::NatMapping;
    pub use kad_net::peer_record::PeerRecord;
    pub use kad_net::quic::{
        Admission, BindError, ConnectError as DialError, Connection, ConnectionError,
        DatagramError, DatagramSocket, InvalidProtocol, ListenError, Listener, PathKind,
        PathReport, QuicLimits, Stream, StreamError,
    };
    pub use kad_net::wire::Scope;
    pub use kad_net::{Answer, Transport, WireAddress};

    pub use crate::builder::Mdns;
    pub use crate::node::{ConnectError, Destination};
}

/// The handles for the kinds of record, the bulk operations, and the causes of a missed quorum.
pub mod operations {
    pub use kad_core::quorum::{Cause, Reason, Shortfall};

    pub use crate::node::operations::{
        GetMany, ImmutableValues, Providers, PutMany, Records, SignedRecords, kind,
    };
    pub use crate::node::{BatchReport, KeyOutcome};
}

/// Listing, export and import of all key-value pairs: the types of [`Node::pairs`].
pub mod pairs {
    pub use crate::node::pairs::{
        Dropped, FailedLine, ImportError, Imported, LineError, ListedPair, MAX_FAILED_LINES,
        PairStream, Pairs, PairsError, Scope,
    };
}

/// Contacts, bans, and the admission of peers: the types of [`Node::peers`].
pub mod peers {
    pub use kad_core::{Access, BanTarget, MAX_BANS, ParseBanTargetError, Subnet, TooManyBans};
    pub use kad_net::admission::{Applicant, MAX_METADATA, PeerRule, RULE_DEADLINE, Rechecked};

    pub use crate::node::{Ban, PeerInfo, Peers};
    pub use crate::peer::{PeerError, PeerErrorKind};
}
