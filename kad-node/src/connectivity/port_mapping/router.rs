//! The router of the local network, and the three protocols to request a mapping.

use std::future::Future;
use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::time::Duration;

use tokio::time::timeout;

use super::pcp::PcpMapping;
use super::route::{Granted, Route};
use super::upnp::{Device, UpnpMapping};

/// Timeout for removing the mapping from the router of a former network, which is probably unreachable.
const FORMER_ROUTER_TIMEOUT: Duration = Duration::from_secs(1);

/// A router that can forward a port.
pub(super) trait Router: Send + 'static {
    /// Requests or renews the mapping of a UDP port. The error is a sentence without its full stop.
    fn map(
        &mut self,
        port: NonZeroU16,
        lifetime: Duration,
    ) -> impl Future<Output = Result<Granted, String>> + Send;

    /// Removes the mapping, if the router still answers.
    fn unmap(&mut self) -> impl Future<Output = ()> + Send;

    /// Called after a sleep or a change of network. Returns whether the router is the same, so that the mapping can be
    /// renewed; otherwise tries for a second to remove it.
    fn network_changed(&mut self) -> impl Future<Output = bool> + Send;

    /// Drops a mapping that has expired or belongs to another network.
    fn discard(&mut self);
}

/// The router of the default route, asked by PCP or NAT-PMP, and by UPnP if it supports neither.
#[derive(Debug, Default)]
pub(super) struct DefaultRouter {
    listen_ip: Option<Ipv4Addr>,
    /// Set only by tests.
    route: Option<Route>,
    /// The granted mapping, with the route at that time.
    mapping: Option<(Route, Mapping)>,
}

#[derive(Debug)]
enum Mapping {
    Pcp(PcpMapping),
    Upnp(UpnpMapping),
}

impl DefaultRouter {
    /// The router of the default route. `listen_ip` is the address that the node listens at, if it is a single one.
    pub(super) fn new(listen_ip: Option<Ipv4Addr>) -> Self {
        Self {
            listen_ip,
            ..Self::default()
        }
    }

    #[cfg(test)]
    pub(super) fn at(route: Route) -> Self {
        Self {
            route: Some(route),
            ..Self::default()
        }
    }

    /// Moves the machine to another network.
    #[cfg(test)]
    pub(super) fn move_to(&mut self, route: Route) {
        self.route = Some(route);
    }

    async fn find(&self) -> Result<Route, String> {
        match &self.route {
            Some(route) => Ok(route.clone()),
            None => Route::find(self.listen_ip).await,
        }
    }

    async fn ask(&mut self, port: NonZeroU16, lifetime: Duration) -> Result<Granted, String> {
        let route = self.find().await?;
        let pcp = PcpMapping::new(&route, port, lifetime);
        let device = Device::find(&route);
        tokio::pin!(pcp, device);
        // The UPnP search is slow, so it runs in parallel. The device is asked for a mapping only if PCP and NAT-PMP
        // fail, as there would be two otherwise.
        let mut found = None;
        let refused = loop {
            tokio::select! {
                biased;
                mapped = &mut pcp => match mapped {
                    Ok((mapping, granted)) => {
                        self.mapping = Some((route.clone(), Mapping::Pcp(mapping)));
                        return Ok(granted);
                    }
                    Err(why) => break why,
                },
                device = &mut device, if found.is_none() => found = Some(device),
            }
        };
        let device = match found {
            Some(device) => device,
            None => device.await,
        };
        let mapped = match device {
            Ok(device) => UpnpMapping::new(device, &route, port, lifetime).await,
            Err(why) => Err(why),
        };
        match mapped {
            Ok((mapping, granted)) => {
                self.mapping = Some((route.clone(), Mapping::Upnp(mapping)));
                Ok(granted)
            }
            Err(why) => Err(format!("{refused}; {why}")),
        }
    }
}

impl Router for DefaultRouter {
    async fn map(&mut self, port: NonZeroU16, lifetime: Duration) -> Result<Granted, String> {
        match &mut self.mapping {
            Some((_, Mapping::Pcp(mapping))) => mapping.renew().await,
            Some((_, Mapping::Upnp(mapping))) => mapping.renew(lifetime).await,
            None => self.ask(port, lifetime).await,
        }
    }

    async fn unmap(&mut self) {
        match self.mapping.take() {
            Some((_, Mapping::Pcp(mapping))) => mapping.remove().await,
            Some((_, Mapping::Upnp(mapping))) => mapping.remove().await,
            None => {}
        }
    }

    /// A PCP mapping can be renewed only with its nonce: the router refuses another one until the mapping expires (RFC
    /// 6887, section 11.3). So the mapping is kept if gateway and own address are unchanged, or still unknown, as just
    /// after a sleep: their appearance counts as another move.
    async fn network_changed(&mut self) -> bool {
        let Some((granted_at, _)) = &self.mapping else {
            return false;
        };
        let is_same_router = match self.find().await {
            Ok(route) => (route.gateway, route.own) == (granted_at.gateway, granted_at.own),
            Err(_) => true,
        };
        if !is_same_router && timeout(FORMER_ROUTER_TIMEOUT, self.unmap()).await.is_err() {
            tracing::debug!("the former router did not remove the mapping, which will expire");
        }
        is_same_router
    }

    fn discard(&mut self) {
        self.mapping = None;
    }
}
