//! The transport as a trait object, so that the type of a [`Node`](crate::Node) names only its
//! addresses.

use bytes::Bytes;
use kad_core::Contact;
use kad_net::{BoxFuture, Transport, TransportStats};

use crate::dht::peer::{Peer, PeerError, identify};

/// The methods of a [`Transport`] that the handle of a node calls.
pub(crate) trait DynTransport<A>: Send + Sync {
    /// Finds the contact at an address.
    fn identify_peer<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<Contact<A>, PeerError>>;

    /// Sends a frame that the state machine does not know, and waits for the answer without a time
    /// limit.
    fn exchange<'a>(
        &'a self,
        to: &'a Contact<A>,
        frame: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>>;

    fn transport_stats(&self) -> TransportStats;
}

impl<T: Transport> DynTransport<T::Address> for T {
    fn identify_peer<'a>(
        &'a self,
        peer: &'a Peer,
    ) -> BoxFuture<'a, Result<Contact<T::Address>, PeerError>> {
        Box::pin(identify(self, peer))
    }

    fn exchange<'a>(
        &'a self,
        to: &'a Contact<T::Address>,
        frame: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        Box::pin(async move {
            Ok(self
                .request(to, frame)
                .await
                .map_err(|error| error.to_string())?
                .frame)
        })
    }

    fn transport_stats(&self) -> TransportStats {
        self.stats()
    }
}
