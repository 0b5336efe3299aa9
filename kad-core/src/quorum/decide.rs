//! Decides whether the votes on a read or a write are enough. Queries only collect the votes.
//!
//! `decide/cases.txt` lists the decisions for typical networks.

use super::{Reason, Shortfall, Tally, Vote, Wait, majority};

/// What a read or a write needs the votes for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Goal {
    /// A write returns to the application, while it still waits for other holders.
    Return(WriteGoal),
    /// A write stops waiting for slow holders. It needs a majority of N, and `replicas` nodes if the
    /// caller has set a quorum.
    Majority { replicas: Option<usize> },
    /// A read is confirmed, by `answers` nodes or by default by R votes.
    Confirm { answers: Option<usize> },
    /// A read is confirmed, and ends before its lookup has found all holders.
    ConfirmEarly { answers: Option<usize> },
    /// A read is confirmed, and ends without this number of `silent` voters.
    ConfirmWithout {
        answers: Option<usize>,
        silent: usize,
    },
    /// A read counts the empty answers of newcomers, which the tally leaves out. This number of `late`
    /// peers has neither answered nor failed.
    CountNewcomers { late: usize },
    /// A confirmed read of a cluster has found no immutable value, and says that there is none. Of the
    /// `closest` voters, this number has `answered`. A value may have as few as `replicas` holders.
    ConfirmAbsence {
        closest: usize,
        answered: usize,
        replicas: usize,
    },
}

/// When a write returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriteGoal {
    pub(crate) wait: Wait,
    /// Whether the record is a key-value pair whose predecessor was not read. The acknowledgements
    /// then stand in for that read.
    pub(crate) is_blind: bool,
    pub(crate) objections: Objections,
}

impl WriteGoal {
    /// The goal of a write that has read its predecessor or needs none, and verifies no report.
    pub(crate) const fn new(wait: Wait) -> Self {
        Self {
            wait,
            is_blind: false,
            objections: Objections::Majority,
        }
    }
}

/// How many reports of a newer version end a write before it has its quorum. A report is not signed,
/// so it can be false.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Objections {
    /// One report, because the writer verifies it by reading the newer version.
    One,
    /// The reports of a majority of N.
    Majority,
}

/// Whether a [`Goal`] is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Met,
    /// W voters have the version of a write or report a newer version, so the write is over although
    /// it lacks its quorum.
    Contested,
    /// Further votes are needed.
    Wait,
    /// The read is not confirmed if it ends now.
    Failed(Shortfall),
}

impl Decision {
    pub(crate) const fn is_met(self) -> bool {
        matches!(self, Self::Met)
    }

    pub(crate) const fn shortfall(self) -> Option<Shortfall> {
        match self {
            Self::Failed(shortfall) => Some(shortfall),
            Self::Met | Self::Contested | Self::Wait => None,
        }
    }

    const fn met_if(is_met: bool) -> Self {
        if is_met { Self::Met } else { Self::Wait }
    }
}

/// Decides a goal from the votes so far.
pub(crate) fn decide(tally: &Tally, goal: Goal) -> Decision {
    let half = majority(tally.quorums().holders);
    match goal {
        Goal::Return(write) => decide_write(tally, write),
        Goal::Majority { replicas } => Decision::met_if(
            tally.votes(Vote::Yes) >= half && tally.acknowledgements() >= replicas.unwrap_or(0),
        ),
        Goal::Confirm { answers } => confirm(tally, answers),
        // A caller that is content with one answer expects no protection from a hostile subnet.
        Goal::ConfirmEarly { answers: Some(1) } => {
            Decision::met_if(confirm(tally, Some(1)).is_met())
        }
        Goal::ConfirmEarly { answers } => Decision::met_if(is_confirmed_safely(tally, answers)),
        // A successful write has reached a majority, so fewer silent voters cannot hide it.
        Goal::ConfirmWithout { answers, silent } => {
            Decision::met_if(silent < half && is_confirmed_safely(tally, answers))
        }
        // Each silent node may be an earlier holder, and a majority of those has the earlier writes.
        Goal::CountNewcomers { late } => {
            let silent = tally.silent_votes() + late;
            Decision::met_if(silent == 0 || tally.votes(Vote::Yes) > silent)
        }
        // A successful write has reached a majority of its holders, which may be any of these voters.
        Goal::ConfirmAbsence {
            closest,
            answered,
            replicas,
        } => match (closest + 1).saturating_sub(majority(replicas.min(closest))) {
            needed if answered >= needed => Decision::Met,
            needed => Decision::Failed(Shortfall {
                received: answered,
                needed,
                counts_subnets: false,
                is_read: true,
                cause: tally.replica_count().cause,
            }),
        },
    }
}

fn decide_write(tally: &Tally, goal: WriteGoal) -> Decision {
    match goal.wait {
        Wait::All => Decision::Wait,
        Wait::Quorum if has_write_quorum(tally, None) => Decision::Met,
        Wait::Quorum if is_contested(tally, goal.objections) => Decision::Contested,
        Wait::Quorum => Decision::Wait,
        Wait::Replicas(replicas) => {
            let is_newest = !goal.is_blind || is_confirmed_safely(tally, None);
            Decision::met_if(is_newest && has_write_quorum(tally, Some(replicas)))
        }
    }
}

/// Whether a write has `replicas` acknowledgements, or by default W votes.
fn has_write_quorum(tally: &Tally, replicas: Option<usize>) -> bool {
    let count = tally.replica_count();
    // Routing tables admit few contacts per subnet, so a shared subnet may have more nodes than this
    // node knows. Use the write quorum of a large network, capped at N.
    let default = if tally.may_be_dominated() {
        majority(count.configured).min(count.replication_factor)
    } else {
        tally.quorums().write
    };
    count.check_against(replicas, default).is_ok()
}

fn is_contested(tally: &Tally, objections: Objections) -> bool {
    let quorums = tally.quorums();
    let needed = match objections {
        Objections::One => 1,
        Objections::Majority => majority(quorums.holders),
    };
    let newer = tally.votes(Vote::No(Reason::NewerVersion));
    newer >= needed && !tally.may_be_dominated() && tally.votes(Vote::Yes) + newer >= quorums.write
}

fn confirm(tally: &Tally, answers: Option<usize>) -> Decision {
    let count = tally.replica_count();
    match count.check_against(answers, tally.quorums().read) {
        Ok(()) => Decision::Met,
        Err(shortfall) => Decision::Failed(Shortfall {
            is_read: true,
            ..shortfall
        }),
    }
}

/// Whether a read is confirmed, by a quorum that is not a single subnet.
fn is_confirmed_safely(tally: &Tally, answers: Option<usize>) -> bool {
    !tally.may_be_dominated() && confirm(tally, answers).is_met()
}

#[cfg(test)]
mod tests;
