//! Watches of the records under a key.
//!
//! ```text
//!   refresh: lookup, subscribe, read ──►┌──────┐
//!   subscriptions at three holders ────►│ view │──► the application's stream
//!   subscription at this node's store ─►└──────┘
//! ```

mod comparison;
mod refresh;
mod subscriptions;
mod view;

use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{self, BoxStream, StreamExt as _};
use kad_core::limits::Source;
use kad_core::record::{Slot, version_order};
use kad_core::{Input, Key, Kind, Listing, NodeId, Record, UnixTime};
use tokio::sync::watch;

use self::refresh::Refresher;
pub(crate) use self::subscriptions::Subscriptions;
use self::view::View;
use super::signed::NewestVersion;
use super::{Node, Pair, Provider, SignedValue};
use crate::tasks::TaskGuard;
use crate::{Entry, NodeError};

/// The longest wait for an expiry. Timers do not follow the wall clock when it is set, or while the
/// machine sleeps.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The options of a [`Watch`](crate::Watch).
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WatchOptions {
    pub(super) after: u64,
    pub(super) limit: Option<usize>,
    pub(super) allow_stale: bool,
}

/// A change of a watched record: of a signed record, or of a key-value [`Pair`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change<T = SignedValue> {
    /// The record has a newer version, or was republished after it had expired. After a cluster was
    /// restored from a backup, the version may be older.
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
    /// A read has succeeded again, after the watch had yielded an error. Any change that the watch
    /// had missed was reported before this item.
    Recovered,
}

impl Change {
    /// The change to a record that was found; `None` if there is no record, or if it has ended.
    pub(super) fn of(newest: &NewestVersion, now: UnixTime) -> Option<Self> {
        match newest.record.as_ref()? {
            record if record.is_tombstone() => Some(Self::Deleted {
                version: record.version(),
            }),
            _ => newest.version(now).map(Self::Written),
        }
    }

    fn map<T>(self, convert: fn(SignedValue) -> T) -> Change<T> {
        match self {
            Self::Written(value) => Change::Written(convert(value)),
            Self::Deleted { version } => Change::Deleted { version },
            Self::Expired { version } => Change::Expired { version },
            Self::Recovered => Change::Recovered,
        }
    }

    /// The version; `None` for [`Recovered`](Self::Recovered).
    #[must_use]
    pub const fn version(&self) -> Option<u64> {
        match self {
            Self::Written(value) => Some(value.version),
            Self::Deleted { version } | Self::Expired { version } => Some(*version),
            Self::Recovered => None,
        }
    }
}

impl Change<Pair> {
    /// The version; `None` for [`Recovered`](Self::Recovered).
    #[must_use]
    pub const fn version(&self) -> Option<u64> {
        match self {
            Self::Written(pair) => Some(pair.version),
            Self::Deleted { version } | Self::Expired { version } => Some(*version),
            Self::Recovered => None,
        }
    }
}

