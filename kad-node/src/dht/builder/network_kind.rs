//! What the addresses of a node imply: the default kind of network, whether the user has chosen a
//! network at all, and which ports peers accept.

use std::net::{IpAddr, SocketAddr};

use kad_core::raw::NetworkKind;
use kad_core::wire::FIRST_USER_PORT;

use super::bootstrap::{BootstrapAddresses, is_public};
use super::{Builder, DEFAULT_LISTEN, DEFAULT_NETWORK, Mdns};
use crate::{ModePolicy, Scope, SpawnError};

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
        if self.is_private(bootstrap, contacts, interfaces) && self.has_named_network() {
            NetworkKind::Private
        } else {
            NetworkKind::Open
        }
    }

    /// Refuses a port at which the node could never become a server, as peers at public addresses
    /// ignore it. The arguments are those of [`Self::default_network_kind`].
    pub(super) fn check_ports(
        &self,
        bootstrap: &BootstrapAddresses,
        contacts: &[SocketAddr],
        interfaces: &[IpAddr],
    ) -> Result<(), SpawnError> {
        // These nodes need no proof of reachability, and their peers accept any port.
        let is_trusted_server = self.closed_network.is_some()
            || self.scope == Some(Scope::Any) && self.mode == ModePolicy::Server;
        if is_trusted_server
            || self.mode == ModePolicy::Client
            || self.socket.is_some()
            || self.is_private(bootstrap, contacts, interfaces)
        {
            return Ok(());
        }
        let ports = match (self.external_address, self.listen.as_slice()) {
            (Some(external), _) => vec![external.port()],
            (None, []) => vec![self.default_port],
            (None, listen) => listen.iter().map(SocketAddr::port).collect(),
        };
        match ports.into_iter().find(|port| is_system_port(*port)) {
            Some(port) => Err(SpawnError::SystemPort(port)),
            None => Ok(()),
        }
    }

    /// Whether neither this node nor a known peer has a public address.
    fn is_private(
        &self,
        bootstrap: &BootstrapAddresses,
        contacts: &[SocketAddr],
        interfaces: &[IpAddr],
    ) -> bool {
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
        self.socket.is_none()
            && !bootstrap.is_public
            && !contacts.iter().chain(&self.external_address).any(is_public)
            && !listen.iter().any(is_exposed)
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
        let is_refused = |builder: Builder, interface: &str| {
            let interfaces = [interface.parse().unwrap()];
            let checked = builder.check_ports(&BootstrapAddresses::default(), &[], &interfaces);
            matches!(checked, Err(SpawnError::SystemPort(443)))
        };
        let https = || Builder::default().listen(at("0.0.0.0:443"));
        assert!(is_refused(https(), "8.8.8.8"));
        assert!(is_refused(https().mode(ModePolicy::Server), "8.8.8.8"));
        assert!(is_refused(https().scope(Scope::Any), "8.8.8.8"));
        assert!(is_refused(Builder::default().default_port(443), "8.8.8.8"));
        let forwarded = Builder::default().external_address(at("8.8.8.8:443"));
        assert!(is_refused(forwarded, "10.0.0.7"));

        assert!(!is_refused(https(), "10.0.0.7"));
        assert!(!is_refused(https().mode(ModePolicy::Client), "8.8.8.8"));
        let forwarded = https().external_address(at("8.8.8.8:4000"));
        assert!(!is_refused(forwarded, "10.0.0.7"));
        let trusted = https().scope(Scope::Any).mode(ModePolicy::Server);
        assert!(!is_refused(trusted, "8.8.8.8"));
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
