//! A network with a secret admits only the nodes that prove it, and can change it while it runs.

use std::future::ready;
use std::net::SocketAddr;

use kad_node::net::{Mdns, WireAddress as _};
use kad_node::peers::{Access, Applicant, Secret};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, NodeError, SpawnError, testing};

use super::quorums::start;
use crate::support::{MINUTE, has_contact, join, on_loopback, socket, value_of};

const OLD: &str = "the old secret of the shop";
const NEW: &str = "the new secret of the shop";

fn secret(lines: &[&str]) -> Secret {
    lines.join("\n").parse().unwrap()
}

fn cluster(lines: &[&str]) -> Builder {
    let builder = Node::builder().network_kind(NetworkKind::Cluster);
    builder.secret(secret(lines))
}

#[test]
fn a_node_without_the_secret_neither_reads_nor_writes() {
    testing::run(1, async |network| {
        let nodes = start(&network, 3, cluster(&[OLD])).await;
        nodes[0].put("key", "value").await.unwrap();

        let client = |builder: Builder| {
            let builder = builder.mode(ModePolicy::Client);
            builder.bootstrap(socket(&nodes[0]))
        };
        let strangers = [Node::builder(), Node::builder().secret(secret(&[NEW]))];
        for (number, stranger) in (1..).zip(strangers) {
            let address = ([31, number, 0, 1], 4000).into();
            let stranger = network.spawn_at(address, client(stranger)).await.unwrap();
            stranger.joined().await.unwrap_err();
            stranger.get("key").await.unwrap_err();
            stranger.put("key", "forged").await.unwrap_err();
        }

        let insider = client(Node::builder().secret(secret(&[OLD])));
        let insider = network.start(insider).await.unwrap();
        assert_eq!(value_of(&insider, "key").await.unwrap(), "value");
    });
}

#[test]
fn a_peer_has_to_prove_the_secret_and_to_pass_the_rule() {
    testing::run(2, async |network| {
        let rule = |peer: Applicant| {
            ready(match &peer.metadata[..] {
                b"staff" => Access::Full,
                _ => Access::Refused,
            })
        };
        let server = start(&network, 1, cluster(&[OLD]).admit_peers(rule)).await;

        let callers = [
            (OLD, "staff", true),
            (OLD, "guest", false),
            (NEW, "staff", false),
        ];
        for (number, (line, role, is_admitted)) in (1..).zip(callers) {
            let caller = cluster(&[line])
                .metadata(role)
                .bootstrap(socket(&server[0]));
            let address = ([31, number, 0, 1], 4000).into();
            let caller = network.spawn_at(address, caller).await.unwrap();
            assert_eq!(caller.joined().await.is_ok(), is_admitted, "{line}, {role}");
        }
    });
}

#[tokio::test]
async fn both_ends_check_the_secret_and_the_caller_learns_the_cause() {
    let with = |lines| on_loopback().secret(secret(lines));
    for callee in [on_loopback(), with(&[NEW])] {
        let callee = callee.spawn().await.unwrap();
        let caller = with(&[OLD]).bootstrap(socket(&callee));
        let caller = caller.spawn().await.unwrap();

        let error = caller.joined().await.unwrap_err().to_string();
        assert!(error.contains("do not have the same secret"), "{error}");
        assert!(!has_contact(&callee, caller.id()).await);
    }
}

#[tokio::test]
async fn the_secret_changes_in_two_steps_without_a_failed_operation() {
    let with = |lines| on_loopback().secret(secret(lines));
    let first = with(&[OLD]).spawn().await.unwrap();
    let second = join(with(&[OLD]), &first).await;
    let third = join(with(&[OLD]), &first).await;
    let forgotten = join(with(&[OLD]).mode(ModePolicy::Client), &first).await;
    let nodes = [first, second, third];

    let mut refused = 0;
    for lines in [&[NEW, OLD][..], &[NEW]] {
        for node in &nodes {
            refused += node.peers().change_secret(secret(lines)).await.unwrap();
            for writer in &nodes {
                let stored = writer.put("key", "value").wait_for_all().await.unwrap();
                assert_eq!(stored.replicas.replicas, 3);
            }
        }
    }

    assert!((1..=3).contains(&refused), "{refused}");
    forgotten.get("key").await.unwrap_err();
    let joiner = join(with(&[NEW]), &nodes[2]).await;
    assert_eq!(value_of(&joiner, "key").await.unwrap(), "value");
}

#[test]
fn a_node_that_was_down_during_a_change_returns_with_the_new_secret() {
    testing::run(3, async |network| {
        let nodes = start(&network, 3, cluster(&[OLD])).await;
        network.crash(&nodes[2]).await;
        for lines in [&[NEW, OLD][..], &[NEW]] {
            for node in &nodes[..2] {
                node.peers().change_secret(secret(lines)).await.unwrap();
            }
        }
        nodes[0].put("key", "value").await.unwrap();

        let renewed = |builder: Builder| builder.secret(secret(&[NEW]));
        let returned = network.restart_with(&nodes[2], renewed).await.unwrap();
        network.sleep(MINUTE).await;
        network.crash(&nodes[0]).await;
        assert_eq!(value_of(&returned, "key").await.unwrap(), "value");
        nodes[1].put("key", "new").await.unwrap();
    });
}

#[tokio::test]
async fn a_node_without_a_name_stays_on_loopback() {
    let node = Node::builder().spawn().await.unwrap();
    let local = node.local();
    let sockets = local.address.sockets();
    assert!(
        sockets.iter().all(|socket| socket.ip().is_loopback()),
        "{sockets:?}"
    );
    join(Node::builder(), &node).await;

    let at = |text: &str| text.parse::<SocketAddr>().unwrap();
    for builder in [
        Node::builder().listen(at("0.0.0.0:0")),
        Node::builder().bootstrap(at("10.0.0.1:4000")),
        on_loopback().external_address(at("192.0.2.7:4000")),
        Node::builder().mdns(Mdns::Always),
    ] {
        let refused = builder.spawn().await;
        assert!(
            matches!(refused, Err(SpawnError::NoNetworkName)),
            "{refused:?}"
        );
    }
}

#[test]
fn the_secret_is_not_shown_and_a_running_node_gets_no_first_secret() {
    let shown = format!("{:?}", cluster(&[OLD]));
    assert!(shown.contains("Secret { .. }"), "{shown}");

    testing::run(4, async |network| {
        let node = network.start(Node::builder()).await.unwrap();
        let changed = node.peers().change_secret(secret(&[NEW])).await;
        assert!(matches!(changed, Err(NodeError::NoSecret)), "{changed:?}");
    });
}
