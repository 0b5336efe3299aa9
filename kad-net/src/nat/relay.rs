//! The relay server: which datagrams this node forwards for others, and within which limits
//! (Circuit Relay v2).
//!
//! A peer that cannot be dialled makes a *reservation* over its own connection, and others open
//! *circuits* to it. A circuit has two ends, the addresses of two authenticated connections.
//! Datagrams between them are forwarded one to one and unread.
//!
//! A relay is neither an amplifier nor an open proxy. A datagram creates no state: it is forwarded
//! if its circuit exists and it comes from one of the two ends, and otherwise dropped without an
//! answer. The address of an end changes only with the connection of the peer. Reservations,
//! circuits, bytes and rates are limited. Datagrams over a limit are dropped, never queued. When
//! all reservations or all circuits are taken, the subnet with the most loses one to a
//! newcomer whose subnet has fewer ([`eviction_victim`]).

mod config;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use kad_core::limits::{Source, TokenBucket, eviction_victim, is_within_quota};
use kad_core::{Duration, Instant, NodeId};

pub use self::config::RelayConfig;
use super::keyed_rng::KeyedRng;
use super::prefix::canonical;
use super::rate_limit::RateLimiter;
pub use crate::wire::nat::CircuitId;
use crate::wire::nat::NatRefusal;

/// Upper limit of reservations for any configuration, as each keeps a connection open.
const MAX_RESERVATIONS: usize = 1024;

/// Upper limit of circuits for any configuration, as each datagram looks up its circuit.
const MAX_CIRCUITS: usize = 256;

/// The largest datagram that is forwarded, without the header of the relay. Larger ones are
/// dropped, as they do not pass the internet.
pub const MAX_DATAGRAM: usize = 1500;

/// Circuits that all peers may open per minute: 16 concurrent ones of four seconds each. More are
/// refused.
const MAX_OPENED: usize = 240;

/// Circuits that one peer may open per minute. A connection needs one, and another one when that is
/// lost.
const MAX_OPENED_BY_PEER: usize = 20;

/// Circuits that all others may open to one peer per minute, as each costs that peer a
/// notification.
const MAX_OPENED_TO_PEER: usize = 60;

const RATE_WINDOW: Duration = Duration::from_secs(60);

/// Time without a datagram after which a circuit between trusted peers is closed. Paths have
/// keep-alives every 5 s.
const TRUSTED_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Counters of a relay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayStats {
    /// Current reservations.
    pub reservations: usize,
    /// Current circuits.
    pub circuits: usize,
    /// Forwarded datagrams.
    pub forwarded: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Dropped datagrams.
    pub dropped: u64,
    /// Refused requests.
    pub refused: u64,
}

/// Why a datagram is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DropReason {
    /// The circuit does not exist.
    NoCircuit,
    /// The packet comes from neither end.
    UnknownSender,
    /// The packet is empty or too large.
    Size,
    /// The circuit has reached its limit of time or bytes.
    Exhausted,
    /// The circuit sends too fast.
    CircuitRate,
    /// All circuits together send too fast.
    Rate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// One end has closed the circuit.
    Closed,
    /// One end is disconnected.
    Gone,
    Time,
    Bytes,
    /// A circuit of a subnet with fewer circuits has replaced it.
    Evicted,
}

/// A circuit whose ends have to be notified that it is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClosedCircuit {
    pub(super) circuit: CircuitId,
    pub(super) peers: [NodeId; 2],
    pub(super) reason: CloseReason,
}

#[derive(Debug)]
struct Reservation {
    address: SocketAddr,
    until: Instant,
}

#[derive(Debug)]
struct Circuit {
    /// The peer that opened it, and the one with the reservation.
    peers: [NodeId; 2],
    addresses: [SocketAddr; 2],
    until: Instant,
    last_used: Instant,
    /// Bytes from each end.
    used: [u64; 2],
    /// Whether one end has used up its bytes.
    is_exhausted: bool,
    bucket: TokenBucket,
}

/// The relay of a node. The [`Agent`](super::agent::Agent) passes requests to it, and the driver
/// datagrams.
///
/// Each request first ends expired reservations and circuits, however late the timer is.
#[derive(Debug)]
pub struct Relay {
    config: RelayConfig,
    rng: KeyedRng,
    reservations: BTreeMap<NodeId, Reservation>,
    circuits: BTreeMap<CircuitId, Circuit>,
    /// The agent takes them after each request.
    closed: Vec<ClosedCircuit>,
    /// The peers of recent circuits, and the host that opened each.
    opened: RateLimiter<([NodeId; 2], Source)>,
    bucket: TokenBucket,
    stats: RelayStats,
    /// Whether circuits last while they are used, and may be opened at any rate.
    trusts_peers: bool,
}

