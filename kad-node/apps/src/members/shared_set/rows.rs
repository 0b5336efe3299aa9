//! The shared set in the store: which entries a member accepts, and the rows that are derived from
//! them.
//!
//! An entry is an immutable value with [`Content::SHARED`](kad_core::record::Content::SHARED). Its
//! rows are written in the commit of the entry, and do not depend on the order in which entries
//! arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kad_core::{Key, Record};
use kad_store::{Meta, Store, StoreError};
use tokio::sync::watch;

use super::entry::{Collection, SignedEntry, revocation_in};
use super::{purge, quota};
use crate::members::join_file::JoinFile;
use crate::members::membership::Membership;
use crate::members::pin_list::PinList;

/// The prefix of the rows with the entries that could not be read. The key of the entry follows.
const UNREAD: &[u8] = b"shared/unread/";

/// A row with the Unix time in seconds at which the first entry of another key has arrived.
const FIRST_ARRIVAL: &[u8] = b"shared/first-arrival";

/// Unread entries that are applied in one commit; at most 200 KiB.
const UNREAD_PER_COMMIT: usize = 64;

/// Rows that one read returns.
const PAGE_SIZE: usize = 1024;

/// Derives rows from the entries, and notifies the tasks of the member.
pub(in crate::members) struct SharedRows {
    pins: Arc<dyn PinList>,
    /// For each collection; changes when a new entry is durable.
    pub(super) changes: [watch::Sender<()>; Collection::EACH.len()],
    /// For each collection, whether it has an entry that waits for its flush.
    is_unreported: [AtomicBool; Collection::EACH.len()],
    /// Whether the node has compared the set with another member since it last had no contact, or
    /// is the only member.
    pub(in crate::members) is_current: AtomicBool,
}

impl SharedRows {
    pub(in crate::members) fn new(pins: Arc<dyn PinList>) -> Self {
        Self {
            pins,
            changes: Default::default(),
            is_unreported: Default::default(),
            is_current: false.into(),
        }
    }

    pub(in crate::members) fn pins(&self) -> &dyn PinList {
        &*self.pins
    }

    /// Reports the entries that were applied since the last call. Call it after a flush.
    pub(in crate::members) fn report_changes(&self) {
        for (is_unreported, changes) in self.is_unreported.iter().zip(&self.changes) {
            if is_unreported.swap(false, Ordering::Relaxed) {
                changes.send_replace(());
            }
        }
    }

    /// Whether the list of pins has all pins of the network, as far as the node can know. Otherwise
    /// a pin may need an expired record.
    pub(in crate::members) fn knows_all_pins(&self) -> bool {
        self.is_current.load(Ordering::Acquire)
    }

    /// Verifies an entry, and derives its rows. Returns false, and changes nothing, if the entry is
    /// invalid, or if its author is purged or has too many entries.
    ///
    /// An entry that this program cannot read is stored and passed on, and waits for
    /// [`apply_unread`](Self::apply_unread) of a later start.
    pub(in crate::members) fn admit(
        &self,
        store: &mut Store,
        record: &Record,
        membership: &Membership,
        file: &JoinFile,
    ) -> Result<bool, StoreError> {
        if store.contains(&record.slot())? {
            return Ok(true);
        }
        let key = record.key();
        let value = record.value();
        if let Some(revocation) = revocation_in(&value) {
            let is_valid = membership.revoke(revocation);
            if is_valid {
                store.update_meta(|meta| self.derive_rows(meta, key, &value))?;
            }
            return Ok(is_valid);
        }
        let entry = SignedEntry::parse(&value)
            .filter(|entry| quota::is_short_enough(entry.collection, entry.payload))
            .filter(|entry| entry.is_valid(membership, &file.authority(), file.network_id()));
        let Some(entry) = entry else {
            tracing::debug!(?key, "an invalid entry of the shared set was refused");
            return Ok(false);
        };
        store.update_meta(|meta| {
            if !purge::admits(meta, &entry)? {
                return Ok(false);
            }
            if !self.is_within_quota(meta, &entry, membership)? {
                tracing::debug!(member = %entry.certificate.name(), "entry limit reached: an entry of the shared set was refused");
                return Ok(false);
            }
            quota::add(meta, entry.author(), entry.collection)?;
            if entry.author() != file.certificate().id() && meta.get(FIRST_ARRIVAL)?.is_none() {
                meta.insert(FIRST_ARRIVAL, meta.now().as_secs().to_be_bytes().to_vec());
            }
            let is_read = self.derive_rows(meta, key, &value)?;
            if !is_read {
                meta.insert([UNREAD, &key.to_bytes()].concat(), value.to_vec());
            }
            Ok(true)
        })
    }

