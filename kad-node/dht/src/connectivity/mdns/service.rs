//! Announcements over mDNS (RFC 6762) and DNS-SD (RFC 6763).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kad_core::{NetworkId, NodeId};
use mdns_sd::{IfKind, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};

use super::local_peers::LocalPeer;
use crate::connectivity::mode::Mode;

/// The name of the service.
const SERVICE: &str = "_nkad._udp.local.";

/// Timeout for withdrawing the announcement (RFC 6762, section 10.1).
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(500);

/// Keys of the TXT record: node id, network, server mode (`1`), and IPv6 port.
const ID: &str = "id";
const NETWORK: &str = "net";
const SERVER_MODE: &str = "serves";
const PORT_V6: &str = "port6";

/// Service names of peers whose withdrawal is recognised. Others are dropped only if they do not
/// answer.
const MAX_NAMES: usize = 256;

/// The announcement of this node.
#[derive(Debug, Clone)]
pub(crate) struct Announcement {
    pub(crate) id: NodeId,
    pub(crate) network: NetworkId,
    /// The configured listening addresses.
    pub(crate) listen: Vec<SocketAddr>,
    /// The actual listening addresses.
    pub(crate) bound: Vec<SocketAddr>,
    /// False for a short-lived node, which only listens for others.
    pub(crate) announces: bool,
}

impl Announcement {
    /// Whether the node listens only on loopback.
    pub(crate) fn is_loopback(&self) -> bool {
        self.listen.iter().all(|address| address.ip().is_loopback())
    }

    fn port(&self, v4: bool) -> Option<u16> {
        let same = self.bound.iter().find(|address| address.is_ipv4() == v4);
        same.map(SocketAddr::port)
    }

    fn service(&self, mode: Mode) -> Result<ServiceInfo, mdns_sd::Error> {
        let id = self.id.to_string();
        // The id has 64 digits, and a DNS label at most 63 octets. The TXT record has the whole id.
        let name = &id[..32];
        let port_v6 = self.port(false);
        let port = self.port(true).or(port_v6).unwrap_or_default();
        let mut properties = vec![
            (ID, id.clone()),
            (NETWORK, self.network.to_string()),
            (SERVER_MODE, u8::from(mode == Mode::Server).to_string()),
        ];
        if let Some(port) = port_v6 {
            properties.push((PORT_V6, port.to_string()));
        }
        let host = format!("nkad-{name}.local.");
        let mut service =
            ServiceInfo::new(SERVICE, name, &host, "", port, &properties[..])?.enable_addr_auto();
        service.set_interfaces(self.interfaces());
        Ok(service)
    }

    /// The interfaces on which the node listens.
    fn interfaces(&self) -> Vec<IfKind> {
        let kind = |address: &SocketAddr| match address.ip() {
            IpAddr::V4(ip) if ip.is_loopback() => IfKind::LoopbackV4,
            IpAddr::V6(ip) if ip.is_loopback() => IfKind::LoopbackV6,
            ip if !ip.is_unspecified() => IfKind::Addr(ip),
            IpAddr::V4(_) => IfKind::IPv4,
            IpAddr::V6(_) => IfKind::IPv6,
        };
        self.listen.iter().map(kind).collect()
    }
}

/// A peer has announced itself, or its announcement has ended.
#[derive(Debug)]
pub(super) enum MdnsEvent {
    Discovered(LocalPeer),
    Expired(NodeId),
}

/// The mDNS daemon, which has a thread of its own.
pub(super) struct Daemon {
    daemon: ServiceDaemon,
    events: Receiver<ServiceEvent>,
    announced: Option<String>,
    network: String,
    names: BTreeMap<String, NodeId>,
}

impl Daemon {
    /// Listens for announcements, and announces this node if configured.
    pub(super) fn start(
        announcement: &Announcement,
        mode: Mode,
        port: u16,
    ) -> Result<Self, mdns_sd::Error> {
        let daemon = ServiceDaemon::new_with_port(port)?;
        // The default is all interfaces, loopback included.
        daemon.disable_interface(IfKind::All)?;
        daemon.enable_interface(announcement.interfaces())?;
        let mut mdns = Self {
            events: daemon.browse(SERVICE)?,
            daemon,
            announced: None,
            network: announcement.network.to_string(),
            names: BTreeMap::new(),
        };
        mdns.announce(announcement, mode)?;
        Ok(mdns)
    }

    /// Announces the node; replaces an earlier announcement.
    pub(super) fn announce(
        &mut self,
        announcement: &Announcement,
        mode: Mode,
    ) -> Result<(), mdns_sd::Error> {
        if announcement.announces {
            let service = announcement.service(mode)?;
            self.announced = Some(service.get_fullname().to_owned());
            self.daemon.register(service)?;
        }
        Ok(())
    }

    /// The next change; `None` when the daemon has ended, also because its event queue overflowed.
    pub(super) async fn next(&mut self) -> Option<MdnsEvent> {
        loop {
            match self.events.recv_async().await.ok()? {
                ServiceEvent::ServiceResolved(service) => {
                    if let Some(peer) = read(&service, &self.network) {
                        if self.names.len() < MAX_NAMES {
                            self.names.insert(service.fullname.clone(), peer.id);
                        }
                        return Some(MdnsEvent::Discovered(peer));
                    }
                }
                ServiceEvent::ServiceRemoved(_, name) => {
                    if let Some(id) = self.names.remove(&name) {
                        return Some(MdnsEvent::Expired(id));
                    }
                }
                _ => {}
            }
        }
    }

    /// Withdraws the announcement, unless that takes too long.
    pub(super) async fn close(self) {
        let goodbye = async {
            if let Some(Ok(done)) = self.announced.map(|name| self.daemon.unregister(&name)) {
                // The result does not matter.
                let _ = done.recv_async().await;
            }
            if let Ok(done) = self.daemon.shutdown() {
                let _ = done.recv_async().await;
            }
        };
        let _ = tokio::time::timeout(GOODBYE_TIMEOUT, goodbye).await;
    }
}

/// Reads an announcement; `None` if it is malformed or of another network.
pub(super) fn read(service: &ResolvedService, network: &str) -> Option<LocalPeer> {
    let property = |key| service.get_property_val_str(key);
    if property(NETWORK)? != network {
        return None;
    }
    let port_v6 = property(PORT_V6).and_then(|port| port.parse().ok());
    let address = |ip: IpAddr| match ip {
        IpAddr::V4(_) => SocketAddr::new(ip, service.port),
        IpAddr::V6(_) => SocketAddr::new(ip, port_v6.unwrap_or(service.port)),
    };
    Some(LocalPeer {
        id: property(ID)?.parse().ok()?,
        addresses: (service.addresses.iter())
            .map(|ip| address(ip.to_ip_addr()))
            .collect(),
        is_server: property(SERVER_MODE) == Some("1"),
    })
}
