//! `POST /dht`: the gateway for web pages, which acts as one holder that has every record.
//!
//! A request and its response are frames of the DHT's own protocol. Clients sign and verify for
//! themselves, so the gateway holds no secret of a client. `docs/reference/gateway.md` is the
//! specification.
//!
//! | file | content |
//! |---|---|
//! | this file | HTTP: origins, the token, and the address of a client |
//! | `holder.rs` | the answer to each frame, and to `POST /dht/keep/{key}` |
//! | `lists.rs` | reads that take several pages |
//! | `watches.rs` | the watches that all clients share |
//! | `limits.rs`, `budget.rs` | each subnet's quota of requests, and of written bytes |

mod budget;
mod holder;
mod limits;
mod lists;
#[cfg(test)]
mod tests;
mod watches;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_MAX_AGE, ORIGIN,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use axum::{Json, Router};
use bytes::Bytes;
use kad_core::limits::Source;
use kad_core::record::Slot;
use kad_core::{Key, Kind, RecordTypeId, Subkey};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub(super) use self::holder::Holder;
use self::limits::Permit;
use super::Api;
use super::access::bearer;
use super::extract::{Path, Query, header};
use super::server::Connection;
use super::types::{Code, Problem};
use crate::unstable::{TaskGuard, gateway};
use crate::{Node, UnixTime};

/// The time in which a client has to read a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The web pages that may use the DHT through a gateway, and what they may write.
///
/// Limits apply to the subnet of each client. Only [`serve`](super::serve) on a TCP port knows the
/// addresses of clients; otherwise each request counts as coming from 127.0.0.1.
///
/// ```
/// use kad_node::api::{ApiOptions, DhtGateway};
///
/// let gateway = DhtGateway::new(["https://app.example"]).write_budget(500_000_000);
/// let options = ApiOptions::default().dht_gateway(gateway);
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct DhtGateway {
    origins: Vec<String>,
    pub(super) write_budget: u64,
    keep_limit: u32,
    proxy: Option<IpAddr>,
    /// Hashes are compared in constant time.
    token: Option<blake3::Hash>,
}

impl DhtGateway {
    /// Lets the pages of these origins read. `*` stands for all origins, and for clients without an
    /// origin. Programs other than browsers can claim any origin.
    pub fn new(origins: impl IntoIterator<Item: Into<String>>) -> Self {
        Self {
            origins: origins.into_iter().map(Into::into).collect(),
            write_budget: 0,
            keep_limit: 0,
            proxy: None,
            token: None,
        }
    }

    /// Allows writes up to this many bytes of unexpired records, of which one subnet gets 38 % at
    /// most. Default 0: the gateway is read-only.
    pub const fn write_budget(mut self, bytes: u64) -> Self {
        self.write_budget = bytes;
        self
    }

    /// Lets pages ask this node to [keep](crate::operations::SignedRecords::keep) signed and typed records
    /// alive, up to this many for all pages, of which one subnet gets 38 % at most. Default 0: pages cannot ask.
    pub const fn keep_limit(mut self, records: u32) -> Self {
        self.keep_limit = records;
        self
    }

    /// Trusts the last entry of `X-Forwarded-For` in requests from this reverse proxy.
    pub fn proxy(mut self, proxy: impl Into<Option<IpAddr>>) -> Self {
        self.proxy = proxy.into().map(|ip| ip.to_canonical());
        self
    }

    /// Demands `Authorization: Bearer TOKEN`. The token should have at least 128 random bits. A
    /// node of a closed network refuses all requests unless its gateway has a token.
    pub fn token(mut self, token: &str) -> Self {
        self.token = Some(blake3::hash(token.as_bytes()));
        self
    }

