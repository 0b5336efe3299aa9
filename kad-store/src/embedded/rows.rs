//! The rows of the embedded database: the tables of a backend, and the rows that only this backend has.

use std::ops::Bound;

use bytes::Bytes;

use super::packs::Extent;
use crate::names::PREFIX as NAMES_PREFIX;
use crate::{Pair, StoreError, Table};

/// The key of the [version](crate::Backend::version) in [`Section::About`].
pub(super) const VERSION: &[u8] = b"version";

/// The key of the number of commits in [`Section::About`]. It is the last row of each commit, and each tree
/// has a copy.
pub(super) const COMMITS: &[u8] = b"commits";

/// An ordered map of the database. Its number is the first byte of its keys on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Section {
    Entries = 0,
    /// The values are [`Body`]s.
    Bodies = 1,
    ByExpiry = 2,
    ByDue = 3,
    /// [`Table::Meta`] without the index of names.
    Meta = 4,
    /// The index of names, which sorts last in [`Table::Meta`].
    Names = 5,
    /// The extents of [`Section::Bodies`] again, so that a start need not read the small bodies.
    Extents = 6,
    /// The version, and the number of commits.
    About = 7,
}

impl Section {
    /// The section that has a key of a table.
    pub(super) fn of(table: Table, key: &[u8]) -> Self {
        match table {
            Table::Entries => Self::Entries,
            Table::Bodies => Self::Bodies,
            Table::ByExpiry => Self::ByExpiry,
            Table::ByDue => Self::ByDue,
            Table::Meta if key.starts_with(NAMES_PREFIX) => Self::Names,
            Table::Meta => Self::Meta,
        }
    }
}

/// A value of [`Section::Bodies`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Body {
    Inline(Bytes),
    Packed(Extent),
}

impl Body {
    const INLINE: u8 = 0;
    const PACKED: u8 = 1;

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Inline(body) => [&[Self::INLINE], &body[..]].concat(),
            Self::Packed(extent) => [vec![Self::PACKED], extent.to_bytes()].concat(),
        }
    }

    /// `None` if the bytes are damaged.
    pub(super) fn from_bytes(bytes: &Bytes) -> Option<Self> {
        match bytes.split_first()? {
            (&Self::INLINE, _) => Some(Self::Inline(bytes.slice(1..))),
            (&Self::PACKED, extent) => Extent::from_bytes(extent).map(Self::Packed),
            _ => None,
        }
    }
}

/// The rows of a range, from either end. A caller stops at the first error.
pub(super) type Cursor<'a> = Box<dyn DoubleEndedIterator<Item = Result<Pair, StoreError>> + 'a>;

/// A database as of one commit.
pub(super) trait Rows {
    fn get(&self, section: Section, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// The rows from `start` on.
    fn range(
        &self,
        section: Section,
        start: &[u8],
        end: Bound<&[u8]>,
    ) -> Result<Cursor<'_>, StoreError>;

    fn all(&self, section: Section) -> Result<Cursor<'_>, StoreError> {
        self.range(section, &[], Bound::Unbounded)
    }

    /// A number of [`Section::About`]; 0 if it was never written.
    fn number(&self, key: &[u8]) -> Result<u64, StoreError> {
        let Some(bytes) = self.get(Section::About, key)? else {
            return Ok(0);
        };
        let bytes = bytes[..].try_into().map_err(|_| StoreError::Corrupt {
            what: "a counter of the database has a wrong length".to_owned(),
        })?;
        Ok(u64::from_be_bytes(bytes))
    }

    fn body(&self, key: &[u8]) -> Result<Option<Body>, StoreError> {
        let bytes = self.get(Section::Bodies, key)?;
        Ok(bytes.as_ref().and_then(Body::from_bytes))
    }

    /// The location of a body in a pack. A body with a damaged extent is absent.
    fn extent(&self, key: &[u8]) -> Result<Option<Extent>, StoreError> {
        let bytes = self.get(Section::Extents, key)?;
        Ok(bytes.as_deref().and_then(Extent::from_bytes))
    }

    /// The keys and locations of all bodies in packs.
    fn extents(
        &self,
    ) -> Result<impl Iterator<Item = Result<(Bytes, Extent), StoreError>>, StoreError> {
        let parse = |(key, extent): Pair| Some((key, Extent::from_bytes(&extent)?));
        let rows = self.all(Section::Extents)?;
        Ok(rows.filter_map(move |row| row.map(parse).transpose()))
    }
}
