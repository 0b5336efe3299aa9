//! Connects the streams of admitted peers to allowed TCP ports.

use std::io;
use std::sync::Arc;

use kad_core::{NodeId, PublicKey, Source};
use kad_net::quic::{Connection, Listener, Stream};
use kad_net::semaphore::{FairSemaphore, Permit};
use kad_node::Node;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::request::{self, CONNECT_WITHIN, REQUEST_WITHIN};
use super::spec::{Admitted, Target};
use crate::cli::config::ConfigFile;
use crate::cli::invitation::Invitation;
use crate::cli::pipe::{Local, splice};
use crate::cli::reply::Failure;

/// TCP connections of all peers at a time. Further ones are refused.
const MAX_SERVED: usize = 256;

/// Streams of all peers whose request is read or answered. Each takes a task and up to 255 bytes.
const MAX_ASKING: usize = 1024;

/// The same for peers that are not admitted. Further streams are closed without a reason.
const MAX_REFUSED: usize = 64;

/// Refused peers that are logged one by one. After that, the log has a line whenever their number has doubled.
const LOGGED_REFUSALS: u64 = 100;

/// Ports that peers may use, and the peers that are admitted.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Forwarding")]
pub(crate) struct ForwardArgs {
    /// Allow peers to forward TCP connections to this port, here or at another host; repeat the flag for more than one
    /// [default: those of the config file]
    #[arg(long, value_name = "[HOST:]PORT")]
    allow_forward: Vec<Target>,
    /// Admit the peer with this id, or any node of the network with 'anyone'; repeat the flag for more than one
    /// [default: those of the config file]
    #[arg(long, value_name = "ID|anyone")]
    from: Vec<Admitted>,
}

impl ForwardArgs {
    pub(crate) fn is_given(&self) -> bool {
        !self.allow_forward.is_empty() || !self.from.is_empty()
    }

    /// Takes missing settings from the config file.
    pub(crate) fn or(mut self, file: &ConfigFile) -> Self {
        if self.allow_forward.is_empty() {
            self.allow_forward.clone_from(&file.allow_forward);
        }
        if self.from.is_empty() {
            self.from.clone_from(&file.from);
        }
        self
    }

    /// Makes an invitation if `--from` names no peer.
    pub(crate) fn invite(&mut self, node: NodeId) -> Result<Option<Invitation>, Failure> {
        if !self.from.is_empty() {
            return Ok(None);
        }
        let invitation = Invitation::new(node)?;
        self.from.extend(invitation.invited().map(Admitted::Peer));
        Ok(Some(invitation))
    }

    /// Checks whether a peer may connect.
    pub(crate) fn admits(&self, peer: NodeId) -> Result<(), NotAdmitted> {
        let is_named = |from: &Admitted| matches!(from, Admitted::Anyone) || *from == Admitted::Peer(peer);
        if self.from.iter().any(is_named) {
            return Ok(());
        }
        // Ids and public keys both have 64 hexadecimal digits, and 'kad-node key show' prints both.
        let key = self.from.iter().find_map(|from| match from {
            Admitted::Peer(id) if NodeId::from_public_key(&PublicKey::from_bytes(id.to_bytes())) == peer => {
                Some(*id)
            }
            _ => None,
        });
        Err(NotAdmitted { peer, key })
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
            if self.from.contains(&Admitted::Anyone) {
                tracing::warn!(%target, "any node of the network may connect to this port");
            } else {
                tracing::info!(%target, peers, "peers may connect to this port");
            }
        }
        let listener = node.listen(request::protocol())?;
        tokio::spawn(serve(listener, Arc::new(self)));
        Ok(())
    }
}

/// A peer that is not admitted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NotAdmitted {
    peer: NodeId,
    /// The public key of the peer, if `--from` has it in place of the id.
    key: Option<NodeId>,
}

impl NotAdmitted {
    /// The message for this node.
    pub(crate) fn here(&self) -> String {
        let Self { peer, key } = self;
        match key {
            Some(key) => {
                format!("{peer} was refused: --from names its public key {key}; give its id, {peer}")
            }
            None => format!("{peer} was refused: it has no invitation, and --from does not name it"),
        }
    }

