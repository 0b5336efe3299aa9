//! Asks the behaviour, which the swarm owns, for channels.

use std::collections::{BTreeMap, HashMap};
use std::future::ready;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join_all, select_ok};
use kad_net::adapter::{Channel, DialError, Dialer};
use kad_net::wire::Scope;
use kad_net::{BoxFuture, Locator};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use crate::address::{peer_id, routes};
use crate::route::{at_host, relay_of};

/// Requests that wait for the swarm. Full: further dials wait.
const MAX_QUEUED: usize = 256;

/// Circuits that are opened concurrently through one relay. libp2p refuses more than 10, and the application
/// may need some.
const MAX_CIRCUIT_DIALS: usize = 8;

/// The addresses of one name that are dialled.
const MAX_HOSTS: usize = 4;

/// How long a name may delay the dial of the other routes.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for the direct routes, before the relays are tried too (RFC 8305, section 8).
const HEAD_START: Duration = Duration::from_millis(250);

/// Why the swarm has not opened a channel.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("the address is not that of a libp2p peer")]
    ForeignLocator,
    #[error("the swarm was dropped")]
    NoSwarm,
    #[error("the swarm has too many dials in progress")]
    TooManyDials,
    /// The swarm lends its error only for a moment.
    #[error("the peer {0} was not reached: {1}")]
    Dial(PeerId, String),
    #[error("the peer {0} has no node of this network; check the name of the network")]
    OtherNetwork(PeerId),
    #[error("the connection to the peer {0} has failed")]
    Connection(PeerId, #[source] Option<std::io::Error>),
}

/// Receives the result of a [`Request`].
pub(crate) type Opened = oneshot::Sender<Result<Channel, OpenError>>;

/// A request for a channel.
pub(crate) struct Request {
    pub(crate) peer: PeerId,
    /// Direct routes, or one route through a relay.
    pub(crate) routes: Vec<Multiaddr>,
    /// The hosts of `routes` that may be dialled.
    pub(crate) scope: Scope,
    pub(crate) reuse: Reuse,
    pub(crate) opened: Opened,
}

/// The connections of the swarm that may carry a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Any,
    /// Those that show the host of the peer.
    Direct,
    None,
}

impl Reuse {
    pub(crate) const fn allows(self, is_direct: bool) -> bool {
        match self {
            Self::Any => true,
            Self::Direct => is_direct,
            Self::None => false,
        }
    }
}

#[derive(Clone)]
pub(crate) struct SwarmDialer {
    requests: mpsc::Sender<Request>,
    /// The permits of each relay through which a circuit is being opened.
    circuits: Arc<Mutex<HashMap<PeerId, Weak<Semaphore>>>>,
}

