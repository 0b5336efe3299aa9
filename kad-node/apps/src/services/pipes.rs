//! Pipes: a single tunnel to a program that waits for it, without a name or a port.
//!
//! The secret of an invitation selects the protocol of the connection. A request travels encrypted
//! to the node whose id the invitation has, and a peer without the secret finds no listener.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Key, NodeId};
use kad_dht::NodeError;
use kad_net::quic::Protocol;
use tokio::time::{Instant, timeout};

use super::Services;
use super::address::{Allowed, Invitation, admission};
use super::connections::{Acceptor, Caller, dial, open_local, open_remote, retry_while_starting};
use super::definition::check_allowed;
use super::error::{ServiceError, TunnelError};
use super::tunnel::Tunnel;

const SECRET_CONTEXT: &str = "nautilus-kad 2026-12 invitation";

/// The time for a connected peer to open its stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for one peer; see [`Services::listen`].
#[derive(Debug)]
pub struct PipeListener(Acceptor);

impl Services<'_> {
    /// Listens for a peer that has the `secret`, if there is one, and that `allow` lists. An empty
    /// list admits any node with the secret or, without a secret, all members.
    ///
    /// # Errors
    /// [`ServiceError::Listen`] if the node has a listener with this secret, or a second listener
    /// without a secret; [`ServiceError::NoneAllowed`], [`ServiceError::Member`].
    pub fn listen(
        self,
        secret: Option<Key>,
        mut allow: Vec<Allowed>,
    ) -> Result<PipeListener, ServiceError> {
        if secret.is_some() && allow.is_empty() {
            allow.push(Allowed::Anyone);
        }
        check_allowed(self.node, &allow)?;
        Acceptor::new(self.node, protocol(secret), move |node, peer| {
            admission(node, &allow, peer)
        })
        .map(PipeListener)
    }

    /// Opens a tunnel to a node that [listens](Self::listen), which may be this node.
    ///
    /// # Errors
    /// [`ServiceError::Tunnel`], or [`ServiceError::Member`] for an unknown name.
    pub async fn connect_pipe(self, invitation: &Invitation) -> Result<Tunnel, ServiceError> {
        let peer = self.node.members().resolve(&invitation.node)?;
        let protocol = protocol(invitation.secret);
        let opened = if peer == self.node.id() {
            open_local(self.node, &protocol).await
        } else {
            self.dial_pipe(peer, protocol).await
        };
        opened.map_err(|source| ServiceError::Tunnel {
            service: None,
            peer: self.node.members().name_or_id(peer),
            source,
        })
    }

    async fn dial_pipe(self, peer: NodeId, protocol: Protocol) -> Result<Tunnel, TunnelError> {
        let started = Instant::now();
        let mut lookup_time = None;
        if !self.node.is_member() {
            retry_while_starting(|| self.node.peers().peer_record(peer)).await?;
            lookup_time = Some(started.elapsed());
        }
        let mut tunnel = open_remote(&dial(self.node, peer, protocol).await?).await?;
        tunnel.lookup_time = lookup_time;
        Ok(tunnel)
    }
}

impl PipeListener {
    /// Waits for the first peer that opens a tunnel, and stops listening.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// Dropping the future stops listening.
    pub async fn accept(mut self) -> Result<Tunnel, NodeError> {
        // A silent peer delays no other peer. The transport limits their number.
        let mut connected = FuturesUnordered::new();
        loop {
            tokio::select! {
                caller = self.0.accept() => match caller.ok_or(NodeError::Stopped)? {
                    Caller::Local(tunnel) => return Ok(tunnel),
                    Caller::Remote(connection) => connected.push(async move {
                        let stream = timeout(STREAM_TIMEOUT, connection.accept()).await.ok()?.ok()?;
                        Some(Tunnel::remote(stream, connection))
                    }),
                },
                Some(opened) = connected.next() => if let Some(tunnel) = opened {
                    return Ok(tunnel);
                },
            }
        }
    }
}

fn protocol(secret: Option<Key>) -> Protocol {
    let digits = secret.map(|secret| {
        Key::from_bytes(blake3::derive_key(SECRET_CONTEXT, &secret.to_bytes())).to_string()
    });
    let suffix = digits
        .map(|digits| format!("/{digits:.40}"))
        .unwrap_or_default();
    Protocol::new(&format!("nautilus-kad/pipe/3{suffix}")).expect("the name has at most 60 bytes")
}
