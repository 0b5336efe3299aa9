//! Runs the Nautilus KAD DHT in an application's [rust-libp2p](https://docs.rs/libp2p) swarm, with its key,
//! its transports and its relays.
//!
//! ```no_run
//! # use kad_dht as kad_node;
//! use kad_node::Node;
//!
//! # async fn example(key: libp2p::identity::Keypair, server: libp2p::Multiaddr) -> Result<(), Box<dyn std::error::Error>> {
//! let builder = Node::builder().network("my-app").bootstrap(kad_libp2p::peer(&server)?);
//! let (node, dht) = kad_libp2p::spawn(&key, builder).await?;
//!
//! // Make `dht` a field of the swarm's behaviour, and poll the swarm in another task.
//! node.put("city", "Paris").await?;
//! # Ok(())
//! # }
//! ```
//!
//! The guide is `docs/from-libp2p.md` in the source repository.
#![forbid(unsafe_code)]

mod address;
mod behaviour;
mod dialer;
mod handler;
mod identity;
mod new_listeners;
mod relay_dials;
mod route;

use kad_dht::{Builder, NetworkId, Node};
use kad_net::adapter::{Adapter, protocol_name};
use libp2p::StreamProtocol;
use libp2p::identity::Keypair;

pub use self::address::{InvalidAddress, addresses, contact, dial_opts, peer, peer_id};
pub use self::behaviour::Behaviour;
use self::dialer::SwarmDialer;
use self::identity::Identity;
pub use self::identity::{UnsupportedKey, node_id};

/// Why a node has not started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SpawnError {
    /// The swarm has a key that the node cannot use.
    #[error(transparent)]
    Key(#[from] UnsupportedKey),
    /// See [`Builder::spawn_with_adapter`]: the network needs a name, and its first node needs a kind.
    #[error(transparent)]
    Node(#[from] kad_dht::SpawnError),
}

/// Starts a node for the swarm with this key. Add the [`Behaviour`] to that swarm.
///
/// The node sends and receives only while the swarm is polled, so never await an operation in the swarm's
/// own loop. Its shutdown leaves the swarm and its connections open.
///
/// # Errors
/// [`SpawnError`].
///
/// # Panics
/// Outside of a tokio runtime.
pub async fn spawn(key: &Keypair, builder: Builder) -> Result<(Node, Behaviour), SpawnError> {
    let (adapter, behaviour) = adapter(key, builder.network_id())?;
    let node = builder
        .spawn_with_adapter(identity::node_keypair(key)?, adapter)
        .await?;
    Ok((node, behaviour))
}

/// The transport that [`spawn`] gives to its node.
///
/// # Errors
/// If the key is an RSA key.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn adapter(key: &Keypair, network: NetworkId) -> Result<(Adapter, Behaviour), UnsupportedKey> {
    let identity = Identity::new(key)?;
    let protocol = StreamProtocol::try_from_owned(protocol_name(network));
    let protocol = protocol.expect("the name begins with a slash");

    let (dialer, requests) = SwarmDialer::new();
    let adapter = Adapter::new(
        identity.node,
        &identity.peer.to_bytes(),
        network,
        dialer.clone(),
    );
    let behaviour = Behaviour::new(identity, protocol, adapter.acceptor(), dialer, requests);
    Ok((adapter, behaviour))
}
