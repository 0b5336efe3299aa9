//! The application's validator, and the form in which it sees records.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kad_core::record::{Content, Slot};
use kad_core::{Key, Kind, NodeId, PublicKey, Subkey, UnixTime};
use tokio::time::timeout;

/// The time that a [`Validator`] has for one record: 2 s, half of the time for which a writer waits.
pub const VALIDATION_DEADLINE: Duration = Duration::from_secs(2);

/// Decides which records a node accepts, by state that may change or that it has to wait for. It is
/// registered with [`Builder::validator`](crate::Builder::validator). Rules that are the same on
/// all nodes and at all times belong in a [`RecordType`](crate::RecordType).
///
/// The validator gets each verified record that the application writes or reads, from peers and from
/// the local store, and each record that the node is to store for others. It gets neither peer
/// records nor the [shared set](crate::local_store::ReplicaClass::Shared) of a closed network. It
/// is called from several tasks concurrently, and again for each replica of a record, so keep a
/// cache for slow lookups. It must not block its thread.
///
/// In an open network, the writes of one public subnet cause at most 64 concurrent calls, and so do
/// its answers; fewer while the records are not accepted. A write that has waited 25 s for its call
/// counts as `Later`, and an answer after 2 s.
///
/// | decision | a write of the application | a record to store | a read or a watch |
/// |---|---|---|---|
/// | [`Refuse`](Decision::Refuse) | [`NodeError::Denied`](crate::NodeError::Denied) | refused; repair fetches it once, and again after [`revalidate`](crate::local_store::LocalStore::revalidate) or 4,096 further refusals | the record counts as absent |
/// | [`Later`](Decision::Later) | [`NodeError::Undecided`](crate::NodeError::Undecided) | not acknowledged; repair fetches it after 5 s, and then with pauses of up to 10 min | a list is not complete; a read of one value fails with `Undecided` unless it finds an accepted version |
///
/// A panic, or no decision within [`VALIDATION_DEADLINE`], counts as `Later`. Stored records stay
/// until they expire, or until `revalidate` gets a refusal for them.
///
/// ```
/// # use kad_dht as kad_node;
/// use kad_node::{Decision, Entry, Kind, Node, RecordOrigin, Validator};
///
/// /// Key-value pairs under `port/` hold a port number.
/// struct Ports;
///
/// impl Validator for Ports {
///     async fn validate(&self, entry: &Entry, _origin: RecordOrigin) -> Decision {
///         let is_port = entry.kind == Kind::KeyValue && entry.name.starts_with(b"port/");
///         if is_port && !entry.is_deletion && entry.value.len() != 2 {
///             return Decision::refuse("a port has two bytes");
///         }
///         Decision::Accept
///     }
/// }
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::builder().listen("127.0.0.1:0".parse()?).validator(Ports).spawn().await?;
/// let put = node.put("port/http", "eighty").await;
/// assert!(put.is_err_and(|error| error.to_string().contains("two bytes")));
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
pub trait Validator: Send + Sync + 'static {
    /// Decides about one record. The future is dropped at the deadline, and when its query ends.
    fn validate(
        &self,
        entry: &Entry,
        origin: RecordOrigin,
    ) -> impl Future<Output = Decision> + Send;
}

/// The answer of a [`Validator`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub enum Decision {
    /// The node may store the record, and return it to the application.
    Accept,
    /// The record is not valid.
    Refuse(Refusal),
    /// The validator cannot decide yet, for instance while its chain is synchronizing.
    Later,
}

impl Decision {
    /// A refusal with this reason. The application gets the reason for its own writes, but peers do
    /// not.
    pub fn refuse(reason: impl Into<String>) -> Self {
        Self::Refuse(Refusal::new(reason))
    }
}

