//! The operations on all key-value pairs.

use serde::{Deserialize, Serialize};

use super::{Problem, Timestamp, Ttl};

/// The header of a list or an export that says what it covers: `cluster`, `reachable` or `node`.
pub(crate) const SCOPE_HEADER: &str = "kad-scope";

/// The header with the number of storing nodes that the scope `reachable` covers.
pub(crate) const NODES_HEADER: &str = "kad-nodes";

/// The parameters of a list or an export.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PrefixQuery {
    /// Only keys that begin with this text. Default: all keys.
    pub(crate) prefix: String,
    /// Reads only the store of this node, in any network. It needs no peer, and is unconfirmed.
    pub(crate) local: bool,
}

/// A line of the list of keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ListedKey {
    /// The key as text; null if it is not UTF-8.
    pub(crate) key: Option<String>,
    /// The key in base64 with padding (RFC 4648).
    pub(crate) key_base64: String,
    /// The size of the value.
    pub(crate) bytes: usize,
    /// The version.
    pub(crate) version: u64,
    /// When the value ends; null if it has no TTL.
    pub(crate) expires: Option<Timestamp>,
}

/// The last line of a list or an export that has failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProblemLine {
    pub(crate) problem: Problem,
}

/// The parameters of an import.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ImportQuery {
    /// Stores each pair without a TTL, also if it has expired. In an export of release 0.6, `expires` may
    /// be the end of a lease.
    pub(crate) ignore_expires: bool,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Imported {
    /// The lines that were read.
    pub(crate) lines: u64,
    /// The pairs that were stored.
    pub(crate) stored: u64,
    /// The stored pairs that have a TTL.
    pub(crate) expiring: u64,
    /// The stored pairs that are not permanent, and that this node has to republish.
    pub(crate) leased: u64,
    /// The pairs that were skipped, as their TTL has ended.
    pub(crate) expired: u64,
    /// The number of lines that could not be stored.
    pub(crate) failures: u64,
    /// The first 1,000 of those lines.
    pub(crate) failed: Vec<FailedLine>,
    /// Whether the rest of the input was ignored, because it does not begin with a pair, or because
    /// 1,000 lines have failed.
    pub(crate) stopped: bool,
}

/// The problem document of an import that has left lines out, with the members of its result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FailedImport {
    #[serde(flatten)]
    pub(crate) problem: Problem,
    #[serde(flatten)]
    pub(crate) imported: Imported,
}

/// A line of an import that could not be stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FailedLine {
    /// Its number, from 1.
    pub(crate) line: u64,
    /// The reason.
    pub(crate) problem: Problem,
}

/// The parameters for dropping tombstones.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(crate) struct TombstonesQuery {
    /// The least age of a tombstone. A store that was away for longer can bring its value back.
    pub(crate) older_than: Ttl,
}

/// The tombstones that were dropped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DroppedTombstones {
    /// Their replicas on all nodes together.
    pub(crate) replicas: u64,
    /// The storing nodes that were asked.
    pub(crate) nodes: usize,
    /// The risk; null if nothing was dropped.
    pub(crate) warning: Option<String>,
}
