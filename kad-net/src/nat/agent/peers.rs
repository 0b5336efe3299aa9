//! Asks peers by HELLO for the observed address of this node, and which services they offer.
//!
//! They are asked only while observations, servers or relays are missing, and only over connections
//! that this node has dialled, as inbound ones may come from an attacker. So an idle node asks
//! eight servers in ten minutes. A server behind a NAT sends one request per refresh interval to
//! keep its mapping.
//!
//! A server needs others that can probe for joining nodes, even in an idle network. So it repeats
//! HELLO before connections time out. The first node of a network has dialled few nodes, so it also
//! asks inbound peers; it lets them probe for others, but ignores what they observe.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use kad_core::{Duration, Instant, NodeId};

use super::{Action, Agent, Connection, NoAnswer};
use crate::nat::observation::Family;
use crate::nat::reachability::Mode;
use crate::wire::Scope;
use crate::wire::nat::{NatRefusal, NatRequest, NatResponse};

/// Peers that were asked. Full: an inbound one is replaced by a dialled one; otherwise no other is
/// asked.
const MAX_ASKED: usize = 64;

/// Sufficient observations and servers of one address family: twice what the state machines need.
pub(super) const WANTED_PEERS: usize = 8;

/// Peers that are asked for each [`Event::Connections`](super::Event::Connections), so per second.
const HELLOS_PER_TICK: usize = 3;

/// How long an answer counts as recent.
const ANSWER_LIFETIME: Duration = Duration::from_secs(600);

/// Pause before a peer is asked again that did not answer or did not probe, as a packet may have
/// been lost.
const RETRY_DELAY: Duration = Duration::from_secs(20);

/// A peer that was asked.
#[derive(Debug)]
pub(super) struct AskedPeer {
    connection: Connection,
    /// When it may be asked again.
    ask_at: Instant,
    /// When its connection needs traffic to stay open.
    keep_alive_at: Instant,
    is_server: bool,
}

impl Agent {
    /// Number of connected servers.
    #[must_use]
    pub fn servers(&self) -> usize {
        self.asked.values().filter(|asked| asked.is_server).count()
    }

    /// Removes peers whose connection has ended, and asks some others if necessary.
    pub(super) fn on_connections(
        &mut self,
        now: Instant,
        open: &[Connection],
        out: &mut Vec<Action>,
    ) {
        self.detect_internet(now, open, out);
        let ids: BTreeSet<_> = open.iter().map(|open| (open.peer, open.id)).collect();
        let ended = self.asked.extract_if(.., |peer, asked| {
            !ids.contains(&(*peer, asked.connection.id))
        });
        for (peer, _) in ended.collect::<Vec<_>>() {
            self.remove_server(peer);
        }
        if self.queries_peers() {
            self.ask_peers(now, open, out);
        }
    }

    fn ask_peers(&mut self, now: Instant, open: &[Connection], out: &mut Vec<Action>) {
        // Any dialled peer may claim an address in the other family, and so be a relay there.
        let [v4, v6] = [Family::V4, Family::V6]
            .map(|family| self.needs(now, family) || self.lacks_relay(now, family.other()));
        let is_useful = |connection: &Connection| {
            let family = Family::of(connection.address.ip());
            if !connection.dialled {
                return self.mode() == Mode::Server && self.dialled_servers(family) < WANTED_PEERS;
            }
            let is_needed = if family == Family::V4 { v4 } else { v6 };
            is_needed || !connection.in_both_families && self.shares_contacts_in(family.other())
        };
        let mut chosen: Vec<_> = open
            .iter()
            .filter(|it| is_useful(it) && !self.was_asked(now, it))
            .collect();
        // Dialled peers first, then those of subnets without an observation.
        chosen.sort_by_cached_key(|it| {
            (
                !it.dialled,
                self.observations
                    .has_vote_of(now, it.address.ip(), ANSWER_LIFETIME),
            )
        });
        for connection in chosen.into_iter().take(HELLOS_PER_TICK) {
            if connection.dialled
                && let Some(evicted) = self.evict_for(&connection.peer)
            {
                self.remove_server(evicted);
            }
            self.ask_peer(now, *connection, out);
        }
    }

    /// Whether observations, servers or relays of this address family are missing.
    fn needs(&self, now: Instant, family: Family) -> bool {
        self.reservations.has_few_relays()
            || self.observations.votes_within(now, family, ANSWER_LIFETIME) < WANTED_PEERS
            || self.dialled_servers(family) < WANTED_PEERS
    }

