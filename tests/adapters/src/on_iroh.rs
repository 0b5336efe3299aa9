//! Applications on iroh.

use std::net::{Ipv4Addr, SocketAddr};

use iroh::endpoint::presets::Minimal;
use iroh::protocol::Router;
use iroh::{Endpoint, EndpointAddr, RelayConfig, RelayMode, RelayUrl, SecretKey};
use iroh_relay::server::{self, Server, ServerConfig};
use kad_node::Builder;

use crate::{Access, Application, Stack};

/// A relay of iroh, without TLS.
pub struct Iroh {
    /// The URL of the relay.
    pub relay: RelayUrl,
    _server: Server,
}

impl Iroh {
    /// An endpoint without address lookup, at this port of loopback.
    pub async fn endpoint(&self, key: [u8; 32], access: Access, port: u16) -> Endpoint {
        let mut builder = Endpoint::builder(Minimal)
            .secret_key(SecretKey::from_bytes(&key))
            .clear_ip_transports();
        if access != Access::Relayed {
            builder = builder
                .bind_addr(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
                .unwrap();
        }
        if access != Access::Direct {
            builder = builder.relay_mode(RelayMode::Custom(
                RelayConfig::new(self.relay.clone(), None).into(),
            ));
        }

        let endpoint = builder.bind().await.unwrap();
        if access != Access::Direct {
            endpoint.online().await;
        }
        endpoint
    }
}

impl Stack for Iroh {
    async fn new() -> Self {
        let mut config = ServerConfig::default();
        config.relay = Some(server::RelayConfig::new((Ipv4Addr::LOCALHOST, 0)));
        let server = Server::spawn(config).await.unwrap();
        let relay = format!("http://{}", server.http_addr().unwrap())
            .parse()
            .unwrap();
        Self {
            relay,
            _server: server,
        }
    }

    async fn start(&self, key: [u8; 32], access: Access, builder: Builder) -> Application {
        // Only through a relay of their own can direct endpoints reach relayed endpoints.
        let access = if access == Access::Direct {
            Access::Both
        } else {
            access
        };
        let endpoint = self.endpoint(key, access, 0).await;
        let (node, dht) = kad_iroh::spawn(&endpoint, builder).await.unwrap();

        let relayed = EndpointAddr::new(endpoint.id()).with_relay_url(self.relay.clone());
        Application {
            node,
            peer: kad_iroh::peer(&endpoint.addr()),
            relayed_peer: kad_iroh::peer(&relayed),
            _stack: Box::new(Router::builder(endpoint).accept(dht.alpn(), dht).spawn()),
        }
    }
}
