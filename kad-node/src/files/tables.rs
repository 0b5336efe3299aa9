//! The tables in which the store lists its pins. They change in the same commits as the records.
//!
//! ```text
//!   name ──► pins ──► file ──► lease ──► records
//!        1:n      n:1      1:1       n:m
//! ```
//!
//! A *pin* is one reason to keep a file: a label, or a version of a name. A *lease* is a set of
//! records that stay pinned, as in containerd. An upload takes a lease before the key of its file
//! is known, and adds each record before it stores the record. A lease without a file is *released*
//! once no task uses it, also after a crash: that unpins the records which no other lease has. So
//! the cost of an operation depends on its own file, and no body is read.
//!
//! Among members, the pins of files are derived from the shared set (`additions.rs`). A lease then
//! lists all records of its file, and the store *retains* those that it holds or gets later.

pub(crate) mod additions;
pub(crate) mod leases;
pub(crate) mod names;

use kad_core::raw::Slot;
use kad_core::{Key, Kind, NodeId, Record, RecordTypeId, Subkey, UnixTime};
use kad_store::{Meta, Store, StoreError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::leases::LeaseId;
use self::names::NAMES;
use crate::as_text;
use crate::files::name::Name;
use crate::table::Table;

/// The pins by [tag](Reason::tag) and key.
pub(crate) const PINS: Table<2, PinRow> = Table::new("pin/");

/// An index of the pins of signed records by key and tag.
pub(crate) const SIGNED_BY_KEY: Table<2> = Table::new("signed/");

/// An index of the pins of files by key and tag.
pub(crate) const PINS_BY_KEY: Table<2> = Table::new("pinned/");

/// The pinned files by key.
pub(crate) const FILES: Table<1, FileRow> = Table::new("file/");

/// The pinned files of which this node lacks records.
pub(crate) const INCOMPLETE: Table<1, Attempts> = Table::new("incomplete/");

/// The pins of files that are not in the shared set, by tag and key. A member adds them to that
/// set.
pub(crate) const UNSHARED: Table<2> = Table::new("unshared/");

/// The files of the network's pins whose records may not be retained yet. A member deletes nothing
/// while it has any.
pub(crate) const UNRETAINED: Table<1> = Table::new("unretained/");

/// The files of the network's pins whose leases are empty, because this member stored nothing when
/// they were pinned.
pub(crate) const SKIPPED: Table<1> = Table::new("skipped/");

/// Rows that one read or one commit handles.
pub(crate) const PAGE_SIZE: usize = 1024;

/// The bytes of a label by which pins are sorted. A hash of 96 bits follows them in a tag.
const SORTED_BYTES: usize = 20;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PinRow {
    pub(crate) reason: Reason,
    /// Unix time in seconds.
    pub(crate) since: u64,
    /// The sequence number of a version of a name, of a mutable record or of a key-value pair.
    pub(crate) seq: Option<u64>,
}

/// Why a key is pinned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Reason {
    /// A file has this label, which may be empty.
    Label(String),
    /// A file is a version of this name, which includes its owner unless it belongs to a network of
    /// members.
    Name(#[serde(with = "as_text")] Name),
    /// A mutable record with this salt is renewed.
    Record(String),
    /// An announcement of this provider is renewed.
    Announcement(#[serde(with = "as_text")] NodeId),
    /// A key-value pair with this key is renewed.
    Pair(String),
    /// A record of an application's type is renewed.
    Typed {
        /// The key that the writer has chosen.
        name: String,
        id: RecordTypeId,
        subkey: Subkey,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRow {
    #[serde(with = "as_text")]
    pub(crate) lease: LeaseId,
    /// `None` until the file was complete.
    pub(crate) bytes: Option<u64>,
    /// Whether this member holds only its share of the chunks.
    pub(crate) is_partial: bool,
}

/// The failed attempts to complete a file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Attempts {
    pub(crate) failures: u32,
    /// The Unix time of the last failure, in seconds.
    pub(crate) failed_at: u64,
    pub(crate) error: Option<String>,
}

impl PinRow {
    /// A pin that is added `now`.
    pub(crate) fn new(reason: Reason, seq: Option<u64>, now: UnixTime) -> Self {
        Self {
            reason,
            since: now.as_secs(),
            seq,
        }
    }
}

impl Reason {
    /// An id of the reason that sorts like its text.
    pub(crate) fn tag(&self) -> Key {
        let (kind, text) = match self {
            Self::Label(label) => (0, label.clone()),
            Self::Name(name) => (1, name.to_string()),
            Self::Record(salt) => (2, salt.clone()),
            Self::Announcement(provider) => (3, provider.to_string()),
            Self::Pair(name) => (4, name.clone()),
            Self::Typed { name, id, subkey } => (id.to_u8(), format!("{name}\0{subkey}")),
        };
        let mut tag = *blake3::keyed_hash(&[kind; 32], text.as_bytes()).as_bytes();
        let mut sorted = text.bytes();
        tag[..SORTED_BYTES].fill_with(|| sorted.next().unwrap_or(0));
        Key::from_bytes(tag)
    }

    /// The slot of the signed record that is pinned for this reason; `None` for a file.
    pub(crate) fn signed_slot(&self, key: Key) -> Option<Slot> {
        let (kind, subkey) = match *self {
            Self::Label(_) | Self::Name(_) => return None,
            Self::Record(_) => (Kind::Mutable, Subkey::NONE),
            Self::Announcement(provider) => (Kind::Provider, provider.into()),
            Self::Pair(_) => (Kind::KeyValue, Subkey::NONE),
            Self::Typed { id, subkey, .. } => (Kind::Application(id), subkey),
        };
        Some(Slot { key, kind, subkey })
    }

    /// A topic has the key of the file that contains its text, so one key can have announcements
    /// and a file.
    fn index(&self) -> Table<2> {
        match self {
            Self::Label(_) | Self::Name(_) => PINS_BY_KEY,
            Self::Record(_) | Self::Announcement(_) | Self::Pair(_) | Self::Typed { .. } => {
                SIGNED_BY_KEY
            }
        }
    }
}

/// All rows with the tag of a label or a name, each with the key of its file.
fn rows_of_reason<V: Serialize + DeserializeOwned>(
    table: &Table<2, V>,
    meta: &Meta<'_>,
    reason: &Reason,
) -> Result<Vec<(Key, V)>, StoreError> {
    let tag = reason.tag();
    let mut rows: Vec<(Key, V)> = Vec::new();
    loop {
        let after = rows.last().map(|(file, _)| [tag, *file]);
        let page = table.list(meta, &[tag], after, PAGE_SIZE)?;
        let is_last = page.len() < PAGE_SIZE;
        rows.extend(page.into_iter().map(|([_, file], row)| (file, row)));
        if is_last {
            return Ok(rows);
        }
    }
}

/// Adds a pin, and returns whether it is new. A file that had no pin is incomplete.
pub(crate) fn add(
    meta: &mut Meta<'_>,
    key: Key,
    reason: Reason,
    seq: Option<u64>,
) -> Result<bool, StoreError> {
    if reason.signed_slot(key).is_none() && FILES.get(meta, [key])?.is_none() {
        let lease = leases::new_id(meta, key)?;
        attach(meta, key, lease, None)?;
    }
    let tag = reason.tag();
    let old = PINS.get(meta, [tag, key])?;
    let same = old.as_ref().filter(|old| old.seq == seq);
    let since = same.map_or_else(|| meta.now().as_secs(), |old| old.since);
    if reason.signed_slot(key).is_none() {
        UNSHARED.insert(meta, [tag, key], &());
    }
    insert(meta, key, &PinRow { reason, since, seq });
    Ok(old.is_none())
}

fn insert(meta: &mut Meta<'_>, key: Key, pin: &PinRow) {
    pin.reason
        .index()
        .insert(meta, [key, pin.reason.tag()], &());
    PINS.insert(meta, [pin.reason.tag(), key], pin);
}

/// Removes a pin. Returns the lease of a file that has lost its last pin.
pub(crate) fn remove(
    meta: &mut Meta<'_>,
    key: Key,
    reason: &Reason,
) -> Result<Option<LeaseId>, StoreError> {
    PINS.remove(meta, [reason.tag(), key]);
    UNSHARED.remove(meta, [reason.tag(), key]);
    reason.index().remove(meta, [key, reason.tag()]);
    if PINS_BY_KEY.has_any(meta, key)? {
        return Ok(None);
    }
    detach(meta, key)
}

/// Stops the renewal of a signed record, which stays until it expires.
pub(crate) fn remove_signed(
    store: &mut Store,
    key: Key,
    reason: &Reason,
) -> Result<(), StoreError> {
    if let Some(slot) = reason.signed_slot(key) {
        store.unpin(&slot, true)?;
        store.update_meta(|meta| remove(meta, key, reason))?;
    }
    Ok(())
}

/// Gives a file a lease in place of its old one. `bytes` is its size if the lease has all records.
/// The same update must leave the file with a pin.
pub(crate) fn attach(
    meta: &mut Meta<'_>,
    key: Key,
    lease: LeaseId,
    bytes: Option<u64>,
) -> Result<(), StoreError> {
    detach(meta, key)?;
    FILES.insert(
        meta,
        [key],
        &FileRow {
            lease,
            bytes,
            is_partial: false,
        },
    );
    leases::OWNERS.insert(meta, [lease, key], &());
    leases::UNOWNED.remove(meta, [lease]);
    if bytes.is_none() {
        INCOMPLETE.insert(meta, [key], &Attempts::default());
    }
    Ok(())
}

fn detach(meta: &mut Meta<'_>, key: Key) -> Result<Option<LeaseId>, StoreError> {
    let Some(FileRow { lease, .. }) = FILES.get(meta, [key])? else {
        return Ok(None);
    };
    FILES.remove(meta, [key]);
    INCOMPLETE.remove(meta, [key]);
    UNRETAINED.remove(meta, [key]);
    SKIPPED.remove(meta, [key]);
    leases::OWNERS.remove(meta, [lease, key]);
    leases::UNOWNED.insert(meta, [lease], &());
    Ok(Some(lease))
}

/// Records the result of a download: the size of the file, or the error. Does nothing if the file
/// has lost the lease.
pub(crate) fn end_attempt(
    meta: &mut Meta<'_>,
    key: Key,
    lease: LeaseId,
    result: Result<Option<u64>, String>,
) -> Result<(), StoreError> {
    let Some(file) = FILES.get(meta, [key])?.filter(|file| file.lease == lease) else {
        return Ok(());
    };
    match result {
        Ok(bytes) => {
            FILES.insert(
                meta,
                [key],
                &FileRow {
                    bytes: file.bytes.or(bytes),
                    ..file
                },
            );
            // The file was added again during the attempt.
            if UNRETAINED.get(meta, [key])?.is_none() {
                INCOMPLETE.remove(meta, [key]);
            }
        }
        Err(error) => {
            let attempts = Attempts {
                failures: INCOMPLETE
                    .get(meta, [key])?
                    .unwrap_or_default()
                    .failures
                    .saturating_add(1),
                failed_at: meta.now().as_secs(),
                error: Some(error),
            };
            INCOMPLETE.insert(meta, [key], &attempts);
        }
    }
    Ok(())
}

/// Marks a file as incomplete if it is pinned, so that the node checks its records.
pub(crate) fn request_check(meta: &mut Meta<'_>, key: Key) -> Result<(), StoreError> {
    if FILES.has_any(meta, key)? {
        INCOMPLETE.insert(meta, [key], &Attempts::default());
    }
    Ok(())
}

/// Marks a page of files as incomplete, so that the node checks their records. Returns the last
/// file of the page.
pub(crate) fn mark_incomplete(
    meta: &mut Meta<'_>,
    after: Option<[Key; 1]>,
) -> Result<Option<[Key; 1]>, StoreError> {
    let page = FILES.list(meta, &[], after, PAGE_SIZE)?;
    for (file, _) in &page {
        INCOMPLETE.insert(meta, *file, &Attempts::default());
    }
    Ok(page.last().map(|(file, _)| *file))
}

/// Lets a storing member retain a page of the [`SKIPPED`] files. Returns whether none are left.
pub(crate) fn resume_skipped(meta: &mut Meta<'_>) -> Result<bool, StoreError> {
    let page = SKIPPED.list(meta, &[], None, PAGE_SIZE)?;
    for &(file, ()) in &page {
        SKIPPED.remove(meta, file);
        UNRETAINED.insert(meta, file, &());
        INCOMPLETE.insert(meta, file, &Attempts::default());
    }
    Ok(page.len() < PAGE_SIZE)
}

/// The number of incomplete files, and the error of one of them.
pub(crate) fn count_incomplete(meta: &Meta<'_>) -> Result<(u64, Option<String>), StoreError> {
    let mut count = 0;
    let mut error = None;
    let mut after = None;
    loop {
        let page = INCOMPLETE.list(meta, &[], after, PAGE_SIZE)?;
        let Some(&(last, _)) = page.last() else {
            return Ok((count, error));
        };
        count += page.len() as u64;
        after = Some(last);
        error = error.or_else(|| page.into_iter().find_map(|(_, attempts)| attempts.error));
    }
}

/// Lists a record that the store has just pinned, unless it belongs to a file or a name. So each
/// pinned record can be found and removed, however it was written.
pub(crate) fn on_pinned(meta: &mut Meta<'_>, record: &Record) -> Result<(), StoreError> {
    let key = record.key();
    let name = || String::from_utf8_lossy(record.name()).into_owned();
    let subkey = record.subkey();
    let (reason, seq) = match record.kind() {
        Kind::Immutable if leases::BY_RECORD.has_any(meta, key)? => return Ok(()),
        Kind::Immutable => {
            let lease = leases::new_id(meta, key)?;
            leases::add(meta, lease, key)?;
            attach(meta, key, lease, Some(record.value().len() as u64))?;
            (Reason::Label(String::new()), None)
        }
        // The node maintains its peer record by itself.
        Kind::Mutable if record.salt().is_empty() || NAMES.has_any(meta, key)? => return Ok(()),
        Kind::Mutable => (Reason::Record(name()), Some(record.seq())),
        Kind::Provider => (
            Reason::Announcement(NodeId::from_bytes(subkey.to_bytes())),
            None,
        ),
        Kind::KeyValue => (Reason::Pair(name()), Some(record.seq())),
        Kind::Application(id) => (
            Reason::Typed {
                name: name(),
                id,
                subkey,
            },
            None,
        ),
    };
    if record.is_tombstone() {
        remove(meta, key, &reason).map(drop)
    } else {
        add(meta, key, reason, seq).map(drop)
    }
}

/// The store has dropped a damaged or denied record. Its files become incomplete, and a signed
/// record loses its pin.
pub(crate) fn on_lost(meta: &mut Meta<'_>, slot: &Slot) -> Result<(), StoreError> {
    if slot.kind != Kind::Immutable {
        let was_pinned = remove_pins_of_signed(meta, slot)?;
        if was_pinned {
            tracing::warn!(key = %slot.key, "a signed record was dropped, and is no longer renewed");
        }
        return Ok(());
    }
    // The download of any file restores the record for all files, so one page is enough.
    for ([_, lease], ()) in leases::BY_RECORD.list(meta, &[slot.key], None, PAGE_SIZE)? {
        for ([_, file], ()) in leases::OWNERS.list(meta, &[lease], None, 1)? {
            INCOMPLETE.insert(meta, [file], &Attempts::default());
        }
    }
    Ok(())
}

/// Removes the pin that [`on_pinned`] has added for a record. Returns whether no file or name needs
/// the record. The pin of a member's value belongs to its network, and stays.
pub(crate) fn on_unpin(
    meta: &mut Meta<'_>,
    slot: &Slot,
    is_member: bool,
) -> Result<bool, StoreError> {
    let key = slot.key;
    if slot.kind != Kind::Immutable {
        if slot.kind == Kind::Mutable && NAMES.has_any(meta, key)? {
            return Ok(false);
        }
        remove_pins_of_signed(meta, slot)?;
        return Ok(true);
    }
    let leases = leases::BY_RECORD.list(meta, &[key], None, 2)?;
    let [([_, lease], ())] = leases[..] else {
        return Ok(leases.is_empty());
    };
    let unlabelled = Reason::Label(String::new());
    let is_single_value = FILES
        .get(meta, [key])?
        .is_some_and(|file| file.lease == lease)
        && leases::RECORDS.list(meta, &[lease], None, 2)?.len() == 1
        && PINS_BY_KEY.list(meta, &[key], None, 2)? == [([key, unlabelled.tag()], ())];
    if is_member || !is_single_value {
        return Ok(false);
    }
    remove(meta, key, &unlabelled)?;
    // Without these rows, a later pin of the value is listed again.
    leases::RECORDS.remove(meta, [lease, key]);
    leases::BY_RECORD.remove(meta, [key, lease]);
    Ok(true)
}

/// Removes the rows of a signed record, and returns whether it had a pin.
pub(crate) fn remove_pins_of_signed(meta: &mut Meta<'_>, slot: &Slot) -> Result<bool, StoreError> {
    let mut was_pinned = false;
    for ([key, tag], ()) in SIGNED_BY_KEY.list(meta, &[slot.key], None, PAGE_SIZE)? {
        if let Some(pin) = PINS.get(meta, [tag, key])?
            && pin.reason.signed_slot(key) == Some(*slot)
        {
            remove(meta, key, &pin.reason)?;
            was_pinned = true;
        }
    }
    Ok(was_pinned)
}
