//! The hooks of files and pins in the DHT node and in the members.

use std::io;

use futures::future::BoxFuture;
use kad_core::driver::Origin;
use kad_core::record::Slot;
use kad_core::{Key, Kind, NodeId, Rules, UnixTime, Verdict};
use kad_dht::Node;
use kad_dht::diagnostics::ApplicationProblem;
use kad_dht::local_store::DenyList;
use kad_dht::unstable::{Application, HookFuture, StoreHooks};
use kad_store::{Meta, Put, Reader, Store, StoreError};

use super::pins::editor::{EditError, Editor};
use super::pins::pinner;
use super::purge;
use super::state::State;
use super::tables::{
    self, FILES, NAMES, PINS_BY_KEY, PinRow, Reason, UNRETAINED, additions, leases, removals,
};
use crate::AppNode;
use crate::members::shared_set::entry::{Collection, SignedEntry};
use crate::members::shared_set::quota;
use crate::members::{MemberName, PinList};

impl StoreHooks for State {
    /// The names of a member belong to its name, not to its key.
    fn on_new_key(&self, store: &mut Store, former: NodeId, id: NodeId) -> Result<(), StoreError> {
        if self.is_member() {
            return Ok(());
        }
        let moved = Editor::new(store, self, None).move_names(former, id);
        moved.map_err(as_store_error)
    }

    /// A member that cannot add a further pin refuses to pin a value.
    fn before_put(&self, store: &mut Store, put: Put<'_>) -> Result<Option<Verdict>, StoreError> {
        let Some(author) = self.author.as_ref().filter(|_| pins_a_value(put)) else {
            return Ok(None);
        };
        store.update_meta(|meta| {
            let is_refused = !quota::has_space(meta, author.id(), Some(Collection::Additions))?
                && tables::is_pinned_alone(meta, put.record)?;
            Ok(is_refused.then_some(Verdict::Full))
        })
    }

    fn after_put(
        &self,
        store: &mut Store,
        put: Put<'_>,
        verdict: Verdict,
    ) -> Result<(), StoreError> {
        let record = put.record;
        if self.is_member() && record.kind() == Kind::Immutable {
            let is_pinned = store.update_meta(|meta| leases::has_file(meta, record.key()))?;
            if is_pinned {
                store.retain(record.key())?;
            }
        }
        if !pins_a_value(put) || !verdict.is_acknowledgement() {
            return Ok(());
        }
        if store.update_meta(|meta| tables::is_pinned_alone(meta, record))? {
            let added = Editor::new(store, self, None).add_value(record);
            added.map_err(as_store_error)?;
        }
        Ok(())
    }

    fn on_flushed(&self) {
        let mut unreported = self.unreported.lock();
        unreported
            .drain(..)
            .for_each(|file| self.on_pin_changed(file));
    }

    fn on_lost(&self, meta: &mut Meta<'_>, slot: &Slot) -> Result<(), StoreError> {
        tables::on_lost(meta, slot)
    }

    /// Removes the pin that [`after_put`](Self::after_put) has added for a value. The pin of a
    /// member's value is in the shared set, and stays. A name keeps the lease of its signed record.
    fn on_lease_end(&self, meta: &mut Meta<'_>, slot: &Slot) -> Result<bool, StoreError> {
        match slot.kind {
            Kind::Immutable => unpin_value(meta, slot.key, self.is_member()),
            Kind::Signed => Ok(!NAMES.has_any(meta, slot.key)?),
            _ => Ok(true),
        }
    }

    fn before_expiry(&self, meta: &mut Meta<'_>, now: UnixTime) -> Result<(), StoreError> {
        removals::expire(meta, now, self.undo_period)
    }

    fn may_delete(&self, meta: &Meta<'_>) -> Result<bool, StoreError> {
        Ok(!self.is_member() || UNRETAINED.list(meta, &[], None, 1)?.is_empty())
    }

    fn parts_of_denied(
        &self,
        reader: &Reader,
        denied: &DenyList,
        rules: &Rules,
    ) -> Result<Vec<Slot>, StoreError> {
        purge::parts_of_denied(reader, denied, rules)
    }
}

