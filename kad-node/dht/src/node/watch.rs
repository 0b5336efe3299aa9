//! Watches of the records under a key.
//!
//! ```text
//!   refresh: lookup, subscribe, read ──►┌──────┐
//!   subscriptions at three holders ────►│ view │──► the application's stream
//!   subscription at this node's store ─►└──────┘
//! ```

mod refresh;
mod subscriptions;
mod view;

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use kad_core::record::{Slot, version_order};
use kad_core::{Key, Kind, Listing, NodeId, Record, UnixTime};
use tokio::sync::{mpsc, watch};

use self::refresh::Refresher;
pub(crate) use self::subscriptions::Subscriptions;
use self::view::View;
use super::signed::NewestVersion;
use super::{MutableValue, Node, Provider};
use crate::NodeError;
use crate::tasks::TaskGuard;

/// The longest wait for an expiry. Timers do not follow the wall clock when it is set, or while the
/// machine sleeps.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Options of a watch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchOptions {
    /// Report only versions greater than this. Default 0: the current version comes first. If this is
    /// not 0 and the record has no version, the watch reports that this version has expired.
    ///
    /// Concurrent writers can sign the same version number. If the consumer has seen the loser, it
    /// gets the winner only by resuming after a smaller number.
    pub after: u64,
}

impl WatchOptions {
    /// Sets `after`.
    #[must_use]
    pub fn after(self, after: u64) -> Self {
        Self { after }
    }
}

/// A change of a watched record: of a signed record, or of a key-value [`Pair`](crate::Pair).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change<T = MutableValue> {
    /// The record has a newer version, or was republished after it had expired.
    Written(T),
    /// The record was deleted. A later version may follow.
    Deleted {
        /// The version of the deletion.
        version: u64,
    },
    /// The value has expired without a republication, or this node no longer accepts it. A later
    /// version may follow.
    Expired {
        /// The version that has expired.
        version: u64,
    },
}

impl Change {
    /// The change to a record that was found; `None` if there is no record, or if it has ended.
    fn of(newest: &NewestVersion, now: UnixTime) -> Option<Self> {
        match newest.record.as_ref()? {
            record if record.is_tombstone() => Some(Self::Deleted {
                version: record.version(),
            }),
            _ => newest.version(now).map(Self::Written),
        }
    }

    fn map<T>(self, convert: fn(MutableValue) -> T) -> Change<T> {
        match self {
            Self::Written(value) => Change::Written(convert(value)),
            Self::Deleted { version } => Change::Deleted { version },
            Self::Expired { version } => Change::Expired { version },
        }
    }

    /// The version.
    #[must_use]
    pub const fn version(&self) -> u64 {
        match self {
            Self::Written(value) => value.version,
            Self::Deleted { version } | Self::Expired { version } => *version,
        }
    }
}

