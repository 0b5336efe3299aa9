//! Connections to peers by their id, whatever NATs lie between: reachability (AutoNAT), relays
//! (Circuit Relay v2), hole punching (DCUtR), and streams that survive a change of path.
//!
//! # Terms
//!
//! - *Circuit*: two ends between which a relay forwards UDP datagrams. To quinn, the other end has
//!   a *virtual address*.
//! - *Path*: a QUIC connection to a peer, direct or through a circuit. It carries only control
//!   messages, and shows that packets to its address arrive.
//! - *Application connection*: a QUIC connection for one protocol, which sends to the address of
//!   the best path and migrates when that changes.
//! - *Session*: all paths and application connections with one peer.
//! - *Sideband*: the datagrams on the QUIC port that are not QUIC: probes, punches, and the packets
//!   of circuits.
//!
//! # How A reaches B behind a NAT
//!
//! [`crate::nat`] describes the messages and the decisions. This list follows the connections, and
//! names their files.
//!
//! 1. B gets no probe from a host that it has not contacted, so it stays in client mode and makes
//!    reservations at relays (`reachability/service.rs`). Its peer record lists the relays and its
//!    candidate addresses.
//! 2. A starts a search with that record (`connect/search.rs`). It dials the addresses
//!    (`connect/direct.rs`), and at the same time asks a relay for a circuit, which the relay
//!    announces to B (`reachability/circuits.rs`). After 500 ms, it asks a second relay.
//! 3. A makes a QUIC handshake with B through the circuit. The result is the first path
//!    (`connect/relayed.rs`).
//! 4. A requests the application connection on that path (`session.rs`), and B passes it to its
//!    listener.
//! 5. Both exchange candidate addresses on the path (`connect/candidates.rs`). The relay then
//!    signals both to send packets to each other at the same time, which opens both NATs
//!    (`connect/hole_punch.rs`). A direct handshake yields the second path.
//! 6. The session prefers the direct path (`session/path_selection.rs`). The application connection
//!    migrates to it (`virtual_socket.rs`), and the relayed path is closed with its circuit.
//! 7. If the path falls silent or is lost, A continues at step 2. Streams stall meanwhile, and lose
//!    nothing.
//!
//! ```text
//!   connect ─► session ─┐
//!      │                ├─► sideband, virtual_socket ─► the UDP port of quic
//!      └─► reachability ┘
//! ```
//!
//! Trusted peers keep their paths, and send DHT requests over them too (`connect/links.rs`).
//!
//! All packets share the UDP port of the DHT transport, where `sideband` separates them. The
//! transport knows this module only as an [`Extension`].

mod congestion;
pub(crate) mod connect;
mod endpoint;
pub(crate) mod krpc_socket;
pub(crate) mod reachability;
pub(crate) mod session;
pub(crate) mod sideband;
mod virtual_socket;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

use kad_core::{Instant, Keypair, NodeId};
use parking_lot::Mutex;
use quinn::udp::RecvMeta;
use quinn::{AsyncUdpSocket, ClientConfig, Endpoint};
use tokio::sync::mpsc;
use tokio::time::Sleep;

use self::connect::Connector;
use self::connect::links::{self, Links};
use self::reachability::ReachabilityHandle;
use self::reachability::circuits::CircuitTable;
use self::reachability::service::Service;
use self::session::SessionTable;
use self::session::header::ConnectionId;
use self::session::path::{PathKind, PathReport};
use self::sideband::Sideband;
use self::virtual_socket::EndpointFactory;
use crate::nat::NatConfig;
use crate::nat::relay::RelayStats;
use crate::quic::address::is_virtual;
use crate::quic::clock::Clock;
use crate::quic::counters::SocketCounters;
use crate::quic::error::code;
use crate::quic::extension::{Extension, InboundConnection, SendNow};
use crate::quic::pool::PooledConnection;
use crate::quic::state::{Request, TransportState};
use crate::quic::tasks::TaskToken;
use crate::quic::{accept, tls};
use crate::semaphore::FairSemaphore;
use crate::wire::Scope;

/// Requests about NAT traversal that wait for the service, which answers most of them immediately.
/// Full: refused as busy.
pub(crate) const MAX_NAT_REQUESTS: usize = 256;

