//! Both adapters pass the conformance suite of transports, directly and through a relay.

use std::collections::HashMap;
use std::sync::Mutex;

use iroh::protocol::Router;
use kad_adapter_tests::on_iroh::Iroh;
use kad_adapter_tests::on_libp2p::{self, Libp2p, TCP};
use kad_adapter_tests::{Access, Stack};
use kad_node::kad_net::Transport as _;
use kad_node::kad_net::adapter::Adapter;
use kad_node::kad_net::conformance::{self, Factory};
use kad_node::{Keypair, Node, NodeAddress, NodeId};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};
use tokio::task::JoinSet;

/// The tasks of a stack release its UDP port a little after its end.
async fn wait_for_port(port: u16) {
    while std::net::UdpSocket::bind(("127.0.0.1", port)).is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

struct Endpoints {
    iroh: Iroh,
    access: Access,
    routers: Mutex<HashMap<NodeId, Router>>,
}

impl Endpoints {
    async fn open_at(&self, keypair: &Keypair, port: u16) -> Adapter {
        let endpoint = self
            .iroh
            .endpoint(*keypair.secret(), self.access, port)
            .await;
        let (adapter, dht) = kad_iroh::adapter(&endpoint, Node::builder().network_id());
        let router = Router::builder(endpoint).accept(dht.alpn(), dht).spawn();
        self.routers
            .lock()
            .unwrap()
            .insert(keypair.node_id(), router);
        adapter
    }
}

impl Factory for Endpoints {
    type Transport = Adapter;

    async fn open(&self, keypair: Keypair) -> Adapter {
        self.open_at(&keypair, 0).await
    }

    async fn unused_address(&self) -> NodeAddress {
        let endpoint = self.iroh.endpoint([9; 32], self.access, 0).await;
        let address = kad_iroh::contact(&endpoint.addr()).address;
        endpoint.close().await;
        address
    }

    async fn restart(&self, node: Adapter, keypair: Keypair) -> Adapter {
        let port = node
            .local()
            .address
            .ip_sockets()
            .first()
            .map_or(0, |socket| socket.port());
        let router = self
            .routers
            .lock()
            .unwrap()
            .remove(&keypair.node_id())
            .unwrap();
        router.shutdown().await.unwrap();
        node.close().await;
        drop((node, router));
        wait_for_port(port).await;
        self.open_at(&keypair, port).await
    }
}

async fn check_iroh(access: Access) {
    kad_adapter_tests::log();
    let endpoints = Endpoints {
        iroh: Iroh::new().await,
        access,
        routers: Mutex::default(),
    };
    conformance::run(&endpoints).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn iroh_conforms() {
    check_iroh(Access::Direct).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn iroh_conforms_through_a_relay() {
    check_iroh(Access::Relayed).await;
}

struct Swarms {
    listen: Multiaddr,
    running: Mutex<HashMap<NodeId, (Multiaddr, JoinSet<()>)>>,
}

impl Swarms {
    async fn open_at(&self, keypair: &Keypair, address: Multiaddr) -> Adapter {
        let key = libp2p::identity::Keypair::ed25519_from_bytes(*keypair.secret()).unwrap();
        let (adapter, dht) = kad_libp2p::adapter(&key, Node::builder().network_id()).unwrap();
        let mut swarm = on_libp2p::swarm(key, dht);
        let mut address = on_libp2p::listen(&mut swarm, address).await;
        address.pop();
        self.running
            .lock()
            .unwrap()
            .insert(keypair.node_id(), (address, on_libp2p::poll(swarm)));
        adapter
    }
}

impl Factory for Swarms {
    type Transport = Adapter;

    async fn open(&self, keypair: Keypair) -> Adapter {
        self.open_at(&keypair, self.listen.clone()).await
    }

    async fn unused_address(&self) -> NodeAddress {
        let address = self.listen.clone().with(Protocol::P2p(PeerId::random()));
        kad_libp2p::peer(&address).unwrap().host.parse().unwrap()
    }

    async fn restart(&self, node: Adapter, keypair: Keypair) -> Adapter {
        let (address, mut swarm) = self
            .running
            .lock()
            .unwrap()
            .remove(&keypair.node_id())
            .unwrap();
        swarm.shutdown().await;
        drop(node);
        if let Some(Protocol::Udp(port)) = address.iter().nth(1) {
            wait_for_port(port).await;
        }
        self.open_at(&keypair, address).await
    }
}

async fn check_libp2p(listen: Multiaddr) {
    kad_adapter_tests::log();
    conformance::run(&Swarms {
        listen,
        running: Mutex::default(),
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn libp2p_conforms_over_tcp() {
    check_libp2p(TCP.parse().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn libp2p_conforms_over_quic() {
    check_libp2p("/ip4/127.0.0.1/udp/0/quic-v1".parse().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn libp2p_conforms_through_a_relay() {
    let relay = Libp2p::new().await;
    check_libp2p(relay.circuit.clone()).await;
}
