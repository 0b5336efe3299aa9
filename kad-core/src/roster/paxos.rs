//! Single-decree Paxos on the next version of the roster (Lamport 2001, "Paxos Made Simple", section
//! 2.2).
//!
//! Each version has its own instance. A machine that saves a later version drops its part of the
//! instance, and from then on answers only with that version.

use alloc::collections::BTreeSet;

use super::list::Roster;
use crate::quorum::{Machine, majority};

/// The number of one attempt to choose a roster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// Exceeds the rounds that the proposer has seen.
    pub round: u64,
    /// A random number that the proposer has drawn at its start. So a restart repeats no ballot,
    /// although a proposer saves nothing.
    pub proposer: u64,
}

/// The durable part of one machine in an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Acceptor {
    /// Lower ballots are refused.
    pub promised: Ballot,
    /// The roster of the highest ballot that was accepted.
    pub accepted: Option<(Ballot, Roster)>,
}

impl Acceptor {
    /// Promises to refuse lower ballots. Fails with the higher ballot that was promised before.
    pub(super) fn promise(&mut self, ballot: Ballot) -> Result<(), Ballot> {
        if ballot < self.promised {
            return Err(self.promised);
        }
        self.promised = ballot;
        Ok(())
    }

    pub(super) fn accept(&mut self, ballot: Ballot, roster: Roster) -> Result<(), Ballot> {
        self.promise(ballot)?;
        self.accepted = Some((ballot, roster));
        Ok(())
    }
}

/// One attempt of a proposer.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Proposal {
    pub(super) ballot: Ballot,
    /// The proposer's own roster, until an acceptor reports a roster that may have been chosen.
    pub(super) roster: Roster,
    pub(super) phase: Phase,
    acceptors: BTreeSet<Machine>,
    quorum: Quorum,
    /// The acceptors that have agreed in this phase.
    agreed: BTreeSet<Machine>,
}

/// The acceptors that complete a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Quorum {
    Majority,
    /// For the first roster. An empty machine may have lost an earlier promise together with its store,
    /// so a majority would not do.
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// Collecting promises. `adopted` is the ballot of the roster that an acceptor has reported.
    Preparing {
        adopted: Option<Ballot>,
    },
    Accepting,
    Chosen,
}

impl Proposal {
    pub(super) const fn new(
        ballot: Ballot,
        roster: Roster,
        acceptors: BTreeSet<Machine>,
        quorum: Quorum,
    ) -> Self {
        Self {
            ballot,
            roster,
            phase: Phase::Preparing { adopted: None },
            acceptors,
            quorum,
            agreed: BTreeSet::new(),
        }
    }

    /// The acceptors that have not agreed in this phase.
    pub(super) fn awaited(&self) -> impl Iterator<Item = Machine> {
        self.acceptors.difference(&self.agreed).copied()
    }

    pub(super) fn on_promise(&mut self, from: Machine, accepted: Option<(Ballot, Roster)>) {
        let Phase::Preparing { adopted } = &mut self.phase else {
            return;
        };
        if !self.acceptors.contains(&from) {
            return;
        }

        if let Some((ballot, roster)) = accepted
            && Some(ballot) > *adopted
        {
            *adopted = Some(ballot);
            self.roster = roster;
            self.include_founders();
        }
        self.count(from, Phase::Accepting);
    }

    pub(super) fn on_accepted(&mut self, from: Machine) {
        if self.phase == Phase::Accepting && self.acceptors.contains(&from) {
            self.count(from, Phase::Chosen);
        }
    }

    /// Makes a founding wait for all nodes of its roster, which another founder may have listed.
    fn include_founders(&mut self) {
        if self.quorum != Quorum::All {
            return;
        }
        let listed = BTreeSet::from_iter(self.acceptors.iter().map(|acceptor| acceptor.id));
        let founders = self.roster.machines();
        self.acceptors
            .extend(founders.filter(|founder| !listed.contains(&founder.id)));
    }

    fn count(&mut self, from: Machine, next: Phase) {
        self.agreed.insert(from);
        let needed = match self.quorum {
            Quorum::Majority => majority(self.acceptors.len()),
            Quorum::All => self.acceptors.len(),
        };
        if self.agreed.len() >= needed {
            self.agreed.clear();
            self.phase = next;
        }
    }
}
