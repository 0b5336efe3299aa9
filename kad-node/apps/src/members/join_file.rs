//! The file that makes a node a member.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use kad_core::{Key, Keypair, NetworkId, Parameters, PublicKey};
use kad_dht::Peer;
use kad_dht::unstable::atomic_file::{self, Existing};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::membership::{Certificate, MemberName, Membership, Revocation};

/// The replicas of a chunk in a new network of members.
pub const DEFAULT_REPLICATION_FACTOR: usize = 3;

const SEED_CONTEXT: &str = "nautilus-kad 2026-12 mainline seed";

/// All that one member needs to join its network, for
/// [`Apps::membership`](crate::Apps::membership). It contains the member's private key, and
/// serialises as JSON.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "Fields", into = "Fields")]
pub struct JoinFile {
    /// The name of the network, for users. The authority and the parameters identify the network.
    pub network: MemberName,
    /// The parameters of the network.
    pub parameters: Parameters,
    /// The replicas of each chunk; at most k are made. Default 3.
    pub replication_factor: usize,
    /// The parity of new files, in the form of `files::Parity`: `none`, the default, or `20+5`.
    pub parity: String,
    /// Addresses of other members. Any member that answers there is accepted.
    pub bootstrap: Vec<Peer>,
    /// The address at which the other members dial this member. Default none.
    pub address: Option<Peer>,
    /// Whether the network has had another member. With an empty store, the node then accepts no
    /// write before it has met a member. Set it in the saved file of the first member when you add
    /// the second member. Default false.
    pub has_other_members: bool,
    /// The revocations at the time when the member was added.
    pub(crate) revocations: Vec<Revocation>,
    /// Determines where the members meet in the Mainline DHT. It admits no node.
    pub(crate) mainline_seed: [u8; 32],
    authority: PublicKey,
    certificate: Certificate,
    keypair: Keypair,
}

impl JoinFile {
    /// A longer file cannot be parsed. The revocations of 4,096 members take 820 kB.
    pub const MAX_BYTES: u64 = 1 << 20;

    /// Certifies `keypair` as the member `name` of the network of `authority`, with the default
    /// parameters. The first call with a new authority creates a network. `stores` says whether the
    /// member holds replicas for others.
    #[must_use]
    pub fn new(
        authority: &Keypair,
        network: MemberName,
        name: MemberName,
        keypair: Keypair,
        stores: bool,
    ) -> Self {
        Self {
            network,
            parameters: Parameters::default(),
            replication_factor: DEFAULT_REPLICATION_FACTOR,
            parity: "none".to_owned(),
            bootstrap: Vec::new(),
            address: None,
            has_other_members: false,
            revocations: Vec::new(),
            mainline_seed: blake3::derive_key(SEED_CONTEXT, authority.secret()),
            authority: authority.public(),
            certificate: Certificate::new(authority, name, keypair.public(), stores),
            keypair,
        }
    }

    /// Reads a file, and verifies its certificate. Blocks.
    ///
    /// # Errors
    /// Errors of the operating system, and [`io::ErrorKind::InvalidData`] for any other content.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut bytes = Zeroizing::new(Vec::new());
        File::open(path)?
            .take(Self::MAX_BYTES)
            .read_to_end(&mut bytes)?;
        let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
        // The parser's message could quote a private key.
        let fields: Fields = serde_json::from_slice(&bytes)
            .map_err(|_| invalid(why_unreadable(&bytes).to_owned()))?;
        fields.try_into().map_err(invalid)
    }

    /// Writes the file atomically, with mode 0600. Blocks.
    ///
    /// # Errors
    /// Errors of the operating system; an existing file is then unchanged.
    pub fn write(&self, path: &Path, existing: Existing) -> io::Result<()> {
        let json = Zeroizing::new(serde_json::to_string_pretty(self)? + "\n");
        atomic_file::write(path, json.as_bytes(), existing)
    }

    /// The public key of the network's authority.
    #[must_use]
    pub const fn authority(&self) -> PublicKey {
        self.authority
    }

    /// The certificate of the member.
    #[must_use]
    pub const fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// The key pair of the member.
    #[must_use]
    pub const fn keypair(&self) -> &Keypair {
        &self.keypair
    }

    /// Whether the member of the other file was revoked before this file was made.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.revocations
            .iter()
            .any(|revocation| revocation.id() == other.certificate().id())
    }

    /// The id of the network. Handshakes and mDNS show a part of it, so it does not depend on the
    /// network's name.
    #[must_use]
    pub fn network_id(&self) -> NetworkId {
        NetworkId::new(&self.authority.to_string(), &self.parameters)
    }

    /// Whether both files are for the same name in the same network, as after a member was revoked
    /// and added again.
    #[must_use]
    pub fn can_replace(&self, current: &Self) -> bool {
        self.network_id() == current.network_id()
            && self.certificate.name() == current.certificate.name()
    }

    /// A new membership, with the revocations of this file.
    pub(crate) fn membership(&self) -> Membership {
        let membership = Membership::new(self.authority, &self.certificate);
        for revocation in &self.revocations {
            membership.revoke(*revocation);
        }
        membership
    }
}

