//! Joining the network at the start, and again after the loss of all contacts or a change of network.

mod halves;
mod proof;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Command, Contact, MAX_SEEDS, outcome};
use kad_net::Transport;
use tokio::sync::watch;

use self::halves::ASK_EVERY;
#[cfg(feature = "mainline")]
pub(crate) use self::halves::{draw, merge_with};
use self::proof::BEGIN_WITH;
pub(crate) use self::proof::{PROOF_WITHIN, Proof};
use super::role::Reachability;
use crate::engine::handle::WeakDriverHandle;
use crate::engine::membership::{JoinState, Remembered, TableState};
use crate::error::{JoinError, NodeError};
use crate::peer::{Peer, identify};

/// The pause after the first failed attempt; it doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between attempts: the node is back at most this long after its network is.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The other bootstrap nodes are awaited for at most this long once one has answered: three round trips of a bad path.
const GRACE: Duration = Duration::from_secs(1);
/// They are awaited for at least this long, as busy machines answer late.
const LEAST_GRACE: Duration = Duration::from_millis(50);
/// Between these limits, they are awaited for this multiple of the time that the first answer took.
const GRACE_PER_ANSWER: u32 = 4;

/// How long a node without bootstrap nodes waits for mDNS before it reports that it is alone. mDNS answers within a
/// tenth of a second, and repeats a lost query after one.
const NEIGHBOURS_WITHIN: Duration = Duration::from_secs(3);

/// The delay after a change of network, as addresses and routes appear one by one.
const SETTLING: Duration = Duration::from_secs(1);

/// The task that joins the network.
pub(crate) struct Joiner<T: Transport> {
    pub(crate) transport: Arc<T>,
    pub(crate) engine: WeakDriverHandle<T::Address>,
    pub(crate) peers: Vec<Peer>,
    /// Whether mDNS may find the first contact.
    pub(crate) hears: bool,
    /// Counts changes of network.
    pub(crate) moves: Option<watch::Receiver<u64>>,
    /// A new reservation at a relay shows that an outage is over.
    pub(crate) reachability: Option<watch::Receiver<Reachability<T::Address>>>,
    /// Contacts of the last run, and those added since.
    pub(crate) remembered: Remembered<T::Address>,
    pub(crate) state: watch::Sender<JoinState>,
    /// Set if the node has to find out whether it is reachable before it joins.
    pub(crate) proof: Option<Proof<T::Address>>,
    /// Set while joining through known nodes fails, so that members are looked for in the Mainline DHT; `None` if the
    /// node does not use it.
    pub(crate) is_lost: Option<watch::Sender<bool>>,
}

