//! A complete Kademlia node: a library to embed, and the `kad-node` command.
//!
//! [`Node::builder`] configures a node and starts it; a [`Node`] is the handle that an application
//! uses. By default it uses QUIC, and stores its records in redb, or in memory if it has no data
//! directory. Another database ([`Builder::store`]) or another transport ([`Builder::spawn_with`])
//! can replace them.
//!
//! Applications depend on this crate alone, which re-exports the types of the others that its
//! functions use, and those crates as a whole: a [`Backend`] is written with [`kad_store`], and a
//! [`Transport`] with [`kad_net`].
//!
//! Paths such as `docs/reference/security.md` name documents in the source repository of Nautilus
//! KAD, the project of this crate.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::net::SocketAddr;
//! use kad_node::{KvOptions, MutableOptions, Node, Peer, PutOptions};
//!
//! let loopback: SocketAddr = "127.0.0.1:0".parse()?;
//! let first = Node::builder().listen(loopback).spawn().await?;
//! let peer: Peer = first.local().address.to_string().parse()?;
//! let second = Node::builder().listen(loopback).bootstrap(peer).spawn().await?;
//! second.joined().await?;
//!
//! // Any node may write a key-value pair. The last write wins, and readers learn its writer.
//! second.kv().put("city", "Paris", KvOptions::default()).await?;
//! let pair = first.kv().get("city").await?.ok_or("not found")?;
//! assert_eq!(pair.value, "Paris");
//! assert_eq!(pair.writer, second.id());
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
//! assert_eq!(newest.value, "idle");
//!
//! second.shutdown().await?;
//! first.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//! Without the default features, this crate is the DHT alone.
//!
//! | feature | adds |
//! |---|---|
//! | `testing` | the module `testing`: whole nodes in virtual time, for the tests of an application |
//! | `mdns`, `port-mapping`, `mainline` | peers from the local network; a port at the router; peers from BitTorrent's DHT |
//! | `postgres`, `s3` | stores in PostgreSQL, and large records in object storage |
//! | `members` | the module `members`: networks with certificates, names and revocations |
//! | `files` | the module `files`: files of any size, directories, pins and names; needs `members` |
//! | `services` | the module `services`: tunnels to ports by name; needs `members` |
//! | `api`, `cli` | the HTTP API and the command, with all of the applications |
//!
//! `docs/design/architecture.md` describes the design, and `docs/reference/defaults.md` lists the
//! limits that users can run into.
//!
//! # Guarantees
//! - The protocol is decided by `kad-core`: which peers to ask, how long to wait, what to store.
//! - A slow disk or an unresponsive peer delays only the requests that need it.
//! - Every channel and queue is bounded, and defines what happens when it is full.
//! - A record is acknowledged only after it has been flushed to disk.
//! - If a task of the node panics or ends, the node [stops](Node::stopped) and
//!   [says why](Node::failure).
//! - Only the holder of a key can renew what it signed.
#![forbid(unsafe_code)]

#[cfg(feature = "api")]
pub mod api;
mod applications;
#[cfg(feature = "files")]
mod as_text;
// Only the applications have its types in their signatures.
#[cfg_attr(not(feature = "members"), doc(hidden))]
pub mod atomic_file;
#[cfg(feature = "cli")]
pub mod cli;
pub mod crawl;
mod dht;
#[cfg(feature = "files")]
pub mod files;
#[cfg(feature = "members")]
pub mod members;
mod private;
pub mod secrets;
#[cfg(feature = "services")]
pub mod services;
#[cfg(any(feature = "files", feature = "services"))]
mod table;
#[cfg(feature = "testing")]
pub mod testing;

pub use self::crawl::{CrawlOptions, CrawlReport};
pub use self::dht::*;

// The crates whose types appear in signatures, so that an application needs no matching versions of
// them.
#[cfg(feature = "api")]
pub use axum;
pub use {futures, kad_core, kad_net, kad_store};

// Types of the other crates in signatures of this one.
pub use bytes::Bytes;
pub use kad_core::outcome::{Copies, RequestOutcome, Traced, TracedRequest};
pub use kad_core::raw::{
    Config, Event, Failure, Finished, Holder, MAX_CALL_BYTES, NetworkKind, QueryStats, Rejection,
    ReplicaClass, Space, Stats, StoringNode,
};
pub use kad_core::record::{Content, mutable_key};
pub use kad_core::{
    Access, BanTarget, Checked, Contact, ErrorChain, Key, Keypair, Kind, Listing, MAX_BANS,
    NetworkId, NodeId, Parameters, ParseBanTargetError, PublicKey, QueryError, QueryId, Record,
    RecordError, RecordType, RecordTypeId, Rules, Subkey, Subnet, TooManyBans, UnixTime,
};
pub use kad_net::admission::{Applicant, MAX_METADATA, PeerRule, RULE_DEADLINE, Rechecked};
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

/// The code of the READMEs and of the guides, compiled and run.
#[cfg(doctest)]
mod documents {
    #[doc = include_str!("../../README.md")]
    struct Readme;
    #[doc = include_str!("../README.md")]
    struct CrateReadme;
    #[doc = include_str!("../../docs/embedding.md")]
    struct Embedding;
    #[doc = include_str!("../../docs/tutorial.md")]
    struct Tutorial;
    #[doc = include_str!("../../docs/from-libp2p.md")]
    struct FromLibp2p;
}
