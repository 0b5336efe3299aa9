//! Hole punching beside a relayed path: carries out the actions of [`Punch`].

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use kad_core::NodeId;
use quinn::Connection;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::candidates::own;
use super::circuit::Circuit;
use super::direct::{discard, open_path};
use crate::nat::candidates::Candidate;
use crate::nat::coordinator::ONCE_IN;
use crate::nat::observation::{Family, NatClass};
use crate::nat::punch::{Action, Dialler, Event, Punch, Setup};
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::{self, RelayError};
use crate::peer::session::path::{PathInfo, PathKind};
use crate::peer::session::{Best, PeerSession};
use crate::peer::sideband::{Packet, PunchEvent, PunchKey, PunchReceiver};
use crate::peer::waiting::{maybe, until};
use crate::quic::error::QuicError;
use crate::wire::Scope;
use crate::wire::reach::ReachRefusal;

/// Label for the key of hole-punching packets, which is exported from the relayed connection (RFC 9846, section 7.5).
/// The session id is the context.
const PUNCH_LABEL: &[u8] = b"nautilus-kad 2026-11 punch";

/// Hole punching beside a relayed path.
pub(crate) struct HolePunchTask {
    pub(crate) network: Arc<PeerNetwork>,
    pub(crate) session: Arc<PeerSession>,
    pub(crate) circuit: Arc<Circuit>,
    /// The connection through the relay.
    pub(crate) relayed: Connection,
}

/// The state of an attempt.
pub(crate) struct PunchState {
    pub(crate) punch: Punch,
    punches: PunchReceiver,
    start_signals: mpsc::Receiver<Duration>,
    best: Best,
    changes: watch::Receiver<u64>,
    /// The MAC in the packets of this end.
    pub(crate) mac: [u8; 8],
    /// The pending request for a round.
    round_request: Option<BoxFuture<'static, Result<Duration, RelayError>>>,
    dial: Option<(SocketAddr, BoxFuture<'static, Result<Connection, QuicError>>)>,
    /// The direct connections that this node and the peer have dialled.
    outbound: Option<Connection>,
    inbound: Option<Connection>,
    /// When the latest round began.
    round_started: Instant,
    /// Whether a hole-punching packet was sent.
    has_sent: bool,
}

impl HolePunchTask {
    pub(crate) const fn new(
        network: Arc<PeerNetwork>,
        session: Arc<PeerSession>,
        circuit: Arc<Circuit>,
        relayed: Connection,
    ) -> Self {
        Self {
            network,
            session,
            circuit,
            relayed,
        }
    }

    /// The peer and the address family of the attempt.
    fn backoff_key(&self) -> (NodeId, Family) {
        (self.session.peer, Family::of(self.circuit.opened.peer_host))
    }

    /// The result of a future, unless the circuit or its connection ends before.
    pub(crate) async fn unless_closed<F: Future>(&self, future: F) -> Option<F::Output> {
        tokio::select! {
            output = future => Some(output),
            _ = self.relayed.closed() => None,
            () = self.circuit.opened.over() => {
                // Packets are lost from now on; the session has to find another path.
                discard(&self.relayed);
                None
            }
        }
    }

    /// Waits for the end of the circuit.
    pub(crate) async fn idle(self) {
        let _: Option<()> = self.unless_closed(std::future::pending()).await;
    }

    /// Tries to open a direct path, as long as the relayed one exists.
    pub(crate) async fn run(self, peer_class: NatClass, candidates: Vec<Candidate>, is_initiator: bool) {
        let prepared = self
            .unless_closed(self.prepare(peer_class, &candidates, is_initiator))
            .await;
        let Some(mut state) = prepared.flatten() else {
            return self.idle().await;
        };
        let _: Option<()> = self.unless_closed(self.drive(&mut state)).await;
        if state.has_sent && !state.punch.is_direct() {
            let now = self.network.now();
            let mut punch_backoff = self.network.connector.punch_backoff.lock();
            punch_backoff.insert(now, self.backoff_key(), now + ONCE_IN);
        }
    }

