//! The peer record of this node: a signed mutable record under its own id, with its current addresses.
//!
//! Clients can be found only by their peer record, as no routing table has them; servers are found a little sooner with
//! it. The record is written after joining, after changes with a minimum interval, and before it expires. Its lifetime
//! is short, as a wrong address costs readers a timeout.
//!
//! - It is not pinned: a later run of the node would publish it again, with old addresses.
//! - A server publishes it only if other nodes have verified an address. Otherwise, as in private networks, the routing
//!   tables of others already have all that it would say. An earlier record expires.
//! - Only a shutdown publishes a record without addresses, so that readers do not wait for the node.

mod schedule;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kad_core::{Command, Keypair, MutableVersion, Record, Rules, Verdict, outcome};
use kad_net::WireAddress;
use kad_net::nat::candidates::CandidateKind;
use kad_net::peer_record::PeerRecord;
use kad_net::wire::EncodeError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::schedule::Schedule;
use crate::clock::unix_now;
use crate::connectivity::role::Reachability;
use crate::engine::handle::WeakDriverHandle;
use crate::engine::membership::JoinState;
use crate::error::NodeError;

/// The lifetime of the record. It is renewed after half of it, so a node whose clock is ten minutes off can still be
/// found, and the addresses of a dead node disappear after this time.
const LIFETIME: Duration = Duration::from_secs(2 * 3600);

/// The minimum interval between two writes. During a change of network the addresses change several times within
/// seconds, and each write costs a STORE at every nearest node.
pub(crate) const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a shutdown waits for the withdrawal of the record: some round trips.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The task that keeps the peer record up to date.
pub(crate) struct PeerRecordPublisher<A> {
    pub(crate) keypair: Keypair,
    pub(crate) rules: Rules,
    pub(crate) reachability: watch::Receiver<Reachability<A>>,
    pub(crate) join: watch::Receiver<JoinState>,
    pub(crate) engine: WeakDriverHandle<A>,
    /// Acknowledgements after which a write succeeds.
    pub(crate) enough: usize,
    /// The minimum interval between two writes; a change is delayed by a fifth of it. [`MIN_WRITE_INTERVAL`] except in tests.
    pub(crate) min_interval: Duration,
}

/// Withdraws the peer record at shutdown, and returns whether it was published.
#[derive(Debug, Clone)]
pub(crate) struct PublisherHandle {
    ask: mpsc::Sender<oneshot::Sender<()>>,
    published: watch::Receiver<bool>,
}

impl PublisherHandle {
    /// Publishes a record without addresses if one with addresses was published. Waits for a second at most.
    pub(crate) async fn withdraw(&self) {
        let (done, withdrawn) = oneshot::channel();
        if self.ask.try_send(done).is_ok() {
            // The keeper may have stopped, and a shutdown must not take longer.
            let _ = tokio::time::timeout(WITHDRAWAL_TIMEOUT, withdrawn).await;
        }
    }

    /// Whether a record was published; closed when the node stops.
    pub(crate) fn published(&self) -> watch::Receiver<bool> {
        self.published.clone()
    }
}

/// The version that was last published.
#[derive(Debug)]
struct Written<A> {
    peer_record: PeerRecord<A>,
    seq: u64,
}

impl<A: WireAddress> PeerRecordPublisher<A> {
    /// Starts the task, which stops with the node.
    pub(crate) fn start(self) -> PublisherHandle {
        let (ask, asked) = mpsc::channel(1);
        let (publishes, published) = watch::channel(false);
        tokio::spawn(self.run(asked, publishes));
        PublisherHandle { ask, published }
    }

    async fn run(
        mut self,
        mut withdrawals: mpsc::Receiver<oneshot::Sender<()>>,
        publishes: watch::Sender<bool>,
    ) {
        let mut written: Option<Written<A>> = None;
        let mut schedule = Schedule::new(self.min_interval);
        loop {
            let now = Instant::now();
            let wanted = to_publish(&self.reachability.borrow_and_update());
            let known = written.as_ref().map(|written| &written.peer_record);
            // Without addresses to publish, the last record is neither changed nor renewed: its addresses may be useful
            // until it expires, while an empty record means that the node has stopped.
            schedule.set_changed(wanted.as_ref().is_some_and(|wanted| known != Some(wanted)), now);
            let has_joined = *self.join.borrow_and_update() == JoinState::Joined;
            let due = schedule.due().filter(|_| has_joined);
            let writing = wanted.and_then(|wanted| Some((wanted, due?)));
            let ended = tokio::select! {
                biased;
                handle = withdrawals.recv() => {
                    if let Some(done) = handle {
                        if known.is_some_and(|known| !known.is_nowhere()) {
                            let _ = self.write(PeerRecord::default(), &mut written).await;
                        }
                        // The shutdown may have timed out.
                        let _ = done.send(());
                    }
                    true
                }
                changed = self.reachability.changed() => changed.is_err(),
                changed = self.join.changed() => {
                    schedule.reset_failures();
                    changed.is_err()
                }
                peer_record = when_due(writing) => {
                    match self.write(peer_record, &mut written).await {
                        Ok(()) => {
                            schedule.written(Instant::now());
                            publishes.send_replace(true);
                        }
                        Err(NotWritten::Stopped) => return,
                        Err(why) => {
                            tracing::debug!(?why, "the peer record of this node could not be published");
                            schedule.failed(Instant::now());
                        }
                    }
                    false
                }
            };
            if ended {
                return;
            }
        }
    }

