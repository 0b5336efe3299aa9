//! Relays for other nodes: which datagrams are forwarded, and within which limits (Circuit Relay v2).
//!
//! A peer that cannot be dialled makes a *reservation* over its own connection, and others open *sessions* to it. A
//! session has two ends (`addresses`), the addresses of two authenticated connections. Datagrams between them are forwarded
//! one to one and unread.
//!
//! A relay is neither an amplifier nor an open proxy. A datagram creates no state: it is forwarded if its session
//! exists and it comes from one of the two ends, and otherwise dropped without an answer. The address of an end changes
//! only with the connection of the peer. Reservations, sessions, bytes and rates are limited. Datagrams over a limit
//! are dropped, never queued. When all reservations or all sessions are taken, the address group with the most gives
//! one up to a newcomer whose group has fewer ([`first_to_leave`]).

mod config;
mod events;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use kad_core::{Duration, Instant, NodeId, Source, TokenBucket, first_to_leave, has_share};

pub use self::config::RelayConfig;
pub use self::events::{Action, CloseReason, DropReason, Event, Refusal, Verdict};
use super::keyed_rng::KeyedRng;
use super::rate_limit::RateLimiter;

/// Upper limit of reservations for any configuration, as each keeps a connection open.
const MAX_RESERVATIONS: usize = 1024;

/// Upper limit of sessions for any configuration, as each datagram looks up its session.
const MAX_SESSIONS: usize = 256;

/// The largest datagram that is forwarded, without the header of the relay. Larger ones are dropped, as they do not
/// pass the internet.
pub const MAX_DATAGRAM: usize = 1500;

/// Sessions that all peers may open per minute: 16 concurrent ones of four seconds each. More are refused.
const MAX_OPENED: usize = 240;

/// Sessions that one peer may open per minute. A connection needs one, and another one when that is lost.
const MAX_OPENED_BY_PEER: usize = 20;

/// Sessions that all others may open to one peer per minute, as each costs that peer a notification.
const MAX_OPENED_TO_PEER: usize = 60;

/// The window of these limits.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// Identifies a session on the wire. Random, so that others cannot guess it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Counters of a relay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayStats {
    /// Current reservations.
    pub reservations: usize,
    /// Current sessions.
    pub sessions: usize,
    /// Forwarded datagrams.
    pub forwarded: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Dropped datagrams.
    pub dropped: u64,
    /// Refused requests.
    pub refused: u64,
}

#[derive(Debug)]
struct Reservation {
    address: SocketAddr,
    until: Instant,
}

#[derive(Debug)]
struct Session {
    /// The peer that opened it, and the one with the reservation.
    peers: [NodeId; 2],
    addresses: [SocketAddr; 2],
    until: Instant,
    last_used: Instant,
    /// Bytes from each of them.
    used: [u64; 2],
    is_exhausted: bool,
    bucket: TokenBucket,
}

/// The relay of a node.
#[derive(Debug)]
pub struct Relay {
    config: RelayConfig,
    rng: KeyedRng,
    reservations: BTreeMap<NodeId, Reservation>,
    sessions: BTreeMap<SessionId, Session>,
    /// The peers of recent sessions, and the host that opened each.
    opened: RateLimiter<([NodeId; 2], Source)>,
    bucket: TokenBucket,
    stats: RelayStats,
}

impl Relay {
    /// Begins without reservations. The seed must be secret.
    #[must_use]
    pub fn new(config: RelayConfig, seed: &[u8; 32]) -> Self {
        Self {
            bucket: per_second(config.rate),
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 relay sessions"),
            reservations: BTreeMap::new(),
            sessions: BTreeMap::new(),
            opened: RateLimiter::new(RATE_WINDOW, MAX_OPENED),
            stats: RelayStats::default(),
            config,
        }
    }

    /// Handles one event and appends the actions to `out`: an answer, and one for each closed session.
    pub fn handle(&mut self, now: Instant, event: Event, out: &mut Vec<Action>) {
        // Expired reservations and sessions end first, however late the timer is.
        self.expire(now, out);
        match event {
            Event::Reserve {
                peer,
                address,
                relayed,
            } => self.on_reserve(now, peer, address, relayed, out),
            // Sessions continue without the reservation, as they may carry connections without a better path.
            Event::Release { peer } => drop(self.reservations.remove(&peer)),
            Event::Gone { peer } => {
                self.reservations.remove(&peer);
                self.end(
                    |_, session| session.peers.contains(&peer).then_some(CloseReason::Gone),
                    out,
                );
            }
            Event::Open {
                peer,
                address,
                relayed,
                to,
            } => self.on_open(now, [peer, to], address, relayed, out),
            Event::Close { session, peer } => {
                let expires_at = |id, it: &Session| id == session && it.peers.contains(&peer);
                self.end(
                    |id, session| expires_at(id, session).then_some(CloseReason::Closed),
                    out,
                );
            }
            Event::Moved { peer, address } => self.on_move(peer, address, out),
            Event::Timeout => {}
        }
    }