    /// The removal of an existing pin is never refused. The additions limit such removals.
    fn is_within_quota(
        &self,
        meta: &Meta<'_>,
        entry: &SignedEntry<'_>,
        membership: &Membership,
    ) -> Result<bool, StoreError> {
        if quota::has_space(meta, entry.author(), entry.collection)? {
            return Ok(true);
        }
        let members = membership.certificates().len();
        if membership.revocation(entry.author()).is_some()
            && quota::has_space_after_revocation(meta, entry.author(), entry.collection, members)?
        {
            return Ok(true);
        }
        if entry.collection != Some(Collection::Removals) {
            return Ok(false);
        }
        self.pins.removes_a_pin(meta, entry)
    }

    /// Applies the entries that an earlier program has stored but could not read, as repair does
    /// not fetch them again. Blocks.
    pub(in crate::members) fn apply_unread(&self, store: &mut Store) -> Result<(), StoreError> {
        let mut after = None::<Bytes>;
        loop {
            let page =
                store.update_meta(|meta| meta.list(UNREAD, after.as_deref(), UNREAD_PER_COMMIT))?;
            store.update_meta(|meta| {
                for (row, value) in &page {
                    let Some(&key) = row.last_chunk() else {
                        continue;
                    };
                    let is_read = self.derive_rows(meta, Key::from_bytes(key), value)?;
                    if is_read {
                        meta.remove([UNREAD, row].concat());
                    }
                }
                Ok(())
            })?;
            store.flush()?;
            match page.last() {
                Some((row, _)) => after = Some(row.clone()),
                None => return Ok(()),
            }
        }
    }

    /// Removes the rows that were derived from an entry.
    pub(super) fn remove_rows(
        &self,
        meta: &mut Meta<'_>,
        key: Key,
        entry: &SignedEntry<'_>,
    ) -> Result<(), StoreError> {
        meta.remove([UNREAD, &key.to_bytes()].concat());
        let Some(collection) = entry.collection else {
            return Ok(());
        };
        self.is_unreported[collection as usize].store(true, Ordering::Relaxed);
        if matches!(collection, Collection::Additions | Collection::Removals) {
            return self.pins.withdraw(meta, key, entry);
        }
        meta.remove([&prefix(collection)[..], &key.to_bytes()].concat());
        Ok(())
    }

    /// Derives the rows of a verified entry. Returns whether this program can read the entry.
    fn derive_rows(&self, meta: &mut Meta<'_>, key: Key, value: &[u8]) -> Result<bool, StoreError> {
        let entry = SignedEntry::parse(value);
        let collection = match &entry {
            Some(entry) => entry.collection,
            None => revocation_in(value).map(|_| Collection::Revocations),
        };
        let Some(collection) = collection else {
            return Ok(false);
        };
        self.is_unreported[collection as usize].store(true, Ordering::Relaxed);
        if let (Collection::Purges, Some(entry)) = (collection, &entry) {
            purge::begin(meta, entry);
            return Ok(true);
        }
        if !matches!(collection, Collection::Additions | Collection::Removals) {
            let row = [&prefix(collection)[..], &key.to_bytes()].concat();
            meta.insert(row, value.to_vec());
            return Ok(true);
        }
        entry.map_or(Ok(false), |entry| self.pins.apply(meta, key, &entry))
    }
}

fn prefix(collection: Collection) -> Vec<u8> {
    format!("shared/{}/", collection as u8).into_bytes()
}

/// The verified values of a collection other than those of pins, in the order of their keys.
pub(crate) fn list(meta: &Meta<'_>, collection: Collection) -> Result<Vec<Bytes>, StoreError> {
    let mut values = Vec::new();
    let mut after = None::<Bytes>;
    loop {
        let page = meta.list(&prefix(collection), after.as_deref(), PAGE_SIZE)?;
        after = page.get(PAGE_SIZE - 1).map(|(key, _)| key.clone());
        values.extend(page.into_iter().map(|(_, value)| value));
        if after.is_none() {
            return Ok(values);
        }
    }
}

/// When the first entry of another key has arrived. All older entries count as arrived since then.
pub(super) fn first_arrival(meta: &Meta<'_>) -> Result<Option<kad_core::UnixTime>, StoreError> {
    let row = meta.get(FIRST_ARRIVAL)?;
    let seconds = row.and_then(|row| row.first_chunk().copied().map(u64::from_be_bytes));
    Ok(seconds.map(kad_core::UnixTime::from_secs))
}

/// Removes the rows that this module has derived from the entries of another network. Blocks.
pub(in crate::members) fn remove_all(store: &mut Store) -> Result<(), StoreError> {
    let prefixes = Collection::EACH.map(prefix);
    let prefixes = prefixes.iter().map(Vec::as_slice);
    for prefix in prefixes.chain([UNREAD, FIRST_ARRIVAL, quota::PREFIX, purge::PREFIX]) {
        let mut is_done = false;
        while !is_done {
            is_done = store.update_meta(|meta| {
                let page = meta.list(prefix, None, PAGE_SIZE)?;
                for (row, _) in &page {
                    meta.remove([prefix, row].concat());
                }
                Ok(page.len() < PAGE_SIZE)
            })?;
            store.flush()?;
        }
    }
    Ok(())
}
