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
use super::direct::{discard, shake_hands};
use crate::nat::candidates::Candidate;
use crate::nat::coordinator::ONCE_IN;
use crate::nat::observation::{Family, NatClass};
use crate::nat::punch::{Action, Dialler, Event, Punch, Setup};
use crate::peer::PeerNetwork;
use crate::peer::reachability::circuits::{self, NotOpened};
use crate::peer::session::path::{Path, PathKind};
use crate::peer::session::{Best, PeerSession};
use crate::peer::sideband::{Heard, Packet, PunchKey, Punches};
use crate::peer::waiting::{maybe, until};
use crate::quic::error::QuicError;
use crate::wire::Scope;
use crate::wire::reach::ReachRefusal;

/// Label for the key of hole-punching packets, which is exported from the relayed connection (RFC 9846, section 7.5).
/// The session id is the context.
const PUNCH_LABEL: &[u8] = b"nautilus-kad 2026-11 punch";

/// Hole punching beside a relayed path.
pub(crate) struct Attempt {
    pub(crate) network: Arc<PeerNetwork>,
    pub(crate) session: Arc<PeerSession>,
    pub(crate) circuit: Arc<Circuit>,
    /// The connection through the relay.
    pub(crate) relayed: Connection,
}

/// The state of an attempt.
pub(crate) struct PunchState {
    pub(crate) punch: Punch,
    punches: Punches,
    gos: mpsc::Receiver<Duration>,
    best: Best,
    changes: watch::Receiver<u64>,
    /// The MAC in the packets of this end.
    pub(crate) mac: [u8; 8],
    /// The pending request for a round.
    meet: Option<BoxFuture<'static, Result<Duration, NotOpened>>>,
    dial: Option<(SocketAddr, BoxFuture<'static, Result<Connection, QuicError>>)>,
    /// The direct connections that this node and the peer have dialled.
    ours: Option<Connection>,
    theirs: Option<Connection>,
    /// When the latest round began.
    began: Instant,
    /// Whether a hole-punching packet was sent.
    sent: bool,
}

impl Attempt {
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
    fn whom(&self) -> (NodeId, Family) {
        (self.session.peer, Family::of(self.circuit.opened.peer_host))
    }

    /// The result of a future, unless the circuit or its connection ends before.
    pub(crate) async fn unless_over<F: Future>(&self, future: F) -> Option<F::Output> {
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
        let _: Option<()> = self.unless_over(std::future::pending()).await;
    }

    /// Tries to open a direct path, as long as the relayed one exists.
    pub(crate) async fn run(self, peer_class: NatClass, candidates: Vec<Candidate>, asks: bool) {
        let begun = self.unless_over(self.begin(peer_class, &candidates, asks)).await;
        let Some(mut doing) = begun.flatten() else {
            return self.idle().await;
        };
        let _: Option<()> = self.unless_over(self.carry_on(&mut doing)).await;
        if doing.sent && !doing.punch.is_direct() {
            let now = self.network.now();
            let mut punch_backoff = self.network.connector.punch_backoff.lock();
            punch_backoff.note(now, self.whom(), now + ONCE_IN);
        }
    }

    /// Prepares the attempt. `None` if it cannot succeed.
    async fn begin(&self, peer_class: NatClass, candidates: &[Candidate], asks: bool) -> Option<PunchState> {
        let (sideband, opened) = (&self.network.sideband, &self.circuit.opened);
        // An attempt over another circuit may have failed just before.
        let silence = self
            .network
            .connector
            .punch_backoff
            .lock()
            .until(self.network.now(), &self.whom());
        if let (Some(until), true) = (silence, asks) {
            tokio::time::sleep_until(self.network.at(until)).await;
        }
        let meeting = self.circuit.meeting(&self.network);
        let Some(targets) = granted(&self.network, meeting.targets(&meeting.rank(candidates))) else {
            let why = "relayed: too many packets were sent to the peer's network in vain in the last minute";
            self.session.explain(&self.relayed, why);
            return None;
        };
        if Family::of(opened.seen.ip()) != Family::of(opened.peer_host) {
            let why = "relayed: of the two ends one uses IPv4 there and the other IPv6";
            self.session.explain(&self.relayed, why);
            return None;
        }
        let (own_class, _) = own(&self.network, opened);
        let setup = Setup {
            local: self.network.transport.local,
            peer: self.session.peer,
            asks,
            own_class,
            peer_class,
            targets,
        };
        tracing::debug!(?setup, "an attempt to punch");
        let punch = match Punch::new(setup, self.network.now()) {
            Ok(punch) => punch,
            Err(why) => {
                self.session.explain(&self.relayed, &format!("relayed: {why}"));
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
            gos: self.circuit.gos()?,
            best: self.session.best(),
            changes: self.network.connector.changes.subscribe(),
            meet: asks.then(|| self.meet()),
            dial: None,
            ours: None,
            theirs: None,
            began: Instant::now(),
            sent: false,
        })
    }

    /// Passes events to the state machine and carries out its actions. Never returns.
    async fn carry_on(&self, doing: &mut PunchState) {
        let mut out = Vec::new();
        loop {
            let event = self.next(doing).await;
            if let Event::Go { .. } = event {
                doing.began = Instant::now();
            }
            tracing::trace!(?event, "punching");
            doing.punch.handle(self.network.now(), event, &mut out);
            for action in out.drain(..) {
                tracing::trace!(?action, "punching");
                self.act(doing, action);
            }
        }
    }

