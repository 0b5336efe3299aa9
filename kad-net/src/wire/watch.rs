//! WATCH and CHANGES: a read that a holder answers when it has stored something new
//! (`docs/reference/protocol.md`, section 7).
//!
//! A holder numbers the records with versions that it stores. A watcher names its keys and the number up
//! to which it is informed, as in the blocking queries of Consul and the watches of etcd. So a
//! holder remembers nothing about a watcher between two requests, and one request serves all
//! watches of a node.

use std::time::Duration;

use bytes::Bytes;
use kad_core::protocol::MAX_RECORDS;
use kad_core::{Key, Kind};

use super::body::{self, BodyReader, BodyWriter};
use super::{DecodeError, EncodeError};

const WATCH: u8 = 0x10;
const CHANGES: u8 = 0x90;

/// The flag of [`Changes::is_partial`].
const FLAG_PARTIAL: u8 = 2;

/// The time after which a holder answers without records. The answer and the next request keep a
/// NAT mapping alive, which some routers drop after 20 s.
pub const MAX_WAIT: Duration = Duration::from_secs(19);

/// Most filters in a request: 36 KiB.
pub const MAX_FILTERS: usize = 4096;

/// Most keys in a [`KeyWatch`].
pub const MAX_KEYS: usize = 128;

/// The extension of WATCH that has the rest of the key of each filter.
const EXTENSION_KEYS: u16 = 1;

/// Bytes of a key that are not in its filter.
const SUFFIX_BYTES: usize = 24;

/// Most kinds in an answer.
const MAX_KINDS: usize = 256;

/// Bytes of an encoded filter.
const FILTER_BYTES: usize = 9;

/// Selects the records of one kind whose keys begin with the same 8 bytes. Each request repeats all
/// filters, so they are shorter than keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Filter(Kind, [u8; 8]);

impl Filter {
    /// The filter that selects the records of this kind under this key.
    #[must_use]
    pub const fn new(kind: Kind, key: Key) -> Self {
        Self(kind, key.to_limbs()[0].to_be_bytes())
    }
}

/// The request WATCH.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Watch {
    /// The cursor of the holder's previous answer. Without a cursor, the holder answers immediately
    /// and without records.
    pub cursor: Option<u64>,
    /// The filters; at most [`MAX_FILTERS`].
    pub filters: Vec<Filter>,
}

/// The request WATCH to a gateway, which needs whole keys to find their holders. A holder reads the
/// same frame as a [`Watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyWatch {
    /// The cursor of the gateway's previous answer.
    pub cursor: Option<u64>,
    /// At most [`MAX_KEYS`] keys, each with its kind of record.
    pub keys: Vec<(Kind, Key)>,
}

/// The answer CHANGES.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The cursor for the next request.
    pub cursor: u64,
    /// The leading bits that the holder's id shares with its k/2 closest contacts. If it grows, new
    /// nodes may have taken over the holder's keys.
    pub depth: u8,
    /// The bytes of at most [`MAX_RECORDS`] records. They are not verified.
    pub records: Vec<Bytes>,
    /// Whether the holder has no space for further subkeys of a key that has changed.
    pub is_partial: bool,
    /// The optional kinds that the holder stores, in the answer to a request without a cursor.
    pub kinds: Vec<Kind>,
}

impl Watch {
    /// Whether a frame claims to be this request. The frame may still be invalid.
    #[must_use]
    pub fn is_kind_of(frame: &[u8]) -> bool {
        frame.get(1) == Some(&WATCH)
    }

    /// Encodes the request.
    ///
    /// # Errors
    /// If it has too many filters.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        self.body()?.finish()
    }

    fn body(&self) -> Result<BodyWriter, EncodeError> {
        if self.filters.len() > MAX_FILTERS {
            return Err(EncodeError::TooManyElements("filters"));
        }
        let mut body = BodyWriter::new(WATCH, 0, self.filters.len() * FILTER_BYTES);
        body.value(&self.cursor)?;
        body.count(self.filters.len())?;
        for &Filter(kind, prefix) in &self.filters {
            body.value(&(kind.to_u8(), prefix))?;
        }
        Ok(body)
    }

    /// Decodes a request, without the filters for unknown kinds of records.
    ///
    /// # Errors
    /// If the frame is not a valid WATCH; answer with [`DecodeError::rejection`].
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        let (_, mut body) = open(frame, WATCH)?;
        let cursor = body.value()?;
        let mut filters = Vec::new();
        for _ in 0..body.count("filters", MAX_FILTERS, FILTER_BYTES)? {
            let (kind, prefix) = body.value()?;
            filters.extend(Kind::from_u8(kind).map(|kind| Filter(kind, prefix)));
        }
        body.finish().map(|()| Self { cursor, filters })
    }
}

