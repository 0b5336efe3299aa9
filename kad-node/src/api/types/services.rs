//! Services, tunnels and forwarded ports.

use serde::{Deserialize, Serialize};

use super::{Problem, Ttl};
use crate::services;

/// The value of the `Upgrade` header of a request that opens a tunnel.
pub(crate) const TUNNEL_PROTOCOL: &str = "kad-tunnel";

/// The response header with the number of a tunnel, for `GET /v1/tunnels/{number}`.
pub(crate) const TUNNEL_HEADER: &str = "kad-tunnel";

/// The response header with the id of the node at the other end of a tunnel.
pub(crate) const PEER_HEADER: &str = "kad-peer";

/// The parameters for adding a service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(crate) struct AddServiceQuery {
    /// `PORT`, `HOST:PORT`, or the absolute path of a Unix socket. Over TCP, the API accepts only
    /// loopback as the host.
    pub(crate) target: String,
    /// Names of members, node ids or `anyone`, separated by commas. Default: all members; required
    /// in other networks.
    pub(crate) allow: Option<String>,
    /// Lets other members provide this name too. Default false.
    pub(crate) shared: Option<bool>,
    /// The limit on open tunnels, 1 to 10,000. Default 1,024.
    #[cfg_attr(test, param(minimum = 1, maximum = 10_000))]
    pub(crate) max_connections: Option<u16>,
    /// Ends a half-closed tunnel after this silence. Default 60 s.
    pub(crate) half_close_timeout: Option<Ttl>,
}

/// A service that was added or removed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ChangedService {
    /// The name.
    pub(crate) name: String,
    /// The name with this node, as callers write it.
    pub(crate) address: String,
    /// What the owner should know, as sentences.
    pub(crate) warnings: Vec<String>,
}

/// The services of this node and of all members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Services {
    /// One item for each provider, by name.
    pub(crate) services: Vec<Service>,
}

/// One service of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Service {
    /// The name.
    pub(crate) name: String,
    /// The name of the member that provides it, or else the node id.
    pub(crate) provider: String,
    /// What the name means without a member.
    pub(crate) naming: Naming,
    /// What a caller on this node would find.
    pub(crate) state: ServiceState,
    /// The details of a service of this node.
    pub(crate) local: Option<LocalService>,
}

/// What the name of a service means without a member. `NAME@MEMBER` always leads to that member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Naming {
    /// The name leads to this member alone.
    Exclusive,
    /// The name leads to any of the members that share it.
    Shared,
    /// The name is left to other members, and callers have to name this member.
    Qualified,
}

impl From<services::Naming> for Naming {
    fn from(naming: services::Naming) -> Self {
        match naming {
            services::Naming::Exclusive => Self::Exclusive,
            services::Naming::Shared => Self::Shared,
            services::Naming::Qualified => Self::Qualified,
        }
    }
}

/// Whether a service can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum ServiceState {
    /// Its target accepts connections.
    Up,
    /// Its provider runs, but its target accepts no connections.
    Down,
    /// It has reached its limit on connections.
    Full,
    /// It does not admit this node.
    NotAdmitted,
    /// Its provider has not answered within 3 s.
    Unreachable,
}

impl From<services::ServiceState> for ServiceState {
    fn from(state: services::ServiceState) -> Self {
        match state {
            services::ServiceState::Up => Self::Up,
            services::ServiceState::Down => Self::Down,
            services::ServiceState::Full => Self::Full,
            services::ServiceState::NotAdmitted => Self::NotAdmitted,
            services::ServiceState::Unreachable => Self::Unreachable,
        }
    }
}

/// The definition and the load of a service of this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct LocalService {
    /// `PORT`, `HOST:PORT` or a path.
    pub(crate) target: String,
    /// The admitted peers; empty for all members.
    pub(crate) allow: Vec<String>,
    /// Open tunnels.
    pub(crate) connections: usize,
    /// The limit on open tunnels.
    pub(crate) max_connections: u16,
    /// Tunnels that were refused at this limit since the node has started.
    pub(crate) refused: u64,
    /// The silence after which a half-closed tunnel ends, in seconds.
    pub(crate) half_close_timeout: u64,
}

/// The parameters for forwarding a port.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(crate) struct ForwardQuery {
    /// `IP:PORT` at which the node listens; port 0 is any free port. Over TCP, the API accepts only
    /// loopback.
    pub(crate) listen: String,
}

/// The first event of a forwarded port.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Forwarding {
    /// The address at which the node listens.
    pub(crate) listen: String,
    /// The service, as it was requested.
    pub(crate) service: String,
    /// Why the service cannot be used at the moment.
    pub(crate) warning: Option<Problem>,
}

/// The end of a connection to a forwarded port.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Forwarded {
    /// The address of the client, unless it could not be accepted.
    pub(crate) client: Option<String>,
    /// Whether the client was connected to the service.
    pub(crate) connected: bool,
    /// Bytes to the service; 0 after a failure.
    pub(crate) sent: u64,
    /// Bytes from the service; 0 after a failure.
    pub(crate) received: u64,
    /// Why the connection failed.
    pub(crate) problem: Option<Problem>,
}

/// The parameters for waiting for a pipe.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ListenQuery {
    /// Names of members, node ids or `anyone`, separated by commas. Default: any node with the
    /// secret, or all members.
    pub(crate) allow: Option<String>,
}

/// The state of a tunnel.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Tunnel {
    /// The id of the node at the other end, once it has connected.
    pub(crate) peer: Option<String>,
    /// The name of that node, if it is a member.
    pub(crate) member: Option<String>,
    /// The milliseconds that it took to find that node, at the connecting end of a pipe outside a
    /// network of members.
    pub(crate) found_ms: Option<f64>,
    /// The path to that node, unless it is this node.
    pub(crate) path: Option<TunnelPath>,
    /// Whether the tunnel has ended. Without an error, both directions were complete.
    pub(crate) ended: bool,
    /// Why it has ended early.
    pub(crate) error: Option<String>,
}

/// The path of a tunnel.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TunnelPath {
    /// `lan`, `direct_v6`, `direct_v4`, `mapped`, `punched` or `relayed`; null while the node
    /// searches for a path.
    pub(crate) kind: Option<String>,
    /// The kind in words.
    pub(crate) description: Option<String>,
    /// The address of the peer or of the relay.
    pub(crate) remote: Option<String>,
    /// The name or the id of the relay.
    pub(crate) relay: Option<String>,
    /// The round trip when the path was taken into use, in milliseconds.
    pub(crate) rtt_ms: Option<f64>,
    /// Why this path is in use.
    pub(crate) reason: String,
}
