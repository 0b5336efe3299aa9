//! Asks the members whether they are online, and how much space they have.

use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_dht::net::PathReport;
use kad_dht::{Contact, NodeError};
use kad_net::quic::NodeAddress;
use tokio::time::timeout;

use super::Members;
use super::authority::MemberError;
use super::membership::Certificate;
use super::reference::NameOrId;

/// A member that is not found, or does not answer, within this time is offline.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Members that are asked concurrently.
const MAX_REQUESTS: usize = 32;

/// A member, as this node sees it now.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its name, its key, and whether it holds replicas.
    pub certificate: Certificate,
    /// Whether it is revoked.
    pub is_revoked: bool,
    /// Whether it has just answered, or is this node.
    pub is_online: bool,
    /// The path to another member that is online.
    pub path: Option<PathReport>,
    /// The round-trip time of its answer.
    pub rtt: Option<Duration>,
    /// Its software version; `None` if it has not been connected since this node started.
    pub version: Option<String>,
    /// The bytes that it would still store; `None` if it is offline or holds no replicas.
    pub free_bytes: Option<u64>,
}

impl Members<'_> {
    /// Asks all members, and returns them by name, the revoked members last. Takes at most 3 s for
    /// every 32 members.
    ///
    /// # Errors
    /// [`MemberError::NotAMember`], or [`NodeError::Stopped`].
    pub async fn list(&self) -> Result<Vec<MemberStatus>, MemberError> {
        let mut all = self
            .membership()
            .ok_or(MemberError::NotAMember)?
            .certificates();
        all.sort_by_cached_key(|certificate| {
            (
                self.is_revoked(certificate.id()),
                certificate.name().clone(),
            )
        });
        let answers = stream::iter(all).map(|certificate| self.ask(certificate));
        Ok(answers.buffered(MAX_REQUESTS).try_collect().await?)
    }

    /// Asks one member, for at most 3 s.
    ///
    /// # Errors
    /// [`MemberError::Resolve`], [`MemberError::UnknownId`], or as for [`list`](Self::list).
    pub async fn status(&self, member: &NameOrId) -> Result<MemberStatus, MemberError> {
        Ok(self.ask(self.certificate_of(member)?).await?)
    }

    pub(super) fn certificate_of(&self, member: &NameOrId) -> Result<Certificate, MemberError> {
        let membership = self.membership().ok_or(MemberError::NotAMember)?;
        let id = self.resolve(member)?;
        membership.get(id).ok_or(MemberError::UnknownId(id))
    }

    async fn ask(&self, certificate: Certificate) -> Result<MemberStatus, NodeError> {
        let node = self.node;
        let id = certificate.id();
        let mut status = MemberStatus {
            certificate,
            is_revoked: self.is_revoked(id),
            is_online: id == node.id(),
            path: None,
            rtt: None,
            version: None,
            free_bytes: None,
        };
        if id == node.id() {
            status.version = Some(env!("CARGO_PKG_VERSION").to_owned());
            status.free_bytes = node
                .diagnostics()
                .is_storing()
                .then(|| node.internals().storage().stats().free_bytes);
        } else if !status.is_revoked {
            let mut contacts = node
                .peers()
                .list()
                .await?
                .into_iter()
                .map(|peer| peer.contact);
            let contact = contacts.find(|contact| contact.id == id);
            let _ = timeout(ANSWER_TIMEOUT, self.measure(contact, &mut status)).await;
            status.version = self
                .membership()
                .and_then(|membership| membership.version(id));
        }
        Ok(status)
    }

    /// Fills in what the member answers.
    async fn measure(
        &self,
        contact: Option<Contact<NodeAddress>>,
        status: &mut MemberStatus,
    ) -> Option<()> {
        let node = self.node;
        let id = status.certificate.id();
        let contact = match contact {
            Some(contact) => contact,
            None => node.find_node(id).await.ok()??.contact?,
        };
        status.rtt = Some(node.ping(contact.clone()).await.ok()?.rtt);
        status.is_online = true;
        status.path = node.peers().path_to(id);
        status.free_bytes = Some(node.diagnostics().space(contact).await.ok()?.free);
        Some(())
    }
}
