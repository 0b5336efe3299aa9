//! The interface through which the members reach the pins of files, without importing them.

use kad_core::raw::Slot;
use kad_core::{Key, NodeId, Record};
use kad_store::{Meta, Store, StoreError};

/// The pins of a node. The methods with a store or its rows are called by the store's writer.
pub(crate) trait PinList: Send + Sync {
    /// Applies the entry `id` of the collection of pins. Idempotent. Returns false, and writes
    /// nothing, if this release cannot read the payload.
    fn apply(&self, meta: &mut Meta<'_>, id: Key, payload: &[u8]) -> Result<bool, StoreError>;

    /// Whether the mutable record with this key publishes a name.
    fn is_name(&self, meta: &Meta<'_>, key: Key) -> Result<bool, StoreError>;

    /// Lists a signed record that a new member has signed again and pinned.
    fn add_signed(&self, meta: &mut Meta<'_>, record: &Record) -> Result<(), StoreError>;

    /// Ends the pin of a signed record that is invalid in the network of a new member.
    fn remove_signed(&self, store: &mut Store, slot: &Slot) -> Result<(), StoreError>;

    /// Records an id with which the node has published names before it became a member.
    fn add_former_id(&self, meta: &mut Meta<'_>, id: NodeId);

    /// The parity of this node's new files, for the join files of new members.
    fn parity(&self) -> String;
}
