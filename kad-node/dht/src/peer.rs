//! Addresses of bootstrap nodes as users write them: `[ID@]HOST:PORT`.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures::stream::{self, StreamExt as _};
use kad_core::{Address as _, Contact, ErrorChain, NodeId};
use kad_net::admission::AdmissionError;
use kad_net::quic::{NodeAddress, QuicError};
use kad_net::wire::Scope;
use kad_net::{LOCATOR_SIGN, Transport, TransportError as _, WireAddress as _};
use tokio::time::timeout;

use crate::transport::NodeTransport;

/// The addresses of one host name that are used, in the order of the resolver.
const MAX_ADDRESSES: usize = 256;

/// Addresses that are dialled concurrently.
pub(crate) const MAX_DIALS: usize = 16;

/// Timeout of name resolution: two tries of common resolvers.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the handshake with a bootstrap node.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(6);

/// Returns the addresses that mDNS has found for a node; none if it is unknown.
pub(crate) type MdnsAddresses = Box<dyn Fn(&NodeId) -> Vec<SocketAddr> + Send + Sync>;

/// A node by its host name or address. If the id is given, another node at this address is
/// rejected. Each address of a [bootstrap](crate::Builder::bootstrap) name is a bootstrap node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The expected node id, if known.
    pub id: Option<NodeId>,
    /// A host name, an IPv4 address, or an IPv6 address without brackets. For a node on an adapter, it
    /// is the text of a [`NodeAddress`] with a locator.
    pub host: String,
    /// The UDP port; 0 with a locator.
    pub port: u16,
}

impl Peer {
    /// Resolves the host name to 1 to 256 addresses.
    ///
    /// # Errors
    /// [`PeerErrorKind::Unresolved`].
    pub async fn resolve(&self) -> Result<Vec<SocketAddr>, PeerError> {
        let unresolved = |error| self.error(PeerErrorKind::Unresolved(Arc::new(error)));
        let lookup = tokio::net::lookup_host((self.host.as_str(), self.port));
        let found = timeout(RESOLVE_TIMEOUT, lookup).await;
        let found = found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let mut addresses: Vec<_> = found.map_err(unresolved)?.take(MAX_ADDRESSES).collect();
        addresses.sort_unstable();
        addresses.dedup();
        if addresses.is_empty() {
            return Err(unresolved(io::Error::other("it has no address")));
        }
        Ok(addresses)
    }

    /// The addresses to dial, each of which may be another node.
    pub(crate) async fn addresses(&self) -> Result<Vec<NodeAddress>, PeerError> {
        if self.has_locator() {
            let address = self.host.parse();
            return Ok(vec![
                address.map_err(|_| self.error(PeerErrorKind::NoUsableAddress))?,
            ]);
        }
        Ok(self
            .resolve()
            .await?
            .into_iter()
            .map(NodeAddress::from)
            .collect())
    }

    /// Whether the host is a name, which may stand for other addresses at another time.
    pub(crate) fn is_name(&self) -> bool {
        !self.has_locator() && self.host.parse::<IpAddr>().is_err()
    }

    fn has_locator(&self) -> bool {
        self.host.contains(LOCATOR_SIGN)
    }

    pub(crate) fn error(&self, kind: PeerErrorKind) -> PeerError {
        PeerError {
            peer: self.clone(),
            kind,
        }
    }
}

/// Why no usable node was found at the address of a [`Peer`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PeerError {
    /// The peer as it was given.
    pub peer: Peer,
    /// The reason, which is a part of the message.
    pub kind: PeerErrorKind,
}