/// What all tasks for connections by id share.
pub(crate) struct PeerNetwork {
    pub(crate) transport: Arc<TransportState>,
    path_config: ClientConfig,
    pub(crate) sideband: Arc<Sideband>,
    pub(crate) reachability: ReachabilityHandle,
    circuits: CircuitTable,
    pub(crate) sessions: Arc<SessionTable>,
    pub(crate) connector: Connector,
    /// `None` without [`NatConfig::links_peers`].
    pub(crate) links: Option<Links>,
    /// Limits the paths that peers opened.
    inbound_paths: Arc<FairSemaphore>,
    /// [`EndpointFactory::server`] and [`EndpointFactory::relayed`]; empty once the transport is
    /// closed.
    endpoints: Mutex<Vec<Endpoint>>,
}

impl PeerNetwork {
    /// Starts the tasks that connect to peers by node id. `bound` lists the local addresses of the
    /// sockets.
    pub(crate) fn start(
        transport: &Arc<TransportState>,
        extension: &PeerExtension,
        config: NatConfig,
        keypair: &Keypair,
        bound: Vec<SocketAddr>,
        requests: mpsc::Receiver<Request>,
        alive: &TaskToken,
    ) -> io::Result<Arc<Self>> {
        let path_config = endpoint::path_client_config(&transport.setup);
        let factory = EndpointFactory::new(
            &transport.setup,
            path_config.clone(),
            extension.sideband.clone(),
        );
        let server = factory.server(endpoint::server_config(&transport.setup))?;
        let relayed =
            factory.relayed(config.links_peers.then(|| transport.setup.server.clone()))?;

        if config.links_peers {
            let timeout = transport.limits.handshake_timeout;
            let listening = accept::listen(
                transport.clone(),
                relayed.clone(),
                None,
                timeout,
                alive.clone(),
            );
            transport.spawn_lasting("listener", listening);
            if let Some(limit) = &transport.setup.max_upload {
                extension.sideband.relay_limit.get_or_init(|| limit.clone());
            }
        }

        let (circuits, closed_circuits) = CircuitTable::new();
        let mode = config
            .reachability
            .initial_mode(config.scope, config.is_first_node);
        let network = Arc::new_cyclic(|network| Self {
            sessions: SessionTable::new(
                transport,
                factory,
                connect::candidates_handler(network.clone()),
            ),
            inbound_paths: FairSemaphore::new(transport.limits.connections),
            transport: transport.clone(),
            path_config,
            sideband: extension.sideband.clone(),
            reachability: ReachabilityHandle::new(mode, config.scope),
            circuits,
            connector: Connector::new(&config),
            links: config.links_peers.then(Links::new),
            endpoints: Mutex::new(vec![server.clone(), relayed]),
        });

        // `set` cannot fail, because each transport has its own extension and starts only once.
        let _ = extension.network.set(Arc::downgrade(&network));
        // The dialling end uses a connection before its last handshake packet has arrived, and
        // cannot start again. So that packet may take as long as the connection waits for it.
        let limits = &transport.limits;
        let timeout = limits.handshake_timeout.max(limits.stream_deadline);
        let listening = accept::listen(transport.clone(), server, None, timeout, alive.clone());
        transport.spawn_lasting("listener", listening);

        let service = Service::new(
            network.clone(),
            config,
            keypair,
            bound,
            requests,
            closed_circuits,
        );
        transport.spawn_lasting("reachability", service.run());
        Ok(network)
    }

    pub(crate) fn now(&self) -> Instant {
        self.transport.clock.now()
    }

    fn sleep_until(&self, instant: Instant) -> Sleep {
        tokio::time::sleep_until(self.transport.clock.at(instant))
    }

    /// The endpoint that dials virtual addresses.
    pub(crate) fn relayed_endpoint(&self) -> Option<Endpoint> {
        self.endpoints.lock().last().cloned()
    }

    /// The path of DHT requests to a peer, unless it is known to be silent.
    pub(crate) fn path_to(&self, peer: &NodeId) -> Option<PathReport> {
        if let Some(session) = self.links.as_ref().and_then(|links| links.session(peer)) {
            let report = session.report().borrow().clone();
            // The first connection to a linked peer may precede the first path.
            if report.changes > 0 {
                let best = session
                    .best()
                    .borrow()
                    .clone()
                    .filter(|best| !best.is_suspect())?;
                return Some(PathReport {
                    rtt: Some(best.connection.rtt()),
                    ..report
                });
            }
        }
        let pooled = self
            .transport
            .pool
            .get(peer)
            .filter(|pooled| !is_virtual(pooled.address.ip()))?;
        Some(PathReport {
            kind: Some(PathKind::of_address(pooled.address)),
            remote: Some(pooled.address),
            rtt: Some(pooled.connection.rtt()),
            ..PathReport::without_path("connected for DHT requests", 1)
        })
    }

    /// The local network has changed: existing paths may be dead, and new ones may exist.
    pub(crate) fn network_changed(&self) {
        self.sessions.suspect_paths();
        self.connector.network_changed();
    }

