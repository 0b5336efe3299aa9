//! A [`Transport`] on the connections of an application, such as an iroh endpoint or a libp2p swarm.
//!
//! The application's stack dials, encrypts and authenticates. A [`Dialer`] asks it for a [`Channel`]
//! to a peer, and the stack passes the channels of other peers to an [`Acceptor`]. All the rest is
//! here, and is the same for each stack: one channel carries the requests of both ends, so a request
//! costs one round trip and no negotiation.
//!
//! ```text
//!   node ──request──► Adapter ──Dialer::dial──► the application's stack
//!        ◄──accept───         ◄──Acceptor─────
//! ```
//!
//! The address of a peer is never what a peer has claimed: its socket is that of a direct path, and a
//! relayed peer has none.

mod channel;
mod dials;
mod error;
mod message;
mod quotas;
mod session;
mod sessions;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::{Contact, NetworkId, NodeId};
use tokio::sync::{Mutex, mpsc, watch};

pub use self::channel::{Channel, DialError, Dialer, Path, Reader, Writer};
use self::dials::Dials;
pub use self::error::AdapterError;
pub use self::session::AdapterReply;
use self::sessions::Sessions;
use crate::admission::Gate;
use crate::quic::NodeAddress;
use crate::{Answer, Inbound, Locator, MAX_FRAME, Transport, TransportStats, WireAddress as _};

/// The name of the protocol in the application's stack. Nodes of different networks have no common name.
#[must_use]
pub fn protocol_name(network: NetworkId) -> String {
    let digest = network
        .as_bytes()
        .first_chunk()
        .expect("a digest has 32 bytes");
    format!("/nkad/1/{:016x}", u64::from_be_bytes(*digest))
}

/// Where the application's stack accepts connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listening {
    /// The sockets, best first. An address has the first three.
    pub sockets: Vec<SocketAddr>,
    /// The [routes](Locator::routes) of this node. They have to fit into a locator beside its name.
    pub routes: Vec<u8>,
    /// Whether any host of the internet can dial this node directly.
    pub is_public: bool,
    /// Whether a relay forwards connections to this node.
    pub has_relay: bool,
}

/// Which peers can dial a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// No peer is known to be able to dial it.
    None,
    /// Its peers need a relay.
    Relayed,
    /// It has a public address, or it has dialled only peers in private networks.
    Direct,
}

/// The address of this node, and who can dial it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Presence {
    /// The present sockets and routes.
    pub address: NodeAddress,
    listening: Listening,
    has_left_private_network: bool,
}

impl Presence {
    /// Which peers can dial this node.
    #[must_use]
    pub const fn reach(&self) -> Reach {
        let is_among_neighbours =
            !self.listening.sockets.is_empty() && !self.has_left_private_network;
        if self.listening.is_public || is_among_neighbours {
            Reach::Direct
        } else if self.listening.has_relay {
            Reach::Relayed
        } else {
            Reach::None
        }
    }

    fn locator(&self) -> &Locator {
        self.address
            .locator()
            .expect("the address was created with a locator")
    }
}

/// The transport of a node in an application's stack. Clones share it.
///
/// It keeps at most 1,024 channels, closes those that are idle for 5 minutes, and holds at most 1,024
/// requests of peers. Subnets share both limits fairly, and all relayed strangers count as one subnet.
#[derive(Clone)]
pub struct Adapter(Arc<Inner>);

struct Inner {
    id: NodeId,
    network: NetworkId,
    acceptor: Acceptor,
    dials: Arc<Dials>,
    inbound: Mutex<mpsc::Receiver<Inbound<NodeAddress, AdapterReply>>>,
}

/// The side of an [`Adapter`] that the application's stack calls. It does not keep the adapter open.
#[derive(Clone)]
pub struct Acceptor {
    sessions: Arc<Sessions>,
}

impl Adapter {
    /// The transport of the node `id`, which the stack knows by `name`. It listens nowhere until
    /// [`Acceptor::set_listening`].
    ///
    /// # Panics
    /// Outside of a tokio runtime, or if `name` does not fit into a [`Locator`].
    pub fn new(id: NodeId, name: &[u8], network: NetworkId, dialer: impl Dialer) -> Self {
        let locator = Locator::new(name, &[]).expect("the name fits into a locator");
        let (sessions, inbound) = Sessions::new(Presence {
            address: NodeAddress::located(locator, []),
            listening: Listening::default(),
            has_left_private_network: false,
        });
        let acceptor = Acceptor { sessions };

        Self(Arc::new(Inner {
            id,
            network,
            dials: Dials::new(Box::new(dialer), acceptor.sessions.clone()),
            acceptor,
            inbound: Mutex::new(inbound),
        }))
    }

    /// The side of this adapter that the application's stack calls.
    #[must_use]
    pub fn acceptor(&self) -> Acceptor {
        self.0.acceptor.clone()
    }

    /// The address of this node, and its changes.
    #[must_use]
    pub fn presence(&self) -> watch::Receiver<Presence> {
        self.sessions().presence.subscribe()
    }

    /// The contact of a peer with an open channel.
    #[must_use]
    pub fn connected(&self, peer: NodeId) -> Option<Contact<NodeAddress>> {
        Some(Contact::new(peer, self.sessions().open(peer)?.address()))
    }

    /// Sets the gate whose admitted peers are trusted, also through relays. Each of them then has a quota of
    /// its own, so that strangers cannot crowd them out. Default none.
    pub fn set_trusted(&self, gate: Option<Gate>) {
        *self.sessions().quotas.trusted.write() = gate;
    }

