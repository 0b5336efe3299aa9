//! Settings, content and waits that the tests of the library share.

pub(crate) mod apps;
pub(crate) mod machines;
pub(crate) mod members;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt as _;
use kad_core::{Contact, Key, Keypair, NodeId, Parameters};
use kad_node::net::WireAddress as _;
use kad_node::testing::Network;
use kad_node::{Builder, Entry, ModePolicy, NetworkKind, Node};
pub(crate) use kad_test_support::{eventually, eventually_within, noise};

pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const DAY: Duration = Duration::from_secs(86_400);

/// Small chunks give small files several stripes and two levels of index nodes.
pub(crate) const CHUNK: usize = 2048;

/// The records that a node republishes.
pub(crate) async fn leases(node: &Node) -> Vec<Entry> {
    node.local_store().leases(..).try_collect().await.unwrap()
}

/// A node of a network in which `k` nodes hold each record.
pub(crate) fn with_k(k: u16) -> Builder {
    Node::builder().parameters(Parameters::default().with_k(k))
}

fn with_small_chunks() -> Builder {
    Node::builder().parameters(Parameters::default().with_max_value(CHUNK as u32))
}

/// A node with small chunks, whose peers may use its whole store.
pub(crate) fn server() -> Builder {
    with_small_chunks().network_kind(NetworkKind::Cluster)
}

/// A [`server`] in client mode, which has only what it pins.
pub(crate) fn client() -> Builder {
    server().mode(ModePolicy::Client)
}

/// A node with small chunks, for tests over QUIC.
pub(crate) fn on_loopback() -> Builder {
    with_small_chunks().listen(([127, 0, 0, 1], 0).into())
}

/// The key with this number, for a node whose id a test needs before the start.
pub(crate) fn keypair(number: u16) -> Keypair {
    Keypair::from_secret(blake3::hash(&number.to_be_bytes()).as_bytes())
}

/// The first socket of a node.
pub(crate) fn socket(node: &Node) -> SocketAddr {
    node.local().address.sockets()[0]
}

/// A node as a transport in memory addresses it.
pub(crate) fn contact(node: &Node) -> Contact<SocketAddr> {
    Contact::new(node.id(), socket(node))
}

/// Whether a peer is in the routing table of a node.
pub(crate) async fn has_contact(node: &Node, peer: NodeId) -> bool {
    let peers = node.peers().list().await.unwrap();
    peers.iter().any(|known| known.contact.id == peer)
}

/// The number of these nodes that have an immutable value in their stores.
pub(crate) async fn replicas(nodes: &[impl AsRef<Node>], key: Key) -> usize {
    let mut replicas = 0;
    for node in nodes {
        let held: Vec<_> = node
            .as_ref()
            .local_store()
            .records(None)
            .try_collect()
            .await
            .unwrap();
        replicas += usize::from(held.iter().any(|record| record.entry.key == key));
    }
    replicas
}

/// Starts a node over QUIC, and waits until it has joined through `first`.
pub(crate) async fn join(builder: Builder, first: &Node) -> Node {
    let builder = builder.bootstrap(socket(first));
    let node = builder.spawn().await.unwrap();
    node.joined().await.unwrap();
    node
}

/// Counts the messages of a network by their kind.
#[derive(Clone, Default)]
pub(crate) struct Messages(Arc<Mutex<BTreeMap<(SocketAddr, u8), usize>>>);

impl Messages {
    pub(crate) fn of(network: &Network) -> Self {
        let messages = Self::default();
        let counts = messages.0.clone();
        network.observe(move |_, delivery| {
            let mut counts = counts.lock().unwrap();
            *counts
                .entry((delivery.from, delivery.frame[1]))
                .or_default() += 1;
        });
        messages
    }

    /// The requests that a node has sent since the last call, by their kind.
    pub(crate) fn take_requests(&self, from: &Node) -> BTreeMap<u8, usize> {
        let all = std::mem::take(&mut *self.0.lock().unwrap());
        let requests = all
            .into_iter()
            .filter(|((sender, kind), _)| *sender == socket(from) && *kind < 0x80);
        requests.map(|((_, kind), count)| (kind, count)).collect()
    }
}

/// Lets days pass cheaply: the nodes run for one scan of their leases in every eight hours.
pub(crate) async fn pass(network: &Network, time: Duration) {
    let step = 8 * HOUR;
    for _ in 0..time.as_secs().div_ceil(step.as_secs()) {
        network.suspend(step);
        network.sleep(MINUTE + MINUTE / 6).await;
    }
}

/// The value of a key as text, from a confirmed read.
pub(crate) async fn value_of(node: &Node, key: &str) -> Option<String> {
    let pair = node.get(key).await.expect(key)?;
    assert!(pair.is_confirmed, "{key}");
    Some(String::from_utf8(pair.value.to_vec()).unwrap())
}

/// Runs a repair on each node.
pub(crate) async fn repair(nodes: &[Node]) {
    for node in nodes {
        node.diagnostics().health().await.unwrap();
    }
}
