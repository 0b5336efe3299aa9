//! The paths on which a cluster makes progress. `model.rs` checks that no path loses a write.

use super::*;
use crate::roster::Voter;
use crate::{Duration, Key, Kind};

const K: usize = 3;
const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

pub(in crate::roster) fn machine(index: usize) -> Machine {
    Machine {
        id: NodeId::from_limbs([0, 0, 0, index as u64]),
        incarnation: 0,
    }
}

pub(in crate::roster) fn voters(machines: impl IntoIterator<Item = Machine>) -> VoterSet {
    let voter = |machine| Voter {
        machine,
        classes: BTreeSet::new(),
    };
    VoterSet::new(machines.into_iter().map(voter).collect()).unwrap()
}

pub(in crate::roster) fn index_of(id: NodeId) -> usize {
    id.to_limbs()[3] as usize
}

impl Participant {
    /// Forgets what only saves messages, so that the model check has fewer states.
    pub(in crate::roster) fn forget_peers(&mut self) {
        self.outdated_peers.clear();
        if self.is_confirmed() {
            self.status_round = StatusRound::default();
        }
    }

    /// Forgets which peers have copied, which only a proposer uses.
    pub(in crate::roster) fn forget_copies(&mut self) {
        let local = self.machine();
        self.copied.retain(|&machine| machine == local);
    }

    /// Skips the check for a restore. A confirmed machine can do all that an unconfirmed machine can.
    pub(in crate::roster) fn assume_confirmed(&mut self) {
        if self
            .roster()
            .is_some_and(|roster| roster.lists(self.machine()))
        {
            self.standing = Standing::Confirmed;
            self.advance();
        }
    }
}

/// Machines whose messages arrive, unless a machine is down.
pub(in crate::roster) struct Cluster {
    pub(in crate::roster) machines: Vec<Participant>,
    down: BTreeSet<usize>,
    starts: u64,
}

impl Cluster {
    pub(in crate::roster) fn empty(size: usize) -> Self {
        let start = |index| Participant::start(Saved::new(machine(index)), K, index as u64);
        Self {
            machines: (0..size).map(start).collect(),
            down: BTreeSet::new(),
            starts: size as u64,
        }
    }

    pub(in crate::roster) fn founded(voting: usize, learners: usize) -> Self {
        let mut cluster = Self::empty(voting + learners);
        let founders = voters((0..voting).map(machine));
        cluster.machines[0]
            .found(DeploymentId(7), founders)
            .unwrap();
        cluster.settle();
        for index in voting..voting + learners {
            cluster.change(Change::Admit(alloc::vec![machine(index)]));
        }
        cluster
    }

    /// Delivers requests until only those to absent machines are pending.
    pub(in crate::roster) fn settle(&mut self) {
        for _ in 0..100 {
            let before = self.machines.clone();
            for from in 0..self.machines.len() {
                self.send_pending(from);
            }
            if self.machines == before {
                return;
            }
        }
        panic!("the machines do not come to rest");
    }

    fn send_pending(&mut self, from: usize) {
        if self.down.contains(&from) {
            return;
        }
        for (to, request) in self.machines[from].pending() {
            if self.down.contains(&index_of(to)) {
                self.machines[from].on_failure(&request, to);
            } else {
                self.exchange(from, index_of(to), &request);
            }
        }
    }

    fn exchange(&mut self, from: usize, to: usize, request: &Request) {
        let response = self.machines[to].on_request(request.clone());
        self.machines[from].on_response(request, response);
    }

    fn change(&mut self, change: Change) {
        self.machines[0].propose(change).unwrap();
        self.settle();
    }

    fn copy(&mut self, target: usize, source: usize) {
        let stamp = self.roster().stamp();
        assert!(self.machines[source].votes_under(stamp));
        let source = self.machines[source].machine();
        self.machines[target].on_copied(stamp, source);
        self.settle();
    }

    fn start(&mut self, index: usize, saved: Saved) {
        self.starts += 1;
        self.machines[index] = Participant::start(saved, K, self.starts);
        self.down.remove(&index);
    }

    fn restart(&mut self, index: usize) {
        self.start(index, self.machines[index].saved().clone());
    }

    fn roster(&self) -> &Roster {
        self.machines[0].roster().unwrap()
    }