impl Relay {
    /// Begins without reservations. The seed must be secret.
    #[must_use]
    pub fn new(config: RelayConfig, seed: &[u8; 32]) -> Self {
        Self {
            bucket: per_second(config.rate),
            rng: KeyedRng::new(seed, "nautilus-kad 2026-11 relay sessions"),
            reservations: BTreeMap::new(),
            circuits: BTreeMap::new(),
            closed: Vec::new(),
            opened: RateLimiter::new(RATE_WINDOW, MAX_OPENED),
            stats: RelayStats::default(),
            trusts_peers: false,
            config,
        }
    }

    /// A relay for trusted peers. It limits the number of circuits, but not their bytes or rates,
    /// and closes a circuit only after a minute without a datagram. The seed must be secret.
    #[must_use]
    pub fn for_trusted_peers(seed: &[u8; 32]) -> Self {
        let config = RelayConfig {
            reservations: MAX_RESERVATIONS,
            reservation_duration: TRUSTED_IDLE_TIMEOUT,
            circuits: MAX_CIRCUITS,
            circuits_per_pair: MAX_CIRCUITS,
            circuits_per_opener: MAX_CIRCUITS,
            circuits_per_target: MAX_CIRCUITS,
            circuit_duration: TRUSTED_IDLE_TIMEOUT,
            circuit_bytes: u64::MAX,
            circuit_rate: u64::MAX,
            rate: u64::MAX,
        };
        Self {
            trusts_peers: true,
            ..Self::new(config, seed)
        }
    }

    /// Returns the address to which a datagram is sent, once. Changes counters and budgets only.
    ///
    /// # Errors
    /// If the datagram has to be dropped, without an answer.
    pub fn forward(
        &mut self,
        now: Instant,
        circuit: CircuitId,
        from: SocketAddr,
        bytes: usize,
    ) -> Result<SocketAddr, DropReason> {
        let to = self.route(now, circuit, from, bytes);
        if to.is_ok() {
            self.stats.forwarded += 1;
            self.stats.bytes += bytes as u64;
        } else {
            self.stats.dropped += 1;
        }
        to
    }

