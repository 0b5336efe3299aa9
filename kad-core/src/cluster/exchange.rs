//! The messages about the roster: which peers are asked when, and what their messages show.
//!
//! Each version of the roster would cost a message from each machine to each other machine. So its
//! proposer sends it only to the machines that it concerns, and only incoming and restarted voters send
//! their status immediately. All else waits for heartbeats.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use bytes::Bytes;

use super::peers::{Asked, Latest, Peer, Reach};
use super::{Action, Cluster};
use crate::protocol::{Rejection, Responder, Response, Stamp};
use crate::roster::{self, Encoded, Question, Report, Role, Roster};
use crate::{Address, Contact, Duration, Event, NodeId, ReplyId, UnixTime};

/// The peers that one heartbeat asks. In a cluster of 255 machines, each is asked every 80 s.
const MAX_HEARTBEATS: usize = 32;

/// The pause before a request that has had no effect is repeated. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The voters whom a new machine asks for its admission. The first that answers is the proposer.
const GREETED_VOTERS: usize = 3;

/// Why a ROSTER request has had no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// This node has ended it, and sends it again.
    Cancelled,
    /// The peer runs, but is busy or is not set up for a cluster.
    Refused,
    Silent,
}

impl<A: Address> Cluster<A> {
    /// Answers a ROSTER request.
    pub(crate) fn on_request(&mut self, from: Contact<A>, reply_to: ReplyId, message: Bytes) {
        self.is_dirty = true;
        if self.count_waiting_requests() >= self.config.tuning.max_pending_requests {
            return self.reject(reply_to, Rejection::Busy);
        }
        if !self.disk.is_loaded() {
            return self.disk.early.push((from, reply_to, message));
        }
        let decoded = <(Report, roster::Request)>::decode(&message);
        let Some((report, request)) = decoded.filter(|(_, request)| request.sender.id == from.id)
        else {
            return self.reject(reply_to, Rejection::Malformed);
        };

        let is_client = report.role == Role::Client;
        let wants_contacts = report.wants_contacts || request.stamp != self.stamp();
        let may_ask = self.allows(&request, &report);
        let (latest_drop, stamp) = (report.latest_drop, request.stamp);
        let latest = Latest {
            machine: request.sender,
            stamp: request.stamp,
            report,
        };
        let is_foreign = self.note_sender(&from, latest);

        let answer = if may_ask {
            self.participant.on_request(request)
        } else {
            self.participant.decline(&request)
        };
        self.note_drop(latest_drop, stamp);
        let machines = if wants_contacts && !is_foreign {
            self.addresses_of_machines(from.id)
        } else {
            Vec::new()
        };
        let message = (self.report(), answer).encode();
        let response = Response::Roster { message, machines };

        // A client relies on no promise of this machine, so a failing store need not hold it up.
        if is_client && !self.disk.has_unsaved_choice {
            self.actions.push_back(Action::Respond(reply_to, response));
        } else {
            self.respond_after_save(reply_to, response);
        }
    }

    /// Notes what a request says about its sender. Returns whether that belongs to another cluster.
    fn note_sender(&mut self, from: &Contact<A>, latest: Latest) -> bool {
        let has_later_roster = self.is_behind(latest.stamp);
        let is_known = self.peers.get(from.id).is_some();
        if latest.report.role != Role::Client
            && let Some(peer) = self.peers.track(from, self.now.monotonic)
        {
            // Only an answer shows that this node can reach the peer.
            if peer.reach != Reach::Answering {
                peer.reach = Reach::Unknown;
            }
            peer.is_due |= peer.reach != Reach::Answering || has_later_roster;
        } else if !is_known {
            return self.is_foreign_stamp(latest.stamp);
        }
        self.note_message(from, latest)
    }

