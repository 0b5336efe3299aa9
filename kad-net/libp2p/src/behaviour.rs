//! The part of a node that lives in the swarm: it chooses or dials connections, and follows the swarm's
//! addresses.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use kad_net::adapter::{Acceptor, Path};
use kad_net::wire::Scope;
use libp2p::core::transport::PortUse;
use libp2p::core::{ConnectedPoint, Endpoint};
use libp2p::multiaddr::Protocol;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, ExternalAddresses, FromSwarm, ListenAddresses,
    NetworkBehaviour, NotifyHandler, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, StreamProtocol};
use tokio::sync::mpsc;

use crate::address::{listening, may_dial};
use crate::dialer::{OpenError, Opened, Request, Reuse, SwarmDialer};
use crate::handler::{Handler, Open, Shared};
use crate::identity::Identity;
use crate::new_listeners::NewListeners;
use crate::relay_dials::RelayDials;
use crate::route::{Hop, is_relayed, is_websocket, path_of, relay_of, without_peer};

/// Dials of this behaviour in the swarm, which may go on after the node has given them up. Full: refused.
const MAX_DIALS: usize = 1024;

/// The DHT in a swarm. It emits no events, as the [`Node`](kad_dht::Node) returns all results.
#[must_use = "the node cannot reach peers until the behaviour is in a swarm that is polled"]
pub struct Behaviour {
    shared: Arc<Shared>,
    dialer: SwarmDialer,
    requests: mpsc::Receiver<Request>,
    /// The connections of the swarm to each peer, oldest first, and whether each is direct.
    connections: HashMap<PeerId, Vec<(ConnectionId, bool)>>,
    dials: HashMap<ConnectionId, Dial>,
    relay_dials: RelayDials,
    new_listeners: NewListeners,
    listening: ListenAddresses,
    external: ExternalAddresses,
}

/// A dial, and the request that waits for it. Another new connection to the peer may serve that request.
struct Dial {
    peer: PeerId,
    reuse: Reuse,
    opened: Option<Opened>,
}

impl Behaviour {
    pub(crate) fn new(
        identity: Identity,
        protocol: StreamProtocol,
        acceptor: Acceptor,
        dialer: SwarmDialer,
        requests: mpsc::Receiver<Request>,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                identity,
                protocol,
                acceptor,
            }),
            dialer,
            requests,
            connections: HashMap::new(),
            dials: HashMap::new(),
            relay_dials: RelayDials::default(),
            new_listeners: NewListeners::default(),
            listening: ListenAddresses::default(),
            external: ExternalAddresses::default(),
        }
    }

    /// Passes a request to the newest connection to its peer, preferably a direct connection, or dials.
    fn on_request(&mut self, mut request: Request) -> Option<ToSwarm<Infallible, Open>> {
        if request.opened.is_closed() {
            return None;
        }

        let peer = request.peer;
        let connections = self.connections.get(&peer).into_iter().flatten();
        let usable = connections.filter(|(_, is_direct)| request.reuse.allows(*is_direct));
        if let Some((id, _)) = usable.max_by_key(|(_, is_direct)| *is_direct) {
            let handler = NotifyHandler::One(*id);
            return Some(ToSwarm::NotifyHandler {
                peer_id: peer,
                handler,
                event: Open(request.opened),
            });
        }

        if self.dials.len() + self.relay_dials.len() >= MAX_DIALS {
            let _ = request.opened.send(Err(OpenError::TooManyDials));
            return None;
        }
        request
            .routes
            .retain(|route| may_dial(route, request.scope) || self.is_own_relay(route));
        if let Some((relay, address)) = request.routes.first().and_then(relay_of)
            && !self.connections.contains_key(&relay)
        {
            let opts = self.relay_dials.wait(request, relay, address)?;
            return Some(ToSwarm::Dial { opts });
        }

        let opts = dial_opts(peer, request.routes);
        let dial = Dial {
            peer,
            reuse: request.reuse,
            opened: Some(request.opened),
        };
        self.dials.insert(opts.connection_id(), dial);
        Some(ToSwarm::Dial { opts })
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        std::task::ready!(self.new_listeners.poll_settled(cx));
        match self.relay_dials.pop_ready() {
            Some(request) => Poll::Ready(Some(request)),
            None => self.requests.poll_recv(cx),
        }
    }

    fn is_own_relay(&self, route: &Multiaddr) -> bool {
        is_relayed(route)
            && self
                .listening
                .iter()
                .any(|own| without_peer(own.clone()) == *route)
    }

    fn new_handler(&mut self, id: ConnectionId, peer: PeerId, path: Path) -> Handler {
        let is_direct = matches!(path, Path::Direct(_));
        let is_served = |(dialled, dial): &(&ConnectionId, &mut Dial)| {
            **dialled == id || dial.peer == peer && dial.reuse.allows(is_direct)
        };
        let served = self.dials.iter_mut().filter(is_served);
        let waiting = VecDeque::from_iter(served.filter_map(|(_, dial)| dial.opened.take()));
        Handler::new(self.shared.clone(), peer, path, waiting)
    }

    fn inbound_path(&self, local: &Multiaddr, remote: &Multiaddr) -> Path {
        if is_relayed(local) {
            path_of(local)
        } else if self.may_be_proxied(local, remote) {
            Path::Relayed(Scope::Global)
        } else {
            path_of(remote)
        }
    }

    /// Whether the private source of an inbound connection may be a reverse proxy of this swarm.
    fn may_be_proxied(&self, local: &Multiaddr, remote: &Multiaddr) -> bool {
        let is_public_websocket = |address: &Multiaddr| {
            is_websocket(address) && Hop::of(address).is_some_and(Hop::is_public)
        };
        is_websocket(local)
            && !Hop::of(remote).is_some_and(Hop::is_public)
            && self.external.iter().any(is_public_websocket)
    }

    fn on_connected(&mut self, peer: PeerId, id: ConnectionId, endpoint: &ConnectedPoint) {
        self.dials.remove(&id);
        self.relay_dials.on_ended(id, Ok::<_, Infallible>(peer));

        let path = match endpoint {
            ConnectedPoint::Dialer { address, .. } => path_of(address),
            ConnectedPoint::Listener {
                local_addr,
                send_back_addr,
            } => self.inbound_path(local_addr, send_back_addr),
        };
        let is_direct = matches!(path, Path::Direct(_));
        let connections = self.connections.entry(peer).or_default();
        let had_only_relays =
            !connections.is_empty() && connections.iter().all(|(_, is_direct)| !is_direct);
        connections.push((id, is_direct));

        // After hole punching, the requests move to the direct connection.
        let acceptor = self.shared.acceptor.clone();
        if had_only_relays && is_direct && acceptor.is_relayed(&peer.to_bytes()) {
            let dialer = self.dialer.clone();
            self.shared.acceptor.spawn(async move {
                if let Ok(channel) = dialer
                    .open(peer, Vec::new(), Scope::Global, Reuse::Direct)
                    .await
                {
                    acceptor.accept(channel);
                }
            });
        }
    }

    fn on_disconnected(&mut self, peer: PeerId, id: ConnectionId) {
        let connections = self.connections.entry(peer).or_default();
        connections.retain(|(other, _)| *other != id);
        if connections.is_empty() {
            self.connections.remove(&peer);
        }
    }
}

