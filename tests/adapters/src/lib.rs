//! Applications on iroh and on libp2p, each with a relay of its own on loopback. No default that names an
//! outside server is on.

pub mod on_iroh;
pub mod on_libp2p;

use std::any::Any;
use std::time::Duration;

use kad_node::{Builder, Node, Peer};
use tokio::time::{sleep, timeout};

/// The time after which a condition counts as failed.
const PATIENCE: Duration = Duration::from_secs(120);

/// How peers reach an application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// At a port of loopback.
    Direct,
    /// Only through the relay.
    Relayed,
    /// In both ways.
    Both,
}

/// A running application with its node. Dropping it cuts its connections, without a shutdown of the node.
pub struct Application {
    /// The node.
    pub node: Node,
    /// The node as a bootstrap peer, at its direct address unless it has none.
    pub peer: Peer,
    /// The node as a bootstrap peer through the relay.
    pub relayed_peer: Peer,
    _stack: Box<dyn Any + Send + Sync>,
}

/// Starts applications that share a relay.
pub trait Stack: Sized {
    /// Starts the relay.
    fn new() -> impl Future<Output = Self>;

    /// Starts an application with this secret key.
    fn start(
        &self,
        key: [u8; 32],
        access: Access,
        builder: Builder,
    ) -> impl Future<Output = Application>;
}

/// The secret key with this number.
#[must_use]
pub fn key(number: usize) -> [u8; 32] {
    let mut key = [1; 32];
    key[..8].copy_from_slice(&(number as u64).to_be_bytes());
    key
}

/// Waits until a condition holds.
///
/// # Panics
/// After two minutes.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    assert!(
        timeout(PATIENCE, waiting).await.is_ok(),
        "timed out: {what}"
    );
}

/// Logs what `RUST_LOG` selects.
pub fn log() {
    // Another test may have done so.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_test_writer()
        .try_init();
}
