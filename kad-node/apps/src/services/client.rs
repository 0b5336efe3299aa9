//! The calling end: finds the providers of a service, and opens a tunnel to the first that answers.

use std::cmp::Reverse;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, FuturesUnordered, Stream, StreamExt as _};
use kad_core::NodeId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::address::{ServiceAddress, ServiceName};
use super::connections::{SharedConnection, dial, open_local, open_remote};
use super::definition::MAX_CONNECTIONS;
use super::error::{ServiceError, TunnelError};
use super::server::{CHECK, DOWN, FULL, OPEN, READY, SPARE_STREAMS};
use super::splice::{ResetOnDrop, Transferred};
use super::tunnel::Tunnel;
use super::{Services, claims};
use crate::AppNode;

/// The time for a provider, besides its round trip, before the next provider is asked too (RFC
/// 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Limit on the wait for an answer: the provider has 10 s to reach its target, and a dead path is
/// noticed after 15 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause after a failed accept, which means that the process has too many open files.
const ACCEPT_DELAY: Duration = Duration::from_millis(200);

/// The end of one connection of [`Services::forward`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Forwarded {
    /// The address of the client; `None` if it could not be accepted.
    pub client: Option<SocketAddr>,
    /// Its bytes, or why it failed. If no tunnel was opened, the error contains a [`ServiceError`].
    pub result: io::Result<Transferred>,
}

