//! Applications on libp2p.

use std::time::Duration;

use futures::StreamExt as _;
use kad_node::Builder;
use libp2p::core::Transport as _;
use libp2p::core::transport::MemoryTransport;
use libp2p::core::upgrade::Version;
use libp2p::identity::{Keypair, secp256k1};
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::{Multiaddr, Swarm, SwarmBuilder, noise, relay, tcp, yamux};
use tokio::task::JoinSet;

use crate::{Access, Application, Stack};

/// A free TCP port of loopback.
pub const TCP: &str = "/ip4/127.0.0.1/tcp/0";

/// A circuit relay with limits for a network in which many peers are relayed.
pub struct Libp2p {
    /// The address at which peers listen through the relay.
    pub circuit: Multiaddr,
    _relay: JoinSet<()>,
}

pub use self::app::{App, AppEvent};

#[expect(missing_docs, reason = "the derived events have none")]
mod app {
    use super::{NetworkBehaviour, relay};

    /// The behaviour of an application.
    #[derive(NetworkBehaviour)]
    pub struct App<B: NetworkBehaviour> {
        pub relay: relay::client::Behaviour,
        pub inner: B,
    }
}

/// A swarm with TCP, QUIC, circuits and the memory transport.
pub fn swarm<B: NetworkBehaviour>(key: Keypair, inner: B) -> Swarm<App<B>> {
    let memory = |key: &Keypair| {
        let upgrading = MemoryTransport::default().upgrade(Version::V1);
        upgrading
            .authenticate(noise::Config::new(key).unwrap())
            .multiplex(yamux::Config::default())
    };
    SwarmBuilder::with_existing_identity(key)
        .with_tokio()
        .with_tcp(
            tcp::Config::default(),
            noise::Config::new,
            yamux::Config::default,
        )
        .unwrap()
        .with_quic()
        .with_other_transport(memory)
        .unwrap()
        .with_relay_client(noise::Config::new, yamux::Config::default)
        .unwrap()
        .with_behaviour(|_, relay| App { relay, inner })
        .unwrap()
        .build()
}

/// Listens at an address, and returns it with its port and the id of the swarm.
pub async fn listen<B: NetworkBehaviour>(swarm: &mut Swarm<B>, address: Multiaddr) -> Multiaddr {
    swarm.listen_on(address).unwrap();
    loop {
        match swarm.select_next_some().await {
            SwarmEvent::NewListenAddr { address, .. } => {
                return address.with_p2p(*swarm.local_peer_id()).unwrap();
            }
            SwarmEvent::ListenerClosed { reason, .. } => {
                panic!("the swarm does not listen: {reason:?}")
            }
            _ => {}
        }
    }
}

/// Polls a swarm until the result is dropped.
pub fn poll<B: NetworkBehaviour + Send>(mut swarm: Swarm<B>) -> JoinSet<()> {
    JoinSet::from_iter([async move { while swarm.next().await.is_some() {} }])
}

/// The swarm key for a secret: secp256k1 for every fourth number of [`key`](crate::key), and else Ed25519.
#[must_use]
pub fn keypair(secret: [u8; 32]) -> Keypair {
    if secret[7] % 4 == 3 {
        secp256k1::Keypair::from(secp256k1::SecretKey::try_from_bytes(secret).unwrap()).into()
    } else {
        Keypair::ed25519_from_bytes(secret).unwrap()
    }
}

impl Stack for Libp2p {
    async fn new() -> Self {
        let config = relay::Config {
            max_reservations: 4096,
            reservation_rate_limiters: Vec::new(),
            max_circuits: 4096,
            max_circuits_per_peer: 2048,
            max_circuit_duration: Duration::from_secs(3600),
            max_circuit_bytes: 0,
            circuit_src_rate_limiters: Vec::new(),
            ..relay::Config::default()
        };
        let key = Keypair::generate_ed25519();
        let relay = relay::Behaviour::new(key.public().to_peer_id(), config);
        let mut swarm = swarm(key, relay);
        let address = listen(&mut swarm, TCP.parse().unwrap()).await;
        swarm.add_external_address(address.clone());
        Self {
            circuit: address.with(Protocol::P2pCircuit),
            _relay: poll(swarm),
        }
    }

    async fn start(&self, key: [u8; 32], access: Access, builder: Builder) -> Application {
        let key = keypair(key);
        let relayed = self
            .circuit
            .clone()
            .with(Protocol::P2p(key.public().to_peer_id()));
        let (node, dht) = kad_libp2p::spawn(&key, builder).await.unwrap();
        let mut swarm = swarm(key, dht);

        let mut address = relayed.clone();
        if access != Access::Relayed {
            address = listen(&mut swarm, TCP.parse().unwrap()).await;
        }
        if access != Access::Direct {
            listen(&mut swarm, self.circuit.clone()).await;
        }
        Application {
            node,
            peer: kad_libp2p::peer(&address).unwrap(),
            relayed_peer: kad_libp2p::peer(&relayed).unwrap(),
            _stack: Box::new(poll(swarm)),
        }
    }
}