fn dial_opts(peer: PeerId, routes: Vec<Multiaddr>) -> DialOpts {
    let has_udp = routes
        .iter()
        .flatten()
        .any(|protocol| matches!(protocol, Protocol::Udp(_)));
    let options = DialOpts::peer_id(peer)
        .condition(PeerCondition::Always)
        .addresses(routes)
        .extend_addresses_through_behaviour();

    // Two nodes that dial each other from their listening TCP ports get one connection with two diallers,
    // whose handshake fails.
    if has_udp {
        options
    } else {
        options.allocate_new_port()
    }
    .build()
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Handler;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.new_handler(id, peer, self.inbound_path(local, remote)))
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        remote: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.new_handler(id, peer, path_of(remote)))
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        self.new_listeners.on_swarm_event(&event);
        let is_listening_changed = self.listening.on_swarm_event(&event);
        let is_external_changed = self.external.on_swarm_event(&event);
        if is_listening_changed || is_external_changed {
            let addresses = self.external.iter().chain(self.listening.iter());
            self.shared
                .acceptor
                .set_listening(listening(&self.shared.identity.peer, addresses));
        }

        match event {
            FromSwarm::ConnectionEstablished(event) => {
                self.on_connected(event.peer_id, event.connection_id, event.endpoint);
            }
            FromSwarm::ConnectionClosed(event) => {
                self.on_disconnected(event.peer_id, event.connection_id);
            }
            FromSwarm::DialFailure(event) => {
                self.relay_dials
                    .on_ended(event.connection_id, Err(event.error));
                if let Some(Dial {
                    peer,
                    opened: Some(opened),
                    ..
                }) = self.dials.remove(&event.connection_id)
                {
                    // The dial may have timed out.
                    let _ = opened.send(Err(OpenError::Dial(peer, event.error.to_string())));
                }
            }
            _ => {}
        }
    }

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, event: Infallible) {
        match event {}
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<Infallible, Open>> {
        while let Poll::Ready(Some(request)) = self.poll_request(cx) {
            if let Some(action) = self.on_request(request) {
                return Poll::Ready(action);
            }
        }
        Poll::Pending
    }
}

impl fmt::Debug for Behaviour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Behaviour")
            .field("protocol", &self.shared.protocol)
            .finish_non_exhaustive()
    }
}
