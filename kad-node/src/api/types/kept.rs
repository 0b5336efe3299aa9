//! The signed records that a node keeps alive.

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// The parameters for listing kept records.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct KeptQuery {
    /// `next` of the previous page.
    #[cfg_attr(test, param(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) after: Option<String>,
    /// The most records of the page, 1 to 1000. Default 100.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<u16>,
}

/// A page of kept records.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct KeptRecords {
    /// The records, sorted by key.
    pub(crate) records: Vec<KeptRecord>,
    /// The position of the next page; null after the last page.
    pub(crate) next: Option<String>,
    /// Why the list may lack records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

/// A signed record that the node keeps alive, with the newest version that the node has seen.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct KeptRecord {
    /// The key in the DHT.
    pub(crate) key: String,
    /// `NAME@OWNER`; null if the salt of the record is not a valid name.
    pub(crate) name: Option<String>,
    /// The id of its owner.
    pub(crate) owner: String,
    /// The version.
    pub(crate) version: u64,
    /// Whether this version deletes the record. It is kept to hide older versions.
    pub(crate) deleted: bool,
    /// Whether this version has ended. It is kept to hide older versions.
    pub(crate) expired: bool,
    /// When this version ends, if a node keeps it; null if it is permanent.
    pub(crate) expires: Option<Timestamp>,
    /// The horizon of this version; null if it has none, so that no keeper can prolong it.
    pub(crate) horizon: Option<Timestamp>,
    /// When the keeping ends unless a later version follows; null for never. It is the latest time at which
    /// this version, or a version that it has replaced, is valid.
    pub(crate) until: Option<Timestamp>,
    /// Whether a web page has asked the gateway of the node to keep it.
    pub(crate) for_page: bool,
    /// Why keeping cannot prolong this version.
    pub(crate) warning: Option<String>,
}
