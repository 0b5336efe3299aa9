//! Opens and accepts the streams of one connection, and turns them into channels.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::AsyncReadExt as _;
use kad_net::BoxFuture;
use kad_net::adapter::{Acceptor, Channel, Path};
use libp2p::core::upgrade::{InboundUpgrade, OutboundUpgrade, UpgradeInfo};
use libp2p::swarm::handler::{
    ConnectionEvent, DialUpgradeError, FullyNegotiatedInbound, FullyNegotiatedOutbound,
};
use libp2p::swarm::{
    ConnectionHandler, ConnectionHandlerEvent, StreamUpgradeError, SubstreamProtocol,
};
use libp2p::{PeerId, Stream, StreamProtocol};
use tokio_util::compat::{FuturesAsyncReadCompatExt as _, FuturesAsyncWriteCompatExt as _};

use crate::dialer::{OpenError, Opened};
use crate::identity::Identity;

/// The time for a stream on an open connection. It leaves a dial the time for a new connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// What all connections of a node share.
pub(crate) struct Shared {
    pub(crate) identity: Identity,
    pub(crate) protocol: StreamProtocol,
    pub(crate) acceptor: Acceptor,
}

/// The handler of a connection. An open channel keeps the connection alive.
pub struct Handler {
    upgrade: Upgrade,
    /// The adapter limits its dials, and so this queue.
    waiting: VecDeque<Opened>,
}

/// Asks a [`Handler`] for a channel.
#[derive(Debug)]
pub struct Open(pub(crate) Opened);

/// Negotiates the protocol, and authenticates the node of the peer.
#[derive(Clone)]
pub struct Upgrade {
    shared: Arc<Shared>,
    peer: PeerId,
    path: Path,
}

impl Handler {
    pub(crate) const fn new(
        shared: Arc<Shared>,
        peer: PeerId,
        path: Path,
        waiting: VecDeque<Opened>,
    ) -> Self {
        Self {
            upgrade: Upgrade { shared, peer, path },
            waiting,
        }
    }
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Open;
    type ToBehaviour = Infallible;
    type InboundProtocol = Upgrade;
    type OutboundProtocol = Upgrade;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = Open;

    fn listen_protocol(&self) -> SubstreamProtocol<Upgrade> {
        SubstreamProtocol::new(self.upgrade.clone(), ())
    }

    fn poll(
        &mut self,
        _: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Upgrade, Open, Infallible>> {
        let Some(opened) = self.waiting.pop_front() else {
            return Poll::Pending;
        };
        let protocol =
            SubstreamProtocol::new(self.upgrade.clone(), Open(opened)).with_timeout(OPEN_TIMEOUT);
        Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol })
    }

    fn on_behaviour_event(&mut self, Open(opened): Open) {
        self.waiting.push_back(opened);
    }

    fn on_connection_event(&mut self, event: ConnectionEvent<'_, Upgrade, Upgrade, (), Open>) {
        let peer = self.upgrade.peer;
        let (Open(opened), result) = match event {
            ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound {
                protocol, ..
            }) => {
                return self.upgrade.shared.acceptor.accept(protocol);
            }
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                protocol,
                info,
            }) => (info, Ok(protocol)),
            ConnectionEvent::DialUpgradeError(DialUpgradeError { error, info }) => {
                let error = match error {
                    StreamUpgradeError::NegotiationFailed => OpenError::OtherNetwork(peer),
                    StreamUpgradeError::Timeout => {
                        OpenError::Connection(peer, Some(io::ErrorKind::TimedOut.into()))
                    }
                    StreamUpgradeError::Apply(error) | StreamUpgradeError::Io(error) => {
                        OpenError::Connection(peer, Some(error))
                    }
                };
                (info, Err(error))
            }
            _ => return,
        };
        // The dial may have timed out.
        let _ = opened.send(result);
    }
}

impl Upgrade {
    fn into_channel(self, mut stream: Stream) -> BoxFuture<'static, io::Result<Channel>> {
        let Self { shared, peer, path } = self;
        Box::pin(async move {
            let node = shared.identity.exchange(&mut stream, &peer).await?;
            let (reader, writer) = stream.split();
            Ok(Channel {
                peer: node,
                name: peer.to_bytes(),
                reader: Box::new(reader.compat()),
                writer: Box::new(writer.compat_write()),
                path: Box::new(move || path),
            })
        })
    }
}

/// A stopped node no longer offers its protocol.
impl UpgradeInfo for Upgrade {
    type Info = StreamProtocol;
    type InfoIter = Option<StreamProtocol>;

    fn protocol_info(&self) -> Self::InfoIter {
        (!self.shared.acceptor.is_closed()).then(|| self.shared.protocol.clone())
    }
}

impl InboundUpgrade<Stream> for Upgrade {
    type Output = Channel;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Channel>>;

    fn upgrade_inbound(self, stream: Stream, _: StreamProtocol) -> Self::Future {
        self.into_channel(stream)
    }
}

impl OutboundUpgrade<Stream> for Upgrade {
    type Output = Channel;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Channel>>;

    fn upgrade_outbound(self, stream: Stream, _: StreamProtocol) -> Self::Future {
        self.into_channel(stream)
    }
}
