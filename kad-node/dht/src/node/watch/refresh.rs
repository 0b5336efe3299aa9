//! The task of one watch. It reads the records, and subscribes at some of the holders that this read has
//! found. It reads again if one of them has changed in between. It repeats this *refresh* when a
//! subscription ends.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::limits::Source;
use kad_core::{Contact, Event, Key, Kind, NodeId, Read};
use kad_net::quic::NodeAddress;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::comparison;
use super::subscriptions::Subscription;
use super::view::View;
use crate::connectivity::backoff::Backoff;
use crate::node::ReadOptions;
use crate::{Decision, Node, NodeError, RecordOrigin};

/// Holders at which a watch waits, including this node if it is known to be one. Two of them may be
/// dead or withhold changes.
const HOLDERS: usize = 3;

/// The interval between refreshes begins with the minimum, and doubles while holders keep failing.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// The longest interval after a failed read, and after the loss of the last holder.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A watch without failures is refreshed after this time for each node that its lookup has found,
/// in case all its holders withhold changes. A refresh takes a handshake with each node, so it
/// costs about 20 kB an hour.
const IDLE_INTERVAL_PER_NODE: Duration = Duration::from_secs(20 * 60);

/// The shortest interval between two warnings of a node about watches that poll.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct Refresher {
    node: Node,
    key: Key,
    view: watch::Sender<View>,
    local: Option<Subscription>,
    remote: Vec<Subscription>,
    /// The number of nodes that the latest lookup has found.
    nodes: usize,
    /// The holder whose subscription has ended last.
    failed: Option<NodeId>,
    /// Changes when the records of the view have to be validated again.
    policy_changes: watch::Receiver<()>,
    /// Whether the validator has postponed a record of the view since the latest such change.
    is_undecided: bool,
}

impl Refresher {
    pub(super) fn new(node: Node, view: watch::Sender<View>) -> Self {
        let key = view.borrow().key;
        Self {
            policy_changes: node.inner.policy.changes(),
            node,
            key,
            view,
            local: None,
            remote: Vec::new(),
            nodes: 0,
            failed: None,
            is_undecided: false,
        }
    }

    /// Refreshes the watch whenever its holders may have changed, and periodically otherwise.
    pub(super) async fn run(mut self) -> Infallible {
        let mut backoff = Backoff::new(MIN_INTERVAL, MAX_INTERVAL);
        let mut most_holders = 0;
        let mut complete_at = Instant::now();

        loop {
            let events = self.node.events();
            let isolated = isolated(self.node.events());
            let result = self.refresh().await;
            let refreshed = Instant::now();

            // `pause` is the backoff before the next refresh, and `interval` is how long to wait if
            // nothing triggers a refresh.
            let mut pause = backoff.next_delay();
            let mut interval = IDLE_INTERVAL_PER_NODE * self.nodes.max(1) as u32;
            most_holders = most_holders
                .min(self.wanted_remote())
                .max(self.remote.len());
            if let Err(error) = result {
                self.view.send_modify(|view| {
                    view.failure = Some(error);
                    view.failures += 1;
                });
                pause = pause.min(RETRY_INTERVAL);
                interval = pause;
            } else if self.remote.is_empty() && !self.is_holder() {
                self.warn();
                interval = pause;
            } else if self.is_undecided || self.view.borrow().needs_completion() {
                // Retry soon, because the subscribed holders lack records, or the validator has
                // postponed a decision.
                interval = pause;
            } else if self.remote.len() < most_holders {
                // A holder is missing, and no event will announce its restart. Wait as long as it
                // has been missing, which doubles the interval each time.
                interval = interval.min(complete_at.elapsed());
            }

            let mut policy_changes = self.policy_changes.clone();
            tokio::select! {
                () = sleep(interval) => {}
                () = self.holders_changed(events) => {}
                Ok(()) = policy_changes.changed() => pause = Duration::ZERO,
            }

            if self.remote.len() == most_holders {
                complete_at = Instant::now();
            }
            if refreshed.elapsed() > 2 * MAX_INTERVAL {
                backoff.reset();
            }

            // Back off, so that a faulty holder cannot trigger refreshes in a tight loop. The pause
            // is cut short only if all subscriptions have ended or the node is isolated.
            sleep_until(refreshed + pause.min(RETRY_INTERVAL)).await;
            let all_ended = join_all(self.remote.iter_mut().map(Subscription::ended));
            tokio::select! {
                biased;
                _ = timeout_at(refreshed + pause, all_ended) => {}
                () = isolated => {}
            }
        }
    }

