//! Takes the store of a node into a network of members.
//!
//! The shared set of another network is removed, and the member becomes the owner of all pins. The
//! member is recorded last: a start after a crash continues the work. The node then signs the records
//! again, as after any change of its key or network.

use kad_core::record::ReplicaClass;
use kad_dht::SpawnError;
use kad_store::{Backend, Identity, Scan, Store, StoreError, Table};

use super::join_file::JoinFile;
use super::pin_list::PinList;
use super::shared_set::rows;

/// The row that names the member to which the store belongs.
const MEMBER_ROW: &str = "identity/member";

/// Entries that are removed in one commit.
const PAGE_SIZE: usize = 256;

/// Why a node cannot use the store of a member, as the cause of a [`SpawnError::Application`]. The
/// store was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdoptionError {
    /// The store belongs to a member with another name or network.
    #[error("the store belongs to the member {recorded}")]
    OtherMember {
        /// The name of that member, and the id of its network.
        recorded: String,
    },
    /// The store belongs to a member, and the node has no membership. Such a store has only a share
    /// of each pinned file, and would show the members, pins and services of its network to any
    /// peer.
    #[error("the store belongs to the member {recorded}, and cannot be used without a join file")]
    NeedsMembership {
        /// The name of that member, and the id of its network.
        recorded: String,
    },
}

/// The text that identifies the owner of a store. It has no key, so a member that was revoked and
/// added again keeps its store.
fn member_row(file: &JoinFile) -> String {
    format!(
        "{} of the network {}",
        file.certificate().name(),
        file.network_id()
    )
}

/// Fails if the store belongs to another member than that of `file`. Blocks.
pub(super) fn check(
    backend: &dyn Backend,
    file: Option<&JoinFile>,
    may_reassign: bool,
) -> Result<(), SpawnError> {
    let mut rows = backend.get(Table::Meta, &[MEMBER_ROW.as_bytes()])?;
    let Some(row) = rows.pop().flatten() else {
        return Ok(());
    };
    let recorded = String::from_utf8_lossy(&row).into_owned();
    let error = match file {
        Some(file) if may_reassign || recorded == member_row(file) => return Ok(()),
        Some(_) => AdoptionError::OtherMember { recorded },
        None => AdoptionError::NeedsMembership { recorded },
    };
    Err(SpawnError::Application(error.into()))
}

/// Gives the store to the member, unless it belongs to the member already. Blocks.
pub(super) fn run(
    store: &mut Store,
    file: &JoinFile,
    pins: &dyn PinList,
) -> Result<(), StoreError> {
    let reader = store.reader();
    let old_id = reader.read_meta(Identity::recorded_node)?;
    let recorded = reader.read_meta(|meta| meta.get(MEMBER_ROW.as_bytes()))?;
    let is_own = recorded
        .as_ref()
        .is_some_and(|row| *row == member_row(file));
    if is_own && old_id == Some(file.certificate().id()) {
        return Ok(());
    }

    let network = file.network_id().to_string();
    if recorded.is_some_and(|row| !row.ends_with(network.as_bytes())) {
        remove_shared_set(store)?;
    }
    pins.adopt(store, old_id)?;
    store.update_meta(|meta| {
        meta.insert(MEMBER_ROW, member_row(file));
        Ok(())
    })?;
    store.flush()
}

/// Removes the entries of another network, which the members of this network would refuse. Blocks.
fn remove_shared_set(store: &mut Store) -> Result<(), StoreError> {
    let reader = store.reader();
    let mut scan = Some(Scan::all(PAGE_SIZE));
    while let Some(page) = scan {
        let (entries, next) = reader.entries(&page)?;
        for (slot, entry) in entries {
            if entry.replicas == ReplicaClass::Shared {
                store.remove(&slot)?;
            }
        }
        store.flush()?;
        scan = next.map(|next| page.after(next));
    }
    rows::remove_all(store)
}
