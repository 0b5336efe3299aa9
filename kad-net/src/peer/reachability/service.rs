//! The task that drives the NAT [`Agent`]: sends its requests over pooled connections, answers those of peers, and
//! reports what the agent finds out.

mod requests;

use std::collections::BTreeMap;
use std::future::Future;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kad_core::{Contact, Duration, Instant, Keypair, NodeId};
use tokio::sync::mpsc;

use super::circuits::Closing;
use super::client::{ask, ask_or_reconnect};
use super::{NetworkReport, ReachConfig};
use crate::mutex::Mutex;
use crate::nat::agent::{Action, Agent, AgentConfig, Connection, Event, NoAnswer};
use crate::nat::dial_back::Probe;
use crate::nat::observation::Family;
use crate::nat::reachability::Role;
use crate::nat::relay::Relay;
use crate::peer::PeerNetwork;
use crate::peer::sideband::{AcceptedConnection, Packet, ReceivedProbe};
use crate::peer::waiting::until;
use crate::quic::address::{QuicAddress, is_virtual};
use crate::quic::dial;
use crate::quic::dual_stack::{has_default_route, has_route};
use crate::quic::pool::{InUse, Link};
use crate::quic::state::Request;
use crate::quic::tasks::TaskToken;
use crate::wire::Scope;
use crate::wire::reach::{ReachAnswer, ReachRefusal, ReachRequest};

/// Pending requests of this node, mostly about closed circuits. Full: further ones count as not answered.
const MAX_PENDING_REQUESTS: usize = 512;

/// Interval of checks of the pooled connections.
const TICK: Duration = Duration::from_secs(1);

/// Shortest interval of refreshes because of silent paths, so that malicious peers cannot cause more.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout of requests: a round trip, and lost packets.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of CHECK, for which the peer asks another node first, and of RESERVE with its dial; a little less than the
/// state machines wait.
const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(9);

/// Claimed addresses of servers that are dialled per second.
const CLAIMS_PER_TICK: usize = 3;

/// Time without a result after which the log has a hint for the operator.
const UNDECIDED_HINT_DELAY: Duration = Duration::from_secs(180);

/// A pending request of this node, or a dial.
type PendingRequest = Pin<Box<dyn Future<Output = Completion> + Send>>;

/// A finished request or dial.
enum Completion {
    /// A request of the agent, with a new connection to the peer if the address of this node had changed.
    Answered {
        peer: NodeId,
        request: ReachRequest,
        answer: Result<ReachAnswer, NoAnswer>,
        new: Option<InUse>,
    },
    /// RESERVE, with the connection to the relay.
    Reserved {
        relay: NodeId,
        answer: Result<(InUse, ReachAnswer), NoAnswer>,
    },
    /// A request whose answer does not matter.
    Nothing,
}

/// The state of the task that drives the NAT agent.
pub(crate) struct Service {
    network: Arc<PeerNetwork>,
    alive: TaskToken,
    agent: Agent,
    /// Connections to relays with a reservation. They stay in use.
    relays: BTreeMap<NodeId, InUse>,
    /// Connections of peers with a reservation or a circuit here. They stay in use.
    clients: BTreeMap<NodeId, InUse>,
    pending: FuturesUnordered<PendingRequest>,
    requests: mpsc::Receiver<Request>,
    closed: mpsc::Receiver<Closing>,
    probes: mpsc::Receiver<ReceivedProbe>,
    connections: mpsc::Receiver<AcceptedConnection>,
    next_tick: Instant,
    /// Interval of refreshes at relays.
    refresh: Duration,
    /// Next refresh at the relays of open circuits.
    refresh_circuits_at: Instant,
    /// Latest or next refresh because of a silent path, and whether it is still due.
    suspected: (Instant, bool),
    has_warned: bool,
}

/// The parameters of a new service.
pub(crate) struct Start {
    pub(crate) network: Arc<PeerNetwork>,
    pub(crate) alive: TaskToken,
    pub(crate) config: ReachConfig,
    pub(crate) bound: Vec<SocketAddr>,
    pub(crate) requests: mpsc::Receiver<Request>,
    pub(crate) seed: [u8; 32],
}

/// A secret seed, different after each start.
pub(crate) fn seed(keypair: &Keypair) -> [u8; 32] {
    // The standard library takes hasher keys from the operating system.
    let mut hasher = blake3::Hasher::new_derive_key("nautilus-kad 2026-11 reach seed");
    hasher.update(&keypair.secret());
    for part in 0..4_u64 {
        hasher.update(&RandomState::new().hash_one(part).to_be_bytes());
    }
    *hasher.finalize().as_bytes()
}