/// The cause of a [`PeerError`].
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum PeerErrorKind {
    /// The host name cannot be resolved.
    #[error("the name cannot be resolved")]
    Unresolved(#[source] Arc<io::Error>),
    /// The transport can use none of the addresses.
    #[error("it has no usable address")]
    NoUsableAddress,
    /// The handshake has not ended within 6 s.
    #[error("no answer in {} seconds", IDENTIFY_TIMEOUT.as_secs())]
    Timeout,
    /// The handshake has failed with this [error](Transport::Error) of the transport.
    #[error(transparent)]
    Transport(Arc<dyn Error + Send + Sync>),
    /// The node that answers has this id, and the peer names another id.
    #[error("another node answers there, with the id {0}")]
    OtherNode(NodeId),
    /// The address belongs to this node.
    #[error("it is this node itself")]
    ThisNode,
    /// The address is link-local in IPv6. Peers could not pass it on, as it needs an interface.
    #[error("a link-local IPv6 address cannot be dialled")]
    LinkLocal,
}

impl PeerErrorKind {
    /// How much the error says about a peer with several addresses. An answer says more than
    /// silence, and silence says more than an address that was not dialled.
    pub(crate) fn specificity(&self) -> u8 {
        match self {
            Self::Unresolved(_) | Self::NoUsableAddress | Self::LinkLocal => 0,
            Self::Transport(error) if error.downcast_ref() == Some(&QuicError::NoSocket) => 0,
            Self::ThisNode => 1,
            _ if self.is_unanswered() => 2,
            _ => 3,
        }
    }

    /// Whether packets were sent and no answer came, as when the node is down or a firewall blocks
    /// UDP. The errors of other transports than QUIC count as that, unless a peer was refused.
    #[must_use]
    pub fn is_unanswered(&self) -> bool {
        match self {
            Self::Timeout => true,
            Self::Transport(error) => match error.downcast_ref() {
                Some(QuicError::Unreachable { .. } | QuicError::Lost { .. }) => true,
                Some(_) => false,
                None => !error.is::<AdmissionError>(),
            },
            _ => false,
        }
    }
}

impl PeerError {
    /// `HOST:PORT`. The id would fill a line, and does not explain the error.
    pub(super) fn address(&self) -> String {
        // The error of an adapter names the peer in the terms of its stack.
        if let Some((sockets, locator)) = self.peer.host.split_once(LOCATOR_SIGN) {
            return format!("{sockets}{LOCATOR_SIGN}{locator:.16}…");
        }
        Peer {
            id: None,
            ..self.peer.clone()
        }
        .to_string()
    }
}

impl fmt::Display for PeerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.address(), self.kind)
    }
}

impl Error for PeerError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.kind.source()
    }
}

/// Two errors are equal if they have the same peer and the same message.
impl PartialEq for PeerError {
    fn eq(&self, other: &Self) -> bool {
        self.peer == other.peer && ErrorChain(self).to_string() == ErrorChain(other).to_string()
    }
}

impl Eq for PeerError {}

impl From<SocketAddr> for Peer {
    fn from(address: SocketAddr) -> Self {
        Self {
            id: None,
            host: address.ip().to_string(),
            port: address.port(),
        }
    }
}

/// An address with a locator, or else its first socket.
impl From<&NodeAddress> for Peer {
    fn from(address: &NodeAddress) -> Self {
        if address.locator().is_none() {
            return address.sockets()[0].into();
        }
        Self {
            id: None,
            host: address.to_string(),
            port: 0,
        }
    }
}

/// The id of the contact, and its address.
impl From<&Contact<NodeAddress>> for Peer {
    fn from(contact: &Contact<NodeAddress>) -> Self {
        Self {
            id: Some(contact.id),
            ..Self::from(&contact.address)
        }
    }
}

impl FromStr for Peer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |reason: &str| format!("'{text}' is not [ID@]HOST:PORT: {reason}");
        if let Some((scheme, _)) = text.split_once("://") {
            return Err(invalid(&format!("leave out '{scheme}://'")));
        }
        if text.parse::<NodeId>().is_ok() {
            return Err(invalid("this is an id without an address"));
        }
        let (id, address) = match text.split_once('@') {
            None => (None, text),
            Some((id, address)) => match id.parse() {
                Ok(id) => (Some(id), address),
                Err(_) => return Err(invalid("the part before @ must be 64 hexadecimal digits")),
            },
        };
        if address.contains(LOCATOR_SIGN) {
            let address = address.parse::<NodeAddress>();
            let address = address.map_err(|_| invalid("the locator is damaged or incomplete"))?;
            return Ok(Self {
                id,
                ..Self::from(&address)
            });
        }
        let (host, port) = address
            .rsplit_once(':')
            .ok_or_else(|| invalid("the port is missing"))?;
        let port = port.parse().ok().filter(|&port| port != 0);
        let port = port.ok_or_else(|| invalid("the port must be a number from 1 to 65535"))?;
        let bare = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        if host.is_empty() || bare.is_none() && host.contains(':') {
            return Err(invalid("an IPv6 address needs brackets, as in [::1]:4000"));
        }
        if bare.is_some_and(|host| !host.contains(':')) {
            return Err(invalid("brackets must contain an IPv6 address"));
        }
        let host = bare.unwrap_or(host).to_owned();
        if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
            return Err(invalid(
                "a wildcard address cannot be dialled; give an address of the machine, or \
                 127.0.0.1 for this machine",
            ));
        }
        Ok(Self { id, host, port })
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(id) = self.id {
            write!(f, "{id}@")?;
        }
        if self.has_locator() {
            f.write_str(&self.host)
        } else if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Finds the contact at an address given by the user; for a name, the first contact that answers.