    fn check_origin(&self, headers: &HeaderMap) -> Result<(), Problem> {
        let origin = header(headers, ORIGIN);
        let matches = |allowed: &String| {
            allowed == "*" || origin.is_some_and(|origin| origin.eq_ignore_ascii_case(allowed))
        };
        if self.origins.iter().any(matches) {
            return Ok(());
        }

        let (detail, hint) = match origin {
            Some(origin) => (
                format!("the gateway does not allow the origin {origin:.200}"),
                "start the gateway with --gateway-dht ORIGIN",
            ),
            None => (
                "the request has no Origin header".to_owned(),
                "send an allowed origin; in Node.js, set the option 'origin'",
            ),
        };
        Err(Problem::new(Code::Forbidden, detail).with_hint(hint))
    }

    fn check_token(&self, headers: &HeaderMap, node: &Node) -> Result<(), Problem> {
        let sent = bearer(headers).map(|token| blake3::hash(token.as_bytes()));
        let is_admitted = match self.token {
            Some(token) => sent == Some(token),
            None => !gateway::is_network_closed(node),
        };
        if !is_admitted {
            return Err(
                Problem::new(Code::Unauthorized, "the token is missing or wrong")
                    .with_hint("'kad-node admin token --gateway' prints the token"),
            );
        }
        Ok(())
    }

    /// The address of the client. Behind a proxy, its port is unknown, and 0.
    fn client(&self, connection: &Connection, headers: &HeaderMap) -> Result<SocketAddr, Problem> {
        let peer = connection
            .peer
            .unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into());
        let is_proxy = self.proxy == Some(peer.ip().to_canonical());
        let forwarded = headers.get_all("x-forwarded-for").iter().next_back();
        let Some(forwarded) = forwarded.filter(|_| is_proxy) else {
            return Ok(peer);
        };

        // The proxy appends the address that it sees. The client may have made up the other entries.
        let entries = forwarded.to_str().unwrap_or_default();
        let last = entries.rsplit(',').next().unwrap_or_default();
        match last.trim().parse() {
            Ok(ip) => Ok(SocketAddr::new(ip, 0)),
            Err(_) => Err(Problem::invalid(
                "X-Forwarded-For does not end with an IP address",
            )),
        }
    }
}

#[derive(Deserialize)]
struct Parameters {
    /// The id of the client's network, which QUIC would check by ALPN.
    network: Option<String>,
    /// Whether the client understands markers, whose own dates have passed.
    #[serde(default)]
    markers: bool,
}

/// The parameters of `POST /dht/keep/{key}` that select a typed record in place of a signed record.
#[derive(Deserialize)]
struct TypedParameters {
    #[serde(rename = "type")]
    record_type: Option<u8>,
    subkey: Option<String>,
}

impl TypedParameters {
    fn slot(&self, key: Key) -> Result<Slot, Problem> {
        let Some(number) = self.record_type else {
            if self.subkey.is_some() {
                return Err(Problem::invalid("'subkey' needs the parameter 'type'"));
            }
            return Ok(Slot::new(key, Kind::Signed));
        };

        let id = RecordTypeId::from_u8(number)
            .ok_or_else(|| Problem::invalid("'type' must be from 16 to 239"))?;
        let subkey = match &self.subkey {
            Some(digits) => digits
                .parse()
                .map_err(|_| Problem::invalid("'subkey' must have 64 hexadecimal digits"))?,
            None => Subkey::NONE,
        };
        let kind = Kind::Application(id);
        Ok(Slot { key, kind, subkey })
    }
}

/// The response to `POST /dht/keep/{key}`.
#[derive(Serialize)]
struct KeptForPage {
    key: String,
    /// In decimal digits, as a number in JavaScript has only 53 bits.
    version: String,
    /// Seconds since 1970; `None` for a permanent record.
    until: Option<u64>,
}

/// The bytes of a response. They keep the request's permit until the socket has taken them, so
/// unread responses count towards the limits of their subnet.
struct UnsentFrame {
    frame: Bytes,
    _permit: Permit,
    _timeout: TaskGuard,
}

