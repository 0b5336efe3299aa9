//! The network that a node belongs to.

mod policy;

use core::fmt;

pub(crate) use self::policy::{FaultDomain, NetworkPolicy};
use crate::{Duration, Key, crypto};

/// The largest immutable value in bytes, 256 KiB. `docs/reference/performance.md` gives the reason.
pub const MAX_VALUE: usize = 256 * 1024;

/// The kind of network. It says who runs the peers, which decides how far a node trusts them with
/// space and replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum NetworkKind {
    /// Trusted machines that agree on a [roster](crate::cluster). A peer may use the whole store, and
    /// addresses do not affect placement. A voter that does not answer still counts as a holder, so a
    /// write fails unless more than half of its holders acknowledge it.
    Cluster,
    /// Trusted nodes that come and go. This is like [`Cluster`](Self::Cluster), but only nodes that
    /// answer count as holders.
    Private,
    /// An open network. Peers are strangers: space and replicas are shared out by subnet.
    #[default]
    Open,
}

impl NetworkKind {
    /// Whether peers are trusted with space and replicas, whatever their addresses. Only such a network
    /// keeps records [permanently](crate::operation::Retention::Permanent).
    #[must_use]
    pub const fn is_trusted(self) -> bool {
        self.policy().trusts_peers
    }

    /// Whether a [roster](crate::cluster) names the holders, so that a quorum has each acknowledged write.
    #[must_use]
    pub const fn has_roster(self) -> bool {
        self.policy().has_roster
    }
}

impl fmt::Display for NetworkKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cluster => "cluster",
            Self::Private => "private",
            Self::Open => "open",
        })
    }
}

/// The parameters on which all nodes of a network agree. Nodes with different ones belong to
/// different networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Parameters {
    /// Contacts of a bucket and replicas of a record. Default 20 (Kademlia paper, section 2.2).
    pub k: u16,
    /// The maximum TTL of a record, `expiry - issued`. Default 7 days.
    pub max_ttl: Duration,
    /// The largest value in bytes. Default 256 KiB; never more than
    /// [`MAX_VALUE`].
    pub max_value: u32,
}

impl Parameters {
    /// Sets [`k`](Self::k).
    #[must_use]
    pub const fn with_k(mut self, k: u16) -> Self {
        self.k = k;
        self
    }

    /// Sets [`max_ttl`](Self::max_ttl).
    #[must_use]
    pub const fn with_max_ttl(mut self, max_ttl: Duration) -> Self {
        self.max_ttl = max_ttl;
        self
    }

    /// Sets [`max_value`](Self::max_value).
    #[must_use]
    pub const fn with_max_value(mut self, max_value: u32) -> Self {
        self.max_value = max_value;
        self
    }
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            k: 20,
            max_ttl: Duration::from_secs(7 * 24 * 3600),
            max_value: MAX_VALUE as u32,
        }
    }
}

/// The hash of the name and the parameters of a network. Signatures cover it, and handshakes
/// compare it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct NetworkId([u8; 32]);

impl NetworkId {
    /// The network with this name and these parameters.
    #[must_use]
    pub fn new(name: &str, parameters: &Parameters) -> Self {
        Self(crypto::hash(
            crypto::Domain::Network,
            &[
                &parameters.k.to_be_bytes(),
                &parameters.max_ttl.as_secs().to_be_bytes(),
                &parameters.max_value.to_be_bytes(),
                name.as_bytes(),
            ],
        ))
    }

    /// All 32 bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// The first eight bytes, for handshakes.
    #[must_use]
    pub const fn short(&self) -> u64 {
        Key::from_bytes(self.0).to_limbs()[0]
    }
}

/// The 16 hexadecimal digits of [`NetworkId::short`].
impl fmt::Display for NetworkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.short())
    }
}

impl fmt::Debug for NetworkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NetworkId({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_network_id_depends_on_the_name_and_on_every_parameter() {
        let default = Parameters::default();
        let all = [
            NetworkId::new("a", &default),
            NetworkId::new("b", &default),
            NetworkId::new("a", &Parameters { k: 8, ..default }),
            NetworkId::new(
                "a",
                &Parameters {
                    max_ttl: Duration::from_secs(1),
                    ..default
                },
            ),
            NetworkId::new(
                "a",
                &Parameters {
                    max_value: 1,
                    ..default
                },
            ),
        ];
        for (i, one) in all.iter().enumerate() {
            assert!(
                all.iter()
                    .skip(i + 1)
                    .all(|other| other.short() != one.short())
            );
        }
    }
}