    fn dialled_servers(&self, family: Family) -> usize {
        let fits = |asked: &&AskedPeer| {
            asked.is_server
                && asked.connection.dialled
                && Family::of(asked.connection.address.ip()) == family
        };
        self.asked.values().filter(fits).count()
    }

    /// Whether this node needs the addresses of its peers in this family too: a dual-stack server
    /// passes both on.
    fn shares_contacts_in(&self, family: Family) -> bool {
        let is_dual_stack = self.has_socket(Family::V4) && self.has_socket(Family::V6);
        self.mode() == Mode::Server
            && is_dual_stack
            && (self.scope() == Scope::Any || self.has_route(family))
    }

    /// Whether a relay for this address family is missing.
    fn lacks_relay(&self, now: Instant, family: Family) -> bool {
        self.reservations.lacks_family(now, family) && self.has_route(family)
    }

    /// Whether this connection was asked recently.
    fn was_asked(&self, now: Instant, connection: &Connection) -> bool {
        let asked = self.asked.get(&connection.peer);
        asked.is_some_and(|asked| now < asked.ask_at && asked.connection.id == connection.id)
    }

    /// If the list is full, removes an inbound peer for a dialled one; if possible one that is no
    /// server.
    fn evict_for(&mut self, newcomer: &NodeId) -> Option<NodeId> {
        if self.asked.len() < MAX_ASKED || self.asked.contains_key(newcomer) {
            return None;
        }
        let inbound = self
            .asked
            .iter()
            .filter(|(_, asked)| !asked.connection.dialled);
        let (&evicted, _) = inbound.min_by_key(|(_, asked)| asked.is_server)?;
        self.asked.remove(&evicted);
        Some(evicted)
    }

    fn ask_peer(&mut self, now: Instant, connection: Connection, out: &mut Vec<Action>) {
        let peer = connection.peer;
        let known = self.asked.get(&peer);
        if known.is_none() && self.asked.len() >= MAX_ASKED {
            return;
        }
        let asked = AskedPeer {
            connection,
            ask_at: now + ANSWER_LIFETIME,
            keep_alive_at: now + self.idle_timeout / 4 * 3,
            is_server: known.is_some_and(|known| known.is_server),
        };
        self.asked.insert(peer, asked);
        let request = NatRequest::Hello;
        out.push(Action::Request { peer, request });
    }

    pub(super) fn on_hello(
        &mut self,
        now: Instant,
        peer: NodeId,
        answer: Result<NatResponse, NoAnswer>,
        out: &mut Vec<Action>,
    ) {
        let Some(asked) = self.asked.get_mut(&peer) else {
            return;
        };
        let connection = asked.connection;
        tracing::debug!(%peer, address = %connection.address, ?answer, "a peer was asked where it sees this node");
        let Ok(NatResponse::Hello {
            observed,
            is_server,
            relays,
            other_address,
        }) = answer
        else {
            if answer == Err(NoAnswer::NoResponse) {
                self.ask_again_soon(now, peer);
            }
            // A busy peer keeps its state.
            if answer != Err(NoAnswer::Refused(NatRefusal::Busy)) {
                self.remove_server(peer);
            }
            return;
        };
        asked.is_server = is_server;
        let ip = connection.address.ip();
        let dialled = connection.dialled;
        if dialled {
            self.vote(now, connection.address, observed, out);
        }
        if is_server {
            if dialled {
                self.reachability.add_helper(now, peer, ip);
            }
            self.dial_back.add_target(peer, ip, dialled);
        } else {
            self.remove_server(peer);
        }
        // A bootstrap node has few other connections than inbound ones, and has to know both
        // addresses of its contacts.
        if dialled || is_server {
            self.on_server_addresses(now, &connection, relays && dialled, other_address, out);
        }
    }

