//! The holder's side of watches: answers WATCH from the store's change log.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kad_core::limits::{Source, is_within_quota};
use kad_core::protocol::{MAX_RECORDS, Rejection, Response};
use kad_core::record::{MAX_SIGNED_VALUE, ReplicaClass, Slot};
use kad_core::{Kademlia, NodeId};
use kad_net::admission::Gate;
use kad_net::quic::NodeAddress;
use kad_net::wire::Codec;
use kad_net::wire::watch::{Changes, Filter, MAX_WAIT, Watch};
use kad_net::{Inbound, Reply};
use kad_store::{Reader, StoreError};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument as _;

use super::handle::WeakDriverHandle;
use crate::environment::Environment;
use crate::storage::Storage;
use crate::tasks::Tasks;

/// Requests that wait for their admission. The transport holds back further requests.
const MAX_QUEUED: usize = 64;

/// Answers that are read from the store concurrently. Further answers wait.
const MAX_READS: usize = 4;

/// An answer takes no further record once it has this many bytes.
const ANSWER_BYTES: usize = 64 * 1024;

/// The pause of a waiting request after changes that it does not watch, so that not every flush
/// wakes every request.
const SCAN_PAUSE: Duration = Duration::from_millis(20);

/// The shortest interval between two warnings about refused watchers.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Reports the changes of this node's store, to peers and to this node's own watches.
pub(crate) struct ChangeFeed {
    storage: Arc<Storage>,
    reader: Reader,
    environment: Environment,
    reads: Arc<Semaphore>,
}

impl ChangeFeed {
    pub(crate) fn new(storage: Arc<Storage>, reader: Reader, environment: Environment) -> Self {
        Self {
            storage,
            reader,
            environment,
            reads: Arc::new(Semaphore::new(MAX_READS)),
        }
    }

    /// Waits at most [`MAX_WAIT`] for records that match. `None` if the cursor is invalid, or the
    /// store fails.
    pub(crate) async fn wait(
        &self,
        Watch {
            cursor,
            mut filters,
        }: Watch,
    ) -> Option<Changes> {
        let mut log = self.storage.change_log.clone();
        let deadline = Instant::now() + MAX_WAIT;
        let mut changes = Changes {
            cursor: cursor.unwrap_or_else(|| log.borrow().end()),
            depth: 0,
            records: Vec::new(),
            is_partial: false,
            kinds: Vec::new(),
        };
        filters.sort_unstable();
        let is_watched = |slot: &Slot| {
            filters
                .binary_search(&Filter::new(slot.kind, slot.key))
                .is_ok()
        };
        while cursor.is_some() && Instant::now() < deadline {
            let slots: Vec<_> = {
                let log = log.borrow_and_update();
                let mut seen = HashSet::new();
                let slots = log
                    .since(changes.cursor)?
                    .filter(|(_, slot)| is_watched(slot) && seen.insert(*slot));
                changes.cursor = log.end();
                slots.take(MAX_RECORDS + 1).collect()
            };
            if !slots.is_empty() {
                return self.read(slots, changes).await;
            }
            sleep(SCAN_PAUSE).await;
            timeout_at(deadline, log.changed())
                .await
                .unwrap_or(Ok(()))
                .ok()?;
        }
        Some(changes)
    }

    /// Adds the records that fit, and moves the cursor back to the first slot that does not.
    async fn read(&self, slots: Vec<(u64, Slot)>, mut changes: Changes) -> Option<Changes> {
        let permit = self.reads.clone().acquire_owned().await;
        let reader = self.reader.clone();
        let now = self.environment.now();
        let read = self.environment.blocking(move || {
            let _permit = permit;
            let mut bytes = 0;
            for (index, (cursor, slot)) in slots.into_iter().enumerate() {
                if index == MAX_RECORDS || bytes >= ANSWER_BYTES {
                    return Ok(Changes { cursor, ..changes });
                }
                changes.is_partial |= reader.has_overflow(slot.key, slot.kind, now);
                if let Some(stored) = reader.get(&slot)? {
                    bytes += stored.raw.as_bytes().len();
                    changes.records.push(stored.raw.as_bytes().clone());
                }
            }
            Ok::<_, StoreError>(changes)
        });
        read.await.ok()?.ok()
    }

    /// Whether the store would take a new signed record. Otherwise a watcher would wait here in
    /// vain.
    pub(crate) fn is_writable(&self) -> bool {
        self.storage.error().is_none()
            && !self.storage.may_be_taken_over()
            && self.storage.stats().free_bytes > MAX_SIGNED_VALUE as u64
    }
}

