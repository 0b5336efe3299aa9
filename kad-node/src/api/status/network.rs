//! What `status` says about the mode, and about the addresses of peers.

use std::net::{IpAddr, SocketAddr};

use kad_core::wire::FIRST_USER_PORT;
use kad_net::WireAddress as _;
use kad_net::nat::candidates::CandidateKind;

use crate::api::ApiOptions;
use crate::api::error::SECRET_REMEDY;
use crate::diagnostics::IgnoredAddress;
use crate::net::Scope;
use crate::{AppNode, Mode, ModePolicy, NodeError};

const PROXY_REMEDY: &str = "start each server with --external-address and its own address, or make \
                            the proxy keep source addresses";

pub(super) async fn warnings(
    node: &AppNode,
    options: &ApiOptions,
) -> Result<Vec<String>, NodeError> {
    let mut warnings = Vec::new();
    if let Some(cause) = node.diagnostics().recent_refusal() {
        warnings.push(format!(
            "a connection was refused, so its peer may only seem to be down: {cause}; {SECRET_REMEDY}"
        ));
    }

    let contacts = node.peers().contacts().await?;
    // Members find their paths by id.
    if !node.is_member() {
        let peers = Vec::from_iter(
            contacts
                .iter()
                .map(|(_, contact)| contact.address.sockets()[0]),
        );
        warnings.extend(proxy_warning(&peers, node.diagnostics().external_address()));
    }
    if let (Some(name), None) = (
        &options.external_address,
        node.diagnostics().external_address(),
    ) {
        warnings.push(format!(
            "the external address {name} cannot be resolved, so peers list the source address of \
             this node; check --external-address"
        ));
    }
    warnings.extend(port_warning(
        node.local().address.sockets(),
        node.diagnostics().scope(),
    ));
    warnings.extend(ignored_warning(&node.diagnostics().ignored_addresses()));
    Ok(warnings)
}

impl ApiOptions {
    /// Why the node is in its mode, and how to change that.
    pub(super) fn mode_reason(&self, node: &AppNode) -> String {
        let candidates = node
            .diagnostics()
            .reachability()
            .unwrap_or_default()
            .candidates;
        let verified = candidates
            .iter()
            .find(|candidate| candidate.kind == CandidateKind::Verified);
        let mode = *node.diagnostics().mode().borrow();
        match (self.mode, mode, verified, &self.external_address) {
            (_, Mode::Server, ..) if node.is_member() => member_paths(node),
            (ModePolicy::Server | ModePolicy::Client, ..) => "by configuration".to_owned(),
            (_, Mode::Server, Some(verified), _) => {
                format!("peers have reached it at {}", verified.address)
            }
            (_, Mode::Server, None, Some(address)) => {
                format!("it is presumed reachable at its external address {address}")
            }
            (_, Mode::Server, None, None) if node.diagnostics().is_standalone() => {
                "it is the only node".to_owned()
            }
            (_, Mode::Server, None, None) if node.diagnostics().scope() == Scope::Any => {
                "it has no peer outside private networks".to_owned()
            }
            (_, Mode::Server, None, None) => "no NAT or firewall was detected".to_owned(),
            (_, Mode::Client, ..) => {
                let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
                let interfaces: Vec<_> = interfaces.iter().map(if_addrs::Interface::ip).collect();
                client_advice(node.local().address.sockets()[0], &interfaces)
            }
        }
    }
}

/// How the other members reach this member.
fn member_paths(node: &AppNode) -> String {
    let members = node.members().certificates().into_iter();
    let paths = members.filter_map(|member| node.peers().path_to(member.id()));
    let (relayed, direct): (Vec<_>, Vec<_>) = paths.partition(|path| path.relay.is_some());
    match (direct.len(), relayed.len()) {
        (0, 0) => "it is a member, and has no path to another member".to_owned(),
        (direct, relayed) => {
            format!("it is a member; paths to other members: {direct} direct, {relayed} relayed")
        }
    }
}

fn is_public(ip: IpAddr) -> bool {
    Scope::Global.admits_host(ip)
}

