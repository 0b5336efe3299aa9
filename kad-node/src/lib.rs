//! A complete Kademlia node: a library to embed, and the `kad-node` command.
//!
//! [`Node::builder`] configures a node and starts it; a [`Node`] is the handle that an application
//! uses. By default it uses QUIC, and stores its records in redb, or in memory if it has no data
//! directory. Another database ([`Builder::store`]) or another transport ([`Builder::spawn_with`])
//! can replace them.
//!
//! Applications depend on this crate alone, which re-exports the types of the others that its
//! functions use, and those crates as a whole: a [`Backend`] is written with [`kad_store`], and a
//! [`Transport`] with [`kad_net`]. Without the default features the library has about half of the
//! dependencies: `cli` builds the command, `api` the HTTP API, `mdns` finds nodes in the local
//! network, and `port-mapping` asks the router for a port.
//!
//! Paths such as `docs/security.md` name documents in the source repository of Nautilus KAD, the
//! project of this crate.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::net::SocketAddr;
//! use kad_node::{MutableOptions, Node, Peer, PutOptions};
//!
//! let loopback: SocketAddr = "127.0.0.1:0".parse()?;
//! let first = Node::builder().listen(loopback).spawn().await?;
//! let peer: Peer = first.local().address.to_string().parse()?;
//! let second = Node::builder().listen(loopback).bootstrap(peer).spawn().await?;
//! second.joined().await?;
//!
//! // A value is stored under its hash, so readers can verify it.
//! let stored = second.put("forty-two", PutOptions::default()).await?;
//! let value = first.get(stored.key).await?.ok_or("not found")?;
//! assert_eq!(value.bytes, "forty-two");
//!
//! // A mutable record is stored under a public key. Its owner writes new versions, and the newest one wins.
//! let owner = second.keypair();
//! second.put_mutable(owner, b"status", "busy", MutableOptions::default()).await?;
//! second.put_mutable(owner, b"status", "idle", MutableOptions::default()).await?;
//! let newest = first.get_mutable(&owner.public(), b"status").await?.ok_or("not found")?;
//! assert_eq!((newest.seq, newest.value.as_ref()), (2, b"idle".as_ref()));
//!
//! second.shutdown().await?;
//! first.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Modules
//! ```text
//!   Node ──commands──► driver ──► kad_core::raw::Kademlia      one task; each turn handles a bounded number of inputs
//!                        │  ▲
//!          a task for each  completions
//!               request  │  │
//!                        ▼  │
//!        kad_net::Transport   the store's thread: one flush for all waiting writes
//! ```
//! Modules import only those below them:
//!
//! | module | contents |
//! |---|---|
//! | `api` | the HTTP API, the gateway and the metrics (feature `api`) |
//! | `builder` | configures a node, starts its tasks, and stops them |
//! | [`files::pins`] | pins and names, and the task that maintains them |
//! | [`members`] | networks of members: names, join files, revocations |
//! | [`files`], [`crawl`] | files of any size; crawls of the network |
//! | [`files::directory`] | directories as ZIP files |
//! | `node` | the handle [`Node`] |
//! | `connectivity` | joining, server or client mode, the peer record, port mapping, mDNS, saved contacts |
//! | `engine` | the driver of the state machine in `kad-core`, and its handle |
//! | [`atomic_file`] | replaces files atomically and durably |
//! | [`secrets`] | the format of files that contain a secret |
//! | `storage` | the thread that writes records, the [`Validator`], the [`DenyList`], the data directory |
//!
//! `docs/architecture.md` describes the design, and `docs/bounds.md` lists the limits that users
//! can run into.
//!
//! # Guarantees
//! - The protocol is decided by `kad-core`: which peers to ask, how long to wait, what to store.
//! - A slow disk or an unresponsive peer delays only the requests that need it.
//! - Every channel and queue is bounded, and defines what happens when it is full.
//! - A record is acknowledged only after it has been flushed to disk.
//! - Only files can be encrypted, and only the holder of a key can renew what it signed.
#![forbid(unsafe_code)]

#[cfg(feature = "api")]
pub mod api;
mod as_text;
pub mod atomic_file;
pub mod crawl;
mod dht;
pub mod files;
pub mod members;
#[cfg(test)]
#[path = "../../kad-store/tests/backends/observed.rs"]
mod observed;
mod private;
pub mod secrets;
pub mod services;

pub use self::crawl::{CrawlOptions, CrawlReport};
pub use self::dht::builder::{Builder, DEFAULT_NETWORK, Mdns};
#[cfg(all(fuzzing, feature = "mdns"))]
pub use self::dht::connectivity::mdns::fuzzing as mdns_fuzzing;
pub use self::dht::connectivity::mode::{Mode, ModePolicy};
pub use self::dht::disk::DiskSpace;
pub use self::dht::engine::address_filter::IgnoredAddress;
pub use self::dht::engine::join_state::JoinState;
pub use self::dht::error::{JoinError, NodeError, SpawnError};
pub use self::dht::identity;
pub use self::dht::node::{
    BatchReport, Change, Closest, ConnectError, CopyCount, DEFAULT_LIFETIME, Destination,
    ForgetError, Health, HealthState, KeyOutcome, LeaveError, LeaveProgress, MutableOptions,
    MutableValue, Node, NodeAddresses, NodeStats, PeerContacts, PeerInfo, Pong, Problem, Provider,
    PutOptions, ShutdownReport, Stored, Value, Watch, WatchOptions, topic_key,
};
pub use self::dht::peer::Peer;
pub use self::dht::storage::StorageStats;
pub use self::dht::storage::deny::{DenyFileError, DenyList, DenyListError, MAX_DENIED};
pub use self::dht::storage::policy::{Refusal, Validator};

// The crates whose types appear in signatures, so that an application needs no matching versions of
// them.
#[cfg(feature = "api")]
pub use axum;
pub use {futures, kad_core, kad_net, kad_store};

// Types of the other crates in signatures of this one.
pub use bytes::Bytes;
pub use kad_core::outcome::{Copies, RequestOutcome, Traced, TracedRequest};
pub use kad_core::raw::{
    Config, Event, Failure, Finished, Holder, NetworkKind, QueryStats, Rejection, ReplicaClass,
    Space, Stats, StoringNode,
};
pub use kad_core::record::{Content, mutable_key};
pub use kad_core::{
    Contact, Key, Keypair, Kind, NetworkId, NodeId, Parameters, PublicKey, QueryError, QueryId,
    Record, RecordError, Rules, UnixTime,
};
pub use kad_net::nat::candidates::{Candidate, CandidateKind};
pub use kad_net::nat::observation::NatMapping;
pub use kad_net::peer_record::PeerRecord;
pub use kad_net::quic::ConnectError as DialError;
pub use kad_net::quic::{
    Admission, BindError, Connection, ConnectionError, DatagramError, DatagramSocket,
    InvalidProtocol, ListenError, Listener, PathKind, PathReport, Protocol, QuicAddress,
    QuicLimits, Stream, StreamError,
};
pub use kad_net::wire::Scope;
pub use kad_net::{Answer, Transport, TransportStats, WireAddress};
pub use kad_store::{Backend, Limits, StoreError};
pub use zeroize::Zeroizing;

/// The code of the READMEs and of the guide for embedding, compiled and run.
#[cfg(doctest)]
mod documents {
    #[doc = include_str!("../../README.md")]
    struct Readme;
    #[doc = include_str!("../README.md")]
    struct CrateReadme;
    #[doc = include_str!("../../docs/embedding.md")]
    struct Embedding;
}
