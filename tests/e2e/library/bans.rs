//! Bans of ids and subnets.

use std::net::IpAddr;
use std::time::Duration;

use kad_net::quic;
use kad_node::local_store::DenyList;
use kad_node::net::{ConnectError, ConnectionError, WireAddress as _};
use kad_node::peers::{BanTarget, Subnet};
use kad_node::{CallError, ModePolicy, Node, NodeError, Protocol, QueryError, testing};
use tokio::time::timeout;

use super::permanence::cluster;
use super::quorums::start;
use crate::support::{
    HOUR, MINUTE, eventually_within, has_contact, join, keypair, on_loopback, replicas, socket,
    with_k,
};

#[test]
fn repair_replaces_the_replicas_of_a_banned_peer_which_returns_when_the_ban_ends() {
    testing::run(1, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        let mut nodes = network.start_many(12, with_k(4)).await.unwrap();
        network.sleep(5 * MINUTE).await;
        let stored = nodes[0]
            .immutable()
            .put("value")
            .wait_for_all()
            .await
            .unwrap();
        let holder = nodes
            .iter()
            .position(|node| node.id() == stored.holders[0].id);
        let banned = nodes.remove(holder.unwrap());
        assert_eq!(replicas(&nodes, stored.key).await, 3);

        for (number, node) in nodes.iter().enumerate() {
            let subnet = Subnet::new(socket(&banned).ip(), 24).unwrap();
            let targets: [BanTarget; 2] = [banned.id().into(), subnet.into()];
            let ban = node.peers().ban(targets[number % 2], HOUR).await.unwrap();
            assert_eq!(node.peers().bans(), [ban]);
            assert!(!has_contact(node, banned.id()).await);
            assert!(banned.ping(node.local().clone()).await.is_err());
        }
        network.sleep(MINUTE).await;
        assert!(replicas(&nodes, stored.key).await >= 4);
        let next = nodes[0]
            .immutable()
            .put("next")
            .wait_for_all()
            .await
            .unwrap();
        assert!(replicas(&nodes, next.key).await >= 4);

        eventually_within(3 * HOUR, "the peer returns", async || {
            let closest = nodes[0].closest(banned.id().to_key()).await.unwrap();
            closest.contacts[0].id == banned.id()
        })
        .await;
        assert_eq!(nodes[0].peers().bans(), []);
    });
}

#[test]
fn a_machine_that_bans_its_cluster_is_not_a_quorum_until_it_is_recovered() {
    testing::run(1, async |network| {
        let nodes = start(&network, 3, cluster()).await;
        for peer in &nodes[1..] {
            nodes[0].peers().ban(peer.id(), HOUR).await.unwrap();
        }
        nodes[1].put("city", "Paris").await.unwrap();

        let node = &nodes[0];
        network.sleep(MINUTE).await;
        node.get("city").await.unwrap_err();
        node.put("city", "Rome").await.unwrap_err();

        node.cluster().forget(nodes[1].id()).await.unwrap_err();
        node.cluster().recover().await.unwrap();
        node.put("city", "Rome").await.unwrap();
    });
}

#[test]
fn a_ban_outlasts_a_crash_until_it_is_lifted() {
    testing::run(2, async |network| {
        let nodes = network.start_many(3, Node::builder()).await.unwrap();
        let ban = nodes[1].peers().ban(nodes[2].id(), HOUR).await.unwrap();
        network.sleep(MINUTE).await;
        network.crash(&nodes[1]).await;
        let node = network.restart(&nodes[1]).await.unwrap();
        assert_eq!(node.peers().bans(), [ban]);
        let pinged = nodes[2].ping(node.local().clone()).await;
        assert!(
            matches!(pinged, Err(NodeError::Query(QueryError::NotAdmitted))),
            "{pinged:?}"
        );

        let chat = Protocol::new("chat/1").unwrap();
        let called = node.call(nodes[2].id(), &chat, "").await;
        assert!(matches!(called, Err(CallError::Excluded)), "{called:?}");

        assert!(node.peers().unban(nodes[2].id()).await.unwrap());
        assert!(!node.peers().unban(nodes[2].id()).await.unwrap());
        nodes[2].ping(node.local().clone()).await.unwrap();
    });
}

