//! `/v1/files`: uploads, downloads, and lists of directories.

use std::io;

use axum::Json;
use axum::body::{Body, BodyDataStream};
use axum::extract::State;
use axum::http::header::{CONTENT_LENGTH, LOCATION};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use kad_core::Key;
use percent_encoding::percent_decode_str;
use tokio_util::io::StreamReader;

use super::ATTACHMENT;
use crate::DEFAULT_TTL;
use crate::api::Api;
use crate::api::content::{Location, encode, find};
use crate::api::extract::{self, Query, header, parse};
use crate::api::server::Connection;
use crate::api::turns::{Turn, within_pause};
use crate::api::types::{
    self, Code, Listing, ListingQuery, Problem, PutFileQuery, StoredFile, Timestamp, WriteQuery,
};
use crate::files::directory::{Directory, DirectoryEntry, EntryKind};
use crate::files::pins::MAX_KEEP;
use crate::files::{DEFAULT_PARALLEL, Name, PutFileOptions};
use crate::unstable::secrets;

/// An upload asks for its turn after this many bytes. So small files do not wait for large files,
/// and a client that sends next to nothing holds no turn.
const SMALL_UPLOAD: usize = 16 * 1024;

pub(super) async fn put(
    State(api): State<Api>,
    Query(query): Query<PutFileQuery>,
    connection: Connection,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let name: Option<Name> = query
        .name
        .as_deref()
        .map(|name| parse("name", name))
        .transpose()?;
    let parity = query
        .parity
        .as_deref()
        .map(|parity| parse("parity", parity))
        .transpose()?;

    // An empty or non-ASCII header must fail to parse. Treating it as absent would store the file
    // unencrypted.
    let secret = headers
        .get(types::SECRET_HEADER)
        .map(|secret| parse("Kad-Secret", secret.to_str().unwrap_or_default()))
        .transpose()?;
    check_combination(&query)?;
    extract::count("keep", query.keep, MAX_KEEP.into())?;

    let needs_pin = query.local || name.is_some() || query.label.is_some();
    let write = WriteQuery {
        ttl: query.ttl,
        republish: needs_pin.then_some(true),
        quorum: query.quorum,
        ..WriteQuery::default()
    };
    let put = api.put_options(&write, DEFAULT_TTL)?;

    // Wait for the join, or the node would count too few storing nodes. A failed join is ignored
    // here, because the put reports its own error if it needs peers.
    let _ = api.node.joined().await;

    let mut body = body.into_data_stream();
    let queues = &api.shared.queues;
    let head = read_head(&mut body, &connection).await?;
    if !query.encrypt && secret.is_none() {
        check_not_secret(&head)?;
    }

    // Small uploads have a separate queue, so that they do not wait behind large files.
    let rest = (head.len() > SMALL_UPLOAD).then_some(body);
    let queue = if rest.is_some() {
        &queues.uploads
    } else {
        &queues.small_uploads
    };
    let mut turn = queue.turn(connection).await;
    let reader = StreamReader::new(pieces(head, rest, &mut turn));

    let mut options = PutFileOptions::default()
        .secret(secret)
        .ttl(put.ttl.unwrap_or(DEFAULT_TTL))
        .pin(put.republish)
        .quorum(put.quorum)
        .wait_for_all(true)
        .encrypt(query.encrypt)
        .size(
            header(&headers, CONTENT_LENGTH)
                .or_else(|| header(&headers, types::SIZE_HEADER))
                .and_then(|length| length.parse().ok()),
        )
        .parallel(DEFAULT_PARALLEL / queue.running());
    options.parity = parity;

    let node = &api.node;
    let label = query.label.as_deref().unwrap_or_default();
    let (stored, version) = match name {
        Some(name) => {
            let (stored, version) = node
                .names()
                .local(query.local)
                .allow_empty(query.allow_empty)
                .put(&name, reader, options, |_| ())
                .await?;
            (stored, Some(version))
        }
        None if put.republish => (
            node.pins()
                .local(query.local)
                .put(label, reader, options, |_| ())
                .await?,
            None,
        ),
        None => (node.files().put(reader, options, |_| ()).await?, None),
    };

    // The file is stored by now, so an error from pruning old versions includes its reference.
    let reference = stored.reference().reveal();
    let mut dropped = Vec::new();
    if let (Some(version), Some(keep)) = (&version, query.keep) {
        let pruned = node.names().prune(&version.name, version.key, keep).await;
        dropped = pruned.map_err(|error| Problem {
            reference: Some(reference.as_str().into()),
            ..error.into()
        })?;
    }

    let file = StoredFile {
        key: stored.key.to_string(),
        secret: reference
            .split_once('#')
            .map(|(_, secret)| secret.to_owned()),
        reference: reference.to_string(),
        bytes: stored.bytes,
        chunks: stored.chunks,
        parity: stored.parity,
        stored_bytes: stored.stored_bytes,
        replicas: stored.replicas.into(),
        pinned: put.republish,
        label: query.label,
        expires: (!put.republish).then_some(Timestamp(stored.expires)),
        name: version.as_ref().map(|version| version.name.to_string()),
        version: version.map(|named| named.version),
        dropped: dropped.into_iter().map(Into::into).collect(),
    };
    Ok((
        StatusCode::CREATED,
        [(LOCATION, format!("/v1/files/{}", stored.key))],
        Json(file),
    )
        .into_response())
}

