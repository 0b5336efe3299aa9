//! The default scope of a node.

use std::net::SocketAddr;

use kad_net::wire::Scope;

use crate::Peer;

/// Private and loopback addresses are accepted if the node listens only there, or joins only through such nodes. A node
/// with a public entry point of the Mainline DHT is in the internet.
pub(super) fn automatic_scope(listen: &[SocketAddr], peers: &[Peer], entry_points: &[Peer]) -> Scope {
    let local = |address: &SocketAddr| {
        !address.ip().is_unspecified() && kad_core::AddressGroups::of_ip(address.ip()).is_none()
    };
    let private = |peer: &Peer| match peer.host.parse() {
        Ok(ip) => kad_core::AddressGroups::of_ip(ip).is_none(),
        Err(_) => peer.host == "localhost",
    };
    let everywhere = listen.iter().any(|address| !local(address));
    match (everywhere, peers.is_empty()) {
        _ if !entry_points.iter().all(private) => Scope::Global,
        (false, _) => Scope::Any,
        (true, false) if peers.iter().all(private) => Scope::Any,
        // The first node of a network cannot know whether the network will be private.
        (true, true) => Scope::Any,
        (true, false) => Scope::Global,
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
