//! Nodes that are dialled by key, on pipes. `tests/adapters` has them on iroh and libp2p.

use std::future::ready;
use std::net::SocketAddr;
use std::time::Duration;

use kad_core::protocol::Request;
use kad_net::adapter::Listening;
use kad_net::wire::{Codec, Scope};
use kad_node::net::{Transport as _, WireAddress as _};
use kad_node::peers::{Access, Applicant};
use kad_node::{Builder, Contact, ModePolicy, NetworkKind, Node, NodeAddress, Protocol, topic_key};
use kad_test_support::pipes::{Pipes, connect};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use crate::support::{eventually, keypair};

const RELAYED: Option<SocketAddr> = None;

fn public(number: u8) -> Option<SocketAddr> {
    Some(SocketAddr::from(([8, number, 8, 8], 4000)))
}

fn private(number: u8) -> Option<SocketAddr> {
    Some(SocketAddr::from(([10, 0, 0, number], 4000)))
}

fn named() -> Builder {
    Node::builder().network("test")
}

async fn start(pipes: &Pipes, number: u16, socket: Option<SocketAddr>, builder: Builder) -> Node {
    let adapter = pipes.open(keypair(number).node_id(), builder.network_id(), socket);
    builder
        .spawn_with_adapter(keypair(number), adapter)
        .await
        .unwrap()
}

async fn join(
    pipes: &Pipes,
    number: u16,
    socket: Option<SocketAddr>,
    builder: Builder,
    through: &Node,
) -> Node {
    let node = start(pipes, number, socket, builder.bootstrap(&through.contact())).await;
    node.joined().await.unwrap();
    node
}

async fn contacts(node: &Node) -> usize {
    node.peers().contacts().await.unwrap().len()
}

#[tokio::test]
async fn relayed_keys_share_one_quota_in_an_open_network() {
    let pipes = Pipes::default();
    let founder = named()
        .network_kind(NetworkKind::Open)
        .max_storage(1_000_000);
    let server = start(&pipes, 0, public(0), founder).await;

    let mut stored = 0;
    for number in 1..=60 {
        let stranger = join(&pipes, number, RELAYED, named(), &server).await;
        assert!(stranger.is_client());
        stored += usize::from(
            stranger
                .immutable()
                .put(format!("{number:20000}"))
                .await
                .is_ok(),
        );
    }
    assert!((1..25).contains(&stored), "{stored} values were stored");

    let client = join(
        &pipes,
        61,
        public(1),
        named().mode(ModePolicy::Client),
        &server,
    )
    .await;
    client.immutable().put(vec![0; 20_000]).await.unwrap();
}

#[tokio::test]
async fn a_relayed_key_gets_no_vote_in_an_open_network_whatever_socket_it_claims() {
    let pipes = Pipes::default();
    let server = start(
        &pipes,
        0,
        public(0),
        named().network_kind(NetworkKind::Open),
    )
    .await;
    let stranger = start(&pipes, 1, RELAYED, named().network_kind(NetworkKind::Open)).await;

    // A server would be pinged back.
    let claimant = pipes.open(keypair(2).node_id(), named().network_id(), RELAYED);
    let codec = Codec::new(server.rules().clone(), Scope::Any).with_external_address(public(2));
    let ping = codec
        .encode_request(server.now(), false, &Request::Ping)
        .unwrap();
    claimant.request(&server.contact(), ping).await.unwrap();
    assert_eq!(
        server
            .diagnostics()
            .stats()
            .await
            .unwrap()
            .core
            .requests_sent,
        0
    );

    // Another peer claims a socket for it.
    let locator = stranger.contact().address.locator().unwrap().clone();
    let claimed = Contact::new(stranger.id(), NodeAddress::located(locator, public(1)));
    assert!(server.ping(claimed).await.is_err());

    assert_eq!(contacts(&server).await, 0);
    assert_eq!(
        server.put("city", "Paris").await.unwrap().replicas.replicas,
        1
    );
}

