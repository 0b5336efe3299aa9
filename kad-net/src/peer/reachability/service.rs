//! The task that drives the NAT [`Agent`]: sends its requests over pooled connections, answers
//! those of peers, and reports what the agent finds out.

mod requests;

use std::collections::BTreeMap;

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use kad_core::{Contact, Duration, Instant, Keypair, NodeId};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::NetworkReport;
use super::circuits::Closing;
use super::client::{REQUEST_TIMEOUT, ask, ask_or_reconnect};
use super::prober::Prober;
use crate::nat::NatConfig;
use crate::nat::agent::{Action, Agent, Connection, Event, NoAnswer};
use crate::nat::observation::Family;
use crate::nat::reachability::Mode;
use crate::nat::relay::Relay;
use crate::peer::PeerNetwork;
use crate::peer::sideband::{AcceptedConnection, ReceivedProbe};

use crate::quic::address::{NodeAddress, is_virtual};
use crate::quic::config::MAX_UNCHECKED_TIME;
use crate::quic::dial;
use crate::quic::dual_stack::{has_default_route, has_route};
use crate::quic::pool::{ConnectionGuard, PooledConnection};
use crate::quic::state::Request;
use crate::wire::Scope;
use crate::wire::nat::{NatRefusal, NatRequest, NatResponse};

/// Pending requests of this node, mostly about closed circuits. Full: further ones count as not
/// answered.
const MAX_PENDING_REQUESTS: usize = 512;

/// Interval of checks of the pooled connections.
const TICK: Duration = Duration::from_secs(1);

/// Shortest interval of refreshes because of silent paths, so that malicious peers cannot cause
/// more.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout of CHECK, for which the peer asks another node first, and of RESERVE with its dial; a
/// little less than the state machines wait.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(9);

/// Claimed addresses of servers that are dialled per second.
const CLAIMS_PER_TICK: usize = 3;

/// Time without a result after which the log has a hint for the operator.
const UNDECIDED_HINT_DELAY: Duration = Duration::from_secs(180);

/// The answer to a request of the agent.
struct Completion {
    peer: NodeId,
    request: NatRequest,
    answer: Result<NatResponse, NoAnswer>,
    /// The connection to keep if the peer is a relay of this node: that of a granted reservation,
    /// or a new one after the address of this node has changed.
    pooled: Option<ConnectionGuard>,
}

/// The state of the task that drives the NAT agent.
pub(crate) struct Service {
    network: Arc<PeerNetwork>,
    agent: Agent,
    prober: Prober,
    /// Connections to relays with a reservation. They stay in use.
    relays: BTreeMap<NodeId, ConnectionGuard>,
    /// Connections of peers with a reservation or a circuit here. They stay in use.
    clients: BTreeMap<NodeId, ConnectionGuard>,
    /// Requests and dials in flight; those with `None` as result are of no interest to the agent.
    pending: FuturesUnordered<BoxFuture<'static, Option<Completion>>>,
    requests: mpsc::Receiver<Request>,
    closed_circuits: mpsc::Receiver<Closing>,
    probes: mpsc::Receiver<ReceivedProbe>,
    connections: mpsc::Receiver<AcceptedConnection>,
    next_tick: Instant,
    /// Interval of refreshes at relays.
    refresh_interval: Duration,
    /// Next refresh at the relays of open circuits.
    refresh_circuits_at: Instant,
    /// The latest or next refresh because of a silent path.
    early_refresh_at: Instant,
    is_early_refresh_due: bool,
    has_warned: bool,
}

/// A secret seed, different after each start.
fn secret_seed(keypair: &Keypair) -> [u8; 32] {
    // The standard library takes hasher keys from the operating system.
    let mut hasher = blake3::Hasher::new_derive_key("nautilus-kad 2026-11 reach seed");
    hasher.update(keypair.secret());
    for part in 0..4_u64 {
        hasher.update(&RandomState::new().hash_one(part).to_be_bytes());
    }
    *hasher.finalize().as_bytes()
}

