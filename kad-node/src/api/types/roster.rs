//! The roster of a cluster.

use serde::{Deserialize, Serialize};

/// The machines of a cluster, as this node knows them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Roster {
    /// The random id of the cluster.
    pub(crate) deployment: String,
    /// The number of changes since the founding, or since the latest recovery.
    pub(crate) version: u64,
    /// The machines. A node that replaces its lost store is listed twice.
    pub(crate) machines: Vec<Machine>,
}

/// One machine of a cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Machine {
    /// The id of its node.
    pub(crate) id: String,
    /// Its name, if it is a member.
    pub(crate) name: Option<String>,
    /// Its address; null for this node, and if no peer has named the address.
    pub(crate) address: Option<String>,
    /// "voter", "incoming voter" or "outgoing voter" if quorums count it; else "former voter" or "learner".
    pub(crate) role: String,
    /// The seconds for which it has not answered this node; null if it answers.
    pub(crate) absent_s: Option<u64>,
}

/// The query of a recovery.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub(crate) struct RosterRecoveryQuery {
    /// The id of this node, so that a request cannot reach the wrong cluster.
    pub(crate) confirm: String,
}

/// A cluster that goes on without its former majority.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RecoveredRoster {
    /// The ids of the voters that were given up. Writes that only these have are lost.
    pub(crate) given_up: Vec<String>,
    /// The new roster.
    pub(crate) roster: Option<Roster>,
}

/// A node that may be a machine of its cluster again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Rejoined {
    /// Whether the node had left.
    pub(crate) had_left: bool,
}
