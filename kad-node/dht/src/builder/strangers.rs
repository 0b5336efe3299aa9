//! Refuses the settings with which strangers could join a node by accident.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use kad_core::NetworkKind;

use super::bootstrap::BootstrapAddresses;
use super::local_network::is_loopback;
use super::{Builder, DEFAULT_LISTEN, Mdns};
use crate::SpawnError;

impl Builder {
    /// Whether the node is in the default network, whose name every other node has too.
    fn lacks_name(&self) -> bool {
        !self.is_named && self.closed_network.is_none() && self.socket.is_none()
    }

    /// The addresses of a node that was given none.
    pub(super) fn default_listen(&self, port: u16) -> [SocketAddr; 2] {
        if self.lacks_name() {
            [
                (Ipv4Addr::LOCALHOST, port).into(),
                (Ipv6Addr::LOCALHOST, port).into(),
            ]
        } else {
            DEFAULT_LISTEN.map(|any| SocketAddr::new(any.ip(), port))
        }
    }

    /// Fails if a node without a name would leave loopback. `contacts` are those of its last run.
    pub(super) fn check_name(
        &self,
        bootstrap: &BootstrapAddresses,
        contacts: &[SocketAddr],
    ) -> Result<(), SpawnError> {
        let seeks_distant_peers = !is_loopback(&bootstrap.addresses)
            || !is_loopback(contacts)
            || bootstrap.is_incomplete
            || self.mainline.is_used()
            || self.mdns == Mdns::Always;
        let own = [&self.listen[..], self.external_socket().as_slice()].concat();
        let is_local = is_loopback(&own) && !(self.listen.is_empty() && seeks_distant_peers);
        if self.lacks_name() && !is_local {
            return Err(SpawnError::NoNetworkName);
        }
        Ok(())
    }

    /// Fails if only the addresses of peers would protect a trusted network, and a proxy may hide them.
    pub(super) fn check_proxy(&self) -> Result<(), SpawnError> {
        let is_protected = self.secret.is_some()
            || self.gate.has_rule()
            || self.closed_network.is_some()
            || self.local_authority.is_some();
        let is_trusted = self.network_kind.is_some_and(NetworkKind::is_trusted);
        if self.is_behind_proxy && is_trusted && !is_protected {
            return Err(SpawnError::NoSecret);
        }
        Ok(())
    }
}
