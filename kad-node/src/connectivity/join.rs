//! Joining the network at the start, and again after the loss of all contacts or a change of network.

mod partition;
mod reachability_check;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Command, Contact, MAX_SEEDS, outcome};
use kad_net::Transport;
use tokio::sync::watch;

use self::partition::PARTITION_CHECK_INTERVAL;
#[cfg(feature = "mainline")]
pub(crate) use self::partition::{merge_partitions, random_below};
use self::reachability_check::INITIAL_BOOTSTRAP_DIALS;
pub(crate) use self::reachability_check::{CHECK_TIMEOUT, ReachabilityCheck};
use super::role::Reachability;
use crate::engine::handle::WeakDriverHandle;
use crate::engine::membership::{JoinState, RecentContacts, TableState};
use crate::error::{JoinError, NodeError};
use crate::peer::{Peer, identify};

/// The pause after the first failed attempt; it doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest pause between attempts: the node is back at most this long after its network is.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The other bootstrap nodes are awaited for at most this long once one has answered: three round trips of a bad path.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// They are awaited for at least this long, as busy machines answer late.
const MIN_GRACE_PERIOD: Duration = Duration::from_millis(50);
/// Between these limits, they are awaited for this multiple of the time that the first answer took.
const GRACE_FACTOR: u32 = 4;

/// How long a node without bootstrap nodes waits for mDNS before it reports that it is alone. mDNS answers within a
/// tenth of a second, and repeats a lost query after one.
const MDNS_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay after a change of network, as addresses and routes appear one by one.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

/// The task that joins the network.
pub(crate) struct Joiner<T: Transport> {
    pub(crate) transport: Arc<T>,
    pub(crate) engine: WeakDriverHandle<T::Address>,
    pub(crate) peers: Vec<Peer>,
    /// Whether mDNS may find the first contact.
    pub(crate) uses_mdns: bool,
    /// Counts changes of network.
    pub(crate) network_changes: Option<watch::Receiver<u64>>,
    /// A new reservation at a relay shows that an outage is over.
    pub(crate) reachability: Option<watch::Receiver<Reachability<T::Address>>>,
    /// Contacts of the last run, and those added since.
    pub(crate) recent_contacts: RecentContacts<T::Address>,
    pub(crate) state: watch::Sender<JoinState>,
    /// Set if the node has to find out whether it is reachable before it joins.
    pub(crate) proof: Option<ReachabilityCheck<T::Address>>,
    /// Set while joining through known nodes fails, so that members are looked for in the Mainline DHT; `None` if the
    /// node does not use it.
    pub(crate) bootstrap_failed: Option<watch::Sender<bool>>,
}

impl<T: Transport> Joiner<T> {
    /// Joins, waits until all contacts are lost or the network has changed, and joins again; ends with the node.
    pub(crate) async fn run(mut self, mut table_state: watch::Receiver<TableState>) {
        let mut pause = MIN_RETRY_DELAY;
        let mut network_changes = self.network_changes.take();
        let mut proof = self.proof.take();
        loop {
            let mut was_contacted = false;
            let has_new_relay = new_relay(self.reachability.clone());
            match self.attempt_reporting(&mut table_state, &mut proof).await {
                Err(JoinError::Stopped) => return,
                Err(JoinError::NoBootstrapNodes) if self.bootstrap_failed.is_none() => {
                    if !self.wait_for_contact(&mut table_state).await {
                        return;
                    }
                    was_contacted = *table_state.borrow() == TableState::HasContacts;
                }
                // Errors during a shutdown are expected.
                Err(_) if self.engine.is_gone() => return,
                Err(error) => {
                    let has_tried = error != JoinError::NoBootstrapNodes;
                    self.report(error, pause);
                    // Another node may contact this one before the next attempt.
                    let contacted = async {
                        table_state
                            .wait_for(|&table_state| table_state > TableState::Empty)
                            .await
                            .is_ok()
                    };
                    let found = tokio::select! {
                        found = tokio::time::timeout(pause, contacted) => found,
                        () = has_new_relay => Ok(true),
                        () = moved(&mut network_changes) => {
                            pause = MIN_RETRY_DELAY;
                            tokio::time::sleep(SETTLE_DELAY).await;
                            continue;
                        }
                    };
                    pause = (pause * 2).min(MAX_RETRY_DELAY);
                    match found {
                        Ok(false) => return,
                        // Join through the new contact, and try the bootstrap nodes again as well.
                        Ok(true) if has_tried => tokio::time::sleep(MIN_RETRY_DELAY).await,
                        Ok(true) | Err(_) => {}
                    }
                    continue;
                }
                Ok(()) => {}
            }
            pause = MIN_RETRY_DELAY;
            self.state.send_replace(JoinState::Joined);
            self.set_bootstrap_failed(false);
            if was_contacted {
                // The first contact may belong to a network that already exists. If this lookup fails, the next bucket
                // refresh replaces it.
                let target = self.transport.local().id.to_key();
                let _ = self
                    .engine
                    .ask::<outcome::Closest<_>>(Command::FindNode { target })
                    .await;
            }
            if !self.wait_for_rejoin(&mut table_state, &mut network_changes).await {
                return;
            }
        }
    }