/// The newer versions of a record, in order; see [`Node::watch`]. It starts when the first
/// item is awaited. A slow consumer or a fast writer may skip intermediate versions, but never the
/// newest version.
pub struct Watch<T = MutableValue>(BoxStream<'static, Result<Change<T>, NodeError>>);

impl<T> Watch<T> {
    /// The next change; `None` once the node has stopped. If the future is dropped, the next call
    /// returns the change.
    ///
    /// # Errors
    /// The error of a failed read. The watch continues with the next call.
    pub async fn next(&mut self) -> Option<Result<Change<T>, NodeError>> {
        self.0.next().await
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<Change<T>, NodeError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl<T> std::fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Node {
    /// Like [`get_mutable`](Self::get_mutable), by the [key](crate::signed_key) of the record. It
    /// also reports a deletion.
    ///
    /// # Errors
    /// As for [`get_mutable`](Self::get_mutable).
    pub async fn read_mutable(&self, key: Key) -> Result<Option<Change>, NodeError> {
        Ok(Change::of(
            &self
                .newest(
                    Slot::new(key, Kind::Signed),
                    self.inner.config.read_quorum(),
                )
                .await?,
            self.now(),
        ))
    }

    /// Watches the providers of a key: yields the current list, and another list as soon as a
    /// provider appears, withdraws, expires, or changes its address or payload. Of more than
    /// `count` providers, it lists a random but stable choice. While the key has more providers than
    /// its holders keep, the list is not complete, and changes may arrive up to a minute late.
    ///
    /// It works like [`watch`](Self::watch), continues after errors, and ends with the node.
    /// Dropping the future of an item loses no change.
    pub fn watch_providers(
        &self,
        key: Key,
        count: usize,
    ) -> BoxStream<'static, Result<Listing<Provider>, NodeError>> {
        let order = self.inner.environment.random();
        let choose = move |node: &Self, records: Vec<&Record>| {
            let mut providers = Vec::from_iter(
                records
                    .into_iter()
                    .filter_map(|record| node.provider_of(record)),
            );
            providers.sort_by_cached_key(|provider| rank(&order, provider.id));
            providers.truncate(count);
            providers
        };
        let identity = |provider: &Provider| {
            (
                provider.id,
                provider.address.clone(),
                provider.payload.clone(),
            )
        };
        self.watch_list(key, Kind::Provider, choose, identity)
    }

    /// Yields the items that `to_items` makes of the live records under a key, whenever the
    /// `identity` of an item or the completeness of the list changes.
    pub(super) fn watch_list<T: Send + 'static, I: PartialEq + Send + 'static>(
        &self,
        key: Key,
        kind: Kind,
        to_items: impl Fn(&Self, Vec<&Record>) -> Vec<T> + Send + 'static,
        identity: fn(&T) -> I,
    ) -> BoxStream<'static, Result<Listing<T>, NodeError>> {
        let mut last = None;
        self.observe(key, kind, move |node, view, now| {
            let live = Vec::from_iter(view.records().filter(|record| record.is_live(now)));
            let count = live.len();
            let items = to_items(node, live);
            let is_complete = view.is_complete && items.len() == count;
            let state = Some((Vec::from_iter(items.iter().map(identity)), is_complete));
            if state == last {
                return None;
            }
            last = state;
            Some(Listing { items, is_complete })
        })
    }

    /// Watches the signed record with this key ([`signed_key`](crate::signed_key) of an owner
    /// and a salt): reports the current version, then each newer one, deletions and expiries. A version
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
    /// # use kad_dht as kad_node;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use kad_node::{Change, MutableOptions, Node, WatchOptions, signed_key};
    ///
    /// let node = Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
    /// node.put_mutable(node.keypair(), b"status", "idle", MutableOptions::default().expected(0)).await?;
    ///
    /// let mut changes = node.watch(signed_key(node.id(), b"status"), WatchOptions::default());
    /// assert!(matches!(changes.next().await, Some(Ok(Change::Written(version))) if version.value == "idle"));
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn watch(&self, key: Key, options: WatchOptions) -> Watch {
        self.watch_slot(Slot::new(key, Kind::Signed), options, |value| value)
    }

    /// Watches a record without subkeys.
    pub(super) fn watch_slot<T: Send + 'static>(
        &self,
        slot: Slot,
        options: WatchOptions,
        convert: fn(MutableValue) -> T,
    ) -> Watch<T> {
        let mut reported = Reported::Before(options.after);
        Watch(self.observe(slot.key, slot.kind, move |node, view, now| {
            let record = view.records().next().filter(|record| record.expiry() > now);
            if let Some(record) = record {
                // A later read through this node must not return an older version.
                node.remember(slot, Some(record.clone()));
            }
            let (holders, stats) = view.read?;
            let newest = NewestVersion {
                record: record.cloned(),
                holders: holders.max(1),
                stats,
            };
            Some(reported.update(newest, now)?.map(convert))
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

/// What the consumer of a watch knows about its record.
enum Reported {
    /// The versions up to this one, from before the watch.
    Before(u64),
    /// This value or deletion.
    Version(Record),
    /// The record has no value.
    Expired,
}

impl Reported {
    /// Returns the change to the newest version, if the consumer does not know it.
    fn update(&mut self, newest: NewestVersion, now: UnixTime) -> Option<Change> {
        let Some(change) = Change::of(&newest, now) else {
            let known = match std::mem::replace(self, Self::Expired) {
                Self::Before(version) if version > 0 => version,
                Self::Version(record) if !record.is_tombstone() => record.version(),
                _ => return None,
            };
            let version = newest.record.map_or(known, |ended| ended.version());
            return Some(Change::Expired { version });
        };
        let record = newest.record?;
        let is_new = match self {
            Self::Before(version) => record.version() > *version || *version == 0,
            Self::Version(known) => version_order(&record, known).is_ne(),
            Self::Expired => true,
        };
        if is_new {
            *self = Self::Version(record);
        }
        is_new.then_some(change)
    }
}

/// The position of a node in the random order that `seed` selects. Peers cannot predict it.
fn rank(seed: &[u8; 32], id: NodeId) -> [u8; 32] {
    blake3::keyed_hash(seed, &id.to_bytes()).into()
}

/// The consumer's end of a running watch.
struct Observer {
    node: Node,
    view: watch::Receiver<View>,
    errors: mpsc::Receiver<NodeError>,
    next_expiry: Option<UnixTime>,
    _task: TaskGuard,
}

impl Observer {
    fn start(node: Node, key: Key, kind: Kind) -> Self {
        let (sender, view) = watch::channel(View::new(key, kind));
        let (error_sender, errors) = mpsc::channel(1);
        let refreshing = Refresher::new(node.clone(), sender).run(error_sender);
        let task = TaskGuard::spawn(node.inner.tasks.finite("watch", refreshing.map(drop)));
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
        report: &mut impl FnMut(&Node, &View, UnixTime) -> Option<T>,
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
                .map(|record| record.end())
                .filter(|expiry| *expiry > now)
                .min();
            if let Some(item) = view.read.and_then(|_| report(&self.node, &view, now)) {
                return Some(Ok(item));
            }
        }
    }
}
