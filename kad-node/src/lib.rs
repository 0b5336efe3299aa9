//! A Kademlia distributed hash table (DHT) for tokio applications.
//!
//! Nodes connect over QUIC, authenticate each other by public key, and replicate each record to the
//! nodes closest to its key. You run your own network, and two nodes are enough to start. This is
//! the only Nautilus KAD crate that an application needs. It also contains the `kad-node` daemon
//! and CLI.
//!
//! # Example
//!
//! Start two nodes, write through one, and read through the other:
//!
//! ```
//! use kad_node::Node;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Alice starts a network, and Bob joins it with Alice as his bootstrap node.
//!     let builder = Node::builder().listen("127.0.0.1:0".parse()?);
//!     let alice = builder.clone().spawn().await?;
//!     let bob = builder.bootstrap(alice.local()).spawn().await?;
//!     bob.joined().await?;
//!
//!     // Any node may write a key-value pair, and the last write wins.
//!     bob.put("city", "Paris").await?;
//!     let pair = alice.get("city").await?.ok_or("not found")?;
//!     assert_eq!(pair.value, "Paris");
//!     assert_eq!(pair.writer, bob.id());
//!
//!     // An immutable value is content-addressed: its key is a hash of its bytes.
//!     let hour = std::time::Duration::from_secs(3600);
//!     let stored = bob.immutable().put("forty-two").ttl(hour).await?;
//!     let value = alice.immutable().get(stored.key).await?.ok_or("not found")?;
//!     assert_eq!(value.bytes, "forty-two");
//!
//!     bob.shutdown().await?;
//!     alice.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! Each node runs in background tasks, so there is no event loop for you to poll. A put returns
//! once a quorum of nodes has stored the record. To set an option such as the TTL, call its method
//! before you await the operation.
//!
//! These two nodes keep their records in memory. Give a node a directory with [`Builder::data`],
//! and its identity and records survive a restart.
//!
//! # Main types
//!
//! - [`Builder`] configures and starts a node. [`Peer`] names a bootstrap node.
//! - [`Node`] is a cloneable handle to the running node. [`Node::put`] and [`Node::get`] write and
//!   read key-value [`Pair`]s.
//! - [`Put`] and [`Get`] are operations that you configure and then await. They own their data, so
//!   you can also spawn them. A [`Watch`] follows the changes to a key.
//! - [`NodeError`] says why an operation failed.
//! - [`Node::immutable`], [`Node::signed`] and [`Node::providers`] give access to the other kinds
//!   of record: content-addressed values, records that only their owner can change, and lists of
//!   the nodes that provide a key.
//! - [`RecordType`] defines your own kind of record, which you use through [`Node::records`]. A
//!   [`Validator`] can reject records based on your application's state.
//! - [`PeerRule`](peers::PeerRule) decides which peers to admit.
//! - [`Node::call`] sends a custom request to a peer, and [`Node::connect`] opens a connection for
//!   streams and datagrams.
//! - [`Diagnostics`](diagnostics::Diagnostics) reports counters, health and lookup traces.
//! - [`Backend`](local_store::Backend) replaces the database (see [`Builder::store`]), and
//!   [`Transport`](net::Transport) replaces QUIC (see [`Builder::spawn_with`]). Their crates,
//!   [`kad_store`] and [`kad_net`], are re-exported here.
//!
//! # Features
//!
//! Set `default-features = false` if you only need the DHT library. These features are enabled by
//! default:
//!
//! - `mdns`: peer discovery on the local network.
//! - `port-mapping`: port forwarding through PCP, NAT-PMP or UPnP.
//! - `mainline`: peer discovery through BitTorrent's Mainline DHT, if you turn it on at run time.
//! - `apps`: `Apps`, `AppNode`, and the `files`, `members` and `services` modules.
//! - `metrics`: the `metrics` module, for Prometheus.
//! - `api`: the HTTP API and the gateway. Implies `apps` and `metrics`, and requires Unix.
//! - `cli`: the binary, and `cli::Daemon` for building a custom daemon. Implies `api` and
//!   `mainline`.
//!
//! These features are opt-in:
//!
//! - `testing`: the `testing` module, for deterministic simulation testing of your application.
//! - `postgres`: a storage backend for PostgreSQL.
//! - `s3`: S3-compatible object storage for large records. Implies `postgres`.
//!
//! # Guarantees
//!
//! - A node acknowledges a record only after committing it to its store.
//! - A slow disk or an unresponsive peer delays only the requests that depend on it.
//! - Every channel and queue is bounded, and has a defined behaviour when it is full.
//! - If one of the node's long-running tasks panics or exits, the node [stops](Node::stopped) and
//!   [reports the cause](Node::failure).
//! - Only its owner can extend a signed record beyond the TTL or the horizon that it has signed.
//!
//! # Learning more
//!
//! Paths that start with `docs/` refer to the Nautilus KAD source repository. Begin with
//! `docs/tutorial.md` and `docs/library.md`. Defaults and limits are listed in
//! `docs/reference/defaults.md`.
#![forbid(unsafe_code)]

#[cfg(feature = "api")]
pub mod api;
#[cfg(feature = "cli")]
pub mod cli;

#[cfg(feature = "apps")]
pub use kad_apps::{AppNode, Apps, files, members, services};
#[doc(inline)]
pub use kad_dht::*;

// The crates whose types appear in signatures, so that an application needs no matching versions of
// them.
#[cfg(feature = "api")]
pub use axum;
pub use {futures, kad_core, kad_net, kad_store};
