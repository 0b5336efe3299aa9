//! Lists, revalidates and removes the records in this node's store, and manages its leases.
//!
//! A record is *leased* if this node republishes it before it expires. Ending a lease does not
//! delete the record, which stays in the network for the rest of its TTL.

use std::future::ready;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use kad_core::limits::Source;
use kad_core::record::Slot;
use kad_core::{Input, Key, Kind, Record, Rules, UnixTime};
use kad_store::{MAX_PAGE_RECORDS, Reader, Scan, StoreError};

use super::{Inner, Node};
use crate::storage;
use crate::storage::deny::DenyList;
use crate::{Decision, Entry, NodeError, RecordOrigin};

/// The number of records that are read together and validated concurrently.
const PAGE_SIZE: usize = 64;

/// A record in the store of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LocalRecord {
    /// The record.
    pub entry: Entry,
    /// Whether this node has leased the record, or keeps it for an application of its network.
    pub is_leased: bool,
}

/// The result of [`LocalStore::revalidate`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revalidated {
    /// Records that the validator has accepted.
    pub accepted: u64,
    /// Records that the validator has refused, and that were deleted.
    pub deleted: u64,
    /// Records that the validator has refused, but that were kept because they are leased.
    pub leased: u64,
    /// Records that were kept because the validator has postponed its decision.
    pub undecided: u64,
}

/// A verified record with its metadata.
type StoredRecord = (Record, kad_store::Entry);

const fn is_leased(entry: &kad_store::Entry) -> bool {
    entry.lease_ttl.is_some() || entry.is_retained
}

/// The records and the leases on one node, as returned by [`Node::local_store`].
#[derive(Debug, Clone, Copy)]
pub struct LocalStore<'a> {
    pub(super) node: &'a Node,
}

impl Node {
    /// Lists and manages the records and the leases in the store of this node.
    #[must_use]
    pub const fn local_store(&self) -> LocalStore<'_> {
        LocalStore { node: self }
    }
}

