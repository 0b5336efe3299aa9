//! The tasks that deal with the local network: they watch the interfaces, map a port at the router,
//! and run mDNS.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kad_net::quic::QuicTransport;
#[cfg(any(feature = "mdns", feature = "port-mapping"))]
use kad_net::{Transport, WireAddress as _};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Builder;
use crate::connectivity::interfaces::Interfaces;
#[cfg(feature = "mdns")]
use crate::connectivity::mdns::{Announcement, Dialer, Discovery, MDNS_PORT};
#[cfg(feature = "mdns")]
use crate::connectivity::mode::Mode;
#[cfg(feature = "port-mapping")]
use crate::connectivity::port_mapping::PortMapping;
use crate::peer::MdnsAddresses;
use crate::tasks::Tasks;

/// How a node uses mDNS. Except with [`Always`](Self::Always), it dials only the ids that it has met
/// before, and the members of its closed network. So two deployments in one local network stay apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Mdns {
    /// Neither announce nor listen.
    Off,
    /// Like [`Auto`](Self::Auto) without announcements, for short-lived nodes.
    ListenOnly,
    /// Announce this node, and find known nodes at new addresses. Off if the node or all of its
    /// bootstrap nodes listen on loopback.
    #[default]
    Auto,
    /// Announce this node, and join each node with the same network name, also on loopback.
    Always,
}

impl Mdns {
    /// Whether to run mDNS. A network on one machine, as in tests, must not connect to others by
    /// accident.
    pub(super) fn is_wanted(self, listen: &[SocketAddr], bootstrap: &[SocketAddr]) -> bool {
        let is_on_one_machine =
            is_loopback(listen) || !bootstrap.is_empty() && is_loopback(bootstrap);
        match self {
            Self::Off => false,
            Self::ListenOnly | Self::Auto => !is_on_one_machine,
            Self::Always => true,
        }
    }
}

impl Builder {
    /// Whether the node dials unknown ids that mDNS announces. A closed network refuses strangers in
    /// the handshake.
    pub(super) fn discovers_by_mdns(&self) -> bool {
        self.mdns == Mdns::Always || self.closed_network.is_some()
    }
}

pub(super) fn is_loopback(addresses: &[SocketAddr]) -> bool {
    addresses.iter().all(|address| address.ip().is_loopback())
}

/// A change in the local network.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LocalEvent {
    /// The addresses of the machine, at the start and after each change of network.
    NetworkChanged(Vec<IpAddr>),
    /// The external address that the router maps to this node.
    Mapped(Option<SocketAddr>),
}

/// The running tasks; by default none.
#[derive(Default)]
pub(super) struct LocalNetwork {
    interfaces: Option<Interfaces>,
    reporter: Option<JoinHandle<()>>,
    #[cfg(feature = "port-mapping")]
    mapping: Option<PortMapping>,
    #[cfg(feature = "mdns")]
    discovery: Option<Discovery>,
}

impl LocalNetwork {
    /// Starts the configured tasks, except mDNS.
    pub(super) fn start(builder: &Builder, quic: &Arc<QuicTransport>, tasks: &Tasks) -> Self {
        let listen = &builder.listen;
        // There are no interfaces to watch on loopback, or if the application supplies the socket.
        let uses_interfaces = builder.socket.is_none() && !is_loopback(listen);
        let interfaces = uses_interfaces.then(|| Interfaces::watch(listen, tasks));

        #[cfg(feature = "port-mapping")]
        let mapping = match (&interfaces, &builder.external_address) {
            (Some(interfaces), None) if builder.port_mapping && builder.nat => {
                let report = quic.reachability().network_report();
                let changes = interfaces.changes.clone();
                Some(PortMapping::start(
                    listen.clone(),
                    quic.local().address.sockets().to_vec(),
                    report,
                    changes,
                    tasks,
                ))
            }
            _ => None,
        };

        // Forward network changes and port mappings to the transport.
        let reporter = interfaces.as_ref().map(|interfaces| {
            let mapped = closed();
            #[cfg(feature = "port-mapping")]
            let mapped = mapping
                .as_ref()
                .map_or(mapped, |mapping| mapping.mapped.clone());
            let quic = quic.clone();
            let notify = move |event| match event {
                LocalEvent::NetworkChanged(addresses) => {
                    quic.network_changed();
                    quic.reachability().network_changed(addresses);
                }
                LocalEvent::Mapped(address) => quic
                    .reachability()
                    .set_mapped(address.into_iter().collect()),
            };
            let addresses = interfaces.addresses.clone();
            let changes = interfaces.changes.clone();
            tasks.spawn("local network", report(addresses, changes, mapped, notify))
        });

        Self {
            interfaces,
            reporter,
            #[cfg(feature = "port-mapping")]
            mapping,
            #[cfg(feature = "mdns")]
            discovery: None,
        }
    }

