//! The QUIC transport: DHT requests between authenticated nodes, and connections to peers by their
//! id.
//!
//! ```text
//!  request ─► pool ─► rpc ─► quinn ─► socket ─► UDP
//!               │ none                  ▲
//!               └────► dial ────────────┤
//!  accept ◄── queue ◄── rpc ◄── accept ◄┘
//! ```
//!
//! Each node is client and server with one Ed25519 key, and its id is a hash of that key, so that a
//! handshake proves it. The ALPN protocol name contains the network, so that nodes of different
//! networks cannot connect. Each request has a stream of its own. quinn and rustls appear in no
//! public signature.
//!
//! The transport knows no Kademlia message and has no request timeout. It repeats a request only if
//! a pooled connection turns out to be dead. It uses neither 0-RTT nor resumption, as both allow
//! replays.
//!
//! The submodules serve DHT requests only. The module `peer` adds NAT traversal and connections by
//! id through the trait `Extension`, and [`QuicTransport`] combines both.
//!
//! [`QuicLimits`] bounds all resources. A peer may also have four of the largest frames in flight
//! on a connection, and this node keeps eight unacknowledged ones for it.

pub(crate) mod accept;
pub(crate) mod address;
pub(crate) mod admission;
pub(crate) mod clock;
pub(crate) mod config;
pub(crate) mod connection_gate;
pub(crate) mod counters;
mod datagram_socket;
pub(crate) mod dial;
mod dials;
pub(crate) mod dual_stack;
pub(crate) mod duplicate;
pub(crate) mod endpoint;
pub(crate) mod error;
pub(crate) mod extension;
mod frame;
mod gauge;
pub(crate) mod pool;
pub(crate) mod rate_limit;
pub(crate) mod rpc;
pub(crate) mod socket;
pub(crate) mod state;
pub(crate) mod tasks;
pub(crate) mod tls;
mod uplink;
mod waiting_answers;
mod window_growth;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use kad_core::{Contact, Keypair, NetworkId, NodeId};
use parking_lot::Mutex;
use quinn::Endpoint;
use tokio::sync::{Semaphore, broadcast, mpsc};

pub use self::address::{NodeAddress, ParseNodeAddressError};
pub use self::config::QuicLimits;
pub use self::counters::SocketStats;
pub use self::datagram_socket::DatagramSocket;
pub use self::duplicate::KeyConflict;
pub use self::error::{BindError, QuicError};
pub use self::state::QuicReply;
pub use crate::nat::NatConfig;
pub use crate::peer::connect::AddressHints;
pub use crate::peer::krpc_socket::KrpcSocket;
pub use crate::peer::reachability::{NetworkReport, ReachabilityHandle};
pub use crate::peer::session::admission::Admission;
pub use crate::peer::session::connection::Connection;
pub use crate::peer::session::connection::error::{ConnectError, ConnectionError, DatagramError};
pub use crate::peer::session::connection::protocol::{InvalidProtocol, MAX_PROTOCOL, Protocol};
pub use crate::peer::session::connection::stream::{Stream, StreamError};
pub use crate::peer::session::listener::{ListenError, Listener};
pub use crate::peer::session::path::{PathKind, PathReport};

use self::clock::Clock;
use self::connection_gate::ConnectionGate;
use self::counters::SocketCounters;
use self::dials::Dials;
use self::duplicate::Duplicates;
use self::endpoint::Setup;
use self::pool::Pool;
use self::socket::{DemuxSocket, Socket};
use self::state::{Queues, Request, TransportState};
use self::tasks::TaskTracker;
use crate::admission::Gate;
use crate::nat::reachability::Mode;
use crate::nat::relay::RelayStats;
use crate::peer::{self, PeerExtension, PeerNetwork};
use crate::semaphore::FairSemaphore;
use crate::transport::{Answer, Inbound, MAX_FRAME, Transport, TransportStats, WireAddress as _};
use crate::wire::Scope;
use crate::wire::peer_record::PeerRecord;

