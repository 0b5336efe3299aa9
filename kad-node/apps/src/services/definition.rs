//! A service as its owner defines it, and as the store keeps it.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::address::{Allowed, ServiceName};
use super::error::ServiceError;
use super::target::Target;
use crate::AppNode;

/// The default of [`Service::max_connections`]: ten times what PostgreSQL allows by default.
pub const DEFAULT_MAX_CONNECTIONS: u16 = 1024;

/// The highest [`Service::max_connections`]: what Redis allows by default.
pub const MAX_CONNECTIONS: u16 = 10_000;

/// The default of [`Service::half_close_timeout`], like `tcp_fin_timeout` of Linux.
pub const DEFAULT_HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest list of allowed peers, which is searched for each request.
const MAX_ALLOWED: usize = 256;

/// A service of this node, for [`Services::add`](super::Services::add).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Service {
    /// The name.
    pub name: ServiceName,
    /// The socket to which tunnels are connected.
    pub target: Target,
    /// The admitted peers besides this node, at most 256. Empty, the default, admits all members.
    pub allow: Vec<Allowed>,
    /// The claim to the name, in a network of members. Default exclusive.
    pub naming: Naming,
    /// Open tunnels of all peers, 1 to 10,000. Default 1,024. Further tunnels are refused with that
    /// reason. Of the peers that only [`Allowed::Anyone`] admits, one host gets at most half.
    pub max_connections: u16,
    /// A tunnel ends if one direction has ended, and the other direction is silent for this long.
    /// Default 60 s.
    pub half_close_timeout: Duration,
}

/// What the name of a service means without a member. `NAME@MEMBER` always leads to that member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Naming {
    /// The name leads to this member alone.
    #[default]
    Exclusive = 1,
    /// The name leads to any of the members that share it.
    Shared = 2,
    /// The name is left to other members, and callers have to name this member.
    Qualified = 3,
}

impl Service {
    /// A service with the defaults.
    #[must_use]
    pub const fn new(name: ServiceName, target: Target) -> Self {
        Self {
            name,
            target,
            allow: Vec::new(),
            naming: Naming::Exclusive,
            max_connections: DEFAULT_MAX_CONNECTIONS,
            half_close_timeout: DEFAULT_HALF_CLOSE_TIMEOUT,
        }
    }

    /// Adds a peer to `allow`.
    #[must_use]
    pub fn allow(mut self, peer: impl Into<Allowed>) -> Self {
        self.allow.push(peer.into());
        self
    }

    /// Sets `naming`.
    #[must_use]
    pub fn naming(self, naming: Naming) -> Self {
        Self { naming, ..self }
    }

    /// Sets `max_connections`.
    #[must_use]
    pub fn max_connections(self, max_connections: u16) -> Self {
        Self {
            max_connections,
            ..self
        }
    }

    /// Sets `half_close_timeout`.
    #[must_use]
    pub fn half_close_timeout(self, half_close_timeout: Duration) -> Self {
        Self {
            half_close_timeout,
            ..self
        }
    }

    pub(super) fn check(&self, node: &AppNode) -> Result<(), ServiceError> {
        // The store keeps the target as text.
        self.target.to_string().parse::<Target>()?;
        if !(1..=MAX_CONNECTIONS).contains(&self.max_connections) {
            return Err(ServiceError::Limit {
                what: "the limit on connections",
                max: MAX_CONNECTIONS.into(),
            });
        }
        check_allowed(node, &self.allow)
    }
}

pub(super) fn check_allowed(node: &AppNode, allow: &[Allowed]) -> Result<(), ServiceError> {
    if allow.is_empty() && !node.is_member() {
        return Err(ServiceError::NoneAllowed);
    }
    if allow.len() > MAX_ALLOWED {
        return Err(ServiceError::Limit {
            what: "the number of allowed peers",
            max: MAX_ALLOWED,
        });
    }
    for entry in allow {
        if let Allowed::Peer(peer) = entry {
            node.members().resolve(peer)?;
        }
    }
    Ok(())
}

macro_rules! serde_as_text {
    ($($name:ty),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
            }
        }
    )*};
}

serde_as_text!(ServiceName, Target, Allowed);
