//! Lists pins page by page.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use kad_core::{Key, ParseIdError, UnixTime};
use kad_dht::NodeError;
use kad_store::{Meta, StoreError};

use super::{PinError, Pins};
use crate::AppNode;
use crate::files::Name;
use crate::files::tables::additions::FOLLOWED;
use crate::files::tables::leases::LeaseId;
use crate::files::tables::removals::{self, Removal};
use crate::files::tables::{
    FILES, INCOMPLETE, PAGE_SIZE, PINS, PINS_BY_KEY, PinRow, Reason, names,
};
use crate::members::NameOrId;

/// The maximum number of pins in a page.
pub const MAX_PAGE: usize = 1000;

/// A pin.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pin {
    /// The key of the file.
    pub key: Key,
    /// What is pinned.
    pub kind: PinKind,
    /// The label of a file, or the name of a version with its owner. May be empty.
    pub label: String,
    /// The member that owns the pin. Outside a network of members, this is the publisher's node id
    /// for a version of a name, and `None` for any other pin.
    pub owner: Option<NameOrId>,
    /// Whether the pin has no owner, or this node is its owner.
    pub is_own: bool,
    /// The version number of a name.
    pub version: Option<u64>,
    /// When the pin was added.
    pub since: UnixTime,
    /// The size of the file in bytes, once it is known. For an encrypted file that this node has
    /// downloaded, the size includes the padding.
    pub bytes: Option<u64>,
    /// How far this node has got with pinning the file.
    pub state: PinState,
}

/// What a [`Pin`] keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinKind {
    /// A file, a directory or a value.
    File,
    /// A file that is a version of a [name](super::Names).
    Version,
}

/// The progress of a [`Pin`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PinState {
    /// The download has not begun.
    Queued,
    /// The download has pinned this number of bytes.
    Pinning(u64),
    /// This node has the whole file. On a member, it means that the node keeps its share of the
    /// chunks, and has found no chunk missing.
    Pinned,
    /// The last download failed with this message. The node retries with exponential backoff, from
    /// 5 s up to 10 min.
    Failed(String),
    /// The pin was removed, and can be [restored](Pins::restore).
    Removed {
        /// When this node learned of the removal.
        at: UnixTime,
        /// The end of this node's undo period.
        until: UnixTime,
    },
}

/// Selects pins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PinFilter {
    /// All pins.
    All,
    /// The pins of a key.
    Key(Key),
    /// The files with this label.
    Label(String),
    /// The versions of a name. A name without an owner selects the names of all owners.
    Name(Name),
}

impl PinFilter {
    fn matches(&self, key: Key, pin: &PinRow) -> bool {
        match (self, &pin.reason) {
            (Self::All, _) => true,
            (Self::Key(wanted), _) => *wanted == key,
            (Self::Label(wanted), Reason::Label(label)) => wanted == label,
            (Self::Name(wanted), Reason::Name(name)) => {
                let has_owner = wanted.owner().is_none() || wanted.owner() == pin.owner.as_ref();
                wanted.salt() == name.salt() && has_owner
            }
            _ => false,
        }
    }

    /// The common prefix of the tags of all selected pins.
    fn prefix(&self) -> Vec<u8> {
        match self {
            Self::All | Self::Key(_) => Vec::new(),
            Self::Label(label) => Reason::Label(label.clone()).prefix().into(),
            Self::Name(name) if name.owner().is_some() => names::tag(name).to_bytes().into(),
            Self::Name(name) => Reason::Name(name.clone()).prefix().into(),
        }
    }
}

/// A page of pins.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinPage {
    /// The pins, sorted by the first 16 bytes of their labels. Removed pins are sorted by key.
    pub pins: Vec<Pin>,
    /// The position of the next page; `None` after the last page.
    pub next: Option<Cursor>,
}

/// A position in the list of pins, which stays valid while pins change. Its text has 128
/// hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor([Key; 2]);