impl<T: Transport> Joiner<T> {
    /// Joins, waits until all contacts are lost or the network has changed, and joins again; ends with the node.
    pub(crate) async fn run(mut self, mut table_state: watch::Receiver<TableState>) {
        let mut pause = FIRST_PAUSE;
        let mut moves = self.moves.take();
        let mut proof = self.proof.take();
        loop {
            let mut was_contacted = false;
            let has_new_relay = new_relay(self.reachability.clone());
            match self.attempt_reporting(&mut table_state, &mut proof).await {
                Err(JoinError::Stopped) => return,
                Err(JoinError::NoBootstrapNodes) if self.is_lost.is_none() => {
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
                        () = moved(&mut moves) => {
                            pause = FIRST_PAUSE;
                            tokio::time::sleep(SETTLING).await;
                            continue;
                        }
                    };
                    pause = (pause * 2).min(LONGEST_PAUSE);
                    match found {
                        Ok(false) => return,
                        // Join through the new contact, and try the bootstrap nodes again as well.
                        Ok(true) if has_tried => tokio::time::sleep(FIRST_PAUSE).await,
                        Ok(true) | Err(_) => {}
                    }
                    continue;
                }
                Ok(()) => {}
            }
            pause = FIRST_PAUSE;
            self.state.send_replace(JoinState::Joined);
            self.set_lost(false);
            if was_contacted {
                // The first contact may belong to a network that already exists. If this lookup fails, the next bucket
                // refresh replaces it.
                let target = self.transport.local().id.to_key();
                let _ = self
                    .engine
                    .ask::<outcome::Closest<_>>(Command::FindNode { target })
                    .await;
            }
            if !self.stay(&mut table_state, &mut moves).await {
                return;
            }
        }
    }

    /// Reports a failed attempt. The search in the Mainline DHT reports the first one, if it fails too.
    fn report(&self, error: JoinError, retry_in: Duration) {
        self.set_lost(true);
        if error == JoinError::NoBootstrapNodes {
            return;
        }
        tracing::warn!(
            %error,
            ?retry_in,
            "could not join; check that the bootstrap nodes run, and that this network allows outgoing UDP"
        );
        if self.is_lost.is_none() || *self.state.borrow() != JoinState::Joining {
            self.state.send_replace(JoinState::Failed(error));
        }
    }

    fn set_lost(&self, is_lost: bool) {
        if let Some(sender) = &self.is_lost {
            sender.send_if_modified(|before| std::mem::replace(before, is_lost) != is_lost);
        }
    }

    /// Waits until all contacts are lost or the network has changed; false if the node has stopped.
    async fn stay(
        &self,
        table_state: &mut watch::Receiver<TableState>,
        moves: &mut Option<watch::Receiver<u64>>,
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
                () = moved(moves) => {
                    // Announces the new address to others, and removes contacts that are unreachable from here.
                    tokio::time::sleep(SETTLING).await;
                    return true;
                }
                () = tokio::time::sleep(ASK_EVERY), if !self.peers.is_empty() => {}
            }
            self.look_for_partition().await;
        }
    }

    /// Waits for the first contact; false if the node has stopped.
    async fn wait_for_contact(&self, table_state: &mut watch::Receiver<TableState>) -> bool {
        if self.hears {
            // A node found by mDNS is used to join at once.
            let neighbours = table_state.wait_for(|&table_state| table_state == TableState::Joined);
            if let Ok(joined) = tokio::time::timeout(NEIGHBOURS_WITHIN, neighbours).await {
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
        proof: &mut Option<Proof<T::Address>>,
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
    async fn attempt(&self, proof: &mut Option<Proof<T::Address>>) -> Result<(), JoinError> {
        let remembered: Vec<_> = match self.remembered.lock() {
            Ok(remembered) => remembered.iter().rev().cloned().collect(),
            Err(_) => Vec::new(),
        };
        if self.peers.is_empty() && remembered.is_empty() {
            return Err(JoinError::NoBootstrapNodes);
        }
        let mut errors = Vec::new();
        let has_remembered = !remembered.is_empty();
        let at_once = proof.as_ref().map_or(self.peers.len(), |_| BEGIN_WITH);
        let (mut contacts, tried) = self.dial(&self.peers, at_once, has_remembered, &mut errors).await;
        let has_seeds = !contacts.is_empty() || has_remembered;
        if let Some(proof) = proof.take_if(|_| has_seeds) {
            proof.find(&*self.transport, &contacts, &remembered).await;
            let others = &self.peers[tried..];
            contacts.extend(self.dial(others, others.len(), true, &mut errors).await.0);
        }
        // The latest contacts come first.
        let mut seeds: Vec<_> = contacts.into_iter().rev().chain(remembered).collect();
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

    /// Dials bootstrap nodes: `at_once` in parallel, and another one after each failure and each [`GRACE`] without an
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
        let grace = tokio::time::sleep(GRACE);
        tokio::pin!(grace);
        loop {
            let found = tokio::select! {
                found = attempts.next() => found,
                () = &mut grace => match peers.get(tried) {
                    Some(next) if waiting => {
                        tried += 1;
                        attempts.push(identify(next));
                        grace.as_mut().reset(tokio::time::Instant::now() + GRACE);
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
                        let longer = (began.elapsed() * GRACE_PER_ANSWER).clamp(LEAST_GRACE, GRACE);
                        grace.as_mut().reset(tokio::time::Instant::now() + longer);
                    }
                }
            }
        }
        (contacts, tried)
    }
}

/// Waits for a change of network; forever if changes are not watched.
pub(crate) async fn moved(moves: &mut Option<watch::Receiver<u64>>) {
    if let Some(watched) = moves
        && watched.changed().await.is_err()
    {
        *moves = None;
    }
    if moves.is_none() {
        std::future::pending::<()>().await;
    }
}

/// Waits for a reservation at a relay that this node has none at now. Without it, a node is unreachable for up to
/// [`LONGEST_PAUSE`] after an outage, as it publishes its new relays only once it has joined.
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
