//! Finds all storing nodes of a cluster, and asks them for pages of their pairs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::join;
use futures::stream::{self, StreamExt as _};
use kad_core::record::MAX_RECORD;
use kad_core::replication::summary::Prefix;
use kad_core::{Contact, Kademlia, Key, NodeId, QueryError};
use kad_net::quic::NodeAddress;

use super::PairsError;
use crate::engine::pairs::{self, Page, Visit};
use crate::{CallError, Node, NodeError};

/// The nodes that are asked concurrently.
const PARALLEL_CALLS: usize = 64;

/// The keys that are handled together. Their values take at most 8 MiB.
const BATCH_KEYS: usize = 128;

/// A storing node, and the progress through its pairs.
struct Machine {
    contact: Contact<NodeAddress>,
    /// The last key that its pages have covered.
    position: Key,
    has_failed: bool,
    /// Whether repair may have withheld pairs from it for lack of space.
    is_full: bool,
}

/// The storing nodes of a cluster.
pub(super) struct Machines {
    answering: Vec<Machine>,
    /// Their number, with the nodes that are absent or have failed.
    pub(super) nodes: usize,
    k: usize,
}

impl Machine {
    /// The keys of the next page; none if the node fails.
    async fn next_page(&mut self, node: &Node, visit: &Visit) -> Vec<Key> {
        let Some(page) = self.page(node, visit, self.position).await else {
            return Vec::new();
        };
        self.position = page.last;
        page.keys
    }

    async fn page(&mut self, node: &Node, visit: &Visit, after: Key) -> Option<Page> {
        let answer = self.call(node, visit.encode(after)).await;
        let page = answer.ok().and_then(|answer| Page::decode(&answer, after));
        self.has_failed |= page.is_none();
        page
    }

    /// Repeats a failed call once, as a long list would otherwise lose its nodes one by one.
    async fn call(&self, node: &Node, request: Bytes) -> Result<Bytes, CallError> {
        let protocol = pairs::protocol();
        let call = || node.call(self.contact.clone(), &protocol, request.clone());
        match call().await {
            Err(CallError::Timeout | CallError::Transport(_) | CallError::Busy) => call().await,
            answer => answer,
        }
    }

    /// `None` if the node stores no pairs.
    async fn probe(node: &Node, contact: Contact<NodeAddress>) -> Option<Self> {
        let mut machine = Self {
            contact,
            position: Page::START,
            has_failed: false,
            is_full: false,
        };
        let nothing = Visit::List {
            prefix: Bytes::new(),
        }
        .encode(Page::END);

        let (answer, free) = join(machine.call(node, nothing), machine.free_bytes(node)).await;
        match answer {
            Err(CallError::NoHandler) => return None,
            answer => machine.has_failed = answer.is_err(),
        }
        machine.is_full = free.is_none_or(|free| free < MAX_RECORD as u64);
        Some(machine)
    }

    async fn free_bytes(&self, node: &Node) -> Option<u64> {
        if self.contact.id == node.id() {
            return Some(node.inner.storage.stats().free_bytes);
        }
        let space = node.diagnostics().space(self.contact.clone()).await;
        space.ok().map(|space| space.free)
    }
}

impl Machines {
    pub(super) async fn find(node: &Node) -> Result<Self, PairsError> {
        let mut servers = find_servers(node).await?;
        if node.is_storing() {
            servers.insert(node.id(), node.local().clone());
        }
        let probes = Vec::from_iter(
            servers
                .into_values()
                .map(|contact| Machine::probe(node, contact)),
        );
        let probed: Vec<_> = stream::iter(probes)
            .buffer_unordered(PARALLEL_CALLS)
            .collect()
            .await;
        let answering = Vec::from_iter(probed.into_iter().flatten());

        node.cluster().count_storing_nodes().await?;
        let engine = &node.inner.engine;
        let known = engine
            .inspect(|machine| machine.storing_nodes().to_vec())
            .await?;
        let counted = engine.inspect(Kademlia::count_storing_nodes).await?;
        let is_cut_off = engine.inspect(Kademlia::is_cut_off).await?;

        // Only a storing node is notified when a machine leaves.
        let is_found = |id| answering.iter().any(|machine| machine.contact.id == id);
        let absent = known
            .iter()
            .filter(|known| node.is_storing() && !is_found(known.contact.id))
            .count();

        // A node of a large cluster counts only the machines near its own id.
        let nodes = counted.max(answering.len() + absent.max(is_cut_off.into()));
        Ok(Self {
            answering,
            nodes,
            k: node.inner.config.k,
        })
    }