/// The configuration of a [`QuicTransport`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct QuicConfig {
    /// The identity of the node.
    pub keypair: Keypair,
    /// The network; nodes of another network cannot connect.
    pub network: NetworkId,
    /// Decides which peers may connect or be dialled, also through relays. Wrap the transport in a
    /// [`Gated`](crate::admission::Gated) with the same gate. Default: all peers.
    pub gate: Gate,
    /// Addresses to listen on: at most one of each address family. Port zero is any free port.
    pub listen: Vec<SocketAddr>,
    /// A custom socket to use instead of UDP; `listen` is then ignored. Default none.
    pub socket: Option<Arc<dyn DatagramSocket>>,
    /// Resource limits.
    pub limits: QuicLimits,
    /// Reachability and relaying.
    pub nat: NatConfig,
}

impl QuicConfig {
    /// Checks that the addresses in `listen` can be bound now. Nothing stays open.
    ///
    /// # Errors
    /// As for [`QuicTransport::bind`].
    pub fn check_listen(&self) -> Result<(), BindError> {
        tokio::runtime::Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        Socket::open_all(&self.listen).map(drop)
    }

    /// A configuration with the default limits.
    #[must_use]
    pub fn new(keypair: Keypair, network: NetworkId, listen: Vec<SocketAddr>) -> Self {
        Self {
            gate: Gate::open(keypair.node_id()),
            keypair,
            network,
            listen,
            socket: None,
            limits: QuicLimits::default(),
            nat: NatConfig::default(),
        }
    }

    /// Sets `listen`.
    #[must_use]
    pub fn with_listen(self, listen: Vec<SocketAddr>) -> Self {
        Self { listen, ..self }
    }

    /// Sets `limits`.
    #[must_use]
    pub fn with_limits(self, limits: QuicLimits) -> Self {
        Self { limits, ..self }
    }
}

/// A [`Transport`] over QUIC.
///
/// Dropping it closes everything immediately; [`close`](Transport::close) waits.
pub struct QuicTransport {
    pub(crate) state: Arc<TransportState>,
    pub(crate) peers: Arc<PeerNetwork>,
    pub(crate) id: NodeId,
    network: NetworkId,
    address: NodeAddress,
    requests: tokio::sync::Mutex<mpsc::Receiver<Request>>,
}

/// Statistics beyond [`TransportStats`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuicStats {
    /// Datagrams and socket errors.
    pub socket: SocketStats,
    /// Streams of peers with an unknown type.
    pub unknown_streams: u64,
    /// Requests of peers that did not arrive in time, and answers that a peer did not read in time.
    pub slow_streams: u64,
    /// Refused streams on application connections: too many, too slow, or against the protocol.
    pub refused_streams: u64,
    /// Handshakes that had to validate their address with a Retry.
    pub retries: u64,
    /// Requests of peers about NAT traversal.
    pub nat_requests: u64,
    /// Traffic relayed for others.
    pub relay: RelayStats,
}