impl LocalStore<'_> {
    /// The unexpired records in this node's store, of one kind or of all kinds, in the order of their
    /// keys. The list has deletions too, but neither peer records nor the
    /// [shared set](crate::local_store::ReplicaClass::Shared) of a closed network. The validator is
    /// not asked.
    ///
    /// The stream reads 64 records at a time. A record that is added or removed meanwhile may be
    /// missing. It ends after an error, which is [`NodeError::Store`] or [`NodeError::Stopped`].
    pub fn records(self, kind: Option<Kind>) -> BoxStream<'static, Result<LocalRecord, NodeError>> {
        let policy = self.node.inner.policy.clone();
        let to_items = move |page: Vec<StoredRecord>| {
            let items = page.into_iter().map(|(record, stored)| {
                let entry = policy.entry(&record);
                let is_leased = is_leased(&stored);
                Ok(LocalRecord { entry, is_leased })
            });
            stream::iter(Vec::from_iter(items))
        };
        let is_wanted = move |found| kind.is_none_or(|kind| kind == found);
        self.local_pages(Scan::all(PAGE_SIZE), is_wanted)
            .map_ok(to_items)
            .try_flatten()
            .boxed()
    }

    /// The key-value pairs, signed records, announcements and typed records that this node
    /// republishes, in the order of their keys. `leases(..)` lists all of them, and
    /// [`end_lease`](Self::end_lease) ends a lease. The list has no immutable values, as one large
    /// object can consist of millions.
    ///
    /// The stream reads the metadata of all stored records in the range, and the leased records 64 at
    /// a time. A lease that begins or ends meanwhile may be missing. The stream ends after an error,
    /// which is [`NodeError::Store`] or [`NodeError::Stopped`].
    pub fn leases(
        self,
        keys: impl RangeBounds<Key>,
    ) -> BoxStream<'static, Result<Entry, NodeError>> {
        let policy = self.node.inner.policy.clone();
        self.leased_pages(keys, |kind| kind != Kind::Immutable)
            .map_ok(|page| stream::iter(page).map(Ok))
            .try_flatten()
            .map_ok(move |(record, _)| policy.entry(&record))
            .try_filter(|entry| ready(!entry.is_deletion))
            .boxed()
    }

    pub(super) fn leased_pages(
        self,
        keys: impl RangeBounds<Key>,
        is_wanted: impl Fn(Kind) -> bool + Copy + Send + Sync + 'static,
    ) -> BoxStream<'static, Result<Vec<StoredRecord>, NodeError>> {
        let keys = (keys.start_bound().cloned(), keys.end_bound().cloned());

        // A scan includes both of its bounds, so the filter below drops an excluded key.
        let all = Scan::all(PAGE_SIZE);
        let key_or = |bound, unbounded| match bound {
            Bound::Included(key) | Bound::Excluded(key) => key,
            Bound::Unbounded => unbounded,
        };
        let first = key_or(keys.0, all.first.key);
        let last = key_or(keys.1, all.last.key);
        let scan = Scan::keys(first, last, PAGE_SIZE).leased();

        let within_bounds = move |mut page: Vec<StoredRecord>| {
            page.retain(|(record, _)| keys.contains(&record.key()));
            page
        };
        self.local_pages(scan, is_wanted)
            .map_ok(within_bounds)
            .boxed()
    }

    /// Stops republishing one record, which then stays until it expires. Returns false if the
    /// record is not [leased](Self::leases), or if an application needs the lease.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store fails. A full disk does not prevent the call.
    pub async fn end_lease(self, slot: Slot) -> Result<bool, NodeError> {
        let ended = self
            .node
            .inner
            .storage
            .stop_republishing(vec![slot])
            .await?;
        Ok(ended > 0)
    }

    /// Stops republishing all records under a key, whatever their kind, and returns how many leases
    /// were ended. The records stay until they expire. A record that an application still needs,
    /// such as a chunk of a pinned file, stays leased and is not counted.
    ///
    /// For a key-value pair or a typed record, pass the [`topic_key`](crate::topic_key) of the key
    /// that it was written with.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store fails. A full disk does not prevent the call.
    pub async fn stop_republishing(self, key: Key) -> Result<usize, NodeError> {
        let slots = self
            .node
            .read_store(move |reader| leased_slots(reader, key))
            .await?;
        self.node.inner.storage.stop_republishing(slots).await
    }

    /// Passes the records in this node's store to the [`Validator`](crate::Validator) again, and
    /// deletes the records that it refuses, except for leased records. Call it when the state that
    /// the validator depends on has changed.
    ///
    /// It also lets watches drop refused records, and starts a repair, which fetches the records
    /// that the validator has refused before and accepts now.
    ///
    /// # Errors
    /// [`NodeError::Store`] or [`NodeError::Stopped`]. Some records may have been deleted.
    ///
    /// # Cancel safety
    /// If the future is dropped, the remaining records are not validated.
    pub async fn revalidate(self) -> Result<Revalidated, NodeError> {
        let policy = &self.node.inner.policy;
        policy.forget_decisions();

        let mut report = Revalidated::default();
        let mut pages = self.local_pages(Scan::all(PAGE_SIZE), |_| true);
        while let Some(page) = pages.try_next().await? {
            let records = Vec::from_iter(page.iter().map(|(record, _)| record));
            let decisions = policy
                .decide_all(records, RecordOrigin::Local, Source::UNKNOWN)
                .await;

            let mut refused = Vec::new();
            for ((record, stored), decision) in page.iter().zip(decisions) {
                match decision {
                    Decision::Accept => report.accepted += 1,
                    Decision::Refuse(_) if is_leased(stored) => report.leased += 1,
                    Decision::Refuse(_) => refused.push((record.slot(), record.mark())),
                    Decision::Later => report.undecided += 1,
                }
            }
            if !refused.is_empty() {
                report.deleted += self.node.inner.storage.remove_unleased(refused).await?;
            }
        }

        self.node.inner.engine.feed(Input::Repair).await?;
        Ok(report)
    }

    /// Replaces the deny list, and returns the number of stored records that were removed because
    /// of it.
    ///
    /// An application may remove additional records, such as the records that a denied record
    /// refers to. Those records are not denied themselves, so other nodes can replicate them back.
    ///
    /// The new list applies immediately. Removing records reads the whole store; it continues if
    /// this future is dropped.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store could not be read or written: the list applies, but some
    /// records were not removed.
    pub async fn set_deny_list(self, list: DenyList) -> Result<u64, NodeError> {
        self.node.inner.gate.set_listed_bans(list.bans());
        self.node.inner.policy.set_deny_list(list);

        // Purge in a separate task, so that dropping this future does not interrupt it.
        let node = self.node.clone();
        let purge = crate::spans::spawn(async move {
            let Inner {
                storage,
                reader,
                policy,
                store_hooks,
                rules,
                environment,
                ..
            } = &*node.inner;
            storage::purge(
                storage,
                reader,
                policy.denied(),
                store_hooks,
                rules,
                environment,
            )
            .await
        });
        purge.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// The reason why the store accepts no records now, for instance a full disk or a hanging
    /// database; `None` while it works.
    #[must_use]
    pub fn error(self) -> Option<Arc<StoreError>> {
        self.node.inner.storage.error()
    }

    fn local_pages(
        self,
        scan: Scan,
        is_wanted: impl Fn(Kind) -> bool + Copy + Send + Sync + 'static,
    ) -> BoxStream<'static, Result<Vec<StoredRecord>, NodeError>> {
        let start = (self.node.clone(), Some(scan));
        let pages = stream::try_unfold(start, move |(node, scan)| async move {
            let Some(scan) = scan else {
                return Ok(None);
            };

            let rules = node.inner.rules.clone();
            let now = node.now();
            let (mut page, next) = node
                .read_store(move |reader| read_page(reader, scan, is_wanted, &rules, now))
                .await?;
            page.retain(|(record, _)| !node.inner.policy.is_own(record));
            Ok(Some((page, (node, next))))
        });
        pages.boxed()
    }
}

/// The valid records of one page, and the scan of the next page.
fn read_page(
    reader: &Reader,
    scan: Scan,
    is_wanted: impl Fn(Kind) -> bool,
    rules: &Rules,
    now: UnixTime,
) -> Result<(Vec<StoredRecord>, Option<Scan>), StoreError> {
    let (entries, next) = reader.entries(&scan.unexpired_at(now))?;
    let mut records = Vec::new();
    for (slot, entry) in entries {
        if !is_wanted(slot.kind) {
            continue;
        }
        let stored = match reader.get(&slot) {
            Ok(Some(stored)) => stored,
            // The read has reported the damage.
            Ok(None) | Err(StoreError::Corrupt { .. }) => continue,
            Err(error) => return Err(error),
        };
        if let Ok(record) = stored.verify(rules, now) {
            records.push((record, entry));
        }
    }

    Ok((records, next.map(|next| scan.after(next))))
}

fn leased_slots(reader: &Reader, key: Key) -> Result<Vec<Slot>, StoreError> {
    let mut slots = Vec::new();
    let mut scan = Scan::keys(key, key, MAX_PAGE_RECORDS).leased();
    loop {
        let (entries, next) = reader.entries(&scan)?;
        slots.extend(entries.into_iter().map(|(slot, _)| slot));
        match next {
            Some(next) => scan = scan.after(next),
            None => return Ok(slots),
        }
    }
}