#[tokio::test]
async fn a_trusted_network_admits_a_relayed_peer_only_by_its_secret_or_its_rule() {
    let by_name = |peer: Applicant| {
        let has_name = peer
            .locator
            .is_some_and(|locator| locator.name() == peer.id.to_bytes());
        ready(if has_name {
            Access::Full
        } else {
            Access::Refused
        })
    };
    for (builder, is_admitted) in [
        (named(), false),
        (
            named().secret("the secret of this test".parse().unwrap()),
            true,
        ),
        (named().admit_peers(by_name), true),
    ] {
        let builder = builder.network_kind(NetworkKind::Private);
        let pipes = Pipes::default();
        let server = start(&pipes, 0, private(1), builder.clone()).await;
        let neighbour = join(&pipes, 1, private(2), builder.clone(), &server).await;
        neighbour.put("city", "Paris").await.unwrap();

        let relayed = start(&pipes, 2, RELAYED, builder.bootstrap(&server.contact())).await;
        assert_eq!(relayed.joined().await.is_ok(), is_admitted);
        assert_eq!(relayed.get("city").await.is_ok(), is_admitted);
        let expected = 1 + usize::from(is_admitted);
        eventually("the server knows its peers", async || {
            contacts(&server).await == expected
        })
        .await;
    }
}

#[tokio::test]
async fn a_trusted_network_without_a_secret_serves_no_public_or_relayed_client() {
    let pipes = Pipes::default();
    let server = start(
        &pipes,
        0,
        private(1),
        named().network_kind(NetworkKind::Private),
    )
    .await;
    let codec = Codec::new(server.rules().clone(), Scope::Any);
    for (number, socket, is_served) in [
        (1, RELAYED, false),
        (2, public(1), false),
        (3, private(2), true),
    ] {
        let client = pipes.open(keypair(number).node_id(), named().network_id(), socket);
        let ping = codec
            .encode_request(server.now(), true, &Request::Ping)
            .unwrap();
        let answer = client.request(&server.contact(), ping).await.unwrap();
        let pong = codec.decode_response::<NodeAddress>(server.now(), answer.frame, &Request::Ping);
        assert_eq!(pong.is_ok(), is_served, "{socket:?}");
    }
}

#[tokio::test]
async fn a_relayed_client_is_called_at_the_address_that_it_announces() {
    let pipes = Pipes::default();
    let echo = Protocol::new("echo/1").unwrap();
    let builder = named().handler(echo.clone(), |call| ready(Some(call.payload)));
    let server = start(
        &pipes,
        0,
        public(0),
        builder.clone().network_kind(NetworkKind::Open),
    )
    .await;
    let provider = join(&pipes, 1, RELAYED, builder.clone(), &server).await;
    let reader = join(&pipes, 2, public(1), builder, &server).await;

    provider
        .providers()
        .announce(topic_key("echo"))
        .await
        .unwrap();
    let found = reader.providers().get(topic_key("echo")).await.unwrap();
    assert_eq!(reader.call(&found[0], &echo, "one").await.unwrap(), "one");
    assert_eq!(
        server.call(provider.id(), &echo, "two").await.unwrap(),
        "two"
    );
}

#[tokio::test]
async fn a_node_on_an_adapter_keeps_its_records_its_kind_and_its_contacts() {
    let pipes = Pipes::default();
    let directory = tempfile::tempdir().unwrap();
    let builder = named().secret("the secret of this test".parse().unwrap());
    let server = start(
        &pipes,
        0,
        RELAYED,
        builder.clone().network_kind(NetworkKind::Private),
    )
    .await;
    let builder = builder.data(directory.path());
    let node = join(&pipes, 1, RELAYED, builder.clone(), &server).await;
    eventually("both are servers", async || contacts(&server).await == 1).await;
    node.put("city", "Paris").await.unwrap();
    node.shutdown().await.unwrap();

    let node = start(&pipes, 1, RELAYED, builder).await;
    node.joined().await.unwrap();
    assert_eq!(node.diagnostics().network_kind(), NetworkKind::Private);
    assert_eq!(node.diagnostics().stats().await.unwrap().storage.records, 1);
}

