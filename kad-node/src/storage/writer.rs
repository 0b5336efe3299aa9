//! The loop of the store's thread, which applies, flushes and answers writes.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use kad_core::{
    Kind, NodeId, RawRecord, Record, RecordError, Slot, Source, StoreEntry, StoreReply, UnixTime, Verdict,
};
use kad_store::{Put, Reader, Store, StoreError};

use super::health::is_lasting;
use super::{Callback, Counters, Write, WriteKind, purge};
use crate::clock::unix_now;
use crate::storage::policy::Policy;

/// The most writes that share one flush, which limits how long the first one waits.
const MAX_BATCH: usize = 256;

/// The most damaged records that could not be removed and are not tried again before a restart. Beyond this number the
/// disk is failing, and no further removal is tried.
const MAX_UNDELETABLE: usize = 1024;

/// The first pause after the store has failed; it doubles up to [`LONGEST_PAUSE`]. Writes are refused during the pause.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause, and so the longest time until a repaired or emptied disk is used again.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// When a failed store is checked again.
#[derive(Debug, Clone, Copy)]
struct Retry {
    at: Instant,
    /// The pause before this check.
    pause: Duration,
}

/// The store, and the writes that its next flush completes.
pub(super) struct Writer {
    store: Store,
    admission: Admission,
    counters: Arc<Counters>,
    undeletable: BTreeSet<Slot>,
    /// Writes that are answered after the next flush.
    done: Vec<(Callback, StoreReply)>,
    /// `None` while the store works.
    retry: Option<Retry>,
}

/// Decides which records are accepted, by the deny list and the application's validator.
struct Admission {
    policy: Arc<Policy>,
    reader: Reader,
    /// Changes since the last flush, which the reader does not see; `None` for removed records. Filled only if the
    /// application has a validator. The store flushes after [`MAX_BATCH_SLOTS`](kad_store::store::MAX_BATCH_SLOTS)
    /// slots, which limits its size.
    pending: HashMap<Slot, Option<RawRecord>>,
}

impl Admission {
    fn admits(&self, entry: &StoreEntry, put: &Put<'_>) -> bool {
        if purge::is_denied(&self.policy, entry) {
            return false;
        }
        // The validator does not apply to the application's own records.
        if put.own.is_some() {
            return true;
        }
        let slot = put.record.slot();
        let held = || match self.pending.get(&slot) {
            Some(pending) => pending.clone(),
            None => self.reader.get(&slot).ok().flatten().map(|stored| stored.raw),
        };
        match self.policy.may_replace(held, put.record, unix_now()) {
            Ok(()) => true,
            Err(until) => {
                // Otherwise each comparison with a holder of this version would fetch it again. If the current record
                // is removed earlier, this version returns with a STORE request or a comparison after `until`.
                self.policy.note_unwanted(put.record, until);
                false
            }
        }
    }

    fn note_stored(&mut self, record: &Record) {
        // Immutable records have a single version.
        if self.policy.chooses() && record.kind() != Kind::Immutable {
            self.pending.insert(record.slot(), Some(record.as_raw().clone()));
        }
    }

    fn note_removed(&mut self, slot: &Slot) {
        if self.policy.chooses() && slot.kind != Kind::Immutable {
            self.pending.insert(*slot, None);
        }
    }
}

impl Writer {
    pub(super) fn new(store: Store, policy: Arc<Policy>, counters: Arc<Counters>) -> Self {
        let admission = Admission {
            policy,
            reader: store.reader(),
            pending: HashMap::new(),
        };
        Self {
            store,
            admission,
            counters,
            undeletable: BTreeSet::new(),
            done: Vec::new(),
            retry: None,
        }
    }

    /// Whether the store works. A failed store is checked again once its pause is over.
    fn works(&mut self) -> bool {
        let Some(retry) = self.retry else {
            return true;
        };
        if Instant::now() < retry.at {
            return false;
        }
        match self.store.check() {
            Ok(()) => {
                self.retry = None;
                self.counters.health.note_success();
                true
            }
            Err(error) => {
                self.note_error(&error);
                false
            }
        }
    }

    fn note_error(&mut self, error: &StoreError) {
        self.counters.health.note_error(error);
        let now = Instant::now();
        let pause = match self.retry {
            _ if !is_lasting(error) => return,
            // Several writes of one batch may fail; they count as one failure.
            Some(retry) if now < retry.at => return,
            Some(retry) => (retry.pause * 2).min(LONGEST_PAUSE),
            None => FIRST_PAUSE,
        };
        let at = now + pause;
        self.retry = Some(Retry { at, pause });
    }

    /// Runs until all senders are dropped.
    pub(super) fn run(mut self, waiting: &Receiver<Write>) {
        while let Ok(first) = waiting.recv() {
            for write in std::iter::once(first).chain(waiting.try_iter().take(MAX_BATCH - 1)) {
                match write {
                    Write::Answered(kind, answer) => {
                        let reply = self.apply(kind);
                        self.done.push((answer, reply));
                    }
                    Write::Discard(slot) => {
                        // In a batch of its own: if the removal fails, other writes must not fail with it.
                        self.flush();
                        self.discard(slot);
                    }
                    Write::Check => {
                        let (at, pause) = (Instant::now(), FIRST_PAUSE);
                        self.retry.get_or_insert(Retry { at, pause });
                        self.works();
                    }
                }
            }
            self.flush();
        }
    }

