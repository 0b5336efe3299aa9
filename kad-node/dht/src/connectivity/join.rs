//! Joining the network at the start, and again after the loss of all contacts or a change of
//! network.

mod bootstrap_nodes;
mod latecomers;
pub(super) mod partition;
mod reachability_check;
mod reassigned;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::driver::MAX_SEEDS;
use kad_core::{Command, Contact, QueryError, outcome};
use kad_net::Transport;
use kad_net::quic::NodeAddress;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::bootstrap_nodes::BootstrapNodes;
use self::bootstrap_nodes::Round;
pub(crate) use self::latecomers::wait_for_latecomers;
pub(crate) use self::partition::heal_after_losses;
use self::partition::{PARTITION_CHECK_INTERVAL, check_for_partition};
use self::reachability_check::INITIAL_BOOTSTRAP_DIALS;
pub(crate) use self::reachability_check::{CHECK_TIMEOUT, ReachabilityCheck};
pub(crate) use self::reassigned::greet_at_reassigned_addresses;
use super::backoff::Backoff;
use super::mode::Reachability;
use crate::engine::handle::WeakDriverHandle;
use crate::engine::join_state::{JoinState, RecentContacts, TableState, wait_until};
use crate::error::{JoinError, NodeError};
use crate::peer::MAX_DIALS;
use crate::transport::NodeTransport;

/// The delay after the first failed attempt; it doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest delay between attempts, and so between the end of an outage and the return of the
/// node.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// How long a bootstrap node that has completed a handshake may take to answer a request. The
/// handshake shows that it runs, so it or this machine is only busy.
const SLOW_PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a node without bootstrap nodes waits for mDNS before it reports that it is alone. mDNS
/// answers within a tenth of a second, and repeats a lost query after one.
const MDNS_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay after a change of network, as addresses and routes appear one by one.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

/// Bootstrap nodes that are pinged for their clocks and their kind of network.
const MAX_PINGED: usize = 3;

/// The time in which nodes that were started together are expected to settle on a kind of network.
const FOUNDING_PERIOD: Duration = Duration::from_secs(30);

/// The time within which the machines of a cluster call a machine that has returned: their heartbeat, and
/// the time to notice that its connection is gone.
const CALL_PERIOD: Duration = Duration::from_secs(15);

/// The task that joins the network.
pub(crate) struct Joiner {
    pub(crate) transport: Arc<NodeTransport>,
    pub(crate) engine: WeakDriverHandle,
    pub(crate) table_state: watch::Receiver<TableState>,
    pub(crate) bootstrap: Arc<BootstrapNodes>,
    /// Ends the pause between attempts when an operation has failed for lack of peers.
    pub(crate) needs_peers: Arc<Notify>,
    /// Whether the node has started without [knowing](kad_core::Config::knows_network_kind) its kind of
    /// network.
    pub(crate) asks_for_kind: bool,
    /// Whether the node would found a cluster, but may have replaced the disk of a machine that had one.
    pub(crate) may_be_replacement: bool,
    pub(crate) started: Instant,
    /// Whether mDNS may find nodes that this node has never met.
    pub(crate) uses_mdns: bool,
    pub(crate) reachability: Option<watch::Receiver<Reachability>>,
    pub(crate) recent_contacts: RecentContacts,
    pub(crate) state: watch::Sender<JoinState>,
    /// True while joining through known nodes fails, which starts the search in the Mainline DHT;
    /// `None` if the node does not use it.
    pub(crate) bootstrap_failed: Option<watch::Sender<bool>>,
}

