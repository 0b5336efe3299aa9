//! Key-value pairs, signed records, providers and leases.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

use super::{Replicas, Timestamp, Ttl};

/// The parameters for writing a key-value pair.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WriteQuery {
    /// Makes it expire after this time. Default: a pair is permanent among trusted
    /// nodes; otherwise the node republishes it until it is removed.
    pub(crate) ttl: Option<Ttl>,
    /// Whether the node republishes it; `ttl` then is the time for which it outlasts the node.
    /// Default: only without `ttl`. If it is false, the default of `ttl` is 24 h.
    pub(crate) republish: Option<bool>,
    /// The nodes that must acknowledge, 1 to 32. Default: a majority of the replica set.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether to wait for the answers of the whole replica set. Default false: the write finishes
    /// in the background.
    pub(crate) wait_for_all: bool,
}

/// The parameters of a write without a choice of TTL: a deletion, or a record that the client has signed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct QuorumQuery {
    /// The nodes that must acknowledge, 1 to 32. Default: a majority of the replica set.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether to wait for the answers of the whole replica set. Default false: the write finishes
    /// in the background.
    pub(crate) wait_for_all: bool,
}

impl From<QuorumQuery> for WriteQuery {
    fn from(query: QuorumQuery) -> Self {
        Self {
            quorum: query.quorum,
            wait_for_all: query.wait_for_all,
            ..Self::default()
        }
    }
}

/// The parameters for writing a signed record.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PutRecordQuery {
    /// Makes it expire after this time. Default: it is permanent among trusted nodes; otherwise the node
    /// republishes it until it is removed.
    pub(crate) ttl: Option<Ttl>,
    /// In place of `ttl`: the time for which this version is valid, up to `10y`. Trusted nodes store it for
    /// that long. In an open network, it lasts while any node keeps it.
    pub(crate) horizon: Option<Ttl>,
    /// Whether the node republishes it; `ttl` then is the time for which it outlasts the node. Default:
    /// only without `ttl`, and with `horizon` only in an open network. If it is false, the default of `ttl` is 24 h.
    pub(crate) republish: Option<bool>,
    /// The nodes that must acknowledge, 1 to 32. Default: a majority of the replica set.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether to wait for the answers of the whole replica set. Default false: the write finishes
    /// in the background.
    pub(crate) wait_for_all: bool,
}

impl From<PutRecordQuery> for WriteQuery {
    fn from(query: PutRecordQuery) -> Self {
        Self {
            ttl: query.ttl,
            republish: query.republish,
            quorum: query.quorum,
            wait_for_all: query.wait_for_all,
        }
    }
}

/// The parameters for announcing a provider.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ProvideQuery {
    /// The name of one of several instances of this node, with at most 64 bytes. Each instance has its
    /// own announcement. Default: none.
    #[cfg_attr(test, param(max_length = 64))]
    pub(crate) instance: Option<String>,
    /// Makes it expire after this time. Default: the node republishes it until it is withdrawn.
    pub(crate) ttl: Option<Ttl>,
    /// Whether the node republishes it; `ttl` then is the time for which it outlasts the node.
    /// Default: only without `ttl`. If it is false, the default of `ttl` is 24 h.
    pub(crate) republish: Option<bool>,
    /// The nodes that must acknowledge, 1 to 32. Default: a majority of the replica set.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether to wait for the answers of the whole replica set. Default false: the write finishes
    /// in the background.
    pub(crate) wait_for_all: bool,
}

/// The parameters for withdrawing an announcement.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WithdrawQuery {
    /// The name of one of several instances of this node, with at most 64 bytes. Each instance has its
    /// own announcement. Default: none.
    #[cfg_attr(test, param(max_length = 64))]
    pub(crate) instance: Option<String>,
    /// The nodes that must acknowledge, 1 to 32. Default: a majority of the replica set.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether to wait for the answers of the whole replica set. Default false: the write finishes
    /// in the background.
    pub(crate) wait_for_all: bool,
}

/// The parameters for reading a key-value pair or a signed record.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ReadQuery {
    /// The answers that confirm the read, 1 to 32. Default: enough to overlap with a write.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether a read without its quorum returns what it has found, which may be outdated. Default
    /// false: the read fails.
    pub(crate) allow_stale: bool,
}

/// The parameters for watching a key-value pair or a signed record.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WatchQuery {
    /// Whether the watch also reports values while its reads lack their quorum. Default false.
    pub(crate) allow_stale: bool,
}

/// What a read has found without its quorum.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
pub(crate) enum Stale {
    /// A key-value pair or a signed record.
    Record(Record),
    /// The providers of a key or a topic.
    Providers(Providers),
}

/// A key-value pair, a record, an announcement or a deletion that has its replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Written {
    /// The key in the DHT.
    pub(crate) key: String,
    /// The id of the node or key file that has signed it.
    pub(crate) writer: String,
    /// The key of a pair as text, or the name of a record with its owner, as other nodes write it.
    pub(crate) name: Option<String>,
    /// The version.
    pub(crate) version: u64,
    /// The version that a signed record or a deleted pair had before; null if it had no value.
    pub(crate) previous: Option<u64>,
    /// Whether a concurrent write has replaced this value already.
    pub(crate) superseded: bool,
    /// Its replicas.
    #[serde(flatten)]
    pub(crate) replicas: Replicas,
    /// Whether the holders keep the record or its deletion for good, as trusted nodes do.
    pub(crate) permanent: bool,
    /// Whether the node republishes it until it is removed.
    pub(crate) republished: bool,
    /// The least time in seconds for which it outlasts the node; null unless it is republished.
    pub(crate) outlasts_writer_s: Option<u64>,
    /// When it expires without a republication; null if it is permanent.
    pub(crate) expires: Option<Timestamp>,
    /// The time until which any node can keep a signed record or its deletion alive; null without a horizon.
    /// If it is later than `expires`, the record needs a keeper.
    pub(crate) horizon: Option<Timestamp>,
    /// Whether this node keeps the signed record alive, as `/v1/kept` lists it.
    pub(crate) kept: bool,
}

