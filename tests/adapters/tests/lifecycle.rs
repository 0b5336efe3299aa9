//! The start and the end of a node in an application.

use std::time::Duration;

use futures::StreamExt as _;
use iroh::protocol::Router;
use iroh_blobs::BlobsProtocol;
use iroh_blobs::store::mem::MemStore;
use kad_adapter_tests::on_iroh::Iroh;
use kad_adapter_tests::on_libp2p::{self, Libp2p, TCP};
use kad_adapter_tests::{Access, Stack as _, key, until};
use kad_node::{Builder, ErrorChain, NetworkKind, Node, SpawnError};
use libp2p::identity::Keypair;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::SwarmEvent;
use libp2p::{Multiaddr, identify};
use tokio::time::timeout;

fn founder() -> Builder {
    Node::builder()
        .network("test")
        .network_kind(NetworkKind::Open)
}

#[tokio::test]
async fn a_founder_has_to_name_its_network_and_its_kind() {
    let endpoint = Iroh::new().await.endpoint(key(0), Access::Direct, 0).await;
    let unnamed = kad_iroh::spawn(&endpoint, Node::builder().network_kind(NetworkKind::Open)).await;
    assert!(matches!(unnamed, Err(SpawnError::NoNetworkName)));
    let without_kind = kad_iroh::spawn(&endpoint, Node::builder().network("test")).await;
    assert!(matches!(without_kind, Err(SpawnError::FounderWithoutKind)));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_serves_its_other_protocols_after_the_node_has_stopped() {
    let iroh = Iroh::new().await;
    let endpoint = iroh.endpoint(key(0), Access::Direct, 0).await;
    let store = MemStore::new();
    let blob = store.add_slice(b"still here").await.unwrap();
    let (node, dht) = kad_iroh::spawn(&endpoint, founder()).await.unwrap();
    let router = Router::builder(endpoint.clone()).accept(dht.alpn(), dht);
    let _router = router
        .accept(iroh_blobs::ALPN, BlobsProtocol::new(&store, None))
        .spawn();
    node.shutdown().await.unwrap();

    let other = iroh.endpoint(key(1), Access::Direct, 0).await;
    let builder = Node::builder()
        .network("test")
        .bootstrap(kad_iroh::peer(&endpoint.addr()));
    let (joiner, _dht) = kad_iroh::spawn(&other, builder).await.unwrap();
    assert!(joiner.joined().await.is_err());

    let connection = other
        .connect(endpoint.addr(), iroh_blobs::ALPN)
        .await
        .unwrap();
    let copy = MemStore::new();
    copy.remote().fetch(connection, blob.hash).await.unwrap();
    assert_eq!(copy.get_bytes(blob.hash).await.unwrap(), "still here");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swarm_accepts_connections_after_the_node_has_stopped() {
    let key = Keypair::generate_ed25519();
    let (node, dht) = kad_libp2p::spawn(&key, founder()).await.unwrap();
    let mut swarm = on_libp2p::swarm(key, dht);
    let address = on_libp2p::listen(&mut swarm, TCP.parse().unwrap()).await;
    let _swarm = on_libp2p::poll(swarm);
    node.shutdown().await.unwrap();

    let key = Keypair::generate_ed25519();
    let identify = identify::Behaviour::new(identify::Config::new(String::new(), key.public()));
    let mut other = on_libp2p::swarm(key, identify);
    other.dial(address).unwrap();
    let connected =
        other.any(async |event| matches!(event, SwarmEvent::ConnectionEstablished { .. }));
    assert_eq!(timeout(Duration::from_secs(30), connected).await, Ok(true));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_network_is_told_the_cause() {
    let stack = Libp2p::new().await;
    let server = stack.start(key(0), Access::Direct, founder()).await;
    let builder = Node::builder()
        .network("other")
        .bootstrap(server.peer.clone());
    let joiner = stack.start(key(1), Access::Direct, builder).await;
    let error = ErrorChain(&joiner.node.joined().await.unwrap_err()).to_string();
    assert!(error.contains("check the name of the network"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_network_is_joined_by_a_dns_name_and_in_memory() {
    for (listen, name) in [(TCP, Some("localhost")), ("/memory/0", None)] {
        let start = async |builder: Builder| {
            let key = Keypair::generate_ed25519();
            let (node, dht) = kad_libp2p::spawn(&key, builder).await.unwrap();
            let mut swarm = on_libp2p::swarm(key, dht);
            let address = on_libp2p::listen(&mut swarm, listen.parse().unwrap()).await;
            (node, address, on_libp2p::poll(swarm))
        };
        let (server, mut address, _swarm) = start(founder()).await;
        if let Some(name) = name {
            address = Multiaddr::from_iter(
                [Protocol::Dns4(name.into())]
                    .into_iter()
                    .chain(address.iter().skip(1)),
            );
        }

        let builder = Node::builder()
            .network("test")
            .bootstrap(kad_libp2p::peer(&address).unwrap());
        let (joiner, _, _swarm) = start(builder).await;
        joiner.joined().await.unwrap();
        until("the joiner is a server", async || {
            server.peers().contacts().await.unwrap().len() == 1
        })
        .await;
        assert_eq!(
            joiner.put("city", "Paris").await.unwrap().replicas.replicas,
            2
        );
    }
}