    /// Handles the addresses of a server. If no relay of its other address family is known, the
    /// reservation is made in that family, as connecting peers may need it.
    fn on_server_addresses(
        &mut self,
        now: Instant,
        connection: &Connection,
        relays: bool,
        other_address: Option<SocketAddr>,
        out: &mut Vec<Action>,
    ) {
        let Connection {
            peer, address, rtt, ..
        } = *connection;
        let other_address = other_address.filter(|other| {
            Family::of(other.ip()) != Family::of(address.ip()) && self.scope().admits(*other)
        });
        out.extend(other_address.map(|address| Action::Claimed { peer, address }));
        if relays {
            let (address, other_address) = match other_address {
                Some(other) if self.lacks_relay(now, Family::of(other.ip())) => {
                    (other, Some(address))
                }
                _ => (address, other_address),
            };
            self.reservations
                .add_relay(peer, address, other_address, rtt);
            self.update_reservations(now, out);
        }
    }

    pub(super) fn ask_again_soon(&mut self, now: Instant, peer: NodeId) {
        if let Some(asked) = self.asked.get_mut(&peer) {
            asked.ask_at = now + RETRY_DELAY;
        }
    }

    /// The peer is no server any more, or disconnected.
    pub(super) fn remove_server(&mut self, peer: NodeId) {
        if let Some(asked) = self.asked.get_mut(&peer) {
            asked.is_server = false;
        }
        self.reachability.remove_helper(peer);
        self.dial_back.remove_target(peer);
    }

    pub(super) fn ask_all_again(&mut self) {
        for asked in self.asked.values_mut() {
            asked.ask_at = Instant::ZERO;
        }
    }

    /// When a server has to send something to keep its connections to servers, or its NAT mapping.
    pub(super) fn next_keep_alive(&self) -> Option<Instant> {
        if self.mode() != Mode::Server || !self.queries_peers() {
            return None;
        }
        let servers = self.asked.values().filter(|asked| asked.is_server);
        let mapping = self.needs_mapping().then_some(self.mapping_until);
        servers
            .map(|server| server.keep_alive_at)
            .chain(mapping)
            .min()
    }

    /// Sends HELLO to servers whose connections would time out soon, and to one of them if the NAT
    /// mapping needs it.
    pub(super) fn keep_alive(&mut self, now: Instant, out: &mut Vec<Action>) {
        if self.next_keep_alive().is_none_or(|next| next > now) {
            return;
        }
        let servers = self.asked.values().filter(|asked| asked.is_server);
        let due = servers.clone().filter(|server| server.keep_alive_at <= now);
        let mut due: Vec<Connection> = due.map(|server| server.connection).collect();
        if self.needs_mapping() && self.mapping_until <= now {
            let mut dialled = servers.filter(|server| server.connection.dialled);
            due.extend(dialled.next().map(|server| server.connection));
            self.mapping_until = now + self.config.refresh_interval;
        }
        due.dedup();
        for connection in due {
            self.ask_peer(now, connection, out);
        }
    }

    /// Whether others reach this node through a NAT, whose mapping only packets of this node keep.
    /// Reservations keep it as well.
    fn needs_mapping(&self) -> bool {
        let mut reachable = self.reachability.reachable().peekable();
        if reachable.peek().is_none() || !self.refreshes.is_empty() {
            return false;
        }
        let own = self.own_addresses();
        reachable.any(|address| !own.contains(&address))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{agent, connection};
    use super::*;

    #[test]
    fn a_full_list_evicts_inbound_peers_for_dialled_ones() {
        let id = |n: u64| NodeId::from_limbs([n, 0, 0, 0]);
        let asked = |n: u64, dialled, is_server| AskedPeer {
            connection: Connection {
                dialled,
                ..connection(n)
            },
            ask_at: Instant::ZERO,
            keep_alive_at: Instant::ZERO,
            is_server,
        };
        let mut agent = agent();
        for n in 0..MAX_ASKED as u64 - 2 {
            agent.asked.insert(id(n), asked(n, true, false));
        }
        agent.asked.insert(id(100), asked(100, false, true));
        assert_eq!(agent.evict_for(&id(200)), None, "the list is not full");
        agent.asked.insert(id(101), asked(101, false, false));
        assert_eq!(agent.evict_for(&id(100)), None, "it is there already");
        assert_eq!(
            agent.evict_for(&id(200)),
            Some(id(101)),
            "it does not serve"
        );
        agent.asked.insert(id(200), asked(200, true, false));
        assert_eq!(agent.evict_for(&id(201)), Some(id(100)));
        agent.asked.insert(id(201), asked(201, true, false));
        assert_eq!(agent.evict_for(&id(202)), None, "all were dialled");
        assert_eq!(agent.asked.len(), MAX_ASKED);
    }
}