impl Pins<'_> {
    /// Returns a page of up to `limit` pins, without reading any record. `limit` is clamped between
    /// 1 and [`MAX_PAGE`].
    ///
    /// Before returning the first page, a member synchronizes its list with the reachable members.
    /// It waits up to 2 s for that, or up to 30 s if it has just started or was isolated.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn list(
        self,
        filter: PinFilter,
        after: Option<Cursor>,
        limit: usize,
    ) -> Result<PinPage, NodeError> {
        if after.is_none() {
            self.refresh().await?;
        }

        let node = self.node.clone();
        let filter = self.resolve_filter(filter);
        let after = after.map(|after| after.0);
        let limit = limit.clamp(1, MAX_PAGE);
        let page = self.node.internals().read_meta(move |meta| {
            // Read one extra row to find out whether there is another page.
            let rows = match filter {
                PinFilter::Key(key) => rows_of_key(meta, key, after.map(|[tag, _]| tag), limit + 1),
                _ => PINS.list_from(meta, &filter.prefix(), after, limit + 1),
            }?;
            let next = (rows.len() > limit).then(|| Cursor(rows[limit - 1].0));
            let pins = (rows.into_iter().take(limit))
                .map(|([_, key], row)| describe(meta, &node, key, row))
                .collect::<Result<_, _>>()?;
            Ok(PinPage { pins, next })
        });
        page.await
    }

    /// Like [`list`](Self::list), but returns the removed pins that can still be
    /// [restored](Self::restore).
    ///
    /// The pins of one file are never split across pages, so a page can exceed `limit`. A member
    /// omits files whose data the members no longer have, so a page can be empty even if more pages
    /// follow.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn list_removed(
        self,
        filter: PinFilter,
        after: Option<Cursor>,
        limit: usize,
    ) -> Result<PinPage, NodeError> {
        if after.is_none() {
            self.refresh().await?;
        }

        let after = after.map(|Cursor([_, file])| file);
        let (removals, last) = self
            .removals(filter, after, limit.clamp(1, MAX_PAGE))
            .await?;
        let removals = Box::pin(self.without_deleted(removals)).await?;

        let describe = |removal| describe_removal(self.node, removal);
        Ok(PinPage {
            pins: removals.into_iter().map(describe).collect(),
            next: last.map(|file| Cursor([file; 2])),
        })
    }

    /// Returns the restorable removals of the files whose keys follow `after`. If the scan stops at
    /// `limit`, also returns the last file read, as the cursor for the next call.
    pub(super) async fn removals(
        self,
        filter: PinFilter,
        mut after: Option<Key>,
        limit: usize,
    ) -> Result<(Vec<Removal>, Option<Key>), NodeError> {
        let filter = self.resolve_filter(filter);
        let oldest = (self.node.now() - self.node.files_state().undo_period).as_secs();
        let found = self.node.internals().read_meta(move |meta| {
            let of_file = |file| {
                let mut all = removals::of_file(meta, file)?;
                all.retain(|removal| {
                    removal.removed > oldest && filter.matches(file, &removal.addition.pin)
                });
                Ok::<_, StoreError>(all)
            };

            if let PinFilter::Key(file) = filter {
                return Ok((of_file(file)?, None));
            }

            let mut found = Vec::new();
            while found.len() < limit {
                after = removals::next_file(meta, after)?;
                let Some(file) = after else { break };
                found.extend(of_file(file)?);
            }
            Ok((found, after))
        });
        found.await
    }

    /// If the filter gives a name's owner as a node id, replaces the id with the member's name.
    fn resolve_filter(self, filter: PinFilter) -> PinFilter {
        match filter {
            PinFilter::Name(name) if name.owner().is_some() => {
                PinFilter::Name(self.node.names().qualify(&name).unwrap_or(name))
            }
            filter => filter,
        }
    }

    /// Whether a file has a pin of any owner. Asks no peer, so a member may not know the newest pins
    /// of other members.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn contains(self, key: Key) -> Result<bool, NodeError> {
        Ok(self.lease_of(key).await?.is_some())
    }

    /// Whether this node itself has pinned a file, or follows a name of which the file is a version.
    /// Asks no peer.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn is_pinned_here(self, key: Key) -> Result<bool, NodeError> {
        let Some(owner) = self.local_owner() else {
            return self.contains(key).await;
        };

        let found = self.node.internals().read_meta(move |meta| {
            for (_, pin) in pins_of_file(meta, key)? {
                if pin.owner.as_ref() == Some(&owner) || FOLLOWED.has_any(meta, pin.tag())? {
                    return Ok(true);
                }
            }
            Ok(false)
        });
        found.await
    }

    /// The selected files, each with its lease.
    pub(super) async fn files(self, filter: PinFilter) -> Result<Vec<(Key, LeaseId)>, NodeError> {
        let filter = self.resolve_filter(filter);
        let files = self.node.internals().read_meta(move |meta| {
            let mut keys = BTreeSet::new();
            match filter {
                PinFilter::All => {
                    let all = FILES.list_all(meta, &[])?.into_iter();
                    return Ok(all.map(|([key], file)| (key, file.lease)).collect());
                }
                PinFilter::Key(key) => keys.extend([key]),
                PinFilter::Label(_) | PinFilter::Name(_) => {
                    let pins = PINS.list_all_from(meta, &filter.prefix())?;
                    keys.extend(pins.into_iter().map(|([_, key], _)| key));
                }
            }

            let mut files = Vec::new();
            for key in keys {
                files.extend(FILES.get(meta, [key])?.map(|file| (key, file.lease)));
            }
            Ok(files)
        });
        files.await
    }

    pub(super) async fn get(self, key: Key, pin: &PinRow) -> Result<Pin, PinError> {
        let node = self.node.clone();
        let tag = pin.tag();
        let pin = self.node.internals().read_meta(move |meta| {
            let row = PINS.get(meta, [tag, key])?;
            row.map(|row| describe(meta, &node, key, row)).transpose()
        });
        pin.await?.ok_or(PinError::NotPinned)
    }
}

