//! Restores the damaged records of this node's store from the other holders.
//!
//! Repair fetches only the records that this node should hold. A leased record is often not among
//! them, and may expire within seconds, so each damaged record gets a read of its own.

use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::record::Slot;
use kad_core::{Command, Event, Input, Kind, Read, StoreReply, UnixTime, Verdict, outcome};
use kad_net::quic::NodeAddress;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{LocalStore, Node};
use crate::NodeError;
use crate::connectivity::backoff::Backoff;

/// The pause between two attempts to restore a record. It doubles up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The slots that are in memory at a time.
const PAGE_SIZE: usize = 256;

/// The reads that run concurrently: a few percent of the node's queries.
const MAX_READS: usize = 8;

impl LocalStore<'_> {
    /// The number of records that were found damaged, and are not restored yet. The lists of
    /// [records](Self::records) and of [leases](Self::leases) lack them.
    #[must_use]
    pub fn count_damaged(self) -> usize {
        self.node.inner.reader.count_damaged()
    }

    /// Gives up the records that are [damaged](crate::diagnostics::HealthProblem::Damaged) in this
    /// node's store, and returns their number. Their leases end, and an older version of such a
    /// record may return.
    ///
    /// The node restores damaged records by itself. Call this only for records that no node has any
    /// more. Each record gets a last attempt, and stays if it can be read or restored.
    ///
    /// # Errors
    /// [`NodeError::Store`] or [`NodeError::Stopped`]. Some records may have been dropped.
    pub async fn drop_damaged(self) -> Result<u64, NodeError> {
        let inner = &self.node.inner;
        self.node.restore_now().await?;

        let mut dropped = 0;
        let mut page = inner.reader.damaged(None, PAGE_SIZE);
        while let Some(&last) = page.last() {
            dropped += inner.storage.remove_damaged(page).await?;
            page = inner.reader.damaged(Some(last), PAGE_SIZE);
        }
        Ok(dropped)
    }
}

impl Node {
    /// Restores records whenever the store has damaged records. Runs until the node stops.
    pub(super) async fn keep_restoring(self) {
        let mut damage = self.inner.storage.damage();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let restoring = async {
            loop {
                damage.mark_unchanged();
                self.restore_all().await;
                // The reads of an attempt can find new damage, which must not cause a busy loop.
                sleep(MIN_RETRY_DELAY).await;

                let retry = async {
                    if self.inner.reader.count_damaged() == 0 {
                        return pending().await;
                    }
                    // A new peer may be the holder that was missing.
                    tokio::select! {
                        () = sleep(backoff.next_delay()) => {}
                        () = self.next_contact(), if self.network_kind().is_trusted() => {}
                    }
                };
                tokio::select! {
                    () = retry => {}
                    Ok(()) = damage.changed() => backoff.reset(),
                }
            }
        };
        tokio::select! {
            biased;
            () = self.stopped() => {}
            () = restoring => {}
        }
    }

    /// Whether the store has damaged records that no attempt has failed to restore. A record that is
    /// lost everywhere does not count, or it would keep all its holders from being ready.
    pub(super) fn is_restoring(&self) -> bool {
        let unrestorable = self.inner.storage.unrestorable.load(Ordering::Relaxed);
        self.inner.reader.count_damaged() > unrestorable
    }

    /// Makes one attempt for each record that a read has found damaged, and returns the number of
    /// records that stay damaged.
    pub(super) async fn restore_now(&self) -> Result<usize, NodeError> {
        // The writer may not have flagged the damage that the latest reads have found.
        self.inner.storage.enqueue(|_| Ok(())).await.await?;

        self.restore_all().await;
        Ok(self.inner.reader.count_damaged())
    }

    async fn next_contact(&self) {
        let mut events = self.events();
        loop {
            match events.recv().await {
                Ok(Event::ContactAdded(_)) => return,
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return pending().await,
            }
        }
    }

    /// Makes one attempt for each damaged record.
    async fn restore_all(&self) {
        let mut failed = 0;
        let mut page = self.inner.reader.damaged(None, PAGE_SIZE);
        while let Some(&last) = page.last() {
            let attempts = stream::iter(page).map(|slot| self.restore(slot));
            let results: Vec<_> = attempts.buffer_unordered(MAX_READS).collect().await;

            let restored = results.iter().flatten().count();
            failed += results.len() - restored;
            if restored > 0 {
                tracing::info!(restored, "damaged records were restored from other nodes");
                // A repair also looks for due leases, which a restored lease may be by now.
                let first_due = self.inner.storage.stats().first_due;
                if first_due.is_some_and(|due| due <= self.now()) {
                    let _ = self.inner.engine.feed(Input::Repair).await;
                }
            }
            page = self.inner.reader.damaged(Some(last), PAGE_SIZE);
        }
        let storage = &self.inner.storage;
        storage.unrestorable.store(failed, Ordering::Relaxed);
    }

    /// Reads a record from its holders, and offers it to the store; `None` unless it can then
    /// be read.
    async fn restore(&self, slot: Slot) -> Option<()> {
        let read = match slot.kind {
            Kind::Immutable => Read::Large,
            // A single holder may have the newest version, so ask each holder that is not late.
            _ => Read::AtLeast(u64::MAX),
        };
        let command = Command::Get {
            key: slot.key,
            kind: slot.kind,
            read,
            quorum: None,
            allow_stale: true,
        };
        let engine = &self.inner.engine;
        let (found, _): (outcome::Found<NodeAddress>, _) = engine.ask(command).await.ok()?;
        let mut records = found.records.into_iter().chain(found.withdrawals);
        let record = records.find(|record| record.slot() == slot)?;

        let (done, reply) = oneshot::channel();
        let origin = Origin::ReadRepair(Source::UNKNOWN);
        // If the store's queue is full, `done` is dropped, and the next attempt follows.
        let _ = self
            .inner
            .storage
            .put(vec![record.into()], origin, UnixTime::NEVER, |reply| {
                drop(done.send(reply));
            });
        let StoreReply::Put(verdicts) = reply.await.ok()? else {
            return None;
        };
        if verdicts != [Verdict::Stored] {
            return None;
        }

        let read_back = self.read_store(move |reader| reader.get(&slot)).await;
        read_back.ok().map(drop)
    }
}
