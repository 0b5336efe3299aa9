//! The DHT node of Nautilus KAD, without the applications, the HTTP API or the CLI.
//!
//! This crate runs the `kad-core` state machine on tokio, and connects it to a transport from
//! `kad-net` and a store from `kad-store`. Applications should depend on `kad-node`, which
//! re-exports everything here at its root. That is why the examples import from `kad_node`.
//!
//! # Example
//!
//! Publish a record that only its owner can change, and read it from another node:
//!
//! ```
//! # use kad_dht as kad_node;
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::{Node, identity};
//!
//! let builder = Node::builder().listen("127.0.0.1:0".parse()?);
//! let alice = builder.clone().spawn().await?;
//! let bob = builder.bootstrap(alice.local()).spawn().await?;
//! bob.joined().await?;
//!
//! let owner = identity::generate()?;
//! bob.signed().put("profile", "Ada").owner(&owner).await?;
//!
//! // Readers find the record by its owner's id and its name.
//! let profile = alice.signed().get(owner.node_id(), "profile").await?.ok_or("not found")?;
//! assert_eq!(profile.value, "Ada");
//!
//! bob.shutdown().await?;
//! alice.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Builder::spawn`] starts the node's background tasks and returns a handle. Awaiting an
//! operation sends a command to the task that owns the state machine. The put returns once a quorum
//! of nodes has stored the record, and the get verifies the owner's signature.
//!
//! # Main types
//!
//! - [`Builder`] configures and starts a node. [`Peer`] names a bootstrap node.
//! - [`Node`] is a cloneable handle to the running node. It reads and writes key-value [`Pair`]s,
//!   and [`operations`] has the handles for the other kinds of record.
//! - [`Put`] and [`Get`] are operations that you configure and then await. A [`Watch`] follows the
//!   changes to a key.
//! - [`NodeError`] says why an operation failed.
//! - [`RecordType`] and [`Validator`] decide which records to accept, and
//!   [`PeerRule`](peers::PeerRule) decides which peers to admit.
//! - [`Diagnostics`](diagnostics::Diagnostics) reports counters, health and lookup traces.
//!
//! # Features
//!
//! No feature is enabled by default. `kad-node` has features with the same names.
//!
//! - `testing`: the `testing` module, which runs whole nodes in a deterministic simulation.
//! - `mdns`: peer discovery on the local network.
//! - `metrics`: the `metrics` module, for Prometheus.
//! - `port-mapping`: port forwarding through PCP, NAT-PMP or UPnP.
//! - `mainline`: peer discovery through BitTorrent's Mainline DHT, if you turn it on at run time.
//!
//! To read the implementation, start with `docs/design/architecture.md` in the source repository.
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
#[cfg(feature = "metrics")]
pub mod metrics;
mod node;
mod peer;
mod spans;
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
    Answers, CallError, Change, Closest, DEFAULT_TTL, Handover, Kept, Node, NodeLocation, Page,
    Pair, PeerAnswer, Pong, Provider, ReplicaCount, ShutdownReport, SignedValue, Stale, Stored,
    Value, topic_key,
};
pub use self::peer::Peer;
pub use self::storage::validator::{
    Decision, Entry, RecordOrigin, Refusal, VALIDATION_DEADLINE, Validator,
};

// Types of the other crates in signatures of this one.
pub use bytes::Bytes;
pub use kad_core::operation::Retention;
pub use kad_core::protocol::MAX_CALL_BYTES;
pub use kad_core::record::{Content, MAX_HORIZON, signed_key};
pub use kad_core::{
    Checked, Config, Contact, ErrorChain, Event, Key, Keypair, Kind, Listing, NetworkId,
    NetworkKind, NodeId, Parameters, PublicKey, QueryError, Record, RecordError, RecordType,
    RecordTypeId, Rules, Subkey, UnixTime,
};
pub use kad_net::quic::{NodeAddress, Protocol};

/// The storing nodes of a network, the roster of a cluster, and how a node leaves: the types of
/// [`Node::cluster`].
pub mod cluster {
    pub use kad_core::cluster::{DeploymentId, MAX_MACHINES, MachineRole, MachineStatus};
    pub use kad_core::replication::StoringNode;

    pub use crate::node::{Cluster, ForgetError, LeaveError, LeaveProgress, RecoverError, Roster};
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
    pub use crate::node::{LocalRecord, LocalStore, Revalidated, SetAside, SetAsideRecord};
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
    pub use kad_net::{Answer, Locator, Transport, WireAddress};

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
    pub use kad_net::admission::{
        Applicant, InvalidSecret, MAX_METADATA, PeerRule, RULE_DEADLINE, Rechecked, Secret,
    };

    pub use crate::node::{Ban, PeerInfo, Peers};
    pub use crate::peer::{PeerError, PeerErrorKind};
}
