//! The HTTP listeners of a daemon on TCP.

use std::net::SocketAddr;

use serde::Serialize;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;

use crate::api::{Api, ApiAccess, GatewayContent, Hosts, serve};
use crate::cli::admin::token::Token;
use crate::cli::config::{ContentSetting, Settings};
use crate::cli::data_directory::{BACKLOG, DataDirectory};
use crate::cli::failure::Failure;

/// Open ports. Their connections wait until the node has started.
pub(super) struct Listeners {
    api: Option<(Port, ApiAccess)>,
    gateway: Option<Port>,
    metrics: Option<Port>,
}

/// The bound addresses.
#[derive(Serialize)]
pub(super) struct HttpAddresses {
    pub(super) api: Option<SocketAddr>,
    pub(super) gateway: Option<SocketAddr>,
    pub(super) metrics: Option<SocketAddr>,
}

struct Port {
    listener: TcpListener,
    address: SocketAddr,
}

impl Listeners {
    pub(super) fn bind(settings: &Settings, data: Option<&DataDirectory>) -> Result<Self, Failure> {
        let bind = |address: Option<SocketAddr>, flag| {
            address.map(|address| Port::bind(address, flag)).transpose()
        };
        let with_access = |port: Port| port.access(settings, data).map(|access| (port, access));
        Ok(Self {
            api: bind(settings.api, "--api")?.map(with_access).transpose()?,
            gateway: bind(settings.gateway, "--gateway")?,
            metrics: bind(settings.metrics, "--metrics")?,
        })
    }

    /// Starts a task for each listener.
    pub(super) fn serve(
        self,
        api: &Api,
        settings: &Settings,
        tasks: &mut JoinSet<()>,
    ) -> HttpAddresses {
        let mut spawn = |router, port: Port| {
            tasks.spawn(serve(port.listener, router));
            port.address
        };
        HttpAddresses {
            api: self
                .api
                .map(|(port, access)| spawn(api.authenticated_router(access), port)),
            gateway: self.gateway.map(|port| {
                spawn(
                    api.gateway_router(port.hosts(settings), port.content(settings)),
                    port,
                )
            }),
            metrics: self
                .metrics
                .map(|port| spawn(api.metrics_router(port.hosts(settings)), port)),
        }
    }
}

impl Port {
    fn bind(address: SocketAddr, flag: &str) -> Result<Self, Failure> {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        };
        let port = socket.and_then(|socket| {
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(Self {
                address: socket.local_addr()?,
                listener: socket.listen(BACKLOG)?,
            })
        });
        port.map_err(|error| {
            Failure::usage(format!("cannot listen on {address}: {error}")).with_hint(format!(
                "give another address with {flag} (port 0 is any free port)"
            ))
        })
    }

    fn hosts(&self, settings: &Settings) -> Hosts {
        Hosts::new(self.address.ip(), settings.http_host.iter().cloned())
    }

    fn access(
        &self,
        settings: &Settings,
        data: Option<&DataDirectory>,
    ) -> Result<ApiAccess, Failure> {
        let data = data.ok_or_else(|| {
            Failure::usage("--api needs a data directory for its tokens")
                .with_hint("give a directory with --data")
        })?;
        if !self.address.ip().is_loopback() {
            tracing::warn!(address = %self.address, "the API has no TLS, so its tokens and data \
                cross the network unencrypted");
        }
        let access = ApiAccess::new(self.hosts(settings), &Token::Full.read_or_create(data)?);
        Ok(access.read_token(&Token::ReadOnly.read_or_create(data)?))
    }

    /// By default, other machines cannot make the gateway fetch and serve the content of strangers.
    fn content(&self, settings: &Settings) -> GatewayContent {
        // A gateway for web pages is usually public even on loopback, behind a reverse proxy.
        let is_local = self.address.ip().is_loopback() && settings.gateway_dht.is_empty();
        match (settings.gateway_content, is_local) {
            (Some(ContentSetting::All), _) | (None, true) => GatewayContent::All,
            (Some(ContentSetting::Pinned), _) | (None, false) => GatewayContent::Pinned,
        }
    }
}
