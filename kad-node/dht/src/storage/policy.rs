//! The records that this node refuses or postpones, by its deny list and by the application's
//! validator.
//!
//! Both are applied in the task that has verified a record, so the core sees only accepted records.
//!
//! ```text
//!   STORE ──────► verified ─┐                  ┌─ no ──► the peer gets: denied, or postponed
//!   answers ────► verified ─┤                  ├─ no ──► removed from the answer
//!   local reads ► verified ─┼► list, Validator ┤
//!   put ────────────────────┘                  └─ yes ─► the core ─► the store's writer: list
//! ```

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kad_core::driver::Leased;
use kad_core::limits::Source;
use kad_core::protocol::{Coverage, Found, MAX_PEER_RECORD_BYTES, Request, Response, StoreEntry};
use kad_core::record::Content;
use kad_core::replication::summary::listed_mark;
use kad_core::{Contact, Key, Kind, Record, RecordError, StoreReply};
use kad_net::peer_record::PeerRecord;
use kad_net::quic::NodeAddress;
use kad_net::wire::Scope;
use kad_net::wire::announcement::split_address;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::validator::{Decision, Entry, GuardedValidator, RecordOrigin, VALIDATION_DEADLINE};
use crate::fair_queue::FairQueue;
use crate::local_store::DenyList;

/// Refused records, and postponed records, that repair skips although peers offer them. When a list
/// is full, the oldest record is dropped, and may be fetched once more.
const MAX_MARKS: usize = 4096;

/// Concurrent calls of the validator for the records of public peers in an open network.
const MAX_VALIDATIONS: usize = 1024;

/// The part of these calls for one subnet: the records of one message.
const MAX_VALIDATIONS_PER_SUBNET: usize = kad_core::protocol::MAX_RECORDS;

/// How long the record of a STORE waits for a permit. This is the backpressure on a batch, whose
/// writer waits for 30 s while its other records are acknowledged.
const MAX_STORE_WAIT: Duration = Duration::from_secs(25);

/// A record that is not accepted keeps its permit for a further 15 times the duration of its call.
/// So a subnet that sends only such records has 4 calls in flight on average.
const PENALTY_FACTOR: u32 = 15;

/// The longest penalty, which ends before the next record has reached its deadline.
const MAX_PENALTY: Duration = Duration::from_millis(1500);

/// The deny list and the validator, shared by the node's tasks and the store's writer.
pub(crate) struct Policy {
    validator: Option<Arc<GuardedValidator>>,
    /// Shares the validator among subnets.
    validations: FairQueue,
    /// Whether peers are strangers, whose subnets have quotas.
    has_quotas: AtomicBool,
    /// Whether the node has the shared set of a closed network.
    has_shared_set: bool,
    denied: RwLock<Arc<DenyList>>,
    refused: Mutex<RecentMarks>,
    /// The records that the validator has postponed in the running repair.
    undecided: Mutex<RecentMarks>,
    /// Changes whenever earlier decisions may no longer hold.
    changes: watch::Sender<()>,
    /// Changes whenever the node does not store a record because the validator has postponed it.
    postponed: watch::Sender<()>,
}

impl Policy {
    pub(crate) fn new(
        validator: Option<Arc<GuardedValidator>>,
        denied: DenyList,
        has_shared_set: bool,
    ) -> Self {
        Self {
            validator,
            validations: FairQueue::with_quota(MAX_VALIDATIONS, MAX_VALIDATIONS_PER_SUBNET),
            has_quotas: AtomicBool::new(false),
            has_shared_set,
            denied: RwLock::new(Arc::new(denied)),
            refused: Mutex::default(),
            undecided: Mutex::default(),
            changes: watch::Sender::default(),
            postponed: watch::Sender::default(),
        }
    }

    /// Limits the calls of the validator that each subnet causes.
    pub(crate) fn set_quotas(&self, has_quotas: bool) {
        self.has_quotas.store(has_quotas, Ordering::Relaxed);
    }

    pub(crate) const fn has_validator(&self) -> bool {
        self.validator.is_some()
    }

    /// The current deny list.
    pub(crate) fn denied(&self) -> Arc<DenyList> {
        self.denied.read().clone()
    }

    /// Whether the deny list has a key.
    pub(crate) fn denies_key(&self, key: Key) -> bool {
        self.denied().contains_key(key)
    }

    /// Replaces the deny list.
    pub(crate) fn set_deny_list(&self, list: DenyList) {
        *self.denied.write() = Arc::new(list);
        self.forget_decisions();
    }

    /// Lets repair fetch refused records again, and lets watches check their records again.
    pub(crate) fn forget_decisions(&self) {
        *self.refused.lock() = RecentMarks::default();
        self.changes.send_replace(());
    }

