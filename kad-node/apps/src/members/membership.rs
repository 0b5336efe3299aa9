//! Admits only members: an authority certifies the key and the name of each member, and can revoke
//! it.
//!
//! The authority is an Ed25519 key pair, and takes no part in connections. Membership is a
//! [`PeerRule`]. The metadata of a member is its [`Certificate`] and its software version, and its
//! proof is the concealed certificate, so a stranger that is called learns no name. A [`Revocation`]
//! is the notice of a permanent ban. The shared set stores and spreads both.

mod certificate;
mod name;

use std::collections::BTreeMap;

use bytes::Bytes;
use kad_core::wire::parse_software_version;
use kad_core::{Access, NodeId, PublicKey};
use kad_net::admission::{Applicant, Gate, GateConfig, PeerRule};
use tokio::sync::watch;

pub use self::certificate::Certificate;
pub(crate) use self::certificate::Revocation;
pub use self::name::{InvalidMemberName, MemberName};

/// The certificates that a node remembers, revoked members included. Further members are admitted,
/// but have no name.
pub const MAX_MEMBERS: usize = 4096;

/// What a member knows about the other members, and the gate that admits them. Clones share both.
#[derive(Debug, Clone)]
pub(crate) struct Membership {
    statements: Statements,
    gate: Gate,
}

/// The known statements of the authority. Clones share them.
#[derive(Debug, Clone)]
struct Statements {
    authority: PublicKey,
    certificates: watch::Sender<BTreeMap<NodeId, Certificate>>,
    /// Only the authority can make entries, and none is ever dropped.
    revocations: watch::Sender<BTreeMap<NodeId, Revocation>>,
}

impl Membership {
    /// The membership of the node with this certificate. Peers refuse the node unless the authority
    /// has signed the certificate for the node's key.
    pub(crate) fn new(authority: PublicKey, certificate: &Certificate) -> Self {
        let statements = Statements {
            authority,
            certificates: watch::Sender::default(),
            revocations: watch::Sender::default(),
        };
        statements.insert(certificate.clone());
        let mut metadata = certificate.to_bytes();
        metadata.extend(env!("CARGO_PKG_VERSION").bytes());
        let proof = [&certificate.key().as_bytes()[..], &certificate.concealed()].concat();
        let config = GateConfig::default()
            .metadata(metadata)
            .proof(proof)
            .rule(statements.clone());
        let gate =
            Gate::new(certificate.id(), config).expect("a certificate has at most 449 bytes");
        Self { statements, gate }
    }

    pub(crate) const fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Remembers a member. Returns false, and changes nothing, unless the authority has signed the
    /// certificate.
    pub(crate) fn insert(&self, certificate: Certificate) -> bool {
        self.statements.insert(certificate)
    }

    /// Bans a member for good. Returns false, and changes nothing, unless the authority has signed
    /// the revocation.
    pub(crate) fn revoke(&self, revocation: Revocation) -> bool {
        let is_valid = self.statements.revoke(revocation);
        if is_valid {
            self.gate
                .expel(revocation.id(), revocation.to_bytes().into());
        }
        is_valid
    }

    /// The certificate of a node, which may be revoked.
    pub(crate) fn get(&self, id: NodeId) -> Option<Certificate> {
        self.statements.certificates.borrow().get(&id).cloned()
    }

    /// All known certificates, including this node's and the revoked certificates.
    pub(crate) fn certificates(&self) -> Vec<Certificate> {
        self.statements
            .certificates
            .borrow()
            .values()
            .cloned()
            .collect()
    }

    /// The revocation of a node.
    pub(crate) fn revocation(&self, id: NodeId) -> Option<Revocation> {
        self.statements.revocations.borrow().get(&id).copied()
    }

    /// All known revocations.
    pub(crate) fn revocations(&self) -> Vec<Revocation> {
        self.statements
            .revocations
            .borrow()
            .values()
            .copied()
            .collect()
    }

    /// Resolves at the first new certificate or revocation after this call. Cancel-safe.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut certificates = self.statements.certificates.subscribe();
        let mut revocations = self.statements.revocations.subscribe();
        async move {
            tokio::select! {
                _ = certificates.changed() => {}
                _ = revocations.changed() => {}
            }
        }
    }

    /// The software version that a member has presented last.
    pub(crate) fn version(&self, id: NodeId) -> Option<String> {
        let metadata = self.gate.metadata(id)?;
        let (_, rest) = Certificate::parse(&metadata)?;
        // The fields of later releases follow a zero byte.
        let version = rest.split(|&byte| byte == 0).next()?;
        parse_software_version(version).map(str::to_owned)
    }
}

impl Statements {
    fn insert(&self, certificate: Certificate) -> bool {
        let id = certificate.id();
        if self.certificates.borrow().get(&id) == Some(&certificate) {
            return true;
        }
        if !certificate.is_signed_by(&self.authority) {
            return false;
        }
        self.certificates.send_if_modified(|certificates| {
            if certificates.len() >= MAX_MEMBERS {
                tracing::warn!(%id, "member limit reached ({MAX_MEMBERS}): this member is known only by its id");
                return false;
            }
            certificates.entry(id).or_insert(certificate);
            true
        });
        true
    }

    fn revoke(&self, revocation: Revocation) -> bool {
        if self.revocations.borrow().get(&revocation.id()) == Some(&revocation) {
            return true;
        }
        let is_valid = revocation.is_signed_by(&self.authority);
        self.revocations
            .send_if_modified(|all| is_valid && all.insert(revocation.id(), revocation).is_none());
        is_valid
    }
}

/// The transport has proven the id, so a copied certificate is useless.
impl PeerRule for Statements {
    async fn judge(&self, peer: Applicant) -> Access {
        match Certificate::parse(&peer.metadata) {
            Some((certificate, _))
                if certificate.id() == peer.id && self.insert(certificate.clone()) =>
            {
                Access::Full
            }
            _ => Access::Refused,
        }
    }

    async fn accepts_proof(&self, peer: NodeId, proof: Bytes) -> bool {
        let Some((&key, concealed)) = proof.split_first_chunk() else {
            return false;
        };
        let key = PublicKey::from_bytes(key);
        NodeId::from_public_key(&key) == peer
            && Certificate::verify_concealed(concealed, &key, &self.authority)
    }

    fn verify_notice(&self, notice: &[u8]) -> Option<NodeId> {
        let revocation = Revocation::parse(notice)?;
        self.revoke(revocation).then(|| revocation.id())
    }
}
