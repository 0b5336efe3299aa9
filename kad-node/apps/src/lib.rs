//! Applications built on the Nautilus KAD DHT: file storage, members-only networks, and tunnels to
//! named services.
//!
//! To use them, depend on `kad-node` with the `apps` feature, which re-exports this crate at its
//! root. That is why the examples import from `kad_node`.
//!
//! # Example
//!
//! Store an encrypted file through one node, and fetch it through another:
//!
//! ```
//! # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::files::{GetFileOptions, PutFileOptions};
//! use kad_node::{Apps, Node};
//!
//! let builder = Node::builder().listen("127.0.0.1:0".parse()?);
//! let alice = Apps::new().spawn(builder.clone()).await?;
//! let bob = Apps::new().spawn(builder.bootstrap(alice.local())).await?;
//! bob.joined().await?;
//!
//! let options = PutFileOptions::default().encrypt(true);
//! let stored = bob.files().put(&b"Dear Alice"[..], options, |_progress| ()).await?;
//! let reference = stored.reference();
//!
//! let mut content = Vec::new();
//! alice.files().get(&reference, &mut content, GetFileOptions::default(), |_progress| ()).await?;
//! assert_eq!(content, b"Dear Alice");
//!
//! bob.shutdown().await?;
//! alice.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Files are streamed in and out as content-addressed chunks, so they do not have to fit in memory.
//! The reference contains the file's key and the secret that decrypts it. Like other records, the
//! chunks expire after their TTL, so pin a file if you want to keep it.
//!
//! # Main types
//!
//! - [`Apps`] configures the applications and starts a node that runs them.
//! - [`AppNode`] is the handle to that node. It dereferences to [`Node`](kad_dht::Node), so all DHT
//!   operations are available too.
//! - [`Files`](files::Files) stores and fetches files, and a [`Reference`](files::Reference) is
//!   what you share with readers.
//! - [`Pins`](files::pins::Pins) keeps files from expiring, and [`Names`](files::pins::Names)
//!   points a name at the latest version of a file.
//! - [`Members`](members::Members) adds and revokes the members of a network. A new member starts
//!   from a [`JoinFile`](members::JoinFile).
//! - [`Services`](services::Services) exposes a port under a name, and opens a
//!   [`Tunnel`](services::Tunnel) to a peer's service.
//!
//! This crate has no Cargo features.
#![forbid(unsafe_code)]

mod as_text;
pub mod files;
mod handle;
pub mod members;
pub mod services;
mod settings;
mod table;

pub use self::handle::AppNode;
pub use self::settings::Apps;