    /// Publishes a version that is newer than all known ones.
    async fn write(
        &self,
        peer_record: PeerRecord<A>,
        written: &mut Option<Written<A>>,
    ) -> Result<(), NotWritten> {
        let mut seq = written
            .as_ref()
            .map_or(0, |written| written.seq)
            .saturating_add(1);
        seq = seq.max(unix_millis());
        match self.store(&peer_record, seq).await? {
            Taken::Yes => {}
            // The clock was set back, or another node has this key. Reports may be false, so read the record.
            Taken::Stale => {
                let newest = self.newest_seq().await?;
                seq = seq.max(newest.saturating_add(1));
                if !matches!(self.store(&peer_record, seq).await?, Taken::Yes) {
                    return Err(NotWritten::Refused);
                }
            }
        }
        tracing::debug!(
            seq,
            candidates = peer_record.candidates.len(),
            relays = peer_record.relays.len(),
            "published the peer record of this node"
        );
        *written = Some(Written { peer_record, seq });
        Ok(())
    }

    async fn store(&self, peer_record: &PeerRecord<A>, seq: u64) -> Result<Taken, NotWritten> {
        let value = peer_record.encode().map_err(NotWritten::PeerRecord)?;
        let issued = unix_now();
        let version = MutableVersion {
            salt: b"",
            seq,
            issued,
            expiry: issued + LIFETIME.min(self.rules.max_lifetime),
            value: Some(&value),
        };
        let record =
            Record::mutable(&self.keypair, &version, &self.rules, issued).map_err(|_| NotWritten::Refused)?;
        let command = Command::Store {
            record,
            expected: None,
            pin: false,
            enough: self.enough,
        };
        match self.engine.ask(command).await {
            Ok(outcome::Stored { holders, refused, .. }) => {
                let is_stale = |(_, verdict): &(_, Verdict)| {
                    matches!(verdict, Verdict::Stale { .. } | Verdict::Conflict { .. })
                };
                let stale = refused.iter().filter(|refused| is_stale(refused)).count();
                match (holders.len(), stale) {
                    (taken, stale) if stale > taken => Ok(Taken::Stale),
                    (0, _) => Err(NotWritten::Refused),
                    _ => Ok(Taken::Yes),
                }
            }
            Err(NodeError::Stopped) => Err(NotWritten::Stopped),
            Err(_) => Err(NotWritten::Refused),
        }
    }

    /// The newest published version.
    async fn newest_seq(&self) -> Result<u64, NotWritten> {
        let id = self.keypair.node_id();
        match self.engine.ask(Command::Locate { id }).await {
            Ok(outcome::Located {
                peer_record: Some(peer_record),
                ..
            }) => Ok(peer_record.seq()),
            Err(NodeError::Stopped) => Err(NotWritten::Stopped),
            Ok(_) | Err(_) => Ok(0),
        }
    }
}

/// The answer of the holders to a new version.
enum Taken {
    Yes,
    /// Most of them have a newer one.
    Stale,
}

#[derive(Debug)]
enum NotWritten {
    Stopped,
    Refused,
    #[expect(dead_code, reason = "only logged, with Debug")]
    PeerRecord(EncodeError),
}

/// The record to publish, if any.
fn to_publish<A: WireAddress>(reachability: &Reachability<A>) -> Option<PeerRecord<A>> {
    let peer_record = &reachability.peer_record;
    let is_proven = |kind| matches!(kind, CandidateKind::Verified | CandidateKind::Mapped);
    let is_redundant = peer_record.is_server
        && !peer_record
            .candidates
            .iter()
            .any(|candidate| is_proven(candidate.kind));
    (!peer_record.is_nowhere() && !is_redundant).then(|| peer_record.clone())
}

/// The wall clock in milliseconds since 1970.
fn unix_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Waits until the record is due; forever if there is none.
async fn when_due<A>(writing: Option<(PeerRecord<A>, Instant)>) -> PeerRecord<A> {
    match writing {
        Some((peer_record, due)) => {
            tokio::time::sleep_until(due).await;
            peer_record
        }
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
