//! A node behind a slow uplink stores as reliably as any other.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use kad_core::Keypair;
use kad_net::line::Line;
use kad_net::memory::{Conditions, Network};
use kad_node::files::PutFileOptions;
use kad_node::{ModePolicy, Node, PutOptions};

/// Nodes on fast lines.
const HOLDERS: u8 = 9;

async fn node(network: &Network, n: u8, line: Line) -> Node<SocketAddr> {
    let keypair = Keypair::from_secret(&[n; 32]);
    let address = |n| SocketAddr::from((Ipv4Addr::new(10, 0, 0, n), 4000));
    let transport = network.join_over(keypair.node_id(), address(n), line);
    let mut builder = Node::builder().copies(HOLDERS.into()).mode(if n > HOLDERS {
        ModePolicy::Client
    } else {
        ModePolicy::Auto
    });
    if n > 1 {
        builder = builder.bootstrap(address(1));
    }
    let node = builder.spawn_with(keypair, transport).await.unwrap();
    if n > 1 {
        node.joined().await.unwrap();
    }
    node
}

#[tokio::test]
async fn a_file_reaches_all_holders_over_a_slow_uplink_and_none_of_them_is_blamed() {
    let network = Network::new(1, Conditions::default());
    let mut holders = Vec::new();
    for n in 1..=HOLDERS {
        holders.push(node(&network, n, Line::IDEAL).await);
    }
    let client = node(&network, HOLDERS + 1, Line::mbit(16, 1, 25)).await;
    let before = client.stats().await.unwrap().core;

    // Sent once to nine holders: 4.8 seconds at 1 Mbit/s, and no STORE may take longer than four
    // once it has left.
    let file: Vec<u8> = (0..600_000u32).map(|n| (n ^ n >> 8) as u8).collect();
    let options = PutFileOptions::default()
        .put(PutOptions::default().wait_for_all(true))
        .parity(kad_node::files::Parity::None);
    let began = Instant::now();
    let stored = client
        .files()
        .put(&file[..], options, |_| ())
        .await
        .unwrap();
    assert_eq!(stored.min_replicas, usize::from(HOLDERS));
    assert!(
        began.elapsed() > Duration::from_secs(4),
        "the line is not slow"
    );

    let after = client.stats().await.unwrap().core;
    assert_eq!(after.contacts_removed, before.contacts_removed);
    assert_eq!(after.timeouts, before.timeouts);
}
