//! A complete Kademlia node: a library to embed, and the `kad-node` CLI.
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
//! use kad_node::{KvOptions, MutableOptions, Node, PutOptions};
//!
//! let loopback: SocketAddr = "127.0.0.1:0".parse()?;
//! let first = Node::builder().listen(loopback).spawn().await?;
//! let second = Node::builder().listen(loopback).bootstrap(first.local()).spawn().await?;
//! second.joined().await?;
//!
//! // Any node may write a key-value pair. The last write wins, and readers learn its writer.
//! second.kv().put("city", "Paris", KvOptions::default()).await?;
//! let pair = first.kv().get("city").await?.ok_or("not found")?;
//! assert_eq!(pair.value, "Paris");
//! assert_eq!(pair.writer, second.id());
//!
//! // An immutable value is content-addressed, so readers can verify it.
//! let stored = second.put("forty-two", PutOptions::default()).await?;
//! let value = first.get(stored.key).await?.ok_or("not found")?;
//! assert_eq!(value.bytes, "forty-two");
//!
//! // A signed record is stored under a public key. Its owner writes new versions, and the newest one wins.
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
//! Without the default features, this crate is the DHT alone: it re-exports `kad-dht`.
//!
//! | feature | adds |
//! |---|---|
//! | `testing` | the module `testing`: whole nodes in a deterministic simulation, for the tests of an application |
//! | `mdns`, `port-mapping`, `mainline` | peers from the local network; a port at the router; peers from BitTorrent's DHT |
//! | `postgres`, `s3` | stores in PostgreSQL, and large records in object storage |
//! | `apps` | `Apps` and `AppNode`, with the modules `files`, `members` and `services` |
//! | `api`, `cli` | the HTTP API and the CLI, with the applications |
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
//! - Only a node with the signing key can give a signed record a new TTL.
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
    #[doc = include_str!("../../docs/apps/README.md")]
    struct Applications;
}
