//! What a node knows about the machines of its roster, and about the nodes that may become machines.

use alloc::collections::BTreeMap;

use crate::protocol::Stamp;
use crate::quorum::Machine;
use crate::roster::{Report, Request, Role, Roster};
use crate::{Address, Contact, Duration, Instant, NodeId};

/// The most peers that a node tracks. Beyond, it ignores nodes that its roster does not list.
const MAX_PEERS: usize = 1024;

/// The time after which a node forgets an unlisted peer that it has not heard from.
const UNLISTED_FOR: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Peers<A>(pub(super) BTreeMap<NodeId, Peer<A>>);

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Peer<A> {
    /// `None` until a message has named the address of a machine.
    pub(super) contact: Option<Contact<A>>,
    /// Whether it has had another address.
    pub(super) has_moved: bool,
    pub(super) reach: Reach,
    /// Its latest message.
    pub(super) latest: Option<Latest>,
    /// Whether it has said since that message that it is not set up for a cluster.
    pub(super) is_outsider: bool,
    pub(super) is_listed: bool,
    pub(super) has_vote: bool,
    /// When it last answered, or was first tracked.
    pub(super) heard: Instant,
    /// When it could last have voted as the machine that the roster lists.
    pub(super) was_present: Instant,
    /// Whether the operator or the peer itself has said that it is gone, and it has not answered since.
    pub(super) is_forgotten: bool,
    /// Whether it gets a request even if the participant has none for it.
    pub(super) is_due: bool,
    /// Whether the next request has the roster attached.
    pub(super) needs_roster: bool,
    pub(super) asked: Option<Asked>,
}

/// Whether a peer answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// It has not been asked since it might have returned.
    Unknown,
    Answering,
    /// Its latest request has failed.
    Silent,
}

/// What a peer has said about itself.
#[derive(Debug, Clone)]
pub(super) struct Latest {
    pub(super) machine: Machine,
    pub(super) stamp: Option<Stamp>,
    pub(super) report: Report,
}

/// The latest request to a peer, which has one request in flight at most.
#[derive(Debug)]
pub(super) struct Asked {
    /// The request without its roster.
    pub(super) request: Request,
    pub(super) had_roster: bool,
    pub(super) at: Instant,
    /// The time from `at` until the same request may be sent again.
    pub(super) pause: Duration,
    pub(super) is_in_flight: bool,
}

impl<A> Peer<A> {
    const fn new(now: Instant) -> Self {
        Self {
            contact: None,
            has_moved: false,
            reach: Reach::Unknown,
            latest: None,
            is_outsider: false,
            is_listed: false,
            has_vote: false,
            heard: now,
            was_present: now,
            is_forgotten: false,
            is_due: false,
            needs_roster: false,
            asked: None,
        }
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.asked.as_ref().is_some_and(|asked| asked.is_in_flight)
    }

    /// Its latest message, if it still answers.
    pub(super) fn current(&self) -> Option<&Latest> {
        self.latest
            .as_ref()
            .filter(|_| self.reach == Reach::Answering && !self.is_outsider)
    }

    /// Whether it answers, and has not shown that it is not this machine.
    pub(super) fn answers_as(&self, machine: Machine) -> bool {
        let is_machine =
            |latest: &Latest| latest.machine == machine && latest.report.role != Role::Client;
        self.reach == Reach::Answering
            && !self.is_outsider
            && self.latest.as_ref().is_none_or(is_machine)
    }

    /// Whether a request is due or in flight whose answer is worth waiting for.
    pub(super) fn is_awaited(&self) -> bool {
        let is_asked = self.is_in_flight() || self.is_due && self.contact.is_some();
        is_asked && self.reach != Reach::Silent
    }
}

impl<A: Address> Peer<A> {
    fn set_contact(&mut self, contact: &Contact<A>) {
        let previous = self.contact.replace(contact.clone());
        self.has_moved |= previous.is_some_and(|old| !old.address.overlaps(&contact.address));
    }
}

impl<A> Default for Peers<A> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<A: Address> Peers<A> {
    pub(super) fn get(&self, id: NodeId) -> Option<&Peer<A>> {
        self.0.get(&id)
    }

    /// The entry of a peer, with this address unless it answers at another; `None` if there are too
    /// many peers.
    pub(super) fn track(&mut self, contact: &Contact<A>, now: Instant) -> Option<&mut Peer<A>> {
        if self.0.len() >= MAX_PEERS && !self.0.contains_key(&contact.id) {
            return None;
        }

        let peer = self.0.entry(contact.id).or_insert_with(|| Peer::new(now));
        if peer.reach != Reach::Answering && peer.contact.as_ref() != Some(contact) {
            peer.set_contact(contact);
            peer.reach = Reach::Unknown;
        }
        Some(peer)
    }

    /// Tracks a peer, and asks it for its status.
    pub(super) fn greet(&mut self, contact: &Contact<A>, now: Instant) {
        if let Some(peer) = self.track(contact, now) {
            peer.is_due = true;
        }
    }

    /// Tracks the machines of a new roster.
    pub(super) fn list(&mut self, roster: &Roster, local: NodeId, now: Instant) {
        for peer in self.0.values_mut() {
            peer.is_listed = false;
            peer.has_vote = false;
        }
        for machine in roster.machines().filter(|machine| machine.id != local) {
            let peer = self.0.entry(machine.id).or_insert_with(|| Peer::new(now));
            peer.is_listed = true;
            peer.has_vote |= roster.has_vote(machine);
        }
    }

    /// A peer has answered any request. Returns whether that is news.
    pub(super) fn on_answer(&mut self, from: &Contact<A>, now: Instant) -> bool {
        let Some(peer) = self.0.get_mut(&from.id) else {
            return false;
        };
        peer.heard = now;
        if peer.contact.as_ref() != Some(from) {
            peer.set_contact(from);
        }
        if peer.reach == Reach::Answering {
            return false;
        }

        // The peer may have restarted with another store, or in another mode.
        peer.is_due |= peer.latest.is_some() && !peer.is_in_flight();
        peer.is_forgotten = false;
        let is_listed = peer.is_listed;

        // If no machine has answered, the failures may have been those of this node.
        let is_connected = |peer: &Peer<A>| peer.is_listed && peer.reach == Reach::Answering;
        if is_listed && !self.0.values().any(is_connected) {
            let failed = self.0.values_mut();
            for peer in failed.filter(|peer| peer.is_listed && peer.reach == Reach::Silent) {
                peer.reach = Reach::Unknown;
                peer.is_due = true;
            }
        }
        if let Some(peer) = self.0.get_mut(&from.id) {
            peer.reach = Reach::Answering;
        }
        true
    }

    pub(super) fn awaits_answers(&self) -> bool {
        self.0.values().any(Peer::is_awaited)
    }

    /// Forgets the unlisted peers that have not answered for a long time, unless they are `wanted`.
    pub(super) fn prune(&mut self, now: Instant, is_wanted: impl Fn(NodeId) -> bool) {
        self.0.retain(|&id, peer| {
            let is_recent = now.since(peer.heard) < UNLISTED_FOR;
            peer.is_listed || peer.is_in_flight() || is_recent || is_wanted(id)
        });
    }
}
