//! UPnP (Internet Gateway Device, WANIPConnection), which most home routers support.

use std::fmt::Display;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use igd_next::PortMappingProtocol::UDP;
use igd_next::aio::Gateway;
use igd_next::aio::tokio::{Tokio, search_gateway};
use igd_next::{AddPortError, SearchOptions};

use super::route::{Granted, LIFETIME, LIFETIME_SECS, Route};

/// Timeout of a search: devices may take up to two seconds to answer (UPnP Device Architecture,
/// section 1.3.2: MX), and then send their description over HTTP.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);

/// The description of the mapping in the router's user interface.
const DESCRIPTION: &str = "nautilus-kad";

/// Searches for a router with UPnP.
pub(super) async fn find_gateway(route: &Route) -> Result<Gateway<Tokio>, String> {
    let mut options = SearchOptions::default();
    options.bind_addr = SocketAddr::new(route.own.into(), 0);
    options.broadcast_address = route.ssdp;
    options.timeout = Some(SEARCH_TIMEOUT);
    options.single_search_timeout = Some(SEARCH_TIMEOUT);
    options.allowed_gateway_ips.clone_from(&route.trusted);
    search_gateway(options).await.map_err(describe)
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
        gateway: Gateway<Tokio>,
        route: &Route,
        port: NonZeroU16,
    ) -> Result<(Self, Granted), String> {
        let local = SocketAddr::new(route.own.into(), port.get());
        let mut mapping = Self {
            gateway,
            external: port.get(),
            local,
        };
        match mapping.add().await {
            // Another machine in this network has the same external port.
            Err(AddPortError::PortInUse) => {
                let any = mapping
                    .gateway
                    .add_any_port(UDP, local, LIFETIME_SECS, DESCRIPTION);
                mapping.external = any.await.map_err(describe)?;
            }
            added => added.map_err(describe)?,
        }
        match mapping.granted().await {
            Ok(granted) => Ok((mapping, granted)),
            Err(error) => {
                mapping.remove().await;
                Err(error)
            }
        }
    }

    pub(super) async fn renew(&self) -> Result<Granted, String> {
        self.add().await.map_err(describe)?;
        self.granted().await
    }

    pub(super) async fn remove(self) {
        if let Err(error) = self.gateway.remove_port(UDP, self.external).await {
            tracing::debug!(
                ?error,
                "the router did not remove the mapping, which will expire"
            );
        }
    }

    async fn add(&self) -> Result<(), AddPortError> {
        let gateway = &self.gateway;
        let external = self.external;
        let local = self.local;
        let add = |lifetime| gateway.add_port(UDP, external, local, lifetime, DESCRIPTION);
        match add(LIFETIME_SECS).await {
            // A permanent mapping is removed at shutdown, and stays if the node crashes.
            Err(AddPortError::OnlyPermanentLeasesSupported) => add(0).await,
            added => added,
        }
    }

    async fn granted(&self) -> Result<Granted, String> {
        let ip = self.gateway.get_external_ip().await.map_err(describe)?;
        Ok(Granted {
            external: SocketAddr::new(ip, self.external),
            lifetime: LIFETIME,
            protocol: "UPnP",
        })
    }
}

fn describe(error: impl Display) -> String {
    format!("UPnP: {error}")
}
