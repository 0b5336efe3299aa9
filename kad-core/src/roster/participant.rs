//! The state machine by which one machine keeps its roster.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::list::{Change, InvalidChange, Roster};
use super::message::{Answer, Question, Request, Response};
use super::paxos::{Acceptor, Ballot, Phase, Proposal, Quorum};
use super::standing::{Standing, StatusRound};
use crate::protocol::{DeploymentId, Responder, RosterVersion, Stamp};
use crate::quorum::{Machine, VoterSet};
use crate::{NodeId, UnixTime};

/// What a machine keeps across restarts. It belongs in the store of the records, so that both are lost
/// or restored together.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Saved {
    /// This machine.
    pub machine: Machine,
    /// Grows with each start, and with [`Participant::next_generation`].
    pub generation: u64,
    /// The latest roster that is known to be chosen.
    pub roster: Option<Roster>,
    /// The part of this machine in the choice of the next roster.
    pub acceptor: Acceptor,
    /// The highest generation of each other machine of the roster.
    pub seen: BTreeMap<Machine, u64>,
}

impl Saved {
    /// The state of an empty store.
    #[must_use]
    pub fn new(machine: Machine) -> Self {
        Self {
            machine,
            generation: 0,
            roster: None,
            acceptor: Acceptor::default(),
            seen: BTreeMap::new(),
        }
    }
}

/// One machine of a cluster, without clock, socket or disk.
///
/// Its driver follows three rules:
///
/// 1. If a call changes [`saved`](Self::saved), commit that state before sending any message.
/// 2. Send the [`pending`](Self::pending) requests, and repeat them while they stay pending.
/// 3. Pass only the messages of peers that may belong to the cluster. A machine without a roster
///    adopts the first roster that it is sent.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Participant {
    saved: Saved,
    /// The holders of a record.
    k: usize,
    /// The highest round that this run has seen, and the random number of this run.
    ballot: Ballot,
    standing: Standing,
    status_round: StatusRound,
    proposal: Option<Proposal>,
    /// The peers that have shown an earlier roster, or no roster.
    outdated_peers: BTreeSet<NodeId>,
    /// The old voters whose records this machine has copied under the current roster.
    sources: BTreeSet<Machine>,
    /// The incoming voters that have copied under the current roster, which may include this machine.
    copied: BTreeSet<Machine>,
}

impl Participant {
    /// Starts a machine in a cluster whose records have `k` holders. `nonce` must be a new random
    /// number at each start.
    #[must_use]
    pub fn start(saved: Saved, k: usize, nonce: u64) -> Self {
        let mut participant = Self {
            saved,
            k,
            ballot: Ballot {
                round: 0,
                proposer: nonce,
            },
            standing: Standing::Checking,
            status_round: StatusRound::default(),
            proposal: None,
            outdated_peers: BTreeSet::new(),
            sources: BTreeSet::new(),
            copied: BTreeSet::new(),
        };
        participant.advance();
        participant
    }

    /// Proposes to found a cluster of these empty machines, all of which have to agree. If another
    /// founding may have succeeded, the proposal completes that founding instead.
    ///
    /// # Errors
    /// If this machine has a roster, or if the voters are too many.
    pub fn found(
        &mut self,
        deployment: DeploymentId,
        voters: VoterSet,
    ) -> Result<(), InvalidChange> {
        self.propose_first(deployment, voters, Quorum::All)
    }

    /// Like [`found`](Self::found), for machines that already hold the records of a cluster. A majority
    /// is enough, because a machine that has lost its store is not one of them.
    ///
    /// # Errors
    /// As for [`found`](Self::found).
    pub fn migrate(
        &mut self,
        deployment: DeploymentId,
        voters: VoterSet,
    ) -> Result<(), InvalidChange> {
        self.propose_first(deployment, voters, Quorum::Majority)
    }

