//! What `status` says about the kind of network, the mode, and the addresses of peers.

use std::net::{IpAddr, SocketAddr};

use kad_core::wire::FIRST_USER_PORT;
use kad_net::WireAddress as _;
use kad_net::nat::candidates::CandidateKind;

use crate::api::ApiOptions;
use crate::diagnostics::IgnoredAddress;
use crate::net::Scope;
use crate::{AppNode, Mode, ModePolicy, NodeError};

pub(super) async fn warnings(node: &AppNode) -> Result<Vec<String>, NodeError> {
    let mut warnings = Vec::new();
    if node.diagnostics().network_kind().is_trusted() && !node.is_member() {
        let contacts = node.peers().contacts().await?;
        let mut sockets = contacts
            .iter()
            .flat_map(|(_, contact)| contact.address.sockets());
        warnings.extend(sockets.find(|socket| is_public(socket.ip())).map(|public| {
            format!(
                "any node can join the network, and peers at public addresses such as {public} \
                     may use all the space; admit only members with 'kad-node member init NAME', \
                     or restart with --network-kind open"
            )
        }));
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
        match (self.mode, mode, verified, self.external_address) {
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

fn ignored_warning(ignored: &[IgnoredAddress]) -> Option<String> {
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
