//! The transport as a trait object, so that the type of a [`Node`](crate::Node) names only its addresses.

use kad_core::Contact;
use kad_net::{BoxFuture, Transport, TransportStats};

use crate::peer::{Peer, identify};

/// The methods of a [`Transport`] that the handle of a node calls.
pub(crate) trait DynTransport<A>: Send + Sync {
    /// Finds the contact at an address; the error is a sentence for the user.
    fn identify_peer<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<Contact<A>, String>>;

    fn transport_stats(&self) -> TransportStats;
}

impl<T: Transport> DynTransport<T::Address> for T {
    fn identify_peer<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<Contact<T::Address>, String>> {
        Box::pin(identify(self, peer))
    }

    fn transport_stats(&self) -> TransportStats {
        self.stats()
    }
}
