//! The operations on all key-value pairs: listing, export, import, and dropping tombstones.

mod import;
mod line;
mod list;
mod machines;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use kad_core::cluster::scan::{Step, Unanswered};
use kad_core::cluster::tombstones::TombstoneDrop;
use kad_core::record::CLOCK_TOLERANCE;
use kad_core::{Input, NetworkKind, QueryError, UnixTime};

pub use self::import::{FailedLine, ImportError, Imported, LineError, MAX_FAILED_LINES};
use self::machines::Caller;
use super::Roster;
use crate::{Node, NodeError, Pair};

/// The pause between two announcements of a drop.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(100);

/// The announcements after which a drop fails, unless each voter has saved it.
const MAX_ANNOUNCEMENTS: usize = 100;

/// The peers whose clocks are read before pairs are discarded for their age.
const CHECKED_CLOCKS: usize = 8;

/// All key-value pairs of a trusted network or of one node, as returned by [`Node::pairs`].
///
/// ```
/// # use kad_dht::{NetworkKind, Node};
/// use futures::TryStreamExt as _;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let builder = Node::builder().listen("127.0.0.1:0".parse()?);
/// let node = builder.network_kind(NetworkKind::Cluster).spawn().await?;
/// node.put_many([("city/fr", "Paris"), ("river/fr", "Seine")]).await?;
///
/// let mut cities = node.pairs().list("city/").await?;
/// while let Some(city) = cities.try_next().await? {
///     assert_eq!(city.pair.value, "Paris");
/// }
///
/// let backup: Vec<_> = node.pairs().export("").await?.try_collect().await?;
/// let imported = node.pairs().import(&backup.concat()[..]).await?;
/// assert_eq!(imported.stored, 2);
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Pairs<'a> {
    node: &'a Node,
    is_local: bool,
    ignores_expires: bool,
}

/// The pairs that a list or an export covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All pairs of the cluster, each confirmed by a read quorum.
    Cluster,
    /// The pairs of all nodes of a private network that this node reaches, each confirmed by a read
    /// quorum. Nodes that are away may have further pairs.
    Reachable {
        /// The number of those nodes that store pairs.
        nodes: usize,
    },
    /// The replicas and the leases in the store of this node. They are unconfirmed: other nodes may
    /// have further pairs, newer versions, and deletions. The validator is not asked.
    Node,
}

/// An item of [`Pairs::list`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedPair {
    /// The key.
    pub key: Bytes,
    /// Its value.
    pub pair: Pair,
    /// The end of the TTL that its writer has asked for. `None` if the pair is permanent, or a lease
    /// without a TTL.
    pub expires: Option<UnixTime>,
}

/// The items of a list or of an export, sorted by the first 55 bytes of their keys. An error is the
/// last item, and means that pairs are missing.
#[must_use = "streams do nothing unless polled"]
pub struct PairStream<T> {
    scope: Scope,
    items: BoxStream<'static, Result<T, PairsError>>,
}

/// The result of [`Pairs::drop_tombstones`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dropped {
    /// The replicas of tombstones that were removed, on all nodes together.
    pub replicas: u64,
    /// The storing nodes that were asked.
    pub nodes: usize,
}

/// Why an operation on all pairs has failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum PairsError {
    /// Too many storing nodes do not answer, or their stores fail.
    #[error("only {answering} of the {nodes} storing nodes answer")]
    Unanswered {
        /// The nodes that have answered each request.
        answering: usize,
        /// The nodes that count, including absent machines.
        nodes: usize,
    },
    /// Tombstones were kept, because a node has not learnt of them yet and still has the old values.
    /// All other tombstones were dropped. Try again after the next repair of that node.
    #[error("{kept} of the tombstones must stay, as a node still has their old values")]
    NotRepaired {
        /// The number of keys.
        kept: u64,
    },
    /// This node takes the kind of network from its bootstrap nodes, and none has answered yet.
    #[error("no bootstrap node has answered, so the kind of network is unknown")]
    UnknownNetworkKind,
    /// Tombstones expire by themselves in an open network.
    #[error("this node is part of an open network")]
    NotACluster,
    /// A lookup has failed, or the read of a pair has failed or was not confirmed.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl From<Unanswered> for PairsError {
    fn from(unanswered: Unanswered) -> Self {
        Self::Unanswered {
            answering: unanswered.answering,
            nodes: unanswered.machines,
        }
    }
}