    /// The next event.
    async fn next(&self, doing: &mut PunchState) -> Event {
        loop {
            let due = doing.punch.poll_timeout().map(|due| self.network.at(due));
            return tokio::select! {
                Some(heard) = doing.punches.next() => match heard {
                    Heard::Punch(from) => Event::Heard { from },
                    Heard::Arriving => Event::Arriving,
                },
                Some(wait) = doing.gos.recv() => Event::Go { wait },
                met = maybe(doing.meet.as_mut()) => {
                    doing.meet = None;
                    match met {
                        Ok(wait) => Event::Go { wait },
                        Err(NotOpened::Refused(ReachRefusal::Busy)) => Event::Busy,
                        Err(why) => {
                            tracing::debug!(peer = ?self.session.peer, %why, "no round of punching");
                            continue;
                        }
                    }
                }
                dialled = maybe(doing.dial.as_mut().map(|(_, dial)| dial)) => {
                    let to = doing.dial.take().map(|(to, _)| to);
                    match (dialled, to) {
                        (Ok(connection), Some(to)) if self.add(doing, &connection, to) => {
                            doing.ours = Some(connection);
                            Event::Connected { by: Dialler::Us }
                        }
                        // The round continues until its timeout.
                        _ => continue,
                    }
                }
                Ok(()) = doing.best.changed() => match self.news_of(doing) {
                    Some(connection) => {
                        doing.theirs = Some(connection);
                        Event::Connected { by: Dialler::Peer }
                    }
                    None => continue,
                },
                () = closed(doing.ours.as_ref()) => {
                    doing.ours = None;
                    Event::Closed { by: Dialler::Us }
                }
                () = closed(doing.theirs.as_ref()) => {
                    doing.theirs = None;
                    Event::Closed { by: Dialler::Peer }
                }
                Ok(()) = doing.changes.changed() => Event::NetworkChanged,
                () = until(due) => Event::Timeout,
            };
        }
    }

    fn act(&self, doing: &mut PunchState, action: Action) {
        let session = self.circuit.opened.session;
        match action {
            Action::Ask => doing.meet = Some(self.meet()),
            Action::Punch { to } => {
                let mac = doing.mac;
                self.network.sideband.send(to, Packet::Punch { session, mac });
                doing.sent = true;
            }
            Action::Dial { to } => {
                let (network, peer) = (self.network.clone(), self.session.peer);
                let dial = async move {
                    shake_hands(&network, network.transport.endpoint_for(to.ip()), to, peer).await
                };
                doing.dial = Some((to, dial.boxed()));
            }
            Action::StopDial => doing.dial = None,
            Action::Missed => {
                let why = "relayed: no packet came through directly; that is tried again from time to time";
                self.session.explain(&self.relayed, why);
            }
        }
    }

    fn meet(&self) -> BoxFuture<'static, Result<Duration, NotOpened>> {
        let (network, circuit) = (self.network.clone(), self.circuit.clone());
        async move { circuits::meet(&network, &circuit.opened).await }.boxed()
    }

    /// Adds a dialled connection as path.
    fn add(&self, doing: &PunchState, connection: &Connection, to: SocketAddr) -> bool {
        self.session.add_path(connection.clone(), self.path(doing, to))
    }

    /// The best path, if it is a new direct one that the peer dialled.
    fn news_of(&self, doing: &mut PunchState) -> Option<Connection> {
        let best = doing.best.borrow_and_update();
        let path = best.as_ref().filter(|path| path.kind() != PathKind::Relayed)?;
        let known = |one: &Option<Connection>| {
            one.as_ref()
                .is_some_and(|one| one.stable_id() == path.connection.stable_id())
        };
        let news = !known(&doing.ours) && !known(&doing.theirs);
        news.then(|| path.connection.clone())
    }

    fn path(&self, doing: &PunchState, remote: SocketAddr) -> Path {
        let meeting = self.circuit.meeting(&self.network);
        let kind = match PathKind::of_address(remote) {
            PathKind::Lan if meeting.is_together() => PathKind::Lan,
            _ => PathKind::Punched,
        };
        let why = format!("punched through after {} ms", doing.began.elapsed().as_millis());
        Path {
            kind,
            relay: None,
            remote,
            dialled: true,
            why: why.into(),
            keep: None,
        }
    }
}

/// The targets within the rate limits; `None` if none is. Otherwise malicious peers and relays could direct packets at
/// a third party.
pub(crate) fn granted(network: &PeerNetwork, mut targets: Vec<SocketAddr>) -> Option<Vec<SocketAddr>> {
    let none_asked = targets.is_empty();
    let (now, scope) = (network.now(), network.connector.scope());
    let mut attempts = network.connector.attempts.lock();
    // An attempt counts once for each host, whatever its ports.
    let mut hosts: Vec<(IpAddr, bool)> = Vec::new();
    targets.retain(|target| {
        let ip = target.ip();
        let known = hosts.iter().find(|(host, _)| *host == ip).map(|known| known.1);
        known.unwrap_or_else(|| {
            let granted = scope == Scope::Any || attempts.take(now, ip, scope);
            hosts.push((ip, granted));
            granted
        })
    });
    (none_asked || !targets.is_empty()).then_some(targets)
}

async fn closed(connection: Option<&Connection>) {
    match connection {
        Some(connection) => {
            connection.closed().await;
        }
        None => std::future::pending().await,
    }
}