    /// Handles the response to a ROSTER request. Returns the clock of the peer, or `None` if the response
    /// is invalid.
    pub(crate) fn on_response(
        &mut self,
        from: &Contact<A>,
        message: &[u8],
        machines: &[Contact<A>],
    ) -> Option<UnixTime> {
        let (report, response) = <(Report, roster::Response)>::decode(message)
            .filter(|(_, response)| response.sender.id == from.id)?;
        let clock = report.clock;
        self.on_answer(from);
        let Some(request) = self.end_request(from.id) else {
            return Some(clock);
        };

        let (latest_drop, stamp) = (report.latest_drop, response.stamp);
        let latest = Latest {
            machine: response.sender,
            stamp: response.stamp,
            report,
        };
        let is_foreign = self.note_message(from, latest);
        let was_proposing = self.participant.is_proposing();
        let before = self.participant.roster().map(Roster::stamp);
        self.participant.on_response(&request, response);
        self.note_drop(latest_drop, stamp);
        if was_proposing && self.participant.roster().map(Roster::stamp) != before {
            self.spread_roster();
        }

        self.take_over_roster();
        for contact in machines.iter().filter(|_| !is_foreign) {
            if self
                .peers
                .get(contact.id)
                .is_some_and(|peer| peer.is_listed)
            {
                self.peers.track(contact, self.now.monotonic);
            }
        }
        Some(clock)
    }

    /// Keeps the latest message of a tracked peer. Returns whether the peer belongs to another cluster.
    fn note_message(&mut self, from: &Contact<A>, latest: Latest) -> bool {
        let was_foreign = self.is_foreign(from.id);
        let yields = self.is_foreign_stamp(latest.stamp) && self.yield_to(&latest);
        let is_foreign = self.is_foreign_stamp(latest.stamp);
        if is_foreign && !was_foreign {
            let event = Event::OtherCluster(from.clone());
            self.actions.push_back(Action::Emit(event));
        }

        if let Some(peer) = self.peers.0.get_mut(&from.id) {
            peer.latest = Some(latest);
            peer.is_outsider = false;
            peer.is_due |= yields;
        }
        is_foreign
    }

    /// A peer has answered a ROSTER request as a node of another kind of network.
    pub(crate) fn on_outsider(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.0.get_mut(&id) {
            peer.is_outsider = true;
        }
    }

    /// A ROSTER request has ended without a response.
    pub(crate) fn on_failure(&mut self, id: NodeId, failure: Failure) {
        let request = self.end_request(id);
        let Some(peer) = self.peers.0.get_mut(&id) else {
            return;
        };
        if failure == Failure::Cancelled {
            peer.is_due = true;
            return;
        }

        if failure == Failure::Silent {
            peer.reach = Reach::Silent;
        }
        if let Some(request) = request {
            self.participant.on_failure(&request, id);
        }
    }

    fn end_request(&mut self, id: NodeId) -> Option<roster::Request> {
        self.is_dirty = true;
        let asked = self.peers.0.get_mut(&id)?.asked.as_mut()?;
        core::mem::take(&mut asked.is_in_flight).then(|| asked.request.clone())
    }

    /// A peer has answered any request.
    pub(crate) fn on_answer(&mut self, from: &Contact<A>) {
        self.is_dirty |= self.peers.on_answer(from, self.now.monotonic);
    }

    /// Any other request to a peer has failed, or the peer has said that it stops. With `asks_again`, it
    /// gets a second chance immediately.
    pub(crate) fn on_silence(&mut self, contact: &Contact<A>, asks_again: bool) {
        if let Some(peer) = self.peers.0.get_mut(&contact.id)
            && peer.reach != Reach::Silent
            && (peer.contact.as_ref()).is_some_and(|known| known.address.overlaps(&contact.address))
        {
            peer.reach = Reach::Silent;
            peer.is_due |= asks_again && peer.is_listed;
            self.is_dirty = true;
        }
    }

    /// A peer has entered the routing table. Unless the roster lists it, it may be a new machine, may
    /// know a later roster, or may belong to another cluster.
    pub(crate) fn on_contact_added(&mut self, contact: &Contact<A>) {
        let is_known = |peer: &Peer<A>| peer.is_listed || peer.current().is_some();
        if !self.peers.get(contact.id).is_some_and(is_known) {
            self.peers.greet(contact, self.now.monotonic);
            self.is_dirty = true;
        }
    }

