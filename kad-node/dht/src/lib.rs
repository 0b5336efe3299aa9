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
//! | `storage` | the writer of the store, the [`Validator`], the [`DenyList`], the data directory |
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
pub mod identity;
mod memory;
mod node;
mod peer;
mod storage;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
pub mod unstable;

pub use self::builder::{Builder, DEFAULT_NETWORK, Mdns};
pub use self::connectivity::mode::{Mode, ModePolicy};
pub use self::crawl::{CrawlOptions, CrawlReport};
pub use self::disk::DiskSpace;
pub use self::engine::address_filter::IgnoredAddress;
pub use self::engine::handlers::Call;
pub use self::engine::join_state::JoinState;
pub use self::error::{JoinError, NodeError, NodeFailure, SpawnError};
pub use self::node::{
    Answers, ApplicationProblem, Ban, BatchReport, CallError, Change, Closest, ConnectError,
    DEFAULT_TTL, Destination, ForgetError, Health, HealthState, KeyOutcome, KeyValueStore,
    KvOptions, LeaveError, LeaveProgress, LocalRecord, MutableOptions, MutableValue, Node,
    NodeLocation, NodeStats, Pair, PeerAnswer, PeerContacts, PeerInfo, Pong, Problem, Provider,
    PutOptions, Records, ReplicaCount, Revalidated, ShutdownReport, Stored, Value, Watch,
    WatchOptions, topic_key,
};
pub use self::peer::{Peer, PeerError, PeerErrorKind};
pub use self::storage::StorageStats;
pub use self::storage::deny::{DenyFileError, DenyList, DenyListError, MAX_DENIED};
pub use self::storage::validator::{
    Decision, Entry, RecordOrigin, Refusal, VALIDATION_DEADLINE, Validator,
};

// Types of the other crates in signatures of this one.
pub use bytes::Bytes;
pub use kad_core::outcome::{
    Finished, Holder, QueryStats, ReplicaCensus, RequestOutcome, Traced, TracedRequest,
};
pub use kad_core::protocol::{Failure, MAX_CALL_BYTES, Rejection, Space};
pub use kad_core::record::{Content, ReplicaClass, Slot, signed_key};
pub use kad_core::replication::StoringNode;
pub use kad_core::{
    Access, BanTarget, Checked, Config, Contact, ErrorChain, Event, Key, Keypair, Kind, Listing,
    MAX_BANS, NetworkId, NetworkKind, NodeId, Parameters, ParseBanTargetError, PublicKey,
    QueryError, QueryId, Record, RecordError, RecordType, RecordTypeId, Rules, Stats, Subkey,
    Subnet, TooManyBans, UnixTime,
};
pub use kad_net::admission::{Applicant, MAX_METADATA, PeerRule, RULE_DEADLINE, Rechecked};
pub use kad_net::nat::candidates::{Candidate, CandidateKind};
pub use kad_net::nat::observation::NatMapping;
pub use kad_net::peer_record::PeerRecord;
pub use kad_net::quic::ConnectError as DialError;
pub use kad_net::quic::{
    Admission, BindError, Connection, ConnectionError, DatagramError, DatagramSocket,
    InvalidProtocol, ListenError, Listener, NodeAddress, PathKind, PathReport, Protocol,
    QuicLimits, Stream, StreamError,
};
pub use kad_net::wire::Scope;
pub use kad_net::{Answer, Transport, TransportStats, WireAddress};
pub use kad_store::{Backend, Limits, StoreError};
pub use zeroize::Zeroizing;
