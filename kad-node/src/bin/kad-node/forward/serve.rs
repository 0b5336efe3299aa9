//! Connects the streams of admitted peers to allowed TCP ports.

use std::io;
use std::sync::Arc;

use kad_core::raw::Source;
use kad_core::{NodeId, PublicKey};
use kad_net::quic::{Connection, Listener, Stream};
use kad_net::semaphore::{FairSemaphore, Permit};
use kad_node::Node;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::request::{self, CONNECT_TIMEOUT, REQUEST_TIMEOUT};
use super::spec::{AllowedPeer, Target};
use crate::config::{Settings, given_or};
use crate::failure::Failure;
use crate::invitation::Invitation;
use crate::pipe::{LocalSocket, splice};

/// TCP connections of all peers at a time. Further ones are refused.
const MAX_SERVED: usize = 256;

/// Streams of all peers whose request is read or answered. Each takes a task and up to 255 bytes.
const MAX_PENDING_REQUESTS: usize = 1024;

/// Streams of peers that are not admitted, whose request is read or refused. Further streams are closed without a
/// reason.
const MAX_REFUSED: usize = 64;

/// Refused peers that are logged one by one. After that, the log has a line whenever their number has doubled.
const LOGGED_REFUSALS: u64 = 100;

/// Ports that peers may use, and the peers that are admitted.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Forwarding")]
pub(crate) struct ForwardPolicy {
    /// Allow peers to forward TCP connections to this port, here or at another host; repeat the flag for more than one
    #[arg(long, value_name = "[HOST:]PORT")]
    allow_forward: Vec<Target>,
    /// Admit the peer with this id, or any node of the network with 'anyone'; repeat the flag for more than one
    #[arg(long, value_name = "ID|anyone")]
    from: Vec<AllowedPeer>,
}

impl ForwardPolicy {
    /// Takes the lists that no flag gives from the config file.
    pub(crate) fn or(&self, settings: &Settings) -> Self {
        Self {
            allow_forward: given_or(&self.allow_forward, &settings.allow_forward),
            from: given_or(&self.from, &settings.from),
        }
    }

    /// Makes an invitation if `--from` names no peer.
    pub(crate) fn invite(&mut self, node: NodeId) -> Result<Option<Invitation>, Failure> {
        if !self.from.is_empty() {
            return Ok(None);
        }
        let invitation = Invitation::new(node)?;
        self.from.extend(invitation.invited().map(AllowedPeer::Peer));
        Ok(Some(invitation))
    }

    pub(crate) fn admits(&self, peer: NodeId) -> bool {
        self.from.contains(&AllowedPeer::Anyone) || self.from.contains(&AllowedPeer::Peer(peer))
    }

    /// The local message about a peer that is not admitted.
    pub(crate) fn refusal_warning(&self, peer: NodeId) -> String {
        // Ids and public keys both have 64 hexadecimal digits, and 'kad-node key show' prints both.
        for admitted in &self.from {
            if let AllowedPeer::Peer(key) = admitted
                && NodeId::from_public_key(&PublicKey::from_bytes(key.to_bytes())) == peer
            {
                return format!("{peer} was refused: --from names its public key {key}; give its id, {peer}");
            }
        }
        format!("{peer} was refused: it has no invitation, and --from does not name it")
    }

    /// Fails if only ports or only peers are given.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        match (self.allow_forward.is_empty(), self.from.is_empty()) {
            (true, false) => Err(Failure::usage(
                "--from admits peers, but no port is allowed; give one with --allow-forward [HOST:]PORT",
            )),
            (false, true) => Err(Failure::usage(
                "--allow-forward allows a port, but no peer is admitted; add --from ID ('kad-node key show' prints the id), or \
                 --from anyone for all nodes of the network",
            )),
            _ => Ok(()),
        }
    }

    /// Starts to serve peers if a port is allowed. Ends with the node.
    pub(crate) fn serve(self, node: &Node) -> Result<(), Failure> {
        if self.allow_forward.is_empty() {
            return Ok(());
        }
        for target in &self.allow_forward {
            let peers = self.from.len();
            if self.from.contains(&AllowedPeer::Anyone) {
                tracing::warn!(%target, "any node of the network may connect to this port");
            } else {
                tracing::info!(%target, peers, "peers may connect to this port");
            }
        }
        let listener = node.listen(request::protocol())?;
        let server = Server {
            policy: self,
            requests: FairSemaphore::new(MAX_PENDING_REQUESTS),
            refused_requests: FairSemaphore::new(MAX_REFUSED),
            connections: FairSemaphore::new(MAX_SERVED),
        };
        tokio::spawn(Arc::new(server).run(listener));
        Ok(())
    }
}

