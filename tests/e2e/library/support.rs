//! Settings, content and waits that the tests of the library share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt as _;
use kad_core::{Key, Keypair, NodeId, Parameters};
use kad_node::files::GetFileError;
use kad_node::files::pins::{Pin, PinFilter};
use kad_node::testing::{Network, TestNode};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, WireAddress};
pub(super) use kad_test_support::{eventually, eventually_within};

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(3600);

/// Small chunks give small files several stripes and two levels of index nodes.
pub(super) const CHUNK: usize = 2048;

/// A node of a network in which `k` nodes hold each record.
pub(super) fn with_k(k: u16) -> Builder {
    Node::builder().parameters(Parameters {
        k,
        ..Parameters::default()
    })
}

fn with_small_chunks() -> Builder {
    Node::builder().parameters(Parameters {
        max_value: CHUNK as u32,
        ..Parameters::default()
    })
}

/// A node with small chunks, whose peers may use its whole store.
pub(super) fn server() -> Builder {
    with_small_chunks().network_kind(NetworkKind::Own)
}

/// A [`server`] in client mode, which has only what it pins.
pub(super) fn client() -> Builder {
    server().mode(ModePolicy::Client)
}

/// A node with small chunks, for tests over QUIC.
pub(super) fn on_loopback() -> Builder {
    with_small_chunks().listen(([127, 0, 0, 1], 0).into())
}

/// The key with this number, for a node whose id a test needs before the start.
pub(super) fn keypair(number: u16) -> Keypair {
    Keypair::from_secret(blake3::hash(&number.to_be_bytes()).as_bytes())
}

/// Whether a peer is in the routing table of a node.
pub(super) async fn has_contact<A: WireAddress>(node: &Node<A>, peer: NodeId) -> bool {
    let peers = node.peers().await.unwrap();
    peers.iter().any(|known| known.contact.id == peer)
}

/// The number of these nodes that have an immutable value in their stores.
pub(super) async fn copies<A: WireAddress>(nodes: &[Node<A>], key: Key) -> usize {
    let mut copies = 0;
    for node in nodes {
        let held: Vec<_> = node.local_records(None).try_collect().await.unwrap();
        copies += usize::from(held.iter().any(|record| record.entry.key == key));
    }
    copies
}

/// Starts a node over QUIC, and waits until it has joined through `first`.
pub(super) async fn join(builder: Builder, first: &Node) -> Node {
    let builder = builder.bootstrap(first.local().address.sockets()[0]);
    let node = builder.spawn().await.unwrap();
    node.joined().await.unwrap();
    node
}

/// Counts the messages of a network by their kind.
#[derive(Clone, Default)]
pub(super) struct Messages(Arc<Mutex<BTreeMap<(SocketAddr, u8), usize>>>);

impl Messages {
    pub(super) fn of(network: &Network) -> Self {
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
    pub(super) fn take_requests(&self, from: &TestNode) -> BTreeMap<u8, usize> {
        let all = std::mem::take(&mut *self.0.lock().unwrap());
        let requests = all
            .into_iter()
            .filter(|((sender, kind), _)| *sender == from.local().address && *kind < 0x80);
        requests.map(|((_, kind), count)| (kind, count)).collect()
    }
}

/// Bytes without a pattern, the same in every run.
pub(super) fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new()
        .update(&[seed])
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

/// The content of a file.
pub(super) async fn read<A: WireAddress>(
    node: &Node<A>,
    key: Key,
) -> Result<Vec<u8>, GetFileError> {
    node.files()
        .open(key)
        .await?
        .read(0..u64::MAX)
        .map_ok(Vec::from)
        .try_concat()
        .await
}

/// All pins, read in pages of three.
pub(super) async fn pins<A: WireAddress>(node: &Node<A>) -> Vec<Pin> {
    let mut pins = Vec::new();
    let mut after = None;
    loop {
        let page = node.pins().list(PinFilter::All, after, 3).await.unwrap();
        pins.extend(page.pins);
        match page.next {
            Some(next) => after = Some(next.to_string().parse().unwrap()),
            None => return pins,
        }
    }
}