impl Service {
    /// The only service of a transport. `bound` are the local addresses of its sockets.
    pub(crate) fn new(
        network: Arc<PeerNetwork>,
        config: NatConfig,
        keypair: &Keypair,
        bound: Vec<SocketAddr>,
        requests: mpsc::Receiver<Request>,
        closed_circuits: mpsc::Receiver<Closing>,
    ) -> Self {
        let seed = secret_seed(keypair);
        if let Some(mut relay) = config.relay.clone() {
            // Each reservation keeps a connection open, and half of the pool is for other uses.
            relay.reservations = relay
                .reservations
                .min(network.transport.limits.connections / 2);
            network.sideband.serve_relay(if config.links_peers {
                Relay::for_trusted_peers(&seed)
            } else {
                Relay::new(relay, &seed)
            });
        }
        let refresh_interval = config.refresh_interval;
        let idle_timeout = network
            .transport
            .limits
            .idle_timeout
            .min(MAX_UNCHECKED_TIME);
        Self {
            closed_circuits,
            probes: network.sideband.probes().expect("there is one service"),
            connections: network
                .sideband
                .connections()
                .expect("there is one service"),
            prober: Prober::new(&network, bound.clone()),
            agent: Agent::new(config, idle_timeout, bound, &seed),
            relays: BTreeMap::new(),
            clients: BTreeMap::new(),
            pending: FuturesUnordered::new(),
            next_tick: Instant::ZERO,
            refresh_interval,
            refresh_circuits_at: Instant::ZERO,
            early_refresh_at: Instant::ZERO,
            is_early_refresh_due: false,
            has_warned: false,
            network,
            requests,
        }
    }

    /// Runs until the transport is closed.
    pub(crate) async fn run(mut self) {
        let network = self.network.clone();
        let mut silent_paths = network.sessions.silences();
        self.on_local_change();
        loop {
            self.publish();
            let timer = self.next_deadline().map(|due| network.sleep_until(due));
            tokio::select! {
                Some(completion) = self.pending.next(), if !self.pending.is_empty() => {
                    if let Some(completion) = completion {
                        self.on_completion(completion);
                    }
                }
                Some(()) = OptionFuture::from(timer) => self.on_timeout(),
                () = network.reachability.wakeup.notified() => self.on_local_change(),
                Ok(()) = silent_paths.changed() => self.on_silent_path(),
                Some((pooled, circuit)) = self.closed_circuits.recv() => {
                    self.notify(pooled, NatRequest::Close { circuit });
                }
                Some(ReceivedProbe { from, nonce, is_unsolicited }) = self.probes.recv() => {
                    tracing::debug!(%from, unsolicited = is_unsolicited, "a probe has arrived");
                    self.handle(Event::ProbeReceived { from, nonce, is_unsolicited });
                }
                Some(AcceptedConnection { from, is_unsolicited }) = self.connections.recv() => {
                    tracing::debug!(%from, unsolicited = is_unsolicited, "a peer has connected");
                    self.handle(Event::InboundConnection { from, is_unsolicited });
                }
                request = self.requests.recv() => match request {
                    Some(request) => self.on_inbound(request),
                    None => return,
                },
            }
        }
    }

    fn now(&self) -> Instant {
        self.network.now()
    }

