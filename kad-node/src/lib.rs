//! A complete Kademlia node: a library to embed, and the `kad-node` CLI.
//!
//! [`Node::builder`] configures a node and starts it; a [`Node`] is the handle that an application
//! uses. By default it uses QUIC, and stores its records in redb, or in memory if it has no data
//! directory. Another database ([`Builder::store`]) or another transport ([`Builder::spawn_with`])
//! can replace them.
//!
//! Applications depend on this crate alone, which re-exports the types of the others that its
//! functions use, and those crates as a whole: a [`Backend`](local_store::Backend) is written with
//! [`kad_store`], and a [`Transport`](net::Transport) with [`kad_net`].
//!
//! Paths such as `docs/reference/security.md` name documents in the source repository of Nautilus
//! KAD, the project of this crate.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # use kad_node::{Checked, Keypair, RecordType, RecordTypeId, UnixTime};
//! # struct Cell;
//! # impl RecordType for Cell {
//! #     const ID: RecordTypeId = RecordTypeId::new(16);
//! #     fn check(&self, _: &[u8], _: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
//! #         Ok(Checked::until(now + MINUTE))
//! #     }
//! # }
//! # let keypair = Keypair::from_secret(&[7; 32]);
//! use std::time::Duration;
//!
//! use kad_node::{Node, topic_key};
//!
//! const MINUTE: Duration = Duration::from_secs(60);
//!
//! let builder = Node::builder().listen("127.0.0.1:0".parse()?).record_type(Cell);
//! let first = builder.clone().spawn().await?;
//! let second = builder.bootstrap(first.local()).spawn().await?;
//! second.joined().await?;
//!
//! // Any node may write a key-value pair. The last write wins, and readers learn its writer.
//! second.put("city", "Paris").await?;
//! let pair = first.get("city").await?.ok_or("not found")?;
//! assert_eq!(pair.value, "Paris");
//! assert_eq!(pair.writer, second.id());
//!
//! // An operation is a future that owns its data. An option has one name on every kind.
//! tokio::spawn(second.put("lock", "x").ttl(MINUTE)).await??;
//!
//! // An immutable value is content-addressed, so readers can verify it.
//! let stored = second.immutable().put("forty-two").await?;
//! let value = first.immutable().get(stored.key).await?.ok_or("not found")?;
//! assert_eq!(value.bytes, "forty-two");
//!
//! // Only its owner can change a signed record.
//! second.signed().put("profile", "Ada").owner(&keypair).await?;
//! let profile = first.signed().get(keypair.node_id(), "profile").await?.ok_or("not found")?;
//! assert_eq!(profile.value, "Ada");
//!
//! // Many nodes can provide one key.
//! let topic = topic_key("printers");
//! second.providers().announce(topic).republish().await?;
//! assert_eq!(first.providers().get(topic).await?[0].id, second.id());
//!
//! // `Cell` is a `RecordType` of the application, with its own rules.
//! second.records::<Cell>().put("7/3", "sample").await?;
//! assert_eq!(first.records::<Cell>().get("7/3").quorum(1).await?.len(), 1);
//!
//! // Routing works without records too.
//! second.ping(first.local().clone()).await?;
//! second.find_node(first.id()).await?;
//! second.closest(topic).await?;
//! second.diagnostics().trace(topic).await?;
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
    #[doc = include_str!("../../docs/library.md")]
    struct Library;
    #[doc = include_str!("../../docs/tutorial.md")]
    struct Tutorial;
    #[doc = include_str!("../../docs/from-libp2p.md")]
    struct FromLibp2p;
    #[doc = include_str!("../../docs/apps/README.md")]
    struct Applications;
}
