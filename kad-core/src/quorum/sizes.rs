//! The sizes of quorums: the formulas for N, W and R.

/// The minimum R in a large network, unless N is smaller. With fewer answers, a few faulty holders
/// could decide a read.
const MIN_READ_QUORUM: usize = 6;

/// N, W and R of one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Quorums {
    /// The replication factor, N.
    pub(crate) holders: usize,
    /// The acknowledgements after which a write returns, W.
    pub(crate) write: usize,
    /// The answers that confirm a read, R.
    pub(crate) read: usize,
}

impl Quorums {
    /// The quorums among `storing` nodes, for a record that has `configured` replicas in a large
    /// network.
    pub(super) fn new(storing: usize, configured: usize) -> Self {
        let holders = storing.min(configured).max(1);
        if storing > configured {
            return Self::of_large_network(holders);
        }
        Self::of_named_holders(holders)
    }

    /// The quorums among holders that all nodes agree on: a majority.
    pub(crate) const fn of_named_holders(holders: usize) -> Self {
        Self {
            holders,
            write: majority(holders),
            read: majority(holders),
        }
    }

    /// Quorums that need each holder.
    pub(super) const fn of_all(holders: usize) -> Self {
        Self {
            holders,
            write: holders,
            read: holders,
        }
    }

    /// The quorums in a network with more nodes than holders. W is three quarters of the holders, as
    /// in Optimistic Provide of IPFS.
    pub(crate) fn of_large_network(holders: usize) -> Self {
        let write = (3 * holders).div_ceil(4);
        let overlap = holders + 1 - write;
        Self {
            holders,
            write,
            read: overlap.max(MIN_READ_QUORUM).min(holders),
        }
    }

    /// Raises W until each read shares two voters with each write. One hostile voter may acknowledge
    /// a version and then serve its predecessor.
    pub(super) fn with_second_overlap(self) -> Self {
        Self {
            write: (self.holders + 2 - self.read).clamp(self.write, self.holders),
            ..self
        }
    }
}

/// More than half of `voters`.
pub(crate) const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
