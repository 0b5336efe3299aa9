//! The settings for joining through BitTorrent's Mainline DHT.

use kad_core::PublicKey;

use crate::Peer;

/// Public nodes of the Mainline DHT that exist to give others their first contacts.
const PUBLIC_ENTRY_POINTS: [(&str, u16); 4] = [
    ("dht.libtorrent.org", 25401),
    ("dht.transmissionbt.com", 6881),
    ("router.bittorrent.com", 6881),
    ("router.silotis.us", 6881),
];

#[derive(Debug, Clone, Default)]
pub(super) struct MainlineSettings {
    /// Whether nodes find each other under the info hash of the network.
    pub(super) announces: bool,
    /// Keys of servers whose peer records name bootstrap nodes.
    pub(super) operators: Vec<PublicKey>,
    pub(super) entry_points: Vec<Peer>,
}

impl MainlineSettings {
    /// Whether the node uses the Mainline DHT.
    pub(super) const fn is_used(&self) -> bool {
        self.announces || !self.operators.is_empty()
    }

    /// The entry points in use; none if the Mainline DHT is not used.
    pub(super) fn entry_points(&self) -> Vec<Peer> {
        let public = |(host, port): (&str, u16)| Peer {
            id: None,
            host: host.to_owned(),
            port,
        };
        match self.entry_points.as_slice() {
            _ if !self.is_used() => Vec::new(),
            [] => PUBLIC_ENTRY_POINTS.map(public).into(),
            configured => configured.to_vec(),
        }
    }
}
