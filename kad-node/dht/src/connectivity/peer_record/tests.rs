use std::net::SocketAddr;
use std::sync::Arc;

use kad_core::UnixTime;
use kad_net::memory::{Conditions, Network};
use kad_net::nat::candidates::Candidate;
use kad_net::nat::observation::NatMapping;
use kad_net::nat::reachability::ProbeProgress;

use super::*;
use crate::connectivity::mode::{Mode, ModePolicy};
use crate::local_store::DenyList;
use crate::transport::DynTransport;
use crate::{Builder, Node, NodeLocation};

/// Timeout, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, n], 4000))
}

fn keypair(n: u8) -> Keypair {
    Keypair::from_secret(&[n; 32])
}

/// Starts the nth node of a network, which joins through the first.
async fn node(network: &Network, n: u8, builder: Builder) -> Node {
    started(network, n, builder, None).await
}

/// Starts a node whose transport detects its reachability.
async fn started(
    network: &Network,
    n: u8,
    builder: Builder,
    reachability: Option<watch::Receiver<Reachability>>,
) -> Node {
    let transport = network.join(keypair(n).node_id(), address(n));
    let builder = match n {
        1 => builder,
        _ => builder.bootstrap(address(1)),
    };
    let node = builder.spawn_on(
        keypair(n),
        DynTransport::new(Arc::new(transport)),
        reachability,
        Vec::new(),
    );
    let node = node.await.unwrap();
    if n > 1 {
        node.joined().await.unwrap();
    }
    node
}

async fn network(seed: u64) -> (Network, Vec<Node>) {
    let network = Network::new(seed, Conditions::default());
    let mut nodes = Vec::new();
    for n in 1..=4 {
        nodes.push(node(&network, n, Node::builder()).await);
    }
    (network, nodes)
}

/// The state of a node behind a NAT, with one relay.
fn relayed(relay: u8) -> Reachability {
    let observed = Candidate {
        address: address(200),
        kind: CandidateKind::Observed,
    };
    Reachability {
        mode: Mode::Client,
        probe_progress: ProbeProgress::NoHelpers,
        peer_record: PeerRecord {
            candidates: vec![observed],
            mapping: NatMapping::EndpointDependent,
            relays: vec![kad_core::Contact::new(
                keypair(relay).node_id(),
                address(relay).into(),
            )],
            is_server: false,
        },
    }
}

fn publisher(node: &Node, reachability: watch::Receiver<Reachability>) -> PeerRecordPublisher {
    let (engine, join) = node.for_tasks();
    PeerRecordPublisher {
        keypair: node.keypair().clone(),
        rules: node.rules().clone(),
        environment: node.inner.environment.clone(),
        reachability,
        join,
        engine,
        min_interval: Duration::from_millis(20),
    }
}

/// Looks a node up until the result is as expected.
async fn wait_until_found(
    node: &Node,
    id: kad_core::NodeId,
    wanted: impl Fn(Option<&NodeLocation>) -> bool,
) {
    let polling = async {
        while !wanted(node.find_node(id).await.unwrap().as_ref()) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling)
        .await
        .expect("the lookup should have the expected result");
}

fn peer_record_is<'a>(
    peer_record: &'a PeerRecord<NodeAddress>,
) -> impl Fn(Option<&NodeLocation>) -> bool + 'a {
    move |found| found.is_some_and(|found| found.peer_record.as_ref() == Some(peer_record))
}

#[tokio::test]
async fn a_client_is_found_by_its_peer_record_until_it_shuts_down() {
    let (network, nodes) = network(1).await;
    let (_sender, reachability) = watch::channel(relayed(2));
    let client = started(
        &network,
        9,
        Node::builder().mode(ModePolicy::Client),
        Some(reachability),
    )
    .await;
    let peer_record = relayed(2).peer_record;
    for node in &nodes {
        wait_until_found(node, client.id(), peer_record_is(&peer_record)).await;
        let found = node.find_node(client.id()).await.unwrap().unwrap();
        assert_eq!(found.contact, None, "a client is in no routing table");
        let left = found.expires.unwrap().secs_since(UnixTime::system());
        assert!(left <= TTL.as_secs() && left > TTL.as_secs() - 120);
    }
    // A shutdown withdraws the record.
    client.shutdown().await.unwrap();
    let stopped = |found: Option<&NodeLocation>| {
        found.is_some_and(|found| {
            found
                .peer_record
                .as_ref()
                .is_some_and(PeerRecord::is_unreachable)
        })
    };
    for node in &nodes {
        wait_until_found(node, keypair(9).node_id(), stopped).await;
    }
}

