//! The shared set: the certificates, revocations, services and pins of a network of members.
//!
//! It is a grow-only set (Shapiro et al. 2011, section 3.3.1) of immutable entries that never
//! expire, and each member has all of them. Each entry is signed (`entry.rs`), and each key has a
//! limited number of entries (`quota.rs`). A write goes to the storing members like any value.
//! Anti-entropy takes it to the remaining members (`gossip.rs`). Only the entries of a stolen key
//! are ever deleted (`purge.rs`).

pub(crate) mod entry;
pub(super) mod gossip;
pub(crate) mod purge;
pub(crate) mod quota;
pub(super) mod rows;

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kad_core::outcome::Synchronized;
use kad_core::record::ReplicaClass;
use kad_core::{Contact, QueryError, Record};
use kad_net::quic::NodeAddress;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub(crate) use self::entry::Collection;
use crate::AppNode;
use kad_dht::NodeError;
use kad_dht::diagnostics::JoinState;
use kad_dht::unstable::{PutOptions, with_options};

/// The longest wait for a member if this node has compared the set before, so that a failed member
/// delays little.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest wait for joining, and then for the first comparison, which may fetch the whole set.
const FIRST_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest wait for a member to fetch the entries that it lacks, and the interval at which that
/// is checked.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(3);
const AGREEMENT_INTERVAL: Duration = Duration::from_millis(100);

/// The shared set of a member.
#[derive(Clone)]
pub(crate) struct SharedSet<'a> {
    node: &'a AppNode,
}

impl Copy for SharedSet<'_> {}

impl AppNode {
    pub(crate) fn shared(&self) -> SharedSet<'_> {
        SharedSet { node: self }
    }
}

