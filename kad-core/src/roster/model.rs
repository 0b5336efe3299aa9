//! A model check of [`Participant`], [`Roster`] and `decide`, for one key with three holders.
//!
//! The model is only their driver: it carries the messages, and has the disks and the record. It checks
//! that each version has one roster, and that no read quorum misses an acknowledged write. Small
//! scenarios are explored completely, and five machines with all faults by random walks.
//!
//! The model has no recovery, planner or optional class, and no restore together with a wipe. Each peer
//! can detect its restores. The tests of `participant.rs` and `plan.rs` have the other cases.

mod world;

use alloc::vec::Vec;

use stateright::{Checker, HasDiscoveries, Model, Path, Property};

use self::world::{Action, Budget, World};
use crate::rng::Rng;

const AGREEMENT: &str = "each version has one roster";
const OVERLAP: &str = "no read quorum misses the acknowledged write";
const PROGRESS: &str = "the scenario reaches its goal";

const STEPS_PER_WALK: usize = 400;

/// The machines of a check, and what may happen to them.
#[derive(Debug, Clone)]
struct Scenario {
    /// The voters at the start, which are the first machines. Without voters, all machines are empty.
    voters: usize,
    machines: usize,
    /// Each proposer, with the voters that it wants.
    proposers: &'static [(usize, &'static [usize])],
    budget: Budget,
    /// Whether changes are finished and aborted, and a record is written.
    has_record: bool,
    /// Whether states are merged that differ only in redundant messages, or in the check for a restore
    /// that cannot happen.
    is_reduced: bool,
    flaw: Option<Flaw>,
}

/// A rule that the driver breaks on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    /// A crash loses the state of the acceptor.
    UnsavedVotes,
    /// A wiped machine keeps its incarnation.
    SameIncarnation,
    /// No peer objects to an old generation.
    UnnoticedRestore,
    /// Holders vote on operations of an earlier roster.
    OutdatedVotes,
    /// A write during a change needs only the old quorum.
    OneQuorum,
    /// Machines copy from sources that have not saved the joint roster.
    EarlyCopy,
}

impl Model for Scenario {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        alloc::vec![World::new(self)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        world.actions(self, actions);
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.apply(self, action)?;
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        alloc::vec![
            Property::always(AGREEMENT, |_, world: &World| world.has_agreement()),
            Property::always(OVERLAP, |scenario, world: &World| world
                .has_overlap(scenario)),
            Property::sometimes(PROGRESS, |scenario, world: &World| world
                .has_progressed(scenario)),
        ]
    }
}

impl Scenario {
    /// Two machines found a cluster of three.
    const FOUNDING: Self = Self {
        voters: 0,
        machines: 3,
        proposers: &[(0, &[0, 1, 2]), (1, &[0, 1, 2])],
        budget: Budget {
            proposals: 2,
            ..Budget::NONE
        },
        has_record: false,
        is_reduced: true,
        flaw: None,
    };

    /// Two of three voters propose different changes.
    const RIVALS: Self = Self {
        voters: 3,
        proposers: &[(0, &[0, 1]), (1, &[1, 2])],
        ..Self::FOUNDING
    };

    /// A fourth machine replaces all three voters while a record is written.
    const REPLACEMENT: Self = Self {
        voters: 3,
        machines: 4,
        proposers: &[(0, &[3])],
        has_record: true,
        ..Self::FOUNDING
    };

    /// One voter becomes three while a record is written.
    const GROWTH: Self = Self {
        voters: 1,
        machines: 3,
        proposers: &[(0, &[0, 1, 2])],
        ..Self::REPLACEMENT
    };

    /// Three voters with a record, and no change.
    const STABLE: Self = Self {
        proposers: &[],
        has_record: true,
        ..Self::RIVALS
    };

    /// Five machines, rival changes and all faults.
    const EVERYTHING: Self = Self {
        machines: 5,
        proposers: &[(0, &[0, 3, 4]), (1, &[1, 2, 3, 4]), (3, &[0, 1, 2, 3, 4])],
        budget: Budget {
            proposals: 12,
            crashes: 2,
            wipes: 1,
            restores: 1,
            delays: 4,
        },
        is_reduced: false,
        ..Self::REPLACEMENT
    };

    fn is_proposer(&self, host: usize) -> bool {
        self.proposers.iter().any(|&(proposer, _)| proposer == host)
    }

    fn with(mut self, change: impl FnOnce(&mut Budget)) -> Self {
        change(&mut self.budget);
        self
    }

    fn explore(self) -> impl Checker<Self> {
        let checker = self.checker().finish_when(HasDiscoveries::AnyFailures);
        checker.spawn_dfs().join()
    }

