//! The transport as a trait object, so that the type of a [`Node`](crate::Node) names only its
//! addresses.

use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::Contact;
use kad_core::raw::Failure;
use kad_net::{BoxFuture, Transport, TransportError as _, TransportStats};

use crate::dht::peer::{Peer, PeerError, identify};

/// The error of a transport, without its type.
#[derive(Debug)]
pub(crate) struct ExchangeError {
    pub(crate) failure: Failure,
    pub(crate) cause: Arc<dyn Error + Send + Sync>,
}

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
    ) -> BoxFuture<'a, Result<Bytes, ExchangeError>>;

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
    ) -> BoxFuture<'a, Result<Bytes, ExchangeError>> {
        Box::pin(async move {
            match self.request(to, frame).await {
                Ok(answer) => Ok(answer.frame),
                Err(error) => Err(ExchangeError {
                    failure: error.failure(),
                    cause: error.into_cause(),
                }),
            }
        })
    }

    fn transport_stats(&self) -> TransportStats {
        self.stats()
    }
}
