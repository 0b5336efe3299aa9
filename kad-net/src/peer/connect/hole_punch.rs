//! Hole punching beside a relayed path: carries out the actions of [`HolePunch`].

use std::collections::HashMap;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use kad_core::NodeId;
use quinn::Connection;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::candidates::{self, Candidates};
use super::direct::open_path;
use crate::nat::candidates::PeerPair;
use crate::nat::coordinator::PAIR_INTERVAL;
use crate::nat::observation::Family;
use crate::nat::punch::{Action, Dialler, Event, HolePunch, PunchConfig};
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::{Circuit, RelayError};
use crate::peer::session::path::{PathInfo, PathKind};
use crate::peer::session::{Best, PeerSession};
use crate::peer::sideband::{Packet, PunchEvent, PunchKey, PunchReceiver, Side};

use crate::quic::error::{QuicError, code};
use crate::wire::Scope;
use crate::wire::nat::NatRefusal;

/// Label for the key of hole-punching packets, which is exported from the relayed connection (RFC
/// 9846, section 7.5). The circuit id is the context.
const PUNCH_LABEL: &[u8] = b"nautilus-kad 2026-11 punch";

/// Hole punching beside a relayed path.
pub(crate) struct HolePunchTask {
    pub(crate) network: Arc<PeerNetwork>,
    pub(crate) session: Arc<PeerSession>,
    pub(crate) circuit: Arc<Circuit>,
    /// The connection through the relay.
    pub(crate) relayed: Connection,
}

/// The state machine of an attempt, and the sources of its events.
struct PunchState {
    punch: HolePunch,
    punches: PunchReceiver,
    start_signals: mpsc::Receiver<Duration>,
    best: Best,
    changes: watch::Receiver<u64>,
    /// The MAC in the packets of this end.
    mac: [u8; 8],
    /// The pending request for a round.
    round_request: Option<BoxFuture<'static, Result<Duration, RelayError>>>,
    dial: Option<(
        SocketAddr,
        BoxFuture<'static, Result<Connection, QuicError>>,
    )>,
    /// The direct connections that this node and the peer have dialled.
    outbound: Option<Connection>,
    inbound: Option<Connection>,
    round_started: Instant,
    has_sent: bool,
}

impl HolePunchTask {
    /// Starts the candidate exchange at the end that opened the circuit, and continues as
    /// [`run`](Self::run).
    pub(crate) async fn initiate(self) {
        let exchange = candidates::request(&self.network, &self.circuit, &self.relayed);
        match self.unless_closed(exchange).await.flatten() {
            Some(remote) => self.run(remote).await,
            None => self.closed().await,
        }
    }

    /// Tries to open a direct path, as long as the relayed one exists.
    pub(crate) async fn run(self, remote: Candidates) {
        super::on_candidates(&self.network, self.session.peer, &remote.1);
        let Some(mut state) = self.unless_closed(self.prepare(remote)).await.flatten() else {
            return self.closed().await;
        };
        self.unless_closed(self.drive(&mut state)).await;
        if state.has_sent && !state.punch.is_direct() {
            let now = self.network.now();
            let mut backoff = self.network.connector.punch_backoff.lock();
            backoff.insert(now, self.backoff_key(), now + PAIR_INTERVAL);
        }
    }

    /// Waits until the circuit or the connection through it is closed.
    async fn closed(&self) {
        tokio::select! {
            _ = self.relayed.closed() => {}
            // Packets are lost from now on; the session has to find another path.
            () = self.circuit.closed() => self.relayed.close(code::UNUSED, b""),
        }
    }

    async fn unless_closed<F: Future>(&self, future: F) -> Option<F::Output> {
        tokio::select! {
            output = future => Some(output),
            () = self.closed() => None,
        }
    }

    fn backoff_key(&self) -> (NodeId, Family) {
        (self.session.peer, Family::of(self.circuit.info.peer_host))
    }

    /// Both ends as the relay sees them.
    fn observed_hosts(&self) -> PeerPair {
        PeerPair {
            scope: self.network.connector.scope(),
            own_host: self.circuit.info.observed.ip(),
            peer_host: self.circuit.info.peer_host,
        }
    }

