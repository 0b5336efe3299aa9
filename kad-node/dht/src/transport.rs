//! The transport of a node as a trait object, so that [`Node`](crate::Node) has no type parameter
//! and is compiled once.
//!
//! Each [`WireAddress`] is a short list of sockets, so [`NodeAddress`] can stand for all of them.
//! The price of the trait object is one allocation for each request and two for each reply.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::protocol::Failure;
use kad_core::{Contact, NetworkId, NodeId};
use kad_net::admission::Gated;
use kad_net::quic::NodeAddress;
use kad_net::{
    Answer, BoxFuture, Inbound, Reply, Transport, TransportError, TransportStats, WireAddress,
};

/// The transport that the tasks of a node use. It passes on only the requests of admitted peers.
pub(crate) type NodeTransport = Gated<DynTransport>;

/// The callback of [`Transport::request_with_progress`].
type Progress<'a> = &'a (dyn Fn(bool) + Sync);

/// Any [`Transport`].
pub(crate) struct DynTransport(Arc<dyn ErasedTransport>);

impl DynTransport {
    pub(crate) fn new(transport: Arc<impl Transport>) -> Self {
        Self(transport)
    }
}

/// The transport of a node that admits all peers, for tests of its parts.
#[cfg(test)]
pub(crate) fn admitting_all(transport: impl Transport) -> Arc<NodeTransport> {
    let id = Transport::local(&transport).id;
    let gate = kad_net::admission::Gate::new(id, Default::default()).expect("there is no metadata");
    let transport = DynTransport::new(Arc::new(transport));
    Arc::new(Gated::new(Arc::new(transport), gate))
}

impl Transport for DynTransport {
    type Address = NodeAddress;
    type Reply = DynReply;
    type Error = DynError;

    fn local(&self) -> Contact<NodeAddress> {
        self.0.local()
    }

    fn network(&self) -> Option<NetworkId> {
        self.0.network()
    }

    async fn identify(&self, address: &NodeAddress) -> Result<Contact<NodeAddress>, DynError> {
        self.0.identify(address).await
    }

    async fn request(&self, to: &Contact<NodeAddress>, frame: Bytes) -> Result<Answer, DynError> {
        self.0.request(to, frame, &|_| ()).await
    }

    async fn request_with_progress(
        &self,
        to: &Contact<NodeAddress>,
        frame: Bytes,
        progress: Progress<'_>,
    ) -> Result<Answer, DynError> {
        self.0.request(to, frame, progress).await
    }

    async fn establish(&self, to: &Contact<NodeAddress>) -> Result<(), DynError> {
        self.0.establish(to).await
    }

    fn confirmed_address(&self, to: &Contact<NodeAddress>) -> Option<NodeAddress> {
        self.0.confirmed_address(to)
    }

    fn add_confirmed_addresses(&self, contact: &mut Contact<NodeAddress>) {
        self.0.add_confirmed_addresses(contact);
    }

    fn disconnect(&self, peer: NodeId) {
        self.0.disconnect(peer);
    }

    async fn accept(&self) -> Option<Inbound<NodeAddress, DynReply>> {
        self.0.accept().await
    }

    async fn close(&self) {
        self.0.close().await;
    }

    fn stats(&self) -> TransportStats {
        self.0.stats()
    }
}

/// The [`Reply`] of any transport.
#[derive(Debug)]
pub(crate) struct DynReply(Box<dyn ErasedReply>);

impl Reply for DynReply {
    async fn send(self, frame: Bytes) {
        self.0.send(frame).await;
    }

    fn defer(&mut self) {
        self.0.defer();
    }
}

/// The error of any transport, with the message and the source of that error.
#[derive(Debug)]
pub(crate) struct DynError {
    pub(crate) failure: Failure,
    /// The transport's own error, to which applications can downcast.
    pub(crate) cause: Arc<dyn Error + Send + Sync>,
}

impl DynError {
    pub(crate) fn new(error: impl TransportError) -> Self {
        Self {
            failure: error.failure(),
            cause: error.into_cause(),
        }
    }
}

impl fmt::Display for DynError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

impl Error for DynError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.source()
    }
}

impl TransportError for DynError {
    fn failure(&self) -> Failure {
        self.failure
    }

    fn into_cause(self) -> Arc<dyn Error + Send + Sync> {
        self.cause
    }
}

/// A peer has named an address that the transport cannot represent.
#[derive(Debug, thiserror::Error)]
#[error("the transport cannot use the address {0}")]
struct UnusableAddress(NodeAddress);

impl TransportError for UnusableAddress {
    fn failure(&self) -> Failure {
        Failure::Unreachable
    }
}

/// The dyn-compatible form of [`Transport`].
trait ErasedTransport: Send + Sync {
    fn local(&self) -> Contact<NodeAddress>;

    fn network(&self) -> Option<NetworkId>;