impl Services<'_> {
    /// Opens a tunnel to a service, which may be on this node.
    ///
    /// Of several providers, this node is asked first, then the provider that answered last. The
    /// next provider is asked after a refusal, or after 250 ms and a round trip without an answer.
    /// A tunnel stays with its provider.
    ///
    /// # Errors
    /// [`ServiceError::Tunnel`] if all providers fail; other variants if the address leads to no
    /// provider.
    pub async fn connect(self, address: &ServiceAddress) -> Result<Tunnel, ServiceError> {
        self.ask_any(address, OPEN).await
    }

    /// Like [`connect`](Self::connect), but only returns a provider that would open a tunnel.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect).
    pub async fn check(self, address: &ServiceAddress) -> Result<NodeId, ServiceError> {
        Ok(self.ask_any(address, CHECK).await?.peer())
    }

    /// Connects each client of a listener to a service, and reports the end of each connection. A
    /// client for which no tunnel can be opened is reset. The limits of the service and on open
    /// files bound their number.
    ///
    /// Clients are accepted while the stream is polled. It never ends, and dropping it resets all
    /// connections.
    pub fn forward(
        self,
        listener: TcpListener,
        address: ServiceAddress,
    ) -> impl Stream<Item = Forwarded> + Send + use<> {
        let state = (self.node.clone(), listener, address, JoinSet::new());
        stream::unfold(state, |(node, listener, address, mut tasks)| async move {
            let ended = loop {
                tokio::select! {
                    Some(Ok(ended)) = tasks.join_next() => break ended,
                    accepted = listener.accept() => match accepted {
                        Ok(client) => tasks.spawn(forward(node.clone(), client, address.clone())),
                        Err(error) => {
                            sleep(ACCEPT_DELAY).await;
                            break Forwarded { client: None, result: Err(error) };
                        }
                    },
                };
            };
            Some((ended, (node, listener, address, tasks)))
        })
    }

    async fn ask_any(self, address: &ServiceAddress, request: u8) -> Result<Tunnel, ServiceError> {
        let name = &address.name;
        let own = self.node.id();
        let shared = |peer| self.state().connections.get(peer, name.protocol());
        let mut providers = self.providers(address).await?;
        // The distance spreads the callers over the providers.
        providers.sort_by_cached_key(|&peer| {
            (
                peer != own,
                Reverse(*shared(peer).answered.lock()),
                peer.distance(own.to_key()),
            )
        });
        let mut waiting = providers.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failure = None;
        loop {
            let mut delay = ATTEMPT_DELAY;
            if let Some(peer) = waiting.next() {
                delay += shared(peer)
                    .connection()
                    .and_then(|connection| connection.rtt())
                    .unwrap_or_default();
                attempts.push(async move { (peer, self.ask(peer, name, request).await) });
            }
            tokio::select! {
                biased;
                ended = attempts.next() => match ended {
                    Some((_, Ok(tunnel))) => return Ok(tunnel),
                    Some((peer, Err(source))) => {
                        let service = Some(name.clone());
                        let peer = self.node.members().name_or_id(peer);
                        failure.get_or_insert(ServiceError::Tunnel { service, peer, source });
                    }
                    None => return Err(failure.expect("an address has at least one provider")),
                },
                () = sleep(delay), if waiting.len() > 0 => {}
            }
        }
    }

    /// At least one node.
    async fn providers(self, address: &ServiceAddress) -> Result<Vec<NodeId>, ServiceError> {
        let name = &address.name;
        let members = self.node.members();
        self.restore().await?;
        if !address.providers.is_empty() {
            return address
                .providers
                .iter()
                .map(|provider| Ok(members.resolve(provider)?))
                .collect();
        }
        if !self.node.is_member() {
            let own = self.is_running(name).then(|| vec![self.node.id()]);
            return own.ok_or_else(|| ServiceError::NeedsProvider(name.clone()));
        }
        let mut claims = self.claims_of(name).await?;
        // The service may have been added a moment ago.
        if claims::owners(&claims).is_empty() && self.node.shared().synchronize().await? {
            claims = self.claims_of(name).await?;
        }
        match claims::owners(&claims) {
            owners if !owners.is_empty() => Ok(owners),
            _ if claims.is_empty() => Err(ServiceError::Unknown(name.clone())),
            _ => Err(ServiceError::Ambiguous {
                name: name.clone(),
                providers: claims
                    .iter()
                    .map(|claim| members.name_or_id(claim.owner))
                    .collect(),
            }),
        }
    }

    async fn ask(
        self,
        peer: NodeId,
        name: &ServiceName,
        request: u8,
    ) -> Result<Tunnel, TunnelError> {
        if peer == self.node.id() {
            return exchange(open_local(self.node, &name.protocol()).await?, request).await;
        }
        let shared = || self.state().connections.get(peer, name.protocol());
        let was_open = shared().dialled.initialized();
        match self.ask_over(shared(), peer, name, request).await {
            // The peer may have restarted, or removed the service, since the last tunnel.
            Err(TunnelError::NoAnswer) if was_open => {
                self.ask_over(shared(), peer, name, request).await
            }
            answered => answered,
        }
    }

    async fn ask_over(
        self,
        shared: Arc<SharedConnection>,
        peer: NodeId,
        name: &ServiceName,
        request: u8,
    ) -> Result<Tunnel, TunnelError> {
        let connect = || async {
            let connection = dial(self.node, peer, name.protocol()).await?;
            connection.raise_stream_limit(MAX_CONNECTIONS + SPARE_STREAMS);
            connection.raise_unread_limit();
            Ok(connection)
        };
        let asking = async {
            let connection = shared.dialled.get_or_init(connect).await.clone()?;
            let mut path = connection.path();
            tokio::select! {
                answered = async { exchange(open_remote(&connection).await?, request).await } => answered,
                // Open tunnels wait two minutes for another path, but a new tunnel does not.
                _ = path.wait_for(|path| path.kind.is_none()) => Err(TunnelError::NoAnswer),
                () = sleep(ANSWER_TIMEOUT) => Err(TunnelError::NoAnswer),
            }
        };
        let answered = asking.await;
        match &answered {
            Ok(_) => *shared.answered.lock() = Some(Instant::now()),
            Err(TunnelError::Down | TunnelError::Full) => {}
            Err(_) => self.state().connections.discard(&shared),
        }
        answered
    }
}

/// Sends a request, and reads its answer.
pub(super) async fn exchange(mut tunnel: Tunnel, request: u8) -> Result<Tunnel, TunnelError> {
    tunnel
        .write_u8(request)
        .await
        .map_err(|_| TunnelError::NoAnswer)?;
    match timeout(ANSWER_TIMEOUT, tunnel.read_u8()).await {
        Ok(Ok(READY)) => Ok(tunnel),
        Ok(Ok(DOWN)) => Err(TunnelError::Down),
        Ok(Ok(FULL)) => Err(TunnelError::Full),
        _ => Err(TunnelError::NoAnswer),
    }
}

async fn forward(
    node: AppNode,
    (socket, client): (TcpStream, SocketAddr),
    address: ServiceAddress,
) -> Forwarded {
    let socket = ResetOnDrop::new(socket);
    let result = match node.services().connect(&address).await {
        Ok(tunnel) => socket.splice(tunnel, None).await,
        Err(error) => Err(io::Error::other(error)),
    };
    Forwarded {
        client: Some(client),
        result,
    }
}
