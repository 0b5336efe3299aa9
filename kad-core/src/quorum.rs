//! The quorum rule for reads and writes of all kinds of record.
//!
//! A record has N holders, its replication factor. A write returns after W acknowledgements, and a
//! read is *confirmed* by R answers. R + W > N, so a confirmed read meets each write that has
//! returned.
//!
//! | storing nodes | N | W | R |
//! |---|---|---|---|
//! | up to k | their number | a majority | a majority |
//! | more than k | k, by default 20 | 15 | 6 |
//!
//! A write that cannot get W acknowledgements succeeds with a majority of N, and
//! [says so](ReplicaCount::is_majority_only).
//!
//! # Which nodes count
//!
//! A node that fails or refuses during an operation still counts towards N. A node of a
//! [cluster](crate::NetworkKind::Cluster) counts until it has left or is forgotten. In other
//! networks a node counts until it says that it stops, or has left the routing table. Nodes that store
//! nothing do not count. Nodes that lack the kind of record lower N only if the lookup can reach all
//! known storing nodes.
//!
//! The local store is a quorum only on a node that is *alone*: each of its contacts and bootstrap
//! nodes stores nothing or has said that it stops, and no storing peer has vanished within the last
//! hour.
//!
//! # One subnet, one vote
//!
//! Ids cost nothing in an [open](crate::NetworkKind::Open) network. If the nodes of an operation
//! are in at least four subnets (IPv4 /24, IPv6 /48), N, W and R count subnets, and the closest
//! holder of each subnet casts its vote. This node is a subnet of its own. W then grows until
//! R + W > N + 1, so that the overlap is more than one subnet.
//!
//! With fewer subnets, each node votes. If nodes then share a subnet, a write waits for up to 15
//! holders, and a read asks all holders.
//!
//! Quorums are sloppy: the next closest nodes replace absent nodes. So both sides of a partition
//! may reach a quorum, except in a cluster of at most k nodes.

mod cause;
mod count;
pub(crate) mod membership;
mod tally;

pub use self::cause::{Cause, Reason};
pub use self::count::{ReplicaCount, Shortfall};
pub(crate) use self::tally::{Tally, Vote, Voters};

/// R in a large network. Fewer answers would let a few faulty holders decide a read.
const MIN_READ_QUORUM: usize = 6;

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

    /// Whether a write has its acknowledgements. The acknowledgements of a blind write take the
    /// place of a read, so they have to be a read quorum too.
    pub(crate) fn is_met(self, tally: &Tally, is_blind: bool) -> bool {
        match self {
            Self::Quorum => tally.has_write_quorum(None),
            Self::Replicas(replicas) => {
                let is_newest = !tally.may_be_dominated() && tally.check_read(None).is_ok();
                tally.has_write_quorum(Some(replicas)) && (is_newest || !is_blind)
            }
            Self::All => false,
        }
    }
}

pub(crate) const fn majority(replication_factor: usize) -> usize {
    replication_factor / 2 + 1
}

/// W in a large network: three quarters of the holders, as in Optimistic Provide of IPFS.
pub(crate) const fn write_quorum(replication_factor: usize) -> usize {
    (3 * replication_factor).div_ceil(4)
}

/// R in a large network.
pub(crate) fn read_quorum(replication_factor: usize) -> usize {
    let overlap = replication_factor + 1 - write_quorum(replication_factor);
    overlap.max(MIN_READ_QUORUM).min(replication_factor)
}
