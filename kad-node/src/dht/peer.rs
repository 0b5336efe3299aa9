//! Addresses of bootstrap nodes as users write them: `[ID@]HOST:PORT`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use kad_core::{Contact, NodeId};
use kad_net::{Transport, WireAddress as _};
use tokio::time::timeout;

/// The number of addresses of one host name that are tried.
const MAX_ADDRESSES: usize = 8;

/// Timeout of name resolution: two tries of common resolvers.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the handshake with a bootstrap node.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(6);

/// Returns the addresses that mDNS has found for a node; none if it is unknown.
pub(crate) type MdnsAddresses = Box<dyn Fn(&NodeId) -> Vec<SocketAddr> + Send + Sync>;

/// A bootstrap node, by host name or address. If the id is given, another node at this address is
/// rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The expected node id, if known.
    pub id: Option<NodeId>,
    /// A host name, an IPv4 address, or an IPv6 address without brackets.
    pub host: String,
    /// The UDP port.
    pub port: u16,
}

impl Peer {
    /// Resolves the host name to one to eight addresses.
    ///
    /// # Errors
    /// A sentence with the host name and the reason.
    pub async fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let lookup = tokio::net::lookup_host((self.host.as_str(), self.port));
        let unresolved = |reason: &dyn fmt::Display| {
            format!("the name {} cannot be resolved: {reason}", self.host)
        };
        let found = timeout(RESOLVE_TIMEOUT, lookup).await;
        let found = found.map_err(|_| unresolved(&"no answer in time"))?;
        let found = found.map_err(|error| unresolved(&error))?;
        let mut addresses: Vec<_> = found.take(MAX_ADDRESSES).collect();
        addresses.sort_unstable();
        addresses.dedup();
        if addresses.is_empty() {
            Err(format!("the name {} has no address", self.host))
        } else {
            Ok(addresses)
        }
    }
}

impl From<SocketAddr> for Peer {
    fn from(address: SocketAddr) -> Self {
        Self {
            id: None,
            host: address.ip().to_string(),
            port: address.port(),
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
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Finds the contact at an address given by the user.
pub(crate) async fn identify<T: Transport>(
    transport: &T,
    peer: &Peer,
) -> Result<Contact<T::Address>, String> {
    let sockets = peer.resolve().await?;
    let address = T::Address::from_sockets(&sockets)
        .ok_or_else(|| format!("{peer} has no usable address"))?;
    let contact = identify_at(transport, &address).await;
    // The id does not explain the error, and fills a line.
    let address_only = Peer {
        id: None,
        ..peer.clone()
    };
    let contact = contact.map_err(|reason| format!("{address_only}: {reason}"))?;
    match peer.id {
        Some(id) if id != contact.id => Err(format!(
            "{address_only}: another node answers there, with the id {}",
            contact.id
        )),
        _ if contact.id == transport.local().id => Err(format!("{peer} is this node itself")),
        _ => Ok(contact),
    }
}

/// Finds the contact at an address, with a handshake.
pub(crate) async fn identify_at<T: Transport>(
    transport: &T,
    address: &T::Address,
) -> Result<Contact<T::Address>, String> {
    match timeout(IDENTIFY_TIMEOUT, transport.identify(address)).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!(
            "no answer in {} seconds",
            IDENTIFY_TIMEOUT.as_secs()
        )),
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
        ] {
            assert_eq!(text.parse::<Peer>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_peers_are_refused_with_a_reason() {
        for (text, reason) in [
            ("host", "port is missing"),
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