    /// Statistics of what is relayed for others.
    pub(crate) fn relay_stats(&self) -> RelayStats {
        let relay = self.sideband.relay();
        relay.map_or_else(RelayStats::default, |relay| relay.lock().stats())
    }

    /// Closes all sessions. Returns the virtual endpoints, which notify the peers.
    pub(crate) fn shutdown(&self) -> Vec<Endpoint> {
        self.sessions.close();
        let endpoints = std::mem::take(&mut *self.endpoints.lock());
        for endpoint in &endpoints {
            endpoint.close(code::SHUTDOWN, b"");
        }
        endpoints
    }
}

/// The application connection whose streams an inbound QUIC connection carries.
fn carrier_id(connection: &quinn::Connection) -> Option<ConnectionId> {
    ConnectionId::from_name(&tls::server_name(connection)?)
}

/// Connects the DHT transport to this module.
pub(crate) struct PeerExtension {
    pub(crate) sideband: Arc<Sideband>,
    network: OnceLock<Weak<PeerNetwork>>,
}

impl PeerExtension {
    pub(crate) fn new(sockets: Arc<SocketCounters>, clock: Clock) -> Self {
        Self {
            sideband: Arc::new(Sideband::new(sockets, clock)),
            network: OnceLock::new(),
        }
    }

    fn network(&self) -> Option<Arc<PeerNetwork>> {
        self.network.get()?.upgrade()
    }
}

impl Extension for PeerExtension {
    fn socket_opened(&self, send_now: &Arc<SendNow>, quic: &Arc<dyn AsyncUdpSocket>) {
        self.sideband.socket_opened(send_now, quic);
    }

    fn received(&self, batch: &mut [u8], meta: &RecvMeta) -> usize {
        self.sideband.received(batch, meta)
    }

    fn transmitting(&self, to: IpAddr) {
        // Only `contacting` adds hosts, as an answer to a forged address proves nothing.
        self.sideband.refresh_contacted(to);
    }

    fn contacting(&self, host: IpAddr) {
        self.sideband.mark_contacted(host);
    }

    fn handshake_started(&self, from: SocketAddr) -> bool {
        let is_unsolicited = !self.sideband.has_contacted(from.ip());
        self.sideband.punches.on_handshake(from);
        is_unsolicited
    }

    fn host_behind_relay(&self, virtual_address: SocketAddr) -> Option<IpAddr> {
        Some(
            self.network()?
                .circuits
                .get(virtual_address)?
                .info
                .peer_host,
        )
    }

    fn is_carrier(&self, connection: &quinn::Connection) -> bool {
        carrier_id(connection).is_some()
    }

    /// Dispatches an inbound connection: an application connection, a path, or one for DHT
    /// requests.
    fn connected(&self, inbound: InboundConnection) -> Option<quinn::Connection> {
        let network = self.network()?;
        let InboundConnection {
            connection,
            peer,
            from,
            is_unsolicited,
        } = inbound;
        if let Some(id) = carrier_id(&connection) {
            let transport = network.transport.clone();
            transport.tasks.spawn(session::accept::accept_connection(
                network, connection, peer, id,
            ));
            return None;
        }
        if Scope::Global.admits_host(from.ip()) {
            // The first node of a public network may never dial.
            network.connector.enter_global_scope();
        }
        if !is_virtual(from.ip()) {
            self.sideband.report_connection(from, is_unsolicited);
            self.sideband.mark_contacted(from.ip());
        }
        if tls::is_peer_protocol(&connection) {
            let path = connect::inbound_path(&network, from);
            session::accept::accept_path(&network, connection, peer, path);
            return None;
        }
        if is_virtual(from.ip()) && network.links.is_none() {
            // DHT requests go only over links, and to nodes that can be dialled.
            network.transport.counters.refused.fetch_add(1, Relaxed);
            connection.close(code::UNUSED, b"");
            return None;
        }
        Some(connection)
    }

    fn connections_to(&self, peer: &kad_core::NodeId) -> Vec<quinn::Connection> {
        self.network()
            .map(|network| network.sessions.paths_to(peer))
            .unwrap_or_default()
    }

    fn dialled(&self, host: IpAddr) {
        if let Some(network) = self.network() {
            network.reachability.on_dialled(host);
        }
    }

    fn pooled(&self, pooled: &Arc<PooledConnection>) {
        if let Some(network) = self.network() {
            links::on_connection(&network, pooled);
        }
    }

    fn disconnected(&self) {
        if let Some(network) = self.network() {
            network.reachability.on_disconnected();
        }
    }
}