/// Where a record comes from. The [author](Entry::author) of the record may be another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordOrigin {
    /// The application on this node writes the record.
    Application,
    /// This peer asks the node to store the record.
    Writer(NodeId),
    /// This peer holds the record, and has sent it for a read, a watch or a repair.
    Holder(NodeId),
    /// This node has the record already: in its store, or in the memory of a read or a watch.
    Local,
    /// A client of this node's gateway, such as a web page, writes the record. It has no proven id.
    Client,
}

/// A record of any kind, as an application writes and reads it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The kind of record, or its type.
    pub kind: Kind,
    /// The key in the DHT.
    pub key: Key,
    /// The key that the writer has chosen for a key-value pair or a typed record, the salt of a
    /// signed record, or the instance of a provider. Empty for an immutable value.
    pub name: Bytes,
    /// The subkey of a typed record, or the id of a provider that has no instance.
    pub subkey: Subkey,
    /// The version; 0 for an immutable value.
    pub version: u64,
    /// The value, or the payload of a provider without its address.
    pub value: Bytes,
    /// Whether an immutable value is a part of a large object; [`Content::PLAIN`] for all other
    /// records.
    pub content: Content,
    /// The signing key of a signed record, an announcement or a key-value pair.
    pub author: Option<PublicKey>,
    /// Whether the record is a deletion, a withdrawal, or a key-value pair with a TTL of zero.
    /// Any pair ends the value of its key at `expires`, so a validator that forbids deletions has
    /// to check that time too.
    pub is_deletion: bool,
    /// The time from which readers no longer get the value, unless it is republished.
    pub expires: UnixTime,
    /// Whether `expires` is a [horizon](crate::Put::horizon), until which any node can keep the record alive.
    pub has_horizon: bool,
}

impl Entry {
    /// The slot that all versions of the record share.
    #[must_use]
    pub const fn slot(&self) -> Slot {
        Slot {
            key: self.key,
            kind: self.kind,
            subkey: self.subkey,
        }
    }
}

/// The reason why a [`Validator`] or the deny list has refused a record, as a sentence for the user.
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

/// A [`Validator`] as a trait object.
trait DynValidator: Send + Sync {
    fn validate<'a>(&'a self, entry: &'a Entry, origin: RecordOrigin) -> BoxFuture<'a, Decision>;
}

impl<V: Validator> DynValidator for V {
    fn validate<'a>(&'a self, entry: &'a Entry, origin: RecordOrigin) -> BoxFuture<'a, Decision> {
        // The call is inside the future, so that its panic is caught too.
        Box::pin(async move { Validator::validate(self, entry, origin).await })
    }
}

/// A validator that always answers in time.
pub(crate) struct GuardedValidator {
    validator: Box<dyn DynValidator>,
    has_panicked: AtomicBool,
    has_timed_out: AtomicBool,
}

impl GuardedValidator {
    pub(crate) fn new(validator: impl Validator) -> Arc<Self> {
        Arc::new(Self {
            validator: Box::new(validator),
            has_panicked: AtomicBool::new(false),
            has_timed_out: AtomicBool::new(false),
        })
    }

    /// Logs the first panic and the first timeout, as peers can cause any number of them.
    pub(super) async fn validate(&self, entry: &Entry, origin: RecordOrigin) -> Decision {
        // Entries are immutable, and the validator is responsible for its own state.
        let deciding = AssertUnwindSafe(self.validator.validate(entry, origin)).catch_unwind();
        let (was_logged, problem) = match timeout(VALIDATION_DEADLINE, deciding).await {
            Ok(Ok(decision)) => return decision,
            Ok(Err(_)) => (&self.has_panicked, "has panicked"),
            Err(_) => (&self.has_timed_out, "has not decided within 2 s"),
        };
        if !was_logged.swap(true, Ordering::Relaxed) {
            tracing::error!(key = %entry.key, "the validator {problem}; the record is postponed, and further cases are not logged");
        }
        Decision::Later
    }
}

impl fmt::Debug for GuardedValidator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Validator")
    }
}
