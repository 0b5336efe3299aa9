//! The contacts file, which lets a node restart without bootstrap nodes.

use std::fs;
use std::io;
use std::path::Path;

use kad_core::{Contact, NetworkId, NodeId};
use kad_net::WireAddress;
use serde::{Deserialize, Serialize};

use crate::atomic_file;

/// Saved contacts: more than an ordinary routing table has in a large network, and half a megabyte at most.
const MAX_CONTACTS: usize = 1024;

/// Larger files are rejected.
const MAX_BYTES: u64 = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Snapshot {
    version: u32,
    network: String,
    contacts: Vec<Saved>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Saved {
    id: String,
    addresses: Vec<std::net::SocketAddr>,
}

const VERSION: u32 = 1;

/// Writes a new file and renames it, so that a crash leaves either the old or the new contacts.
pub(crate) fn write<A: WireAddress>(
    path: &Path,
    network: &NetworkId,
    contacts: &[Contact<A>],
) -> io::Result<()> {
    let saved = |contact: &Contact<A>| Saved {
        id: contact.id.to_string(),
        addresses: contact.address.sockets().to_vec(),
    };
    let snapshot = Snapshot {
        version: VERSION,
        network: network.to_string(),
        contacts: contacts.iter().take(MAX_CONTACTS).map(saved).collect(),
    };
    atomic_file::write_json(path, &snapshot)
}

/// Reads the contacts. An unreadable file is ignored with a warning: the node then needs a bootstrap node.
pub(crate) fn read<A: WireAddress>(path: &Path, network: &NetworkId) -> Vec<Contact<A>> {
    match try_read(path, network) {
        Ok(contacts) => contacts,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "the saved contacts cannot be used");
            Vec::new()
        }
    }
}

fn try_read<A: WireAddress>(path: &Path, network: &NetworkId) -> io::Result<Vec<Contact<A>>> {
    if fs::metadata(path)?.len() > MAX_BYTES {
        return Err(io::Error::other("the file is too large"));
    }
    let snapshot: Snapshot = serde_json::from_slice(&fs::read(path)?)?;
    if snapshot.version != VERSION || snapshot.network != network.to_string() {
        return Err(io::Error::other(
            "the file is from another version or another network",
        ));
    }
    let contact = |saved: Saved| {
        let id: NodeId = saved.id.parse().ok()?;
        Some(Contact {
            id,
            address: A::from_sockets(&saved.addresses)?,
        })
    };
    Ok(snapshot
        .contacts
        .into_iter()
        .take(MAX_CONTACTS)
        .filter_map(contact)
        .collect())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use kad_core::Parameters;

    use super::*;

    #[test]
    fn contacts_are_restored_and_damaged_files_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contacts.json");
        let network = NetworkId::new("test", &Parameters::default());
        let contacts: Vec<Contact<SocketAddr>> = (1..=3u16)
            .map(|n| {
                Contact::new(
                    NodeId::from_bytes([n as u8; 32]),
                    SocketAddr::from(([127, 0, 0, 1], n)),
                )
            })
            .collect();
        assert!(read::<SocketAddr>(&path, &network).is_empty());
        write(&path, &network, &contacts).unwrap();
        assert_eq!(read::<SocketAddr>(&path, &network), contacts);
        let other = NetworkId::new("other", &Parameters::default());
        assert!(read::<SocketAddr>(&path, &other).is_empty());
        fs::write(&path, b"{\"version\":1").unwrap();
        assert!(read::<SocketAddr>(&path, &network).is_empty());
    }
}
