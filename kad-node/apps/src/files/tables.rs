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
//! The DHT republishes each leased record. The *lease of a file* is the set of records that stay
//! leased for that file, as in containerd. An upload takes a lease before the key of its file is
//! known, and adds each record before it stores the record. A lease without a file is *released* once
//! no task uses it, also after a crash: the DHT then stops republishing the records that no other
//! file needs. So the cost of an operation depends on its own file, and no body is read.
//!
//! A file that loses its last pin keeps its lease while the removal can be undone (`removals.rs`).
//! The lease is *set aside*: its records can expire, but their data is protected from deletion.
//!
//! In a network of members, a lease lists all records of its file. The store *retains* the listed
//! records that it holds or receives later, which keeps them from expiring.

pub(crate) mod additions;
pub(crate) mod leases;
pub(crate) mod names;
pub(crate) mod removals;

use kad_core::record::{Content, Slot};
use kad_core::{Key, Kind, NodeId, Record, UnixTime};
use kad_store::{Meta, StoreError};
use serde::{Deserialize, Serialize};

use self::leases::{Ending, LeaseId};
use crate::as_text;
use crate::files::name::Name;
use crate::members::NameOrId;
use crate::table::Table;

/// The pins by [tag](PinRow::tag) and key.
pub(crate) const PINS: Table<2, PinRow> = Table::new("pin/");

/// An index of the pins of files by key and tag.
pub(crate) const PINS_BY_KEY: Table<2> = Table::new("pinned/");

/// The pinned files by key.
pub(crate) const FILES: Table<1, FileRow> = Table::new("file/");

/// The pinned files whose records still have to be downloaded or checked.
pub(crate) const INCOMPLETE: Table<1, Attempts> = Table::new("incomplete/");

/// The files without a pin whose leases are set aside.
pub(crate) const ASIDE: Table<1, FileRow> = Table::new("aside/");

/// The pinned files whose stored records may have expired, because the node has not retained or
/// extended them yet. A member deletes nothing while it has any.
pub(crate) const UNRETAINED: Table<1> = Table::new("unretained/");

/// Outside a network of members, the names that this node publishes or follows, by the key of their
/// record.
pub(crate) const NAMES: Table<1, NameRow> = Table::new("name/");

/// For each of this node's names, its tag and the file of its latest fully replicated put.
pub(crate) const REPLICATED: Table<2> = Table::new("safe/");

/// The number of rows to process per read or commit.
pub(crate) const PAGE_SIZE: usize = 1024;

/// How many leading bytes of a label are used to sort pins. A tag consists of these bytes, 8 bytes
/// of the reason's hash, and 8 bytes of the owner's hash.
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
    /// The version number of a name.
    pub(crate) version: Option<u64>,
    /// How many times a followed name's numbering had restarted before this version.
    pub(crate) restarts: u32,
}

/// The state of a name that has a signed record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NameRow {
    /// The name with its owner.
    #[serde(with = "as_text")]
    pub(crate) name: Name,
    /// How many versions of another node's name to keep pinned. `None` keeps them all.
    pub(crate) follower_keep: Option<u16>,
    /// When the record of the newest version of another node's name expires, as Unix time in seconds.
    /// No earlier version is valid after that.
    pub(crate) expires: u64,
    /// Whether this node has yet to publish the newest version of its own name.
    pub(crate) is_unpublished: bool,
}

/// Why a file is pinned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Reason {
    /// A file has this label, which may be empty.
    Label(String),
    /// A file is a version of this name, which is written without its owner.
    Name(#[serde(with = "as_text")] Name),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRow {
    #[serde(with = "as_text")]
    pub(crate) lease: LeaseId,
    /// The size of the file, or `None` if it is not known yet.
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

    /// The prefix shared by all tags with this reason, regardless of their owner.
    pub(crate) fn prefix(&self) -> [u8; REASON_BYTES] {
        let (kind, text) = match self {
            Self::Label(label) => (0, label.clone()),
            Self::Name(name) => (1, name.to_string()),
        };
        let hash = blake3::keyed_hash(&[kind; 32], text.as_bytes());
        let mut prefix = [0; REASON_BYTES];
        prefix.copy_from_slice(&hash.as_bytes()[..REASON_BYTES]);
        let mut sorted = text.bytes();
        prefix[..SORTED_BYTES].fill_with(|| sorted.next().unwrap_or(0));
        prefix
    }
}

/// Hashes an owner for use in a row key.
fn owner_key(owner: Option<&NameOrId>) -> Key {
    let text = owner.map(NameOrId::to_string).unwrap_or_default();
    Key::from_bytes(blake3::hash(text.as_bytes()).into())
}

/// Adds or replaces the row of a pin.
fn insert(meta: &mut Meta<'_>, key: Key, pin: &PinRow) {
    PINS_BY_KEY.insert(meta, [key, pin.tag()], &());
    PINS.insert(meta, [pin.tag(), key], pin);
}

fn remove(meta: &mut Meta<'_>, key: Key, pin: &PinRow) {
    PINS_BY_KEY.remove(meta, [key, pin.tag()]);
    PINS.remove(meta, [pin.tag(), key]);
}

/// Replaces or removes the row of a name in [`REPLICATED`].
pub(crate) fn set_replicated(
    meta: &mut Meta<'_>,
    tag: Key,
    file: Option<Key>,
) -> Result<(), StoreError> {
    for (row, ()) in REPLICATED.list_all(meta, &[tag])? {
        REPLICATED.remove(meta, row);
    }
    if let Some(file) = file {
        REPLICATED.insert(meta, [tag, file], &());
    }
    Ok(())
}

/// Assigns a lease to a file, replacing any previous lease. `bytes` is the file's size if the lease
/// has all its records. The file must have a pin by the end of the same commit.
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
            // If the file was added again during the attempt, leave it marked as incomplete.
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

/// Marks the files that use a record as incomplete after the store has dropped the record.
pub(crate) fn on_lost(meta: &mut Meta<'_>, slot: &Slot) -> Result<(), StoreError> {
    if slot.kind != Kind::Immutable {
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
