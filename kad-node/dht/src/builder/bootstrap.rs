//! The addresses of the bootstrap nodes at the start.
//!
//! They decide the first mode of the node and the default kind of its network. They do not decide
//! which addresses from peers are usable (`engine/address_filter.rs`), and a node that later dials
//! a public address checks its reachability.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use kad_net::wire::Scope;
use tokio::time::timeout;

use super::mainline::MainlineSettings;
use crate::Peer;

/// How long the start waits for a resolver. Joining resolves the names again, for as long as it
/// takes.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the names of the bootstrap nodes resolve to.
#[derive(Debug, Default)]
pub(super) struct BootstrapAddresses {
    pub(super) addresses: Vec<SocketAddr>,
    /// Whether a bootstrap node or an entry point of the Mainline DHT has a public address.
    pub(super) is_public: bool,
    /// Whether a name has no address yet, as when a container starts before its bootstrap node.
    pub(super) is_incomplete: bool,
}

impl BootstrapAddresses {
    pub(super) async fn resolve(peers: &[Peer], mainline: &MainlineSettings) -> Self {
        let entry_points = mainline.entry_points.iter().filter(|_| mainline.is_used());
        let resolve = async |peer: &Peer| timeout(RESOLVE_TIMEOUT, peer.resolve()).await.ok()?.ok();
        let results = join_all(peers.iter().chain(entry_points).map(resolve)).await;
        let has_default_entry_points = mainline.is_used() && mainline.entry_points.is_empty();
        Self {
            addresses: results[..peers.len()]
                .iter()
                .flatten()
                .flatten()
                .copied()
                .collect(),
            is_public: has_default_entry_points
                || results.iter().flatten().flatten().any(is_public),
            is_incomplete: results.contains(&None),
        }
    }
}

pub(super) fn is_public(address: &SocketAddr) -> bool {
    Scope::Global.admits_host(address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_counts_as_the_address_that_it_resolves_to() {
        let resolve = async |peer: &str| {
            let found =
                BootstrapAddresses::resolve(&[peer.parse().unwrap()], &MainlineSettings::default())
                    .await;
            (found.is_public, found.is_incomplete)
        };
        assert_eq!(resolve("8.8.8.8:4000").await, (true, false));
        assert_eq!(resolve("172.18.0.2:4000").await, (false, false));
        assert_eq!(resolve("localhost:4000").await, (false, false));
        assert_eq!(resolve("seed.invalid:4000").await, (false, true));
    }

    #[tokio::test]
    async fn the_mainline_dht_is_public_unless_its_entry_points_are_private() {
        let mut mainline = MainlineSettings {
            announces: true,
            ..MainlineSettings::default()
        };
        assert!(BootstrapAddresses::resolve(&[], &mainline).await.is_public);
        mainline
            .entry_points
            .push("127.0.0.1:6881".parse().unwrap());
        assert!(!BootstrapAddresses::resolve(&[], &mainline).await.is_public);
    }
}
