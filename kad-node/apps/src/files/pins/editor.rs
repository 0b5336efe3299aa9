//! Adds and removes pins. This code runs inside the store's writer task.
//!
//! Pins form an observed-remove set (see `tables/additions.rs`): pinning creates an *addition* with
//! a unique id, and unpinning removes the known additions by their ids.
//!
//! A node that is not a member updates its tables directly. A member signs each change as an entry
//! of the shared set, which all members replicate, and applies the entry just as it would apply a
//! peer's. The entry, the table rows and the lease of an upload are committed together.

use kad_core::record::Slot;
use kad_core::{Key, Keypair, Kind, NodeId, Record, Rules};
use kad_dht::NodeError;
use kad_store::{Meta, Put, Store, StoreError};
use serde::Serialize;

use super::error::PinError;
use crate::files::state::State;
use crate::files::tables::additions::{
    self, ADDITIONS, AdditionId, AdditionPayload, RemovalPayload,
};
use crate::files::tables::leases::{self, LeaseId};
use crate::files::tables::removals::Addition;
use crate::files::tables::{self, FILES, NAMES, NameRow, PAGE_SIZE, PINS, PinRow, Reason};
use crate::members::NameOrId;
use crate::members::shared_set::entry::{Author, Collection, SignedEntry};
use crate::members::shared_set::quota;

/// The maximum numbers of additions that one entry can replace or remove. These limits keep an
/// entry with a short label below 2 KiB.
const MAX_REPLACED: usize = 4;
const MAX_REMOVED: usize = 16;

/// The reason why an edit stopped early. Its earlier steps are not rolled back.
#[derive(Debug, thiserror::Error)]
pub(in crate::files) enum EditError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Pin(#[from] PinError),
}

pub(in crate::files) struct Editor<'a> {
    store: &'a mut Store,
    state: &'a State,
    /// The authority's key and the network's rules, needed to sign changes to other members' pins.
    authority: Option<(&'a Keypair, &'a Rules)>,
    /// The entries that were added to the shared set.
    pub(super) entries: Vec<Record>,
}

impl<'a> Editor<'a> {
    pub(in crate::files) const fn new(
        store: &'a mut Store,
        state: &'a State,
        authority: Option<(&'a Keypair, &'a Rules)>,
    ) -> Self {
        Self {
            store,
            state,
            authority,
            entries: Vec::new(),
        }
    }

