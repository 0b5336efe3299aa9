//! The operations on key-value pairs.

use kad_core::operation::Draft;
use kad_core::record::Slot;
use kad_core::{Kind, Read};

use super::dispatch::{Items, Write, WriteMany};
use super::kind::{Deletion, KeyValue};
use super::{Get, GetMany, Put, PutMany, Watch, to_bytes};
use crate::node::KeyOutcome;
use crate::node::many::ReadKind;
use crate::node::signed::NewestVersion;
use crate::{Change, Node, NodeError, Pair};

impl Node {
    /// Stores a value of at most 64 KiB under a key of 1 to 1,024 bytes, in place of any earlier
    /// value.
    ///
    /// ```
    /// # use kad_dht::Node;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
    /// node.put("city", "Paris").await?;
    ///
    /// let pair = node.get("city").await?.ok_or("not found")?;
    /// assert_eq!(pair.value, "Paris");
    /// assert_eq!(pair.writer, node.id());
    ///
    /// node.delete("city").await?;
    /// assert!(node.get("city").await?.is_none());
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// **Any peer may write or delete any key, and the last write wins.** A reader learns which
    /// node has written the value. Where that is not enough, use [signed records](Self::signed),
    /// which only their owner can change, a [`Validator`](crate::Validator) with a list of writers,
    /// or a [`RecordType`](crate::RecordType).
    ///
    /// Without a [`ttl`](Put::ttl), the pair is permanent among
    /// [trusted](crate::NetworkKind::is_trusted) nodes: its holders keep it, whatever becomes of this
    /// node. In an open network it is a lease: this node republishes the value until it sees a newer
    /// version, and the value outlasts the node by 2 to 7 days.
    /// [`Stored::retention`](crate::Stored::retention) says which case applies.
    ///
    /// # Versions
    /// The version of a write is the writer's clock in microseconds, or one more than the newest
    /// version if that is greater. Unless a pair is permanent, holders refuse a version that is more than
    /// ten minutes ahead of their clock. So ten minutes after a hostile writer has stopped, the next write wins.
    ///
    /// A put does not read first. If holders have a greater version, the put reads that version and
    /// writes again, so it wins against each earlier write that has got its quorum. If this node's
    /// clock is more than ten minutes off, the put of a pair that is not permanent fails with
    /// [`QueryError::WrongClock`](crate::QueryError::WrongClock).
    ///
    /// If a concurrent write has won, this write succeeds as the earlier of the two, with
    /// [`Stored::is_superseded`](crate::Stored::is_superseded). Holders remember a version for as
    /// long as its predecessor, also after its own TTL, so that no earlier value returns.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put<KeyValue> {
        let key = to_bytes(key);
        let value = Some(to_bytes(value));
        Put::new(
            self,
            Write::Draft(Draft::Pair {
                writer: self.inner.keypair.clone(),
                key,
                value,
            }),
        )
    }

    /// Reads the newest value of a key; `None` if there is none, or if it was deleted or has
    /// expired. Reads through one node [never go back](super::SignedRecords::get).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get<KeyValue, Option<Pair>> {
        let key = to_bytes(key);
        Get::new(self, async move |node, options| {
            node.read_pair(&key, options.read).await
        })
    }

    /// Deletes the value of a key, whichever node has written it.
    /// [`Stored::previous`](crate::Stored::previous) says whether there was a value.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Put<Deletion<KeyValue>> {
        let key = to_bytes(key);
        Put::new(
            self,
            Write::Draft(Draft::Pair {
                writer: self.inner.keypair.clone(),
                key,
                value: None,
            }),
        )
    }

    /// Stores many pairs of a key and a value, as [`put`](Self::put) does for one.
    ///
    /// ```
    /// # use kad_dht::Node;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
    /// node.put_many([("France", "Paris"), ("Peru", "Lima")]).await?;
    ///
    /// let countries = ["France", "Peru", "Atlantis"];
    /// let report = node
    ///     .get_many(countries, |read| {
    ///         let country = countries[read.position as usize];
    ///         match read.outcome {
    ///             Ok(Some(pair)) => println!("{country}: {:?}", pair.value),
    ///             Ok(None) => println!("{country}: not found"),
    ///             Err(error) => eprintln!("{country}: {error}"),
    ///         }
    ///     })
    ///     .await?;
    /// assert_eq!(report.failed, 0);
    /// # node.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The write is not atomic: each pair succeeds or fails independently.
    ///
    /// If a key occurs several times, its last value wins. An earlier value may be skipped. It then
    /// gets the outcome of the value that replaces it, with
    /// [`Stored::is_superseded`](crate::Stored::is_superseded).
    pub fn put_many<'a, K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V), IntoIter: Send + 'a>,
    ) -> PutMany<'a, KeyValue> {
        let copy = |(key, value)| (to_bytes(key), to_bytes(value));
        let pairs = Items::new(pairs.into_iter().map(copy));
        PutMany::new(self, WriteMany::Pairs { pairs })
    }

    /// Reads many keys, as [`get`](Self::get) does for one. `done` gets each outcome as it arrives,
    /// and must not block. [`put_many`](Self::put_many) has an example.
    pub fn get_many<'a>(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>, IntoIter: Send + 'a>,
        done: impl FnMut(KeyOutcome<Option<Pair>>) + Send + 'a,
    ) -> GetMany<'a, KeyValue> {
        let what = ReadKind {
            kind: Kind::KeyValue,
            read: Read::Quorum,
            convert: |node, found, stats| {
                let newest = NewestVersion::new(found, stats);
                newest.version(node.now()).map(Pair::new)
            },
        };
        GetMany::with_chosen_keys(self, keys.into_iter(), what, done)
    }

    /// Reports the current value of a key, and then each new value, deletion and expiry.
    ///
    /// # Errors
    /// [`NodeError::Record`] for an invalid key, or if this node has
    /// [no key-value store](crate::Builder::key_value).
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Result<Watch<Change<Pair>>, NodeError> {
        let key = self.checked_key(Kind::KeyValue, key.as_ref())?;
        let slot = Slot::new(key, Kind::KeyValue);
        Ok(Watch::new(self, move |node, options| {
            node.watch_slot(slot, options, Pair::new)
        }))
    }
}
