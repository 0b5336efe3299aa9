//! Watches of mutable records and of providers.
//!
//! ```text
//!   refresh: lookup, subscribe, read ──►┌──────┐
//!   subscriptions at three holders ────►│ view │──► the application's stream
//!   subscription at this node's store ─►└──────┘
//! ```

mod refresh;
mod subscriptions;
mod view;

use std::collections::BTreeMap;
use std::future::ready;

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use kad_core::NodeId;
use kad_core::{Key, Kind, Record, UnixTime};
use tokio::sync::{mpsc, watch};

use self::refresh::Refresher;
pub(crate) use self::subscriptions::Subscriptions;
use self::view::{View, is_live};
use super::mutable::NewestVersion;
use super::{MutableValue, Node, Provider};
use crate::NodeError;
use crate::dht::tasks::TaskGuard;

/// The longest wait for an expiry. Timers do not follow the wall clock when it is set, or while the
/// machine sleeps.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Options of a watch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchOptions {
    /// Report only versions greater than this. Default 0: the current version comes first.
    pub after: u64,
}

impl WatchOptions {
    /// Sets `after`.
    #[must_use]
    pub fn after(self, after: u64) -> Self {
        Self { after }
    }
}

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
    fn of(newest: &NewestVersion, now: UnixTime) -> Option<Self> {
        match newest.record.as_ref()? {
            record if record.is_tombstone() => Some(Self::Deleted { seq: record.seq() }),
            _ => newest.version(now).map(Self::Written),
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

/// The newer versions of a mutable record, in order; see [`Node::watch`]. It starts when the first
/// item is awaited. A slow consumer or a fast writer may skip intermediate versions, but never the
/// newest version.
pub struct Watch(BoxStream<'static, Result<Change, NodeError>>);

impl Watch {
    /// The next change; `None` once the node has stopped. If the future is dropped, the next call
    /// returns the change.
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

impl<A: kad_net::WireAddress> Node<A> {
    /// Like [`get_mutable`](Self::get_mutable), by the [key](crate::mutable_key) of the record. It
    /// also reports a deletion.
    ///
    /// # Errors
    /// As for [`get_mutable`](Self::get_mutable).
    pub async fn read_mutable(&self, key: Key) -> Result<Option<Change>, NodeError> {
        Ok(Change::of(
            &self.newest(key, self.inner.config.read_quorum()).await?,
            self.now(),
        ))
    }

    /// Watches the providers of a key: yields the current list, and another list as soon as a
    /// provider appears, withdraws, expires, or changes its address or payload. Of more than
    /// `count` providers, it lists a random but stable choice.
    ///
    /// It works like [`watch`](Self::watch), continues after errors, and ends with the node.
    /// Dropping the future of an item loses no change.
    pub fn watch_providers(
        &self,
        key: Key,
        count: usize,
    ) -> BoxStream<'static, Result<Vec<Provider<A>>, NodeError>> {
        let order = self.inner.environment.random();
        let lists = self.observe(key, Kind::Provider, move |node, view, now| {
            let live = view.records().filter(|record| {
                is_live(record, now) && !node.inner.policy.denied().has_record(record)
            });
            let mut providers: Vec<_> =
                live.filter_map(|record| node.provider_of(record)).collect();
            providers.sort_by_cached_key(|provider| rank(&order, provider.id));
            providers.truncate(count);
            Some(providers)
        });
        let mut last = None;
        let changes = lists.try_filter(move |providers| {
            let announced = |provider: &Provider<A>| {
                (
                    provider.id,
                    (provider.address.clone(), provider.payload.clone()),
                )
            };
            let now = Some(BTreeMap::from_iter(providers.iter().map(announced)));
            ready(std::mem::replace(&mut last, now) != last)
        });
        changes.boxed()
    }

    /// Watches the mutable record with this key ([`mutable_key`](crate::mutable_key) of an owner
    /// and a salt): reports the current version, then each newer one, deletions included. A version
    /// that is only signed again with another expiry is no change.
    ///
    /// The record need not exist yet. A request waits at three of its holders, and the first holder
    /// that stores a new version sends it. All watches of a node share one request for each holder,
    /// and at most half of its connections. If no holder is available, the node logs a warning, and
    /// reads the record at least once a minute.
    ///
    /// The watch keeps the node alive until it is dropped, and ends after a
    /// [`shutdown`](Self::shutdown).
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
        let mut last: Option<Record> = None;
        let version = |record: &Record| (record.seq(), record.is_tombstone(), record.value());
        Watch(self.observe(key, Kind::Mutable, move |node, view, now| {
            // A later read through this node must not return an older version.
            let record = node.remember(key, view.records().next().cloned())?;
            let is_new = match &last {
                Some(last) if view.is_obsolete(last, now) => version(&record) != version(last),
                Some(last) => version(&record) > version(last),
                None => record.seq() > options.after,
            };
            if !is_new || node.inner.policy.admit(&record).is_err() {
                return None;
            }
            let (holders, stats) = view.read?;
            let change = Change::of(
                &NewestVersion {
                    record: Some(record.clone()),
                    holders: holders.max(1),
                    stats,
                },
                now,
            )?;
            last = Some(record);
            Some(change)
        }))
    }

    /// Yields what `report` returns after each change or expiry of the records under a key.
    fn observe<T: Send + 'static>(
        &self,
        key: Key,
        kind: Kind,
        report: impl FnMut(&Self, &View, UnixTime) -> Option<T> + Send + 'static,
    ) -> BoxStream<'static, Result<T, NodeError>> {
        let node = self.clone();
        let start = async move {
            stream::unfold(
                (Observer::start(node, key, kind), report),
                |(mut observer, mut report)| async move {
                    let item = observer.next(&mut report).await?;
                    Some((item, (observer, report)))
                },
            )
        };
        stream::once(start).flatten().boxed()
    }
}

