//! Asks peers by HELLO for the observed address of this node, and which services they offer.
//!
//! They are asked only while observations, servers or relays are missing, and only over connections that this node has
//! dialled, as inbound ones may come from an attacker. So an idle node asks eight servers in ten minutes. A server
//! behind a NAT sends one request per [`AgentConfig::refresh`](super::AgentConfig::refresh) to keep its mapping.
//!
//! A server needs others that can probe for joining nodes, even in an idle network. So it repeats HELLO before
//! connections time out. The first node of a network has dialled few nodes, so it also asks inbound peers; it lets them
//! probe for others, but ignores what they observe.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use kad_core::{Duration, Instant, NodeId};

use super::{Action, Agent, Connection, NoAnswer};
use crate::nat::dial_back;
use crate::nat::observation::{self, Family};
use crate::nat::reachability::{self, Role};
use crate::nat::reservations;
use crate::wire::Scope;
use crate::wire::reach::{ReachAnswer, ReachRefusal, ReachRequest};

/// Peers that were asked. Full: an inbound one is replaced by a dialled one; otherwise no other is asked.
const MAX_ASKED: usize = 64;

/// Sufficient observations and servers of one address family: twice what the state machines need.
const WANTED_PEERS: usize = 8;

/// Peers that are asked at once, which is once per second.
const HELLOS_PER_TICK: usize = 3;

/// How long an answer counts as recent.
const ANSWER_LIFETIME: Duration = Duration::from_secs(600);

/// Pause before a silent peer is asked again, as its answer may have been lost.
const RETRY_DELAY: Duration = Duration::from_secs(20);

/// A peer that was asked.
#[derive(Debug)]
pub(super) struct AskedPeer {
    pub(super) connection: Connection,
    /// When it may be asked again.
    pub(super) ask_at: Instant,
    /// When its connection needs traffic to stay open.
    pub(super) keep_alive_at: Instant,
    pub(super) is_server: bool,
}

impl Agent {
    /// Number of connected servers.
    #[must_use]
    pub fn servers(&self) -> usize {
        self.asked.values().filter(|asked| asked.is_server).count()
    }

    /// Whether more peers would help: observations, servers or relays are missing.
    #[must_use]
    pub fn needs_peers(&self, now: Instant) -> bool {
        let mut families = [Family::V4, Family::V6].into_iter();
        self.asks() && families.any(|family| self.port(family).is_some() && self.needs(now, family))
    }

    pub(super) fn lacks_servers(&self) -> bool {
        self.servers() < WANTED_PEERS
    }

    /// Removes peers whose connection has ended, and asks some others if necessary.
    pub(super) fn on_connections(&mut self, now: Instant, open: &[Connection], out: &mut Vec<Action>) {
        self.detect_internet(now, open, out);
        let ids: BTreeSet<_> = open.iter().map(|open| (open.peer, open.id)).collect();
        let ended = self
            .asked
            .extract_if(.., |peer, asked| !ids.contains(&(*peer, asked.connection.id)));
        for (peer, _) in ended.collect::<Vec<_>>() {
            self.remove_server(now, peer, out);
        }
        if self.asks() {
            self.ask_peers(now, open, out);
        }
    }

    fn ask_peers(&mut self, now: Instant, open: &[Connection], out: &mut Vec<Action>) {
        let [v4, v6] = [Family::V4, Family::V6].map(|family| self.needs(now, family));
        let needs = |family| if family == Family::V4 { v4 } else { v6 };
        let passes_on = self.families_to_pass_on();
        let lacks_relay =
            [Family::V4, Family::V6].map(|family| self.lacks_relay(now, family).then_some(family));
        let mut chosen = Vec::new();
        for connection in open {
            let family = Family::of(connection.at.ip());
            let other = family.other();
            let is_useful = match connection.dialled {
                true => {
                    // It may claim an address in the other family.
                    let is_unknown = passes_on.contains(&other) && !connection.in_both_families;
                    is_unknown || lacks_relay.contains(&Some(other)) || needs(family)
                }
                false => self.role() == Role::Server && self.dialled_servers(family) < WANTED_PEERS,
            };
            if is_useful && !self.was_asked(now, connection) {
                let has_voted = self
                    .observations
                    .has_vote_of(now, connection.at.ip(), ANSWER_LIFETIME);
                chosen.push((!connection.dialled, has_voted, *connection));
            }
        }
        // Dialled peers first, then those of address groups without an observation.
        chosen.sort_by_key(|(inbound, has_voted, _)| (*inbound, *has_voted));
        for (.., connection) in chosen.into_iter().take(HELLOS_PER_TICK) {
            if connection.dialled
                && let Some(gone) = self.evict_for(&connection.peer)
            {
                self.remove_server(now, gone, out);
            }
            self.ask_peer(now, connection, out);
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
            asked.is_server && asked.connection.dialled && Family::of(asked.connection.at.ip()) == family
        };
        self.asked.values().filter(fits).count()
    }

