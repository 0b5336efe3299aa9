//! The contacts file, which lets a node restart without bootstrap nodes.

use std::net::SocketAddr;
use std::path::Path;
use std::{fs, io};

use kad_core::{Contact, NetworkId};
use kad_net::WireAddress;
use serde::{Deserialize, Serialize};

use crate::atomic_file;
use crate::storage::data_directory::DataDirectory;

const FILE_NAME: &str = "contacts.json";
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
}

/// Replaces the file atomically. A failure is only logged.
pub(crate) fn save<A: WireAddress>(files: &DataDirectory, network: &NetworkId, contacts: &[Contact<A>]) {
    let saved = |contact: &Contact<A>| SavedContact {
        id: contact.id.to_string(),
        addresses: contact.address.sockets().to_vec(),
    };
    let snapshot = Snapshot {
        version: VERSION,
        network: network.to_string(),
        contacts: contacts.iter().take(MAX_CONTACTS).map(saved).collect(),
    };
    let path = files.path(FILE_NAME);
    if let Err(error) = atomic_file::write_json(&path, &snapshot) {
        tracing::warn!(path = %path.display(), %error, "the contacts could not be saved");
    }
}

/// Reads the contacts. An unreadable file is ignored with a warning: the node then needs a bootstrap node.
pub(crate) fn load<A: WireAddress>(files: Option<&DataDirectory>, network: &NetworkId) -> Vec<Contact<A>> {
    let Some(path) = files.map(|files| files.path(FILE_NAME)) else {
        return Vec::new();
    };
    read(&path, network).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), %error, "the saved contacts cannot be used");
        }
        Vec::new()
    })
}

fn read<A: WireAddress>(path: &Path, network: &NetworkId) -> io::Result<Vec<Contact<A>>> {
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
        Some(Contact::new(
            saved.id.parse().ok()?,
            A::from_sockets(&saved.addresses)?,
        ))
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