impl Joiner {
    /// Joins, and joins again when necessary, until the node stops. `check` runs once, before the
    /// first bootstrap query.
    pub(crate) async fn run(
        self,
        mut check: Option<ReachabilityCheck>,
        mut network_changes: watch::Receiver<()>,
    ) {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut next_warning = Instant::now();

        loop {
            let mut was_contacted = false;
            let relays = self.relays();
            match self.attempt_reporting(&mut check).await {
                Ok(()) => {}
                Err(JoinError::Stopped) => return,
                Err(JoinError::NoBootstrapNodes) if self.bootstrap_failed.is_none() => {
                    if !self.wait_to_be_contacted().await {
                        return;
                    }
                    was_contacted = *self.table_state.borrow() == TableState::HasContacts;
                }
                // Errors during a shutdown are expected.
                Err(_) if self.engine.is_stopped() => return,
                Err(error) => {
                    let has_dialled = error != JoinError::NoBootstrapNodes;
                    let delay = backoff.next_delay();

                    // Warn at most once per backoff delay, even if attempts are triggered early.
                    if has_dialled && next_warning <= Instant::now() {
                        next_warning = Instant::now() + delay;
                        warn_of(&error, delay);
                    }
                    self.report_failure(error);

                    // Wait out the delay, unless something happens that justifies an earlier retry.
                    let is_early = tokio::select! {
                        // Another node may contact this one before the next attempt.
                        contacted = timeout(delay, self.wait_for_contact()) => match contacted {
                            Ok(false) => return,
                            contacted => contacted.is_ok(),
                        },
                        true = self.wait_for_new_relay(&relays) => true,
                        () = self.needs_peers.notified(), if has_dialled => true,
                        Ok(()) = network_changes.changed() => {
                            backoff.reset();
                            sleep(SETTLE_DELAY).await;
                            continue;
                        }
                    };

                    // An early retry dials the bootstrap nodes again, in addition to any new
                    // contact, so keep a minimum delay between attempts.
                    if is_early && has_dialled {
                        sleep(MIN_RETRY_DELAY).await;
                    }
                    continue;
                }
            }

            backoff.reset();
            next_warning = Instant::now();
            self.state.send_replace(JoinState::Joined);
            self.set_bootstrap_failed(false);
            if was_contacted {
                // The peer that contacted this node may belong to an existing network, so look up
                // the local id to find neighbours. If that fails, the next bucket refresh finds
                // them.
                let target = self.transport.local().id.to_key();
                let _: Result<outcome::Closest<_>, _> =
                    self.engine.ask(Command::FindNode { target }).await;
            }

            if !self.wait_for_rejoin(&mut network_changes).await {
                return;
            }
        }
    }

    /// Reports a failed attempt. The search in the Mainline DHT reports the first one, if it fails
    /// too.
    fn report_failure(&self, error: JoinError) {
        self.set_bootstrap_failed(true);
        if error == JoinError::NoBootstrapNodes {
            return;
        }
        if self.bootstrap_failed.is_none() || *self.state.borrow() != JoinState::Joining {
            self.state.send_replace(JoinState::Failed(error));
        }
    }

    fn set_bootstrap_failed(&self, failed: bool) {
        if let Some(sender) = &self.bootstrap_failed {
            sender.send_if_modified(|before| std::mem::replace(before, failed) != failed);
        }
    }

    /// The relays at which this node has a reservation.
    fn relays(&self) -> Vec<Contact<NodeAddress>> {
        match &self.reachability {
            Some(reachability) => reachability.borrow().peer_record.relays.clone(),
            None => Vec::new(),
        }
    }

    /// Waits for a reservation at another relay, which shows that an outage is over; false if there
    /// will be none. Without it, a node is unreachable for up to [`MAX_RETRY_DELAY`] after an
    /// outage, as it publishes its new relays only once it has joined.
    async fn wait_for_new_relay(&self, old: &[Contact<NodeAddress>]) -> bool {
        let Some(reachability) = &self.reachability else {
            return false;
        };
        let is_new = |relay: &Contact<_>| !old.contains(relay);
        wait_until(reachability, |now| {
            now.peer_record.relays.iter().any(is_new)
        })
        .await
    }

    /// Waits until all contacts are lost or the network has changed, and checks for partitions
    /// meanwhile; false if the node has stopped.
    async fn wait_for_rejoin(&self, network_changes: &mut watch::Receiver<()>) -> bool {
        loop {
            tokio::select! {
                is_running = self.wait_for_table(TableState::Empty) => return is_running,
                Ok(()) = network_changes.changed() => {
                    // Joining announces the new address, and removes contacts that are unreachable
                    // from here.
                    sleep(SETTLE_DELAY).await;
                    return true;
                }
                () = self.wait_for_founders(), if !self.bootstrap.peers.is_empty() => return true,
                () = sleep(PARTITION_CHECK_INTERVAL), if !self.bootstrap.peers.is_empty() => {}
            }
            check_for_partition(&self.bootstrap).await;
        }
    }

