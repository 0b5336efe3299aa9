//! The [external address](crate::Builder::external_address) that the user has given. A host name is
//! resolved again while the node runs.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kad_core::ErrorChain;
use kad_net::wire::{Codec, Scope};
use parking_lot::Mutex;

use crate::Peer;

/// An address or a host name, and the socket for which it stands. Clones share that socket.
#[derive(Debug, Clone)]
pub(crate) struct GivenAddress {
    pub(crate) given: Peer,
    socket: Arc<Mutex<Option<SocketAddr>>>,
}

impl GivenAddress {
    pub(crate) fn new(given: Peer) -> Self {
        let ip = given.host.parse::<IpAddr>().ok();
        let socket = ip.map(|ip| SocketAddr::new(ip, given.port));
        Self {
            given,
            socket: Arc::new(Mutex::new(socket)),
        }
    }

    pub(crate) fn is_name(&self) -> bool {
        self.given.host.parse::<IpAddr>().is_err()
    }

    /// `None` while the name has never had an address.
    pub(crate) fn socket(&self) -> Option<SocketAddr> {
        *self.socket.lock()
    }

    /// Resolves the name. The socket stays while the name lists it, or cannot be resolved. A new
    /// socket is preferably IPv4, which most peers can dial.
    pub(crate) async fn resolve(&self) {
        let mut sockets = self.given.resolve().await.unwrap_or_else(|error| {
            tracing::debug!(error = %ErrorChain(&error), "the external address was not resolved");
            Vec::new()
        });
        sockets.retain(|socket| Scope::Any.admits(*socket));

        let mut current = self.socket.lock();
        if current.is_none_or(|socket| !sockets.contains(&socket)) {
            *current = sockets.into_iter().min().or(*current);
        }
    }
}

/// The codec for a request, which names the present external address.
pub(crate) fn request_codec<'a>(
    codec: &'a Codec,
    address: Option<&GivenAddress>,
) -> Cow<'a, Codec> {
    match address {
        Some(address) => Cow::Owned(codec.clone().with_external_address(address.socket())),
        None => Cow::Borrowed(codec),
    }
}
