//! Errors of services and tunnels.

use kad_dht::NodeError;
use kad_dht::net::ConnectError;
use kad_net::quic;

use super::address::{ParseError, ServiceName};
use crate::members::{NameOrId, ResolveError};

/// Why an operation of [`Services`](super::Services) failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// The name belongs to another member.
    #[error("the service {name} belongs to {owner}")]
    Taken {
        /// The name of the service.
        name: ServiceName,
        /// A member that provides it.
        owner: NameOrId,
    },
    /// Neither this node nor a member has such a service.
    #[error("no service is named {0}")]
    Unknown(ServiceName),
    /// The name alone leads nowhere: its providers do not claim it, or have claimed it while they
    /// were separated.
    #[error("the name {name} does not say which member is meant")]
    Ambiguous {
        /// The name of the service.
        name: ServiceName,
        /// The members that provide it.
        providers: Vec<NameOrId>,
    },
    /// Any node can announce any name, so outside a network of members the caller has to name the
    /// provider.
    #[error("this node has no service {0}, and only a network of members says who owns a name")]
    NeedsProvider(ServiceName),
    /// Outside a network of members, the admitted peers have to be listed.
    #[error("no peer is allowed, and this is not a network of members")]
    NoneAllowed,
    /// A number is out of range.
    #[error("{what} must be 1 to {max}")]
    Limit {
        /// The meaning of the number.
        what: &'static str,
        /// Its highest value.
        max: usize,
    },
    /// No tunnel was opened. Of several providers, this is the first that has failed.
    #[error("cannot connect to {}{peer}", service.as_ref().map(|name| format!("{name}@")).unwrap_or_default())]
    Tunnel {
        /// The service; `None` for a pipe.
        service: Option<ServiceName>,
        /// The node at the other end.
        peer: NameOrId,
        /// The reason.
        source: TunnelError,
    },
    /// The target is malformed.
    #[error(transparent)]
    Target(#[from] ParseError),
    /// A name stands for no member.
    #[error(transparent)]
    Member(#[from] ResolveError),
    /// The node listens for this service or pipe already, has too many listeners, or does not use
    /// QUIC.
    #[error(transparent)]
    Listen(ConnectError),
    /// The store has failed, or the node has stopped.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// Why one node did not open a tunnel.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum TunnelError {
    /// The peer has no such service, or does not listen with this invitation.
    #[error("the peer was reached, but nothing there listens for this request")]
    NotListening,
    /// The peer does not admit this node.
    #[error("the peer does not admit this node")]
    NotAdmitted,
    /// The peer cannot connect to the target of the service.
    #[error("the port of the service does not accept connections")]
    Down,
    /// The service has its [`max_connections`](super::Service::max_connections).
    #[error("the service has reached its limit on connections")]
    Full,
    /// The peer has not sent a valid answer in time.
    #[error("the peer did not answer")]
    NoAnswer,
    /// The peer was not found or not reached.
    #[error(transparent)]
    Connect(Box<ConnectError>),
}

impl From<ConnectError> for TunnelError {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Transport(quic::ConnectError::NotListening { .. }) => Self::NotListening,
            ConnectError::Transport(quic::ConnectError::NotAdmitted) => Self::NotAdmitted,
            error => Self::Connect(Box::new(error)),
        }
    }
}