    /// Lets the next repair fetch the postponed records again.
    pub(crate) fn on_repaired(&self) {
        *self.undecided.lock() = RecentMarks::default();
    }

    /// Changes with each call of [`forget_decisions`](Self::forget_decisions).
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Changes with each record that the node would have stored, but for [`Decision::Later`].
    pub(crate) fn postponed(&self) -> watch::Receiver<()> {
        self.postponed.subscribe()
    }

    /// A record as the application sees it.
    pub(crate) fn entry(&self, record: &Record) -> Entry {
        to_entry(record)
    }

    /// Whether a record belongs to the node itself, and not to its application.
    pub(crate) fn is_own(&self, record: &Record) -> bool {
        self.has_shared_set && record.content() == Content::SHARED || is_peer_record(record)
    }

    /// Checks a record against the deny list and the validator.
    pub(crate) async fn decide(&self, record: &Record, origin: RecordOrigin) -> Decision {
        if self.denied().has_record(record) {
            return Decision::refuse("the key or the publisher is on the deny list of this node");
        }
        match &self.validator {
            Some(validator) if !self.is_own(record) => {
                validator.validate(&self.entry(record), origin).await
            }
            _ => Decision::Accept,
        }
    }

    /// Decides about a record within the quota of the subnet that has sent it. A record that gets no
    /// permit in time is postponed.
    pub(crate) async fn decide_within_quota(
        &self,
        record: &Record,
        origin: RecordOrigin,
        sender: Source,
    ) -> Decision {
        let needs_permit =
            self.has_validator() && sender.to_subnet().is_some() && !self.is_own(record);
        if !needs_permit || !self.has_quotas.load(Ordering::Relaxed) {
            return self.decide(record, origin).await;
        }
        let patience = match origin {
            RecordOrigin::Writer(_) => MAX_STORE_WAIT,
            _ => VALIDATION_DEADLINE,
        };
        let Ok(permit) = timeout(patience, self.validations.acquire(sender)).await else {
            return Decision::Later;
        };

        let began = Instant::now();
        let decision = self.decide(record, origin).await;
        let penalty = MAX_PENALTY.min(PENALTY_FACTOR * began.elapsed());
        if decision != Decision::Accept && !penalty.is_zero() {
            tokio::spawn(async move {
                sleep(penalty).await;
                drop(permit);
            });
        }
        decision
    }