impl QuicTransport {
    /// Opens the sockets and accepts connections. Call it within a tokio runtime with IO and time
    /// enabled.
    ///
    /// # Errors
    /// If a socket cannot be opened. Nothing stays open.
    pub fn bind(mut config: QuicConfig) -> Result<Self, BindError> {
        // Links are long-lived paths to trusted peers. They need an admission rule to establish
        // that trust, and keep-alives to stay open.
        config.nat.links_peers &= config.gate.has_rule();
        if config.nat.links_peers {
            let limits = &mut config.limits;
            limits.idle_timeout = limits.idle_timeout.min(config::MAX_UNCHECKED_TIME);
            limits.keep_alive.get_or_insert(limits.idle_timeout / 3);
        }

        tokio::runtime::Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        let opened = match &config.socket {
            Some(socket) => vec![Socket::custom(socket.clone())],
            None => Socket::open_all(&config.listen)?,
        };
        let first = opened.first().ok_or(BindError::NoAddress)?.address;

        let keypair = &config.keypair;
        let limits = config.limits;
        let id = keypair.node_id();
        let setup = Setup::new(keypair, config.network, &limits)?;
        let duplicates = Duplicates::new(keypair.clone(), setup.certificate.clone());
        let sockets = Arc::new(SocketCounters::default());
        let clock = Clock::new();
        let tasks = TaskTracker::new();
        let token = tasks
            .token()
            .expect("the tracker is new, so it is not closed");
        let extension = Arc::new(PeerExtension::new(sockets.clone(), clock));

        let mut bound = Vec::new();
        let mut endpoints = Vec::new();
        for socket in opened {
            let address = socket.address;
            let failed = |e| BindError::from_io(address, e);
            let socket =
                DemuxSocket::wrap(socket, sockets.clone(), extension.clone(), token.clone());
            let endpoint = setup.endpoint(socket).map_err(failed)?;
            bound.push(endpoint.local_addr().map_err(failed)?);
            endpoints.push(endpoint);
        }
        let reachable: Vec<_> = bound.iter().copied().map(reachable).collect();

        let (dht, requests) = mpsc::channel(limits.max_requests().clamp(1, Semaphore::MAX_PERMITS));
        let (nat, nat_requests) = mpsc::channel(peer::MAX_NAT_REQUESTS);
        let state = Arc::new(TransportState {
            local: id,
            admission: ConnectionGate::new(config.gate),
            pool: Pool::new(id, &limits),
            validated_handshakes: FairSemaphore::new(limits.pending_handshakes),
            unvalidated_handshakes: FairSemaphore::new(limits.pending_handshakes),
            dials: Dials::new(limits.dials),
            earlier_release: std::sync::Once::new(),
            limits,
            is_udp: config.socket.is_none(),
            setup,
            sockets,
            clock,
            tasks,
            extension: extension.clone(),
            endpoints: Mutex::new(endpoints.clone()),
            queues: Mutex::new(Some(Queues { dht, nat })),
            address_book: Default::default(),
            counters: Default::default(),
            duplicates: Arc::new(duplicates),
            connections: Default::default(),
            pending_requests: Default::default(),
            waiting_answers: Default::default(),
            window_budget: Default::default(),
            handshakes: Default::default(),
        });

        let peers = PeerNetwork::start(
            &state,
            &extension,
            config.nat,
            keypair,
            bound,
            nat_requests,
            &token,
        );
        let peers = peers.map_err(|e| BindError::from_io(first, e))?;

        for endpoint in endpoints {
            let probing = Some(state.setup.probing_server.clone());
            let timeout = state.limits.handshake_timeout;
            let listening =
                accept::listen(state.clone(), endpoint, probing, timeout, token.clone());
            state.spawn_lasting("listener", listening);
        }

        Ok(Self {
            state,
            peers,
            id,
            network: config.network,
            address: NodeAddress::new(&reachable).unwrap_or_else(|| first.into()),
            requests: tokio::sync::Mutex::new(requests),
        })
    }

    /// Accepts connections of peers for this protocol, until the listener is dropped.
    ///
    /// # Errors
    /// [`ListenError`]; nothing has changed then.
    pub fn listen(&self, protocol: Protocol) -> Result<Listener, ListenError> {
        self.listen_with(protocol, |_| Admission::Public)
    }

    /// Like [`listen`](Self::listen), for the peers that `rule` admits. Other peers get
    /// [`ConnectError::NotAdmitted`]. The transport calls `rule` for each inbound path and request,
    /// so it must return immediately.
    ///
    /// # Errors
    /// As [`listen`](Self::listen).
    pub fn listen_with(
        &self,
        protocol: Protocol,
        rule: impl Fn(NodeId) -> Admission + Send + Sync + 'static,
    ) -> Result<Listener, ListenError> {
        let (listener, registration) = Listener::new(protocol.clone(), Arc::new(rule));
        self.peers.sessions.listen(protocol, registration)?;
        Ok(listener)
    }

