//! Lists pins page by page, and counts their copies.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use futures::future::try_join_all;
use kad_core::{Key, Kind, ParseIdError, QueryError, UnixTime};
use kad_net::WireAddress;
use kad_store::{Meta, StoreError};

use super::{PinError, Pins};
use crate::NodeError;
use crate::files::Name;
use crate::files::state::State;
use crate::files::tables::{
    FILES, INCOMPLETE, PAGE_SIZE, PINS, PINS_BY_KEY, PinRow, Reason, SIGNED_BY_KEY, leases,
    request_check,
};

/// The most pins of a page.
pub const MAX_PAGE: usize = 1000;

/// The records of a file whose copies are counted. Each takes a request to each of up to k nodes.
const SAMPLE_SIZE: usize = 8;

/// A pin.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pin {
    /// The key of the file or record.
    pub key: Key,
    /// What is pinned.
    pub kind: PinKind,
    /// The label of a file, the name of a version with its owner, the salt of a mutable record, or the key
    /// that a writer has chosen. May be empty.
    pub label: String,
    /// The sequence number of a version, a mutable record or a key-value pair.
    pub seq: Option<u64>,
    /// When the pin was added.
    pub since: UnixTime,
    /// The size of a file in bytes, once it is known. A node that has downloaded an encrypted file
    /// counts its padding.
    pub bytes: Option<u64>,
    /// Whether this node has all of it.
    pub state: PinState,
}

/// What a [`Pin`] keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinKind {
    /// A file, a directory or a value.
    File,
    /// A file that is a version of a [name](super::Names).
    Version,
    /// A mutable record.
    Record,
    /// A provider record.
    Announcement,
    /// A key-value pair.
    Pair,
    /// A record of an application's [type](crate::RecordType).
    Typed,
}

/// The progress of a [`Pin`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PinState {
    /// The download has not begun.
    Queued,
    /// The download has pinned this number of bytes.
    Pinning(u64),
    /// This node has all of it. Among members: this node has done its part, and has missed no
    /// chunk.
    Pinned,
    /// The last download failed with this message. The node retries after 5 s at first, and after
    /// 10 min at most.
    Failed(String),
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
    /// The versions of a name.
    Name(Name),
}

/// A page of pins.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinPage {
    /// The pins, sorted by the first 20 bytes of their labels.
    pub pins: Vec<Pin>,
    /// The position of the next page; `None` after the last page.
    pub next: Option<Cursor>,
}

/// A position in the list of pins, which stays valid while pins change. Its text has 128
/// hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor([Key; 2]);

/// The copies of a pinned file; see [`Pins::copies`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinCopies {
    /// The fewest copies of a sampled record, with the copy on this node.
    pub fewest: usize,
    /// The number of sampled records, at most 8.
    pub sampled: usize,
}

