//! The span of an HTTP request, in which the node's operations for that request run.
//!
//! It names the route, such as `/v1/kv/{*key}`, and neither the path, the query nor a header, as
//! these contain keys, tickets and tokens.

use std::time::Instant;

use axum::extract::{MatchedPath, Request};
use axum::middleware::Next;
use axum::response::Response;
use tracing::{Instrument as _, field};

/// Runs a request in its span, and logs the status and the time until the headers of the response.
pub(super) async fn in_span(request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>();
    let span = tracing::debug_span!(
        "http",
        method = %request.method(),
        route = route.map(|route| field::display(route.as_str())),
    );
    let began = Instant::now();
    let response = next.run(request).instrument(span.clone()).await;
    let _entered = span.enter();
    tracing::debug!(
        status = response.status().as_u16(),
        elapsed = ?began.elapsed(),
        "the request was answered"
    );
    response
}