    /// Returns after a pause if the founding of the network depends on further answers of the bootstrap
    /// nodes: they have only guessed its kind, or some are missing for the first roster.
    async fn wait_for_founders(&self) {
        loop {
            sleep(MIN_RETRY_DELAY).await;
            let may_change = self.started.elapsed() < FOUNDING_PERIOD;
            let is_kind_open = self.engine.inspect(move |machine| {
                let config = machine.config();
                !config.knows_network_kind || config.adopts_network_kind && may_change
            });
            if is_kind_open.await == Some(true) {
                return;
            }

            match self
                .engine
                .inspect(kad_core::Kademlia::roster)
                .await
                .flatten()
            {
                Some(roster) if roster.missing_founders > 0 => return,
                Some(roster) if roster.deployment.is_none() => {}
                _ => return std::future::pending().await,
            }
        }
    }

    /// Waits for the first contact of a node without bootstrap nodes; false if the node has
    /// stopped.
    async fn wait_to_be_contacted(&self) -> bool {
        // A peer that mDNS finds is used to join immediately.
        if self.uses_mdns
            && let Ok(is_running) =
                timeout(MDNS_TIMEOUT, self.wait_for_table(TableState::Joined)).await
        {
            return is_running;
        }
        // A new cluster would deny all keys of the old cluster, and a write would keep the two apart.
        let patience = CALL_PERIOD.saturating_sub(self.started.elapsed());
        if self.may_be_replacement && !patience.is_zero() {
            tracing::info!("founding a cluster in {CALL_PERIOD:?}, or as soon as a node calls");
            if let Ok(is_running) = timeout(patience, self.wait_for_contact()).await {
                return is_running;
            }
        }

        if *self.table_state.borrow() == TableState::Empty {
            self.state.send_replace(JoinState::Alone);
        }
        self.wait_for_contact().await
    }

    /// Waits until the routing table has a contact; false if the node has stopped.
    async fn wait_for_contact(&self) -> bool {
        wait_until(&self.table_state, |state| *state > TableState::Empty).await
    }

    async fn wait_for_table(&self, wanted: TableState) -> bool {
        wait_until(&self.table_state, |state| *state == wanted).await
    }

    /// Joins, and reports success once the closest nodes know this one. Contacts for the distant
    /// buckets follow.
    async fn attempt_reporting(
        &self,
        check: &mut Option<ReachabilityCheck>,
    ) -> Result<(), JoinError> {
        let mut attempt = pin!(self.attempt(check));
        tokio::select! {
            biased;
            result = &mut attempt => result,
            true = self.wait_for_table(TableState::Joined) => {
                self.state.send_replace(JoinState::Joined);
                attempt.await
            }
        }
    }