    /// Sends a visit of given keys to all nodes. Returns each key once for each node that names it.
    pub(super) async fn ask_all(
        &mut self,
        node: &Node,
        visit: &Visit,
    ) -> Result<Vec<Key>, PairsError> {
        let calls = Vec::from_iter(
            self.answering
                .iter_mut()
                .map(|machine| machine.page(node, visit, Page::START)),
        );
        let pages: Vec<_> = stream::iter(calls)
            .buffer_unordered(PARALLEL_CALLS)
            .collect()
            .await;
        self.check_all_answer()?;
        Ok(pages
            .into_iter()
            .flatten()
            .flat_map(|page| page.keys)
            .collect())
    }

    /// Fails if the silent nodes are a majority of a replica set, which is all that a write needs.
    pub(super) fn check_coverage(&mut self) -> Result<(), PairsError> {
        // A read needs a majority too, so half of a small cluster is not enough.
        self.check(self.nodes.min(self.k).saturating_sub(1) / 2)?;

        // As in a read, full nodes do not make up for two or more silent nodes that are a
        // majority of the other nodes.
        let silent = self.nodes - self.answering.len();
        let full = self.answering.iter().filter(|machine| machine.is_full);
        let full = full.count();
        if self.nodes <= self.k && silent > (self.answering.len() - full).max(1) {
            return Err(PairsError::Full {
                full,
                silent,
                nodes: self.nodes,
            });
        }
        Ok(())
    }

    pub(super) fn check_all_answer(&mut self) -> Result<(), PairsError> {
        self.check(0)
    }

    fn check(&mut self, may_be_silent: usize) -> Result<(), PairsError> {
        self.answering.retain(|machine| !machine.has_failed);
        let answering = self.answering.len();
        if answering == 0 || self.nodes - answering > may_be_silent {
            return Err(PairsError::Unanswered {
                answering,
                nodes: self.nodes,
            });
        }
        Ok(())
    }
}

/// The union of the keys of all storing nodes, in ascending order.
pub(super) struct ClusterKeys {
    pub(super) node: Node,
    visit: Visit,
    pub(super) machines: Machines,
    /// Keys that were named and not returned yet: at most one page of each machine.
    pending: BTreeSet<Key>,
}

impl ClusterKeys {
    pub(super) fn new(node: Node, mut machines: Machines, visit: Visit) -> Self {
        for machine in &mut machines.answering {
            machine.position = Page::START;
        }
        Self {
            node,
            visit,
            machines,
            pending: BTreeSet::new(),
        }
    }

    /// The next keys; none at the end.
    pub(super) async fn next(&mut self) -> Result<Vec<Key>, PairsError> {
        loop {
            // No machine can name a key again that all of them have passed.
            let positions = self
                .machines
                .answering
                .iter()
                .map(|machine| machine.position);
            let covered = positions.min().unwrap_or(Page::END);
            let keys = Vec::from_iter(
                self.pending
                    .extract_if(..=covered, |_| true)
                    .take(BATCH_KEYS),
            );
            if !keys.is_empty() || covered == Page::END {
                return Ok(keys);
            }

            let behind = self
                .machines
                .answering
                .iter_mut()
                .filter(|machine| machine.position == covered);
            let calls =
                Vec::from_iter(behind.map(|machine| machine.next_page(&self.node, &self.visit)));
            let pages: Vec<_> = stream::iter(calls)
                .buffer_unordered(PARALLEL_CALLS)
                .collect()
                .await;
            self.pending.extend(pages.into_iter().flatten());
            self.machines.check_coverage()?;
        }
    }
}

/// All other servers that answer. A lookup has found all nodes under a prefix if it has also found
/// a node outside of it; otherwise both halves of the prefix get lookups of their own.
async fn find_servers(node: &Node) -> Result<BTreeMap<NodeId, Contact<NodeAddress>>, NodeError> {
    let mut servers = BTreeMap::new();
    let mut prefixes = vec![Prefix::ALL];
    while let Some(prefix) = prefixes.pop() {
        let closest = match node.closest(prefix.first()).await {
            Ok(closest) => closest.contacts,
            Err(NodeError::Query(QueryError::NoContacts | QueryError::Unanswered))
                if servers.is_empty() =>
            {
                break;
            }
            Err(error) => return Err(error),
        };

        let inside = closest
            .iter()
            .filter(|contact| prefix.contains(contact.id.to_key()));
        if inside.count() >= node.inner.config.k {
            prefixes.extend(prefix.halves().into_iter().flatten());
        }
        servers.extend(closest.into_iter().map(|contact| (contact.id, contact)));
    }
    Ok(servers)
}