    /// When the next reservation or circuit expires.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let reservations = self
            .reservations
            .values()
            .map(|reservation| reservation.until);
        reservations
            .chain(self.circuits.values().map(Circuit::expires_at))
            .min()
    }

    /// Whether a peer has a reservation or a circuit, so that its connection has to stay open.
    #[must_use]
    pub fn has_client(&self, peer: NodeId) -> bool {
        self.has_reservation(peer) || self.circuits.values().any(|it| it.peers.contains(&peer))
    }

    /// The counters.
    #[must_use]
    pub fn stats(&self) -> RelayStats {
        RelayStats {
            reservations: self.reservations.len(),
            circuits: self.circuits.len(),
            ..self.stats
        }
    }

    pub(super) const fn config(&self) -> &RelayConfig {
        &self.config
    }

    pub(super) fn has_reservation(&self, peer: NodeId) -> bool {
        self.reservations.contains_key(&peer)
    }

    /// The address of a peer with a reservation.
    #[must_use]
    pub fn address_of(&self, peer: NodeId) -> Option<SocketAddr> {
        Some(self.reservations.get(&peer)?.address)
    }

    /// The peer that opened a circuit, and the one with the reservation.
    pub(super) fn peers_of(&self, circuit: CircuitId) -> Option<[NodeId; 2]> {
        Some(self.circuits.get(&circuit)?.peers)
    }

    /// The circuits that were closed since the last call.
    pub(super) fn take_closed(&mut self) -> Vec<ClosedCircuit> {
        std::mem::take(&mut self.closed)
    }

    /// Grants or renews a reservation, and returns its lifetime. `address` and `is_relayed`
    /// describe the connection of the peer.
    pub(crate) fn reserve(
        &mut self,
        now: Instant,
        peer: NodeId,
        address: SocketAddr,
        is_relayed: bool,
    ) -> Result<Duration, NatRefusal> {
        self.admit(now, peer, address, is_relayed)
            .and_then(|address| self.add_reservation(now, peer, address))
            .inspect_err(|_| self.stats.refused += 1)
    }

    /// Opens a circuit to the peer `to`, which has a reservation.
    pub(crate) fn open(
        &mut self,
        now: Instant,
        peer: NodeId,
        address: SocketAddr,
        is_relayed: bool,
        to: NodeId,
    ) -> Result<CircuitId, NatRefusal> {
        self.admit(now, peer, address, is_relayed)
            .and_then(|address| self.add_circuit(now, [peer, to], address))
            .inspect_err(|_| self.stats.refused += 1)
    }

    /// Ends a reservation. Its circuits continue, as they may carry connections without a better
    /// path.
    pub(super) fn release(&mut self, now: Instant, peer: NodeId) {
        self.expire(now);
        self.reservations.remove(&peer);
    }

    /// The target has no place for a circuit, which then does not count against the rates.
    /// Otherwise peers that the target does not admit could use up the rate of its admitted peers.
    pub(super) fn refund(&mut self, circuit: CircuitId) {
        let peers = self.peers_of(circuit);
        self.opened.refund(|(opened, _)| Some(*opened) == peers);
    }

    /// Closes a circuit if `peer` is one of its ends.
    pub(super) fn close(&mut self, now: Instant, circuit: CircuitId, peer: NodeId) {
        self.expire(now);
        self.close_if(|id, it| {
            (id == circuit && it.peers.contains(&peer)).then_some(CloseReason::Closed)
        });
    }

    /// Ends the reservation and the circuits of a disconnected peer.
    pub(super) fn remove_peer(&mut self, now: Instant, peer: NodeId) {
        self.release(now, peer);
        self.close_if(|_, circuit| circuit.peers.contains(&peer).then_some(CloseReason::Gone));
    }

    /// Records the validated address of a peer, which may have changed.
    pub(super) fn update_address(&mut self, now: Instant, peer: NodeId, address: SocketAddr) {
        self.expire(now);
        let address = canonical(address);
        if let Some(reservation) = self.reservations.get_mut(&peer) {
            reservation.address = address;
        }
        for circuit in self.circuits.values_mut() {
            for (end, old) in circuit.peers.iter().zip(&mut circuit.addresses) {
                // An end exchanges datagrams with one address of this relay, so it cannot change
                // its address family.
                if *end == peer && old.is_ipv4() == address.is_ipv4() {
                    *old = address;
                }
            }
        }
        // With one address for both ends, the direction of a datagram is unknown.
        self.close_if(|_, it| (it.addresses[0] == it.addresses[1]).then_some(CloseReason::Gone));
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.reservations
            .retain(|_, reservation| now < reservation.until);
        self.close_if(|_, circuit| {
            if circuit.is_exhausted {
                Some(CloseReason::Bytes)
            } else {
                (circuit.until <= now).then_some(CloseReason::Time)
            }
        });
    }

    fn route(
        &mut self,
        now: Instant,
        id: CircuitId,
        from: SocketAddr,
        bytes: usize,
    ) -> Result<SocketAddr, DropReason> {
        let circuit = self.circuits.get_mut(&id).ok_or(DropReason::NoCircuit)?;
        let side = circuit
            .addresses
            .iter()
            .position(|address| *address == from);
        let side = side.ok_or(DropReason::UnknownSender)?;
        if bytes == 0 || bytes > MAX_DATAGRAM {
            return Err(DropReason::Size);
        }
        let size = bytes as u64;
        if circuit.expires_at() <= now {
            return Err(DropReason::Exhausted);
        }
        if circuit.used[side].saturating_add(size) > self.config.circuit_bytes {
            circuit.is_exhausted = true;
            return Err(DropReason::Exhausted);
        }
        if circuit.bucket.available(now) < size {
            return Err(DropReason::CircuitRate);
        }
        if self.bucket.available(now) < size {
            return Err(DropReason::Rate);
        }
        circuit.bucket.take(now, size);
        self.bucket.take(now, size);
        circuit.used[side] += size;
        circuit.last_used = now;
        if self.trusts_peers {
            circuit.until = now + TRUSTED_IDLE_TIMEOUT;
        }
        Ok(circuit.addresses[1 - side])
    }

    /// Refuses relayed peers, as a chain of relays would turn one datagram into several. Returns
    /// the address of others, which may have another connection than before.
    fn admit(
        &mut self,
        now: Instant,
        peer: NodeId,
        address: SocketAddr,
        is_relayed: bool,
    ) -> Result<SocketAddr, NatRefusal> {
        if is_relayed {
            self.expire(now);
            return Err(NatRefusal::Relayed);
        }
        self.update_address(now, peer, address);
        Ok(canonical(address))
    }

    fn add_reservation(
        &mut self,
        now: Instant,
        peer: NodeId,
        address: SocketAddr,
    ) -> Result<Duration, NatRefusal> {
        let others = self.reservations.iter().filter(|(id, _)| **id != peer);
        if others.clone().count() >= self.config.reservations.min(MAX_RESERVATIONS) {
            let evicted =
                choose_eviction(others.map(|(id, it)| (*id, it.address, it.until)), address)?;
            // The peer notices at its next refresh, and reserves elsewhere. Its circuits continue.
            self.reservations.remove(&evicted);
        }
        let until = now + self.config.reservation_duration;
        self.reservations
            .insert(peer, Reservation { address, until });
        Ok(self.config.reservation_duration)
    }

    fn add_circuit(
        &mut self,
        now: Instant,
        peers: [NodeId; 2],
        address: SocketAddr,
    ) -> Result<CircuitId, NatRefusal> {
        let [peer, to] = peers;
        let other = self.address_of(to).ok_or(NatRefusal::NoReservation)?;
        if peer == to || address == other {
            return Err(NatRefusal::Same);
        }
        let host = Source::of_host(address.ip());
        if !self.trusts_peers && !self.is_within_rates(now, peers, host) {
            return Err(NatRefusal::Busy);
        }
        self.free_circuit_slot(peers, address)?;
        // An id in use is drawn about once in 2^56 times.
        let mut id = CircuitId(self.rng.next_u64());
        while self.circuits.contains_key(&id) {
            id = CircuitId(self.rng.next_u64());
        }
        let circuit = Circuit {
            peers,
            addresses: [address, other],
            until: now + self.config.circuit_duration,
            last_used: now,
            used: [0; 2],
            is_exhausted: false,
            bucket: per_second(self.config.circuit_rate),
        };
        self.circuits.insert(id, circuit);
        if !self.trusts_peers {
            self.opened.take(now, (peers, host));
        }
        Ok(id)
    }

    fn is_within_rates(&self, now: Instant, [peer, to]: [NodeId; 2], host: Source) -> bool {
        let recent = || self.opened.grants(now);
        let to_target = recent().filter(|(peers, _)| peers[1] == to);
        recent().filter(|(peers, _)| peers[0] == peer).count() < MAX_OPENED_BY_PEER
            && is_within_quota(to_target.map(|(_, host)| *host), host, MAX_OPENED_TO_PEER)
            && is_within_quota(recent().map(|(_, host)| *host), host, MAX_OPENED)
    }

    /// Checks the limits on concurrent circuits, and evicts a circuit if the target or this relay
    /// is full.
    fn free_circuit_slot(
        &mut self,
        [peer, to]: [NodeId; 2],
        address: SocketAddr,
    ) -> Result<(), NatRefusal> {
        let pairs = || self.circuits.values().map(|circuit| circuit.peers);
        // Openers and targets have separate limits, so that circuits to a peer do not keep it from
        // opening its own.
        if pairs().filter(|pair| *pair == [peer, to]).count() >= self.config.circuits_per_pair
            || pairs().filter(|pair| pair[0] == peer).count() >= self.config.circuits_per_opener
        {
            return Err(NatRefusal::Full);
        }
        let is_target_full =
            pairs().filter(|pair| pair[1] == to).count() >= self.config.circuits_per_target;
        if is_target_full || self.circuits.len() >= self.config.circuits.min(MAX_CIRCUITS) {
            let entries = self
                .circuits
                .iter()
                .filter(|(_, it)| !is_target_full || it.peers[1] == to);
            let entries = entries.map(|(id, it)| (*id, it.addresses[0], it.last_used));
            let evicted = choose_eviction(entries, address)?;
            self.close_if(|id, _| (id == evicted).then_some(CloseReason::Evicted));
        }
        Ok(())
    }

    fn close_if(&mut self, close_reason: impl Fn(CircuitId, &Circuit) -> Option<CloseReason>) {
        self.circuits.retain(|&circuit, it| {
            let peers = it.peers;
            let reason = close_reason(circuit, it);
            self.closed.extend(reason.map(|reason| ClosedCircuit {
                circuit,
                peers,
                reason,
            }));
            reason.is_none()
        });
    }
}

impl Circuit {
    const fn expires_at(&self) -> Instant {
        if self.is_exhausted {
            Instant::ZERO
        } else {
            self.until
        }
    }
}

/// The entry that a newcomer replaces: of the subnet with the most entries, the one with the
/// earliest time. The newcomer is refused if no subnet has more than its own would have.
fn choose_eviction<T: Clone>(
    entries: impl Iterator<Item = (T, SocketAddr, Instant)> + Clone,
    newcomer: SocketAddr,
) -> Result<T, NatRefusal> {
    let entries =
        entries.map(|(id, address, time)| (Some(id), Source::of_host(address.ip()), Reverse(time)));
    let newcomer = (None, Source::of_host(newcomer.ip()), Reverse(Instant::ZERO));
    let evicted = eviction_victim(entries.chain([newcomer])).flatten();
    evicted.ok_or(NatRefusal::Full)
}

/// A limit in bytes per second, with a burst of one second.
fn per_second(bytes: u64) -> TokenBucket {
    TokenBucket::new(bytes, bytes, Duration::from_secs(1))
}

#[cfg(test)]
mod tests;
