//! The transport as a trait object, so that the type of a [`Node`](crate::Node) names only its addresses.

use bytes::Bytes;
use kad_core::{Contact, Failure};
use kad_net::{Answer, BoxFuture, Transport, TransportError, TransportStats};

use crate::peer::{Peer, identify};

/// The methods of a [`Transport`] that the handle of a node calls.
pub(crate) trait DynTransport<A>: Send + Sync {
    /// Finds the contact at an address; the error is a sentence for the user.
    fn identify_peer<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<Contact<A>, String>>;

    fn send_request<'a>(
        &'a self,
        to: &'a Contact<A>,
        frame: Bytes,
        progress: &'a (dyn Fn(bool) + Sync),
    ) -> BoxFuture<'a, Result<Answer, ProxyError>>;

    fn transport_stats(&self) -> TransportStats;
}

impl<T: Transport> DynTransport<T::Address> for T {
    fn identify_peer<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<Contact<T::Address>, String>> {
        Box::pin(identify(self, peer))
    }

    fn send_request<'a>(
        &'a self,
        to: &'a Contact<T::Address>,
        frame: Bytes,
        progress: &'a (dyn Fn(bool) + Sync),
    ) -> BoxFuture<'a, Result<Answer, ProxyError>> {
        Box::pin(async move {
            let answer = self.request_with_progress(to, frame, progress).await;
            answer.map_err(|error| ProxyError {
                failure: error.failure(),
                reason: error.to_string(),
            })
        })
    }

    fn transport_stats(&self) -> TransportStats {
        self.stats()
    }
}

/// Why a request of [`Node::proxy_request`](crate::Node::proxy_request) has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ProxyError {
    /// The kind of failure.
    pub failure: Failure,
    /// The error of the transport or of the codec.
    pub reason: String,
}

impl ProxyError {
    /// A failure that says nothing about the peer.
    #[must_use]
    pub fn local(reason: impl ToString) -> Self {
        Self {
            failure: Failure::Local,
            reason: reason.to_string(),
        }
    }
}

impl TransportError for ProxyError {
    fn failure(&self) -> Failure {
        self.failure
    }
}
