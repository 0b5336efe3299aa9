//! Takes the records of a store to the key and the network with which its node starts.
//!
//! Signatures cover the network, and only its author can republish a record. So a change of either
//! would hide the stored records, or end their leases. `carry.rs` decides what becomes of each
//! record, from that record and the present identity alone. A conversion can therefore be
//! interrupted after any commit, and be continued for the same identity or for another.
//!
//! The row [`ROW`] says whether a conversion is due:
//!
//! | row | the records |
//! |---|---|
//! | `NETWORK[/open] [NODE]` | fit this identity |
//! | `converting NODE...` | may be signed for any network, and by any of these nodes |
//! | none | were stored by release 0.6, and may be signed for any network |

mod carry;

use std::collections::BTreeSet;

use kad_core::record::{RawRecord, Slot};
use kad_core::{NodeId, UnixTime};
use kad_store::{Entry, Identity, Meta, Scan, Store, StoreError};

use self::carry::Outcome;
pub(super) use self::carry::{Target, anonymous_writer};
use crate::storage::hooks::AllStoreHooks;

const ROW: &str = "identity/records";
const CONVERTING: &str = "converting";

/// Records that are read together and converted in one commit; at most 32 MiB.
const PAGE_SIZE: usize = 128;

/// The former keys that a store remembers. Each interrupted start with another key adds one.
const MAX_FORMER_KEYS: usize = 16;

/// The conversion of one store.
pub(super) struct Conversion {
    pub(super) target: Target,
    /// The id of the node; `None` if its key ends with its process, and so takes over no records.
    pub(super) node: Option<NodeId>,
    /// Whether the user has asked for a change of identity, which the store may not show.
    pub(super) is_requested: bool,
    pub(super) hooks: AllStoreHooks,
}

/// The proof that all records of a store fit an identity.
pub(super) struct Converted(String);

/// What a conversion has done, in records.
#[derive(Debug, Default, PartialEq)]
struct Report {
    carried: u64,
    /// The carried records whose TTL exceeded the maximum TTL of the network.
    shortened: u64,
    set_aside: u64,
    unreadable: u64,
}

impl Conversion {
    /// Converts the records, unless they fit already. Returns `None` if some records could not be
    /// read, so that the next start tries again. Blocks.
    pub(super) fn run(
        mut self,
        store: &mut Store,
        now: UnixTime,
    ) -> Result<Option<Converted>, StoreError> {
        let converted = Converted(self.describe());
        let reader = store.reader();
        let row = reader.read_meta(|meta| meta.get(ROW.as_bytes()))?;
        let row = row.map(|row| String::from_utf8_lossy(&row).into_owned());
        if row.as_ref() == Some(&converted.0) && !self.is_requested {
            return Ok(Some(converted));
        }

        let recorded = reader.read_meta(Identity::recorded_node)?;
        self.target.former = self.former_keys(recorded, row.as_deref());
        let has_changed = row.is_some() || !self.target.former.is_empty();
        self.target.may_have_longer_ttls = has_changed || self.is_requested;

        // Without a row, the next start checks the records in any case. Such a store may need no
        // write at all, and has to open on a full disk.
        if has_changed {
            self.begin(store)?;
        }
        if store.stored_bytes() > 0 {
            tracing::info!("checking the stored records for this node's key and network");
        }

        let mut report = Report::default();
        self.convert_stored(store, now, &mut report)?;
        self.restore_set_aside(store, now, &mut report)?;
        report.log();
        Ok((report.unreadable == 0).then_some(converted))
    }

    /// The text of [`ROW`] once the records fit.
    fn describe(&self) -> String {
        let mut text = self.target.rules.network.to_string();
        if self.target.is_open() {
            text.push_str("/open");
        }
        if let Some(node) = self.node {
            text = format!("{text} {node}");
        }
        text
    }

    /// The other ids under which this node has used the store.
    fn former_keys(&self, recorded: Option<NodeId>, row: Option<&str>) -> Vec<NodeId> {
        let words = row.unwrap_or_default().split(' ').skip(1);
        let listed = words.filter_map(|word| word.parse().ok());
        let mut former = Vec::new();
        for id in recorded.into_iter().chain(listed) {
            if self.node.is_some_and(|node| node != id) && !former.contains(&id) {
                former.push(id);
            }
        }
        former.truncate(MAX_FORMER_KEYS);
        former
    }

