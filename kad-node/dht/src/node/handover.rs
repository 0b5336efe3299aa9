//! Hands the records of a temporary node over while it stops.
//!
//! Unlike a [leaving](super::Cluster::leave) node, this node cannot stay, and most of its peers may
//! be stopping too. So it first becomes a client: stopping nodes then drop each other from their
//! routing tables, and find only the nodes that stay. A peer that begins to stop later passes the
//! records on again.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, Either, maybe_done, select};
use futures::stream::FuturesUnordered;
use kad_core::cluster::leaving::{NextRepair, Repairs};
use kad_core::protocol::Space;
use kad_core::{Command, Contact, Input, Kademlia, QueryError};
use tokio::time::{sleep, timeout};

use super::Node;
use crate::engine::handle::contacts_of;
use crate::{NodeAddress, NodeError};

/// The time limit of a handover. Docker kills a process 10 s after SIGTERM.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(7);

/// The pause before silent contacts are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of the handover in a [shutdown](Node::shutdown).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Handover {
    /// The replicas that were sent to other nodes.
    pub sent: u64,
    /// The records that no remaining node was found to hold. `None` if the time ran out, or the store
    /// failed, before all records were counted.
    pub lost: Option<u64>,
    /// Whether all other storing nodes had stopped or left in order, or there were none. The records
    /// then end with their network, which is not a failure.
    pub was_last_node: bool,
}

impl Handover {
    /// Whether a network that goes on may lack records of this node.
    pub(super) fn has_failed(self) -> bool {
        self.lost != Some(0) && !self.was_last_node
    }
}

impl Node {
    /// `None` if there is nothing to do, or the node has stopped. Boxed, so that the callers of
    /// `shutdown` do not compile it again.
    pub(super) fn hand_over(&self) -> BoxFuture<'_, Option<Handover>> {
        Box::pin(async move {
            let may_hold_replicas =
                self.is_storing() || self.inner.was_server.load(Ordering::Relaxed);
            // The peers would forget the other process with this key.
            if !self.inner.is_temporary
                || !may_hold_replicas
                || self.diagnostics().has_duplicate_key()
            {
                return None;
            }
            self.hand_over_in_time().await.ok()
        })
    }

    async fn hand_over_in_time(&self) -> Result<Handover, NodeError> {
        let engine = &self.inner.engine;
        let before = engine.inspect(|machine| machine.stats()).await?;
        engine.feed(Input::SetLeaving { is_leaving: true }).await?;
        self.leave_roster(HANDOVER_TIMEOUT).await?;
        engine.feed(Input::SetMode { client_mode: true }).await?;

        let mut lost = None;
        // Without a count, `lost` shows any failure.
        let _ = timeout(HANDOVER_TIMEOUT, self.reach_majority(&mut lost)).await;

        let was_last_node = engine.inspect(Kademlia::is_last_node).await?;
        if self.inner.storage.stats().records == 0 {
            lost = Some(0);
        }

        match lost {
            Some(0) => {}
            // A node that has always been alone is expected to lose its records.
            _ if before.contacts_added == 0 => {}
            Some(records) => {
                tracing::warn!(records, "records are lost, as no other node has taken them");
            }
            None => tracing::warn!("the handover has not ended in time, so records may be lost"),
        }
        let after = engine.inspect(|machine| machine.stats()).await?;
        let sent = after.records_pushed.saturating_sub(before.records_pushed);
        Ok(Handover {
            sent,
            lost,
            was_last_node,
        })
    }

    /// Sends the records to the nodes that answer, and then to the nodes that answer late.
    async fn reach_majority(&self, lost: &mut Option<u64>) -> Result<(), NodeError> {
        let k = self
            .inner
            .engine
            .inspect(|machine| machine.config().k)
            .await?;
        let is_small_network = self.count_answering().await? < k;

        let mut notifying = pin!(maybe_done(self.notify_contacts(Vec::new())));
        let sent = match select(&mut notifying, pin!(self.send_records(lost))).await {
            Either::Left(((), sending)) => sending.await?,
            Either::Right((sent, _)) => sent?,
        };

        // Each node of a small network gets all records, so silent contacts need not delay the stop.
        if is_small_network && sent == 0 {
            return Ok(());
        }
        notifying.as_mut().await;
        let mut silent = notifying.take_output().transpose()?.unwrap_or_default();

        // The silent contacts may only be stalled. If they are a quorum, their reads would miss the
        // records until their next repair.
        loop {
            let answering = self.count_answering().await?;
            let is_minority = (1..k).contains(&answering) && answering <= silent.len();
            self.send_records(lost).await?;
            if !is_minority {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
            silent = self.notify_contacts(silent).await?;
        }
    }

    /// The number of storing contacts that have answered their latest request.
    async fn count_answering(&self) -> Result<usize, NodeError> {
        let count = self.inner.engine.inspect(|machine| {
            let contacts = machine.table().contacts();
            contacts
                .filter(|entry| entry.stores && entry.failures == 0)
                .count()
        });
        count.await
    }

    /// Lets all contacts and these former contacts stop counting this node. The answers show which
    /// contacts stop too. Returns the contacts that have not answered.
    async fn notify_contacts(
        &self,
        mut contacts: Vec<Contact<NodeAddress>>,
    ) -> Result<Vec<Contact<NodeAddress>>, NodeError> {
        let engine = &self.inner.engine;
        let id = self.id();
        let notify = async |peer: Contact<NodeAddress>| {
            let contact = peer.clone();
            let error = if self.network_kind().is_trusted() {
                engine
                    .ask::<Space>(Command::Forget { contact, id })
                    .await
                    .err()
            } else {
                self.ping(contact).await.err()
            };
            (peer, error)
        };

        // Replacements take the slots of the contacts that stop, so each answer may bring a contact.
        let mut notified = HashSet::new();
        let mut requests = FuturesUnordered::new();
        let mut silent = Vec::new();
        loop {
            contacts.extend(engine.inspect(contacts_of).await?);
            let new = contacts
                .drain(..)
                .filter(|contact| notified.insert(contact.id));
            requests.extend(new.map(&notify));

            match requests.next().await {
                Some((peer, Some(NodeError::Query(QueryError::Unanswered)))) => silent.push(peer),
                Some(_) => {}
                None => return Ok(silent),
            }
        }
    }

    /// Repairs until the records have their replicas, or no node takes them. Keeps the latest count in
    /// `lost`, and returns the number of replicas that were sent.
    async fn send_records(&self, lost: &mut Option<u64>) -> Result<u64, NodeError> {
        // An empty write returns once the records that this node has accepted are visible.
        self.inner.storage.remove(Vec::new()).await?;

        let mut sent = 0;
        let mut repairs = Repairs::of_stopping_node();
        loop {
            let repaired = self.repair().await?;
            sent += repaired.census.map_or(0, |census| census.sent);
            let census = repaired.census.filter(|_| repaired.is_complete);
            *lost = census.map(|census| census.only_here).or(*lost);

            let is_alone = self.inner.engine.inspect(Kademlia::is_last_node).await?;
            let is_hopeless = is_alone && census.is_some_and(|census| census.sent == 0);
            match repairs.on_repaired(repaired) {
                Ok(NextRepair::After(pause)) if !is_hopeless => sleep(pause).await,
                _ => return Ok(sent),
            }
        }
    }
}
