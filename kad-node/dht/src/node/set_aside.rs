//! The records that a node has set aside.

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use kad_core::record::RawRecord;
use kad_core::{Key, Kind, PublicKey, UnixTime};
use kad_store::Store;

use super::Node;
use crate::NodeError;

/// Records that are read or deleted together; at most 16 MiB.
const PAGE_SIZE: usize = 64;

/// The records that this node cannot use in its network, as returned by [`Node::set_aside`].
///
/// A node that [changes its network](crate::Builder::reassign_store) sets aside the signed records
/// and announcements of owners whose keys it lacks, and values that are too large for the new
/// network. They return if the node goes back to their network. A node of a cluster whose store has
/// missed a [drop of tombstones](crate::pairs::Pairs::drop_tombstones) sets aside its older pairs that
/// the cluster lacks. Such records do not expire, and no read finds them.
#[derive(Debug, Clone, Copy)]
pub struct SetAside<'a> {
    node: &'a Node,
}

/// A record that is [set aside](SetAside).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetAsideRecord {
    /// The kind of record, or its type.
    pub kind: Kind,
    /// The key in the DHT.
    pub key: Key,
    /// The key that the writer has chosen, or the salt of a signed record. Empty for the other kinds.
    pub name: Bytes,
    /// The signing key of a signed record, an announcement or a key-value pair.
    pub author: Option<PublicKey>,
    /// The version; 0 for an immutable value.
    pub version: u64,
    /// The value; `None` for a deletion or a withdrawal.
    pub value: Option<Bytes>,
    /// The time at which the value would have ended without a republication.
    pub expires: UnixTime,
    /// The whole record with its signature, as `docs/reference/protocol.md` specifies it.
    pub bytes: Bytes,
}

impl Node {
    /// Lists and deletes the records that this node has set aside.
    #[must_use]
    pub const fn set_aside(&self) -> SetAside<'_> {
        SetAside { node: self }
    }
}

impl SetAside<'_> {
    /// The number of records.
    ///
    /// # Errors
    /// [`NodeError::Store`] or [`NodeError::Stopped`].
    pub async fn count(self) -> Result<u64, NodeError> {
        let node = self.node;
        node.read_store(|reader| reader.read_meta(|meta| meta.count_set_aside()))
            .await
    }

    /// All records, in no particular order. A damaged record is logged and left out.
    ///
    /// The stream reads 64 records at a time. It ends after an error, which is [`NodeError::Store`]
    /// or [`NodeError::Stopped`].
    pub fn records(self) -> BoxStream<'static, Result<SetAsideRecord, NodeError>> {
        let pages = stream::try_unfold((self.node.clone(), None), |(node, after)| async move {
            let page = node
                .read_store(move |reader| reader.read_meta(|meta| meta.set_aside(after, PAGE_SIZE)))
                .await?;
            let Some(last) = page.last().map(|last| last.id) else {
                return Ok::<_, NodeError>(None);
            };

            let mut records = Vec::new();
            for set_aside in page {
                match set_aside.content {
                    Some((raw, _)) => records.push(Ok(SetAsideRecord::new(&raw))),
                    None => {
                        tracing::error!(id = %set_aside.id, "a record that is set aside is damaged");
                    }
                }
            }
            Ok(Some((stream::iter(records), (node, Some(last)))))
        });
        pages.try_flatten().boxed()
    }

    /// Deletes all records for good, and returns their number.
    ///
    /// # Errors
    /// [`NodeError::Store`] or [`NodeError::Stopped`]. Some records may have been deleted.
    ///
    /// # Cancel safety
    /// If the future is dropped, the remaining records stay.
    pub async fn clear(self) -> Result<u64, NodeError> {
        let delete_page = |store: &mut Store| {
            store.update_meta(|meta| {
                let page = meta.set_aside(None, PAGE_SIZE)?;
                for record in &page {
                    meta.remove_set_aside(record.id)?;
                }
                Ok(page.len() as u64)
            })
        };

        let mut deleted = 0;
        loop {
            match self.node.inner.storage.shrink(delete_page).await? {
                0 => return Ok(deleted),
                records => deleted += records,
            }
        }
    }
}

impl SetAsideRecord {
    fn new(raw: &RawRecord) -> Self {
        let bytes = raw.as_bytes();
        let name = match raw.kind() {
            Kind::Provider => Bytes::new(),
            _ => bytes.slice_ref(raw.name()),
        };
        Self {
            kind: raw.kind(),
            key: raw.derive_key(),
            name,
            author: raw.author(),
            version: raw.version(),
            value: (!raw.is_tombstone()).then(|| bytes.slice_ref(raw.value())),
            expires: raw.end(),
            bytes: bytes.clone(),
        }
    }
}