    /// Reads or changes rows.
    pub(super) fn meta<T>(
        &mut self,
        update: impl FnOnce(&mut Meta<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.store.update_meta(update)
    }

    /// The owner of this node's labelled pins.
    pub(super) fn local_owner(&self) -> Option<NameOrId> {
        let author = self.state.author.as_ref()?;
        Some(author.name().clone().into())
    }

    /// Adds a pin, replacing any known additions of the same pin. An existing pin keeps its date.
    /// `bytes` is the size of the file, if known.
    pub(super) fn add(
        &mut self,
        file: Key,
        pin: PinRow,
        bytes: Option<u64>,
    ) -> Result<(), EditError> {
        self.add_as_of(file, pin, bytes, None)
    }

    /// Restores a pin from an earlier addition.
    ///
    /// With the authority's key, the new addition keeps the original arrival time, so that a later
    /// `Pins::recover` still sees when the pin first existed.
    pub(super) fn add_again(&mut self, earlier: Addition) -> Result<(), EditError> {
        let arrived = self.authority.map(|_| earlier.arrived);
        self.add_as_of(earlier.file, earlier.pin, earlier.bytes, arrived)
    }

    fn add_as_of(
        &mut self,
        file: Key,
        pin: PinRow,
        bytes: Option<u64>,
        arrived: Option<u64>,
    ) -> Result<(), EditError> {
        let old = self.meta(|meta| PINS.get(meta, [pin.tag(), file]))?;
        let same = old.filter(|old| old.version == pin.version);
        let pin = PinRow {
            since: same.map_or(pin.since, |old| old.since),
            author: None,
            ..pin
        };
        let known = self.meta(|meta| FILES.get(meta, [file]))?;
        let bytes = known.and_then(|known| known.bytes).or(bytes);

        let mut replaces = self.ids_of(file, &pin)?;
        let nonce = Key::from_bytes(self.state.environment.random());

        // A member publishes the addition as a signed entry.
        if let Some(author) = self.author_for(&pin)? {
            replaces.truncate(MAX_REPLACED);
            let payload = AdditionPayload {
                nonce,
                file,
                reason: pin.reason,
                since: pin.since,
                version: pin.version,
                bytes,
                replaces,
                arrived,
            };
            return self.append(&author, Collection::Additions, &payload);
        }

        // Any other node writes to its tables directly. Insert the new addition before discarding
        // the old additions, so that the file is pinned throughout.
        self.meta(|meta| {
            let arrived = meta.now().as_secs();
            let addition = Addition {
                file,
                pin,
                bytes,
                arrived,
            };
            additions::insert(meta, nonce, &addition)?;
            for id in replaces {
                additions::discard(meta, id)?;
            }
            Ok(())
        })?;
        self.state.unreported.lock().push(file);
        Ok(())
    }

    /// Pins a file whose records are all in `lease` already, as after an upload.
    pub(super) fn add_with_lease(
        &mut self,
        file: Key,
        pin: PinRow,
        bytes: u64,
        lease: LeaseId,
    ) -> Result<(), EditError> {
        // Add the pin before attaching the lease, because the pin may be refused.
        self.add(file, pin, Some(bytes))?;

        let is_member = self.state.is_member();
        self.meta(|meta| {
            tables::attach(meta, file, lease, Some(bytes))?;
            if is_member {
                tables::set_partial(meta, file, false)?;
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Adds an unlabelled pin for an immutable value that the store has just leased.
    pub(in crate::files) fn add_value(&mut self, record: &Record) -> Result<(), EditError> {
        let key = record.key();
        let now = self.state.environment.now();
        let pin = PinRow::new(Reason::Label(String::new()), self.local_owner(), now);

        if self
            .meta(|meta| PINS.get(meta, [pin.tag(), key]))?
            .is_some()
        {
            return Ok(());
        }

        let lease = self.meta(|meta| {
            let lease = leases::new_id(meta, key)?;
            leases::add(meta, lease, key)?;
            Ok(lease)
        })?;
        self.add_with_lease(key, pin, record.value().len() as u64, lease)
    }

    /// Removes pins. They remain restorable for the undo period.
    pub(super) fn remove(&mut self, pins: &[(Key, PinRow)]) -> Result<(), EditError> {
        for pins in pins.chunk_by(|(_, one), (_, other)| one.owner == other.owner) {
            let mut ids = Vec::new();
            for (file, pin) in pins {
                ids.extend(self.ids_of(*file, pin)?);
            }

            let Some(author) = self.author_for(&pins[0].1)? else {
                for id in ids {
                    let file = self.meta(|meta| additions::remove(meta, id, None))?;
                    self.state.unreported.lock().extend(file);
                }
                continue;
            };
            self.remove_ids(&author, &ids)?;
        }
        Ok(())
    }

    /// Removes additions by id. They must belong to the member on whose behalf `author` signs.
    pub(super) fn remove_ids(
        &mut self,
        author: &Author,
        ids: &[AdditionId],
    ) -> Result<(), EditError> {
        for ids in ids.chunks(MAX_REMOVED) {
            let payload = RemovalPayload {
                remove: ids.to_vec(),
            };
            self.append(author, Collection::Removals, &payload)?;
        }
        Ok(())
    }

    /// Makes this member the owner of all pins that are not in the shared set, because they predate
    /// its membership or come from another network. `former` is the node id that previously owned
    /// the store. This call blocks.
    pub(in crate::files) fn adopt(&mut self, former: Option<NodeId>) -> Result<(), EditError> {
        let mut after = None;
        loop {
            let page = self.meta(|meta| ADDITIONS.list(meta, &[], after, PAGE_SIZE))?;
            after = page.last().map(|(id, _)| *id);
            for ([id], addition) in page {
                // The id of a shared addition is the key of its entry in the store.
                if !self.store.contains(&Slot::new(id, Kind::Immutable))? {
                    self.adopt_addition(AdditionId(id), addition, former)?;
                }
            }

            self.entries.clear();
            self.state.unreported.lock().clear();
            self.store.flush()?;
            if after.is_none() {
                break;
            }
        }

        // Members do not use the signed records of names. A name of this node lives on in its pins,
        // so its record is removed with its row.
        loop {
            let page = self.meta(|meta| NAMES.list(meta, &[], None, PAGE_SIZE))?;
            if page.is_empty() {
                return Ok(());
            }
            for ([key], _) in page {
                let slot = Slot::new(key, Kind::Signed);
                if self.store.is_leased(&slot)? {
                    self.store.remove(&slot)?;
                }
                self.meta(|meta| {
                    NAMES.remove(meta, [key]);
                    Ok(())
                })?;
            }
            self.store.flush()?;
        }
    }

    /// Passes the names of the node id `former` to `id`, outside a network of members. Blocks, and
    /// continues after a crash.
    pub(in crate::files) fn move_names(
        &mut self,
        former: NodeId,
        id: NodeId,
    ) -> Result<(), EditError> {
        let mut after = None;
        loop {
            let page = self.meta(|meta| ADDITIONS.list(meta, &[], after, PAGE_SIZE))?;
            after = page.last().map(|(addition, _)| *addition);
            for ([addition], Addition { file, pin, .. }) in page {
                let is_own = pin.owner == Some(NameOrId::Id(former));
                let Some(name) = pin.name().filter(|_| is_own) else {
                    continue;
                };

                let owner = Some(NameOrId::Id(id));
                self.add(file, PinRow { owner, ..pin }, None)?;
                self.meta(|meta| {
                    additions::discard(meta, AdditionId(addition))?;
                    NAMES.remove(meta, [name.key(former)]);
                    NAMES.insert(meta, [name.key(id)], &NameRow::new(name.with_owner(id)));
                    Ok(())
                })?;
            }

            self.state.unreported.lock().clear();
            self.store.flush()?;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Replaces an addition with one that this member owns. A version of another owner's name
    /// becomes an ordinary pin, labelled with that name.
    fn adopt_addition(
        &mut self,
        id: AdditionId,
        Addition { file, pin, .. }: Addition,
        former: Option<NodeId>,
    ) -> Result<(), EditError> {
        let owner = self.local_owner();
        let was_own = pin.owner == owner
            || former.is_some() && (pin.author == former || pin.owner == former.map(NameOrId::Id));
        let adopted = match pin.name().filter(|_| !was_own) {
            Some(name) => PinRow {
                reason: Reason::Label(name.to_string()),
                owner,
                version: None,
                ..pin
            },
            None => PinRow { owner, ..pin },
        };

        self.add(file, adopted, None)?;
        self.meta(|meta| {
            additions::discard(meta, id)?;
            let row = FILES.get(meta, [file])?;
            tables::set_partial(meta, file, row.is_some_and(|row| row.is_partial))
        })?;
        Ok(())
    }

    fn ids_of(&mut self, file: Key, pin: &PinRow) -> Result<Vec<AdditionId>, StoreError> {
        self.meta(|meta| additions::ids_of_pin(meta, file, pin))
    }

    /// The key that signs a change of this pin; `None` outside a network of members.
    fn author_for(&self, pin: &PinRow) -> Result<Option<Author>, PinError> {
        let (Some(own), Some(NameOrId::Name(owner))) = (&self.state.author, &pin.owner) else {
            return Ok(None);
        };
        match self.authority {
            _ if owner == own.name() => Ok(Some(own.clone())),
            Some((key, rules)) => Ok(Some(Author::of_authority(key, owner.clone(), rules))),
            None => Err(PinError::OtherOwner(owner.clone())),
        }
    }

    /// Signs, stores and applies an entry.
    fn append(
        &mut self,
        author: &Author,
        collection: Collection,
        payload: &impl Serialize,
    ) -> Result<(), EditError> {
        // Check the author's quota. This call also fails if the current batch has no room for the
        // entry's rows, before anything is written.
        let has_space = self.meta(|meta| quota::has_space(meta, author.id(), Some(collection)))?;
        if !has_space && collection == Collection::Additions {
            return Err(PinError::TooMany.into());
        }

        let payload = serde_json::to_vec(payload).expect("a payload consists of numbers and text");
        let signed = author.sign(collection, &payload, self.state.environment.now());
        let record = signed.map_err(|error| PinError::Node(error.into()))?;
        if !self.store.put(Put::new(&record))?.is_acknowledgement() {
            return Err(PinError::Node(NodeError::NotLeased).into());
        }

        let value = record.value();
        let entry = SignedEntry::parse(&value).expect("the entry was just signed");
        let files = self.meta(|meta| {
            quota::add(meta, author.id(), Some(collection))?;
            additions::apply(meta, record.key(), &entry)
        })?;
        let mut unreported = self.state.unreported.lock();
        unreported.extend(files.into_iter().flatten());
        self.entries.push(record);
        Ok(())
    }
}
