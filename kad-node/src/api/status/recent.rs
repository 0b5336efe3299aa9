//! The latest health check, which `/health`, the metrics and the events reuse.
//!
//! A check is costly, and these routes need no token, so they cause at most one check a minute. A
//! healthy result is reported only while cheap tests still support it: the node is ready, and the
//! neighbours that held its replicas answer PINGs.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout, timeout_at};

use crate::api::Api;
use crate::api::error::STORE_REMEDY;
use crate::api::types::{Health, HealthState};
use crate::diagnostics::NotReady;
use crate::unstable::Internals;
use crate::{Contact, NetworkKind, NodeAddress, NodeError};

/// How long each check is reused, unless the node has run for a shorter time.
const MIN_REUSE: Duration = Duration::from_secs(60);

/// The longest reuse of a healthy result. It is the rule in an open network, where a check takes many
/// lookups.
const MAX_REUSE: Duration = Duration::from_secs(600);

/// Elsewhere, a healthy result is reused for this many times the duration of its check. A check of many
/// pins takes seconds, and megabytes of traffic.
const REUSE_FACTOR: u32 = 100;

/// How long a healthy result is still reported after its reuse, so that the next check can end.
const GRACE_PERIOD: Duration = Duration::from_secs(300);

/// The shortest interval between two rounds of PINGs, which have at most 2 k requests.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// How long the answers of the neighbours support a healthy result. One round of PINGs may fail.
const MAX_SILENCE: Duration = Duration::from_secs(45);

/// How long a request waits for a new check, and for a round of PINGs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest health check of a node.
pub(crate) struct HealthCache {
    started: Instant,
    latest: watch::Sender<Option<Arc<Check>>>,
    refreshing: Arc<Mutex<()>>,
}

impl Default for HealthCache {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            latest: watch::Sender::default(),
            refreshing: Arc::default(),
        }
    }
}

struct Check {
    health: Health,
    began: Instant,
    /// When the next check may begin if this result is in doubt.
    repeat_from: Instant,
    reuse_until: Instant,
    /// The closest storing contacts that were answering when the check began or ended.
    neighbours: Vec<Contact<NodeAddress>>,
    /// When the latest round of PINGs began.
    pinged: parking_lot::Mutex<Instant>,
    /// When enough of the neighbours have last answered.
    confirmed: watch::Sender<Instant>,
}

impl Api {
    /// Runs a fresh health check, and caches the result.
    pub(crate) async fn check_health(&self) -> Result<Health, NodeError> {
        let began = Instant::now();
        let mut neighbours = self.neighbours().await?;
        let health = self.describe_health().await?;
        neighbours.extend(self.neighbours().await?);
        neighbours.sort_unstable_by_key(|contact| contact.id);
        neighbours.dedup_by_key(|contact| contact.id);

        let reuse = if health.health != HealthState::Healthy {
            MIN_REUSE
        } else if self.node.diagnostics().network_kind() == NetworkKind::Open {
            MAX_REUSE
        } else {
            (began.elapsed() * REUSE_FACTOR).clamp(MIN_REUSE, MAX_REUSE)
        };

        // Health changes quickly after the start, so no result is reused for longer than the uptime.
        let cache = &self.shared.health;
        let uptime = cache.started.elapsed();
        let check = Check {
            health: health.clone(),
            began,
            repeat_from: Instant::now() + MIN_REUSE.min(uptime),
            reuse_until: Instant::now() + reuse.min(uptime),
            neighbours,
            pinged: began.into(),
            confirmed: watch::Sender::new(began),
        };

        // Checks run concurrently, and a slow check must not replace the result of a later check.
        cache.latest.send_modify(|latest| {
            if latest.as_ref().is_none_or(|latest| latest.began <= began) {
                *latest = Some(Arc::new(check));
            }
        });
        Ok(health)
    }