/// The position of a node in the random order that `seed` selects. Peers cannot predict it.
fn rank(seed: &[u8; 32], id: NodeId) -> [u8; 32] {
    blake3::keyed_hash(seed, &id.to_bytes()).into()
}

/// The consumer's end of a running watch.
struct Observer<A> {
    node: Node<A>,
    view: watch::Receiver<View>,
    errors: mpsc::Receiver<NodeError>,
    next_expiry: Option<UnixTime>,
    _task: TaskGuard,
}

impl<A: kad_net::WireAddress> Observer<A> {
    fn start(node: Node<A>, key: Key, kind: Kind) -> Self {
        let (sender, view) = watch::channel(View::new(key, kind, node.rules().max_lifetime));
        let (error_sender, errors) = mpsc::channel(1);
        let refreshing = Refresher::new(node.clone(), sender).run(error_sender);
        let task = TaskGuard::spawn(node.tasks().finite("watch", refreshing.map(drop)));
        Self {
            node,
            view,
            errors,
            next_expiry: None,
            _task: task,
        }
    }

    async fn next<T>(
        &mut self,
        report: &mut impl FnMut(&Node<A>, &View, UnixTime) -> Option<T>,
    ) -> Option<Result<T, NodeError>> {
        loop {
            let until = |expiry| self.node.inner.environment.until(expiry);
            let until_expiry = self.next_expiry.map_or(Duration::MAX, until);
            tokio::select! {
                biased;
                () = self.node.stopped() => return None,
                error = self.errors.recv() => return error.filter(|error| !matches!(error, NodeError::Stopped)).map(Err),
                changed = self.view.changed() => changed.ok()?,
                () = tokio::time::sleep(until_expiry.min(CLOCK_CHECK_INTERVAL)) => {}
            }
            let view = self.view.borrow_and_update();
            let now = self.node.now();
            self.next_expiry = view
                .records()
                .map(|record| record.expiry())
                .filter(|expiry| *expiry > now)
                .min();
            if let Some(item) = view.read.and_then(|_| report(&self.node, &view, now)) {
                return Some(Ok(item));
            }
        }
    }
}
