//! Hashes and signatures.
//!
//! All hashes are BLAKE3 in `derive_key` mode with one context string for each purpose. So a value
//! cannot have the hash of a signed key, nor a chunk that of an index.
//!
//! Signatures are Ed25519 over such a hash. They are verified strictly (no small-order keys) and
//! one by one, because all nodes must agree on what is valid, and batch verification does not
//! ensure that.

use core::fmt;

use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};

/// Bytes of a public key.
pub const PUBLIC_KEY_BYTES: usize = 32;
/// Bytes of the secret from which a key pair is made.
pub const SECRET_BYTES: usize = 32;
/// Bytes of a signature.
pub const SIGNATURE_BYTES: usize = 64;

/// The purpose of a hash. The same bytes have another hash in each domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Domain {
    /// An id from a public key.
    NodeId,
    /// A network from its name and parameters.
    Network,
    /// The key of an immutable value.
    ImmutableValue,
    /// The key of a signed value, from its owner and salt.
    SignedKey,
    /// A subkey from any bytes.
    Subkey,
    /// The message that the signature of a record covers.
    RecordSignature,
    /// The digest of a record.
    RecordDigest,
    /// A node of the Merkle tree over a set of records: see
    /// [`summary`](crate::replication::summary).
    Fingerprint,
    /// The stateless reset token of a connection (RFC 9000, section 10.3).
    ConnectionReset,
    /// What the signature of a [datagram](crate::wire::Datagrams) covers.
    Datagram,
    /// What the signature of an endpoint's request covers: a datagram and its address token.
    EndpointRequest,
    /// The key from which an endpoint derives its request ids and address tokens.
    EndpointSecret,
    /// What a process signs to prove to another process with its key that it is running.
    RunningProcess,
    /// The daily info hash under which the nodes of a network meet in the Mainline DHT.
    MainlineRendezvous,
    /// The salt of the peer record that a server stores in the Mainline DHT.
    MainlineSalt,
    /// The saved state of a machine in a cluster, and the list of a cluster's machines.
    Roster,
}

impl Domain {
    /// The context string, as `docs/reference/protocol.md` lists it.
    #[must_use]
    pub const fn context(self) -> &'static str {
        match self {
            Self::NodeId => "nautilus-kad 2026-11 node id",
            Self::Network => "nautilus-kad 2026-11 network",
            Self::ImmutableValue => "nautilus-kad 2026-11 immutable value",
            Self::SignedKey => "nautilus-kad 2026-11 mutable key",
            Self::Subkey => "nautilus-kad 2026-12 subkey",
            Self::RecordSignature => "nautilus-kad 2026-11 record signature",
            Self::RecordDigest => "nautilus-kad 2026-11 record digest",
            Self::Fingerprint => "nautilus-kad 2026-11 fingerprint",
            Self::ConnectionReset => "nautilus-kad 2026-11 connection reset",
            Self::Roster => "nautilus-kad 2027-01 roster",
            Self::Datagram => "nautilus-kad 2026-11 datagram",
            Self::EndpointRequest => "nautilus-kad 2026-12 endpoint request",
            Self::EndpointSecret => "nautilus-kad 2026-12 endpoint secret",
            Self::RunningProcess => "nautilus-kad 2026-12 running process",
            Self::MainlineRendezvous => "nautilus-kad 2026-12 mainline rendezvous",
            Self::MainlineSalt => "nautilus-kad 2026-12 mainline salt",
        }
    }
}

/// BLAKE3 `derive_key` of the concatenated parts.
///
/// There are no separators between the parts, so all parts but the last must have a fixed width.
#[must_use]
pub fn hash(domain: Domain, parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key(domain.context());
    for part in parts {
        hasher.update(part);
    }
    *hasher.finalize().as_bytes()
}

/// The bytes of an Ed25519 public key. They may be invalid, in which case no signature verifies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey([u8; PUBLIC_KEY_BYTES]);

impl PublicKey {
    /// From its 32 bytes (RFC 8032, section 5.1.2).
    #[must_use]
    pub const fn from_bytes(bytes: [u8; PUBLIC_KEY_BYTES]) -> Self {
        Self(bytes)
    }

    /// Its 32 bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; PUBLIC_KEY_BYTES] {
        &self.0
    }

    /// Whether this key has signed `message`, by strict rules (RFC 8032 without small-order
    /// points).
    #[must_use]
    pub fn verifies(&self, message: &[u8], signature: &[u8; SIGNATURE_BYTES]) -> bool {
        let Ok(key) = VerifyingKey::from_bytes(&self.0) else {
            return false;
        };
        key.verify_strict(message, &ed25519_dalek::Signature::from_bytes(signature))
            .is_ok()
    }
}

/// An Ed25519 key pair: the identity of a node, or the owner of signed records. Dropping it wipes
/// the secret.
#[derive(Clone)]
pub struct Keypair(SigningKey);

impl Keypair {
    /// From 32 secret bytes, which the caller takes from a secure random generator.
    #[must_use]
    pub fn from_secret(secret: &[u8; SECRET_BYTES]) -> Self {
        Self(SigningKey::from_bytes(secret))
    }

    /// The 32 secret bytes, for a key file or a certificate. They are borrowed, as a copy would
    /// not be wiped.
    #[must_use]
    pub fn secret(&self) -> &[u8; SECRET_BYTES] {
        self.0.as_bytes()
    }

    /// The public half.
    #[must_use]
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.verifying_key().to_bytes())
    }

    /// Signs a message. The signature is deterministic (RFC 8032).
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> [u8; SIGNATURE_BYTES] {
        self.0.sign(message).to_bytes()
    }
}

/// The public half only.
impl fmt::Debug for Keypair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keypair").field(&self.public()).finish()
    }
}
