//! Accepts HTTP connections. Unlike `axum::serve`, it limits their number and closes silent
//! connections.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::middleware::from_fn;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use kad_core::ErrorChain;
use kad_core::limits::{Source, eviction_victim};
use nix::sys::resource::{Resource, getrlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;

use super::spans;

/// Connections of one listener. A further connection replaces an idle connection, or waits.
const MAX_CONNECTIONS: usize = 2048;

/// The time for the headers of a request, and between two requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(8);

/// The buffer of a connection in bytes, which also limits the headers.
const MAX_BUFFER: usize = 64 * 1024;

/// How long the rest of a refused upload is discarded. Closing immediately could reset the
/// connection before the client has read the error (RFC 9112, section 9.6).
const LINGER: Duration = Duration::from_secs(2);

/// The pause while no further connection fits.
const FULL_DELAY: Duration = Duration::from_millis(10);

/// A younger connection is not idle, as its first request may not have been read yet.
const MIN_IDLE_AGE: Duration = Duration::from_millis(250);

/// The least time between two warnings about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The connections of one listener. Two full listeners leave a quarter of the process's file
/// descriptors to the store and the transport.
pub(super) fn connection_limit() -> usize {
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE)
        .ok()
        .and_then(|(soft, _)| usize::try_from(soft).ok());
    (descriptors.unwrap_or(usize::MAX) / 8 * 3).clamp(1, MAX_CONNECTIONS)
}

/// A socket for [`serve`].
#[derive(Debug)]
pub enum ApiListener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
}

type Stream = Either<TcpStream, UnixStream>;

/// The connection of a request. While a handler or a transfer has a clone, the connection is not
/// idle. A request in memory gets a connection without a socket.
#[derive(Clone, Default)]
pub(super) struct Connection {
    closing: Arc<Notify>,
    /// The other end of a TCP connection.
    pub(super) peer: Option<SocketAddr>,
}

impl Connection {
    /// The clones that an idle connection has: in the list of its listener, and in its task.
    const IDLE_CLONES: usize = 2;

    pub(super) fn close(&self) {
        self.closing.notify_one();
    }

    pub(super) const fn is_tcp(&self) -> bool {
        self.peer.is_some()
    }

    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.closing) <= Self::IDLE_CLONES
    }
}

impl<S: Sync> FromRequestParts<S> for Connection {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get().cloned().unwrap_or_default())
    }
}

/// An open connection of a listener.
struct OpenConnection {
    connection: Connection,
    source: Source,
    task: AbortHandle,
    accepted: Instant,
}

/// Serves HTTP/1.1 until the future is dropped, which closes all connections except tunnels.
///
/// A client must send its headers within 8 s. A listener accepts up to 2,048 connections, or 3/8 of
/// the process's open file limit if that is lower. At the limit, the subnet with the most idle
/// connections loses the older half of them.
///
/// A public subnet (IPv4 /24, IPv6 /48) gets a quarter of the limit, and its further connections
/// are closed immediately, with one warning per minute. So a reverse proxy should connect from a
/// loopback or private address.
pub async fn serve(listener: impl Into<ApiListener>, router: Router) {
    let listener = listener.into();
    let router = router.layer(from_fn(spans::in_span));
    let mut tasks = JoinSet::new();
    let limit = connection_limit();
    let mut open: Vec<OpenConnection> = Vec::new();
    let mut next_warning = Instant::now();

    loop {
        let accepted = if open.len() < limit {
            Some(listener.accept().await)
        } else {
            None
        };

        while let Some(ended) = tasks.try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                tracing::error!(%error, "the task of an HTTP connection has panicked");
            }
        }
        open.retain(|open| !open.task.is_finished());

        match accepted {
            Some(Ok((stream, peer))) => {
                let source = peer.map_or(Source::UNKNOWN, |peer| Source::of_client(peer.ip()));
                if has_reached_quota(&open, source, limit) {
                    if Instant::now() >= next_warning {
                        next_warning = Instant::now() + WARNING_INTERVAL;
                        tracing::warn!(?peer, "a subnet exceeds its quota of HTTP connections");
                    }
                    continue;
                }

                let connection = Connection {
                    closing: Arc::default(),
                    peer,
                };
                open.push(OpenConnection {
                    connection: connection.clone(),
                    source,
                    task: tasks.spawn(serve_connection(stream, connection, router.clone())),
                    accepted: Instant::now(),
                });
                continue;
            }
            Some(Err(error)) => tracing::debug!(%error, "an HTTP connection could not be accepted"),
            None if open.len() < limit => continue,
            None => tracing::debug!("a listener has its {limit} HTTP connections"),
        }

        // The limit is reached, or `accept` has failed. Make room by closing idle connections, or
        // wait if there are none.
        let closed = close_idle_connections(&open);
        for _ in 0..closed {
            tasks.join_next().await;
        }
        if closed == 0 {
            sleep(FULL_DELAY).await;
        }
    }
}

/// Whether a public subnet has a quarter of the listener's connections. Other addresses have no
/// quota, because a reverse proxy or an application server carries the requests of many clients.
fn has_reached_quota(open: &[OpenConnection], source: Source, limit: usize) -> bool {
    let of_source = open.iter().filter(|open| open.source == source);
    source.to_subnet().is_some() && of_source.count() >= limit.div_ceil(4)
}

/// Closes the older half of the idle connections of the subnet that has the most, and returns their
/// number. Closing one at a time would be slower than a flood that opens them again.
fn close_idle_connections(open: &[OpenConnection]) -> usize {
    let idle = Vec::from_iter(open.iter().filter(|open| open.connection.is_idle()));
    let ranked = idle
        .iter()
        .map(|open| (open.source, open.source, Reverse(open.accepted)));
    let Some(victim) = eviction_victim(ranked) else {
        return 0;
    };

    // `open` is in the order of acceptance.
    let mut closing = idle;
    closing.retain(|open| open.source == victim);
    closing.truncate(closing.len().div_ceil(2));
    closing.retain(|open| open.accepted.elapsed() >= MIN_IDLE_AGE);

    for open in &closing {
        open.task.abort();
    }
    closing.len()
}

async fn serve_connection(stream: Stream, connection: Connection, router: Router) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        let in_use = connection.clone();
        let response = router.call(request);
        async move {
            let _in_use = in_use;
            response.await
        }
    });
    let mut serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_BUFFER)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let served = tokio::select! {
        served = &mut serving => served,
        () = connection.closing.notified() => return,
    };
    match served {
        Ok(()) => {
            // After an upgrade, a tunnel has the socket.
            let Some(mut stream) = serving.into_parts().map(|parts| parts.io.into_inner()) else {
                return;
            };
            // The client may have closed its end already.
            let _ = stream.shutdown().await;
            let _ = timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
        }
        Err(error) => tracing::debug!(error = %ErrorChain(&error), "an HTTP connection has failed"),
    }
}

impl ApiListener {
    async fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                // This fails only for a connection that has ended.
                let _ = stream.set_nodelay(true);
                Ok((Either::Left(stream), Some(peer)))
            }
            Self::Unix(listener) => Ok((Either::Right(listener.accept().await?.0), None)),
        }
    }
}

impl From<TcpListener> for ApiListener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl From<UnixListener> for ApiListener {
    fn from(listener: UnixListener) -> Self {
        Self::Unix(listener)
    }
}