    /// The signs from now on that another process uses this node's key. A slow receiver gets the
    /// latest 16.
    #[must_use]
    pub fn key_conflicts(&self) -> tokio::sync::broadcast::Receiver<KeyConflict> {
        self.state.duplicates.subscribe()
    }

    /// Connects to a peer by its id, over the existing path or by its peer record. It dials the
    /// addresses in the record, and connects through a relay at the same time. The first path is
    /// used, and better ones replace it later ([`Connection::path`]).
    ///
    /// # Errors
    /// [`ConnectError::Unreachable`] with the attempts if no path is found within about 15 seconds,
    /// or the refusal of the peer.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the attempt. A path that was opened stays open for
    /// [`QuicLimits::path_linger`].
    pub async fn connect(
        &self,
        to: NodeId,
        peer_record: &PeerRecord<NodeAddress>,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        self.connect_with_hints(to, peer_record, &AddressHints::default(), protocol)
            .await
    }

    /// Like [`connect`](Self::connect), with addresses from third parties. These are necessary to
    /// find a peer in the local network.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Cancel safety
    /// As [`connect`](Self::connect).
    pub async fn connect_with_hints(
        &self,
        to: NodeId,
        peer_record: &PeerRecord<NodeAddress>,
        hints: &AddressHints,
        protocol: Protocol,
    ) -> Result<Connection, ConnectError> {
        peer::connect::connect(&self.peers, to, peer_record, hints, protocol).await
    }

    /// Replaces the peer record of a connected peer. Its relays change while it is offline, so read
    /// its record again while [`Connection::path`] reports no path.
    pub fn update_peer_record(
        &self,
        peer: NodeId,
        peer_record: &PeerRecord<NodeAddress>,
        hints: &AddressHints,
    ) {
        peer::connect::update(&self.peers, peer, peer_record, hints);
    }

    /// The path that DHT requests to a peer take, with its current round-trip time. `None` without
    /// a connection, and for a linked peer whose path has fallen silent. It sends nothing.
    #[must_use]
    pub fn path_to(&self, peer: &NodeId) -> Option<PathReport> {
        self.peers.path_to(peer)
    }

    /// The peer of each new DHT connection from now on; `None` without
    /// [`NatConfig::links_peers`]. A receiver that lags by more than 64 connections misses the
    /// oldest.
    #[must_use]
    pub fn link_connections(&self) -> Option<broadcast::Receiver<Contact<NodeAddress>>> {
        Some(self.peers.links.as_ref()?.connected.subscribe())
    }

    /// Reports a change of the local network. Existing paths may be dead, so new ones are tried and
    /// preferred until an old one answers.
    pub fn network_changed(&self) {
        self.peers.network_changed();
    }

    /// Drops all datagrams from now on, in both directions, as if the machine had lost power. For
    /// tests; it cannot be undone.
    pub fn blackhole(&self) {
        self.state.sockets.blackhole();
    }

    /// Shares the UDP port with a client of BitTorrent's Mainline DHT. `None` after the first call.
    #[must_use]
    pub fn krpc_socket(&self) -> Option<KrpcSocket> {
        KrpcSocket::open(&self.peers.sideband)
    }

    /// The reachability of this node.
    #[must_use]
    pub fn reachability(&self) -> &ReachabilityHandle {
        &self.peers.reachability
    }

    /// Asks up to four connected peers to probe this node from a port to which it has sent nothing,
    /// and returns the address at which a probe has arrived. Only public addresses of the machine,
    /// and those that its router forwards, are tested. The result justifies
    /// [`ReachabilityHandle::assume_reachable`] in a network too small for a proof.
    pub async fn test_firewall(&self) -> Option<SocketAddr> {
        peer::reachability::firewall::test(&self.peers).await
    }

