//! Connections to peers by their id, whatever NATs lie between: reachability (AutoNAT), relays (Circuit Relay v2), hole
//! punching (DCUtR), and streams that survive a change of path.
//!
//! ```text
//!   connect ─► session ─┐
//!      │                ├─► sideband, virtual_socket ─► the UDP port of quic
//!      └─► reachability ┘
//! ```
//!
//! - `reachability`: one task finds out whether others can reach this node, and holds reservations at relays if not.
//! - `connect`: finds paths to a peer: dials its addresses, connects through its relays, punches holes.
//! - `session`: the paths to one peer and the application connections over them.
//! - `sideband`: packets on the UDP port that are not QUIC, and those of connections that change their path.
//! - `virtual_socket`: the sockets under such connections.
//! - `krpc_socket`: the UDP port as a socket for BitTorrent's Mainline DHT.
//!
//! The DHT transport knows all of this only as an [`Extension`].

mod congestion;
pub(crate) mod connect;
mod endpoint;
pub(crate) mod krpc_socket;
pub(crate) mod reachability;
pub(crate) mod session;
pub(crate) mod sideband;
mod virtual_socket;
mod waiting;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

use kad_core::{Instant, Keypair};
use quinn::udp::RecvMeta;
use quinn::{AsyncUdpSocket, Endpoint};
use tokio::sync::mpsc;

use self::connect::Connector;
use self::endpoint::PeerSetup;
use self::reachability::service::{Service, Start, seed};
use self::reachability::{Reach, ReachConfig};
use self::session::PeerSessions;
use self::session::header::ConnectionId;
use self::sideband::Sideband;
use self::virtual_socket::{EndpointFactory, VirtualSocket};
use crate::mutex::Mutex;
use crate::nat::relay::RelayStats;
use crate::quic::address::is_virtual;
use crate::quic::clock::Clock;
use crate::quic::counters::SocketCounters;
use crate::quic::error::code;
use crate::quic::extension::{Extension, InboundConnection, SendNow};
use crate::quic::state::{Request, TransportState};
use crate::quic::tasks::TaskToken;
use crate::quic::{accept, tls};
use crate::semaphore::FairSemaphore;

/// Requests about NAT traversal that wait for the service, which answers most of them at once. Full: refused as busy.
pub(crate) const MAX_NAT_REQUESTS: usize = 256;

/// What all tasks for connections by id share.
pub(crate) struct PeerNetwork {
    pub(crate) transport: Arc<TransportState>,
    pub(crate) setup: PeerSetup,
    pub(crate) sideband: Arc<Sideband>,
    pub(crate) reach: Reach,
    pub(crate) sessions: Arc<PeerSessions>,
    pub(crate) connector: Connector,
    /// Limits the paths that peers opened.
    pub(crate) paths: Arc<FairSemaphore>,
    /// See [`VirtualSocket::endpoint`] and [`EndpointFactory::relayed`]; empty once the transport is closed.
    endpoints: Mutex<Vec<Endpoint>>,
}

impl PeerNetwork {
    /// Starts the tasks for connections by id. `bound` are the local addresses of the sockets.
    pub(crate) fn start(
        transport: &Arc<TransportState>,
        hooks: &Hooks,
        config: ReachConfig,
        keypair: &Keypair,
        bound: Vec<SocketAddr>,
        requests: mpsc::Receiver<Request>,
        alive: &TaskToken,
    ) -> io::Result<Arc<Self>> {
        let (sideband, setup) = (&hooks.sideband, PeerSetup::new(&transport.setup));
        let endpoint = VirtualSocket::endpoint(&transport.setup, &setup, sideband.clone())?;
        let factory = EndpointFactory::new(&transport.setup, &setup, sideband.clone());
        let relayed = factory.relayed()?;
        let (local, limits) = (transport.local, &transport.limits);
        let network = Arc::new(Self {
            sessions: PeerSessions::new(local, limits, transport.tasks.token(), factory),
            paths: FairSemaphore::new(limits.connections),
            transport: transport.clone(),
            setup,
            sideband: sideband.clone(),
            reach: Reach::new(config.first_role()),
            connector: Connector::new(&config),
            endpoints: Mutex::new(vec![endpoint.clone(), relayed]),
        });
        // Each transport has hooks of its own.
        let _ = hooks.network.set(Arc::downgrade(&network));
        tokio::spawn(accept::listen(transport.clone(), endpoint, alive.clone()));
        connect::begin(&network, &config);
        let driver = Service::new(Start {
            network: network.clone(),
            alive: alive.clone(),
            config,
            bound,
            requests,
            seed: seed(keypair),
        });
        // The first one always gets its channels.
        if let Some(driver) = driver {
            tokio::spawn(driver.run());
        }
        Ok(network)
    }