impl KeyWatch {
    /// Encodes the request.
    ///
    /// # Errors
    /// If it has too many keys.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        if self.keys.len() > MAX_KEYS {
            return Err(EncodeError::TooManyElements("keys"));
        }

        let mut watch = Watch {
            cursor: self.cursor,
            filters: Vec::new(),
        };
        let mut suffixes = Vec::new();
        for &(kind, key) in &self.keys {
            watch.filters.push(Filter::new(kind, key));
            suffixes.extend_from_slice(&key.to_bytes()[8..]);
        }
        watch
            .body()?
            .finish_with(&[Some((EXTENSION_KEYS, &suffixes))])
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// If the frame is not a valid WATCH, lacks the rest of a key, or has an unknown kind of record.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        let (_, mut body) = open(frame, WATCH)?;
        let cursor = body.value()?;
        let mut filters = Vec::new();
        for _ in 0..body.count("filters", MAX_KEYS, FILTER_BYTES)? {
            let (kind, prefix) = body.value()?;
            let kind = Kind::from_u8(kind).ok_or(DecodeError::UnknownValue("kind of record"))?;
            filters.push(Filter(kind, prefix));
        }

        let [suffixes] = body.finish_with([EXTENSION_KEYS])?;
        let suffixes = suffixes.unwrap_or_default();
        if suffixes.len() != filters.len() * SUFFIX_BYTES {
            return Err(DecodeError::UnknownValue("length of keys"));
        }

        let mut keys = Vec::new();
        for (Filter(kind, prefix), suffix) in filters.into_iter().zip(suffixes.chunks(SUFFIX_BYTES))
        {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&prefix);
            key[8..].copy_from_slice(suffix);
            keys.push((kind, Key::from_bytes(key)));
        }
        Ok(Self { cursor, keys })
    }
}

impl Changes {
    /// Encodes the answer.
    ///
    /// # Errors
    /// If its records are too many, or do not fit into a frame.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        if self.records.len() > MAX_RECORDS {
            return Err(EncodeError::TooManyElements("records"));
        }
        if self.kinds.len() > MAX_KINDS {
            return Err(EncodeError::TooManyElements("kinds"));
        }
        let mut body = BodyWriter::new(CHANGES, u8::from(self.is_partial) * FLAG_PARTIAL, 0);
        body.value(&(self.cursor, self.depth))?;
        body.count(self.records.len())?;
        self.records
            .iter()
            .try_for_each(|record| body.bytes(record))?;
        body.count(self.kinds.len())?;
        self.kinds
            .iter()
            .try_for_each(|kind| body.value(&kind.to_u8()))?;
        body.finish()
    }

    /// Decodes an answer. The records are copied, as a watcher may keep one of them for long.
    ///
    /// # Errors
    /// If the frame is not a valid CHANGES, for instance REJECTED.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        let (flags, mut body) = open(frame, CHANGES)?;
        let (cursor, depth) = body.value()?;
        let records = (0..body.count("records", MAX_RECORDS, 1)?)
            .map(|_| body.bytes().map(Bytes::copy_from_slice));
        let records = records.collect::<Result<_, _>>()?;
        let mut kinds = Vec::new();
        for _ in 0..body.count("kinds", MAX_KINDS, 1)? {
            kinds.extend(Kind::from_u8(body.value()?));
        }
        body.finish().map(|()| Self {
            cursor,
            depth,
            records,
            kinds,
            is_partial: flags & FLAG_PARTIAL != 0,
        })
    }
}

/// The flags and the body of a frame of this kind.
fn open(frame: &Bytes, kind: u8) -> Result<(u8, BodyReader<'_>), DecodeError> {
    match body::open(frame)? {
        (header, body) if header.kind == kind => Ok((header.flags, body)),
        (header, _) => Err(DecodeError::UnknownKind(header.kind)),
    }
}
