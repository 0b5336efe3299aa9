//! Nodes in client mode over QUIC, which are found by their peer records.

use std::net::SocketAddr;
use std::time::Duration;

use kad_net::WireAddress as _;
use kad_net::nat::candidates::CandidateKind;
use kad_node::{Mode, ModePolicy, Node, NodeLocation};

/// Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn node(choice: ModePolicy, first: Option<&Node>) -> Node {
    let mut builder = Node::builder()
        .listen(SocketAddr::from(([127, 0, 0, 1], 0)))
        .mode(choice);
    if let Some(first) = first {
        builder = builder.bootstrap(first.local().address.sockets()[0]);
    }
    let node = builder.spawn().await.unwrap();
    if first.is_some() {
        node.joined().await.unwrap();
    }
    node
}

/// Looks a node up until the result is as expected.
async fn wait_until_found(
    node: &Node,
    other: &Node,
    wanted: impl Fn(&NodeLocation) -> bool,
) -> NodeLocation {
    let polling = async {
        loop {
            let found = node.find_node(other.id()).await.unwrap();
            if let Some(found) = found.filter(&wanted) {
                return found;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, polling)
        .await
        .expect("the lookup should have the expected result")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_found_with_its_relays_and_a_server_directly() {
    let first = node(ModePolicy::Auto, None).await;
    let second = node(ModePolicy::Auto, Some(&first)).await;
    let third = node(ModePolicy::Server, Some(&first)).await;
    // In a private network every node is assumed to be reachable.
    assert_eq!(*second.diagnostics().mode().borrow(), Mode::Server);
    let found_server = wait_until_found(&third, &second, |found| found.contact.is_some()).await;
    assert_eq!(found_server.peer_record, None);

    let client = node(ModePolicy::Client, Some(&first)).await;
    assert!(client.is_client());
    let found = wait_until_found(&third, &client, |found| {
        found
            .peer_record
            .as_ref()
            .is_some_and(|peer_record| !peer_record.relays.is_empty())
    })
    .await;
    let peer_record = found.peer_record.unwrap();
    assert!(found.contact.is_none() && !peer_record.is_server);
    let own = client.local().address.to_string();
    let lan = peer_record
        .candidates
        .iter()
        .find(|candidate| candidate.kind == CandidateKind::Lan);
    assert!(
        peer_record
            .candidates
            .iter()
            .any(|candidate| candidate.address.to_string() == own),
        "{lan:?}"
    );
    let servers = [first.id(), second.id(), third.id()];
    assert!(
        peer_record
            .relays
            .iter()
            .all(|relay| servers.contains(&relay.id))
    );

    let other = client.clone();
    client.shutdown().await.unwrap();
    wait_until_found(&first, &other, |found| {
        found
            .peer_record
            .as_ref()
            .is_some_and(kad_net::peer_record::PeerRecord::is_unreachable)
    })
    .await;
}
