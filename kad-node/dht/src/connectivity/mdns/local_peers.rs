//! The nodes that announce themselves in the local network, and the schedule for dialling them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kad_core::{Instant, NodeId};

/// The number of remembered peers; more are not needed to join the network.
const MAX_PEERS: usize = 64;

/// Addresses of one peer: IPv4 and IPv6, wired and wireless.
const MAX_ADDRESSES: usize = 4;

/// Parallel dials, whatever an attacker announces.
const MAX_DIALS: usize = 4;

/// The interval between two dials.
const DIAL_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before a peer that did not answer is dialled again.
const REDIAL_DELAY: Duration = Duration::from_secs(60);

/// An announced node of the local network. None of its fields is verified, not even the id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalPeer {
    pub(crate) id: NodeId,
    pub(crate) addresses: Vec<SocketAddr>,
    /// Whether it announces server mode.
    pub(crate) is_server: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DialState {
    /// Not dialled yet, or without an answer: to be dialled from this moment on.
    Due(Instant),
    Dialled,
    Answered,
}

/// The known peers with the state of their dials.
#[derive(Debug)]
pub(crate) struct LocalPeers {
    own: NodeId,
    /// Whether loopback addresses are accepted, for networks on one machine.
    loopback: bool,
    known: BTreeMap<NodeId, (LocalPeer, DialState)>,
    /// Running dials. Their peers may have been removed from `known` since.
    dials: usize,
    next_dial: Instant,
}

impl LocalPeers {
    pub(super) fn new(own: NodeId, loopback: bool) -> Self {
        Self {
            own,
            loopback,
            known: BTreeMap::new(),
            dials: 0,
            next_dial: Instant::ZERO,
        }
    }

    /// Handles an announcement. Only local addresses are accepted, as a forged announcement could
    /// otherwise direct dials to hosts in the internet.
    pub(super) fn discovered(&mut self, now: Instant, mut peer: LocalPeer) {
        let is_usable =
            |address: &SocketAddr| is_local(address.ip(), self.loopback) && address.port() >= 1024;
        peer.addresses.retain(is_usable);
        peer.addresses.sort_unstable();
        peer.addresses.dedup();
        peer.addresses.truncate(MAX_ADDRESSES);
        if peer.id == self.own || peer.addresses.is_empty() {
            return;
        }
        if let Some((known, state)) = self.known.get_mut(&peer.id) {
            // A peer with new addresses is dialled again, after the usual delay.
            if known.addresses != peer.addresses && *state == DialState::Answered {
                *state = DialState::Due(now + REDIAL_DELAY);
            }
            *known = peer;
            return;
        }
        if self.known.len() >= MAX_PEERS {
            let Some(replaced) = self.replaceable(now, peer.is_server) else {
                return;
            };
            self.known.remove(&replaced);
        }
        self.known.insert(peer.id, (peer, DialState::Due(now)));
    }

    /// Handles a withdrawn or expired announcement.
    pub(super) fn expired(&mut self, id: NodeId) {
        self.known.remove(&id);
    }

    /// When the next dial is due.
    pub(super) fn due(&self) -> Option<Instant> {
        if self.dials >= MAX_DIALS {
            return None;
        }
        let due = self.known.values().filter_map(|(peer, state)| match state {
            DialState::Due(at) if peer.is_server => Some(*at),
            _ => None,
        });
        Some(due.min()?.max(self.next_dial))
    }

    /// The peer to dial now.
    pub(super) fn dial(&mut self, now: Instant) -> Option<LocalPeer> {
        if self.due()? > now {
            return None;
        }
        let is_due = |state: &DialState| matches!(state, DialState::Due(at) if *at <= now);
        let mut known = self.known.values_mut();
        let (peer, state) = known.find(|(peer, state)| peer.is_server && is_due(state))?;
        *state = DialState::Dialled;
        self.dials += 1;
        self.next_dial = now + DIAL_INTERVAL;
        Some(peer.clone())
    }

    /// Handles the result of a dial.
    pub(super) fn dial_finished(&mut self, now: Instant, id: NodeId, has_answered: bool) {
        self.dials = self.dials.saturating_sub(1);
        if let Some((_, state)) = self.known.get_mut(&id) {
            *state = if has_answered {
                DialState::Answered
            } else {
                DialState::Due(now + REDIAL_DELAY)
            };
        }
    }

    /// All running dials were cancelled: their peers are due again.
    pub(super) fn dials_cancelled(&mut self, now: Instant) {
        self.dials = 0;
        self.reschedule(DialState::Dialled, now);
    }