    async fn refresh(&mut self) -> Result<(), NodeError> {
        self.revalidate().await;
        let node = self.node.clone();
        let (client, is_first) = {
            let view = self.view.borrow();
            (view.client, view.read.is_none())
        };

        // The first value of the application's watch takes as long as a get, and waits for no other watch.
        let refreshes = &node.inner.subscriptions.refreshes;
        let source = client.unwrap_or(Source::UNKNOWN);
        let mut permit = None;
        if !is_first || client.is_some() {
            permit = Some(refreshes.acquire(source).await);
        }
        self.local = Subscription::start(&node, node.local(), &self.view).await;
        let (closest, result) = self.read(is_first).await;
        let _permit = match permit {
            Some(permit) => permit,
            None => refreshes.acquire(source).await,
        };

        self.nodes = closest.len();
        if self.subscribe(closest).await {
            return self.read(false).await.1;
        }
        result
    }

    /// Subscribes at some of the closest nodes. Returns whether one of them may have a change that the view
    /// lacks, and that the subscription does not report.
    async fn subscribe(&mut self, closest: Vec<Contact<NodeAddress>>) -> bool {
        let start = async |holder| {
            let subscription = Subscription::start(&self.node, holder, &self.view).await?;
            let is_ahead = comparison::is_ahead(&self.node, holder, &self.view).await;
            Some((subscription, is_ahead))
        };

        let candidates = self.by_preference(closest);
        let mut candidates = candidates.iter();
        let wanted = self.wanted_remote();
        let mut started = Vec::new();
        while started.len() < wanted && candidates.len() > 0 {
            let next = candidates.by_ref().take(wanted - started.len());
            started.extend(join_all(next.map(start)).await.into_iter().flatten());
        }

        let (remote, are_ahead): (Vec<_>, Vec<_>) = started.into_iter().unzip();
        self.remote = remote;
        are_ahead.contains(&true)
    }

    /// Removes the refused records from the view, if the deny list or the validator's state has changed.
    async fn revalidate(&mut self) {
        let has_changed = self.policy_changes.borrow_and_update().has_changed();
        if !has_changed && !self.is_undecided {
            return;
        }
        let records = Vec::from_iter(self.view.borrow().records().cloned());
        let decisions = self
            .node
            .inner
            .policy
            .decide_all(&records, RecordOrigin::Local, Source::UNKNOWN)
            .await;
        self.is_undecided = decisions.contains(&Decision::Later);
        self.view.send_modify(|view| {
            for (record, decision) in records.iter().zip(decisions) {
                if matches!(decision, Decision::Refuse(_)) {
                    view.remove_unchanged(record);
                }
            }
        });
    }

    /// The first third of the known nodes stay holders when some nodes join. The choice among them is
    /// random, which spreads the watchers of a key, and gives the closest ids no power over all of
    /// them. In an open network, each subnet has one node before any subnet has two.
    fn by_preference(&self, mut holders: Vec<Contact<NodeAddress>>) -> Vec<Contact<NodeAddress>> {
        let node = &self.node.inner;
        let order = node.environment.random();
        let first = node.config.k.div_ceil(3).min(holders.len());
        holders[..first].sort_by_cached_key(|holder| {
            (
                !node.subscriptions.has_session(holder.id),
                super::rank(&order, holder.id),
            )
        });
        let mut subnets = BTreeSet::new();
        let (mut holders, repeated): (Vec<_>, Vec<_>) = holders.into_iter().partition(|holder| {
            node.network_kind.borrow().is_trusted() || subnets.insert(Source::of(holder))
        });
        holders.extend(repeated);
        holders.sort_by_key(|holder| Some(holder.id) == self.failed);
        holders
    }