    /// Checks what a vote says about its sender. Returns false if the sender belongs to another cluster.
    pub(crate) fn on_responder(&mut self, from: &Contact<A>, responder: Responder) -> bool {
        let stamp = Some(responder.stamp);
        let is_foreign = self.is_foreign_stamp(stamp);
        self.note_drop(responder.applied_drop, stamp);
        let is_other_store = (self.peers.get(from.id).and_then(Peer::current))
            .is_some_and(|latest| latest.machine.incarnation != responder.incarnation);
        if is_foreign && !self.is_foreign(from.id) || is_other_store || self.is_behind(stamp) {
            self.peers.greet(from, self.now.monotonic);
            self.is_dirty = true;
        }
        !is_foreign
    }

    /// Whether a peer has shown the roster of another cluster.
    pub(crate) fn is_foreign(&self, id: NodeId) -> bool {
        let latest = self.peers.get(id).and_then(|peer| peer.latest.as_ref());
        latest.is_some_and(|latest| self.is_foreign_stamp(latest.stamp))
    }

    pub(super) fn is_foreign_stamp(&self, stamp: Option<Stamp>) -> bool {
        let own = self.participant.roster().map(Roster::stamp);
        own.zip(stamp)
            .is_some_and(|(own, other)| own.deployment != other.deployment)
    }

    /// Whether this node would adopt the roster with this stamp.
    pub(super) fn is_behind(&self, stamp: Option<Stamp>) -> bool {
        let own = self.participant.roster().map(Roster::stamp);
        stamp.is_some_and(|stamp| own.is_none_or(|own| stamp.follows(own)))
    }

    /// Asks all machines for their status, and all other peers if this node has no roster.
    pub(crate) fn refresh(&mut self) {
        let has_roster = self.has_roster();
        for peer in self.peers.0.values_mut() {
            peer.is_due |= peer.is_listed || !has_roster;
        }
        self.is_dirty = true;
    }

    /// Whether a peer that is not known to be down has yet to answer.
    pub(crate) fn awaits_answers(&self) -> bool {
        self.peers.awaits_answers()
    }

    /// Sends the roster that this machine has chosen to the old and the new voters, and to the machines
    /// that it admits or removes.
    pub(super) fn spread_roster(&mut self) {
        let Some(roster) = self.participant.roster() else {
            return;
        };
        let ids = |roster: &Roster| BTreeSet::from_iter(roster.machines());
        let before = self.roster.as_ref().map(ids).unwrap_or_default();
        let after = ids(roster);
        let voters = roster.voter_sets().flat_map(|voters| voters.machines());
        let concerned = before.symmetric_difference(&after).copied().chain(voters);
        let concerned = BTreeSet::from_iter(concerned.map(|machine| machine.id));

        for (id, peer) in &mut self.peers.0 {
            if peer.has_vote || concerned.contains(id) {
                peer.needs_roster = true;
                peer.is_due |= peer.reach != Reach::Silent;
            }
        }
    }

    /// Lets a machine that the roster does not list ask for its admission.
    pub(super) fn ask_for_admission(&mut self) {
        if self.is_listed() || !self.is_candidate() {
            return;
        }
        let voters = self
            .roster
            .iter()
            .flat_map(|roster| roster.voters().machines());
        let mut missing = GREETED_VOTERS;
        for voter in voters {
            if let Some(peer) = self.peers.0.get_mut(&voter.id)
                && peer.reach != Reach::Silent
                && missing > 0
            {
                peer.is_due = true;
                missing -= 1;
            }
        }
    }

    /// Marks the peers that the heartbeat asks: those that were asked longest ago.
    pub(super) fn ask_idle_peers(&mut self) {
        let has_roster = self.has_roster();
        let awaited = self.awaited_nodes();
        self.peers.prune(self.now.monotonic, |id| {
            !has_roster && awaited.contains(&Some(id))
        });

        // A client only has to learn of new voters, and whether a small cluster has its majority.
        let is_machine = self.is_listed() || self.is_candidate();
        let is_voter = self.has_vote();
        let is_large = self.electorate(false).ids().len() > self.config.k;
        let count = if is_machine || !is_large {
            MAX_HEARTBEATS
        } else {
            1
        };
        let is_watched =
            |peer: &&mut Peer<A>| peer.has_vote || peer.is_listed && is_voter || !has_roster;

        let mut peers = Vec::from_iter(self.peers.0.values_mut().filter(is_watched));
        peers.sort_by_key(|peer| peer.asked.as_ref().map(|asked| asked.at));
        for peer in peers.into_iter().take(count) {
            peer.is_due = true;
        }
    }