    /// The message for the peer.
    pub(crate) fn there(&self) -> String {
        format!("the peer does not admit this id, {}", self.peer)
    }
}

/// Limits on streams.
struct Limits {
    requests: Arc<FairSemaphore>,
    connections: Arc<FairSemaphore>,
}

async fn serve(listener: Listener, allowed: Arc<ForwardArgs>) {
    let limits = Arc::new(Limits {
        requests: FairSemaphore::new(MAX_ASKING),
        connections: FairSemaphore::new(MAX_SERVED),
    });
    let not_admitted = Arc::new(Limits {
        requests: FairSemaphore::new(MAX_REFUSED),
        connections: limits.connections.clone(),
    });
    let mut refused = 0_u64;
    while let Some(connection) = listener.accept().await {
        let peer = connection.peer();
        let Err(why) = allowed.admits(peer) else {
            tracing::info!(%peer, "a peer forwards to this node");
            tokio::spawn(serve_connection(connection, allowed.clone(), limits.clone()));
            continue;
        };
        refused += 1;
        if refused <= LOGGED_REFUSALS || refused.is_power_of_two() {
            tracing::warn!(refused, "{}", why.here());
        }
        // Its first requests are answered with the reason.
        let refusing = serve_connection(connection, allowed.clone(), not_admitted.clone());
        tokio::spawn(timeout(REQUEST_WITHIN, refusing));
    }
}

async fn serve_connection(connection: Connection, allowed: Arc<ForwardArgs>, limits: Arc<Limits>) {
    let peer = connection.peer();
    while let Ok(stream) = connection.accept().await {
        // New ids cost nothing, so the limits apply to the address of the peer, or of its relay.
        let at = connection.path().borrow().remote;
        let source = at.map_or_else(|| Source::of_id(peer), |at| Source::of_host(at.ip()));
        let Some(request) = limits.requests.take(source) else {
            tracing::debug!(%peer, "a stream was closed: too many requests at a time");
            continue;
        };
        let (allowed, limits) = (allowed.clone(), limits.clone());
        tokio::spawn(async move {
            if let Err(error) = serve_stream(stream, peer, source, &allowed, &limits, request).await {
                tracing::debug!(%peer, %error, "a forwarded connection failed");
            }
        });
    }
}

async fn serve_stream(
    mut stream: Stream,
    peer: NodeId,
    source: Source,
    allowed: &ForwardArgs,
    limits: &Limits,
    request: Permit,
) -> io::Result<()> {
    let asked = timeout(REQUEST_WITHIN, request::read(&mut stream)).await??;
    let connected = match asked {
        Ok(target) => connect(&target, peer, source, allowed, limits).await,
        Err(why) => Err(why),
    };
    match connected {
        Ok((socket, _served)) => {
            timeout(REQUEST_WITHIN, request::answer(&mut stream, Ok(()))).await??;
            drop(request);
            splice(stream, socket, |_| (), |_| ()).await
        }
        Err(why) => {
            let refusing = async {
                request::answer(&mut stream, Err(&why)).await?;
                tokio::io::AsyncWriteExt::shutdown(&mut stream).await
            };
            timeout(REQUEST_WITHIN, refusing).await?
        }
    }
}

/// Connects to the target, or returns the reason why not, for the peer.
async fn connect(
    target: &Target,
    peer: NodeId,
    source: Source,
    allowed: &ForwardArgs,
    limits: &Limits,
) -> Result<(Local, Permit), String> {
    if let Err(why) = allowed.admits(peer) {
        return Err(why.there());
    }
    if !allowed.allow_forward.iter().any(|may| may.is(target)) {
        return Err(format!("the peer does not allow forwarding to {target}"));
    }
    let Some(permit) = limits.connections.take(source) else {
        return Err("the peer forwards too many connections; try again later".to_owned());
    };
    let dial = TcpStream::connect((target.host(), target.port));
    match timeout(CONNECT_WITHIN, dial).await {
        Ok(Ok(socket)) => Ok((Local::new(socket), permit)),
        Ok(Err(error)) => Err(format!("the peer cannot connect to {target}: {error}")),
        Err(_) => Err(format!("the peer got no answer from {target}")),
    }
}