impl Service {
    /// `None` if there is one already.
    pub(crate) fn new(start: Start) -> Option<Self> {
        let Start {
            network,
            alive,
            config,
            bound,
            requests,
            seed,
        } = start;
        if let Some(mut relay) = config.relay {
            // Each reservation keeps a connection open, and half of the pool is for other uses.
            relay.reservations = relay.reservations.min(network.transport.limits.connections / 2);
            network.sideband.serve_relay(Relay::new(relay, &seed));
        }
        let agent = AgentConfig {
            scope: config.scope,
            reachability: config.reachability,
            alone: config.alone,
            quiet: config.quiet,
            refresh: config.keep,
            idle_timeout: network.transport.limits.idle_timeout,
        };
        Some(Self {
            closed: network.reach.sessions.closed()?,
            probes: network.sideband.probes()?,
            connections: network.sideband.connections()?,
            agent: Agent::new(agent, bound, &seed),
            relays: BTreeMap::new(),
            clients: BTreeMap::new(),
            pending: FuturesUnordered::new(),
            next_tick: Instant::ZERO,
            refresh: config.keep,
            refresh_circuits_at: Instant::ZERO,
            suspected: (Instant::ZERO, false),
            has_warned: false,
            network,
            alive,
            requests,
        })
    }

    /// Runs until the transport is closed.
    pub(crate) async fn run(mut self) {
        let network = self.network.clone();
        let mut silent_paths = network.sessions.silences();
        self.on_local_change();
        loop {
            self.publish();
            let due = self.next_deadline().map(|due| network.at(due));
            tokio::select! {
                Some(completion) = self.pending.next(), if !self.pending.is_empty() => self.on_completion(completion),
                () = until(due) => self.on_timeout(),
                () = network.reach.wakeup.notified() => self.on_local_change(),
                Ok(()) = silent_paths.changed() => self.on_silent_path(),
                Some(Closing { link, session }) = self.closed.recv() => {
                    self.notify(link, ReachRequest::Close { session });
                }
                Some(ReceivedProbe { from, nonce, is_unsolicited }) = self.probes.recv() => {
                    tracing::debug!(%from, unsolicited = is_unsolicited, "a probe has arrived");
                    self.handle(Event::Probed { from, nonce, is_unsolicited });
                }
                Some(AcceptedConnection { from, is_unsolicited }) = self.connections.recv() => {
                    tracing::debug!(%from, unsolicited = is_unsolicited, "a peer has connected");
                    self.handle(Event::Called { from, is_unsolicited });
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
        let ticks = self.agent.asks()
            || !self.clients.is_empty()
            || !self.relays.is_empty()
            || self.network.reach.sessions.any();
        let (suspected, is_due) = self.suspected;
        [
            self.agent.poll_timeout(),
            relay.and_then(|relay| relay.poll_timeout()),
            ticks.then_some(self.next_tick),
            is_due.then_some(suspected),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn on_timeout(&mut self) {
        let now = self.now();
        self.handle(Event::Timeout);
        if self.suspected.1 && self.suspected.0 <= now {
            self.suspected.1 = false;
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
        self.handle(Event::LocalNetwork(self.network.reach.local_network()));
        if self
            .network
            .reach
            .presumes_reachable
            .swap(false, Ordering::Relaxed)
        {
            self.handle(Event::Alone);
        }
        self.check_held_connections();
        if self.agent.is_eager() || self.agent.scope() == Scope::Any {
            self.report_connections();
        }
    }

    /// A path has fallen silent, perhaps because the address of this node has changed.
    fn on_silent_path(&mut self) {
        let (latest, is_due) = self.suspected;
        if !is_due {
            self.suspected = (self.now().max(latest + MIN_REFRESH_INTERVAL), true);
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
                Action::Ask { peer, request } => self.ask_peer(peer, request),
                Action::Reserve { relay, at } => self.reserve(relay, at),
                Action::Probe(Probe { to, nonce }) => self.network.sideband.send(to, Packet::Probe { nonce }),
                Action::Claimed { peer, at } => self.network.transport.reached.claim(self.now(), peer, at),
                Action::Discard { relay } => {
                    if let Some(link) = self.relays.get(&relay) {
                        self.network.transport.pool.discard(link.link());
                    }
                }
                Action::NetworkChanged => self.network.network_changed(),
                Action::WentPublic => {
                    tracing::info!(
                        "this node has connected to nodes of the internet, and now checks whether others can reach it there"
                    );
                    self.network.connector.enter_public_scope();
                }
                Action::Role(role) => tracing::info!(?role, "the reachability checks have chosen the mode"),
            }
        }
        let agent = &self.agent;
        self.relays.retain(|relay, _| agent.has_reservation_at(relay));
    }

    fn on_completion(&mut self, completion: Completion) {
        match completion {
            Completion::Answered {
                peer,
                request,
                answer,
                new,
            } => {
                if let (Some(held), Some(new)) = (self.relays.get_mut(&peer), new) {
                    *held = new;
                }
                self.handle(Event::Answered {
                    peer,
                    request,
                    answer,
                });
            }
            Completion::Reserved { relay, answer } => {
                let answer = answer.map(|(link, answer)| {
                    self.relays.insert(relay, link);
                    answer
                });
                self.handle(Event::Answered {
                    peer: relay,
                    request: ReachRequest::Reserve,
                    answer,
                });
            }
            Completion::Nothing => {}
        }
    }

    /// The open connection to a peer.
    fn connection(&self, peer: &NodeId) -> Option<InUse> {
        let held = self.relays.get(peer).or_else(|| self.clients.get(peer));
        let held = held.filter(|link| is_open(link.link())).cloned();
        let pooled = held.or_else(|| self.network.transport.pool.open(peer));
        pooled.or_else(|| Some(self.network.reach.sessions.links().get(peer)?.in_use()))
    }

    /// Sends a request of the agent.
    fn ask_peer(&self, peer: NodeId, request: ReachRequest) {
        let is_within_limit = self.pending.len() < MAX_PENDING_REQUESTS;
        let link = self.connection(&peer).filter(|_| is_within_limit);
        let network = self.network.clone();
        let timeout = match request {
            ReachRequest::Check { .. } => LONG_REQUEST_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        self.pending.push(Box::pin(async move {
            let (answer, new) = match link {
                Some(link) => ask_or_reconnect(&network, &link, &request, timeout).await,
                None => (Err(NoAnswer::Silent), None),
            };
            Completion::Answered {
                peer,
                request,
                answer,
                new,
            }
        }));
    }

    /// Requests a reservation over a connection in the address family of `at`.
    fn reserve(&self, relay: NodeId, at: SocketAddr) {
        let (now, network) = (self.now(), self.network.clone());
        let reached = network.transport.reached.place(now, &relay, Family::of(at.ip()));
        // A claimed address may be that of a third party.
        let may_dial = reached == Some(at) || network.connector.may_dial(now, at.ip());
        let pending = async move {
            if !may_dial {
                return Err(NoAnswer::Refused(ReachRefusal::Busy));
            }
            let link = dial::link_at(&network.transport, &Contact::new(relay, at.into())).await;
            let link = link.map_err(|_| NoAnswer::Silent)?;
            let reserve = ReachRequest::Reserve;
            let (answer, new) = ask_or_reconnect(&network, &link, &reserve, LONG_REQUEST_TIMEOUT).await;
            Ok((new.unwrap_or(link), answer?))
        };
        self.pending.push(Box::pin(async move {
            let answer = tokio::time::timeout(LONG_REQUEST_TIMEOUT, pending).await;
            let answer = answer.unwrap_or(Err(NoAnswer::Silent));
            Completion::Reserved { relay, answer }
        }));
    }

    /// Sends a request whose answer does not matter, if there is room.
    fn notify(&self, link: InUse, request: ReachRequest) {
        if self.pending.len() < MAX_PENDING_REQUESTS {
            let network = self.network.clone();
            self.pending.push(Box::pin(async move {
                // The answer does not matter.
                let _ = ask(&network, &link, &request, REQUEST_TIMEOUT).await;
                Completion::Nothing
            }));
        }
    }

    /// Passes all pooled connections to the agent.
    fn report_connections(&mut self) {
        let (transport, now) = (&self.network.transport, self.now());
        let report = |link: Arc<Link>| {
            let other = Family::of(link.at.ip()).other();
            let in_both_families = transport.reached.place(now, &link.peer, other).is_some();
            Connection {
                in_both_families,
                ..connection(&link)
            }
        };
        let links = transport.pool.links().into_iter();
        let open = links.filter(|link| is_open(link)).map(report).collect();
        let routes = [Family::V4, Family::V6].into_iter();
        let routes = routes
            .filter(|family| !transport.is_udp || has_default_route(*family))
            .collect();
        self.handle(Event::Connections { open, routes });
    }

    /// Detects closed connections to relays and of clients.
    fn check_held_connections(&mut self) {
        let relays = self.relays.extract_if(.., |_, link| !is_open(link.link()));
        for (relay, _) in relays.collect::<Vec<_>>() {
            self.handle(Event::RelayGone { relay });
        }
        if let Some(relay) = self.network.sideband.relay().map(Mutex::lock) {
            self.clients.retain(|peer, _| relay.knows(*peer));
        }
        let clients = self.clients.extract_if(.., |_, link| !is_open(link.link()));
        for (peer, _) in clients.collect::<Vec<_>>() {
            // The peer may have opened another connection meanwhile.
            match self.network.transport.pool.open(&peer) {
                Some(other) if is_open(other.link()) => drop(self.clients.insert(peer, other)),
                _ => self.handle(Event::ClientGone { peer }),
            }
        }
    }

    /// Sends a request to relays with a circuit but without a reservation. Otherwise their connections would time out,
    /// and the circuits with them.
    fn refresh_circuits(&mut self, now: Instant) {
        if now < self.refresh_circuits_at {
            return;
        }
        self.refresh_circuits_at = now + self.refresh;
        for relay in self.network.reach.sessions.links().into_keys() {
            if !self.relays.contains_key(&relay) {
                self.ask_peer(relay, ReachRequest::Hello);
            }
        }
    }

    /// Dials claimed addresses of servers. Only after that they are passed on to others.
    fn dial_claimed_addresses(&self, now: Instant) {
        if !self.agent.asks() {
            return;
        }
        let transport = &self.network.transport;
        let claims = transport.reached.take_claims(CLAIMS_PER_TICK);
        let is_server = self.agent.role() == Role::Server;
        for (peer, at) in claims.into_iter().filter(|_| is_server) {
            let is_usable = self.agent.scope().admits(at)
                && transport.endpoint_for(at.ip()).is_some()
                && has_route(at.ip());
            if is_usable
                && self.network.connector.may_dial(now, at.ip())
                && self.pending.len() < MAX_PENDING_REQUESTS
            {
                let transport = transport.clone();
                self.pending.push(Box::pin(async move {
                    // `dial` records the result.
                    let _ = dial::dial(&transport, &at.into(), Some(peer)).await;
                    Completion::Nothing
                }));
            }
        }
    }

    fn publish(&self) {
        let (reach, agent) = (&self.network.reach, &self.agent);
        reach.is_eager.store(agent.is_eager(), Ordering::Relaxed);
        reach
            .is_private
            .store(agent.scope() == Scope::Any, Ordering::Relaxed);
        let relay = |(relay, at, also): (NodeId, SocketAddr, Option<SocketAddr>)| {
            let both = also.and_then(|also| QuicAddress::new(&[at, also]));
            Contact::new(relay, both.unwrap_or_else(|| at.into()))
        };
        let network_report = NetworkReport {
            role: agent.role(),
            class: agent.nat_class(Family::V4),
            class_v6: agent.nat_class(Family::V6),
            observed: agent.observed(),
            reachable: agent.reachable().collect(),
            probe_progress: agent.probe_progress(self.now()),
            mapped: agent.mapped().to_vec(),
            lan: agent.own_addresses(),
            relays: agent.relays().map(relay).collect(),
        };
        reach.network_report.send_if_modified(|before| {
            let differs = *before != network_report;
            if differs {
                *before = network_report;
            }
            differs
        });
    }

    /// Logs once that the checks have no result.
    fn warn_if_undecided(&mut self, now: Instant) {
        if self.has_warned || !self.agent.is_undecided() || now.since(Instant::ZERO) < UNDECIDED_HINT_DELAY {
            return;
        }
        self.has_warned = true;
        tracing::info!(
            servers = self.agent.servers(),
            "after {} minutes too few servers are known to find out whether others can reach this node, so it stays in \
             client mode; if others can reach this machine, start it with --role server",
            UNDECIDED_HINT_DELAY.as_secs() / 60
        );
    }
}

fn is_open(link: &Link) -> bool {
    link.connection.close_reason().is_none()
}

fn connection(link: &Link) -> Connection {
    Connection {
        peer: link.peer,
        id: link.connection.stable_id() as u64,
        at: link.at,
        dialled: link.dialled,
        rtt: link.connection.rtt(),
        is_relayed: is_virtual(link.at.ip()),
        in_both_families: false,
    }
}
