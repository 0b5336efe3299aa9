//! Finds stored content by its URL and sends it, with ranges and conditions (RFC 9110), for the API
//! and the gateway.

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_NONE_MATCH, IF_RANGE,
    LAST_MODIFIED, RANGE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use http_range_header::{RangeUnsatisfiableError, parse_range_header};
use kad_core::Key;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::Api;
use super::extract::{Target, header, parse};
use super::turns::{Pieces, Turn};
use super::types::{Code, KEY_HEADER, Problem, SECRET_HEADER};
use crate::files::directory::{Directory, DirectoryEntry, EntryKind};
use crate::files::{OpenFile, Reference};

/// All bytes but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// `KEY` or `NAME`, with an optional path.
pub(super) struct Location {
    pub(super) target: Target,
    /// The decoded path within a directory, without outer slashes. Names of files need not be
    /// UTF-8.
    pub(super) path: Option<Vec<u8>>,
    /// Whether the URL ends with a slash.
    pub(super) is_listing: bool,
}

/// A stored file, or a file in a stored directory.
pub(super) struct Content {
    pub(super) file: OpenFile,
    pub(super) entry: Option<DirectoryEntry>,
    cache_control: &'static str,
}

impl Location {
    /// Parses the path of a request after `skipped` segments.
    pub(super) fn of(request: &Parts, skipped: usize) -> Result<Self, Problem> {
        let url = request.uri.path();
        let mut parts = url.splitn(skipped + 3, '/').skip(skipped + 1);
        let target = percent_decode_str(parts.next().unwrap_or_default()).decode_utf8_lossy();
        Ok(Self {
            target: parse("key or name", &target)?,
            path: parts
                .next()
                .map(|path| percent_decode_str(path.trim_end_matches('/')).collect()),
            is_listing: url.ends_with('/'),
        })
    }

    pub(super) async fn key(&self, api: &Api) -> Result<Key, Problem> {
        match &self.target {
            Target::Key(key) => Ok(*key),
            Target::Name(name) => Ok(api.node.names().resolve(name).await?.key),
        }
    }

    /// Opens the whole file.
    pub(super) async fn open(
        &self,
        api: &Api,
        key: Key,
        headers: &HeaderMap,
    ) -> Result<Content, Problem> {
        let (reference, cache_control): (Reference, _) =
            match (header(headers, SECRET_HEADER), &self.target) {
                (Some(secret), _) => (parse("Kad-Secret", &format!("{key}#{secret}"))?, "no-store"),
                (None, Target::Name(_)) => (key.into(), "no-cache"),
                (None, Target::Key(_)) => (key.into(), "max-age=31536000, immutable"),
            };
        Ok(Content {
            file: api.node.files().open(reference).await?,
            entry: None,
            cache_control,
        })
    }
}

/// The entry with this path, which must be of this kind.
pub(super) fn find(
    directory: &Directory,
    path: &[u8],
    kind: EntryKind,
) -> Result<DirectoryEntry, Problem> {
    let (code, what) = match directory.entry(path) {
        Some(entry) if entry.kind == kind => return Ok(entry),
        Some(entry) if entry.kind == EntryKind::Directory => (Code::IsADirectory, "is a directory"),
        Some(entry) if entry.kind == EntryKind::Link => {
            (Code::WrongKind, "is a symbolic link, which is not followed")
        }
        Some(_) => (Code::WrongKind, "is not a directory"),
        None => (Code::NoSuchEntry, "is not in the directory"),
    };
    Err(Problem::new(
        code,
        format!("{:?} {what}", String::from_utf8_lossy(path)),
    ))
}

/// A name as a segment of a URL.
pub(super) fn encode(name: &[u8]) -> String {
    percent_encode(name, ENCODED).to_string()
}

/// Whether `If-None-Match` lists this entity tag.
pub(super) fn is_unmodified(headers: &HeaderMap, etag: &str) -> bool {
    let mut tags = header(headers, IF_NONE_MATCH)
        .unwrap_or_default()
        .split(',')
        .map(str::trim);
    tags.any(|tag| tag == "*" || tag.trim_start_matches("W/") == etag)
}

impl Content {
    /// Builds the response to GET or HEAD, except for its media type. The headers always include
    /// the length, so that clients notice if the body is cut short.
    pub(super) async fn respond(self, request: &Parts, turn: Turn) -> Result<Response, Problem> {
        let size = self
            .entry
            .as_ref()
            .map_or_else(|| self.file.size(), |entry| entry.size);

        // An entity tag is compared only among the responses of one URL, so it needs no path.
        let etag = format!("\"{}\"", self.file.key());
        let mut response = Response::builder()
            .header(ETAG, &etag)
            .header(KEY_HEADER, self.file.key().to_string())
            .header(CACHE_CONTROL, self.cache_control)
            .header(ACCEPT_RANGES, "bytes");
        if let Some(modified) = self
            .entry
            .as_ref()
            .and_then(|entry| u32::try_from(entry.modified).ok())
        {
            let time = UNIX_EPOCH + Duration::from_secs(modified.into());
            response = response.header(LAST_MODIFIED, httpdate::fmt_http_date(time));
        }

        let mut body = Body::empty();
        if is_unmodified(&request.headers, &etag) {
            response = response.status(StatusCode::NOT_MODIFIED);
        } else {
            let range = match requested_range(&request.headers, &etag, size) {
                Ok(range) => range,
                Err(problem) => {
                    return Ok(
                        ([(CONTENT_RANGE, format!("bytes */{size}"))], problem).into_response()
                    );
                }
            };
            if let Some(Range { start, end }) = range {
                let part = format!("bytes {start}-{}/{size}", end - 1);
                response = response
                    .status(StatusCode::PARTIAL_CONTENT)
                    .header(CONTENT_RANGE, part);
            }

            let range = range.unwrap_or(0..size);
            response = response.header(CONTENT_LENGTH, range.end - range.start);
            if request.method != Method::HEAD {
                // Fetch and verify the first piece before sending the headers, while a failure can
                // still be reported with an error status.
                let mut pieces = self.read(range).fuse();
                let first = pieces.try_next().await?;
                body = turn.into_body(stream::iter(first.map(Ok)).chain(pieces).boxed());
            }
        }

        Ok(response.body(body).expect("the headers consist of ASCII"))
    }

    fn read(&self, range: Range<u64>) -> Pieces {
        match &self.entry {
            Some(entry) => entry.read(&self.file, range).err_into().boxed(),
            None => self.file.read(range).err_into().boxed(),
        }
    }
}

/// `None` for the whole file, which also answers malformed and multiple ranges (RFC 9110, section
/// 14.2).
fn requested_range(
    headers: &HeaderMap,
    etag: &str,
    size: u64,
) -> Result<Option<Range<u64>>, Problem> {
    let is_current = header(headers, IF_RANGE).is_none_or(|condition| condition == etag);
    let Some(text) = header(headers, RANGE).filter(|_| is_current) else {
        return Ok(None);
    };
    match parse_range_header(text)
        .and_then(|ranges| ranges.validate(size))
        .as_deref()
    {
        Ok([range]) => Ok(Some(*range.start()..range.end() + 1)),
        Err(RangeUnsatisfiableError::Unsatisfiable) => Err(Problem::new(
            Code::RangeNotSatisfiable,
            format!("the file has only {size} bytes"),
        )),
        _ => Ok(None),
    }
}
