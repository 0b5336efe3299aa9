//! The dashboard: its embedded files, and the permissions of browsers.
//!
//! A URL stays in the history of a browser, so it carries only tickets that work once. The
//! dashboard trades the code in its address for the token of a session, and that token for a link
//! to each download.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderValue, Uri};
use axum::routing::get;
use tokio::sync::Mutex;
use tokio::task::AbortHandle;

use super::Api;
use super::tickets::Tickets;

/// Long enough to start `ssh -L` and to copy the address.
const CODE_LIFETIME: Duration = Duration::from_secs(600);

/// Limits the use of a forgotten tab.
const SESSION_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// A browser follows a download link immediately.
const LINK_LIFETIME: Duration = Duration::from_secs(60);

/// Peers choose many texts of the dashboard, so the browser must refuse to turn any text into
/// markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const SCRIPT: &str = "text/javascript";

/// The path, the media type and the content of each file.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html", include_str!("../../web/index.html")),
    (
        "/style.css",
        "text/css",
        include_str!("../../web/style.css"),
    ),
    (
        "/icon.svg",
        "image/svg+xml",
        include_str!("../../web/icon.svg"),
    ),
    ("/api.js", SCRIPT, include_str!("../../web/api.js")),
    ("/dom.js", SCRIPT, include_str!("../../web/dom.js")),
    ("/files.js", SCRIPT, include_str!("../../web/files.js")),
    ("/format.js", SCRIPT, include_str!("../../web/format.js")),
    ("/lookup.js", SCRIPT, include_str!("../../web/lookup.js")),
    ("/main.js", SCRIPT, include_str!("../../web/main.js")),
    ("/members.js", SCRIPT, include_str!("../../web/members.js")),
    ("/open.js", SCRIPT, include_str!("../../web/open.js")),
    (
        "/overview.js",
        SCRIPT,
        include_str!("../../web/overview.js"),
    ),
    ("/pairs.js", SCRIPT, include_str!("../../web/pairs.js")),
    ("/routing.js", SCRIPT, include_str!("../../web/routing.js")),
    ("/state.js", SCRIPT, include_str!("../../web/state.js")),
    ("/uploads.js", SCRIPT, include_str!("../../web/uploads.js")),
];

/// What the node has granted to browsers.
pub(super) struct Dashboard {
    /// The listener of `POST /v1/dashboard`, with its task.
    pub(super) listener: Mutex<Option<(SocketAddr, AbortHandle)>>,
    pub(super) codes: Tickets<()>,
    pub(super) sessions: Tickets<()>,
    pub(super) downloads: Tickets<Download>,
}

/// The request that a download link stands for.
pub(super) struct Download {
    pub(super) uri: Uri,
    pub(super) secret: Option<HeaderValue>,
}

impl Default for Dashboard {
    fn default() -> Self {
        Self {
            listener: Mutex::default(),
            codes: Tickets::new(CODE_LIFETIME),
            sessions: Tickets::new(SESSION_LIFETIME),
            downloads: Tickets::new(LINK_LIFETIME),
        }
    }
}

/// The files are equal on all nodes, so they need no token.
pub(super) fn files() -> Router<Api> {
    FILES
        .iter()
        .fold(Router::new(), |router, &(path, media_type, content)| {
            let headers = [
                (CONTENT_TYPE, media_type),
                (CONTENT_SECURITY_POLICY, POLICY),
                (X_CONTENT_TYPE_OPTIONS, "nosniff"),
                (REFERRER_POLICY, "same-origin"),
                (CACHE_CONTROL, "no-cache"),
            ];
            router.route(path, get((headers, content)))
        })
}
