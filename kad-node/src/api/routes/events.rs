//! Responses with server-sent events.

use std::convert::Infallible;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use futures::stream::{BoxStream, StreamExt as _};
use serde::Serialize;

use crate::NodeError;
use crate::api::Api;
use crate::api::server::Connection;
use crate::api::turns::{MAX_EVENT_STREAMS, event_stream_limit};
use crate::api::types::{Code, Problem};

/// An event with a name and JSON data.
pub(super) fn event(name: &str, data: &impl Serialize) -> Event {
    Event::default()
        .event(name)
        .json_data(data)
        .expect("the types of the API have only text as keys")
}

/// The event with which a watch reports its first successful read after a `problem`.
pub(super) fn recovered() -> Event {
    Event::default().event("recovered").data("{}")
}

/// Sends events, and a comment after 15 s without an event. An error becomes the event `problem`,
/// and the stream continues.
pub(super) fn respond(
    api: &Api,
    connection: Connection,
    events: BoxStream<'static, Result<Event, NodeError>>,
) -> Result<Response, Problem> {
    let permit = api.shared.queues.event_streams.clone().try_acquire_owned();
    let permit = permit.map_err(|_| too_many_streams())?;
    let events = events.map(move |result| {
        let _held = (&permit, &connection);
        Ok::<_, Infallible>(
            result.unwrap_or_else(|error| event("problem", &Problem::without_options(error))),
        )
    });
    Ok(Sse::new(events)
        .keep_alive(KeepAlive::default())
        .into_response())
}

fn too_many_streams() -> Problem {
    let limit = event_stream_limit();
    let hint = if limit < MAX_EVENT_STREAMS {
        "close a watch, or raise the node's limit on open files (ulimit -n) to 2048"
    } else {
        "close a watch, or use a further node"
    };
    Problem::new(
        Code::Unavailable,
        format!("too many event streams are open (limit {limit})"),
    )
    .with_hint(hint)
}
