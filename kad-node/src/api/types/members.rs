//! The members of a network.

use serde::{Deserialize, Serialize};

use super::{Pin, Timestamp};

/// The members that a node knows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Members {
    /// The name of the network.
    pub(crate) network: String,
    /// The members by name, the revoked members last.
    pub(crate) members: Vec<Member>,
}

/// A member, as this node sees it now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Member {
    /// Its name.
    pub(crate) name: String,
    /// Its id.
    pub(crate) id: String,
    /// Whether it answers.
    pub(crate) state: MemberState,
    /// Whether it is the node that was asked.
    pub(crate) this_node: bool,
    /// Whether its certificate lets it hold replicas.
    pub(crate) stores: bool,
    /// How it is reached, as text for users.
    pub(crate) path: Option<String>,
    /// The name of the member that relays the path; null for a direct path.
    pub(crate) relay: Option<String>,
    /// The round-trip time of its answer.
    pub(crate) round_trip_ms: Option<f64>,
    /// The version of its program.
    pub(crate) version: Option<String>,
    /// The bytes that it would still store.
    pub(crate) storage_free_bytes: Option<u64>,
}

/// Whether a member answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum MemberState {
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
pub(crate) struct Membership {
    /// The name of the network.
    pub(crate) network: String,
    /// The name of the node.
    pub(crate) member: String,
}

/// The parameters for joining a network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct JoinQuery {
    /// The id of this node, so that a request to a wrong address takes no machine out of its
    /// network.
    pub(crate) confirm: String,
}

/// The parameters for creating a network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct NewNetworkQuery {
    /// The id of this node, so that a request to a wrong address takes no machine out of its
    /// network.
    pub(crate) confirm: String,
    /// The name of the network.
    pub(crate) network: String,
    /// The name of this node.
    pub(crate) member: String,
    /// `HOST:PORT`, at which the other members dial this node.
    pub(crate) address: Option<String>,
}

/// The parameters for adding a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct AddMemberQuery {
    /// The member holds no replicas for others.
    pub(crate) no_store: bool,
    /// The member takes over the pins and names of the revoked member with its name.
    pub(crate) inherit: bool,
    /// `HOST:PORT`, at which the other members dial the new member.
    pub(crate) address: Option<String>,
}

/// The parameters for revoking a member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RevokeQuery {
    /// Revokes immediately, without checking that the other members have all pinned chunks.
    pub(crate) force: bool,
}

/// The parameters for restoring the pins of a revoked member.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(crate) struct RecoverQuery {
    /// A time before the theft.
    pub(crate) at: Timestamp,
    /// Also removes the pins that the revoked key has added since. Default false.
    #[serde(default)]
    pub(crate) remove_later: bool,
}

/// The pins of a revoked member after their restoration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Recovered {
    /// The number of pins that the member had at the given time. All of them exist now.
    pub(crate) pins: u64,
    /// Of these, the pins that had been removed.
    pub(crate) restored: u64,
    /// The pins that the revoked key has added since.
    pub(crate) later: Vec<Pin>,
    /// The pins that were added since, and were removed before this request. They stay removed.
    pub(crate) later_removed: Vec<Pin>,
    /// Why pins of the given time may be missing; otherwise null.
    pub(crate) warning: Option<String>,
}

/// A member that was revoked.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Revoked {
    /// Its name.
    pub(crate) revoked: String,
    /// Its id.
    pub(crate) id: String,
    /// The other storing members that have acknowledged the revocation.
    pub(crate) notified: usize,
    /// What to do if no other member has acknowledged it.
    pub(crate) warning: Option<String>,
}
