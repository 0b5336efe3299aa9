//! The routes for browsers: opening the dashboard, signing in, and downloads without headers.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use axum::Json;
use axum::extract::State;
use axum::http::header::CACHE_CONTROL;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse as _, Response};
use tokio::net::TcpListener;
use tokio::task::AbortHandle;

use super::{Reply, files};
use crate::api::access::bearer;
use crate::api::dashboard::Download;
use crate::api::extract::{Path, Query};
use crate::api::server::Connection;
use crate::api::types::{
    Code, DashboardAddress, DashboardQuery, Link, ListingQuery, Problem, SECRET_HEADER, Session,
};
use crate::api::{Api, ApiAccess, Hosts, serve};

pub(super) async fn open_dashboard(
    State(api): State<Api>,
    Query(query): Query<DashboardQuery>,
    connection: Connection,
) -> Reply<DashboardAddress> {
    if connection.is_tcp() {
        return Err(Problem::new(
            Code::Forbidden,
            "only clients of the Unix socket can open the dashboard",
        )
        .with_hint("run 'kad-node ui' on the node's machine"));
    }
    let page = &api.shared.page;
    let port = query.port.unwrap_or(0);
    let mut listener = page.listener.lock().await;
    let address = match *listener {
        Some((address, _)) if port == 0 || port == address.port() => address,
        _ => {
            let unusable = |error| {
                Problem::invalid(format!("cannot listen on port {port}: {error}"))
                    .with_hint("give another port with --port (0 is any free port)")
            };
            let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
            let (address, task) = socket
                .and_then(|socket| spawn_listener(&api, socket))
                .map_err(unusable)?;
            let previous = listener.replace((address, task));
            if let Some((_, previous)) = previous {
                previous.abort();
            }
            address
        }
    };
    Ok(Json(DashboardAddress {
        url: format!("http://{address}/#code={}", page.codes.issue(())?),
        port: address.port(),
    }))
}

/// Serves the dashboard and the API until the node stops.
fn spawn_listener(api: &Api, socket: TcpListener) -> io::Result<(SocketAddr, AbortHandle)> {
    let address = socket.local_addr()?;
    let node = api.node.clone();
    let router = api.authenticated_router(ApiAccess::sessions_only(Hosts::new(address.ip(), [])));
    let task = tokio::spawn(async move {
        tokio::select! {
            () = serve(socket, router) => {}
            () = node.stopped() => {}
        }
    });
    Ok((address, task.abort_handle()))
}

pub(super) async fn sign_in(State(api): State<Api>, headers: HeaderMap) -> Reply<Session> {
    let page = &api.shared.page;
    bearer(&headers)
        .and_then(|code| page.codes.redeem(code))
        .ok_or_else(|| {
            Problem::new(
                Code::Unauthorized,
                "this address was already used, or has expired",
            )
            .with_hint("run 'kad-node ui' for a new address")
        })?;
    Ok(Json(Session {
        token: page.sessions.issue(())?,
    }))
}

pub(super) async fn create_link(
    State(api): State<Api>,
    connection: Connection,
    mut request: Parts,
) -> Reply<Link> {
    let download = Download {
        uri: request.uri.clone(),
        secret: request.headers.get(SECRET_HEADER).cloned(),
    };
    // A page cannot read the error of a download, so a missing file or a wrong secret must fail
    // here.
    request.method = Method::HEAD;
    files::get(
        State(api.clone()),
        Query(ListingQuery::default()),
        connection,
        request,
    )
    .await?;
    Ok(Json(Link {
        url: format!("/downloads/{}", api.shared.page.downloads.issue(download)?),
    }))
}

pub(super) async fn download(
    State(api): State<Api>,
    Path(ticket): Path<String>,
    connection: Connection,
    mut request: Parts,
) -> Result<Response, Problem> {
    let download = api.shared.page.downloads.redeem(&ticket).ok_or_else(|| {
        Problem::new(
            Code::Forbidden,
            "this link was already used, or has expired",
        )
        .with_hint("start the download again")
    })?;
    request.uri = download.uri;
    if let Some(secret) = download.secret {
        request.headers.insert(SECRET_HEADER, secret);
    }
    let response = files::get(
        State(api),
        Query(ListingQuery::default()),
        connection,
        request,
    )
    .await?;
    Ok(([(CACHE_CONTROL, "no-store")], response).into_response())
}