#[tokio::test]
async fn a_server_that_falls_back_to_its_relay_counts_as_cut_off() {
    let pipes = Pipes::default();
    let mut nodes = vec![
        start(
            &pipes,
            0,
            public(0),
            named().network_kind(NetworkKind::Open),
        )
        .await,
    ];
    for number in 1..4 {
        nodes.push(join(&pipes, number.into(), public(number), named(), &nodes[0]).await);
    }
    for node in &nodes {
        eventually("all know each other", async || contacts(node).await == 3).await;
    }

    // Each end notices the new path at the next message that it receives.
    pipes.fall_back_to_relay(nodes[3].id());
    let stored = nodes[0].put("city", "Paris").wait_for_all().await.unwrap();
    assert_eq!(stored.replicas.replicas, 3);

    let records = async || {
        nodes[3]
            .diagnostics()
            .stats()
            .await
            .unwrap()
            .storage
            .records
    };
    let before = records().await;
    nodes[0].put("port", "Brest").wait_for_all().await.unwrap();
    assert_eq!(records().await, before);
    for _ in 0..3 {
        assert!(nodes[3].get("city").await.is_err());
        assert!(nodes[3].put("town", "Lyon").await.is_err());
    }
}

#[tokio::test]
async fn a_stranger_that_never_reads_does_not_shut_out_relayed_members() {
    let pipes = Pipes::default();
    let builder = named().secret("the secret of this test".parse().unwrap());
    let adapter = pipes.open(keypair(0).node_id(), builder.network_id(), public(0));
    let founder = builder.clone().network_kind(NetworkKind::Private);
    let server = founder
        .spawn_with_adapter(keypair(0), adapter.clone())
        .await
        .unwrap();
    let member = join(
        &pipes,
        1,
        RELAYED,
        builder.mode(ModePolicy::Client),
        &server,
    )
    .await;

    let codec = Codec::new(server.rules().clone(), Scope::Any);
    let ping = codec
        .encode_request(server.now(), true, &Request::Ping)
        .unwrap();
    let request = [
        &[1, 0, 0, 0, 0][..],
        &(ping.len() as u32).to_be_bytes(),
        &ping,
    ]
    .concat();
    let mut flood = Vec::new();
    for _ in 0..4 {
        let mut pipe = connect(&adapter.acceptor(), keypair(2).node_id(), RELAYED);
        pipe.write_all(&[0; 9]).await.unwrap();
        pipe.write_all(&request.repeat(20_000)).await.unwrap();
        flood.push(pipe);
    }

    assert!(adapter.stats().requests_refused > 0);
    member.put("city", "Paris").await.unwrap();
}

#[tokio::test]
async fn neither_a_joiner_nor_a_trusted_node_exchanges_calls_with_a_stranger() {
    let pipes = Pipes::default();
    let echo = Protocol::new("echo/1").unwrap();
    let builder = named().handler(echo.clone(), |call| ready(Some(call.payload)));
    let silent = pipes.open(keypair(0).node_id(), builder.network_id(), private(1));
    let joiner = start(&pipes, 1, private(2), builder.bootstrap(&silent.local())).await;
    for (number, socket) in [(2, RELAYED), (3, public(1))] {
        let stranger = start(
            &pipes,
            number,
            socket,
            named().network_kind(NetworkKind::Open),
        )
        .await;
        assert!(
            stranger
                .call(joiner.contact(), &echo, "hello")
                .await
                .is_err()
        );
    }

    let trusted = start(
        &pipes,
        4,
        private(3),
        named().network_kind(NetworkKind::Private),
    )
    .await;
    let outsider = pipes.open(keypair(5).node_id(), named().network_id(), public(2));
    let call = timeout(
        Duration::from_secs(10),
        trusted.call(outsider.local(), &echo, "confidential"),
    )
    .await;
    assert!(call.unwrap().is_err());
    assert!(
        timeout(Duration::from_millis(100), outsider.accept())
            .await
            .is_err()
    );
}

#[tokio::test]
async fn a_server_that_loses_its_relay_hands_its_records_over_at_its_shutdown() {
    let pipes = Pipes::default();
    let builder = named().secret("the secret of this test".parse().unwrap());
    let server = start(
        &pipes,
        0,
        RELAYED,
        builder.clone().network_kind(NetworkKind::Private),
    )
    .await;
    let adapter = pipes.open(keypair(1).node_id(), builder.network_id(), RELAYED);
    let node = builder
        .bootstrap(&server.contact())
        .spawn_with_adapter(keypair(1), adapter.clone())
        .await
        .unwrap();
    eventually("both are servers", async || contacts(&server).await == 1).await;
    node.put("city", "Paris").wait_for_all().await.unwrap();

    adapter.acceptor().set_listening(Listening::default());
    eventually("the node is a client", async || node.is_client()).await;
    assert!(node.shutdown().await.unwrap().handover.is_some());
}
