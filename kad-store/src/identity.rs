//! The rows that say which format a store has, and to which node and network it belongs. Their
//! values are text.

use kad_core::{NetworkId, NodeId};

use crate::backend::{OBJECT_STORE_KEY, SLOT_BYTES};
use crate::format::{self, FORMAT, FORMAT_KEY};
use crate::{Backend, Meta, StoreError, Table};

const NODE_KEY: &str = "identity/node";
const NETWORK_KEY: &str = "identity/network";

/// The row that the target of a [`copy`](crate::copy()) has until it is verified.
pub(crate) const INCOMPLETE_KEY: &str = "identity/incomplete";

/// The node and the network to which a store belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The node; `None` for a node whose key ends with its process. Any node may use its store
    /// later.
    pub node: Option<NodeId>,
    /// The network; `None` for a node that has not chosen a network. Its store may join any network
    /// later.
    pub network: Option<NetworkId>,
}

impl Identity {
    /// Checks that a database has a usable format, and has recorded no other node or network.
    /// Writes nothing.
    ///
    /// `node: None` matches no recorded node. `network: None` matches any network, as such a node
    /// has no peers.
    ///
    /// # Errors
    /// [`StoreError::ObsoleteFormat`], [`StoreError::NewerFormat`],
    /// [`StoreError::IncompleteCopy`], [`StoreError::OtherNode`],
    /// [`StoreError::OtherNetwork`], [`StoreError::NeedsBucket`], and errors of the backend.
    pub fn check(&self, backend: &dyn Backend) -> Result<(), StoreError> {
        check_format(backend)?;
        if let Some(recorded) = read(backend, NODE_KEY)?
            && self.node.is_none_or(|node| node.to_string() != recorded)
        {
            return Err(StoreError::OtherNode { recorded });
        }
        if let Some(recorded) = read(backend, NETWORK_KEY)?
            && self
                .network
                .is_some_and(|network| network.to_string() != recorded)
        {
            return Err(StoreError::OtherNetwork { recorded });
        }
        Ok(())
    }

    /// Whether no node has used a database: it has recorded no identity, and has no record. Writes
    /// nothing.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn is_unused(backend: &dyn Backend) -> Result<bool, StoreError> {
        if read(backend, FORMAT_KEY)?.is_some() {
            return Ok(false);
        }
        let all = &[][..]..&[u8::MAX; SLOT_BYTES][..];
        Ok(backend.range(Table::Entries, all, 1)?.is_empty())
    }

    /// The node that a store has recorded.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn recorded_node(meta: &Meta<'_>) -> Result<Option<NodeId>, StoreError> {
        let row = meta.get(NODE_KEY.as_bytes())?;
        Ok(row.and_then(|row| str::from_utf8(&row).ok()?.parse().ok()))
    }

    /// Records the format, and the fields that are not `None`; for
    /// [`Store::update_meta`](crate::Store::update_meta). Only rows that differ are written.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn record(&self, meta: &mut Meta<'_>) -> Result<(), StoreError> {
        let rows = [
            Some((FORMAT_KEY, FORMAT.to_string())),
            self.node.map(|node| (NODE_KEY, node.to_string())),
            self.network
                .map(|network| (NETWORK_KEY, network.to_string())),
        ];
        for (key, value) in rows.into_iter().flatten() {
            if meta
                .get(key.as_bytes())?
                .is_none_or(|recorded| recorded != value)
            {
                meta.insert(key, value);
            }
        }
        Ok(())
    }
}

/// Fails if a database has a format that cannot be migrated, lacks its bucket, or is an incomplete
/// copy.
pub(crate) fn check_format(backend: &dyn Backend) -> Result<(), StoreError> {
    format::parse(
        read(backend, FORMAT_KEY)?.as_deref().map(str::as_bytes),
        FORMAT,
    )?;
    if read(backend, OBJECT_STORE_KEY)?.is_some() {
        return Err(StoreError::NeedsBucket);
    }
    read(backend, INCOMPLETE_KEY)?.map_or(Ok(()), |_| Err(StoreError::IncompleteCopy))
}

fn read(backend: &dyn Backend, key: &str) -> Result<Option<String>, StoreError> {
    let value = backend.get(Table::Meta, &[key.as_bytes()])?.pop().flatten();
    Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
}