#[test]
fn a_node_on_the_deny_list_of_all_others_gets_no_replicas() {
    testing::run(3, async |network| {
        let mut nodes = network.start_many(5, Node::builder()).await.unwrap();
        let denied = [nodes.pop().unwrap()];
        let list: DenyList = format!("node {}", denied[0].id()).parse().unwrap();
        for node in &nodes {
            node.local_store()
                .set_deny_list(list.clone())
                .await
                .unwrap();
            assert!(!node.peers().unban(denied[0].id()).await.unwrap());
        }
        let stored = nodes[0]
            .immutable()
            .put("value")
            .wait_for_all()
            .await
            .unwrap();
        network.sleep(3 * HOUR).await;
        assert_eq!(replicas(&nodes, stored.key).await, 4);
        assert_eq!(replicas(&denied, stored.key).await, 0);

        nodes[0]
            .local_store()
            .set_deny_list(DenyList::default())
            .await
            .unwrap();
        denied[0].ping(nodes[0].local().clone()).await.unwrap();
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ban_closes_connections_over_quic() {
    let protocol = Protocol::new("chat/1").unwrap();
    for is_by_id in [true, false] {
        let server = on_loopback().spawn().await.unwrap();
        let listener = server.listen(protocol.clone()).unwrap();
        let peer = join(on_loopback(), &server).await;
        let connection = peer.connect(server.id(), protocol.clone()).await.unwrap();
        let accepted = listener.accept().await.unwrap();

        let target: BanTarget = if is_by_id {
            peer.id().into()
        } else {
            IpAddr::from([127, 0, 0, 1]).into()
        };
        server.peers().ban(target, HOUR).await.unwrap();
        for end in [accepted, connection] {
            assert_eq!(
                timeout(MINUTE, end.closed()).await,
                Ok(ConnectionError::NotAdmitted)
            );
        }
        assert!(peer.ping(server.local().clone()).await.is_err());
        let error = peer.connect(server.local(), protocol.clone()).await;
        assert!(
            matches!(
                error,
                Err(ConnectError::Transport(quic::ConnectError::NotAdmitted))
            ),
            "{error:?}"
        );
        let error = server.connect(peer.local(), protocol.clone()).await;
        assert!(
            matches!(
                error,
                Err(ConnectError::Transport(quic::ConnectError::Excluded))
            ),
            "{error:?}"
        );
        let called = server.call(peer.local(), &protocol, "").await;
        assert!(matches!(called, Err(CallError::Excluded)), "{called:?}");

        server.peers().unban(target).await.unwrap();
        // The peer keeps trying to join, and may not know yet that its last connection was refused.
        let mut pinged = peer.ping(server.local().clone()).await;
        if matches!(pinged, Err(NodeError::Query(QueryError::NotAdmitted))) {
            pinged = peer.ping(server.local().clone()).await;
        }
        pinged.unwrap();
        peer.connect(server.local(), protocol.clone())
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_banned_node_that_joins_learns_that_it_is_not_admitted() {
    let server = on_loopback().spawn().await.unwrap();
    server
        .peers()
        .ban(keypair(1).node_id(), HOUR)
        .await
        .unwrap();
    let banned = on_loopback()
        .keypair(keypair(1))
        .bootstrap(server.local().address.sockets()[0]);
    let banned = banned.spawn().await.unwrap();
    let error = banned.joined().await.unwrap_err().to_string();
    // The refusal arrives during the handshake, or after it.
    assert!(error.contains("admit"), "{error}");
}

#[test]
fn a_waiting_watch_of_a_banned_peer_gets_no_further_value() {
    testing::run(4, async |network| {
        let server = network.start(Node::builder()).await.unwrap();
        let client = Node::builder().mode(ModePolicy::Client);
        let client = network.start(client).await.unwrap();
        server.put("key", "before").await.unwrap();
        let mut changes = client.watch("key").unwrap();
        assert!(changes.next().await.is_some());
        assert!(
            timeout(Duration::from_secs(5), changes.next())
                .await
                .is_err()
        );

        server.peers().ban(client.id(), HOUR).await.unwrap();
        server.put("key", "after").await.unwrap();
        let next = timeout(MINUTE, changes.next()).await;
        assert!(!matches!(next, Ok(Some(Ok(_)))), "{next:?}");
    });
}