/// How to make a server of a client that listens at `local`, on a machine with these addresses.
fn client_advice(local: SocketAddr, interfaces: &[IpAddr]) -> String {
    let port = local.port();
    if interfaces
        .iter()
        .any(|ip| ip.is_ipv4() == local.is_ipv4() && is_public(*ip))
    {
        format!(
            "no peer has reached it yet; to make it a server, allow incoming UDP packets to port \
             {port} in the firewall"
        )
    } else {
        format!(
            "it is behind a NAT; to make it a server, forward a UDP port to port {port} of this \
             machine, and restart it with --listen 0.0.0.0:{port} --external-address \
             PUBLIC_IP:FORWARDED_PORT"
        )
    }
}

/// A node that has started in a private network may meet public peers later.
fn port_warning(local: &[SocketAddr], scope: Scope) -> Option<String> {
    let port = local.iter().map(SocketAddr::port).min()?;
    (scope == Scope::Global && port < FIRST_USER_PORT).then(|| {
        format!(
            "peers at public addresses ignore port {port}, so this node cannot be their server; \
             restart it with a port from 1024 on"
        )
    })
}

/// The private host of most of these addresses, if it has at least two of them.
fn main_private_host(addresses: &[SocketAddr]) -> Option<IpAddr> {
    let count = |host: &IpAddr| {
        addresses
            .iter()
            .filter(|address| address.ip() == *host)
            .count()
    };
    let mut hosts = addresses.iter().map(SocketAddr::ip);
    hosts.find(|host| !is_public(*host) && count(host) > (addresses.len() / 2).max(1))
}

/// Warns if a proxy seems to replace the source addresses of the peers. Peers on this machine
/// suggest a proxy only if the node is reached at an `external` address of another host.
fn proxy_warning(peers: &[SocketAddr], external: Option<SocketAddr>) -> Option<String> {
    let host = main_private_host(peers)?;
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let is_local =
        |ip: IpAddr| ip.is_loopback() || interfaces.iter().any(|interface| interface.ip() == ip);
    if is_local(host) && external.is_none_or(|external| is_local(external.ip())) {
        return None;
    }
    Some(format!(
        "most peers appear at {host}; unless they run on that machine, a proxy in front of this \
         node hides their addresses, and they cannot find each other; {PROXY_REMEDY}"
    ))
}

fn ignored_warning(ignored: &[IgnoredAddress]) -> Option<String> {
    let addresses = Vec::from_iter(ignored.iter().map(|ignored| ignored.address));
    if let Some(host) = main_private_host(&addresses) {
        let peer = ignored
            .iter()
            .find(|ignored| ignored.address.ip() == host)?
            .returned_by;
        return Some(format!(
            "the peer at {peer} lists several nodes at the private address {host}, which this node \
             ignores; that peer is probably behind a proxy; {PROXY_REMEDY}"
        ));
    }

    let describe =
        |ignored: &IgnoredAddress| format!("{} (from {})", ignored.address, ignored.returned_by);
    let list: Vec<_> = ignored.iter().map(describe).collect();
    (!list.is_empty()).then(|| {
        format!(
            "peers at public addresses have returned private addresses or ports below 1024, which \
             this node ignores: {}; if this node can reach them and you trust all peers, restart \
             it with --allow-private-addresses",
            list.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_port_gets_a_warning_once_a_peer_is_public() {
        let has_warning =
            |local: &str, scope| port_warning(&[local.parse().unwrap()], scope).is_some();
        assert!(has_warning("10.0.0.7:443", Scope::Global));
        assert!(!has_warning("10.0.0.7:443", Scope::Any));
        assert!(!has_warning("10.0.0.7:1024", Scope::Global));
    }

    #[test]
    fn only_a_client_behind_a_nat_is_advised_to_forward_a_port() {
        let advice = |interfaces: [&str; 2]| {
            client_advice(
                "127.0.0.1:4000".parse().unwrap(),
                &interfaces.map(|ip| ip.parse().unwrap()),
            )
        };
        let public = advice(["127.0.0.1", "8.8.8.8"]);
        assert!(
            public.contains("firewall") && !public.contains("forward"),
            "{public}"
        );
        let home = advice(["192.168.1.7", "2001:db8::7"]);
        assert!(
            home.contains("forward") && home.contains("--external-address"),
            "{home}"
        );
    }
}