    /// Reports a failed attempt. The search in the Mainline DHT reports the first one, if it fails too.
    fn report(&self, error: JoinError, retry_in: Duration) {
        self.set_bootstrap_failed(true);
        if error == JoinError::NoBootstrapNodes {
            return;
        }
        tracing::warn!(
            %error,
            ?retry_in,
            "could not join; check that the bootstrap nodes run, and that this network allows outgoing UDP"
        );
        if self.bootstrap_failed.is_none() || *self.state.borrow() != JoinState::Joining {
            self.state.send_replace(JoinState::Failed(error));
        }
    }

    fn set_bootstrap_failed(&self, bootstrap_failed: bool) {
        if let Some(sender) = &self.bootstrap_failed {
            sender.send_if_modified(|before| std::mem::replace(before, bootstrap_failed) != bootstrap_failed);
        }
    }

    /// Waits until all contacts are lost or the network has changed; false if the node has stopped.
    async fn wait_for_rejoin(
        &self,
        table_state: &mut watch::Receiver<TableState>,
        network_changes: &mut Option<watch::Receiver<u64>>,
    ) -> bool {
        loop {
            let lost = async {
                let lost = table_state
                    .wait_for(|&table_state| table_state == TableState::Empty)
                    .await;
                lost.is_ok()
            };
            tokio::select! {
                is_running = lost => return is_running,
                () = moved(network_changes) => {
                    // Announces the new address to others, and removes contacts that are unreachable from here.
                    tokio::time::sleep(SETTLE_DELAY).await;
                    return true;
                }
                () = tokio::time::sleep(PARTITION_CHECK_INTERVAL), if !self.peers.is_empty() => {}
            }
            self.check_for_partition().await;
        }
    }

    /// Waits for the first contact; false if the node has stopped.
    async fn wait_for_contact(&self, table_state: &mut watch::Receiver<TableState>) -> bool {
        if self.uses_mdns {
            // A node found by mDNS is used to join at once.
            let neighbours = table_state.wait_for(|&table_state| table_state == TableState::Joined);
            if let Ok(joined) = tokio::time::timeout(MDNS_TIMEOUT, neighbours).await {
                return joined.is_ok();
            }
        }
        if *table_state.borrow() == TableState::Empty {
            self.state.send_replace(JoinState::Alone);
        }
        table_state
            .wait_for(|&table_state| table_state > TableState::Empty)
            .await
            .is_ok()
    }

    /// Joins, and reports success once the nearest nodes know this one. Filling the distant buckets takes longer.
    async fn attempt_reporting(
        &self,
        table_state: &mut watch::Receiver<TableState>,
        proof: &mut Option<ReachabilityCheck<T::Address>>,
    ) -> Result<(), JoinError> {
        let attempt = self.attempt(proof);
        tokio::pin!(attempt);
        let ended = tokio::select! {
            biased;
            ended = &mut attempt => Some(ended),
            known = async { table_state.wait_for(|&table_state| table_state == TableState::Joined).await.is_ok() } => {
                if known {
                    self.state.send_replace(JoinState::Joined);
                }
                None
            }
        };
        match ended {
            Some(ended) => ended,
            None => attempt.await,
        }
    }

