//! Admits requests over TCP, which other local users and the pages in a browser can send too.
//!
//! There are no cookies, which browsers share between the ports of a host, and the API sends no
//! CORS headers.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::middleware::Next;
use axum::response::Response;

use super::Api;
use super::extract::header;
use super::tickets::Tickets;
use super::types::{Code, Problem};

/// The values of the `Host` header that a listener accepts. A page whose own DNS name resolves to
/// this machine would otherwise share an origin with the listener (DNS rebinding).
#[derive(Debug, Clone)]
pub struct Hosts {
    is_loopback: bool,
    names: Arc<[String]>,
}

/// The tokens and hosts of [`Api::authenticated_router`](super::Api::authenticated_router).
#[derive(Clone)]
pub struct ApiAccess {
    pub(super) hosts: Hosts,
    /// Hashes are compared in constant time.
    token: Option<blake3::Hash>,
    read_token: Option<blake3::Hash>,
}

impl Hosts {
    /// Accepts `localhost`, loopback addresses and these DNS names. A listener at another address
    /// than loopback accepts all IP addresses too.
    #[must_use]
    pub fn new(listening: IpAddr, names: impl IntoIterator<Item = String>) -> Self {
        Self {
            is_loopback: listening.is_loopback(),
            names: names.into_iter().chain(["localhost".to_owned()]).collect(),
        }
    }

    fn check(&self, headers: &HeaderMap) -> Result<(), Problem> {
        let authority = header(headers, HOST).and_then(|host| host.parse::<Authority>().ok());
        let host = authority.as_ref().map_or("", Authority::host);
        let is_accepted = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => address.is_loopback() || !self.is_loopback,
            Err(_) => self
                .names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host)),
        };
        if !is_accepted {
            return Err(
                Problem::new(Code::Forbidden, "the Host header does not name this node")
                    .with_hint("use its IP address, or start it with --http-host NAME"),
            );
        }
        Ok(())
    }
}

impl ApiAccess {
    /// Admits requests with `Authorization: Bearer TOKEN`. The token should have at least 128
    /// random bits.
    #[must_use]
    pub fn new(hosts: Hosts, token: &str) -> Self {
        Self {
            hosts,
            token: Some(blake3::hash(token.as_bytes())),
            read_token: None,
        }
    }

    /// Adds a token that allows only GET, HEAD, batch reads and download links.
    #[must_use]
    pub fn read_token(self, token: &str) -> Self {
        Self {
            read_token: Some(blake3::hash(token.as_bytes())),
            ..self
        }
    }

    /// Admits only the sessions of the dashboard.
    pub(super) const fn sessions_only(hosts: Hosts) -> Self {
        Self {
            hosts,
            token: None,
            read_token: None,
        }
    }

    fn check(&self, request: &Request, sessions: &Tickets<()>) -> Result<(), Problem> {
        let path = request.uri().path();
        let is_reading = request.method().is_safe()
            || path == "/v1/batch/kv/get"
            || path.starts_with("/v1/links/");
        match bearer(request.headers()).map(|token| (token, Some(blake3::hash(token.as_bytes())))) {
            Some((token, hash)) if hash == self.token || sessions.contains(token) => Ok(()),
            Some((_, hash)) if hash == self.read_token => {
                if is_reading {
                    Ok(())
                } else {
                    Err(Problem::new(
                        Code::Forbidden,
                        "this token allows only reading",
                    ))
                }
            }
            _ => Err(
                Problem::new(Code::Unauthorized, "the token is missing or wrong").with_hint(
                    "send 'Authorization: Bearer TOKEN'; 'kad-node admin token' prints the token",
                ),
            ),
        }
    }
}

/// The token in the `Authorization` header.
pub(super) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = header(headers, AUTHORIZATION)?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

pub(super) async fn check_token(
    State((api, access)): State<(Api, Arc<ApiAccess>)>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    access.check(&request, &api.shared.page.sessions)?;
    Ok(next.run(request).await)
}

pub(super) async fn check_host_and_origin(
    State(hosts): State<Hosts>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    hosts.check(request.headers())?;
    if let Some(origin) = header(request.headers(), ORIGIN)
        && origin.split_once("://").map(|(_, authority)| authority)
            != header(request.headers(), HOST)
    {
        return Err(Problem::new(
            Code::Forbidden,
            "pages of other origins cannot use the API",
        ));
    }
    Ok(next.run(request).await)
}

pub(super) async fn check_host(
    State(hosts): State<Hosts>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    hosts.check(request.headers())?;
    Ok(next.run(request).await)
}
