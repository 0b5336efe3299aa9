//! The history of operations and their results, and the checker that finds violations in it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// A version of the one record that a history is about. The order is that of the network: number,
/// deletion, value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    pub(crate) number: u64,
    pub(crate) deleted: bool,
    pub(crate) value: Vec<u8>,
}

impl Version {
    pub(crate) fn new(number: u64, value: impl Into<Vec<u8>>) -> Self {
        Self {
            number,
            deleted: false,
            value: value.into(),
        }
    }

    pub(crate) const fn deletion(number: u64) -> Self {
        Self {
            number,
            deleted: true,
            value: Vec::new(),
        }
    }
}

/// The result that a writer received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteResult {
    /// A quorum acknowledged the version.
    Acknowledged,
    /// A conflict with another writer. The version may still have been stored.
    Conflict,
    /// Anything else, such as too few acknowledgements. The version may still have been stored.
    Unknown,
}

/// What a client did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Write {
        version: Version,
        /// The expected version of a compare-and-swap.
        expected: Option<u64>,
        result: WriteResult,
    },
    /// The version read; `None` for a deletion or no record.
    Read { found: Option<Version> },
    /// A version has expired, which counts as its deletion.
    Expiry { deletion: Version },
}

/// One operation of a client, from before its call until after its result. A client runs one at a
/// time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) began: u64,
    pub(crate) ended: u64,
    pub(crate) action: Action,
}

/// All operations, recorded concurrently by all clients.
#[derive(Debug, Default)]
pub(crate) struct History {
    clock: AtomicU64,
    operations: Mutex<Vec<Operation>>,
}

impl History {
    /// Advances the logical clock, and returns its time.
    pub(crate) fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Records an operation that has just ended.
    pub(crate) fn ended(&self, client: usize, began: u64, action: Action) {
        let ended = self.now();
        let operation = Operation {
            client,
            began,
            ended,
            action,
        };
        self.operations.lock().unwrap().push(operation);
    }

    /// Records that a version expires between now and the end of `period`. The expiry of a version
    /// that has lost against another one of its number deletes nothing.
    #[allow(dead_code, reason = "the target `command` has no expiries")]
    pub(crate) async fn expiring(&self, version: &Version, period: impl Future<Output = ()>) {
        let wins = |other: &Version| other.number == version.number && other > version;
        if self.operations().iter().filter_map(acknowledges).any(wins) {
            return;
        }
        let began = self.now();
        period.await;
        let deletion = Version::deletion(version.number);
        self.ended(usize::MAX, began, Action::Expiry { deletion });
    }

    /// All operations, ordered by their start.
    pub(crate) fn operations(&self) -> Vec<Operation> {
        let mut operations = self.operations.lock().unwrap().clone();
        operations.sort_by_key(|operation| operation.began);
        operations
    }
}

/// The guarantees that a history must satisfy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guarantee {
    /// Those that also hold under churn and partitions.
    Always,
    /// The holders did not change: in addition, a read observes every version that was acknowledged
    /// before it began, and at most one of the writers that expected the same version succeeds.
    Unchanged,
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Violation {
    /// A read returned a version that no client had begun to write.
    NeverWritten(Operation),
    /// A client read an older version than it had observed before.
    NonMonotonic { observed: Version, then: Operation },
    /// A read did not find what was acknowledged before it began.
    Stale {
        acknowledged: Version,
        then: Operation,
    },
    /// A write succeeded with an older version than had been acknowledged before it began.
    StartedAgain(Operation),
    /// Two writers that expected the same version both succeeded.
    TwoWinners(Operation, Operation),
    /// A conflict was reported without a conflicting write.
    FalseConflict(Operation),
    /// In the quiescent network, clients read different versions.
    Diverged(Vec<Option<Version>>),
    /// In the quiescent network, an acknowledged version was neither stored nor overwritten.
    Lost(Version),
}

