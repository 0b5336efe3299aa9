//! Settings, content and waits that the tests of the library share.

use std::time::Duration;

use futures::TryStreamExt as _;
use kad_core::{Key, Parameters};
use kad_node::files::GetFileError;
use kad_node::files::pins::{Pin, PinFilter};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, WireAddress};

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

/// Bytes without a pattern, the same in every run.
pub(super) fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new()
        .update(&[seed])
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

/// Polls a condition for two minutes, in real or in virtual time.
pub(super) async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    eventually_within(2 * MINUTE, what, condition).await;
}

/// Polls a condition at equal intervals, and panics with `what` if it is still false at the limit.
pub(super) async fn eventually_within(
    limit: Duration,
    what: &str,
    condition: impl AsyncFn() -> bool,
) {
    const POLLS: u32 = 2400;
    let polling = async {
        while !condition().await {
            tokio::time::sleep(limit / POLLS).await;
        }
    };
    tokio::time::timeout(limit, polling).await.expect(what);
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
