use alloc::vec::Vec;

use super::*;
use crate::cluster::MachineRole;

/// The roster of a node and of other machines: voters that are `u`p, `d`own or `l`eaving, and learners
/// that are `U`p or `D`own.
fn roster(others: &str) -> (Resignation, RosterStatus<()>) {
    let mut roster = RosterStatus::of_voters(others.len() + 1);
    for (machine, state) in roster.machines[1..].iter_mut().zip(others.chars()) {
        machine.is_answering = !state.eq_ignore_ascii_case(&'d');
        machine.is_leaving = state == 'l';
        if state.is_uppercase() {
            machine.role = MachineRole::Learner;
        }
    }
    let voters = roster.machines.iter().filter(|it| it.role.has_vote());
    roster.has_majority = 2 * voters.clone().filter(|it| it.is_answering).count() > voters.count();
    (Resignation::new(roster.machines[0].id), roster)
}

#[test]
fn a_voter_with_records_waits_only_if_most_remaining_machines_answer() {
    let absent = |absent, remaining| Err(Obstacle::MajorityAbsent { absent, remaining });
    for (others, expected) in [
        ("uu", Ok(false)),
        ("u", Ok(false)),
        ("U", Ok(false)),
        ("uud", Ok(false)),
        ("udU", Ok(false)),
        ("uD", Ok(false)),
        ("ul", Ok(false)),
        ("ud", absent(1, 2)),
        ("d", absent(1, 1)),
        ("uudd", absent(2, 4)),
        ("ddUUU", absent(2, 5)),
        ("ll", Err(Obstacle::NoOtherNode { records: 5 })),
        ("", Ok(true)),
    ] {
        let (resignation, roster) = roster(others);
        assert_eq!(resignation.is_done(&roster, 5), expected, "{others}");
        let without_records = expected.or(Ok(true));
        assert_eq!(resignation.is_done(&roster, 0), without_records, "{others}");
    }
}

#[test]
fn a_resignation_ends_when_the_node_is_removed_or_no_change_begins() {
    let (mut resignation, mut roster) = roster("uu");
    let waits = [(); 3].map(|()| resignation.on_waited(&roster, 5));
    let stuck = Err(Obstacle::VotersCannotCopy);
    assert_eq!(waits, [Ok(false), Ok(false), stuck]);

    roster.role = None;
    assert_eq!(resignation.on_waited(&roster, 5), Ok(true));
}

#[test]
fn records_that_are_only_here_need_space_at_other_nodes() {
    assert_eq!(check_space(0, 10, []), Ok(()));
    assert_eq!(check_space(3, 10, [20, 10]), Ok(()));
    assert_eq!(check_space(3, 10, [u64::MAX, 1]), Ok(()));
    let alone = Obstacle::NoOtherNode { records: 3 };
    assert_eq!(check_space(3, 10, []), Err(alone));
    let full = Obstacle::NoSpace {
        records: 3,
        needed: 30,
        free: 29,
    };
    assert_eq!(check_space(3, 10, [20, 9]), Err(full));
}

fn repaired(under_replicated: u64, sent: u64, is_complete: bool) -> Repaired {
    let census = ReplicaCensus {
        under_replicated,
        sent,
        ..ReplicaCensus::default()
    };
    Repaired {
        number: 0,
        is_complete,
        census: Some(census),
    }
}

/// The pauses in milliseconds until the repairs give up, if each has this result.
fn pauses(repairs: &mut Repairs, repaired: Repaired) -> Vec<u128> {
    let pause = || match repairs.on_repaired(repaired) {
        Ok(NextRepair::After(pause)) => Some(pause.as_millis()),
        end => {
            assert_eq!(end, Err(Obstacle::NotTaken(repaired.census)));
            None
        }
    };
    core::iter::from_fn(pause).collect()
}

#[test]
fn repairs_go_on_while_they_send_and_give_up_after_idle_repairs() {
    let mut repairs = Repairs::of_leaving_node();
    for _ in 0..10 {
        let next = repairs.on_repaired(repaired(9, 1, true));
        assert_eq!(next, Ok(NextRepair::After(Duration::ZERO)));
        assert!(repairs.on_repaired(repaired(9, 0, true)).is_ok());
    }

    for stuck in [repaired(9, 0, true), repaired(0, 0, false)] {
        let leaving = pauses(&mut Repairs::of_leaving_node(), stuck);
        assert_eq!(leaving, [100, 400, 900, 1600]);
        let stopping = pauses(&mut Repairs::of_stopping_node(), stuck);
        assert_eq!(stopping, [100, 400, 900]);
    }
}

#[test]
fn only_a_stopping_node_repairs_again_after_it_has_sent_the_last_replica() {
    let is_done = |mut repairs: Repairs, sent| {
        let next = repairs.on_repaired(repaired(0, sent, true));
        matches!(next, Ok(NextRepair::Done(_)))
    };
    assert!(is_done(Repairs::of_leaving_node(), 1));
    assert!(!is_done(Repairs::of_stopping_node(), 1));
    assert!(is_done(Repairs::of_stopping_node(), 0));
}
