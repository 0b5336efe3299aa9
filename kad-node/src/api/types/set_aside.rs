//! The records that the node has set aside.

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// A line of the export of the records that are set aside.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SetAsideLine {
    /// The kind of record.
    pub(crate) kind: SetAsideKind,
    /// The key in the DHT.
    pub(crate) key: String,
    /// The key that the writer has chosen, or the name of a signed record; null for the other kinds,
    /// and if it is not UTF-8.
    pub(crate) name: Option<String>,
    /// The id of the key that has signed the record; null for an immutable value or a typed record.
    pub(crate) owner: Option<String>,
    /// The version; 0 for an immutable value.
    pub(crate) version: u64,
    /// The value as text; null for a deletion, and if it is not UTF-8.
    pub(crate) value: Option<String>,
    /// The value in base64 with padding (RFC 4648); null for a deletion.
    pub(crate) value_base64: Option<String>,
    /// When the value would have ended without a republication; null for a permanent pair.
    pub(crate) expires: Option<Timestamp>,
    /// The whole record with its signature, in base64 with padding.
    pub(crate) record_base64: String,
}

/// The kind of a record that is set aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum SetAsideKind {
    /// An immutable value, such as a chunk of a file.
    Value,
    /// A key-value pair.
    Pair,
    /// A signed record.
    Record,
    /// The announcement of a provider.
    Announcement,
    /// A record of an application's type.
    Typed,
}

/// The result of deleting the records that were set aside.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DeletedSetAside {
    /// The deleted records.
    pub(crate) records: u64,
}