/// The message to a peer that is not admitted.
pub(crate) fn refusal_reason(peer: NodeId) -> String {
    format!("the peer does not admit this id, {peer}")
}

struct Server {
    policy: ForwardPolicy,
    requests: Arc<FairSemaphore>,
    /// Requests of peers that are not admitted have a limit of their own, so that they cannot displace others.
    refused_requests: Arc<FairSemaphore>,
    connections: Arc<FairSemaphore>,
}

impl Server {
    async fn run(self: Arc<Self>, listener: Listener) {
        let mut refused = 0_u64;
        while let Some(connection) = listener.accept().await {
            let peer = connection.peer();
            if self.policy.admits(peer) {
                tracing::info!(%peer, "a peer has connected to use the allowed ports");
                tokio::spawn(self.clone().serve_connection(connection, self.requests.clone()));
                continue;
            }
            refused += 1;
            if refused <= LOGGED_REFUSALS || refused.is_power_of_two() {
                tracing::warn!(refused, "{}", self.policy.refusal_warning(peer));
            }
            // Its first requests are answered with the reason.
            let refusing = self
                .clone()
                .serve_connection(connection, self.refused_requests.clone());
            tokio::spawn(timeout(REQUEST_TIMEOUT, refusing));
        }
    }

    async fn serve_connection(self: Arc<Self>, connection: Connection, requests: Arc<FairSemaphore>) {
        let peer = connection.peer();
        while let Ok(stream) = connection.accept().await {
            // New ids cost nothing, so the limits apply to the address of the peer, or of its relay.
            let remote = connection.path().borrow().remote;
            let source = remote.map_or_else(|| Source::of_id(peer), |remote| Source::of_host(remote.ip()));
            let Some(permit) = requests.take(source) else {
                tracing::debug!(%peer, "a stream was closed: too many requests at a time");
                continue;
            };
            let server = self.clone();
            tokio::spawn(async move {
                if let Err(error) = server.serve_stream(stream, peer, source, permit).await {
                    tracing::debug!(%peer, %error, "a forwarded connection failed");
                }
            });
        }
    }

    async fn serve_stream(
        &self,
        mut stream: Stream,
        peer: NodeId,
        source: Source,
        permit: Permit,
    ) -> io::Result<()> {
        let connected = match timeout(REQUEST_TIMEOUT, request::read(&mut stream)).await?? {
            Ok(target) => self.connect(&target, peer, source).await,
            Err(reason) => Err(reason),
        };
        match connected {
            Ok((socket, _connection_permit)) => {
                timeout(REQUEST_TIMEOUT, request::respond(&mut stream, Ok(()))).await??;
                drop(permit);
                splice(stream, socket, |_| (), |_| ()).await
            }
            Err(reason) => timeout(REQUEST_TIMEOUT, request::refuse(&mut stream, &reason)).await?,
        }
    }

    /// Connects to the target. The error is sent to the peer.
    async fn connect(
        &self,
        target: &Target,
        peer: NodeId,
        source: Source,
    ) -> Result<(LocalSocket, Permit), String> {
        if !self.policy.admits(peer) {
            return Err(refusal_reason(peer));
        }
        if !self
            .policy
            .allow_forward
            .iter()
            .any(|allowed| allowed.matches(target))
        {
            return Err(format!("the peer does not allow forwarding to {target}"));
        }
        let Some(permit) = self.connections.take(source) else {
            return Err("the peer forwards too many connections; try again later".to_owned());
        };
        match timeout(CONNECT_TIMEOUT, TcpStream::connect((target.host(), target.port))).await {
            Ok(Ok(socket)) => Ok((LocalSocket::new(socket), permit)),
            Ok(Err(error)) => Err(format!("the peer cannot connect to {target}: {error}")),
            Err(_) => Err(format!("the peer got no answer from {target}")),
        }
    }
}
