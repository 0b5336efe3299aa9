//! Checks the rows of `cases.txt`, whose comments explain the columns.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use core::net::SocketAddr;

use super::*;
use crate::protocol::{DeploymentId, Responder, Stamp};
use crate::quorum::{Electorate, Machine, NamedVoters, Voter, VoterSet, Voters};
use crate::{Contact, Key, Kind, NetworkKind, NodeId};

const K: usize = 20;

#[test]
fn the_decisions_are_those_of_the_table() {
    let rows = include_str!("cases.txt").lines();
    let rows = Vec::from_iter(rows.filter(|row| !row.is_empty() && !row.starts_with('#')));
    assert!(rows.len() > 50);

    let mut wrong = Vec::new();
    for row in rows {
        let (case, expected) = row.split_once('|').unwrap();
        let found = decisions(&tally(case));
        if !expected.split_whitespace().eq(found.split_whitespace()) {
            wrong.push(format!("{case}| {found}"));
        }
    }
    assert!(wrong.is_empty(), "other decisions:\n{}", wrong.join("\n"));
}

fn decisions(tally: &Tally) -> String {
    let write = |wait, is_blind, objections| {
        Goal::Return(WriteGoal {
            wait,
            is_blind,
            objections,
        })
    };
    let answers = None;
    let goals = [
        write(Wait::Quorum, false, Objections::One),
        write(Wait::Quorum, false, Objections::Majority),
        write(Wait::Replicas(2), false, Objections::One),
        write(Wait::Replicas(2), true, Objections::One),
        Goal::Majority { replicas: None },
        Goal::Confirm { answers },
        Goal::ConfirmEarly { answers },
        Goal::ConfirmWithout { answers, silent: 2 },
    ];
    let decisions = goals.map(|goal| match decide(tally, goal) {
        Decision::Met => "met".to_string(),
        Decision::Contested => "newer".to_string(),
        Decision::Wait => "-".to_string(),
        Decision::Failed(shortfall) => format!("{}/{}", shortfall.received, shortfall.needed),
    });

    let quorums = tally.quorums();
    let sizes = format!("{} {} {}", quorums.holders, quorums.write, quorums.read);
    format!("{sizes} | {}", decisions.join(" "))
}

fn tally(case: &str) -> Tally {
    let words = Vec::from_iter(case.split_whitespace());
    let [network, local, peers @ ..] = &words[..] else {
        panic!("too few columns: {case}");
    };

    let (network, size) = network.split_once(':').unwrap_or((network, "0"));
    let kinds = [
        NetworkKind::Cluster,
        NetworkKind::Private,
        NetworkKind::Open,
    ];
    let kind = kinds
        .iter()
        .find(|kind| kind.to_string() == network)
        .unwrap();
    let mut voters = Voters::new(kind.policy(), K);
    if *kind == NetworkKind::Cluster {
        voters.named = Some(roster_of(size.parse().unwrap(), *local != "client"));
    }

    let mut poll = voters.poll::<SocketAddr>(Key::default(), None);
    poll.local = (*local != "client").then(|| vote(local));
    for (index, (vote, is_shared)) in (1..).zip(peers.iter().flat_map(|group| votes(group))) {
        let subnet = if is_shared { 0 } else { index };
        let id = NodeId::from_limbs([index.into(), 0, 0, 0]);
        let address = SocketAddr::from(([11, 0, subnet, 1], 4000));
        poll.cast(&Contact::new(id, address), vote);
    }
    poll.tally(Kind::Signed, K, false)
}

/// The voters are this node, whose id is 0, and the closest peers. All of them may vote.
fn roster_of(size: u64, has_local_vote: bool) -> NamedVoters {
    let id = |index| NodeId::from_limbs([index, 0, 0, 0]);
    let first = u64::from(!has_local_vote);
    let voter = |index| Voter {
        machine: Machine {
            id: id(index),
            incarnation: 1,
        },
        classes: Default::default(),
    };
    let electorate = Electorate {
        sets: vec![VoterSet::new((first..first + size).map(voter).collect()).unwrap()],
        k: K,
        needs_all: false,
    };

    let stamp = Stamp {
        deployment: DeploymentId(1),
        version: Default::default(),
    };
    let responder = Some(Responder {
        stamp,
        incarnation: 1,
        is_confirmed: true,
        applied_drop: Default::default(),
    });
    let mut voters = NamedVoters::new(electorate, Some(stamp), id(0), responder);
    (1..=size).for_each(|index| voters.on_response(id(index), responder));
    voters
}

/// The vote of each peer of a group, and whether the peer is in the shared subnet.
fn votes(group: &str) -> Vec<(Vote, bool)> {
    let (count, name) = group.split_once(['*', '@']).unwrap();
    vec![(vote(name), group.contains('@')); count.parse().unwrap()]
}

fn vote(name: &str) -> Vote {
    match name {
        "yes" => Vote::Yes,
        "pending" => Vote::Pending,
        "down" => Vote::No(Reason::Unreachable),
        "full" => Vote::No(Reason::Full),
        "newer" => Vote::No(Reason::NewerVersion),
        "empty" => Vote::No(Reason::StoresNothing),
        "unknown" => Vote::No(Reason::UnknownKind),
        _ => panic!("unknown vote: {name}"),
    }
}
