//! Names of services, admitted peers and invitations, as users write them.

use std::fmt;
use std::str::FromStr;

use kad_core::{Key, NodeId};
use kad_dht::topic_key;
use kad_net::quic::{Admission, Protocol};

use crate::AppNode;
use crate::members::{MemberName, NameOrId};

/// The longest name of a service in bytes. It is part of a protocol name, which has at most 64.
const MAX_NAME: usize = 40;

/// The most providers in one address.
const MAX_PROVIDERS: usize = 16;

/// Why a text is not a name, an address, a target or an invitation. It never repeats the text,
/// which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(pub(super) &'static str);

/// The name of a service: 1 to 40 lower-case letters, digits, `-` or `_`, beginning with a letter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceName(String);

/// Where a tunnel leads: `web`, `web@home`, or `web@ID,ID`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceAddress {
    /// The name of the service.
    pub name: ServiceName,
    /// The nodes that may answer, at most 16. Empty: the members that own the name, or else this
    /// node.
    pub providers: Vec<NameOrId>,
}

/// A peer that a service or a pipe admits: `anyone`, the name of a member, or a node id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Allowed {
    /// Any node of the network.
    Anyone,
    /// One node. A name stands for the member that has it at the time of the connection.
    Peer(NameOrId),
}

/// A node that [listens](super::Services::listen) for a pipe: `NODE#SECRET`, or `NODE` if it admits
/// peers by id.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The listening node.
    pub node: NameOrId,
    /// 32 random bytes. `Display` reveals them, and `Debug` does not.
    pub secret: Option<Key>,
}

impl ServiceName {
    /// The key under which providers announce the service: the [`topic_key`] of its name.
    #[must_use]
    pub fn key(&self) -> Key {
        topic_key(&self.0)
    }

    /// Each service has a protocol of its own, so that the transport applies its admission.
    pub(super) fn protocol(&self) -> Protocol {
        Protocol::new(&format!("nautilus-kad/service/1/{self}"))
            .expect("a name has at most 40 bytes")
    }
}

/// What a list of allowed peers says about a peer. The transport of a member has refused all nodes
/// but members.
pub(super) fn admission(node: &AppNode, allowed: &[Allowed], peer: NodeId) -> Admission {
    let by_entry = |entry: &Allowed| match entry {
        Allowed::Anyone if node.is_member() => Admission::Named,
        Allowed::Anyone => Admission::Public,
        Allowed::Peer(named) if node.members().resolve(named) == Ok(peer) => Admission::Named,
        Allowed::Peer(_) => Admission::Refused,
    };
    allowed.iter().map(by_entry).max().unwrap_or_else(|| {
        if node.is_member() {
            Admission::Named
        } else {
            Admission::Refused
        }
    })
}

impl FromStr for ServiceName {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let is_valid = text.len() <= MAX_NAME
            && text.starts_with(|first: char| first.is_ascii_lowercase())
            && text
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
        is_valid.then(|| Self(text.to_owned())).ok_or(ParseError(
            "the name of a service has 1 to 40 lower-case letters, digits, '-' or '_', and begins \
             with a letter",
        ))
    }
}

impl FromStr for ServiceAddress {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut parts = text.splitn(2, '@');
        let name = parts.next().unwrap_or_default().parse()?;
        let providers: Vec<_> = parts
            .flat_map(|list| list.split(','))
            .map(parse_node)
            .collect::<Result<_, _>>()?;
        match providers.len() {
            ..=MAX_PROVIDERS => Ok(Self { name, providers }),
            _ => Err(ParseError("an address has at most 16 providers")),
        }
    }
}

impl FromStr for Allowed {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        match text {
            "anyone" => Ok(Self::Anyone),
            peer => parse_node(peer).map(Self::Peer),
        }
    }
}

impl FromStr for Invitation {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut parts = text.splitn(2, '#');
        let node = parse_node(parts.next().unwrap_or_default())?;
        let secret = parts.next().map(str::parse).transpose();
        let incomplete =
            ParseError("the invitation is incomplete: 64 hexadecimal digits must follow the #");
        Ok(Self {
            node,
            secret: secret.map_err(|_| incomplete)?,
        })
    }
}

fn parse_node(text: &str) -> Result<NameOrId, ParseError> {
    text.parse().map_err(|_| {
        ParseError("expected the name of a member, or a node id of 64 hexadecimal digits")
    })
}

impl From<NodeId> for Allowed {
    fn from(id: NodeId) -> Self {
        Self::Peer(id.into())
    }
}

impl From<MemberName> for Allowed {
    fn from(name: MemberName) -> Self {
        Self::Peer(name.into())
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name)?;
        for (index, provider) in self.providers.iter().enumerate() {
            write!(f, "{}{provider}", if index == 0 { '@' } else { ',' })?;
        }
        Ok(())
    }
}

impl fmt::Display for Allowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anyone => "anyone".fmt(f),
            Self::Peer(peer) => peer.fmt(f),
        }
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.node)?;
        self.secret
            .iter()
            .try_for_each(|secret| write!(f, "#{secret}"))
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}
