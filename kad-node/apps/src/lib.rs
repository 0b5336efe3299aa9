//! Applications on the DHT of Nautilus KAD. Depend on `kad-node` with the feature `apps`, which
//! re-exports this crate at its root. The examples here use its paths.
//!
//! | module | application |
//! |---|---|
//! | [`files`] | files of any size, directories, pins and names |
//! | [`members`] | networks with certificates, names and revocations |
//! | [`services`] | tunnels to ports by name |
//!
//! [`Apps`] starts the applications on a node, and returns their handle, an [`AppNode`].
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
