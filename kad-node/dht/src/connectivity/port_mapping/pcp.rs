//! PCP (RFC 6887), and NAT-PMP (RFC 6886) for routers that support only that.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use crab_nat::InternetProtocol::Udp;
use crab_nat::{
    GatewayAddress, MappingFailure, PortMapping, PortMappingOptions, PortMappingType,
    TimeoutConfig, natpmp, pcp,
};

use super::route::{Granted, LIFETIME_SECS, Route};

/// The router is one hop away, so the timeouts are short: 250, 500 and 1000 ms.
const TIMEOUTS: TimeoutConfig = TimeoutConfig {
    initial_timeout: Duration::from_millis(250),
    max_retries: 2,
    max_retry_timeout: Some(Duration::from_secs(1)),
};

/// A granted mapping.
#[derive(Debug)]
pub(super) struct PcpMapping(PortMapping);

impl PcpMapping {
    pub(super) async fn new(route: &Route, port: NonZeroU16) -> Result<(Self, Granted), String> {
        let gateway = GatewayAddress::IpV4(route.gateway);
        let options = options(port);
        let mapping = match PortMapping::new(gateway, route.own.into(), Udp, port, options).await {
            // Some NAT-PMP routers ignore PCP requests instead of refusing them.
            Err(MappingFailure::Pcp(pcp::Failure::Timeout)) => {
                let mapping = natpmp::port_mapping(gateway, Udp, port, options).await;
                mapping.map_err(MappingFailure::from)
            }
            mapping => mapping,
        };
        let mapping = Self(mapping.map_err(|error| format!("PCP and NAT-PMP: {error}"))?);
        match mapping.granted().await {
            Ok(granted) => Ok((mapping, granted)),
            Err(error) => {
                mapping.remove().await;
                Err(error)
            }
        }
    }

    /// Renews the mapping with the same nonce. This also restores it after a restart of the router.
    pub(super) async fn renew(&mut self) -> Result<Granted, String> {
        let gateway = self.0.gateway();
        let port = self.0.internal_port();
        let options = options(self.0.external_port());
        self.0 = match self.0.mapping_type() {
            PortMappingType::NatPmp => {
                let renewed = natpmp::port_mapping(gateway, Udp, port, options).await;
                renewed.map_err(|error| format!("NAT-PMP: {error}"))?
            }
            PortMappingType::Pcp {
                client,
                nonce,
                external_ip,
            } => {
                let request = pcp::BaseMapRequest::new(gateway, client, Udp, port);
                let renewed =
                    pcp::port_mapping(request, Some(nonce), Some(external_ip), options).await;
                renewed.map_err(|error| format!("PCP: {error}"))?
            }
        };
        self.granted().await
    }

    pub(super) async fn remove(self) {
        if let Err((error, _)) = self.0.try_drop().await {
            tracing::debug!(%error, "the router did not remove the mapping, which will expire");
        }
    }

    async fn granted(&self) -> Result<Granted, String> {
        let (ip, protocol): (IpAddr, _) = match self.0.mapping_type() {
            PortMappingType::Pcp { external_ip, .. } => (external_ip.to_canonical(), "PCP"),
            PortMappingType::NatPmp => {
                let request = natpmp::external_address(self.0.gateway(), Some(TIMEOUTS));
                let ip = request.await.map_err(|error| format!("NAT-PMP: {error}"))?;
                (ip.into(), "NAT-PMP")
            }
        };
        Ok(Granted {
            external: SocketAddr::new(ip, self.0.external_port().get()),
            lifetime: Duration::from_secs(u64::from(self.0.lifetime())),
            protocol,
        })
    }
}

fn options(external: NonZeroU16) -> PortMappingOptions {
    PortMappingOptions {
        external_port: Some(external),
        lifetime_seconds: Some(LIFETIME_SECS),
        timeout_config: Some(TIMEOUTS),
    }
}
