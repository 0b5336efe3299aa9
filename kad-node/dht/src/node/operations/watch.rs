//! The watch of one key, and its options.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::{BoxStream, Stream, StreamExt as _};

use super::lazy::Lazy;
use crate::node::watch::WatchOptions;
use crate::{Change, Listing, Node, NodeError, Provider};

type Updates<T> = BoxStream<'static, Result<T, NodeError>>;

/// A stream with the current state of a key, and then its changes. `T` is a [`Change`] for a single
/// record, and a [`Listing`] for a key with many records. A slow consumer or a fast writer may skip
/// intermediate states, but never the newest state.
///
/// The record need not exist yet. A request waits at three of its holders, and the first holder
/// that stores a new version sends it. All watches of a node share one request for each holder, and
/// at most half of its connections. If no holder is available, the node logs a warning, and reads
/// the record at least once a minute.
///
/// The watch starts at its first poll, keeps the node alive until it is dropped, and ends after a
/// [`shutdown`](Node::shutdown).
///
/// ```
/// # use kad_dht as kad_node;
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use kad_node::{Change, Node};
///
/// let node = Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
/// node.put("status", "idle").await?;
///
/// let mut changes = node.watch("status")?;
/// let change = changes.next().await.ok_or("the node has stopped")??;
/// assert!(matches!(change, Change::Written(pair) if pair.value == "idle"));
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Panics
/// Setting an option after the first poll panics.
#[must_use = "a watch does nothing until it is polled"]
pub struct Watch<T>(Lazy<'static, WatchOptions, Updates<T>>);

impl<T> Watch<T> {
    pub(super) fn new(
        node: &Node,
        watch: impl FnOnce(&Node, WatchOptions) -> Updates<T> + Send + 'static,
    ) -> Self {
        let node = node.clone();
        let start = move |options| watch(&node, options);
        Self(Lazy::new(WatchOptions::default(), start))
    }

    /// Whether the watch also reports values while its reads lack their quorum, with `is_confirmed`
    /// false. It reports the errors of those reads in any case. Default false.
    pub fn allow_stale(mut self, is_allowed: bool) -> Self {
        self.0.arguments().allow_stale = is_allowed;
        self
    }

    /// The next item; `None` once the node has stopped. If the future is dropped, the next call
    /// returns the item.
    ///
    /// # Errors
    /// The error of a failed read. The watch continues, and reports its next successful read with
    /// [`Change::Recovered`], or with the list again.
    pub async fn next(&mut self) -> Option<Result<T, NodeError>> {
        self.0.running().next().await
    }
}

impl<T> Watch<Change<T>> {
    /// Reports only versions greater than `version`. Default 0: the current version comes first. If
    /// `version` is not 0 and there is no record, the watch reports that this version has expired. If a
    /// cluster was restored and has only an older version, the watch reports that.
    ///
    /// Concurrent writers can sign the same version number. If the consumer has seen the loser, it
    /// gets the winner only by resuming after a smaller number.
    pub fn after(mut self, version: u64) -> Self {
        self.0.arguments().after = version;
        self
    }
}

impl Watch<Listing<Provider>> {
    /// Lists at most `limit` providers, as a random but stable choice. Default: all providers.
    pub fn limit(mut self, limit: usize) -> Self {
        self.0.arguments().limit = Some(limit);
        self
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<T, NodeError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.running().poll_next_unpin(context)
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}
