//! Records of the application's own types.

use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::stream::BoxStream;
use kad_core::record::{MAX_KEY, Slot, chosen_key};
use kad_core::{
    Checked, Key, Kind, Listing, Read, Record, RecordError, RecordType, RecordTypeId, Subkey,
    UnixTime,
};

use super::{BatchReport, KeyOutcome, Node, PutOptions, Stored};
use crate::{Entry, NodeError};

/// The records of one [`RecordType`], as returned by [`Node::records`].
///
/// ```
/// # use kad_dht as kad_node;
/// use std::time::Duration;
///
/// use kad_node::{Checked, Node, PutOptions, RecordType, RecordTypeId, Subkey, UnixTime};
///
/// /// The tags of a document. Any node may add a tag, which lasts for a day.
/// struct Tags;
///
/// impl RecordType for Tags {
///     const ID: RecordTypeId = RecordTypeId::new(16);
///
///     fn check(&self, _document: &[u8], tag: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
///         Ok(Checked::until(now + Duration::from_secs(86_400)).subkey(Subkey::of(tag)))
///     }
/// }
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::builder().listen("127.0.0.1:0".parse()?).record_type(Tags).spawn().await?;
/// let tags = node.records::<Tags>();
/// tags.put("report.pdf", "draft", PutOptions::default()).await?;
/// tags.put("report.pdf", "urgent", PutOptions::default()).await?;
///
/// let found = tags.get("report.pdf").await?;
/// assert!(found.is_complete);
/// assert_eq!(found.len(), 2);
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Records<'a> {
    node: &'a Node,
    id: RecordTypeId,
}

impl Clone for Records<'_> {
    fn clone(&self) -> Self {
        *self
    }
}

impl Copy for Records<'_> {}

impl Node {
    /// Reads, writes and watches the records of a type that was added with
    /// [`Builder::record_type`](crate::Builder::record_type). For another type, each call fails with
    /// [`RecordError::UnknownKind`].
    #[must_use]
    pub const fn records<T: RecordType>(&self) -> Records<'_> {
        Records {
            node: self,
            id: T::ID,
        }
    }
}

impl Records<'_> {
    /// Stores a record with a key of 1 to 1,024 bytes, and a value of at most 128 KiB.
    ///
    /// The [check](RecordType::check) of the type sets the expiry, so [`PutOptions::ttl`] has no
    /// effect. With [`PutOptions::republish`], this node keeps the record alive with the values
    /// that [`RecordType::republish`] returns, until [`stop_republishing`](Self::stop_republishing)
    /// is called.
    ///
    /// # Errors
    /// [`NodeError::Record`] with [`RecordError::Invalid`] if the check fails or panics. Otherwise as
    /// for [`Node::store`].
    pub async fn put(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: PutOptions,
    ) -> Result<Stored, NodeError> {
        let record = self.record(key.as_ref(), value.as_ref())?;
        self.node.store(record, options).await
    }

    /// Stores many pairs of a key and a value, as [`put`](Self::put) does for one, with far fewer
    /// requests.
    ///
    /// # Errors
    /// As for [`Node::put_many`], which also describes `done` and cancellation.
    pub async fn put_many<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        self,
        records: impl IntoIterator<Item = (K, V), IntoIter: Send> + Send,
        options: PutOptions,
        done: impl FnMut(KeyOutcome<Stored>) + Send,
    ) -> Result<BatchReport, NodeError> {
        let records = records.into_iter().map(move |(key, value)| {
            let key = key.as_ref();
            (chosen_key(key), self.record(key, value.as_ref()))
        });
        self.node.store_many(records, options, done).await
    }

    /// The newest entry of each subkey of a key that a quorum of the holders has, in the order of the
    /// subkeys. Holders of older versions are repaired.
    ///
    /// A holder keeps [256 subkeys](crate::Builder::max_subkeys) of a key, and a read collects about
    /// 1,000 subkeys or 16 MiB. The list says whether it [is complete](Listing::is_complete).
    ///
    /// # Errors
    /// [`NodeError::Record`] for an invalid key, [`NodeError::Query`] if no node answered, or
    /// [`NodeError::Denied`] if the key is on this node's deny list.
    pub async fn get(self, key: impl AsRef<[u8]>) -> Result<Listing<Entry>, NodeError> {
        let node = self.node;
        let read = Read::Quorum(node.inner.config.read_quorum());
        let (found, _) = node
            .find_or_alone(self.key(key.as_ref())?, self.kind(), read)
            .await?;
        let mut items = Vec::from_iter(
            found
                .records
                .iter()
                .map(|record| node.inner.policy.entry(record)),
        );
        items.sort_by_key(|entry| entry.subkey);
        let is_complete = found.is_complete;
        Ok(Listing { items, is_complete })
    }

    /// Yields the entries of a key as [`get`](Self::get) does, and another list as soon as an entry
    /// appears, changes its value or expires. It works like [`Node::watch_providers`].
    ///
    /// # Errors
    /// [`NodeError::Record`] for an invalid key.
    pub fn watch(
        self,
        key: impl AsRef<[u8]>,
    ) -> Result<BoxStream<'static, Result<Listing<Entry>, NodeError>>, NodeError> {
        let key = self.key(key.as_ref())?;
        let to_entries = |node: &Node, records: Vec<&Record>| {
            records
                .into_iter()
                .map(|record| node.inner.policy.entry(record))
                .collect()
        };
        let identity = |entry: &Entry| (entry.subkey, entry.value.clone());
        Ok(self.node.watch_list(key, self.kind(), to_entries, identity))
    }

    /// Ends this node's lease of one record, which stays until it expires. Returns whether it was
    /// leased.
    ///
    /// # Errors
    /// [`NodeError::Record`] for an invalid key, or [`NodeError::Store`].
    pub async fn stop_republishing(
        self,
        key: impl AsRef<[u8]>,
        subkey: Subkey,
    ) -> Result<bool, NodeError> {
        let slot = Slot {
            key: self.key(key.as_ref())?,
            kind: self.kind(),
            subkey,
        };
        self.node.end_lease(slot).await
    }

    const fn kind(self) -> Kind {
        Kind::Application(self.id)
    }

    fn key(self, key: &[u8]) -> Result<Key, RecordError> {
        self.node.checked_key(self.kind(), key)
    }

    fn record(self, key: &[u8], value: &[u8]) -> Result<Record, RecordError> {
        Record::typed(self.id, key, value, self.node.rules(), self.node.now())
    }
}

impl Node {
    /// The key in the DHT for a chosen key of a kind that this node has to know.
    pub(super) fn checked_key(&self, kind: Kind, key: &[u8]) -> Result<Key, RecordError> {
        if !self.inner.rules.types.contains(kind) {
            return Err(RecordError::UnknownKind);
        }
        if !(1..=MAX_KEY).contains(&key.len()) {
            return Err(RecordError::BadKeyLength);
        }
        Ok(chosen_key(key))
    }
}

/// A type whose panics fail one record, and end no task of the node. The panic hook has the message.
pub(crate) struct CatchPanics<T>(pub(crate) T);

impl<T: RecordType> RecordType for CatchPanics<T> {
    const ID: RecordTypeId = T::ID;

    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        // A type is a pure function, so a panic leaves no broken state.
        catch_unwind(AssertUnwindSafe(|| self.0.check(key, value, now)))
            .unwrap_or(Err("the check of its type has panicked"))
    }

    fn republish(&self, key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>> {
        catch_unwind(AssertUnwindSafe(|| self.0.republish(key, value, now))).ok()?
    }
}
