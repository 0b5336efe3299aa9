//! Converts between the addresses of libp2p and those of the DHT.
//!
//! The name in a locator is the `PeerId`. Its routes are multiaddresses without that id, each after one
//! byte with its length.

use std::net::SocketAddr;

use kad_dht::net::{Locator, Scope, WireAddress as _};
use kad_dht::{Contact, NodeAddress, Peer, Provider};
use kad_net::adapter::Listening;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::{Multiaddr, PeerId};

use crate::identity::node_id;
use crate::route::{Hop, at_host, is_in_global_scope, is_relayed, without_peer};

/// The routes of one peer that are used.
const MAX_ROUTES: usize = 8;

/// A multiaddress cannot name a bootstrap node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidAddress {
    /// It does not end with the id of its peer.
    #[error("the address {0} must end with /p2p/ and the PeerId")]
    NoPeerId(Multiaddr),
    /// It does not fit into a locator.
    #[error("the address {0} is too long")]
    TooLong(Multiaddr),
}

/// The node at an address such as `/ip4/192.0.2.7/tcp/4001/p2p/12D3…`, for
/// [`Builder::bootstrap`](kad_dht::Builder::bootstrap).
///
/// # Errors
/// If the address has no `PeerId`, or more than about 150 bytes before it.
pub fn peer(address: &Multiaddr) -> Result<Peer, InvalidAddress> {
    let Some(Protocol::P2p(id)) = address.iter().last() else {
        return Err(InvalidAddress::NoPeerId(address.clone()));
    };
    let route = without_peer(address.clone());
    let routes = encode_routes(&id, [&route]);
    if routes.is_empty() && !route.is_empty() {
        return Err(InvalidAddress::TooLong(address.clone()));
    }
    Ok(Peer::from(&located(&id, &routes)))
}

/// The node of a peer with an Ed25519 key, for [`Node::call`](kad_dht::Node::call). The swarm has to be
/// connected to it, or another behaviour has to know its address.
#[must_use]
pub fn contact(peer: &PeerId) -> Option<Contact<NodeAddress>> {
    Some(Contact::new(node_id(peer)?, located(peer, &[])))
}

/// The peer that a locator names, such as that of a contact or of an
/// [`Applicant`](kad_dht::peers::Applicant). `None` if it is not a node on libp2p.
#[must_use]
pub fn peer_id(locator: &Locator) -> Option<PeerId> {
    PeerId::from_bytes(locator.name()).ok()
}

/// The multiaddresses in the address of a node, without the private hosts that a public peer has named.
#[must_use]
pub fn addresses(address: &NodeAddress) -> Vec<Multiaddr> {
    let Some(locator) = address.locator() else {
        return Vec::new();
    };
    let mut routes = routes(locator, address.ip_sockets());
    routes.retain(|route| may_dial(route, locator.scope()));
    routes
}

/// The options with which a swarm connects to a provider, unless it is connected already. `None` if the
/// provider is not a node on libp2p.
#[must_use]
pub fn dial_opts(provider: &Provider) -> Option<DialOpts> {
    let address = provider.address.as_ref()?;
    let peer = peer_id(address.locator()?)?;
    if node_id(&peer).is_some_and(|id| id != provider.id) {
        return None;
    }
    let options = DialOpts::peer_id(peer).addresses(addresses(address));
    Some(options.extend_addresses_through_behaviour().build())
}

/// All routes of a locator. A peer with a private address is also tried at the public hosts where it was
/// seen, as a router may forward its port.
pub(crate) fn routes(locator: &Locator, sockets: &[SocketAddr]) -> Vec<Multiaddr> {
    let mut routes = decode_routes(locator.routes());
    let public = sockets
        .iter()
        .filter(|socket| Scope::Global.admits_host(socket.ip()));

    let mut forwarded = Vec::new();
    for route in routes.iter().filter(|route| !is_relayed(route)) {
        let Some(Hop::Socket(private)) = Hop::of(route).filter(|hop| !hop.is_public()) else {
            continue;
        };
        let seen = public
            .clone()
            .find(|seen| seen.is_ipv4() == private.is_ipv4());
        forwarded.extend(seen.map(|seen| at_host(route, seen.ip())));
    }
    routes.extend(forwarded);
    routes
}

pub(crate) fn may_dial(route: &Multiaddr, scope: Scope) -> bool {
    match scope {
        Scope::Global => is_in_global_scope(route),
        Scope::Any => Hop::of(route).is_some(),
    }
}

/// Where a swarm with these listening and confirmed external addresses can be dialled.
pub(crate) fn listening<'a>(
    own: &PeerId,
    addresses: impl Iterator<Item = &'a Multiaddr>,
) -> Listening {
    let with_hop = |address: &Multiaddr| Some((without_peer(address.clone()), Hop::of(address)?));
    let mut all = Vec::from_iter(addresses.filter_map(with_hop));
    all.sort_by_cached_key(|(address, hop)| (!hop.is_public(), is_loopback(*hop), address.clone()));
    all.dedup();
    let (relayed, mut direct): (Vec<_>, Vec<_>) = all
        .into_iter()
        .partition(|(address, _)| is_relayed(address));

    // Peers on other machines would dial themselves.
    if direct.iter().any(|(_, hop)| !is_loopback(*hop)) {
        direct.retain(|(_, hop)| !is_loopback(*hop));
    }

    // A locator has space for about two relays, so the private addresses come before the second relay.
    let (public, private) = direct.split_at(direct.partition_point(|(_, hop)| hop.is_public()));
    let (first_relay, further_relays) = relayed.split_at(relayed.len().min(1));
    let by_priority = [public, first_relay, private, further_relays]
        .into_iter()
        .flatten();
    Listening {
        sockets: direct.iter().filter_map(|(_, hop)| hop.socket()).collect(),
        routes: encode_routes(own, by_priority.map(|(address, _)| address)),
        is_public: !public.is_empty(),
        has_relay: !relayed.is_empty(),
    }
}

