//! The roster of a cluster: a versioned list of its machines, on which they agree by consensus.
//!
//! The roster names the *voters*, which hold the records and count for quorums. The other machines are
//! *learners*. Only the roster needs consensus: records keep their quorums, and there is no leader on
//! their path. `cluster.rs` drives this module.
//!
//! # Versions
//!
//! The voters of each version choose the next version by single-decree Paxos (Lamport 2001). The first
//! version needs all its voters. If the majority is lost, an operator starts a new *epoch*, whose
//! versions outrank all earlier versions.
//!
//! # A change of voters
//!
//! ```text
//!   old voters ── Begin ──► old and incoming voters ── Finish ──► incoming voters
//!       ▲                      │ operations need both quorums
//!       └──────── Abort ───────┘
//! ```
//!
//! 1. Each vote names the voters that its machine knows. An operation does not count the vote of a
//!    machine that knows later voters ([`Participant::votes_under`]).
//! 2. Each incoming voter copies its records from old voters that have saved the joint version, until
//!    these are a quorum for every key. That quorum overlaps each write quorum of an earlier version,
//!    so the copy has all earlier writes. It also denies a quorum to all further operations of earlier
//!    versions.
//! 3. The change is finished once the incoming voters that have copied are a quorum for every key. A
//!    quorum of the new holders then has each acknowledged write, as before the change.
//!
//! # Lost and restored stores
//!
//! Paxos and quorums both assume that a voter forgets nothing. So a voter is a [`Machine`]: a node id
//! together with one store. A node with an empty store is another machine, and so is a node that finds
//! its store restored from a backup. The former machine still counts, and never answers again, until a
//! change of voters replaces it.
//!
//! To detect a restore, a machine counts *generations*, and its peers save the highest generation that
//! they have seen. A restore goes unnoticed if no running machine of the backup's roster has seen a
//! later generation than that of the backup. That includes each backup from a cluster of one machine.
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `list.rs` | one version of the roster |
//! | `paxos.rs` | the agreement on the next version |
//! | `message.rs`, `report.rs`, `encoding.rs` | requests and responses, and their bytes |
//! | `participant.rs`, `standing.rs` | the state machine of one machine; whether it may vote after a start |
//! | `plan.rs` | which change is due |
//! | `model.rs` | a model check of these files |

mod encoding;
mod list;
mod message;
#[cfg(test)]
mod model;
mod participant;
mod paxos;
mod plan;
mod report;
mod standing;

pub use self::encoding::Encoded;
pub use self::list::{Change, InvalidChange, Roster};
pub use self::message::{Answer, Question, Request, Response};
pub use self::participant::{Participant, Saved};
pub use self::paxos::{Acceptor, Ballot};
pub(crate) use self::plan::{MIN_VOTERS, SETTLING_TIME};
pub use self::plan::{Observation, Presence, plan};
pub use self::report::{Founding, Report, Role};
pub use crate::protocol::{DeploymentId, MAX_MACHINES, Stamp};
pub use crate::quorum::{Machine, Voter, VoterSet};
