//! What the addresses of a node imply: the default kind of network, whether the user has chosen a
//! network at all, and which ports peers accept.

use std::net::{IpAddr, SocketAddr};

use kad_core::NetworkKind;
use kad_core::wire::FIRST_USER_PORT;

use super::bootstrap::{BootstrapAddresses, is_public};
use super::{Builder, DEFAULT_LISTEN, DEFAULT_NETWORK, Mdns};
use crate::net::Scope;
use crate::{ModePolicy, SpawnError};

/// The fewest nodes that found a cluster after they have found each other by a name or by discovery.
const DISCOVERED_FOUNDERS: usize = 3;

impl Builder {
    /// Whether the user has named the network, or given an address in it.
    fn has_named_network(&self) -> bool {
        let has_address =
            !self.peers.is_empty() || !self.listen.is_empty() || self.external_address.is_some();
        self.network != DEFAULT_NETWORK || has_address
    }

    /// Whether any setting shows that the user wants peers. `contacts` are those of the last run;
    /// on loopback, they may be commands.
    pub(super) fn has_chosen_network(&self, contacts: &[SocketAddr]) -> bool {
        self.has_named_network()
            || self.network_kind.is_some()
            || self.socket.is_some()
            || self.mainline.is_used()
            || self.mdns == Mdns::Always
            || contacts.iter().any(|contact| !contact.ip().is_loopback())
    }

    /// The kind of a network for which none is given or recorded. `contacts` are those of the last
    /// run, and `interfaces` the addresses of the machine.
    pub(super) fn default_network_kind(
        &self,
        bootstrap: &BootstrapAddresses,
        contacts: &[SocketAddr],
        interfaces: &[IpAddr],
    ) -> NetworkKind {
        let listen = match self.listen.as_slice() {
            // Peers send a client no records, so its interfaces do not matter.
            [] if self.mode == ModePolicy::Client => &[],
            [] => &DEFAULT_LISTEN[..],
            listen => listen,
        };
        let is_exposed = |listen: &SocketAddr| {
            let covered =
                |ip: &&IpAddr| listen.ip().is_unspecified() && ip.is_ipv4() == listen.is_ipv4();
            is_public(listen)
                || interfaces
                    .iter()
                    .filter(covered)
                    .any(|ip| is_public(&(*ip, 0).into()))
        };
        let is_private = self.socket.is_none()
            && !bootstrap.is_public
            && !contacts
                .iter()
                .chain(&self.external_socket())
                .any(is_public)
            && !listen.iter().any(is_exposed);
        if is_private && self.has_named_network() {
            NetworkKind::Private
        } else {
            NetworkKind::Open
        }
    }

    /// A DNS name and discovery yield only the nodes that are up, so a few empty nodes could take
    /// themselves for all machines of their cluster.
    pub(super) fn default_founders(&self) -> usize {
        let has_name = self
            .peers
            .iter()
            .any(|peer| peer.host.parse::<IpAddr>().is_err());
        let has_discovery =
            self.peers.is_empty() && (self.mdns == Mdns::Always || self.mainline.is_used());
        if self.closed_network.is_none() && (has_name || has_discovery) {
            DISCOVERED_FOUNDERS
        } else {
            1
        }
    }

    /// Refuses a port at which the node could never become a server, as peers at public addresses
    /// ignore it. Saved contacts are not considered, so that a restart never fails where the first
    /// start has succeeded.
    pub(super) fn check_ports(&self, bootstrap: &BootstrapAddresses) -> Result<(), SpawnError> {
        // These nodes need no proof of reachability, and their peers accept any port.
        let is_trusted_server = self.closed_network.is_some()
            || self.scope == Some(Scope::Any) && self.mode == ModePolicy::Server;
        // An unspecified address may be public even if no interface is, as in a cloud.
        let is_private =
            |address: &SocketAddr| !address.ip().is_unspecified() && !is_public(address);
        let external = self.external_socket();
        let mut addresses = self.listen.iter().chain(&external);
        let stays_private =
            !self.listen.is_empty() && addresses.all(is_private) && !bootstrap.is_public;
        if is_trusted_server
            || stays_private
            || self.mode == ModePolicy::Client
            || self.socket.is_some()
        {
            return Ok(());
        }
        let ports = match (&self.external_address, self.listen.as_slice()) {
            (Some(external), _) => vec![external.given.port],
            (None, []) => vec![self.default_port],
            (None, listen) => listen.iter().map(SocketAddr::port).collect(),
        };
        match ports.into_iter().find(|port| is_system_port(*port)) {
            Some(port) => Err(SpawnError::SystemPort(port)),
            None => Ok(()),
        }
    }
}

