//! Dials peers from the application's endpoint.

use std::net::SocketAddr;

use iroh::endpoint::{RecvStream, SendStream};
use iroh::{Endpoint, EndpointAddr, EndpointId};
use kad_net::adapter::{Channel, DialError, Dialer};
use kad_net::{BoxFuture, Locator};

use crate::address::{dialled, node_id};
use crate::opening::{self, Purpose};
use crate::paths::{self, DialledPaths};

#[derive(Debug, Clone)]
pub(crate) struct EndpointDialer {
    pub(crate) endpoint: Endpoint,
    pub(crate) alpn: String,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the address is not that of an iroh endpoint")]
    ForeignLocator,
    #[error("the endpoint {} was not reached, or has no node of this network", .0.fmt_short())]
    Connect(EndpointId, #[source] DialError),
}

impl EndpointDialer {
    /// The socket at which a connected peer receives. iroh tries the paths that it has to that peer.
    pub(crate) async fn dial_back(&self, peer: EndpointId) -> Option<SocketAddr> {
        let (paths, ..) = self.connect(peer.into(), Purpose::DialBack).await.ok()?;
        paths.wait_for_socket(&self.endpoint).await
    }

    async fn connect(
        &self,
        address: EndpointAddr,
        purpose: Purpose,
    ) -> Result<(DialledPaths, SendStream, RecvStream), DialError> {
        let connection = self.endpoint.connect(address, self.alpn.as_bytes()).await?;
        let (writer, reader) = opening::open(&connection, purpose).await?;
        Ok((DialledPaths::after_challenge(connection), writer, reader))
    }
}

impl Dialer for EndpointDialer {
    fn dial<'a>(
        &'a self,
        locator: &'a Locator,
        sockets: &'a [SocketAddr],
        needs_direct_path: bool,
    ) -> BoxFuture<'a, Result<Channel, DialError>> {
        Box::pin(async move {
            let address =
                dialled(&self.endpoint.addr(), locator, sockets).ok_or(Error::ForeignLocator)?;
            let id = address.id;
            let connected = self.connect(address, Purpose::Channel).await;
            let (paths, writer, reader) = connected.map_err(|error| Error::Connect(id, error))?;
            if needs_direct_path {
                paths.wait_for_socket(&self.endpoint).await;
            }

            // The connection closes with the channel, which has its last handles.
            Ok(Channel {
                peer: node_id(id),
                name: id.as_bytes().into(),
                reader: Box::new(reader),
                writer: Box::new(writer),
                path: Box::new(move || paths::path(&paths.connection, paths.proven_socket())),
            })
        })
    }
}
