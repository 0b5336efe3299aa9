//! A client of the HTTP API.

pub(crate) mod events;
pub(crate) mod file;

use std::fmt::Display;
use std::sync::Once;

use axum::Router;
use axum::body::Body;
use axum::http::header::{AsHeaderName, CONNECTION, HOST, UPGRADE};
use axum::http::{self, HeaderValue, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper::service::Service as _;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use kad_core::Keypair;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, duplex};

use crate::api::types::{AUTHORITY_HEADER, Code, ISOLATED_HEADER, Problem, TUNNEL_PROTOCOL};
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::cli::output::warn;
use crate::unstable::secrets;

/// The largest page that the API returns.
pub(crate) const PAGE_SIZE: u16 = 1000;

/// Limit on a response that is not a file, in bytes. A page of the longest names, fully escaped,
/// takes 37 MB.
const MAX_RESPONSE: usize = 64 << 20;

/// Unread bytes of a tunnel of a temporary node, in each direction: about as many as a Unix socket
/// holds.
const TUNNEL_BUFFER: usize = 256 * 1024;

const ISOLATED: &str = "no other member answers, so pins, names and services may be outdated, and \
    changes spread later";

#[derive(Clone)]
pub(crate) enum Client {
    /// Connects to the socket of this directory for each request.
    Daemon(DataDirectory),
    /// Calls the router of a node in this process.
    Temporary(Router),
}

#[must_use]
pub(crate) struct Request<'a> {
    client: &'a Client,
    url: String,
    head: http::request::Builder,
    body: Body,
}

impl Client {
    pub(crate) const fn is_temporary(&self) -> bool {
        matches!(self, Self::Temporary(_))
    }

    pub(crate) fn get(&self, path: impl Into<String>) -> Request<'_> {
        self.request(Method::GET, path.into())
    }

    pub(crate) fn put(&self, path: impl Into<String>) -> Request<'_> {
        self.request(Method::PUT, path.into())
    }

    pub(crate) fn post(&self, path: impl Into<String>) -> Request<'_> {
        self.request(Method::POST, path.into())
    }

    pub(crate) fn delete(&self, path: impl Into<String>) -> Request<'_> {
        self.request(Method::DELETE, path.into())
    }

    fn request(&self, method: Method, url: String) -> Request<'_> {
        let head = http::Request::builder()
            .method(method)
            .header(HOST, "localhost");
        Request {
            client: self,
            url,
            head,
            body: Body::empty(),
        }
    }

    async fn exchange(&self, request: http::Request<Body>) -> Result<Response, Failure> {
        match self {
            // An upgrade needs a connection.
            Self::Temporary(router) if request.headers().contains_key(UPGRADE) => {
                let (near, far) = duplex(TUNNEL_BUFFER);
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(
                    server
                        .serve_connection(
                            TokioIo::new(far),
                            TowerToHyperService::new(router.clone()),
                        )
                        .with_upgrades(),
                );
                send_over(near, request).await
            }
            Self::Temporary(router) => {
                let Ok(response) = TowerToHyperService::new(router.clone()).call(request).await;
                Ok(response)
            }
            Self::Daemon(data) => send_over(data.connect().await?, request).await,
        }
    }
}

async fn send_over(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: http::Request<Body>,
) -> Result<Response, Failure> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket))
        .await
        .map_err(disconnected)?;
    // The task ends with the response, which also gets its errors.
    tokio::spawn(connection.with_upgrades());
    Ok(sender
        .send_request(request)
        .await
        .map_err(disconnected)?
        .map(Body::new))
}

