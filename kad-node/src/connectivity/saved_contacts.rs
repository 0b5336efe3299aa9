//! The contacts file, which lets a node restart without bootstrap nodes, and the file of storing nodes, which keeps
//! unreachable machines counted across a restart.

use std::net::SocketAddr;
use std::path::Path;
use std::{fs, io};

use kad_core::{Contact, NetworkId, StoringNode, UnixTime};
use kad_net::WireAddress;
use serde::{Deserialize, Serialize};

use crate::atomic_file;
use crate::storage::data_directory::DataDirectory;

const FILE_NAME: &str = "contacts.json";
const STORING_NODES_FILE_NAME: &str = "storing-nodes.json";
const VERSION: u32 = 1;

/// Saved contacts: more than an ordinary routing table has in a large network, and half a megabyte at most.
const MAX_CONTACTS: usize = 1024;

/// Larger files are rejected.
const MAX_BYTES: u64 = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Snapshot {
    version: u32,
    network: String,
    contacts: Vec<SavedContact>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedContact {
    id: String,
    addresses: Vec<SocketAddr>,
    /// When a storing node last answered, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_seen: Option<u64>,
}

/// Replaces the contacts file atomically. A failure is only logged.
pub(crate) fn save<A: WireAddress>(files: &DataDirectory, network: &NetworkId, contacts: &[Contact<A>]) {
    write(
        &files.path(FILE_NAME),
        network,
        contacts.iter().map(|contact| (contact, None)),
    );
}

/// Replaces the file of storing nodes atomically. A failure is only logged.
pub(crate) fn save_storing_nodes<A: WireAddress>(
    files: &DataDirectory,
    network: &NetworkId,
    nodes: &[StoringNode<A>],
) {
    let nodes = nodes.iter().map(|node| (&node.contact, Some(node.last_seen)));
    write(&files.path(STORING_NODES_FILE_NAME), network, nodes);
}

fn write<'a, A: WireAddress>(
    path: &Path,
    network: &NetworkId,
    contacts: impl Iterator<Item = (&'a Contact<A>, Option<UnixTime>)>,
) {
    let saved = |(contact, last_seen): (&Contact<A>, Option<UnixTime>)| SavedContact {
        id: contact.id.to_string(),
        addresses: contact.address.sockets().to_vec(),
        last_seen: last_seen.map(UnixTime::as_secs),
    };
    let snapshot = Snapshot {
        version: VERSION,
        network: network.to_string(),
        contacts: contacts.take(MAX_CONTACTS).map(saved).collect(),
    };
    if let Err(error) = atomic_file::write_json(path, &snapshot) {
        tracing::warn!(path = %path.display(), %error, "the contacts could not be saved");
    }
}

/// Reads the contacts. An unreadable file is ignored with a warning: the node then needs a bootstrap node.
pub(crate) fn load<A: WireAddress>(files: Option<&DataDirectory>, network: &NetworkId) -> Vec<Contact<A>> {
    let saved = load_file(files, FILE_NAME, network).into_iter();
    saved.map(|node| node.contact).collect()
}

/// Reads the storing nodes. An unreadable file is ignored with a warning: only the nodes that answer count then.
pub(crate) fn load_storing_nodes<A: WireAddress>(
    files: Option<&DataDirectory>,
    network: &NetworkId,
) -> Vec<StoringNode<A>> {
    load_file(files, STORING_NODES_FILE_NAME, network)
}

fn load_file<A: WireAddress>(
    files: Option<&DataDirectory>,
    name: &str,
    network: &NetworkId,
) -> Vec<StoringNode<A>> {
    let Some(path) = files.map(|files| files.path(name)) else {
        return Vec::new();
    };
    read(&path, network).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), %error, "the saved contacts cannot be used");
        }
        Vec::new()
    })
}

fn read<A: WireAddress>(path: &Path, network: &NetworkId) -> io::Result<Vec<StoringNode<A>>> {
    if fs::metadata(path)?.len() > MAX_BYTES {
        return Err(io::Error::other("the file is too large"));
    }
    let snapshot: Snapshot = serde_json::from_slice(&fs::read(path)?)?;
    if snapshot.version != VERSION || snapshot.network != network.to_string() {
        return Err(io::Error::other(
            "the file is from another version or another network",
        ));
    }
    let saved = snapshot.contacts.iter().take(MAX_CONTACTS);
    let parse = |saved: &SavedContact| {
        Some(StoringNode {
            contact: Contact::new(saved.id.parse().ok()?, A::from_sockets(&saved.addresses)?),
            last_seen: UnixTime::from_secs(saved.last_seen.unwrap_or_default()),
        })
    };
    Ok(saved.filter_map(parse).collect())
}

#[cfg(test)]
mod tests {
    use kad_core::{NodeId, Parameters};

    use super::*;

    #[test]
    fn contacts_are_restored_and_damaged_files_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contacts.json");
        let files = DataDirectory::open(dir.path()).unwrap();
        let network = NetworkId::new("test", &Parameters::default());
        let contacts: Vec<Contact<SocketAddr>> = (1..=3u16)
            .map(|n| {
                Contact::new(
                    NodeId::from_bytes([n as u8; 32]),
                    SocketAddr::from(([127, 0, 0, 1], n)),
                )
            })
            .collect();
        assert!(load::<SocketAddr>(Some(&files), &network).is_empty());
        save(&files, &network, &contacts);
        assert_eq!(load::<SocketAddr>(Some(&files), &network), contacts);
        let other = NetworkId::new("other", &Parameters::default());
        assert!(load::<SocketAddr>(Some(&files), &other).is_empty());
        fs::write(&path, b"{\"version\":1").unwrap();
        assert!(load::<SocketAddr>(Some(&files), &network).is_empty());
    }
}