    /// Whether the running machines are a quorum for the key that is closest to machine 0.
    fn is_available(&self) -> bool {
        let roster = self.roster();
        let votes = |machine: Machine| {
            let index = index_of(machine.id);
            let holder = &self.machines[index];
            !self.down.contains(&index)
                && holder.machine() == machine
                && holder.votes_under(roster.stamp())
        };
        roster.confirms_write(Key::default(), Kind::Signed, K, votes)
            && roster.confirms_read(Key::default(), Kind::Signed, K, votes)
    }
}

#[test]
fn a_founding_waits_for_every_listed_machine() {
    let mut cluster = Cluster::empty(3);
    cluster.down.insert(2);
    let founders = voters([0, 1, 2].map(machine));
    cluster.machines[0]
        .found(DeploymentId(1), founders)
        .unwrap();
    cluster.settle();
    assert!(
        cluster
            .machines
            .iter()
            .all(|machine| machine.roster().is_none())
    );
    let awaited = cluster.machines[0]
        .pending()
        .into_iter()
        .map(|(peer, _)| peer);
    assert!(awaited.eq([machine(2).id]));

    cluster.down.clear();
    cluster.settle();
    assert!(
        cluster
            .machines
            .iter()
            .all(|machine| machine.roster() == Some(cluster.roster()))
    );
    assert!(cluster.is_available());
}

#[test]
fn a_single_machine_founds_restarts_and_changes_its_roster_without_a_message() {
    let mut cluster = Cluster::founded(1, 0);
    cluster.restart(0);
    assert!(cluster.is_available());
    cluster.machines[0]
        .propose(Change::Admit(alloc::vec![machine(1)]))
        .unwrap();
    assert!(cluster.roster().lists(machine(1)));
}

#[test]
fn a_majority_restarts_without_the_other_voters_and_a_minority_does_not() {
    let mut cluster = Cluster::founded(3, 0);
    let roster = cluster.roster().clone();
    cluster.down.extend([0, 1, 2]);
    cluster.restart(0);
    cluster.settle();
    assert!(!cluster.machines[0].votes_under(roster.stamp()));
    assert_eq!(
        cluster.machines[0].propose(Change::Abort),
        Err(InvalidChange::Unconfirmed)
    );

    cluster.restart(1);
    cluster.settle();
    assert!(cluster.is_available());
    assert_eq!(*cluster.roster(), roster);
}

#[test]
fn a_dead_voter_is_replaced_once_a_quorum_has_copied_from_a_quorum() {
    let mut cluster = Cluster::founded(3, 1);
    let old = cluster.roster().stamp();
    cluster.down.insert(2);
    cluster.change(Change::Begin(voters([0, 1, 3].map(machine))));
    assert!(cluster.is_available() && !cluster.machines[1].votes_under(old));

    for (target, source) in [(3, 0), (3, 1), (0, 1)] {
        assert_eq!(
            cluster.machines[0].propose(Change::Finish),
            Err(InvalidChange::NotCopied)
        );
        cluster.copy(target, source);
    }
    cluster.change(Change::Finish);
    cluster.change(Change::Remove(machine(2)));

    cluster.down.insert(1);
    assert!(cluster.is_available());
}

#[test]
fn a_restored_machine_has_no_vote_however_often_it_has_restarted_in_isolation() {
    let mut cluster = Cluster::founded(3, 0);
    let backup = cluster.machines[2].saved().clone();
    cluster.machines[2].next_generation();
    cluster.settle();

    cluster.down.extend([0, 1]);
    cluster.start(2, backup);
    for _ in 0..5 {
        cluster.settle();
        cluster.restart(2);
    }
    cluster.down.clear();
    cluster.settle();

    let restored = cluster.machines[2].machine();
    assert!(!cluster.roster().lists(restored));
    cluster.change(Change::Admit(alloc::vec![restored]));
    assert!(cluster.machines[2].is_confirmed() && !cluster.roster().has_vote(restored));
}

#[test]
fn a_restore_is_detected_by_the_slowest_running_voter() {
    let mut cluster = Cluster::founded(3, 0);
    let backup = cluster.machines[2].saved().clone();
    cluster.down.insert(1);
    cluster.machines[2].next_generation();
    cluster.settle();

    cluster.start(2, backup);
    for _ in 0..2 {
        let status = cluster.machines[2].status(machine(1).id);
        cluster.exchange(2, 1, &status);
    }
    assert!(!cluster.machines[2].is_confirmed());
    cluster.settle();
    assert_ne!(cluster.machines[2].machine(), machine(2));
}