impl Request<'_> {
    pub(crate) fn query(mut self, query: &impl Serialize) -> Self {
        self.url.push('?');
        self.url += &serde_urlencoded::to_string(query).expect("the queries of the API are flat");
        self
    }

    /// Adds a header if it has a value.
    pub(crate) fn header(mut self, name: impl AsRef<str>, value: Option<impl Display>) -> Self {
        if let Some(value) = value {
            self.head = self.head.header(name.as_ref(), value.to_string());
        }
        self
    }

    /// Adds the key of a network's authority. The header is wiped when it is dropped, and `Debug`
    /// does not print it.
    pub(crate) fn authority(mut self, key: &Keypair) -> Self {
        let text = Bytes::from_owner(secrets::encode(key.secret()));
        let mut value = HeaderValue::from_maybe_shared(text).expect("a key file is ASCII text");
        value.set_sensitive(true);
        self.head = self.head.header(AUTHORITY_HEADER, value);
        self
    }

    /// Asks for a tunnel.
    pub(crate) fn upgrade(self) -> Self {
        self.header(CONNECTION, Some("upgrade"))
            .header(UPGRADE, Some(TUNNEL_PROTOCOL))
    }

    pub(crate) fn body(self, body: impl Into<Body>) -> Self {
        Self {
            body: body.into(),
            ..self
        }
    }

    /// Returns the response, whatever its status.
    pub(crate) async fn response(self) -> Result<Response, Failure> {
        let request = self
            .head
            .uri(self.url)
            .body(self.body)
            .map_err(Failure::usage)?;
        let response = self.client.exchange(request).await?;
        if response.headers().contains_key(ISOLATED_HEADER) {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| warn(ISOLATED));
        }
        Ok(response)
    }

    /// Returns a successful response, or fails with the problem document of the node.
    pub(crate) async fn send(self) -> Result<Response, Failure> {
        let response = self.response().await?;
        if response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS {
            Ok(response)
        } else {
            Err(decode::<Problem>(&read_body(response).await?)?.into())
        }
    }

    pub(crate) async fn json<T: DeserializeOwned>(self) -> Result<T, Failure> {
        decode(&read_body(self.send().await?).await?)
    }
}

/// Any bytes as one segment of a path.
pub(crate) fn segment(bytes: impl AsRef<[u8]>) -> String {
    percent_encode(bytes.as_ref(), NON_ALPHANUMERIC).to_string()
}

pub(crate) async fn read_body(response: Response) -> Result<Bytes, Failure> {
    let body = Limited::new(response.into_body(), MAX_RESPONSE);
    match body.collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(invalid_response(format!(
            "it has more than {} MiB",
            MAX_RESPONSE >> 20
        ))),
        Err(error) => Err(disconnected(error)),
    }
}

/// Parses a header that the response must have.
pub(crate) fn read_header<T>(
    response: &Response,
    name: impl AsHeaderName,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<T, Failure> {
    let value = response
        .headers()
        .get(name)
        .and_then(|value| parse(value.to_str().ok()?));
    value.ok_or_else(|| invalid_response("a header is missing or malformed"))
}

pub(crate) fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(json).map_err(invalid_response)
}

pub(crate) fn invalid_response(error: impl Display) -> Failure {
    Failure::new(
        Code::Internal,
        format!("invalid response from the node: {error}"),
    )
    .with_hint("if the node has another version, use the CLI of that version")
}

pub(crate) fn disconnected(error: impl Display) -> Failure {
    tracing::info!(%error, "the connection to the node has ended");
    Failure::new(Code::NotRunning, "the node has stopped")
        .with_hint("start it, and run the command again")
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn only_a_response_that_breaks_off_means_that_the_node_has_stopped() {
        let piece = Bytes::from(vec![0; 1 << 20]);
        let endless = Body::from_stream(stream::repeat_with(move || io::Result::Ok(piece.clone())));
        let large = read_body(Response::new(endless)).await.unwrap_err();
        assert_eq!(
            large.lines()[0],
            "error: invalid response from the node: it has more than 64 MiB"
        );

        let reset = io::Result::<Bytes>::Err(io::ErrorKind::ConnectionReset.into());
        let broken = read_body(Response::new(Body::from_stream(stream::iter([reset])))).await;
        assert_eq!(broken.unwrap_err().code(), Some(Code::NotRunning));
    }
}
