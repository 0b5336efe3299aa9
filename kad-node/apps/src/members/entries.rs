//! Certificates and revocations as entries of the shared set.

use std::collections::{BTreeMap, BTreeSet};

use kad_core::{NodeId, Record, RecordError, UnixTime};
use kad_dht::Peer;
use kad_store::{Meta, StoreError};

use super::join_file::JoinFile;
use super::membership::{Membership, Revocation};
use crate::members::shared_set::entry::{Author, Collection, SignedEntry, revocation_in};
use crate::members::shared_set::rows as shared;

/// The valid entries of a store.
#[derive(Default)]
pub(crate) struct Entries {
    /// The certified nodes, each with the address with which it was added.
    pub(super) certified: BTreeMap<NodeId, Option<Peer>>,
    pub(super) revoked: BTreeSet<NodeId>,
}

impl Entries {
    /// Reads the entries, and passes them to `membership`, which verifies the new entries.
    pub(crate) fn load(meta: &Meta<'_>, membership: &Membership) -> Result<Self, StoreError> {
        let mut entries = Self::default();
        for entry in shared::list(meta, Collection::Revocations)? {
            let revocation =
                revocation_in(&entry).filter(|revocation| membership.revoke(*revocation));
            entries
                .revoked
                .extend(revocation.as_ref().map(Revocation::id));
        }
        for entry in shared::list(meta, Collection::Certificates)? {
            if let Some(entry) = SignedEntry::parse(&entry)
                && membership.insert(entry.certificate.clone())
            {
                let known = entries.certified.entry(entry.author()).or_default();
                *known = known
                    .take()
                    .or_else(|| str::from_utf8(entry.payload).ok()?.parse().ok());
            }
        }
        Ok(entries)
    }

    /// The addresses of the members that are not revoked.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        let current = self
            .certified
            .iter()
            .filter(|(id, _)| !self.revoked.contains(id));
        current.filter_map(|(id, address)| Some((*id, address.as_ref()?)))
    }
}

/// The entry with the certificate of a member. Its payload is the member's address, if it has one.
pub(super) fn certificate_entry(file: &JoinFile, now: UnixTime) -> Result<Record, RecordError> {
    let address = file.address.as_ref().map(Peer::to_string);
    let address = address.unwrap_or_default();
    Author::of_member(file).sign(Collection::Certificates, address.as_bytes(), now)
}