#[test]
fn a_recovery_needs_all_survivors_until_they_have_copied_and_outranks_the_lost_majority() {
    let mut cluster = Cluster::founded(7, 0);
    cluster.down.extend(3..7);
    cluster.machines[0]
        .recover(voters([0, 1, 2].map(machine)), NOW)
        .unwrap();
    cluster.settle();
    assert!(cluster.is_available());
    assert_eq!(
        cluster.machines[0].propose(Change::Abort),
        Err(InvalidChange::NotCopied)
    );
    let without_last = |answering| answering != machine(2);
    assert!(
        !cluster
            .roster()
            .confirms_read(Key::default(), Kind::Signed, K, without_last)
    );

    for (target, source) in [(0, 1), (0, 2), (1, 0), (1, 2)] {
        assert_eq!(
            cluster.machines[0].propose(Change::Finish),
            Err(InvalidChange::NotCopied)
        );
        cluster.copy(target, source);
    }
    cluster.change(Change::Finish);
    assert!(
        cluster
            .roster()
            .confirms_read(Key::default(), Kind::Signed, K, without_last)
    );

    for index in 3..7 {
        cluster.restart(index);
    }
    cluster.settle();
    assert!(
        cluster
            .machines
            .iter()
            .all(|machine| machine.roster() == Some(cluster.roster()))
    );
}

#[test]
fn a_machine_of_another_cluster_changes_nothing_and_has_no_vote() {
    let mut cluster = Cluster::founded(3, 0);
    let mut stranger = Participant::start(Saved::new(machine(2)), K, 99);
    stranger
        .found(DeploymentId(8), voters([machine(2)]))
        .unwrap();
    stranger.recover(voters([machine(2)]), NOW).unwrap();
    let roster = cluster.roster().clone();
    let theirs = stranger.roster().cloned();
    cluster.machines[2] = stranger;

    cluster.restart(0);
    cluster.settle();
    assert_eq!(*cluster.roster(), roster);
    assert_eq!(cluster.machines[2].roster(), theirs.as_ref());
    assert!(cluster.is_available() && !cluster.machines[2].votes_under(roster.stamp()));
}

#[test]
fn a_restore_is_detected_although_its_witness_was_unreachable_at_first() {
    let mut cluster = Cluster::founded(3, 0);
    let backup = cluster.machines[2].saved().clone();
    // Machines 1 and 2 acknowledge a write, and machine 1 sees the next generation.
    cluster.down.insert(0);
    cluster.machines[2].next_generation();
    cluster.settle();

    cluster.down.insert(1);
    cluster.start(2, backup);
    cluster.settle();
    // From here on, all machines run and no message is lost.
    cluster.down.clear();
    cluster.settle();

    let roster = cluster.roster();
    let denies = |holder: Machine| {
        let host = &cluster.machines[index_of(holder.id)];
        holder != machine(1) && host.machine() == holder && host.votes_under(roster.stamp())
    };
    assert!(
        !roster.confirms_read(Key::default(), Kind::Signed, K, denies),
        "the restored store confirms a read that misses the write"
    );
}

#[test]
fn a_founder_restored_from_its_time_alone_has_no_vote_among_the_later_voters() {
    let mut cluster = Cluster::founded(1, 0);
    let backup = cluster.machines[0].saved().clone();
    cluster
        .machines
        .extend(Cluster::empty(3).machines.split_off(1));
    cluster.change(Change::Admit(alloc::vec![machine(1)]));
    cluster.change(Change::Admit(alloc::vec![machine(2)]));
    cluster.change(Change::Begin(voters([0, 1, 2].map(machine))));
    cluster.copy(1, 0);
    cluster.copy(2, 0);
    cluster.change(Change::Finish);
    for _ in 0..5 {
        cluster.machines[0].next_generation();
        cluster.settle();
    }
    let current = cluster.roster().stamp();

    cluster.start(0, backup);
    // A voter that has seen five later generations sends its heartbeats, and with them the roster.
    for _ in 0..2 {
        let status = cluster.machines[1].status(machine(0).id);
        cluster.exchange(1, 0, &status);
    }
    assert_eq!(cluster.roster().stamp(), current);
    let restored = &cluster.machines[0];
    assert!(
        restored.machine() != machine(0) || !restored.votes_under(current),
        "the restored store votes under the current roster"
    );
}