#[tokio::test]
async fn a_node_without_a_peer_record_is_not_found() {
    let (network, nodes) = network(2).await;
    let (_sender, reachability) = watch::channel(relayed(2));
    let without_record = Node::builder().mode(ModePolicy::Client).peer_record(false);
    let client = started(&network, 9, without_record, Some(reachability)).await;
    // When the record of a node that was started later is found, the first one has had enough time.
    let (_sender, reachability) = watch::channel(relayed(3));
    let other = started(
        &network,
        10,
        Node::builder().mode(ModePolicy::Client),
        Some(reachability),
    )
    .await;
    wait_until_found(
        &nodes[0],
        other.id(),
        peer_record_is(&relayed(3).peer_record),
    )
    .await;
    assert_eq!(nodes[1].find_node(client.id()).await.unwrap(), None);
}

#[tokio::test]
async fn changed_addresses_are_published() {
    let (network, nodes) = network(3).await;
    let client = node(&network, 9, Node::builder().mode(ModePolicy::Client)).await;
    let (sender, reachability) = watch::channel(relayed(2));
    let handle = publisher(&client, reachability).start(&Tasks::default());
    wait_until_found(
        &nodes[0],
        client.id(),
        peer_record_is(&relayed(2).peer_record),
    )
    .await;
    for relay in [3, 4, 2, 3] {
        sender.send_replace(relayed(relay));
        wait_until_found(
            &nodes[1],
            client.id(),
            peer_record_is(&relayed(relay).peer_record),
        )
        .await;
    }
    // Withdrawal publishes an empty record.
    handle.withdraw().await;
    wait_until_found(
        &nodes[2],
        client.id(),
        peer_record_is(&PeerRecord::default()),
    )
    .await;
}

#[tokio::test]
async fn a_node_that_loses_its_addresses_does_not_withdraw_its_record() {
    let unproven = Reachability {
        mode: Mode::Server,
        probe_progress: ProbeProgress::NoHelpers,
        peer_record: PeerRecord {
            candidates: vec![Candidate {
                address: address(200),
                kind: CandidateKind::Observed,
            }],
            is_server: true,
            ..PeerRecord::default()
        },
    };
    let nothing = Reachability {
        mode: Mode::Client,
        probe_progress: ProbeProgress::NoHelpers,
        peer_record: PeerRecord::default(),
    };
    let (network, nodes) = network(8).await;
    let client = node(&network, 9, Node::builder().mode(ModePolicy::Client)).await;
    let other = node(&network, 10, Node::builder().mode(ModePolicy::Client)).await;
    let (sender, reachability) = watch::channel(relayed(2));
    let handle = publisher(&client, reachability).start(&Tasks::default());
    let (other_sender, reachability) = watch::channel(relayed(2));
    let _other = publisher(&other, reachability).start(&Tasks::default());
    for (silent, relay) in [(unproven, 3), (nothing, 4)] {
        sender.send_replace(relayed(relay));
        wait_until_found(
            &nodes[0],
            client.id(),
            peer_record_is(&relayed(relay).peer_record),
        )
        .await;
        sender.send_replace(silent);
        // When another publisher with the same interval has published twice, this one has had
        // enough time.
        for relay in [3, 4] {
            other_sender.send_replace(relayed(relay));
            wait_until_found(
                &nodes[0],
                other.id(),
                peer_record_is(&relayed(relay).peer_record),
            )
            .await;
        }
        let found = nodes[1].find_node(client.id()).await.unwrap();
        assert!(
            peer_record_is(&relayed(relay).peer_record)(found.as_ref()),
            "{found:?}"
        );
    }
    handle.withdraw().await;
    wait_until_found(
        &nodes[2],
        client.id(),
        peer_record_is(&PeerRecord::default()),
    )
    .await;
}