    /// Dials only a few nodes before a proof of reachability, as dialled nodes cannot contribute to it.
    async fn attempt(&self, proof: &mut Option<ReachabilityCheck<T::Address>>) -> Result<(), JoinError> {
        let recent_contacts: Vec<_> = match self.recent_contacts.lock() {
            Ok(recent_contacts) => recent_contacts.iter().rev().cloned().collect(),
            Err(_) => Vec::new(),
        };
        if self.peers.is_empty() && recent_contacts.is_empty() {
            return Err(JoinError::NoBootstrapNodes);
        }
        let mut errors = Vec::new();
        let has_remembered = !recent_contacts.is_empty();
        let at_once = proof
            .as_ref()
            .map_or(self.peers.len(), |_| INITIAL_BOOTSTRAP_DIALS);
        let (mut contacts, tried) = self.dial(&self.peers, at_once, has_remembered, &mut errors).await;
        let has_seeds = !contacts.is_empty() || has_remembered;
        if let Some(proof) = proof.take_if(|_| has_seeds) {
            proof.run(&*self.transport, &contacts, &recent_contacts).await;
            let others = &self.peers[tried..];
            contacts.extend(self.dial(others, others.len(), true, &mut errors).await.0);
        }
        // The latest contacts come first.
        let mut seeds: Vec<_> = contacts.into_iter().rev().chain(recent_contacts).collect();
        seeds.truncate(MAX_SEEDS);
        if seeds.is_empty() {
            return Err(JoinError::Unreachable(errors));
        }
        match self.engine.bootstrap(seeds).await {
            Ok(_) => Ok(()),
            Err(NodeError::Stopped) => Err(JoinError::Stopped),
            Err(error) => {
                errors.push(format!("joining through the known nodes failed: {error}"));
                Err(JoinError::Unreachable(errors))
            }
        }
    }

    /// Dials bootstrap nodes: `at_once` in parallel, and another one after each failure and each [`MAX_GRACE_PERIOD`] without an
    /// answer. After the first answer, or with `has_contacts`, the others have limited time. Returns the contacts, and
    /// the number of peers tried.
    async fn dial(
        &self,
        peers: &[Peer],
        at_once: usize,
        has_contacts: bool,
        errors: &mut Vec<String>,
    ) -> (Vec<Contact<T::Address>>, usize) {
        let own = self.transport.local().id;
        let mut tried = at_once.min(peers.len());
        let identify = |peer| identify(&*self.transport, peer, own);
        let mut attempts: FuturesUnordered<_> = peers[..tried].iter().map(identify).collect();
        let (mut contacts, mut waiting) = (Vec::new(), !has_contacts);
        let began = tokio::time::Instant::now();
        let grace = tokio::time::sleep(MAX_GRACE_PERIOD);
        tokio::pin!(grace);
        loop {
            let found = tokio::select! {
                found = attempts.next() => found,
                () = &mut grace => match peers.get(tried) {
                    Some(next) if waiting => {
                        tried += 1;
                        attempts.push(identify(next));
                        grace.as_mut().reset(tokio::time::Instant::now() + MAX_GRACE_PERIOD);
                        continue;
                    }
                    _ if waiting => attempts.next().await,
                    _ => None,
                },
            };
            match found {
                None => break,
                Some(Err(error)) => {
                    errors.push(error);
                    if let Some(next) = peers.get(tried) {
                        tried += 1;
                        attempts.push(identify(next));
                    }
                }
                Some(Ok(contact)) => {
                    contacts.push(contact);
                    if std::mem::take(&mut waiting) {
                        let longer =
                            (began.elapsed() * GRACE_FACTOR).clamp(MIN_GRACE_PERIOD, MAX_GRACE_PERIOD);
                        grace.as_mut().reset(tokio::time::Instant::now() + longer);
                    }
                }
            }
        }
        (contacts, tried)
    }
}

/// Waits for a change of network; forever if changes are not watched.
pub(crate) async fn moved(network_changes: &mut Option<watch::Receiver<u64>>) {
    if let Some(watched) = network_changes
        && watched.changed().await.is_err()
    {
        *network_changes = None;
    }
    if network_changes.is_none() {
        std::future::pending::<()>().await;
    }
}

/// Waits for a reservation at a relay that this node has none at now. Without it, a node is unreachable for up to
/// [`MAX_RETRY_DELAY`] after an outage, as it publishes its new relays only once it has joined.
fn new_relay<A: Clone + PartialEq>(
    reachability: Option<watch::Receiver<Reachability<A>>>,
) -> impl Future<Output = ()> {
    let before = reachability
        .as_ref()
        .map(|now| now.borrow().peer_record.relays.clone());
    async move {
        if let Some((mut reachability, before)) = reachability.zip(before) {
            let has_new =
                |now: &Reachability<A>| now.peer_record.relays.iter().any(|relay| !before.contains(relay));
            if reachability.wait_for(has_new).await.is_ok() {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}