    pub(crate) fn now(&self) -> Instant {
        self.transport.clock.now()
    }

    /// An instant of [`now`](Self::now) for a timer.
    pub(crate) fn at(&self, instant: Instant) -> tokio::time::Instant {
        self.transport.clock.at(instant)
    }

    /// The endpoint that dials virtual addresses.
    pub(crate) fn relayed_endpoint(&self) -> Option<Endpoint> {
        self.endpoints.lock().last().cloned()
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
    pub(crate) fn shut(&self) -> Vec<Endpoint> {
        self.sessions.close();
        let endpoints = std::mem::take(&mut *self.endpoints.lock());
        for endpoint in &endpoints {
            endpoint.close(code::SHUTDOWN, b"");
        }
        endpoints
    }
}

/// Connects the DHT transport to this module.
pub(crate) struct Hooks {
    pub(crate) sideband: Arc<Sideband>,
    network: OnceLock<Weak<PeerNetwork>>,
}

impl Hooks {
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

impl Extension for Hooks {
    fn socket_opened(&self, send_now: &Arc<SendNow>, quic: &Arc<dyn AsyncUdpSocket>) {
        self.sideband.socket_opened(send_now, quic);
    }

    fn received(&self, batch: &mut [u8], meta: &RecvMeta) -> usize {
        self.sideband.received(batch, meta)
    }

    fn transmitting(&self, to: IpAddr) {
        // A dialled host or a proven address is noted in `contacting`: an answer to a forged address proves nothing.
        self.sideband.refresh_contacted(to);
    }

    fn contacting(&self, host: IpAddr) {
        self.sideband.mark_contacted(host);
    }

    fn handshake_started(&self, from: SocketAddr) -> bool {
        let is_unsolicited = !self.sideband.has_contacted(from.ip());
        self.sideband.report_handshake(from);
        is_unsolicited
    }

    fn connected(&self, inbound: InboundConnection) -> Option<quinn::Connection> {
        let network = self.network()?;
        let InboundConnection {
            connection,
            peer,
            from,
            is_unsolicited,
        } = inbound;
        let id = tls::server_name(&connection).and_then(|name| ConnectionId::from_name(&name));
        if let Some(id) = id {
            if let Some(alive) = network.transport.tasks.token() {
                tokio::spawn(async move {
                    session::accept::accept_connection(&network, connection, peer, id).await;
                    drop(alive);
                });
            }
            return None;
        }
        if !is_virtual(from.ip()) {
            self.sideband.report_connection(from, is_unsolicited);
            self.sideband.mark_contacted(from.ip());
        }
        if tls::is_of_applications(&connection) {
            let path = connect::inbound_path(&network, from);
            session::accept::accept_path(&network, connection, peer, path);
            return None;
        }
        if is_virtual(from.ip()) {
            // DHT requests go only to nodes that can be dialled.
            network.transport.counters.refused.fetch_add(1, Relaxed);
            connection.close(code::UNUSED, b"");
            return None;
        }
        Some(connection)
    }

    fn dialled(&self, host: IpAddr) {
        if let Some(network) = self.network() {
            network.reach.on_dialled(host);
        }
    }

    fn disconnected(&self) {
        if let Some(network) = self.network() {
            network.reach.on_disconnected();
        }
    }
}