/// All violations in a history. Reads that began at `quiescent_from` or later must agree.
pub(crate) fn check(
    operations: &[Operation],
    guarantee: Guarantee,
    quiescent_from: u64,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        match &operation.action {
            Action::Expiry { .. } => {}
            Action::Read { found } => {
                violations.extend(check_read(operations, operation, found.as_ref(), guarantee));
            }
            Action::Write {
                version,
                expected,
                result,
            } => {
                let rivals = operations[index + 1..]
                    .iter()
                    .filter(|other| wins_too(other, *expected));
                if guarantee == Guarantee::Unchanged
                    && *result == WriteResult::Acknowledged
                    && expected.is_some()
                {
                    let two =
                        |other: &Operation| Violation::TwoWinners(operation.clone(), other.clone());
                    violations.extend(rivals.map(two));
                }
                let is_newer = |other: &Operation| {
                    other.ended < operation.began
                        && acknowledges(other).is_some_and(|theirs| theirs.number > version.number)
                };
                if guarantee == Guarantee::Unchanged
                    && *result == WriteResult::Acknowledged
                    && operations.iter().any(is_newer)
                {
                    violations.push(Violation::StartedAgain(operation.clone()));
                }
                let is_cause = |other: &Operation| {
                    is_conflicting(other, operation, version, *expected)
                        || expected.is_some() && may_overtake(other, operation)
                };
                if *result == WriteResult::Conflict && !operations.iter().any(is_cause) {
                    violations.push(Violation::FalseConflict(operation.clone()));
                }
            }
        }
    }
    violations.extend(check_convergence(operations, quiescent_from));
    violations
}

fn check_read(
    operations: &[Operation],
    read: &Operation,
    found: Option<&Version>,
    guarantee: Guarantee,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    let begun = |other: &&Operation| other.began < read.ended;
    let written = |wanted: &Version| {
        operations
            .iter()
            .filter(begun)
            .any(|other| writes(other) == Some(wanted))
    };
    if found.is_some_and(|found| !written(found)) {
        violations.push(Violation::NeverWritten(read.clone()));
    }
    // What a read that found nothing has seen: nothing, or the newest deletion that may have been
    // there.
    let gone = operations
        .iter()
        .filter(begun)
        .filter_map(writes)
        .filter(|version| version.deleted)
        .max();
    let seen = found.or(gone);
    let before = |other: &&Operation| other.ended < read.began;
    let observed = operations
        .iter()
        .filter(before)
        .filter(|other| other.client == read.client);
    if let Some(observed) = observed
        .filter_map(observes)
        .max()
        .filter(|observed| seen < Some(observed))
    {
        violations.push(Violation::NonMonotonic {
            observed: observed.clone(),
            then: read.clone(),
        });
    }
    let acknowledged = operations
        .iter()
        .filter(before)
        .filter_map(acknowledges)
        .max();
    if let Some(acknowledged) =
        acknowledged.filter(|version| guarantee == Guarantee::Unchanged && seen < Some(version))
    {
        violations.push(Violation::Stale {
            acknowledged: acknowledged.clone(),
            then: read.clone(),
        });
    }
    violations
}

fn check_convergence(operations: &[Operation], quiescent_from: u64) -> Vec<Violation> {
    let last = operations
        .iter()
        .filter(|operation| operation.began >= quiescent_from);
    let last: Vec<Option<Version>> = last
        .filter_map(|operation| match &operation.action {
            Action::Read { found } => Some(found.clone()),
            Action::Write { .. } | Action::Expiry { .. } => None,
        })
        .collect();
    let Some(one) = last.first() else {
        return Vec::new();
    };
    if last.iter().any(|other| other != one) {
        return vec![Violation::Diverged(last)];
    }
    let gone = operations
        .iter()
        .filter_map(writes)
        .filter(|version| version.deleted)
        .max();
    let there = one.as_ref().or(gone);
    let newest = operations.iter().filter_map(acknowledges).max();
    newest
        .filter(|newest| there < Some(newest))
        .cloned()
        .map(Violation::Lost)
        .into_iter()
        .collect()
}

fn writes(operation: &Operation) -> Option<&Version> {
    match &operation.action {
        Action::Write { version, .. } | Action::Expiry { deletion: version } => Some(version),
        Action::Read { .. } => None,
    }
}

