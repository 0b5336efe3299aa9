//! The sizes of quorums: the formulas for N, W and R.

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
    /// The quorums of a record with this number of holders. Majorities overlap even if the reader and
    /// the writer disagree on whether the network has further nodes.
    pub(crate) const fn new(holders: usize) -> Self {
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