impl SwarmDialer {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Request>) {
        let (requests, receiver) = mpsc::channel(MAX_QUEUED);
        (
            Self {
                requests,
                circuits: Arc::default(),
            },
            receiver,
        )
    }

    /// Opens a channel over the first route that works.
    async fn race(
        &self,
        peer: PeerId,
        routes: Vec<Multiaddr>,
        scope: Scope,
        needs_direct_path: bool,
    ) -> Result<Channel, OpenError> {
        let mut direct = Vec::new();
        let mut relays = BTreeMap::<_, Vec<_>>::new();
        for route in routes {
            match relay_of(&route) {
                Some((relay, _)) => relays.entry(relay).or_default().push(route),
                None => direct.push(route),
            }
        }

        let reuse = if needs_direct_path && !direct.is_empty() {
            Reuse::Direct
        } else {
            Reuse::Any
        };
        let mut direct = self.open(peer, direct, scope, reuse).boxed();
        let mut attempts = match timeout(HEAD_START, &mut direct).await {
            Ok(Err(error @ OpenError::Dial(..))) => vec![ready(Err(error)).boxed()],
            Ok(result) => return result,
            Err(_) => vec![direct],
        };

        let through = |(relay, routes)| self.open_circuit(peer, relay, routes, scope).boxed();
        attempts.extend(relays.into_iter().map(through));
        match select_ok(attempts).await {
            Ok((channel, _)) => Ok(channel),
            // The application may be connected in a way that no route names.
            Err(error) if reuse == Reuse::Direct => self
                .open(peer, Vec::new(), scope, Reuse::Any)
                .await
                .or(Err(error)),
            Err(error) => Err(error),
        }
    }

    /// Tries the addresses of one relay in turn, as a relay allows only a few circuits to one peer.
    async fn open_circuit(
        &self,
        peer: PeerId,
        relay: PeerId,
        routes: Vec<Multiaddr>,
        scope: Scope,
    ) -> Result<Channel, OpenError> {
        let permits = self.permits_of(relay);
        let _permit = permits.acquire().await;

        let mut result = Err(OpenError::Connection(peer, None));
        for route in routes {
            result = self.open(peer, vec![route], scope, Reuse::Any).await;
            if !matches!(result, Err(OpenError::Dial(..))) {
                break;
            }
        }
        result
    }

    fn permits_of(&self, relay: PeerId) -> Arc<Semaphore> {
        let mut circuits = self.circuits.lock();
        circuits.retain(|_, permits| permits.strong_count() > 0);
        let permits = circuits.get(&relay).and_then(Weak::upgrade);
        let permits = permits.unwrap_or_else(|| Arc::new(Semaphore::new(MAX_CIRCUIT_DIALS)));
        circuits.insert(relay, Arc::downgrade(&permits));
        permits
    }

    /// Opens a channel on a connection of the swarm. That connection may be dead, so a new connection
    /// follows its failure.
    pub(crate) async fn open(
        &self,
        peer: PeerId,
        routes: Vec<Multiaddr>,
        scope: Scope,
        reuse: Reuse,
    ) -> Result<Channel, OpenError> {
        let attempt = async |reuse: Reuse| {
            let (opened, result) = oneshot::channel();
            let request = Request {
                peer,
                routes: routes.clone(),
                scope,
                reuse,
                opened,
            };
            self.requests
                .send(request)
                .await
                .map_err(|_| OpenError::NoSwarm)?;
            result
                .await
                .map_err(|_| OpenError::Connection(peer, None))?
        };
        match attempt(reuse).await {
            Err(OpenError::Connection(..)) => attempt(Reuse::None).await,
            result => result,
        }
    }
}

impl Dialer for SwarmDialer {
    fn dial<'a>(
        &'a self,
        locator: &'a Locator,
        sockets: &'a [SocketAddr],
        needs_direct_path: bool,
    ) -> BoxFuture<'a, Result<Channel, DialError>> {
        Box::pin(async move {
            let peer = peer_id(locator).ok_or(OpenError::ForeignLocator)?;
            let scope = locator.scope();
            let routes = routes(locator, sockets)
                .into_iter()
                .map(|route| resolve(route, scope));
            let routes = join_all(routes).await.concat();
            Ok(self.race(peer, routes, scope, needs_direct_path).await?)
        })
    }
}

/// Replaces a DNS name with its addresses. The swarm would not say which host it has reached, so the peer
/// would have no subnet. TLS needs the name. An unresolved name stays for the swarm's own resolver, unless
/// its hosts have to be checked.
async fn resolve(route: Multiaddr, scope: Scope) -> Vec<Multiaddr> {
    let has_tls = route
        .iter()
        .any(|protocol| matches!(protocol, Protocol::Tls | Protocol::Wss(_)));
    let (name, has_family): (_, fn(&SocketAddr) -> bool) =
        match route.iter().next().filter(|_| !has_tls) {
            Some(Protocol::Dns(name)) => (name.into_owned(), |_| true),
            Some(Protocol::Dns4(name)) => (name.into_owned(), SocketAddr::is_ipv4),
            Some(Protocol::Dns6(name)) => (name.into_owned(), SocketAddr::is_ipv6),
            _ => return vec![route],
        };

    let Ok(Ok(hosts)) = timeout(RESOLVE_TIMEOUT, lookup_host((name, 0))).await else {
        return Vec::from_iter((scope == Scope::Any).then_some(route));
    };
    let hosts = hosts.filter(has_family).take(MAX_HOSTS);
    hosts.map(|host| at_host(&route, host.ip())).collect()
}
