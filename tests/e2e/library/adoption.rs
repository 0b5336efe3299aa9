//! A joiner adopts the kind of its network. The nodes use QUIC, because only then do they guess a kind.

use std::net::SocketAddr;

use kad_core::ErrorChain;
use kad_node::{Builder, ModePolicy, NetworkKind, Node, Retention};

use crate::support::machines::sizes;
use crate::support::{eventually, join, on_loopback, socket, value_of};

async fn found(kind: NetworkKind) -> Node {
    on_loopback().network_kind(kind).spawn().await.unwrap()
}

fn kind_of(node: &Node) -> NetworkKind {
    node.diagnostics().network_kind()
}

#[tokio::test]
async fn joiners_adopt_the_kind_of_the_founder_and_keep_it_after_a_restart() {
    for kind in [
        NetworkKind::Cluster,
        NetworkKind::Private,
        NetworkKind::Open,
    ] {
        let directory = tempfile::tempdir().unwrap();
        let founder = found(kind).await;
        let second = join(on_loopback().data(directory.path()), &founder).await;
        let third = join(on_loopback(), &second).await;
        assert_eq!([kind_of(&second), kind_of(&third)], [kind; 2]);
        third.put("key", "value").await.unwrap();
        assert_eq!(value_of(&founder, "key").await.unwrap(), "value");

        for node in [third, founder, second] {
            node.shutdown().await.unwrap();
        }
        let restarted = on_loopback().data(directory.path()).spawn().await.unwrap();
        assert_eq!(kind_of(&restarted), kind);
    }
}

#[tokio::test]
async fn a_client_writes_permanent_pairs_after_a_restart_without_its_bootstrap_node() {
    let first = found(NetworkKind::Cluster).await;
    let others = [
        join(on_loopback(), &first).await,
        join(on_loopback(), &first).await,
    ];
    eventually("three vote", async || sizes(&others[1]).await.0 == 3).await;

    for has_recorded_a_guess in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let builder = || {
            on_loopback()
                .mode(ModePolicy::Client)
                .data(directory.path())
        };
        let client = join(builder(), &first).await;
        client.put("key", "before").await.unwrap();
        client.shutdown().await.unwrap();
        if has_recorded_a_guess {
            let guess = r#"{"network_kind": "private", "free_bytes": null}"#;
            std::fs::write(directory.path().join("node.json"), guess).unwrap();
        }

        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let restarted = builder().bootstrap(silent.local_addr().unwrap());
        let client = restarted.spawn().await.unwrap();
        let stored = client.put("key", "after").await.unwrap();
        assert_eq!(stored.retention, Retention::Permanent);
        client.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_joiner_with_another_kind_stays_out_and_names_both_kinds() {
    use NetworkKind::{Cluster, Open, Private};
    for (network, own) in [(Cluster, Open), (Private, Cluster), (Open, Private)] {
        let founder = found(network).await;
        let directory = tempfile::tempdir().unwrap();
        let builder = on_loopback().network_kind(own).data(directory.path());
        let expected = format!("is '{own}', but the kind of its network is '{network}'");

        // A restart changes nothing.
        for _ in 0..2 {
            let joiner = builder.clone().bootstrap(socket(&founder));
            let joiner = joiner.spawn().await.unwrap();
            let errors = [
                ErrorChain(&joiner.joined().await.unwrap_err()).to_string(),
                ErrorChain(&joiner.put("key", "value").await.unwrap_err()).to_string(),
            ];
            assert!(
                errors.iter().all(|error| error.contains(&expected)),
                "{errors:?}"
            );
            joiner.shutdown().await.unwrap();
        }
        assert_eq!(value_of(&founder, "key").await, None);
    }
}

#[tokio::test]
async fn nodes_with_a_common_list_take_the_one_kind_that_was_given_or_else_their_guess() {
    for given in [None, Some(NetworkKind::Cluster)] {
        let addresses: [SocketAddr; 3] = [(); 3]
            .map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap())
            .map(|socket| socket.local_addr().unwrap());
        let mut nodes = Vec::new();
        for (address, kind) in addresses.into_iter().zip([None, given, None]) {
            let builder = Node::builder().listen(address);
            let builder = kind.into_iter().fold(builder, Builder::network_kind);
            let builder = addresses.into_iter().fold(builder, Builder::bootstrap);
            nodes.push(builder.spawn().await.unwrap());
        }

        let kind = given.unwrap_or(NetworkKind::Private);
        eventually("all have the kind, and write", async || {
            nodes.iter().all(|node| kind_of(node) == kind) && nodes[0].put("a", "b").await.is_ok()
        })
        .await;
        assert_eq!(value_of(&nodes[2], "a").await.unwrap(), "b");
    }
}