fn is_loopback(hop: Hop) -> bool {
    hop.socket().is_some_and(|socket| socket.ip().is_loopback())
}

fn located(peer: &PeerId, routes: &[u8]) -> NodeAddress {
    let locator = Locator::new(&peer.to_bytes(), routes);
    NodeAddress::located(locator.expect("the routes leave space for the id"), [])
}

/// Encodes the routes that fit into a locator beside the id of their peer.
fn encode_routes<'a>(peer: &PeerId, routes: impl IntoIterator<Item = &'a Multiaddr>) -> Vec<u8> {
    let space = Locator::MAX_BYTES - peer.to_bytes().len();
    let mut bytes = Vec::new();
    for route in routes
        .into_iter()
        .filter(|route| !route.is_empty())
        .take(MAX_ROUTES)
    {
        if bytes.len() + 1 + route.len() <= space {
            bytes.push(route.len() as u8);
            bytes.extend_from_slice(route.as_ref());
        }
    }
    bytes
}

/// Skips the routes with protocols that this release of libp2p does not know.
fn decode_routes(mut bytes: &[u8]) -> Vec<Multiaddr> {
    let mut routes = Vec::new();
    while let Some((&length, rest)) = bytes.split_first()
        && let Some((route, rest)) = rest.split_at_checked(length.into())
    {
        routes.extend(Multiaddr::try_from(route.to_vec()));
        bytes = rest;
    }
    routes.truncate(MAX_ROUTES);
    routes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(texts: &[&str]) -> Vec<Multiaddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn address(routes: &[&str]) -> NodeAddress {
        let peer = PeerId::random();
        located(&peer, &encode_routes(&peer, &parsed(routes)))
    }

    #[test]
    fn a_public_peer_names_only_public_hosts() {
        for (route, is_kept) in [
            ("/ip4/8.8.8.8/tcp/4001", true),
            ("/dns4/example.org/tcp/443/wss", true),
            ("/ip4/8.8.8.8/tcp/25", false),
            ("/ip4/10.0.0.1/tcp/4001", false),
            ("/ip4/10.0.0.1/tcp/4001/p2p-circuit", false),
            ("/ip4/8.8.8.8/tcp/4001/ip4/10.0.0.1/tcp/4001", false),
            ("/dns4/localhost/tcp/443/wss", false),
            ("/dns4/127.0.0.1/tcp/443/wss", false),
            ("/dns4/example.org/tcp/22", false),
            ("/dnsaddr/example.org", false),
            ("/memory/7", false),
        ] {
            let global = address(&[route]).within(Scope::Global).unwrap();
            assert_eq!(addresses(&global).len(), usize::from(is_kept), "{route}");
        }
    }

    #[test]
    fn a_private_route_is_also_dialled_where_its_peer_was_seen() {
        let locator = address(&["/ip4/10.0.0.1/tcp/4001"])
            .locator()
            .unwrap()
            .clone();
        let seen = NodeAddress::located(
            locator.within(Scope::Global),
            ["8.8.8.8:50000".parse().unwrap()],
        );
        assert_eq!(addresses(&seen), parsed(&["/ip4/8.8.8.8/tcp/4001"]));
    }

    #[test]
    fn many_addresses_leave_space_for_the_public_address_and_a_relay() {
        let own = PeerId::random();
        let relay = format!("/ip4/9.9.9.9/tcp/4001/p2p/{}/p2p-circuit", PeerId::random());
        let mut all = parsed(&[
            "/ip4/127.0.0.1/tcp/4001",
            &format!("{relay}/p2p/{own}"),
            "/ip4/8.8.8.8/tcp/4001",
        ]);
        all.extend((0..50).map(|n| {
            format!("/ip6/fd00::{n}/tcp/4001")
                .parse::<Multiaddr>()
                .unwrap()
        }));

        let listening = listening(&own, all.iter());
        assert!(listening.is_public && listening.has_relay);
        let routes = addresses(&located(&own, &listening.routes));
        assert_eq!(routes[..2], parsed(&["/ip4/8.8.8.8/tcp/4001", &relay]));
        assert!(!routes.contains(&all[0]));
    }

    #[test]
    fn a_bootstrap_address_needs_its_peer_id() {
        let error = peer(&"/ip4/8.8.8.8/tcp/4001".parse().unwrap()).unwrap_err();
        assert!(error.to_string().contains("must end with /p2p/"), "{error}");
    }

    #[test]
    fn damaged_routes_are_skipped() {
        let routes = encode_routes(&PeerId::random(), &parsed(&["/ip4/8.8.8.8/tcp/4001"]));
        let damaged = [&[2, 255, 255], &routes[..], &[200, 4]].concat();
        assert_eq!(decode_routes(&damaged), parsed(&["/ip4/8.8.8.8/tcp/4001"]));
    }
}
