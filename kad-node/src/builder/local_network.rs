//! The local network of the machine: its addresses, its router, and nodes found by mDNS.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kad_core::{NetworkId, NodeId};
use kad_net::Transport;
use kad_net::wire::Scope;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::connectivity::interfaces::Interfaces;
#[cfg(feature = "mdns")]
use crate::connectivity::mdns::{Announcement, Discovery, Host};
#[cfg(feature = "port-mapping")]
use crate::connectivity::port_mapping::{LocalPort, PortMapping};
use crate::connectivity::role::Role;
use crate::engine::handle::WeakDriverHandle;
use crate::engine::membership::TableState;
use crate::peer::{NeighbourAddresses, Peer};

/// Whether a node announces itself over mDNS, and joins through nodes that do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Mdns {
    /// Neither announce nor listen.
    Off,
    /// Only listen, for short-lived nodes.
    Hear,
    /// Both, unless the node or all of its bootstrap nodes listen on loopback.
    #[default]
    Auto,
    /// Both, also on loopback.
    Always,
}

impl Mdns {
    /// Whether to listen. A network on one machine, as in tests, must not connect to others by accident.
    fn is_wanted(self, listen: &[SocketAddr], peers: &[Peer]) -> bool {
        let loopback = |peer: &Peer| match peer.host.parse::<IpAddr>() {
            Ok(ip) => ip.is_loopback(),
            Err(_) => peer.host == "localhost",
        };
        let here = listen.iter().all(|address| address.ip().is_loopback())
            || !peers.is_empty() && peers.iter().all(loopback);
        match self {
            Self::Off => false,
            Self::Hear | Self::Auto => !here,
            Self::Always => true,
        }
    }
}

/// A change in the local network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LocalEvent {
    /// The addresses of the machine, at the start and after each move.
    NetworkChanged(Vec<IpAddr>),
    /// The external address that the router maps to this node.
    Mapped(Option<SocketAddr>),
}

/// The configuration of a node that concerns the local network.
#[cfg_attr(
    not(all(feature = "mdns", feature = "port-mapping")),
    allow(dead_code, reason = "some fields are used only with all features")
)]
pub(crate) struct Setting {
    pub(crate) id: NodeId,
    pub(crate) network: NetworkId,
    /// The configured listening addresses; none for a socket of the application, which uses no interface.
    pub(crate) listen: Vec<SocketAddr>,
    /// The actual listening addresses.
    pub(crate) bound: Vec<SocketAddr>,
    pub(crate) scope: Scope,
    pub(crate) peers: Vec<Peer>,
    pub(crate) port_mapping: bool,
    pub(crate) mdns: Mdns,
    /// Is called for each change.
    pub(crate) notify: Box<dyn Fn(LocalEvent) + Send + Sync>,
}

impl Setting {
    /// Whether the node listens only on loopback, and so does not use the local network.
    fn is_loopback(&self) -> bool {
        self.listen.iter().all(|address| address.ip().is_loopback())
    }

    /// Whether to listen for nodes over mDNS.
    pub(crate) fn uses_mdns(&self) -> bool {
        cfg!(feature = "mdns") && self.mdns.is_wanted(&self.listen, &self.peers)
    }
}

/// The tasks that deal with the local network.
pub(crate) struct LocalNetwork {
    interfaces: Option<Interfaces>,
    reporter: Option<JoinHandle<()>>,
    #[cfg(feature = "port-mapping")]
    mapping: Option<PortMapping>,
    #[cfg(feature = "mdns")]
    discovery: Option<Discovery>,
}

impl LocalNetwork {
    /// Starts the configured tasks.
    pub(crate) fn start<T: Transport>(
        setting: Setting,
        transport: Arc<T>,
        engine: WeakDriverHandle<T::Address>,
        table_state: watch::Receiver<TableState>,
        role: watch::Receiver<Role>,
    ) -> Self {
        let interfaces = (!setting.is_loopback()).then(|| Interfaces::watch(&setting.listen));
        #[cfg(feature = "mdns")]
        let discovery = setting.uses_mdns().then(|| {
            let announcement = Announcement {
                id: setting.id,
                network: setting.network,
                listen: setting.listen.clone(),
                bound: setting.bound.clone(),
                is_server: *role.borrow() == Role::Server,
                announces: setting.mdns != Mdns::Hear,
            };
            let host = Host {
                transport,
                engine,
                table_state: table_state.clone(),
            };
            Discovery::start(announcement, role, table_state, Arc::new(host))
        });
        #[cfg(not(feature = "mdns"))]
        let _ = (transport, engine, table_state, role, setting.id, setting.network);
        #[cfg(feature = "port-mapping")]
        let mapping = match &interfaces {
            Some(interfaces) if setting.port_mapping => {
                let wanted = LocalPort::of(&setting.listen, &setting.bound, setting.scope);
                wanted.map(|wanted| PortMapping::start(wanted, interfaces.network_changes()))
            }
            _ => None,
        };
        #[cfg(feature = "port-mapping")]
        let mapped = mapping.as_ref().map(PortMapping::mapped);
        #[cfg(not(feature = "port-mapping"))]
        let mapped = None;
        let reporter = interfaces.as_ref().map(|interfaces| {
            let (addresses, network_changes) = (interfaces.addresses(), interfaces.network_changes());
            tokio::spawn(report(addresses, network_changes, mapped, setting.notify))
        });
        Self {
            interfaces,
            reporter,
            #[cfg(feature = "port-mapping")]
            mapping,
            #[cfg(feature = "mdns")]
            discovery,
        }
    }