    /// Decides about records concurrently, so that they share one deadline. The sender of local
    /// records is [`Source::UNKNOWN`].
    pub(crate) async fn decide_all<'a>(
        &self,
        records: impl IntoIterator<Item = &'a Record>,
        origin: RecordOrigin,
        sender: Source,
    ) -> Vec<Decision> {
        let deciding = Vec::from_iter(
            records
                .into_iter()
                .map(|record| self.decide_within_quota(record, origin, sender)),
        );
        if self.validator.is_some() {
            return join_all(deciding).await;
        }
        let mut decisions = Vec::with_capacity(deciding.len());
        for decision in deciding {
            decisions.push(decision.await);
        }
        decisions
    }

    /// Replaces the records of a request that are not accepted with an error.
    pub(crate) async fn filter_request(
        &self,
        mut request: Request,
        from: &Contact<NodeAddress>,
    ) -> Request {
        match &mut request {
            Request::Store { entries, .. } => {
                let is_undecided =
                    |entry: &&mut StoreEntry| entry.record.is_ok() && entry.refusal.is_none();
                let undecided = Vec::from_iter(entries.iter_mut().filter(is_undecided));
                let records = Vec::from_iter(undecided.iter().flat_map(|entry| &entry.record));
                let decisions = self
                    .decide_all(records, RecordOrigin::Writer(from.id), Source::of(from))
                    .await;
                for (entry, decision) in undecided.into_iter().zip(decisions) {
                    match decision {
                        Decision::Accept => {}
                        Decision::Refuse(_) => entry.refuse(RecordError::Denied),
                        Decision::Later => {
                            self.on_postponed();
                            entry.refuse(RecordError::Postponed);
                        }
                    }
                }
            }
            // No version is this high, so the store returns no record.
            Request::FindValue(ask) if self.denies_key(ask.key) => ask.min_version = u64::MAX,
            _ => {}
        }
        request
    }

    /// Removes the records that are not accepted from a response.
    pub(crate) async fn filter_response(
        &self,
        mut response: Response<NodeAddress>,
        from: &Contact<NodeAddress>,
    ) -> Response<NodeAddress> {
        let origin = RecordOrigin::Holder(from.id);
        // Answers have a quota of their own, so that they do not wait behind a batch.
        let sender = Source::passed_on_by(from);
        match &mut response {
            Response::Values {
                found, coverage, ..
            } => self.filter_found(found, coverage, origin, sender).await,
            Response::Nodes { peer_record, .. } => {
                peer_record.take_if(|record| self.denied().has_record(record));
            }
            Response::Fetched { records } => {
                let decisions = self.decide_all(&*records, origin, sender).await;
                for (record, decision) in std::mem::take(records).into_iter().zip(decisions) {
                    let mark = listed_mark(record.mark(), false);
                    match decision {
                        Decision::Accept => records.push(record),
                        Decision::Refuse(_) => self.refused.lock().insert(mark),
                        Decision::Later => {
                            self.undecided.lock().insert(mark);
                            self.on_postponed();
                        }
                    }
                }
            }
            _ => {}
        }
        response
    }

    /// Removes the records that are not accepted from the store's reply to a read of the
    /// application.
    pub(crate) async fn filter_local_read(&self, mut reply: StoreReply) -> StoreReply {
        if let StoreReply::Found {
            found, coverage, ..
        } = &mut reply
        {
            self.filter_found(found, coverage, RecordOrigin::Local, Source::UNKNOWN)
                .await;
        }
        reply
    }

    /// Keeps the accepted records, and marks an answer with a postponed record.
    async fn filter_found(
        &self,
        found: &mut Vec<Found>,
        coverage: &mut Coverage,
        origin: RecordOrigin,
        sender: Source,
    ) {
        let mut records = Vec::new();
        for found in &*found {
            if let Found::Record(record) = found {
                records.push(record);
            }
        }
        let decisions = self.decide_all(records, origin, sender).await;
        let mut remaining = decisions.iter();
        found.retain(|found| {
            matches!(found, Found::Digest { .. }) || remaining.next() == Some(&Decision::Accept)
        });
        if decisions.contains(&Decision::Later) {
            *coverage = Coverage::Postponed;
        }
    }

    fn on_postponed(&self) {
        self.postponed.send_replace(());
    }

    /// Removes denied records from a reply of the store, as purging them takes time.
    pub(crate) fn filter_reply(&self, mut reply: StoreReply) -> StoreReply {
        let denied = self.denied();
        match &mut reply {
            StoreReply::Found { found, .. } => {
                found.retain(
                    |found| !matches!(found, Found::Record(record) if denied.has_record(record)),
                );
            }
            StoreReply::Fetched { records, .. } => {
                records.retain(|record| !denied.has_record(record));
            }
            StoreReply::Due(due) => due.retain(|due| match &due.record {
                Leased::Record(record) => !denied.has_record(record),
                Leased::Unread(value) => !denied.contains_key(value.key),
            }),
            // Refused and postponed records would take the place of other records in each response.
            StoreReply::Missing(marks) => {
                self.refused.lock().remove_from(marks);
                let missing = marks.len();
                self.undecided.lock().remove_from(marks);
                if marks.len() < missing {
                    self.on_postponed();
                }
            }
            _ => {}
        }
        reply
    }
}

fn to_entry(record: &Record) -> Entry {
    let (name, value) = match record.kind() {
        Kind::Provider => (
            record.as_bytes().slice_ref(record.instance()),
            split_address::<NodeAddress>(&record.value(), Scope::Any).1,
        ),
        _ => (record.as_bytes().slice_ref(record.name()), record.value()),
    };
    Entry {
        kind: record.kind(),
        key: record.key(),
        name,
        subkey: record.subkey(),
        version: record.version(),
        value,
        content: record.content(),
        author: record.author(),
        is_deletion: record.is_tombstone()
            || record.kind() == Kind::KeyValue && Some(record.end()) <= record.issued(),
        expires: record.end(),
        has_horizon: record.has_horizon(),
    }
}

/// Whether a record is a peer record. Other records under a node's id
/// do not count, or they would carry any data past the validator.
fn is_peer_record(record: &Record) -> bool {
    let may_be_peer_record = record.kind() == Kind::Signed
        && record.salt().is_empty()
        && record.as_bytes().len() <= MAX_PEER_RECORD_BYTES;
    may_be_peer_record && PeerRecord::<NodeAddress>::of(record, Scope::Any).is_some()
}

/// Marks of records, oldest first.
#[derive(Default)]
struct RecentMarks {
    marks: HashSet<u128>,
    order: VecDeque<u128>,
}

impl RecentMarks {
    fn remove_from(&self, marks: &mut Vec<u128>) {
        marks.retain(|mark| !self.marks.contains(&listed_mark(*mark, false)));
    }

    fn insert(&mut self, mark: u128) {
        if self.marks.insert(mark) {
            self.order.push_back(mark);
        }
        if self.order.len() > MAX_MARKS
            && let Some(oldest) = self.order.pop_front()
        {
            self.marks.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;