    /// Reports to the application why the path stays relayed.
    fn stay_relayed(&self, reason: &str) {
        self.session
            .set_reason(&self.relayed, &format!("relayed: {reason}"));
    }

    /// Prepares a hole punching attempt. Returns `None` if the attempt cannot succeed.
    async fn prepare(&self, (peer_mapping, remote): Candidates) -> Option<PunchState> {
        let network = &self.network;
        let info = &self.circuit.info;
        let is_initiator = info.side == Side::Initiator;

        // An attempt over another circuit may just have failed. If so, the initiator waits for the
        // backoff to end.
        let backoff = network
            .connector
            .punch_backoff
            .lock()
            .until(network.now(), &self.backoff_key());
        if let Some(until) = backoff.filter(|_| is_initiator) {
            network.sleep_until(until).await;
        }

        let hosts = self.observed_hosts();
        let Some(targets) = within_rate_limits(network, hosts.targets(&hosts.rank(&remote))) else {
            self.stay_relayed(
                "too many unanswered packets were sent to the peer's network in the last minute",
            );
            return None;
        };
        if Family::of(hosts.own_host) != Family::of(hosts.peer_host) {
            self.stay_relayed("one end reaches the relay over IPv4 and the other over IPv6");
            return None;
        }

        let (own_mapping, _) = candidates::local(network, &self.circuit);
        let config = PunchConfig {
            local: network.transport.local,
            peer: self.session.peer,
            is_initiator,
            own_mapping,
            peer_mapping,
            targets,
        };
        tracing::debug!(?config, "hole punching begins");
        let punch = HolePunch::new(config, network.now());
        let punch = punch
            .map_err(|error| self.stay_relayed(&error.to_string()))
            .ok()?;

        // Derive the key that authenticates punch packets from the TLS session of the relayed
        // connection. Both ends get the same key, and the relay cannot compute it.
        let mut key = PunchKey([0; 32]);
        let context = info.id.0.to_be_bytes();
        self.relayed
            .export_keying_material(&mut key.0, PUNCH_LABEL, &context)
            .ok()?;

        Some(PunchState {
            punch,
            mac: key.mac(info.id, info.side),
            punches: network.sideband.punches.expect(info.id, key, info.side)?,
            start_signals: self.circuit.take_start_signals()?,
            best: self.session.best(),
            changes: network.connector.changes.subscribe(),
            round_request: is_initiator.then(|| self.request_round()),
            dial: None,
            outbound: None,
            inbound: None,
            round_started: Instant::now(),
            has_sent: false,
        })
    }

    /// Passes events to the state machine and carries out its actions. Never returns.
    async fn drive(&self, state: &mut PunchState) {
        let mut out = Vec::new();
        loop {
            let event = self.next_event(state).await;
            if let Event::Sync { .. } = event {
                state.round_started = Instant::now();
            }
            tracing::trace!(?event, "punching");
            state.punch.handle(self.network.now(), event, &mut out);
            for action in out.drain(..) {
                tracing::trace!(?action, "punching");
                self.perform(state, action);
            }
        }
    }

