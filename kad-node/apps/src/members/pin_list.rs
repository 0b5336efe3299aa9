//! The interface through which the members reach the pins of files, without importing them.

use kad_core::{Key, NodeId};
use kad_store::{Meta, Store, StoreError};

use super::membership::MemberName;
use super::shared_set::entry::SignedEntry;

/// The pins of a node. The methods that change a store or its rows are called by the store's writer.
pub(crate) trait PinList: Send + Sync {
    /// Applies the verified addition or removal with the key `id`. Idempotent. Returns false, and
    /// writes nothing, if this release cannot read the payload.
    fn apply(
        &self,
        meta: &mut Meta<'_>,
        id: Key,
        entry: &SignedEntry<'_>,
    ) -> Result<bool, StoreError>;

    /// Takes back the addition or removal `id` of a purged key. Idempotent.
    fn withdraw(
        &self,
        meta: &mut Meta<'_>,
        id: Key,
        entry: &SignedEntry<'_>,
    ) -> Result<(), StoreError>;

    /// Whether a removal names an existing pin of its owner.
    fn removes_a_pin(&self, meta: &Meta<'_>, entry: &SignedEntry<'_>) -> Result<bool, StoreError>;

    /// Whether a member owns any pin. Reads all pins if it does not.
    fn has_pins_of(&self, meta: &Meta<'_>, member: &MemberName) -> Result<bool, StoreError>;

    /// Makes a new member the owner of all pins that are not in the shared set. The store had the
    /// id `former`. Blocks, and continues after a crash.
    fn adopt(&self, store: &mut Store, former: Option<NodeId>) -> Result<(), StoreError>;

    /// The parity of this node's new files, for the join files of new members.
    fn parity(&self) -> String;
}