#[test]
fn a_read_during_a_recovery_does_not_miss_the_only_survivor_with_the_record() {
    // The write is at the voters 0 and 1. Only voter 0 and the learners survive.
    let mut cluster = Cluster::founded(3, 3);
    let key = machine(5).id.to_key();
    let has_record = |holder| holder == machine(0) || holder == machine(1);
    let is_acknowledged = cluster
        .roster()
        .confirms_write(key, Kind::Signed, K, has_record);
    assert!(is_acknowledged);
    cluster.down.extend([1, 2]);
    let survivors = voters([0, 3, 4, 5].map(machine));
    cluster.machines[0].recover(survivors, NOW).unwrap();
    cluster.settle();

    for bits in 0..8 {
        let key = machine(bits).id.to_key();
        let roster = cluster.roster();
        assert!(
            !roster.confirms_read(key, Kind::Signed, K, |holder| !has_record(holder)),
            "three empty learners confirm a read of key {bits}"
        );
    }
}

#[test]
fn a_recovery_outranks_an_earlier_recovery_that_it_has_not_heard_of() {
    let mut cluster = Cluster::founded(5, 0);
    // The operator recovers at machine 4, which then fails too.
    cluster.down.extend(0..5);
    cluster.machines[4]
        .recover(voters([machine(4)]), NOW)
        .unwrap();

    cluster.down = BTreeSet::from([2, 3, 4]);
    let survivors = voters([0, 1].map(machine));
    cluster.machines[0]
        .recover(survivors.clone(), NOW + Duration::from_secs(60))
        .unwrap();
    cluster.settle();
    cluster.copy(0, 1);
    cluster.copy(1, 0);
    cluster.change(Change::Finish);
    assert!(cluster.is_available());

    // Much later, machine 4 returns and calls its bootstrap node.
    cluster.restart(4);
    let status = cluster.machines[4].status(machine(0).id);
    cluster.exchange(4, 0, &status);
    let status = cluster.machines[0].status(machine(4).id);
    cluster.exchange(0, 4, &status);
    assert_eq!(*cluster.roster().voters(), survivors);
}

#[test]
fn a_voter_that_once_ran_on_an_empty_volume_is_asked_again() {
    let mut cluster = Cluster::founded(3, 0);
    cluster.down.insert(2);
    let store = cluster.machines[1].saved().clone();
    let empty = Machine {
        incarnation: 9,
        ..machine(1)
    };
    cluster.start(1, Saved::new(empty));
    cluster.restart(0);
    cluster.settle();

    cluster.start(1, store);
    cluster.settle();
    assert!(cluster.machines[1].is_confirmed());
    assert!(cluster.is_available(), "machine 0 stays unconfirmed");
}

#[test]
fn a_restarted_voter_learns_again_who_has_copied() {
    let mut cluster = Cluster::founded(1, 2);
    cluster.change(Change::Begin(voters([0, 1, 2].map(machine))));
    cluster.copy(1, 0);
    cluster.copy(2, 0);
    cluster.restart(0);
    cluster.settle();
    assert_eq!(cluster.machines[0].propose(Change::Finish), Ok(()));
}

#[test]
fn a_first_roster_is_chosen_only_if_all_its_voters_have_accepted_it() {
    let mut cluster = Cluster::empty(3);
    let first = voters([0, 1].map(machine));
    cluster.machines[0].found(DeploymentId(1), first).unwrap();
    // Machine 1 promises, and stops. Only machine 0 accepts.
    cluster.send_pending(0);
    cluster.down.insert(1);

    let second = voters([0, 2].map(machine));
    cluster.machines[2].found(DeploymentId(2), second).unwrap();
    cluster.settle();
    assert_eq!(cluster.machines[1].saved().acceptor.accepted, None);
    let chosen = cluster.machines[2].roster();
    assert!(
        chosen.is_none_or(|roster| !roster.has_vote(machine(1))),
        "machine 1 is a founder without having accepted"
    );
}
