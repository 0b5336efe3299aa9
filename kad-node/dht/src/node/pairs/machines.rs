//! Asks the machines of a cluster for pages of their pairs.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use kad_core::record::ReplicaClass;
use kad_core::{Contact, Input, Key};
use kad_net::quic::NodeAddress;

use super::PairsError;
use crate::engine::pairs::{self, Page, Visit};
use crate::node::Roster;
use crate::{CallError, Node, NodeError};

/// The nodes that are asked concurrently.
const PARALLEL_CALLS: usize = 64;

/// The keys that are handled together. Their values take at most 8 MiB.
const BATCH_KEYS: usize = 128;

/// The pause between two announcements of a drop, and the number of announcements.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(100);
const MAX_ANNOUNCEMENTS: usize = 100;

/// A storing node, and the progress through its pairs.
struct Machine {
    contact: Contact<NodeAddress>,
    /// The last key that its pages have covered.
    position: Key,
    has_failed: bool,
}

/// The storing nodes of a cluster.
pub(super) struct Machines {
    answering: Vec<Machine>,
    /// Their number, with the nodes that are absent or have failed.
    pub(super) nodes: usize,
    roster: Roster,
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
        };
        let nothing = Visit::List {
            prefix: Bytes::new(),
        }
        .encode(Page::END);

        match machine.call(node, nothing).await {
            Err(CallError::NoHandler) => return None,
            answer => machine.has_failed = answer.is_err(),
        }
        Some(machine)
    }
}

impl Machines {
    pub(super) async fn find(node: &Node) -> Result<Self, PairsError> {
        let roster = node.refresh_roster().await?;
        let roster = roster.filter(|roster| roster.deployment.is_some());
        let roster = roster.ok_or_else(|| NodeError::from(kad_core::QueryError::NoRoster))?;

        // A learner may have been a voter, or may have brought its own records.
        let machines = roster.machines.iter();
        let counted = machines.filter(|machine| machine.is_answering || machine.role.has_vote());
        let absent = counted
            .clone()
            .filter(|machine| !machine.is_answering)
            .count();
        let contacts = counted
            .filter(|machine| machine.is_answering)
            .filter_map(|machine| {
                if machine.id == node.id() {
                    return Some(node.local().clone());
                }
                Some(Contact::new(machine.id, machine.address.clone()?))
            });

        let probes = Vec::from_iter(contacts.map(|contact| Machine::probe(node, contact)));
        let probed: Vec<_> = stream::iter(probes)
            .buffer_unordered(PARALLEL_CALLS)
            .collect()
            .await;
        let answering = Vec::from_iter(probed.into_iter().flatten());
        Ok(Self {
            nodes: answering.len() + absent,
            answering,
            roster,
        })
    }

    /// Returns once all voters have saved that tombstones are about to be dropped.
    pub(super) async fn announce_drop(&self, node: &Node) -> Result<(), PairsError> {
        node.inner.engine.feed(Input::AnnounceDrop).await?;
        let mut unaware = 0;
        for _ in 0..MAX_ANNOUNCEMENTS {
            let roster = node.refresh_roster().await?;
            unaware = roster.map_or(self.nodes, |roster| roster.unaware_of_drop);
            if unaware == 0 {
                return Ok(());
            }
            tokio::time::sleep(ANNOUNCEMENT_INTERVAL).await;
        }
        Err(PairsError::Unanswered {
            answering: self.nodes.saturating_sub(unaware),
            nodes: self.nodes,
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

    /// Fails unless the nodes that still answer are a read quorum for each key.
    pub(super) fn check_coverage(&mut self) -> Result<(), PairsError> {
        self.answering.retain(|machine| !machine.has_failed);
        let answers = |id| {
            self.answering
                .iter()
                .any(|machine| machine.contact.id == id)
        };
        self.check(self.roster.is_covered_by(ReplicaClass::KeyValue, answers))
    }

    pub(super) fn check_all_answer(&mut self) -> Result<(), PairsError> {
        self.answering.retain(|machine| !machine.has_failed);
        self.check(self.answering.len() == self.nodes)
    }

    fn check(&self, is_enough: bool) -> Result<(), PairsError> {
        if !is_enough || self.answering.is_empty() {
            return Err(PairsError::Unanswered {
                answering: self.answering.len(),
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