/// The first `limit` pins of a key after a tag, each with its tag and key.
pub(super) fn rows_of_key(
    meta: &Meta<'_>,
    key: Key,
    after: Option<Key>,
    limit: usize,
) -> Result<Vec<([Key; 2], PinRow)>, StoreError> {
    let mut rows = Vec::new();
    for ([_, tag], ()) in PINS_BY_KEY.list(meta, &[key], after.map(|tag| [key, tag]), limit)? {
        rows.extend(PINS.get(meta, [tag, key])?.map(|row| ([tag, key], row)));
    }
    Ok(rows)
}

/// All labels and versions of a file, each with the key of the file.
pub(super) fn pins_of_file(meta: &Meta<'_>, key: Key) -> Result<Vec<(Key, PinRow)>, StoreError> {
    let mut pins = Vec::new();
    for ([_, tag], ()) in PINS_BY_KEY.list_all(meta, &[key])? {
        pins.extend(PINS.get(meta, [tag, key])?.map(|pin| (key, pin)));
    }
    Ok(pins)
}

/// The given label, or else a label that the owner has given the file, or else the empty label.
pub(super) fn label_or_default(
    meta: &Meta<'_>,
    key: Key,
    owner: Option<&NameOrId>,
    given: Option<Reason>,
) -> Result<Reason, StoreError> {
    if let Some(given) = given {
        return Ok(given);
    }

    let labelled = rows_of_key(meta, key, None, PAGE_SIZE)?
        .into_iter()
        .map(|(_, pin)| pin)
        .find(|pin| matches!(pin.reason, Reason::Label(_)) && pin.owner.as_ref() == owner);
    Ok(labelled.map_or_else(|| Reason::Label(String::new()), |pin| pin.reason))
}

/// A pin with the size and the state of its file.
pub(super) fn describe(
    meta: &Meta<'_>,
    node: &AppNode,
    key: Key,
    row: PinRow,
) -> Result<Pin, StoreError> {
    let mut pin = pin_of(node, key, row);
    let attempts = INCOMPLETE.get(meta, [key])?;
    let file = FILES.get(meta, [key])?;
    let leases = &node.files_state().leases;
    let progress = file.and_then(|file| leases.borrow().get(&file.lease)?.progress);
    pin.bytes = file.and_then(|file| file.bytes);

    match (attempts, progress) {
        (None, _) => {}
        (Some(_), Some((done, total))) => {
            pin.state = PinState::Pinning(done);
            pin.bytes = Some(total);
        }
        (Some(attempts), None) => {
            pin.state = attempts.error.map_or(PinState::Queued, PinState::Failed);
        }
    }
    Ok(pin)
}

/// A pin in the state [`PinState::Removed`].
pub(super) fn describe_removal(node: &AppNode, removal: Removal) -> Pin {
    let Removal {
        addition, removed, ..
    } = removal;
    let at = UnixTime::from_secs(removed);
    let until = at + node.files_state().undo_period;
    Pin {
        bytes: addition.bytes,
        state: PinState::Removed { at, until },
        ..pin_of(node, addition.file, addition.pin)
    }
}

/// A pin without a size, in the state [`PinState::Pinned`].
fn pin_of(node: &AppNode, key: Key, row: PinRow) -> Pin {
    let name = row.name();
    let (kind, label) = match row.reason {
        Reason::Label(label) => (PinKind::File, label),
        Reason::Name(bare) => (PinKind::Version, name.unwrap_or(bare).to_string()),
    };
    let local = node.members().name_or_id(node.id());
    Pin {
        key,
        kind,
        label,
        is_own: row.owner.as_ref().is_none_or(|owner| *owner == local),
        owner: row.owner,
        version: row.version,
        since: UnixTime::from_secs(row.since),
        bytes: None,
        state: PinState::Pinned,
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.0[0], self.0[1])
    }
}

impl FromStr for Cursor {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let (tag, key) = text.split_at_checked(text.len() / 2).unwrap_or_default();
        Ok(Self([tag.parse()?, key.parse()?]))
    }
}
