//! The tables in which the store lists its pins. They change in the same commits as the records.
//!
//! ```text
//!   additions ──► pins ──► file ──► lease ──► records
//!             n:1      n:1      1:1       n:m
//! ```
//!
//! A *pin* is one owner's reason to keep a file: a label, or a version of a name. The pins of files
//! are derived from their additions (`additions.rs`), on each node and in each kind of network.
//!
//! A *lease* is a set of records that stay pinned, as in containerd. An upload takes a lease before
//! the key of its file is known, and adds each record before it stores the record. A lease without a
//! file is *released* once no task uses it, also after a crash: that unpins the records which no
//! other lease has. So the cost of an operation depends on its own file, and no body is read.
//!
//! A file that loses its last pin keeps its lease while a removal can be undone (`removals.rs`). That
//! lease is *set aside*: its records end, but their bytes are protected.
//!
//! Among members, a lease lists all records of its file, and the store *retains* those that it holds
//! or gets later.

pub(crate) mod additions;
pub(crate) mod leases;
pub(crate) mod names;
pub(crate) mod removals;

use kad_core::record::{Content, Slot};
use kad_core::{Key, Kind, NodeId, Record, RecordTypeId, Subkey, UnixTime};
use kad_store::{Meta, Store, StoreError};
use serde::{Deserialize, Serialize};

use self::leases::{Ending, LeaseId};
use crate::as_text;
use crate::files::name::Name;
use crate::members::NameOrId;
use crate::table::Table;

/// The pins by [tag](PinRow::tag) and key.
pub(crate) const PINS: Table<2, PinRow> = Table::new("pin/");

/// An index of the pins of signed records by key and tag.
pub(crate) const SIGNED_BY_KEY: Table<2> = Table::new("signed/");

/// An index of the pins of files by key and tag.
pub(crate) const PINS_BY_KEY: Table<2> = Table::new("pinned/");

/// The pinned files by key.
pub(crate) const FILES: Table<1, FileRow> = Table::new("file/");

/// The pinned files of which this node lacks records.
pub(crate) const INCOMPLETE: Table<1, Attempts> = Table::new("incomplete/");

/// The files without a pin whose leases are set aside.
pub(crate) const ASIDE: Table<1, FileRow> = Table::new("aside/");

/// The pinned files whose stored records may have expired, because the node has not retained or
/// extended them yet. A member deletes nothing while it has any.
pub(crate) const UNRETAINED: Table<1> = Table::new("unretained/");

/// Outside a network of members, the names that this node publishes or follows, by the key of their
/// record.
pub(crate) const NAMES: Table<1, NameRow> = Table::new("name/");

/// Rows that one read or one commit handles.
pub(crate) const PAGE_SIZE: usize = 1024;

/// The bytes of a label by which pins are sorted. In a tag, 8 bytes of a hash of the reason follow
/// them, and then 8 bytes of a hash of the owner.
const SORTED_BYTES: usize = 16;
const REASON_BYTES: usize = SORTED_BYTES + 8;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PinRow {
    pub(crate) reason: Reason,
    /// The member that owns the pin of a file. Outside a network of members, a version has the id of
    /// the node that publishes its name. All other pins have none, and belong to this node.
    #[serde(with = "as_text::option")]
    pub(crate) owner: Option<NameOrId>,
    /// The id of the key that has signed the addition in a network of members.
    #[serde(with = "as_text::option")]
    pub(crate) author: Option<NodeId>,
    /// Unix time in seconds.
    pub(crate) since: u64,
    /// The version number of a name, of a signed record or of a key-value pair.
    #[serde(rename = "seq")]
    pub(crate) version: Option<u64>,
    /// How often a followed name had begun again at a lower number before this version.
    pub(crate) restarts: u32,
}

/// The state of a name that has a signed record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NameRow {
    /// The name with its owner.
    #[serde(with = "as_text")]
    pub(crate) name: Name,
    /// The number of versions that stay pinned of another node's name; `None` keeps all.
    pub(crate) follower_keep: Option<u16>,
    /// When the record of the newest version of another node's name expires, as Unix time in seconds.
    /// No earlier version is valid after that.
    pub(crate) expires: u64,
    /// Whether this node has yet to publish the newest version of its own name.
    pub(crate) is_unpublished: bool,
}

