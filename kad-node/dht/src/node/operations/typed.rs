//! The operations on records of the application's own types.

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use kad_core::operation::Keeper;
use kad_core::record::Slot;
use kad_core::{Kind, Listing, Read, RecordError, RecordType, RecordTypeId, Subkey};

use super::dispatch::{Items, Write, WriteMany};
use super::kind::{Deletion, Typed};
use super::{Get, GetMany, Put, PutMany, Watch, to_bytes};
use crate::node::KeyOutcome;
use crate::node::many::ReadKind;
use crate::{Entry, Kept, Node, NodeError, Page};

/// The records of one [`RecordType`], as returned by [`Node::records`].
///
/// ```
/// # use kad_dht as kad_node;
/// use std::time::Duration;
///
/// use kad_node::{Checked, Node, RecordType, RecordTypeId, Subkey, UnixTime};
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
/// tags.put("report.pdf", "draft").await?;
/// tags.put("report.pdf", "urgent").await?;
///
/// let found = tags.get("report.pdf").await?;
/// assert!(found.is_complete);
/// assert_eq!(found.len(), 2);
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Records<'a> {
    node: &'a Node,
    id: RecordTypeId,
}

impl Node {
    /// Reads, writes and watches the records of a type that was added with
    /// [`Builder::record_type`](crate::Builder::record_type).
    ///
    /// A type is identified by its [`ID`](RecordType::ID) alone, so the check of the added type with
    /// that id applies. Without such a type, each operation fails with
    /// [`RecordError::UnknownKind`](crate::RecordError::UnknownKind).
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
    /// The [check](RecordType::check) of the type sets the expiry. If the check fails or panics,
    /// the write fails with [`RecordError::Invalid`](crate::RecordError::Invalid). With
    /// [`republish`](Put::republish), this node keeps the record alive with the values that
    /// [`RecordType::republish`] returns.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put<Typed> {
        self.write(to_bytes(key), to_bytes(value), false)
    }

    /// Deletes an entry. `proof` is a value that the check of the type accepts as a
    /// [deletion](crate::Checked::deletion), and from which it derives the subkey and the version.
    ///
    /// The holders keep this tombstone for at least as long as the value that it replaces.
    pub fn delete(self, key: impl AsRef<[u8]>, proof: impl AsRef<[u8]>) -> Put<Deletion<Typed>> {
        self.write(to_bytes(key), to_bytes(proof), true)
    }

    /// Reads the newest entry of each subkey of a key, in the order of the subkeys.
    ///
    /// A holder keeps [256 subkeys](crate::Builder::max_subkeys) of a key, and a read collects
    /// about 1,000 subkeys or 16 MiB. The list says whether it [is complete](Listing::is_complete).
    /// [`entries`](Self::entries) reads any number.
    pub fn get(self, key: impl AsRef<[u8]>) -> Get<Typed, Listing<Entry>> {
        let kind = self.kind();
        let key = self.node.checked_key(kind, key.as_ref());
        Get::new(self.node, async move |node, options| {
            node.read_entries(key?, kind, options.read).await
        })
    }

    /// Reads the next 64 or so entries of a key, in the order of their subkeys. `after` is `None` for the first
    /// page, and then the [`next`](Page::next) cursor of the previous page, which any node can continue.
    ///
    /// The pages have each entry once that exists throughout, and any other entry at most once.
    pub fn page(self, key: impl AsRef<[u8]>, after: Option<Subkey>) -> Get<Typed, Page> {
        let kind = self.kind();
        let key = self.node.checked_key(kind, key.as_ref());
        Get::new(self.node, async move |node, options| {
            node.read_page(key?, kind, after, options.read).await
        })
    }

    /// Reads all entries of a key, one [page](Self::page) at a time. The stream ends after an error, which is
    /// that of a [`Get`], or [`NodeError::IncompleteList`] after the last entry if any page was not complete.
    pub fn entries(self, key: impl AsRef<[u8]>) -> BoxStream<'static, Result<Entry, NodeError>> {
        let Self { node, id } = self;
        let key = to_bytes(key);
        let node = node.clone();

        // The state is the cursor, unless the last page was read, and whether all pages were complete.
        let pages = stream::try_unfold((Some(None), true), move |(cursor, is_complete)| {
            let page = cursor.map(|after| Records { node: &node, id }.page(&key, after));
            async move {
                let Some(page) = page else {
                    return if is_complete {
                        Ok(None)
                    } else {
                        Err(NodeError::IncompleteList)
                    };
                };
                let Page { entries, next } = page.await?;
                let state = (next.map(Some), is_complete && entries.is_complete);
                Ok(Some((stream::iter(entries).map(Ok), state)))
            }
        });
        pages.try_flatten().boxed()
    }

    /// Keeps one entry of a type [with horizons](RecordType::HAS_HORIZON) alive, as
    /// [`SignedRecords::keep`](super::SignedRecords::keep) does for a signed record.
    ///
    /// # Errors
    /// As for [`SignedRecords::keep`](super::SignedRecords::keep).
    pub async fn keep(self, key: impl AsRef<[u8]>, subkey: Subkey) -> Result<Kept, NodeError> {
        let slot = self.slot(key.as_ref(), subkey)?;
        self.node.keep(slot, Keeper::Application).await
    }

    /// The entries of this type that this node keeps alive, in the order of their keys.
    pub fn kept(self) -> BoxStream<'static, Result<Kept, NodeError>> {
        self.node.local_store().kept(self.kind(), ..)
    }

    /// Stops keeping an entry, which stays until its holders drop it. Returns whether it was kept.
    ///
    /// # Errors
    /// [`NodeError::Record`] for an invalid key, or [`NodeError::Store`].
    pub async fn stop_keeping(
        self,
        key: impl AsRef<[u8]>,
        subkey: Subkey,
    ) -> Result<bool, NodeError> {
        let slot = self.slot(key.as_ref(), subkey)?;
        self.node.local_store().stop_keeping(slot).await
    }

    /// Reports the current entries of a key, and another list as soon as an entry appears, changes
    /// its value or expires.
    ///
    /// # Errors
    /// [`NodeError::Record`] for an invalid key, or a type that this node lacks.
    pub fn watch(self, key: impl AsRef<[u8]>) -> Result<Watch<Listing<Entry>>, NodeError> {
        let kind = self.kind();
        let key = self.node.checked_key(kind, key.as_ref())?;
        Ok(Watch::new(self.node, move |node, options| {
            node.watch_entries(key, kind, options)
        }))
    }

    /// Stores many pairs of a key and a value, as [`put`](Self::put) does for one.
    pub fn put_many<'a, K: AsRef<[u8]>, V: AsRef<[u8]>>(
        self,
        records: impl IntoIterator<Item = (K, V), IntoIter: Send + 'a>,
    ) -> PutMany<'a, Typed> {
        let copy = |(key, value)| (to_bytes(key), to_bytes(value));
        let what = WriteMany::Typed {
            id: self.id,
            records: Items::new(records.into_iter().map(copy)),
        };
        PutMany::new(self.node, what)
    }

    /// Reads many keys, as [`get`](Self::get) does for one. `done` gets the entries of each key as
    /// they arrive, and must not block.
    pub fn get_many<'a>(
        self,
        keys: impl IntoIterator<Item: AsRef<[u8]>, IntoIter: Send + 'a>,
        done: impl FnMut(KeyOutcome<Listing<Entry>>) + Send + 'a,
    ) -> GetMany<'a, Typed> {
        let what = ReadKind {
            kind: self.kind(),
            read: Read::Quorum,
            convert: |node, found, _| node.entries_of(&found),
        };
        GetMany::with_chosen_keys(self.node, keys.into_iter(), what, done)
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
        let slot = self.slot(key.as_ref(), subkey)?;
        self.node.local_store().end_lease(slot).await
    }

    fn write<K>(self, key: Bytes, value: Bytes, is_deletion: bool) -> Put<K> {
        let what = Write::Typed {
            id: self.id,
            key,
            value,
            is_deletion,
        };
        Put::new(self.node, what)
    }

    fn slot(self, key: &[u8], subkey: Subkey) -> Result<Slot, RecordError> {
        let kind = self.kind();
        let key = self.node.checked_key(kind, key)?;
        Ok(Slot { key, kind, subkey })
    }

    const fn kind(self) -> Kind {
        Kind::Application(self.id)
    }
}
