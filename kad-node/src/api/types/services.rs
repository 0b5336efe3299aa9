//! Services, tunnels and forwarded ports.

use serde::{Deserialize, Serialize};

use super::{Problem, Ttl};
use crate::services;

/// The value of the `Upgrade` header of a request that opens a tunnel.
pub const TUNNEL_PROTOCOL: &str = "kad-tunnel";

/// The response header with the number of a tunnel, for `GET /v1/tunnels/{number}`.
pub const TUNNEL_HEADER: &str = "kad-tunnel";

/// The response header with the id of the node at the other end of a tunnel.
pub const PEER_HEADER: &str = "kad-peer";

/// The parameters for adding a service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub struct AddServiceQuery {
    /// `PORT`, `HOST:PORT`, or the absolute path of a Unix socket. Over TCP, the API accepts only
    /// loopback as the host.
    pub target: String,
    /// Names of members, node ids or `anyone`, separated by commas. Default: all members; required
    /// in other networks.
    pub allow: Option<String>,
    /// Lets other members provide this name too. Default false.
    pub shared: Option<bool>,
    /// The limit on open tunnels, 1 to 10,000. Default 1,024.
    #[cfg_attr(test, param(minimum = 1, maximum = 10_000))]
    pub max_connections: Option<u16>,
    /// Ends a half-closed tunnel after this silence. Default 60 s.
    pub half_close_timeout: Option<Ttl>,
}

/// A service that was added or removed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ChangedService {
    /// The name.
    pub name: String,
    /// The name with this node, as callers write it.
    pub address: String,
    /// What the owner should know, as sentences.
    pub warnings: Vec<String>,
}

/// The services of this node and of all members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Services {
    /// One item for each provider, by name.
    pub services: Vec<Service>,
}

/// One service of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Service {
    /// The name.
    pub name: String,
    /// The name of the member that provides it, or else the node id.
    pub provider: String,
    /// What the name means without a member.
    pub naming: Naming,
    /// What a caller on this node would find.
    pub state: ServiceState,
    /// The details of a service of this node.
    pub local: Option<LocalService>,
}

/// What the name of a service means without a member. `NAME@MEMBER` always leads to that member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Naming {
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
pub enum ServiceState {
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
pub struct LocalService {
    /// `PORT`, `HOST:PORT` or a path.
    pub target: String,
    /// The admitted peers; empty for all members.
    pub allow: Vec<String>,
    /// Open tunnels.
    pub connections: usize,
    /// The limit on open tunnels.
    pub max_connections: u16,
    /// Tunnels that were refused at this limit since the node has started.
    pub refused: u64,
    /// The silence after which a half-closed tunnel ends, in seconds.
    pub half_close_timeout: u64,
}

/// The parameters for forwarding a port.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub struct ForwardQuery {
    /// `IP:PORT` at which the node listens; port 0 is any free port. Over TCP, the API accepts only
    /// loopback.
    pub listen: String,
}

/// The first event of a forwarded port.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Forwarding {
    /// The address at which the node listens.
    pub listen: String,
    /// The service, as it was requested.
    pub service: String,
    /// Why the service cannot be used at the moment.
    pub warning: Option<Problem>,
}

/// The end of a connection to a forwarded port.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Forwarded {
    /// The address of the client, unless it could not be accepted.
    pub client: Option<String>,
    /// Whether the client was connected to the service.
    pub connected: bool,
    /// Bytes to the service; 0 after a failure.
    pub sent: u64,
    /// Bytes from the service; 0 after a failure.
    pub received: u64,
    /// Why the connection failed.
    pub problem: Option<Problem>,
}

/// The parameters for waiting for a pipe.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub struct ListenQuery {
    /// Names of members, node ids or `anyone`, separated by commas. Default: any node with the
    /// secret, or all members.
    pub allow: Option<String>,
}

/// The state of a tunnel.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Tunnel {
    /// The id of the node at the other end, once it has connected.
    pub peer: Option<String>,
    /// The name of that node, if it is a member.
    pub member: Option<String>,
    /// The milliseconds that it took to find that node, at the connecting end of a pipe outside a
    /// network of members.
    pub found_ms: Option<f64>,
    /// The path to that node, unless it is this node.
    pub path: Option<TunnelPath>,
    /// Whether the tunnel has ended. Without an error, both directions were complete.
    pub ended: bool,
    /// Why it has ended early.
    pub error: Option<String>,
}

/// The path of a tunnel.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TunnelPath {
    /// `lan`, `direct_v6`, `direct_v4`, `mapped`, `punched` or `relayed`; null while the node
    /// searches for a path.
    pub kind: Option<String>,
    /// The kind in words.
    pub description: Option<String>,
    /// The address of the peer or of the relay.
    pub remote: Option<String>,
    /// The name or the id of the relay.
    pub relay: Option<String>,
    /// The round trip when the path was taken into use, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// Why this path is in use.
    pub reason: String,
}
