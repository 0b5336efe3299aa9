//! The operations on immutable values.

use kad_core::operation::Draft;
use kad_core::{Key, Kind, Read};

use super::dispatch::{Items, Write, WriteMany};
use super::kind::Immutable;
use super::{Get, GetMany, Put, PutMany, to_bytes};
use crate::node::KeyOutcome;
use crate::node::many::ReadKind;
use crate::{Node, Value};

/// The immutable values of a network, as returned by [`Node::immutable`]. The key of a value is its
/// hash, so each reader verifies the value.
#[derive(Debug, Clone, Copy)]
pub struct ImmutableValues<'a> {
    node: &'a Node,
}

impl Node {
    /// Reads and writes immutable values, which are content-addressed.
    #[must_use]
    pub const fn immutable(&self) -> ImmutableValues<'_> {
        ImmutableValues { node: self }
    }
}

impl ImmutableValues<'_> {
    /// Stores a value of at most 256 KiB. [`Stored::key`](crate::Stored::key) is its hash.
    pub fn put(self, value: impl AsRef<[u8]>) -> Put<Immutable> {
        let value = to_bytes(value);
        Put::new(self.node, Write::Draft(Draft::Immutable(value)))
    }

    /// Reads the value with this hash; `None` if none of the closest nodes has it.
    pub fn get(self, key: Key) -> Get<Immutable, Option<Value>> {
        Get::new(self.node, async move |node, _| {
            node.read_value(key, Read::First).await
        })
    }

    /// Stores many values, as [`put`](Self::put) does for one.
    pub fn put_many<'a>(
        self,
        values: impl IntoIterator<Item: AsRef<[u8]> + 'a, IntoIter: Send + 'a>,
    ) -> PutMany<'a, Immutable> {
        let values = Items::new(values.into_iter().map(to_bytes));
        PutMany::new(self.node, WriteMany::Immutable { values })
    }

    /// Reads many values, as [`get`](Self::get) does for one. `done` gets each value as it arrives,
    /// and must not block.
    pub fn get_many<'a>(
        self,
        keys: impl IntoIterator<Item = Key, IntoIter: Send + 'a>,
        done: impl FnMut(KeyOutcome<Option<Value>>) + Send + 'a,
    ) -> GetMany<'a, Immutable> {
        let keys = Items::new(keys.into_iter().map(|key| (key, Ok(()))));
        let what = ReadKind {
            kind: Kind::Immutable,
            read: Read::First,
            convert: |_, found, stats| Value::of(&found.records, stats),
        };
        GetMany::new(self.node, keys, what, done)
    }
}