    /// Decides about a datagram of a session. Changes counters and budgets only.
    #[must_use]
    pub fn forward(&mut self, now: Instant, session: SessionId, from: SocketAddr, bytes: usize) -> Verdict {
        match self.judge(now, session, from, bytes) {
            Ok(to) => {
                self.stats.forwarded += 1;
                self.stats.bytes += bytes as u64;
                Verdict::Forward { to }
            }
            Err(reason) => {
                self.stats.dropped += 1;
                Verdict::Drop(reason)
            }
        }
    }

    /// When the next reservation or session expires.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let reservations = self.reservations.values().map(|reservation| reservation.until);
        reservations
            .chain(self.sessions.values().map(Session::expires_at))
            .min()
    }

    /// Whether a peer has a reservation.
    #[must_use]
    pub fn has_reservation(&self, peer: NodeId) -> bool {
        self.reservations.contains_key(&peer)
    }

    /// The address of a peer with a reservation.
    #[must_use]
    pub fn address_of(&self, peer: NodeId) -> Option<SocketAddr> {
        self.reservations
            .get(&peer)
            .map(|reservation| reservation.address)
    }

    /// The configuration.
    #[must_use]
    pub const fn config(&self) -> &RelayConfig {
        &self.config
    }

    /// Whether a peer has a reservation or a session, so that its connection has to stay open.
    #[must_use]
    pub fn knows(&self, peer: NodeId) -> bool {
        self.has_reservation(peer)
            || self
                .sessions
                .values()
                .any(|session| session.peers.contains(&peer))
    }

    /// The ends of a session: the peer that opened it, and the one with the reservation.
    #[must_use]
    pub fn between(&self, session: SessionId) -> Option<[NodeId; 2]> {
        self.sessions.get(&session).map(|session| session.peers)
    }

    /// Its counters.
    #[must_use]
    pub fn stats(&self) -> RelayStats {
        RelayStats {
            reservations: self.reservations.len(),
            sessions: self.sessions.len(),
            ..self.stats
        }
    }

    fn judge(
        &mut self,
        now: Instant,
        id: SessionId,
        from: SocketAddr,
        bytes: usize,
    ) -> Result<SocketAddr, DropReason> {
        let session = self.sessions.get_mut(&id).ok_or(DropReason::NoSession)?;
        let side = session
            .addresses
            .iter()
            .position(|address| *address == from)
            .ok_or(DropReason::UnknownSender)?;
        if bytes == 0 || bytes > MAX_DATAGRAM {
            return Err(DropReason::Size);
        }
        let size = bytes as u64;
        if session.expires_at() <= now {
            return Err(DropReason::Exhausted);
        }
        if session.used[side].saturating_add(size) > self.config.session_bytes {
            session.is_exhausted = true;
            return Err(DropReason::Exhausted);
        }
        if session.bucket.available(now) < size {
            return Err(DropReason::SessionRate);
        }
        if self.bucket.available(now) < size {
            return Err(DropReason::Rate);
        }
        session.bucket.take(now, size);
        self.bucket.take(now, size);
        session.used[side] += size;
        session.last_used = now;
        Ok(session.addresses[1 - side])
    }

    fn on_reserve(
        &mut self,
        now: Instant,
        peer: NodeId,
        address: SocketAddr,
        relayed: bool,
        out: &mut Vec<Action>,
    ) {
        let address = canonical(address);
        if relayed {
            return self.refuse(peer, Refusal::Relayed, out);
        }
        // It may have another connection than before.
        self.on_move(peer, address, out);
        let others = self.reservations.iter().filter(|(id, _)| **id != peer);
        if others.clone().count() >= self.config.reservations.min(MAX_RESERVATIONS) {
            let held = others.map(|(id, held)| (*id, Source::of_host(held.address.ip()), held.until));
            let Some(leaver) = leaver(held, address) else {
                return self.refuse(peer, Refusal::Full, out);
            };
            // It learns of it by its next refresh, and reserves elsewhere. Its sessions continue.
            self.reservations.remove(&leaver);
        }
        let lifetime = self.config.reservation;
        let until = now + lifetime;
        self.reservations.insert(peer, Reservation { address, until });
        out.push(Action::Reserved { peer, lifetime });
    }

    fn on_open(
        &mut self,
        now: Instant,
        peers: [NodeId; 2],
        address: SocketAddr,
        relayed: bool,
        out: &mut Vec<Action>,
    ) {
        let [peer, to] = peers;
        if relayed {
            return self.refuse(peer, Refusal::Relayed, out);
        }
        self.on_move(peer, address, out);
        match self.may_open(now, peer, address, to) {
            Ok((other, leaver)) => {
                self.end(|id, _| (Some(id) == leaver).then_some(CloseReason::Evicted), out);
                self.open(now, peers, [address, other], out);
            }
            Err(why) => self.refuse(peer, why, out),
        }
    }

    /// The address of the other end, and the session that gives way if all are taken.
    fn may_open(
        &self,
        now: Instant,
        peer: NodeId,
        address: SocketAddr,
        to: NodeId,
    ) -> Result<(SocketAddr, Option<SessionId>), Refusal> {
        let other = self.reservations.get(&to).ok_or(Refusal::NoReservation)?.address;
        if peer == to || canonical(address) == other {
            return Err(Refusal::Same);
        }
        let (recent, host) = (|| self.opened.grants(now), Source::of_host(address.ip()));
        let to_target = recent().filter(|(peers, _)| peers[1] == to);
        let granted = recent().filter(|(peers, _)| peers[0] == peer).count() < MAX_OPENED_BY_PEER
            && has_share(to_target.map(|(_, host)| *host), host, MAX_OPENED_TO_PEER)
            && has_share(recent().map(|(_, host)| *host), host, MAX_OPENED);
        if !granted {
            return Err(Refusal::RateLimited);
        }
        let count = |like: &dyn Fn(&Session) -> bool| self.sessions.values().filter(|it| like(it)).count();
        let room = count(&|session| session.peers == [peer, to]) < self.config.sessions_per_pair
            // Separate limits, so that sessions to a peer do not keep it from opening its own.
            && count(&|session| session.peers[0] == peer) < self.config.sessions_per_opener;
        if !room {
            return Err(Refusal::Full);
        }
        let is_target_full = count(&|session| session.peers[1] == to) >= self.config.sessions_per_target;
        if !is_target_full && self.sessions.len() < self.config.sessions.min(MAX_SESSIONS) {
            return Ok((other, None));
        }
        let held = self
            .sessions
            .iter()
            .filter(|(_, held)| !is_target_full || held.peers[1] == to);
        let held = held.map(|(id, held)| (*id, Source::of_host(held.addresses[0].ip()), held.last_used));
        leaver(held, address)
            .map(|leaver| (other, Some(leaver)))
            .ok_or(Refusal::Full)
    }

    fn open(&mut self, now: Instant, peers: [NodeId; 2], addresses: [SocketAddr; 2], out: &mut Vec<Action>) {
        // An id in use is drawn about once in 2^56 times.
        let mut id = SessionId(self.rng.next_u64());
        while self.sessions.contains_key(&id) {
            id = SessionId(self.rng.next_u64());
        }
        let session = Session {
            peers,
            addresses: addresses.map(canonical),
            until: now + self.config.session,
            last_used: now,
            used: [0; 2],
            is_exhausted: false,
            bucket: per_second(self.config.session_rate),
        };
        self.sessions.insert(id, session);
        let [from, to] = peers;
        self.opened.take(now, (peers, Source::of_host(addresses[0].ip())));
        out.push(Action::Opened {
            session: id,
            from,
            to,
        });
    }

    fn on_move(&mut self, peer: NodeId, address: SocketAddr, out: &mut Vec<Action>) {
        let address = canonical(address);
        if let Some(reservation) = self.reservations.get_mut(&peer) {
            reservation.address = address;
        }
        for session in self.sessions.values_mut() {
            for (end, own) in session.peers.iter().zip(&mut session.addresses) {
                // An end exchanges datagrams with one address of this relay, so it cannot change its address family.
                if *end == peer && own.is_ipv4() == address.is_ipv4() {
                    *own = address;
                }
            }
        }
        // With one address for both ends, the direction of a datagram is unknown.
        self.end(
            |_, session| (session.addresses[0] == session.addresses[1]).then_some(CloseReason::Gone),
            out,
        );
    }

    fn expire(&mut self, now: Instant, out: &mut Vec<Action>) {
        self.reservations.retain(|_, reservation| now < reservation.until);
        let over = |session: &Session| match session.is_exhausted {
            true => Some(CloseReason::Bytes),
            false => (session.until <= now).then_some(CloseReason::Time),
        };
        self.end(|_, session| over(session), out);
    }

    fn end(&mut self, over: impl Fn(SessionId, &Session) -> Option<CloseReason>, out: &mut Vec<Action>) {
        self.sessions.retain(|&id, session| {
            let end = over(id, session);
            out.extend(end.map(|why| Action::Closed {
                session: id,
                between: session.peers,
                why,
            }));
            end.is_none()
        });
    }

    fn refuse(&mut self, peer: NodeId, why: Refusal, out: &mut Vec<Action>) {
        self.stats.refused += 1;
        out.push(Action::Refused { peer, why });
    }
}

impl Session {
    /// At once if its bytes are used up.
    const fn expires_at(&self) -> Instant {
        if self.is_exhausted {
            Instant::ZERO
        } else {
            self.until
        }
    }
}

/// Which of these gives way to a newcomer from this address, the longest idle first; `None` if no address group has more than
/// that of the newcomer would have.
fn leaver<T: Clone>(
    held: impl Iterator<Item = (T, Source, Instant)> + Clone,
    newcomer: SocketAddr,
) -> Option<T> {
    let held = held.map(|(held, source, until)| (Some(held), source, Reverse(until)));
    let newcomer = (None, Source::of_host(newcomer.ip()), Reverse(Instant::ZERO));
    first_to_leave(held.chain([newcomer])).flatten()
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A limit in bytes per second, with a burst of one second.
fn per_second(bytes: u64) -> TokenBucket {
    TokenBucket::new(bytes, bytes, Duration::from_secs(1))
}

#[cfg(test)]
mod tests;