    /// The latest health check, after a short wait for a new one if that is due. `None` until the
    /// first one has ended.
    pub(crate) async fn recent_health(&self) -> Option<Health> {
        let mut latest = self.shared.health.latest.subscribe();
        let check = latest.borrow_and_update().clone();

        let mut health = None;
        let mut due = Instant::now();
        if let Some(check) = check {
            let corrected = self.correct(&check).await;
            due = match corrected {
                Some(_) => check.repeat_from,
                None => check.reuse_until,
            };
            health = corrected.or_else(|| Some(check.health.clone()));
        }

        if due <= Instant::now() {
            self.start_check();
            let _ = timeout(WAIT_TIMEOUT, latest.clone().changed()).await;
        }

        let newest = latest.borrow();
        if newest.has_changed() {
            return newest.as_ref().map(|check| check.health.clone());
        }
        health
    }

    /// Starts a check in the background, unless such a check is running.
    fn start_check(&self) {
        let Ok(refreshing) = self.shared.health.refreshing.clone().try_lock_owned() else {
            return;
        };
        let api = self.clone();
        tokio::spawn(async move {
            // The next request tries again.
            let _ = api.check_health().await;
            drop(refreshing);
        });
    }

    /// The result to report instead of a healthy result that is no longer supported.
    async fn correct(&self, check: &Arc<Check>) -> Option<Health> {
        if check.health.health != HealthState::Healthy {
            return None;
        }

        let (state, problem) = match self.node.diagnostics().ready().await {
            Err(error @ NotReady::Store(_)) => {
                (HealthState::Unhealthy, format!("{error}; {STORE_REMEDY}"))
            }
            Err(error) => (HealthState::Degraded, with_remedy(error)),
            Ok(()) if !self.are_neighbours_answering(check).await => (
                HealthState::Degraded,
                with_remedy("nodes that held replicas at the last check no longer answer"),
            ),
            Ok(()) if check.reuse_until + GRACE_PERIOD < Instant::now() => (
                HealthState::Degraded,
                with_remedy("the last check is too old, and the next check has not ended"),
            ),
            Ok(()) => return None,
        };
        Some(Health {
            health: state,
            problems: vec![problem],
            ..check.health.clone()
        })
    }

    /// Whether all neighbours of a check, or k of them, have answered within [`MAX_SILENCE`].
    async fn are_neighbours_answering(&self, check: &Arc<Check>) -> bool {
        let mut confirmed = check.confirmed.subscribe();
        self.start_pings(check);
        let recent = confirmed.wait_for(|confirmed| confirmed.elapsed() < MAX_SILENCE);
        let deadline = *check.pinged.lock() + WAIT_TIMEOUT;
        timeout_at(deadline, recent).await.is_ok()
    }

    /// Pings the neighbours of a check in the background, at most once in each [`PING_INTERVAL`].
    fn start_pings(&self, check: &Arc<Check>) {
        let began = Instant::now();
        let mut pinged = check.pinged.lock();
        if began < *pinged + PING_INTERVAL {
            return;
        }
        *pinged = began;

        let needed = check.neighbours.len().min(self.replication_factor());
        let node = self.node.clone();
        let check = check.clone();
        tokio::spawn(async move {
            let neighbours = check.neighbours.iter().cloned();
            let pings = FuturesUnordered::from_iter(neighbours.map(|contact| node.ping(contact)));
            let answers = pings.filter(|pong| ready(pong.is_ok()));
            if answers.take(needed).count().await == needed {
                check.confirmed.send_replace(began);
            }
        });
    }

    /// The 2 k closest storing contacts whose latest request has not failed. Replicas are placed among
    /// this number of nodes.
    async fn neighbours(&self) -> Result<Vec<Contact<NodeAddress>>, NodeError> {
        let mut peers = self.node.peers().list().await?;
        peers.retain(|peer| peer.stores && peer.failures == 0);
        peers.sort_unstable_by_key(|peer| peer.contact.id.distance(self.node.id().to_key()));
        peers.truncate(2 * self.replication_factor());
        Ok(peers.into_iter().map(|peer| peer.contact).collect())
    }

    fn replication_factor(&self) -> usize {
        Internals::of(&self.node).parameters().k.into()
    }
}

fn with_remedy(problem: impl std::fmt::Display) -> String {
    format!("{problem}; 'kad-node status' checks again, and says what to do")
}

#[cfg(test)]
mod tests;