impl<A: WireAddress> Pins<'_, A> {
    /// A page of at most `limit` pins, from 1 to [`MAX_PAGE`]. Reads no record. Before the first
    /// page, a member compares its list with those of the members that answer, for at most 2 s, or
    /// 30 s after its start.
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
        let after = after.map(|after| after.0);
        let limit = limit.clamp(1, MAX_PAGE);
        let page = self.node.read_meta(move |meta| {
            let list = |within: &[Key]| PINS.list(meta, within, after, limit + 1);
            let rows = match filter {
                PinFilter::All => list(&[]),
                PinFilter::Key(key) => rows_of_key(meta, key, after.map(|[tag, _]| tag), limit + 1),
                PinFilter::Label(label) => list(&[Reason::Label(label).tag()]),
                PinFilter::Name(name) if node.is_member() => {
                    list(&[Reason::Name(name.without_owner()).tag()])
                }
                PinFilter::Name(name) => list(&[Reason::Name(name.qualified(node.id())).tag()]),
            }?;
            let next = (rows.len() > limit).then(|| Cursor(rows[limit - 1].0));
            let pins = (rows.into_iter().take(limit))
                .map(|([_, key], row)| describe(meta, node.files_state(), key, row))
                .collect::<Result<_, _>>()?;
            Ok(PinPage { pins, next })
        });
        page.await
    }

    /// Whether a file has a pin. Asks no peer, so a member may not know the newest pins of other
    /// members.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn contains(self, key: Key) -> Result<bool, NodeError> {
        Ok(self.lease_of(key).await?.is_some())
    }

    /// Asks the holders of a sample of a pinned file's records for their copies.
    /// [`Node::health`](crate::Node::health) covers all records.
    ///
    /// # Errors
    /// [`PinError::NotPinned`] or [`PinError::Node`].
    pub async fn copies(self, key: Key) -> Result<PinCopies, PinError> {
        // Another member may have just added the pin, and sends it only to the storing members.
        if !self.contains(key).await? {
            self.refresh().await?;
        }
        let counts = self.count_holders(self.sample(key).await?).await?;
        Ok(PinCopies {
            sampled: counts.len(),
            fewest: counts.into_iter().min().unwrap_or(0),
        })
    }

    /// Samples up to [`SAMPLE_SIZE`] random files for a record that this node lacks, and that has
    /// fewer than two copies. The census counts only the records of this node.
    pub(crate) async fn find_file_at_risk(self) -> Result<Option<Key>, NodeError> {
        let start = Key::from_bytes(self.node.environment().random());
        let files = self.node.read_meta(move |meta| {
            let mut files =
                BTreeMap::from_iter(FILES.list(meta, &[], Some([start]), SAMPLE_SIZE)?);
            if files.len() < SAMPLE_SIZE {
                files.extend(FILES.list(meta, &[], None, SAMPLE_SIZE - files.len())?);
            }
            Ok(files)
        });
        let check = |[file]: [Key; 1]| async move {
            let mut sample = match self.sample(file).await {
                Ok(sample) => sample,
                Err(PinError::NotPinned) => return Ok(None),
                Err(PinError::Node(error)) => return Err(error),
                Err(_) => return Ok(Some(file)),
            };
            sample.retain(|record| !self.node.reader().may_hold(*record));
            let Ok(counts) = self.count_holders(sample).await else {
                return Ok(Some(file));
            };
            // The next sample may miss this file. An incomplete file is reported until all its
            // records are found.
            if counts.contains(&0) {
                self.node
                    .storage()
                    .update_meta(move |meta| request_check(meta, file))
                    .await?;
            }
            Ok(counts.iter().any(|count| *count < 2).then_some(file))
        };
        Ok(try_join_all(files.await?.into_keys().map(check))
            .await?
            .into_iter()
            .flatten()
            .next())
    }

    /// Some records of a pinned file.
    async fn sample(self, key: Key) -> Result<Vec<Key>, PinError> {
        let lease = self.lease_of(key).await?.ok_or(PinError::NotPinned)?;
        // Keys are hashes, so the first records are a random sample.
        let rows = self
            .node
            .read_meta(move |meta| leases::RECORDS.list(meta, &[lease], None, SAMPLE_SIZE))
            .await?;
        // A member that stores nothing lists no records.
        if rows.is_empty() && self.node.is_member() {
            return self
                .node
                .files()
                .first_chunks(key, SAMPLE_SIZE)
                .await
                .map_err(PinError::Get);
        }
        Ok(rows.into_iter().map(|([_, record], ())| record).collect())
    }

    async fn count_holders(self, records: Vec<Key>) -> Result<Vec<usize>, NodeError> {
        let count = |record| async move {
            match self.node.holders(record, Kind::Immutable).await {
                Err(NodeError::Query(QueryError::NoContacts)) => Ok(0),
                holders => holders.map(|holders| holders.len()),
            }
        };
        try_join_all(records.into_iter().map(count)).await
    }

    pub(super) async fn get(self, key: Key, reason: &Reason) -> Result<Pin, PinError> {
        let node = self.node.clone();
        let tag = reason.tag();
        let pin = self.node.read_meta(move |meta| {
            let row = PINS.get(meta, [tag, key])?;
            row.map(|row| describe(meta, node.files_state(), key, row))
                .transpose()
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
    for index in [PINS_BY_KEY, SIGNED_BY_KEY] {
        for ([_, tag], ()) in index.list(meta, &[key], after.map(|tag| [key, tag]), limit)? {
            rows.extend(PINS.get(meta, [tag, key])?.map(|row| ([tag, key], row)));
        }
    }
    rows.sort_unstable_by_key(|(position, _)| *position);
    rows.truncate(limit);
    Ok(rows)
}

/// The given label, or else a label that the file has, or else the empty label.
pub(super) fn label_or_default(
    meta: &Meta<'_>,
    key: Key,
    given: Option<Reason>,
) -> Result<Reason, StoreError> {
    if let Some(given) = given {
        return Ok(given);
    }
    let mut reasons = rows_of_key(meta, key, None, PAGE_SIZE)?
        .into_iter()
        .map(|(_, row)| row.reason);
    Ok(reasons
        .find(|reason| matches!(reason, Reason::Label(_)))
        .unwrap_or(Reason::Label(String::new())))
}

fn describe(meta: &Meta<'_>, transfers: &State, key: Key, row: PinRow) -> Result<Pin, StoreError> {
    let mut state = PinState::Pinned;
    let mut bytes = None;
    if row.reason.signed_slot(key).is_none() {
        let attempts = INCOMPLETE.get(meta, [key])?;
        let file = FILES.get(meta, [key])?;
        let progress = file.and_then(|file| transfers.leases.borrow().get(&file.lease)?.progress);
        bytes = file.and_then(|file| file.bytes);
        match (attempts, progress) {
            (None, _) => {}
            (Some(_), Some((done, total))) => {
                state = PinState::Pinning(done);
                bytes = Some(total);
            }
            (Some(attempts), None) => {
                state = attempts.error.map_or(PinState::Queued, PinState::Failed);
            }
        }
    }
    let (kind, label) = match row.reason {
        Reason::Label(label) => (PinKind::File, label),
        Reason::Name(name) => (PinKind::Version, name.to_string()),
        Reason::Record(salt) => (PinKind::Record, salt),
        Reason::Announcement(_) => (PinKind::Announcement, String::new()),
        Reason::Pair(name) => (PinKind::Pair, name),
        Reason::Typed { name, .. } => (PinKind::Typed, name),
    };
    let seq = row.seq;
    let since = UnixTime::from_secs(row.since);
    Ok(Pin {
        key,
        kind,
        label,
        seq,
        since,
        bytes,
        state,
    })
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
