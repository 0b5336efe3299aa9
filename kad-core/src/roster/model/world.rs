//! The state of the model, and its steps.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::{Flaw, Scenario};
use crate::protocol::RosterVersion as Version;
use crate::roster::participant::tests::{Cluster, index_of, voters};
use crate::roster::{
    Acceptor, Answer, Change, DeploymentId, Machine, Participant, Question, Request, Response,
    Roster, Saved, Stamp,
};
use crate::{Key, Kind};

const K: usize = 3;

/// The closest key to the last machines, so that a learner becomes a holder when it is promoted.
const KEY: Key = Key::from_limbs([0, 0, 0, 7]);

/// How often each event may still happen. Any number of messages may be lost or repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) proposals: u8,
    pub(super) crashes: u8,
    pub(super) wipes: u8,
    pub(super) restores: u8,
    /// Requests or responses that stay in the network, to arrive at any later time and repeatedly.
    pub(super) delays: u8,
}

impl Budget {
    pub(super) const NONE: Self = Self {
        proposals: 0,
        crashes: 0,
        wipes: 0,
        restores: 0,
        delays: 0,
    };
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct World {
    hosts: Vec<Host>,
    delayed: Vec<Message>,
    budget: Budget,
    /// Each roster that a machine has had, by its version.
    chosen: BTreeMap<Version, BTreeSet<Roster>>,
    write: Write,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Host {
    participant: Participant,
    has_record: bool,
    starts: u64,
    /// The state of an earlier generation, without the record.
    backup: Saved,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Message {
    to: usize,
    request: Request,
    /// The run of the requester, after which no response reaches it.
    starts: u64,
    /// `None` if the request itself is delayed.
    response: Option<Response>,
}

/// The one write of the record. Its writer may have any roster that was ever chosen.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Write {
    NotStarted,
    Sending(Version, BTreeSet<Machine>),
    Acknowledged,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// The proposer with this index in the scenario takes its next step.
    Propose(usize),
    Abort(usize),
    /// A machine sends the pending request with this index.
    Send(usize, usize, Fate),
    /// The delayed message with this index arrives.
    Arrive(usize),
    /// The first machine copies from the second machine.
    Copy(usize, usize),
    /// The write, under this roster, reaches a machine.
    Store(Version, usize),
    Crash(usize),
    Wipe(usize),
    Restore(usize),
}

impl Action {
    /// Whether the step uses up a budget, or happens only once.
    pub(super) const fn is_rare(self) -> bool {
        !matches!(
            self,
            Self::Send(_, _, Fate::Answered | Fate::Failed | Fate::ResponseLost)
                | Self::Arrive(_)
                | Self::Copy(..)
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Answered,
    Failed,
    ResponseLost,
    RequestDelayed,
    ResponseDelayed,
}

impl World {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut cluster = match scenario.voters {
            0 => Cluster::empty(scenario.machines),
            voters => Cluster::founded(voters, scenario.machines - voters),
        };
        let backups = Vec::from_iter(
            cluster
                .machines
                .iter()
                .map(|machine| machine.saved().clone()),
        );
        cluster
            .machines
            .iter_mut()
            .for_each(Participant::next_generation);
        cluster.settle();

        let host = |(participant, backup)| Host {
            participant,
            has_record: false,
            starts: 0,
            backup,
        };
        let mut world = Self {
            hosts: cluster
                .machines
                .into_iter()
                .zip(backups)
                .map(host)
                .collect(),
            delayed: Vec::new(),
            budget: scenario.budget,
            chosen: BTreeMap::new(),
            write: Write::NotStarted,
        };
        world.end_step(scenario);
        world
    }

    pub(super) fn actions(&self, scenario: &Scenario, actions: &mut Vec<Action>) {
        let hosts = 0..self.hosts.len();
        actions.extend((0..self.delayed.len()).map(Action::Arrive));
        for from in hosts.clone() {
            for (index, (to, request)) in self.participant(from).pending().iter().enumerate() {
                let fates = self.fates(scenario, from, index_of(*to), request);
                actions.extend(
                    fates
                        .into_iter()
                        .map(|fate| Action::Send(from, index, fate)),
                );
            }
        }

        if self.budget.proposals > 0 {
            let proposers = 0..scenario.proposers.len();
            actions.extend(proposers.clone().map(Action::Propose));
            actions.extend(proposers.filter(|_| scenario.has_record).map(Action::Abort));
        }
        if scenario.has_record {
            for target in hosts
                .clone()
                .filter(|&host| self.participant(host).needs_copy())
            {
                actions.extend(hosts.clone().map(|source| Action::Copy(target, source)));
            }
            let versions = self.chosen.keys().filter(|&version| match &self.write {
                Write::NotStarted => true,
                Write::Sending(own, _) => own == version,
                Write::Acknowledged => false,
            });
            for &version in versions {
                actions.extend(hosts.clone().map(|host| Action::Store(version, host)));
            }
        }

        let faults = [
            (self.budget.crashes, Action::Crash as fn(usize) -> Action),
            (self.budget.wipes, Action::Wipe),
            (self.budget.restores, Action::Restore),
        ];
        for (_, fault) in faults.into_iter().filter(|&(budget, _)| budget > 0) {
            actions.extend(hosts.clone().map(fault));
        }
    }

    fn fates(&self, scenario: &Scenario, from: usize, to: usize, request: &Request) -> Vec<Fate> {
        let sender = self.participant(from);
        let is_status = matches!(request.question, Question::Status { .. });
        let reports_copy = scenario.is_proposer(to) && sender.has_copied(sender.machine());
        let tells_nothing = sender.is_confirmed()
            && self.participant(to).roster() == sender.roster()
            && !reports_copy;
        if scenario.is_reduced && is_status && tells_nothing {
            return Vec::new();
        }

        let mut fates = alloc::vec![Fate::Answered, Fate::ResponseLost];
        if is_status && !sender.is_confirmed() {
            fates.push(Fate::Failed);
        }
        if self.budget.delays > 0 {
            fates.extend([Fate::RequestDelayed, Fate::ResponseDelayed]);
        }
        fates
    }

    /// Takes a step; `None` if it is not possible.
    pub(super) fn apply(&mut self, scenario: &Scenario, action: Action) -> Option<()> {
        match action {
            Action::Propose(proposer) => self.propose(scenario.proposers[proposer], scenario)?,
            Action::Abort(proposer) => {
                let (host, _) = scenario.proposers[proposer];
                self.hosts[host].participant.propose(Change::Abort).ok()?;
                self.budget.proposals -= 1;
            }
            Action::Send(from, index, fate) => self.send(scenario, from, index, fate),
            Action::Arrive(index) => {
                let message = self.delayed[index].clone();
                let response = match message.response.clone() {
                    Some(response) => response,
                    None => self.serve(scenario, &message),
                };
                self.respond(&message, response);
            }
            Action::Copy(target, source) => self.copy(scenario, target, source)?,
            Action::Store(version, host) => self.store(scenario, version, host)?,
            Action::Crash(host) => {
                let mut saved = self.participant(host).saved().clone();
                if scenario.flaw == Some(Flaw::UnsavedVotes) {
                    saved.acceptor = Acceptor::default();
                }
                self.budget.crashes -= 1;
                self.start(host, saved);
            }
            Action::Wipe(host) => self.wipe(scenario, host),
            Action::Restore(host) => self.restore(host)?,
        }
        self.end_step(scenario);
        Some(())
    }

    /// Founds the cluster, or takes the next step towards the `wanted` voters.
    fn propose(&mut self, (host, wanted): (usize, &[usize]), scenario: &Scenario) -> Option<()> {
        let wanted = voters(wanted.iter().map(|&host| self.participant(host).machine()));
        let proposer = &mut self.hosts[host].participant;
        let proposed = match proposer.roster() {
            None if scenario.voters == 0 => proposer.found(DeploymentId(host as u64), wanted),
            None => return None,
            Some(roster) => {
                let change = match wanted.machines().find(|&machine| !roster.lists(machine)) {
                    _ if roster.incoming().is_some() && scenario.has_record => Change::Finish,
                    _ if *roster.voters() == wanted || scenario.voters == 0 => return None,
                    Some(machine) => Change::Admit(alloc::vec![machine]),
                    None => Change::Begin(wanted.clone()),
                };
                proposer.propose(change)
            }
        };
        self.budget.proposals -= 1;
        proposed.ok()
    }

    fn send(&mut self, scenario: &Scenario, from: usize, index: usize, fate: Fate) {
        let (peer, mut request) = self.participant(from).pending().swap_remove(index);
        if scenario.is_reduced {
            request.roster = self.participant(from).roster().cloned();
        }
        let mut message = Message {
            to: index_of(peer),
            request,
            starts: self.hosts[from].starts,
            response: None,
        };

        match fate {
            Fate::Answered => {
                let response = self.serve(scenario, &message);
                self.respond(&message, response);
            }
            Fate::Failed => self.hosts[from]
                .participant
                .on_failure(&message.request, peer),
            Fate::ResponseLost => drop(self.serve(scenario, &message)),
            Fate::RequestDelayed | Fate::ResponseDelayed => {
                message.response =
                    (fate == Fate::ResponseDelayed).then(|| self.serve(scenario, &message));
                self.delayed.push(message);
                self.budget.delays -= 1;
            }
        }
    }

    fn serve(&mut self, scenario: &Scenario, message: &Message) -> Response {
        let mut response = self.hosts[message.to]
            .participant
            .on_request(message.request.clone());
        if let Answer::Status { seen, .. } = &mut response.answer
            && scenario.flaw == Some(Flaw::UnnoticedRestore)
        {
            *seen = 0;
        }
        response
    }

    fn respond(&mut self, message: &Message, response: Response) {
        let host = &mut self.hosts[index_of(message.request.sender.id)];
        if host.starts == message.starts {
            host.participant.on_response(&message.request, response);
        }
    }

    fn copy(&mut self, scenario: &Scenario, target: usize, source: usize) -> Option<()> {
        let roster = self.participant(target).roster()?;
        let stamp = roster.stamp();
        let from = self.participant(source);
        let machine = from.machine();
        let has_saved = from.roster() == Some(roster) || scenario.flaw == Some(Flaw::EarlyCopy);
        if !has_saved
            || !from.votes_under(stamp)
            || !roster.voters().contains(machine)
            || target == source
        {
            return None;
        }

        self.hosts[target].has_record |= self.hosts[source].has_record;
        self.hosts[target].participant.on_copied(stamp, machine);
        Some(())
    }

    fn store(&mut self, scenario: &Scenario, version: Version, host: usize) -> Option<()> {
        let roster = self.chosen[&version].first()?;
        let machine = self.participant(host).machine();
        if !self.votes(scenario, host, roster.stamp()) || !roster.has_vote(machine) {
            return None;
        }

        let mut acknowledged = match &self.write {
            Write::Sending(_, acknowledged) => acknowledged.clone(),
            Write::NotStarted | Write::Acknowledged => BTreeSet::new(),
        };
        acknowledged.insert(machine);
        let old_only = roster.changed(Change::Abort).ok();
        let old_only = old_only.filter(|_| scenario.flaw == Some(Flaw::OneQuorum));
        let counted_by = old_only.as_ref().unwrap_or(roster);

        self.write = if counted_by.confirms_write(KEY, Kind::Signed, K, |holder| {
            acknowledged.contains(&holder)
        }) {
            Write::Acknowledged
        } else {
            Write::Sending(version, acknowledged)
        };
        self.hosts[host].has_record = true;
        Some(())
    }

    fn wipe(&mut self, scenario: &Scenario, host: usize) {
        let mut machine = self.participant(host).machine();
        if scenario.flaw != Some(Flaw::SameIncarnation) {
            machine.incarnation += 1 << 32;
        }

        self.budget.wipes -= 1;
        // A wiped peer is not a witness of a restore.
        self.budget.restores = 0;
        self.hosts[host].has_record = false;
        self.start(host, Saved::new(machine));
    }

    /// Restores a disk, which each peer can detect: all have seen a later generation.
    fn restore(&mut self, host: usize) -> Option<()> {
        let backup = self.hosts[host].backup.clone();
        backup.roster.as_ref()?;
        self.budget.restores -= 1;
        self.budget.wipes = 0;
        self.hosts[host].has_record = false;
        self.start(host, backup);
        Some(())
    }

    fn start(&mut self, index: usize, saved: Saved) {
        let host = &mut self.hosts[index];
        host.starts += 1;
        host.participant = Participant::start(saved, K, 100 * host.starts + 2 * index as u64);
    }

    fn end_step(&mut self, scenario: &Scenario) {
        for (index, Host { participant, .. }) in self.hosts.iter_mut().enumerate() {
            if scenario.is_reduced {
                if scenario.budget.restores == 0 {
                    participant.assume_confirmed();
                }
                if !scenario.is_proposer(index) {
                    participant.forget_copies();
                }
                participant.forget_peers();
            }
            if let Some(roster) = participant.roster() {
                let rosters = self.chosen.entry(roster.stamp().version).or_default();
                if !rosters.contains(roster) {
                    rosters.insert(roster.clone());
                }
            }
        }
    }

    pub(super) fn has_agreement(&self) -> bool {
        self.chosen.values().all(|rosters| rosters.len() == 1)
    }

    /// Whether, under each roster, the machines that would vote without having the record are too few
    /// to confirm a read.
    pub(super) fn has_overlap(&self, scenario: &Scenario) -> bool {
        let misses_write = |roster: &Roster| {
            roster.confirms_read(KEY, Kind::Signed, K, |holder| {
                let host = index_of(holder.id);
                self.participant(host).machine() == holder
                    && !self.hosts[host].has_record
                    && self.votes(scenario, host, roster.stamp())
            })
        };
        self.write != Write::Acknowledged || !self.chosen.values().flatten().any(misses_write)
    }

    pub(super) fn has_progressed(&self, scenario: &Scenario) -> bool {
        let mut rosters = self.chosen.values().flatten();
        if !scenario.has_record {
            return rosters.count() > scenario.voters.min(1);
        }
        let first = rosters.next().map(Roster::voters);
        let has_changed = rosters.any(|roster| Some(roster.voters()) != first);
        self.write == Write::Acknowledged && (has_changed || scenario.proposers.is_empty())
    }

    fn votes(&self, scenario: &Scenario, host: usize, stamp: Stamp) -> bool {
        let participant = self.participant(host);
        participant.votes_under(stamp)
            || scenario.flaw == Some(Flaw::OutdatedVotes) && participant.is_confirmed()
    }

    fn participant(&self, host: usize) -> &Participant {
        &self.hosts[host].participant
    }
}