    /// The address families in which addresses of peers are needed. Only servers pass contacts on to others.
    fn families_to_pass_on(&self) -> Vec<Family> {
        let mut both = vec![Family::V4, Family::V6];
        let is_dual_stack = both.iter().all(|family| self.port(*family).is_some());
        let is_needed = self.role() == Role::Server && is_dual_stack;
        both.retain(|family| is_needed && (self.scope() == Scope::Any || self.has_route(*family)));
        both
    }

    /// Whether a relay for this address family is missing. Relays of the other family may claim an address in this one.
    fn lacks_relay(&self, now: Instant, family: Family) -> bool {
        self.reservations.lacks_family(now, family) && self.has_route(family)
    }

    /// Whether this connection was asked recently.
    fn was_asked(&self, now: Instant, connection: &Connection) -> bool {
        let asked = self.asked.get(&connection.peer);
        asked.is_some_and(|asked| now < asked.ask_at && asked.connection.id == connection.id)
    }

    /// Makes room for a dialled peer by removing an inbound one, if possible one that is no server. Returns the removed
    /// peer.
    fn evict_for(&mut self, newcomer: &NodeId) -> Option<NodeId> {
        if self.asked.len() < MAX_ASKED || self.asked.contains_key(newcomer) {
            return None;
        }
        let inbound = self.asked.iter().filter(|(_, asked)| !asked.connection.dialled);
        let gone = inbound.min_by_key(|(_, asked)| asked.is_server);
        let gone = gone.map(|(peer, _)| *peer)?;
        self.asked.remove(&gone);
        Some(gone)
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
            keep_alive_at: now + self.config.idle_timeout / 4 * 3,
            is_server: known.is_some_and(|known| known.is_server),
        };
        self.asked.insert(peer, asked);
        let request = ReachRequest::Hello;
        out.push(Action::Ask { peer, request });
    }

    pub(super) fn on_hello(
        &mut self,
        now: Instant,
        peer: NodeId,
        answer: Result<ReachAnswer, NoAnswer>,
        out: &mut Vec<Action>,
    ) {
        let Some(asked) = self.asked.get_mut(&peer) else {
            return;
        };
        let connection = asked.connection;
        tracing::debug!(%peer, at = %connection.at, ?answer, "a peer was asked where it sees this node");
        let Ok(ReachAnswer::Hello {
            observed,
            is_server,
            relays,
            also,
        }) = answer
        else {
            // The request may have been lost.
            if answer == Err(NoAnswer::Silent) {
                asked.ask_at = now + RETRY_DELAY;
            }
            // A busy peer keeps its state.
            if answer != Err(NoAnswer::Refused(ReachRefusal::Busy)) {
                asked.is_server = false;
                self.remove_server(now, peer, out);
            }
            return;
        };
        asked.is_server = is_server;
        let (ip, dialled) = (connection.at.ip(), connection.dialled);
        if dialled {
            self.vote(now, connection.at, observed, out);
        }
        if is_server {
            if dialled {
                self.check(now, reachability::Event::HelperKnown { helper: peer, ip }, out);
            }
            let target = dial_back::Event::TargetKnown {
                target: peer,
                ip,
                dialled,
            };
            self.dial_back(now, target, out);
        } else {
            self.remove_server(now, peer, out);
        }
        // A bootstrap node has few other connections than inbound ones, and has to know both addresses of its contacts.
        if dialled || is_server {
            self.on_server_addresses(now, &connection, relays && dialled, also, out);
        }
    }

    /// Records the observed address that a peer reports.
    pub(super) fn vote(
        &mut self,
        now: Instant,
        observer: SocketAddr,
        seen: SocketAddr,
        out: &mut Vec<Action>,
    ) {
        let observer = observer.ip();
        if let Some(port) = self.port(Family::of(observer)) {
            let seen = SocketAddr::new(seen.ip().to_canonical(), seen.port());
            self.observe(now, observation::Event::Vote { port, observer, seen }, out);
        }
    }

    /// Handles the addresses of a server. The first relay of an address family is reserved at in that family,
    /// as connecting peers may need it.
    fn on_server_addresses(
        &mut self,
        now: Instant,
        connection: &Connection,
        relays: bool,
        also: Option<SocketAddr>,
        out: &mut Vec<Action>,
    ) {
        let (peer, met, rtt) = (connection.peer, connection.at, connection.rtt);
        let is_other = |also: &SocketAddr| Family::of(also.ip()) != Family::of(met.ip());
        let also = also.filter(|also| is_other(also) && self.scope().admits(*also));
        if let Some(at) = also {
            out.push(Action::Claimed { peer, at });
        }
        if relays {
            let first = also.filter(|also| self.lacks_relay(now, Family::of(also.ip())));
            let (at, also) = first.map_or((met, also), |first| (first, Some(met)));
            let known = reservations::Event::RelayKnown {
                relay: peer,
                at,
                also,
                rtt,
            };
            self.reserve(now, known, out);
        }
    }

    /// A target did not probe. It is asked again later whether it is a server.
    pub(super) fn on_target_failed(&mut self, now: Instant, target: NodeId, out: &mut Vec<Action>) {
        if let Some(asked) = self.asked.get_mut(&target) {
            (asked.ask_at, asked.is_server) = (now + RETRY_DELAY, false);
        }
        self.remove_server(now, target, out);
    }

    /// The peer is no server any more, or disconnected.
    fn remove_server(&mut self, now: Instant, peer: NodeId, out: &mut Vec<Action>) {
        self.check(now, reachability::Event::HelperGone { helper: peer }, out);
        self.dial_back(now, dial_back::Event::TargetGone { target: peer }, out);
    }

    /// Asks all peers again.
    pub(super) fn ask_all_again(&mut self) {
        for asked in self.asked.values_mut() {
            asked.ask_at = Instant::ZERO;
        }
    }

    /// When a server has to send something to keep its connections to servers, or its NAT mapping.
    pub(super) fn next_keep_alive(&self) -> Option<Instant> {
        if self.role() != Role::Server || !self.asks() {
            return None;
        }
        let servers = self.asked.values().filter(|asked| asked.is_server);
        let mapping = self.needs_mapping().then_some(self.mapping_until);
        servers.map(|server| server.keep_alive_at).chain(mapping).min()
    }

    /// Sends HELLO to servers whose connections would time out soon, and to one of them if the NAT mapping needs it.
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
            self.mapping_until = now + self.config.refresh;
        }
        due.dedup();
        for connection in due {
            self.ask_peer(now, connection, out);
        }
    }

    /// Whether others reach this node through a NAT, whose mapping only packets of this node keep. Reservations keep it
    /// as well.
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
        assert_eq!(agent.evict_for(&id(200)), None, "there is room");
        agent.asked.insert(id(101), asked(101, false, false));
        assert_eq!(agent.evict_for(&id(100)), None, "it is there already");
        assert_eq!(agent.evict_for(&id(200)), Some(id(101)), "it does not serve");
        agent.asked.insert(id(200), asked(200, true, false));
        assert_eq!(agent.evict_for(&id(201)), Some(id(100)));
        agent.asked.insert(id(201), asked(201, true, false));
        assert_eq!(agent.evict_for(&id(202)), None, "all were dialled");
        assert_eq!(agent.asked.len(), MAX_ASKED);
    }
}
