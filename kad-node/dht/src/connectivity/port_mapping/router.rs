//! The router of the local network, and the three protocols to request a mapping.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, ready, select};
use tokio::time::timeout;

use super::pcp::PcpMapping;
use super::route::{Granted, Route};
use super::upnp::{UpnpMapping, find_gateway};

/// Timeout for removing the mapping from the router of a former network, which is probably
/// unreachable.
const FORMER_ROUTER_TIMEOUT: Duration = Duration::from_secs(1);

/// A router that can forward a port.
pub(super) trait Router: Send + 'static {
    /// Requests or renews the mapping of a UDP port. The error is a sentence without its full stop.
    fn map(&mut self, port: NonZeroU16) -> impl Future<Output = Result<Granted, String>> + Send;

    /// Removes the mapping, if the router still answers.
    fn unmap(&mut self) -> impl Future<Output = ()> + Send;

    /// Called after a sleep or a change of network. Returns whether the router is the same, so that
    /// the mapping can be renewed; otherwise tries for a second to remove it.
    fn network_changed(&mut self) -> impl Future<Output = bool> + Send;

    /// Drops a mapping that has expired or belongs to another network.
    fn discard(&mut self);
}

/// The router of the default route, asked by PCP or NAT-PMP, and by UPnP if it supports neither.
#[derive(Debug, Default)]
pub(super) struct DefaultRouter {
    listen_ip: Option<Ipv4Addr>,
    /// Replaces the default route in tests.
    pub(super) route: Option<Route>,
    /// The granted mapping, with the route at that time.
    mapping: Option<(Route, Mapping)>,
}

#[derive(Debug)]
enum Mapping {
    Pcp(PcpMapping),
    Upnp(UpnpMapping),
}

impl DefaultRouter {
    /// The router of the default route. `listen_ip` is the address that the node listens at, if it
    /// is a single one.
    pub(super) fn new(listen_ip: Option<Ipv4Addr>) -> Self {
        Self {
            listen_ip,
            ..Self::default()
        }
    }

    async fn find_route(&self) -> Result<Route, String> {
        match &self.route {
            Some(route) => Ok(route.clone()),
            None => Route::find(self.listen_ip).await,
        }
    }

    async fn create_mapping(&mut self, port: NonZeroU16) -> Result<Granted, String> {
        let route = self.find_route().await?;
        // The UPnP search is slow, so it runs in parallel. The gateway is asked for a mapping only
        // if PCP and NAT-PMP fail, as there would be two otherwise.
        let pcp = pin!(PcpMapping::new(&route, port));
        let search = pin!(find_gateway(&route));
        let (pcp, search) = match select(pcp, search).await {
            Either::Left((pcp, search)) => (pcp, Either::Left(search)),
            Either::Right((gateway, pcp)) => (pcp.await, Either::Right(ready(gateway))),
        };
        let (mapping, granted) = match pcp {
            Ok((mapping, granted)) => (Mapping::Pcp(mapping), granted),
            Err(pcp_error) => {
                let upnp = async { UpnpMapping::new(search.await?, &route, port).await };
                let (mapping, granted) = upnp
                    .await
                    .map_err(|error| format!("{pcp_error}; {error}"))?;
                (Mapping::Upnp(mapping), granted)
            }
        };
        self.mapping = Some((route.clone(), mapping));
        Ok(granted)
    }
}

impl Router for DefaultRouter {
    async fn map(&mut self, port: NonZeroU16) -> Result<Granted, String> {
        match &mut self.mapping {
            Some((_, Mapping::Pcp(mapping))) => mapping.renew().await,
            Some((_, Mapping::Upnp(mapping))) => mapping.renew().await,
            None => self.create_mapping(port).await,
        }
    }

    async fn unmap(&mut self) {
        match self.mapping.take() {
            Some((_, Mapping::Pcp(mapping))) => mapping.remove().await,
            Some((_, Mapping::Upnp(mapping))) => mapping.remove().await,
            None => {}
        }
    }

    /// A PCP mapping can be renewed only with its nonce: the router refuses another one until the
    /// mapping expires (RFC 6887, section 11.3). So the mapping is kept if gateway and own address
    /// are unchanged, or still unknown, as just after a sleep: their appearance counts as another
    /// change of network.
    async fn network_changed(&mut self) -> bool {
        let Some((granted_at, _)) = &self.mapping else {
            return false;
        };
        let is_same_router = match self.find_route().await {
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