    /// Records that the store is between two identities, and passes a new key to the applications.
    fn begin(&self, store: &mut Store) -> Result<(), StoreError> {
        let ids = self.node.iter().chain(&self.target.former);
        let row = ids.fold(CONVERTING.to_owned(), |row, id| format!("{row} {id}"));
        store.update_meta(|meta| {
            meta.insert(ROW, row);
            Ok(())
        })?;
        store.flush()?;

        for former in &self.target.former {
            for hook in self.hooks.iter() {
                hook.on_new_key(store, *former, self.target.keypair.node_id())?;
            }
        }
        store.flush()
    }

    fn convert_stored(
        &self,
        store: &mut Store,
        now: UnixTime,
        report: &mut Report,
    ) -> Result<(), StoreError> {
        let mut scan = Some(Scan::all(PAGE_SIZE));
        while let Some(page) = scan {
            let (mut entries, next) = store.reader().entries(&page)?;
            entries.retain(|(slot, entry)| self.target.may_affect(slot, entry));
            let records = store.read_records(&entries)?;

            // A record with a new owner moves to another slot, which may be on this page.
            let mut written = BTreeSet::new();
            for ((slot, entry), raw) in entries.into_iter().zip(records) {
                match raw {
                    _ if written.contains(&slot) => {}
                    Some(raw) => {
                        written.extend(self.convert(store, slot, &raw, entry, now, report)?);
                    }
                    None => report.unreadable += 1,
                }
            }

            store.flush()?;
            store.heartbeat()?;
            scan = next.map(|next| page.after(next));
        }
        Ok(())
    }

    /// Converts one stored record, and returns the slot that it has written.
    fn convert(
        &self,
        store: &mut Store,
        slot: Slot,
        raw: &RawRecord,
        entry: Entry,
        now: UnixTime,
        report: &mut Report,
    ) -> Result<Option<Slot>, StoreError> {
        match self.target.carry(raw, entry, now) {
            Outcome::Fits => return Ok(None),
            Outcome::Obsolete => return store.remove(&slot).map(|_| None),
            Outcome::Replace(carried) => {
                let new_slot = carried.record.slot();
                if new_slot != slot && carried.was_valid {
                    // Readers of the former key get the record until it expires.
                    store.stop_republishing(&slot, true)?;
                } else {
                    store.remove(&slot)?;
                }

                if store.insert(&carried.record, carried.entry)? {
                    report.carried += 1;
                    report.shortened += u64::from(carried.is_shortened);
                    return Ok(Some(new_slot));
                }
            }
            // The store deletes an expired record by its own rules.
            Outcome::Unusable if entry.has_expired(now) => return Ok(None),
            Outcome::Unusable => {
                store.remove(&slot)?;
                for hook in self.hooks.iter() {
                    store.update_meta(|meta| hook.on_lost(meta, &slot))?;
                }
            }
        }

        store.set_aside(raw, entry)?;
        report.set_aside += 1;
        Ok(None)
    }

    /// Stores the records again that an earlier conversion has set aside, if they are usable now.
    fn restore_set_aside(
        &self,
        store: &mut Store,
        now: UnixTime,
        report: &mut Report,
    ) -> Result<(), StoreError> {
        let reader = store.reader();
        let mut after = None;
        loop {
            let page = reader.read_meta(|meta| meta.set_aside(after, PAGE_SIZE))?;
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(last.id);

            for set_aside in page {
                if let Some((raw, entry)) = set_aside.content
                    && let Some((record, entry)) = self.target.restore(raw, entry, now)
                    && store.insert(&record, entry)?
                {
                    store.update_meta(|meta| meta.remove_set_aside(set_aside.id))?;
                    report.carried += 1;
                }
            }
            store.flush()?;
            store.heartbeat()?;
        }
    }
}

impl Converted {
    /// Spares later starts with this identity the conversion. Writes only a row that differs.
    pub(super) fn record(self, meta: &mut Meta<'_>) -> Result<(), StoreError> {
        if meta.get(ROW.as_bytes())?.is_none_or(|row| row != self.0) {
            meta.insert(ROW, self.0);
        }
        Ok(())
    }
}

impl Report {
    fn log(&self) {
        if self.carried > 0 {
            tracing::info!(
                records = self.carried,
                "stored records were carried over to this node's key and network"
            );
        }
        if self.shortened > 0 {
            tracing::warn!(
                records = self.shortened,
                "the TTL of records was shortened to the maximum TTL of this network"
            );
        }
        if self.set_aside > 0 {
            tracing::warn!(
                records = self.set_aside,
                "records were set aside: their owners have signed them for another network, or they \
                 are too large for this network"
            );
        }
    }
}
