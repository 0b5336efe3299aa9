//! Turns an HTTP connection into a tunnel (RFC 9110, section 7.8), and `/v1/tunnels`.
//!
//! After the upgrade, the connection carries nothing but the bytes of the tunnel. A Unix socket
//! cannot be reset, so a client that has to tell a failure from a regular end follows the state of
//! the tunnel in a second request.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::Duration;

use axum::extract::{FromRequestParts, State};
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, UPGRADE};
use axum::http::request::Parts;
use axum::response::sse::{KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use futures::stream;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::events::event;
use super::millis;
use crate::api::Api;
use crate::api::extract::{Path, header};
use crate::api::server::Connection;
use crate::api::types::{
    self, Code, PEER_HEADER, Problem, TUNNEL_HEADER, TUNNEL_PROTOCOL, TunnelPath,
};
use crate::net::{PathKind, PathReport};
use crate::services::{DEFAULT_HALF_CLOSE_TIMEOUT, PipeListener, Tunnel};

type Client = TokioIo<Upgraded>;

/// A request for a tunnel, within the limit.
pub(super) struct Upgrade(OnUpgrade, OwnedSemaphorePermit);

impl FromRequestParts<Api> for Upgrade {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Problem> {
        let is_wanted = header(&parts.headers, UPGRADE)
            .is_some_and(|name| name.eq_ignore_ascii_case(TUNNEL_PROTOCOL));
        let upgrade = parts
            .extensions
            .remove()
            .filter(|_| is_wanted)
            .ok_or_else(|| {
                Problem::invalid("a tunnel needs an upgrade of HTTP/1.1").with_hint(format!(
                    "send 'Connection: Upgrade' and 'Upgrade: {TUNNEL_PROTOCOL}'"
                ))
            })?;
        Ok(Self(
            upgrade,
            api.shared
                .tunnels
                .open
                .clone()
                .try_acquire_owned()
                .map_err(too_many)?,
        ))
    }
}

fn too_many<E>(_: E) -> Problem {
    Problem::new(
        Code::Unavailable,
        "too many tunnels are open through the API",
    )
    .with_hint("use 'kad-node service forward', which has only the limit of the service")
}

impl Upgrade {
    pub(super) fn connected(
        self,
        api: Api,
        tunnel: Tunnel,
        half_close: Option<Duration>,
    ) -> Response {
        let peer = [(PEER_HEADER, tunnel.peer().to_string())];
        (
            peer,
            self.accept(api, half_close, |client| async { Ok((client, tunnel)) }),
        )
            .into_response()
    }

    /// The client must not write before a peer has connected.
    pub(super) fn listening(self, api: Api, listener: PipeListener) -> Response {
        self.accept(api, Some(DEFAULT_HALF_CLOSE_TIMEOUT), |mut client| async move {
            tokio::select! {
                tunnel = listener.accept() => Ok((client, tunnel.map_err(io::Error::other)?)),
                _ = client.read_u8() => Err(io::Error::other("the client has closed or written before a peer connected")),
            }
        })
    }

    fn accept<F>(
        self,
        api: Api,
        half_close: Option<Duration>,
        open: impl FnOnce(Client) -> F + Send + 'static,
    ) -> Response
    where
        F: Future<Output = io::Result<(Client, Tunnel)>> + Send,
    {
        let Self(upgrade, permit) = self;
        let (number, state) = api.shared.tunnels.insert();
        tokio::spawn(async move {
            let carrying = async {
                let client = TokioIo::new(upgrade.await.map_err(io::Error::other)?);
                let (client, tunnel) = open(client).await?;
                state.send_modify(|state| {
                    state.peer = Some(tunnel.peer().to_string());
                    state.member = api
                        .node
                        .members()
                        .name_of(tunnel.peer())
                        .map(|name| name.to_string());
                    state.found_ms = tunnel.lookup_time().map(millis);
                });
                tokio::select! {
                    biased;
                    never = api.report_paths(tunnel.path(), &state) => match never {},
                    spliced = tunnel.splice(client, half_close) => spliced,
                }
            };
            let error = carrying.await.err().map(|error| error.to_string());
            state.send_modify(|state| (state.ended, state.error) = (true, error));
            drop(permit);
        });
        let headers = [(CONNECTION, "upgrade"), (UPGRADE, TUNNEL_PROTOCOL)];
        (
            StatusCode::SWITCHING_PROTOCOLS,
            headers,
            [(TUNNEL_HEADER, number)],
        )
            .into_response()
    }
}

/// Sends the state of a tunnel now and after each change, until it has ended.
pub(super) async fn follow(
    State(api): State<Api>,
    Path(number): Path<u64>,
    connection: Connection,
) -> Result<Response, Problem> {
    let tunnels = &api.shared.tunnels;
    let mut state = tunnels
        .get(number)
        .ok_or_else(|| Problem::new(Code::NotFound, "no tunnel has this number"))?;
    let permit = tunnels
        .followed
        .clone()
        .try_acquire_owned()
        .map_err(too_many)?;
    state.mark_changed();
    let events = stream::unfold((state, (permit, connection)), |(mut state, held)| async {
        state.changed().await.ok()?;
        let event = event("tunnel", &*state.borrow_and_update());
        Some((Ok::<_, Infallible>(event), (state, held)))
    });
    Ok(Sse::new(events)
        .keep_alive(KeepAlive::default())
        .into_response())
}

impl Api {
    async fn report_paths(
        &self,
        paths: Option<watch::Receiver<PathReport>>,
        state: &watch::Sender<types::Tunnel>,
    ) -> Infallible {
        if let Some(mut paths) = paths {
            paths.mark_changed();
            while paths.changed().await.is_ok() {
                let path = self.tunnel_path(&paths.borrow_and_update());
                state.send_modify(|state| state.path = Some(path));
            }
        }
        pending().await
    }

    fn tunnel_path(&self, path: &PathReport) -> TunnelPath {
        let kind = path.kind.map(|kind| match kind {
            PathKind::Lan => "lan",
            PathKind::DirectV6 => "direct_v6",
            PathKind::DirectV4 => "direct_v4",
            PathKind::Mapped => "mapped",
            PathKind::Punched => "punched",
            PathKind::Relayed => "relayed",
            _ => "other",
        });
        TunnelPath {
            kind: kind.map(str::to_owned),
            description: path.kind.map(|kind| kind.to_string()),
            remote: path.remote.map(|remote| remote.to_string()),
            relay: path
                .relay
                .map(|relay| self.node.members().name_or_id(relay).to_string()),
            rtt_ms: path.rtt.map(millis),
            reason: path.reason.to_string(),
        }
    }
}