pub(crate) async fn identify(
    transport: &NodeTransport,
    peer: &Peer,
) -> Result<Contact<NodeAddress>, PeerError> {
    let addresses = stream::iter(peer.addresses().await?);
    let dials = addresses.map(|address| identify_address(transport, peer, address));
    let mut dials = dials.buffer_unordered(MAX_DIALS);
    let mut best_error = peer.error(PeerErrorKind::NoUsableAddress);
    while let Some(result) = dials.next().await {
        match result {
            Ok(contact) => return Ok(contact),
            Err(error) if error.kind.specificity() >= best_error.kind.specificity() => {
                best_error = error;
            }
            Err(_) => {}
        }
    }
    Err(best_error)
}

/// Finds the contact at one address of a peer.
pub(crate) async fn identify_address(
    transport: &NodeTransport,
    peer: &Peer,
    address: NodeAddress,
) -> Result<Contact<NodeAddress>, PeerError> {
    let is_link_local = |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    if address.locator().is_none() && address.hosts().any(is_link_local) {
        return Err(peer.error(PeerErrorKind::LinkLocal));
    }
    let address = address.within(Scope::Any);
    let address = address.ok_or_else(|| peer.error(PeerErrorKind::NoUsableAddress))?;

    let contact = match identify_at(transport, &address).await {
        Err(PeerErrorKind::Transport(error))
            if error.downcast_ref() == Some(&QuicError::SelfDial) =>
        {
            transport.local()
        }
        result => result.map_err(|kind| peer.error(kind))?,
    };
    if peer.id.is_some_and(|id| id != contact.id) {
        return Err(peer.error(PeerErrorKind::OtherNode(contact.id)));
    }
    if contact.id == transport.local().id {
        return Err(peer.error(PeerErrorKind::ThisNode));
    }
    Ok(contact)
}

/// Finds the contact at an address, with a handshake.
pub(crate) async fn identify_at(
    transport: &impl Transport<Address = NodeAddress>,
    address: &NodeAddress,
) -> Result<Contact<NodeAddress>, PeerErrorKind> {
    match timeout(IDENTIFY_TIMEOUT, transport.identify(address)).await {
        Ok(result) => result.map_err(|error| PeerErrorKind::Transport(error.into_cause())),
        Err(_) => Err(PeerErrorKind::Timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_printed_as_parsed() {
        let id = "ab".repeat(32);
        for text in [
            "example.org:4000",
            "127.0.0.1:1",
            "[::1]:65535",
            &format!("{id}@host:9"),
            "~AQNrZXk",
            &format!("{id}@192.0.2.7:4000,[::1]:4000,~AQNrZXk"),
        ] {
            assert_eq!(text.parse::<Peer>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_peers_are_refused_with_a_reason() {
        for (text, reason) in [
            ("host", "port is missing"),
            ("~AQNr", "locator is damaged"),
            ("host:0", "1 to 65535"),
            ("host:70000", "1 to 65535"),
            ("::1:4000", "brackets"),
            (":4000", "brackets"),
            ("[]:4000", "must contain an IPv6 address"),
            ("xyz@host:1", "64 hexadecimal"),
            ("http://host:4000", "leave out 'http://'"),
            ("0.0.0.0:4000", "127.0.0.1 for this machine"),
            ("[::]:4000", "127.0.0.1 for this machine"),
        ] {
            let error = text.parse::<Peer>().unwrap_err();
            assert!(error.contains(reason) && error.contains(text), "{error}");
        }
    }
}