fn pins_a_value(put: Put<'_>) -> bool {
    matches!(put.origin, Origin::Lease { .. }) && put.record.kind() == Kind::Immutable
}

/// Removes the only pin of a value if it has no label. Returns whether no file needs the value.
fn unpin_value(meta: &mut Meta<'_>, key: Key, is_member: bool) -> Result<bool, StoreError> {
    let its_leases = leases::BY_RECORD.list(meta, &[key], None, 2)?;
    let [([_, lease], ())] = its_leases[..] else {
        return Ok(its_leases.is_empty());
    };
    let unlabelled = PinRow::new(Reason::Label(String::new()), None, meta.now());
    let is_single_value = FILES
        .get(meta, [key])?
        .is_some_and(|file| file.lease == lease)
        && leases::RECORDS.list(meta, &[lease], None, 2)?.len() == 1
        && PINS_BY_KEY.list(meta, &[key], None, 2)? == [([key, unlabelled.tag()], ())];
    if is_member || !is_single_value {
        return Ok(false);
    }
    additions::discard_pin(meta, key, &unlabelled)?;
    // Without these rows, a later pin of the value is listed again.
    leases::RECORDS.remove(meta, [lease, key]);
    leases::BY_RECORD.remove(meta, [key, lease]);
    Ok(true)
}

/// A hook can only fail with an error of the store.
fn as_store_error(error: EditError) -> StoreError {
    match error {
        EditError::Store(error) => error,
        EditError::Pin(error) => io::Error::other(error).into(),
    }
}

impl Application for State {
    fn name(&self) -> &'static str {
        "pins"
    }

    fn run(&self, node: Node) -> BoxFuture<'static, ()> {
        let node = AppNode::attached(node);
        Box::pin(pinner::run(node))
    }

    fn before_health_check<'a>(
        &'a self,
        node: &'a Node,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        let node = AppNode::attached(node.clone());
        Box::pin(async move { node.pins().wait_for_new_pins().await.map(|()| None) })
    }

    fn check_health<'a>(
        &'a self,
        node: &'a Node,
        is_degraded: bool,
    ) -> HookFuture<'a, Vec<ApplicationProblem>> {
        let node = AppNode::attached(node.clone());
        Box::pin(async move { node.pins().check_health(is_degraded).await })
    }

    fn check_loss_of<'a>(
        &'a self,
        node: &'a Node,
        id: NodeId,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        let node = AppNode::attached(node.clone());
        Box::pin(async move { node.pins().check_loss_of(id).await })
    }
}

impl PinList for State {
    fn apply(
        &self,
        meta: &mut Meta<'_>,
        id: Key,
        entry: &SignedEntry<'_>,
    ) -> Result<bool, StoreError> {
        let Some(files) = additions::apply(meta, id, entry)? else {
            return Ok(false);
        };
        self.unreported.lock().extend(files);
        Ok(true)
    }

    fn withdraw(
        &self,
        meta: &mut Meta<'_>,
        id: Key,
        entry: &SignedEntry<'_>,
    ) -> Result<(), StoreError> {
        let file = additions::withdraw(meta, id, entry)?;
        self.unreported.lock().extend(file);
        Ok(())
    }

    fn removes_a_pin(&self, meta: &Meta<'_>, entry: &SignedEntry<'_>) -> Result<bool, StoreError> {
        additions::removes_any(meta, entry)
    }

    fn has_pins_of(&self, meta: &Meta<'_>, member: &MemberName) -> Result<bool, StoreError> {
        Ok(!additions::of_owner(meta, &member.clone().into(), 1)?.is_empty())
    }

    fn adopt(&self, store: &mut Store, former: Option<NodeId>) -> Result<(), StoreError> {
        let adopted = Editor::new(store, self, None).adopt(former);
        adopted.map_err(as_store_error)
    }

    fn parity(&self) -> String {
        self.parity.to_string()
    }
}

#[cfg(test)]
mod tests;
