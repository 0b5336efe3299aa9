//! Runs the Nautilus KAD DHT on an application's [iroh](https://docs.rs/iroh) endpoint, with its key,
//! its port and its relays.
//!
//! ```no_run
//! # use kad_dht as kad_node;
//! use iroh::protocol::Router;
//! use kad_node::Node;
//!
//! # async fn example(endpoint: iroh::Endpoint, server: iroh::EndpointAddr) -> Result<(), Box<dyn std::error::Error>> {
//! let builder = Node::builder().network("my-app").bootstrap(kad_iroh::peer(&server));
//! let (node, dht) = kad_iroh::spawn(&endpoint, builder).await?;
//! let router = Router::builder(endpoint).accept(dht.alpn(), dht).spawn();
//!
//! node.put("city", "Paris").await?;
//! # Ok(())
//! # }
//! ```
//!
//! The guide is `docs/iroh.md` in the source repository.
#![forbid(unsafe_code)]

mod address;
mod dialer;
mod opening;
mod paths;
mod protocol;

use iroh::{Endpoint, Watcher as _};
use kad_dht::{Builder, Keypair, NetworkId, Node, SpawnError};
use kad_net::adapter::{Adapter, protocol_name};

pub use self::address::{contact, endpoint_addr, node_id, peer, provider_addr};
use self::dialer::EndpointDialer;
pub use self::protocol::Protocol;

/// Starts a node on an endpoint. Add the [`Protocol`] to the endpoint's router, so that peers can connect.
///
/// The node has the key of the endpoint. Its shutdown leaves the endpoint open.
///
/// # Errors
/// As for [`Builder::spawn_with_adapter`]: the network needs a name, and its first node needs a kind.
///
/// # Panics
/// Outside of a tokio runtime.
pub async fn spawn(endpoint: &Endpoint, builder: Builder) -> Result<(Node, Protocol), SpawnError> {
    let (adapter, protocol) = adapter(endpoint, builder.network_id());
    let node = builder
        .spawn_with_adapter(keypair(endpoint), adapter)
        .await?;
    Ok((node, protocol))
}

/// The transport that [`spawn`] gives to its node.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn adapter(endpoint: &Endpoint, network: NetworkId) -> (Adapter, Protocol) {
    let dialer = EndpointDialer {
        endpoint: endpoint.clone(),
        alpn: protocol_name(network),
    };
    let adapter = Adapter::new(
        node_id(endpoint.id()),
        endpoint.id().as_bytes(),
        network,
        dialer.clone(),
    );

    let acceptor = adapter.acceptor();
    let mut addresses = endpoint.watch_addr();
    acceptor.set_listening(address::listening(&addresses.get()));
    adapter.acceptor().spawn(async move {
        while let Ok(address) = addresses.updated().await {
            acceptor.set_listening(address::listening(&address));
        }
    });

    let protocol = Protocol::new(adapter.acceptor(), dialer);
    (adapter, protocol)
}

fn keypair(endpoint: &Endpoint) -> Keypair {
    Keypair::from_secret(&endpoint.secret_key().to_bytes())
}
