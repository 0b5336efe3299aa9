//! The peer record of this node: a signed record under its own id, with its current
//! addresses.
//!
//! Clients can be found only by their peer record, as no routing table has them; servers are found
//! a little sooner with it. The record is written after joining, after changes with a minimum
//! interval, and before it expires. Its TTL is short, as a wrong address costs readers a
//! timeout.
//!
//! - It is not leased: a later run of the node would publish it again, with old addresses.
//! - A server publishes it only if other nodes have verified an address. Otherwise, as in private
//!   networks, the routing tables of others already have all of its content. An earlier record
//!   expires.
//! - Only a shutdown publishes a record without addresses, so that readers do not wait for the
//!   node.

mod schedule;

use std::time::Duration;

use kad_core::quorum::{Reason, Wait};
use kad_core::record::next_version_number;
use kad_core::{Command, ErrorChain, Keypair, Record, Rules, SignedVersion, outcome};
use kad_net::nat::candidates::CandidateKind;
use kad_net::peer_record::PeerRecord;
use kad_net::quic::NodeAddress;
use kad_net::wire::EncodeError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

use self::schedule::Schedule;
use crate::connectivity::mode::Reachability;
use crate::engine::handle::WeakDriverHandle;
use crate::engine::join_state::JoinState;
use crate::environment::Environment;
use crate::error::NodeError;
use crate::tasks::Tasks;

/// The TTL of the record. It is republished after half of it, so a node whose clock is ten minutes
/// off can still be found, and the addresses of a dead node disappear after this time.
const TTL: Duration = Duration::from_secs(2 * 3600);

/// The minimum average interval between two writes. During a change of network the addresses change
/// several times within seconds, and each write costs a STORE at every closest node.
pub(crate) const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a shutdown waits for the withdrawal of the record: some round trips.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The task that keeps the peer record up to date.
pub(crate) struct PeerRecordPublisher {
    pub(crate) keypair: Keypair,
    pub(crate) rules: Rules,
    pub(crate) environment: Environment,
    pub(crate) reachability: watch::Receiver<Reachability>,
    pub(crate) join: watch::Receiver<JoinState>,
    pub(crate) engine: WeakDriverHandle,

    /// The minimum average interval between two writes; a change is delayed by a fifth of it.
    /// [`MIN_WRITE_INTERVAL`] except in tests.
    pub(crate) min_interval: Duration,
}

/// The handle of a running [`PeerRecordPublisher`].
#[derive(Debug, Clone)]
pub(crate) struct PublisherHandle {
    withdrawals: mpsc::Sender<oneshot::Sender<()>>,
    /// Whether a record was published; closed when the node stops.
    pub(crate) published: watch::Receiver<bool>,
}