    /// Starts mDNS, unless it is off.
    #[cfg(feature = "mdns")]
    pub(super) fn with_mdns(
        mut self,
        builder: &Builder,
        quic: &QuicTransport,
        dialer: Dialer,
        mode: &watch::Receiver<Mode>,
        tasks: &Tasks,
    ) -> Self {
        self.discovery = (builder.mdns != Mdns::Off).then(|| {
            let announcement = Announcement {
                id: quic.local().id,
                network: builder.network_id(),
                listen: builder.listen.clone(),
                bound: quic.local().address.sockets().to_vec(),
                announces: builder.mdns != Mdns::ListenOnly,
            };
            let table_state = dialer.table_state.clone();
            Discovery::start(
                MDNS_PORT,
                announcement,
                mode.clone(),
                table_state,
                dialer,
                tasks,
            )
        });
        self
    }

    /// Signals each change of network; closed if the interfaces are not watched.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        let interfaces = self.interfaces.as_ref();
        interfaces.map_or_else(closed, |interfaces| interfaces.changes.clone())
    }

    /// Looks up the addresses that mDNS has found for a node; `None` if mDNS is off.
    pub(super) fn mdns_addresses(&self) -> Option<MdnsAddresses> {
        #[cfg(feature = "mdns")]
        if let Some(discovery) = &self.discovery {
            return Some(Box::new(discovery.addresses()));
        }
        None
    }

    /// Removes the port mapping and the mDNS announcement, within two seconds.
    pub(super) async fn close(self) {
        if let Some(reporter) = &self.reporter {
            reporter.abort();
        }
        let unmap = async {
            #[cfg(feature = "port-mapping")]
            if let Some(mapping) = self.mapping {
                mapping.close().await;
            }
        };
        let withdraw = async {
            #[cfg(feature = "mdns")]
            if let Some(discovery) = self.discovery {
                discovery.close().await;
            }
        };
        tokio::join!(unmap, withdraw);
    }
}

/// A channel without a sender, which reports no changes.
fn closed<T: Default>() -> watch::Receiver<T> {
    watch::channel(T::default()).1
}

/// Calls `notify` with the first addresses, and then for each change of the network or of the
/// mapping.
async fn report(
    mut addresses: watch::Receiver<Vec<IpAddr>>,
    mut network_changes: watch::Receiver<()>,
    mut mapped: watch::Receiver<Option<SocketAddr>>,
    notify: impl Fn(LocalEvent),
) {
    if addresses.changed().await.is_err() {
        return;
    }
    notify(LocalEvent::NetworkChanged(addresses.borrow().clone()));
    loop {
        tokio::select! {
            changed = network_changes.changed() => match changed {
                Ok(()) => notify(LocalEvent::NetworkChanged(addresses.borrow().clone())),
                Err(_) => return,
            },
            Ok(()) = mapped.changed() => notify(LocalEvent::Mapped(*mapped.borrow())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn a_network_on_one_machine_is_announced_only_with_mdns_always() {
        let loopback = addresses(&["127.0.0.1:0", "[::1]:0"]);
        let wildcard = addresses(&["0.0.0.0:0"]);
        for (listen, bootstrap, expected) in [
            (&loopback, addresses(&[]), false),
            (&loopback, addresses(&["192.168.1.7:4001"]), false),
            (&wildcard, addresses(&[]), true),
            (
                &wildcard,
                addresses(&["127.0.0.1:4001", "[::1]:4002"]),
                false,
            ),
            (
                &wildcard,
                addresses(&["127.0.0.1:4001", "192.168.1.7:4001"]),
                true,
            ),
            (&wildcard, addresses(&["192.0.2.7:4001"]), true),
        ] {
            assert_eq!(
                Mdns::Auto.is_wanted(listen, &bootstrap),
                expected,
                "{listen:?} {bootstrap:?}"
            );
            assert_eq!(
                Mdns::ListenOnly.is_wanted(listen, &bootstrap),
                expected,
                "{listen:?} {bootstrap:?}"
            );
            assert!(
                Mdns::Always.is_wanted(listen, &bootstrap)
                    && !Mdns::Off.is_wanted(listen, &bootstrap)
            );
        }
    }

    #[tokio::test]
    async fn network_changes_and_mappings_are_reported_and_bridges_are_not() {
        let (address, addresses) = watch::channel(Vec::new());
        let (moved, network_changes) = watch::channel(());
        let (map, mapped) = watch::channel(None);
        let (reported, mut reports) = tokio::sync::mpsc::channel(8);
        tokio::spawn(report(addresses, network_changes, mapped, move |event| {
            reported.try_send(event).unwrap();
        }));
        let home: Vec<IpAddr> = vec!["192.168.1.7".parse().unwrap()];
        let office: Vec<IpAddr> = vec!["10.1.2.3".parse().unwrap()];
        address.send_replace(home.clone());
        assert_eq!(reports.recv().await, Some(LocalEvent::NetworkChanged(home)));
        // A new bridge changes the addresses, but is no change of network.
        address.send_replace(office.clone());
        let external = Some("8.8.8.8:4001".parse().unwrap());
        map.send_replace(external);
        assert_eq!(reports.recv().await, Some(LocalEvent::Mapped(external)));
        moved.send_replace(());
        assert_eq!(
            reports.recv().await,
            Some(LocalEvent::NetworkChanged(office))
        );
    }
}
