//! The state and the counters of a node, and probes of its network.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kad_core::outcome::{self, Holder, QueryStats};
use kad_core::protocol::Space;
use kad_core::{Command, Contact, Kademlia, Key, Kind, NetworkId, NetworkKind, Read};
use kad_net::Transport as _;
use kad_net::peer_record::PeerRecord;
use kad_net::quic::NodeAddress;
use kad_net::wire::Scope;
use tokio::sync::watch::Receiver;

use super::{Node, NodeStats, PeerContacts};
use crate::connectivity::duplicate::Conflict;
use crate::diagnostics::{IgnoredAddress, JoinState, TopSubnets};
use crate::node::ReadOptions;
use crate::{Mode, NodeError};

/// The state of a node and probes of its network, as returned by [`Node::diagnostics`].
#[derive(Debug, Clone, Copy)]
pub struct Diagnostics<'a> {
    pub(crate) node: &'a Node,
}

impl Node {
    /// Reports the state, the counters and the health of this node, and probes the network.
    #[must_use]
    pub const fn diagnostics(&self) -> Diagnostics<'_> {
        Diagnostics { node: self }
    }
}

impl Diagnostics<'_> {
    /// Counters of the node, its transport and its store.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn stats(self) -> Result<NodeStats, NodeError> {
        let core = self.node.inner.engine.inspect(Kademlia::stats).await?;
        let storage = self.node.inner.storage.stats();
        let overdue = storage.first_due.map(|due| self.node.now().secs_since(due));
        Ok(NodeStats {
            core,
            transport: self.node.inner.transport.stats(),
            storage,
            republish_delay: Duration::from_secs(overdue.unwrap_or(0)),
            repair_bytes: self.node.inner.repair_bytes.load(Ordering::Relaxed),
        })
    }

    /// The subnets with the most stored bytes, invalid records and objections, and with the slowest
    /// answers. The lists of bytes are empty if the store does not answer within 2 s.
    pub async fn top_subnets(self) -> TopSubnets {
        let of_store = self.node.inner.storage.largest_senders().await;
        self.node
            .inner
            .subnet_stats
            .top(of_store.unwrap_or_default())
    }

    /// Server or client mode, now and after each change. The mode changes only with
    /// [`ModePolicy::Auto`](crate::ModePolicy); the log gives the reason.
    #[must_use]
    pub fn mode(self) -> Receiver<Mode> {
        self.node.inner.mode.clone()
    }

    /// The addresses at which peers reach this node, its relays and the class of its NAT, as
    /// detected so far. `None` with a transport that does not detect them.
    #[must_use]
    pub fn reachability(self) -> Option<PeerRecord<NodeAddress>> {
        let reachability = self.node.inner.reachability.as_ref()?;
        Some(reachability.borrow().peer_record.clone())
    }

    /// The network of this node.
    #[must_use]
    pub fn network(self) -> NetworkId {
        self.node.inner.network
    }

    /// Whether the node belongs to no network, like a daemon that was started without one.
    #[must_use]
    pub fn is_standalone(self) -> bool {
        self.node.inner.is_standalone
    }

    /// The addresses that this node accepts in peer records and provider records: the scope that
    /// was [chosen](crate::Builder::scope), or else [`Scope::Global`] from the first message of a
    /// peer at a public address on.
    #[must_use]
    pub fn scope(self) -> Scope {
        self.node.scope()
    }

    /// The progress of joining the network.
    #[must_use]
    pub fn join_state(self) -> JoinState {
        self.node.join_state()
    }

    /// Whether the node stores records for others now.
    #[must_use]
    pub fn is_storing(self) -> bool {
        self.node.is_storing()
    }

    /// Whether the network is a cluster, private or open; see
    /// [`Builder::network_kind`](crate::Builder::network_kind).
    #[must_use]
    pub fn network_kind(self) -> NetworkKind {
        self.node.network_kind()
    }

    /// Why this node and a peer have refused each other within the last two minutes, if the cause was
    /// their secrets or a public address.
    #[must_use]
    pub fn recent_refusal(self) -> Option<kad_net::admission::AdmissionError> {
        self.node.inner.gate.recent_refusal()
    }

    /// The latest addresses that peers have returned and this node does not use: at most 8, of the
    /// last two hours.
    #[must_use]
    pub fn ignored_addresses(self) -> Vec<IgnoredAddress> {
        self.node.inner.addresses.ignored()
    }

    /// Whether this node has had proof of another process with its key since its start.
    #[must_use]
    pub fn has_duplicate_key(self) -> bool {
        *self.node.inner.key_conflict.borrow() != Conflict::None
            || self.node.inner.transport.stats().has_duplicate_key
    }

    /// Waits until this node is refused, within 30 s of its start, because another running process
    /// has its key. The program should then [shut it down](Node::shutdown). Only a fresh signature
    /// of that process counts; the word of a peer is logged.
    pub async fn refused_as_duplicate(self) {
        let mut conflict = self.node.inner.key_conflict.clone();
        if conflict
            .wait_for(|conflict| *conflict == Conflict::AtStart)
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    /// Like [`closest`](Node::closest), with each request of the lookup. If no node answers, the
    /// trace shows why.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known.
    pub async fn trace(
        self,
        target: Key,
    ) -> Result<(outcome::Traced<NodeAddress>, QueryStats), NodeError> {
        self.node.inner.engine.ask(Command::Trace { target }).await
    }

    /// Asks one node for the contacts that it knows closest to `target`. The answer is not verified
    /// and may name dead nodes.
    ///
    /// # Errors
    /// [`NodeError::Query`]: with [`QueryError::Unanswered`](kad_core::QueryError) if it does not
    /// answer, with `Refused` if it refuses, with `NotAsked` if the dial limit of its subnet
    /// prevented the request.
    pub async fn ask_closest(
        self,
        contact: Contact<NodeAddress>,
        target: Key,
    ) -> Result<PeerContacts, NodeError> {
        let (answer, _) = self
            .node
            .inner
            .engine
            .ask(Command::QueryPeer { contact, target })
            .await?;
        Ok(PeerContacts::of(answer))
    }

    /// Calls `observer` with the kind (`lookup`, `read` or `write`) and the cost of each such query
    /// of the application, for example for a histogram. It must not block. A node has one observer;
    /// later calls have no effect.
    pub fn observe_queries(
        self,
        observer: impl Fn(&'static str, QueryStats) + Send + Sync + 'static,
    ) {
        self.node
            .inner
            .engine
            .observer
            .get_or_init(|| Box::new(observer));
    }

    /// The replicas of a record, with their versions. Asks all k closest nodes.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered.
    pub async fn holders(
        self,
        key: Key,
        kind: Kind,
    ) -> Result<Vec<Holder<NodeAddress>>, NodeError> {
        Ok(self
            .node
            .find(key, kind, Read::CountReplicas, ReadOptions::ALLOW_STALE)
            .await?
            .0
            .holders)
    }

    /// Asks a node how much it would accept from this one, and how many storing nodes it counts. A
    /// client uses that number for the replication factor of its later writes.
    ///
    /// # Errors
    /// [`NodeError::Query`]: with `Refused` if the node stores nothing for others or
    /// its store fails, with `Unanswered` if it does not answer.
    pub async fn space(self, contact: Contact<NodeAddress>) -> Result<Space, NodeError> {
        Ok(self
            .node
            .inner
            .engine
            .ask(Command::QuerySpace { contact })
            .await?
            .0)
    }
}
