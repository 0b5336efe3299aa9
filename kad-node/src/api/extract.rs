//! Reads the parts of a request. Each failure is a problem document.

use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{self, FromRequestParts, Request};
use axum::http::HeaderMap;
use axum::http::header::{AsHeaderName, CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use futures::{TryStreamExt as _, future};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kad_core::Key;
use kad_core::routing::ID_BYTES;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::Api;
use super::types::{Code, Problem};
use crate::files::Name;

/// The time for the body of a record or an announcement.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The items of a page by default, and at most.
const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

/// The query parameters.
pub(super) struct Query<T>(pub(super) T);

/// The only parameter of a path.
pub(super) struct Path<T>(pub(super) T);

/// The path parameter of a signed record, in which the name of a member stands for its id:
/// `NAME@MEMBER`.
pub(super) struct RecordPath<T>(pub(super) T);

/// A file or record, by its key or its name.
pub(super) enum Target {
    Key(Key),
    Name(Name),
}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Ok(Self(
            extract::Query::try_from_uri(&parts.uri)
                .map_err(Problem::invalid)?
                .0,
        ))
    }
}

impl<T: FromStr<Err: Display>, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let text = extract::Path::<String>::from_request_parts(parts, state).await;
        parse("path", &text.map_err(Problem::invalid)?).map(Self)
    }
}

impl<T: FromStr<Err: Display>> FromRequestParts<Api> for RecordPath<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Problem> {
        let Path::<String>(mut text) = Path::from_request_parts(parts, api).await?;
        if let Some((name, owner)) = text.split_once('@') {
            text = format!(
                "{name}@{}",
                api.node.members().resolve(&parse("owner", owner)?)?
            );
        }
        parse("path", &text).map(Self)
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() >= 2 * ID_BYTES && !text.contains('@') {
            Key::from_str(text)
                .map(Self::Key)
                .map_err(|error| error.to_string())
        } else {
            Name::from_str(text)
                .map(Self::Name)
                .map_err(|error| error.to_string())
        }
    }
}

/// Parses the part of a request that is called `what`.
pub(super) fn parse<T: FromStr<Err: Display>>(what: &str, text: &str) -> Result<T, Problem> {
    text.parse()
        .map_err(|error| Problem::invalid(format!("invalid {what}: {error}")))
}

/// Checks that an optional number is between 1 and `max`.
pub(super) fn count(
    what: &str,
    number: Option<impl Into<usize>>,
    max: usize,
) -> Result<Option<usize>, Problem> {
    match number.map(Into::into) {
        Some(number) if !(1..=max).contains(&number) => {
            Err(Problem::invalid(format!("{what} must be 1 to {max}")))
        }
        number => Ok(number),
    }
}

/// The size of a page.
pub(super) fn limit(limit: Option<u16>) -> Result<usize, Problem> {
    Ok(count("limit", limit, MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT))
}

/// The text of a header. A value that is not ASCII is empty, and so is never mistaken for a missing
/// header.
pub(super) fn header(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}

/// Refuses a body that would be stored with its form or its compression.
pub(super) async fn check_encoding(request: Request, next: Next) -> Result<Response, Problem> {
    let headers = request.headers();
    let media_type = header(headers, CONTENT_TYPE).unwrap_or_default();
    let is_form = media_type
        .to_ascii_lowercase()
        .starts_with("multipart/form-data");
    let encoding = header(headers, CONTENT_ENCODING).unwrap_or("identity");
    let (what, hint) = if is_form {
        (
            "a form",
            "send the bytes as the whole body, as 'curl -T FILE' does",
        )
    } else if !encoding.eq_ignore_ascii_case("identity") {
        (
            "a Content-Encoding",
            "send the bytes that are to be stored, without that header",
        )
    } else {
        return Ok(next.run(request).await);
    };
    let problem = Problem::new(
        Code::UnsupportedEncoding,
        format!("the node does not decode {what}"),
    );
    Err(problem.with_hint(hint))
}

/// Reads a body of at most `limit` bytes.
pub(super) async fn small_body(body: Body, limit: usize) -> Result<Bytes, Problem> {
    // Copy each piece. It shares a whole read buffer, so keeping the pieces of a body that arrives
    // byte by byte would take a thousand times its size.
    let pieces = Limited::new(body, limit).into_data_stream();
    let collected = pieces.try_fold(Vec::new(), |mut bytes, piece| {
        bytes.extend_from_slice(&piece);
        future::ok(bytes)
    });

    match timeout(BODY_TIMEOUT, collected).await {
        Ok(Ok(bytes)) => Ok(bytes.into()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Problem::new(
            Code::TooLarge,
            format!("the value is larger than {limit} bytes"),
        )),
        Ok(Err(error)) => Err(Problem::invalid(error)),
        Err(_) => Err(Problem::new(
            Code::ClientTooSlow,
            "the body did not arrive in time",
        )),
    }
}