    fn identify<'a>(
        &'a self,
        address: &'a NodeAddress,
    ) -> BoxFuture<'a, Result<Contact<NodeAddress>, DynError>>;

    fn request<'a>(
        &'a self,
        to: &'a Contact<NodeAddress>,
        frame: Bytes,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Answer, DynError>>;

    fn establish<'a>(&'a self, to: &'a Contact<NodeAddress>)
    -> BoxFuture<'a, Result<(), DynError>>;

    fn confirmed_address(&self, to: &Contact<NodeAddress>) -> Option<NodeAddress>;

    fn add_confirmed_addresses(&self, contact: &mut Contact<NodeAddress>);

    fn disconnect(&self, peer: NodeId);

    fn accept(&self) -> BoxFuture<'_, Option<Inbound<NodeAddress, DynReply>>>;

    fn close(&self) -> BoxFuture<'_, ()>;

    fn stats(&self) -> TransportStats;
}

impl<T: Transport> ErasedTransport for T {
    fn local(&self) -> Contact<NodeAddress> {
        erase_contact(&Transport::local(self))
    }

    fn network(&self) -> Option<NetworkId> {
        Transport::network(self)
    }

    fn identify<'a>(
        &'a self,
        address: &'a NodeAddress,
    ) -> BoxFuture<'a, Result<Contact<NodeAddress>, DynError>> {
        Box::pin(async move {
            let address = restore(address).map_err(DynError::new)?;
            let contact = Transport::identify(self, &address).await;
            Ok(erase_contact(&contact.map_err(DynError::new)?))
        })
    }

    fn request<'a>(
        &'a self,
        to: &'a Contact<NodeAddress>,
        frame: Bytes,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Answer, DynError>> {
        Box::pin(async move {
            let to = restore_contact(to).map_err(DynError::new)?;
            let answer = self.request_with_progress(&to, frame, progress).await;
            answer.map_err(DynError::new)
        })
    }

    fn establish<'a>(
        &'a self,
        to: &'a Contact<NodeAddress>,
    ) -> BoxFuture<'a, Result<(), DynError>> {
        Box::pin(async move {
            let to = restore_contact(to).map_err(DynError::new)?;
            Transport::establish(self, &to).await.map_err(DynError::new)
        })
    }

    fn confirmed_address(&self, to: &Contact<NodeAddress>) -> Option<NodeAddress> {
        let to = restore_contact(to).ok()?;
        Transport::confirmed_address(self, &to).as_ref().map(erase)
    }

    fn add_confirmed_addresses(&self, contact: &mut Contact<NodeAddress>) {
        if let Ok(mut restored) = restore_contact(contact) {
            Transport::add_confirmed_addresses(self, &mut restored);
            contact.address = erase(&restored.address);
        }
    }

    fn disconnect(&self, peer: NodeId) {
        Transport::disconnect(self, peer);
    }

    fn accept(&self) -> BoxFuture<'_, Option<Inbound<NodeAddress, DynReply>>> {
        Box::pin(async move {
            let Inbound { from, frame, reply } = Transport::accept(self).await?;
            Some(Inbound {
                from: erase_contact(&from),
                frame,
                reply: DynReply(Box::new(reply)),
            })
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(Transport::close(self))
    }

    fn stats(&self) -> TransportStats {
        Transport::stats(self)
    }
}

/// The dyn-compatible form of [`Reply`].
trait ErasedReply: Send + fmt::Debug {
    fn send(self: Box<Self>, frame: Bytes) -> BoxFuture<'static, ()>;

    fn defer(&mut self);
}

impl<R: Reply> ErasedReply for R {
    fn send(self: Box<Self>, frame: Bytes) -> BoxFuture<'static, ()> {
        Box::pin(Reply::send(*self, frame))
    }

    fn defer(&mut self) {
        Reply::defer(self);
    }
}

/// Converts the address of a transport to the address of the node.
fn erase<A: WireAddress>(address: &A) -> NodeAddress {
    if let Some(address) = (address as &dyn Any).downcast_ref::<NodeAddress>() {
        return address.clone();
    }

    // `new` drops what cannot be dialled, but a transport may listen at a wildcard address.
    let sockets = address.sockets();
    NodeAddress::new(sockets).unwrap_or_else(|| {
        let first = sockets.first();
        NodeAddress::from(*first.expect("a `WireAddress` has at least one socket"))
    })
}

fn erase_contact<A: WireAddress>(contact: &Contact<A>) -> Contact<NodeAddress> {
    Contact::new(contact.id, erase(&contact.address))
}

/// Converts the address of the node to the address of a transport.
fn restore<A: WireAddress>(address: &NodeAddress) -> Result<A, UnusableAddress> {
    if let Some(address) = (address as &dyn Any).downcast_ref::<A>() {
        return Ok(address.clone());
    }
    A::from_sockets(address.sockets()).ok_or_else(|| UnusableAddress(address.clone()))
}

fn restore_contact<A: WireAddress>(
    contact: &Contact<NodeAddress>,
) -> Result<Contact<A>, UnusableAddress> {
    Ok(Contact::new(contact.id, restore(&contact.address)?))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn the_address_of_a_transport_survives_its_conversion() {
        for text in ["192.0.2.7:4001", "[2001:db8::7]:4001", "0.0.0.0:4001"] {
            let socket: SocketAddr = text.parse().unwrap();
            assert_eq!(restore::<SocketAddr>(&erase(&socket)).unwrap(), socket);
        }

        let both: NodeAddress = "192.0.2.7:4001,[2001:db8::7]:4001".parse().unwrap();
        assert_eq!(restore::<NodeAddress>(&erase(&both)).unwrap(), both);
    }
}
