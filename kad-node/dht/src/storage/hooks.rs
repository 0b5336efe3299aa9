//! The hooks of applications in the store.

use std::sync::Arc;

use kad_core::record::Slot;
use kad_core::{NodeId, Record, Rules, UnixTime, Verdict};
use kad_store::{Backend, Meta, Put, Reader, Store, StoreError};

use super::deny::DenyList;
use crate::error::SpawnError;

/// The hooks of an application in the store. They may block, except for
/// [`on_received`](Self::on_received). Rows that a hook changes are committed with the record.
#[expect(unused_variables, reason = "the names document the hooks")]
pub trait StoreHooks: Send + Sync + 'static {
    /// Refuses a database before the node claims or changes it.
    fn check_store(&self, backend: &dyn Backend, may_reassign: bool) -> Result<(), SpawnError> {
        Ok(())
    }

    /// The store is open, and the node has no connection yet.
    fn on_open(&self, store: &mut Store, rules: &Rules) -> Result<(), StoreError> {
        Ok(())
    }

    /// The store passes from the node id `former` to `id`, before its records are signed again. The
    /// call may be repeated.
    fn on_new_key(&self, store: &mut Store, former: NodeId, id: NodeId) -> Result<(), StoreError> {
        Ok(())
    }

    /// A valid record has arrived from a peer, also while the store fails.
    fn on_received(&self, record: &Record) {}

    /// The store is about to decide on a record. Returns the verdict if the application refuses the
    /// record. The call may be repeated.
    fn before_put(&self, store: &mut Store, put: Put<'_>) -> Result<Option<Verdict>, StoreError> {
        Ok(None)
    }

    /// The store has decided on a record. The call may be repeated.
    fn after_put(
        &self,
        store: &mut Store,
        put: Put<'_>,
        verdict: Verdict,
    ) -> Result<(), StoreError> {
        Ok(())
    }

    /// The preceding changes are durable, or were rolled back.
    fn on_flushed(&self) {}

    /// The store has found a record damaged, or has dropped it.
    fn on_lost(&self, meta: &mut Meta<'_>, slot: &Slot) -> Result<(), StoreError> {
        Ok(())
    }

    /// [`LocalStore::end_lease`](crate::local_store::LocalStore::end_lease) or `stop_republishing`
    /// is about to end a lease. Returns false if the application needs the record.
    fn on_lease_end(&self, meta: &mut Meta<'_>, slot: &Slot) -> Result<bool, StoreError> {
        Ok(true)
    }

    /// The store is about to look for expired records. `now` has passed by the clocks of this node
    /// and of its contacts.
    fn before_expiry(&self, meta: &mut Meta<'_>, now: UnixTime) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether the store may delete expired records now.
    fn may_delete(&self, meta: &Meta<'_>) -> Result<bool, StoreError> {
        Ok(true)
    }

    /// The stored records that only denied records refer to. The node removes them too.
    fn parts_of_denied(
        &self,
        reader: &Reader,
        denied: &DenyList,
        rules: &Rules,
    ) -> Result<Vec<Slot>, StoreError> {
        Ok(Vec::new())
    }
}

/// The store hooks of all applications of a node, in the order of their calls.
pub(crate) type AllStoreHooks = Arc<[Arc<dyn StoreHooks>]>;
