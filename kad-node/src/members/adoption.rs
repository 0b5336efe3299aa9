//! Takes the store of a node into a network of members.
//!
//! Chunks and pins are valid in any network. Signatures cover the network, so the node's pinned
//! records are signed again, and all other signed records are removed. The new identity is recorded
//! last: a start after a crash continues the work.

use std::time::Duration;

use kad_core::raw::Slot;
use kad_core::record::{Announcement, MutableVersion, RawRecord};
use kad_core::{Keypair, Kind, NodeId, Record, Rules, UnixTime};
use kad_store::{Backend, Identity, Put, Scan, Store, StoreError, Table};

use crate::SpawnError;
use crate::files::tables::names::{FORMER_IDS, NAMES};
use crate::files::tables::{self as pins, Reason};
use crate::members::join_file::JoinFile;

/// The row that names the member to which the store belongs.
const MEMBER_ROW: &str = "identity/member";

/// Slots for each commit. The largest signed records then take 16 MiB.
const PAGE_SIZE: usize = 256;

/// It has no key, so a member that was revoked and added again keeps its store.
fn member_row(file: &JoinFile) -> String {
    format!(
        "{} of the network {}",
        file.certificate().name(),
        file.network_id()
    )
}

fn recorded_member(backend: &dyn Backend) -> Result<Option<String>, StoreError> {
    let row = backend
        .get(Table::Meta, &[MEMBER_ROW.as_bytes()])?
        .pop()
        .flatten();
    Ok(row.map(|row| String::from_utf8_lossy(&row).into_owned()))
}

/// Fails if the store belongs to a member with another name or network. Blocks.
pub(crate) fn check(backend: &dyn Backend, file: &JoinFile) -> Result<(), SpawnError> {
    match recorded_member(backend)? {
        Some(recorded) if recorded != member_row(file) => Err(SpawnError::OtherMember { recorded }),
        _ => Ok(()),
    }
}

/// Fails if the store belongs to any member. Blocks.
pub(crate) fn check_not_adopted(backend: &dyn Backend) -> Result<(), SpawnError> {
    recorded_member(backend)?.map_or(Ok(()), |recorded| {
        Err(SpawnError::NeedsMembership { recorded })
    })
}

/// Makes the store that of this member, unless it is already. Blocks.
pub(crate) fn adopt(store: &mut Store, file: &JoinFile, rules: &Rules) -> Result<(), StoreError> {
    let reader = store.reader();
    let id = file.certificate().id();
    let old_id = reader.read_meta(Identity::recorded_node)?;
    let recorded = reader.read_meta(|meta| meta.get(MEMBER_ROW.as_bytes()))?;
    if old_id == Some(id) && recorded.is_some_and(|recorded| recorded == member_row(file)) {
        return Ok(());
    }
    let mut scan = Some(Scan::all(PAGE_SIZE));
    while let Some(page) = scan {
        let (entries, next) = reader.entries(&page)?;
        for (slot, _) in entries
            .iter()
            .filter(|(slot, _)| slot.kind != Kind::Immutable)
        {
            convert(store, slot, old_id, file.keypair(), rules)?;
        }
        store.flush()?;
        scan = next.map(|next| page.after(next));
    }
    store.update_meta(|meta| {
        meta.insert(MEMBER_ROW, member_row(file));
        if let Some(old_id) = old_id {
            FORMER_IDS.insert(meta, [old_id.to_key()], &());
        }
        Identity {
            node: Some(id),
            network: Some(rules.network),
        }
        .record(meta)
    })?;
    store.flush()
}

/// Keeps, replaces or removes one signed record.
fn convert(
    store: &mut Store,
    slot: &Slot,
    old_id: Option<NodeId>,
    keypair: &Keypair,
    rules: &Rules,
) -> Result<(), StoreError> {
    let (raw, lifetime) = match store.reader().get(slot) {
        Ok(Some(stored)) => (stored.raw, stored.own),
        // The scrub handles damage.
        Ok(None) | Err(StoreError::Corrupt { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    let is_own = raw.author().as_ref().map(NodeId::from_public_key) == old_id;
    let has_old_key = is_own && old_id != Some(keypair.node_id());
    if !has_old_key
        && raw
            .issued()
            .is_some_and(|issued| Record::verify(raw.clone(), rules, issued).is_ok())
    {
        return Ok(());
    }
    let reason = match slot.kind {
        Kind::Provider => Reason::Announcement(slot.provider),
        _ => Reason::Record(String::from_utf8_lossy(raw.salt()).into()),
    };
    pins::remove_signed(store, slot.key, &reason)?;
    store.remove(slot)?;
    // Members need neither peer records nor signed records for names.
    let is_obsolete = slot.kind == Kind::Mutable
        && (raw.salt().is_empty()
            || store
                .reader()
                .read_meta(|meta| NAMES.has_any(meta, slot.key))?);
    let Some(lifetime) = lifetime.filter(|_| is_own && !is_obsolete && !raw.is_tombstone()) else {
        return Ok(());
    };
    if let Some(record) = sign_again(slot, &raw, lifetime, keypair, rules)
        && store
            .put(Put::pinned(&record, UnixTime::system()))?
            .is_acknowledgement()
    {
        return store.update_meta(|meta| pins::on_pinned(meta, &record));
    }
    tracing::warn!(key = %slot.key, "a signed record exceeds the limits of the new network or of the store, and was dropped");
    Ok(())
}

fn sign_again(
    slot: &Slot,
    old: &RawRecord,
    lifetime: Duration,
    keypair: &Keypair,
    rules: &Rules,
) -> Option<Record> {
    let issued = UnixTime::system();
    let expiry = issued + lifetime.min(rules.max_lifetime);
    let value = Some(old.value());
    if slot.kind == Kind::Provider {
        let announcement = Announcement {
            key: slot.key,
            issued,
            expiry,
            payload: value,
        };
        return Record::provider(keypair, &announcement, rules, issued).ok();
    }
    let version = MutableVersion {
        salt: old.salt(),
        seq: old.seq(),
        issued,
        expiry,
        value,
    };
    Record::mutable(keypair, &version, rules, issued).ok()
}
