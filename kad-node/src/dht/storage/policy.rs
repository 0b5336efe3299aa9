//! The records that this node refuses: those on its deny list, and those that the application's
//! validator rejects.
//!
//! Both are applied to incoming records in the task that has verified them: to the records of STORE
//! requests, of responses to FIND_VALUE and FETCH, and to puts of the application. In a STORE, the
//! core sees only [`RecordError::Denied`] in place of a refused record, and answers the peer with
//! it.
//!
//! ```text
//!   STORE ──► verified ─┐                  ┌─ no ──► the peer gets: denied
//!   answers ► verified ─┼► list, Validator ┼─ no ──► removed
//!   put ─────────────────┘                 └─ yes ─► the core ─► the store's writer: list, Validator::may_replace
//! ```

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kad_core::raw::{Content, Found, Pinned, RawRecord, Request, Response, StoreReply};
use kad_core::record::precedence;
use kad_core::summary::listed_mark;
use kad_core::{Key, Record, RecordError, Rules, UnixTime};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::DenyList;

/// Refused records that repair does not fetch again, although peers offer them. When the list is
/// full, the oldest is dropped, and may be fetched and refused once more.
const MAX_REFUSED: usize = 4096;

/// Records refused for their content stay refused.
const FOREVER: UnixTime = UnixTime::from_secs(u64::MAX);

/// Decides which records a node accepts, registered with
/// [`Builder::validator`](crate::Builder::validator).
///
/// It is called for every incoming record, from several tasks in parallel, so it should take
/// microseconds and must not block. The node neither stores a refused record nor returns it to the
/// application; other nodes are not affected. Records that were stored before stay until they
/// expire.
///
/// # Panics
/// A panic counts as a refusal, unless the program is built to abort. The log reports only the
/// first one, the panic hook all of them. The node continues to call the validator, so a mutex
/// poisoned by the panic causes the refusal of all further records.
///
/// ```
/// use kad_node::{MutableOptions, Node, Record, Refusal, Validator};
///
/// /// Records under the salt `port` hold a port number, and nothing else.
/// struct Ports;
///
/// impl Validator for Ports {
///     fn admit(&self, record: &Record) -> Result<(), Refusal> {
///         match record.salt() {
///             b"port" if !record.is_tombstone() && record.value().len() != 2 => {
///                 Err(Refusal::new("a port has two bytes"))
///             }
///             _ => Ok(()),
///         }
///     }
/// }
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::builder().listen("127.0.0.1:0".parse()?).validator(Ports).spawn().await?;
/// let options = MutableOptions::default().seq(1);
/// let put = node.put_mutable(node.keypair(), b"port", "eighty", options).await;
/// assert!(put.is_err_and(|error| error.to_string().contains("two bytes")));
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
pub trait Validator: Send + Sync + 'static {
    /// Whether to accept a record, be it to store it for others, to return it to the application,
    /// or to publish it. The record has been verified. The default accepts all.
    ///
    /// # Errors
    /// The reason for the refusal, which the application gets for its own puts, but peers do not.
    fn admit(&self, record: &Record) -> Result<(), Refusal> {
        let _ = record;
        Ok(())
    }

    /// Whether a newer version may replace `held`, which this node stores for others or has pinned.
    /// Not called for puts of the application itself. The default accepts.
    ///
    /// Refusing deviates from the network's order of versions: nodes with other validators keep
    /// other versions, readers may get either, and the older version spreads again from this node.
    /// So refuse only by rules that all nodes of a network share, such as "a final record stays".
    /// The refused version is not fetched again before `held` expires.
    fn may_replace(&self, held: &Record, new: &Record) -> bool {
        let _ = (held, new);
        true
    }
}

/// The reason why a [`Validator`] refused a record, as a sentence for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(String);

impl Refusal {
    /// Creates a refusal with this reason.
    #[must_use]
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// An optional validator.
#[derive(Clone, Default)]
pub(crate) struct OptionalValidator(pub(crate) Option<Arc<dyn Validator>>);

impl fmt::Debug for OptionalValidator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Some" } else { "None" })
    }
}

/// The deny list and the validator, shared by the node's tasks and the store's writer.
pub(crate) struct Policy {
    rules: Rules,
    validator: OptionalValidator,
    denied: RwLock<Arc<DenyList>>,
    refused: Mutex<RefusedRecords>,
    /// Whether a panic of the validator was logged.
    has_panicked: AtomicBool,
}

impl Policy {
    pub(crate) fn new(rules: Rules, validator: OptionalValidator, denied: DenyList) -> Self {
        Self {
            rules,
            validator,
            denied: RwLock::new(Arc::new(denied)),
            refused: Mutex::default(),
            has_panicked: AtomicBool::new(false),
        }
    }

    /// The current deny list. It is replaced as a whole, so a poisoned lock is harmless.
    pub(crate) fn denied(&self) -> Arc<DenyList> {
        self.denied.read().clone()
    }

    /// Replaces the deny list. Records that were refused before may be fetched again.
    pub(crate) fn set_deny_list(&self, list: DenyList) {
        *self.denied.write() = Arc::new(list);
        *self.refused() = RefusedRecords::default();
    }