    fn apply(&mut self, kind: WriteKind) -> StoreReply {
        if !self.works() {
            self.counters.failures.fetch_add(1, Ordering::Relaxed);
            return StoreReply::Failed;
        }
        match kind {
            WriteKind::Put {
                entries,
                due,
                own,
                source,
                sender,
            } => self.put(entries, due, own, (source, sender)),
            WriteKind::Expire { now, limit } => match self.store.expire(now, limit) {
                Ok(removed) => StoreReply::Expired {
                    more: removed >= limit,
                },
                Err(error) => {
                    self.note_error(&error);
                    StoreReply::Failed
                }
            },
            WriteKind::Remove { slots } => {
                for slot in slots {
                    if let Err(error) = self.remove(&slot) {
                        self.note_error(&error);
                        return StoreReply::Failed;
                    }
                }
                StoreReply::Expired { more: false }
            }
        }
    }

    fn put(
        &mut self,
        entries: Vec<StoreEntry>,
        due: UnixTime,
        own: bool,
        (source, sender): (Source, Option<NodeId>),
    ) -> StoreReply {
        let mut verdicts = Vec::with_capacity(entries.len());
        for entry in entries {
            let record = match &entry.record {
                Ok(record) => record,
                Err(error) => {
                    verdicts.push(Verdict::Refused(*error));
                    continue;
                }
            };
            let put = Put {
                record,
                expected: entry.expected,
                due,
                own: own.then(|| Duration::from_secs(record.expiry().secs_since(unix_now()))),
                source,
                sender,
            };
            if !self.admission.admits(&entry, &put) {
                verdicts.push(Verdict::Refused(RecordError::Denied));
                continue;
            }
            let verdict = match self.store.put(put) {
                Err(StoreError::BatchFull) => {
                    if !self.flush() {
                        verdicts.fill(Verdict::Failed);
                    }
                    self.store.put(put)
                }
                other => other,
            };
            if matches!(verdict, Ok(Verdict::Stored)) {
                self.admission.note_stored(record);
            }
            verdicts.push(verdict.unwrap_or_else(|error| {
                self.note_error(&error);
                self.counters.failures.fetch_add(1, Ordering::Relaxed);
                Verdict::Failed
            }));
            self.counters.puts.fetch_add(1, Ordering::Relaxed);
        }
        StoreReply::Put(verdicts)
    }

    fn remove(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        let removed = match self.store.remove(slot) {
            Err(StoreError::BatchFull) => {
                self.flush();
                self.store.remove(slot)
            }
            other => other,
        };
        if matches!(removed, Ok(true)) {
            self.admission.note_removed(slot);
        }
        removed
    }

    /// Removes a damaged record. If this fails, it is not tried again.
    fn discard(&mut self, slot: Slot) {
        if self.undeletable.contains(&slot) || self.undeletable.len() >= MAX_UNDELETABLE || !self.works() {
            return;
        }
        let discarded = self.store.discard(&slot);
        let discarded = discarded.and_then(|discarded| self.store.flush().map(|()| discarded));
        self.counters.note_usage(self.store.usage());
        match discarded {
            Ok(discarded) => {
                let discarded = u64::from(discarded);
                self.counters.discarded.fetch_add(discarded, Ordering::Relaxed);
            }
            Err(error) => {
                tracing::error!(key = %slot.key, %error, "a damaged record could not be removed; check the disk");
                self.counters.failures.fetch_add(1, Ordering::Relaxed);
                self.undeletable.insert(slot);
            }
        }
    }

    /// Flushes once for all waiting writes, and answers them. If the flush fails, none of them is acknowledged. Returns
    /// whether it succeeded.
    fn flush(&mut self) -> bool {
        let started = Instant::now();
        let flushed = match self.retry {
            None => self.store.flush(),
            // Earlier writes of this batch must not be acknowledged either.
            Some(_) => Err(StoreError::Closed),
        };
        let counters = &self.counters;
        counters.flushes.fetch_add(1, Ordering::Relaxed);
        let micros = started.elapsed().as_micros() as u64;
        counters.flush_micros.fetch_add(micros, Ordering::Relaxed);
        counters.note_usage(self.store.usage());
        *counters.evictions.lock().unwrap_or_else(PoisonError::into_inner) = self.store.eviction_stats();
        self.admission.pending.clear();
        if let Err(error) = &flushed {
            counters
                .failures
                .fetch_add(self.done.len() as u64, Ordering::Relaxed);
            if self.retry.is_none() {
                self.note_error(error);
            }
        }
        for (answer, reply) in self.done.drain(..) {
            answer(if flushed.is_ok() {
                reply
            } else {
                StoreReply::Failed
            });
        }
        flushed.is_ok()
    }
}