    fn propose_first(
        &mut self,
        deployment: DeploymentId,
        voters: VoterSet,
        quorum: Quorum,
    ) -> Result<(), InvalidChange> {
        if self.roster().is_some() {
            return Err(InvalidChange::HasRoster);
        }

        let acceptors = BTreeSet::from_iter(voters.machines());
        self.begin_proposal(Roster::first(deployment, voters)?, acceptors, quorum);
        Ok(())
    }

    /// Proposes a change, in place of any earlier proposal. The proposal ends when any next roster is
    /// chosen, or when a rival outbids it.
    ///
    /// # Errors
    /// If the change does not fit the roster, or if this machine may not vote.
    pub fn propose(&mut self, change: Change) -> Result<(), InvalidChange> {
        let roster = self.roster().ok_or(InvalidChange::NoRoster)?;
        if self.standing != Standing::Confirmed {
            return Err(InvalidChange::Unconfirmed);
        }
        let is_finish = change == Change::Finish;
        let next = roster.changed(change)?;
        if is_finish && !roster.has_enough_copies(self.k, |machine| self.has_copied(machine)) {
            return Err(InvalidChange::NotCopied);
        }

        let acceptors = BTreeSet::from_iter(roster.voters().machines());
        self.begin_proposal(next, acceptors, Quorum::Majority);
        Ok(())
    }

    /// Whether a proposal waits for answers.
    #[must_use]
    pub const fn is_proposing(&self) -> bool {
        self.proposal.is_some()
    }

    /// Stops pursuing a proposal. It may still be chosen, if another proposer finds it accepted.
    pub fn withdraw(&mut self) {
        self.proposal = None;
    }

    /// Starts a new epoch with only these voters, without asking any machine. Writes that reached no
    /// survivor are lost, and so are the writes that the other machines accept until they learn of the
    /// epoch. A machine without a roster starts a new cluster.
    ///
    /// # Errors
    /// If this machine is not a survivor, or if the survivors are too many.
    pub fn recover(&mut self, survivors: VoterSet, now: UnixTime) -> Result<(), InvalidChange> {
        if !survivors.contains(self.machine()) {
            return Err(InvalidChange::Unlisted);
        }

        let nonce = self.ballot.proposer;
        let previous = self.stamp().unwrap_or_else(|| Stamp {
            deployment: DeploymentId(nonce),
            version: RosterVersion::default(),
        });
        self.adopt(Roster::recovered(previous, survivors, now, nonce)?);
        self.advance();
        Ok(())
    }

    /// Makes the backups of the current generation detectable. Call it periodically, and before a stop.
    pub fn next_generation(&mut self) {
        if self.standing == Standing::Confirmed {
            self.saved.generation += 1;
            self.status_round = StatusRound::default();
        }
    }

    /// Answers a request.
    pub fn on_request(&mut self, request: Request) -> Response {
        self.learn(request.roster);
        let is_current = request.stamp == self.stamp();
        let may_vote = is_current
            && (self.roster())
                .is_none_or(|roster| self.is_confirmed() && roster.lists(request.sender));

        let answer = match request.question {
            Question::Status {
                generation,
                has_copied,
            } => {
                if has_copied && is_current {
                    self.note_copy(request.sender);
                }
                Answer::Status {
                    seen: self.note_generation(request.sender, generation),
                    has_copied: self.has_copied(self.machine()),
                }
            }
            Question::Prepare(ballot) if may_vote => self.promise(ballot),
            Question::Accept(ballot, roster) if may_vote => self.accept(ballot, roster),
            Question::Prepare(_) | Question::Accept(..) => Answer::Unavailable,
        };
        self.advance();
        self.respond(request.stamp, answer)
    }

    /// Answers a request without voting on it.
    #[must_use]
    pub fn decline(&self, request: &Request) -> Response {
        self.respond(request.stamp, Answer::Unavailable)
    }

    fn respond(&self, known: Option<Stamp>, answer: Answer) -> Response {
        let roster = self.roster().filter(|roster| is_news(roster, known));
        Response {
            sender: self.machine(),
            stamp: self.stamp(),
            roster: roster.cloned(),
            answer,
        }
    }

