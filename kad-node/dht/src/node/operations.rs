//! The public operations on records: one builder for each verb, and one handle for each kind.

mod dispatch;
mod get;
mod immutable;
pub mod kind;
mod lazy;
mod many;
mod pairs;
mod providers;
mod put;
mod signed;
mod typed;
mod watch;

use bytes::Bytes;

pub use self::get::Get;
pub use self::immutable::ImmutableValues;
pub use self::many::{GetMany, PutMany};
pub use self::providers::Providers;
pub use self::put::Put;
pub use self::signed::SignedRecords;
pub use self::typed::Records;
pub use self::watch::Watch;

/// Copies an argument, as an operation owns its data.
fn to_bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
