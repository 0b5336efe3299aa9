//! Counts the holders of given immutable values, with one request to a peer for many keys.
//!
//! The census of a repair counts the replicas of what this node holds. This module also covers the
//! values that it does not hold, and so finds those that have no holder.

use futures::future::{BoxFuture, join_all};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::replication::summary::Prefix;
use kad_core::{Contact, Key, Kind, NodeId, QueryError};
use kad_net::quic::NodeAddress;
use parking_lot::Mutex;

use super::{CallError, Node};
use crate::NodeError;
use crate::engine::holdings::{self, Check, Holding, Holdings};

/// Regions of the key space that are counted at a time, each with a lookup and up to k calls.
const PARALLEL_REGIONS: usize = 4;

/// What the nodes that could hold a value have answered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HolderCount {
    /// Nodes that hold the value. With [`Check::Index`], counting may stop at the needed number.
    pub holders: usize,
    /// Nodes that have found their replica damaged.
    pub damaged: usize,
    /// Nodes that lack a good replica, and would accept one.
    pub lacking: usize,
    /// Nodes that lack a good replica, and have no space for one.
    pub full: usize,
    /// Nodes that the lookup has found, but that have failed to answer.
    pub failed: usize,
}

impl HolderCount {
    /// The nodes that hold the value or could hold it. Full nodes do not count.
    pub const fn possible(self) -> usize {
        self.holders + self.lacking + self.failed
    }

    fn add(&mut self, holding: Holding, accepts_records: bool) {
        self.holders += usize::from(holding == Holding::Held);
        self.damaged += usize::from(holding == Holding::Damaged);
        self.lacking += usize::from(holding != Holding::Held && accepts_records);
        self.full += usize::from(holding != Holding::Held && !accepts_records);
    }
}

/// Counts holders in any number of concurrent calls.
pub struct HolderCounter<'a> {
    node: &'a Node,
    check: Check,
    /// The holders after which a [`Check::Index`] asks no further node.
    wanted: usize,
    ignored: Option<NodeId>,
    /// All peers, once a lookup has shown that there are fewer than k.
    all_peers: Mutex<Option<Vec<Contact<NodeAddress>>>>,
}

/// The count of one key while nodes are asked.
struct Tally {
    key: Key,
    count: HolderCount,
    /// The positions of the nodes that are asked first.
    asked: Vec<usize>,
    /// Whether a node has declined to answer in bulk.
    needs_lookup: bool,
}

impl<'a> HolderCounter<'a> {
    /// A counter that makes this check of each value, and needs `wanted` holders.
    pub fn new(node: &'a Node, check: Check, wanted: usize) -> Self {
        Self {
            node,
            check,
            wanted,
            ignored: None,
            all_peers: Mutex::default(),
        }
    }

    /// Counts as if this node did not exist. It may be the local node.
    pub fn without(self, id: NodeId) -> Self {
        Self {
            ignored: Some(id),
            ..self
        }
    }