    /// Reads the records into the view, and returns the closest nodes. Later reads ask all holders, as a write
    /// in progress may have reached only those with the subscriptions.
    async fn read(&self, is_first: bool) -> (Vec<Contact<NodeAddress>>, Result<(), NodeError>) {
        let kind = self.view.borrow().kind;
        let read = match kind {
            Kind::Provider => Read::Providers(usize::MAX),
            _ if is_first => Read::of(kind),
            _ => Read::All,
        };
        let before = Vec::from_iter(self.view.borrow().records().cloned());
        let options = ReadOptions::ALLOW_STALE;
        let (found, stats) = match self.node.find(self.key, kind, read, options).await {
            Ok(found) => found,
            Err(error) => return (Vec::new(), Err(error)),
        };
        let failure = self.node.check_confirmed(kind, &found, stats).err();

        self.view.send_modify(|view| {
            view.failure.clone_from(&failure);
            let is_complete = found.is_confirmed() && (found.is_complete || !kind.has_subkeys());
            view.is_authoritative = is_complete && self.node.network_kind().has_roster();
            if view.is_authoritative {
                view.overrule(&before, &found);
            } else if is_complete {
                view.remove_lapsed(&before, &found);
            }
            view.on_read(&found, stats, self.node.now());
        });
        (found.closest, failure.map_or(Ok(()), Err))
    }

    /// Whether each storing node holds each signed record.
    fn is_network_small(&self) -> bool {
        self.nodes < self.node.inner.config.k
    }

    fn is_holder(&self) -> bool {
        self.is_network_small()
            && self.local.is_some()
            && self.node.is_storing()
            && self.node.inner.subscriptions.feed.is_writable()
    }

    fn wanted_remote(&self) -> usize {
        HOLDERS - usize::from(self.is_holder())
    }

    fn warn(&self) {
        let mut next = self.node.inner.subscriptions.next_warning.lock();
        if *next <= Instant::now() {
            *next = Instant::now() + WARNING_INTERVAL;
            tracing::warn!(key = %self.key,
                "a watch reports changes up to a minute late: its holders are busy or unreachable, \
                 or this node watches too many keys");
        }
    }

    /// Waits until a subscription ends, its holder leaves the routing table, the node is isolated
    /// or joins again, or a missing holder may have appeared.
    async fn holders_changed(&mut self, mut events: broadcast::Receiver<Event<NodeAddress>>) {
        let lacks_holders = self.remote.len() < self.wanted_remote() && self.is_network_small();
        // The loss of any machine may leave a small cluster without a quorum.
        let is_each_a_voter = self.is_network_small() && self.node.network_kind().has_roster();
        let holders = Vec::from_iter(self.remote.iter().map(|remote| remote.holder));
        let subscriptions = self.remote.iter_mut().chain(&mut self.local);
        let mut ended: FuturesUnordered<_> = subscriptions.map(Subscription::ended).collect();
        loop {
            tokio::select! {
                Some(holder) = ended.next() => {
                    self.failed = Some(holder);
                    return;
                }
                event = events.recv() => match event {
                    Ok(Event::Joined { .. } | Event::Isolated) => return,
                    Ok(Event::ContactRemoved(id)) if is_each_a_voter || holders.contains(&id) => return,
                    Ok(Event::ContactAdded(_)) | Err(_) if lacks_holders => return,
                    // The channel stays open while this task has the node.
                    _ => {}
                },
            }
        }
    }
}

/// Waits until the node has lost all its contacts.
async fn isolated(mut events: broadcast::Receiver<Event<NodeAddress>>) {
    loop {
        let event = events.recv().await;
        if matches!(event, Ok(Event::Isolated) | Err(RecvError::Closed)) {
            return;
        }
    }
}