impl AsRef<[u8]> for UnsentFrame {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

pub(super) fn routes() -> Router<Api> {
    let for_pages = |methods: MethodRouter<Api>| {
        methods
            .options(preflight)
            .route_layer(map_response(add_headers))
    };
    Router::new()
        .route("/dht", for_pages(post(respond)))
        .route("/dht/keep/{key}", for_pages(post(keep)))
}

/// Checks that a client may use the gateway. Returns the gateway's settings and the client's address.
fn admit<'a>(
    api: &'a Api,
    parameters: &Parameters,
    connection: &Connection,
    headers: &HeaderMap,
) -> Result<(&'a DhtGateway, SocketAddr), Problem> {
    let Some(access) = &api.shared.options.dht_gateway else {
        return Err(
            Problem::new(Code::UnknownRoute, "this gateway does not serve the DHT")
                .with_hint("start the gateway with --gateway-dht ORIGIN"),
        );
    };
    access.check_origin(headers)?;
    access.check_token(headers, &api.node)?;

    let client = access.client(connection, headers)?;
    if gateway::is_banned(&api.node, client) {
        return Err(Problem::new(Code::Forbidden, "this address is banned"));
    }

    let network = api.node.diagnostics().network().to_string();
    let sent = parameters.network.as_ref();
    if sent.is_some_and(|sent| *sent != network) {
        let detail = format!("the gateway belongs to another network, with the id {network}");
        return Err(Problem::invalid(detail)
            .with_hint("give the client the name and the parameters of the gateway's network"));
    }
    Ok((access, client))
}

async fn respond(
    State(api): State<Api>,
    Query(parameters): Query<Parameters>,
    connection: Connection,
    headers: HeaderMap,
    body: Body,
) -> Result<Bytes, Problem> {
    let (_, client) = admit(&api, &parameters, &connection, &headers)?;
    let holder = &api.shared.holder;
    let (frame, permit) = holder.answer(client, body, parameters.markers).await?;
    let timeout = TaskGuard::spawn(async move {
        sleep(RESPONSE_TIMEOUT).await;
        connection.close();
    });
    Ok(Bytes::from_owner(UnsentFrame {
        frame,
        _permit: permit,
        _timeout: timeout,
    }))
}

async fn keep(
    State(api): State<Api>,
    Path(key): Path<Key>,
    Query(parameters): Query<Parameters>,
    Query(typed): Query<TypedParameters>,
    connection: Connection,
    headers: HeaderMap,
) -> Result<Json<KeptForPage>, Problem> {
    let (access, client) = admit(&api, &parameters, &connection, &headers)?;
    let holder = &api.shared.holder;
    let slot = typed.slot(key)?;
    let kept = holder.keep(client, slot, access.keep_limit).await?;
    Ok(Json(KeptForPage {
        key: key.to_string(),
        version: kept.entry.version.to_string(),
        until: (kept.until != UnixTime::NEVER).then(|| kept.until.as_secs()),
    }))
}

/// Keeps one subnet from taking the connections of `/dht` with downloads that wait for their turn.
pub(super) async fn limit_downloads(
    State(api): State<Api>,
    connection: Connection,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let Some(access) = &api.shared.options.dht_gateway else {
        return Ok(next.run(request).await);
    };

    let client = access.client(&connection, request.headers())?;
    let _permit = api
        .shared
        .holder
        .downloads
        .acquire(Source::of_client(client.ip()))?;
    Ok(next.run(request).await)
}

/// Answers the request that a browser sends before it sends a token.
async fn preflight() -> impl IntoResponse {
    let headers = [
        (ACCESS_CONTROL_ALLOW_HEADERS, "authorization, content-type"),
        (ACCESS_CONTROL_MAX_AGE, "7200"),
    ];
    (StatusCode::NO_CONTENT, headers)
}

/// Lets any page read its response. The origin is checked on the server, so a refused page learns
/// only why it was refused.
async fn add_headers(response: Response) -> impl IntoResponse {
    let headers = [
        (ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, response)
}
