//! Notices that another program has deleted or moved the files to which commits go.

use std::fs::{self, Metadata};
use std::io;
use std::path::Path;

use super::header::{self, Header};
use super::journal;

/// What has become of the files of an open database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    InPlace,
    /// The header or the journal was deleted or cut, and no other database has taken its place.
    Deleted,
    /// The directory was moved or replaced, or its disk is away.
    Elsewhere,
}

/// The files of an open database.
#[derive(Debug)]
pub(super) struct Files {
    /// `None` after a failed replacement of the database.
    pub(super) header: Option<Header>,
    /// The number of the newest journal that was seen, and its length then.
    journal: Option<(u64, u64)>,
}

impl Files {
    pub(super) fn new(header: Header, database: &Path) -> Self {
        let mut files = Self {
            header: Some(header),
            journal: None,
        };
        files.on_opened(database);
        files
    }

    /// Measures the journal again, which an opening may have shortened.
    pub(super) fn on_opened(&mut self, database: &Path) {
        self.journal = newest_journal(database);
    }

    pub(super) fn locate(&mut self, database: &Path) -> Location {
        let Some(header) = &self.header else {
            return Location::Elsewhere;
        };
        let Ok(open) = header.file().metadata() else {
            return Location::InPlace;
        };
        match fs::metadata(database.join(header::FILE_NAME)) {
            Ok(named) if is_same_file(&named, &open) => self.locate_journal(database),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !has_name(&open) => {
                Location::Deleted
            }
            _ => Location::Elsewhere,
        }
    }

    fn locate_journal(&mut self, database: &Path) -> Location {
        let Some((number, length)) = &mut self.journal else {
            return Location::Deleted;
        };
        // The engine deletes a journal only after it has begun the next one.
        let current = journal::path(database, *number).metadata();
        let is_gone = matches!(&current, Err(error) if error.kind() == io::ErrorKind::NotFound);
        if is_gone || journal::path(database, *number + 1).exists() {
            let seen = *number;
            self.journal = newest_journal(database).filter(|(newest, _)| *newest > seen);
            return self.locate_journal(database);
        }

        match current {
            Ok(journal) if journal.len() < *length => Location::Deleted,
            Ok(journal) => {
                *length = journal.len();
                Location::InPlace
            }
            Err(_) => Location::Elsewhere,
        }
    }
}

fn newest_journal(database: &Path) -> Option<(u64, u64)> {
    let number = journal::numbers(database).ok()?.pop()?;
    let length = journal::path(database, number).metadata().ok()?.len();
    Some((number, length))
}

#[cfg(unix)]
fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

#[cfg(unix)]
fn has_name(file: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::nlink(file) > 0
}

/// Other systems have no stable way to compare two files.
#[cfg(not(unix))]
fn is_same_file(_: &Metadata, _: &Metadata) -> bool {
    true
}

#[cfg(not(unix))]
fn has_name(_: &Metadata) -> bool {
    false
}
