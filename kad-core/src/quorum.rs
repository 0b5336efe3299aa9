//! The quorum rule for reads and writes of all kinds of record.
//!
//! A record is stored on N nodes, its *holders*; N is the replication factor. A write returns after
//! W acknowledgements, and a read is *confirmed* by R answers. N is the number of storing nodes, at most
//! k (by default 20), and W and R are majorities of N. So a confirmed read reaches at least one of the
//! holders that have acknowledged a successful write.
//!
//! # Which nodes count
//!
//! A node that fails or refuses during an operation still counts towards N, so failures do not
//! lower the quorum. In a [cluster](crate::cluster), the roster names the holders, and
//! no other node counts. In other networks, a node counts until it announces its shutdown or drops out of
//! the routing table. Nodes that store nothing never count. Nodes that do not support the kind of
//! record lower N only if the network is small enough for the lookup to reach all known storing
//! nodes.
//!
//! A *newcomer* has not yet compared its records with the earlier holders. Outside a cluster, its empty
//! answer counts only if more of the other nodes have answered than are silent.
//!
//! The local store is a quorum by itself only if the node is *alone*: all of its contacts and
//! bootstrap nodes store nothing or have announced their shutdown, and no storing peer has vanished
//! within the last hour.
//!
//! # One subnet, one vote
//!
//! In an [open](crate::NetworkKind::Open) network, an attacker can create any number of node ids.
//! So if the nodes of an operation span at least four subnets (IPv4 /24, IPv6 /48), N, W and R
//! count subnets instead of nodes, and the closest holder in each subnet votes for it. The local
//! node counts as a separate subnet. For records with versions, W grows until R + W > N + 1, so that
//! reads and writes overlap in more than one subnet.
//!
//! With fewer than four subnets, every node votes. If some nodes share a subnet, that subnet might
//! form a quorum by itself, so a write waits for up to 11 holders and a read asks all holders.
//!
//! Outside a cluster, quorums are sloppy: the next closest nodes replace absent nodes. So both sides of
//! a partition may reach a quorum.
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `tally.rs`, `membership.rs` | which nodes vote, and the count of their votes |
//! | `voter_set.rs`, `electorate.rs` | the holders that the roster of a cluster names |
//! | `sizes.rs` | N, W and R |
//! | `decide.rs` | whether the votes are enough |
//! | `count.rs`, `cause.rs` | the result, as applications see it |

mod cause;
mod count;
mod decide;
mod electorate;
pub(crate) mod membership;
mod sizes;
mod tally;
mod voter_set;

pub use self::cause::{Cause, Reason};
pub use self::count::{ReplicaCount, Shortfall};
pub(crate) use self::decide::{Decision, Goal, Objections, WriteGoal, decide};
pub(crate) use self::electorate::{Electorate, NamedVoters};
pub(crate) use self::sizes::{Quorums, majority};
#[cfg(feature = "tracing")]
pub(crate) use self::tally::summary::Summary;
pub(crate) use self::tally::{Poll, Tally, Vote, Voters};
#[doc(hidden)]
pub use self::voter_set::{Machine, Voter, VoterSet};

/// The acknowledgements for which a [`Command::Store`](crate::Command::Store) waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The write quorum W.
    Quorum,
    /// This number of replicas.
    Replicas(usize),
    /// The answers of all holders.
    All,
}

impl Wait {
    pub(crate) const fn replicas(self) -> Option<usize> {
        match self {
            Self::Replicas(replicas) => Some(replicas),
            Self::Quorum | Self::All => None,
        }
    }
}