    fn sessions(&self) -> &Sessions {
        &self.0.acceptor.sessions
    }

    fn is_own(&self, address: &NodeAddress) -> bool {
        let presence = self.sessions().presence.borrow();
        address.locator().map(Locator::name) == Some(presence.locator().name())
    }

    async fn dial_contact(
        &self,
        to: &Contact<NodeAddress>,
    ) -> Result<Arc<session::Session>, AdapterError> {
        if self.is_own(&to.address) {
            return Err(AdapterError::WrongIdentity(self.0.id));
        }
        let session = self.dial(&to.address).await?;
        if session.peer != to.id {
            return Err(AdapterError::WrongIdentity(session.peer));
        }
        Ok(session)
    }

    async fn dial(&self, address: &NodeAddress) -> Result<Arc<session::Session>, AdapterError> {
        self.0
            .dials
            .dial(address, self.0.acceptor.needs_direct_paths())
            .await
    }
}

impl Acceptor {
    /// Serves a channel that was not [dialled](Dialer::dial). A closed adapter drops it.
    pub fn accept(&self, channel: Channel) {
        let _ = self.sessions.add(channel, false);
    }

    /// Sets where this node listens, and notifies the connected peers.
    ///
    /// # Panics
    /// If the routes do not fit into a [`Locator`].
    pub fn set_listening(&self, listening: Listening) {
        self.sessions.presence.send_if_modified(|presence| {
            let locator = Locator::new(presence.locator().name(), &listening.routes);
            let locator = locator.expect("the routes fit into a locator");
            let is_changed = presence.listening != listening;
            presence.address = NodeAddress::located(locator, listening.sockets.iter().copied());
            presence.listening = listening;
            is_changed
        });
    }

    /// Whether a new channel is worth a short wait for a direct path, as a relayed peer is not
    /// [trusted](Adapter::set_trusted).
    #[must_use]
    pub fn needs_direct_paths(&self) -> bool {
        self.sessions.quotas.trusted.read().is_none()
    }

    /// Whether the requests to the peer with this name pass through a relay.
    #[must_use]
    pub fn is_relayed(&self, name: &[u8]) -> bool {
        self.sessions
            .named(name)
            .is_some_and(|session| !session.is_direct())
    }

    /// Whether the adapter is closed or dropped.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.sessions.is_closed()
    }

    /// Runs a task of the stack until it ends, or the adapter is closed.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.sessions.spawn(task);
    }
}

impl Transport for Adapter {
    type Address = NodeAddress;
    type Reply = AdapterReply;
    type Error = AdapterError;

    fn local(&self) -> Contact<NodeAddress> {
        Contact::new(self.0.id, self.sessions().presence.borrow().address.clone())
    }

    fn network(&self) -> Option<NetworkId> {
        Some(self.0.network)
    }

    async fn identify(&self, address: &NodeAddress) -> Result<Contact<NodeAddress>, AdapterError> {
        if self.is_own(address) {
            return Ok(self.local());
        }
        let session = self.dial(address).await?;
        session.greeted().await?;
        Ok(Contact::new(session.peer, session.address()))
    }

    async fn request(
        &self,
        to: &Contact<NodeAddress>,
        frame: Bytes,
    ) -> Result<Answer, AdapterError> {
        self.request_with_progress(to, frame, &|_| ()).await
    }

    async fn request_with_progress(
        &self,
        to: &Contact<NodeAddress>,
        frame: Bytes,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<Answer, AdapterError> {
        if frame.len() > MAX_FRAME {
            return Err(AdapterError::TooLarge);
        }

        if let Some(session) = self.sessions().open(to.id) {
            match session.request(frame.clone(), progress).await {
                Err(AdapterError::Lost) => {}
                result => return result,
            }
        }

        // A dial is rare, and its future would enlarge the future of each request.
        let session = Box::pin(self.dial_contact(to)).await?;
        let answer = session.request(frame, progress).await?;
        Ok(Answer {
            reused: false,
            ..answer
        })
    }

    async fn establish(&self, to: &Contact<NodeAddress>) -> Result<(), AdapterError> {
        if self.sessions().open(to.id).is_none() {
            self.dial_contact(to).await?;
        }
        Ok(())
    }

    /// Without a channel, nothing proves the sockets that the contact claims.
    fn confirmed_address(&self, to: &Contact<NodeAddress>) -> Option<NodeAddress> {
        let address = match self.sessions().best(to.id) {
            Some(session) => session.address(),
            None => NodeAddress::located(to.address.locator()?.clone(), []),
        };
        (address != to.address).then_some(address)
    }

    fn disconnect(&self, peer: NodeId) {
        self.sessions().finish(peer);
    }

    async fn accept(&self) -> Option<Inbound<NodeAddress, AdapterReply>> {
        let inbound = self.0.inbound.lock().await.recv().await;
        inbound.filter(|_| !self.sessions().is_closed())
    }

    /// The connections of the application stay open.
    async fn close(&self) {
        self.sessions().close().shutdown().await;
    }

    fn stats(&self) -> TransportStats {
        self.sessions().stats()
    }
}

/// The tasks refer to the sessions, so they would outlast a node that was not closed.
impl Drop for Inner {
    fn drop(&mut self) {
        drop(self.acceptor.sessions.close());
    }
}

impl fmt::Debug for Adapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Adapter")
            .field("local", &self.local())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor").finish_non_exhaustive()
    }
}
