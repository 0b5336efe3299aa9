//! UPnP (Internet Gateway Device, WANIPConnection), which most home routers support.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use igd_next::aio::Gateway;
use igd_next::aio::tokio::{Tokio, search_gateway};
use igd_next::{AddPortError, PortMappingProtocol, SearchOptions};

use super::route::{Granted, Route};

/// Timeout of a search: devices may take up to two seconds to answer (UPnP Device Architecture, section 1.3.2: MX), and
/// then send their description over HTTP.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);

/// The description of the mapping in the router's user interface.
const DESCRIPTION: &str = "nautilus-kad";

/// A router with UPnP.
#[derive(Debug)]
pub(super) struct Device(Gateway<Tokio>);

impl Device {
    pub(super) async fn find(route: &Route) -> Result<Self, String> {
        let mut options = SearchOptions::default();
        options.bind_addr = SocketAddr::new(route.own.into(), 0);
        options.broadcast_address = route.ssdp;
        options.timeout = Some(SEARCH_TIMEOUT);
        options.single_search_timeout = Some(SEARCH_TIMEOUT);
        options.allowed_gateway_ips.clone_from(&route.trusted);
        let found = search_gateway(options).await;
        found.map(Self).map_err(|why| format!("UPnP: {why}"))
    }
}

/// A granted mapping.
#[derive(Debug)]
pub(super) struct UpnpMapping {
    gateway: Gateway<Tokio>,
    external: u16,
    local: SocketAddr,
}

impl UpnpMapping {
    pub(super) async fn new(
        device: Device,
        route: &Route,
        port: NonZeroU16,
        lifetime: Duration,
    ) -> Result<(Self, Granted), String> {
        let Device(gateway) = device;
        let local = SocketAddr::new(route.own.into(), port.get());
        let mut mapping = Self {
            gateway,
            external: port.get(),
            local,
        };
        match mapping.add(lifetime).await {
            Ok(()) => {}
            // Another machine in this network has the same external port.
            Err(AddPortError::PortInUse) => {
                let any = mapping.gateway.add_any_port(
                    PortMappingProtocol::UDP,
                    local,
                    seconds(lifetime),
                    DESCRIPTION,
                );
                mapping.external = any.await.map_err(|why| format!("UPnP: {why}"))?;
            }
            Err(why) => return Err(format!("UPnP: {why}")),
        }
        match mapping.granted(lifetime).await {
            Ok(granted) => Ok((mapping, granted)),
            Err(why) => {
                mapping.remove().await;
                Err(why)
            }
        }
    }

    pub(super) async fn renew(&mut self, lifetime: Duration) -> Result<Granted, String> {
        self.add(lifetime).await.map_err(|why| format!("UPnP: {why}"))?;
        self.granted(lifetime).await
    }

    pub(super) async fn remove(self) {
        let removed = self
            .gateway
            .remove_port(PortMappingProtocol::UDP, self.external)
            .await;
        if let Err(why) = removed {
            tracing::debug!(?why, "the router did not remove the mapping, which will expire");
        }
    }

    async fn add(&self, lifetime: Duration) -> Result<(), AddPortError> {
        let add = |secs| {
            (self.gateway).add_port(
                PortMappingProtocol::UDP,
                self.external,
                self.local,
                secs,
                DESCRIPTION,
            )
        };
        match add(seconds(lifetime)).await {
            // A permanent mapping is removed at shutdown, and stays if the node crashes.
            Err(AddPortError::OnlyPermanentLeasesSupported) => add(0).await,
            added => added,
        }
    }

    async fn granted(&self, lifetime: Duration) -> Result<Granted, String> {
        let ip = (self.gateway.get_external_ip().await).map_err(|why| format!("UPnP: {why}"))?;
        Ok(Granted {
            external: SocketAddr::new(ip, self.external),
            lifetime,
            protocol: "UPnP",
        })
    }
}

fn seconds(lifetime: Duration) -> u32 {
    u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX)
}
