//! Watching a mutable record: a stream of its newer versions.

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use kad_core::{Key, Record};

use super::mutable::NewestVersion;
use super::{MutableValue, Node, Provider};
use crate::NodeError;

/// Options of a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchOptions {
    /// Report only versions greater than this. Default 0: the current version comes first.
    pub after: u64,
    /// The wait before the next read after a change. Default 1 s; at least 100 ms.
    pub min_interval: Duration,
    /// The longest wait: it doubles with each read that finds no change. Default 60 s, which is one quorum read, about
    /// ten requests, a minute.
    pub max_interval: Duration,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            after: 0,
            min_interval: Duration::from_secs(1),
            max_interval: Duration::from_secs(60),
        }
    }
}

impl WatchOptions {
    /// Sets `after`.
    #[must_use]
    pub fn after(self, after: u64) -> Self {
        Self { after, ..self }
    }

    /// Sets `min_interval` and `max_interval`.
    #[must_use]
    pub fn intervals(self, min_interval: Duration, max_interval: Duration) -> Self {
        Self {
            min_interval,
            max_interval,
            ..self
        }
    }
}

/// The shortest wait between two reads, to limit the load on the holders.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The wait between two reads of watched providers.
const PROVIDERS_INTERVAL: Duration = Duration::from_secs(5);

/// A change of a watched record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The owner wrote a newer version.
    Written(MutableValue),
    /// The owner deleted the record. A later version may follow.
    Deleted {
        /// The version of the deletion.
        seq: u64,
    },
}

impl Change {
    fn of(newest: &NewestVersion) -> Option<Self> {
        match newest.record.as_ref()? {
            record if record.is_tombstone() => Some(Self::Deleted { seq: record.seq() }),
            _ => newest.version().map(Self::Written),
        }
    }

    /// The version.
    #[must_use]
    pub const fn seq(&self) -> u64 {
        match self {
            Self::Written(version) => version.seq,
            Self::Deleted { seq } => *seq,
        }
    }
}

/// The newer versions of a mutable record, in order; see [`Node::watch`]. It reads only while the next item is awaited,
/// so a slow consumer may miss intermediate versions, but never the newest one.
pub struct Watch(BoxStream<'static, Result<Change, NodeError>>);

impl Watch {
    /// The next change; `None` once the node has stopped. If the future is dropped, the next call returns the change.
    ///
    /// # Errors
    /// The error of a failed read. The watch continues with the next call.
    pub async fn next(&mut self) -> Option<Result<Change, NodeError>> {
        self.0.next().await
    }
}

impl Stream for Watch {
    type Item = Result<Change, NodeError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

/// The state of a watch.
struct WatchState<A> {
    node: Node<A>,
    key: Key,
    options: WatchOptions,
    /// The last version that was reported.
    last: Option<Record>,
    /// The wait before the next read.
    wait: Duration,
}

impl<A: kad_net::WireAddress> Node<A> {
    /// Like [`get_mutable`](Self::get_mutable), by the [key](crate::Name::key) of the record. It also reports a deletion.
    ///
    /// # Errors
    /// As for [`get_mutable`](Self::get_mutable).
    pub async fn read_mutable(&self, key: Key) -> Result<Option<Change>, NodeError> {
        Ok(Change::of(
            &self.newest(key, self.inner.config.read_quorum()).await?,
        ))
    }

    /// Watches up to about `count` providers of a key: yields the list at once, and again whenever a provider, an address or
    /// a payload changes. It polls every 5 s while an item is awaited, continues after errors, and ends with the node.
    pub fn watch_providers(
        &self,
        key: Key,
        count: usize,
    ) -> BoxStream<'static, Result<Vec<Provider<A>>, NodeError>> {
        let lists = stream::unfold((self.clone(), Duration::ZERO), move |(node, wait)| async move {
            tokio::time::sleep(wait).await;
            let found = node.providers(key, count).await;
            (!matches!(found, Err(NodeError::Stopped))).then_some((found, (node, PROVIDERS_INTERVAL)))
        });
        let mut last = None;
        let changes = lists.try_filter(move |providers| {
            let announced =
                |provider: &Provider<A>| (provider.id, (provider.address.clone(), provider.payload.clone()));
            let now = Some(BTreeMap::from_iter(providers.iter().map(announced)));
            ready(std::mem::replace(&mut last, now) != last)
        });
        changes.boxed()
    }

    /// Watches the mutable record with this key ([`mutable_key`](crate::mutable_key) of an owner and a
    /// salt): reports the current version, then each newer one, deletions included. A version that is only signed again
    /// with another expiry is no change.
    ///
    /// The node polls a quorum of the holders: soon after a change, and less often while there is none. Holders keep no
    /// list of subscribers, which an attacker could fill. The watch keeps the node alive until it is dropped, and ends
    /// after a [`shutdown`](Self::shutdown).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use kad_node::{Change, MutableOptions, Node, WatchOptions, mutable_key};
    ///
    /// let node = Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
    /// node.put_mutable(node.keypair(), b"status", "idle", MutableOptions::default().expected(0)).await?;
    ///
    /// let mut changes = node.watch(mutable_key(node.id(), b"status"), WatchOptions::default());
    /// assert!(matches!(changes.next().await, Some(Ok(Change::Written(version))) if version.value == "idle"));
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn watch(&self, key: Key, options: WatchOptions) -> Watch {
        let state = WatchState {
            node: self.clone(),
            key,
            options,
            last: None,
            wait: Duration::ZERO,
        };
        let changes = stream::unfold(state, |mut state| async {
            let change = state.next().await?;
            Some((change, state))
        });
        Watch(changes.boxed())
    }
}

impl<A: kad_net::WireAddress> WatchState<A> {
    async fn next(&mut self) -> Option<Result<Change, NodeError>> {
        loop {
            tokio::time::sleep(self.wait).await;
            let found = self
                .node
                .newest(self.key, self.node.inner.config.read_quorum())
                .await;
            let max = self.options.max_interval.max(MIN_POLL_INTERVAL);
            let min = self.options.min_interval.clamp(MIN_POLL_INTERVAL, max);
            self.wait = (2 * self.wait).clamp(min, max);
            let newest = match found {
                Ok(newest) => newest,
                Err(NodeError::Stopped) => return None,
                Err(error) => return Some(Err(error)),
            };
            if let Some(change) = self.change(&newest) {
                (self.last, self.wait) = (newest.record, min);
                return Some(Ok(change));
            }
        }
    }

    fn change(&self, newest: &NewestVersion) -> Option<Change> {
        let record = newest.record.as_ref()?;
        let version = |record: &Record| (record.seq(), record.is_tombstone(), record.value());
        let is_newer = match &self.last {
            Some(last) => version(record) > version(last),
            None => record.seq() > self.options.after,
        };
        Change::of(newest).filter(|_| is_newer)
    }
}
