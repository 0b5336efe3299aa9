//! How messages name the roster of a cluster.

use crate::UnixTime;

/// The random id of a cluster. Clusters with different ids exchange no records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DeploymentId(pub u64);

/// 16 hexadecimal digits.
impl core::fmt::Display for DeploymentId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The version of a roster. A greater version replaces a smaller version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RosterVersion {
    /// The time of the latest recovery in Unix seconds, or the previous epoch plus one if that is
    /// greater; 0 before the first recovery.
    pub epoch: u64,
    /// A random number that orders two recoveries with the same epoch.
    pub rank: u64,
    /// The number of changes in this epoch.
    pub changes: u64,
}

/// The name of one roster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Stamp {
    /// The cluster.
    pub deployment: DeploymentId,
    /// The version of its roster.
    pub version: RosterVersion,
}

impl Stamp {
    /// Whether this is a later roster of the same cluster.
    #[must_use]
    pub fn follows(self, other: Self) -> bool {
        self.deployment == other.deployment && self.version > other.version
    }

    /// The stamp after one change.
    pub(crate) const fn next(mut self) -> Self {
        self.version.changes = self.version.changes.saturating_add(1);
        self
    }
}

/// What a response of a cluster says about its sender. The requester decides by it whether the
/// response counts for a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Responder {
    /// The roster that has last changed the voters, as far as the sender knows.
    pub stamp: Stamp,
    /// The random number of the sender's store.
    pub incarnation: u64,
    /// Whether the peers of the sender have confirmed that its store is current.
    pub is_confirmed: bool,
    /// The latest drop of tombstones that the store of the sender has applied; 0 if there is none.
    pub applied_drop: UnixTime,
}

impl Responder {
    /// Whether the response counts for an operation under the roster with this stamp. The sender need
    /// not know that roster, as the requester counts only the holders that the roster names.
    #[must_use]
    pub fn counts_under(self, stamp: Stamp) -> bool {
        self.is_confirmed && (stamp == self.stamp || stamp.follows(self.stamp))
    }
}