impl Node {
    /// Watches the whole records under a key, including tombstones, for the clients of a gateway.
    pub(crate) fn watch_records(
        &self,
        key: Key,
        kind: Kind,
        client: Source,
    ) -> BoxStream<'static, Result<Listing<Record>, NodeError>> {
        let view = View::for_client(key, kind, client);
        self.observe(view, true, |_, view, now, _| {
            let records = view.records().filter(|record| record.valid_until() > now);
            let is_confirmed = view.failure.is_none();
            vec![Listing::new(
                records.cloned().collect(),
                view.is_complete,
                is_confirmed,
            )]
        })
    }

    /// Watches the entries of a typed record.
    pub(super) fn watch_entries(
        &self,
        key: Key,
        kind: Kind,
        options: WatchOptions,
    ) -> BoxStream<'static, Result<Listing<Entry>, NodeError>> {
        let to_entries = |node: &Self, records: Vec<&Record>| {
            let to_entry = |record| node.inner.policy.entry(record);
            records.into_iter().map(to_entry).collect()
        };
        let identity = |entry: &Entry| (entry.subkey, entry.value.clone());
        self.watch_list(key, kind, options, to_entries, identity)
    }

    /// Watches a random but stable choice of the providers of a key.
    pub(super) fn watch_providers(
        &self,
        key: Key,
        options: WatchOptions,
    ) -> BoxStream<'static, Result<Listing<Provider>, NodeError>> {
        let order = self.inner.environment.random();
        let choose = move |node: &Self, records: Vec<&Record>| {
            let mut providers = Vec::from_iter(
                records
                    .into_iter()
                    .filter_map(|record| node.provider_of(record)),
            );
            providers.sort_by_cached_key(|provider| rank(&order, provider.id));
            providers.truncate(options.limit.unwrap_or(usize::MAX));
            providers
        };
        let identity = |provider: &Provider| {
            (
                provider.id,
                provider.instance.clone(),
                provider.address.clone(),
                provider.payload.clone(),
            )
        };
        self.watch_list(key, Kind::Provider, options, choose, identity)
    }

    /// Yields the items that `to_items` makes of the live records under a key, whenever the
    /// `identity` of an item or the completeness of the list changes, and after a recovery.
    fn watch_list<T: Send + 'static, I: PartialEq + Send + 'static>(
        &self,
        key: Key,
        kind: Kind,
        options: WatchOptions,
        to_items: impl Fn(&Self, Vec<&Record>) -> Vec<T> + Send + 'static,
        identity: fn(&T) -> I,
    ) -> BoxStream<'static, Result<Listing<T>, NodeError>> {
        let mut last = None;
        self.observe(
            View::new(key, kind),
            options.allow_stale,
            move |node, view, now, has_recovered| {
                let live = Vec::from_iter(view.records().filter(|record| record.is_live(now)));
                let count = live.len();
                let items = to_items(node, live);
                let is_complete = view.is_complete && items.len() == count;
                let state = Some((Vec::from_iter(items.iter().map(identity)), is_complete));
                if state == last && !has_recovered {
                    return Vec::new();
                }
                last = state;

                let is_confirmed = view.failure.is_none();
                vec![Listing::new(items, is_complete, is_confirmed)]
            },
        )
    }

    /// Watches a record without subkeys.
    pub(super) fn watch_slot<T: Send + 'static>(
        &self,
        slot: Slot,
        options: WatchOptions,
        convert: fn(SignedValue) -> T,
    ) -> BoxStream<'static, Result<Change<T>, NodeError>> {
        let mut reported = Reported::Before(options.after);
        self.observe(
            View::new(slot.key, slot.kind),
            options.allow_stale,
            move |node, view, now, has_recovered| {
                let record = view.records().next().filter(|record| record.expiry() > now);
                let (holders, stats) = view.read.unwrap_or_default();
                let newest = NewestVersion {
                    record: record.cloned(),
                    holders: holders.max(1),
                    stats,
                    is_confirmed: view.failure.is_none(),
                };
                let change = reported.update(newest, view.is_authoritative, now);
                if let Some(record) = record.filter(|_| change.is_some()) {
                    // A later read through this node must not return an older version.
                    let record = record.with_expiry(view.received_expiry);
                    node.inner.engine.feed_soon(Input::Observed { record });
                }

                let mut changes = Vec::from_iter(change.map(|change| change.map(convert)));
                if has_recovered {
                    changes.push(Change::Recovered);
                }
                changes
            },
        )
    }

    /// Yields what `report` returns after each change or expiry of the records under a key. Its
    /// last argument says whether this is the first successful read since an error was yielded.
    fn observe<T: Send + 'static>(
        &self,
        view: View,
        allow_stale: bool,
        report: impl FnMut(&Self, &View, UnixTime, bool) -> Vec<T> + Send + 'static,
    ) -> BoxStream<'static, Result<T, NodeError>> {
        let node = self.clone();
        let start = async move {
            stream::unfold(
                (Observer::start(node, view, allow_stale), report),
                |(mut observer, mut report)| async move {
                    let items = observer.next(&mut report).await?;
                    Some((stream::iter(items), (observer, report)))
                },
            )
        };
        stream::once(start).flatten().flatten().boxed()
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
    /// Returns the change to the newest version, if the consumer does not know it. If that version
    /// `is_authoritative`, a later version of the consumer is gone.
    fn update(
        &mut self,
        newest: NewestVersion,
        is_authoritative: bool,
        now: UnixTime,
    ) -> Option<Change> {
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
            Self::Before(version) if is_authoritative => {
                record.version() != *version || *version == 0
            }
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
    /// Whether changes are reported while reads fail.
    allow_stale: bool,
    /// The number of failed reads when the latest error was yielded.
    reported_failures: u64,
    /// Whether an error was yielded, and no recovery since.
    is_failing: bool,
    next_expiry: Option<UnixTime>,
    _task: TaskGuard,
}

impl Observer {
    fn start(node: Node, view: View, allow_stale: bool) -> Self {
        let (sender, view) = watch::channel(view);
        let refreshing = Refresher::new(node.clone(), sender).run();
        let task = TaskGuard::spawn(node.inner.tasks.finite("watch", refreshing.map(drop)));
        Self {
            node,
            view,
            allow_stale,
            reported_failures: 0,
            is_failing: false,
            next_expiry: None,
            _task: task,
        }
    }

    /// Waits until the view changes or a record expires, and returns the resulting items, if any.
    /// `None` once the node has stopped.
    async fn next<T>(
        &mut self,
        report: &mut impl FnMut(&Node, &View, UnixTime, bool) -> Vec<T>,
    ) -> Option<Vec<Result<T, NodeError>>> {
        let until = |expiry| self.node.inner.environment.until(expiry);
        let until_expiry = self.next_expiry.map_or(Duration::MAX, until);
        tokio::select! {
            biased;
            () = self.node.stopped() => return None,
            changed = self.view.changed() => changed.ok()?,
            () = tokio::time::sleep(until_expiry.min(CLOCK_CHECK_INTERVAL)) => {}
        }

        let view = self.view.borrow_and_update();
        let now = self.node.now();
        let expiries = view.records().map(|record| record.end());
        self.next_expiry = expiries.filter(|expiry| *expiry > now).min();

        let mut items = Vec::new();
        match &view.failure {
            Some(NodeError::Stopped) => return None,
            Some(error) if view.failures > self.reported_failures => items.push(Err(error.clone())),
            _ => {}
        }
        let has_recovered = self.is_failing && view.failure.is_none();
        self.is_failing = view.failure.is_some();
        self.reported_failures = view.failures;

        if view.read.is_some() && (self.allow_stale || !self.is_failing) {
            let reported = report(&self.node, &view, now, has_recovered);
            items.extend(reported.into_iter().map(Ok));
        }
        Some(items)
    }
}
