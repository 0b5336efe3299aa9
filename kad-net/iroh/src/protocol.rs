//! Accepts the connections of peers from the application's router.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures::future::{maybe_done, select};
use iroh::endpoint::{Accepting, Connection, RecvStream, SendStream};
use iroh::protocol::{AcceptError, ProtocolHandler};
use kad_net::adapter::{Acceptor, Channel};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::address::node_id;
use crate::dialer::EndpointDialer;
use crate::opening::{self, Purpose};
use crate::paths::{self, Handshakes};

/// The time in which a peer has to open its channel, and the longest life of a dial-back.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The handler of the DHT for a [`Router`](iroh::protocol::Router). It closes each connection once the
/// node has stopped.
#[derive(Debug, Clone)]
#[must_use = "peers cannot connect to the node until the protocol is added to the router"]
pub struct Protocol {
    acceptor: Acceptor,
    dialer: EndpointDialer,
    handshakes: Handshakes,
}

impl Protocol {
    pub(crate) fn new(acceptor: Acceptor, dialer: EndpointDialer) -> Self {
        Self {
            acceptor,
            dialer,
            handshakes: Handshakes::default(),
        }
    }

    /// The ALPN of the node's network.
    #[must_use]
    pub fn alpn(&self) -> Vec<u8> {
        self.dialer.alpn.clone().into_bytes()
    }

    /// Gives a channel to the node. Returns once its socket is known, or the channel is closed.
    async fn serve(
        &self,
        connection: Connection,
        handshake_socket: Option<SocketAddr>,
        writer: SendStream,
        reader: RecvStream,
    ) {
        let (proven, socket) = watch::channel(handshake_socket);
        let proving = async {
            if handshake_socket.is_none() {
                proven.send_replace(self.dial_back_when_direct(&connection).await);
            }
        };
        let mut proving = pin!(maybe_done(proving));

        // One period for hole punching, and one for the dial-back.
        if self.acceptor.needs_direct_paths() {
            let patience = paths::patience(&self.dialer.endpoint, &connection);
            let mut paths = connection.paths_stream();
            if let Ok(Some(_)) = timeout(patience, paths.wait_any(|path| path.is_ip())).await {
                let _ = timeout(patience, &mut proving).await;
            }
        }

        let id = connection.remote_id();
        let handle = connection.clone();
        self.acceptor.accept(Channel {
            peer: node_id(id),
            name: id.as_bytes().into(),
            reader: Box::new(reader),
            writer: Box::new(writer),
            path: Box::new(move || paths::path(&handle, *socket.borrow())),
        });
        select(proving, pin!(proven.closed())).await;
    }

    async fn dial_back_when_direct(&self, connection: &Connection) -> Option<SocketAddr> {
        let mut paths = connection.paths_stream();
        paths.wait_any(|path| path.is_ip()).await?;
        let dial_back = self.dialer.dial_back(connection.remote_id());
        timeout(OPEN_TIMEOUT, dial_back).await.ok()?
    }
}

impl ProtocolHandler for Protocol {
    async fn on_accepting(&self, accepting: Accepting) -> Result<Connection, AcceptError> {
        Ok(self.handshakes.complete(accepting).await?)
    }

    async fn accept(&self, connection: Connection) -> Result<(), AcceptError> {
        let socket = self.handshakes.take_socket(&connection);
        match timeout(OPEN_TIMEOUT, opening::accept(&connection)).await {
            Ok(Ok((Purpose::Channel, writer, reader))) => {
                self.serve(connection, socket, writer, reader).await;
            }
            Ok(Ok((Purpose::DialBack, ..))) => {
                let _ = timeout(OPEN_TIMEOUT, connection.closed()).await;
            }
            // The router would log an error as a warning, and any stranger can cause these.
            _ => tracing::debug!(peer = %connection.remote_id(), "a peer has opened no channel"),
        }
        Ok(())
    }
}
