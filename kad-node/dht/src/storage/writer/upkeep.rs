//! The work of the writer between writes: heartbeats, the scrub, and checks of a failed
//! store.

use std::sync::Arc;
use std::time::Duration;

use kad_core::ErrorChain;
use kad_store::StoreError;
use tokio::time::Instant;

use super::Writer;
use crate::storage::health::is_lasting;

/// The delay until a failed store is checked; it doubles up to [`LONGEST_RETRY_DELAY`]. Writes are
/// refused until then.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The longest delay, and so the longest time until a repaired or emptied disk is used again.
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The shortest interval of the scrub and of the maintenance of the backend, and the pause after
/// either has failed.
pub(super) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const MAINTENANCE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The interval at which the claim of the store is renewed. An exclusive backend has no claim.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which an idle writer measures its disk, which other programs may fill or empty.
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// The longest sleep. The other deadlines are wrong after the wall clock was set.
const MAX_SLEEP: Duration = Duration::from_secs(3600);

impl Writer {
    /// When the writer has work, unless a write arrives before.
    pub(super) fn next_upkeep(&self) -> Instant {
        let now = Instant::now();
        let instant_of = |time| now + self.environment.until(time).min(MAX_SLEEP);
        let maintenance = if self.store.needs_maintenance() {
            Some(now)
        } else {
            self.store.next_scrub().map(instant_of)
        };
        let deadlines = [
            // A failed store gets no maintenance until a check has succeeded.
            match self.retry {
                Some((check, _)) => Some(check),
                None => maintenance.map(|due| due.max(self.next_maintenance)),
            },
            self.health.has_claim().then_some(self.next_heartbeat),
            // The statistics count only unexpired records.
            self.store.next_expiry().map(instant_of),
            self.file.as_ref().map(|_| now + DISK_INTERVAL),
        ];
        deadlines
            .into_iter()
            .flatten()
            .fold(now + MAX_SLEEP, Instant::min)
    }

    /// Renews the claim, also while the store fails: a full database still belongs to this node.
    pub(super) fn heartbeat(&mut self) {
        if Instant::now() < self.next_heartbeat {
            return;
        }
        if let Err(error) = self.store.heartbeat() {
            self.health.on_error(&Arc::new(error));
            // The check follows the first heartbeat that succeeds, without a longer delay.
            self.retry = Some((Instant::now() + FIRST_RETRY_DELAY, FIRST_RETRY_DELAY));
        }
        self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
    }

    /// Does the background work of the store, if its time has come.
    pub(super) fn maintain(&mut self) {
        if self.retry.is_some() || Instant::now() < self.next_maintenance {
            return;
        }
        let mut delay = MAINTENANCE_INTERVAL;
        if let Err(error) = self.scrub().and_then(|()| self.store.maintain()) {
            delay = MAINTENANCE_RETRY_DELAY;
            if matches!(
                error,
                StoreError::Conflict | StoreError::Fenced | StoreError::Timeout
            ) {
                self.on_error(error);
            } else {
                tracing::warn!(error = %ErrorChain(&error), "the background work of the store failed; trying again in a minute");
                // An idle node has no write that would show whether the whole store fails.
                self.check();
            }
        }
        self.next_maintenance = Instant::now() + delay;
    }

    fn scrub(&mut self) -> Result<(), StoreError> {
        let scrubbed = self.store.scrub()?;
        self.health
            .count(|stats| stats.scrubbed_bytes += scrubbed.bytes);
        self.on_damaged(&scrubbed.damaged)
    }

    /// Checks whether the store works, unless it is known to fail.
    pub(super) fn check(&mut self) {
        self.retry
            .get_or_insert_with(|| (Instant::now(), FIRST_RETRY_DELAY));
        self.works();
    }

    /// Whether the store works. A failed store is checked again once its delay is over.
    pub(super) fn works(&mut self) -> bool {
        if self.retry.is_some_and(|(at, _)| Instant::now() >= at) {
            match self.store.check() {
                Ok(()) => {
                    self.retry = None;
                    self.update_stats();
                    self.health.on_success();
                }
                // A check writes no record, so each of its errors affects the whole store.
                Err(error) => self.on_failure(&Arc::new(error)),
            }
        }
        self.retry.is_none()
    }

    pub(super) fn on_error(&mut self, error: impl Into<Arc<StoreError>>) {
        let error = error.into();
        if is_lasting(&error) {
            self.on_failure(&error);
        } else {
            self.health.on_error(&error);
        }
    }

    /// Marks the store as failing, and schedules its next check.
    pub(super) fn on_failure(&mut self, error: &Arc<StoreError>) {
        self.health.on_failure(error);
        let now = Instant::now();
        let delay = match self.retry {
            // Several writes of one batch may fail; they count as one failure.
            Some((at, _)) if now < at => return,
            // A timeout has taken its time already.
            Some(_) if matches!(**error, StoreError::Timeout) => FIRST_RETRY_DELAY,
            Some((_, delay)) => (delay * 2).min(LONGEST_RETRY_DELAY),
            None => FIRST_RETRY_DELAY,
        };
        self.retry = Some((now + delay, delay));
    }
}