/// Why a key is pinned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Reason {
    /// A file has this label, which may be empty.
    Label(String),
    /// A file is a version of this name, which is written without its owner.
    Name(#[serde(with = "as_text")] Name),
    /// A signed record with this salt is republished.
    Record(String),
    /// An announcement of this provider is republished.
    Announcement(#[serde(with = "as_text")] NodeId),
    /// A key-value pair with this key is republished.
    Pair(String),
    /// A record of an application's type is republished.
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
    pub(crate) fn new(reason: Reason, owner: Option<NameOrId>, now: UnixTime) -> Self {
        Self {
            reason,
            owner,
            author: None,
            since: now.as_secs(),
            version: None,
            restarts: 0,
        }
    }

    /// A version of a name, which includes its owner.
    pub(crate) fn version(name: &Name, version: u64, now: UnixTime) -> Self {
        Self {
            version: Some(version),
            ..Self::new(Reason::Name(name.bare()), name.owner().cloned(), now)
        }
    }

    /// An id of the reason and the owner.
    pub(crate) fn tag(&self) -> Key {
        self.reason.tag(self.owner.as_ref())
    }

    /// The name with its owner, if the pin is a version.
    pub(crate) fn name(&self) -> Option<Name> {
        match (&self.reason, &self.owner) {
            (Reason::Name(name), Some(owner)) => Some(name.with_owner(owner.clone())),
            _ => None,
        }
    }
}

impl NameRow {
    pub(crate) const fn new(name: Name) -> Self {
        Self {
            name,
            follower_keep: None,
            expires: 0,
            is_unpublished: false,
        }
    }
}

impl Reason {
    /// An id of the reason and an owner, which sorts like the text of the reason.
    pub(crate) fn tag(&self, owner: Option<&NameOrId>) -> Key {
        let mut tag = owner_key(owner).to_bytes();
        tag[..REASON_BYTES].copy_from_slice(&self.prefix());
        Key::from_bytes(tag)
    }

    /// The bytes with which the tags of all owners begin.
    pub(crate) fn prefix(&self) -> [u8; REASON_BYTES] {
        let (kind, text) = match self {
            Self::Label(label) => (0, label.clone()),
            Self::Name(name) => (1, name.to_string()),
            Self::Record(salt) => (2, salt.clone()),
            Self::Announcement(provider) => (3, provider.to_string()),
            Self::Pair(name) => (4, name.clone()),
            Self::Typed { name, id, subkey } => (id.to_u8(), format!("{name}\0{subkey}")),
        };
        let hash = blake3::keyed_hash(&[kind; 32], text.as_bytes());
        let mut prefix = [0; REASON_BYTES];
        prefix.copy_from_slice(&hash.as_bytes()[..REASON_BYTES]);
        let mut sorted = text.bytes();
        prefix[..SORTED_BYTES].fill_with(|| sorted.next().unwrap_or(0));
        prefix
    }

    /// The slot of the signed record that is pinned for this reason; `None` for a file.
    pub(crate) fn signed_slot(&self, key: Key) -> Option<Slot> {
        let (kind, subkey) = match *self {
            Self::Label(_) | Self::Name(_) => return None,
            Self::Record(_) => (Kind::Signed, Subkey::NONE),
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

/// An owner as a part of the key of a row.
fn owner_key(owner: Option<&NameOrId>) -> Key {
    let text = owner.map(NameOrId::to_string).unwrap_or_default();
    Key::from_bytes(blake3::hash(text.as_bytes()).into())
}

/// Adds or replaces the row of a pin.
fn insert(meta: &mut Meta<'_>, key: Key, pin: &PinRow) {
    pin.reason.index().insert(meta, [key, pin.tag()], &());
    PINS.insert(meta, [pin.tag(), key], pin);
}

fn remove(meta: &mut Meta<'_>, key: Key, pin: &PinRow) {
    pin.reason.index().remove(meta, [key, pin.tag()]);
    PINS.remove(meta, [pin.tag(), key]);
}

/// Removes the row of a signed record, which this node has pinned for this reason.
pub(crate) fn unlist_signed(meta: &mut Meta<'_>, key: Key, reason: Reason) {
    remove(meta, key, &PinRow::new(reason, None, meta.now()));
}

/// Stops the republication of a signed record, which stays until it expires.
pub(crate) fn remove_signed(store: &mut Store, key: Key, reason: Reason) -> Result<(), StoreError> {
    if let Some(slot) = reason.signed_slot(key) {
        store.stop_republishing(&slot, true)?;
        store.update_meta(|meta| {
            unlist_signed(meta, key, reason);
            Ok(())
        })?;
    }
    Ok(())
}

/// Gives a file a lease in place of its old one. `bytes` is its size if the lease has all records.
/// The same commit must leave the file with a pin.
pub(crate) fn attach(
    meta: &mut Meta<'_>,
    key: Key,
    lease: LeaseId,
    bytes: Option<u64>,
) -> Result<(), StoreError> {
    if let Some(old) = detach(meta, key)? {
        leases::abandon(meta, old.lease, Ending::Removed);
    }
    end_undo(meta, key, Ending::Removed)?;
    let file = FileRow {
        lease,
        bytes,
        is_partial: false,
    };
    FILES.insert(meta, [key], &file);
    leases::assign(meta, lease, key);
    if bytes.is_none() {
        INCOMPLETE.insert(meta, [key], &Attempts::default());
    }
    Ok(())
}

/// Removes the rows of a pinned file. The caller decides about its lease.
fn detach(meta: &mut Meta<'_>, key: Key) -> Result<Option<FileRow>, StoreError> {
    let Some(file) = FILES.get(meta, [key])? else {
        return Ok(None);
    };
    FILES.remove(meta, [key]);
    INCOMPLETE.remove(meta, [key]);
    UNRETAINED.remove(meta, [key]);
    leases::OWNERS.remove(meta, [file.lease, key]);
    Ok(Some(file))
}

/// Lets the node release the lease of a file that is set aside.
fn end_undo(meta: &mut Meta<'_>, key: Key, ending: Ending) -> Result<(), StoreError> {
    if let Some(file) = ASIDE.get(meta, [key])? {
        ASIDE.remove(meta, [key]);
        leases::abandon(meta, file.lease, ending);
    }
    Ok(())
}

/// Sets whether this node has only its share of a pinned file, and lets the node check the file.
pub(crate) fn set_partial(
    meta: &mut Meta<'_>,
    key: Key,
    is_partial: bool,
) -> Result<(), StoreError> {
    if let Some(file) = FILES.get(meta, [key])? {
        FILES.insert(meta, [key], &FileRow { is_partial, ..file });
        UNRETAINED.insert(meta, [key], &());
        INCOMPLETE.insert(meta, [key], &Attempts::default());
    }
    Ok(())
}

/// Records the result of a download: the size of the file, or the error. Does nothing if the file
/// has lost the lease.
pub(crate) fn end_attempt(
    meta: &mut Meta<'_>,
    key: Key,
    lease: LeaseId,
    result: Result<u64, String>,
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
                    bytes: file.bytes.or(Some(bytes)),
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
    if FILES.has_any(meta, key)? && !INCOMPLETE.has_any(meta, key)? {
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

/// Lists a signed record that the store has just pinned, unless it belongs to a name. So each pinned
/// record can be found and removed, however it was written.
pub(crate) fn on_signed_leased(meta: &mut Meta<'_>, record: &Record) -> Result<(), StoreError> {
    let key = record.key();
    let name = || String::from_utf8_lossy(record.name()).into_owned();
    let subkey = record.subkey();
    let (reason, version) = match record.kind() {
        Kind::Immutable => return Ok(()),
        // The node maintains its peer record by itself.
        Kind::Signed if record.salt().is_empty() || NAMES.has_any(meta, key)? => return Ok(()),
        Kind::Signed => (Reason::Record(name()), Some(record.version())),
        Kind::Provider => (
            Reason::Announcement(NodeId::from_bytes(subkey.to_bytes())),
            None,
        ),
        Kind::KeyValue => (Reason::Pair(name()), Some(record.version())),
        Kind::Application(id) => (
            Reason::Typed {
                name: name(),
                id,
                subkey,
            },
            None,
        ),
    };
    let pin = PinRow {
        version,
        ..PinRow::new(reason, None, meta.now())
    };
    if record.is_tombstone() {
        remove(meta, key, &pin);
    } else if PINS
        .get(meta, [pin.tag(), key])?
        .is_none_or(|old| old.version != version)
    {
        insert(meta, key, &pin);
    }
    Ok(())
}

/// Whether an immutable value is pinned on its own, and not by the transfer of a file.
pub(crate) fn is_pinned_alone(meta: &Meta<'_>, record: &Record) -> Result<bool, StoreError> {
    if record.content() != Content::PLAIN {
        // The writer answers this from its cache, unlike a list.
        return Ok(!leases::BY_RECORD.has_any(meta, record.key())?);
    }
    for ([_, lease], ()) in leases::BY_RECORD.list(meta, &[record.key()], None, PAGE_SIZE)? {
        // An upload has no file yet, and the file of a download is incomplete.
        if leases::UNOWNED.get(meta, [lease])?.is_some() {
            return Ok(false);
        }
        for ([_, file], ()) in leases::OWNERS.list(meta, &[lease], None, 1)? {
            if INCOMPLETE.get(meta, [file])?.is_some() {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The store has dropped a damaged or denied record. Its files become incomplete, and a signed
/// record loses its pin.
pub(crate) fn on_lost(meta: &mut Meta<'_>, slot: &Slot) -> Result<(), StoreError> {
    if slot.kind != Kind::Immutable {
        let was_pinned = remove_pins_of_signed(meta, slot)?;
        if was_pinned {
            tracing::warn!(key = %slot.key, "a signed record was dropped, and is no longer republished");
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

/// Removes the rows of a signed record, and returns whether it had a pin.
pub(crate) fn remove_pins_of_signed(meta: &mut Meta<'_>, slot: &Slot) -> Result<bool, StoreError> {
    let mut was_pinned = false;
    for ([key, tag], ()) in SIGNED_BY_KEY.list(meta, &[slot.key], None, PAGE_SIZE)? {
        if let Some(pin) = PINS.get(meta, [tag, key])?
            && pin.reason.signed_slot(key) == Some(*slot)
        {
            remove(meta, key, &pin);
            was_pinned = true;
        }
    }
    Ok(was_pinned)
}