    /// Statistics beyond [`TransportStats`].
    #[must_use]
    pub fn quic_stats(&self) -> QuicStats {
        let counters = &self.state.counters;
        QuicStats {
            socket: self.state.sockets.stats(),
            unknown_streams: counters.unknown_streams.load(Relaxed),
            slow_streams: counters.slow_streams.load(Relaxed),
            refused_streams: self.peers.sessions.refused_streams.load(Relaxed),
            retries: counters.retries.load(Relaxed),
            nat_requests: counters.nat_requests.load(Relaxed),
            relay: self.peers.relay_stats(),
        }
    }

    /// Closes everything. The endpoints still have to notify the peers.
    fn shutdown(&self) -> Vec<Endpoint> {
        self.state.tasks.close();
        let relayed = self.peers.shutdown();
        relayed.into_iter().chain(self.state.shutdown()).collect()
    }
}

impl Transport for QuicTransport {
    type Address = NodeAddress;
    type Reply = QuicReply;
    type Error = QuicError;

    /// The id and the bound addresses.
    ///
    /// A socket on all interfaces (`0.0.0.0`, `::`) is reported as loopback, as only other nodes
    /// can observe which address reaches this machine.
    fn local(&self) -> Contact<NodeAddress> {
        Contact::new(self.id, self.address.clone())
    }

    fn network(&self) -> Option<NetworkId> {
        Some(self.network)
    }

    /// Connects to an address within [`QuicLimits::handshake_timeout`] and returns the node there,
    /// with the socket address that answered first.
    async fn identify(&self, address: &NodeAddress) -> Result<Contact<NodeAddress>, QuicError> {
        let pooled = dial::dial(&self.state, address, None).await?;
        let address = if pooled.dialled {
            pooled.address.into()
        } else {
            address.clone()
        };
        Ok(Contact::new(pooled.peer, address))
    }

    async fn request(&self, to: &Contact<NodeAddress>, frame: Bytes) -> Result<Answer, QuicError> {
        self.request_with_progress(to, frame, &|_| ()).await
    }

