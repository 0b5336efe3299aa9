use alloc::string::String;

use super::*;
use crate::roster::DeploymentId;
use crate::roster::participant::tests::{machine, voters};

const K: usize = 20;
const OLD: Presence = Presence::Up(SETTLING_TIME);
const NEW: Presence = Presence::Up(Duration::from_secs(599));
const AWAY: Presence = Presence::Absent(Duration::from_secs(599));
const DEAD: Presence = Presence::Absent(SETTLING_TIME);
const GONE: Presence = Presence::Gone;
const LEAVING: Presence = Presence::Leaving;

fn roster(size: usize) -> Roster {
    Roster::first(DeploymentId(1), voters((0..size).map(machine))).unwrap()
}

fn observe(presences: &[Presence]) -> BTreeMap<Machine, Observation> {
    let observation = |&presence: &Presence| Observation {
        presence,
        classes: BTreeSet::new(),
        has_copied: presence.answers(),
        cannot_copy: false,
    };
    (0..)
        .map(machine)
        .zip(presences.iter().map(observation))
        .collect()
}

fn settle(mut roster: Roster, observed: &BTreeMap<Machine, Observation>) -> Roster {
    for _ in 0..2 * MAX_MACHINES {
        let Some(change) = plan(&roster, K, observed) else {
            return roster;
        };
        roster = roster.changed(change).unwrap();
    }
    panic!("the changes do not end: {roster:?}");
}

/// A letter for each machine: voter, learner, or not listed.
fn roles(roster: &Roster, machines: usize) -> String {
    assert_eq!(roster.incoming(), None);
    let role = |machine| match (roster.has_vote(machine), roster.lists(machine)) {
        (true, _) => 'V',
        (false, true) => 'l',
        (false, false) => '-',
    };
    (0..machines).map(machine).map(role).collect()
}

#[test]
fn the_roster_settles_as_in_the_table() {
    // The number of voters at first, the presence of each machine, and its role in the end.
    let cases: &[(usize, &[Presence], &str)] = &[
        // A stop or a restart changes nothing.
        (5, &[OLD, NEW, OLD, AWAY, AWAY], "VVVVV"),
        // Short jobs never vote, but the first three machines do.
        (3, &[OLD, OLD, OLD, NEW, NEW, NEW], "VVVlll"),
        (3, &[OLD, OLD, OLD, NEW, OLD], "VVVlV"),
        (1, &[NEW, NEW, NEW, NEW], "VVVl"),
        // Absence demotes a voter, but not below three voters, and not without a majority.
        (5, &[OLD, OLD, OLD, DEAD, DEAD], "VVVll"),
        (3, &[OLD, OLD, DEAD], "VVV"),
        (3, &[OLD, OLD, DEAD, NEW], "VVlV"),
        (3, &[OLD, OLD, AWAY, NEW], "VVVl"),
        (7, &[OLD, OLD, OLD, DEAD, DEAD, DEAD, DEAD], "VVVVVVV"),
        // A voter that leaves or is gone is replaced without a wait, or else dropped.
        (3, &[OLD, OLD, GONE, NEW], "VV-V"),
        (4, &[OLD, OLD, OLD, LEAVING, NEW, NEW], "VVV-Vl"),
        (
            7,
            &[OLD, OLD, OLD, LEAVING, LEAVING, LEAVING, LEAVING],
            "VVV----",
        ),
        (3, &[OLD, LEAVING, LEAVING], "V--"),
        (3, &[OLD, OLD, GONE], "VV-"),
        // A voter stays if its records would not be safe without it.
        (3, &[OLD, LEAVING, AWAY], "VVV"),
        (2, &[LEAVING, LEAVING], "VV"),
    ];
    for &(size, presences, expected) in cases {
        let settled = settle(roster(size), &observe(presences));
        assert_eq!(
            roles(&settled, presences.len()),
            expected,
            "{size} of {presences:?}"
        );
    }
}

#[test]
fn a_change_waits_for_each_running_voter_to_copy_and_is_aborted_if_it_loses_its_quorum() {
    let admitted = roster(1)
        .changed(Change::Admit(alloc::vec![machine(1)]))
        .unwrap();
    let joint = admitted
        .changed(Change::Begin(voters([0, 1].map(machine))))
        .unwrap();

    let mut observed = observe(&[OLD, OLD]);
    assert_eq!(plan(&joint, K, &observed), Some(Change::Finish));
    observed.get_mut(&machine(1)).unwrap().has_copied = false;
    assert_eq!(plan(&joint, K, &observed), None);
    assert_eq!(plan(&joint, K, &observe(&[OLD, AWAY])), Some(Change::Abort));
}

#[test]
fn the_last_voter_with_a_class_stays_and_its_absence_delays_no_other_change() {
    let mut observed = observe(&[OLD; 5]);
    let classes = &mut observed.get_mut(&machine(0)).unwrap().classes;
    classes.insert(ReplicaClass::KeyValue);
    let with_class = settle(roster(5), &observed);
    assert!(
        with_class
            .voters()
            .with_class(ReplicaClass::KeyValue)
            .eq([machine(0)])
    );

    for presence in [LEAVING, DEAD] {
        observed.get_mut(&machine(0)).unwrap().presence = presence;
        observed.get_mut(&machine(4)).unwrap().presence = LEAVING;
        assert_eq!(roles(&settle(with_class.clone(), &observed), 5), "VVVV-");
    }
}

#[test]
fn a_roster_takes_no_more_than_its_limit_of_machines() {
    let settled = settle(roster(3), &observe(&[OLD; MAX_MACHINES + 1]));
    assert_eq!(settled.voters().iter().count(), MAX_MACHINES);
}

/// Five voters, of which the first `holders` have an optional class.
fn with_class(holders: usize) -> (Roster, BTreeMap<Machine, Observation>) {
    let mut observed = observe(&[OLD; 5]);
    for seen in observed.values_mut().take(holders) {
        seen.classes.insert(ReplicaClass::KeyValue);
    }
    (settle(roster(5), &observed), observed)
}

#[test]
fn a_lost_voter_with_a_class_of_its_own_does_not_block_other_changes() {
    let (roster, mut observed) = with_class(1);
    observed.get_mut(&machine(0)).unwrap().presence = GONE;
    observed.get_mut(&machine(4)).unwrap().presence = LEAVING;
    let roles = roles(&settle(roster, &observed), 5);
    assert!(roles.ends_with('-'), "{roles}");
}

#[test]
fn a_dead_voter_of_two_with_a_class_does_not_block_other_changes() {
    let (roster, mut observed) = with_class(2);
    observed.get_mut(&machine(0)).unwrap().presence = DEAD;
    observed.get_mut(&machine(4)).unwrap().presence = LEAVING;
    let roles = roles(&settle(roster, &observed), 5);
    assert!(roles.ends_with('-'), "{roles}");
}

#[test]
fn a_class_keeps_its_last_holder_although_that_restarts_without_it() {
    let (roster, mut observed) = with_class(1);
    observed.get_mut(&machine(0)).unwrap().classes.clear();
    let roster = settle(roster, &observed);

    // Another voter takes the class. It must have to copy from the machine with the records.
    let classes = &mut observed.get_mut(&machine(1)).unwrap().classes;
    classes.insert(ReplicaClass::KeyValue);
    let change = plan(&roster, K, &observed).unwrap();
    let joint = roster.changed(change).unwrap();
    assert!(!joint.has_enough_sources(K, |source| source != machine(0)));
}
