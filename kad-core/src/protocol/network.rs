//! The network that a node belongs to.

use core::fmt;

use crate::{Duration, Key, crypto};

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
    /// [`MAX_VALUE`](crate::record::MAX_VALUE).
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
            max_value: crate::record::MAX_VALUE as u32,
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