fn check_combination(query: &PutFileQuery) -> Result<(), Problem> {
    let conflict = match (&query.name, &query.label, query.ttl) {
        (Some(_), Some(_), _) => "a version of a name has no label",
        (Some(_), _, Some(_)) | (_, Some(_), Some(_)) => {
            "a file with a ttl is not pinned, so it has no name or label"
        }
        (.., Some(_)) if query.local => "a file with a ttl is not pinned, so it has no full copy",
        (None, ..) if query.keep.is_some() => "keep applies only to a name",
        (None, ..) if query.allow_empty => "allow_empty applies only to a name",
        _ => return Ok(()),
    };
    Err(Problem::new(Code::Conflict, conflict))
}

fn check_not_secret(head: &[u8]) -> Result<(), Problem> {
    const { assert!(SMALL_UPLOAD >= secrets::HEAD_BYTES) };
    if secrets::is_secret(head) {
        let problem = Problem::invalid("the file contains a secret, which any node could read");
        return Err(
            problem.with_hint("store it encrypted, with --encrypt (in the HTTP API: encrypt=true)")
        );
    }
    Ok(())
}

/// Reads the whole body, or more than [`SMALL_UPLOAD`] bytes of it.
async fn read_head(body: &mut BodyDataStream, connection: &Connection) -> Result<Bytes, Problem> {
    let mut head = BytesMut::new();
    while head.len() <= SMALL_UPLOAD
        && let Some(piece) = within_pause(connection, body.next()).await?
    {
        head.extend_from_slice(&piece.map_err(broken_off)?);
    }
    Ok(head.freeze())
}

/// The whole body. An error contains a [`Problem`].
pub(super) fn pieces<'a>(
    head: Bytes,
    rest: Option<impl Stream<Item = Result<Bytes, axum::Error>> + Send + Unpin + 'a>,
    turn: &'a mut Turn,
) -> BoxStream<'a, io::Result<Bytes>> {
    let rest = rest.map(|rest| {
        stream::try_unfold((rest, turn), |(mut rest, turn)| async move {
            let piece = turn.wait(rest.try_next()).await?.map_err(broken_off)?;
            turn.count(piece.as_ref().map_or(0, Bytes::len));
            Ok::<_, Problem>(piece.map(|piece| (piece, (rest, turn))))
        })
    });
    stream::iter([Ok(head)])
        .chain(stream::iter(rest).flatten())
        .map_err(io::Error::other)
        .boxed()
}

fn broken_off(error: axum::Error) -> Problem {
    Problem::invalid(format!("the upload has broken off: {error}"))
}

pub(super) async fn get(
    State(api): State<Api>,
    Query(query): Query<ListingQuery>,
    connection: Connection,
    request: Parts,
) -> Result<Response, Problem> {
    let location = Location::of(&request, 2)?;
    let turn = api.shared.queues.downloads.turn(connection).await;
    let key = location.key(&api).await?;
    let mut content = location.open(&api, key, &request.headers).await?;
    if let Some(path) = &location.path {
        let directory = api.shared.directories.read(&content.file).await?;
        if location.is_listing {
            return Ok(Json(list(key, &directory, path, &query)?).into_response());
        }
        content.entry = Some(find(&directory, path, EntryKind::File)?);
    }
    let response = content.respond(&request, turn).await?;
    Ok((
        response.status().is_success().then_some(ATTACHMENT),
        response,
    )
        .into_response())
}

fn list(
    key: Key,
    directory: &Directory,
    path: &[u8],
    query: &ListingQuery,
) -> Result<Listing, Problem> {
    find(directory, path, EntryKind::Directory)?;
    let after: Option<Vec<u8>> = query
        .after
        .as_deref()
        .map(|after| percent_decode_str(after).collect());
    let mut children = directory.children(path, after.as_deref());
    let entries: Vec<_> = children
        .by_ref()
        .take(extract::limit(query.limit)?)
        .map(types::Entry::from)
        .collect();
    let next = entries
        .last()
        .filter(|_| children.next().is_some())
        .map(|last| last.encoded_name.clone());
    Ok(Listing {
        key: key.to_string(),
        entries,
        next,
    })
}

impl From<DirectoryEntry> for types::Entry {
    fn from(entry: DirectoryEntry) -> Self {
        Self {
            name: String::from_utf8_lossy(entry.name()).into(),
            encoded_name: encode(entry.name()),
            kind: match entry.kind {
                EntryKind::File => types::EntryKind::File,
                EntryKind::Directory => types::EntryKind::Directory,
                EntryKind::Link => types::EntryKind::Link,
            },
            bytes: entry.size,
            mode: entry.mode,
            modified_unix: entry.modified,
        }
    }
}
