//! Networks of members: an authority certifies the key and the name of each member, and can revoke
//! it.
//!
//! The authority is an Ed25519 key pair, and takes no part in connections. A QUIC transport with a
//! [`Membership`] admits only peers with a [`Certificate`] and without a [`Revocation`]. The
//! application stores and spreads both.

mod certificate;
mod name;

use std::collections::BTreeMap;

use kad_core::{NodeId, PublicKey};
use tokio::sync::watch;

pub use self::certificate::{Certificate, Revocation};
pub use self::name::{InvalidMemberName, MemberName};

/// The certificates that a node remembers, revoked members included. Further members are admitted,
/// but have no name.
pub const MAX_MEMBERS: usize = 4096;

/// The certificate of this node, and what it knows about the other members. Clones share that
/// knowledge.
#[derive(Debug, Clone)]
pub struct Membership {
    authority: PublicKey,
    certificate: Certificate,
    members: watch::Sender<BTreeMap<NodeId, KnownMember>>,
    /// The known revocations. Only the authority can make entries, and none is ever dropped.
    revocations: watch::Sender<BTreeMap<NodeId, Revocation>>,
}

#[derive(Debug)]
struct KnownMember {
    certificate: Certificate,
    version: Option<String>,
}

impl Membership {
    /// The membership of the node with this certificate. Peers refuse the node unless the authority
    /// has signed the certificate for the node's key.
    #[must_use]
    pub fn new(authority: PublicKey, certificate: Certificate) -> Self {
        let membership = Self {
            authority,
            certificate: certificate.clone(),
            members: watch::Sender::default(),
            revocations: watch::Sender::default(),
        };
        membership.insert(certificate);
        membership
    }

    /// The public key of the authority.
    #[must_use]
    pub const fn authority(&self) -> PublicKey {
        self.authority
    }

    /// The certificate of this node.
    #[must_use]
    pub const fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Remembers a member. Returns false, and changes nothing, unless the authority has signed the
    /// certificate.
    pub fn insert(&self, certificate: Certificate) -> bool {
        let id = certificate.id();
        if self.get(id).as_ref() == Some(&certificate) {
            return true;
        }
        if !certificate.is_signed_by(&self.authority) {
            return false;
        }
        self.members.send_if_modified(|members| {
            if members.len() >= MAX_MEMBERS {
                tracing::warn!(%id, "member limit reached ({MAX_MEMBERS}): this member is known only by its id");
                return false;
            }
            members.entry(id).or_insert(KnownMember { certificate, version: None });
            true
        });
        true
    }

    /// Refuses a member from now on, and closes its connections. Returns false, and changes
    /// nothing, unless the authority has signed the revocation.
    pub fn revoke(&self, revocation: Revocation) -> bool {
        if self.revocation(revocation.id()) == Some(revocation) {
            return true;
        }
        let is_valid = revocation.is_signed_by(&self.authority);
        self.revocations
            .send_if_modified(|all| is_valid && all.insert(revocation.id(), revocation).is_none());
        is_valid
    }

    /// The certificate of a node, which may be revoked.
    #[must_use]
    pub fn get(&self, id: NodeId) -> Option<Certificate> {
        Some(self.members.borrow().get(&id)?.certificate.clone())
    }

    /// All known certificates, including this node's and the revoked certificates.
    #[must_use]
    pub fn certificates(&self) -> Vec<Certificate> {
        self.members
            .borrow()
            .values()
            .map(|member| member.certificate.clone())
            .collect()
    }

    /// The revocation of a node.
    #[must_use]
    pub fn revocation(&self, id: NodeId) -> Option<Revocation> {
        self.revocations.borrow().get(&id).copied()
    }

    /// All known revocations.
    #[must_use]
    pub fn revocations(&self) -> Vec<Revocation> {
        self.revocations.borrow().values().copied().collect()
    }

    /// Waits until a node is revoked. Cancel-safe.
    pub async fn revoked(&self, id: NodeId) -> Revocation {
        let mut revocations = self.revocations.subscribe();
        let all = revocations.wait_for(|all| all.contains_key(&id)).await;
        all.expect("this membership holds the sender")[&id]
    }

    /// Resolves at the first new certificate or revocation after this call. Cancel-safe.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut members = self.members.subscribe();
        let mut revocations = self.revocations.subscribe();
        async move {
            tokio::select! {
                _ = members.changed() => {}
                _ = revocations.changed() => {}
            }
        }
    }

    /// The software version that a member has reported on its latest connection with this node.
    #[must_use]
    pub fn version(&self, id: NodeId) -> Option<String> {
        self.members.borrow().get(&id)?.version.clone()
    }

    #[cfg(feature = "quic")]
    pub(crate) fn set_version(&self, id: NodeId, version: Option<String>) {
        self.members.send_if_modified(|members| {
            members
                .entry(id)
                .and_modify(|member| member.version = version);
            false
        });
    }
}
