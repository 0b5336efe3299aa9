//! The members of a network.

use serde::{Deserialize, Serialize};

use super::{Pin, Timestamp};

/// The members that a node knows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Members {
    /// The name of the network.
    pub network: String,
    /// The members by name, the revoked members last.
    pub members: Vec<Member>,
}

/// A member, as this node sees it now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Whether it answers.
    pub state: MemberState,
    /// Whether it is the node that was asked.
    pub this_node: bool,
    /// Whether its certificate lets it hold replicas.
    pub stores: bool,
    /// How it is reached, as text for users.
    pub path: Option<String>,
    /// The name of the member that relays the path; null for a direct path.
    pub relay: Option<String>,
    /// The round-trip time of its answer.
    pub round_trip_ms: Option<f64>,
    /// The version of its program.
    pub version: Option<String>,
    /// The bytes that it would still store.
    pub storage_free_bytes: Option<u64>,
}

/// Whether a member answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// It has just answered.
    Online,
    /// It has not answered within 3 s.
    Offline,
    /// The members refuse it.
    Revoked,
}

/// A node as a member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Membership {
    /// The name of the network.
    pub network: String,
    /// The name of the node.
    pub member: String,
}

/// The parameters for joining a network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub struct JoinQuery {
    /// The id of this node, so that a request to a wrong address takes no machine out of its
    /// network.
    pub confirm: String,
}

/// The parameters for creating a network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub struct NewNetworkQuery {
    /// The id of this node, so that a request to a wrong address takes no machine out of its
    /// network.
    pub confirm: String,
    /// The name of the network.
    pub network: String,
    /// The name of this node.
    pub member: String,
    /// `HOST:PORT`, at which the other members dial this node.
    pub address: Option<String>,
}

/// The parameters for adding a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub struct AddMemberQuery {
    /// The member holds no replicas for others.
    pub no_store: bool,
    /// The member takes over the pins and names of the revoked member with its name.
    pub inherit: bool,
    /// `HOST:PORT`, at which the other members dial the new member.
    pub address: Option<String>,
}

/// The parameters for revoking a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub struct RevokeQuery {
    /// Revokes immediately, without checking that the other members have all pinned chunks.
    pub force: bool,
}

/// The parameters for restoring the pins of a revoked member.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub struct RecoverQuery {
    /// A time before the theft.
    pub at: Timestamp,
    /// Also removes the pins that the revoked key has added since. Default false.
    #[serde(default)]
    pub remove_later: bool,
}

/// The pins of a revoked member after their restoration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Recovered {
    /// The number of pins that the member had at the given time. All of them exist now.
    pub pins: u64,
    /// Of these, the pins that had been removed.
    pub restored: u64,
    /// The pins that the revoked key has added since.
    pub later: Vec<Pin>,
    /// The pins that were added since, and were removed before this request. They stay removed.
    pub later_removed: Vec<Pin>,
    /// Why pins of the given time may be missing; otherwise null.
    pub warning: Option<String>,
}

/// A member that was revoked.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Revoked {
    /// Its name.
    pub revoked: String,
    /// Its id.
    pub id: String,
    /// The other storing members that have acknowledged the revocation.
    pub notified: usize,
    /// What to do if no other member has acknowledged it.
    pub warning: Option<String>,
}