/// Whether [`Scope::Global`] excludes this port. Port 0 stands for any free port.
fn is_system_port(port: u16) -> bool {
    (1..FIRST_USER_PORT).contains(&port)
}

/// The addresses of this machine. If they cannot be read, a public one stands for them.
pub(super) fn interfaces() -> Vec<IpAddr> {
    let Ok(interfaces) = if_addrs::get_if_addrs() else {
        return vec![
            [192, 0, 2, 1].into(),
            [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into(),
        ];
    };
    interfaces.iter().map(if_addrs::Interface::ip).collect()
}

#[cfg(test)]
mod tests {
    use NetworkKind::{Open, Private};

    use super::*;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn kind(builder: &Builder, interfaces: &[&str]) -> NetworkKind {
        let interfaces: Vec<_> = interfaces.iter().map(|ip| ip.parse().unwrap()).collect();
        builder.default_network_kind(&BootstrapAddresses::default(), &[], &interfaces)
    }

    #[test]
    fn a_private_address_alone_is_not_a_reason_for_trust() {
        let builder = Builder::default;
        let home = ["127.0.0.1", "192.168.1.7"];
        assert_eq!(kind(&builder(), &home), Open);
        assert_eq!(kind(&builder().mdns(Mdns::Always), &home), Open);
        assert_eq!(kind(&builder().network("home"), &home), Private);
        assert_eq!(kind(&builder().listen(at("0.0.0.0:4000")), &home), Private);
        assert_eq!(
            kind(&builder().bootstrap(at("192.168.1.8:4000")), &home),
            Private
        );
    }

    #[test]
    fn a_system_port_is_refused_where_peers_would_ignore_it() {
        let is_refused = |builder: Builder, is_public: bool| {
            let bootstrap = BootstrapAddresses {
                is_public,
                ..BootstrapAddresses::default()
            };
            let checked = builder.check_ports(&bootstrap);
            matches!(checked, Err(SpawnError::SystemPort(443)))
        };
        let any = || Builder::default().listen(at("0.0.0.0:443"));
        let private = || Builder::default().listen(at("10.0.0.7:443"));
        assert!(is_refused(any(), false));
        assert!(is_refused(any().mode(ModePolicy::Server), false));
        assert!(is_refused(any().scope(Scope::Any), false));
        assert!(is_refused(Builder::default().default_port(443), false));
        assert!(is_refused(private(), true));
        assert!(is_refused(
            private().external_address(at("8.8.8.8:443")),
            false
        ));

        assert!(!is_refused(private(), false));
        assert!(!is_refused(any().mode(ModePolicy::Client), true));
        assert!(!is_refused(
            any().external_address(at("8.8.8.8:4000")),
            true
        ));
        let trusted = any().scope(Scope::Any).mode(ModePolicy::Server);
        assert!(!is_refused(trusted, true));
    }

    #[test]
    fn any_public_address_makes_a_network_open() {
        let named = || Builder::default().network("home");
        let dual_stack = ["192.168.1.7", "2001:db8::7"];
        assert_eq!(kind(&named(), &dual_stack), Open);
        assert_eq!(
            kind(&named().mode(ModePolicy::Client), &dual_stack),
            Private
        );
        assert_eq!(
            kind(&named().listen(at("0.0.0.0:4000")), &dual_stack),
            Private
        );
        assert_eq!(kind(&named().listen(at("8.8.8.8:4000")), &[]), Open);
        assert_eq!(
            kind(&named().external_address(at("8.8.8.8:4000")), &[]),
            Open
        );
        let private = BootstrapAddresses::default();
        let public = BootstrapAddresses {
            is_public: true,
            ..BootstrapAddresses::default()
        };
        assert_eq!(named().default_network_kind(&public, &[], &[]), Open);
        assert_eq!(
            named().default_network_kind(&private, &[at("8.8.8.8:4000")], &[]),
            Open
        );
    }
}