/// Serves the WATCH requests of peers.
pub(crate) struct Watchers {
    pub(crate) feed: ChangeFeed,
    pub(crate) engine: WeakDriverHandle,
    pub(crate) codec: Codec,
    pub(crate) gate: Gate,
    pub(crate) k: usize,
    /// The size of the transport's pool. Waiting peers occupy at most a quarter of it.
    pub(crate) connections: usize,
}

impl Watchers {
    /// Serves requests until the returned sender is dropped.
    pub(crate) fn start<R: Reply>(self, tasks: &Tasks) -> mpsc::Sender<Inbound<NodeAddress, R>> {
        let (sender, requests) = mpsc::channel(MAX_QUEUED);
        tasks.spawn("watchers", Arc::new(self).run(requests));
        sender
    }

    /// Serves the long-poll requests of watching peers. Each peer can have one pending request, and
    /// each subnet has a quota of the total. Dropping a reply answers *busy*.
    async fn run(self: Arc<Self>, mut requests: mpsc::Receiver<Inbound<NodeAddress, impl Reply>>) {
        let mut tasks = JoinSet::new();
        let mut waiting = HashMap::<NodeId, (Source, AbortHandle)>::new();
        let limit = self.connections.div_ceil(4);
        let mut next_warning = Instant::now();

        while let Some(Inbound {
            from,
            frame,
            mut reply,
        }) = requests.recv().await
        {
            while tasks.try_join_next().is_some() {}
            waiting.retain(|_, (_, task)| !task.is_finished());

            // A new request replaces the peer's pending request.
            if let Some((_, previous)) = waiting.remove(&from.id) {
                previous.abort();
            }

            let source = Source::of(&from);
            if !is_within_quota(waiting.values().map(|(source, _)| *source), source, limit) {
                if next_warning <= Instant::now() {
                    next_warning = Instant::now() + WARNING_INTERVAL;
                    tracing::warn!(address = %from.address, waiting = waiting.len(), limit,
                        "too many peers, or too many of one subnet, watch records at this node; \
                         further peers use other holders");
                }
                continue;
            }

            reply.defer();
            let watchers = self.clone();
            let id = from.id;
            let answering = async move {
                let answer = match watchers.answer(frame).await {
                    Ok(changes) => changes.encode(),
                    Err(reason) => watchers.codec.encode_response(
                        watchers.feed.environment.now(),
                        &Response::<NodeAddress>::Rejected(reason),
                    ),
                };
                match answer {
                    // The peer may have lost access while its request was pending.
                    Ok(_) if watchers.gate.refuses(&from) => {}
                    Ok(frame) => reply.send(frame).await,
                    Err(error) => tracing::error!(%error, "a response could not be encoded"),
                }
            };
            let task = tasks.spawn(answering.in_current_span());
            waiting.insert(id, (source, task));
        }
    }

    async fn answer(&self, frame: Bytes) -> Result<Changes, Rejection> {
        let request = Watch::decode(&frame).map_err(|error| error.rejection())?;
        let k = self.k;
        drop(frame);
        self.check().await?;
        let is_first = request.cursor.is_none();
        let mut changes = self.feed.wait(request).await.ok_or(Rejection::Busy)?;
        if is_first {
            let classes = self.codec.rules().types.classes().into_iter();
            changes
                .kinds
                .extend(classes.filter_map(ReplicaClass::optional_kind));
        }
        let depth = self.engine.inspect(move |machine| depth(machine, k)).await;
        Ok(Changes {
            depth: depth.ok_or(Rejection::Busy)?,
            ..changes
        })
    }

    /// Refuses unless writers store their records at this node.
    async fn check(&self) -> Result<(), Rejection> {
        match self
            .engine
            .inspect(|machine| (machine.is_client(), machine.takes_records()))
            .await
        {
            Some((true, _)) => Err(Rejection::ClientMode),
            Some((_, false)) => Err(Rejection::StoresNothing),
            Some(_) if self.feed.is_writable() => Ok(()),
            _ => Err(Rejection::Busy),
        }
    }
}

/// The value of [`Changes::depth`].
fn depth(machine: &Kademlia<NodeAddress>, k: usize) -> u8 {
    let own = machine.local_id().to_key();
    let mut distances: Vec<_> = machine
        .table()
        .contacts()
        .filter(|entry| entry.stores)
        .map(|entry| entry.contact.id.distance(own))
        .collect();
    distances.sort_unstable();
    distances
        .get(k.div_ceil(2) - 1)
        .map_or(0, |distance| distance.leading_zeros() as u8)
}