impl Node {
    /// Lists, exports and imports key-value pairs, and drops their tombstones.
    #[must_use]
    pub const fn pairs(&self) -> Pairs<'_> {
        Pairs {
            node: self,
            is_local: false,
            ignores_expires: false,
        }
    }
}

impl Pairs<'_> {
    /// Makes a [`list`](Self::list) or an [`export`](Self::export) read only the store of this
    /// node, in any network. It then needs no peer, so the last surviving node can save its
    /// pairs. They are unconfirmed, and their scope is [`Scope::Node`]. Default false.
    #[must_use]
    pub const fn local(self, is_local: bool) -> Self {
        Self { is_local, ..self }
    }

    /// Lists the pairs whose keys begin with `prefix`, each once: all pairs of a cluster, those of
    /// the reachable nodes of a private network, or in an open network the pairs on this node.
    /// [`PairStream::scope`] says which.
    ///
    /// The list is not a snapshot: a pair that is written or deleted meanwhile may or may not be
    /// in it. Keys are hashed, so each storing node examines all its pairs, whatever the prefix.
    /// The stream holds 256 keys for each node, and at most 128 values.
    ///
    /// # Errors
    /// The call or the stream fails with [`PairsError::Unanswered`] if the
    /// silent nodes could be the only holders of an acknowledged pair, and with
    /// [`PairsError::Node`] if a pair cannot be confirmed. A client may fail with
    /// [`PairsError::UnknownNetworkKind`]. If the other nodes are lost, use [`local`](Self::local).
    pub async fn list(
        self,
        prefix: impl AsRef<[u8]>,
    ) -> Result<PairStream<ListedPair>, PairsError> {
        let prefix = Bytes::copy_from_slice(prefix.as_ref());
        let node = self.node.clone();
        if self.is_local || !self.network_kind().await?.is_trusted() {
            let scope = Scope::Node;
            let items = list::of_node(node, prefix);
            return Ok(PairStream { scope, items });
        }

        let (items, nodes) = list::of_network(node, prefix).await?;
        let scope = if self.node.network_kind().has_roster() {
            Scope::Cluster
        } else {
            Scope::Reachable { nodes }
        };
        Ok(PairStream { scope, items })
    }

    /// Returns the pairs of [`list`](Self::list) as JSON Lines, one line in each item:
    ///
    /// ```json
    /// {"key":"city","value":"Paris"}
    /// {"key":"session/7","value":{"base64":"/wA="},"expires":1893456000}
    /// ```
    ///
    /// Bytes that are not UTF-8 are in base64 (RFC 4648). `expires` is [`ListedPair::expires`] in
    /// seconds since 1970.
    ///
    /// # Errors
    /// As for [`list`](Self::list).
    pub async fn export(self, prefix: impl AsRef<[u8]>) -> Result<PairStream<Bytes>, PairsError> {
        let PairStream { scope, items } = self.list(prefix).await?;
        let items = items.map_ok(|listed| line::encode(&listed)).boxed();
        Ok(PairStream { scope, items })
    }

    /// Frees the space of the pairs that were deleted, or whose TTL has ended, at least `age` ago,
    /// on all nodes of a trusted network.
    ///
    /// In a cluster, a machine that is away and a restored backup later [set aside](Node::set_aside) their
    /// pairs that the cluster lacks. **In a private network, a node that was away for longer than `age`
    /// brings its old values back.** So does a node that still republishes an old value, in any network.
    /// Choose an age above the longest absence, and above the repair interval of one hour.
    ///
    /// # Errors
    /// [`PairsError::NotACluster`]. [`PairsError::Unanswered`] unless all voters answer; nothing
    /// is dropped if a voter is absent at the start. [`PairsError::NotRepaired`] if a node has missed
    /// deletions. [`QueryError::WrongClock`] if most peers have another time.
    ///
    /// # Cancel safety
    /// If the future is dropped, repair restores the tombstones that only some nodes have dropped.
    pub async fn drop_tombstones(self, age: Duration) -> Result<Dropped, PairsError> {
        if !self.network_kind().await?.is_trusted() {
            return Err(PairsError::NotACluster);
        }
        let (caller, machines) = Caller::find(self.node.clone()).await?;
        machines.check_all_answer()?;
        self.check_clock().await?;

        let announced = self.announce_drop().await?;
        let mut drop = TombstoneDrop::new(machines, announced.as_ref(), self.node.now() - age)?;
        let dropped = loop {
            match drop.advance()? {
                Step::Ask(round) => drop.on_answers(caller.ask(round).await),
                Step::Ready(dropped) => break dropped,
            }
        };

        if dropped.kept > 0 {
            return Err(PairsError::NotRepaired { kept: dropped.kept });
        }
        Ok(Dropped {
            replicas: dropped.replicas,
            nodes: dropped.machines,
        })
    }

    /// Announces a drop of tombstones to a cluster. Returns the roster once all voters have saved the
    /// drop, or after the last announcement.
    async fn announce_drop(self) -> Result<Option<Roster>, PairsError> {
        self.node.inner.engine.feed(Input::AnnounceDrop).await?;
        let mut announcements = 0;
        loop {
            let Some(roster) = self.node.refresh_roster().await? else {
                return Ok(None);
            };
            announcements += 1;
            if roster.unaware_of_drop == 0 || announcements == MAX_ANNOUNCEMENTS {
                return Ok(Some(roster));
            }
            tokio::time::sleep(ANNOUNCEMENT_INTERVAL).await;
        }
    }

    /// Fails if this node's clock is ahead of the clocks of most answering peers, as pairs would
    /// then seem older than they are.
    async fn check_clock(self) -> Result<(), NodeError> {
        let node = self.node;
        let peers = match node.closest(node.id().to_key()).await {
            Ok(closest) => closest.contacts,
            Err(NodeError::Query(QueryError::NoContacts)) => return Ok(()),
            Err(error) => return Err(error),
        };

        let earliest = node.now() - CLOCK_TOLERANCE;
        let pings = Vec::from_iter(
            peers
                .into_iter()
                .take(CHECKED_CLOCKS)
                .map(|peer| node.ping(peer)),
        );
        let pongs = Vec::from_iter(join_all(pings).await.into_iter().flatten());
        let behind = pongs.iter().filter(|pong| pong.unix < earliest).count();
        if 2 * behind > pongs.len() {
            return Err(QueryError::WrongClock.into());
        }
        Ok(())
    }

    async fn network_kind(self) -> Result<NetworkKind, PairsError> {
        // A joiner learns the kind of network from its peers.
        let _ = self.node.joined().await;
        let engine = &self.node.inner.engine;
        let is_known = engine
            .inspect(|machine| machine.config().knows_network_kind)
            .await?;

        let kind = self.node.network_kind();
        if is_known || kind.has_roster() {
            Ok(kind)
        } else {
            Err(PairsError::UnknownNetworkKind)
        }
    }
}

impl<T> PairStream<T> {
    /// The pairs that the stream covers.
    #[must_use]
    pub const fn scope(&self) -> Scope {
        self.scope
    }
}

impl<T> Stream for PairStream<T> {
    type Item = Result<T, PairsError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.items.poll_next_unpin(context)
    }
}

impl<T> fmt::Debug for PairStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PairStream")
            .field("scope", &self.scope)
            .finish_non_exhaustive()
    }
}