    /// Handles the response to a request that was sent since the start.
    pub fn on_response(&mut self, request: &Request, response: Response) {
        let peer = response.sender;
        self.learn(response.roster);
        if let Answer::Status { seen, .. } = response.answer
            && request.sender == self.machine()
            && seen > self.saved.generation
        {
            self.start_again();
        }

        if self.lists_node(peer.id)
            && self
                .roster()
                .is_some_and(|own| is_news(own, response.stamp))
        {
            self.outdated_peers.insert(peer.id);
        } else if response.stamp == self.stamp() {
            self.outdated_peers.remove(&peer.id);
            self.on_answer(request, peer, response.answer);
        } else {
            // The node now belongs to another cluster.
            self.on_failure(request, peer.id);
        }
        self.advance();
    }

    /// A request to `peer` has failed or timed out.
    pub fn on_failure(&mut self, request: &Request, peer: NodeId) {
        if self.is_current_status(request) && self.lists_node(peer) {
            self.status_round.on_failure(peer);
            self.advance();
        }
    }

    /// This machine has copied all records that it needs from `source`, and has committed them. The
    /// source must have been confirmed, and must have saved the voters of the roster with this `stamp`.
    pub fn on_copied(&mut self, stamp: Stamp, source: Machine) {
        let is_source =
            |roster: &Roster| roster.stamp() == stamp && roster.voters().contains(source);
        if self.roster().is_some_and(is_source) && self.needs_copy() {
            self.sources.insert(source);
            self.advance();
        }
    }

    /// The requests that have not had their effect yet, each with its recipient.
    #[must_use]
    pub fn pending(&self) -> Vec<(NodeId, Request)> {
        let machines = self.roster().into_iter().flat_map(Roster::machines);
        let mut peers = BTreeSet::from_iter(machines.map(|machine| machine.id));
        peers.retain(|&peer| peer != self.machine().id && !self.status_round.has_answered(peer));
        let statuses = peers.into_iter().map(|peer| (peer, self.status(peer)));
        statuses.chain(self.pending_votes()).collect()
    }

    /// The [`pending`](Self::pending) requests that are about a proposal.
    pub fn pending_votes(&self) -> impl Iterator<Item = (NodeId, Request)> {
        self.proposal.iter().flat_map(move |proposal| {
            let peers = proposal
                .awaited()
                .filter(move |acceptor| acceptor.id != self.machine().id);
            peers.map(move |peer| (peer.id, self.request(peer.id, question(proposal))))
        })
    }

    /// The status of this machine. It also serves as a heartbeat, and asks a bootstrap node for its
    /// roster.
    #[must_use]
    pub fn status(&self, to: NodeId) -> Request {
        self.request(to, self.status_question())
    }

    /// The state to keep across restarts.
    #[must_use]
    pub const fn saved(&self) -> &Saved {
        &self.saved
    }

    /// This machine. It changes if the store is found to be restored.
    #[must_use]
    pub const fn machine(&self) -> Machine {
        self.saved.machine
    }

    /// The latest roster that this machine knows.
    #[must_use]
    pub const fn roster(&self) -> Option<&Roster> {
        self.saved.roster.as_ref()
    }