    /// Waits for the next input to the hole punching state machine.
    async fn next_event(&self, state: &mut PunchState) -> Event {
        loop {
            let timer = state
                .punch
                .poll_timeout()
                .map(|due| self.network.sleep_until(due));

            return tokio::select! {
                Some(event) = state.punches.next() => match event {
                    PunchEvent::Packet(from) => Event::PunchReceived { from },
                    PunchEvent::Handshake => Event::HandshakeReceived,
                },
                Some(wait) = state.start_signals.recv() => Event::Sync { wait },
                Some(result) = OptionFuture::from(state.round_request.as_mut()) => {
                    state.round_request = None;
                    match result {
                        Ok(wait) => Event::Sync { wait },
                        Err(RelayError::Refused(NatRefusal::Busy)) => Event::Busy,
                        Err(error) => {
                            tracing::debug!(peer = ?self.session.peer, %error, "the relay starts no round of hole punching");
                            continue;
                        }
                    }
                }
                Some(dialled) = OptionFuture::from(state.dial.as_mut().map(|(_, dial)| dial)) => {
                    let to = state.dial.take().map(|(to, _)| to);
                    match (dialled, to) {
                        (Ok(connection), Some(to)) if self.add_path(state, &connection, to) => {
                            state.outbound = Some(connection);
                            Event::Connected { by: Dialler::Local }
                        }
                        // A failed dial is not an event: the round continues until it times out.
                        _ => continue,
                    }
                }
                Ok(()) = state.best.changed() => match state.new_inbound_path() {
                    Some(connection) => {
                        state.inbound = Some(connection);
                        Event::Connected { by: Dialler::Remote }
                    }
                    None => continue,
                },
                Some(_) = OptionFuture::from(state.outbound.as_ref().map(Connection::closed)) => {
                    state.outbound = None;
                    Event::Closed { by: Dialler::Local }
                }
                Some(_) = OptionFuture::from(state.inbound.as_ref().map(Connection::closed)) => {
                    state.inbound = None;
                    Event::Closed { by: Dialler::Remote }
                }
                Ok(()) = state.changes.changed() => Event::NetworkChanged,
                Some(()) = OptionFuture::from(timer) => Event::Timeout,
            };
        }
    }

    fn perform(&self, state: &mut PunchState, action: Action) {
        let circuit = self.circuit.info.id;
        match action {
            Action::RequestSync => state.round_request = Some(self.request_round()),
            Action::Punch { to } => {
                let mac = state.mac;
                self.network
                    .sideband
                    .send(to, Packet::Punch { circuit, mac });
                state.has_sent = true;
            }
            Action::Dial { to } => {
                let network = self.network.clone();
                let peer = self.session.peer;
                let dial = async move {
                    open_path(&network, network.transport.endpoint_for(to.ip()), to, peer).await
                };
                state.dial = Some((to, dial.boxed()));
            }
            Action::StopDial => state.dial = None,
            Action::RoundFailed => {
                self.stay_relayed(
                    "no packet came through directly; that is tried again from time to time",
                );
            }
        }
    }

    fn request_round(&self) -> BoxFuture<'static, Result<Duration, RelayError>> {
        let circuit = self.circuit.clone();
        async move { circuit.request_round().await }.boxed()
    }

    /// Adds a dialled connection to the session. Returns whether it was accepted.
    fn add_path(&self, state: &PunchState, connection: &Connection, remote: SocketAddr) -> bool {
        let kind = match PathKind::of_address(remote) {
            PathKind::Lan if self.observed_hosts().is_same_network() => PathKind::Lan,
            _ => PathKind::Punched,
        };
        let reason = format!(
            "punched through after {} ms",
            state.round_started.elapsed().as_millis()
        );
        self.session.add_path(
            connection.clone(),
            PathInfo::direct(kind, remote, true, &reason),
        )
    }
}

impl PunchState {
    /// The best path, if it is a new direct one that the peer dialled.
    fn new_inbound_path(&mut self) -> Option<Connection> {
        let best = self.best.borrow_and_update();
        let path = best
            .as_ref()
            .filter(|path| path.kind() != PathKind::Relayed)?;
        let mut known = self.outbound.iter().chain(&self.inbound);
        let is_new = known.all(|known| known.stable_id() != path.connection.stable_id());
        is_new.then(|| path.connection.clone())
    }
}

/// The targets within the rate limits; `None` if the limits exclude all of them. Without limits,
/// malicious peers and relays could direct packets at a third party.
pub(crate) fn within_rate_limits(
    network: &PeerNetwork,
    mut targets: Vec<SocketAddr>,
) -> Option<Vec<SocketAddr>> {
    let now = network.now();
    let scope = network.connector.scope();
    if scope == Scope::Any || targets.is_empty() {
        return Some(targets);
    }
    let mut attempts = network.connector.attempts.lock();
    // An attempt counts once for each host, whatever its ports.
    let mut is_allowed = HashMap::new();
    targets.retain(|target| {
        *is_allowed
            .entry(target.ip())
            .or_insert_with(|| attempts.take(now, target.ip(), scope))
    });
    (!targets.is_empty()).then_some(targets)
}
