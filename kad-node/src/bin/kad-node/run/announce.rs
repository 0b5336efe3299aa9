//! The first lines of output: the id of the node, its addresses and its network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use kad_net::WireAddress as _;
use kad_node::Node;
use serde_json::json;

use crate::bootstrap::MAINLINE_PREFIX;
use crate::config::{ModeSetting, Settings, given_or};
use crate::output;
use crate::status::mode_name;

pub(super) fn announce(node: &Node, settings: &Settings) {
    let network = &settings.network;
    let (id, network_id) = (node.id(), node.network());
    let sockets = node.local().address.sockets();
    // The default of the builder.
    let everywhere = [
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    ];
    let requested = &given_or(
        &settings.listen,
        if node.is_standalone() {
            sockets
        } else {
            &everywhere
        },
    );
    let texts = |addresses: Vec<SocketAddr>| addresses.iter().map(ToString::to_string).collect::<Vec<_>>();
    let listen = texts(bound(requested, sockets));
    let addresses = texts(reachable(requested, sockets, &own_addresses()));
    let mut text = format!(
        "node id  {id}\naddress  {}\nlistens  {}\nnetwork  {network} ({network_id})",
        addresses.join(", "),
        listen.join(", "),
    );
    let mut fields = json!({
        "id": id.to_string(),
        "addresses": addresses,
        "listen": listen,
        "network": network,
        "network_id": network_id.to_string(),
        "mode": mode_name(node),
    });
    if let Some(address) = settings.external_address {
        text += &format!("\nexternal {address}");
        fields["external_address"] = address.to_string().into();
    }
    // In server mode, such a node stores its peer record in the Mainline DHT.
    if settings.mainline && settings.peer_record && settings.mode != ModeSetting::Client {
        let bootstrap = format!("{MAINLINE_PREFIX}{}", node.keypair().public());
        text += &format!("\njoin it  --bootstrap {bootstrap}");
        fields["bootstrap"] = bootstrap.into();
    }
    output::print_item(&fields, text);
}

/// The addresses of this machine at which other machines may reach it.
fn own_addresses() -> Vec<IpAddr> {
    // Without them, the loopback address is printed.
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let usable = interfaces
        .iter()
        .filter(|interface| !interface.is_loopback() && !interface.is_link_local());
    usable.map(if_addrs::Interface::ip).collect()
}

/// The addresses of a node. A socket that listens on all interfaces has those of the machine, if there are any.
fn reachable(requested: &[SocketAddr], sockets: &[SocketAddr], machine: &[IpAddr]) -> Vec<SocketAddr> {
    let mut reachable = Vec::new();
    for socket in sockets {
        let is_same = |ip: &IpAddr| ip.is_ipv4() == socket.is_ipv4();
        let mut requested = requested.iter().map(SocketAddr::ip).filter(is_same);
        let everywhere = requested.any(|ip| ip.is_unspecified());
        let own = machine.iter().copied().filter(|ip| everywhere && is_same(ip));
        let before = reachable.len();
        reachable.extend(own.map(|ip| SocketAddr::new(ip, socket.port())));
        if reachable.len() == before {
            reachable.push(*socket);
        }
    }
    reachable
}

/// The requested addresses, with the port that the system chose in place of 0. Families without a socket are left out.
fn bound(requested: &[SocketAddr], sockets: &[SocketAddr]) -> Vec<SocketAddr> {
    let bound = requested.iter().filter_map(|requested| {
        let mut sockets = sockets.iter();
        let socket = sockets.find(|socket| socket.is_ipv4() == requested.is_ipv4())?;
        Some(SocketAddr::new(requested.ip(), socket.port()))
    });
    bound.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_listens_on_all_interfaces_prints_the_addresses_of_the_machine() {
        let at = |text: &str| -> SocketAddr { text.parse().unwrap() };
        let sockets = [at("127.0.0.1:5000"), at("[::1]:6000")];
        let machine = ["10.0.0.7", "192.168.1.7"].map(|ip| ip.parse().unwrap());
        let everywhere = [at("0.0.0.0:5000"), at("[::]:6000")];
        assert_eq!(
            reachable(&everywhere, &sockets, &machine),
            [at("10.0.0.7:5000"), at("192.168.1.7:5000"), at("[::1]:6000")]
        );
        let here = [at("127.0.0.1:5000"), at("[::1]:6000")];
        assert_eq!(reachable(&here, &sockets, &machine), here);
    }

    #[test]
    fn the_port_that_the_system_chose_is_printed() {
        let at = |text: &str| -> SocketAddr { text.parse().unwrap() };
        let sockets = [at("127.0.0.1:5000"), at("[::1]:6000")];
        let requested = [at("0.0.0.0:0"), at("[::]:0")];
        assert_eq!(bound(&requested, &sockets), [at("0.0.0.0:5000"), at("[::]:6000")]);
        assert_eq!(bound(&requested, &sockets[..1]), [at("0.0.0.0:5000")]);
    }
}