    /// Whether the peers have confirmed since the start that the store of this machine is current.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.standing == Standing::Confirmed
    }

    /// What the votes of this machine say about it; `None` without a roster.
    fn responder(&self) -> Option<Responder> {
        Some(Responder {
            stamp: self.roster()?.voter_stamp(),
            incarnation: self.machine().incarnation,
            is_confirmed: self.is_confirmed(),
            applied_drop: UnixTime::default(),
        })
    }

    /// Whether the vote of this machine counts for an operation under this roster.
    #[must_use]
    pub fn votes_under(&self, stamp: Stamp) -> bool {
        self.responder()
            .is_some_and(|responder| responder.counts_under(stamp))
    }

    /// Whether this machine is an incoming voter that has yet to copy its records from the old voters.
    #[must_use]
    pub fn needs_copy(&self) -> bool {
        let local = self.machine();
        self.standing == Standing::Confirmed && self.is_incoming(local) && !self.has_copied(local)
    }

    /// Whether an incoming voter is known to have copied its records.
    #[must_use]
    pub fn has_copied(&self, machine: Machine) -> bool {
        self.copied.contains(&machine)
    }

    fn begin_proposal(&mut self, roster: Roster, acceptors: BTreeSet<Machine>, quorum: Quorum) {
        let highest = self.ballot.round.max(self.saved.acceptor.promised.round);
        self.ballot.round = highest.saturating_add(1);
        self.proposal = Some(Proposal::new(self.ballot, roster, acceptors, quorum));
        self.advance();
    }

    fn promise(&mut self, ballot: Ballot) -> Answer {
        let acceptor = &mut self.saved.acceptor;
        match acceptor.promise(ballot) {
            Ok(()) => Answer::Promised(acceptor.accepted.clone()),
            Err(higher) => Answer::Outbid(higher),
        }
    }

    fn accept(&mut self, ballot: Ballot, roster: Roster) -> Answer {
        let accepted = self.saved.acceptor.accept(ballot, roster);
        accepted.map_or_else(Answer::Outbid, |()| Answer::Accepted)
    }

    fn note_copy(&mut self, peer: Machine) {
        if self.is_incoming(peer) {
            self.copied.insert(peer);
        }
    }

    /// Returns the highest generation that a peer has shown.
    fn note_generation(&mut self, peer: Machine, generation: u64) -> u64 {
        if !self.roster().is_some_and(|roster| roster.lists(peer)) {
            return generation;
        }
        let seen = self.saved.seen.entry(peer).or_default();
        *seen = generation.max(*seen);
        *seen
    }

    /// Handles the answer of a peer that has the same roster.
    fn on_answer(&mut self, request: &Request, peer: Machine, answer: Answer) {
        if let Answer::Status {
            has_copied: true, ..
        } = answer
        {
            self.note_copy(peer);
        }

        let is_about_proposal = |proposal: &Proposal| {
            request.stamp == self.stamp() && request.question == question(proposal)
        };
        if self.is_current_status(request) && self.lists_node(peer.id) {
            self.on_status_answered(peer);
        } else if self.proposal.as_ref().is_some_and(is_about_proposal) {
            self.on_vote(peer, answer);
        }
    }

    fn on_status_answered(&mut self, peer: Machine) {
        // The node of a voter may be running on another store for a while. That is no confirmation.
        let is_other_store = |voter: Machine| voter.id == peer.id && voter != peer;
        let is_other = self
            .roster()
            .is_some_and(|roster| roster.voters().machines().any(is_other_store));
        if is_other && self.standing != Standing::Confirmed {
            self.status_round.on_failure(peer.id);
        } else {
            self.status_round.on_answer(peer.id);
        }
    }

    fn on_vote(&mut self, acceptor: Machine, answer: Answer) {
        let Some(proposal) = &mut self.proposal else {
            return;
        };
        match answer {
            Answer::Promised(accepted) => proposal.on_promise(acceptor, accepted),
            Answer::Accepted => proposal.on_accepted(acceptor),
            Answer::Outbid(higher) => {
                self.ballot.round = self.ballot.round.max(higher.round);
                self.proposal = None;
            }
            Answer::Status { .. } | Answer::Unavailable => {}
        }
    }

    /// Takes the steps that need no message.
    fn advance(&mut self) {
        self.advance_proposal();
        self.advance_standing();

        let local = self.machine();
        let is_source = |machine| machine == local || self.sources.contains(&machine);
        if self.needs_copy()
            && self
                .roster()
                .is_some_and(|roster| roster.has_enough_sources(self.k, is_source))
        {
            self.copied.insert(local);
            self.sources.clear();
            self.status_round = StatusRound::default();
        }
    }

    /// Casts the votes of this machine on its own proposal, and adopts the roster once it is chosen.
    fn advance_proposal(&mut self) {
        let local = self.machine();
        while let Some(proposal) = &self.proposal {
            let ballot = proposal.ballot;
            let answer = match proposal.phase {
                Phase::Chosen => return self.adopt(proposal.roster.clone()),
                _ if proposal.awaited().all(|acceptor| acceptor != local) => return,
                Phase::Preparing { .. } => self.promise(ballot),
                Phase::Accepting => self.accept(ballot, proposal.roster.clone()),
            };
            self.on_vote(local, answer);
        }
    }

    fn advance_standing(&mut self) {
        let Some(roster) = &self.saved.roster else {
            return;
        };

        let local = self.saved.machine;
        while self.standing != Standing::Confirmed
            && roster.lists(local)
            && self.status_round.is_complete(roster, local)
        {
            if self.standing == Standing::Checking {
                self.saved.generation += 1;
                self.status_round = StatusRound::default();
                self.standing = Standing::Announcing;
            } else {
                self.standing = Standing::Confirmed;
            }
        }
    }

    fn learn(&mut self, roster: Option<Roster>) {
        if let Some(roster) = roster.filter(|roster| is_news(roster, self.stamp())) {
            self.adopt(roster);
        }
    }

    /// Saves a chosen roster, and drops all that was about the previous roster.
    fn adopt(&mut self, roster: Roster) {
        // Peers note only the generations of listed machines, so a machine that is listed again has
        // to announce its generation again. A machine that has missed versions may have been confirmed
        // by former voters, or by itself alone.
        let is_next = self.stamp().map(Stamp::next) == Some(roster.stamp());
        if !is_next || !roster.lists(self.machine()) {
            self.standing = Standing::Checking;
        }

        self.saved.seen.retain(|&machine, _| roster.lists(machine));
        self.saved.acceptor = Acceptor::default();
        self.saved.roster = Some(roster);
        self.status_round = StatusRound::default();
        self.proposal = None;
        self.outdated_peers.clear();
        self.sources.clear();
        self.copied.clear();
    }

    /// Continues as another machine, because the store is older than the votes of this machine.
    fn start_again(&mut self) {
        let nonce = self.ballot.proposer;
        let machine = Machine {
            incarnation: self.machine().incarnation.wrapping_add(nonce | 1),
            ..self.machine()
        };
        let saved = Saved {
            roster: self.saved.roster.take(),
            ..Saved::new(machine)
        };
        // The rounds go on, so that this run repeats no ballot.
        *self = Self {
            ballot: self.ballot,
            ..Self::start(saved, self.k, nonce)
        };
    }

    fn request(&self, to: NodeId, question: Question) -> Request {
        let roster = self.roster().filter(|_| self.outdated_peers.contains(&to));
        Request {
            sender: self.machine(),
            stamp: self.stamp(),
            roster: roster.cloned(),
            question,
        }
    }

    fn status_question(&self) -> Question {
        Question::Status {
            generation: self.saved.generation,
            has_copied: self.has_copied(self.machine()),
        }
    }

    fn is_current_status(&self, request: &Request) -> bool {
        request.sender == self.machine()
            && request.stamp == self.stamp()
            && request.question == self.status_question()
    }

    fn stamp(&self) -> Option<Stamp> {
        self.roster().map(Roster::stamp)
    }

    fn is_incoming(&self, machine: Machine) -> bool {
        let incoming = self.roster().and_then(Roster::incoming);
        incoming.is_some_and(|incoming| incoming.contains(machine))
    }

    fn lists_node(&self, id: NodeId) -> bool {
        let mut machines = self.roster().into_iter().flat_map(Roster::machines);
        machines.any(|machine| machine.id == id)
    }
}

/// Whether a machine that has the roster `known` adopts `roster`.
fn is_news(roster: &Roster, known: Option<Stamp>) -> bool {
    known.is_none_or(|known| roster.stamp().follows(known))
}

/// What a proposal asks in its current phase.
fn question(proposal: &Proposal) -> Question {
    match proposal.phase {
        Phase::Preparing { .. } => Question::Prepare(proposal.ballot),
        Phase::Accepting | Phase::Chosen => {
            Question::Accept(proposal.ballot, proposal.roster.clone())
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
