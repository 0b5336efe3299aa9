//! Converts between the addresses of iroh and those of the DHT.
//!
//! The name in a locator is the `EndpointId`, and its routes are the URL of one relay.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use iroh::{Endpoint, EndpointAddr, EndpointId, RelayUrl, TransportAddr};
use kad_dht::net::{Locator, Scope, WireAddress as _};
use kad_dht::{Contact, NodeAddress, NodeId, Peer, Provider, PublicKey};
use kad_net::adapter::Listening;
use kad_net::wire::FIRST_USER_PORT;

/// The id of the node on an endpoint.
#[must_use]
pub fn node_id(endpoint: EndpointId) -> NodeId {
    NodeId::from_public_key(&PublicKey::from_bytes(*endpoint.as_bytes()))
}

/// The node on an endpoint, for [`Node::call`](kad_dht::Node::call). It keeps the first relay, and three
/// IP addresses. An `EndpointId` alone needs iroh's address lookup, or an open connection.
#[must_use]
pub fn contact(address: &EndpointAddr) -> Contact<NodeAddress> {
    let locator = Locator::new(address.id.as_bytes(), &routes(address));
    let locator = locator.expect("the routes leave space for the id");
    Contact::new(
        node_id(address.id),
        NodeAddress::located(locator, sockets(address)),
    )
}

/// The node on an endpoint, for [`Builder::bootstrap`](kad_dht::Builder::bootstrap).
#[must_use]
pub fn peer(address: &EndpointAddr) -> Peer {
    Peer::from(&contact(address))
}

/// The address at which `own` dials the endpoint of a contact; `None` if the contact is not a node on iroh.
#[must_use]
pub fn endpoint_addr(own: &Endpoint, contact: &Contact<NodeAddress>) -> Option<EndpointAddr> {
    let address = dialled(
        &own.addr(),
        contact.address.locator()?,
        contact.address.ip_sockets(),
    )?;
    (node_id(address.id) == contact.id).then_some(address)
}

/// The address at which `own` dials a provider: the relay and the IP addresses that it has announced. `None`
/// if the provider is not a node on iroh.
#[must_use]
pub fn provider_addr(own: &Endpoint, provider: &Provider) -> Option<EndpointAddr> {
    endpoint_addr(own, &provider.contact()?)
}

/// The address to dial for a locator. It has a relay outside of the scope only if `own` has that relay too.
pub(crate) fn dialled(
    own: &EndpointAddr,
    locator: &Locator,
    sockets: &[SocketAddr],
) -> Option<EndpointAddr> {
    let id = EndpointId::from_bytes(locator.name().try_into().ok()?).ok()?;

    let relay = str::from_utf8(locator.routes())
        .ok()
        .and_then(|url| url.parse().ok());
    let may_dial = |relay: &RelayUrl| {
        locator.scope() == Scope::Any
            || is_in_global_scope(relay)
            || own.relay_urls().any(|own| own == relay)
    };
    let relay = relay.filter(may_dial).map(TransportAddr::Relay);

    let sockets = sockets.iter().copied().map(TransportAddr::Ip);
    Some(EndpointAddr::from_parts(id, sockets.chain(relay)))
}

/// Whether a public peer may direct this node at a relay.
fn is_in_global_scope(relay: &RelayUrl) -> bool {
    let has_web_port = relay
        .port()
        .is_none_or(|port| port >= FIRST_USER_PORT || [80, 443].contains(&port));
    ["http", "https"].contains(&relay.scheme()) && has_web_port && scope_of(relay) == Scope::Global
}

/// Whether a relay has a public host. A name counts as public, as only iroh resolves it.
pub(crate) fn scope_of(relay: &RelayUrl) -> Scope {
    let host = relay
        .host_str()
        .unwrap_or_default()
        .trim_matches(['[', ']', '.']);
    let is_public = match host.parse::<IpAddr>() {
        Ok(ip) => Scope::Global.admits_host(ip),
        Err(_) => host
            .rsplit_once('.')
            .is_some_and(|(_, top)| !["localhost", "local"].contains(&top)),
    };
    if is_public { Scope::Global } else { Scope::Any }
}

/// Where the endpoint with this address listens.
pub(crate) fn listening(address: &EndpointAddr) -> Listening {
    // iroh also lists the addresses of NATs. Only the address of an interface can be bound.
    let is_public = |socket: &SocketAddr| {
        Scope::Global.admits(*socket) && UdpSocket::bind((socket.ip(), 0)).is_ok()
    };
    Listening {
        sockets: sockets(address),
        routes: routes(address),
        is_public: address.ip_addrs().any(is_public),
        has_relay: address.relay_urls().next().is_some(),
    }
}

/// The IP addresses, public addresses first.
fn sockets(address: &EndpointAddr) -> Vec<SocketAddr> {
    let mut sockets = Vec::from_iter(address.ip_addrs().copied());
    sockets.sort_by_key(|socket| !Scope::Global.admits(*socket));
    sockets
}

/// The URL of the first relay that fits into a locator.
fn routes(address: &EndpointAddr) -> Vec<u8> {
    let fits = |url: &&str| address.id.as_bytes().len() + url.len() <= Locator::MAX_BYTES;
    let mut urls = address.relay_urls().map(|relay| relay.as_str());
    urls.find(fits).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use iroh::SecretKey;

    use super::*;

    fn behind(relay: &str) -> EndpointAddr {
        EndpointAddr::new(SecretKey::from_bytes(&[1; 32]).public())
            .with_relay_url(relay.parse().unwrap())
    }

    fn dialled_by(own_relay: &str, address: &NodeAddress) -> EndpointAddr {
        dialled(
            &behind(own_relay),
            address.locator().unwrap(),
            address.ip_sockets(),
        )
        .unwrap()
    }

    #[test]
    fn an_address_survives_its_conversion_and_its_text() {
        let address =
            behind("https://relay.example.org/").with_ip_addr("192.0.2.7:4000".parse().unwrap());
        assert_eq!(
            dialled_by("http://other/", &contact(&address).address),
            address
        );
        assert_eq!(peer(&address).to_string().parse(), Ok(peer(&address)));
    }

    #[test]
    fn a_public_peer_names_no_private_relay_but_that_of_this_node() {
        for (relay, is_kept) in [
            ("https://relay.example.org/", true),
            ("http://8.8.8.8:3340/", true),
            ("http://127.0.0.1:3340/", false),
            ("http://2130706433/", false),
            ("http://[::ffff:10.0.0.1]/", false),
            ("http://localhost./", false),
            ("http://printer.local/", false),
            ("http://router/", false),
            ("http://8.8.8.8:25/", false),
            ("x://127.1/", false),
            ("http://10.0.0.9/", true),
        ] {
            let mut contact = contact(&behind(relay));
            contact.address = contact.address.within(Scope::Global).unwrap();
            assert_eq!(
                dialled_by("http://10.0.0.9/", &contact.address)
                    .relay_urls()
                    .count(),
                usize::from(is_kept),
                "{relay}"
            );
        }
    }
}