    async fn request_with_progress(
        &self,
        to: &Contact<NodeAddress>,
        frame: Bytes,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<Answer, QuicError> {
        if frame.len() > MAX_FRAME {
            return Err(QuicError::FrameTooLarge { size: frame.len() });
        }
        let state = &self.state;
        let gate = &state.admission.gate;
        let mut may_retry = true;
        loop {
            let has_introduced = state.admission.introduces();
            let (pooled, reused) = tokio::select! {
                biased;
                connected = peer::connect::links::get_or_dial(&self.peers, to, progress) => connected,
                () = gate.banned(to.id) => Err(gate.ban_error().into()),
            }?;
            gate.check_request(to.id, &frame)?;
            match rpc::request_with_progress(
                state,
                &pooled,
                rpc::STREAM_RPC,
                frame.clone(),
                progress,
            )
            .await
            {
                Ok((frame, rtt)) => {
                    return Ok(Answer { frame, reused, rtt });
                }
                Err(_) if state.tasks.is_closed() => return Err(QuicError::Closed),
                // The peer has restarted or closed the connection meanwhile. A new connection
                // cannot be stale.
                Err(e) if e.is_retryable && reused && may_retry => state.pool.remove(&pooled),
                // The peer has a rule, so the next connection begins with an introduction.
                Err(_) if !has_introduced && state.admission.on_closed(&pooled.connection) => {
                    state.pool.remove(&pooled);
                }
                Err(e) => {
                    // The task that serves a closed connection may remove it only later. Until
                    // then, each request would fail with this error instead of dialling again.
                    if pooled.connection.close_reason().is_some() {
                        state.pool.remove(&pooled);
                    }
                    return Err(e.error);
                }
            }
            may_retry = false;
        }
    }

    /// The addresses at which this node has reached the peer. `None` in client mode, where no
    /// contacts are passed on, and in private networks.
    fn confirmed_address(&self, to: &Contact<NodeAddress>) -> Option<NodeAddress> {
        let is_server = self.peers.reachability.network_report().borrow().mode == Mode::Server;
        if !is_server || self.peers.connector.scope() == Scope::Any {
            return None;
        }
        let pooled = self.state.pool.get(&to.id)?;
        // An inbound connection may come from another port than the server's.
        let socket = match to.address.sockets() {
            [one] if !pooled.dialled => *one,
            _ => pooled.address,
        };
        let address = self.state.with_other_family(&to.id, socket.into());
        (address != to.address).then_some(address)
    }

    /// Adds the address in the other family. In an idle network, a routing table would get it up to
    /// an hour later, and IPv6-only nodes could not reach the contact until then.
    fn add_confirmed_addresses(&self, contact: &mut Contact<NodeAddress>) {
        if self.peers.connector.scope() == Scope::Global {
            contact.address = self
                .state
                .with_other_family(&contact.id, contact.address.clone());
        }
    }

    fn disconnect(&self, peer: NodeId) {
        if let Some(pooled) = self.state.pool.get(&peer) {
            pooled.connection.close(error::code::NOT_ADMITTED, b"");
        }
        for path in self.peers.sessions.paths_to(&peer) {
            path.close(error::code::NOT_ADMITTED, b"");
        }
    }

    async fn accept(&self) -> Option<Inbound<NodeAddress, QuicReply>> {
        self.requests.lock().await.recv().await
    }

    /// Closes all connections and waits until the peers are notified and all tasks have ended, but
    /// at most two seconds. The ports are free afterwards, unless a [`QuicReply`] is still held.
    async fn close(&self) {
        let endpoints = self.shutdown();
        let all = async {
            for endpoint in endpoints {
                endpoint.wait_idle().await;
            }
            // Queued requests keep their connections and so the sockets open.
            while let Some(request) = self.accept().await {
                drop(request);
            }
            self.state.tasks.wait().await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, all).await.is_err() {
            tracing::debug!("closed without waiting for the last connection to end");
        }
    }

    fn stats(&self) -> TransportStats {
        let counters = &self.state.counters;
        TransportStats {
            connections: self.state.connections.get() as u64,
            dialled: counters.dialled.load(Relaxed),
            accepted: counters.accepted.load(Relaxed),
            refused: counters.refused.load(Relaxed),
            wrong_identity: counters.wrong_identity.load(Relaxed),
            has_duplicate_key: self.state.duplicates.is_reported(),
            requests_refused: counters.requests_refused.load(Relaxed),
            bytes_sent: counters.bytes_sent.load(Relaxed),
            bytes_received: counters.bytes_received.load(Relaxed),
        }
    }
}

impl Drop for QuicTransport {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl fmt::Debug for QuicTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicTransport")
            .field("id", &self.id)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

/// An address that reaches a bound socket from the same machine.
fn reachable(bound: SocketAddr) -> SocketAddr {
    let ip = match bound.ip() {
        IpAddr::V4(v4) if v4.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(v6) if v6.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        other => other,
    };
    SocketAddr::new(ip, bound.port())
}

/// Longest wait for the end of all connections. QUIC repeats CONNECTION_CLOSE for three probe
/// timeouts, well below a second on most paths.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use kad_core::{Keypair, Parameters};

    use super::*;

    #[tokio::test]
    async fn a_panic_in_a_long_lived_task_stops_accepting_requests() {
        let config = QuicConfig::new(
            Keypair::from_secret(&[1; 32]),
            NetworkId::new("test", &Parameters::default()),
            vec![(Ipv4Addr::LOCALHOST, 0).into()],
        );
        let transport = QuicTransport::bind(config).unwrap();
        transport
            .state
            .spawn_lasting("test", async { panic!("on purpose") });
        let accepted = tokio::time::timeout(Duration::from_secs(60), transport.accept()).await;
        assert!(accepted.unwrap().is_none());
    }
}