    /// Counts moves of the machine to another network; `None` if they are not detected.
    pub(crate) fn network_changes(&self) -> Option<watch::Receiver<u64>> {
        self.interfaces.as_ref().map(Interfaces::network_changes)
    }

    /// Returns the addresses that mDNS has found for a node; none if mDNS is off.
    pub(crate) fn mdns_addresses(&self) -> NeighbourAddresses {
        #[cfg(feature = "mdns")]
        if let Some(discovery) = &self.discovery {
            return Box::new(discovery.addresses());
        }
        Box::new(|_| Vec::new())
    }

    /// Removes the port mapping and the mDNS announcement, within two seconds.
    pub(crate) async fn close(self) {
        if let Some(reporter) = &self.reporter {
            reporter.abort();
        }
        let unmap = async {
            #[cfg(feature = "port-mapping")]
            if let Some(mapping) = self.mapping {
                mapping.close().await;
            }
        };
        let farewell = async {
            #[cfg(feature = "mdns")]
            if let Some(discovery) = self.discovery {
                discovery.close().await;
            }
        };
        tokio::join!(unmap, farewell);
    }
}

/// Reports changes as they occur.
async fn report(
    mut addresses: watch::Receiver<Vec<IpAddr>>,
    mut network_changes: watch::Receiver<u64>,
    mut mapped: Option<watch::Receiver<Option<SocketAddr>>>,
    notify: Box<dyn Fn(LocalEvent) + Send + Sync>,
) {
    if addresses.changed().await.is_err() {
        return;
    }
    notify(LocalEvent::NetworkChanged(addresses.borrow_and_update().clone()));
    loop {
        let mapping = async {
            match &mut mapped {
                Some(mapped) => mapped.changed().await.is_ok(),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            moved = network_changes.changed() => match moved {
                Ok(()) => notify(LocalEvent::NetworkChanged(addresses.borrow().clone())),
                Err(_) => return,
            },
            changed = mapping => match (changed, &mapped) {
                (true, Some(now)) => notify(LocalEvent::Mapped(*now.borrow())),
                _ => mapped = None,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn peers(texts: &[&str]) -> Vec<Peer> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn a_network_on_one_machine_is_announced_only_with_mdns_always() {
        let here = addresses(&["127.0.0.1:0", "[::1]:0"]);
        let everywhere = addresses(&["0.0.0.0:0"]);
        for (listen, begins, wanted) in [
            (&here, peers(&[]), false),
            (&here, peers(&["192.168.1.7:4001"]), false),
            (&everywhere, peers(&[]), true),
            (&everywhere, peers(&["127.0.0.1:4001", "localhost:4002"]), false),
            (&everywhere, peers(&["127.0.0.1:4001", "192.168.1.7:4001"]), true),
            (&everywhere, peers(&["example.org:4001"]), true),
        ] {
            assert_eq!(
                Mdns::Auto.is_wanted(listen, &begins),
                wanted,
                "{listen:?} {begins:?}"
            );
            assert_eq!(
                Mdns::Hear.is_wanted(listen, &begins),
                wanted,
                "{listen:?} {begins:?}"
            );
            assert!(Mdns::Always.is_wanted(listen, &begins) && !Mdns::Off.is_wanted(listen, &begins));
        }
    }

    #[tokio::test]
    async fn moves_and_mappings_are_reported_and_bridges_are_not() {
        let (address, addresses) = watch::channel(Vec::new());
        let (moved, network_changes) = watch::channel(0);
        let (map, mapped) = watch::channel(None);
        let (reported, mut reports) = tokio::sync::mpsc::channel(8);
        tokio::spawn(report(
            addresses,
            network_changes,
            Some(mapped),
            Box::new(move |news| reported.try_send(news).unwrap()),
        ));
        let home: Vec<IpAddr> = vec!["192.168.1.7".parse().unwrap()];
        let office: Vec<IpAddr> = vec!["10.1.2.3".parse().unwrap()];
        address.send_replace(home.clone());
        assert_eq!(reports.recv().await, Some(LocalEvent::NetworkChanged(home)));
        // A new bridge changes the addresses, but is no move.
        address.send_replace(office.clone());
        let external = Some("8.8.8.8:4001".parse().unwrap());
        map.send_replace(external);
        assert_eq!(reports.recv().await, Some(LocalEvent::Mapped(external)));
        moved.send_replace(1);
        assert_eq!(reports.recv().await, Some(LocalEvent::NetworkChanged(office)));
    }
}