/// A version of a key-value pair or of a signed record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Record {
    /// The key in the DHT.
    pub(crate) key: String,
    /// The version.
    pub(crate) version: u64,
    /// Whether this version deletes the record.
    pub(crate) deleted: bool,
    /// Whether this version has expired.
    pub(crate) expired: bool,
    /// Whether a read quorum has answered. Only a stale value lacks that: a newer version may exist.
    pub(crate) confirmed: bool,
    /// The id of the node that has written the value of a pair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) writer: Option<String>,
    /// The value; empty for a deletion and an expiry.
    #[serde(flatten)]
    pub(crate) value: Value,
    /// When it expires without a republication; null for a permanent record, a deletion, an expiry,
    /// and a name in a network of members. For a record with a horizon, it is that horizon.
    pub(crate) expires: Option<Timestamp>,
    /// The horizon of a signed record. In an open network, the record lasts that long only if a node keeps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) horizon: Option<Timestamp>,
}

/// Bytes in JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Value {
    /// The bytes as text; null if they are not UTF-8.
    pub(crate) value: Option<String>,
    /// The bytes in base64 with padding (RFC 4648).
    pub(crate) value_base64: String,
}

impl Value {
    /// Encodes bytes.
    #[must_use]
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self {
            value: str::from_utf8(bytes).ok().map(str::to_owned),
            value_base64: BASE64_STANDARD.encode(bytes),
        }
    }

    /// The bytes; `None` if `value_base64` is invalid.
    #[must_use]
    #[cfg(feature = "cli")]
    pub(crate) fn to_bytes(&self) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(&self.value_base64).ok()
    }
}

/// The parameters for finding providers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ProvidersQuery {
    /// The most providers, 1 to 1000; of more providers, a random choice. Default 100.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<u16>,
    /// The answers that confirm the read, 1 to 32. Default: enough to overlap with a write.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether a read without its quorum returns what it has found, which may be outdated. Default
    /// false: the read fails.
    pub(crate) allow_stale: bool,
}

/// The parameters for watching providers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WatchProvidersQuery {
    /// The most providers, 1 to 1000; of more providers, a random but stable choice. Default 100.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<u16>,
    /// Whether the watch also reports values while its reads lack their quorum. Default false.
    pub(crate) allow_stale: bool,
}

/// The providers of a key or a topic.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Providers {
    /// The key.
    pub(crate) key: String,
    /// The providers.
    pub(crate) providers: Vec<Provider>,
    /// Whether these are all providers. False if there may be more than `limit`, if the holders have
    /// refused providers for lack of space, or if too few holders have answered.
    pub(crate) complete: bool,
    /// Whether a read quorum has answered. If not, providers may be missing or outdated.
    pub(crate) confirmed: bool,
}

/// A node, or an instance of a node, that has announced a key or a topic.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Provider {
    /// Its id.
    pub(crate) id: String,
    /// Its name, in a network of members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The name of the instance, if the announcement has one. U+FFFD replaces bytes that are not UTF-8.
    pub(crate) instance: Option<String>,
    /// The exact bytes of the instance, in base64 with padding (RFC 4648).
    pub(crate) instance_base64: Option<String>,
    /// Its UDP addresses, if it is a server.
    pub(crate) addresses: Vec<String>,
    /// The payload of its announcement.
    #[serde(flatten)]
    pub(crate) payload: Value,
    /// When the announcement expires without a republication.
    pub(crate) expires: Timestamp,
}

/// The parameters for listing leases.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct LeasesQuery {
    /// `next` of the previous page.
    #[cfg_attr(test, param(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) after: Option<String>,
    /// The most leases of the page, 1 to 1000; a page also has all further leases of its last key.
    /// Default 100.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<u16>,
}

/// A page of leases.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Leases {
    /// The leases, sorted by key.
    pub(crate) leases: Vec<Lease>,
    /// The position of the next page; null after the last page.
    pub(crate) next: Option<String>,
    /// Why the list may lack leases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

/// A record that the node republishes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Lease {
    /// The key in the DHT.
    pub(crate) key: String,
    /// The kind of record.
    pub(crate) kind: LeaseKind,
    /// The key that the writer has chosen, the name of a signed record, or the instance of an
    /// announcement, whose topic is not stored; null without an instance. U+FFFD replaces bytes that are not UTF-8.
    pub(crate) name: Option<String>,
    /// The exact bytes of the name, in base64 with padding (RFC 4648).
    pub(crate) name_base64: Option<String>,
    /// The version.
    pub(crate) version: u64,
    /// When it expires without a republication. For a record with a horizon, it is that horizon.
    pub(crate) expires: Timestamp,
    /// Whether the node keeps the record, which any other node can do too.
    pub(crate) kept: bool,
}

impl Lease {
    /// The exact bytes of the name; `None` without a name, or if `name_base64` is invalid.
    #[must_use]
    #[cfg(feature = "cli")]
    pub(crate) fn name_bytes(&self) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(self.name_base64.as_ref()?).ok()
    }
}

/// The kind of a leased record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum LeaseKind {
    /// A key-value pair.
    Pair,
    /// A signed record.
    Record,
    /// An announcement of a provider.
    Announcement,
    /// A record of an application's type.
    Typed,
}
