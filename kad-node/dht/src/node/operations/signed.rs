//! The operations on signed records.

use std::convert::identity;

use bytes::Bytes;
use futures::stream::BoxStream;
use kad_core::operation::{Draft, Keeper};
use kad_core::record::{Slot, signed_key};
use kad_core::{Key, Kind, NodeId};

use super::dispatch::Write;
use super::kind::{Deletion, Signed};
use super::{Get, Put, Watch, to_bytes};
use crate::{Change, Kept, Node, NodeError, SignedValue};

/// The signed records of a network, as returned by [`Node::signed`].
///
/// A record is named by its owner and a salt, as in BEP 44. Only the owner's key pair can sign a
/// version, and the newest version wins. [`Node::put_record`] stores a version that another program
/// has signed.
#[derive(Debug, Clone, Copy)]
pub struct SignedRecords<'a> {
    node: &'a Node,
}

impl Node {
    /// Reads, writes and watches signed records, which only their owner can change.
    #[must_use]
    pub const fn signed(&self) -> SignedRecords<'_> {
        SignedRecords { node: self }
    }
}

impl SignedRecords<'_> {
    /// Writes a version of the record under `salt`, as this node or as another
    /// [`owner`](Put::owner). The writes of one record through one node run one at a time.
    ///
    /// The salt has 1 to 64 bytes. The empty salt names the peer record of its owner, so a write of
    /// this node's own record fails with [`NodeError::Denied`](crate::NodeError::Denied).
    pub fn put(self, salt: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put<Signed> {
        self.write(to_bytes(salt), Some(to_bytes(value)))
    }

    /// Reads the newest version of the record of `owner` under `salt`; `None` if there is none, or
    /// if it was deleted.
    ///
    /// Reads through one node never go back: if the quorum has an older version than this node has
    /// seen, the newer version is returned, and stored again at most once a minute. This holds for
    /// the 1,024 records (4 MiB) read or written last, until the node stops.
    pub fn get(self, owner: NodeId, salt: impl AsRef<[u8]>) -> Get<Signed, Option<SignedValue>> {
        let key = signed_key(owner, salt.as_ref());
        Get::new(self.node, async move |node, options| {
            node.check_publisher(owner)?;
            let newest = node.read_signed(key, options.read).await?;
            Ok(newest.version(node.now()))
        })
    }

    /// Deletes the record under `salt`, with a signed tombstone that outlives every older version.
    /// In an open network, this node [keeps](Self::keep) the tombstone until the horizon of the deleted version.
    pub fn delete(self, salt: impl AsRef<[u8]>) -> Put<Deletion<Signed>> {
        self.write(to_bytes(salt), None)
    }

    /// Reports the current version of the record of `owner` under `salt`, and then each newer
    /// version, deletion and expiry. A republication is not a change.
    pub fn watch(self, owner: NodeId, salt: impl AsRef<[u8]>) -> Watch<Change<SignedValue>> {
        self.watch_by_key(signed_key(owner, salt.as_ref()))
    }

    /// Like [`get`](Self::get), by the [key](signed_key) of the record. It returns the latest
    /// change, and so also the version of a deletion.
    pub fn get_by_key(self, key: Key) -> Get<Signed, Option<Change<SignedValue>>> {
        Get::new(self.node, async move |node, options| {
            let newest = node.read_signed(key, options.read).await?;
            Ok(Change::of(&newest, node.now()))
        })
    }

    /// Like [`watch`](Self::watch), by the [key](signed_key) of the record.
    pub fn watch_by_key(self, key: Key) -> Watch<Change<SignedValue>> {
        let slot = Slot::new(key, Kind::Signed);
        Watch::new(self.node, move |node, options| {
            node.watch_slot(slot, options, identity)
        })
    }

    /// Keeps the record of `owner` under `salt` alive until its [horizon](Put::horizon), without its key.
    ///
    /// This node stores the newest version, and republishes it daily from its own quota, also after a restart.
    /// It follows later versions and deletions, and stops when no version that it has seen is valid. A version
    /// without a horizon still ends with its TTL.
    ///
    /// # Errors
    /// [`NodeError::NothingToKeep`], and the errors of a [`Get`] and of a [`Put`] that
    /// [republishes](Put::republish). The record is then not kept, unless it was before.
    pub async fn keep(self, owner: NodeId, salt: impl AsRef<[u8]>) -> Result<Kept, NodeError> {
        self.node.check_publisher(owner)?;
        self.keep_by_key(signed_key(owner, salt.as_ref())).await
    }

    /// Like [`keep`](Self::keep), by the [key](signed_key) of the record.
    ///
    /// # Errors
    /// As for [`keep`](Self::keep).
    pub async fn keep_by_key(self, key: Key) -> Result<Kept, NodeError> {
        let slot = Slot::new(key, Kind::Signed);
        self.node.keep(slot, Keeper::Application).await
    }

    /// The signed records that this node keeps alive, in the order of their keys.
    pub fn kept(self) -> BoxStream<'static, Result<Kept, NodeError>> {
        self.node.local_store().kept(Kind::Signed, ..)
    }

    /// Stops keeping a record, which stays until its holders drop it. Returns whether it was kept.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store fails.
    pub async fn stop_keeping(
        self,
        owner: NodeId,
        salt: impl AsRef<[u8]>,
    ) -> Result<bool, NodeError> {
        let slot = Slot::new(signed_key(owner, salt.as_ref()), Kind::Signed);
        self.node.local_store().stop_keeping(slot).await
    }

    fn write<K>(self, salt: Bytes, value: Option<Bytes>) -> Put<K> {
        let what = Write::Draft(Draft::Signed {
            owner: self.node.inner.keypair.clone(),
            salt,
            value,
            version: None,
        });
        Put::new(self.node, what)
    }
}