fn acknowledges(operation: &Operation) -> Option<&Version> {
    match &operation.action {
        Action::Write {
            version, result, ..
        } if *result == WriteResult::Acknowledged => Some(version),
        Action::Expiry { deletion } => Some(deletion),
        _ => None,
    }
}

/// The version that a client has observed in an operation.
fn observes(operation: &Operation) -> Option<&Version> {
    match &operation.action {
        Action::Read { found } => found.as_ref(),
        Action::Write { .. } => acknowledges(operation),
        Action::Expiry { .. } => None,
    }
}

fn wins_too(other: &Operation, wanted: Option<u64>) -> bool {
    matches!(&other.action, Action::Write { expected, result: WriteResult::Acknowledged, .. } if *expected == wanted)
}

/// Whether `other` explains a conflict of `version`: another version of its number or a later one,
/// or one that is not the expected one, and begun before the conflict was reported.
fn is_conflicting(
    other: &Operation,
    operation: &Operation,
    version: &Version,
    expected: Option<u64>,
) -> bool {
    let unexpected = |theirs: &Version| expected.is_some_and(|expected| theirs.number > expected);
    other != operation
        && other.began < operation.ended
        && writes(other).is_some_and(|theirs| theirs.number >= version.number || unexpected(theirs))
}

/// Whether `other` may have read the version of `write` from one holder, and repaired others before
/// the write reached them. All operations read. Holders cannot tell that from a second writer of
/// the same bytes.
fn may_overtake(other: &Operation, write: &Operation) -> bool {
    other.client != write.client && other.began < write.ended && write.began < other.ended
}

