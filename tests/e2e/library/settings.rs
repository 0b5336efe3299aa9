//! The mode and the metadata of a running node.

use std::future::ready;

use kad_node::peers::{Access, Applicant, MAX_METADATA};
use kad_node::{ModePolicy, Node, NodeError, testing};
use tokio::time::sleep;

use crate::support::{MINUTE, eventually, has_contact, on_loopback};

#[test]
fn a_server_becomes_a_client_and_a_server_again_without_a_loss() {
    testing::run(1, async |network| {
        let nodes = network.start_many(4, Node::builder()).await.unwrap();
        nodes[0].put("before", "1").await.unwrap();

        nodes[3].set_mode(ModePolicy::Client).await.unwrap();
        assert!(nodes[3].is_client());
        sleep(MINUTE).await;
        assert!(!has_contact(&nodes[0], nodes[3].id()).await);
        nodes[3].put("meanwhile", "2").await.unwrap();

        nodes[3].set_mode(ModePolicy::Auto).await.unwrap();
        sleep(MINUTE).await;
        assert!(has_contact(&nodes[0], nodes[3].id()).await);
        for key in ["before", "meanwhile"] {
            assert!(nodes[3].get(key).await.unwrap().is_some());
        }
        assert_eq!(
            nodes[0]
                .put("after", "3")
                .wait_for_all()
                .await
                .unwrap()
                .replicas
                .replicas,
            4
        );
    });
}

#[test]
fn a_former_server_hands_its_records_over_at_its_shutdown() {
    testing::run(1, async |network| {
        let first = network
            .start(Node::builder().temporary(true))
            .await
            .unwrap();
        first.immutable().put("only here").await.unwrap();
        let second = network.start(Node::builder()).await.unwrap();

        first.set_mode(ModePolicy::Client).await.unwrap();
        assert!(first.shutdown().await.unwrap().handover.is_some());
        assert_eq!(
            second.diagnostics().stats().await.unwrap().storage.records,
            1
        );
    });
}

#[tokio::test]
async fn the_quic_transport_follows_the_mode_and_presents_new_metadata() {
    let server = on_loopback().metadata("").spawn().await.unwrap();
    let builder = on_loopback()
        .mode(ModePolicy::Client)
        .bootstrap(server.local());
    let node = builder.spawn().await.unwrap();
    node.joined().await.unwrap();

    node.set_mode(ModePolicy::Auto).await.unwrap();
    eventually("the node is a server", async || {
        has_contact(&server, node.id()).await
    })
    .await;
    server.set_metadata("v2").await.unwrap();
    assert_eq!(node.peers().metadata(server.id()).unwrap(), "v2");
}

#[test]
fn peers_judge_new_metadata_also_after_a_partition() {
    testing::run(1, async |network| {
        let rule = |peer: Applicant| {
            ready(if peer.metadata == "bad" {
                Access::Refused
            } else {
                Access::Full
            })
        };
        let nodes = network
            .start_many(4, Node::builder().metadata("v1").admit_peers(rule))
            .await
            .unwrap();
        let seen_by = |index: usize| nodes[index].peers().metadata(nodes[0].id());

        let too_long = nodes[0].set_metadata(vec![0; MAX_METADATA + 1]).await;
        assert!(matches!(too_long, Err(NodeError::Metadata(_))));

        network.partition(&nodes[3..]);
        nodes[0].set_metadata("v2").await.unwrap();
        assert_eq!(
            [1, 2, 3].map(|index| seen_by(index).unwrap()),
            ["v2", "v2", "v1"]
        );

        network.heal();
        nodes[0].ping(nodes[3].local().clone()).await.unwrap();
        assert_eq!(seen_by(3).unwrap(), "v2");

        nodes[0].set_metadata("bad").await.unwrap();
        sleep(MINUTE).await;
        assert!(!has_contact(&nodes[1], nodes[0].id()).await);
    });
}