    /// The counts for ascending keys, in their order. A node without peers counts its own replicas.
    pub fn count<'b>(
        &'b self,
        keys: &'b [Key],
    ) -> BoxFuture<'b, Result<Vec<HolderCount>, NodeError>> {
        Box::pin(self.count_regions(keys))
    }

    async fn count_regions(&self, keys: &[Key]) -> Result<Vec<HolderCount>, NodeError> {
        let bits = self.node.region_bits().await?;
        let region = |key: &Key| Prefix::new(key.to_limbs()[0], bits);
        let regions = keys.chunk_by(|one, other| region(one) == region(other));
        let counting = Vec::from_iter(regions.map(|keys| self.count_region(keys)));
        let counts = stream::iter(counting).buffered(PARALLEL_REGIONS);
        counts.try_concat().await
    }

    async fn count_region(&self, mut keys: &[Key]) -> Result<Vec<HolderCount>, NodeError> {
        let mut counts = Vec::with_capacity(keys.len());
        while let Some(&first) = keys.first() {
            let peers = self.peers_near(first).await?;
            // A lookup has found all nodes that share more bits with its key than its last node.
            let shared_bits = |key: &Key| key.distance(first).leading_zeros();
            let last = peers.get(self.node.inner.config.k - 1);
            let known_bits = last.map_or(0, |last| shared_bits(&last.id.to_key()) + 1);
            let covered = keys.partition_point(|key| shared_bits(key) >= known_bits);
            let (near, rest) = keys.split_at(covered.max(1));
            counts.extend(self.count_at(peers, near).await?);
            keys = rest;
        }
        Ok(counts)
    }

    async fn peers_near(&self, key: Key) -> Result<Vec<Contact<NodeAddress>>, NodeError> {
        if let Some(peers) = self.all_peers.lock().clone() {
            return Ok(peers);
        }
        let mut peers = match self.node.closest_holders(key).await {
            Err(NodeError::Query(
                QueryError::NoContacts | QueryError::Unanswered | QueryError::NotAdmitted,
            )) => Vec::new(),
            peers => peers?,
        };
        if peers.len() < self.node.inner.config.k {
            // A node that stores nothing for others may have a lease on a value.
            let unused = self.node.inner.config.k - 1 - peers.len();
            let non_storing = self.node.inner.engine.inspect(move |machine| {
                let contacts = machine
                    .table()
                    .contacts()
                    .filter(|entry| !entry.stores && entry.failures == 0);
                Vec::from_iter(contacts.take(unused).map(|entry| entry.contact.clone()))
            });
            let mut non_storing = non_storing.await?;
            non_storing.retain(|contact| peers.iter().all(|peer| peer.id != contact.id));
            peers.append(&mut non_storing);
            *self.all_peers.lock() = Some(peers.clone());
        }
        Ok(peers)
    }

    /// Asks the nodes that should hold each key, and then the remaining nodes if replicas are
    /// missing.
    async fn count_at(
        &self,
        mut nodes: Vec<Contact<NodeAddress>>,
        keys: &[Key],
    ) -> Result<Vec<HolderCount>, NodeError> {
        nodes.push(self.node.local().clone());
        nodes.retain(|node| Some(node.id) != self.ignored);
        let tally = |&key: &Key| {
            let mut asked = Vec::from_iter(0..nodes.len());
            if self.check == Check::Index {
                asked.sort_unstable_by_key(|position| nodes[*position].id.distance(key));
                asked.truncate(self.wanted);
            }
            Tally {
                key,
                count: HolderCount::default(),
                asked,
                needs_lookup: false,
            }
        };
        let mut tallies = Vec::from_iter(keys.iter().map(tally));
        let is_short = |tally: &Tally| tally.count.holders < self.wanted;
        self.ask_all(&nodes, &mut tallies, |tally, node| {
            tally.asked.contains(&node)
        })
        .await;
        self.ask_all(&nodes, &mut tallies, |tally, node| {
            is_short(tally) && !tally.asked.contains(&node)
        })
        .await;

        for tally in tallies.iter_mut().filter(|tally| tally.needs_lookup) {
            match self.check {
                Check::Index if !is_short(tally) => {}
                Check::Index | Check::Read => self.look_up(tally).await?,
                // A lookup does not find expired values.
                Check::Undeleted => tally.count.failed += 1,
                // The call is optional, and a lookup needs the kind.
                Check::ReadMutable => {}
            }
        }
        Ok(tallies.into_iter().map(|tally| tally.count).collect())
    }

    /// Asks all nodes concurrently, each for the keys that `is_for` selects by the node's position.
    async fn ask_all(
        &self,
        nodes: &[Contact<NodeAddress>],
        tallies: &mut [Tally],
        is_for: impl Fn(&Tally, usize) -> bool,
    ) {
        let mut calls = Vec::new();
        for (position, node) in nodes.iter().enumerate() {
            let selected = (0..tallies.len()).filter(|index| is_for(&tallies[*index], position));
            let selected = Vec::from_iter(selected);
            let keys = Vec::from_iter(selected.iter().map(|index| tallies[*index].key));
            calls.push(async move { (selected, self.ask(node, &keys).await) });
        }
        for (selected, answer) in join_all(calls).await {
            for (position, index) in selected.into_iter().enumerate() {
                let tally = &mut tallies[index];
                match &answer {
                    Ok(answer) => tally
                        .count
                        .add(answer.by_key[position], answer.accepts_records),
                    Err(CallError::NoHandler | CallError::NoAnswer) => {
                        tally.count.lacking += 1;
                        tally.needs_lookup = true;
                    }
                    Err(_) => tally.count.failed += 1,
                }
            }
        }
    }

    async fn ask(&self, node: &Contact<NodeAddress>, keys: &[Key]) -> Result<Holdings, CallError> {
        let protocol = holdings::protocol();
        let mut all = Holdings {
            accepts_records: false,
            by_key: Vec::with_capacity(keys.len()),
        };
        for keys in keys.chunks(self.check.max_keys()) {
            let call = self
                .node
                .call(node.clone(), &protocol, self.check.request(keys));
            let answer = Box::pin(call).await.inspect_err(|error| {
                if matches!(error, CallError::Timeout | CallError::Transport(_)) {
                    // The next lookup leaves the peer out, if it is gone.
                    *self.all_peers.lock() = None;
                }
            })?;
            let holdings = Holdings::parse(&answer, keys.len()).ok_or(CallError::HandlerFailed)?;
            all.accepts_records = holdings.accepts_records;
            all.by_key.extend(holdings.by_key);
        }
        Ok(all)
    }

    /// Counts with FIND_VALUE, which each implementation answers after reading its replica.
    async fn look_up(&self, tally: &mut Tally) -> Result<(), NodeError> {
        let found =
            match Box::pin(self.node.diagnostics().holders(tally.key, Kind::Immutable)).await {
                Err(
                    NodeError::Query(_) | NodeError::QuorumNotMet { .. } | NodeError::Denied(_),
                ) => return Ok(()),
                found => found?,
            };
        let ids = found.iter().map(|holder| {
            let contact = holder.contact.as_ref();
            contact.map_or_else(|| self.node.id(), |contact| contact.id)
        });
        let holders = ids.filter(|id| Some(*id) != self.ignored).count();
        let count = &mut tally.count;
        count.lacking = (count.lacking + count.holders).saturating_sub(holders);
        count.holders = holders;
        Ok(())
    }
}