    /// Takes up to `count` random walks. Returns the first property that is violated, with the steps of
    /// its walk.
    ///
    /// The walks of stateright choose all steps equally often, and so use up the faults at the start.
    fn walk(&self, count: u64) -> Option<(&'static str, Vec<Action>)> {
        let start = World::new(self);
        let mut has_progressed = false;
        for seed in 0..count {
            let mut rng = Rng::new(seed);
            let mut world = start.clone();
            let mut path = Vec::new();
            for _ in 0..STEPS_PER_WALK {
                let mut actions = Vec::new();
                world.actions(self, &mut actions);
                let allows_rare = rng.next_u64().is_multiple_of(8);
                actions.retain(|action| allows_rare || !action.is_rare());
                rng.shuffle(&mut actions);

                let step = |action| Some((action, self.next_state(&world, action)?));
                let Some((action, next)) = actions.into_iter().find_map(step) else {
                    continue;
                };
                path.push(action);
                world = next;

                has_progressed |= world.has_progressed(self);
                if !world.has_agreement() {
                    return Some((AGREEMENT, path));
                } else if !world.has_overlap(self) {
                    return Some((OVERLAP, path));
                }
            }
        }
        assert!(has_progressed, "no walk has reached the goal");
        None
    }

    fn assert_safe(self) {
        let checker = self.explore();
        for property in [AGREEMENT, OVERLAP] {
            let steps = checker.discovery(property).map(Path::into_actions);
            assert_eq!(steps, None, "violated: {property}");
        }
        checker.assert_any_discovery(PROGRESS);
    }

    fn assert_finds(self, flaw: Flaw, property: &'static str) {
        let flaw = Some(flaw);
        Self { flaw, ..self }
            .explore()
            .assert_any_discovery(property);
    }
}

#[test]
fn rival_founders_agree_although_a_disk_is_wiped() {
    Scenario::FOUNDING
        .with(|budget| budget.wipes = 1)
        .assert_safe();
}

#[test]
fn rival_proposers_agree_although_a_message_is_delayed_and_repeated() {
    Scenario::RIVALS
        .with(|budget| budget.delays = 1)
        .assert_safe();
}

#[test]
fn a_write_survives_the_growth_of_a_cluster() {
    Scenario::GROWTH.assert_safe();
}

#[test]
fn a_write_survives_a_wiped_or_restored_disk() {
    Scenario::STABLE
        .with(|budget| budget.wipes = 1)
        .assert_safe();
    Scenario::STABLE
        .with(|budget| budget.restores = 1)
        .assert_safe();
}

#[test]
fn fifty_walks_of_five_machines_violate_nothing() {
    assert_eq!(Scenario::EVERYTHING.walk(50), None);
}

#[test]
fn the_check_finds_a_store_that_forgets_unnoticed() {
    let wipe = Scenario::STABLE.with(|budget| budget.wipes = 1);
    wipe.assert_finds(Flaw::SameIncarnation, OVERLAP);
    let restore = Scenario::STABLE.with(|budget| budget.restores = 1);
    restore.assert_finds(Flaw::UnnoticedRestore, OVERLAP);
    let crash = Scenario::RIVALS.with(|budget| budget.crashes = 1);
    crash.assert_finds(Flaw::UnsavedVotes, AGREEMENT);
}

#[test]
fn the_check_finds_each_broken_rule_of_a_change() {
    for flaw in [Flaw::OutdatedVotes, Flaw::OneQuorum, Flaw::EarlyCopy] {
        Scenario::REPLACEMENT.assert_finds(flaw, OVERLAP);
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn rivals_agree_despite_crashes_and_restores_and_among_five_voters() {
    Scenario::FOUNDING
        .with(|budget| budget.crashes = 1)
        .assert_safe();
    Scenario::FOUNDING
        .with(|budget| budget.delays = 1)
        .assert_safe();
    Scenario::RIVALS
        .with(|budget| budget.crashes = 1)
        .assert_safe();
    Scenario::RIVALS
        .with(|budget| budget.wipes = 1)
        .assert_safe();
    Scenario::RIVALS
        .with(|budget| budget.restores = 1)
        .assert_safe();
    let five = Scenario {
        voters: 5,
        machines: 5,
        ..Scenario::RIVALS
    };
    five.assert_safe();
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_write_survives_the_replacement_of_all_holders_and_further_faults() {
    Scenario::REPLACEMENT.assert_safe();
    Scenario::GROWTH
        .with(|budget| budget.delays = 1)
        .assert_safe();
    let faults = |budget: &mut Budget| {
        budget.crashes = 1;
        budget.wipes = 1;
        budget.restores = 1;
    };
    Scenario::STABLE.with(faults).assert_safe();
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn many_walks_of_five_machines_violate_nothing_unless_a_rule_is_broken() {
    assert_eq!(Scenario::EVERYTHING.walk(2000), None);
    for flaw in [Flaw::UnnoticedRestore, Flaw::OutdatedVotes, Flaw::OneQuorum] {
        let flaw = Some(flaw);
        let broken = Scenario {
            flaw,
            ..Scenario::EVERYTHING
        };
        assert!(broken.walk(2000).is_some(), "{flaw:?}");
    }
}