    /// Makes one attempt to join through the bootstrap nodes and the recent contacts.
    async fn attempt(&self, check: &mut Option<ReachabilityCheck>) -> Result<(), JoinError> {
        let recent = self.recent_contacts.latest_first();
        let has_recent = !recent.is_empty();
        if self.bootstrap.peers.is_empty() && !has_recent {
            return Err(JoinError::NoBootstrapNodes);
        }

        // Dial only a few nodes before the reachability check, because a node that was already
        // dialled cannot prove that this node is reachable.
        let parallel = if check.is_some() {
            INITIAL_BOOTSTRAP_DIALS
        } else {
            MAX_DIALS
        };
        let mut round = self.bootstrap.round();
        round.dial(parallel, has_recent).await;
        if round.contacts.is_empty() && !has_recent {
            return Err(JoinError::Unreachable {
                bootstrap: round.errors,
                lookup: None,
            });
        }

        if let Some(check) = check.take() {
            check.run(&self.transport, &round.contacts, &recent).await;
            round.dial(MAX_DIALS, true).await;
        }
        let Round {
            contacts, errors, ..
        } = round;

        let first_pong = self.ping(&contacts);
        if self.asks_for_kind {
            // Learn the network kind from a pong before the join completes, because the quorums of
            // all operations depend on it.
            first_pong.await;
            let checked = self.engine.inspect(kad_core::Kademlia::check_network_kind);
            let checked = checked.await.ok_or(JoinError::Stopped)?;
            checked.map_err(|error| JoinError::Unreachable {
                bootstrap: Vec::new(),
                lookup: Some(error),
            })?;
        }

        // A bootstrap node that has completed a handshake is running, so keep retrying if it is
        // slow.
        let retry_duration = if contacts.is_empty() {
            Duration::ZERO
        } else {
            SLOW_PEER_TIMEOUT
        };
        // The latest contacts come first.
        let seeds: Vec<_> = contacts
            .into_iter()
            .rev()
            .chain(recent)
            .take(MAX_SEEDS)
            .collect();
        self.bootstrap(&seeds, retry_duration)
            .await
            .map_err(|error| match error {
                // A peer tells the cause only when it closes the connection.
                NodeError::Query(QueryError::NotAdmitted)
                    if let Some(cause) = self.transport.gate().recent_refusal() =>
                {
                    JoinError::Refused(cause)
                }
                NodeError::Query(error) => JoinError::Unreachable {
                    bootstrap: errors,
                    lookup: Some(error),
                },
                // A query has no other error.
                _ => JoinError::Stopped,
            })
    }

    /// Pings bootstrap nodes in the background, so that the first put need not ask for clocks. The
    /// future ends with the first PONG, or when all PINGs have failed.
    fn ping(&self, contacts: &[Contact<NodeAddress>]) -> impl Future<Output = bool> + use<> {
        let ping = |contact| {
            let engine = self.engine.clone();
            crate::spans::spawn(async move {
                let pong: Result<outcome::Pong<_>, _> = engine.ask(Command::Ping { contact }).await;
                pong.is_ok()
            })
        };
        let pings =
            FuturesUnordered::from_iter(contacts.iter().take(MAX_PINGED).cloned().map(ping));
        pings.any(|has_answered| std::future::ready(has_answered.unwrap_or(false)))
    }

    /// Runs the bootstrap query, and repeats it for `retry_duration` while its requests time out.
    async fn bootstrap(
        &self,
        seeds: &[Contact<NodeAddress>],
        retry_duration: Duration,
    ) -> Result<(), NodeError> {
        let started = Instant::now();
        loop {
            let result = self.engine.bootstrap(seeds.to_vec()).await;
            // A refusal of the first query gives the same error, but without a delay.
            let is_slow = (MIN_RETRY_DELAY..retry_duration).contains(&started.elapsed());
            if !is_slow || !matches!(result, Err(NodeError::Query(QueryError::Unanswered))) {
                return result;
            }
            tracing::debug!("the bootstrap nodes are slow; asking them again");
            // The timeout of a PING that the failed query has sent would end the next query.
            sleep(MIN_RETRY_DELAY).await;
        }
    }
}

fn warn_of(error: &JoinError, retry_in: Duration) {
    let hint = match error {
        JoinError::Unreachable {
            lookup: Some(QueryError::NotAdmitted),
            ..
        } => {
            "ask the operators of the bootstrap nodes about their secret, their bans and their rule for peers"
        }
        JoinError::Unreachable {
            lookup: Some(QueryError::OtherNetworkKind { .. }),
            ..
        } => "give this node the kind of its network",
        JoinError::Unreachable {
            lookup: Some(QueryError::NoNetworkKind),
            ..
        } => "give one of them the kind `cluster` and all a secret, or the kind `open`",
        JoinError::Refused(_) => "give all nodes the same secret",
        _ if error
            .main_cause()
            .is_some_and(|cause| !cause.kind.is_unanswered()) =>
        {
            "check the addresses and the settings of the bootstrap nodes"
        }
        _ => "check that the bootstrap nodes run, and that this network allows outgoing UDP",
    };
    tracing::warn!(%error, ?retry_in, "could not join; {hint}");
}
