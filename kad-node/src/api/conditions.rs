//! Refuses writes whose headers ask for something that their route does not do.
//!
//! A route that ignored `Content-Range` would replace a value with a part of it (RFC 9110, section
//! 14.5), and one that ignored a precondition would lose updates (section 13.1). So the check covers
//! every router, and a route has to be listed here to receive a precondition.

use axum::extract::{MatchedPath, Request};
use axum::http::Method;
use axum::http::header::CONTENT_RANGE;
use axum::middleware::Next;
use axum::response::Response;

use super::types::Problem;

const PRECONDITIONS: [&str; 2] = ["If-Match", "If-None-Match"];

/// The writes whose handlers evaluate the [`PRECONDITIONS`].
const CONDITIONAL_WRITES: [(Method, &str); 2] = [
    (Method::PUT, "/v1/records/{record}"),
    (Method::DELETE, "/v1/records/{record}"),
];

pub(super) async fn check(
    route: MatchedPath,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    if !request.method().is_safe() {
        check_write(route.as_str(), &request)?;
    }
    Ok(next.run(request).await)
}

fn check_write(route: &str, request: &Request) -> Result<(), Problem> {
    let headers = request.headers();
    if headers.contains_key(CONTENT_RANGE) {
        let problem = Problem::invalid("a write takes no Content-Range, as it cannot be resumed");
        return Err(problem.with_hint("send the whole body, without that header"));
    }

    if CONDITIONAL_WRITES.contains(&(request.method().clone(), route)) {
        return Ok(());
    }
    match PRECONDITIONS
        .into_iter()
        .find(|&name| headers.contains_key(name))
    {
        Some(name) => Err(Problem::invalid(format!("this route takes no {name}"))
            .with_hint("use a signed record at /v1/records/NAME for a compare-and-swap")),
        None => Ok(()),
    }
}