    fn next_deadline(&self) -> Option<Instant> {
        let relay = self.network.sideband.relay().map(Mutex::lock);
        let ticks = self.agent.queries_peers()
            || !self.clients.is_empty()
            || !self.relays.is_empty()
            || !self.network.circuits.is_empty();
        [
            self.agent.poll_timeout(),
            relay.and_then(|relay| relay.poll_timeout()),
            ticks.then_some(self.next_tick),
            self.is_early_refresh_due.then_some(self.early_refresh_at),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn on_timeout(&mut self) {
        let now = self.now();
        self.handle(Event::Timeout);
        if self.is_early_refresh_due && self.early_refresh_at <= now {
            self.is_early_refresh_due = false;
            self.handle(Event::PathSuspected);
            self.refresh_circuits_at = now;
            self.next_tick = now;
        }
        if self.next_tick <= now {
            self.next_tick = now + TICK;
            self.check_held_connections();
            self.report_connections();
            self.refresh_circuits(now);
            self.dial_claimed_addresses(now);
            self.warn_if_undecided(now);
        }
    }

    /// The addresses or connections of this node have changed.
    fn on_local_change(&mut self) {
        let local_network = self.network.reachability.local_network.lock().clone();
        self.handle(Event::LocalNetwork(local_network));
        if self
            .network
            .reachability
            .is_first_node
            .swap(false, Ordering::Relaxed)
        {
            self.handle(Event::FirstNode);
        }
        let new_policy = self.network.reachability.new_policy.lock().take();
        if let Some(policy) = new_policy {
            self.handle(Event::ModePolicy(policy));
        }
        self.check_held_connections();
        if self.agent.needs_servers() || self.agent.scope() == Scope::Any {
            self.report_connections();
        }
    }

    /// A path has fallen silent, perhaps because the address of this node has changed.
    fn on_silent_path(&mut self) {
        if !self.is_early_refresh_due {
            self.early_refresh_at = self.now().max(self.early_refresh_at + MIN_REFRESH_INTERVAL);
            self.is_early_refresh_due = true;
        }
    }

    /// Passes an event to the agent, and carries out its actions.
    fn handle(&mut self, event: Event) {
        let mut out = Vec::new();
        let network = self.network.clone();
        let mut relay = network.sideband.relay().map(Mutex::lock);
        self.agent
            .handle(network.now(), relay.as_deref_mut(), event, &mut out);
        drop(relay);
        self.perform(out);
    }

    fn perform(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Request { peer, request } => self.ask_peer(peer, request),
                Action::Reserve { relay, address } => self.reserve(relay, address),
                Action::Probe(probe) => self.prober.send(&self.network, probe),
                Action::Claimed { peer, address } => {
                    self.network
                        .transport
                        .address_book
                        .claim(self.now(), peer, address);
                }
                Action::Discard { relay } => {
                    if let Some(pooled) = self.relays.get(&relay) {
                        self.network.transport.pool.discard(pooled);
                    }
                }
                Action::NetworkChanged => self.network.network_changed(),
                Action::EnteredGlobalScope => {
                    if self.network.links.is_none() {
                        tracing::info!(
                            "this node has connected to nodes of the internet, and now checks \
                             whether others can reach it there"
                        );
                    }
                    self.network.connector.enter_global_scope();
                }
                Action::Mode(mode) => {
                    tracing::info!(?mode, "the reachability checks have chosen the mode");
                }
            }
        }
        let agent = &self.agent;
        self.relays
            .retain(|relay, _| agent.has_reservation_at(relay));
    }

    fn on_completion(&mut self, completion: Completion) {
        let Completion {
            peer,
            request,
            answer,
            pooled,
        } = completion;
        if let Some(pooled) = pooled
            && (request == NatRequest::Reserve || self.relays.contains_key(&peer))
        {
            self.relays.insert(peer, pooled);
        }
        self.handle(Event::Answered {
            peer,
            request,
            answer,
        });
    }

    fn is_full(&self) -> bool {
        self.pending.len() >= MAX_PENDING_REQUESTS
    }

    /// The open connection to a peer.
    fn connection(&self, peer: &NodeId) -> Option<ConnectionGuard> {
        let held = self.relays.get(peer).or_else(|| self.clients.get(peer));
        let held = held.filter(|pooled| is_open(pooled)).cloned();
        held.or_else(|| self.network.transport.pool.get(peer))
            .or_else(|| self.network.circuits.relay_connections().remove(peer))
    }