    /// Checks a record against the deny list and the validator.
    pub(crate) fn admit(&self, record: &Record) -> Result<(), Refusal> {
        if self.denied().has_record(record) {
            return Err(Refusal::new(
                "the key or the publisher is on the deny list of this node",
            ));
        }
        let Some(validator) = self.validator_of(record) else {
            return Ok(());
        };
        let panicked = || Refusal::new("the validator panicked; see the log for the location");
        self.catch_panic(|| validator.admit(record))
            .ok_or_else(panicked)?
    }

    /// The entries of the shared set are not records of the application.
    fn validator_of(&self, record: &Record) -> Option<&dyn Validator> {
        self.validator
            .0
            .as_deref()
            .filter(|_| record.content() != Content::SHARED)
    }

    /// Calls the validator; returns `None` if it panics, as a received record must end neither the
    /// verifying task nor the store's writer.
    fn catch_panic<T>(&self, ask: impl FnOnce() -> T) -> Option<T> {
        // Records are immutable, and the validator is responsible for its own state.
        let answer = catch_unwind(AssertUnwindSafe(ask)).ok();
        if answer.is_none() && !self.has_panicked.swap(true, Ordering::Relaxed) {
            tracing::error!(
                "the validator panicked; the record is refused, and further panics are not logged"
            );
        }
        answer
    }

    /// Replaces the refused records of a request with an error before it reaches the core.
    pub(crate) fn filter_request(&self, mut request: Request) -> Request {
        match &mut request {
            Request::Store { entries } => {
                for entry in entries {
                    let record = entry.record.as_ref();
                    if record.is_ok_and(|record| self.admit(record).is_err()) {
                        entry.record = Err(RecordError::Denied);
                    }
                }
            }
            // No version is this high, so the store returns no record.
            Request::FindValue(ask) if self.denies_key(ask.key) => ask.min_seq = u64::MAX,
            _ => {}
        }
        request
    }

    /// Removes refused records from a response before it reaches the core.
    pub(crate) fn filter_response<A>(&self, mut response: Response<A>) -> Response<A> {
        match &mut response {
            Response::Values { found, .. } => {
                found.retain(
                    |found| !matches!(found, Found::Record(record) if self.admit(record).is_err()),
                );
            }
            Response::Nodes { peer_record, .. } => {
                peer_record.take_if(|record| self.admit(record).is_err());
            }
            Response::Fetched { records } => records.retain(|record| {
                let is_admitted = self.admit(record).is_ok();
                if !is_admitted {
                    self.mark_refused(record, FOREVER);
                }
                is_admitted
            }),
            _ => {}
        }
        response
    }

    /// Removes denied records from a reply of the store, as purging them takes time.
    pub(crate) fn filter_reply(&self, mut reply: StoreReply, now: UnixTime) -> StoreReply {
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
                Pinned::Record(record) => !denied.has_record(record),
                Pinned::Unread(value) => !denied.contains_key(value.key),
            }),
            // Do not fetch refused records again.
            StoreReply::Missing(marks) => {
                let refused = self.refused();
                marks.retain(|mark| !refused.has(listed_mark(*mark, false), now));
            }
            _ => {}
        }
        reply
    }

    /// Prevents repair from fetching a record before `until`.
    pub(crate) fn mark_refused(&self, record: &Record, until: UnixTime) {
        self.refused()
            .insert(listed_mark(record.mark(), false), until);
    }

    fn refused(&self) -> MutexGuard<'_, RefusedRecords> {
        self.refused.lock()
    }

    /// Whether a received record may replace the stored one, which is read only if there is a
    /// validator.
    ///
    /// # Errors
    /// If it may not, the expiry of the stored record.
    pub(crate) fn may_replace(
        &self,
        held: impl FnOnce() -> Option<RawRecord>,
        new: &Record,
        now: UnixTime,
    ) -> Result<(), UnixTime> {
        let Some(validator) = self.validator_of(new) else {
            return Ok(());
        };
        let wins = |held: &RawRecord| precedence(new.as_raw(), held).is_gt();
        // A stored record that is no longer valid may always be replaced.
        let held = held()
            .filter(wins)
            .and_then(|held| Record::verify(held, &self.rules, now).ok());
        match held {
            Some(held) if self.catch_panic(|| validator.may_replace(&held, new)) != Some(true) => {
                Err(held.expiry())
            }
            _ => Ok(()),
        }
    }

    /// Whether the deny list has a key.
    pub(crate) fn denies_key(&self, key: Key) -> bool {
        self.denied().contains_key(key)
    }
}

/// Marks of refused records with the time until which they count, oldest first.
#[derive(Default)]
struct RefusedRecords {
    marks: HashMap<u128, UnixTime>,
    order: VecDeque<u128>,
}

impl RefusedRecords {
    fn has(&self, mark: u128, now: UnixTime) -> bool {
        self.marks.get(&mark).is_some_and(|until| now < *until)
    }

    fn insert(&mut self, mark: u128, until: UnixTime) {
        if self.marks.insert(mark, until).is_none() {
            self.order.push_back(mark);
        }
        if self.order.len() > MAX_REFUSED
            && let Some(oldest) = self.order.pop_front()
        {
            self.marks.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;
