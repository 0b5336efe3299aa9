//! What a read has found without its quorum.

use kad_core::outcome::{Found, QueryStats};
use kad_core::{Kind, Listing};
use kad_net::quic::NodeAddress;

use super::signed::NewestVersion;
use super::{Node, Pair, Provider, SignedValue};
use crate::{Entry, NodeError};

/// What a failed read would have returned with [`allow_stale`](crate::Get::allow_stale). A newer
/// version or a deletion may exist.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Stale {
    /// A key-value pair.
    Pair(Pair),
    /// A signed record.
    Signed(SignedValue),
    /// The providers of a key.
    Providers(Listing<Provider>),
    /// The entries of a typed record.
    Entries(Listing<Entry>),
}

impl Node {
    /// Fails unless a quorum has confirmed a read. The error offers what the read has found.
    pub(super) fn check_confirmed(
        &self,
        kind: Kind,
        found: &Found<NodeAddress>,
        stats: QueryStats,
    ) -> Result<(), NodeError> {
        let Some(shortfall) = found.shortfall else {
            return Ok(());
        };

        let version = || NewestVersion::new(found.clone(), stats).version(self.now());
        let stale = match kind {
            Kind::Immutable => None,
            Kind::KeyValue => version().map(Pair::new).map(Stale::Pair),
            Kind::Signed => version().map(Stale::Signed),
            Kind::Provider => Some(Stale::Providers(self.providers_of(found))),
            Kind::Application(_) => Some(Stale::Entries(self.entries_of(found))),
        };
        Err(NodeError::QuorumNotMet {
            shortfall,
            replicas: None,
            stale: stale.map(Box::new),
        })
    }
}