impl PublisherHandle {
    /// Publishes a record without addresses if one with addresses was published. Waits for a second
    /// at most.
    pub(crate) async fn withdraw(self) {
        let (done, withdrawn) = oneshot::channel();
        if self.withdrawals.try_send(done).is_ok() {
            // The publisher may have stopped, and a shutdown must not take longer.
            let _ = timeout(WITHDRAWAL_TIMEOUT, withdrawn).await;
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error("most holders have a newer version")]
    Stale,
    #[error("no node stored it")]
    Refused,
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl PeerRecordPublisher {
    /// Starts the task, which stops with the node.
    pub(crate) fn start(self, tasks: &Tasks) -> PublisherHandle {
        let (withdrawals, withdrawal_receiver) = mpsc::channel(1);
        let (published_sender, published) = watch::channel(false);
        tasks.spawn_finite(
            "peer record",
            self.run(withdrawal_receiver, published_sender),
        );
        PublisherHandle {
            withdrawals,
            published,
        }
    }

    /// Publishes this node's peer record when it changes or is due, until it is withdrawn.
    async fn run(
        mut self,
        mut withdrawals: mpsc::Receiver<oneshot::Sender<()>>,
        published: watch::Sender<bool>,
    ) {
        let mut last_record = None;
        let mut last_version = 0;
        let mut schedule = Schedule::new(self.min_interval);

        loop {
            let wanted = to_publish(&self.reachability.borrow_and_update());
            // If there are no addresses to publish, leave the last record alone. Its addresses may
            // be useful until it expires, whereas an empty record would mean that the node has
            // stopped.
            schedule.set_changed(wanted.is_some() && wanted != last_record, Instant::now());
            let has_joined = *self.join.borrow_and_update() == JoinState::Joined;
            let due = schedule.due().filter(|_| has_joined && wanted.is_some());
            let next_write = async move {
                sleep_until(due?).await;
                wanted
            };

            tokio::select! {
                biased;
                withdrawal = withdrawals.recv() => {
                    if let Some(done) = withdrawal {
                        if last_record.is_some() {
                            let _ = self.publish(&PeerRecord::default(), last_version).await;
                        }
                        // The shutdown may have timed out.
                        let _ = done.send(());
                    }
                    return;
                }
                changed = self.reachability.changed() => if changed.is_err() {
                    return;
                },
                changed = self.join.changed() => match changed {
                    Ok(()) if *self.join.borrow() == JoinState::Joined => {
                        schedule.joined(Instant::now());
                    }
                    Ok(()) => {}
                    Err(_) => return,
                },
                Some(record) = next_write => match self.publish(&record, last_version).await {
                    Ok(version) => {
                        last_record = Some(record);
                        last_version = version;
                        schedule.written(Instant::now());
                        published.send_replace(true);
                    }
                    Err(PublishError::Node(NodeError::Stopped)) => return,
                    Err(error) => {
                        tracing::debug!(error = %ErrorChain(&error), "the peer record of this node could not be published");
                        schedule.failed(Instant::now());
                    }
                },
            }
        }
    }

    /// Publishes a version that is newer than all known ones, and returns its number.
    async fn publish(
        &self,
        peer_record: &PeerRecord<NodeAddress>,
        last_version: u64,
    ) -> Result<u64, PublishError> {
        let mut version = next_version_number(last_version, self.environment.wall_clock());
        match self.store(peer_record, version).await {
            // The clock was set back, or another node has this key. Reports may be false, so read
            // the record.
            Err(PublishError::Stale) => {
                let newest = self.newest_version().await.unwrap_or_default();
                version = next_version_number(newest.max(version), self.environment.wall_clock());
                self.store(peer_record, version).await?;
            }
            stored => stored?,
        }
        tracing::debug!(
            version,
            candidates = peer_record.candidates.len(),
            relays = peer_record.relays.len(),
            "published the peer record of this node"
        );
        Ok(version)
    }

    async fn store(
        &self,
        peer_record: &PeerRecord<NodeAddress>,
        version: u64,
    ) -> Result<(), PublishError> {
        let value = peer_record.encode()?;
        let issued = self.environment.now();
        let draft = SignedVersion {
            salt: b"",
            version,
            issued,
            expiry: issued + TTL.min(self.rules.max_ttl),
            value: Some(&value),
        };
        let command = Command::Store {
            record: Record::signed(&self.keypair, &draft, &self.rules, issued)
                .map_err(NodeError::from)?,
            expected: None,
            republish: false,
            wait: Wait::Quorum,
        };
        let stored: outcome::Stored<_> = self.engine.ask(command).await?;
        let reason = stored.count.cause.map(|cause| cause.reason);
        if !stored.is_success() && reason == Some(Reason::NewerVersion) {
            Err(PublishError::Stale)
        } else if stored.holders.is_empty() {
            Err(PublishError::Refused)
        } else {
            Ok(())
        }
    }

    /// The number of the newest version in the network, if one is found.
    async fn newest_version(&self) -> Option<u64> {
        let id = self.keypair.node_id();
        let outcome::Located { peer_record, .. } =
            self.engine.ask(Command::Locate { id }).await.ok()?;
        Some(peer_record?.version())
    }
}

/// The record to publish, if any.
fn to_publish(reachability: &Reachability) -> Option<PeerRecord<NodeAddress>> {
    let peer_record = &reachability.peer_record;
    let is_proven = |kind| matches!(kind, CandidateKind::Verified | CandidateKind::Mapped);
    let mut kinds = peer_record
        .candidates
        .iter()
        .map(|candidate| candidate.kind);
    let is_redundant = peer_record.is_server && !kinds.any(is_proven);
    (!peer_record.is_unreachable() && !is_redundant).then(|| peer_record.clone())
}

#[cfg(test)]
mod tests;
