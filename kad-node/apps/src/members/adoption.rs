//! Takes the store of a node into a network of members.
//!
//! Chunks, typed records and pins are valid in any network. Signatures cover the network, so the node's pinned
//! records and its permanent pairs are signed again, and all other signed records are removed.
//! The shared set of another
//! network is removed too, and the member becomes the owner of all pins. The new identity is recorded
//! last: a start after a crash continues the work.

use std::time::Duration;

use kad_core::record::{ReplicaClass, Slot, sign_again};
use kad_core::{Kind, NodeId, Record, Rules, UnixTime};
use kad_dht::SpawnError;
use kad_dht::unstable::Environment;
use kad_store::{Backend, Identity, Put, Scan, Store, StoreError, Table};

use super::join_file::JoinFile;
use super::pin_list::PinList;
use super::shared_set::rows;

/// The row that names the member to which the store belongs.
const MEMBER_ROW: &str = "identity/member";

/// Signed records that are converted in one commit; at most 16 MiB.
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

/// The conversion of a store for a member.
pub(super) struct Adoption<'a> {
    pub(super) file: &'a JoinFile,
    pub(super) rules: &'a Rules,
    pub(super) pins: &'a dyn PinList,
    pub(super) environment: &'a Environment,
}

impl Adoption<'_> {
    /// Gives the store to the member, unless it belongs to the member already. Blocks.
    pub(super) fn run(&self, store: &mut Store) -> Result<(), StoreError> {
        let file = self.file;
        let reader = store.reader();
        let id = file.certificate().id();
        let old_id = reader.read_meta(Identity::recorded_node)?;
        let recorded = reader.read_meta(|meta| meta.get(MEMBER_ROW.as_bytes()))?;
        if old_id == Some(id)
            && recorded
                .as_ref()
                .is_some_and(|row| *row == member_row(file))
        {
            return Ok(());
        }
        let network = file.network_id().to_string();
        if recorded.is_some_and(|row| !row.ends_with(network.as_bytes())) {
            remove_shared_set(store)?;
        }
        let mut scan = Some(Scan::all(PAGE_SIZE));
        while let Some(page) = scan {
            let (entries, next) = reader.entries(&page)?;
            let is_signed = |kind| matches!(kind, Kind::Signed | Kind::Provider | Kind::KeyValue);
            for (slot, _) in entries.iter().filter(|(slot, _)| is_signed(slot.kind)) {
                self.convert(store, slot, old_id)?;
            }
            store.flush()?;
            scan = next.map(|next| page.after(next));
        }
        self.pins.adopt(store, old_id)?;
        store.update_meta(|meta| {
            meta.insert(MEMBER_ROW, member_row(file));
            Identity {
                node: Some(id),
                network: Some(self.rules.network),
            }
            .record(meta)
        })?;
        store.flush()
    }

    /// Migrates one signed record to the new network: keeps it, signs it again, or removes it.
    fn convert(
        &self,
        store: &mut Store,
        slot: &Slot,
        old_id: Option<NodeId>,
    ) -> Result<(), StoreError> {
        let (raw, ttl) = match store.reader().get(slot) {
            Ok(Some(stored)) => (stored.raw, stored.lease_ttl),
            // Leave damaged records to the scrub.
            Ok(None) | Err(StoreError::Corrupt { .. }) => return Ok(()),
            Err(error) => return Err(error),
        };

        // Keep a record that is valid in the new network, unless this node signed it with a key
        // that it no longer uses.
        let is_own = raw.author().as_ref().map(NodeId::from_public_key) == old_id;
        let has_old_key = is_own && old_id != Some(self.file.certificate().id());
        if !has_old_key
            && raw
                .issued()
                .is_some_and(|issued| Record::verify(raw.clone(), self.rules, issued).is_ok())
        {
            return Ok(());
        }

        store.stop_republishing(slot, true)?;
        let is_name = slot.kind == Kind::Signed
            && store
                .reader()
                .read_meta(|meta| self.pins.is_name(meta, slot.key))?;
        store.remove(slot)?;

        // Decide whether to sign the record again, and with which TTL. Peer records and the records
        // of names are dropped, because members do not use them.
        let is_obsolete = is_name || slot.kind == Kind::Signed && raw.salt().is_empty();
        let now = self.environment.now();
        let lease_ttl = ttl.filter(|_| is_own && !is_obsolete && !raw.is_tombstone());
        let ttl = match lease_ttl {
            Some(ttl) => ttl.min(self.rules.max_ttl),
            // No node republishes a permanent pair, so each migrating node signs its own replica to
            // keep the pair alive.
            None if raw.end() == UnixTime::NEVER => Duration::MAX,
            None if raw.expiry() == UnixTime::NEVER => {
                Duration::from_secs(raw.end().secs_since(now)).min(self.rules.max_ttl)
            }
            None => return Ok(()),
        };

        if let Ok(record) = sign_again(&raw, self.file.keypair(), ttl, self.rules, now) {
            let put = match lease_ttl {
                Some(_) => Put::leased(&record, now),
                None => Put::new(&record),
            };
            let verdict = store.put(put)?;
            if verdict.is_acknowledgement() {
                return Ok(());
            }
        }

        tracing::warn!(key = %slot.key,
            "a signed record exceeds the limits of the new network or of the store, and was \
             dropped");
        Ok(())
    }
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
