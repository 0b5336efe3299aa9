//! A stack for adapters, whose channels are pipes in memory. A node's name is its id.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kad_core::{NetworkId, NodeId};
use kad_net::adapter::{Acceptor, Adapter, Channel, DialError, Dialer, Listening, Path};
use kad_net::wire::Scope;
use kad_net::{BoxFuture, Locator};
use tokio::io::{DuplexStream, duplex, split};

const PIPE_BYTES: usize = 64 * 1024;
const DIAL_TIME: Duration = Duration::from_millis(1);

/// The nodes that can dial each other.
#[derive(Clone, Default)]
pub struct Pipes(Arc<Mutex<HashMap<Vec<u8>, End>>>);

#[derive(Clone)]
struct End {
    id: NodeId,
    /// `None` if the node has only a relay.
    socket: Option<SocketAddr>,
    acceptor: Acceptor,
}

struct PipeDialer {
    pipes: Pipes,
    id: NodeId,
}

impl Pipes {
    /// Opens an adapter. Its channels are direct if both ends have a socket.
    #[must_use]
    pub fn open(&self, id: NodeId, network: NetworkId, socket: Option<SocketAddr>) -> Adapter {
        let dialer = PipeDialer {
            pipes: self.clone(),
            id,
        };
        let adapter = Adapter::new(id, &id.to_bytes(), network, dialer);
        let acceptor = adapter.acceptor();
        acceptor.set_listening(Listening {
            sockets: Vec::from_iter(socket),
            routes: b"relay".into(),
            is_public: socket.is_some_and(|socket| Scope::Global.admits(socket)),
            has_relay: true,
        });

        let end = End {
            id,
            socket,
            acceptor,
        };
        self.0
            .lock()
            .expect("nothing panics")
            .insert(id.to_bytes().into(), end);
        adapter
    }

    /// Takes the socket from a node, so that its open channels are relayed too.
    pub fn fall_back_to_relay(&self, id: NodeId) {
        let mut ends = self.0.lock().expect("nothing panics");
        ends.get_mut(&id.to_bytes()[..])
            .expect("the node was opened")
            .socket = None;
    }

    /// The channel of `own` to `peer`.
    fn channel(&self, pipe: DuplexStream, own: NodeId, peer: NodeId) -> Channel {
        let pipes = self.clone();
        let socket_of = move |id: NodeId| pipes.end(&id.to_bytes()).ok()?.socket;
        channel(pipe, peer, move || {
            socket_of(own).and_then(|_| socket_of(peer))
        })
    }

    fn end(&self, name: &[u8]) -> Result<End, DialError> {
        let ends = self.0.lock().expect("nothing panics");
        ends.get(name)
            .cloned()
            .ok_or_else(|| "no node has this name".into())
    }
}

/// Gives an adapter a channel from `peer`, and returns the peer's end as bytes.
#[must_use]
pub fn connect(acceptor: &Acceptor, peer: NodeId, socket: Option<SocketAddr>) -> DuplexStream {
    let (near, far) = duplex(PIPE_BYTES);
    acceptor.accept(channel(far, peer, move || socket));
    near
}

fn channel(
    pipe: DuplexStream,
    peer: NodeId,
    socket: impl Fn() -> Option<SocketAddr> + Send + Sync + 'static,
) -> Channel {
    let (reader, writer) = split(pipe);
    Channel {
        peer,
        name: peer.to_bytes().into(),
        reader: Box::new(reader),
        writer: Box::new(writer),
        path: Box::new(move || socket().map_or(Path::Relayed(Scope::Global), Path::Direct)),
    }
}

impl Dialer for PipeDialer {
    fn dial<'a>(
        &'a self,
        locator: &'a Locator,
        _: &'a [SocketAddr],
        _: bool,
    ) -> BoxFuture<'a, Result<Channel, DialError>> {
        Box::pin(async move {
            tokio::time::sleep(DIAL_TIME).await;
            let peer = self.pipes.end(locator.name())?;
            let (near, far) = duplex(PIPE_BYTES);
            peer.acceptor
                .accept(self.pipes.channel(far, peer.id, self.id));
            Ok(self.pipes.channel(near, self.id, peer.id))
        })
    }
}