#[tokio::test]
async fn a_node_whose_clock_was_set_back_is_found() {
    let (network, nodes) = network(4).await;
    // A record that this node published when its clock was years ahead.
    let ahead = u64::MAX / 2;
    let value = relayed(4).peer_record.encode().unwrap();
    nodes[0]
        .signed()
        .put(b"", value)
        .owner(&keypair(9))
        .version(ahead)
        .await
        .unwrap();
    let client = node(&network, 9, Node::builder().mode(ModePolicy::Client)).await;
    let (_sender, reachability) = watch::channel(relayed(2));
    let _publisher = publisher(&client, reachability).start(&Tasks::default());
    wait_until_found(
        &nodes[1],
        client.id(),
        peer_record_is(&relayed(2).peer_record),
    )
    .await;
}

#[tokio::test]
async fn a_server_without_a_verified_address_publishes_no_record() {
    let publishes = |kind, is_server| {
        let peer_record = PeerRecord {
            candidates: vec![Candidate {
                address: address(1),
                kind,
            }],
            is_server,
            ..PeerRecord::default()
        };
        let mode = Mode::Server;
        let probe_progress = ProbeProgress::Confirmed;
        let reachability = Reachability {
            mode,
            probe_progress,
            peer_record,
        };
        to_publish(&reachability).is_some()
    };
    assert!(!publishes(CandidateKind::Lan, true) && !publishes(CandidateKind::Observed, true));
    assert!(publishes(CandidateKind::Verified, true) && publishes(CandidateKind::Mapped, true));
    assert!(publishes(CandidateKind::Lan, false));
}

#[tokio::test]
async fn peer_records_of_denied_nodes_are_not_returned() {
    let (network, nodes) = network(5).await;
    let client = node(&network, 9, Node::builder().mode(ModePolicy::Client)).await;
    let (_sender, reachability) = watch::channel(relayed(2));
    let _publisher = publisher(&client, reachability).start(&Tasks::default());
    wait_until_found(
        &nodes[0],
        client.id(),
        peer_record_is(&relayed(2).peer_record),
    )
    .await;
    let list: DenyList = format!("node {}", client.id()).parse().unwrap();
    // Responses of others are filtered too.
    nodes[1]
        .local_store()
        .set_deny_list(list.clone())
        .await
        .unwrap();
    assert_eq!(nodes[1].find_node(client.id()).await.unwrap(), None);
    wait_until_found(
        &nodes[0],
        client.id(),
        peer_record_is(&relayed(2).peer_record),
    )
    .await;
    for node in [&nodes[0], &nodes[2], &nodes[3]] {
        node.local_store()
            .set_deny_list(list.clone())
            .await
            .unwrap();
    }
    let other = node(&network, 10, Node::builder()).await;
    assert_eq!(other.find_node(client.id()).await.unwrap(), None);
}

#[tokio::test]
async fn the_mode_follows_reachability_and_others_notice() {
    let (network, nodes) = network(6).await;
    let (sender, reachability) = watch::channel(relayed(2));
    let node = started(&network, 9, Node::builder(), Some(reachability)).await;
    let mut mode = node.diagnostics().mode();
    assert!(node.is_client() && !node.is_storing());
    let is_known = async |wanted: bool| {
        let polling = async {
            loop {
                let contacts = nodes[0].peers().contacts().await.unwrap();
                if contacts.iter().any(|(_, contact)| contact.id == node.id()) == wanted {
                    return;
                }
                // Requests and responses carry the mode of their sender.
                let _ = nodes[0].ping(node.local().clone()).await;
            }
        };
        tokio::time::timeout(TIMEOUT, polling).await.unwrap();
    };
    for is_server in [true, false, true, false] {
        sender.send_modify(|reachability| {
            reachability.mode = if is_server {
                Mode::Server
            } else {
                Mode::Client
            }
        });
        let wanted = if is_server {
            Mode::Server
        } else {
            Mode::Client
        };
        mode.wait_for(|mode| *mode == wanted).await.unwrap();
        assert_eq!(
            (node.is_client(), node.is_storing()),
            (!is_server, is_server)
        );
        is_known(is_server).await;
    }
}

#[tokio::test]
async fn a_configured_mode_does_not_follow_reachability() {
    let (network, _nodes) = network(7).await;
    let (sender, reachability) = watch::channel(relayed(2));
    let node = started(
        &network,
        9,
        Node::builder().mode(ModePolicy::Server),
        Some(reachability),
    )
    .await;
    assert!(!node.is_client());
    sender.send_modify(|reachability| reachability.mode = Mode::Client);
    sender.send_modify(|reachability| reachability.peer_record.mapping = NatMapping::Unknown);
    tokio::task::yield_now().await;
    assert!(!node.is_client());
}
