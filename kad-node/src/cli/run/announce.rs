//! The first lines of output: the id of the node, its addresses and its network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use kad_net::WireAddress as _;
use serde::Serialize;

use super::listeners::HttpAddresses;
use crate::AppNode;
use crate::api::types::Mode;
use crate::cli::bootstrap::Bootstrap;
use crate::cli::config::{ModeSetting, Settings, given_or};
use crate::cli::daemon;
use crate::cli::data_directory::DataDirectory;
use crate::cli::format::Columns;
use crate::cli::output::Output;

/// The first line with `--json`.
#[derive(Serialize)]
struct Started {
    id: String,
    member: Option<String>,
    addresses: Vec<String>,
    listen: Vec<String>,
    network: String,
    network_id: String,
    mode: Mode,
    external_address: Option<String>,
    /// The value of `--bootstrap` that finds this node in the Mainline DHT.
    bootstrap: Option<String>,
    data: Option<String>,
    socket: Option<String>,
    #[serde(flatten)]
    http: HttpAddresses,
}

pub(super) fn announce(
    node: &AppNode,
    settings: &Settings,
    data: Option<&DataDirectory>,
    http: HttpAddresses,
) -> Output {
    let sockets = node.local().address.sockets();
    // Without configured addresses, the builder listens on all interfaces.
    let everywhere = [
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    ];
    let requested = &given_or(
        &settings.listen,
        if node.diagnostics().is_standalone() {
            sockets
        } else {
            &everywhere
        },
    );

    let texts = |addresses: Vec<SocketAddr>| {
        addresses
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    let is_in_mainline =
        settings.mainline && settings.peer_record && settings.mode != ModeSetting::Client;
    let started = Started {
        id: node.id().to_string(),
        member: node
            .members()
            .name_of(node.id())
            .map(|name| name.to_string()),
        addresses: texts(reachable(requested, sockets, &own_addresses())),
        listen: texts(bound(requested, sockets)),
        network: settings.network().to_owned(),
        network_id: node.diagnostics().network().to_string(),
        mode: if node.is_client() {
            Mode::Client
        } else {
            Mode::Server
        },
        external_address: settings.external_address.as_ref().map(ToString::to_string),
        bootstrap: is_in_mainline.then(|| Bootstrap::Mainline(node.keypair().public()).to_string()),
        data: data.map(ToString::to_string),
        socket: data.map(|data| data.socket().display().to_string()),
        http,
    };
    Output::new(&started, describe(&started, settings))
}

fn describe(started: &Started, settings: &Settings) -> String {
    let mut text = Columns::new();
    text.fields("member", &started.member);
    text.field("node id", &started.id);
    text.field("address", started.addresses.join(", "));
    text.field("listens", started.listen.join(", "));
    text.field(
        "network",
        format!("{} ({})", started.network, started.network_id),
    );
    text.fields("external", started.external_address.as_ref());
    text.fields(
        "join it",
        started
            .bootstrap
            .iter()
            .map(|value| format!("--bootstrap {value}")),
    );
    text.fields("data", &started.data);
    let HttpAddresses {
        api,
        gateway,
        metrics,
    } = started.http;
    text.fields(
        "API",
        api.map(|address| {
            format!(
                "http://{address}/v1 ('{} admin token' prints its token)",
                daemon::name()
            )
        }),
    );
    text.fields(
        "gateway",
        gateway.map(|address| format!("http://{address}/files/KEY")),
    );
    text.fields(
        "pages",
        gateway.and_then(|address| super::dht_gateway::describe(address, settings)),
    );
    text.fields(
        "metrics",
        metrics.map(|address| format!("http://{address}/metrics")),
    );
    text.to_string()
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

/// The addresses of a node. A socket that listens on all interfaces has those of the machine, if
/// there are any.
fn reachable(
    requested: &[SocketAddr],
    sockets: &[SocketAddr],
    machine: &[IpAddr],
) -> Vec<SocketAddr> {
    let mut reachable = Vec::new();
    for socket in sockets {
        let is_same = |ip: &IpAddr| ip.is_ipv4() == socket.is_ipv4();
        let mut requested = requested.iter().map(SocketAddr::ip).filter(is_same);
        let everywhere = requested.any(|ip| ip.is_unspecified());
        let own = machine
            .iter()
            .copied()
            .filter(|ip| everywhere && is_same(ip));
        let before = reachable.len();
        reachable.extend(own.map(|ip| SocketAddr::new(ip, socket.port())));
        if reachable.len() == before {
            reachable.push(*socket);
        }
    }
    reachable
}

/// The requested addresses, with the port that the system chose in place of 0. Families without a
/// socket are left out.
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
            [
                at("10.0.0.7:5000"),
                at("192.168.1.7:5000"),
                at("[::1]:6000")
            ]
        );
        let here = [at("127.0.0.1:5000"), at("[::1]:6000")];
        assert_eq!(reachable(&here, &sockets, &machine), here);
    }

    #[test]
    fn the_port_that_the_system_chose_is_printed() {
        let at = |text: &str| -> SocketAddr { text.parse().unwrap() };
        let sockets = [at("127.0.0.1:5000"), at("[::1]:6000")];
        let requested = [at("0.0.0.0:0"), at("[::]:0")];
        assert_eq!(
            bound(&requested, &sockets),
            [at("0.0.0.0:5000"), at("[::]:6000")]
        );
        assert_eq!(bound(&requested, &sockets[..1]), [at("0.0.0.0:5000")]);
    }
}