    /// All contacts were lost: dials the peers that answered before again.
    pub(super) fn redial_answered(&mut self, now: Instant) {
        self.reschedule(DialState::Answered, now);
    }

    fn reschedule(&mut self, from: DialState, now: Instant) {
        for (_, state) in self.known.values_mut() {
            if *state == from {
                *state = DialState::Due(now);
            }
        }
    }

    /// The addresses of a peer; none if it is unknown.
    pub(crate) fn addresses(&self, id: &NodeId) -> Vec<SocketAddr> {
        let known = self.known.get(id);
        known.map_or_else(Vec::new, |(peer, _)| peer.addresses.clone())
    }

    /// Selects the peer to replace when the list is full: for a server, one in client mode;
    /// otherwise one that did not answer. Peers that answered stay.
    fn replaceable(&self, now: Instant, is_server: bool) -> Option<NodeId> {
        let peers = || self.known.values();
        let client = peers()
            .find(|(peer, state)| is_server && !peer.is_server && *state != DialState::Dialled);
        let unresponsive =
            peers().find(|(_, state)| matches!(state, DialState::Due(at) if *at > now));
        client.or(unresponsive).map(|(peer, _)| peer.id)
    }
}

/// Private (RFC 1918, RFC 4193) or link-local. IPv6 link-local addresses are not usable without a
/// scope id, and nodes that have one usually have another address too.
fn is_local(ip: IpAddr, loopback: bool) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local() || loopback && ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unique_local() || loopback && ip.is_loopback(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    fn id(n: u8) -> NodeId {
        kad_core::Keypair::from_secret(&[n; 32]).node_id()
    }

    fn peer(n: u8, addresses: &[&str]) -> LocalPeer {
        LocalPeer {
            id: id(n),
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            is_server: true,
        }
    }

    fn none() -> LocalPeers {
        LocalPeers::new(id(0), false)
    }

    #[test]
    fn only_local_addresses_are_accepted() {
        let mut peers = none();
        let all = [
            "8.8.8.8:4001",
            "[2001:db8::1]:4001",
            "127.0.0.1:4001",
            "[fe80::1]:4001",
            "192.168.1.7:53",
            "192.168.1.7:4001",
            "[fd00::7]:4001",
        ];
        peers.discovered(at(0), peer(1, &all));
        let near: Vec<SocketAddr> = ["192.168.1.7:4001", "[fd00::7]:4001"]
            .map(|text| text.parse().unwrap())
            .into();
        assert_eq!(peers.addresses(&id(1)), near);
        peers.discovered(at(0), peer(2, &["8.8.8.8:4001"]));
        peers.discovered(at(0), peer(0, &["192.168.1.8:4001"]));
        assert!(peers.addresses(&id(2)).is_empty());
        assert!(peers.addresses(&id(0)).is_empty(), "that is this node");
        let mut here = LocalPeers::new(id(0), true);
        here.discovered(at(0), peer(1, &["127.0.0.1:4001"]));
        assert_eq!(here.addresses(&id(1)).len(), 1);
    }

    #[test]
    fn a_peer_is_dialled_once_a_minute_until_it_answers() {
        let mut peers = none();
        peers.discovered(at(0), peer(1, &["192.168.1.7:4001"]));
        assert_eq!(peers.dial(at(0)).unwrap().id, id(1));
        assert_eq!(peers.due(), None);
        peers.dial_finished(at(10), id(1), false);
        assert_eq!(peers.due(), Some(at(60_010)));
        assert!(peers.dial(at(60_009)).is_none());
        assert_eq!(peers.dial(at(60_010)).unwrap().id, id(1));
        peers.dial_finished(at(60_020), id(1), true);
        peers.discovered(at(70_000), peer(1, &["192.168.1.7:4001"]));
        assert_eq!(peers.due(), None);
        // After the loss of all contacts.
        peers.redial_answered(at(80_000));
        assert_eq!(peers.dial(at(80_000)).unwrap().id, id(1));
    }

    #[test]
    fn a_client_is_remembered_but_not_dialled() {
        let mut peers = none();
        let client = LocalPeer {
            is_server: false,
            ..peer(1, &["192.168.1.7:4001"])
        };
        peers.discovered(at(0), client);
        assert_eq!(peers.due(), None);
        assert_eq!(peers.addresses(&id(1)).len(), 1);
    }

    #[test]
    fn a_server_replaces_a_client_when_the_list_is_full() {
        let is_client = |n| LocalPeer {
            is_server: false,
            ..peer(n, &["192.168.1.7:4001"])
        };
        let mut peers = none();
        for n in 1..=100 {
            peers.discovered(at(0), is_client(n));
        }
        assert_eq!(peers.known.len(), MAX_PEERS);
        peers.discovered(at(1), peer(200, &["192.168.1.8:4001"]));
        assert_eq!(peers.known.len(), MAX_PEERS);
        assert_eq!(peers.dial(at(1)).unwrap().id, id(200));
        // One more client replaces no other one.
        let before: Vec<_> = peers.known.keys().copied().collect();
        peers.discovered(at(2), is_client(201));
        assert!(peers.known.keys().eq(&before));
        // A list full of servers that were not dialled yet takes no further ones.
        for n in 101..=163 {
            peers.discovered(at(2), peer(n, &["192.168.1.9:4001"]));
        }
        assert!(peers.known.values().all(|(known, _)| known.is_server));
        peers.discovered(at(2), peer(202, &["192.168.1.9:4001"]));
        assert!(peers.addresses(&id(202)).is_empty());
    }

    #[test]
    fn a_flood_of_peers_stays_within_the_limits() {
        let mut peers = none();
        for n in 1..=255 {
            peers.discovered(at(0), peer(n, &["192.168.1.7:4001"]));
        }
        assert_eq!(peers.known.len(), MAX_PEERS);
        let mut dialled = 0;
        for millis in 0..10_000 {
            dialled += usize::from(peers.dial(at(millis)).is_some());
        }
        assert_eq!(dialled, MAX_DIALS);
        let answered: Vec<_> = (peers.known.iter())
            .filter(|(_, (_, state))| *state == DialState::Dialled)
            .map(|(id, _)| *id)
            .collect();
        peers.dial_finished(at(10_000), answered[0], true);
        for id in &answered[1..] {
            peers.dial_finished(at(10_000), *id, false);
        }
        // A new peer replaces one that did not answer, and not the one that did.
        peers.discovered(
            at(10_000),
            LocalPeer {
                id: kad_core::Keypair::from_secret(&[255; 32]).node_id(),
                ..peer(1, &["192.168.1.9:4001"])
            },
        );
        assert!(!peers.addresses(&answered[0]).is_empty());
        assert_eq!(peers.known.len(), MAX_PEERS);
    }

    #[test]
    fn a_dial_counts_until_it_ends_even_if_its_peer_has_withdrawn() {
        let mut peers = none();
        for n in 1..=MAX_DIALS as u8 {
            peers.discovered(at(0), peer(n, &["192.168.1.7:4001"]));
            assert!(peers.dial(at(1000 * u64::from(n))).is_some());
            peers.expired(id(n));
        }
        peers.discovered(at(9000), peer(9, &["192.168.1.7:4001"]));
        assert!(peers.dial(at(9000)).is_none());
        peers.dial_finished(at(9000), id(1), false);
        assert_eq!(peers.dial(at(9000)).unwrap().id, id(9));
    }

    #[test]
    fn cancelled_dials_are_repeated() {
        let mut peers = none();
        for n in 1..=MAX_DIALS as u8 {
            peers.discovered(at(0), peer(n, &["192.168.1.7:4001"]));
            assert!(peers.dial(at(1000 * u64::from(n))).is_some());
        }
        assert_eq!(peers.due(), None);
        peers.dials_cancelled(at(9000));
        assert!(peers.dial(at(9000)).is_some());
    }

    proptest! {
        #[test]
        fn no_announcements_cause_dials_closer_than_the_interval(
            steps in proptest::collection::vec((0_u8..40, 0_u64..500, any::<bool>()), 1..400),
        ) {
            let mut peers = none();
            let mut now = at(0);
            let mut dials: Vec<(NodeId, Instant)> = Vec::new();
            let mut last = std::collections::BTreeMap::new();
            for (n, pause, answers) in steps {
                now = now + Duration::from_millis(pause);
                peers.discovered(now, peer(n, &["192.168.1.7:4001"]));
                if let Some(peer) = peers.dial(now) {
                    if let Some(before) = dials.last() {
                        prop_assert!(now.since(before.1) >= DIAL_INTERVAL);
                    }
                    if let Some(before) = last.insert(peer.id, now) {
                        prop_assert!(now.since(before) >= REDIAL_DELAY);
                    }
                    dials.push((peer.id, now));
                    peers.dial_finished(now, peer.id, answers);
                }
            }
        }
    }
}
