//! The saved contacts, which let a node restart without bootstrap nodes, and the saved storing
//! nodes, which keep unreachable machines counted across a restart.

use std::io;
use std::net::SocketAddr;

use kad_core::replication::StoringNode;
use kad_core::{Contact, NetworkId, UnixTime};
use kad_net::WireAddress as _;
use kad_net::quic::NodeAddress;
use kad_store::Reader;
use serde::{Deserialize, Serialize};

use crate::storage::Storage;
use crate::storage::saved_state::{Document, SavedState};

const VERSION: u32 = 1;

/// Saved contacts: more than an ordinary routing table has in a large network, and a megabyte
/// at most.
const MAX_CONTACTS: usize = 1024;

#[derive(Debug, Serialize, Deserialize)]
struct Snapshot {
    version: u32,
    network: String,
    contacts: Vec<SavedContact>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedContact {
    id: String,
    addresses: Vec<SocketAddr>,
    /// The text of the locator of a node on an adapter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    locator: Option<String>,
    /// When a storing node last answered, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_seen: Option<u64>,
    /// The number of storing nodes that a storing node has reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reported: Option<u8>,
}

impl SavedContact {
    fn new(contact: &Contact<NodeAddress>) -> Self {
        Self {
            id: contact.id.to_string(),
            addresses: contact.address.ip_sockets().to_vec(),
            locator: contact.address.locator().map(ToString::to_string),
            last_seen: None,
            reported: None,
        }
    }
}

/// Replaces the saved contacts atomically, unless they are unchanged. A failure is only logged.
/// Blocks.
pub(crate) fn save(
    state: &SavedState,
    storage: &Storage,
    network: &NetworkId,
    contacts: &[Contact<NodeAddress>],
) {
    write(
        state,
        storage,
        Document::Contacts,
        network,
        contacts.iter().map(SavedContact::new),
    );
}

/// Replaces the saved storing nodes, as [`save`] replaces the contacts.
pub(crate) fn save_storing_nodes(
    state: &SavedState,
    storage: &Storage,
    network: &NetworkId,
    nodes: &[StoringNode<NodeAddress>],
) {
    let nodes = nodes.iter().map(|node| SavedContact {
        last_seen: Some(node.last_seen.as_secs()),
        reported: Some(node.reported),
        ..SavedContact::new(&node.contact)
    });
    write(state, storage, Document::StoringNodes, network, nodes);
}

fn write(
    state: &SavedState,
    storage: &Storage,
    document: Document,
    network: &NetworkId,
    contacts: impl Iterator<Item = SavedContact>,
) {
    let snapshot = Snapshot {
        version: VERSION,
        network: network.to_string(),
        contacts: contacts.take(MAX_CONTACTS).collect(),
    };
    state.write_file(document, &snapshot);
    state.write_row(storage, document, &snapshot);
}

/// Reads the contacts. An unreadable file is ignored with a warning: the node then needs a
/// bootstrap node.
pub(crate) fn load(state: &SavedState, network: &NetworkId) -> Vec<Contact<NodeAddress>> {
    let document = Document::Contacts;
    let saved = nodes_of(state.read(document), document, network).unwrap_or_default();
    saved.into_iter().map(|node| node.contact).collect()
}

/// Reads the storing nodes from their file, or else from the store. If both are unreadable, only the
/// nodes that answer count. Blocks.
pub(crate) fn load_storing_nodes(
    state: &SavedState,
    reader: &Reader,
    network: &NetworkId,
) -> Vec<StoringNode<NodeAddress>> {
    let document = Document::StoringNodes;
    nodes_of(state.read(document), document, network)
        .or_else(|| nodes_of(SavedState::read_row(reader, document), document, network))
        .unwrap_or_default()
}

/// The nodes of a document. Returns `None` if it was never saved, and with a warning if it is
/// unreadable.
fn nodes_of(
    read: io::Result<Option<Snapshot>>,
    document: Document,
    network: &NetworkId,
) -> Option<Vec<StoringNode<NodeAddress>>> {
    let nodes = read
        .transpose()?
        .and_then(|snapshot| parse(&snapshot, network));
    if let Err(error) = &nodes {
        tracing::warn!(file = document.name(), %error, "the saved contacts cannot be used");
    }
    nodes.ok()
}

fn parse(snapshot: &Snapshot, network: &NetworkId) -> io::Result<Vec<StoringNode<NodeAddress>>> {
    if snapshot.version != VERSION {
        return Err(io::Error::other("the file is from another version"));
    }
    if snapshot.network != network.to_string() {
        // The node has moved to another network.
        return Ok(Vec::new());
    }
    let saved = snapshot.contacts.iter().take(MAX_CONTACTS);
    let parse = |saved: &SavedContact| {
        let locator = saved.locator.as_deref().map(str::parse).transpose().ok()?;
        let address = NodeAddress::of_parts(saved.addresses.iter().copied(), locator)?;
        Some(StoringNode {
            contact: Contact::new(saved.id.parse().ok()?, address),
            last_seen: UnixTime::from_secs(saved.last_seen.unwrap_or_default()),
            reported: saved.reported.unwrap_or_default(),
        })
    };
    Ok(saved.filter_map(parse).collect())
}

#[cfg(test)]
mod tests {
    use kad_core::{NodeId, Parameters};

    use super::*;
    use crate::storage::data_directory::DataDirectory;
    use crate::storage::tests::in_memory;

    #[tokio::test]
    async fn contacts_are_restored_and_damaged_files_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contacts.json");
        let state = SavedState::new(Some(DataDirectory::open(dir.path()).unwrap()));
        let network = NetworkId::new("test", &Parameters::default());
        let mut contacts: Vec<_> = (1..=3u16)
            .map(|n| {
                Contact::new(
                    NodeId::from_bytes([n as u8; 32]),
                    SocketAddr::from(([127, 0, 0, 1], n)).into(),
                )
            })
            .collect();
        contacts[1].address = "~AQNrZXk".parse().unwrap();
        contacts[2].address = "192.0.2.7:4000,~AANrZXk".parse().unwrap();
        assert!(load(&state, &network).is_empty());
        save(&state, &in_memory(), &network, &contacts);
        assert_eq!(load(&state, &network), contacts);
        let modified = || path.metadata().unwrap().modified().unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        save(&state, &in_memory(), &network, &contacts);
        assert_eq!(
            modified(),
            std::time::UNIX_EPOCH,
            "an unchanged file is not written again"
        );

        let other = NetworkId::new("other", &Parameters::default());
        assert!(load(&state, &other).is_empty());
        std::fs::write(&path, b"{\"version\":1").unwrap();
        assert!(load(&state, &network).is_empty());
    }
}
