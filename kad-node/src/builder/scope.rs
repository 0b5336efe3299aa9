//! The default scope of a node.

use std::net::{IpAddr, SocketAddr};

use kad_core::AddressGroups;
use kad_net::wire::Scope;

use crate::Peer;

/// Private and loopback addresses are accepted if the node listens only there, or joins only through such nodes. A node
/// with a public entry point of the Mainline DHT is in the internet.
pub(super) fn automatic_scope(listen: &[SocketAddr], peers: &[Peer], entry_points: &[Peer]) -> Scope {
    let is_public = |ip: IpAddr| AddressGroups::of_ip(ip).is_some();
    let is_public_peer = |peer: &Peer| peer.host.parse().map_or(peer.host != "localhost", is_public);
    let listens_publicly = |address: &SocketAddr| address.ip().is_unspecified() || is_public(address.ip());
    // The first node of a network has no bootstrap nodes, and cannot know whether the network will be private.
    let joins_publicly = listen.iter().any(listens_publicly) && peers.iter().any(is_public_peer);
    match joins_publicly || entry_points.iter().any(is_public_peer) {
        true => Scope::Global,
        false => Scope::Any,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scope_follows_the_addresses() {
        let listen = |text: &str| vec![text.parse().unwrap()];
        let peers = |text: &str| vec![text.parse().unwrap()];
        let with_entry = |entry| automatic_scope(&listen("192.168.1.2:0"), &[], &peers(entry));
        assert_eq!(with_entry("example.org:1"), Scope::Global);
        assert_eq!(with_entry("127.0.0.1:1"), Scope::Any);
        let automatic_scope = |listen: &[SocketAddr], peers: &[Peer]| automatic_scope(listen, peers, &[]);
        assert_eq!(automatic_scope(&listen("127.0.0.1:0"), &[]), Scope::Any);
        assert_eq!(
            automatic_scope(&listen("192.168.1.2:0"), &peers("8.8.8.8:1")),
            Scope::Any
        );
        assert_eq!(
            automatic_scope(&listen("0.0.0.0:0"), &peers("127.0.0.1:1")),
            Scope::Any
        );
        assert_eq!(
            automatic_scope(&listen("0.0.0.0:0"), &peers("8.8.8.8:1")),
            Scope::Global
        );
        assert_eq!(
            automatic_scope(&listen("0.0.0.0:0"), &peers("example.org:1")),
            Scope::Global
        );
    }
}