    /// Prepares the attempt. `None` if it cannot succeed.
    async fn prepare(
        &self,
        peer_class: NatClass,
        candidates: &[Candidate],
        is_initiator: bool,
    ) -> Option<PunchState> {
        let (sideband, opened) = (&self.network.sideband, &self.circuit.opened);
        // An attempt over another circuit may have failed just before.
        let backoff = self
            .network
            .connector
            .punch_backoff
            .lock()
            .until(self.network.now(), &self.backoff_key());
        if let (Some(until), true) = (backoff, is_initiator) {
            tokio::time::sleep_until(self.network.at(until)).await;
        }
        let meeting = self.circuit.meeting(&self.network);
        let Some(targets) = within_rate_limits(&self.network, meeting.targets(&meeting.rank(candidates)))
        else {
            let why = "relayed: too many packets were sent to the peer's network in vain in the last minute";
            self.session.set_reason(&self.relayed, why);
            return None;
        };
        if Family::of(opened.seen.ip()) != Family::of(opened.peer_host) {
            let why = "relayed: of the two ends one uses IPv4 there and the other IPv6";
            self.session.set_reason(&self.relayed, why);
            return None;
        }
        let (own_class, _) = own(&self.network, opened);
        let setup = Setup {
            local: self.network.transport.local,
            peer: self.session.peer,
            asks: is_initiator,
            own_class,
            peer_class,
            targets,
        };
        tracing::debug!(?setup, "an attempt to punch");
        let punch = match Punch::new(setup, self.network.now()) {
            Ok(punch) => punch,
            Err(why) => {
                self.session.set_reason(&self.relayed, &format!("relayed: {why}"));
                return None;
            }
        };
        let mut key = [0; 32];
        let context = opened.session.0.to_be_bytes();
        self.relayed
            .export_keying_material(&mut key, PUNCH_LABEL, &context)
            .ok()?;
        let key = PunchKey(key);
        Some(PunchState {
            punch,
            mac: key.mac(opened.session, opened.side),
            punches: sideband.await_punches(opened.session, key, opened.side)?,
            start_signals: self.circuit.gos()?,
            best: self.session.best(),
            changes: self.network.connector.changes.subscribe(),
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
            let event = self.next(state).await;
            if let Event::Go { .. } = event {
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

    /// The next event.
    async fn next(&self, state: &mut PunchState) -> Event {
        loop {
            let due = state.punch.poll_timeout().map(|due| self.network.at(due));
            return tokio::select! {
                Some(event) = state.punches.next() => match event {
                    PunchEvent::Packet(from) => Event::Heard { from },
                    PunchEvent::Handshake => Event::Arriving,
                },
                Some(wait) = state.start_signals.recv() => Event::Go { wait },
                result = maybe(state.round_request.as_mut()) => {
                    state.round_request = None;
                    match result {
                        Ok(wait) => Event::Go { wait },
                        Err(RelayError::Refused(ReachRefusal::Busy)) => Event::Busy,
                        Err(why) => {
                            tracing::debug!(peer = ?self.session.peer, %why, "no round of punching");
                            continue;
                        }
                    }
                }
                dialled = maybe(state.dial.as_mut().map(|(_, dial)| dial)) => {
                    let to = state.dial.take().map(|(to, _)| to);
                    match (dialled, to) {
                        (Ok(connection), Some(to)) if self.add(state, &connection, to) => {
                            state.outbound = Some(connection);
                            Event::Connected { by: Dialler::Us }
                        }
                        // The round continues until its timeout.
                        _ => continue,
                    }
                }
                Ok(()) = state.best.changed() => match self.new_inbound_path(state) {
                    Some(connection) => {
                        state.inbound = Some(connection);
                        Event::Connected { by: Dialler::Peer }
                    }
                    None => continue,
                },
                () = closed(state.outbound.as_ref()) => {
                    state.outbound = None;
                    Event::Closed { by: Dialler::Us }
                }
                () = closed(state.inbound.as_ref()) => {
                    state.inbound = None;
                    Event::Closed { by: Dialler::Peer }
                }
                Ok(()) = state.changes.changed() => Event::NetworkChanged,
                () = until(due) => Event::Timeout,
            };
        }
    }

    fn perform(&self, state: &mut PunchState, action: Action) {
        let session = self.circuit.opened.session;
        match action {
            Action::Ask => state.round_request = Some(self.request_round()),
            Action::Punch { to } => {
                let mac = state.mac;
                self.network.sideband.send(to, Packet::Punch { session, mac });
                state.has_sent = true;
            }
            Action::Dial { to } => {
                let (network, peer) = (self.network.clone(), self.session.peer);
                let dial = async move {
                    open_path(&network, network.transport.endpoint_for(to.ip()), to, peer).await
                };
                state.dial = Some((to, dial.boxed()));
            }
            Action::StopDial => state.dial = None,
            Action::Missed => {
                let why = "relayed: no packet came through directly; that is tried again from time to time";
                self.session.set_reason(&self.relayed, why);
            }
            // The session chooses the best path by the same rule and closes the other one.
            Action::Use { .. } | Action::Retire { .. } | Action::FallBack => {}
        }
    }

    fn request_round(&self) -> BoxFuture<'static, Result<Duration, RelayError>> {
        let (network, circuit) = (self.network.clone(), self.circuit.clone());
        async move { circuits::meet(&network, &circuit.opened).await }.boxed()
    }

    /// Adds a dialled connection as path.
    fn add(&self, state: &PunchState, connection: &Connection, to: SocketAddr) -> bool {
        self.session.add_path(connection.clone(), self.path(state, to))
    }

    /// The best path, if it is a new direct one that the peer dialled.
    fn new_inbound_path(&self, state: &mut PunchState) -> Option<Connection> {
        let best = state.best.borrow_and_update();
        let path = best.as_ref().filter(|path| path.kind() != PathKind::Relayed)?;
        let known = |one: &Option<Connection>| {
            one.as_ref()
                .is_some_and(|one| one.stable_id() == path.connection.stable_id())
        };
        let is_new = !known(&state.outbound) && !known(&state.inbound);
        is_new.then(|| path.connection.clone())
    }

    fn path(&self, state: &PunchState, remote: SocketAddr) -> PathInfo {
        let meeting = self.circuit.meeting(&self.network);
        let kind = match PathKind::of_address(remote) {
            PathKind::Lan if meeting.is_together() => PathKind::Lan,
            _ => PathKind::Punched,
        };
        let why = format!(
            "punched through after {} ms",
            state.round_started.elapsed().as_millis()
        );
        PathInfo {
            kind,
            relay: None,
            remote,
            dialled: true,
            why: why.into(),
            resources: None,
        }
    }
}

/// The targets within the rate limits; `None` if none is. Otherwise malicious peers and relays could direct packets at
/// a third party.
pub(crate) fn within_rate_limits(
    network: &PeerNetwork,
    mut targets: Vec<SocketAddr>,
) -> Option<Vec<SocketAddr>> {
    let had_none = targets.is_empty();
    let (now, scope) = (network.now(), network.connector.scope());
    let mut attempts = network.connector.attempts.lock();
    // An attempt counts once for each host, whatever its ports.
    let mut hosts: Vec<(IpAddr, bool)> = Vec::new();
    targets.retain(|target| {
        let ip = target.ip();
        let known = hosts.iter().find(|(host, _)| *host == ip).map(|known| known.1);
        known.unwrap_or_else(|| {
            let is_allowed = scope == Scope::Any || attempts.take(now, ip, scope);
            hosts.push((ip, is_allowed));
            is_allowed
        })
    });
    (had_none || !targets.is_empty()).then_some(targets)
}

async fn closed(connection: Option<&Connection>) {
    match connection {
        Some(connection) => {
            connection.closed().await;
        }
        None => std::future::pending().await,
    }
}