/// Omits the key and the seed.
impl fmt::Debug for JoinFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinFile")
            .field("network", &self.network)
            .field("member", self.certificate.name())
            .finish_non_exhaustive()
    }
}

/// The JSON object. Bytes are hexadecimal.
#[derive(Serialize, Deserialize)]
struct Fields {
    network: String,
    member: String,
    bootstrap: Vec<String>,
    address: Option<String>,
    #[serde(default)]
    has_other_members: bool,
    replication_factor: usize,
    parity: String,
    k: u16,
    max_ttl_seconds: u64,
    max_value: u32,
    private_key: String,
    authority: String,
    mainline_seed: String,
    certificate: String,
    revocations: Vec<String>,
}

impl From<JoinFile> for Fields {
    fn from(file: JoinFile) -> Self {
        Self {
            network: file.network.to_string(),
            member: file.certificate.name().to_string(),
            bootstrap: file.bootstrap.iter().map(Peer::to_string).collect(),
            address: file.address.as_ref().map(Peer::to_string),
            has_other_members: file.has_other_members,
            replication_factor: file.replication_factor,
            parity: file.parity.clone(),
            k: file.parameters.k,
            max_ttl_seconds: file.parameters.max_ttl.as_secs(),
            max_value: file.parameters.max_value,
            private_key: to_hex(file.keypair.secret()),
            authority: file.authority.to_string(),
            mainline_seed: to_hex(&file.mainline_seed),
            certificate: to_hex(&file.certificate.to_bytes()),
            revocations: file
                .revocations
                .iter()
                .map(|revocation| to_hex(&revocation.to_bytes()))
                .collect(),
        }
    }
}

impl TryFrom<Fields> for JoinFile {
    type Error = String;

    fn try_from(fields: Fields) -> Result<Self, String> {
        let authority = parse("authority", &fields.authority)?;
        let keypair =
            Keypair::from_secret(&parse::<Key>("private_key", &fields.private_key)?.to_bytes());
        let certificate = from_hex(&fields.certificate)
            .and_then(|bytes| Some(Certificate::parse(&bytes)?.0))
            .filter(|certificate| certificate.is_signed_by(&authority))
            .ok_or("its certificate is not signed by the network's authority")?;
        if certificate.key() != keypair.public() || certificate.name().as_str() != fields.member {
            return Err("its certificate is for another key or name".to_owned());
        }
        let revocations = fields
            .revocations
            .iter()
            .map(|text| Revocation::parse(&from_hex(text)?));
        Ok(Self {
            network: parse("network", &fields.network)?,
            parameters: Parameters::default()
                .with_k(fields.k)
                .with_max_ttl(Duration::from_secs(fields.max_ttl_seconds))
                .with_max_value(fields.max_value),
            replication_factor: fields.replication_factor,
            parity: fields.parity,
            bootstrap: fields
                .bootstrap
                .iter()
                .map(|peer| peer.parse())
                .collect::<Result<_, _>>()?,
            address: fields.address.map(|peer| peer.parse()).transpose()?,
            has_other_members: fields.has_other_members,
            revocations: revocations
                .collect::<Option<_>>()
                .ok_or("its field 'revocations' is invalid")?,
            mainline_seed: parse::<Key>("mainline_seed", &fields.mainline_seed)?.to_bytes(),
            authority,
            certificate,
            keypair,
        })
    }
}

fn parse<T: FromStr>(field: &str, text: &str) -> Result<T, String> {
    text.parse()
        .map_err(|_| format!("its field '{field}' is invalid"))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let byte = |index| u8::from_str_radix(text.get(index..index + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}

/// Explains why these bytes are not a join file, without quoting them.
fn why_unreadable(bytes: &[u8]) -> &'static str {
    let is_outdated =
        str::from_utf8(bytes).is_ok_and(|text| text.contains("\"max_lifetime_seconds\""));
    if is_outdated {
        "it is a join file of version 0.5; in it, rename copies to replication_factor, and \
         max_lifetime_seconds to max_ttl_seconds"
    } else {
        "it is incomplete, or not a join file"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_join_file_of_the_previous_version_names_the_new_keys() {
        let keypair = Keypair::from_secret(&[1; 32]);
        let [network, name] = ["family", "home"].map(|name| name.parse().unwrap());
        let file = JoinFile::new(&keypair, network, name, keypair.clone(), true);
        let current = serde_json::to_string(&file).unwrap();
        let outdated = current
            .replace("replication_factor", "copies")
            .replace("max_ttl_seconds", "max_lifetime_seconds");
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("member.json");
        std::fs::write(&path, outdated).unwrap();

        let error = JoinFile::read(&path).unwrap_err().to_string();
        assert!(error.contains("max_ttl_seconds"), "{error}");
    }
}
