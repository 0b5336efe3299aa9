//! The adapter for libp2p beside the limits and the habits of libp2p's relays.

use futures::future::try_join_all;
use kad_adapter_tests::on_libp2p::{self, Libp2p, TCP};
use kad_adapter_tests::{Access, Stack as _, key, until};
use kad_node::{Builder, NetworkKind, Node, Protocol};
use libp2p::identity::Keypair;
use libp2p::swarm::NetworkBehaviour;
use libp2p::{Multiaddr, multiaddr, relay};
use tokio::task::JoinSet;

fn echo() -> Protocol {
    Protocol::new("example.org/echo/1").unwrap()
}

fn member() -> Builder {
    let builder = Node::builder()
        .network("test")
        .network_kind(NetworkKind::Private);
    let builder = builder.secret("the secret of this test".parse().unwrap());
    builder.handler(echo(), |call| async move { Some(call.payload) })
}

#[derive(NetworkBehaviour)]
struct RelayAndDht {
    relay: relay::Behaviour,
    dht: kad_libp2p::Behaviour,
}

/// A node that is also a relay with the default limits, over TCP and QUIC.
async fn relay_with_node() -> (Multiaddr, Node, JoinSet<()>) {
    let key = Keypair::generate_ed25519();
    let (node, dht) = kad_libp2p::spawn(&key, member()).await.unwrap();
    let relay = relay::Behaviour::new(key.public().to_peer_id(), relay::Config::default());
    let mut swarm = on_libp2p::swarm(key, RelayAndDht { relay, dht });
    let quic = on_libp2p::listen(&mut swarm, "/ip4/127.0.0.1/udp/0/quic-v1".parse().unwrap()).await;
    let tcp = on_libp2p::listen(&mut swarm, TCP.parse().unwrap()).await;
    swarm.add_external_address(quic);
    swarm.add_external_address(tcp.clone());
    (tcp, node, on_libp2p::poll(swarm))
}

/// Panics if the listener closes.
async fn behind(relay: &Multiaddr, builder: Builder) -> (Node, JoinSet<()>) {
    let key = Keypair::generate_ed25519();
    let (node, dht) = kad_libp2p::spawn(&key, builder).await.unwrap();
    // The dial of the bootstrap node is then waiting for the swarm.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    let mut swarm = on_libp2p::swarm(key, dht);
    on_libp2p::listen(
        &mut swarm,
        relay.clone().with(multiaddr::Protocol::P2pCircuit),
    )
    .await;
    (node, on_libp2p::poll(swarm))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_application_keeps_its_listener_at_a_relay_that_is_the_bootstrap_node() {
    for _ in 0..10 {
        let (relay, _node, _swarm) = relay_with_node().await;
        let (node, _swarm) = behind(
            &relay,
            member().bootstrap(kad_libp2p::peer(&relay).unwrap()),
        )
        .await;
        node.joined().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_with_two_addresses_carries_one_circuit_to_each_peer() {
    let (relay, _node, _swarm) = relay_with_node().await;
    let (caller, _swarm) = behind(&relay, member()).await;
    let mut callees = Vec::new();
    for _ in 0..4 {
        let (callee, swarm) = behind(&relay, member()).await;
        until("both addresses are known", async || {
            kad_libp2p::addresses(&callee.contact().address).len() == 2
        })
        .await;
        caller
            .call(callee.contact(), &echo(), "hello")
            .await
            .unwrap();
        callees.push((callee, swarm));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_circuits_are_opened_concurrently() {
    let stack = Libp2p::new().await;
    let mut all = Vec::new();
    for number in 0..=20 {
        all.push(stack.start(key(number), Access::Relayed, member()).await);
    }

    let echo = echo();
    let calls = all[1..]
        .iter()
        .map(|callee| all[0].node.call(callee.node.contact(), &echo, "hello"));
    try_join_all(calls).await.unwrap();
}