/// How often writers received each result, for the message of a test.
pub(crate) fn tally(operations: &[Operation]) -> BTreeMap<&'static str, usize> {
    let mut tally = BTreeMap::new();
    for operation in operations {
        let what = match &operation.action {
            Action::Read { .. } => "read",
            Action::Expiry { .. } => "expiry",
            Action::Write {
                result: WriteResult::Acknowledged,
                ..
            } => "acknowledged",
            Action::Write {
                result: WriteResult::Conflict,
                ..
            } => "conflict",
            Action::Write {
                result: WriteResult::Unknown,
                ..
            } => "unknown",
        };
        *tally.entry(what).or_default() += 1;
    }
    tally
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Operations that follow each other: client, what was done.
    fn one_after_another(done: Vec<(usize, Action)>) -> Vec<Operation> {
        let history = History::default();
        for (client, action) in done {
            let began = history.now();
            history.ended(client, began, action);
        }
        history.operations()
    }

    fn wrote(number: u64, value: &str, result: WriteResult) -> Action {
        Action::Write {
            version: Version::new(number, value),
            expected: None,
            result,
        }
    }

    fn deleted(number: u64, result: WriteResult) -> Action {
        Action::Write {
            version: Version::deletion(number),
            expected: None,
            result,
        }
    }

    fn swapped(number: u64, value: &str, result: WriteResult) -> Action {
        Action::Write {
            version: Version::new(number, value),
            expected: Some(number - 1),
            result,
        }
    }

    fn read(number: u64, value: &str) -> Action {
        Action::Read {
            found: (number > 0).then(|| Version::new(number, value)),
        }
    }

    #[test]
    fn a_correct_history_has_no_violations() {
        let history = one_after_another(vec![
            (1, read(0, "")),
            (0, wrote(1, "a", WriteResult::Acknowledged)),
            (1, read(1, "a")),
            (0, swapped(2, "b", WriteResult::Acknowledged)),
            (2, swapped(2, "c", WriteResult::Conflict)),
            (1, read(2, "c")),
            (0, deleted(3, WriteResult::Acknowledged)),
            (1, read(0, "")),
            (0, wrote(4, "d", WriteResult::Acknowledged)),
            (1, read(4, "d")),
            (2, read(4, "d")),
        ]);
        assert_eq!(check(&history, Guarantee::Unchanged, 18), []);
    }

    #[test]
    fn each_violation_is_detected_and_named() {
        type Done = Vec<(usize, Action)>;
        let faults: [(&str, Done, u64); 12] = [
            (
                "StartedAgain",
                vec![
                    (0, wrote(2, "a", WriteResult::Acknowledged)),
                    (
                        0,
                        Action::Expiry {
                            deletion: Version::deletion(2),
                        },
                    ),
                    (0, wrote(1, "b", WriteResult::Acknowledged)),
                ],
                u64::MAX,
            ),
            (
                "Stale",
                vec![
                    (0, wrote(1, "a", WriteResult::Acknowledged)),
                    (
                        0,
                        Action::Expiry {
                            deletion: Version::deletion(1),
                        },
                    ),
                    (1, read(1, "a")),
                ],
                u64::MAX,
            ),
            (
                "NeverWritten",
                vec![
                    (0, read(1, "a")),
                    (1, wrote(1, "a", WriteResult::Acknowledged)),
                ],
                u64::MAX,
            ),
            (
                "NonMonotonic",
                vec![
                    (0, wrote(1, "a", WriteResult::Acknowledged)),
                    (0, wrote(2, "b", WriteResult::Unknown)),
                    (1, read(2, "b")),
                    (1, read(1, "a")),
                ],
                u64::MAX,
            ),
            (
                "NonMonotonic",
                vec![
                    (0, wrote(1, "a", WriteResult::Acknowledged)),
                    (0, read(0, "")),
                ],
                u64::MAX,
            ),
            (
                "Stale",
                vec![
                    (0, wrote(1, "a", WriteResult::Acknowledged)),
                    (1, read(0, "")),
                ],
                u64::MAX,
            ),
            (
                "Stale",
                vec![
                    (0, wrote(1, "a", WriteResult::Acknowledged)),
                    (0, deleted(2, WriteResult::Acknowledged)),
                    (1, read(1, "a")),
                ],
                u64::MAX,
            ),
            (
                "NonMonotonic",
                vec![
                    (0, deleted(1, WriteResult::Acknowledged)),
                    (0, wrote(2, "a", WriteResult::Unknown)),
                    (1, read(2, "a")),
                    (1, read(0, "")),
                ],
                u64::MAX,
            ),
            (
                "TwoWinners",
                vec![
                    (0, swapped(1, "a", WriteResult::Acknowledged)),
                    (1, swapped(1, "b", WriteResult::Acknowledged)),
                ],
                u64::MAX,
            ),
            (
                "FalseConflict",
                vec![(0, swapped(1, "a", WriteResult::Conflict))],
                u64::MAX,
            ),
            (
                "Diverged",
                vec![
                    (0, wrote(1, "a", WriteResult::Unknown)),
                    (1, wrote(1, "b", WriteResult::Unknown)),
                    (2, read(1, "a")),
                    (3, read(1, "b")),
                ],
                4,
            ),
            (
                "Lost",
                vec![
                    (0, wrote(1, "a", WriteResult::Acknowledged)),
                    (1, read(0, "")),
                ],
                2,
            ),
        ];
        for (name, done, quiescent_from) in faults {
            let found = check(
                &one_after_another(done),
                Guarantee::Unchanged,
                quiescent_from,
            );
            assert!(
                found
                    .iter()
                    .any(|violation| format!("{violation:?}").starts_with(name)),
                "{name}: {found:?}"
            );
        }
    }

    #[test]
    fn only_a_concurrent_read_explains_a_conflict_of_a_sole_writer() {
        let mut history = one_after_another(vec![
            (1, read(0, "")),
            (0, swapped(1, "a", WriteResult::Conflict)),
        ]);
        assert_eq!(check(&history, Guarantee::Unchanged, u64::MAX).len(), 1);
        history[0].ended = history[1].ended;
        assert_eq!(check(&history, Guarantee::Unchanged, u64::MAX), []);
    }

    #[test]
    fn the_guarantee_under_churn_is_weaker_than_in_a_stable_network() {
        let history = one_after_another(vec![
            (0, swapped(1, "a", WriteResult::Acknowledged)),
            (1, swapped(1, "b", WriteResult::Acknowledged)),
            (2, read(0, "")),
        ]);
        assert_eq!(check(&history, Guarantee::Always, u64::MAX), []);
        assert_eq!(check(&history, Guarantee::Unchanged, u64::MAX).len(), 2);
    }
}