impl SharedSet<'_> {
    /// Adds an entry, also while no other member answers. Returns the number of members that are
    /// known to have it, with this node.
    pub(crate) async fn insert(self, entry: Record) -> Result<usize, NodeError> {
        self.node
            .internals()
            .storage()
            .insert(entry.clone())
            .await?;
        self.offer(entry).await
    }

    /// Like [`send`](Self::send), but needs no acknowledgement, and counts this node.
    pub(crate) async fn offer(self, entry: Record) -> Result<usize, NodeError> {
        match self.send(entry, Some(1)).await {
            Ok(others) => Ok(others + 1),
            Err(
                NodeError::Query(
                    QueryError::NoContacts | QueryError::Unanswered | QueryError::NotAdmitted,
                )
                | NodeError::QuorumNotMet { .. }
                | NodeError::Store(_)
                | NodeError::StoreFull,
            ) => Ok(1),
            Err(error) => Err(error),
        }
    }

    /// Sends an entry to the storing members, and returns the number of other members that have
    /// acknowledged it. It succeeds by the same rule as the write of a chunk.
    pub(crate) async fn send(
        self,
        entry: Record,
        quorum: Option<usize>,
    ) -> Result<usize, NodeError> {
        let options = PutOptions::default().replication_factor(ReplicaClass::Chunk);
        let put = with_options(self.node.put_record(entry), options);
        let stored = put.quorum(quorum).wait_for_all().await?;
        Ok(stored.holders.len())
    }

    /// The verified values of a collection other than those of pins.
    pub(crate) async fn list(self, collection: Collection) -> Result<Vec<Bytes>, NodeError> {
        self.node
            .internals()
            .read_meta(move |meta| rows::list(meta, collection))
            .await
    }

    /// Since when this node has followed the changes of other members; `None` if it has seen none.
    pub(crate) async fn known_since(self) -> Result<Option<kad_core::UnixTime>, NodeError> {
        self.node.internals().read_meta(rows::first_arrival).await
    }

    /// Changes when the collection has a new entry.
    pub(crate) fn changes(self, collection: Collection) -> watch::Receiver<()> {
        self.node.members_state().rows.changes[collection as usize].subscribe()
    }

    /// Lets the other members fetch entries that this node has written to its store directly.
    pub(crate) fn on_appended(self, collection: Collection) {
        self.node.members_state().rows.changes[collection as usize].send_replace(());
    }

    /// Whether the node has compared the set with another member since it last had no contact, or
    /// is the only member.
    pub(crate) fn is_current(self) -> bool {
        self.node
            .members_state()
            .rows
            .is_current
            .load(Ordering::Acquire)
            || self.is_only_member()
    }

    /// Whether the join file shows that the network has other members.
    fn expects_members(self) -> bool {
        let file = self.node.members().join_file();
        file.is_some_and(|file| file.has_other_members || !file.bootstrap.is_empty())
    }

    /// A member with an empty store knows no other certificate either.
    fn is_only_member(self) -> bool {
        let Some(membership) = self.node.members().membership() else {
            return false;
        };
        let mut others = membership.certificates();
        others.retain(|other| other.id() != self.node.id());
        others
            .iter()
            .all(|other| membership.revocation(other.id()).is_some())
            && (!others.is_empty()
                || self.node.diagnostics().join_state() == JoinState::Alone
                    && !self.expects_members())
    }

    /// Fetches the new entries of the members that answer, which takes one round trip if there are
    /// none. Returns whether any comparison was completed.
    pub(crate) async fn synchronize(self) -> Result<bool, NodeError> {
        let limit = if self.is_current() {
            REFRESH_TIMEOUT
        } else {
            FIRST_TIMEOUT
        };
        // A node that cannot join works with the entries that it has.
        let _ = timeout(limit, self.node.joined()).await;

        // The comparisons have their own limit, as a learner may have spent its time waiting for a vote.
        let compare = |contact| timeout(limit, self.compare(contact));
        let results = join_all(self.answering().await?.into_iter().map(compare)).await;
        let has_compared = results.iter().any(|result| matches!(result, Ok(Ok(_))));
        self.set_current(has_compared || self.is_only_member());
        Ok(has_compared)
    }

    /// Fails if the network has other members, and this node has reached none since its store was
    /// empty. It would take itself for the only storing node.
    pub(crate) async fn check_has_met_members(self) -> Result<(), NodeError> {
        let membership = self.node.members().membership();
        let is_new = self.expects_members()
            && !self.is_current()
            && membership.is_some_and(|membership| membership.certificates().len() == 1);
        if is_new && self.node.joined().await.is_err() {
            return Err(QueryError::NoContacts.into());
        }
        Ok(())
    }

    /// Whether another member has the same entries as this node, or gets them within
    /// [`AGREEMENT_TIMEOUT`].
    pub(crate) async fn is_replicated(self) -> Result<bool, NodeError> {
        let agree = |contact: Contact<NodeAddress>| {
            Box::pin(async move {
                while !self.compare(contact.clone()).await?.was_same {
                    sleep(AGREEMENT_INTERVAL).await;
                }
                Ok::<_, NodeError>(())
            })
        };
        let contacts = self.answering().await?;
        if contacts.is_empty() {
            return Ok(false);
        }
        let first = futures::future::select_ok(contacts.into_iter().map(agree));
        Ok(matches!(timeout(AGREEMENT_TIMEOUT, first).await, Ok(Ok(_))))
    }

    async fn compare(self, contact: Contact<NodeAddress>) -> Result<Synchronized, NodeError> {
        let outcome = self.node.internals().synchronize(contact).await?;
        self.set_current(true);
        Ok(outcome)
    }

    fn set_current(self, is_current: bool) {
        self.node.members_state().set_current(is_current);
    }

    /// Up to k contacts whose last request did not fail, the closest first.
    async fn answering(self) -> Result<Vec<Contact<NodeAddress>>, NodeError> {
        let mut peers = self.node.peers().list().await?;
        peers.retain(|peer| peer.failures == 0);
        peers.sort_unstable_by_key(|peer| peer.contact.id.distance(self.node.id().to_key()));
        Ok(peers
            .into_iter()
            .take(self.node.internals().config().k)
            .map(|peer| peer.contact)
            .collect())
    }
}
