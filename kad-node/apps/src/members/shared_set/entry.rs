//! The signed form of an entry of the shared set (`docs/apps/protocol.md`, "The shared set").
//!
//! Each entry carries the certificate of its author, so a member verifies it without any other
//! entry, in whatever order they arrive.

use kad_core::crypto::SIGNATURE_BYTES;
use kad_core::record::Content;
use kad_core::{Keypair, NetworkId, NodeId, PublicKey, Record, RecordError, Rules, UnixTime};
use kad_store::RETAINED_TTL;

use crate::members::join_file::JoinFile;
use crate::members::membership::{Certificate, MemberName, Membership, Revocation};

const SIGNATURE_CONTEXT: &str = "nautilus-kad 2026-12 shared entry";

/// A part of the shared set, with its number in entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Collection {
    Certificates = 0,
    Revocations = 1,
    Services = 2,
    Additions = 3,
    Removals = 4,
    Purges = 5,
}

impl Collection {
    pub(crate) const EACH: [Self; 6] = [
        Self::Certificates,
        Self::Revocations,
        Self::Services,
        Self::Additions,
        Self::Removals,
        Self::Purges,
    ];

    /// `None` for a collection of a later release.
    fn from_number(number: u8) -> Option<Self> {
        Self::EACH.get(usize::from(number)).copied()
    }
}

/// A key that signs entries in the name of a member.
#[derive(Clone)]
pub(crate) struct Author {
    keypair: Keypair,
    certificate: Certificate,
    rules: Rules,
}

impl Author {
    /// The member of a join file.
    pub(crate) fn of_member(file: &JoinFile) -> Self {
        Self {
            keypair: file.keypair().clone(),
            certificate: file.certificate().clone(),
            rules: Rules::new(file.network_id(), &file.parameters),
        }
    }

    /// The authority in the name of a member. It certifies its own key for that name, so its entries
    /// are verified like all others.
    pub(crate) fn of_authority(authority: &Keypair, name: MemberName, rules: &Rules) -> Self {
        Self {
            keypair: authority.clone(),
            certificate: Certificate::new(authority, name, authority.public(), false),
            rules: rules.clone(),
        }
    }

    /// The id of the key.
    pub(crate) fn id(&self) -> NodeId {
        self.certificate.id()
    }

    /// The member in whose name the key signs.
    pub(crate) const fn name(&self) -> &MemberName {
        self.certificate.name()
    }

    /// Signs an entry of a collection other than [`Collection::Revocations`]. Fails if it exceeds
    /// the largest value of the network.
    pub(crate) fn sign(
        &self,
        collection: Collection,
        payload: &[u8],
        now: UnixTime,
    ) -> Result<Record, RecordError> {
        let mut value = vec![collection as u8];
        value.extend(self.certificate.to_bytes());
        value.extend(payload);
        value.extend(self.keypair.sign(&digest(self.rules.network, &value)));
        to_record(&value, &self.rules, now)
    }
}

/// The entry of a revocation, which has the signature of the authority already.
pub(in crate::members) fn revocation_entry(
    revocation: Revocation,
    rules: &Rules,
    now: UnixTime,
) -> Result<Record, RecordError> {
    let value = [&[Collection::Revocations as u8][..], &revocation.to_bytes()].concat();
    to_record(&value, rules, now)
}

/// The revocation in the value of an entry, if it is such an entry. Its signature is not verified.
pub(in crate::members) fn revocation_in(value: &[u8]) -> Option<Revocation> {
    Revocation::parse(value.strip_prefix(&[Collection::Revocations as u8])?)
}

fn to_record(value: &[u8], rules: &Rules, now: UnixTime) -> Result<Record, RecordError> {
    let expiry = now + RETAINED_TTL.min(rules.max_ttl);
    Record::with_content(Content::SHARED, value, expiry, rules, now)
}

fn digest(network: NetworkId, signed: &[u8]) -> [u8; 32] {
    blake3::derive_key(SIGNATURE_CONTEXT, &[network.as_bytes(), signed].concat())
}

/// The value of an entry with an author.
pub(crate) struct SignedEntry<'a> {
    /// `None` for a collection of a later release.
    pub(crate) collection: Option<Collection>,
    pub(crate) certificate: Certificate,
    pub(crate) payload: &'a [u8],
    signed: &'a [u8],
    signature: &'a [u8; SIGNATURE_BYTES],
}

impl<'a> SignedEntry<'a> {
    /// Parses the value of an entry. It does not check the signatures.
    pub(crate) fn parse(value: &'a [u8]) -> Option<Self> {
        let (signed, signature) = value.split_last_chunk()?;
        let (&number, rest) = signed.split_first()?;
        let collection = Collection::from_number(number);
        if collection == Some(Collection::Revocations) {
            return None;
        }
        let (certificate, payload) = Certificate::parse(rest)?;
        Some(Self {
            collection,
            certificate,
            payload,
            signed,
            signature,
        })
    }

    /// The id of the key that has signed the entry.
    pub(crate) fn author(&self) -> NodeId {
        self.certificate.id()
    }

    /// The member in whose name the entry was signed.
    pub(crate) const fn owner(&self) -> &MemberName {
        self.certificate.name()
    }

    /// Whether the author of a valid entry is the authority, which alone certifies its own key.
    pub(crate) fn is_by_authority(&self) -> bool {
        self.certificate.is_signed_by(&self.certificate.key())
    }

    /// Whether a key that the authority has certified has signed the entry for this network.
    pub(in crate::members) fn is_valid(
        &self,
        membership: &Membership,
        authority: &PublicKey,
        network: NetworkId,
    ) -> bool {
        let is_known = membership.get(self.author()).as_ref() == Some(&self.certificate);
        let is_certified = is_known || self.certificate.is_signed_by(authority);
        let key = self.certificate.key();
        is_certified && key.verifies(&digest(network, self.signed), self.signature)
    }
}