    /// Spares a round of status requests the wait for peers that are known to be down.
    pub(super) fn skip_silent_peers(&mut self) {
        // A machine needs two rounds.
        for _ in 0..2 {
            if self.participant.is_confirmed() || !self.has_vote() {
                return;
            }
            for (id, request) in self.participant.pending() {
                let is_down =
                    |peer: &Peer<A>| peer.reach == Reach::Silent || peer.contact.is_none();
                if self.peers.get(id).is_none_or(is_down) {
                    self.participant.on_failure(&request, id);
                }
            }
        }
    }

    /// Sends each peer its next request. The state must be saved.
    pub(super) fn send_requests(&mut self) {
        let incoming = self.participant.roster().and_then(Roster::incoming);
        let is_incoming = incoming.is_some_and(|voters| voters.contains(self.machine));
        let is_urgent = is_incoming || !self.participant.is_confirmed() && self.has_vote();

        // A proposal replaces the status, which comes first in the list.
        let mut requests = BTreeMap::new();
        if is_urgent {
            requests.extend(self.participant.pending());
        } else {
            requests.extend(self.participant.pending_votes());
        }
        for (&id, _) in self.peers.0.iter().filter(|(_, peer)| peer.is_due) {
            requests
                .entry(id)
                .or_insert_with(|| self.participant.status(id));
        }

        if !requests.is_empty() {
            let report = self.report();
            for (id, request) in requests {
                self.send(id, request, &report);
            }
        }
    }

    fn send(&mut self, id: NodeId, mut request: roster::Request, report: &Report) {
        let now = self.now.monotonic;
        let Some(peer) = self.peers.0.get_mut(&id) else {
            return;
        };
        let Some(contact) = peer.contact.clone() else {
            return;
        };
        if peer.is_in_flight() || peer.reach == Reach::Silent && !peer.is_due {
            return;
        }

        let has_roster = request.roster.take().is_some() || peer.needs_roster;
        let is_repeated =
            |asked: &&Asked| asked.request == request && asked.had_roster >= has_roster;
        let mut pause = FIRST_PAUSE;
        if let Some(asked) = peer
            .asked
            .as_ref()
            .filter(is_repeated)
            .filter(|_| !peer.is_due)
        {
            if asked.at + asked.pause > now {
                self.deadline = self.deadline.min(asked.at + asked.pause);
                return;
            }
            pause = (2 * asked.pause).min(MAX_PAUSE);
        }

        peer.is_due = false;
        peer.needs_roster = false;
        peer.asked = Some(Asked {
            request: request.clone(),
            had_roster: has_roster,
            at: now,
            pause,
            is_in_flight: true,
        });
        request.roster = self.participant.roster().filter(|_| has_roster).cloned();
        let message = (report.clone(), request).encode();
        self.actions.push_back(Action::Ask(contact, message));
    }

    fn report(&self) -> Report {
        let lacks_address = |peer: &Peer<A>| {
            peer.is_listed && (peer.contact.is_none() || peer.reach == Reach::Silent)
        };
        Report {
            role: self.role(),
            is_confirmed: self.participant.is_confirmed(),
            cannot_copy: self.copying.is_stuck(self.now.monotonic),
            is_pristine: self.is_pristine,
            wants_contacts: self.peers.0.values().any(lacks_address),
            wait: self.time_to_promotion(),
            clock: self.now.unix,
            latest_drop: self.drops.latest,
            applied_drop: self.disk.saved_drop(),
            founding: self.founding(),
            classes: self.config.optional_classes.iter().copied().collect(),
        }
    }

    /// The addresses at which the machines have answered, or else at which they were last known.
    fn addresses_of_machines(&self, requester: NodeId) -> Vec<Contact<A>> {
        let machines = self.peers.0.values().filter(|peer| peer.is_listed);
        let contacts = machines.filter_map(|peer| peer.contact.clone());
        contacts.filter(|contact| contact.id != requester).collect()
    }

    fn reject(&mut self, reply_to: ReplyId, reason: Rejection) {
        let response = Response::Rejected(reason);
        self.actions.push_back(Action::Respond(reply_to, response));
    }
}

pub(super) const fn is_status(request: &roster::Request) -> bool {
    matches!(request.question, Question::Status { .. })
}
