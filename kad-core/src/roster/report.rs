//! What a node says about itself in each message about the roster.

use alloc::collections::BTreeSet;

use crate::record::ReplicaClass;
use crate::{Duration, UnixTime};

/// The state of a node, from which its peers plan the changes of the roster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct Report {
    /// Whether it can be a voter.
    pub role: Role,
    /// Whether its peers have confirmed that its store is current.
    pub is_confirmed: bool,
    /// Whether it cannot copy its records, for lack of space or because its clock is wrong.
    pub cannot_copy: bool,
    /// Whether it knows of no write in its cluster.
    pub is_pristine: bool,
    /// Whether it lacks the current address of a machine.
    pub wants_contacts: bool,
    /// The time until it asks to be promoted.
    pub wait: Duration,
    /// Its wall clock.
    pub clock: UnixTime,
    /// The latest drop of tombstones that it knows of; 0 if there is none.
    pub latest_drop: UnixTime,
    /// The latest drop that its saved store has applied.
    pub applied_drop: UnixTime,
    /// Which first roster it would accept.
    pub founding: Founding,
    /// Its [optional classes](crate::Config::optional_classes) of record.
    pub classes: BTreeSet<ReplicaClass>,
}

/// Whether a node can be a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It is in client mode, stores nothing, or has left.
    Client,
    /// Its store outlasts its process.
    Durable,
    /// Its store ends with its process.
    Volatile,
    /// It votes until the cluster has let it go.
    Leaving,
}

/// Which first roster a node accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founding {
    /// None: the node has a roster, or may yet find one.
    Refused,
    /// A roster of empty machines. All bootstrap nodes of the node have answered, and have no roster.
    Empty,
    /// The machines that hold records from before there were rosters, given by a hash of their ids.
    Listed(u64),
}
