//! Small JSON documents that a node needs at its next start.
//!
//! They are files in the data directory. A node with [its own backend](crate::Builder::store) also
//! keeps them in rows of the store, so that it can start on another machine without that directory.
//! A file takes precedence over its row.
//!
//! The storing nodes have a row in every store. A node that kept its records and lost that list
//! would take its own store for a quorum.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};

use bytes::Bytes;
use kad_store::{Backend, Reader, StoreError, Table};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Storage;
use super::data_directory::DataDirectory;
use crate::unstable::atomic_file;

/// A larger file cannot be parsed. The longest list of bans takes 1.5 MiB.
const MAX_BYTES: u64 = 2 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Document {
    Defaults,
    Contacts,
    StoringNodes,
    Bans,
}

impl Document {
    const ALL: [Self; 4] = [
        Self::Defaults,
        Self::Contacts,
        Self::StoringNodes,
        Self::Bans,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Defaults => "node.json",
            Self::Contacts => "contacts.json",
            Self::StoringNodes => "storing-nodes.json",
            Self::Bans => "bans.json",
        }
    }

    fn row(self) -> String {
        format!("state/{}", self.name())
    }
}

/// The places in which a node saves its documents.
pub(crate) struct SavedState {
    pub(crate) files: Option<DataDirectory>,
    /// The documents in the store at the start; `None` if the store keeps no documents.
    rows: Option<HashMap<Document, Bytes>>,
    writing: Mutex<()>,
}

impl SavedState {
    pub(crate) const fn new(files: Option<DataDirectory>) -> Self {
        Self {
            files,
            rows: None,
            writing: Mutex::new(()),
        }
    }

    /// Blocks until no other thread that has called this is writing.
    pub(crate) fn lock(&self) -> MutexGuard<'_, ()> {
        self.writing.lock()
    }

    /// Reads the documents of a backend, and saves them in the store from now on. Blocks.
    pub(crate) fn with_rows_of(mut self, backend: &dyn Backend) -> Result<Self, StoreError> {
        let keys = Document::ALL.map(Document::row);
        let values = backend.get(Table::Meta, &keys.each_ref().map(String::as_bytes))?;
        let rows = Document::ALL.into_iter().zip(values);
        self.rows = Some(
            rows.filter_map(|(document, value)| Some((document, value?)))
                .collect(),
        );
        Ok(self)
    }

    /// Whether anything of the node outlasts its process.
    pub(crate) const fn is_persistent(&self) -> bool {
        self.files.is_some() || self.rows.is_some()
    }

    /// `None` if the document was never saved.
    pub(crate) fn read<T: DeserializeOwned>(&self, document: Document) -> io::Result<Option<T>> {
        match self
            .files
            .as_ref()
            .map(|files| File::open(files.path(document.name())))
        {
            Some(Ok(file)) => parse(file).map(Some),
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => {
                let row = self.rows.as_ref().and_then(|rows| rows.get(&document));
                Ok(row.map(|row| serde_json::from_slice(row)).transpose()?)
            }
        }
    }

    /// Reads the row of a document from the open store; `None` if it was never saved. Blocks.
    pub(crate) fn read_row<T: DeserializeOwned>(
        reader: &Reader,
        document: Document,
    ) -> io::Result<Option<T>> {
        let row = reader.read_meta(|meta| meta.get(document.row().as_bytes()));
        let row = row.map_err(io::Error::other)?;
        Ok(row.map(|row| serde_json::from_slice(&row)).transpose()?)
    }

    /// Replaces the file atomically, unless it has this value. A failure is only logged, as a node
    /// has to run on a full disk. Blocks.
    pub(crate) fn write_file(&self, document: Document, value: &impl Serialize) {
        let Some(files) = &self.files else { return };
        let path = files.path(document.name());
        let saved = File::open(&path)
            .ok()
            .and_then(|file| parse::<Value>(file).ok());
        if saved.is_some() && saved == serde_json::to_value(value).ok() {
            return;
        }
        if let Err(error) = atomic_file::write_json(&path, value) {
            tracing::warn!(path = %path.display(), %error, "the file could not be saved");
        }
    }

    /// Queues the replacement of the row. The store reports its own failures.
    pub(crate) fn write_row(&self, storage: &Storage, document: Document, value: &impl Serialize) {
        if self.rows.is_some() || document == Document::StoringNodes {
            let json = serde_json::to_vec(value).expect("documents consist of numbers and text");
            storage.save_row(document.row(), json);
        }
    }
}

fn parse<T: DeserializeOwned>(file: File) -> io::Result<T> {
    Ok(serde_json::from_reader(io::BufReader::new(
        file.take(MAX_BYTES),
    ))?)
}