    /// Sends a request of the agent.
    fn ask_peer(&self, peer: NodeId, request: NatRequest) {
        let pooled = self.connection(&peer).filter(|_| !self.is_full());
        let network = self.network.clone();
        let timeout = match request {
            NatRequest::Check { .. } => LONG_REQUEST_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        self.pending.push(Box::pin(async move {
            let (answer, new) = match pooled {
                Some(pooled) => ask_or_reconnect(&network, &pooled, &request, timeout).await,
                None => (Err(NoAnswer::NoResponse), None),
            };
            Some(Completion {
                peer,
                request,
                answer,
                pooled: new,
            })
        }));
    }

    /// Requests a reservation over a connection in the address family of `address`.
    fn reserve(&self, relay: NodeId, address: SocketAddr) {
        let now = self.now();
        let network = self.network.clone();
        let reached = network
            .transport
            .address_book
            .get(now, &relay, Family::of(address.ip()));
        // A claimed address may be that of a third party.
        let may_dial = reached == Some(address) || network.connector.may_dial(now, address.ip());
        let reserving = async move {
            if !may_dial {
                return Err(NoAnswer::Refused(NatRefusal::Busy));
            }
            let pooled = dial::get_or_dial_in_family(
                &network.transport,
                &Contact::new(relay, address.into()),
            )
            .await;
            let pooled = pooled.map_err(|_| NoAnswer::NoResponse)?;
            let reserve = NatRequest::Reserve;
            let (answer, new) =
                ask_or_reconnect(&network, &pooled, &reserve, LONG_REQUEST_TIMEOUT).await;
            Ok((new.unwrap_or(pooled), answer?))
        };
        self.pending.push(Box::pin(async move {
            let result = tokio::time::timeout(LONG_REQUEST_TIMEOUT, reserving).await;
            let (pooled, answer) = match result.unwrap_or(Err(NoAnswer::NoResponse)) {
                Ok((pooled, answer)) => (Some(pooled), Ok(answer)),
                Err(error) => (None, Err(error)),
            };
            Some(Completion {
                peer: relay,
                request: NatRequest::Reserve,
                answer,
                pooled,
            })
        }));
    }

    /// Sends a request whose answer does not matter, unless too many are pending.
    fn notify(&self, pooled: ConnectionGuard, request: NatRequest) {
        if !self.is_full() {
            let network = self.network.clone();
            self.pending.push(Box::pin(async move {
                let _ = ask(&network, &pooled, &request, REQUEST_TIMEOUT).await;
                None
            }));
        }
    }

    /// Passes all pooled connections to the agent.
    fn report_connections(&mut self) {
        let transport = &self.network.transport;
        let now = self.now();
        let report = |pooled: Arc<PooledConnection>| {
            let other = Family::of(pooled.address.ip()).other();
            let in_both_families = transport
                .address_book
                .get(now, &pooled.peer, other)
                .is_some();
            Connection {
                in_both_families,
                ..connection(&pooled)
            }
        };
        let connections = transport.pool.connections().into_iter();
        let open = connections
            .filter(|pooled| is_open(pooled))
            .map(report)
            .collect();
        let routes = [Family::V4, Family::V6].into_iter();
        let routes = routes
            .filter(|family| !transport.is_udp || has_default_route(*family))
            .collect();
        self.handle(Event::Connections { open, routes });
    }

    /// Detects closed connections to relays and of clients.
    fn check_held_connections(&mut self) {
        let relays = self.relays.extract_if(.., |_, pooled| !is_open(pooled));
        for (relay, _) in relays.collect::<Vec<_>>() {
            self.handle(Event::RelayGone { relay });
        }
        if let Some(relay) = self.network.sideband.relay().map(Mutex::lock) {
            self.clients.retain(|peer, _| relay.has_client(*peer));
        }
        let clients = self.clients.extract_if(.., |_, pooled| !is_open(pooled));
        for (peer, _) in clients.collect::<Vec<_>>() {
            // The peer may have opened another connection meanwhile.
            match self.network.transport.pool.get(&peer) {
                Some(other) if is_open(&other) => drop(self.clients.insert(peer, other)),
                _ => self.handle(Event::ClientGone { peer }),
            }
        }
    }

    /// Sends a request to relays with a circuit but without a reservation. Otherwise their
    /// connections would time out, and the circuits with them.
    fn refresh_circuits(&mut self, now: Instant) {
        if now < self.refresh_circuits_at {
            return;
        }
        self.refresh_circuits_at = now + self.refresh_interval;
        for relay in self.network.circuits.relay_connections().into_keys() {
            if !self.relays.contains_key(&relay) {
                self.ask_peer(relay, NatRequest::Hello);
            }
        }
    }

    /// Dials claimed addresses of servers. An address is passed on to others only after a
    /// successful dial.
    fn dial_claimed_addresses(&self, now: Instant) {
        if !self.agent.queries_peers() {
            return;
        }
        let transport = &self.network.transport;
        let claims = transport.address_book.take_claims(CLAIMS_PER_TICK);
        let is_server = self.agent.mode() == Mode::Server;
        for (peer, address) in claims.into_iter().filter(|_| is_server) {
            let is_usable = self.agent.scope().admits(address)
                && transport.endpoint_for(address.ip()).is_some()
                && has_route(address.ip());
            if is_usable && self.network.connector.may_dial(now, address.ip()) && !self.is_full() {
                let transport = transport.clone();
                self.pending.push(Box::pin(async move {
                    // `dial` records the result.
                    let _ = dial::dial(&transport, &address.into(), Some(peer)).await;
                    None
                }));
            }
        }
    }

    fn publish(&self) {
        let reachability = &self.network.reachability;
        let agent = &self.agent;
        self.network
            .transport
            .pool
            .set_client_mode(agent.mode() == Mode::Client);
        reachability
            .needs_servers
            .store(agent.needs_servers(), Ordering::Relaxed);
        let relay = |(relay, address, other_address): (NodeId, SocketAddr, Option<SocketAddr>)| {
            let both =
                other_address.and_then(|other_address| NodeAddress::new(&[address, other_address]));
            Contact::new(relay, both.unwrap_or_else(|| address.into()))
        };
        let network_report = NetworkReport {
            mode: agent.mode(),
            scope: agent.scope(),
            mapping: agent.nat_mapping(Family::V4),
            mapping_v6: agent.nat_mapping(Family::V6),
            observed: agent.observed(),
            reachable: agent.reachable().collect(),
            probe_progress: agent.probe_progress(self.now()),
            mapped: agent.mapped().to_vec(),
            lan: agent.own_addresses(),
            relays: agent.relays().map(relay).collect(),
        };
        if *reachability.network_report.borrow() != network_report {
            reachability.network_report.send_replace(network_report);
        }
    }

    /// Logs once that the checks have no result.
    fn warn_if_undecided(&mut self, now: Instant) {
        if self.has_warned
            || !self.agent.is_undecided()
            || now.since(Instant::ZERO) < UNDECIDED_HINT_DELAY
        {
            return;
        }
        self.has_warned = true;
        tracing::info!(
            servers = self.agent.servers(),
            "after {} minutes too few servers are known to find out whether others can reach this \
             node, so it stays in client mode; configure server mode or an external address if it \
             is reachable",
            UNDECIDED_HINT_DELAY.as_secs() / 60
        );
    }
}

fn is_open(pooled: &PooledConnection) -> bool {
    pooled.connection.close_reason().is_none()
}

fn connection(pooled: &PooledConnection) -> Connection {
    Connection {
        peer: pooled.peer,
        id: pooled.connection.stable_id() as u64,
        address: pooled.address,
        dialled: pooled.dialled,
        rtt: pooled.connection.rtt(),
        is_relayed: is_virtual(pooled.address.ip()),
        in_both_families: false,
    }
}
