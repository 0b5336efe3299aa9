//! The two statements that an authority signs. Neither contains a time, so neither depends on a
//! clock.

use blake3::derive_key;
use kad_core::crypto::SIGNATURE_BYTES;
use kad_core::{Keypair, NodeId, PublicKey};
use zeroize::Zeroizing;

use super::name::MemberName;

const SALT_CONTEXT: &str = "nautilus-kad 2026-12 member salt";
const ATTRIBUTES_CONTEXT: &str = "nautilus-kad 2026-12 member attributes";
const CERTIFICATE_CONTEXT: &str = "nautilus-kad 2026-12 member certificate";
const REVOCATION_CONTEXT: &str = "nautilus-kad 2026-12 member revocation";

/// The authority's statement that a key belongs to a member with a name. It is useless without the
/// private key.
///
/// The signature covers the key and a salted hash of the other attributes. So a member can prove
/// its membership before it reveals its name: see [`Certificate::concealed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    key: PublicKey,
    signature: [u8; SIGNATURE_BYTES],
    salt: [u8; 32],
    stores: bool,
    name: MemberName,
    /// The attributes of later releases, at most 255 bytes. They are signed and passed on, but not
    /// read.
    extension: Vec<u8>,
}

impl Certificate {
    /// Bytes of a [concealed](Self::concealed) certificate.
    pub const CONCEALED_BYTES: usize = SIGNATURE_BYTES + 32;

    /// Certifies a key. `stores` says whether the member holds replicas for others.
    #[must_use]
    pub fn new(authority: &Keypair, name: MemberName, key: PublicKey, stores: bool) -> Self {
        let material = Zeroizing::new([*authority.secret(), *key.as_bytes()]);
        let salt = derive_key(SALT_CONTEXT, material.as_flattened());
        let mut certificate = Self {
            key,
            signature: [0; SIGNATURE_BYTES],
            salt,
            stores,
            name,
            extension: Vec::new(),
        };
        certificate.signature =
            authority.sign(&signed_message(&key, &certificate.attributes_hash()));
        certificate
    }

    /// The name of the member.
    #[must_use]
    pub const fn name(&self) -> &MemberName {
        &self.name
    }

    /// The public key of the member.
    #[must_use]
    pub const fn key(&self) -> PublicKey {
        self.key
    }

    /// The node id of the member.
    #[must_use]
    pub fn id(&self) -> NodeId {
        NodeId::from_public_key(&self.key)
    }

    /// Whether the member holds replicas for others.
    #[must_use]
    pub const fn stores(&self) -> bool {
        self.stores
    }

    /// Whether this authority has signed the certificate.
    #[must_use]
    pub fn is_signed_by(&self, authority: &PublicKey) -> bool {
        Self::verify_concealed(&self.concealed(), &self.key, authority)
    }

    /// The signature and the hash of the attributes. They reveal neither the name nor the
    /// authority.
    #[must_use]
    pub fn concealed(&self) -> Vec<u8> {
        [&self.signature[..], &self.attributes_hash()].concat()
    }

    /// Whether the bytes are a [concealed](Self::concealed) certificate of this authority for this
    /// key.
    #[must_use]
    pub fn verify_concealed(bytes: &[u8], key: &PublicKey, authority: &PublicKey) -> bool {
        let parts = bytes.split_first_chunk();
        parts.is_some_and(|(signature, hash)| {
            authority.verifies(&signed_message(key, hash), signature)
        })
    }

    /// The encoding of `docs/apps/protocol.md`: at most 449 bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        [
            &self.key.as_bytes()[..],
            &self.signature,
            &self.attributes(),
        ]
        .concat()
    }

    /// Parses a certificate, and returns it with the bytes that follow it. It does not check the
    /// signature.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (&key, rest) = bytes.split_first_chunk()?;
        let (&signature, rest) = rest.split_first_chunk()?;
        let (&salt, rest) = rest.split_first_chunk()?;
        let (&[stores @ (0 | 1), length], rest) = rest.split_first_chunk()? else {
            return None;
        };
        let (name, rest) = rest.split_at_checked(length.into())?;
        let name = str::from_utf8(name).ok()?.parse().ok()?;
        let (&length, rest) = rest.split_first()?;
        let (extension, rest) = rest.split_at_checked(length.into())?;
        let key = PublicKey::from_bytes(key);
        let stores = stores == 1;
        Some((
            Self {
                key,
                signature,
                salt,
                stores,
                name,
                extension: extension.to_vec(),
            },
            rest,
        ))
    }

    fn attributes(&self) -> Vec<u8> {
        let name = self.name.as_str().as_bytes();
        [
            &self.salt[..],
            &[self.stores.into(), name.len() as u8],
            name,
            &[self.extension.len() as u8],
            &self.extension,
        ]
        .concat()
    }

    fn attributes_hash(&self) -> [u8; 32] {
        derive_key(ATTRIBUTES_CONTEXT, &self.attributes())
    }
}

fn signed_message(key: &PublicKey, attributes_hash: &[u8]) -> [u8; 32] {
    derive_key(
        CERTIFICATE_CONTEXT,
        &[key.as_bytes(), attributes_hash].concat(),
    )
}

/// The authority's statement that a node is no longer a member. It is final for the key; the name
/// can be given again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Revocation {
    id: NodeId,
    signature: [u8; SIGNATURE_BYTES],
}

impl Revocation {
    /// Revokes all certificates of a node.
    pub(crate) fn new(authority: &Keypair, id: NodeId) -> Self {
        let signature = authority.sign(&Self::signed_message(id));
        Self { id, signature }
    }

    /// The revoked node.
    pub(crate) const fn id(&self) -> NodeId {
        self.id
    }

    /// Whether this authority has signed the revocation.
    pub(crate) fn is_signed_by(&self, authority: &PublicKey) -> bool {
        authority.verifies(&Self::signed_message(self.id), &self.signature)
    }

    /// The encoding of `docs/apps/protocol.md`: 96 bytes.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [&self.id.to_key().to_bytes()[..], &self.signature].concat()
    }

    /// Parses a revocation. It does not check the signature.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (&id, signature) = bytes.split_first_chunk()?;
        Some(Self {
            id: NodeId::from_bytes(id),
            signature: signature.try_into().ok()?,
        })
    }

    fn signed_message(id: NodeId) -> [u8; 32] {
        derive_key(REVOCATION_CONTEXT, &id.to_key().to_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_bit_of_a_certificate_or_a_revocation_can_be_changed() {
        let [authority, member] = [1, 2].map(|seed| Keypair::from_secret(&[seed; 32]));
        let check = |bytes: Vec<u8>, is_valid: &dyn Fn(&[u8]) -> bool| {
            assert!(is_valid(&bytes));
            for index in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[index] ^= 1;
                assert!(
                    !is_valid(&changed) && !is_valid(&bytes[..index]),
                    "byte {index}"
                );
            }
        };
        let certificate =
            Certificate::new(&authority, "home".parse().unwrap(), member.public(), true);
        check(certificate.to_bytes(), &|bytes| {
            Certificate::parse(bytes)
                .is_some_and(|(parsed, _)| parsed.is_signed_by(&authority.public()))
        });
        check(
            Revocation::new(&authority, member.node_id()).to_bytes(),
            &|bytes| {
                Revocation::parse(bytes)
                    .is_some_and(|parsed| parsed.is_signed_by(&authority.public()))
            },
        );
    }
}
