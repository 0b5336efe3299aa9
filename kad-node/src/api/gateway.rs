//! The gateway: stored files, directories and names by path, for browsers and download tools.
//!
//! Stored pages are untrusted. The sandbox gives each page an opaque origin, so it has no cookies
//! or storage, and its requests to the API carry a foreign `Origin`.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::{
    ACCEPT, ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
    REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use futures::stream::{self, StreamExt as _};

use super::Api;
use super::content::{Content, Location, encode, find};
use super::extract::{Target, header};
use super::server::Connection;
use super::turns::{Pieces, Turn};
use super::types::{Code, Problem};
use crate::files::directory::{Directory, DirectoryEntry, EntryKind};
use crate::members::NameOrId;

const SANDBOX: &str = "sandbox allow-scripts allow-forms allow-popups allow-downloads";

/// The entries of a list that are formatted at a time.
const ROWS_PER_PIECE: usize = 256;

const STYLE: &str = ":root { color-scheme: light dark; font: 16px/1.6 system-ui, sans-serif } \
    body { max-width: 50rem; margin: 2rem auto; padding: 0 1rem; overflow-wrap: anywhere } \
    h1 { font-size: 1.3rem } table { width: 100% } th { text-align: left } \
    tr > :last-child { text-align: right; white-space: nowrap }";

/// What a gateway serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatewayContent {
    /// Everything in the network. A public gateway then publishes whatever any peer stores.
    All,
    /// The files that this node itself has pinned, and the names that it publishes or follows.
    Pinned,
}

pub(super) fn routes(served: GatewayContent) -> Router<Api> {
    let handler =
        get(move |State(api), connection, request| respond(api, served, connection, request));
    Router::new()
        .route("/files/{*path}", handler.clone())
        .route("/names/{*path}", handler)
}

async fn respond(
    api: Api,
    served: GatewayContent,
    connection: Connection,
    request: Parts,
) -> Result<Response, Problem> {
    let location = Location::of(&request, 1)?;
    let is_served = match (served, &location.target) {
        (GatewayContent::All, _) => true,
        (GatewayContent::Pinned, Target::Key(key)) => api.node.pins().is_pinned_here(*key).await?,
        (GatewayContent::Pinned, Target::Name(name)) => api.node.names().is_pinned(name).await?,
    };
    if !is_served {
        return Err(Problem::new(
            Code::Forbidden,
            "this gateway serves only what its node has pinned",
        ));
    }
    let turn = api.shared.queues.gateway.turn(connection).await;
    let (key, is_guessable) = match &location.target {
        Target::Key(key) => (*key, false),
        Target::Name(name) => {
            let version = api.node.names().resolve(name).await?;
            // The id of the owner is the only part of a name that a web site cannot guess.
            (version.key, !matches!(name.owner(), Some(NameOrId::Id(_))))
        }
    };
    let content = location.open(&api, key, &request.headers).await?;
    let response = browse(&api, &location, content, &request, turn).await?;

    // A sandboxed page needs CORS for its own modules and fonts.
    let cors = (!is_guessable).then_some([(ACCESS_CONTROL_ALLOW_ORIGIN, "*")]);
    let headers = [
        (CONTENT_SECURITY_POLICY, SANDBOX),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (VARY, "accept"),
    ];
    Ok((headers, cors, response).into_response())
}

async fn browse(
    api: &Api,
    location: &Location,
    mut content: Content,
    request: &Parts,
    turn: Turn,
) -> Result<Response, Problem> {
    let directories = &api.shared.directories;
    // The redirect is relative, so that it also works below a prefix of a reverse proxy.
    let last_segment = request.uri.path().rsplit('/').next().unwrap_or_default();
    let add_slash = || Ok(Redirect::temporary(&format!("./{last_segment}/")).into_response());

    if let Some(path) = &location.path {
        let directory = directories.read(&content.file).await?;
        if location.is_listing {
            find(&directory, path, EntryKind::Directory)?;
            let index = [path, &b"/index.html"[usize::from(path.is_empty())..]].concat();
            content.entry = find(&directory, &index, EntryKind::File).ok();
            if content.entry.is_none() {
                let headers = [
                    (CONTENT_TYPE, "text/html; charset=utf-8"),
                    (CACHE_CONTROL, "no-store"),
                ];
                return Ok(
                    (headers, turn.into_body(listing(&directory, path.clone()))).into_response()
                );
            }
        } else {
            content.entry = match find(&directory, path, EntryKind::File) {
                Err(problem) if problem.code == Code::IsADirectory => return add_slash(),
                entry => Some(entry?),
            };
        }
    } else if header(&request.headers, ACCEPT).is_some_and(|accept| accept.starts_with("text/html"))
        && directories.read(&content.file).await.is_ok()
    {
        // Other clients than browsers get the ZIP file.
        return add_slash();
    }
    let media_type = media_type(content.entry.as_ref().map_or(b"", DirectoryEntry::name));
    let response = content.respond(request, turn).await?;
    Ok((
        response
            .status()
            .is_success()
            .then_some([(CONTENT_TYPE, media_type)]),
        response,
    )
        .into_response())
}

fn media_type(name: &[u8]) -> String {
    match mime_guess::from_path(&*String::from_utf8_lossy(name)).first_raw() {
        Some(text) if text.starts_with("text/") => format!("{text}; charset=utf-8"),
        other => other.unwrap_or("application/octet-stream").to_owned(),
    }
}

/// A page with relative links to the entries of a directory. A slow client does not keep a large
/// directory in memory: its page fails if the directory leaves the cache.
fn listing(directory: &Arc<Directory>, path: Vec<u8>) -> Pieces {
    let title = format!("Index of /{}", escape(&path));
    let parent = if path.is_empty() {
        ""
    } else {
        "<tr><td><a href=\"../\">../</a><td>\n"
    };
    let head = format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{title}</title>\n<style>{STYLE}</style>\n<h1>{title}</h1>\n<table>\n<tr><th>Name<th>Bytes\n{parent}"
    );
    let directory = Arc::downgrade(directory);
    let mut after = None::<DirectoryEntry>;
    let rows = std::iter::from_fn(move || {
        let Some(directory) = directory.upgrade() else {
            return Some(Err(Problem::new(
                Code::Unavailable,
                "too many directories are being listed",
            )));
        };
        let entries = directory.children(&path, after.as_ref().map(DirectoryEntry::name));
        let mut entries: Vec<DirectoryEntry> = entries.take(ROWS_PER_PIECE).collect();
        let rows = entries.iter().fold(String::new(), add_row);
        after = Some(entries.pop()?);
        Some(Ok(rows))
    });
    let pieces = [Ok(head)]
        .into_iter()
        .chain(rows)
        .chain([Ok("</table>\n".to_owned())]);
    stream::iter(pieces.map(|piece| piece.map(Into::into))).boxed()
}

fn add_row(mut rows: String, entry: &DirectoryEntry) -> String {
    let link = encode(entry.name());
    let name = escape(entry.name());
    // Writing to a string cannot fail.
    let _ = match entry.kind {
        EntryKind::File => writeln!(
            rows,
            "<tr><td><a href=\"{link}\">{name}</a><td>{}",
            entry.size
        ),
        EntryKind::Directory => writeln!(rows, "<tr><td><a href=\"{link}/\">{name}/</a><td>"),
        EntryKind::Link => writeln!(rows, "<tr><td>{name}<td>symbolic link"),
    };
    rows
}

/// A name as the text of an HTML element.
fn escape(name: &[u8]) -> String {
    String::from_utf8_lossy(name)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
