use alloc::string::ToString;
use core::net::SocketAddr;

use proptest::prelude::*;

use super::*;
use crate::quorum::{Goal, Objections, Shortfall, Wait, WriteGoal, decide};
use crate::{NetworkKind, RecordTypeId};

const K: usize = 20;
const SILENT: Vote = Vote::No(Reason::Unreachable);

/// Counts groups of peers, each with its subnet, size and vote. Earlier groups are closer.
fn tally_of(voters: &Voters, local: Option<Vote>, groups: &[(u8, usize, Vote)]) -> Tally {
    let mut poll = voters.poll::<SocketAddr>(Key::default(), None);
    poll.local = local;
    for (group, &(subnet, size, vote)) in (0..).zip(groups) {
        for index in 0..size {
            let id = NodeId::from_limbs([group, index as u64, 0, 0]);
            let address = SocketAddr::from(([11, 0, subnet, 1], 4000));
            poll.cast(&Contact::new(id, address), vote);
        }
    }
    poll.tally(Kind::Application(RecordTypeId::MIN), K, true)
}

fn tally(network: NetworkKind, groups: &[(u8, usize, Vote)]) -> Tally {
    tally_of(&Voters::new(network.policy(), K), Some(Vote::Yes), groups)
}

impl Tally {
    fn has_write_quorum(&self, quorum: Option<usize>) -> bool {
        let goal = WriteGoal {
            wait: quorum.map_or(Wait::Quorum, Wait::Replicas),
            is_blind: false,
            objections: Objections::One,
        };
        decide(self, Goal::Return(goal)).is_met()
    }

    fn check_read(&self, answers: Option<usize>) -> Result<(), Shortfall> {
        let shortfall = decide(self, Goal::Confirm { answers }).shortfall();
        shortfall.map_or(Ok(()), Err)
    }
}

fn error(tally: &Tally) -> alloc::string::String {
    tally.replica_count().check(None).unwrap_err().to_string()
}

#[test]
fn read_and_write_quorums_overlap_in_a_network_of_any_size() {
    for peers in 0..100 {
        let trusted = tally(NetworkKind::Private, &[(0, peers, SILENT)]);
        let holders = K.min(peers + 1);
        assert_eq!(trusted.quorums().holders, holders);
        assert!(trusted.quorums().read + trusted.quorums().write > holders);
        assert!(2 * trusted.quorums().write > holders);
    }
}

#[test]
fn quorums_of_subnets_overlap_in_two_subnets_and_need_no_particular_subnet() {
    for peers in 3..100 {
        let subnets = Vec::from_iter((0..peers).map(|subnet| (subnet, 3, SILENT)));
        let open = tally(NetworkKind::Open, &subnets);
        let holders = open.quorums().holders;
        assert!(open.quorums().read + open.quorums().write > holders + 1);
        assert!(open.quorums().read.max(open.quorums().write) < holders);
    }
}

#[test]
fn the_local_store_is_a_quorum_only_on_a_node_that_is_alone() {
    let no_store = [(0, 3, Vote::No(Reason::StoresNothing))];
    let mut voters = Voters::new(NetworkKind::Private.policy(), K);
    assert!(tally_of(&voters, Some(Vote::Yes), &no_store).has_write_quorum(None));

    voters.absence = Some(Reason::PeersLost);
    let cut_off = tally_of(&voters, Some(Vote::Yes), &no_store);
    assert_eq!(
        error(&cut_off),
        "quorum not met: 1 of 2 acknowledgements (this node has lost all its storing peers)"
    );
    assert!(cut_off.check_read(None).is_err());
    assert!(cut_off.has_write_quorum(Some(1)));
}

#[test]
fn peers_without_a_type_lower_the_quorum_only_if_the_lookup_reaches_all_peers() {
    let unknown = Vote::No(Reason::UnknownKind);
    let among = |peers| {
        tally(
            NetworkKind::Private,
            &[(0, 2, Vote::Yes), (0, peers, unknown)],
        )
    };
    assert!(among(30).replica_count().is_complete());
    assert_eq!(
        error(&among(38)),
        "quorum not met: 3 of 11 acknowledgements (38 peers do not store records of type 16)"
    );
    assert_eq!(
        error(&tally(NetworkKind::Private, &[(0, 5, unknown)])),
        "quorum not met: 1 of 2 acknowledgements (no peer stores records of type 16)"
    );
}

#[test]
fn a_write_with_only_a_majority_succeeds_and_names_the_full_nodes() {
    let groups = [(0, 11, Vote::Yes), (0, 29, Vote::No(Reason::Full))];
    let count = tally(NetworkKind::Private, &groups).replica_count();
    assert!(count.check(None).is_ok() && count.is_degraded());
    assert_eq!(count.to_string(), "12 of 20 replicas (29 nodes are full)");
}

#[test]
fn servers_in_one_subnet_vote_as_nodes_beside_a_stranger() {
    let denied = Vote::No(Reason::Denied);
    let accepted = tally(NetworkKind::Open, &[(66, 1, denied), (1, 20, Vote::Yes)]);
    assert!(accepted.has_write_quorum(None));

    let groups = [(66, 1, Vote::Yes), (1, 5, Vote::Yes), (1, 15, denied)];
    assert!(
        tally(NetworkKind::Open, &groups)
            .replica_count()
            .check(None)
            .is_err()
    );
}

proptest! {
    #[test]
    fn one_subnet_decides_nothing_beside_three_honest_subnets(
        honest_peers in 2_u8..30,
        hostile in prop::collection::vec((1_usize..100, prop::sample::select(&[
            Vote::Yes,
            Vote::Pending,
            SILENT,
            Vote::No(Reason::NewerVersion),
            Vote::No(Reason::RateLimited),
            Vote::No(Reason::StoresNothing),
            Vote::No(Reason::UnknownKind),
        ][..])), 1..4),
    ) {
        let with_honest = |vote| {
            let hostile = hostile.iter().map(|&(ids, vote)| (66, ids, vote));
            let honest = (0..honest_peers).map(|subnet| (subnet, 1, vote));
            tally(NetworkKind::Open, &Vec::from_iter(hostile.chain(honest)))
        };
        prop_assert!(with_honest(Vote::Yes).has_write_quorum(None));
        prop_assert!(with_honest(Vote::Yes).check_read(None).is_ok());
        prop_assert!(with_honest(SILENT).check_read(None).is_err());
        prop_assert!(with_honest(SILENT).check_read(Some(3)).is_err());

        let cause = with_honest(Vote::No(Reason::Full)).cause();
        prop_assert_eq!(cause.map(|cause| cause.reason), Some(Reason::Full));
    }
}
