//! What the addresses of a node imply: the default kind of network, whether the user has chosen a
//! network at all, and which ports peers accept.

use std::net::{IpAddr, SocketAddr};

use kad_core::NetworkKind;
use kad_core::wire::FIRST_USER_PORT;

use super::bootstrap::{BootstrapAddresses, is_public};
use super::{Builder, Mdns};
use crate::net::Scope;
use crate::{ModePolicy, Peer, SpawnError};

/// The fewest nodes that found a cluster after they have found each other by a name or by discovery.
const DISCOVERED_FOUNDERS: usize = 3;

impl Builder {
    /// Whether the user has named the network, or given an address in it.
    fn has_named_network(&self) -> bool {
        let has_address =
            !self.peers.is_empty() || !self.listen.is_empty() || self.external_address.is_some();
        self.is_named || has_address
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

    /// Whether the node finds its first peers without an address.
    pub(super) fn has_only_discovery(&self) -> bool {
        self.peers.is_empty() && (self.mdns == Mdns::Always || self.mainline.is_used())
    }

    /// The kind of a network for which none is given or recorded. `contacts` are those of the last
    /// run, and `interfaces` the addresses of the machine.
    pub(super) fn default_network_kind(
        &self,
        bootstrap: &BootstrapAddresses,
        contacts: &[SocketAddr],
        interfaces: &[IpAddr],
    ) -> Result<NetworkKind, SpawnError> {
        let own = self.own_addresses(interfaces);
        let is_listed = own.iter().any(|own| bootstrap.addresses.contains(own));
        let founds = is_listed || self.peers.is_empty() && self.mdns != Mdns::Always;

        // A joiner takes after its bootstrap nodes, and refuses strangers at its own public address.
        let public = own.iter().find(|address| founds && is_public(address));
        if let Some(address) = public.filter(|_| self.is_daemon && contacts.is_empty())
            && !self.mainline.is_used()
        {
            return Err(SpawnError::NoNetworkKind(address.ip()));
        }

        let is_private = self.socket.is_none()
            && public.is_none()
            && !bootstrap.is_public
            && !contacts.iter().any(is_public);
        let has_disk = !self.is_temporary && (self.data.is_some() || self.store.0.is_some());
        let is_server = self.is_daemon && self.mode != ModePolicy::Client;
        Ok(if !is_private || !self.has_named_network() {
            NetworkKind::Open
        } else if is_server && has_disk && !self.has_only_discovery() {
            NetworkKind::Cluster
        } else {
            NetworkKind::Private
        })
    }

    /// The addresses at which peers reach this node.
    fn own_addresses(&self, interfaces: &[IpAddr]) -> Vec<SocketAddr> {
        let default = self.default_listen(self.default_port);
        let listen = match self.listen.as_slice() {
            // Peers send a client no records, so its interfaces do not matter.
            [] if self.mode == ModePolicy::Client => &[],
            [] => &default[..],
            listen => listen,
        };

        let mut own = Vec::from_iter(self.external_socket());
        for listen in listen {
            if listen.ip().is_unspecified() {
                let covered = interfaces
                    .iter()
                    .filter(|ip| ip.is_ipv4() == listen.is_ipv4());
                own.extend(covered.map(|ip| SocketAddr::new(*ip, listen.port())));
            } else {
                own.push(*listen);
            }
        }
        own
    }

    /// A DNS name and discovery yield only the nodes that are up, so a few empty nodes could take
    /// themselves for all machines of their cluster.
    pub(super) fn default_founders(&self) -> usize {
        let has_name = self.peers.iter().any(Peer::is_name);
        if self.closed_network.is_none() && (has_name || self.has_only_discovery()) {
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
    use NetworkKind::{Cluster, Open, Private};

    use super::*;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn kind(builder: &Builder, interfaces: &[&str]) -> NetworkKind {
        let interfaces: Vec<_> = interfaces.iter().map(|ip| ip.parse().unwrap()).collect();
        let bootstrap = BootstrapAddresses::default();
        let kind = builder.default_network_kind(&bootstrap, &[], &interfaces);
        kind.unwrap()
    }

    #[test]
    fn a_daemon_with_private_addresses_and_a_disk_founds_a_cluster() {
        let in_memory = || Builder::default().daemon_defaults().network("shop");
        let daemon = || in_memory().data("node");
        let lan = ["127.0.0.1", "192.168.1.7"];
        assert_eq!(kind(&daemon(), &lan), Cluster);
        assert_eq!(
            kind(&daemon().bootstrap(at("192.168.1.8:4000")), &lan),
            Cluster
        );

        assert_eq!(kind(&in_memory(), &lan), Private);
        assert_eq!(kind(&daemon().temporary(true), &lan), Private);
        assert_eq!(kind(&daemon().mdns(Mdns::Always), &lan), Private);
        let library = Builder::default().network("shop").data("node");
        assert_eq!(kind(&library, &lan), Private);
    }

    #[test]
    fn a_daemon_with_a_public_address_founds_nothing() {
        let choose = |peers: &[&str]| {
            let addresses = Vec::from_iter(peers.iter().map(|peer| at(peer)));
            let daemon = Builder::default().daemon_defaults().network("shop");
            let daemon = daemon.default_port(4000);
            let daemon = addresses.iter().copied().fold(daemon, Builder::bootstrap);
            let bootstrap = BootstrapAddresses {
                is_public: addresses.iter().any(is_public),
                addresses,
                is_incomplete: false,
            };
            daemon.default_network_kind(&bootstrap, &[], &[[8, 8, 8, 8].into()])
        };
        for founder in [&[][..], &["8.8.4.4:4000", "8.8.8.8:4000"]] {
            let refused = choose(founder);
            assert!(
                matches!(refused, Err(SpawnError::NoNetworkKind(_))),
                "{refused:?}"
            );
        }
        assert_eq!(choose(&["8.8.4.4:4000", "8.8.8.8:4001"]).unwrap(), Open);
        assert_eq!(choose(&["10.0.0.1:4000"]).unwrap(), Private);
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
        for (bootstrap, contacts) in [(public, &[][..]), (private, &[at("8.8.8.8:4000")])] {
            let kind = named().default_network_kind(&bootstrap, contacts, &[]);
            assert_eq!(kind.unwrap(), Open);
        }
    }
}
