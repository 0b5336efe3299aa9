//! Decides which failed records of a bulk write are sent again, and when.
//!
//! A bulk write sends as fast as it can, so it is itself the usual reason why a node refuses a
//! request. Peers answer an overload and a failing disk alike, so only time tells them apart.

use std::time::Duration;

use kad_core::QueryError;
use kad_core::quorum::Reason;
use tokio::time::{Instant, sleep};

use crate::connectivity::backoff::Backoff;
use crate::{Node, NodeError};

/// The time without a stored record after which nothing is sent again. Background queries wait as
/// long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The same time for peers that have stopped answering. They may be dead, so it is shorter.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The pause after an attempt that has stored a record: enough for a few commits of a peer.
const MIN_PAUSE: Duration = Duration::from_millis(100);

/// The longest pause.
const MAX_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Backpressure {
    pauses: Backoff,
    /// The end of the first attempt that has stored nothing, unless a later attempt has.
    stalled_since: Option<Instant>,
    /// Whether enough peers have answered before, so that their silence may be due to their load.
    had_answers: bool,
}

impl Backpressure {
    pub(super) const fn new(had_answers: bool) -> Self {
        Self {
            pauses: Backoff::new(MIN_PAUSE, MAX_PAUSE),
            stalled_since: None,
            had_answers,
        }
    }

    pub(super) fn on_attempt(&mut self, has_stored: bool) {
        if has_stored {
            *self = Self::new(true);
        } else {
            self.stalled_since.get_or_insert_with(Instant::now);
        }
    }

    /// Whether a record that has failed in the latest attempt is sent again.
    pub(super) fn should_retry(&self, node: &Node, error: &NodeError) -> bool {
        let stalled = self.stalled_since.map(|since| since.elapsed());
        let stalled = stalled.unwrap_or_default();
        is_busy(node, error) && stalled < STALL_TIMEOUT
            || self.had_answers && is_unanswered(error) && stalled < SILENCE_TIMEOUT
    }

    pub(super) async fn pause(&mut self) {
        sleep(self.pauses.next_delay()).await;
    }
}

/// Whether this node or a peer has refused a write that it may accept in a moment.
fn is_busy(node: &Node, error: &NodeError) -> bool {
    match error.reason() {
        NodeError::Query(QueryError::Refused) => true,
        NodeError::NotLeased => node.inner.storage.error().is_none(),
        NodeError::QuorumNotMet {
            shortfall,
            replicas,
            ..
        } => {
            match shortfall.cause.map(|cause| cause.reason) {
                Some(Reason::Failing) => true,
                // A validator may postpone a record for hours.
                Some(Reason::Postponed) | None => false,
                // A single busy node can take the quorum from a network that has lost other nodes.
                Some(_) => replicas.as_ref().is_some_and(|count| count.failing > 0),
            }
        }
        _ => false,
    }
}

fn is_unanswered(error: &NodeError) -> bool {
    match error.reason() {
        NodeError::Query(QueryError::Unanswered | QueryError::NotAsked) => true,
        NodeError::QuorumNotMet { shortfall, .. } => shortfall
            .cause
            .is_some_and(|cause| cause.reason == Reason::Unreachable),
        _ => false,
    }
}
